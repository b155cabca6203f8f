//! Keeps a private `/tmp` or `/dev/shm` from hiding the paths that a task names, or what it writes.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};

use mete_client::security::CREDENTIALS_VARIABLE;
use mete_proto::exec::{ERROR, OUTPUT, STEPS};
use mete_proto::internal::v1::{ShimSpec, ShimView};

use crate::runtime::Launch;

pub(super) const TMP: &str = "/tmp";
pub(super) const SHM: &str = "/dev/shm";

/// Where in its directory an ended task's `/tmp` is.
pub(crate) const KEPT_TMP: &str = "tmp";

/// The entries of the node's `directory` that stay visible in the launch's private one, or `None`
/// if it gets the node's directory itself.
pub(super) fn plan(
    launch: &Launch,
    directory: &str,
    is_private: bool,
    allows_output: bool,
) -> Option<BTreeSet<PathBuf>> {
    // A mount point must not be created in a directory that other users can write.
    let mut mounts = launch.edits.mounts.iter();
    if mounts.any(|it| it.host != it.task && entry(directory, &it.task).is_some()) {
        return Some(visible_entries(launch, directory));
    }
    let visible = is_private.then(|| visible_entries(launch, directory))?;
    let has_output = normalize(&launch.working_directory) == Path::new(directory)
        || [OUTPUT, ERROR]
            .into_iter()
            .filter_map(|name| launch.environment.get(name))
            .filter_map(|path| entry(directory, &launch.working_directory.join(path)))
            .any(|entry| !visible.contains(&entry));
    (!(has_output && allows_output)).then_some(visible)
}

/// The existing entries of `directory` that contain a path which the launch needs.
fn visible_entries(launch: &Launch, directory: &str) -> BTreeSet<PathBuf> {
    let variable = |name: &str| launch.environment.get(name).map(String::as_str);
    let named = [
        launch.working_directory.to_str(),
        launch.command.first().map(String::as_str),
        launch.grant.as_ref().and_then(|grant| grant.path.to_str()),
        variable(CREDENTIALS_VARIABLE).filter(|_| launch.secure),
        // Slurm's commands are links to the agent's binary.
        variable(STEPS).and(variable("METE_PROGRAM")),
        variable("METE_STDIN_FILE"),
        // Such as `FILE:/tmp/krb5cc_1000`.
        variable("KRB5CCNAME").and_then(|cache| cache.rsplit(':').next()),
    ];
    named
        .into_iter()
        .flatten()
        .filter_map(|path| entry(directory, path.as_ref()))
        .filter(|entry| {
            if launch.secure {
                entry.symlink_metadata().is_ok()
            } else {
                entry.exists()
            }
        })
        .collect()
}

/// The entry of `directory` that is or contains `path`.
fn entry(directory: &str, path: &Path) -> Option<PathBuf> {
    let path = normalize(path);
    let name = path.strip_prefix(directory).ok()?.iter().next()?;
    Some(Path::new(directory).join(name))
}

/// Resolves `..` without the file system, on which the agent could hang.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(component);
        }
    }
    normal
}

/// Hands an ended run's `/tmp` to its user, as [`KEPT_TMP`], unless the run left nothing there.
pub(crate) fn keep_tmp(view: &ShimView) {
    let tmp = Path::new(&view.tmp);
    // It lies in a private directory of the task's.
    let Some(task) = tmp.ancestors().nth(2) else {
        return;
    };
    // The task could have replaced a deeper mount point's parent with a symbolic link.
    let mount_points = view.mounts.iter().map(|it| Path::new(&it.task));
    let in_tmp = mount_points.filter(|it| it.parent() == Some(TMP.as_ref()));
    for path in in_tmp.filter_map(|it| Some(tmp.join(it.file_name()?))) {
        let _is_gone = fs::remove_dir(&path).or_else(|_| fs::remove_file(&path));
    }
    if fs::remove_dir(tmp).is_err_and(|it| it.kind() == io::ErrorKind::DirectoryNotEmpty) {
        // Where this fails, the files stay where they are, and go with the task's directory.
        let _best_effort = fs::set_permissions(tmp, Permissions::from_mode(0o700))
            .and_then(|()| chown(tmp, Some(view.uid), Some(view.gid)))
            .and_then(|()| fs::rename(tmp, task.join(KEPT_TMP)));
    }
}

/// Fails if an output file would not be where its user looks for it. Call it in the run's namespaces and
/// working directory. It allocates only if the run has output files.
pub(crate) fn check_output(spec: &ShimSpec) -> io::Result<()> {
    let Some(view) = &spec.view else {
        return Ok(());
    };
    for name in [OUTPUT, ERROR]
        .into_iter()
        .filter_map(|it| spec.environment.get(it))
    {
        let path = Path::new(".").join(name);
        let Some(real) = path.ancestors().find_map(|it| it.canonicalize().ok()) else {
            continue;
        };
        let is_private = real.starts_with(SHM) || (real.starts_with(TMP) && !view.tmp.is_empty());
        if is_private && !view.mounts.iter().any(|it| real.starts_with(&it.task)) {
            return Err(io::Error::other(format!(
                "'{name}' leads to {}, which is private to the task; choose another directory",
                real.display()
            )));
        }
    }
    Ok(())
}

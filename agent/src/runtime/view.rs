//! Plans a run's view of the machine: either its own PID, mount and IPC namespaces, or the agent's.
//!
//! The shim's init process sets the namespaces up. Apart from `/dev`, `/proc` and `/tmp`, the
//! host's files stay visible, so a command that works on the host works in a task.

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use mete_client::security::CREDENTIALS_VARIABLE;
use mete_proto::internal::v1::{ShimMount, ShimSpec, ShimView};

use super::Launch;
use super::edits::NodeEdit;
use super::spawn::can_create_namespaces;
use crate::cgroup::{Enforcement, EnforcementLevel};
use crate::removal;

/// What tasks of an agent see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum View {
    /// Their own processes, `/dev`, `/tmp` and IPC objects, if this user may create namespaces.
    #[default]
    Own,
    /// What the agent sees.
    Host,
}

const TMP: &str = "/tmp";

/// Reports whether tasks get their own namespaces on this host.
#[must_use]
pub fn enforcement(wanted: View) -> Enforcement {
    let (level, fact, fix) = match (wanted, can_create_namespaces()) {
        (View::Own, Ok(())) => {
            let fact = "tasks have their own process list, /dev and /tmp";
            (EnforcementLevel::Enforced, fact.to_owned(), "")
        }
        (View::Own, Err(error)) => {
            let fact = format!("tasks see all processes, devices and /tmp: {error}");
            let fix = if error.raw_os_error() == Some(libc::ENOSYS) {
                "use a kernel with open_tree and move_mount, such as Linux 5.2 or later"
            } else {
                "run the agent as root; in a container it needs CAP_SYS_ADMIN"
            };
            (EnforcementLevel::AccountedOnly, fact, fix)
        }
        (View::Host, _) => {
            let fact = "tasks see all processes, devices and /tmp, as configured";
            (EnforcementLevel::AccountedOnly, fact.to_owned(), "")
        }
    };
    Enforcement {
        kind: "view",
        level,
        fact,
        fix: fix.to_owned(),
    }
}

/// The mounts and device nodes for a launch's namespaces. Also creates its `/tmp` directory.
///
/// # Errors
/// `/tmp` cannot be made.
pub(crate) fn own(launch: &Launch) -> io::Result<ShimView> {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    if let Some(tmp) = &launch.tmp {
        make_tmp(tmp)?;
    }
    let node = |node: &NodeEdit| ShimMount {
        host: text(&node.host),
        task: text(&node.task),
        read_only: false,
        no_follow: false,
    };
    let nodes = launch.edits.nodes.iter().map(node);
    // Bind mounts keep the host's permissions.
    let common = launch.edits.common.iter();
    let common = common
        .filter(|it| !launch.edits.has_node(&it.task))
        .map(node);
    let named = launch.edits.mounts.iter().map(|mount| ShimMount {
        host: text(&mount.host),
        task: text(&mount.task),
        read_only: mount.read_only,
        no_follow: false,
    });
    let visible = visible_tmp_entries(launch)
        .into_iter()
        .map(|path| ShimMount {
            host: text(&path),
            task: text(&path),
            read_only: false,
            no_follow: launch.secure,
        });
    Ok(ShimView {
        tmp: launch.tmp.as_deref().map(text).unwrap_or_default(),
        nodes: nodes.collect(),
        mounts: visible.chain(common).chain(named).collect(),
        uid: launch.user.as_ref().map_or(0, |user| user.uid),
        gid: launch.user.as_ref().map_or(0, |user| user.gid),
        pages: launch.limits.pages.clone(),
    })
}

/// Explains why a launch cannot run without namespaces: a device path would have to be remapped.
pub(crate) fn missing(launch: &Launch) -> Option<String> {
    let nodes = launch
        .edits
        .nodes
        .iter()
        .map(|node| (&node.host, &node.task));
    let mounts = launch
        .edits
        .mounts
        .iter()
        // Vulkan's loader also finds the driver's files where the host has them.
        .filter(|it| {
            !(it.host.starts_with("/usr/share/vulkan") && it.task.starts_with("/etc/vulkan"))
        })
        .map(|mount| (&mount.host, &mount.task));
    let (host, task) = nodes.chain(mounts).find(|(host, task)| host != task)?;
    let (host, task) = (host.display(), task.display());
    Some(format!(
        "the task needs {host} mounted at {task}, but the agent cannot create mount namespaces; \
         run `mete agent check` to see why"
    ))
}

fn make_tmp(path: &Path) -> io::Result<()> {
    let named = |error: io::Error| {
        let text = format!("{}: {error}", path.display());
        io::Error::new(error.kind(), text)
    };
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(named)?;
    // Set separately, because the umask applies at creation.
    let world_writable = std::fs::Permissions::from_mode(0o1777);
    std::fs::set_permissions(path, world_writable).map_err(named)
}

/// The entries of the host's `/tmp` that contain the launch's working directory, program, grant
/// file or credentials socket. They stay visible in its private `/tmp`.
fn visible_tmp_entries(launch: &Launch) -> BTreeSet<PathBuf> {
    if launch.tmp.is_none() {
        return BTreeSet::new();
    }
    let program = launch.command.first().map(Path::new);
    let grant = launch.grant.as_ref().map(|grant| grant.path.as_path());
    let socket = launch
        .environment
        .get(CREDENTIALS_VARIABLE)
        .filter(|_| launch.secure)
        .map(Path::new);
    // Slurm's commands are links to the agent's binary.
    let has_steps = launch.environment.contains_key(mete_proto::exec::STEPS);
    let mete = launch.environment.get("METE_PROGRAM").filter(|_| has_steps);
    let named = [
        mete.map(Path::new),
        Some(launch.working_directory.as_path()),
        program,
        grant,
        socket,
    ];
    let tops = named.into_iter().flatten().filter_map(|path| {
        let inside = path.strip_prefix(TMP).ok()?;
        Some(Path::new(TMP).join(inside.iter().next()?))
    });
    tops.filter(|top| {
        if launch.secure {
            !top.ends_with("..") && top.symlink_metadata().is_ok()
        } else {
            top.exists()
        }
    })
    .collect()
}

/// Removes what was made for a run that is over.
pub(crate) fn clear(spec: Option<&ShimSpec>) {
    let tmp = spec
        .and_then(|spec| spec.view.as_ref())
        .map(|view| &view.tmp);
    let Some(tmp) = tmp.filter(|tmp| !tmp.is_empty()) else {
        return;
    };
    if let Err(error) = removal::remove_all(tmp.as_ref())
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %tmp, %error, "cannot remove the /tmp of an ended task");
    }
}

//! Runs a task in a container, under the options of Slurm's pyxis plugin.
//!
//! The first task on a node unpacks the image as the job's user. Apptainer then runs each task in
//! that directory, in the job's network, process list, `/dev` and cgroup.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mete_common::hostlist;
use mete_proto::exec::{CONTAINERS, STEPS};
use serde::{Deserialize, Serialize};

use super::strerror;
use crate::getopt::Takes;
use crate::options::Options;

/// Each task has its own user namespace, so MPI cannot read the memory of the others directly.
const MPI_VARIABLES: [(&str, &str); 3] = [
    ("OMPI_MCA_btl_vader_single_copy_mechanism", "none"),
    ("OMPI_MCA_smsc", "^cma"),
    ("UCX_POSIX_USE_PROC_LINK", "n"),
];

/// Where Apptainer mounts the libraries of the GPU driver.
const DRIVER_LIBRARIES: &str = "/.singularity.d/libs";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Mount {
    source: PathBuf,
    target: PathBuf,
    is_read_only: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Container {
    image: Option<String>,
    /// The directory of its files. Only a name that the user gave outlasts the step.
    name: String,
    is_named: bool,
    mounts: Vec<Mount>,
    directory: Option<String>,
    /// The variables whose values override the image's.
    variables: Vec<String>,
    pub(super) save: Option<PathBuf>,
    /// The flags that were given, without `container-`.
    flags: Vec<String>,
}

/// The options of `sbatch` that put its script in a container, for [`super::wrapper`] on the node.
pub(crate) fn container_options(options: &Options) -> Result<BTreeMap<String, String>, String> {
    let has_container = Container::of(options)?.is_some();
    if has_container && !options.has("container-image") {
        return Err("--container-name needs --container-image in a new job".to_owned());
    }
    let given = options.given.iter().filter(|it| {
        let is_flag = options
            .command
            .row(it.name)
            .is_some_and(|row| row.0.takes == Takes::Nothing);
        has_container && it.name.contains("container-") && (is_flag || !it.value.is_empty())
    });
    Ok(given
        .map(|it| (it.name.to_owned(), it.value.clone()))
        .collect())
}

impl Container {
    /// `None` if no option names an image or a container.
    pub(super) fn of(options: &Options) -> Result<Option<Self>, String> {
        let get = |name: &str| options.get(&format!("container-{name}"));
        let list = |name| get(name).into_iter().flat_map(|it| it.split(','));
        let given = options
            .names()
            .filter_map(|it| it.strip_prefix("container-"));
        let mut flags: Vec<String> = given.map(str::to_owned).collect();
        flags.retain(|it| !options.has(&format!("no-container-{it}")));
        if get("image").is_none() && get("name").is_none() {
            let needless = flags
                .first()
                .map(|it| format!("--container-{it} needs --container-image"));
            return needless.map_or(Ok(None), Err);
        }
        if get("image") == Some("") {
            return Err("--container-image must not be empty".to_owned());
        }
        let mut daemons = ["dockerd://", "podman://"].into_iter();
        if let Some(scheme) =
            daemons.find(|it| get("image").is_some_and(|image| image.starts_with(it)))
        {
            return Err(format!(
                "--container-image: {scheme} is not supported; save the image, and pass docker-archive:FILE"
            ));
        }
        // Flags such as `:exec` follow the name, and choose among ways to reuse the container.
        let name = get("name").and_then(|it| it.split(':').next());
        if name.is_some_and(|it| it.is_empty() || it.contains('/')) {
            return Err("--container-name must not be empty or contain /".to_owned());
        }
        let unnamed = || format!("step-{}", uuid::Uuid::new_v4());
        Ok(Some(Self {
            image: get("image").map(source),
            is_named: name.is_some(),
            name: name.map_or_else(unnamed, |it| format!("named-{it}")),
            mounts: list("mounts")
                .filter(|it| !it.is_empty())
                .map(mount)
                .collect::<Result<_, _>>()?,
            directory: get("workdir").map(str::to_owned),
            variables: list("env").map(str::to_owned).collect(),
            save: get("save").map(PathBuf::from),
            flags,
        }))
    }

    /// Mounts a batch script where its command line has it, in the run's directory.
    pub(super) fn mount_script(&mut self, command: &[String]) {
        let run = std::env::var_os(STEPS).map(|it| Path::new(&it).with_file_name(""));
        let is_script = |word: &&String| {
            run.as_ref()
                .is_some_and(|it| Path::new(word).starts_with(it))
        };
        self.mounts
            .extend(command.iter().find(is_script).map(|it| Mount {
                source: it.into(),
                target: it.into(),
                is_read_only: true,
            }));
    }

    pub(super) fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|it| it == flag)
    }

    fn root(&self) -> io::Result<PathBuf> {
        let steps = std::env::var_os(STEPS).ok_or(io::ErrorKind::NotFound)?;
        Ok(Path::new(&steps)
            .join(CONTAINERS)
            .join(&self.name)
            .join("root"))
    }

    /// Unpacks the image unless another task or step has done so.
    fn unpack(&self, root: &Path) -> io::Result<()> {
        fs::create_dir_all(root.with_file_name(""))?;
        let lock = File::create(root.with_file_name("lock"))?;
        lock.lock()?;
        if root.exists() {
            return Ok(());
        }
        let missing =
            || io::Error::other("the named container does not exist; add --container-image");
        let (image, partial) = (
            self.image.as_ref().ok_or_else(missing)?,
            root.with_file_name("partial"),
        );
        remove(&partial);
        let mut magic = [0; 4];
        let is_read = File::open(image)
            .and_then(|mut it| it.read_exact(&mut magic))
            .is_ok();
        if is_read && magic == *b"hsqs" {
            // Its default buffers take 512 MiB of the job's memory.
            let flags =
                "-quiet -no-progress -no-xattrs -no-exit-code -data-queue 16 -frag-queue 16 -dest";
            run(Command::new("unsquashfs")
                .args(flags.split(' '))
                .arg(&partial)
                .arg(image))?;
        } else {
            let mut build = Command::new("apptainer");
            build.args(["--silent", "build", "--fix-perms", "--sandbox"]);
            run(build
                .arg(&partial)
                .arg(image)
                .env("APPTAINER_TMPDIR", root.with_file_name("")))?;
        }
        fs::rename(partial, root)
    }

    /// The command that runs `words` in the container.
    pub(super) fn command(&self, words: &[String]) -> io::Result<Command> {
        let root = self.root()?;
        self.unpack(&root)?;
        let variable = |name: &str| std::env::var(name).ok().filter(|it| !it.is_empty());
        // Images of enroot, the runtime of pyxis, keep their settings in /etc.
        let read = |name| fs::read_to_string(root.join(name)).unwrap_or_default();
        let script = read("etc/rc");
        let script_directory = script.lines().find_map(|line| {
            line.strip_prefix("cd \"")?
                .strip_suffix("\" && unset OLDPWD || exit 1")
        });
        let (is_enroot, has_entrypoint) = (script_directory.is_some(), self.has("entrypoint"));
        let mut command = Command::new("apptainer");
        command.args([
            "--silent",
            if has_entrypoint && !is_enroot {
                "run"
            } else {
                "exec"
            },
        ]);
        command.args(["--userns", "--no-eval", "--no-mount", "home,cwd"]);
        command.args((!self.has("readonly")).then_some("--writable"));
        if self.has("remap-root") && !rustix::process::geteuid().is_root() {
            command.args(["--fakeroot", "--ignore-subuid", "--ignore-fakeroot-command"]);
        }
        for (device, flag) in [("/dev/nvidiactl", "--nv"), ("/dev/kfd", "--rocm")] {
            command.args(Path::new(device).exists().then_some(flag));
        }
        let home = variable("HOME").filter(|_| self.has("mount-home"));
        let own = home.into_iter().chain(variable(STEPS)).map(|it| Mount {
            source: it.clone().into(),
            target: it.into(),
            is_read_only: false,
        });
        let mounts: Vec<Mount> = own.chain(self.mounts.iter().cloned()).collect();
        for mount in &mounts {
            command.arg("--mount").arg(mount.prepare(&root)?);
        }
        // Apptainer cannot add these to a writable container.
        let files = ["/etc/hosts", "/etc/resolv.conf", "/usr/bin/nvidia-smi"].map(Path::new);
        for file in files.into_iter().filter(|it| it.exists()) {
            drop(create_mount_point(&root, file, false));
        }
        drop(create_mount_point(&root, DRIVER_LIBRARIES.as_ref(), true));
        let current = std::env::current_dir()?;
        let is_mounted = mounts
            .iter()
            .any(|it| it.source == it.target && current.starts_with(&it.target));
        let default = current.to_str().filter(|_| is_mounted).unwrap_or("/");
        let directory = self
            .directory
            .as_deref()
            .or(script_directory)
            .unwrap_or(default);
        command.args(["--cwd", directory]).arg(&root);
        if has_entrypoint && is_enroot {
            command.args(["/bin/sh", "/etc/rc"]);
        }
        let listed = format!(
            "LD_LIBRARY_PATH={DRIVER_LIBRARIES}\n{}",
            read("etc/environment")
        );
        let listed = listed
            .lines()
            .filter(|_| is_enroot)
            .filter_map(|line| line.split_once('='));
        let listed = listed.map(|(name, value)| (name, value.to_owned()));
        let kept = self
            .variables
            .iter()
            .filter_map(|name| Some((name.as_str(), variable(name)?)));
        command.envs(
            listed
                .chain(kept)
                .map(|(name, value)| (format!("APPTAINERENV_{name}"), value)),
        );
        command.envs(
            MPI_VARIABLES
                .into_iter()
                .filter(|it| variable(it.0).is_none()),
        );
        let settings = [
            read("etc/environment"),
            read(".singularity.d/env/10-docker2singularity.sh"),
        ];
        let mut lines = settings.iter().flat_map(|it| it.lines());
        if lines.any(|it| {
            it.trim_start_matches("export ")
                .starts_with("PYTORCH_VERSION=")
        }) {
            command.envs(pytorch_variables(variable));
        }
        command.args(words);
        Ok(command)
    }

    /// Saves the container if that was asked for, and removes an unnamed one.
    pub(super) fn finish(&self, path: Option<&String>) -> io::Result<()> {
        let root = self.root()?;
        let saved = self
            .save
            .as_ref()
            .filter(|_| root.exists())
            .map_or(Ok(()), |to| {
                let to = std::path::absolute(to)?;
                let to = if to.is_dir() {
                    to.join(format!("{}.sqsh", self.name))
                } else {
                    to
                };
                let flags = [
                    "-quiet",
                    "-no-progress",
                    "-noappend",
                    "-all-root",
                    "-mem",
                    "64M",
                ];
                let mut save = Command::new("mksquashfs");
                run(save
                    .envs(path.map(|it| ("PATH", it)))
                    .arg(&root)
                    .arg(to)
                    .args(flags))
            });
        if !self.is_named {
            remove(&root.with_file_name(""));
        }
        saved
    }
}

impl Mount {
    /// Creates the mount point, and returns the value of `--mount`, which is a line of CSV.
    fn prepare(&self, root: &Path) -> io::Result<String> {
        let source = std::path::absolute(&self.source)?;
        let failed = |error: io::Error| {
            io::Error::other(format!(
                "cannot mount {}: {}",
                source.display(),
                strerror(&error)
            ))
        };
        let is_directory = source.metadata().map_err(failed)?.is_dir();
        create_mount_point(root, &self.target, is_directory).map_err(failed)?;
        let field = |name, path: &Path| {
            format!("\"{name}={}\"", path.to_string_lossy().replace('"', "\"\""))
        };
        let access = if self.is_read_only { ",ro" } else { "" };
        Ok(format!(
            "type=bind,{},{}{access}",
            field("source", &source),
            field("destination", &self.target)
        ))
    }
}

/// What pyxis and enroot set for an image with PyTorch. Without it, each task would take itself for the only one.
fn pytorch_variables(variable: impl Fn(&str) -> Option<String>) -> Vec<(&'static str, String)> {
    /// The first of the dynamic ports, and their number.
    const PORTS: (u64, u64) = (49_152, 16_384);
    let number = |name| {
        variable(name)
            .and_then(|it| it.parse::<u64>().ok())
            .unwrap_or(0)
    };
    // Steps and jobs that share a node should not meet on one port.
    let port = PORTS.0
        + number("SLURM_JOB_ID")
            .wrapping_mul(61)
            .wrapping_add(number("SLURM_STEP_ID"))
            % PORTS.1;
    let nodes = variable("SLURM_STEP_NODELIST").and_then(|it| hostlist::expand(&it).ok());
    let all = [
        ("RANK", variable("SLURM_PROCID")),
        ("LOCAL_RANK", variable("SLURM_LOCALID")),
        (
            "WORLD_SIZE",
            variable("WORLD_SIZE").or(variable("SLURM_STEP_NUM_TASKS")),
        ),
        (
            "MASTER_ADDR",
            variable("MASTER_ADDR").or(nodes.and_then(|it| it.into_iter().next())),
        ),
        (
            "MASTER_PORT",
            variable("MASTER_PORT").or(Some(port.to_string())),
        ),
    ];
    all.into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
        .collect()
}

/// Resolves the image's symbolic links within `root`, so that nothing is created outside it.
fn create_mount_point(root: &Path, target: &Path, is_directory: bool) -> io::Result<()> {
    use rustix::fs::{Mode, OFlags, ResolveFlags, mkdirat, openat2};
    let root = File::open(root)?;
    let open = |path: &Path, flags: OFlags, mode| {
        let path = Path::new("/").join(path);
        openat2(
            &root,
            path,
            flags | OFlags::CLOEXEC,
            mode,
            ResolveFlags::IN_ROOT,
        )
    };
    let missing = target
        .ancestors()
        .take_while(|it| open(it, OFlags::PATH, Mode::empty()).is_err());
    for path in Vec::from_iter(missing).into_iter().rev() {
        if path == target && !is_directory {
            open(
                path,
                OFlags::CREATE | OFlags::WRONLY,
                Mode::from_raw_mode(0o644),
            )?;
        } else if let Some((parent, name)) = path.parent().zip(path.file_name()) {
            match mkdirat(
                open(parent, OFlags::PATH, Mode::empty())?,
                name,
                Mode::from_raw_mode(0o755),
            ) {
                // Another task has created it.
                Ok(()) | Err(rustix::io::Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// Apptainer's name for `[USER@][REGISTRY#]IMAGE[:TAG]`, a path, or a URI.
fn source(image: &str) -> String {
    const SCHEMES: [&str; 4] = ["docker-archive:", "oci-archive:", "oci:", "oras:"];
    let is_file = Path::new(image)
        .extension()
        .is_some_and(|it| it == "sqsh" || it == "sif");
    if is_file || image.starts_with(['/', '.']) || SCHEMES.iter().any(|it| image.starts_with(it)) {
        return image.to_owned();
    }
    let name = image.strip_prefix("docker://").unwrap_or(image);
    // An @ also precedes a digest.
    let name = match name.split_once('@') {
        Some((_user, rest)) if !rest.starts_with("sha256:") => rest,
        _ => name,
    };
    format!("docker://{}", name.replacen('#', "/", 1))
}

/// Parses `SOURCE[:TARGET[:FLAGS]]`.
fn mount(text: &str) -> Result<Mount, String> {
    let mut parts = text.splitn(3, ':');
    let source = parts.next().unwrap_or_default();
    let same = || std::path::absolute(source).unwrap_or_default();
    let target = parts.next().map_or_else(same, PathBuf::from);
    let flags = parts.next().unwrap_or_default();
    if source.is_empty() || !target.is_absolute() {
        return Err(format!(
            "--container-mounts: '{text}' is not SOURCE:/TARGET[:FLAGS]"
        ));
    }
    Ok(Mount {
        source: source.into(),
        target,
        is_read_only: flags.split('+').any(|it| it == "ro"),
    })
}

fn run(command: &mut Command) -> io::Result<()> {
    let program = command.get_program().display().to_string();
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| not_run(&program, &error))?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "{program} failed: {}",
        text.trim()
    )))
}

pub(super) fn not_run(program: &str, error: &io::Error) -> io::Error {
    let advice = "container steps need Apptainer and squashfs-tools on each node";
    io::Error::other(format!(
        "cannot run {program}: {}; {advice}",
        strerror(error)
    ))
}

/// What this leaves is removed with the run.
fn remove(directory: &Path) {
    drop(fs::remove_dir_all(directory));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names() {
        for (given, expected) in [
            ("ubuntu:22.04", "docker://ubuntu:22.04"),
            ("images/a.sqsh", "images/a.sqsh"),
            (
                "me@registry.example#a/b:1",
                "docker://registry.example/a/b:1",
            ),
            (
                "docker://registry.example:5000#a@sha256:1f",
                "docker://registry.example:5000/a@sha256:1f",
            ),
            ("./a#b.sqsh", "./a#b.sqsh"),
        ] {
            assert_eq!(source(given), expected);
        }
    }

    #[test]
    fn mount_points_stay_in_the_image() {
        let (root, outside) = (
            tempfile::tempdir().expect("root"),
            tempfile::tempdir().expect("other"),
        );
        let inside = root
            .path()
            .join(outside.path().strip_prefix("/").expect("absolute"));
        fs::create_dir_all(&inside).expect("created");
        std::os::unix::fs::symlink(outside.path(), root.path().join("data")).expect("linked");
        create_mount_point(root.path(), "/data/a/file".as_ref(), false).expect("created");
        assert!(inside.join("a/file").is_file() && !outside.path().join("a").exists());
    }
}

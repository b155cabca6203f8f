//! A private containerd with its own socket, files and network, and a busybox image that is built
//! locally. Nothing is downloaded, and the machine's other containers are untouched.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::process::LoggedProcess;
use super::programs::installed;
use super::{make, unmount_below, write};

/// The preloaded image, with a shell and small tools.
pub const IMAGE: &str = "mete.local/busybox:1";

/// The sandbox (pause) image.
const PAUSE: &str = "mete.local/pause:1";

/// The containerd namespace that CRI uses.
const NAMESPACE: &str = "k8s.io";

/// Timeout for containerd to become ready.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Each program with its Debian package.
const REQUIRED_PROGRAMS: [(&str, &str); 4] = [
    ("containerd", "containerd"),
    ("ctr", "containerd"),
    ("runc", "runc"),
    ("busybox", "busybox-static"),
];

/// Where distributions install the CNI plugins.
const PLUGINS: [&str; 3] = ["/usr/lib/cni", "/opt/cni/bin", "/usr/libexec/cni"];

/// The busybox applets in the image.
const TOOLS: [&str; 12] = [
    "sh", "sleep", "cat", "echo", "true", "false", "env", "ls", "grep", "nc", "kill", "tail",
];

/// A running containerd.
#[derive(Debug)]
pub struct Containers {
    directory: PathBuf,
    process: Option<LoggedProcess>,
}

fn missing(what: &str, package: &str) -> CliError {
    let message = format!("containers need {what}, which is not installed");
    let install = format!("apt-get install {package}");
    CliError::new(Code::NotFound, message).next(
        install,
        "install it; the package name may differ on your system",
    )
}

/// Checks that this machine can run a private containerd.
///
/// # Errors
/// A prerequisite is missing.
pub fn check() -> Outcome {
    if !rustix::process::geteuid().is_root() {
        let message = "starting a private containerd needs root";
        return Err(CliError::new(Code::Denied, message).detail("run the command again with sudo"));
    }
    for (program, package) in REQUIRED_PROGRAMS {
        installed(program).ok_or_else(|| missing(program, package))?;
    }
    plugins().map(drop)
}

fn plugins() -> Outcome<&'static str> {
    let mut known = PLUGINS.into_iter();
    let found = known.find(|folder| Path::new(folder).join("ptp").is_file());
    found.ok_or_else(|| missing("CNI plugins", "containernetworking-plugins"))
}

impl Containers {
    /// Starts containerd with all its files below `directory`, and imports [`IMAGE`]. Pods get
    /// addresses in `10.NUMBER.0.0/16`.
    ///
    /// # Errors
    /// Something is missing, or it does not answer in time.
    pub async fn start(directory: &Path, number: u8) -> Outcome<Self> {
        check()?;
        make(directory)?;
        write_settings(directory, number)?;
        let mut containers = Self {
            directory: directory.to_owned(),
            process: None,
        };
        containers.spawn().await?;
        let at = directory.to_owned();
        let packed = tokio::task::spawn_blocking(move || pack(&at)).await;
        let archive =
            packed.map_err(|error| CliError::new(Code::Internal, error.to_string()))??;
        containers.ctr(&["images", "import", &archive.to_string_lossy()])?;
        containers
            .until("import the image", Self::has_image)
            .await?;
        Ok(containers)
    }

    async fn spawn(&mut self) -> Outcome {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new(installed("containerd").unwrap_or_default());
        command
            .arg("--config")
            .arg(self.directory.join("config.toml"))
            // runc may be in /usr/sbin.
            .env("PATH", format!("{path}:/usr/sbin"));
        self.process = Some(LoggedProcess::start(
            "containerd",
            &self.directory,
            &mut command,
        )?);
        self.until("answer", |it| it.ctr(&["version"]).is_ok())
            .await
    }

    async fn until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) -> Outcome {
        let until = Instant::now() + TIMEOUT;
        while !condition(self) {
            self.process.iter_mut().try_for_each(LoggedProcess::check)?;
            if Instant::now() > until {
                let message = format!("containerd did not {what} in {} s", TIMEOUT.as_secs());
                return Err(CliError::new(Code::TimedOut, message));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Its socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.directory.join("containerd.sock")
    }

    /// Its NRI socket, which containerd has from 1.7 on.
    #[must_use]
    pub fn nri_socket(&self) -> PathBuf {
        self.directory.join("nri.sock")
    }

    fn ctr(&self, arguments: &[&str]) -> Outcome<Output> {
        let mut command = Command::new(installed("ctr").unwrap_or_default());
        command.arg("--address").arg(self.socket());
        command.args(["--connect-timeout", "2s", "--namespace", NAMESPACE]);
        let failed = |why: String| {
            CliError::new(
                Code::ExecFailed,
                format!("ctr {}: {why}", arguments.join(" ")),
            )
        };
        let output = command.args(arguments).output();
        let output = output.map_err(|error| failed(error.to_string()))?;
        match output.status.success() {
            true => Ok(output),
            false => Err(failed(String::from_utf8_lossy(&output.stderr).into_owned())),
        }
    }

    /// The CRI plugin labels an imported image once it has noticed it.
    fn has_image(&self) -> bool {
        let listed = self.ctr(&["images", "list"]).map(|output| output.stdout);
        let listed = String::from_utf8_lossy(&listed.unwrap_or_default()).into_owned();
        let is_known = |name: &str| {
            let mut lines = listed.lines().filter(|line| line.starts_with(name));
            lines.any(|line| line.contains("cri-containerd.image=managed"))
        };
        is_known(IMAGE) && is_known(PAUSE)
    }
}

impl Drop for Containers {
    /// Removes the remaining processes, networks and mounts. The directory's owner removes the
    /// files.
    fn drop(&mut self) {
        drop(self.process.take());
        let directory = self.directory.to_string_lossy().into_owned();
        let tasks = "state/io.containerd.runtime.v2.task";
        let tasks = std::fs::read_dir(self.directory.join(tasks).join(NAMESPACE));
        let mut networks = BTreeSet::new();
        for task in tasks.into_iter().flatten().flatten() {
            networks.extend(network_of(&task.path()));
            let main = std::fs::read_to_string(task.path().join("init.pid"));
            kill(main.ok().and_then(|text| text.trim().parse().ok()));
        }
        for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let command = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
            let command = String::from_utf8_lossy(&command);
            if command.contains(&directory) && command.contains("containerd-shim") {
                kill(
                    process
                        .file_name()
                        .to_str()
                        .and_then(|pid| pid.parse().ok()),
                );
            }
        }
        for network in networks {
            // Removing the namespace also removes its interfaces.
            unmount_below(&network);
            let _gone = std::fs::remove_file(&network);
        }
        unmount_below(&self.directory);
    }
}

/// The file that holds the network namespace of a task's sandbox.
fn network_of(task: &Path) -> Option<PathBuf> {
    let config = std::fs::read(task.join("config.json")).ok()?;
    let config: Value = serde_json::from_slice(&config).ok()?;
    let namespaces = config.pointer("/linux/namespaces")?.as_array()?;
    let mut networks = namespaces.iter().filter(|it| it["type"] == "network");
    let path = Path::new(networks.next()?["path"].as_str()?);
    // Skip a namespace in /proc, which ends with its process.
    let is_named = path
        .parent()
        .is_some_and(|parent| parent.ends_with("netns"));
    // Other `netns` directories are links to this one.
    let name = path.file_name().filter(|_| is_named)?;
    Some(Path::new("/run/netns").join(name))
}

fn kill(pid: Option<i32>) {
    if let Some(pid) = pid.and_then(Pid::from_raw) {
        let _gone = kill_process(pid, Signal::KILL);
    }
}

fn write_settings(directory: &Path, number: u8) -> Outcome {
    let (at, plugins) = (directory.display(), plugins()?);
    // Some hosts reject negative OOM score adjustments.
    let text = format!(
        r#"version = 2
root = "{at}/root"
state = "{at}/state"
disabled_plugins = [
  "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.devmapper",
  "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.aufs",
  "io.containerd.tracing.processor.v1.otlp", "io.containerd.internal.v1.tracing"
]
[grpc]
address = "{at}/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
restrict_oom_score_adj = true
tolerate_missing_hugetlb_controller = true
[plugins."io.containerd.nri.v1.nri"]
disable = false
socket_path = "{at}/nri.sock"
plugin_path = "{at}/nri"
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{plugins}"
conf_dir = "{at}/cni"
"#
    );
    write(&directory.join("config.toml"), &text)?;
    make(&directory.join("cni"))?;
    let ipam = json!({
        "type": "host-local",
        "dataDir": directory.join("addresses"),
        "subnet": format!("10.{number}.0.0/16"),
    });
    let network = json!({
        "cniVersion": "0.4.0", "name": "mete", "plugins": [{ "type": "ptp", "ipam": ipam }],
    });
    write(&directory.join("cni/mete.conflist"), &network.to_string())
}

/// Builds a `docker save` archive with two busybox images: a shell and a pause image.
fn pack(directory: &Path) -> Outcome<PathBuf> {
    let (layer, packed) = (directory.join("layer.tar"), directory.join("images.tar"));
    let failed = |error: std::io::Error| CliError::file("write", &packed, &error);
    let busybox = installed("busybox").unwrap_or_default();
    pack_layer(&layer, &busybox).map_err(failed)?;
    let output = Command::new("sha256sum").arg(&layer).output();
    let output =
        output.map_err(|error| CliError::new(Code::ExecFailed, format!("sha256sum: {error}")));
    let output = String::from_utf8_lossy(&output?.stdout).into_owned();
    let digest = output.split(' ').next().unwrap_or_default().to_owned();
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let image = |command: &[&str]| {
        let config = json!({
            "architecture": architecture, "os": "linux",
            "config": { "Cmd": command, "Env": ["PATH=/bin"] },
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{digest}")] },
        });
        config.to_string()
    };
    let listed = |name: &str, config: &str| {
        let layers = ["layer.tar"];
        json!({ "Config": config, "RepoTags": [name], "Layers": layers })
    };
    let manifest = json!([listed(IMAGE, "shell.json"), listed(PAUSE, "pause.json")]);
    let texts = [
        ("shell.json", image(&["/bin/sh"])),
        ("pause.json", image(&["/bin/sleep", "2147483647"])),
        ("manifest.json", manifest.to_string()),
    ];
    let pack = || {
        let mut archive = tar::Builder::new(std::fs::File::create(&packed)?);
        archive.append_path_with_name(&layer, "layer.tar")?;
        for (name, text) in &texts {
            put(&mut archive, name, text.as_bytes(), 0o644)?;
        }
        archive.finish()
    };
    pack().map_err(failed)?;
    Ok(packed)
}

type Archive = tar::Builder<std::fs::File>;

fn put(archive: &mut Archive, name: &str, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(u64::try_from(bytes.len()).unwrap_or(u64::MAX));
    header.set_mode(mode);
    archive.append_data(&mut header, name, bytes)
}

fn pack_layer(layer: &Path, busybox: &Path) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(std::fs::File::create(layer)?);
    for folder in ["bin/", "etc/", "tmp/", "proc/", "sys/", "dev/", "run/"] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_size(0);
        header.set_mode(if folder == "tmp/" { 0o1777 } else { 0o755 });
        archive.append_data(&mut header, folder, std::io::empty())?;
    }
    put(&mut archive, "bin/busybox", &std::fs::read(busybox)?, 0o755)?;
    for tool in TOOLS {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        header.set_mode(0o777);
        archive.append_link(&mut header, format!("bin/{tool}"), "busybox")?;
    }
    archive.finish()
}

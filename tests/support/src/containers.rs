//! A private containerd for one test, with its own socket, files, settings and a locally built
//! image. Everything is removed when the test ends.
//!
//! Two releases are in common use: the distribution's, and a newer one that the long suite
//! builds. Both start containers with the distribution's runc.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::{reserve, skip, tool_path};

mod image;
mod registry;
mod teardown;

pub use self::image::Image;

/// The preloaded image: a shell and small tools, run as root.
pub const IMAGE: &str = "mete.test/busybox:1";

/// The sandbox image.
pub const PAUSE: &str = "mete.test/pause:1";
/// The containerd namespace that CRI uses.
const NAMESPACE: &str = "k8s.io";
/// The timeout for startup and image imports.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A containerd release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The distribution's package.
    Packaged,
    /// Built from `tests/containerd`.
    Built,
}

impl Release {
    /// Both releases.
    pub const ALL: [Self; 2] = [Self::Packaged, Self::Built];

    fn program(self, name: &str) -> PathBuf {
        match self {
            Self::Packaged => Path::new("/usr/bin").join(name),
            Self::Built => tool_path("containerd").join(name),
        }
    }
}

/// A running containerd.
#[derive(Debug)]
pub struct Containerd {
    release: Release,
    directory: PathBuf,
    process: Option<Child>,
}

impl Containerd {
    /// Starts a containerd with its files below `directory` and [`IMAGE`] preloaded. Reports a skip
    /// and returns `None` if this host cannot run it.
    ///
    /// # Panics
    /// If it does not respond in time.
    #[must_use]
    pub fn start(release: Release, directory: &Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            skip("containers: containerd needs root");
            return None;
        }
        for program in [
            release.program("containerd"),
            "/usr/sbin/runc".into(),
            "/bin/busybox".into(),
        ] {
            if !program.is_file() {
                let program = program.display();
                skip(format!(
                    "containers: there is no {program}; cargo xtask setup --long gets it"
                ));
                return None;
            }
        }
        std::fs::create_dir_all(directory).expect("a directory for containerd");
        let mut containerd = Self {
            release,
            directory: directory.to_owned(),
            process: None,
        };
        containerd.write_settings();
        containerd.begin();
        containerd.import_archive(&pack_busybox(directory, "image"), &[IMAGE, PAUSE]);
        Some(containerd)
    }

    /// Builds and imports images, and serves them from a mirror for clients that always pull.
    ///
    /// # Panics
    /// If a file is missing or the import fails.
    pub fn import(&self, images: &[Image]) {
        let (archive, hosts) = publish(&self.directory.join("more"), images, "127.0.0.1");
        let names: Vec<&str> = images.iter().map(|image| &*image.name).collect();
        self.import_archive(&archive, &names);
        for registry in names.iter().filter_map(|name| name.split('/').next()) {
            let directory = self.directory.join("registries").join(registry);
            std::fs::create_dir_all(&directory).expect("writable");
            std::fs::write(directory.join("hosts.toml"), &hosts).expect("writable");
        }
    }

    fn import_archive(&self, archive: &Path, names: &[&str]) {
        self.ctr(&["images", "import", &archive.to_string_lossy()]);
        let deadline = Instant::now() + TIMEOUT;
        while !self.has_images(names) {
            assert!(Instant::now() < deadline, "containerd takes the images in");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// The release that is running.
    #[must_use]
    pub fn release(&self) -> Release {
        self.release
    }

    /// The path of the gRPC socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.directory.join("containerd.sock")
    }

    /// Starts it again after [`Containerd::kill`].
    ///
    /// # Panics
    /// If it does not respond in time.
    pub fn begin(&mut self) {
        let log = File::options()
            .append(true)
            .create(true)
            .open(self.directory.join("containerd.log"))
            .expect("a log file");
        // It must find the shims of its own release first.
        let program = self.release.program("containerd");
        let bin = program.parent().expect("in a directory").display();
        let path = std::env::var("PATH").unwrap_or_default();
        let root = self.directory.display();
        let started = Command::new(&program)
            .arg("--config")
            .arg(self.directory.join("config.toml"))
            .env("PATH", format!("{root}/bin:{bin}:{path}:/usr/sbin"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a descriptor"))
            .stderr(log)
            .spawn();
        self.process = Some(started.expect("containerd starts"));
        let deadline = Instant::now() + TIMEOUT;
        while !self.try_ctr(&["version"]) {
            let ended = self.process.as_mut().and_then(|it| it.try_wait().ok()?);
            assert!(
                ended.is_none() && Instant::now() < deadline,
                "containerd answers in time; it ended: {ended:?}; its last words:\n{}",
                self.log_tail()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Restarts it with the systemd cgroup driver.
    ///
    /// # Panics
    /// If it does not respond in time.
    pub fn use_systemd_cgroups(&mut self) {
        let file = self.directory.join("config.toml");
        let runc = r#"plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc"#;
        let settings = std::fs::read_to_string(&file).expect("its settings");
        let settings = format!(
            "{settings}[{runc}]\nruntime_type = \"io.containerd.runc.v2\"\n\
             [{runc}.options]\nSystemdCgroup = true\n"
        );
        std::fs::write(file, settings).expect("writable");
        self.kill();
        self.begin();
    }

    /// The whole log, across restarts.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("containerd.log")).unwrap_or_default()
    }

    /// Prints the log lines of existing containers, because teardown deletes the log.
    fn print_container_logs(&self) {
        let output = self.command(&["containers", "list", "--quiet"]).output();
        let output = output.map(|output| output.stdout).unwrap_or_default();
        let log = self.log();
        for id in String::from_utf8_lossy(&output).lines().take(3) {
            eprintln!("{:?} containerd has {id}", self.release);
            let lines: Vec<&str> = log.lines().filter(|line| line.contains(id)).collect();
            eprintln!("{}", lines[lines.len().saturating_sub(10)..].join("\n"));
        }
    }

    fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Kills the daemon. Its containers keep running.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _gone = process.kill();
            let _gone = process.wait();
        }
    }

    /// Delays the response to each container start while `file` exists, although the container
    /// runs. Sandboxes are not affected.
    ///
    /// # Panics
    /// If containerd's directory is not writable.
    pub fn delay_starts(&self, file: &Path) {
        let file = file.display();
        self.after_starts(&format!(
            "is_sandbox || while [ -e {file} ]; do sleep 0.05; done"
        ));
    }

    /// Makes the first sandbox that finds the file `next` rename it to `held`, and delays the
    /// response to its start while `held` exists.
    ///
    /// # Panics
    /// If containerd's directory is not writable.
    pub fn delay_sandboxes(&self, next: &Path, held: &Path) {
        let (next, held) = (next.display(), held.display());
        self.after_starts(&format!(
            "is_sandbox && mv {next} {held} 2>/dev/null && while [ -e {held} ]; do sleep 0.05; done"
        ));
    }

    fn after_starts(&self, commands: &str) {
        let script = format!(
            r#"#!/bin/sh
/usr/sbin/runc "$@" || exit
case " $* " in *" start "*) ;; *) exit 0 ;; esac
for id; do :; done
is_sandbox() {{ [ "$id" = "${{PWD##*/}}" ]; }}
{commands}
exit 0
"#
        );
        let runc = self.directory.join("bin/runc");
        std::fs::create_dir_all(self.directory.join("bin")).expect("writable");
        std::fs::write(&runc, script).expect("writable");
        std::fs::set_permissions(runc, PermissionsExt::from_mode(0o755)).expect("ours");
    }

    /// Suspends or resumes the daemon.
    pub fn freeze(&self, is_frozen: bool) {
        let signal = if is_frozen {
            Signal::STOP
        } else {
            Signal::CONT
        };
        let process = self.process.as_ref().and_then(|process| pid(process.id()));
        if let Some(process) = process {
            let _gone = kill_process(process, signal);
        }
    }

    /// The ids of all containers, including sandboxes.
    ///
    /// # Panics
    /// If containerd does not respond.
    #[must_use]
    pub fn containers(&self) -> Vec<String> {
        self.containers_matching(&[])
    }

    /// The ids of the containers that match one of `ctr`'s filters.
    ///
    /// # Panics
    /// If containerd does not respond.
    #[must_use]
    pub fn containers_matching(&self, filters: &[&str]) -> Vec<String> {
        let arguments = [&["containers", "list", "--quiet"], filters].concat();
        let output = self.command(&arguments).output().expect("ctr starts");
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines().map(str::to_owned).collect()
    }

    /// Runs a `ctr` command.
    ///
    /// # Panics
    /// If the command fails.
    pub fn ctr(&self, arguments: &[&str]) {
        let output = self.command(arguments).output().expect("ctr starts");
        assert!(output.status.success(), "ctr {arguments:?}: {output:?}");
    }

    /// Whether the CRI plugin has labelled all of these images as managed.
    #[must_use]
    pub fn has_images(&self, names: &[&str]) -> bool {
        let output = self
            .command(&["images", "list"])
            .output()
            .expect("ctr starts");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let is_known = |name: &str| {
            let mut lines = text.lines();
            lines
                .any(|line| line.starts_with(name) && line.contains("cri-containerd.image=managed"))
        };
        names.iter().all(|name| is_known(name))
    }

    fn try_ctr(&self, arguments: &[&str]) -> bool {
        let output = self.command(arguments).output();
        output.is_ok_and(|output| output.status.success())
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.release.program("ctr"));
        command
            .arg("--address")
            .arg(self.socket())
            .args(["--connect-timeout", "2s", "--namespace", NAMESPACE])
            .args(arguments);
        command
    }

    fn write_settings(&self) {
        let root = self.directory.display();
        // Unused plugins are disabled to save CPU and disk. NRI has one socket per host, so a
        // containerd would exit if another started at the same moment.
        let text = format!(
            r#"version = 2
root = "{root}/root"
state = "{root}/state"
disabled_plugins = [
  "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.devmapper",
  "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.aufs",
  "io.containerd.tracing.processor.v1.otlp", "io.containerd.internal.v1.tracing"
]
[grpc]
address = "{root}/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
  cdi_spec_dirs = ["{root}/cdi"]
netns_mounts_under_state_dir = true
restrict_oom_score_adj = true
tolerate_missing_hugetlb_controller = true
[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = "{root}/registries"
[plugins."io.containerd.internal.v1.opt"]
path = "{root}/opt"
[plugins."io.containerd.nri.v1.nri"]
disable = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "{root}/cni"
"#
        );
        std::fs::write(self.directory.join("config.toml"), text).expect("writable");
        self.write_network("", "");
    }

    /// Gives sandboxes a default route and host ports. Only for a private network namespace.
    pub fn connect(&self) {
        self.write_network(
            r#"{"dst":"0.0.0.0/0"}"#,
            r#",{"type":"portmap","capabilities":{"portMappings":true}}"#,
        );
    }

    fn write_network(&self, routes: &str, plugins: &str) {
        let root = self.directory.display();
        let cni = self.directory.join("cni");
        std::fs::create_dir_all(&cni).expect("writable");
        let network = reserve::subnet();
        let text = format!(
            r#"{{"cniVersion":"0.4.0","name":"mete-test","plugins":[{{"type":"ptp","ipam":
                {{"type":"host-local","dataDir":"{root}/addresses","subnet":"{network}",
"routes":[{routes}]}}}}{plugins}]}}"#
        );
        std::fs::write(cni.join("network.conflist"), text).expect("writable");
    }
}

impl Containerd {
    /// Serves an uncached variant of [`IMAGE`] slowly, and returns its name. Each `layer` gives a
    /// different image; `private` needs the user `ada` with the password `secret`.
    ///
    /// # Panics
    /// If no port is free.
    #[must_use]
    pub fn serve_image(&self, layer: &str) -> String {
        pack_busybox(&self.directory, layer);
        let port = registry::serve(self.directory.join(layer).join("archive"), "127.0.0.1");
        format!("localhost:{port}/busybox:1")
    }

    /// Sets whether the registry of [`Containerd::serve_image`] responds with 429.
    ///
    /// # Panics
    /// If containerd's directory is not writable.
    pub fn throttle(&self, layer: &str, is_throttled: bool) {
        let archive = self.directory.join(layer).join("archive");
        set_file(&archive.join(registry::THROTTLED), is_throttled);
    }

    /// Sets whether the CNI plugin fails. No sandbox with a network may exist yet.
    ///
    /// # Panics
    /// If containerd's directory is not writable.
    pub fn break_network(&self, is_broken: bool) {
        // A file where the plugin wants a directory.
        set_file(&self.directory.join("addresses"), is_broken);
    }
}

/// Packs images below `directory`, and serves them at this IP address. Returns their archive, and a
/// `hosts.toml` that makes containerd pull from there.
#[must_use]
pub fn publish(directory: &Path, images: &[Image], address: &str) -> (PathBuf, String) {
    let archive = image::pack(directory, images);
    let port = registry::serve(directory.join("archive"), address);
    let url = format!("http://{address}:{port}");
    (archive, format!("server = \"{url}\"\n[host.\"{url}\"]\n"))
}

fn set_file(path: &Path, exists: bool) {
    match exists {
        true => std::fs::write(path, "").expect("writable"),
        false => std::fs::remove_file(path).expect("it is there"),
    }
}

fn pid(number: u32) -> Option<Pid> {
    i32::try_from(number).ok().and_then(Pid::from_raw)
}

/// Writes the images' root file system: busybox, links for its tools, and two users.
fn write_rootfs(root: &Path) {
    for folder in ["bin", "tmp", "etc", "proc", "sys", "dev", "run"] {
        std::fs::create_dir_all(root.join(folder)).expect("writable");
    }
    std::fs::copy("/bin/busybox", root.join("bin/busybox")).expect("busybox is there");
    for tool in [
        "sh", "sleep", "cat", "echo", "true", "false", "env", "id", "grep", "ls", "head", "seq",
        "nc", "kill", "pwd", "dd", "wc", "stty", "tail", "tr", "mknod", "tar", "httpd", "wget",
        "nslookup",
    ] {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(tool)).expect("writable");
    }
    let users = "root:x:0:0::/:/bin/sh\nweb:x:7:8::/tmp:/bin/sh\n";
    std::fs::write(root.join("etc/passwd"), users).expect("writable");
    std::fs::write(root.join("etc/group"), "root:x:0:\nweb:x:8:\n").expect("writable");
}

/// Packs busybox as a shell image and a pause image in one archive. Each `name` gives a different
/// layer.
pub fn pack_busybox(directory: &Path, name: &str) -> PathBuf {
    let work = directory.join(name);
    let root = work.join("root");
    write_rootfs(&root);
    // Layers are content-addressed.
    std::fs::write(root.join("etc/issue"), name).expect("writable");
    let image = |name: &str, command: &[&str]| Image {
        name: name.to_owned(),
        root: root.clone(),
        entry: Vec::new(),
        command: command.iter().map(|&word| word.to_owned()).collect(),
    };
    let images = [
        image(IMAGE, &["/bin/sh"]),
        image(PAUSE, &["/bin/sleep", "2147483647"]),
    ];
    image::pack(&work, &images)
}

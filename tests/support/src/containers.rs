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

/// The image that is there: a shell and small tools, as user 0.
pub const IMAGE: &str = "mete.test/busybox:1";

/// What holds a sandbox open.
pub const PAUSE: &str = "mete.test/pause:1";
/// Images, containers and tasks of a container runtime's own interface.
const NAMESPACE: &str = "k8s.io";
/// To answer after a start.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Which release of containerd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The distribution's.
    Packaged,
    /// The one of `tests/containerd`.
    Built,
}

impl Release {
    /// Both.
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
    /// Starts one that keeps everything below `directory`, with [`IMAGE`] in it. `None` = it cannot
    /// be had; that is said.
    ///
    /// # Panics
    /// It does not answer in time.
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
        containerd.take_in(&pack_busybox(directory, "image"), &[IMAGE, PAUSE]);
        Some(containerd)
    }

    /// Packs images and has them taken in. Whoever pulls them all the same finds them at a mirror.
    ///
    /// # Panics
    /// One lacks a file, or is not taken.
    pub fn import(&self, images: &[Image]) {
        let (archive, hosts) = publish(&self.directory.join("more"), images, "127.0.0.1");
        let names: Vec<&str> = images.iter().map(|image| &*image.name).collect();
        self.take_in(&archive, &names);
        for registry in names.iter().filter_map(|name| name.split('/').next()) {
            let at = self.directory.join("registries").join(registry);
            std::fs::create_dir_all(&at).expect("writable");
            std::fs::write(at.join("hosts.toml"), &hosts).expect("writable");
        }
    }

    fn take_in(&self, archive: &Path, names: &[&str]) {
        self.ctr(&["images", "import", &archive.to_string_lossy()]);
        let until = Instant::now() + TIMEOUT;
        while !self.has_taken_in(names) {
            assert!(Instant::now() < until, "containerd takes the images in");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Which one it is.
    #[must_use]
    pub fn release(&self) -> Release {
        self.release
    }

    /// Where it is called.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.directory.join("containerd.sock")
    }

    /// Starts it again after [`Containerd::kill`].
    ///
    /// # Panics
    /// It does not answer in time.
    pub fn begin(&mut self) {
        let log = File::options()
            .append(true)
            .create(true)
            .open(self.directory.join("containerd.log"))
            .expect("a log file");
        // Its shims are looked up where it is.
        let program = self.release.program("containerd");
        let own = program.parent().expect("in a directory").display();
        let path = std::env::var("PATH").unwrap_or_default();
        let at = self.directory.display();
        let started = Command::new(&program)
            .arg("--config")
            .arg(self.directory.join("config.toml"))
            .env("PATH", format!("{at}/bin:{own}:{path}:/usr/sbin"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a descriptor"))
            .stderr(log)
            .spawn();
        self.process = Some(started.expect("containerd starts"));
        let until = Instant::now() + TIMEOUT;
        while !self.try_ctr(&["version"]) {
            let ended = self.process.as_mut().and_then(|it| it.try_wait().ok()?);
            assert!(
                ended.is_none() && Instant::now() < until,
                "containerd answers in time; it ended: {ended:?}; its last words:\n{}",
                self.last_words()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Restarts it with the systemd cgroup driver.
    ///
    /// # Panics
    /// It does not answer in time.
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

    /// All that it has said, in all its lives.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("containerd.log")).unwrap_or_default()
    }

    /// Prints what its log has of the containers that are there: the log goes with it.
    fn tell_of_containers(&self) {
        let listed = self.command(&["containers", "list", "--quiet"]).output();
        let listed = listed.map(|listed| listed.stdout).unwrap_or_default();
        let log = self.log();
        for id in String::from_utf8_lossy(&listed).lines().take(3) {
            eprintln!("{:?} containerd has {id}", self.release);
            let lines: Vec<&str> = log.lines().filter(|line| line.contains(id)).collect();
            eprintln!("{}", lines[lines.len().saturating_sub(10)..].join("\n"));
        }
    }

    /// The end of its log.
    fn last_words(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Ends the daemon at once. Its containers go on.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _gone = process.kill();
            let _gone = process.wait();
        }
    }

    /// From now on the start of a container is not answered while `file` is there, though the
    /// container runs. Sandboxes start as ever.
    ///
    /// # Panics
    /// Its directory cannot be written.
    pub fn delay_starts(&self, file: &Path) {
        let file = file.display();
        self.after_starts(&format!(
            "is_sandbox || while [ -e {file} ]; do sleep 0.05; done"
        ));
    }

    /// From now on the first sandbox that finds the file `next` renames it to `held`, and its start
    /// is not answered while that is there.
    ///
    /// # Panics
    /// Its directory cannot be written.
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

    /// Has it answer nobody, or answer again.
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

    /// The ids of all containers, sandboxes included, that it has written down.
    ///
    /// # Panics
    /// It does not answer.
    #[must_use]
    pub fn containers(&self) -> Vec<String> {
        self.containers_matching(&[])
    }

    /// The ids of the containers that match one of `ctr`'s filters.
    ///
    /// # Panics
    /// It does not answer.
    #[must_use]
    pub fn containers_matching(&self, filters: &[&str]) -> Vec<String> {
        let arguments = [&["containers", "list", "--quiet"], filters].concat();
        let listed = self.command(&arguments).output().expect("ctr starts");
        assert!(listed.status.success(), "{listed:?}");
        let text = String::from_utf8_lossy(&listed.stdout).into_owned();
        text.lines().map(str::to_owned).collect()
    }

    /// Carries out a command of its own client.
    ///
    /// # Panics
    /// It fails.
    pub fn ctr(&self, arguments: &[&str]) {
        let done = self.command(arguments).output().expect("ctr starts");
        assert!(done.status.success(), "ctr {arguments:?}: {done:?}");
    }

    /// What is imported is marked by the part that runs containers once it knows of it.
    #[must_use]
    pub fn has_taken_in(&self, names: &[&str]) -> bool {
        let listed = self
            .command(&["images", "list"])
            .output()
            .expect("ctr starts");
        let text = String::from_utf8_lossy(&listed.stdout).into_owned();
        let is_known = |name: &str| {
            let mut lines = text.lines();
            lines
                .any(|line| line.starts_with(name) && line.contains("cri-containerd.image=managed"))
        };
        names.iter().all(|name| is_known(name))
    }

    fn try_ctr(&self, arguments: &[&str]) -> bool {
        let tried = self.command(arguments).output();
        tried.is_ok_and(|tried| tried.status.success())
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
        let at = self.directory.display();
        // Two CPUs and a small disk: nothing is started that no test uses. NRI has one socket for
        // all on a machine, and ends a containerd that begins at the same moment as another.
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
  cdi_spec_dirs = ["{at}/cdi"]
netns_mounts_under_state_dir = true
restrict_oom_score_adj = true
tolerate_missing_hugetlb_controller = true
[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = "{at}/registries"
[plugins."io.containerd.internal.v1.opt"]
path = "{at}/opt"
[plugins."io.containerd.nri.v1.nri"]
disable = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "{at}/cni"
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
        let at = self.directory.display();
        let cni = self.directory.join("cni");
        std::fs::create_dir_all(&cni).expect("writable");
        let network = reserve::subnet();
        let text = format!(
            r#"{{"cniVersion":"0.4.0","name":"mete-test","plugins":[{{"type":"ptp","ipam":
                {{"type":"host-local","dataDir":"{at}/addresses","subnet":"{network}",
"routes":[{routes}]}}}}{plugins}]}}"#
        );
        std::fs::write(cni.join("network.conflist"), text).expect("writable");
    }
}

impl Containerd {
    /// Serves an image like [`IMAGE`] that this containerd does not have, slowly; gives its name.
    /// Each `layer` is another one; `private` is for the user `ada` with the password `secret`.
    ///
    /// # Panics
    /// No port is free.
    #[must_use]
    pub fn serve_image(&self, layer: &str) -> String {
        pack_busybox(&self.directory, layer);
        let port = registry::serve(self.directory.join(layer).join("archive"), "127.0.0.1");
        format!("localhost:{port}/busybox:1")
    }

    /// Has the registry of [`Containerd::serve_image`] answer 429, or serve again.
    ///
    /// # Panics
    /// Its directory cannot be written.
    pub fn throttle(&self, layer: &str, is_throttled: bool) {
        let archive = self.directory.join(layer).join("archive");
        set_file(&archive.join(registry::THROTTLED), is_throttled);
    }

    /// Has the CNI plugin fail, or work again. For a runtime that has no sandbox with a network.
    ///
    /// # Panics
    /// Its directory cannot be written.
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

fn set_file(path: &Path, is_there: bool) {
    match is_there {
        true => std::fs::write(path, "").expect("writable"),
        false => std::fs::remove_file(path).expect("it is there"),
    }
}

fn pid(number: u32) -> Option<Pid> {
    i32::try_from(number).ok().and_then(Pid::from_raw)
}

/// What is in the images: busybox under the names of its tools, and two users.
fn fill(root: &Path) {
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

/// Packs busybox as two images in one archive: with a shell, and as what waits for ever. Those of
/// another name have another layer.
pub fn pack_busybox(directory: &Path, name: &str) -> PathBuf {
    let at = directory.join(name);
    let root = at.join("root");
    fill(&root);
    // Layers are known by what is in them.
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
    image::pack(&at, &images)
}

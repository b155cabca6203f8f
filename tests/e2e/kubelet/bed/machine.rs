//! The bed's simulated machines, and the network between them.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::CONTROL;
use crate::support::command::run_command;
use crate::support::{Site, with_cover};

/// Moves this thread into a new network namespace, the control machine's, which has no route to the
/// host. Installs the scripts in the site's `bin`.
pub(super) fn enter_control_machine(site: &Site) {
    #[expect(unsafe_code, reason = "rustix has deprecated its safe unshare")]
    // SAFETY: only unsharing the descriptor table is unsafe.
    let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNET) };
    unshared.expect("a network namespace");
    // A bridge without a MAC address of its own changes it when a machine joins. The first node's
    // kube-proxy forwards the API server's calls to Services.
    let script = format!(
        r#"ip link set lo up
        ip link add br0 address 02:00:00:00:00:01 up type bridge
        ip address add {CONTROL}/24 dev br0
        ip route add default dev br0
        ip route add 10.96.0.0/16 via 10.99.0.11
        mkdir "$0"; cd "$0"
        printf %s "$1" > machine; printf %s "$2" > on; chmod +x machine on"#
    );
    let (machine, on) = (
        with_cover(include_str!("machine.sh")),
        include_str!("on.sh"),
    );
    let args = ["-ec", &script, &site.arg("bin"), &machine, on];
    run_command(site, Command::new("sh"), &args, None).done();
}

/// A running machine. Dropping it removes its processes, cgroups and files.
#[derive(Debug)]
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) number: usize,
    root: PathBuf,
    script: Child,
}

impl Machine {
    pub(super) fn start(site: &Site, number: usize) -> Self {
        let mut script = Command::new(site.path("bin/machine"))
            .arg(site.root())
            .arg(number.to_string())
            // It cleans up after a signal has ended the test's process group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("machine.sh starts");
        let output = BufReader::new(script.stdout.take().expect("a pipe"));
        let pid = output.lines().next().and_then(Result::ok);
        Self {
            name: format!("n{number}"),
            number,
            root: format!("/proc/{}/root", pid.expect("the machine boots")).into(),
            script,
        }
    }

    pub(super) fn address(&self) -> String {
        format!("10.99.0.1{}", self.number)
    }

    /// Where the test finds a path of this machine.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        // The symbolic link would lead to the host's `/run`.
        let path = path.replace("/var/run", "/run");
        self.root.join(path.trim_start_matches('/'))
    }

    pub(super) fn write(&self, path: &str, text: &str) {
        let path = self.path(path);
        std::fs::create_dir_all(path.parent().expect("a directory")).expect("writable");
        std::fs::write(path, text).expect("writable");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Waiting closes its input.
        let _exited = self.script.wait();
    }
}

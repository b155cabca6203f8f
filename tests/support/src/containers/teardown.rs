//! Removes what a test's containerd has outside its directory: processes, mounts, and the files
//! that runc, the shims and CNI keep at fixed paths.

use std::fs;
use std::path::Path;
use std::process::Command;

use rustix::process::{Signal, kill_process};

use super::{Containerd, NAMESPACE, pid};
use crate::cleanup::{entries, unmount_below};

impl Drop for Containerd {
    fn drop(&mut self) {
        self.freeze(false);
        if std::thread::panicking() {
            self.print_container_logs();
        }
        self.kill();
        kill_shims(&self.directory);
        let bundles = self.directory.join("state/io.containerd.runtime.v2.task");
        for bundle in entries(&bundles.join(NAMESPACE)) {
            delete_container(&bundle);
        }
        // The results are named `NETWORK-SANDBOX-INTERFACE`, and the log names every sandbox.
        let log = self.log();
        for result in entries("/var/lib/cni/results".as_ref()) {
            let name = result.to_string_lossy();
            if name.split('-').any(|id| id.len() == 64 && log.contains(id)) {
                let _removed = fs::remove_file(&result);
            }
        }
        unmount_below(&self.directory);
    }
}

fn kill_shims(directory: &Path) {
    for process in entries("/proc".as_ref()) {
        let command = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
        if command.contains("containerd-shim")
            && command.contains(&*directory.to_string_lossy())
            && let Some(shim) =
                (process.file_name()).and_then(|it| pid(it.to_str()?.parse().ok()?))
        {
            let _exited = kill_process(shim, Signal::KILL);
        }
    }
}

fn delete_container(bundle: &Path) {
    let mut runc = Command::new("/usr/sbin/runc");
    runc.arg(format!("--root=/run/containerd/runc/{NAMESPACE}"));
    drop(
        runc.args(["delete", "--force"])
            .args(bundle.file_name())
            .output(),
    );
    // Where containerd 1 and 2 record the shim's socket.
    for file in ["address", "bootstrap.json"] {
        let text = fs::read_to_string(bundle.join(file)).unwrap_or_default();
        if let Some(socket) = text.split('"').find_map(|it| it.strip_prefix("unix://")) {
            let _removed = fs::remove_file(socket);
        }
    }
}

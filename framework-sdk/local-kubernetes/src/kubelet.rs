//! Runs a real kubelet under the local control plane, as the baseline of `mete bench kubernetes`.

use std::path::{Path, PathBuf};
use std::process::Command;

use mete_cli::error::Outcome;
use serde_json::json;

use super::control::ControlPlane;
use super::process::LoggedProcess;
use super::{free_port, make, own_address, unmount_below, write};

/// The name of the binary.
pub const PROGRAM: &str = "kubelet";

/// The parent cgroup of the kubelet's pods.
const POD_CGROUP: &str = "kubepods";

/// A running kubelet.
#[derive(Debug)]
pub struct Kubelet {
    process: Option<LoggedProcess>,
    directory: PathBuf,
    /// The `kubepods` cgroups existed before, so they belong to another kubelet.
    cgroups_existed: bool,
}

impl Kubelet {
    /// Starts a kubelet as the node `name`, with the container runtime at `socket`.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(
        plane: &ControlPlane,
        directory: &Path,
        (name, socket): (&str, &Path),
    ) -> Outcome<Self> {
        make(directory)?;
        let logs = directory.join("logs");
        make(&logs)?;
        let address = own_address();
        let settings = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": address,
            "port": free_port()?,
            "healthzPort": 0,
            "authentication": {
                "anonymous": { "enabled": false }, "webhook": { "enabled": false },
                "x509": { "clientCAFile": plane.authority() },
            },
            "authorization": { "mode": "AlwaysAllow" },
            "cgroupDriver": "cgroupfs",
            "failCgroupV1": false,
            "failSwapOn": false,
            // By default it rejects pods when less than 15% of the disk is free, however large that
            // is.
            "evictionHard": { "nodefs.available": "1Gi" },
            "containerRuntimeEndpoint": format!("unix://{}", socket.display()),
            "podLogsDir": logs,
        });
        let file = directory.join("settings.json");
        write(&file, &settings.to_string())?;
        let mut command = Command::new(plane.programs().path(PROGRAM));
        command
            .arg(format!("--config={}", file.display()))
            .arg(format!("--kubeconfig={}", plane.kubeconfig().display()))
            .arg(format!("--root-dir={}", directory.join("root").display()))
            .arg(format!("--cert-dir={}", directory.join("own").display()))
            .arg(format!("--hostname-override={name}"))
            .arg(format!("--node-ip={address}"));
        let cgroups_existed = pod_cgroups().iter().any(|group| group.exists());
        let process = LoggedProcess::start(PROGRAM, directory, &mut command)?;
        Ok(Self {
            process: Some(process),
            directory: directory.to_owned(),
            cgroups_existed,
        })
    }

    /// Its `--root-dir`.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.directory.join("root")
    }

    /// See [`LoggedProcess::check`].
    ///
    /// # Errors
    /// It has ended.
    pub fn check(&mut self) -> Outcome {
        self.process.iter_mut().try_for_each(LoggedProcess::check)
    }
}

impl Drop for Kubelet {
    /// Removes the cgroups that the kubelet leaves behind, except those that still have processes.
    fn drop(&mut self) {
        drop(self.process.take());
        // The kubelet also bind-mounts its own directory, to propagate its pods' mounts.
        unmount_below(&self.directory);
        if !self.cgroups_existed {
            pod_cgroups().iter().for_each(|group| remove(group));
        }
    }
}

/// The pods' parent cgroup in each possible hierarchy.
fn pod_cgroups() -> Vec<PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = std::fs::read_dir(root).into_iter().flatten().flatten();
    let all = hierarchies.map(|entry| entry.path());
    all.chain([root.to_owned()])
        .map(|root| root.join(POD_CGROUP))
        .collect()
}

fn remove(group: &Path) {
    for child in std::fs::read_dir(group).into_iter().flatten().flatten() {
        if child.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove(&child.path());
        }
    }
    let _busy = std::fs::remove_dir(group);
}

//! Reads how a kubelet's pod has ended from the kubelet's container runtime.

use std::path::PathBuf;

use super::api::ContainerState;
use super::client::Client;
use crate::kubelet::{EndedPod, PodExit};

const UID_LABEL: &str = "io.kubernetes.pod.uid";

/// The first non-zero exit code of the containers' latest attempts. `None` if one still runs, never
/// started or has been removed.
pub(crate) async fn pod_exit(socket: PathBuf, pod: EndedPod) -> Option<PodExit> {
    let client = Client::new(&socket).ok()?;
    let labels = [(UID_LABEL.to_owned(), pod.uid)];
    let listed = client.containers(labels.into()).await.ok()?;
    let mut exit: Option<PodExit> = None;
    for name in &pod.containers {
        let attempts = listed.iter().filter_map(|container| {
            let metadata = container.metadata.as_ref().filter(|it| it.name == *name)?;
            Some((metadata.attempt, &container.id))
        });
        let Some((_, id)) = attempts.max() else {
            // Nothing starts after a failed init container.
            return exit.filter(|it| it.code != 0);
        };
        let status = client.status(id).await.ok()?;
        if status.state() != ContainerState::ContainerExited {
            return None;
        }
        let exit = exit.get_or_insert_default();
        let at_ms = u64::try_from(status.finished_at / 1_000_000).unwrap_or(0);
        exit.at_ms = exit.at_ms.max(at_ms);
        if exit.code == 0 {
            exit.code = u8::try_from(status.exit_code).unwrap_or(u8::MAX);
            exit.out_of_memory = status.reason == "OOMKilled";
        }
    }
    exit
}

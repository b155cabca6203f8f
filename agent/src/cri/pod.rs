//! The Kubernetes pod that a run stands for. Network plugins look a pod up by its sandbox's name,
//! namespace and UID.

use std::collections::BTreeMap;

use mete_model::task::DnsPolicy;
use mete_proto::internal::v1::CheckpointRun;
use prost::Message as _;

use super::api::{PodSandbox, PodSandboxMetadata};
use super::plan::labels_of_agent;
use super::run::{Halt, Run};
use crate::checkpoint::records::read_description;
use crate::runtime::Launch;

/// The runs of one pod number their sandboxes this far apart, so that no name is used twice.
const SANDBOXES_PER_RUN: u32 = 1_000_000;

pub(super) struct Pod {
    /// Its `attempt` is the number after which the run's sandboxes are counted.
    pub(super) metadata: PodSandboxMetadata,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) dns: Option<DnsPolicy>,
}

impl Pod {
    /// `None` for other runs. An unprivileged run cannot be a pod, because it would get that pod's
    /// network policy.
    pub(super) fn of(launch: &Launch) -> Option<Self> {
        if launch.confinement.is_some() || !launch.containers.as_ref()?.awaits_supplies {
            return None;
        }
        let start = read_description(CheckpointRun::decode(&*launch.reference).ok()?).ok()?;
        let (run, pod) = (&start.key.run, start.spec.pod.clone());
        Some(Self {
            metadata: PodSandboxMetadata {
                name: pod.name?,
                namespace: pod.namespace?,
                uid: run.task.to_string(),
                attempt: run
                    .attempt
                    .saturating_sub(1)
                    .wrapping_mul(SANDBOXES_PER_RUN),
            },
            annotations: pod.annotations,
            dns: pod.dns,
        })
    }
}

/// The sandboxes that the pod's earlier runs have left, as after a reboot. Their containers hold
/// the names that this run needs.
pub(super) async fn earlier_sandboxes(run: &mut Run) -> Result<Vec<PodSandbox>, Halt> {
    let Some(own) = run.cx.sandbox.metadata.clone().filter(|it| it.attempt > 0) else {
        return Ok(Vec::new());
    };
    let all =
        run.query(|cx| async move { cx.client.sandboxes(labels_of_agent(&cx.shared.agent)).await });
    let mut all = all.await?;
    let is_earlier = |it: &PodSandboxMetadata| {
        (&it.uid, &it.namespace, &it.name) == (&own.uid, &own.namespace, &own.name)
            && it.attempt <= own.attempt
    };
    all.retain(|it| it.metadata.as_ref().is_some_and(is_earlier));
    Ok(all)
}

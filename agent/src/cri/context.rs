//! The names and handles of one run, which never change.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_proto::internal::v1::ContainerRun;
use prost::Message;

use super::api::PodSandboxConfig;
use super::client::Client;
use super::plan::labels_of_run;
use super::record::{Record, pod_cgroup};
use super::runtime::Shared;
use super::volumes::Volumes;
use crate::cgroup::PodCgroup;
use crate::runtime::RunName;
use crate::runtime::mailbox::Mailbox;

pub(super) struct RunContext {
    pub(super) shared: Arc<Shared>,
    pub(super) client: Client,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) name: RunName,
    /// The launch's opaque reference, for watchers.
    pub(super) reference: Arc<[u8]>,
    pub(super) record: Record,
    pub(super) sandbox: PodSandboxConfig,
    pub(super) pod_cgroup: PodCgroup,
    pub(super) files: Volumes,
}

impl RunContext {
    /// `None` if the spec is corrupt or there is no container runtime.
    pub(super) fn new(
        shared: &Arc<Shared>,
        mailbox: &Arc<Mailbox>,
        name: &RunName,
        spec: &ContainerRun,
    ) -> Option<Self> {
        let mut sandbox = PodSandboxConfig::decode(spec.sandbox.clone()).ok()?;
        sandbox.linux.get_or_insert_default().cgroup_parent = spec.cgroup_parent.clone();
        let record = shared.record(name);
        Some(Self {
            shared: Arc::clone(shared),
            client: shared.client.clone()?,
            mailbox: Arc::clone(mailbox),
            name: name.clone(),
            reference: Arc::from(&*spec.reference),
            pod_cgroup: pod_cgroup(spec).0,
            files: record.files(spec),
            record,
            sandbox,
        })
    }

    /// The labels of the run's sandbox and containers.
    pub(super) fn labels(&self) -> BTreeMap<String, String> {
        labels_of_run(&self.shared.agent, self.name.as_str())
    }
}

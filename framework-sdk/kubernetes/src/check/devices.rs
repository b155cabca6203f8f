//! Checks that the GPUs of Kubernetes are in the ledger, and that each quota for devices has an effect.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use mete_proto::admin::v1::Node as Agent;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::kubelet::devices::{RESOURCE, resource_of};
use mete_proto::kubelet::{NODE_LABEL, NRI_LABEL};
use mete_sdk::model::ClassPath;
use mete_sdk::model::device::POD_ONLY_PREFIX;
use mete_sdk::model::quota::Kind;
use mete_sdk::model::task::KubeletGpus;

use super::{Finding, fail, ok, warn};
use crate::config::Config;
use crate::dra::gpus::{by_node, driver_of};
use crate::error::{Error, api_error};
use crate::remembered::GPU_QUOTA;
use crate::units::advertised_gpus;

const ENFORCE: &str = "apply the manifests with --gpu-quota true, or set the chart's gpuQuota";

/// What the masters know.
struct Ledger<'a> {
    agents: Vec<&'a Agent>,
    /// The device classes with a guarantee or limit that binds pods, each with one such role.
    quotas: BTreeMap<ClassPath, &'a str>,
    is_enforced: bool,
}

impl<'a> Ledger<'a> {
    fn of(config: &Config, rows: &'a [Row]) -> Self {
        let mut ledger = Self {
            agents: Vec::new(),
            quotas: BTreeMap::new(),
            is_enforced: false,
        };
        let binds_pods = |path: &str| {
            config
                .session
                .roles
                .iter()
                .any(|it| format!("{it}/").starts_with(&format!("{path}/")))
        };
        for row in rows {
            if let Row::Node(agent) = row
                && agent.state != "gone"
            {
                ledger.agents.push(agent);
            } else if let Row::Framework(it) = row
                && it.name == config.session.name
                && it.state != "torn_down"
            {
                ledger.is_enforced = it.labels.get(GPU_QUOTA).is_some_and(|it| it == "true");
            } else if let Row::Role(role) = row
                && binds_pods(&role.path)
            {
                for numbers in role
                    .numbers
                    .iter()
                    .filter(|it| it.guarantee > 0 || it.limit.is_some())
                {
                    if let Ok(Kind::Device(class)) = numbers.kind.parse() {
                        ledger.quotas.insert(class, &role.path);
                    }
                }
            }
        }
        ledger
    }

    /// The findings on one Node's GPUs, given the resources and drivers that yield them.
    fn node(&self, config: &Config, node: &Node, sources: &[KubeletGpus]) -> Vec<Finding> {
        let name = node.name_any();
        let (what, is_shared) = (&format!("GPUs of {name}"), config.shares_gpus_of(&name));
        let Some(agent) = self
            .agents
            .iter()
            .find(|it| it.labels.get(NODE_LABEL) == Some(&name))
        else {
            let is_lost = is_shared
                && (!sources.is_empty() || node.labels().contains_key("nvidia.com/gpu.present"));
            let lost = || {
                fail(
                    what,
                    "they are to be shared with an agent, but there is none",
                    "start one, or correct --share-gpus",
                )
            };
            return Vec::from_iter(is_lost.then(lost));
        };
        // Without any quota for GPUs, nothing is lost yet.
        let problem = |fact: String, fix: &str| match self.quotas.keys().any(ClassPath::is_gpu) {
            true => fail(what, fact, fix),
            false => warn(what, fact, fix),
        };
        let findings = sources.iter().map(|gpus| {
 let source = &gpus.resource;
            let mut own = Vec::from_iter(
                agent
                    .devices
                    .iter()
                    .filter(|it| it.attributes.get(RESOURCE) == Some(source)),
            );
            let is_pod_only = own.iter().all(|it| it.id.starts_with(POD_ONLY_PREFIX));
            own.retain(|it| is_pod_only || !it.id.starts_with(POD_ONLY_PREFIX));
            match own.first() {
                None => problem(
                    format!("the ledger has no {source}, so no quota holds for it"),
                    "upgrade the node's agent and all masters",
                ),
                Some(first)
                    if !self.is_enforced && (is_pod_only || !first.class.starts_with("gpu/")) =>
                {
                    problem(
                        format!(
                            "{source} is counted as {}, so no quota for gpu holds for it",
                            first.class
                        ),
                        ENFORCE,
                    )
                }
                Some(_) if is_shared && is_pod_only && source.starts_with("nvidia.com/") => fail(
                    what,
                    "their plugin still registers with the kubelet, so jobs cannot use them",
                    "delete the plugin's pod on that node",
                ),
                Some(_) if is_shared && is_pod_only && driver_of(source).is_some() => {
                    let (fact, fix) = if gpus.shared.is_empty() {
                        ("its devices overlap, or lack a UUID and a PCI address", "turn off the driver's dynamic partitions and passthrough, or correct --share-gpus")
                    } else if !agent.labels.contains_key(NRI_LABEL) {
                        ("the container runtime has no NRI", "enable it; see mete agent check")
                    } else {
                        ("the agent does not offer them", "see mete agent check and the agent's log")
                    };
                    fail(what, format!("jobs cannot use those of {source}: {fact}"), fix)
                }
                Some(first) => { let users = if is_pod_only { "pods" } else { "pods and jobs" };
                    ok(
                        what,
                        format!(
                            "{} of {source} count as {}, for {users}",
                            own.len(),
                            first.class
                        ),
                    )
                }
            }
        });
        findings.collect()
    }

    /// Fails for a quota that names a class which no device has.
    fn quota(&self, class: &ClassPath, role: &str, nodes: &[Node]) -> Option<Finding> {
        let mut classes = self
            .agents
            .iter()
            .flat_map(|it| &it.devices)
            .filter_map(|it| ClassPath::new(&it.class).ok());
        if classes.any(|it| it.is_within(class)) {
            return None;
        }
        let resource = resource_of(class);
        let mut allocatable = nodes
            .iter()
            .filter_map(|it| it.status.as_ref()?.allocatable.as_ref());
        let fix = match allocatable.any(|it| it.contains_key(&resource)) && !class.is_gpu() {
            true => format!("let the plugin of {resource} register with the agents"),
            false => {
                "mete node gpus shows the classes; correct the quota with mete quota set".to_owned()
            }
        };
        Some(fail(
            &format!("quota of {role}"),
            format!("no device counts as {class}, so it has no effect"),
            fix,
        ))
    }
}

pub(super) async fn check(
    client: &Client,
    config: &Config,
    rows: &[Row],
) -> Result<Vec<Finding>, Error> {
    let (ledger, all) = (Ledger::of(config, rows), ListParams::default());
    let nodes = Api::<Node>::all(client.clone())
        .list(&all)
        .await
        .map_err(api_error)?
        .items;
    let slices = Api::<ResourceSlice>::all(client.clone())
        .list(&all)
        .await
        .map_err(api_error)?;
    let (mut from_dra, mut findings) = (by_node(slices.iter()), Vec::new());
    for node in &nodes {
        let gpus = advertised_gpus(node)
            .into_iter()
            .chain(from_dra.remove(&node.name_any()).unwrap_or_default());
        let mut sources = Vec::from_iter(gpus.filter(|it| it.count > 0));
        sources.dedup_by_key(|it| it.resource.clone());
        findings.extend(ledger.node(config, node, &sources));
    }
    // A failure above is the cause of those below.
    if findings
        .iter()
        .all(|it| !matches!(it.verdict, super::Verdict::Fail(_)))
    {
        findings.extend(
            ledger
                .quotas
                .iter()
                .filter_map(|(class, role)| ledger.quota(class, role, &nodes)),
        );
    }
    Ok(findings)
}

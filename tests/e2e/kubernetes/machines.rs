//! Simulated NUMA and huge-page topologies, as a real scheduler and API server see them.

use std::sync::Arc;
use std::time::Duration;

use mete_agent::driver::AgentState;
use mete_agent::fake::{FakeAgent, wall_clock};
use mete_model::topology::{Core, Topology};
use mete_model::{Bytes, Inventory, MilliCpu, NodeKey, NodeMemory, Resources};
use mete_proto::dial::TcpDial;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::kubernetes::stage::{Stage, condition, container, cores, pod};
use crate::kubernetes::{name_of, pods};
use crate::support::{holds, until};

/// Runs a fake agent until dropped, with two NUMA nodes of four cores and one huge page size.
fn machine(stage: &Stage, topology_epoch: u64, page: Bytes) -> Runtime {
    let core = |cpu: u32| Core {
        threads: [cpu].into_iter().collect(),
        core: cpu,
        cache: cpu / 4,
        node: Some(cpu / 4),
        ..Core::default()
    };
    let memory = [0, 1].map(|node| (NodeMemory::ordinary(node), 4 << 30));
    let inventory = Inventory {
        total: Resources {
            cpu: MilliCpu(8000),
            memory: Bytes(8 << 30),
            cores: (0..8).collect(),
            local: memory
                .into_iter()
                .chain([(NodeMemory::pages(0, page), 2)])
                .collect(),
            ..Resources::default()
        },
        labels: [("container-runtime".to_owned(), "imagined".to_owned())].into(),
        topology_epoch,
        boot_id: "first".to_owned(),
        fake: true,
        topology: Some(Arc::new(Topology {
            cores: (0..8).map(core).collect(),
            nodes: [0, 1]
                .map(|id| mete_model::topology::Node {
                    id,
                    ..Default::default()
                })
                .into(),
            ..Topology::default()
        })),
        ..Inventory::default()
    };
    let agent = FakeAgent {
        node_key: NodeKey(uuid::Uuid::from_u128(7)),
        node_name: "large".to_owned(),
        inventory,
        masters: vec![stage.site.address().to_owned()],
        dial: Arc::new(TcpDial::default()),
        start_delay: Duration::ZERO,
        beacon: Duration::from_secs(1),
        clock: wall_clock,
    };
    let runtime = Runtime::new().expect("a runtime");
    let state = tokio::sync::watch::Sender::new(AgentState::default());
    runtime.spawn(agent.run(state, std::future::pending()));
    runtime
}

fn pinned(name: &str, cores: u32, annotation: &str) -> Value {
    let limits = json!({ "limits": { "cpu": cores, "memory": "32Mi" } });
    let mut pod = pod(name, &[container("main", "", limits)]);
    pod["metadata"]["annotations"] = json!({ annotation: "numa" });
    pod["metadata"]["labels"] = json!({ "app": name });
    pod["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": "large" });
    pod
}

/// Six cores are free, three on each NUMA node, so a pod that needs four aligned cores waits.
pub(crate) fn pod_waits_for_numa_alignment(stage: &Stage) {
    let _machine = machine(stage, 1, Bytes(2 << 20));
    stage
        .plane
        .apply(&pinned("apart", 2, "mete/spread").to_string());
    stage.until("pod/apart", "to be spread", |pod| cores(pod) == "0,4");
    let mut close = pinned("close", 4, "mete/align");
    stage.kubectl("create priorityclass cheap --value=-1");
    close["spec"]["priorityClassName"] = "cheap".into();
    let set = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": { "name": "close" },
        "spec": {
            "selector": { "matchLabels": { "app": "close" } },
            "template": { "metadata": close["metadata"], "spec": close["spec"] },
        },
    });
    stage.plane.apply(&set.to_string());
    let name = until("its pod", || {
        pods(&stage.plane, "close")?
            .first()
            .map(name_of)
            .ok_or_else(String::new)
    });
    let name = format!("pod/{name}");
    stage.until(&name, "to say what is short", |pod| {
        let why = condition(pod, "PodScheduled")["message"].to_string();
        why.split_once("NOT_ALIGNED")
            .is_some_and(|(_, why)| why.contains('4') && why.contains('3'))
    });
    until("its claim to be in the band of its class", || {
        let claims = stage.site.mete(&["framework", "show", "kubernetes"]).done();
        holds(claims.contains("spill"), || claims)
    });

    stage.delete("apart");
    stage.until(&name, "to fit", |pod| {
        ["0-3", "4-7"].contains(&&*cores(pod))
    });
    assert_eq!(pods(&stage.plane, "close").expect("pods").len(), 1);
    stage.kubectl("delete replicaset/close --cascade=foreground");
}

/// A page size that the node no longer has disappears from its status.
pub(crate) fn stale_page_sizes_are_removed(stage: &Stage) {
    let has_only = |size: &str| {
        stage.until("node/large", size, |node| {
            ["capacity", "allocatable"].iter().all(|list| {
                let kinds = node["status"][list].as_object().into_iter().flatten();
                kinds
                    .filter_map(|(kind, _)| kind.strip_prefix("hugepages-"))
                    .eq([size])
            })
        });
    };
    has_only("2Mi");
    let _machine = machine(stage, 2, Bytes(1 << 30));
    has_only("1Gi");
}

//! Tests a whole agent with a container runtime: the node's labels, and tasks from the leader's
//! launch to their final status.

use mete_agent::host::remove_groups;
use mete_model::{Exit, TaskPhase};
use mete_proto::node::v1::node_service_client::NodeServiceClient;
use mete_proto::node::v1::{LedgerRequest, LogsRequest, log_chunk};
use mete_proto::types::v1::RunRef;
use mete_test_support::containers::IMAGE;

use crate::containers::node::{TIMEOUT, both};
use crate::leader::{Leader, Wanted, until};
use crate::node::Agent;

/// The label that names the container runtime, once there is one.
async fn label(address: &str) -> String {
    let mut node = NodeServiceClient::connect(format!("http://{address}"))
        .await
        .expect("it listens");
    let until = std::time::Instant::now() + TIMEOUT;
    loop {
        assert!(
            std::time::Instant::now() < until,
            "the node gets its label in time"
        );
        let ledger = node.ledger(LedgerRequest {}).await.expect("an answer");
        let inventory = ledger.into_inner().inventory.expect("always there");
        if let Some(label) = inventory.labels.get("container-runtime") {
            return label.clone();
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

async fn log(address: &str, run: RunRef, container: &str) -> String {
    let request = LogsRequest {
        run: Some(run),
        container: container.to_owned(),
        ..LogsRequest::default()
    };
    let mut node = NodeServiceClient::connect(format!("http://{address}"))
        .await
        .expect("it listens");
    let mut chunks = node.logs(request).await.expect("a log").into_inner();
    let mut text = Vec::new();
    while let Some(chunk) = chunks.message().await.expect("all of it") {
        if let Some(log_chunk::Chunk::Lines(lines)) = chunk.chunk {
            lines.lines.iter().for_each(|line| text.extend(&line.text));
        }
    }
    String::from_utf8_lossy(&text).into_owned()
}

#[test]
fn containers_survive_agent_kill() {
    both(async |containerd, directory| {
        let home = directory.join("agent");
        let leader = Leader::default();
        let address = leader.listen().await;
        let agent = Agent::whole(&home, &address, Some(&containerd.socket()));
        until(&leader, "it is welcomed", |state| state.welcomed > 0).await;
        let node = leader.state().node_address.clone();
        assert_eq!(label(&node).await, "containerd");

        for (task, script) in [("short", "echo said; exit 7"), ("long", "sleep 4; exit 8")] {
            let wanted = Wanted {
                script: script.to_owned(),
                image: Some(IMAGE),
                ..Wanted::default()
            };
            leader.start(task, wanted);
        }
        let is_at = |task: &'static str, phase| {
            move |state: &crate::leader::LeaderState| state.runs[task].phase >= phase
        };
        until(&leader, "one ends", is_at("short", TaskPhase::Finished)).await;
        let run = crate::leader::reference("short");
        assert_eq!(log(&node, run.clone(), "").await, "said");
        assert_eq!(log(&node, run, "main").await, "said");
        until(&leader, "the other runs", is_at("long", TaskPhase::Running)).await;
        drop(agent);
        let agent = Agent::whole(&home, &address, Some(&containerd.socket()));
        until(&leader, "it ends", is_at("long", TaskPhase::Finished)).await;

        drop(agent);
        remove_groups("/proc".as_ref(), &home.join("state"), "killed").await;
        let state = leader.state();
        assert!(state.wrong.is_empty(), "{:?}", state.wrong);
        let exits = ["short", "long"].map(|task| state.runs[task].exit);
        assert_eq!(exits, [7, 8].map(|code| Some(Exit::Code(code))));
    });
}

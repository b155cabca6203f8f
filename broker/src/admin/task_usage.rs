//! Sums the owned and the borrowed tasks of each node that has a kubelet, so that the Kubernetes
//! framework can show them to the cluster's scheduler.

use std::collections::BTreeMap;

use mete_model::AgentId;
use mete_proto::admin::v1::{self as wire, object::Object as Row};
use mete_proto::kubelet::NODE_LABEL;
use mete_state::State;

use crate::handle::Handle;
use crate::leader::preemption::marks::Marks;
use crate::request::Refusal;

/// Sets `task_usage` in the nodes among `rows`. A follower lacks the latest marks, and adds nothing.
pub(super) async fn add(
    handle: &Handle,
    state: &State,
    rows: &mut [wire::Object],
) -> Result<(), Refusal> {
    let marks = handle.read(|master| Some(master.leader()?.marks().clone()));
    let Some(marks) = marks.await? else {
        return Ok(());
    };
    let mut usage = by_agent(state, &marks);
    for row in rows {
        if let Some(Row::Node(node)) = &mut row.object {
            let agent = node.agent_id.parse().ok();
            node.task_usage = agent.and_then(|it| usage.remove(&it)).map(Box::new);
        }
    }
    Ok(())
}

fn by_agent(state: &State, marks: &Marks) -> BTreeMap<AgentId, wire::TaskUsage> {
    let agents = state.agents();
    let paired = agents.filter(|it| it.inventory.labels.contains_key(NODE_LABEL));
    let mut usage: BTreeMap<_, _> = paired
        .map(|it| (it.id, wire::TaskUsage::default()))
        .collect();
    let runs = usage.keys().flat_map(|agent| state.runs_on(*agent));
    let runs: Vec<_> = runs.filter(|run| !state.is_pod(&run.spec)).collect();
    for run in runs {
        let node = usage.entry(run.agent).or_default();
        node.tasks = node.tasks.saturating_add(1);
        let sum = match !run.is_overhead() && marks.is_borrowed(run, None) {
            true => node.borrowed.get_or_insert_default(),
            false => node.owned.get_or_insert_default(),
        };
        sum.cpu_milli = sum.cpu_milli.saturating_add(run.resources.cpu.0);
        sum.memory_bytes = sum.memory_bytes.saturating_add(run.resources.memory.0);
    }
    usage
}

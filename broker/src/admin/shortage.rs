//! Names the nodes that are out of service, for owners that find no room.

use mete_state::{Agent, AgentCondition};

/// Nodes named in one message.
const MAX_NAMED: usize = 3;

/// Why a node takes no new tasks, if it is still part of the cluster.
fn outage(agent: &Agent) -> Option<&'static str> {
    match agent.condition {
        AgentCondition::Gone => None,
        AgentCondition::Unreachable => Some("unreachable"),
        AgentCondition::Ready if agent.drain().is_some() => Some("drained"),
        AgentCondition::Ready => agent.deactivation().map(|_| "deactivated"),
    }
}

/// `node n2 (drained) is out of service`, if any of these nodes is.
pub(super) fn out_of_service<'a>(agents: impl Iterator<Item = &'a Agent>) -> Option<String> {
    let names = agents.filter_map(|it| Some(format!("{} ({})", it.node_name, outage(it)?)));
    let mut names = Vec::from_iter(names);
    names.sort();
    let more = names.len().saturating_sub(MAX_NAMED);
    names.truncate(MAX_NAMED);
    names.extend((more > 0).then(|| format!("and {more} more")));
    match &names[..] {
        [] => None,
        [only] => Some(format!("node {only} is out of service")),
        _ => Some(format!("nodes {} are out of service", names.join(", "))),
    }
}

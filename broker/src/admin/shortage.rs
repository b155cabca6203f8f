//! Names the nodes that are out of service, for owners that find no room.

use mete_allocator::Targets;
use mete_model::quota::{Charge, Kind};
use mete_state::{Agent, AgentCondition, State};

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

/// Says which guarantees the nodes in service cannot all meet.
pub(super) fn of_cluster(state: &State, targets: &Targets) -> Option<String> {
    let nodes = out_of_service(state.agents())?;
    let (mut left, mut promised) = (Charge::default(), Charge::default());
    let ready = state
        .agents()
        .filter(|it| it.condition == AgentCondition::Ready);
    for agent in ready.filter(|it| it.takes_new_work() && state.node_owner(it.id).is_none()) {
        left.add(&Charge::of(&agent.inventory.total));
    }
    let top = targets
        .roles
        .iter()
        .filter(|it| !it.0.as_str().contains('/'));
    top.for_each(|(_, role)| promised.add(&role.guarantee));
    let short = promised
        .iter()
        .filter(|(kind, amount)| !matches!(kind, Kind::Counted(_)) && left.get(kind) < *amount);
    let short = short.map(|(kind, amount)| {
        format!(
            "{} for guarantees of {}",
            kind.amount(left.get(kind)),
            kind.amount(amount)
        )
    });
    let short = Vec::from_iter(short).join(", and ");
    (!short.is_empty())
        .then(|| format!("{nodes}, which leaves {short}: owned tasks go on, and new ones may wait"))
}

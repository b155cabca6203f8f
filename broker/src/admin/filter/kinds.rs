//! Checks a filter against the states and fields that the requested kinds have.

use mete_model::TaskPhase;
use mete_model::task::SUSPENDED;
use mete_proto::admin::v1::{Filter, Kind};
use mete_proto::convert::{At, Faults};
use mete_state::TicketPhase;

/// The kinds of a watch that names none.
const WATCHED: [Kind; 6] = [
    Kind::Node,
    Kind::Framework,
    Kind::Role,
    Kind::Claim,
    Kind::Task,
    Kind::Ticket,
];

/// An unknown state is quoted up to this length.
const MAX_QUOTED_LEN: usize = 40;

fn states(kind: Kind) -> Vec<&'static str> {
    let names = match kind {
        Kind::Task => return [&TaskPhase::ALL.map(TaskPhase::word)[..], &[SUSPENDED]].concat(),
        Kind::Ticket => return TicketPhase::ALL.map(TicketPhase::word).into(),
        Kind::Node => "ready unhealthy recovering draining drained deactivated unreachable gone",
        Kind::Framework => "connected disconnected torn_down",
        Kind::Claim => "waiting served",
        Kind::Offer => "open accepted",
        Kind::EndedOffer => "accepted declined rescinded expired",
        Kind::Role | Kind::Unspecified => "",
    };
    names.split_whitespace().collect()
}

/// Normalizes the filter's states, rejects a filter that can match no row, and returns warnings.
pub(super) fn check(filter: &mut Filter, kinds: &[Kind], faults: &mut Faults) -> Vec<String> {
    use Kind::{Claim, EndedOffer, Framework, Node, Offer, Role, Ticket};
    let kinds = if kinds.is_empty() { &WATCHED } else { kinds };
    let at = At::root("filter");
    for (field, is_unset, unsupported) in [
        ("states", filter.states.is_empty(), &[Role][..]),
        ("role", filter.role.is_empty(), &[Node]),
        ("framework", filter.framework.is_empty(), &[Node, Role]),
        ("node", filter.node.is_empty(), &[Framework, Role, Claim]),
        (
            "labels",
            filter.labels.is_empty(),
            &[Role, Ticket, Offer, EndedOffer],
        ),
    ] {
        if !is_unset && kinds.iter().all(|kind| unsupported.contains(kind)) {
            faults.add(at.field(field), "does not apply to this kind of object");
        }
    }
    if filter.exact && filter.name.is_empty() {
        faults.add(at.field("name"), "must be given with exact");
    }
    let known: Vec<&str> = kinds.iter().copied().flat_map(states).collect();
    let mut unknown = Vec::new();
    for state in &mut filter.states {
        let lower = state.to_ascii_lowercase();
        let name = lower.strip_prefix("task_phase_").unwrap_or(&lower);
        if known.contains(&name) {
            name.clone_into(state);
        } else {
            unknown.push(format!("'{state:.MAX_QUOTED_LEN$}'"));
        }
    }
    if unknown.is_empty() || known.is_empty() {
        return Vec::new();
    }
    let fault = format!(
        "unknown state {}; expected {}",
        unknown.join(", "),
        known.join(", ")
    );
    if unknown.len() == filter.states.len() {
        faults.add(at.field("states"), &fault);
    }
    vec![format!("filter.states: {fault}")]
}

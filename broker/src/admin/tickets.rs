//! Converts preemption tickets to admin API rows.

use mete_model::FrameworkId;
use mete_proto::admin::v1 as wire;
use mete_proto::convert::write_run_ref;
use mete_state::{AnswerKind, Place, Run, State, Ticket, Victim};

use super::rows::{amounts, framework_name, pod_name};

/// The open and the recently closed tickets, newest first.
pub(super) fn newest_first(state: &State) -> impl Iterator<Item = &Ticket> {
    let mut all: Vec<&Ticket> = state.open_tickets().chain(state.closed_tickets()).collect();
    all.sort_unstable_by_key(|ticket| std::cmp::Reverse(ticket.id));
    all.into_iter()
}

/// One ticket.
#[must_use]
pub(super) fn row(state: &State, ticket: &Ticket) -> wire::Ticket {
    let claimant = ticket.claimant.as_ref();
    let answers = ticket.answers.iter().map(|answer| {
        let text = match &answer.response {
            AnswerKind::Accept(runs) if runs.is_empty() => "accepts".to_owned(),
            AnswerKind::Accept(runs) => format!("chose {} tasks as victims", runs.len()),
            AnswerKind::Counter(_) => "proposed other nodes".to_owned(),
            AnswerKind::Decline(reason) => format!("declines: {reason}"),
        };
        format!("{} {text}", framework_name(state, answer.framework))
    });
    wire::Ticket {
        id: ticket.id.to_string(),
        cause: ticket.cause.to_string(),
        framework_id: claimant.map_or(String::new(), |of| of.framework.to_string()),
        framework: claimant.map_or(String::new(), |of| framework_name(state, of.framework)),
        claim: claimant.map_or(String::new(), |of| of.claim.to_string()),
        role: ticket
            .role
            .as_ref()
            .map_or(String::new(), ToString::to_string),
        phase: ticket.phase.word().to_owned(),
        opened_ms: ticket.opened.0,
        deadline_ms: ticket.deadline.0,
        ended_ms: ticket.ended.map_or(0, |ended| ended.0),
        places: ticket
            .places
            .iter()
            .map(|place| place_row(state, place))
            .collect(),
        reason: ticket.reason.clone(),
        answers: answers.collect(),
        launched: ticket.launched,
    }
}

fn place_row(state: &State, place: &Place) -> wire::TicketPlace {
    let agent = state.agent(place.agent);
    let victim = |victim: &Victim| wire::TicketVictim {
        framework: name(state, victim.framework),
        run: Some(write_run_ref(victim.framework, &victim.run)),
        end: victim.end.word().to_owned(),
        role: run_of(state, victim).map_or(String::new(), |run| run.role.to_string()),
        pod: run_of(state, victim).and_then(pod_name).unwrap_or_default(),
    };
    wire::TicketPlace {
        agent_id: place.agent.to_string(),
        node: agent.map_or(String::new(), |agent| agent.node_name.clone()),
        slots: u32::try_from(place.slots.len()).unwrap_or(u32::MAX),
        need: Some(amounts(&mete_model::quota::Charge::of(&place.need()))),
        victims: place.victims.iter().map(victim).collect(),
        freed: Some(amounts(&mete_model::quota::Charge::of(&place.freed))),
    }
}

/// The victim's run, live or in history.
pub(super) fn run_of<'a>(state: &'a State, victim: &Victim) -> Option<&'a Run> {
    let live = state.run(victim.framework, &victim.run);
    live.or_else(|| state.past_run(victim.framework, &victim.run))
}

fn name(state: &State, framework: FrameworkId) -> String {
    framework_name(state, framework)
}

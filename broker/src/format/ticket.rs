//! The stored form of preemption tickets and drains.

use std::str::FromStr;

use mete_model::quota::TicketId;
use mete_model::text::BadText;
use mete_model::{FrameworkId, Resources, RolePath, RunId, Span, Timestamp};
use mete_proto::convert::{
    At, Faults, read_claim_id, read_resources, read_role, write_resources, write_run,
};
use mete_proto::internal::v1 as stored;
use mete_proto::internal::v1::stored_said::Said as StoredSaid;
use mete_proto::types::v1 as wire;
use mete_state::command::{OpenTicket, PlacePlan, TicketRevision};
use mete_state::{
    Answer, AnswerKind, Claimant, Drain, Draining, Place, QuotaKinds, Reclaimed, Ticket,
    TicketPhase, Victim, VictimEnd,
};

use super::command::{put_run_ref, read_run_ref, runs};
use super::read::{agent, each, framework, put_uuid, required};

fn put_plan(plan: &PlacePlan) -> stored::StoredPlacePlan {
    stored::StoredPlacePlan {
        agent: put_uuid(plan.agent.0),
        slots: plan.slots.iter().map(write_resources).collect(),
        victims: plan.victims.iter().map(put_run_ref).collect(),
    }
}

fn read_plan(plan: stored::StoredPlacePlan, at: At<'_>, faults: &mut Faults) -> Option<PlacePlan> {
    Some(PlacePlan {
        agent: agent(&plan.agent, at.field("agent"), faults)?,
        slots: read_slots(plan.slots, at.field("slots"), faults)?,
        victims: each(plan.victims, at.field("victims"), faults, read_run_ref)?,
    })
}

pub(super) fn put_revisions(revisions: &[TicketRevision]) -> stored::StoredReviseTickets {
    let revisions = revisions.iter().map(|it| stored::StoredTicketRevision {
        ticket: it.ticket.0,
        basis: it.basis,
        places: it.places.iter().map(put_plan).collect(),
        frees_quota: put_kinds(&it.frees_quota),
        by_band: it.by_band,
    });
    stored::StoredReviseTickets {
        revisions: revisions.collect(),
    }
}

pub(super) fn read_revisions(
    all: stored::StoredReviseTickets,
    faults: &mut Faults,
) -> Option<Vec<TicketRevision>> {
    each(
        all.revisions,
        At::root("revisions"),
        faults,
        |it, at, faults| {
            Some(TicketRevision {
                ticket: TicketId(it.ticket),
                basis: it.basis,
                places: each(it.places, at.field("places"), faults, read_plan)?,
                frees_quota: read_kinds(it.frees_quota, at.field("frees_quota"), faults)?,
                by_band: it.by_band,
            })
        },
    )
}

pub(super) fn put_open(open: &OpenTicket) -> stored::StoredOpenTicket {
    stored::StoredOpenTicket {
        cause: open.cause.to_string(),
        claimant: open.claimant.as_ref().map(put_claimant),
        role: put_role(open.role.as_ref()),
        places: open.places.iter().map(put_plan).collect(),
        deadline_ms: open.deadline.0,
        kill_grace_ms: open.kill_grace.0,
        targets: open.targets,
        frees_quota: put_kinds(&open.frees_quota),
    }
}

pub(super) fn read_open(open: stored::StoredOpenTicket, faults: &mut Faults) -> Option<OpenTicket> {
    let places = each(open.places, At::root("places"), faults, read_plan)?;
    Some(OpenTicket {
        cause: word(&open.cause, At::root("cause"), faults)?,
        claimant: read_claimant(open.claimant, At::root("claimant"), faults)?,
        role: maybe_role(&open.role, At::root("role"), faults)?,
        places,
        deadline: Timestamp(open.deadline_ms),
        kill_grace: Span(open.kill_grace_ms),
        targets: open.targets,
        frees_quota: read_kinds(open.frees_quota, At::root("frees_quota"), faults)?,
    })
}

fn put_kinds(kinds: &QuotaKinds) -> Vec<String> {
    kinds.0.iter().map(ToString::to_string).collect()
}

fn read_kinds(kinds: Vec<String>, at: At<'_>, faults: &mut Faults) -> Option<QuotaKinds> {
    each(kinds, at, faults, |kind, at, faults| {
        word(&kind, at, faults)
    })
    .map(QuotaKinds)
}

fn put_claimant(claimant: &Claimant) -> stored::StoredClaimant {
    stored::StoredClaimant {
        framework: put_uuid(claimant.framework.0),
        claim: claimant.claim.as_str().to_owned(),
    }
}

fn read_claimant(
    claimant: Option<stored::StoredClaimant>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Option<Claimant>> {
    let Some(claimant) = claimant else {
        return Some(None);
    };
    Some(Some(Claimant {
        framework: framework(&claimant.framework, at.field("framework"), faults)?,
        claim: read_claim_id(&claimant.claim, at.field("claim"), faults)?,
    }))
}

fn put_role(role: Option<&RolePath>) -> String {
    role.map_or(String::new(), |role| role.as_str().to_owned())
}

fn maybe_role(role: &str, at: At<'_>, faults: &mut Faults) -> Option<Option<RolePath>> {
    if role.is_empty() {
        return Some(None);
    }
    read_role(role, at, faults).map(Some)
}

/// A cause or a kind by its name.
fn word<T: FromStr<Err = BadText>>(text: &str, at: At<'_>, faults: &mut Faults) -> Option<T> {
    T::from_str(text).map_err(|bad| faults.add(at, bad)).ok()
}

fn read_slots(
    slots: Vec<wire::Resources>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Vec<Resources>> {
    each(slots, at, faults, |slot, at, faults| {
        read_resources(Some(slot), at, faults)
    })
}

pub(super) fn put_answer(answer: &AnswerKind) -> stored::StoredSaid {
    let answer = match answer {
        AnswerKind::Accept(runs) => StoredSaid::Accept(stored::StoredRuns {
            runs: runs.iter().map(write_run).collect(),
        }),
        AnswerKind::Counter(agents) => StoredSaid::Counter(stored::StoredAgents {
            agents: agents.iter().map(|agent| put_uuid(agent.0)).collect(),
        }),
        AnswerKind::Decline(reason) => StoredSaid::Decline(reason.clone()),
    };
    stored::StoredSaid { said: Some(answer) }
}

pub(super) fn read_answer(
    answer: Option<stored::StoredSaid>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<AnswerKind> {
    let answer = answer.and_then(|answer| answer.said);
    Some(match required(answer, at, faults)? {
        StoredSaid::Accept(accept) => {
            AnswerKind::Accept(runs(accept.runs, at.field("runs"), faults)?)
        }
        StoredSaid::Counter(counter) => {
            let list = at.field("agents");
            AnswerKind::Counter(each(counter.agents, list, faults, |id, at, faults| {
                agent(&id, at, faults)
            })?)
        }
        StoredSaid::Decline(reason) => AnswerKind::Decline(reason),
    })
}

pub(super) fn put_drain(drain: &Drain) -> stored::SnapshotDrain {
    stored::SnapshotDrain {
        since_ms: drain.since.0,
        deadline_ms: drain.deadline.0,
        kill_grace_ms: drain.kill_grace.0,
        actor: drain.actor.clone(),
    }
}

pub(super) fn read_drain(drain: Option<stored::SnapshotDrain>) -> Draining {
    Draining::from(drain.map(|drain| Drain {
        since: Timestamp(drain.since_ms),
        deadline: Timestamp(drain.deadline_ms),
        kill_grace: Span(drain.kill_grace_ms),
        actor: drain.actor,
    }))
}

/// Which ticket a kill is for; 0 = none.
pub(super) fn read_reclaimed(
    ticket: u64,
    cause: &str,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Option<Reclaimed>> {
    if ticket == 0 {
        return Some(None);
    }
    Some(Some(Reclaimed {
        ticket: TicketId(ticket),
        cause: word(cause, at.field("cause"), faults)?,
    }))
}

pub(super) fn put_ticket(ticket: &Ticket) -> stored::SnapshotTicket {
    let answers = ticket.answers.iter().map(|answer| stored::SnapshotAnswer {
        framework: put_uuid(answer.framework.0),
        at_ms: answer.at.0,
        said: Some(put_answer(&answer.response)),
    });
    stored::SnapshotTicket {
        id: ticket.id.0,
        cause: ticket.cause.to_string(),
        claimant: ticket.claimant.as_ref().map(put_claimant),
        role: put_role(ticket.role.as_ref()),
        places: ticket.places.iter().map(put_place).collect(),
        phase: ticket.phase.word().to_owned(),
        opened_ms: ticket.opened.0,
        deadline_ms: ticket.deadline.0,
        kill_grace_ms: ticket.kill_grace.0,
        evicted_ms: ticket.evicted.map(|at| at.0),
        kept_until_ms: ticket.earmarked_until.map(|at| at.0),
        ended_ms: ticket.ended.map(|at| at.0),
        launched: ticket.launched,
        targets: ticket.targets,
        answers: answers.collect(),
        reason: ticket.reason.clone(),
        revision: ticket.revision,
        frees_quota: put_kinds(&ticket.frees_quota),
    }
}

fn put_place(place: &Place) -> stored::SnapshotPlace {
    let victims = place.victims.iter().map(|victim| stored::SnapshotVictim {
        run: Some(put_run_ref(&(victim.framework, victim.run.clone()))),
        end: victim.end.word().to_owned(),
    });
    stored::SnapshotPlace {
        agent: put_uuid(place.agent.0),
        slots: place.slots.iter().map(write_resources).collect(),
        victims: victims.collect(),
        freed: Some(write_resources(&place.freed)),
    }
}

pub(super) fn read_ticket(
    ticket: stored::SnapshotTicket,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Ticket> {
    let mut phases = TicketPhase::ALL.into_iter();
    let phase = phases.find(|phase| phase.word() == ticket.phase);
    let answers = each(
        ticket.answers,
        at.field("answers"),
        faults,
        |answer, at, faults| {
            Some(Answer {
                framework: framework(&answer.framework, at.field("framework"), faults)?,
                at: Timestamp(answer.at_ms),
                response: read_answer(answer.said, at.field("said"), faults)?,
            })
        },
    )?;
    Some(Ticket {
        id: TicketId(ticket.id),
        cause: word(&ticket.cause, at.field("cause"), faults)?,
        claimant: read_claimant(ticket.claimant, at.field("claimant"), faults)?,
        role: maybe_role(&ticket.role, at.field("role"), faults)?,
        places: each(ticket.places, at.field("places"), faults, read_place)?,
        phase: required(phase, at.field("phase"), faults)?,
        opened: Timestamp(ticket.opened_ms),
        deadline: Timestamp(ticket.deadline_ms),
        kill_grace: Span(ticket.kill_grace_ms),
        evicted: ticket.evicted_ms.map(Timestamp),
        earmarked_until: ticket.kept_until_ms.map(Timestamp),
        ended: ticket.ended_ms.map(Timestamp),
        launched: ticket.launched,
        targets: ticket.targets,
        answers,
        reason: ticket.reason,
        revision: ticket.revision,
        frees_quota: read_kinds(ticket.frees_quota, at.field("frees_quota"), faults)?,
    })
}

fn read_place(place: stored::SnapshotPlace, at: At<'_>, faults: &mut Faults) -> Option<Place> {
    let victims = each(
        place.victims,
        at.field("victims"),
        faults,
        |victim, at, faults| {
            let run = required(victim.run, at.field("run"), faults)?;
            let (framework, run): (FrameworkId, RunId) =
                read_run_ref(run, at.field("run"), faults)?;
            let mut ends = VictimEnd::ALL.into_iter();
            let end = ends.find(|end| end.word() == victim.end);
            Some(Victim {
                framework,
                run,
                end: required(end, at.field("end"), faults)?,
            })
        },
    )?;
    Some(Place {
        agent: agent(&place.agent, at.field("agent"), faults)?,
        slots: read_slots(place.slots, at.field("slots"), faults)?,
        victims,
        freed: read_resources(place.freed, at.field("freed"), faults)?,
    })
}

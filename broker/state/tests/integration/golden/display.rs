//! Formats verdicts, effects and state for the golden scripts, with names in place of ids.

use std::fmt::Write as _;

use mete_model::quota::TicketId;
use mete_model::{Code, FrameworkId, Resources, RunId};
use mete_state::{Outcome, Rejection, State, StoreVerdict, Verdict};

use super::Script;
use crate::support::{agent_id, framework_id};

pub(crate) fn show_run(script: &Script, framework: FrameworkId, run: &RunId) -> String {
    let state = &script.cluster.state;
    let (location, run) = match (state.run(framework, run), state.past_run(framework, run)) {
        (Some(run), _) => ("live", run),
        (None, Some(run)) => ("history", run),
        (None, None) => return "none".to_owned(),
    };
    let mut out = format!(
        "{location} {} sequence {} acknowledged {} reasons {:?}",
        run.phase,
        run.sequence,
        run.acknowledged,
        run.reasons().map(Code::as_str).collect::<Vec<_>>()
    );
    if let Some(kill) = &run.kill {
        write!(out, " kill {} grace {}", kill.by, run.kill_grace()).unwrap();
    }
    let links = run.replacement.places();
    if let Some(since) = links.replaceable {
        write!(out, " replaceable since {}", since.0).unwrap();
    }
    if let Some(old) = &links.replaces {
        write!(out, " replaces {old}").unwrap();
    }
    if let Some(new) = &links.replaced_by {
        write!(out, " replaced by {new}").unwrap();
    }
    out
}

pub(crate) fn show_ticket(state: &State, id: TicketId) -> String {
    let Some(ticket) = state.ticket(id) else {
        return "none".to_owned();
    };
    let (cause, phase) = (ticket.cause, ticket.phase.word());
    let mut out = format!("{cause} {phase} until {}", ticket.deadline.0);
    if let Some(until) = ticket.earmarked_until {
        write!(out, " kept until {}", until.0).unwrap();
    }
    if !ticket.reason.is_empty() {
        write!(out, " because {}", ticket.reason).unwrap();
    }
    for placement in &ticket.places {
        write!(
            out,
            "\n{} for {} tasks:",
            placement.agent,
            placement.slots.len()
        )
        .unwrap();
        for victim in &placement.victims {
            let (of, run, end) = (victim.framework, &victim.run, victim.end.word());
            write!(out, " {of}/{run} {end};").unwrap();
        }
    }
    out
}

pub(crate) fn show_resources(resources: &Resources) -> String {
    let devices = resources.devices.iter();
    let devices: Vec<String> = devices
        .map(|share| format!("{}/{}", share.id, share.milli))
        .collect();
    format!(
        "cpu {} memory {} cores [{}] devices [{}]",
        resources.cpu.0,
        resources.memory.0,
        resources.cores,
        devices.join(" ")
    )
}

pub(crate) fn lines(items: impl Iterator<Item = String>) -> String {
    items.map(|item| item + "\n").collect()
}

pub(crate) fn answer(result: &Result<Outcome, Rejection>) -> String {
    let outcome = match result {
        Ok(outcome) => outcome,
        Err(rejection) => {
            let mut out = format!("rejected {}: {}\n", rejection.code, rejection.detail);
            for fault in rejection.fields.iter().skip(1) {
                writeln!(out, "  and {}: {}", fault.field, fault.fault).unwrap();
            }
            return out;
        }
    };
    let mut out = match &outcome.verdict {
        Verdict::Launched(tasks) => lines(tasks.iter().map(|task| {
            let grant = task
                .grant
                .map_or(String::new(), |grant| format!(" {grant}"));
            format!("launched {}{grant} {}", task.code, task.detail)
        })),
        Verdict::Killed(items) | Verdict::Acknowledged(items) => lines(
            items
                .iter()
                .map(|item| format!("item {} {}", item.code, item.detail)),
        ),
        Verdict::StoreWritten(StoreVerdict::Conflict(keys)) => lines(
            keys.iter()
                .map(|(key, at)| format!("conflict {}@{at}", String::from_utf8_lossy(key))),
        ),
        other @ (Verdict::Done
        | Verdict::Admitted { .. }
        | Verdict::Subscribed { .. }
        | Verdict::StoreWritten(StoreVerdict::Written | StoreVerdict::Full { .. })
        | Verdict::TornDown(_)
        | Verdict::MasterAdded { .. }
        | Verdict::TicketOpened(_)
        | Verdict::ReclaimAnswered(_)
        | Verdict::RoleSet { .. }) => format!("{other:?}\n"),
    };
    out.push_str(&lines(
        outcome
            .effects
            .iter()
            .map(|effect| format!("effect {effect:?}")),
    ));
    let trimmed: Vec<&str> = out.lines().map(str::trim_end).collect();
    trimmed.join("\n")
}

/// Replaces ids with names, to keep the scripts readable.
pub(crate) fn named(mut text: String) -> String {
    for number in 1..=9 {
        for (id, name) in [
            (agent_id(number).0, format!("a{number}")),
            (framework_id(number).0, format!("f{number}")),
        ] {
            for kind in ["AgentId", "FrameworkId"] {
                text = text.replace(&format!("{kind}({id})"), &name);
            }
            text = text.replace(&id.to_string(), &name);
        }
    }
    text
}

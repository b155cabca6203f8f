//! Converts ids and names.

use std::fmt::Display;

use mete_model::{AgentId, ClaimId, FrameworkId, OfferId, RolePath, RunId, TaskId};

use super::faults::{At, Faults};
use crate::types::v1 as wire;

/// Maximum roles per framework.
pub const MOST_ROLES: usize = 1000;

fn record_error<T, E: Display>(result: Result<T, E>, at: At<'_>, faults: &mut Faults) -> Option<T> {
    result.map_err(|error| faults.add(at, error)).ok()
}

/// Reads an agent's id.
pub fn read_agent(text: &str, at: At<'_>, faults: &mut Faults) -> Option<AgentId> {
    record_error(text.parse(), at, faults)
}

/// Reads a framework's id.
pub fn read_framework(text: &str, at: At<'_>, faults: &mut Faults) -> Option<FrameworkId> {
    record_error(text.parse(), at, faults)
}

const MAX_FRAMEWORK_NAME_LEN: usize = 128;

/// Checks a framework's name by the masters' rule.
pub fn check_framework_name(name: &str, at: At<'_>, faults: &mut Faults) {
    let characters = name.chars().count();
    if !(1..=MAX_FRAMEWORK_NAME_LEN).contains(&characters) {
        let max = MAX_FRAMEWORK_NAME_LEN;
        faults.add(
            at,
            format_args!("must have 1 to {max} characters, not {characters}"),
        );
    } else if name.chars().any(char::is_control) {
        faults.add(at, "control characters are not permitted");
    }
}

/// Reads a role's path.
pub fn read_role(text: &str, at: At<'_>, faults: &mut Faults) -> Option<RolePath> {
    record_error(RolePath::new(text), at, faults)
}

/// Reads up to [`MOST_ROLES`] distinct roles and sorts them.
pub fn read_roles(list: &[String], at: At<'_>, faults: &mut Faults) -> Option<Vec<RolePath>> {
    if list.len() > MOST_ROLES {
        faults.add(
            at,
            format_args!("has {} roles; the maximum is {MOST_ROLES}", list.len()),
        );
        return None;
    }
    let mut roles: Vec<RolePath> = Vec::with_capacity(list.len());
    for (index, text) in list.iter().enumerate() {
        let Some(role) = read_role(text, at.index(index), faults) else {
            continue;
        };
        match roles.binary_search(&role) {
            Ok(_) => faults.add(at.index(index), format_args!("role {role} is named twice")),
            Err(position) => roles.insert(position, role),
        }
    }
    (roles.len() == list.len()).then_some(roles)
}

/// Reads a claim's id.
pub fn read_claim_id(text: &str, at: At<'_>, faults: &mut Faults) -> Option<ClaimId> {
    record_error(ClaimId::new(text), at, faults)
}

/// Reads a run.
pub fn read_run(run: Option<wire::Run>, at: At<'_>, faults: &mut Faults) -> Option<RunId> {
    let Some(run) = run else {
        faults.add(at, "must be given");
        return None;
    };
    let task = record_error(TaskId::new(&run.task), at.field("task"), faults);
    if run.attempt == 0 {
        faults.add(at.field("attempt"), "must be at least 1");
        return None;
    }
    Some(RunId::new(task?, run.attempt))
}

/// Writes a run.
#[must_use]
pub fn write_run(run: &RunId) -> wire::Run {
    wire::Run {
        task: run.task.as_str().to_owned(),
        attempt: run.attempt,
    }
}

/// Reads a run together with its framework.
pub fn read_run_ref(
    run: Option<wire::RunRef>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<(FrameworkId, RunId)> {
    let Some(run) = run else {
        faults.add(at, "must be given");
        return None;
    };
    let framework = read_framework(&run.framework_id, at.field("framework_id"), faults);
    let run = read_run(run.run, at.field("run"), faults);
    Some((framework?, run?))
}

/// Writes a run together with its framework.
#[must_use]
pub fn write_run_ref(framework: FrameworkId, run: &RunId) -> wire::RunRef {
    wire::RunRef {
        framework_id: framework.to_string(),
        run: Some(write_run(run)),
    }
}

/// Reads an offer's id; its term and number count from 1.
pub fn read_offer_id(id: wire::OfferId, at: At<'_>, faults: &mut Faults) -> Option<OfferId> {
    let mut is_valid = true;
    for (name, number) in [("term", id.term), ("number", id.number)] {
        if number == 0 {
            faults.add(at.field(name), "must be at least 1");
            is_valid = false;
        }
    }
    is_valid.then_some(OfferId {
        term: id.term,
        number: id.number,
    })
}

/// Writes an offer's id.
#[must_use]
pub fn write_offer_id(id: OfferId) -> wire::OfferId {
    wire::OfferId {
        term: id.term,
        number: id.number,
    }
}

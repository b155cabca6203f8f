//! Resolves a name, an id or a unique prefix to one object.
//!
//! An id wins over a name, and a name over a prefix. The name of a removed object that the state
//! still remembers is never tried as a prefix.

use std::ops::Bound;

use mete_model::quota::TicketId;
use mete_model::{AgentId, ClaimId, Code, FrameworkId, RolePath, RunId, TaskId};
use mete_proto::admin::v1 as wire;
use mete_state::{Change, Edited, State};

use super::ReadError;
use super::rows::{claim_key, framework_name};

/// Candidates named in an `AMBIGUOUS`.
const CANDIDATES: usize = 10;

/// A shorter prefix of an id could be meant as a name, such as `db` or `cafe`.
const MIN_STRICT_ID_PREFIX: usize = 6;

/// The name of a kind in messages.
#[must_use]
pub fn word(kind: wire::Kind) -> &'static str {
    match kind {
        wire::Kind::Node => "node",
        wire::Kind::Framework => "framework",
        wire::Kind::Role => "role",
        wire::Kind::Claim => "claim",
        wire::Kind::Task => "task",
        wire::Kind::Ticket => "ticket",
        wire::Kind::Offer | wire::Kind::EndedOffer => "offer",
        wire::Kind::Unspecified => "object",
    }
}

/// Finds the object of `kind` that `name` means.
///
/// # Errors
/// `NOT_FOUND`, or `AMBIGUOUS` with candidates.
pub fn find(state: &State, kind: wire::Kind, name: &str) -> Result<Change, ReadError> {
    match kind {
        wire::Kind::Node => node(state, name).map(Change::Agent),
        wire::Kind::Framework => framework(state, name).map(Change::Framework),
        wire::Kind::Role => role(state, name).map(Change::Role),
        wire::Kind::Claim => claim(state, name).map(|(id, claim)| Change::Claim(id, claim)),
        wire::Kind::Task => task(state, name).map(|(id, run)| Change::Run(id, run)),
        wire::Kind::Ticket => {
            let id = name.parse::<TicketId>().ok();
            let existing = id.filter(|id| state.ticket(*id).is_some());
            existing
                .map(Change::Ticket)
                .ok_or_else(|| ReadError::not_found(word(kind), name))
        }
        wire::Kind::Offer | wire::Kind::EndedOffer | wire::Kind::Unspecified => {
            Err(ReadError::not_found(word(kind), name))
        }
    }
}

/// Like [`find`], for a call that changes the object. It refuses a prefix that could be the whole
/// name of another object, which may have been removed and forgotten.
///
/// # Errors
/// As [`find`]; `AMBIGUOUS` for such a prefix.
pub fn find_strict(state: &State, kind: wire::Kind, name: &str) -> Result<Change, ReadError> {
    let found = find(state, kind, name)?;
    let names_id = |id: String| name.len() >= MIN_STRICT_ID_PREFIX && id.starts_with(name);
    // The second interpretation is `FRAMEWORK/NAME`.
    let names_member = |full: &str| {
        let short = name.split_once('/').map(|(_, short)| short);
        abbreviates(name, full) || short.is_some_and(|short| abbreviates(short, full))
    };
    let (is_clear, full) = match &found {
        Change::Agent(id) => {
            let full = state.agent(*id).map_or("", |agent| &agent.node_name);
            let is_clear = names_id(id.to_string()) || abbreviates(name, full);
            (is_clear, full.to_owned())
        }
        Change::Framework(id) => {
            let full = framework_name(state, *id);
            (names_id(id.to_string()) || abbreviates(name, &full), full)
        }
        Change::Role(path) => (abbreviates(name, path.as_str()), path.to_string()),
        Change::Claim(_, id) => (names_member(id.as_str()), id.to_string()),
        Change::Run(_, run) => {
            let full = run.to_string();
            let is_pod = pod(state, name).is_some_and(|it| it.1 == *run);
            (
                is_pod || names_member(run.task.as_str()) || names_member(&full),
                full,
            )
        }
        Change::Master(_) | Change::Ticket(_) => return Ok(found),
    };
    if is_clear {
        return Ok(found);
    }
    let detail = format!(
        "no {} is called '{name}'; if you mean {full}, give its full name",
        word(kind)
    );
    Err(ReadError::refused(Code::Ambiguous, detail))
}

/// Whether `prefix` is `full`, or a prefix that ends inside a word or after a separator. `etl` does
/// not abbreviate `etl-prod`, `etl2` or `etlProd`, and `n1` does not abbreviate `n10`.
#[must_use]
pub fn abbreviates(prefix: &str, full: &str) -> bool {
    let (Some(rest), Some(last)) = (full.strip_prefix(prefix), prefix.chars().last()) else {
        return false;
    };
    rest.chars().next().is_none_or(|next| {
        !last.is_alphanumeric()
            || last.is_lowercase() && next.is_lowercase()
            || last.is_uppercase() && next.is_alphabetic()
    })
}

fn removed(kind: wire::Kind, name: &str) -> ReadError {
    let detail = format!("{} '{name}' was removed", word(kind));
    ReadError::refused(Code::NotFound, detail)
}

/// The single exact match, or else the single prefix match.
fn only<T: Clone>(
    kind: wire::Kind,
    name: &str,
    exact: Vec<(String, T)>,
    prefixed: impl FnOnce() -> Vec<(String, T)>,
) -> Result<T, ReadError> {
    let found = if exact.is_empty() && !name.is_empty() {
        prefixed()
    } else {
        exact
    };
    match found.as_slice() {
        [] => Err(ReadError::not_found(word(kind), name)),
        [(_, one)] => Ok(one.clone()),
        many => Err(ReadError::Ambiguous {
            name: name.to_owned(),
            candidates: many
                .iter()
                .take(CANDIDATES)
                .map(|(name, _)| name.clone())
                .collect(),
        }),
    }
}

/// The agent of a node: by name, by id, or by a prefix of either.
///
/// # Errors
/// `NOT_FOUND`, or `AMBIGUOUS` with candidates.
pub fn node(state: &State, name: &str) -> Result<AgentId, ReadError> {
    let removed_agents = || state.agents().filter(|agent| agent.node_name == name);
    let exact = (name.parse().ok().and_then(|id| state.agent(id)))
        .or_else(|| state.agent_of_node(name))
        .or_else(|| removed_agents().max_by_key(|agent| agent.since));
    let exact = exact.map(|agent| (agent.node_name.clone(), agent.id));
    only(wire::Kind::Node, name, exact.into_iter().collect(), || {
        state
            .agents()
            .filter(|agent| {
                agent.node_name.starts_with(name) || agent.id.to_string().starts_with(name)
            })
            .take(CANDIDATES)
            .map(|agent| (agent.node_name.clone(), agent.id))
            .collect()
    })
}

/// A framework by name, by id, or by a prefix of either. Several principals may use one name.
///
/// # Errors
/// `NOT_FOUND`, or `AMBIGUOUS` with candidates.
pub fn framework(state: &State, name: &str) -> Result<FrameworkId, ReadError> {
    let by = |matches: &dyn Fn(&str, &str) -> bool| -> Vec<(String, FrameworkId)> {
        state
            .frameworks()
            .map(|framework| (framework.name.as_str(), framework.id))
            .filter(|(name, id)| matches(name, &id.to_string()))
            .take(CANDIDATES)
            .map(|(name, id)| (format!("{name} ({id})"), id))
            .collect()
    };
    let mut exact = by(&|_, id| id == name);
    if exact.is_empty() {
        exact = by(&|candidate, _| candidate == name);
    }
    if exact.is_empty()
        && (state.tombstones()).any(|it| it.name == name || it.framework.to_string() == name)
    {
        return Err(removed(wire::Kind::Framework, name));
    }
    only(wire::Kind::Framework, name, exact, || {
        by(&|candidate, id| candidate.starts_with(name) || id.starts_with(name))
    })
}

/// A role by its path, or by a prefix of it.
///
/// # Errors
/// `NOT_FOUND`, or `AMBIGUOUS` with candidates.
pub fn role(state: &State, name: &str) -> Result<RolePath, ReadError> {
    let exact = RolePath::new(name)
        .ok()
        .and_then(|path| state.role(&path).map(|role| role.path.clone()))
        .map(|path| (path.to_string(), path));
    let is_role =
        |edited: &Edited| matches!(edited, Edited::Role { path, .. } if path.as_str() == name);
    if exact.is_none() && state.role_edits().any(|edit| is_role(&edit.what)) {
        return Err(removed(wire::Kind::Role, name));
    }
    only(wire::Kind::Role, name, exact.into_iter().collect(), || {
        state
            .roles()
            .filter(|role| role.path.as_str().starts_with(name))
            .take(CANDIDATES)
            .map(|role| (role.path.to_string(), role.path.clone()))
            .collect()
    })
}

/// The ways to read `name`: as `FRAMEWORK/REST`, or as a plain name in any framework.
fn interpretations<'a>(state: &State, name: &'a str) -> Vec<(FrameworkId, &'a str)> {
    let mut all = state.frameworks_with_runs();
    all.extend(state.frameworks().map(|framework| framework.id));
    let frameworks = || all.iter().copied();
    let mut interpretations: Vec<(FrameworkId, &str)> = Vec::new();
    if let Some((before, rest)) = name.split_once('/') {
        let matches =
            |id: &FrameworkId| id.to_string() == before || framework_name(state, *id) == before;
        interpretations.extend(frameworks().filter(matches).map(|id| (id, rest)));
    }
    interpretations.extend(frameworks().map(|id| (id, name)));
    interpretations
}

/// A claim by its id or a prefix, with or without the framework before a `/`.
///
/// # Errors
/// `NOT_FOUND`, or `AMBIGUOUS` with candidates.
pub fn claim(state: &State, name: &str) -> Result<(FrameworkId, ClaimId), ReadError> {
    let interpretations = interpretations(state, name);
    let exact = interpretations.iter().filter_map(|(framework, rest)| {
        let record = state.claim(*framework, &ClaimId::new(rest).ok()?)?;
        let id = record.claim.id.clone();
        Some((
            display_name(state, *framework, id.as_str()),
            (*framework, id),
        ))
    });
    only(wire::Kind::Claim, name, exact.collect(), || {
        interpretations
            .iter()
            .flat_map(|(framework, rest)| {
                state
                    .claims(*framework)
                    .filter(move |record| record.claim.id.as_str().starts_with(rest))
            })
            .take(CANDIDATES)
            .map(|record| {
                let id = record.claim.id.clone();
                (claim_key(record.framework, &id), (record.framework, id))
            })
            .collect()
    })
}

fn display_name(state: &State, framework: FrameworkId, rest: &str) -> String {
    format!("{}/{rest}", framework_name(state, framework))
}

/// A run by `task#attempt`; by its task, which means the newest attempt; or by a prefix. With or
/// without the framework before a `/`.
///
/// # Errors
/// `NOT_FOUND`, or `AMBIGUOUS` with candidates.
pub fn task(state: &State, name: &str) -> Result<(FrameworkId, RunId), ReadError> {
    task_by_id(state, name).or_else(|error| pod(state, name).ok_or(error))
}

/// The newest run of the pod `NAMESPACE/NAME`, which may end in `#ATTEMPT`.
fn pod(state: &State, name: &str) -> Option<(FrameworkId, RunId)> {
    let (name, attempt) = match name.split_once('#') {
        Some((name, attempt)) => (name, Some(attempt.parse::<u32>().ok()?)),
        None => (name, None),
    };
    name.split_once('/')?;
    let runs = state.all_runs().chain(state.history()).filter(|run| {
        attempt.is_none_or(|it| it == run.id.attempt)
            && super::rows::pod_name(run).as_deref() == Some(name)
    });
    let newest = runs.max_by_key(|run| run.launched_at)?;
    Some((newest.framework, newest.id.clone()))
}

fn task_by_id(state: &State, name: &str) -> Result<(FrameworkId, RunId), ReadError> {
    let interpretations = interpretations(state, name);
    let exact = interpretations.iter().filter_map(|(framework, rest)| {
        let run = match rest.parse::<RunId>() {
            Ok(run) => known_run(state, *framework, &run).then_some(run)?,
            Err(_) => newest(state, *framework, rest)?,
        };
        let name = display_name(state, *framework, &run.to_string());
        Some((name, (*framework, run)))
    });
    only(wire::Kind::Task, name, exact.collect(), || {
        if (interpretations.iter())
            .any(|(framework, rest)| is_complete_run_name(state, *framework, rest))
        {
            return Vec::new();
        }
        interpretations
            .iter()
            .flat_map(|(framework, rest)| {
                prefixed(state, *framework, rest).map(|run| (*framework, run))
            })
            .take(CANDIDATES)
            .map(|(framework, run)| {
                (
                    display_name(state, framework, &run.to_string()),
                    (framework, run),
                )
            })
            .collect()
    })
}

/// Whether `name` has an attempt number, or is a task that has dropped out of the history.
fn is_complete_run_name(state: &State, framework: FrameworkId, name: &str) -> bool {
    let has_ended = |task| state.ended_run(framework, &RunId::new(task, 1)).is_some();
    name.parse::<RunId>().is_ok() || TaskId::new(name).is_ok_and(has_ended)
}

fn known_run(state: &State, framework: FrameworkId, run: &RunId) -> bool {
    state.run(framework, run).is_some() || state.past_run(framework, run).is_some()
}

fn newest(state: &State, framework: FrameworkId, task: &str) -> Option<RunId> {
    let task = TaskId::new(task).ok()?;
    let from = Bound::Included(RunId::new(task.clone(), 0));
    let live = state
        .runs_from(framework, from)
        .map(|run| &run.id)
        .take_while(|run| run.task == task)
        .last();
    let past = state
        .history_of(framework)
        .map(|run| &run.id)
        .filter(|run| run.task == task)
        .max();
    live.max(past).cloned()
}

/// Runs whose text begins with `prefix`, live ones first.
fn prefixed<'a>(
    state: &'a State,
    framework: FrameworkId,
    prefix: &'a str,
) -> impl Iterator<Item = RunId> + 'a {
    let task = prefix.split('#').next().unwrap_or_default();
    let from = match TaskId::new(task) {
        Ok(task) => Bound::Included(RunId::new(task, 0)),
        Err(_) => Bound::Unbounded,
    };
    let live = state
        .runs_from(framework, from)
        .map(|run| run.id.clone())
        .take_while(move |run| run.task.as_str().starts_with(task));
    let past = state
        .history_of(framework)
        .map(|run| run.id.clone())
        .filter(move |run| run.task.as_str().starts_with(task));
    live.chain(past)
        .filter(move |run| run.to_string().starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::abbreviates;

    #[test]
    fn whole_word_is_not_abbreviation() {
        for full in ["etl", "etlprod", "etl-prod", "etl-prod-2"] {
            assert!(abbreviates("et", full), "{full}");
            assert!(abbreviates(full, full), "{full}");
        }
        assert!(abbreviates("etl-", "etl-prod") && abbreviates("etl-p", "etl-prod"));
        for (prefix, full) in [
            ("etl", "etl-prod"),
            ("etl", "etl.prod"),
            ("etl", "etl2"),
            ("etl", "etlProd"),
            ("n1", "n10"),
            ("n1", "n1b"),
            ("train-4", "train-4/0"),
            ("", "etl"),
            ("spark", "etl"),
        ] {
            assert!(!abbreviates(prefix, full), "{prefix} for {full}");
        }
    }
}

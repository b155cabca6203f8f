//! Renders the result of a dry run as a `RolePlan` message, with names for ids and bounded lists.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::{AgentId, ClaimId, FrameworkId, RolePath};
use mete_proto::admin::v1 as wire;
use mete_proto::convert::{write_resources, write_run};
use mete_state::{Run, State};

use crate::admin::numbers::rows;
use crate::admin::reason_text::detail_of;
use crate::admin::role_history::{of_role, of_root};
use crate::admin::rows::framework_name;
use crate::leader::dry_run::{ForecastVictim, QuotaForecast};
use crate::leader::offers::reasons::Record;

/// Maximum length of each list.
const MAX_ITEMS: usize = 1_000;

/// Nodes named for one claim.
const MAX_NODES: usize = 8;

/// The label that says which job a claim or task belongs to.
const JOB: &str = "job";

/// Fills every field except the plan id.
pub(super) fn plan(state: &State, forecast: &QuotaForecast) -> wire::RolePlan {
    let victims = forecast.victims.iter().take(MAX_ITEMS);
    let starts = forecast.starts.iter().take(MAX_ITEMS);
    let waiting_claims = forecast.waits.iter().take(MAX_ITEMS);
    let count = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
    wire::RolePlan {
        id: String::new(),
        revision: forecast.revision,
        edits: edits(forecast),
        roles: roles(forecast),
        reclaims: victims.map(|victim| reclaim(state, victim)).collect(),
        reclaims_total: count(forecast.victims.len()),
        starts: starts
            .map(|(claim, tasks_by_agent)| starting(state, claim, tasks_by_agent))
            .collect(),
        starts_total: count(forecast.starts.len()),
        waits: waiting_claims
            .map(|record| waiting(state, record))
            .collect(),
        waits_total: count(forecast.waits.len()),
        partial: !forecast.is_complete,
        calendar: mete_proto::convert::calendar::write_patch(&forecast.calendar),
        calendar_start_ms: forecast.calendar_start.unwrap_or_default().0,
    }
}

fn edits(forecast: &QuotaForecast) -> Vec<wire::RoleEdit> {
    let root = forecast.root.as_ref();
    let root = root.map(|(before, after)| of_root(before, after));
    let roles = forecast.edits.iter();
    let roles = roles.map(|(path, (before, after))| of_role(path, before.as_ref(), after.as_ref()));
    root.into_iter().chain(roles).collect()
}

/// The roles whose numbers would change.
fn roles(forecast: &QuotaForecast) -> Vec<wire::RoleOutlook> {
    let (before, after) = (&forecast.before, &forecast.after);
    let paths: BTreeSet<&RolePath> = before.keys().chain(after.keys()).collect();
    let changed = paths.into_iter().filter_map(|path| {
        let (before, after) = (before.get(path), after.get(path));
        (before != after).then(|| wire::RoleOutlook {
            path: path.as_str().to_owned(),
            before: before.map(rows).unwrap_or_default(),
            after: after.map(rows).unwrap_or_default(),
        })
    });
    changed.collect()
}

fn node(state: &State, agent: AgentId) -> String {
    let name = state.agent(agent).map(|agent| agent.node_name.clone());
    name.unwrap_or_else(|| agent.to_string())
}

fn job_of_run(run: &Run) -> String {
    let label = run.labels.get(JOB);
    let label = label.or_else(|| run.spec.labels.get(JOB).map(String::as_str));
    label.unwrap_or_default().to_owned()
}

fn reclaim(state: &State, victim: &ForecastVictim) -> wire::PlannedReclaim {
    let run = state.run(victim.framework, &victim.run);
    let claimant = victim.claimant.as_ref();
    wire::PlannedReclaim {
        framework_id: victim.framework.to_string(),
        framework: framework_name(state, victim.framework),
        run: Some(write_run(&victim.run)),
        role: victim.role.as_str().to_owned(),
        claim: victim
            .claim
            .as_ref()
            .map(ClaimId::to_string)
            .unwrap_or_default(),
        node: node(state, victim.agent),
        resources: Some(write_resources(&victim.resources)),
        cause: victim.cause.to_string(),
        makes_room_for: claimant
            .map(|it| format!("{}/{}", framework_name(state, it.framework), it.claim))
            .unwrap_or_default(),
        grace_ms: victim.grace.0,
        running_since_ms: run.and_then(|run| run.started).map_or(0, |at| at.0),
        job: run.map(job_of_run).unwrap_or_default(),
        pod: run
            .and_then(crate::admin::rows::pod_name)
            .unwrap_or_default(),
    }
}

fn tasks(state: &State, framework: FrameworkId, claim: &ClaimId) -> wire::PlannedTasks {
    let record = state.claim(framework, claim);
    let job = record.and_then(|record| record.claim.labels.get(JOB));
    wire::PlannedTasks {
        framework_id: framework.to_string(),
        framework: framework_name(state, framework),
        role: record
            .map(|record| record.claim.role.as_str().to_owned())
            .unwrap_or_default(),
        claim: claim.to_string(),
        job: job.cloned().unwrap_or_default(),
        ..wire::PlannedTasks::default()
    }
}

fn starting(
    state: &State,
    (framework, claim): &(FrameworkId, ClaimId),
    tasks_by_agent: &BTreeMap<AgentId, u32>,
) -> wire::PlannedTasks {
    let sum = tasks_by_agent
        .values()
        .copied()
        .fold(0, u32::saturating_add);
    let nodes = tasks_by_agent.keys().take(MAX_NODES);
    wire::PlannedTasks {
        tasks: sum,
        nodes: nodes.map(|agent| node(state, *agent)).collect(),
        ..tasks(state, *framework, claim)
    }
}

fn waiting(state: &State, record: &Record) -> wire::PlannedTasks {
    wire::PlannedTasks {
        tasks: record.remaining,
        reason: record.reason.to_string(),
        reason_detail: detail_of(record),
        ..tasks(state, record.framework, &record.claim)
    }
}

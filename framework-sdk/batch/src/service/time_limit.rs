//! Checks a job's new time limit, applies it to the running elements, and reports those not updated.
//!
//! The masters first clear the old limit, then the agents get the new one, then the masters record
//! it. If this is interrupted, the masters never plan around a limit that no agent enforces.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_client::Caller;
use mete_client::admin::explain;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::Rank;
use mete_proto::convert::write_run;
use mete_proto::explain::v1::{CheckExtensionRequest, Delay};
use mete_proto::types::v1::RunRef;
use mete_sdk::model::Span;
use mete_sdk::model::policy::Scope;
use mete_sdk::{Code, Error, Reason, RunId, Session, TaskPhase};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::allocation::companion_limit;
use crate::launch::TIME_LIMIT_LABEL;
use crate::queue::{RunLimits, companions, time_limit_targets};
use crate::refused::Refused;
use crate::shared::{Command, Shared};

/// Runs in one call to the masters, and so the maximum number of concurrent calls to agents.
const BATCH: usize = 128;

/// The most runs that the masters check in one call.
const RUNS_PER_CHECK: usize = 10_000;
/// How long an agent may take to answer, and an element to start.
const TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Refuses a limit that would keep a job's running elements in the way of a backfill reservation or
/// of a window in the calendar, or would pass a budget, unless the caller is an operator of that.
/// `earlier` are the jobs that the same request has extended, which the masters do not know yet.
pub(crate) async fn check_extension(
    shared: &Shared,
    caller: &Caller,
    (job, earlier): (&str, &[String]),
    limit_ms: u64,
) -> Result<(), Refused> {
    let runs = shared.read(|queue| {
        // A `--reuse` job's elements have no claims, and its executors have no limit.
        let targets = |job: &str| time_limit_targets(queue.table(), job, limit_ms);
        let mut firsts: Vec<RunId> = targets(job)?.into_values().flatten().collect();
        let mut tables = queue.policy.current().tables.values();
        if !firsts.is_empty() && tables.any(|it| it.has(mete_sdk::model::policy::Key::Budget)) {
            let others = earlier.iter().filter_map(|it| targets(it).ok());
            firsts.extend(others.flat_map(|it| it.into_values().flatten()));
        }
        Ok::<_, Refused>([companions(queue.table(), &firsts), firsts].concat())
    });
    // The change itself reports an unknown job.
    for runs in runs.unwrap_or_default().chunks(RUNS_PER_CHECK) {
        let delays = delays(shared, runs, limit_ms).await?;
        let is_waived = |it: &Delay| {
            caller
                .rights()
                .is_some_and(|rights| rights.holds(Rank::Operator, &it.role))
        };
        if let Some(delay) = delays.into_iter().find(|it| !is_waived(it)) {
            let longest = Span(delay.longest_ms / 1_000 * 1_000);
            let detail = if delay.is_budget {
                format!("a longer time limit would pass {}", delay.what)
            } else {
                format!(
                    "a longer time limit would delay {}; at most {longest} fits before it",
                    delay.what
                )
            };
            return Err(Refused::policy(&Scope::CLUSTER, "operator", detail));
        }
    }
    Ok(())
}

async fn delays(
    shared: &Shared,
    runs: &[RunId],
    time_limit_ms: u64,
) -> Result<Vec<Delay>, Refused> {
    let reference = |run| RunRef {
        framework_id: shared.framework().to_owned(),
        run: Some(write_run(run)),
    };
    let request = CheckExtensionRequest {
        runs: runs.iter().map(reference).collect(),
        time_limit_ms,
    };
    let failed = |why: &str| {
        Refused::new(
            Code::NoLeader,
            format!("cannot check the time limit: {why}"),
        )
    };
    let cluster = shared
        .inventory
        .client()
        .ok_or_else(|| failed("not connected to a master"))?;
    let call = |channel| async { explain(channel).check_extension(request.clone()).await };
    match Box::pin(cluster.read(call)).await {
        Ok(answer) => Ok(answer.delays),
        Err(error) => Err(failed(&error.to_string())),
    }
}

/// Gives the running elements of a job, or those that `job` selects, their new limit.
///
/// # Errors
/// The first element that keeps its old limit, and how many do.
pub(crate) async fn apply(shared: &Shared, job: &str, limit_ms: u64) -> Result<(), Refused> {
    let limits = shared.read(|queue| time_limit_targets(queue.table(), job, limit_ms))?;
    let missed = shared
        .read(|queue| queue.executors_without_timeout(job.split('/').next().unwrap_or(job)))?;
    enforce(shared, job, limits, missed).await
}

/// Gives runs of a job these limits. `missed` has those that are known to keep their old one.
pub(crate) async fn enforce(
    shared: &Shared,
    job: &str,
    limits: RunLimits,
    mut missed: Vec<(RunId, Reason)>,
) -> Result<(), Refused> {
    let grace_ms = shared.read(|queue| {
        let job = queue.find(queue.table().split(job).0);
        job.map_or(0, |it| it.spec.kill_grace_ms)
    });
    for (limit_ms, runs) in limits {
        set_limit(shared, runs, (limit_ms, grace_ms), &mut missed).await;
    }
    let Some((run, reason)) = missed.first() else {
        return Ok(());
    };
    Err(Refused::new(
        reason.known_code().unwrap_or(Code::Internal),
        format!(
            "the new time limit applies to later attempts, but is not confirmed for {} of the \
             running elements; {run}: {}",
            missed.len(),
            reason.detail
        ),
    ))
}

/// Sets one limit for these runs and their companions.
async fn set_limit(
    shared: &Shared,
    runs: Vec<RunId>,
    (limit_ms, grace_ms): (u64, u64),
    missed: &mut Vec<(RunId, Reason)>,
) {
    let (session, deadline) = (&shared.session, Instant::now() + TIMEOUT);
    let phase = |run: &RunId| session.run(run).map(|info| info.phase);
    let is_starting = |run: &RunId| {
        phase(run).is_none_or(|phase| phase < TaskPhase::Running)
            && shared.read(|queue| queue.table().is_running(run))
    };
    while runs.iter().any(is_starting) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    let (starting, runs): (Vec<RunId>, Vec<RunId>) = runs.into_iter().partition(is_starting);
    let not_started = |run| (run, Reason::new(Code::NotReady, "it is still starting"));
    missed.extend(starting.into_iter().map(not_started));
    for runs in runs.chunks(BATCH) {
        let changed = change(session, runs, limit_ms, missed).await;
        // The loop ends before its receiver does.
        let _stopping = shared
            .commands()
            .send(Command::TimeLimit(changed, limit_ms))
            .await;
    }
    for runs in shared
        .read(|queue| companions(queue.table(), &runs))
        .chunks(BATCH)
    {
        change(session, runs, companion_limit(limit_ms, grace_ms), missed).await;
    }
}

/// Returns the runs whose agents enforce the new limit.
async fn change(
    session: &Session,
    runs: &[RunId],
    limit_ms: u64,
    missed: &mut Vec<(RunId, Reason)>,
) -> Vec<RunId> {
    let limit = (limit_ms > 0).then(|| Duration::from_millis(limit_ms));
    if let Err(error) = session.record_time_limit(runs, None, BTreeMap::new()).await {
        missed.extend(runs.iter().map(|run| (run.clone(), reason_of(&error))));
        return Vec::new();
    }
    let mut calls = JoinSet::new();
    for run in runs {
        let (session, run) = (session.clone(), run.clone());
        calls.spawn(async move { (update_agent(&session, &run, limit).await, run) });
    }
    let mut changed = Vec::new();
    for (answer, run) in calls.join_all().await {
        match answer {
            Ok(()) => changed.push(run),
            Err(reason) if reason.is(Code::AlreadyTerminal) => {}
            Err(reason) => missed.push((run, reason)),
        }
    }
    let labels = BTreeMap::from([(TIME_LIMIT_LABEL.to_owned(), limit_ms.to_string())]);
    if !changed.is_empty()
        && let Err(error) = session.record_time_limit(&changed, limit, labels).await
    {
        missed.extend(changed.iter().map(|run| (run.clone(), reason_of(&error))));
    }
    changed
}

async fn update_agent(
    session: &Session,
    run: &RunId,
    limit: Option<Duration>,
) -> Result<(), Reason> {
    let info = session.run(run).filter(|info| !info.phase.is_terminal());
    let info = info.ok_or_else(|| Reason::new(Code::AlreadyTerminal, "it has ended"))?;
    if info.node_address.is_empty() {
        return Err(Reason::new(
            Code::Unsupported,
            "its node is simulated and has no agent address",
        ));
    }
    let framework = session.framework_id().unwrap_or_default();
    let call = async {
        let address = session.node_address(run).await;
        let node = session.node(&address.unwrap_or(info.node_address));
        node.set_time_limit(&framework, run, limit).await
    };
    match timeout(TIMEOUT, call).await {
        Ok(answer) => answer.map_err(|error| reason_of(&error)),
        Err(_late) => Err(Reason::new(Code::Unreachable, "its node does not answer")),
    }
}

fn reason_of(error: &Error) -> Reason {
    if let Error::Refused(reason) | Error::Unavailable(reason) = error {
        return reason.clone();
    }
    Reason::new(error.code().unwrap_or(Code::Internal), error.to_string())
}

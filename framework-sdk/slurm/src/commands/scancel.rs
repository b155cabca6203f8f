//! `scancel`: cancels or signals jobs, array elements and steps.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{note, out};
use mete_jobs::submit::rules::signal_number;
use mete_proto::batch::v1::{CancelRequest, GetRequest, SignalRequest};
use mete_proto::types::v1::Verdict;

use super::syntax::Syntax;
use super::{query, usage};
use crate::getopt::{Parsed, flag, value};
use crate::status::format::escape;
use crate::status::select::{JobId, Target};

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "scancel",
    operands: "[JOB_ID[_INDEX][.STEP]]...",
    options: &[
        (value("users", 'u'), "Jobs of these users; without ids, the default is you"),
        (flag("me", ' '), "Your jobs"),
        (value("names", 'n'), "Only jobs with this name"),
        (value("jobname", 'n'), "--names"),
        (value("states", 't'), "Only PENDING or RUNNING jobs"),
        (value("partitions", 'p'), "Only these partitions"),
        (value("accounts", 'A'), "Only these accounts"),
        (value("qos", 'q'), "Only these QOS names"),
        (value("wckeys", ' '), "Only these workload keys"),
        (value("nodelist", 'w'), "Only jobs on these nodes"),
        (value("reservation", 'R'), "Only jobs in this reservation"),
        (value("signal", 's'), "Send this signal to the job's steps instead of cancelling"),
        (flag("batch", 'b'), "Signal only the script"),
        (flag("full", 'f'), "Signal the script, its children and the steps"),
        (flag("interactive", 'i'), "Ask for each job"),
        (flag("quiet", 'Q'), "Do not report jobs that have ended"),
        (flag("verbose", 'v'), "Report each job"),
        (flag("ctld", ' '), "Send the request to the controller, which is the default"),
        (flag("cron", 'c'), "No effect: no job comes from scrontab"),
        (flag("hurry", 'H'), "No effect: there are no burst buffers"),
        (value("sibling", ' '), "Refused: there is one cluster"),
        (value("admin-comment", ' '), "Refused: jobs have no administrator's comment"),
    ],
    variables: &[
        ("SCANCEL_USER", "users"), ("SCANCEL_NAME", "names"), ("SCANCEL_STATE", "states"),
        ("SCANCEL_PARTITION", "partitions"), ("SCANCEL_ACCOUNT", "accounts"), ("SCANCEL_QOS", "qos"),
        ("SCANCEL_WCKEY", "wckeys"), ("SCANCEL_BATCH", "batch"), ("SCANCEL_FULL", "full"),
        ("SCANCEL_INTERACTIVE", "interactive"), ("SCANCEL_VERBOSE", "verbose"),
    ],
};

const FILTERS: &str = "users me names states partitions accounts qos wckeys nodelist reservation";

const SIGKILL: u8 = 9;

/// Keeps each request within the framework's limits of size and time.
const JOBS_PER_CALL: usize = 1_000;
/// For more ids than this, one listing is faster than a call for each.
const MAX_LOOKUPS: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Cancel,
    SignalSteps(String),
    SignalScript,
}

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(mut options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    let has_filter = FILTERS.split(' ').any(|it| options.has(it));
    if options.operands.is_empty() && !has_filter {
        return Err(usage("No job identification provided"));
    }

    let signal = options.get("signal").unwrap_or("KILL");
    let signal =
        signal_number(signal).map_err(|_| usage(format!("Unknown job signal: {signal}")))?;
    let client = Client::new(globals)?;
    if !has_filter && signal == SIGKILL && !options.has("interactive") && !options.has("verbose") {
        // A malformed id must cancel nothing.
        JobId::list(&options.operands.join(",")).map_err(usage)?;
        options.operands = Box::pin(cancel_arrays(&client, &options.operands)).await?;
        if options.operands.is_empty() {
            return Ok(0);
        }
    }
    if !options.operands.is_empty() {
        options.options.push(("jobs", options.operands.join(",")));
    }
    let mut filter = query::filter(&client, &options).await?;
    // Unlike squeue's, this option is one name, which may contain commas.
    filter.names = options.get("names").map(|it| vec![it.to_owned()]);
    query::default_to_own_jobs(&client, &mut filter).await?;
    let mut rows = query::jobs(&client, &filter, query::ACTIVE).await?;
    rows.retain(|it| signal == SIGKILL || filter.id_count() > 0 || !it.is_pending());
    let (targets, missing) = filter.targets(&rows);

    let mut has_failed = false;
    let mut report = |id: &JobId, why: &str, is_gone: bool| {
        // Cancelling a job that has ended is not an error.
        let is_harmless =
            is_gone && (options.has("quiet") || (signal == SIGKILL && id.step.is_none()));
        has_failed |= !is_harmless;
        if !is_harmless || options.has("verbose") {
            note(&format!(
                "scancel: error: Kill job error on job id {}: {}",
                id.text,
                escape(why)
            ));
        }
    };
    for id in missing.iter().filter(|_| !has_filter) {
        report(id, query::INVALID_ID, true);
    }
    for (action, targets) in plan(&options, &targets, signal).await? {
        for targets in targets.chunks(JOBS_PER_CALL) {
            let verdicts = Box::pin(send(&client, &action, targets, signal)).await?;
            for (target, verdict) in targets.iter().zip(verdicts) {
                match verdict.code.as_str() {
                    "OK" if verdict.detail.is_empty() => {}
                    "OK" => note(&format!(
                        "scancel: job {}: {}",
                        target.id.text, verdict.detail
                    )),
                    "NOT_FOUND" | "ALREADY_TERMINAL" => report(&target.id, query::INVALID_ID, true),
                    "DENIED" => report(&target.id, "Access/permission denied", false),
                    _ => report(&target.id, &verdict.detail, false),
                }
            }
        }
    }
    Ok(has_failed.into())
}

/// Cancels the whole arrays among a few ids without listing their elements, which may be millions.
/// Returns the ids that are left, so that errors are reported in one place.
async fn cancel_arrays(client: &Client, ids: &[String]) -> Outcome<Vec<String>> {
    let mut left = Vec::new();
    for id in ids {
        let is_number = ids.len() <= MAX_LOOKUPS && id.bytes().all(|it| it.is_ascii_digit());
        if !is_number || !Box::pin(cancel_array(client, id)).await? {
            left.push(id.clone());
        }
    }
    Ok(left)
}

async fn cancel_array(client: &Client, id: &str) -> Outcome<bool> {
    let request = GetRequest {
        job: id.to_owned(),
        page_token: String::new(),
        page_size: 1,
    };
    let row = match client
        .cluster
        .ask_batch(|mut batch| async move { batch.get(request).await })
        .await
    {
        Err(error) if error.is_transient() => return Err(error),
        found => found.ok().and_then(|it| it.row),
    };
    // The number may also be an element's, or another job's name.
    let Some(row) = row.filter(|it| it.array && it.job.rsplit('-').next() == Some(id)) else {
        return Ok(false);
    };
    let request = CancelRequest {
        jobs: vec![row.job],
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.cancel(request).await })
        .await?;
    let Some(verdict) = answer.jobs.first().filter(|it| it.code == "OK") else {
        return Ok(false);
    };
    if !verdict.detail.is_empty() {
        note(&format!("scancel: job {id}: {}", verdict.detail));
    }
    Ok(true)
}

/// Groups the targets by what to do with them.
async fn plan<'a>(
    options: &Parsed,
    targets: &'a [Target],
    signal: u8,
) -> Outcome<BTreeMap<Action, Vec<&'a Target>>> {
    let mut plan: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let verb = if signal == SIGKILL {
        "Cancel"
    } else {
        "Signal"
    };
    for target in targets {
        if options.has("interactive") && !is_confirmed(verb, target).await? {
            continue;
        }
        if options.has("verbose") {
            let what = if signal == SIGKILL {
                "Terminating".to_owned()
            } else {
                format!("Signal {signal} to")
            };
            note(&format!("scancel: {what} job {}", target.id.text));
        }
        let steps = |which: &str| Action::SignalSteps(which.to_owned());
        let action = match target.id.step.as_deref() {
            Some("batch") => Action::SignalScript,
            Some(step) => steps(step),
            None if signal == SIGKILL => Action::Cancel,
            // mete's own jobs have no steps.
            None if target.job.spec.slurm.is_none() => Action::SignalScript,
            None if target.job.is_interactive() => steps("all"),
            None if options.has("full") => steps("full"),
            None if options.has("batch") => Action::SignalScript,
            None => steps("all"),
        };
        plan.entry(action).or_default().push(target);
    }
    Ok(plan)
}

async fn is_confirmed(verb: &str, target: &Target) -> Outcome<bool> {
    out(&format!(
        "{verb} job_id={} name={} [y/n]? ",
        target.id.text,
        escape(target.job.name())
    ))?;
    // The runtime must keep the connections alive meanwhile.
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await;
    Ok(matches!(answer, Ok(Some(Ok(line))) if line.starts_with(['y', 'Y'])))
}

async fn send(
    client: &Client,
    action: &Action,
    targets: &[&Target],
    signal: u8,
) -> Outcome<Vec<Verdict>> {
    let jobs = targets.iter().map(|it| it.selector.clone()).collect();
    let dry_run = client.globals.dry_run;
    let call = client.cluster.ask_batch(|mut batch| async move {
        let steps = match action {
            Action::Cancel => {
                return Ok(batch
                    .cancel(CancelRequest { jobs, dry_run })
                    .await?
                    .map(|it| it.jobs));
            }
            Action::SignalSteps(which) => which.clone(),
            Action::SignalScript => String::new(),
        };
        let request = SignalRequest {
            jobs,
            signal: signal.into(),
            dry_run,
            steps,
        };
        Ok(batch.signal(request).await?.map(|it| it.jobs))
    });
    call.await
}

//! `mete batch hold`, `release`, `requeue`, `signal` and `set`: commands that change existing jobs.

use mete_model::Code;
use mete_proto::batch::v1::{ChangeRequest, Changes, RequeueRequest, SignalRequest};

use crate::args::batch::{Set, Signal};
use crate::cli::support::client::Client;
use crate::cli::support::confirm::confirm_protected;
use crate::cli::support::verdicts;
use crate::error::{CliError, Outcome};

/// Picks the wording for a real run or a dry run.
fn word(client: &Client, done: &'static str, would: &'static str) -> &'static str {
    if client.globals.dry_run { would } else { done }
}

async fn change(client: &Client, jobs: &[String], changes: Changes, done: &str) -> Outcome {
    let names = jobs.to_vec();
    let request = ChangeRequest {
        jobs: names.clone(),
        changes: Some(changes),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.change(request).await });
    let answer = answer.await?;
    verdicts::show(client, "ChangedJobs", &names, &answer.jobs, done, 0)
}

/// Holds or releases jobs.
///
/// # Errors
/// The first rejected job; the others are still changed.
pub async fn hold(client: &Client, jobs: Vec<String>, held: bool) -> Outcome {
    let changes = Changes {
        held: Some(held),
        ..Changes::default()
    };
    let done = if held {
        word(client, "is held", "would be held")
    } else {
        word(client, "is released", "would be released")
    };
    change(client, &jobs, changes, done).await
}

/// Drains sessions: they reject new jobs and end after their last task.
///
/// # Errors
/// The first rejected session; the others are still drained.
pub async fn close(client: &Client, sessions: &[String]) -> Outcome {
    let changes = Changes {
        closing: Some(true),
        ..Changes::default()
    };
    let done = word(
        client,
        "will end after its last task",
        "would end after its last task",
    );
    change(client, sessions, changes, done).await
}

/// Changes jobs.
///
/// # Errors
/// `USAGE` if no flag is given; otherwise the first rejected job.
pub async fn set(client: &Client, flags: Set) -> Outcome {
    let changes = Changes {
        held: None,
        priority: flags.priority,
        throttle: flags.throttle,
        retries: flags.retries,
        time_limit_ms: flags.time.map(|time| time.0),
        begin_ms: flags.begin.map(|begin| begin.0),
        deadline_ms: flags.deadline.map(|deadline| deadline.0),
        dependency: flags.dependency,
        closing: None,
    };
    if changes == Changes::default() {
        let sentence = "no change given; pass a flag such as --priority 5";
        return Err(CliError::new(Code::Usage, sentence));
    }
    let done = word(client, "is changed", "would be changed");
    change(client, &flags.jobs, changes, done).await
}

/// Requeues jobs or elements.
///
/// # Errors
/// The first rejected job; `USAGE` if the context is protected and was not confirmed.
pub async fn requeue(client: &Client, names: Vec<String>) -> Outcome {
    let ending = names
        .iter()
        .map(|job| format!("job {job} will be restarted"));
    confirm_protected(client, &ending.collect::<Vec<_>>())?;
    let request = RequeueRequest {
        jobs: names.clone(),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.requeue(request).await });
    let answer = answer.await?;
    let done = word(client, "is requeued", "would be requeued");
    verdicts::show(client, "RequeuedJobs", &names, &answer.jobs, done, 0)
}

/// Sends a signal.
///
/// # Errors
/// The first job that did not receive the signal.
pub async fn signal(client: &Client, flags: Signal) -> Outcome {
    let names = flags.jobs;
    let request = SignalRequest {
        jobs: names.clone(),
        signal: flags.signal.into(),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.signal(request).await });
    let answer = answer.await?;
    let done = word(client, "was signalled", "would be signalled");
    verdicts::show(client, "SignalledJobs", &names, &answer.jobs, done, 0)
}

//! `mete batch hold`, `release`, `requeue`, `signal`, `saved` and `set`: commands that change existing jobs.

use clap::Args;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::confirm::confirm_protected;
use mete_cli::error::{CliError, Outcome};
use mete_jobs::submit::moments::Moment;
use mete_jobs::submit::rules;
use mete_model::{Code, Span};
use mete_proto::batch::v1::{ChangeRequest, Changes, RecordCheckpointRequest, SignalRequest};

use crate::cli::support::verdicts;

/// `hold`.
#[derive(Clone, Debug, Args)]
pub struct Hold {
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
    /// As an operator, let the owners release their jobs
    #[arg(long)]
    pub owner_may_release: bool,
}

/// `requeue`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Examples:\n  mete requeue --failed sweep-42\n  mete requeue train-41/1-3")]
pub struct Requeue {
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
    /// Run only the elements that have failed
    #[arg(long)]
    pub failed: bool,
}

/// `saved`.
#[derive(Clone, Debug, Args)]
pub struct Saved {
    /// Jobs or elements [default: the one that runs this command]
    #[arg(value_name = "JOB", add = completions::jobs())]
    pub jobs: Vec<String>,
}

/// `release`.
#[derive(Clone, Debug, Args)]
pub struct Release {
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
    /// As an admin, give jobs from before the cluster was secured to this user
    #[arg(long, value_name = "NAME", value_parser = crate::values::some_text)]
    pub owner: Option<String>,
}

/// `signal`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch signal USR1 train-41")]
pub struct Signal {
    /// Signal name or number, such as USR1
    #[arg(value_name = "SIGNAL", value_parser = rules::signal_number)]
    pub signal: u8,
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
}

/// `set`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
A new --time also applies to running elements, counted from their start.

Example:
  mete batch set train-41 --priority 5 --time 2h")]
pub struct Set {
    /// The jobs to change
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
    /// Priority within the role; higher starts first
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
    /// Maximum number of array elements that run at a time; 0 for no limit
    #[arg(long, value_name = "N")]
    pub throttle: Option<u32>,
    /// Number of retries after the command fails
    #[arg(long, value_name = "N")]
    pub retries: Option<u32>,
    /// Time limit of each element, such as 4h or 04:00:00; 0 for no limit
    #[arg(long, value_name = "SPAN")]
    #[arg(value_parser = |text: &str| text.parse::<Span>().or_else(|_| crate::values::some_time(text)))]
    pub time: Option<Span>,
    /// Earliest start time: now, now+2h, 16:00 or 2026-07-01T08:00
    #[arg(long, value_name = "WHEN")]
    pub begin: Option<Moment>,
    /// Cancel the job if it cannot finish by this time; `now` removes the deadline
    #[arg(long, value_name = "WHEN")]
    pub deadline: Option<Moment>,
    /// Jobs to wait for, in the syntax of `submit --dependency`; "" removes the dependency
    #[arg(short = 'd', long, alias = "after", value_name = "SPEC")]
    pub dependency: Option<String>,
    /// Partitions for the elements that have not started, such as short,long
    #[arg(long, value_name = "NAME,…", value_parser = mete_jobs::submit::values::partitions)]
    pub partition: Option<String>,
    /// QOS for the elements that have not started
    #[arg(long, value_name = "NAME", value_parser = crate::values::some_text)]
    pub qos: Option<String>,
}

async fn change(client: &Client, jobs: &[String], changes: Changes, done: &str) -> Outcome {
    let request = ChangeRequest {
        jobs: jobs.to_vec(),
        changes: Some(changes),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.change(request).await });
    let answer = answer.await?;
    let shown = verdicts::show(client, "ChangedJobs", jobs, &answer.jobs, done, 0);
    match answer.jobs.iter().find(|it| it.code != Code::Ok.as_str()) {
        Some(first) => shown.map_err(|error| error.with_policy_step(&first.facts)),
        None => shown,
    }
}

/// Holds jobs.
///
/// # Errors
/// The first rejected job; the others are still changed.
pub async fn hold(client: &Client, flags: Hold) -> Outcome {
    let changes = Changes {
        held: Some(true),
        owner_may_release: flags.owner_may_release,
        ..Changes::default()
    };
    let done = client.word("is held", "would be held");
    change(client, &flags.jobs, changes, done).await
}

/// Releases jobs, which also confirms an unverified owner.
///
/// # Errors
/// The first rejected job; the others are still released.
pub async fn release(client: &Client, flags: Release) -> Outcome {
    let changes = Changes {
        held: Some(false),
        owner: flags.owner,
        ..Changes::default()
    };
    let done = client.word("is released", "would be released");
    change(client, &flags.jobs, changes, done).await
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
    let done = client.word(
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
        partition: flags.partition,
        qos: flags.qos,
        ..Changes::default()
    };
    if changes == Changes::default() {
        let message = "no change given; pass a flag such as --priority 5";
        return Err(CliError::new(Code::Usage, message));
    }
    let done = client.word("is changed", "would be changed");
    change(client, &flags.jobs, changes, done).await
}

/// Requeues jobs or elements.
///
/// # Errors
/// The first rejected job; `USAGE` if the context is protected and was not confirmed.
pub async fn requeue(
    client: &Client,
    Requeue {
        jobs: names,
        failed,
    }: Requeue,
) -> Outcome {
    let ending = names
        .iter()
        .map(|job| format!("job {job} will be restarted"));
    confirm_protected(client, &ending.collect::<Vec<_>>())?;
    let answer =
        mete_cli::jobs::requeue::requeue(client, &names, failed, client.globals.dry_run).await?;
    let done = client.word("is requeued", "would be requeued");
    verdicts::show(client, "RequeuedJobs", &names, &answer, done, 0)
}

/// Records a checkpoint.
///
/// # Errors
/// The first job that does not run; `USAGE` without a job.
pub async fn saved(client: &Client, Saved { jobs: mut names }: Saved) -> Outcome {
    let is_inside = names.is_empty();
    if is_inside {
        let outside = |_| CliError::new(Code::Usage, "name a job, or run this command inside one");
        let job = std::env::var("METE_JOB").map_err(outside)?;
        names.push(
            std::env::var("METE_INDEX").map_or(job.clone(), |index| format!("{job}/{index}")),
        );
    }
    let request = RecordCheckpointRequest {
        jobs: names.clone(),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.record_checkpoint(request).await });
    let answer = answer.await?;
    // The job's output is its own.
    if is_inside
        && !client.style.format.is_machine()
        && answer.jobs.iter().all(|it| it.code == Code::Ok.as_str())
    {
        return Ok(());
    }
    let done = client.word("has saved its state", "would have saved its state");
    verdicts::show(client, "ChangedJobs", &names, &answer.jobs, done, 0)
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
        steps: String::new(),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.signal(request).await });
    let answer = answer.await?;
    let done = client.word("was signalled", "would be signalled");
    verdicts::show(client, "SignalledJobs", &names, &answer.jobs, done, 0)
}

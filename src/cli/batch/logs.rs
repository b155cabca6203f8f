//! `mete batch logs`: reads a job's output from the agents that ran its elements.

use std::collections::VecDeque;
use std::path::Path;

use clap::Args;
use mete_cli::client::{Cluster, completions};
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::{self, label, source, unreachable};
use mete_cli::logs::{CopyOptions, Reading, Source, copy, print_end};
use mete_cli::output::note;
use mete_model::Code;
use mete_proto::batch::v1::{Element, JobRow};
use tokio::task::JoinSet;

use super::{exit_code, session, show};

/// Maximum number of logs read concurrently; the rest are queued.
pub const MAX_CONCURRENT_LOGS: usize = 128;

/// `logs`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete logs -f train-41/7")]
pub struct Logs {
    /// The job's id or a unique prefix; JOB/INDEX for one element
    #[arg(value_name = "JOB[/INDEX]", add = completions::jobs())]
    pub job: String,
    /// Which lines to print.
    #[command(flatten)]
    pub reading: Reading,
    /// Print the output of the previous attempt
    #[arg(long)]
    pub previous: bool,
    /// With -f, exit with the job's exit code when it ends
    #[arg(long, requires = "follow")]
    pub exit_code: bool,
}

/// The command's exit code: the job's own with `--exit-code`.
async fn final_code(client: &Client, job: &str, with_exit_code: bool) -> Outcome<u8> {
    if !with_exit_code {
        return Ok(0);
    }
    let (row, _, _) = jobs::get(client, job).await?;
    Ok(exit_code::of_job(client, job, &row).await.code)
}

/// Prints a job's logs.
///
/// # Errors
/// The request failed; `NOT_FOUND` if no element has run.
pub async fn logs(client: &Client, mut flags: Logs) -> Outcome<u8> {
    let job = jobs::details(client, &flags.job).await?;
    let (row, spec, elements) = (job.row, job.spec, job.elements);
    jobs::require_owner(&row, "read its output")?;
    if spec.reuse > 0 {
        // Elements that reuse grants write into the logs of their executors.
        let job = row.in_session;
        note(&format!(
            "-- the elements of this job write to the logs of {job} --"
        ));
        let executors = Logs {
            job,
            exit_code: false,
            ..flags
        };
        Box::pin(logs(client, executors)).await?;
        return final_code(client, &flags.job, flags.exit_code).await;
    }
    if !row.in_session.is_empty() {
        return session::answers(client, &flags, &row).await;
    }
    if let Some(files) = job.files.or(spec.files).filter(|it| !it.output.is_empty()) {
        let path = Path::new(&spec.working_directory).join(files.output);
        note(&format!(
            "-- the job writes its output to {} on its node --",
            path.display()
        ));
    }
    let mut missing = show::dropped(&elements).map(|dropped| {
        let message = format!("cannot locate the logs of some elements: {dropped}");
        CliError::new(Code::LogIncomplete, message)
    });
    if let Some(unknown) = unreachable::summary(&elements) {
        note(&format!("-- {unknown} --"));
    }
    let mut sources = Vec::new();
    for element in &elements {
        if let Some(failure) = launch_failure(&label(&row, element), element) {
            note(&failure);
        }
        if element.run.is_some() && !element.node_address.is_empty() {
            sources.push(source(&row, element, flags.previous)?);
        }
    }
    if flags.reading.follow && row.ended_ms == 0 && (row.array || sources.is_empty()) {
        // Elements that begin later are followed too.
        let only = match elements.as_slice() {
            [only] if row.elements > 1 || flags.job.contains('/') => Some(only.index),
            _ => None,
        };
        flags.reading.prefix |= row.array && only.is_none();
        return super::run::attach(client, &row.job, only, flags).await;
    }
    if sources.is_empty() {
        return Err(match missing {
            Some(missing) => missing,
            None => no_log_error(client, &row).await,
        });
    }
    let mut reading = flags.reading;
    reading.prefix |= sources.len() > 1;
    let follow = reading.follow;
    let how = CopyOptions::new(client, reading);
    let mut copies = LogCopier::new(client.cluster.clone(), how, follow);
    for source in sources {
        copies.add(source);
    }
    while let Some(copied) = copies.step().await {
        // The other elements' logs are still delivered; the last error is the command's.
        if let Some(earlier) = copied.err().and_then(|error| missing.replace(error)) {
            note(&format!("-- {} --", earlier.message));
        }
    }
    missing.map_or(Ok(()), Err)?;
    final_code(client, &flags.job, flags.exit_code).await
}

/// A line to print in place of the log of an element that could not be started.
#[must_use]
pub fn launch_failure(label: &str, element: &Element) -> Option<String> {
    let failed = ["EXEC_FAILED", "PREPARE_FAILED", "LAUNCH_TIMEOUT"];
    failed.contains(&element.reason.as_str()).then(|| {
        format!(
            "-- {label} could not be started on {}: {} --",
            element.node, element.message
        )
    })
}

async fn no_log_error(client: &Client, row: &JobRow) -> CliError {
    let state = mete_cli::jobs::state_name(row.state());
    let mut error = CliError::new(
        Code::NotFound,
        format!("{} is {state}; it has no log", row.job),
    );
    if row.ended_ms != 0 {
        return error
            .detail("the job never ran, or ran only on simulated nodes, which keep no logs")
            .next(format!("mete batch show {}", row.job), "see how it ended");
    }
    if let Some(reason) = show::waiting_reason(client, row).await {
        error = error.detail(reason);
    }
    error
        .next(format!("mete logs -f {}", row.job), "wait for its output")
        .next(format!("mete why job {}", row.job), "see why it waits")
}

/// Copies logs concurrently, at most [`MAX_CONCURRENT_LOGS`] at a time.
#[derive(Debug)]
pub struct LogCopier {
    cluster: Cluster,
    how: CopyOptions,
    print_end: bool,
    waiting: VecDeque<Source>,
    running: JoinSet<Outcome>,
}

impl LogCopier {
    /// With `print_end`, prints to stderr why each log ended.
    #[must_use]
    pub fn new(cluster: Cluster, how: CopyOptions, print_end: bool) -> Self {
        Self {
            cluster,
            how,
            print_end,
            waiting: VecDeque::new(),
            running: JoinSet::new(),
        }
    }

    /// Queues a log for copying.
    pub fn add(&mut self, source: Source) {
        self.waiting.push_back(source);
        self.fill();
    }

    fn fill(&mut self) {
        while self.running.len() < MAX_CONCURRENT_LOGS {
            let Some(source) = self.waiting.pop_front() else {
                return;
            };
            let (cluster, how, reports_end) =
                (self.cluster.clone(), self.how.clone(), self.print_end);
            self.running.spawn(async move {
                let end = copy(&cluster, source.clone(), how).await;
                if reports_end && let Ok(end) = &end {
                    print_end(&source.label, end);
                }
                end.map(drop)
            });
        }
    }

    /// Waits for one copy to finish and returns its result, or `None` if none is left. Cancel-safe.
    pub async fn step(&mut self) -> Option<Outcome> {
        self.fill();
        let joined = self.running.join_next().await?;
        Some(joined.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())))
    }
}

#[cfg(test)]
mod tests {
    use mete_proto::types::v1::{Run, RunRef};

    use super::*;

    fn element(attempt: u32) -> Element {
        Element {
            index: 3,
            node_address: "127.0.0.1:1".to_owned(),
            run: Some(RunRef {
                framework_id: "f".to_owned(),
                run: Some(Run {
                    task: "t".to_owned(),
                    attempt,
                }),
            }),
            ..Element::default()
        }
    }

    fn job() -> JobRow {
        JobRow {
            job: "a-1".to_owned(),
            ..JobRow::default()
        }
    }

    #[test]
    fn only_array_labels_have_index() {
        let job = job();
        assert_eq!(label(&job, &element(1)), "a-1");
        assert_eq!(label(&JobRow { array: true, ..job }, &element(1)), "a-1/3");
    }

    #[test]
    fn first_attempt_has_no_previous() {
        let error = source(&job(), &element(1), true).expect_err("none");
        assert_eq!(&*error.code, "NOT_FOUND");
        let previous = source(&job(), &element(2), true).expect("a source");
        assert_eq!(previous.run.attempt, 1);
    }

    #[test]
    fn requeued_element_has_a_previous_attempt() {
        let waiting = Element {
            state: mete_proto::batch::v1::JobState::Pending.into(),
            ended_ms: 1,
            ..element(1)
        };
        assert_eq!(
            source(&job(), &waiting, true)
                .expect("a source")
                .run
                .attempt,
            1
        );
    }

    #[test]
    fn node_without_logs_is_unsupported() {
        let element = Element {
            node_address: String::new(),
            ..element(1)
        };
        let error = source(&job(), &element, false).expect_err("none");
        assert_eq!(&*error.code, "UNSUPPORTED");
    }

    #[test]
    fn launch_failure_replaces_log() {
        let element = Element {
            reason: "EXEC_FAILED".to_owned(),
            message: "execve: No such file or directory".to_owned(),
            ..element(1)
        };
        let failure = launch_failure("a-1", &element).expect("a message");
        assert!(failure.contains("execve: No such file"), "{failure}");
        assert_eq!(launch_failure("a-1", &Element::default()), None);
    }
}

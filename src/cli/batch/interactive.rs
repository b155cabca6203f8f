//! `mete run -it`: connects the caller's terminal to a single-element job.
//!
//! Terminal output has prompts and redraws that a line-based log cannot carry, so this attaches to
//! the task itself. It falls back to the log only if the task has already ended.

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::watch::JobWatch;
use mete_cli::jobs::{no_job, source};
use mete_cli::logs::{CopyOptions, Reading, Source, copy};
use mete_cli::output::note;
use mete_cli::output::progress::Progress;
use mete_model::Code;
use mete_proto::batch::v1::{Element, JobRow, JobSpec};

use super::exit_code::{self, INTERRUPTED};
use super::logs::launch_failure;
use super::run::report_end;
use crate::cli::sessions::attach::{AttachEnd, converse};

/// Rejects `-i` and `-t` for an array.
pub(super) fn check(spec: &JobSpec) -> Outcome {
    if (spec.stdin || spec.terminal) && !spec.array.is_empty() {
        let message = "-i and -t cannot be used with an array or gang";
        return Err(CliError::new(Code::Usage, message).next(
            "mete batch exec JOB/INDEX -it -- …",
            "open a terminal in one element",
        ));
    }
    Ok(())
}

/// Attaches this terminal to each attempt of the job in turn, and returns the exit code.
pub(super) async fn attach_terminal(client: &Client, job: &str) -> Outcome<u8> {
    let mut following = JobWatch::new(client, job, true).submitted(true);
    let mut progress = Progress::new(client.globals.progress, job, "Ctrl-C detaches");
    let mut last: Option<(JobRow, Option<Element>)> = None;
    let mut seen = 0;
    loop {
        let change = tokio::select! {
            change = following.next() => change?,
            _ = tokio::signal::ctrl_c() => {
                progress.clear();
                note(&format!("-- detached; {job} continues --"));
                note(&format!("  attach:  mete task attach {job}"));
                note(&format!("  cancel:  mete batch cancel {job}"));
                return Ok(INTERRUPTED);
            }
        };
        let Some(change) = change else { break };
        let Some(row) = change.row else { continue };
        let element = change.elements.into_iter().next_back();
        let before = last.take().and_then(|(_, element)| element);
        if let Some(begun) = element
            .as_ref()
            .filter(|element| element.started_ms != 0 || element.ended_ms != 0)
            && begun.attempt > seen
        {
            seen = begun.attempt;
            progress.clear();
            if let Some(failure) = launch_failure(&row.job, begun) {
                note(&failure);
            } else if let Some(code) = attach_attempt(client, source(&row, begun, false)?).await? {
                return Ok(code);
            }
        }
        last = Some((row, element.or(before)));
    }
    let (row, element) = last.ok_or_else(|| no_job(job))?;
    let ending = match &element {
        Some(element) => exit_code::of_element(element),
        None => exit_code::of_job(client, job, &row).await,
    };
    report_end(&row, ending);
    Ok(ending.code)
}

/// Attaches to one attempt. Returns an exit code if the user detached.
async fn attach_attempt(client: &Client, target: Source) -> Outcome<Option<u8>> {
    match converse(client, &target, "", false).await {
        Ok(AttachEnd::Left(code)) => Ok(Some(code)),
        Ok(AttachEnd::Ended(_)) => Ok(None),
        Err(error) if error.is(Code::AlreadyTerminal) || error.is(Code::NotFound) => {
            let how = CopyOptions {
                reading: Reading {
                    follow: true,
                    ..Reading::default()
                },
                progress: client.globals.progress,
                ..CopyOptions::default()
            };
            copy(&client.cluster, target, how).await.map(|_end| None)
        }
        Err(error) => Err(error),
    }
}

//! `mete batch cancel`: cancels jobs or array elements.

use clap::Args;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::confirm::confirm_protected;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::{self};
use mete_cli::output::note;

use crate::cli::support::verdicts;
use crate::values;

/// The framework does nothing else during a call.
const JOBS_PER_CALL: usize = 1_000;

/// `cancel`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete cancel train-41 sweep-42/1-3")]
pub struct Cancel {
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required_unless_present = "user", add = completions::jobs())]
    pub jobs: Vec<String>,
    /// Cancel all pending and running jobs of this user
    #[arg(long, value_name = "NAME", conflicts_with = "jobs", value_parser = values::some_text)]
    pub user: Option<String>,
}

/// Cancels the named jobs or elements, or all jobs of a user.
///
/// # Errors
/// The first rejected job; the others are still cancelled. `USAGE` if the context is protected and
/// was not confirmed.
pub async fn cancel(client: &Client, mut names: Vec<String>, user: Option<String>) -> Outcome {
    if let Some(user) = &user {
        let jobs = jobs::active(client, user).await?;
        names.extend(jobs.into_iter().map(|row| row.job));
        if names.is_empty() {
            note(&format!("{user} has no pending or running jobs"));
            return verdicts::show(client, "CancelledJobs", &[], &[], "", 0);
        }
    }
    let ending = names
        .iter()
        .map(|job| format!("job {job} will be cancelled"));
    confirm_protected(client, &ending.collect::<Vec<_>>())?;
    let mut results = Vec::new();
    for names in names.chunks(JOBS_PER_CALL) {
        results.extend(jobs::cancel(client, names.to_vec(), client.globals.dry_run).await?);
    }
    // A job that ended after it was listed is not an error.
    let (names, results): (Vec<_>, Vec<_>) = std::iter::zip(names, results)
        .filter(|(_, verdict)| user.is_none() || verdict.code != "ALREADY_TERMINAL")
        .unzip();
    let word = client.word("is being cancelled", "would be cancelled");
    verdicts::show(client, "CancelledJobs", &names, &results, word, 0)
}

/// Cancels one job and prints nothing: for a Ctrl-C in `run`.
pub async fn cancel_quietly(client: &Client, job: &str) -> Outcome {
    match jobs::cancel(client, vec![job.to_owned()], false)
        .await?
        .first()
    {
        // A job that has already ended is not an error.
        Some(verdict) if verdict.code != "OK" && verdict.code != "ALREADY_TERMINAL" => {
            Err(CliError::from_verdict(&verdict.code, &verdict.detail))
        }
        Some(_) | None => Ok(()),
    }
}

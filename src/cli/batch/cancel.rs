//! `mete batch cancel`: cancels jobs or array elements.

use clap::Args;
use mete_proto::batch::v1::CancelRequest;

use crate::cli::support::client::Client;
use crate::cli::support::confirm::confirm_protected;
use crate::cli::support::verdicts;
use crate::client::completions;
use crate::error::{CliError, Outcome};

/// `cancel`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch cancel train-41 sweep-42/1-3")]
pub struct Cancel {
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
}

/// Cancels the named jobs or elements.
///
/// # Errors
/// The first rejected job; the others are still cancelled. `USAGE` if the context is protected and
/// was not confirmed.
pub async fn cancel(client: &Client, names: Vec<String>) -> Outcome {
    let ending = names
        .iter()
        .map(|job| format!("job {job} will be cancelled"));
    confirm_protected(client, &ending.collect::<Vec<_>>())?;
    let request = CancelRequest {
        jobs: names.clone(),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.cancel(request).await });
    let answer = answer.await?;
    let word = if client.globals.dry_run {
        "would be cancelled"
    } else {
        "is being cancelled"
    };
    verdicts::show(client, "CancelledJobs", &names, &answer.jobs, word, 0)
}

/// Cancels one job and prints nothing: for a Ctrl-C in `run`.
///
/// # Errors
/// The request failed or was rejected.
pub async fn cancel_quietly(client: &Client, job: &str) -> Outcome {
    let request = CancelRequest {
        jobs: vec![job.to_owned()],
        dry_run: false,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.cancel(request).await });
    match answer.await?.jobs.first() {
        // A job that has already ended is not an error.
        Some(verdict) if verdict.code != "OK" && verdict.code != "ALREADY_TERMINAL" => {
            Err(CliError::from_verdict(&verdict.code, &verdict.detail))
        }
        Some(_) | None => Ok(()),
    }
}

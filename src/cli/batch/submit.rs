//! `mete batch submit`: submits a job and prints only its id to stdout.

use std::path::PathBuf;

use clap::Args;
use mete_batch::submit::flags::JobFlags;
use mete_model::Code;
use mete_proto::batch::v1::{JobSpec, SubmitRequest, SubmitResponse};
use serde_json::json;
use tokio::time::Instant;

use super::watch::RETRY_INTERVAL;
use super::{dry_run, job_spec, preflight, session, wait};
use crate::cli::support::client::Client;
use crate::client::completions;
use crate::error::{CliError, Outcome};
use crate::output::{Format, note, out, print_one};

/// `submit`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The job id goes to stdout, and hints go to stderr.
A script can set these flags in #BATCH lines before its first command. Slurm's #SBATCH lines are
translated; an unsupported one is rejected with its line number.

Examples:
  mete submit --array 0-99%8 --cpus 2 --time 1h -- ./simulate
  mete submit job.sh")]
#[command(mut_args = completions::with_roles)]
pub struct Submit {
    /// A job file (TOML) or a script
    #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath, conflicts_with = "file")]
    pub path: Option<PathBuf>,
    /// The job.
    #[command(flatten)]
    pub job: JobFlags,
    /// Wait for the job to end and exit with its exit code
    #[arg(long)]
    pub wait: bool,
    /// Submit FILE as tasks for this session, one JSON value per line; FILE may be - for stdin
    #[arg(
        long,
        value_name = "SESSION",
        requires = "path",
        conflicts_with = "command",
        add = completions::jobs()
    )]
    pub session: Option<String>,
    /// The command and its arguments, after `--`; for a script, only the arguments
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// The singular or plural of "element".
#[must_use]
pub fn noun(elements: u32) -> &'static str {
    if elements == 1 { "element" } else { "elements" }
}

/// The JSON form of a submission.
#[must_use]
pub fn facts(answer: &SubmitResponse) -> serde_json::Value {
    json!({
        "name": answer.job,
        "job": answer.job,
        "elements": answer.elements,
        "dry_run": false,
        "outlook": null,
        "starting": null,
        "nodes": [],
        "nodes_total": null,
        "reasons": [],
        "helps": [],
    })
}

/// Submits a job, and waits for it with `--wait`.
///
/// # Errors
/// Invalid flags or file, or the framework rejected the job.
pub async fn submit(client: &Client, flags: Submit) -> Outcome<u8> {
    let tried = client.globals.dry_run;
    let (spec, input) = match (&flags.session, &flags.path) {
        (Some(session), Some(path)) => session::tasks(&flags.job, session, path)?,
        _ => (
            job_spec::build(&flags.job, flags.path.as_ref(), flags.command)?,
            Vec::new(),
        ),
    };
    let answer = send_with(client, spec, input, tried).await?;
    if tried && answer.claim.is_none() {
        note(&format!("{} tasks would be accepted", answer.elements));
        return Ok(0);
    }
    if tried {
        return dry_run::print(client, &answer).await;
    }
    let elements = answer.elements;
    let item = facts(&answer);
    let said = match client.style.format {
        Format::Table | Format::Wide => out(&format!("{}\n", answer.job)),
        Format::Json | Format::Jsonl | Format::Yaml | Format::Name => {
            print_one(&client.style, "Submitted", None, item, "")
        }
    };
    // A user who does not see the id might submit the job again.
    said.map_err(|error| error.fact(format!("job {} was submitted anyway", answer.job)))?;
    if flags.wait {
        let deadline = client.globals.timeout.map(|it| Instant::now() + it.into());
        return wait::ended(
            &client.clone().with_default_timeout(),
            &answer.job,
            deadline,
        )
        .await;
    }
    note(&format!("{elements} {} submitted; next:", noun(elements)));
    note(&format!("  mete logs -f {}", answer.job));
    note(&format!("  mete why job {}", answer.job));
    note(&format!("  mete batch cancel {}", answer.job));
    Ok(0)
}

/// Submits a job, retrying under one idempotency key so that it is created at most once.
///
/// # Errors
/// The framework rejected the job or did not answer.
pub async fn send(client: &Client, spec: JobSpec, dry_run: bool) -> Outcome<SubmitResponse> {
    send_with(client, spec, Vec::new(), dry_run).await
}

async fn send_with(
    client: &Client,
    spec: JobSpec,
    input: Vec<u8>,
    dry_run: bool,
) -> Outcome<SubmitResponse> {
    if dry_run || preflight::is_needed(&spec) {
        let trial = call(client, spec.clone(), input.clone(), true).await?;
        preflight::check(client, &spec, &trial).await?;
        if dry_run {
            return Ok(trial);
        }
    }
    call(client, spec, input, false).await
}

async fn call(
    client: &Client,
    spec: JobSpec,
    input: Vec<u8>,
    dry_run: bool,
) -> Outcome<SubmitResponse> {
    let request = SubmitRequest {
        spec: Some(spec),
        key: uuid::Uuid::new_v4().to_string(),
        dry_run,
        input: input.into(),
    };
    // Fail at once if there is no framework; retry only when a response may have been lost.
    let mut batch = Ok(client.cluster.batch().await?);
    let (begun, limit) = (Instant::now(), client.cluster.timeout());
    let mut is_doubtful = false;
    loop {
        let sent = async { Ok(batch?.submit(request.clone()).await?.into_inner()) };
        let error: CliError = match tokio::time::timeout(limit / 2, sent).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error,
            Err(_late) => {
                let sentence = format!("the batch framework has not answered within {limit:?}");
                CliError::new(Code::TimedOut, sentence)
            }
        };
        if !error.is_transient() && !error.is(Code::TimedOut) {
            return Err(error);
        }
        is_doubtful |= !dry_run && !error.is(Code::Busy);
        if begun.elapsed() >= limit {
            if !is_doubtful {
                return Err(error);
            }
            return Err(error
                .fact("the job may have been accepted anyway")
                .next("mete ps", "check whether it was"));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        batch = client.cluster.batch().await;
    }
}

//! `mete batch submit`: submits a job and prints only its id to stdout.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mete_batch::submit::flags::JobFlags;
use mete_model::Code;
use mete_proto::batch::v1::{JobSpec, SubmitRequest, SubmitResponse};
use mete_proto::explain::v1::{ClaimPreview, NodeTasks};
use tokio::time::Instant;

use super::watch::RETRY_INTERVAL;
use super::{dry_run, job_spec, session, wait};
use crate::cli::support::client::Client;
use crate::cli::why::{AdviceView, ReasonView};
use crate::client::completions;
use crate::client::preflight::check_claim;
use crate::error::{CliError, Outcome};
use crate::output::{View, display, note, out, view};

/// How long a submitted job's warnings may delay the command.
const WARNING_TIMEOUT: Duration = Duration::from_secs(5);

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

view! {
    /// A submitted job, or with a preview the forecast of a dry run.
    struct SubmittedView(answer: &SubmitResponse, preview: Option<&ClaimPreview>) as "Submitted"
    where forecast = preview.cloned().unwrap_or_default();
    {
        name: String = answer.job.clone(),
        job: Option<String> = preview.is_none().then(|| answer.job.clone()),
        elements: u32,
        dry_run: bool = preview.is_some(),
        outlook: Option<String> =
            preview.map(|it| display::bare(it.outlook().as_str_name(), "OUTLOOK_")),
        starting: Option<u32> = preview.map(|it| it.starting),
        nodes: Vec<NodeTasksView> = forecast.nodes.iter().map(NodeTasksView::new).collect(),
        nodes_total: Option<u32> = preview.map(|it| it.nodes_total),
        reasons: Vec<ReasonView> = forecast.reason.iter().map(ReasonView::new).collect(),
        helps: Vec<AdviceView> = forecast.helps.iter().map(AdviceView::new).collect(),
    }
    struct NodeTasksView(on: &NodeTasks) { node: String, tasks: u32 }
}

/// Prints the new job's id, or its JSON form.
pub(super) fn print_id(client: &Client, answer: &SubmitResponse) -> Outcome {
    if client.style.format.is_machine() {
        return SubmittedView::new(answer, None).print(&client.style, None, "");
    }
    out(&format!("{}\n", answer.job))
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
    let is_checked = needs_trial(&spec);
    let answer = send_with(client, spec, input, tried).await?;
    if tried && answer.claim.is_none() {
        note(&format!("{} tasks would be accepted", answer.elements));
        return Ok(0);
    }
    if tried {
        return dry_run::print(client, &answer).await;
    }
    let (job, elements) = (&answer.job, answer.elements);
    // A user who does not see the id might submit the job again.
    print_id(client, &answer)
        .map_err(|error| error.fact(format!("job {job} was submitted anyway")))?;
    if let Some(claim) = &answer.claim {
        let warnings = async {
            if !is_checked {
                let _only_advice = check_claim(&client.cluster, claim).await;
            }
            dry_run::warn_if_infeasible(client, &answer).await;
        };
        let _late = tokio::time::timeout(WARNING_TIMEOUT, warnings).await;
    }
    if flags.wait {
        return wait::ended(&client.clone().with_default_timeout(), job).await;
    }
    note(&format!("{elements} {} submitted; next:", noun(elements)));
    note(&format!("  mete logs -f {job}"));
    note(&format!("  mete why job {job}"));
    note(&format!("  mete batch cancel {job}"));
    Ok(0)
}

/// Submits a job, retrying under one idempotency key so that it is created at most once.
///
/// # Errors
/// The framework rejected the job or did not answer.
pub async fn send(client: &Client, spec: JobSpec, dry_run: bool) -> Outcome<SubmitResponse> {
    send_with(client, spec, Vec::new(), dry_run).await
}

/// Whether the leader checks the job against its role's quota before it is submitted.
fn needs_trial(spec: &JobSpec) -> bool {
    spec.gang || spec.band != 0
}

async fn send_with(
    client: &Client,
    spec: JobSpec,
    input: Vec<u8>,
    dry_run: bool,
) -> Outcome<SubmitResponse> {
    if dry_run || needs_trial(&spec) {
        let trial = Box::pin(call(client, spec.clone(), input.clone(), true)).await?;
        if let Some(claim) = &trial.claim {
            if claim.terms.as_ref().map_or(0, |terms| terms.band) != spec.band {
                let sentence = "the batch framework is too old for --band; upgrade it";
                return Err(CliError::new(Code::Unsupported, sentence));
            }
            check_claim(&client.cluster, claim).await?;
        }
        if dry_run {
            return Ok(trial);
        }
    }
    Box::pin(call(client, spec, input, false)).await
}

async fn call(
    client: &Client,
    spec: JobSpec,
    input: Vec<u8>,
    dry_run: bool,
) -> Outcome<SubmitResponse> {
    let is_slurm = spec.slurm.is_some();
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
        // Older releases see a Slurm request as a job without a shape.
        if is_slurm && error.is(Code::Invalid) && error.message == "must be given" {
            let sentence = "the batch framework is too old for Slurm jobs; upgrade it";
            return Err(CliError::new(Code::Unsupported, sentence));
        }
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

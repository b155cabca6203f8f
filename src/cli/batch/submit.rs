//! `mete batch submit`: submits a job and prints only its id to stdout.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::jobs::submission::{needs_trial, send_with};
use mete_cli::output::view::Time;
use mete_cli::output::{View, display, note, out, view};
use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::mail;
use mete_proto::batch::v1::{JobSpec, SubmitResponse};
use mete_proto::explain::v1::{ClaimPreview, NodeTasks};

use super::{dry_run, job_spec, session, wait};
use crate::cli::why::{AdviceView, ReasonView};

/// How long a submitted job's warnings may delay the command.
const WARNING_TIMEOUT: Duration = Duration::from_secs(5);

/// `submit`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The job id goes to stdout, and hints go to stderr.
A script can set these flags in #BATCH lines before its first command. A script with #SBATCH lines
becomes the job that `mete slurm sbatch` makes of it.

Examples:
  mete submit --array 0-99%8 --cpus 2 --time 1h -- ./simulate
  mete submit --gpus 1 python3 train.py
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
    /// The command and its arguments, or those of the script; put `--` before them if they share a
    /// flag with mete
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
        expected_start: Time = Time(answer.expected_start.as_ref().map_or(0, |it| it.start_ms)),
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

/// Sends a job, and prints what the site's policy and its submit hook have to say about it.
pub(super) async fn send(
    client: &Client,
    spec: JobSpec,
    input: Vec<u8>,
) -> Outcome<SubmitResponse> {
    let wants_mail = mail::is_wanted(&spec);
    let mut answer = send_with(client, spec, input, client.globals.dry_run).await?;
    if wants_mail && !answer.sends_mail {
        answer.notes.push(mail::NOT_SENT.to_owned());
    }
    for text in &answer.notes {
        note(&format!("note: {text}"));
    }
    Ok(answer)
}

/// Submits a job, and waits for it with `--wait`.
///
/// # Errors
/// Invalid flags or file, or the framework rejected the job.
pub async fn submit(client: &Client, flags: Submit) -> Outcome<u8> {
    let is_dry_run = client.globals.dry_run;
    let (mut spec, input) = match (&flags.session, &flags.path) {
        (Some(session), Some(path)) => session::tasks(&flags.job, session, path)?,
        _ => (
            job_spec::build(client, &flags.job, flags.path.as_ref(), flags.command).await?,
            Vec::new(),
        ),
    };
    if spec.slurm.is_some() || !spec.components.is_empty() {
        mete_slurm::script::name_output(&mut spec);
    }
    let (is_checked, throttle) = (needs_trial(&spec), spec.throttle);
    let answer = send(client, spec, input).await?;
    if is_dry_run && answer.claim.is_none() {
        note(&format!("{} tasks would be accepted", answer.elements));
        return Ok(0);
    }
    if is_dry_run {
        return dry_run::print(client, &answer).await;
    }
    let (job, elements) = (&answer.job, answer.elements);
    // A user who does not see the id might submit the job again.
    print_id(client, &answer)
        .map_err(|error| error.detail(format!("job {job} was submitted anyway")))?;
    if answer.claim.is_some() {
        let warnings = async {
            if !is_checked {
                mete_cli::jobs::submission::advise(client, &answer, throttle).await;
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
    note(&format!("  mete why {job}"));
    note(&format!("  mete cancel {job}"));
    Ok(0)
}

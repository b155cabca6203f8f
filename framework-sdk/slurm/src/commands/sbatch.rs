//! `sbatch`: submits a batch script.

use mete_batch::hostlist;
use mete_batch::submit::export;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::jobs::submission::{self, add_umask, send};
use mete_cli::jobs::watch::JobWatch;
use mete_cli::output::{note, out};
use mete_model::Code;
use mete_model::policy::ScopeKind;
use mete_proto::batch::v1::{JobSpec, JobState, PartitionsRequest, SubmitResponse};
use mete_proto::explain::v1::{ClaimPreview, Outlook};

use super::{query, refusal, usage, version};
use crate::options::{self, Options};
use crate::script::Script;
use crate::status::format::escape;
use crate::table::Command;
use crate::time;

/// Slurm's exit code for a mistake in an option.
const BAD_OPTION: u8 = 255;

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let environment = export::environment();
    let (mut options, operands) = match Options::parse(Command::Sbatch, words, &environment) {
        Ok(parsed) => parsed,
        Err(errors) => return Ok(bad_options(&errors)),
    };
    if options.has("version") {
        return version();
    }
    if options.has("help") || options.has("usage") {
        return out(&options::help(Command::Sbatch)).map(|()| 0);
    }
    let script = Script::load(&options, &operands).map_err(usage)?;
    let (spec, mut notes) = match script.job(&mut options, &environment) {
        Ok(job) => job,
        Err(errors) => return Ok(bad_options(&errors)),
    };
    let lost = std::env::vars_os().filter(|(_, value)| value.to_str().is_none());
    notes.extend(lost.map(|it| format!("{} is not exported: it is not UTF-8", it.0.display())));
    if options.has("verbose") {
        let show = |name| format!("{name:20}: {}", options.get(name).unwrap_or_default());
        notes.extend(options.names().map(show));
    }
    let is_quiet = options.has("quiet");
    for line in notes.iter().filter(|_| !is_quiet) {
        note(&format!("sbatch: {line}"));
    }
    let client = Client::new(globals)?;
    if !is_quiet {
        note_unused_names(&client, &options).await;
    }
    if options.has("test-only") {
        return Box::pin(forecast(&client, spec)).await.map(|()| 0);
    }
    let answer = match Box::pin(submit(&client, spec)).await {
        Ok(answer) => answer,
        Err(error) => {
            let prefix = "Batch job submission failed";
            return Err(refusal::failed(&client, "sbatch", prefix, error).await);
        }
    };
    if !is_quiet {
        print_notes("sbatch", &answer);
    }
    let id = answer.job.rsplit('-').next().unwrap_or_default();
    if !is_quiet {
        let words = if options.has("parsable") {
            ""
        } else {
            "Submitted batch job "
        };
        out(&format!("{words}{id}\n"))
            .map_err(|error| error.detail(format!("job {id} was submitted anyway")))?;
    }
    if options.has("wait") {
        return wait(&client, &answer.job).await;
    }
    Ok(0)
}

fn bad_options(errors: &str) -> u8 {
    for line in errors.lines() {
        note(&format!("sbatch: error: {line}"));
    }
    BAD_OPTION
}

/// Without a QOS or partitions in the site policy, these options do less than under Slurm.
async fn note_unused_names(client: &Client, options: &Options) {
    let has_qos = options.get("qos").is_some_and(|it| !it.is_empty());
    let list = options.get("partition").and_then(|it| it.split_once(','));
    if !has_qos && list.is_none() {
        return;
    }
    // The submission reports a cluster that cannot be reached.
    let Ok(policy) = query::policy(client).await else {
        return;
    };
    if has_qos && !policy.has(ScopeKind::Qos) {
        note("sbatch: --qos is only recorded: limits come from the job's role");
    }
    if let Some((first, _)) = list.filter(|_| !policy.has(ScopeKind::Partition)) {
        note(&format!(
            "sbatch: --partition: only the first one, {first}, is used"
        ));
    }
}

/// Prints what the site policy and the submit hook say about an accepted job.
pub(super) fn print_notes(caller: &str, answer: &SubmitResponse) {
    for line in answer.notes.iter().flat_map(|it| it.lines()) {
        note(&format!("{caller}: {}", escape(line)));
    }
}

/// Submits a job that has a Slurm request.
pub(super) async fn submit(client: &Client, mut spec: JobSpec) -> Outcome<SubmitResponse> {
    add_umask(&mut spec);
    let has_licences = spec
        .slurm
        .iter()
        .flat_map(|it| &it.extra)
        .any(|it| !it.counted.is_empty());
    if has_licences
        || spec
            .conditions
            .as_ref()
            .is_some_and(|it| it.deadline_ms > 0)
    {
        Box::pin(trial(client, spec.clone())).await?;
    }
    Box::pin(send(client, spec, false)).await
}

/// A dry run that fails if the job can never start. The framework itself checks only the nodes.
async fn trial(client: &Client, spec: JobSpec) -> Outcome<(SubmitResponse, ClaimPreview)> {
    let answer = Box::pin(send(client, spec, true)).await?;
    let preview = submission::forecast(client, &answer, true)
        .await?
        .claims
        .pop()
        .unwrap_or_default();
    if answer.waits == Code::Deadline.as_str() {
        return Err(CliError::new(Code::Deadline, answer.waits_detail));
    }
    if preview.outlook() == Outlook::Never {
        return Err(CliError::new(
            Code::Infeasible,
            preview.reason.unwrap_or_default().detail,
        ));
    }
    Ok((answer, preview))
}

/// `--test-only`: reports where the job or its first element would start, or why it would wait.
async fn forecast(client: &Client, mut spec: JobSpec) -> Outcome {
    let requested = spec.slurm.clone().unwrap_or_default();
    if let Some((indices, _throttle)) = spec.array.split_once('%') {
        spec.array = indices.to_owned();
    }
    spec.throttle = u32::from(!spec.array.is_empty());
    let (answer, preview) = match Box::pin(trial(client, spec)).await {
        Err(error) if error.is(Code::Policy) => {
            return Err(refusal::failed(client, "sbatch", "allocation failure", error).await);
        }
        other => other?,
    };
    print_notes("sbatch", &answer);
    let claim = answer.claim.unwrap_or_default();
    let shape = claim.shape.clone().unwrap_or_default();
    let cpus = (u64::from(shape.cores) + shape.cpu_milli / 1000) * u64::from(claim.count);
    // The claim of an uneven layout is rounded down.
    let tasks = if requested.overcommit {
        0
    } else {
        u64::from(requested.tasks)
    };
    let cpus = cpus.max(tasks * u64::from(requested.cpus_per_task.max(1)));
    let cluster = &client.cluster;
    let call =
        cluster.ask_batch(|mut batch| async move { batch.partitions(PartitionsRequest {}).await });
    let default = call
        .await?
        .partitions
        .into_iter()
        .next()
        .unwrap_or_default();
    let admitted = claim.terms.and_then(|it| it.job).unwrap_or_default();
    let names = [&admitted.partition, &requested.partition].into_iter();
    let mut names = names.flat_map(|it| it.split_terminator(','));
    let partition = names.next().unwrap_or(&default.name);
    let prediction = if !answer.waits.is_empty() {
        format!("would wait ({})", answer.waits_detail)
    } else if let Some(reason) = preview.reason.filter(|_| preview.starting == 0) {
        format!("would wait ({})", reason.detail)
    } else {
        let now = time::timestamp(jiff::Timestamp::now().as_millisecond().unsigned_abs());
        let nodes: Vec<String> = preview.nodes.into_iter().map(|it| it.node).collect();
        let nodes = hostlist::compress(&nodes);
        format!("to start at {now} using {cpus} processors on nodes {nodes}")
    };
    note(&format!(
        "sbatch: Job 0 {prediction} in partition {partition}"
    ));
    Ok(())
}

/// Returns the highest exit code of the job's scripts, or 1 if it failed without one.
async fn wait(client: &Client, job: &str) -> Outcome<u8> {
    let mut watch = JobWatch::new(client, job, false).submitted(true);
    while let Some(change) = watch.next().await? {
        if let Some(row) = change.row.filter(|row| row.ended_ms != 0) {
            let code = u8::try_from(row.exit_code).unwrap_or(exit::FAILED);
            return Ok(code.max(u8::from(row.state() != JobState::Completed)));
        }
    }
    Err(CliError::new(
        Code::NotFound,
        format!("job {job} is no longer in the queue"),
    ))
}

//! `sbatch`: submits a batch script.

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::jobs::submission::{self, add_identity};
use mete_cli::jobs::watch::JobWatch;
use mete_cli::output::{display, note, out};
use mete_common::hostlist;
use mete_jobs::submit::export::{self, Environment};
use mete_jobs::submit::mail;
use mete_model::Code;
use mete_model::policy::ScopeKind;
use mete_proto::batch::v1::{JobSpec, JobState, PartitionsRequest, SubmitResponse};
use mete_proto::explain::v1::{ClaimPreview, Outlook};

use super::{clusters, query, refusal, usage};
use crate::options::{self, Options};
use crate::script::{self, Script};
use crate::status::cluster;
use crate::status::format::escape;
use crate::table::Command;
use crate::time;

/// Slurm's exit code for a mistake in an option.
const BAD_OPTION: u8 = 255;

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let environment = export::environment();
    let (mut components, operands) = match parse(words, &environment) {
        Ok(parsed) => parsed,
        Err(errors) => return Ok(bad_options(&errors)),
    };
    let options = merged(&components);
    if options.has("version") {
        return super::syntax::print_version();
    }
    if options.has("help") || options.has("usage") {
        return out(&options::help(Command::Sbatch)).map(|()| 0);
    }
    let script = Script::load(&options, &operands).map_err(usage)?;
    let (mut spec, mut notes) = match script.job(&mut components, &environment) {
        Ok(job) => job,
        Err(errors) => return Ok(bad_options(&errors)),
    };
    let options = merged(&components);
    if !clusters::admit(globals, "sbatch", options.get("clusters")).await? {
        return Ok(BAD_OPTION);
    }
    script::name_output(&mut spec);
    let lost = std::env::vars_os().filter(|(_, value)| value.to_str().is_none());
    notes.extend(lost.map(|it| format!("{} is not exported: it is not UTF-8", it.0.display())));
    if options.has("verbose") {
        notes.extend(components.iter().flat_map(Options::listing));
    }
    let is_quiet = options.has("quiet");
    for line in notes.iter().filter(|_| !is_quiet) {
        note(&format!("sbatch: {line}"));
    }
    let mut client = Client::new(globals)?;
    if !is_quiet {
        note_unused_names(&client, &options).await;
    }
    if options.has("test-only") {
        client.globals.dry_run = true;
        return Box::pin(forecast(&client, spec)).await.map(|()| 0);
    }
    let (is_checked, throttle) = (submission::needs_trial(&spec), spec.throttle);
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
    // Programs often read both streams as one, and expect the id last, or alone with `--parsable`.
    if !is_quiet && !is_checked && !options.has("parsable") {
        submission::advise(&client, &answer, throttle).await;
    }
    if !is_quiet {
        let names_cluster = options.get("clusters").is_some_and(|it| !it.is_empty());
        let line = match (options.has("parsable"), names_cluster) {
            (true, false) => format!("{id}\n"),
            (true, true) => format!("{id};{}\n", cluster::name()),
            (false, false) => format!("Submitted batch job {id}\n"),
            (false, true) => format!("Submitted batch job {id} on cluster {}\n", cluster::name()),
        };
        out(&line).map_err(|error| error.detail(format!("job {id} was submitted anyway")))?;
    }
    if options.has("wait") {
        return wait(&client, &answer.job).await;
    }
    Ok(0)
}

/// The options of each component, which `:` separates, and the script with its arguments.
fn parse(
    words: &[String],
    environment: &Environment,
) -> Result<(Vec<Options>, Vec<String>), String> {
    let (mut components, mut rest) = (Vec::new(), words.to_vec());
    loop {
        let (options, operands) = Options::parse(Command::Sbatch, &rest, environment)?;
        components.push(options);
        match operands.split_first() {
            Some((first, others)) if first == ":" => rest = others.to_vec(),
            Some(_) | None => return Ok((components, operands)),
        }
    }
}

/// The options of the first component, with those of the others that concern the whole command.
fn merged(components: &[Options]) -> Options {
    let first = components.first().cloned();
    let mut all = first.unwrap_or_else(|| Options::new(Command::Sbatch));
    components.iter().skip(1).for_each(|it| all.inherit(it));
    all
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
    add_identity(&mut spec);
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

async fn send(client: &Client, mut spec: JobSpec, dry_run: bool) -> Outcome<SubmitResponse> {
    if !spec.components.is_empty() {
        spec.slurm = None;
    }
    let wants_mail = mail::is_wanted(&spec);
    let mut answer = Box::pin(submission::send(client, spec, dry_run)).await?;
    if wants_mail && !answer.sends_mail {
        answer.notes.push(mail::NOT_SENT.to_owned());
    }
    Ok(answer)
}

/// A dry run that fails if the job can never start. The framework itself checks only the nodes.
async fn trial(client: &Client, spec: JobSpec) -> Outcome<(SubmitResponse, ClaimPreview)> {
    let answer = Box::pin(send(client, spec, true)).await?;
    let preview = submission::forecast(client, &answer, !client.globals.dry_run)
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

/// `--test-only`: reports when and where the job or its first element would start, or why it would wait.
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
    let to_start = |ms, mut nodes: Vec<String>| {
        nodes.sort_by(|a, b| hostlist::sort_key(a).cmp(&hostlist::sort_key(b)));
        format!(
            "to start at {} using {cpus} processors on nodes {}",
            time::timestamp(ms),
            hostlist::compress(&nodes)
        )
    };
    let prediction = if let Some(start) = answer.expected_start {
        to_start(start.start_ms, start.nodes)
    } else if !answer.waits.is_empty() {
        format!("would wait ({})", answer.waits_detail)
    } else if let Some(reason) = preview.reason.filter(|_| preview.starting == 0) {
        format!("would wait ({})", reason.detail)
    } else {
        to_start(
            display::now().0,
            preview.nodes.into_iter().map(|it| it.node).collect(),
        )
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

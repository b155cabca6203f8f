//! `sbatch`: submits a batch script.

use mete_batch::slurm::options::{self, Command, Options};
use mete_batch::slurm::script::Script;
use mete_batch::slurm::{hostlist, time};
use mete_model::Code;
use mete_proto::batch::v1::{JobSpec, JobState, PartitionsRequest, SubmitResponse};
use mete_proto::explain::v1::PreviewRequest;

use super::{usage, version};
use crate::cli::batch::job_spec::add_umask;
use crate::cli::batch::submit::send;
use crate::cli::batch::watch::JobWatch;
use crate::cli::support::client::Client;
use crate::client::explain;
use crate::error::{CliError, Outcome, exit};
use crate::globals::Globals;
use crate::output::{note, out};

/// Slurm's exit code for a mistake in an option.
const BAD_OPTION: u8 = 255;

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let environment = options::environment();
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
    if options.has("test-only") {
        return Box::pin(forecast(&client, spec)).await.map(|()| 0);
    }
    let answer = Box::pin(submit(&client, spec)).await.map_err(|error| CliError {
        message: format!("Batch job submission failed: {}", error.message),
        ..error
    })?;
    let id = answer.job.rsplit('-').next().unwrap_or_default();
    if !is_quiet {
        let words = if options.has("parsable") { "" } else { "Submitted batch job " };
        out(&format!("{words}{id}\n"))
            .map_err(|error| error.fact(format!("job {id} was submitted anyway")))?;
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

/// Submits a job that has a Slurm request.
pub(super) async fn submit(client: &Client, mut spec: JobSpec) -> Outcome<SubmitResponse> {
    add_umask(&mut spec);
    match Box::pin(send(client, spec, false)).await {
        // An older framework finds the job invalid, because it has no shape.
        Err(error) if error.is(Code::Invalid) => {
            let probe = default_partition(client).await.err();
            Err(probe.filter(|it| it.is(Code::Unsupported)).unwrap_or(error))
        }
        sent => sent,
    }
}

async fn default_partition(client: &Client) -> Outcome<String> {
    let cluster = &client.cluster;
    let call = cluster.ask_batch(|mut batch| async move { batch.partitions(PartitionsRequest {}).await });
    match call.await {
        Ok(all) => Ok(all.partitions.into_iter().next().unwrap_or_default().name),
        Err(error) if error.is(Code::Unsupported) => Err(CliError::new(
            Code::Unsupported,
            "the batch framework is too old for Slurm's commands; upgrade it",
        )),
        Err(error) => Err(error),
    }
}

/// `--test-only`: reports where the job or its first element would start, or why it would wait.
async fn forecast(client: &Client, mut spec: JobSpec) -> Outcome {
    let default = default_partition(client).await?;
    let named = spec.slurm.as_ref().and_then(|it| it.partition.split_terminator(',').next());
    let partition = named.map_or(default, str::to_owned);
    if let Some((indices, _throttle)) = spec.array.split_once('%') {
        spec.array = indices.to_owned();
    }
    spec.throttle = u32::from(!spec.array.is_empty());
    let answer = Box::pin(send(client, spec, true)).await?;
    let claim = answer.claim.unwrap_or_default();
    let shape = claim.shape.clone().unwrap_or_default();
    let cpus = (u64::from(shape.cores) + shape.cpu_milli / 1000) * u64::from(claim.count);
    let request = PreviewRequest {
        framework: answer.framework_id,
        claims: vec![claim],
        ..PreviewRequest::default()
    };
    let call = |channel| async { explain(channel).preview(request.clone()).await };
    let preview = client.cluster.read(call).await?.claims.pop().unwrap_or_default();
    let outlook = if !answer.waits.is_empty() {
        format!("would wait ({})", answer.waits_detail)
    } else if let Some(reason) = preview.reason.filter(|_| preview.starting == 0) {
        format!("would wait ({})", reason.detail)
    } else {
        let now = time::timestamp(jiff::Timestamp::now().as_millisecond().unsigned_abs());
        let nodes: Vec<String> = preview.nodes.into_iter().map(|it| it.node).collect();
        let nodes = hostlist::compress(&nodes);
        format!("to start at {now} using {cpus} processors on nodes {nodes}")
    };
    note(&format!("sbatch: Job 0 {outlook} in partition {partition}"));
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
    Err(CliError::new(Code::NotFound, format!("job {job} is no longer in the queue")))
}

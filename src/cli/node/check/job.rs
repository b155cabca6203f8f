//! Runs the jobs of `mete node check`, one at a time, and only where nobody has to make room.

use std::time::{Duration, Instant};

use mete_agent::gpu_check::{FLAG, Findings};
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::submission::{add_identity, forecast, send};
use mete_cli::jobs::{self, JobDetails};
use mete_cli::output::display;
use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::job;
use mete_model::quota::Band;
use mete_model::{Bytes, Code, MilliCpu, Span};
use mete_proto::admin::v1::Node;
use mete_proto::batch::v1::{Element, JobRow, JobSpec, SubmitResponse};
use mete_proto::explain::v1::Outlook;
use mete_proto::types::v1::{Device, DeviceWant, Mount};
use mete_sdk::node::{LogChunk, LogOptions, NodeClient};
use tokio::task::JoinHandle;

use super::report::Verdict;
use super::{NodeCheck, attribute};
use crate::cli::batch::cancel::cancel_quietly;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a job may stay without a node, although the forecast had room for it.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// The first CUDA call on a cold GPU can take most of a minute.
const TIME_LIMIT: Span = Span(3 * 60_000);
/// Leaves time to pull an image. It also ends the job of a command that was killed.
const LIFETIME: Span = Span(30 * 60_000);
const PROGRAM_IN_CONTAINER: &str = "/.mete";

pub(super) struct Container<'a> {
    pub(super) image: &'a str,
    /// The agent's program on the node.
    pub(super) program: String,
}

/// Whether a job's constraints cannot tell these devices apart.
pub(super) fn are_alike(a: &Device, b: &Device) -> bool {
    (&a.class, attribute(a, "index")) == (&b.class, attribute(b, "index"))
}

pub(super) struct Runner<'a> {
    client: &'a Client,
    node: &'a Node,
    flags: &'a NodeCheck,
    /// A submission runs to its end even after Ctrl-C, so that its job can be cancelled.
    submission: Option<JoinHandle<Outcome<SubmitResponse>>>,
    /// The jobs that may not have ended.
    open: Vec<String>,
    /// Whether the submission failed as every other would. The site policy may depend on the GPUs.
    pub(super) cannot_submit: bool,
}

impl From<CliError> for Verdict {
    fn from(error: CliError) -> Self {
        let next = error
            .next
            .first()
            .map(|(command, what)| format!("{what}: {command}"));
        let text = format!("the job cannot run: {}: {}", error.code, error.message);
        Self::failed(
            text,
            next.unwrap_or_else(|| format!("see mete help {}", error.code)),
        )
    }
}

impl<'a> Runner<'a> {
    pub(super) fn new(client: &'a Client, node: &'a Node, flags: &'a NodeCheck) -> Self {
        Self {
            client,
            node,
            flags,
            submission: None,
            open: Vec::new(),
            cannot_submit: false,
        }
    }

    /// Runs a task on each of `gpus`, which are alike, or one task without a GPU.
    pub(super) async fn run(
        &mut self,
        gpus: &[&Device],
        container: Option<&Container<'_>>,
    ) -> Result<Vec<Findings>, Verdict> {
        let spec = self.spec(gpus, container);
        Box::pin(self.require_room(spec.clone())).await?;
        let client = self.client.clone();
        let submit = async move { Box::pin(send(&client, spec, false)).await };
        self.submission = Some(mete_client::spawn(submit));
        let job = self.submitted().await?;
        let found = Box::pin(self.follow(&job, container.is_some())).await;
        // The last call reports what cannot be cancelled.
        let _retried = self.clean_up().await;
        found
    }

    /// Cancels the jobs that have not ended.
    pub(super) async fn clean_up(&mut self) -> Outcome {
        let _no_job = self.submitted().await;
        while let Some(job) = self.open.last() {
            let cancelled = cancel_quietly(self.client, job).await;
            cancelled.map_err(|it| it.next(format!("mete cancel {job}"), "end the check's job"))?;
            self.open.pop();
        }
        Ok(())
    }

    async fn submitted(&mut self) -> Outcome<String> {
        let lost = || CliError::new(Code::Internal, "no submission is under way");
        let answer = self.submission.as_mut().ok_or_else(lost)?.await;
        self.submission = None;
        let job = answer.map_err(|_| lost())??.job;
        self.open.push(job.clone());
        Ok(job)
    }

    fn spec(&self, gpus: &[&Device], container: Option<&Container<'_>>) -> JobSpec {
        let mut flags = JobFlags {
            name: Some("node-check".to_owned()),
            time: Some(TIME_LIMIT),
            gang: u32::try_from(gpus.len()).ok().filter(|it| *it > 1),
            ..JobFlags::default()
        };
        flags.needs.cpus = Some(MilliCpu(100));
        flags.needs.memory = Some(Bytes(1 << 30));
        flags.needs.band = Some(Band::Spill);
        flags.needs.role.clone_from(&self.flags.role);
        flags.needs.partition.clone_from(&self.flags.partition);
        flags.ends.no_requeue = true;
        flags.places.constraint = vec![format!("node={}", self.node.name)];
        flags.places.tolerate = vec!["*".to_owned()];
        flags
            .places
            .constraint
            .extend(gpus.first().map(|gpu| match attribute(gpu, "index") {
                "" => "dev/gpu:!index".to_owned(),
                index => format!("dev/gpu:index={index}"),
            }));
        // Nothing of the caller's environment goes into the job.
        let mut spec = JobSpec {
            user: job::user(),
            ..JobSpec::default()
        };
        spec.environment
            .insert("CUDA_CACHE_DISABLE".to_owned(), "1".to_owned());
        if let Some(container) = container {
            flags.image = Some(container.image.to_owned());
            flags.entrypoint = vec![PROGRAM_IN_CONTAINER.to_owned()];
            flags.mounts.push(Mount {
                source: container.program.clone(),
                target: PROGRAM_IN_CONTAINER.to_owned(),
                read_only: true,
                ..Mount::default()
            });
            spec.command = vec!["__shim".to_owned(), FLAG.to_owned()];
        } else {
            let script = format!(r#"exec "$METE_PROGRAM" __shim {FLAG}"#);
            spec.command = vec!["/bin/sh".to_owned(), "-c".to_owned(), script];
            "/".clone_into(&mut spec.working_directory);
        }
        job::apply(&flags, &mut spec);
        let devices = &mut spec.shape.get_or_insert_default().devices;
        devices.extend(gpus.first().map(|gpu| DeviceWant {
            class: gpu.class.clone(),
            count: 1,
            ..DeviceWant::default()
        }));
        spec.conditions.get_or_insert_default().deadline_ms = display::now().0 + LIFETIME.0;
        add_identity(&mut spec);
        spec
    }

    /// A job that has to wait could preempt others, whatever its band.
    async fn require_room(&mut self, spec: JobSpec) -> Result<(), Verdict> {
        let trial = send(self.client, spec, true).await;
        self.cannot_submit = trial.as_ref().is_err_and(|it| !it.is(Code::Policy));
        let trial = trial.map_err(|error| match error.is(Code::Denied) {
            true => Verdict::failed(
                format!("the job is refused: {}", error.message),
                "run the check from an ordinary account, with a --role that it may use",
            ),
            false => error.into(),
        })?;
        let preview = forecast(self.client, &trial, false).await?.claims.pop();
        match preview.unwrap_or_default() {
            it if it.outlook() == Outlook::Never => Err(Verdict::failed(
                "the node could not run the job even if it were empty",
                "see that it has 1 GiB of memory, a container runtime for --image, and that --role and --partition admit it",
            )),
            it if it.starting > 0 && it.starting >= it.count => Ok(()),
            // The reason's text may name other jobs.
            it => Err(self.no_room(&it.reason.unwrap_or_default().code)),
        }
    }

    fn no_room(&self, code: &str) -> Verdict {
        let name = &self.node.name;
        Verdict::Skipped(format!(
            "the job cannot start now ({code}); see mete why node {name}"
        ))
    }

    async fn follow(&self, job: &str, is_container: bool) -> Result<Vec<Findings>, Verdict> {
        let next = match is_container {
            true => {
                "see that mete run --image works on the node, and that the image's glibc is recent"
            }
            false => "run mete agent check on the node",
        };
        let started = Instant::now();
        let JobDetails { row, elements, .. } = loop {
            let details = jobs::details(self.client, job).await?;
            // After a failed launch, the framework would try again.
            if let Some(past) = details.past.first() {
                return Err(unfinished(&past.reason, &past.message, next));
            }
            if details.row.ended_ms != 0 {
                break details;
            }
            // Another job has taken the room since the forecast.
            if details.elements.iter().all(|it| it.node.is_empty()) {
                let waits = jobs::waits(self.client, std::slice::from_ref(&details.row)).await?;
                let code = waits.get(job).map_or("PENDING", |it| it.code.as_str());
                if code == Code::Reclaiming.as_str() || started.elapsed() > MAX_WAIT {
                    return Err(self.no_room(code));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let mut all = Vec::new();
        for element in &elements {
            let lines = output(&row, element).await;
            let mut printed = lines.iter().flatten();
            if let Some(found) = printed.find_map(|it| serde_json::from_str(it).ok()) {
                all.push(found);
                continue;
            }
            let last = match lines {
                Err(error) if !jobs::has_failed(element) => return Err(error.into()),
                lines => lines.unwrap_or_default().pop(),
            };
            return Err(unfinished(
                &element.reason,
                last.as_ref().unwrap_or(&element.message),
                next,
            ));
        }
        Ok(all)
    }
}

fn unfinished(reason: &str, message: &str, next: &str) -> Verdict {
    // The message of an eviction names the job that took the resources.
    if reason == Code::Evicted.as_str() {
        return Verdict::Skipped("the job yielded to another".to_owned());
    }
    Verdict::failed(format!("the task gave no result: {reason} {message}"), next)
}

async fn output(row: &JobRow, element: &Element) -> Outcome<Vec<String>> {
    let source = jobs::source(row, element, false)?;
    let node = NodeClient::new(mete_client::dialer(), &source.node_address);
    let options = LogOptions {
        follow: true,
        ..LogOptions::default()
    };
    let mut logs = node.logs(&source.framework_id, &source.run, options);
    let mut bytes = Vec::new();
    while let Some(chunk) = logs.next().await? {
        match chunk {
            LogChunk::Lines(lines) => lines.into_iter().for_each(|line| {
                bytes.extend(
                    line.text
                        .into_iter()
                        .chain((!line.partial).then_some(b'\n')),
                );
            }),
            LogChunk::Preparing(_) => {}
            LogChunk::End(_) => break,
        }
    }
    Ok(String::from_utf8_lossy(&bytes)
        .lines()
        .map(str::to_owned)
        .collect())
}

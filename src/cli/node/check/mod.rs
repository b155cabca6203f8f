//! `mete node check`: tests a node's GPUs from discovery through isolation to a job on each.
//!
//! [`discovery`] compares the node's devices with the vendor's tool, [`job`] runs the tasks, and
//! [`verdict`] judges what they found. The output is the [`report`].

mod discovery;
mod job;
pub(crate) mod report;
mod verdict;

use std::collections::BTreeMap;

use clap::Args;
use mete_agent::gpu_check::Findings;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::output::progress::Progress;
use mete_cli::{gpus, nodes};
use mete_proto::admin::v1::Node;
use mete_proto::types::v1::Device;

use self::job::{Container, Runner};
use self::report::{Step, Verdict, step};
use crate::values;

/// `node check`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Runs short jobs on free GPUs only. Run it on the node itself to include the vendor's tool.
The output has no secrets and names nobody's jobs. Exit code: 1 if a step failed.

Example:
  mete node check n7 --image ubuntu:24.04 > report.txt")]
#[command(mut_args = completions::with_roles)]
pub struct NodeCheck {
    /// Node name or unique prefix
    #[arg(value_name = "NODE", add = completions::nodes())]
    node: String,
    /// Repeat the jobs in containers of this image, which needs glibc but no CUDA
    #[arg(long, value_name = "IMAGE", value_parser = values::some_text)]
    image: Option<String>,
    /// Role to charge the jobs to
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    role: Option<String>,
    /// Partition of the site policy to run the jobs in
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    partition: Option<String>,
}

pub(super) async fn run(client: &Client, flags: NodeCheck) -> Outcome {
    let (_, node) = Box::pin(nodes::get(client, &flags.node)).await?;
    let mut check = Check {
        client,
        node: &node,
        runner: Runner::new(client, &node, &flags),
        progress: Progress::new(client.globals.progress, &node.name, "Ctrl-C to cancel"),
        steps: Vec::new(),
        host: None,
    };
    let is_complete = tokio::select! {
        // First, so that the handler exists before any job does.
        biased;
        () = mete_cli::signals::stop_signal() => false,
        () = Box::pin(check.all(flags.image.as_deref())) => true,
    };
    check.progress.clear();
    check.runner.clean_up().await?;
    if !is_complete {
        let message = "the check was interrupted, and has left no job behind";
        return Err(CliError::new(mete_model::Code::TimedOut, message).exit(exit::SIGNAL_BASE + 2));
    }
    let system = check.host.map(|it| it.system).unwrap_or_default();
    Box::pin(report::print(client, &node, &system, &check.steps)).await
}

fn gpus_of(node: &Node) -> Vec<&Device> {
    let is_gpu = |it: &&Device| it.class.split('/').next() == Some("gpu");
    let mut all: Vec<_> = node.devices.iter().filter(is_gpu).collect();
    all.sort_by_key(|it| (attribute(it, "index").parse::<u32>().ok(), &it.id));
    all
}

fn attribute<'a>(device: &'a Device, name: &str) -> &'a str {
    device.attributes.get(name).map_or("", String::as_str)
}

struct Check<'a> {
    client: &'a Client,
    node: &'a Node,
    runner: Runner<'a>,
    progress: Progress,
    steps: Vec<Step>,
    /// What the process without a GPU found.
    host: Option<Findings>,
}

impl Check<'_> {
    async fn all(&mut self, image: Option<&str>) {
        self.steps = discovery::steps(self.node).await;
        self.host = self.without_gpu(None).await;
        if self.runner.cannot_submit {
            let verdict = Verdict::Skipped("no job can be submitted".to_owned());
            return self.steps.push(step("GPUs", verdict));
        }
        self.on_each_gpu(None).await;
        let Some(image) = image else { return };
        let Some(program) = self.host.as_ref().map(|it| it.program.clone()) else {
            let verdict = Verdict::Skipped("no process has run on the node".to_owned());
            return self.steps.push(step("image", verdict));
        };
        let container = Container { image, program };
        // An image that does not start would fail every job in the same way.
        if self.without_gpu(Some(&container)).await.is_some() {
            self.on_each_gpu(Some(&container)).await;
        } else {
            let verdict = Verdict::Skipped("no container has run on the node".to_owned());
            self.steps.push(step("GPUs in image", verdict));
        }
    }

    async fn without_gpu(&mut self, container: Option<&Container<'_>>) -> Option<Findings> {
        let name = step_name("no GPU", container);
        self.progress.report(&name);
        let found = self
            .runner
            .run(&[], container)
            .await
            .map(|mut it| it.pop().unwrap_or_default());
        let verdict = found
            .as_ref()
            .map_or_else(Clone::clone, verdict::without_gpu);
        self.steps.push(step(name, verdict));
        found.ok()
    }

    async fn on_each_gpu(&mut self, container: Option<&Container<'_>>) {
        let gpus = gpus_of(self.node);
        let mut verdicts = BTreeMap::new();
        for gpu in &gpus {
            let name = step_name(&label(gpu, &gpus), container);
            self.progress.report(&name);
            if !verdicts.contains_key(&gpu.id) {
                let alike = gpus.iter().filter(|it| job::are_alike(it, gpu));
                verdicts.extend(self.on(alike.copied().collect(), container).await);
            }
            let missed = || Verdict::Skipped("the job was granted another GPU".to_owned());
            let verdict = verdicts.get(&gpu.id).cloned().unwrap_or_else(missed);
            self.steps.push(step(name, verdict));
        }
    }

    /// Judges devices that a job cannot tell apart, such as MIG instances, with one task on each.
    async fn on(
        &mut self,
        alike: Vec<&Device>,
        container: Option<&Container<'_>>,
    ) -> Vec<(String, Verdict)> {
        // Without this list, the forecast holds the job back.
        let rows = gpus::list(self.client).await.unwrap_or_default();
        let held = rows
            .iter()
            .filter(|it| it.node == self.node.name && it.share_milli > 0);
        let held: Vec<_> = held.map(|it| &it.id).collect();
        let (mut verdicts, mut free) = (Vec::new(), Vec::new());
        for gpu in alike {
            match verdict::unavailable(gpu, held.contains(&&gpu.id)) {
                Some(verdict) => verdicts.push((gpu.id.clone(), verdict)),
                None => free.push(gpu),
            }
        }
        if free.is_empty() {
            return verdicts;
        }
        let found = self.runner.run(&free, container).await;
        verdicts.extend(free.iter().map(|gpu| {
            let own = found
                .as_ref()
                .map(|all| all.iter().find(|it| it.granted.contains(&gpu.id)));
            let verdict = match own {
                Ok(Some(own)) => verdict::with_gpu(gpu, own),
                Ok(None) => Verdict::Skipped("the job was granted another GPU".to_owned()),
                Err(verdict) => verdict.clone(),
            };
            (gpu.id.clone(), verdict)
        }));
        verdicts
    }
}

/// A GPU's index, or its id where that is ambiguous.
fn label(gpu: &Device, all: &[&Device]) -> String {
    let index = attribute(gpu, "index");
    match all
        .iter()
        .filter(|it| attribute(it, "index") == index)
        .count()
    {
        1 if !index.is_empty() => format!("GPU {index}"),
        _ => gpu.id.clone(),
    }
}

fn step_name(subject: &str, container: Option<&Container<'_>>) -> String {
    format!("{subject}{}", container.map_or("", |_| " in image"))
}

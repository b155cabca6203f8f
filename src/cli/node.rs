//! `mete node`: deactivates and removes nodes. Submodules implement the other subcommands.

pub mod capture;
pub(crate) mod check;
mod drain;
pub(crate) mod fit;
pub(crate) mod gpus;
pub(crate) mod machine;
mod resume;
pub(crate) mod show;
pub(crate) mod topo;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_cli::client::{admin, completions};
use mete_cli::command::Client;
use mete_cli::confirm::confirm;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::nodes::{not_found, of};
use mete_cli::output::{View, view};
use mete_proto::admin::v1::{
    DeactivateNodeRequest, DrainNodeRequest, Filter, Kind, RemoveNodeRequest,
};

use self::drain::NodeDrain;
use self::fit::NodeFit;
use self::machine::MachineSource;
use super::support::watch;
use crate::values::{self, once};

/// `node …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// List nodes
    List(NodeList),
    /// Show a node and its tasks
    Show {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
    },
    /// List GPUs with their holders and their present load
    Gpus(gpus::NodeGpus),
    /// Test a node's GPUs with real jobs, and print a report
    Check(check::NodeCheck),
    /// Show a machine's cores, caches, NUMA nodes and devices, and which are granted
    Topo(MachineSource),
    /// Show which cores, memory and devices a task would get on a machine, or why it does not fit
    Fit(NodeFit),
    /// Save this machine's hardware description for `node topo` and `node fit`
    #[command(after_help = "The archive holds only hardware files from /sys and /proc.")]
    Capture {
        /// Output file, or - for stdout
        #[arg(value_name = "FILE.tar", value_hint = FilePath)]
        file: PathBuf,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
    },
    /// Stop placing new tasks on a node; its running tasks continue
    Deactivate {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
        /// Reason to show in `node show`
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Allow new tasks on a node again
    Reactivate {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
    },
    /// Stop placing new tasks on a node, move its replicas and pods, and wait for its jobs or evict them
    Drain(NodeDrain),
    /// Remove a node permanently and mark its tasks as lost
    Rm {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
    },
}

/// `node list`.
#[derive(Clone, Debug, Default, Args)]
pub struct NodeList {
    /// Only nodes in these states
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',', value_parser = [
        "ready", "unhealthy", "recovering", "draining", "drained", "deactivated", "unreachable", "gone",
    ])]
    pub states: Vec<String>,
    /// Only nodes with this label; may be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = values::key_value)]
    pub labels: Vec<(String, String)>,
}

/// Runs the subcommand.
///
/// # Errors
/// A call fails or is refused.
pub async fn run(globals: &Globals, command: Command) -> Outcome {
    let client = || Client::new(globals);
    match command {
        Command::List(flags) => list(&client()?, flags).await,
        Command::Show { node } => show::show(&client()?, &node).await,
        Command::Gpus(flags) => gpus::list(&client()?, flags).await,
        Command::Check(flags) => Box::pin(check::run(&client()?, flags)).await,
        Command::Topo(source) => topo::run(globals, &source).await,
        Command::Fit(flags) => fit::run(globals, &flags).await,
        Command::Capture { file, force } => capture::capture(&file, force, globals),
        Command::Deactivate { node, reason } => deactivate(&client()?, node, reason).await,
        Command::Reactivate { node } => Box::pin(resume::reactivate(&client()?, node)).await,
        Command::Drain(flags) => drain::drain(client()?, flags).await,
        Command::Rm { node } => remove(&client()?, &node).await,
    }
}

async fn list(client: &Client, flags: NodeList) -> Outcome {
    let filter = Filter {
        states: flags.states,
        labels: labels(flags.labels)?,
        ..Filter::default()
    };
    watch::show(client, Kind::Node, filter, show::listing).await
}

/// The labels that a filter asks for.
pub fn labels(given: Vec<(String, String)>) -> Outcome<BTreeMap<String, String>> {
    once(given).map_err(|fault| CliError::flag("--label", fault))
}

view! {
    struct NodeActivityView as "NodeDeactivated" | "NodeReactivated" {
        name: String,
        deactivated: bool,
        dry_run: bool,
    }
    struct NodeDrainedView(request: &DrainNodeRequest, tasks: u32) as "NodeDrained" {
        name: String = request.node.clone(),
        drains: bool = !request.cancel,
        tasks: u32 = tasks,
        within_ms: u64,
        dry_run: bool,
    }
    struct NodeRemovedView as "NodeRemoved" { name: String, runs_lost: u32, dry_run: bool }
}

async fn deactivate(client: &Client, node: String, reason: Option<String>) -> Outcome {
    let dry_run = client.globals.dry_run;
    let request = DeactivateNodeRequest {
        node: node.clone(),
        reason: reason.unwrap_or_default(),
        dry_run,
    };
    let call = |channel| async { admin(channel).deactivate_node(request.clone()).await };
    let revision = client.cluster.call(call).await?.revision;
    let text = if dry_run {
        format!("node {node} would be deactivated; running tasks would continue")
    } else {
        format!("node {node} deactivated: no new tasks start, running tasks continue")
    };
    NodeActivityView::new(node, true, dry_run).print(&client.style, revision, &text)
}

async fn remove(client: &Client, name: &str) -> Outcome {
    let object = client.cluster.target(Kind::Node, name).await?;
    let node = of(object).ok_or_else(|| not_found(name))?;
    mete_cli::confirm::require_full_name(client, name, (&node.name, &node.agent_id))?;
    let what = format!(
        "node {} ({}) will be removed permanently: its {} tasks will be marked as lost",
        node.name, node.state, node.tasks
    );
    confirm(client, &[what])?;
    let dry_run = client.globals.dry_run;
    let request = RemoveNodeRequest {
        // Another node may have this name by now.
        node: node.agent_id.clone(),
        dry_run,
    };
    let call = |channel| async { admin(channel).remove_node(request.clone()).await };
    let answer = client.cluster.call(call).await?;
    let (name, lost) = (node.name, answer.runs_lost);
    let word = client.word("is", "would be");
    let text = format!("node {name} {word} removed, {lost} runs lost");
    NodeRemovedView::new(name, lost, dry_run).print(&client.style, answer.revision, &text)
}

//! `mete node`: lists, shows, deactivates, drains and removes nodes. Submodules implement `topo`
//! and `fit`.

pub mod capture;
pub(crate) mod fit;
mod machine;
pub(crate) mod topo;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_model::{Code, Span};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{
    DeactivateNodeRequest, Deactivation, DrainNodeRequest, Filter, Kind, Node, Object,
    ReactivateNodeRequest, RemoveNodeRequest,
};
use mete_proto::types::v1 as types;
use serde_json::Value;

use self::fit::NodeFit;
use self::machine::MachineSource;
use super::support::client::Client;
use super::support::confirm::confirm;
use super::support::watch;
use super::task;
use crate::client::{admin, completions};
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::output::shared::ResourcesView;
use crate::output::view::Time;
use crate::output::{Listing, Table, View, display, view};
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
    /// Stop placing new tasks on a node and evict its running tasks by a deadline
    Drain(NodeDrain),
    /// Remove a node permanently and mark its tasks as lost
    Rm {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
    },
}

/// `node drain`.
#[derive(Clone, Debug, Args)]
pub struct NodeDrain {
    /// Node name or unique prefix
    #[arg(value_name = "NODE", add = completions::nodes())]
    pub node: String,
    /// Evict tasks that are still running after this time
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub deadline: Span,
    /// Maximum time from SIGTERM to SIGKILL for evicted tasks
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub grace: Span,
    /// Cancel the drain: remaining tasks continue and new tasks may start
    #[arg(long, conflicts_with_all = ["deadline", "grace"])]
    pub cancel: bool,
}

/// `node list`.
#[derive(Clone, Debug, Default, Args)]
pub struct NodeList {
    /// Only these states: ready, recovering, draining, drained, deactivated, unreachable, gone
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',')]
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
        Command::Show { node } => show(&client()?, &node).await,
        Command::Topo(source) => topo::run(globals, &source).await,
        Command::Fit(flags) => fit::run(globals, &flags).await,
        Command::Capture { file, force } => capture::capture(&file, force, globals),
        Command::Deactivate { node, reason } => deactivate(&client()?, node, reason).await,
        Command::Reactivate { node } => reactivate(&client()?, node).await,
        Command::Drain(flags) => drain(&client()?, flags).await,
        Command::Rm { node } => remove(&client()?, &node).await,
    }
}

async fn list(client: &Client, flags: NodeList) -> Outcome {
    let filter = Filter {
        states: flags.states,
        labels: labels(flags.labels)?,
        ..Filter::default()
    };
    watch::show(client, Kind::Node, filter, listing).await
}

/// The labels that a filter asks for.
pub fn labels(given: Vec<(String, String)>) -> Outcome<BTreeMap<String, String>> {
    once(given).map_err(|fault| CliError::flag("--label", fault))
}

/// Returns the node in an object of the admin API.
pub fn of(object: Object) -> Option<Node> {
    let Content::Node(node) = object.object? else {
        return None;
    };
    Some(node)
}

/// Fetches a node by name or unique prefix, with the revision that it was read at.
pub(super) async fn get(client: &Client, name: &str) -> Outcome<(u64, Node)> {
    let (revision, object) = client.cluster.get(Kind::Node, name).await?;
    Ok((revision, of(object).ok_or_else(|| not_found(name))?))
}

fn not_found(name: &str) -> CliError {
    CliError::new(Code::NotFound, format!("no node '{name}'"))
}

view! {
    struct NodeView(node: &Node) as "NodeList" {
        name: String,
        agent_id: String,
        state: String,
        state_since: Time = Time(node.state_since_ms),
        total: ResourcesView,
        granted: ResourcesView,
        offered: ResourcesView,
        tasks: u32,
        labels: BTreeMap<String, String>,
        topology_epoch: u64,
        boot_id: Option<String>,
        version: Option<String>,
        node_address: Option<String>,
        fake: bool,
        admitted: Time = Time(node.admitted_ms),
        enforcement: BTreeMap<String, String> = enforcement(node).collect(),
        devices: Vec<DeviceView> = node.devices.iter().map(DeviceView::new).collect(),
        overcommitted: ResourcesView,
        deactivation: Option<DeactivationView> =
            node.deactivation.as_ref().map(DeactivationView::new),
    }
    struct DeviceView(device: &types::Device) {
        id: String,
        class: String,
        healthy: bool,
        attributes: BTreeMap<String, String>,
    }
    struct DeactivationView(deactivation: &Deactivation) {
        since: Time = Time(deactivation.since_ms),
        until: Time = Time(deactivation.until_ms.unwrap_or(0)),
        actor: String,
        reason: String,
    }
    struct NodeInFullView(node: &Node, tasks: Listing) as "Node" {
        #[serde(flatten)]
        node: NodeView = NodeView::new(node),
        #[schemars(with = "Vec<task::TaskView>")]
        runs: Vec<Value> = tasks.into_items(),
    }
}

/// Each resource kind with its enforcement level, such as `AFFINITY_ONLY`.
fn enforcement(node: &Node) -> impl Iterator<Item = (String, String)> {
    node.enforcement.iter().map(|(kind, level)| {
        let level = types::Enforcement::try_from(*level).unwrap_or_default();
        (
            kind.clone(),
            display::bare(level.as_str_name(), "ENFORCEMENT_"),
        )
    })
}

/// Nodes as a listing.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let mut nodes: Vec<Node> = objects.into_iter().filter_map(of).collect();
    nodes.sort_by_cached_key(|node| display::natural(&node.name));
    Table::new("NodeList", &nodes, NodeView::new)
        .column("NAME", |node| &node.name)
        .column("STATE", |node| match display::ago(node.state_since_ms) {
            ago if node.state == "ready" || ago.is_empty() => node.state.clone(),
            ago => format!("{} {ago}", node.state),
        })
        .column("CPU", cpu)
        .column("PINNED", |node| match display::core_count(pinned(node)) {
            0 => String::new(),
            count => count.to_string(),
        })
        .column("MEMORY", memory)
        .column("DEVICES", devices)
        .column("TASKS", |node| node.tasks)
        .column("AGE", |node| display::ago(node.admitted_ms))
        .wide()
        .column("OFFERED", |node| display::amounts(&node.offered))
        .column("LABELS", |node| display::labels(&node.labels))
        .column("VERSION", |node| &node.version)
        .column("ADDRESS", |node| &node.node_address)
        .problem(|node| match node.state.as_str() {
            // A node that an operator removed passes the check.
            "gone" => String::new(),
            _ => problem(node),
        })
        .footer(footer(&nodes))
        .finish(revision)
}

fn footer(nodes: &[Node]) -> String {
    let mut states: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes {
        *states.entry(&node.state).or_default() += 1;
    }
    let mut footer = display::count(nodes.len(), "node");
    footer.extend(
        states
            .iter()
            .map(|(state, count)| format!("   {count} {state}")),
    );
    footer
}

/// Why the node fails `--check`; empty if it is ready.
fn problem(node: &Node) -> String {
    match node.state.as_str() {
        "ready" => String::new(),
        state => format!("is {state} for {}", display::ago(node.state_since_ms)),
    }
}

/// Formats one resource as `granted/total`.
fn usage(
    node: &Node,
    amount: fn(&types::Resources) -> u64,
    text: fn(u64, u64) -> String,
) -> String {
    let granted = node.granted.as_ref().map_or(0, amount);
    text(granted, node.total.as_ref().map_or(0, amount))
}

fn cpu(node: &Node) -> String {
    usage(node, |it| it.cpu_milli, display::cpu_of)
}

fn memory(node: &Node) -> String {
    usage(node, |it| it.memory_bytes, display::memory_of)
}

fn devices(node: &Node) -> String {
    display::devices_of(&node.granted, &node.total)
}

fn pinned(node: &Node) -> &str {
    node.granted.as_ref().map_or("", |granted| &granted.cores)
}

async fn show(client: &Client, name: &str) -> Outcome {
    let (revision, node) = get(client, name).await?;
    let filter = Filter {
        node: node.name.clone(),
        ..Filter::default()
    };
    let (_, tasks) = client.cluster.list(Kind::Task, filter).await?;
    let tasks = task::listing(revision, tasks);
    let mut text = sheet(&node);
    if !node.devices.is_empty() {
        text = format!("{text}\n{}", device_sheet(&node));
    }
    if !tasks.rows.is_empty() {
        text = format!("{text}\n{}", tasks.text(&client.style.as_table())?);
    }
    let view = NodeInFullView::new(&node, tasks);
    view.print_checked(&client.style, revision, &text, &problem(&node))
}

fn sheet(node: &Node) -> String {
    let state = format!("{} for {}", node.state, display::ago(node.state_since_ms));
    let kind = node.fake.then_some("simulated (starts no processes)");
    let disk = usage(node, |it| it.disk_bytes, display::memory_of);
    let enforced: Vec<String> = enforcement(node)
        .map(|(kind, level)| format!("{kind} {}", level.to_lowercase().replace('_', " ")))
        .collect();
    let agent = format!(
        "{} {} at {}",
        node.agent_id, node.version, node.node_address
    );
    let admitted = format!("{} ago", display::ago(node.admitted_ms));
    display::sheet(&[
        ("node", node.name.clone()),
        ("state", state),
        ("no new work", no_new_work(node)),
        ("kind", kind.unwrap_or_default().to_owned()),
        ("cpu", format!("{} granted", cpu(node))),
        ("pinned", pinned(node).to_owned()),
        ("memory", format!("{} granted", memory(node))),
        ("disk", format!("{disk} granted")),
        ("devices", devices(node)),
        ("counters", display::counters(&node.granted, &node.total)),
        ("offered", display::amounts(&node.offered)),
        ("overcommitted", overcommitted(node)),
        ("enforced", enforced.join(", ")),
        ("labels", display::labels(&node.labels)),
        ("agent", agent),
        ("admitted", admitted),
        ("epoch", node.topology_epoch.to_string()),
    ])
}

fn device_sheet(node: &Node) -> String {
    let lines = node.devices.iter().map(|it| {
        let health = if it.healthy { "healthy" } else { "UNHEALTHY" };
        let attributes = display::labels(&it.attributes);
        let line = format!("{}  {health}  {attributes}", it.class);
        (it.id.as_str(), line.trim_end().to_owned())
    });
    display::sheet(&lines.collect::<Vec<_>>())
}

fn overcommitted(node: &Node) -> String {
    if node.overcommitted.is_none() {
        return String::new();
    }
    let beyond = display::amounts(&node.overcommitted);
    format!("{beyond} granted beyond its current capacity")
}

fn no_new_work(node: &Node) -> String {
    let Some(why) = &node.deactivation else {
        return String::new();
    };
    let until = why.until_ms.map_or_else(
        || "until it is reactivated".to_owned(),
        |until| {
            let left = until.saturating_sub(display::now().0);
            format!("for another {}", display::span(left))
        },
    );
    if why.reason.is_empty() {
        format!("{until}, by {}", why.actor)
    } else {
        format!("{until}, by {}: {}", why.actor, why.reason)
    }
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

async fn reactivate(client: &Client, node: String) -> Outcome {
    let dry_run = client.globals.dry_run;
    let request = ReactivateNodeRequest { node, dry_run };
    let call = |channel| async { admin(channel).reactivate_node(request.clone()).await };
    let revision = client.cluster.call(call).await?.revision;
    let would = client.word("", "would be ");
    let text = format!("node {} {would}reactivated", request.node);
    let view = NodeActivityView::new(&request.node, false, dry_run);
    view.print_as("NodeReactivated", &client.style, revision, &text)
}

async fn drain(client: &Client, flags: NodeDrain) -> Outcome {
    let request = DrainNodeRequest {
        node: flags.node,
        within_ms: flags.deadline.0,
        kill_grace_ms: flags.grace.0,
        cancel: flags.cancel,
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async { admin(channel).drain_node(request.clone()).await };
    let answer = client.cluster.call(call).await?;
    let would = client.word("", "would be ");
    let text = if request.cancel {
        format!("drain of node {} {would}cancelled", request.node)
    } else {
        format!(
            "node {} {would}draining: {} tasks must stop within {}   mete ticket list",
            request.node,
            answer.runs,
            display::span(request.within_ms)
        )
    };
    NodeDrainedView::new(&request, answer.runs).print(&client.style, answer.revision, &text)
}

async fn remove(client: &Client, name: &str) -> Outcome {
    let object = client.cluster.target(Kind::Node, name).await?;
    let node = of(object).ok_or_else(|| not_found(name))?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Style;

    fn node(name: &str, state: &str) -> Object {
        let resources = |cpu_milli, memory_bytes, cores: &str| {
            Some(types::Resources {
                cpu_milli,
                memory_bytes,
                cores: cores.to_owned(),
                ..types::Resources::default()
            })
        };
        let node = Node {
            name: name.to_owned(),
            state: state.to_owned(),
            total: resources(64_000, 248 << 30, "0-63"),
            granted: resources(38_500, 96 << 30, "2-15"),
            tasks: 11,
            ..Node::default()
        };
        Object {
            revision: 3,
            object: Some(Content::Node(node)),
        }
    }

    #[test]
    fn the_table_shows_what_is_granted_of_what_there_is() {
        let listing = listing(9, vec![node("n07", "ready"), node("n31", "unreachable")]);
        let text = listing.text(&Style::default()).expect("a table");
        assert_eq!(
            text,
            "NAME  STATE        CPU      PINNED  MEMORY      DEVICES  TASKS  AGE\n\
             n07   ready        38.5/64  14      96/248 GiB  -        11     -\n\
             n31   unreachable  38.5/64  14      96/248 GiB  -        11     -\n\
             2 nodes   1 ready   1 unreachable\n"
        );
    }

    #[test]
    fn facts_have_whole_numbers_and_null_for_what_is_not_known() {
        let row = listing(9, vec![node("n07", "ready")]).rows.remove(0);
        assert_eq!(row.facts["total"]["memory_bytes"], 248_u64 << 30);
        assert_eq!(row.facts["admitted"], Value::Null);
        assert_eq!(row.facts["node_address"], Value::Null);
    }
}

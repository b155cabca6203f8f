//! `mete node`: lists, shows, deactivates, drains and removes nodes. Submodules implement `topo`
//! and `fit`.

pub mod capture;
mod fit;
mod machine;
mod topo;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_model::{Code, Span};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{
    DeactivateNodeRequest, DrainNodeRequest, Filter, Kind, Node, Object, ReactivateNodeRequest,
    RemoveNodeRequest,
};
use mete_proto::types::v1 as types;
use serde_json::{Map, Value, json};

use self::fit::NodeFit;
use self::machine::MachineSource;
use super::support::client::Client;
use super::support::confirm::confirm;
use super::support::watch;
use super::task;
use crate::client::{admin, completions};
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::output::{Listing, Row, display, print_checked, print_one};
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
    match command {
        Command::Capture { file, force } => capture::capture(&file, force, globals),
        Command::Topo(look) => topo::run(globals, &look).await,
        Command::Fit(flags) => fit::run(globals, &flags).await,
        Command::List(_)
        | Command::Show { .. }
        | Command::Deactivate { .. }
        | Command::Reactivate { .. }
        | Command::Drain(_)
        | Command::Rm { .. } => of_cluster(&Client::new(globals)?, command).await,
    }
}

async fn of_cluster(client: &Client, command: Command) -> Outcome {
    match command {
        Command::List(flags) => list(client, flags).await,
        Command::Show { node } => show(client, &node).await,
        Command::Deactivate { node, reason } => {
            deactivate(client, node, reason.unwrap_or_default()).await
        }
        Command::Reactivate { node } => reactivate(client, node).await,
        Command::Drain(flags) => drain(client, flags).await,
        Command::Rm { node } => remove(client, &node).await,
        Command::Topo(_) | Command::Fit(_) | Command::Capture { .. } => Ok(()),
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

/// Nodes as a listing.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let mut nodes: Vec<Node> = objects.into_iter().filter_map(of).collect();
    nodes.sort_by_cached_key(|node| display::natural(&node.name));
    Listing {
        kind: "NodeList",
        revision: Some(revision),
        columns: vec![
            "NAME", "STATE", "CPU", "PINNED", "MEMORY", "DEVICES", "TASKS", "AGE", "OFFERED",
            "LABELS", "VERSION", "ADDRESS",
        ],
        narrow: 8,
        footer: footer(&nodes),
        rows: nodes.iter().map(row).collect(),
        warnings: Vec::new(),
        fields: None,
    }
}

/// The node in an answer.
pub fn of(object: Object) -> Option<Node> {
    let Content::Node(node) = object.object? else {
        return None;
    };
    Some(node)
}

fn footer(nodes: &[Node]) -> String {
    let mut states: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes {
        *states.entry(&node.state).or_default() += 1;
    }
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    let counts: Vec<String> = states
        .iter()
        .map(|(state, count)| format!("   {count} {state}"))
        .collect();
    format!("{} {noun}{}", nodes.len(), counts.concat())
}

/// One node as a row.
pub fn row(node: &Node) -> Row {
    let total = node.total.clone().unwrap_or_default();
    let granted = node.granted.clone().unwrap_or_default();
    let pinned = display::core_count(&granted.cores);
    let state = match node.state.as_str() {
        "ready" => node.state.clone(),
        state => format!("{state} {}", display::ago(node.state_since_ms)),
    };
    Row::new(
        node.name.clone(),
        vec![
            node.name.clone(),
            state.trim_end().to_owned(),
            display::cpu_of(granted.cpu_milli, total.cpu_milli),
            if pinned == 0 {
                String::new()
            } else {
                pinned.to_string()
            },
            display::memory_of(granted.memory_bytes, total.memory_bytes),
            display::devices_of(&node.granted, &node.total),
            node.tasks.to_string(),
            display::ago(node.admitted_ms),
            display::amounts(&node.offered),
            display::labels(&node.labels),
            node.version.clone(),
            node.node_address.clone(),
        ],
        facts(node),
    )
    .problem(match node.state.as_str() {
        // A node that an operator removed passes the check.
        "ready" | "gone" => String::new(),
        state => format!("is {state} for {}", display::ago(node.state_since_ms)),
    })
}

fn facts(node: &Node) -> Value {
    let enforcement: Map<String, Value> = node
        .enforcement
        .iter()
        .map(|(kind, level)| {
            let level = types::Enforcement::try_from(*level).unwrap_or_default();
            (
                kind.clone(),
                json!(display::bare(level.as_str_name(), "ENFORCEMENT_")),
            )
        })
        .collect();
    let devices: Vec<Value> = node
        .devices
        .iter()
        .map(|device| {
            json!({
                "id": device.id,
                "class": device.class,
                "healthy": device.healthy,
                "attributes": device.attributes,
            })
        })
        .collect();
    json!({
        "name": node.name,
        "agent_id": node.agent_id,
        "state": node.state,
        "state_since": display::time(node.state_since_ms),
        "total": display::resources(&node.total),
        "granted": display::resources(&node.granted),
        "offered": display::resources(&node.offered),
        "tasks": node.tasks,
        "labels": node.labels,
        "topology_epoch": node.topology_epoch,
        "boot_id": display::known(&node.boot_id),
        "version": display::known(&node.version),
        "node_address": display::known(&node.node_address),
        "fake": node.fake,
        "admitted": display::time(node.admitted_ms),
        "enforcement": enforcement,
        "devices": devices,
        "overcommitted": display::resources(&node.overcommitted),
        "deactivation": node.deactivation.as_ref().map(|why| json!({
            "since": display::time(why.since_ms),
            "until": display::time(why.until_ms.unwrap_or(0)),
            "actor": why.actor,
            "reason": why.reason,
        })),
    })
}

async fn show(client: &Client, name: &str) -> Outcome {
    let (revision, object) = client.cluster.get(Kind::Node, name).await?;
    let missing = || CliError::new(Code::NotFound, format!("no node '{name}'"));
    let node = of(object).ok_or_else(missing)?;
    let filter = Filter {
        node: node.name.clone(),
        ..Filter::default()
    };
    let (_, tasks) = client.cluster.list(Kind::Task, filter).await?;
    let tasks = task::listing(revision, tasks);
    let mut item = facts(&node);
    item["runs"] = tasks
        .rows
        .iter()
        .map(|row| Value::Object(row.facts.clone()))
        .collect();
    let mut text = sheet(&node);
    if !tasks.rows.is_empty() {
        text = format!("{text}\n{}", tasks.text(&client.style.as_table())?);
    }
    let problem = match node.state.as_str() {
        "ready" => String::new(),
        state => format!("is {state} for {}", display::ago(node.state_since_ms)),
    };
    print_checked(&client.style, "Node", Some(revision), item, &text, &problem)
}

fn sheet(node: &Node) -> String {
    let total = node.total.clone().unwrap_or_default();
    let granted = node.granted.clone().unwrap_or_default();
    let enforcement: Vec<String> = node
        .enforcement
        .iter()
        .map(|(kind, level)| {
            let level = types::Enforcement::try_from(*level).unwrap_or_default();
            let level = display::bare(level.as_str_name(), "ENFORCEMENT_").to_lowercase();
            format!("{kind} {}", level.replace('_', " "))
        })
        .collect();
    let kind = if node.fake {
        "simulated (starts no processes)"
    } else {
        ""
    };
    display::sheet(&[
        ("node", node.name.clone()),
        (
            "state",
            format!("{} for {}", node.state, display::ago(node.state_since_ms)),
        ),
        ("no new work", no_new_work(node)),
        ("kind", kind.to_owned()),
        (
            "cpu",
            format!(
                "{} granted",
                display::cpu_of(granted.cpu_milli, total.cpu_milli)
            ),
        ),
        ("pinned", granted.cores.clone()),
        (
            "memory",
            format!(
                "{} granted",
                display::memory_of(granted.memory_bytes, total.memory_bytes)
            ),
        ),
        (
            "disk",
            format!(
                "{} granted",
                display::memory_of(granted.disk_bytes, total.disk_bytes)
            ),
        ),
        ("devices", display::devices_of(&node.granted, &node.total)),
        ("counters", display::counters(&node.granted, &node.total)),
        ("offered", display::amounts(&node.offered)),
        ("overcommitted", overcommitted(node)),
        ("enforced", enforcement.join(", ")),
        ("labels", display::labels(&node.labels)),
        (
            "agent",
            format!(
                "{} {} at {}",
                node.agent_id, node.version, node.node_address
            ),
        ),
        (
            "admitted",
            format!("{} ago", display::ago(node.admitted_ms)),
        ),
        ("epoch", node.topology_epoch.to_string()),
    ]) + &device_lines(node)
}

fn device_lines(node: &Node) -> String {
    let lines = node.devices.iter().map(|it| {
        let health = if it.healthy { "healthy" } else { "UNHEALTHY" };
        let line = format!(
            "{}  {health}  {}",
            it.class,
            display::labels(&it.attributes)
        );
        (it.id.as_str(), line.trim_end().to_owned())
    });
    let sheet = display::sheet(&lines.collect::<Vec<_>>());
    if sheet.is_empty() {
        sheet
    } else {
        format!("\n{sheet}")
    }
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

async fn deactivate(client: &Client, node: String, reason: String) -> Outcome {
    let request = DeactivateNodeRequest {
        node,
        reason,
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).deactivate_node(request).await }
        })
        .await?;
    print_activity(client, &request.node, false, answer.revision)
}

async fn reactivate(client: &Client, node: String) -> Outcome {
    let request = ReactivateNodeRequest {
        node,
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).reactivate_node(request).await }
        })
        .await?;
    print_activity(client, &request.node, true, answer.revision)
}

fn print_activity(client: &Client, node: &str, is_active: bool, revision: u64) -> Outcome {
    let dry_run = client.globals.dry_run;
    let text = match (is_active, dry_run) {
        (true, false) => format!("node {node} reactivated"),
        (true, true) => format!("node {node} would be reactivated"),
        (false, false) => {
            format!("node {node} deactivated: no new tasks start, running tasks continue")
        }
        (false, true) => format!("node {node} would be deactivated; running tasks would continue"),
    };
    let item = json!({ "name": node, "deactivated": !is_active, "dry_run": dry_run });
    let kind = if is_active {
        "NodeReactivated"
    } else {
        "NodeDeactivated"
    };
    print_one(&client.style, kind, Some(revision), item, &text)
}

async fn drain(client: &Client, flags: NodeDrain) -> Outcome {
    let request = DrainNodeRequest {
        node: flags.node,
        within_ms: flags.deadline.0,
        kill_grace_ms: flags.grace.0,
        cancel: flags.cancel,
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).drain_node(request).await }
        })
        .await?;
    let would = if request.dry_run { "would be " } else { "" };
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
    let item = json!({
        "name": request.node,
        "drains": !request.cancel,
        "tasks": answer.runs,
        "within_ms": request.within_ms,
        "dry_run": request.dry_run,
    });
    print_one(
        &client.style,
        "NodeDrained",
        Some(answer.revision),
        item,
        &text,
    )
}

async fn remove(client: &Client, name: &str) -> Outcome {
    let object = client.cluster.target(Kind::Node, name).await?;
    let missing = || CliError::new(Code::NotFound, format!("no node '{name}'"));
    let node = of(object).ok_or_else(missing)?;
    let what = format!(
        "node {} ({}) will be removed permanently: its {} tasks will be marked as lost",
        node.name, node.state, node.tasks
    );
    confirm(client, &[what])?;
    let request = RemoveNodeRequest {
        // Another node may have this name by now.
        node: node.agent_id.clone(),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).remove_node(request).await }
        })
        .await?;
    let word = if client.globals.dry_run {
        "would be"
    } else {
        "is"
    };
    let text = format!(
        "node {} {word} removed, {} runs lost",
        node.name, answer.runs_lost
    );
    let item = json!({
        "name": node.name,
        "runs_lost": answer.runs_lost,
        "dry_run": client.globals.dry_run,
    });
    print_one(
        &client.style,
        "NodeRemoved",
        Some(answer.revision),
        item,
        &text,
    )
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
        let row = row(&of(node("n07", "ready")).expect("a node"));
        assert_eq!(row.facts["total"]["memory_bytes"], 248_u64 << 30);
        assert_eq!(row.facts["admitted"], Value::Null);
        assert_eq!(row.facts["node_address"], Value::Null);
    }
}

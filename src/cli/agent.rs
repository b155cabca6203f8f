//! `mete agent show`: reads an agent's grants and runs directly from its node API.

use clap::{Args, Subcommand};
use mete_model::Code;
use mete_proto::admin::v1::Kind;
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::node::v1::{LedgerRequest, LedgerResponse, LedgerRun};
use mete_proto::types::v1::TaskPhase;
use serde_json::{Value, json};

use super::support::client::Client;
use crate::client::{completions, node};
use crate::config::agent::Agent;
use crate::config::flags::Flags;
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::output::{Listing, Row, Style, display, print_checked};
use crate::values;

/// `agent …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run an agent in the foreground; its tasks keep running when it stops
    Start(Flags<Agent>),
    /// Check that this host can run an agent
    Check(Flags<Agent>),
    /// Show an agent's own record of its grants and runs
    Show(AgentShow),
}

/// `agent show`.
#[derive(Clone, Debug, Args)]
pub struct AgentShow {
    /// Node name; by default the agent at --address is queried
    #[arg(
        value_name = "NODE",
        conflicts_with = "address",
        add = completions::nodes()
    )]
    pub node: Option<String>,
    /// Address of the agent's node API
    #[arg(
        long,
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:7444",
        value_parser = values::host_port
    )]
    pub address: String,
}

/// Runs the command.
///
/// # Errors
/// `UNREACHABLE`, or the agent's refusal.
pub async fn show(globals: &Globals, flags: AgentShow) -> Outcome {
    let address = match &flags.node {
        Some(name) => address_of(&Client::new(globals)?, name).await?,
        None => flags.address,
    };
    let style = globals.style();
    let ledger = node(&address)
        .await?
        .ledger(LedgerRequest {})
        .await?
        .into_inner();
    let text = text(&ledger, &style)?;
    let odd = ledger.runs.iter().find(|run| !run.quarantined.is_empty());
    let problem = odd.map_or_else(String::new, |run| {
        format!("has a run in quarantine: {}", run.quarantined)
    });
    print_checked(&style, "Ledger", None, facts(&ledger), &text, &problem)
}

async fn address_of(client: &Client, name: &str) -> Outcome<String> {
    let (_, object) = client.cluster.get(Kind::Node, name).await?;
    match object.object {
        Some(Content::Node(node)) => Ok(node.node_address),
        _ => Err(CliError::new(Code::NotFound, format!("no node '{name}'"))),
    }
}

fn text(ledger: &LedgerResponse, style: &Style) -> Outcome<String> {
    let inventory = ledger.inventory.clone().unwrap_or_default();
    let total = inventory.total.clone().unwrap_or_default();
    let free = ledger.free.clone().unwrap_or_default();
    let used = total.cpu_milli.saturating_sub(free.cpu_milli);
    let memory = total.memory_bytes.saturating_sub(free.memory_bytes);
    let sheet = display::sheet(&[
        ("node", ledger.node.clone()),
        (
            "agent",
            format!("{} {}", ledger.agent_id, inventory.version),
        ),
        (
            "cpu",
            format!("{} held", display::cpu_of(used, total.cpu_milli)),
        ),
        (
            "memory",
            format!("{} held", display::memory_of(memory, total.memory_bytes)),
        ),
        ("free", display::amounts(&ledger.free)),
        ("labels", display::labels(&inventory.labels)),
        ("epoch", inventory.topology_epoch.to_string()),
    ]);
    let runs = Listing {
        kind: "LedgerRunList",
        revision: None,
        columns: vec![
            "RUN",
            "PHASE",
            "PID",
            "HOLDS",
            "UNCONFIRMED",
            "QUARANTINED",
            "FRAMEWORK",
        ],
        narrow: 6,
        rows: ledger.runs.iter().map(row).collect(),
        footer: String::new(),
        warnings: Vec::new(),
        fields: None,
    };
    Ok(format!("{sheet}\n{}", runs.text(&style.as_table())?))
}

fn row(run: &LedgerRun) -> Row {
    let reference = run.run.clone().unwrap_or_default();
    let named = reference.run.unwrap_or_default();
    let name = format!("{}#{}", named.task, named.attempt);
    let phase = TaskPhase::try_from(run.phase).unwrap_or_default();
    Row::new(
        name.clone(),
        vec![
            name,
            display::phase(phase),
            if run.pid == 0 {
                String::new()
            } else {
                run.pid.to_string()
            },
            display::amounts(&run.resources),
            run.unconfirmed_statuses.to_string(),
            run.quarantined.clone(),
            reference.framework_id.clone(),
        ],
        json!({
            "task": named.task,
            "attempt": named.attempt,
            "framework_id": reference.framework_id,
            "phase": display::bare(phase.as_str_name(), "TASK_PHASE_"),
            "pid": display::known_number(u64::from(run.pid)),
            "resources": display::resources(&run.resources),
            "unconfirmed_statuses": run.unconfirmed_statuses,
            "quarantined": display::known(&run.quarantined),
        }),
    )
}

fn facts(ledger: &LedgerResponse) -> Value {
    let inventory = ledger.inventory.clone().unwrap_or_default();
    let runs: Vec<Value> = ledger
        .runs
        .iter()
        .map(|run| Value::Object(row(run).facts))
        .collect();
    json!({
        "name": ledger.node,
        "agent_id": ledger.agent_id,
        "total": display::resources(&inventory.total),
        "free": display::resources(&ledger.free),
        "labels": inventory.labels,
        "topology_epoch": inventory.topology_epoch,
        "boot_id": display::known(&inventory.boot_id),
        "version": display::known(&inventory.version),
        "runs": runs,
    })
}

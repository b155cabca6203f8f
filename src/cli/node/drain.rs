//! `mete node drain`: starts a drain, and can wait until the node is empty.

use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::client::{admin, completions};
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::progress::Progress;
use mete_cli::output::{View, display, note};
use mete_common::shell::quote;
use mete_model::quota::{NO_DEADLINE, is_deadline};
use mete_model::{Code, Span, Timestamp};
use mete_proto::admin::v1::{DrainNodeRequest, DrainNodeResponse, Kind, Node};

use super::NodeDrainedView;

const DEFAULT_GRACE: Span = Span::seconds(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a wait continues while no master answers, as during a restart.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// `node drain`.
#[derive(Clone, Debug, Args)]
pub struct NodeDrain {
    /// Node name or unique prefix
    #[arg(value_name = "NODE", add = completions::nodes())]
    pub node: String,
    /// Evict tasks that are still running this long after the drain's start [default: none, so jobs
    /// finish; with --wait, a drain in progress keeps its deadline]
    #[arg(long, value_name = "TIME")]
    pub deadline: Option<Span>,
    /// Maximum time from SIGTERM to SIGKILL for evicted tasks [default: 10s]
    #[arg(long, value_name = "TIME")]
    pub grace: Option<Span>,
    /// Cancel the drain: remaining tasks continue and new tasks may start
    #[arg(long, conflicts_with_all = ["deadline", "grace"])]
    pub cancel: bool,
    /// Wait until the node has no tasks; exit with code 6 if the drain is cancelled, 7 after
    /// --timeout, and 1 if the node is unreachable or removed
    #[arg(long, conflicts_with = "cancel")]
    pub wait: bool,
}

pub(super) async fn drain(client: Client, flags: NodeDrain) -> Outcome {
    if flags.cancel {
        return super::resume::cancel_drain(&client, flags.node).await;
    }
    let start = Instant::now();
    let joined = drain_to_join(&client, &flags).await?;
    let mut request = DrainNodeRequest {
        node: flags.node,
        // For 0, a master sets no deadline, and one of an earlier release evicts at once.
        within_ms: flags.deadline.unwrap_or(NO_DEADLINE).0.max(1),
        kill_grace_ms: flags.grace.unwrap_or(DEFAULT_GRACE).0,
        cancel: false,
        dry_run: client.globals.dry_run,
    };
    let answer = if let Some((revision, node)) = joined {
        request.within_ms = node
            .drain_deadline_ms
            .unwrap_or(0)
            .saturating_sub(display::now().0);
        DrainNodeResponse {
            revision,
            runs: tasks_left(&node),
            ..DrainNodeResponse::default()
        }
    } else {
        let call = |channel| async { admin(channel).drain_node(request.clone()).await };
        client.cluster.call(call).await?
    };
    if answer.evicts_at_once && answer.runs > 0 {
        let are = client.word("are", "would be");
        note(&format!(
            "warning: the deadline has passed, so the tasks {are} evicted at once"
        ));
    }
    if flags.wait && !request.dry_run {
        let client = client.with_default_timeout();
        let limit = client.globals.timeout.map_or(Duration::MAX, Duration::from);
        let waiting = wait(&client, &request.node, &answer);
        let ended = tokio::time::timeout(limit.saturating_sub(start.elapsed()), waiting).await;
        let (revision, node) = ended.unwrap_or_else(|_| Err(timed_out(&request.node)))?;
        let text = match node.state.as_str() {
            "drained" => format!("node {} is drained", node.name),
            state => format!("node {} has no tasks, and is {state}", node.name),
        };
        return NodeDrainedView::new(&request, 0).print(&client.style, revision, &text);
    }
    let would = client.word("", "would be ");
    let (node, tasks) = (&request.node, display::count(answer.runs, "task"));
    let text = if is_deadline(Span(request.within_ms)) {
        let within = display::span(request.within_ms);
        format!("node {node} {would}draining: {tasks} must stop within {within}   mete ticket list")
    } else {
        format!(
            "node {node} {would}draining: {tasks} left; jobs finish, and replicas and pods move"
        )
    };
    NodeDrainedView::new(&request, answer.runs).print(&client.style, answer.revision, &text)
}

/// The node and its revision, if the command only waits for a drain that is in progress.
async fn drain_to_join(client: &Client, flags: &NodeDrain) -> Outcome<Option<(u64, Node)>> {
    if !flags.wait || flags.deadline.is_some() {
        return Ok(None);
    }
    // Refuse the same prefixes as a new drain does.
    client.cluster.target(Kind::Node, &flags.node).await?;
    let found = Some(mete_cli::nodes::get(client, &flags.node).await?);
    // A cordon's drain would leave the pods.
    let found = found.filter(|(_, it)| it.drain_deadline_ms.is_some() && !it.drained_by_cordon);
    if found.is_some() && flags.grace.is_some() {
        return Err(CliError::flag(
            "--grace",
            "changing a drain in progress also needs --deadline",
        ));
    }
    Ok(found)
}

/// Polls the node until it is empty, and returns it with its revision.
async fn wait(client: &Client, name: &str, drain: &DrainNodeResponse) -> Outcome<(u64, Node)> {
    let hint = "Ctrl-C leaves it draining";
    let mut progress = Progress::new(client.globals.progress, format!("node {name}"), hint);
    let mut key = name.to_owned();
    let mut answered = Instant::now();
    loop {
        let (revision, node) = match mete_cli::nodes::get(client, &key).await {
            Err(error) if error.is(Code::Unreachable) && answered.elapsed() < OUTAGE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            found => found?,
        };
        answered = Instant::now();
        // Another node may take the name.
        key.clone_from(&node.agent_id);
        if revision >= drain.revision && is_drained(&node)? {
            return Ok((revision, node));
        }
        progress.set_fraction(
            drain.runs.saturating_sub(tasks_left(&node)).into(),
            drain.runs.into(),
        );
        let deadline = node.drain_deadline_ms.unwrap_or(0);
        let deadline = match jiff::Timestamp::from_millisecond(deadline.cast_signed()) {
            Ok(at) if is_deadline(Timestamp(deadline).since(display::now())) => {
                format!("deadline {at:.0}")
            }
            Ok(_) | Err(_) => "no deadline".to_owned(),
        };
        progress.report(&format!(
            "is draining: {} of {} tasks left, {deadline}",
            tasks_left(&node),
            drain.runs
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn tasks_left(node: &Node) -> u32 {
    node.tasks.saturating_sub(node.tasks_staying)
}

/// Fails if the drain cannot finish.
fn is_drained(node: &Node) -> Outcome<bool> {
    let (name, tasks) = (&node.name, tasks_left(node));
    if node.state == "gone" {
        let text = format!("node {name} was removed; its tasks may still be running");
        Err(CliError::new(Code::AgentGone, text))
    } else if node.drain_deadline_ms.is_none() || node.drained_by_cordon {
        Err(CliError::new(
            Code::Conflict,
            format!("the drain of node {name} was cancelled"),
        ))
    } else if node.state == "unreachable" && tasks > 0 {
        let text =
            format!("node {name} is unreachable, and {tasks} of its tasks may still be running");
        Err(CliError::new(Code::NodeUnreachable, text)
            .detail("the drain continues when its agent returns")
            .next(
                format!("mete node rm {}", quote(&name)),
                "remove it if the machine is down for good",
            ))
    } else {
        Ok(tasks == 0)
    }
}

fn timed_out(name: &str) -> CliError {
    CliError::new(
        Code::TimedOut,
        format!("node {name} is not drained yet; the drain continues"),
    )
    .next(
        format!("mete node show {}", quote(&name)),
        "list its remaining tasks",
    )
    .next(
        format!("mete node drain {} --cancel", quote(&name)),
        "cancel the drain",
    )
}

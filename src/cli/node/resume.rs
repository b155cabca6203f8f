//! `mete node reactivate` and `node drain --cancel`. Each undoes only its own command, so both say what
//! still keeps tasks off the node.

use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::nodes::{not_found, of};
use mete_cli::output::View as _;
use mete_common::shell::quote;
use mete_model::Code;
use mete_proto::admin::v1::{DrainNodeRequest, Kind, Node, ReactivateNodeRequest};

use super::{NodeActivityView, NodeDrainedView};

/// What keeps tasks off a node, and the command that ends it.
struct Obstacle {
    state: &'static str,
    command: String,
}

fn drain(node: &Node) -> Option<Obstacle> {
    let name = quote(&node.name);
    matches!(node.state.as_str(), "draining" | "drained").then(|| Obstacle {
        state: "drained",
        command: match node.drained_by_cordon {
            true => format!("kubectl uncordon {name}"),
            false => format!("mete node drain {name} --cancel"),
        },
    })
}

fn deactivation(node: &Node) -> Option<Obstacle> {
    let name = quote(&node.name);
    node.deactivation.as_ref().map(|it| Obstacle {
        state: "deactivated",
        command: match it.by_cordon {
            true => format!("kubectl uncordon {name}"),
            false => format!("mete node reactivate {name}"),
        },
    })
}

/// The answer of a command that has left the `other` obstacle, and has `done` something unless that is `None`.
fn report(node: &Node, done: Option<String>, other: Option<Obstacle>) -> Outcome<String> {
    let name = &node.name;
    let text = match (done, other) {
        (None, Some(Obstacle { state, command })) => {
            let text =
                format!("nothing has changed: node {name} takes no tasks because it is {state}");
            return Err(CliError::new(Code::Conflict, text).next(command, "return it to service"));
        }
        (Some(done), Some(Obstacle { state, command })) => {
            format!("{done}, but it is {state}, and gets no tasks until: {command}")
        }
        (Some(done), None) => done,
        (None, None) => format!("node {name} is neither drained nor deactivated"),
    };
    let problems = node.problems.join("; ");
    Ok(match node.state.as_str() {
        "unhealthy" => format!("{text}, but it gets no tasks while it is unhealthy: {problems}"),
        _ => text,
    })
}

async fn find(client: &Client, name: &str) -> Outcome<Node> {
    of(client.cluster.target(Kind::Node, name).await?).ok_or_else(|| not_found(name))
}

pub(super) async fn reactivate(client: &Client, name: String) -> Outcome {
    let (node, dry_run) = (find(client, &name).await?, client.globals.dry_run);
    let done = format!("node {name} {}reactivated", client.word("", "would be "));
    let request = ReactivateNodeRequest {
        node: name,
        dry_run,
    };
    let call = |channel| async { admin(channel).reactivate_node(request.clone()).await };
    let revision = client.cluster.call(call).await?.revision;
    let (done, node) = (
        node.deactivation.map(|_| done),
        find(client, &node.agent_id).await?,
    );
    let text = report(&node, done, drain(&node))?;
    let view = NodeActivityView::new(&request.node, false, dry_run);
    view.print_as("NodeReactivated", &client.style, revision, &text)
}

pub(super) async fn cancel_drain(client: &Client, name: String) -> Outcome {
    let node = find(client, &name).await?;
    let done = format!(
        "drain of node {name} {}cancelled",
        client.word("", "would be ")
    );
    let request = DrainNodeRequest {
        node: name,
        cancel: true,
        dry_run: client.globals.dry_run,
        ..DrainNodeRequest::default()
    };
    let call = |channel| async { admin(channel).drain_node(request.clone()).await };
    let answer = client.cluster.call(call).await?;
    let (done, node) = (
        node.drain_deadline_ms.map(|_| done),
        find(client, &node.agent_id).await?,
    );
    let text = report(&node, done, deactivation(&node))?;
    NodeDrainedView::new(&request, answer.runs).print(&client.style, answer.revision, &text)
}

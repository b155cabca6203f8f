//! `mete top`: a live view of roles, nodes and waiting claims. It polls the leader's aggregates, so
//! its cost is bounded in a large cluster.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use mete_cli::claims::{Waiting, waiting};
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::{Format, View, out, view};
use mete_cli::{nodes, objects};
use mete_proto::admin::v1::{Filter, GetStatusRequest, GetStatusResponse, Kind, Node, Role};

use super::quota::views::RoleView;
use super::status::StatusView;

mod draw;
mod screen;

/// Above this many nodes, only totals are fetched.
const MAX_NODES: u32 = 1_000;

/// The default refresh interval.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);

/// `top`.
#[derive(Clone, Debug, Default, Args)]
#[command(
    after_help = "Keys: n nodes, q roles, j waiting claims, up/down select, w why, / filter, ? \
                  help, x exit."
)]
pub struct Top {
    /// Print one plain-text frame and exit
    #[arg(long)]
    pub once: bool,
}

/// The data of one refresh.
#[derive(Clone, Debug, Default)]
pub(crate) struct Frame {
    status: GetStatusResponse,
    roles: Vec<Role>,
    nodes: Vec<Node>,
    /// Nodes that appear only in the totals.
    nodes_not_listed: u32,
    waiting: Vec<Waiting>,
    /// There were more claims than are read at a time.
    claims_not_read: bool,
}

/// Runs the interactive view on a terminal, and otherwise prints a plain frame.
///
/// # Errors
/// A call fails. The interactive view shows transient errors and retries.
pub async fn run(client: &Client, flags: &Top) -> Outcome {
    let pause = client.globals.watch.filter(|pause| pause.0 > 0);
    let pause = pause.map_or(DEFAULT_INTERVAL, Duration::from);
    let machine = client.style.format.is_machine();
    if has_screen() && !machine && !flags.once {
        return screen::run(client, pause).await;
    }
    loop {
        let frame = fetch(client).await?;
        print(client, &frame)?;
        if client.globals.watch.is_none() || mete_cli::output::reader_is_gone() {
            return Ok(());
        }
        tokio::time::sleep(pause).await;
    }
}

/// Whether there is a terminal that has a size and can position its cursor.
fn has_screen() -> bool {
    let size = rustix::termios::tcgetwinsize(std::io::stdout());
    size.is_ok_and(|size| size.ws_col > 0 && size.ws_row > 0)
        && std::io::stdin().is_terminal()
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Fetches a frame from the leader in at most four single-page calls.
async fn fetch(client: &Client) -> Outcome<Frame> {
    let call =
        |channel| async move { admin(channel).get_status(GetStatusRequest::default()).await };
    let status = client.cluster.read(call).await?;
    let (_, roles) = client.cluster.list(Kind::Role, Filter::default()).await?;
    let mut frame = Frame {
        roles: roles.into_iter().filter_map(objects::role_of).collect(),
        ..Frame::default()
    };
    let nodes: u32 = status.nodes.values().sum();
    if nodes <= MAX_NODES {
        let (_, nodes) = client.cluster.list(Kind::Node, Filter::default()).await?;
        frame.nodes.extend(nodes.into_iter().filter_map(nodes::of));
        frame.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    } else {
        frame.nodes_not_listed = nodes;
    }
    if status.claims_waiting > 0 {
        (frame.waiting, frame.claims_not_read) = waiting(client).await?;
    }
    frame.status = status;
    Ok(frame)
}

fn print(client: &Client, frame: &Frame) -> Outcome {
    if client.style.format.is_machine() || !client.style.fields.is_empty() {
        return TopView::new(frame).print(&client.style, frame.status.revision, "");
    }
    let text = draw::plain(frame, client.style.format == Format::Wide);
    out(&text)
}

view! {
    struct TopView(frame: &Frame) as "Top" {
        #[serde(flatten)]
        status: StatusView = StatusView::new(&frame.status),
        roles: Vec<RoleView> = frame.roles.iter().map(RoleView::new).collect(),
        node_list: Vec<TopNodeView> = frame.nodes.iter().map(TopNodeView::new).collect(),
        nodes_not_listed: u32,
        waiting: Vec<WaitingView> = frame.waiting.iter().map(WaitingView::new).collect(),
        claims_not_read: bool,
    }
    struct TopNodeView(node: &Node) {
        name: String,
        state: String,
        granted_percent: u64 = draw::granted_percent(node),
    }
    struct WaitingView(waiting: &Waiting) {
        reason: String,
        claims: u32,
        tasks: u64,
        example: String,
        detail: Option<String>,
    }
}

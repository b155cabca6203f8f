//! `mete top`: a live view of roles, nodes and waiting claims. It polls the leader's aggregates, so
//! its cost is bounded in a large cluster.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{
    ClaimRow, Filter, GetStatusRequest, GetStatusResponse, Kind, ListRequest, Node, Role,
};

use super::quota::views::RoleView;
use super::status::StatusView;
use super::support::client::Client;
use super::{node, quota};
use crate::client::admin;
use crate::error::Outcome;
use crate::output::{Format, View, out, view};

mod draw;
mod screen;

/// Above this many nodes, only totals are fetched.
const MAX_NODES: u32 = 1_000;

/// Maximum number of claims fetched and grouped by reason.
const MAX_CLAIMS: u32 = 1_000;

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

/// Claims that wait for the same reason.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiting {
    pub(crate) reason: String,
    claims: u32,
    pub(crate) tasks: u64,
    /// One of the claims, named as for `mete why claim`.
    pub(crate) example: String,
    pub(crate) detail: String,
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
        if client.globals.watch.is_none() || crate::output::reader_is_gone() {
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
        roles: roles.into_iter().filter_map(quota::role_of).collect(),
        ..Frame::default()
    };
    let nodes: u32 = status.nodes.values().sum();
    if nodes <= MAX_NODES {
        let (_, nodes) = client.cluster.list(Kind::Node, Filter::default()).await?;
        frame.nodes.extend(nodes.into_iter().filter_map(node::of));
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

/// The waiting claims by reason, and whether there are more than were read.
pub(crate) async fn waiting(client: &Client) -> Outcome<(Vec<Waiting>, bool)> {
    let request = ListRequest {
        kind: Kind::Claim.into(),
        filter: Some(Filter {
            states: vec!["waiting".to_owned()],
            ..Filter::default()
        }),
        page_size: MAX_CLAIMS,
        ..ListRequest::default()
    };
    let call = |channel| async { admin(channel).list(request.clone()).await };
    let page = client.cluster.read(call).await?;
    let claims = page.objects.into_iter().filter_map(|object| {
        let Content::Claim(claim) = object.object? else {
            return None;
        };
        Some(claim)
    });
    Ok((by_reason(claims), !page.next_page_token.is_empty()))
}

/// Groups claims by their dominant reason, the one with most tasks first.
fn by_reason(claims: impl Iterator<Item = ClaimRow>) -> Vec<Waiting> {
    let mut groups: BTreeMap<String, Waiting> = BTreeMap::new();
    for row in claims.filter(|row| !row.reason.is_empty()) {
        let Some(status) = row.status else { continue };
        let Some(claim) = status.claim else { continue };
        let left = u64::from(claim.count.saturating_sub(status.launched));
        let group = groups.entry(row.reason.clone()).or_insert_with(|| Waiting {
            reason: row.reason,
            example: format!("{}/{}", row.framework, claim.id),
            detail: row.reason_detail,
            ..Waiting::default()
        });
        group.claims = group.claims.saturating_add(1);
        group.tasks = group.tasks.saturating_add(left);
    }
    let mut groups: Vec<Waiting> = groups.into_values().collect();
    groups.sort_by_key(|group| (std::cmp::Reverse(group.tasks), group.reason.clone()));
    groups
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

#[cfg(test)]
mod tests {
    use mete_proto::types::v1 as types;

    use super::*;

    fn claim(id: &str, count: u32, reason: &str) -> ClaimRow {
        ClaimRow {
            framework: "batch".to_owned(),
            reason: reason.to_owned(),
            status: Some(types::ClaimStatus {
                claim: Some(types::Claim {
                    id: id.to_owned(),
                    count,
                    ..types::Claim::default()
                }),
                launched: 1,
                submitted_ms: 0,
            }),
            ..ClaimRow::default()
        }
    }

    #[test]
    fn claims_are_grouped_by_reason_and_what_waits_for_nothing_is_left_out() {
        let claims = vec![
            claim("a", 3, "NO_CAPACITY"),
            claim("b", 11, "ORDER"),
            claim("c", 2, "NO_CAPACITY"),
            claim("d", 2, ""),
        ];
        let groups = by_reason(claims.into_iter());
        let read: Vec<(&str, u32, u64, &str)> = groups
            .iter()
            .map(|group| {
                let (reason, example) = (group.reason.as_str(), group.example.as_str());
                (reason, group.claims, group.tasks, example)
            })
            .collect();
        assert_eq!(
            read,
            [
                ("ORDER", 1, 10, "batch/b"),
                ("NO_CAPACITY", 2, 3, "batch/a")
            ]
        );
    }
}

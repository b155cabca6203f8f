//! The masters, the frameworks, the agents' versions and the latest events.

use std::collections::{BTreeMap, VecDeque};

use maud::{Markup, html};
use mete_cli::output::display;
use mete_cli::{masters, objects};
use mete_proto::admin::v1::Filter;
use mete_proto::events::v1::WatchRequest;

use crate::reader::{Loaded, Reader};
use crate::widgets::{badge, facts, link_to, or_missing, section, table, text};

const MAX_EVENTS: u32 = 30;
const MAX_FRAMEWORKS: usize = 200;
const DAY_MS: u64 = 86_400_000;

pub(super) async fn render(reader: &Reader<'_>) -> Loaded<Markup> {
    let (masters, frameworks, versions, events) = tokio::join!(
        masters(reader),
        frameworks(reader),
        versions(reader),
        events(reader)
    );
    Ok(html! {
        (section("masters", "Masters", masters?))
        (section("frameworks", "Frameworks", or_missing(frameworks)))
        (section("versions", "Versions", or_missing(versions)))
        (section("events", "Latest events", or_missing(events)))
    })
}

async fn masters(reader: &Reader<'_>) -> Loaded<Markup> {
    let raft = reader.raft().await?;
    let rows = raft.masters.iter().map(|it| {
        // Only the leader knows the other masters' progress.
        let is_known = raft.leader == raft.answered_by && it.id != raft.leader;
        let is_silent = is_known
            && it
                .last_contact_ms
                .is_none_or(|ago| ago >= masters::CONTACT_TIMEOUT_MS);
        let contact = it.last_contact_ms.map_or("never".to_owned(), |it| {
            format!("{} ago", display::span(it))
        });
        let cells = [
            text(masters::name(it.id)),
            badge(if is_silent { "not answering" } else { &it.role }),
            html! { @if is_known { (it.lag) } },
            html! { @if is_known { (contact) } },
            text(&it.version),
            text(&it.address),
        ];
        (masters::name(it.id), cells)
    });
    Ok(html! {
        @if raft.leader == 0 {
            p.banner.bad { "The cluster has no leader and accepts no changes." }
        }
        @for warning in masters::warnings(&raft) { p.banner.warn { b { "Warning: " } (warning) } }
        @let headings = ["Master", "Role", "Entries behind", "Last contact", "Version", "Address"];
        (table(headings, rows, ""))
        p.muted {
            "Term " (raft.term) ": " (masters::footer(&raft).lines().next().unwrap_or_default()) "."
        }
    })
}

async fn frameworks(reader: &Reader<'_>) -> Loaded<Markup> {
    let frameworks = reader.frameworks().await?;
    let mut rows = frameworks
        .iter()
        .filter(|it| it.state != "torn_down")
        .map(|it| {
            let cells = [
                link_to("framework", &it.name),
                badge(&it.state),
                text(it.roles.join(", ")),
                text(it.tasks),
                text(it.waiting),
                text(display::amounts(&it.granted)),
            ];
            (format!("framework-{}", it.id), cells)
        });
    let headings = ["Framework", "State", "Roles", "Tasks", "Waiting", "Granted"];
    let if_empty = "No framework has registered. Start one with: mete batch start";
    Ok(html! {
        (table(headings, rows.by_ref().take(MAX_FRAMEWORKS), if_empty))
        @if rows.next().is_some() {
            p.muted { "See the others with " code { "mete framework list" } }
        }
    })
}

async fn versions(reader: &Reader<'_>) -> Loaded<Markup> {
    let (raft, nodes) = (reader.raft().await?, reader.nodes(Filter::default()).await?);
    let mut agents: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes.iter().filter(|it| it.state != "gone") {
        *agents.entry(&node.version).or_default() += 1;
    }
    let agents = agents
        .iter()
        .map(|(version, nodes)| format!("{version} on {}", display::count(nodes, "node")));
    Ok(facts([
        ("Agents", agents.collect::<Vec<_>>().join(", ")),
        ("This page", env!("CARGO_PKG_VERSION").to_owned()),
        ("Feature level", raft.level.to_string()),
        ("Cluster", raft.cluster_id.clone()),
    ]))
}

async fn events(reader: &Reader<'_>) -> Loaded<Markup> {
    let fetch = |client| async move {
        let request = WatchRequest {
            since_ms_ago: Some(DAY_MS),
            newest: MAX_EVENTS,
            without_tasks: true,
            ..WatchRequest::default()
        };
        let (mut stream, mut newest, mut rows) = (
            objects::watch_events(&client, request).await?,
            VecDeque::new(),
            0,
        );
        while let Some(event) = stream.message().await? {
            newest.push_front(event);
            newest.truncate(MAX_EVENTS as usize);
            rows += 1;
        }
        Ok((newest, rows))
    };
    let events = reader.read("", fetch).await?;
    let rows = events.iter().map(|it| {
        let cells = [
            text(it.kind.replace('_', " ")),
            html! { (display::ago(it.at_ms)) " ago" },
            text(&it.object),
            html! {
                (it.message) @if !it.message.contains(&it.actor) { small { "by " (it.actor) } }
            },
        ];
        (format!("event-{}-{}", it.revision, it.number), cells)
    });
    Ok(html! {
        (table(["Event", "Time", "Object", "Message"], rows, "There are no recent events."))
        p.muted { "For the events of tasks, run " code { "mete events" } }
    })
}

//! Whether the cluster is healthy, how full it is, and what waits.

use std::collections::BTreeMap;

use maud::{Markup, html};
use mete_cli::health::queues;
use mete_cli::jobs::list::{self, ACTIVE_STATES, Selection};
use mete_cli::jobs::reasons;
use mete_cli::output::display;
use mete_cli::{claims, masters};
use mete_model::Code;
use mete_proto::admin::v1::{GetRaftResponse, GetStatusResponse};

use super::utilization;
use crate::query::link;
use crate::reader::{Loaded, Reader};
use crate::widgets::{link_to, link_why, or_missing, section, table, text};

/// The waiting reasons are counted among this many of the newest jobs.
const MAX_JOBS: usize = 5_000;

/// For each reason code, the number of tasks and an example.
type Reasons = BTreeMap<String, (u64, Markup)>;

pub(super) async fn render(reader: &Reader<'_>) -> Loaded<Markup> {
    let (status, raft, history, waiting, queues) = tokio::join!(
        reader.status(),
        reader.raft(),
        utilization::history(reader),
        waiting(reader),
        reader.queues()
    );
    let (status, raft) = (status?, raft?);
    let history = history.unwrap_or_default();
    let count = waiting.as_ref().map(|it| it.0.clone()).unwrap_or_default();
    let problems = queues.iter().flat_map(|it| it.problems(display::now().0));
    let warnings = status.warnings.iter().cloned().chain(problems);
    Ok(html! {
        div #warnings {
            @for warning in warnings { p.banner.warn { b { "Warning: " } (warning) } }
        }
        (tiles(&status, &raft, count))
        (section("utilization", "Granted in the last hour", utilization::charts(&status, &history)))
        (section("waiting", "Waiting work", or_missing(waiting.map(|it| it.1))))
    })
}

fn tiles(status: &GetStatusResponse, raft: &GetRaftResponse, waiting: String) -> Markup {
    let tile = |href: &str, name: &str, value: String, detail: String| {
        html! {
            a.card.tile href=(href) { span { (name) } b { (value) } small { (detail) } }
        }
    };
    let (masters, quorum) = if raft.leader == raft.answered_by {
        let (leader, spare) = (masters::name(raft.leader), masters::can_lose(raft));
        (
            format!("{} of {} up", raft.answering, raft.voters),
            format!("{leader} leads; can\u{a0}lose\u{a0}{spare}"),
        )
    } else {
        (
            "No leader".to_owned(),
            format!("{} of {} are needed", raft.needed, raft.voters),
        )
    };
    let ready = status.nodes.get("ready").copied().unwrap_or(0);
    let others = status
        .nodes
        .iter()
        .filter(|it| *it.1 > 0 && !["ready", "gone"].contains(&&**it.0));
    let others: Vec<_> = others
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    let running = status.tasks.get("running").copied().unwrap_or(0);
    let waiting = match status.tasks.get("suspended") {
        Some(count) => format!("{count} suspended, {waiting}"),
        None => waiting,
    };
    let connected = format!(
        "{} of {} up",
        status.frameworks_connected, status.frameworks
    );
    html! {
        @if !others.is_empty() {
            p #unready.banner.warn {
                b { "Warning: " } "some nodes take no new tasks, even if they have free resources: "
                (others.join(", "))
            }
        }
        div.tiles {
            (tile("system", "Masters", masters, quorum))
            (tile("nodes", "Nodes", format!("{ready} ready"), others.join(", ")))
            (tile("jobs", "Tasks", format!("{running} running"), waiting))
            (tile("system", "Frameworks", connected, String::new()))
        }
    }
}

/// The number of waiting tasks in words, and a table of them by reason.
async fn waiting(reader: &Reader<'_>) -> Loaded<(String, Markup)> {
    let suspended = reader.status().await?.tasks.get("suspended").copied();
    let claims = reader.read("", |client| async move {
        Ok((claims::waiting(&client).await?, 0))
    });
    let (claims, held) = tokio::join!(claims, held_back(reader));
    let (groups, has_more_claims) = &*claims?;
    // Without a batch framework, there are only claims.
    let (mut reasons, has_more_jobs) = held.unwrap_or_default();
    for group in groups {
        let example = html! { (link_why("claim", &group.example)) ": " (group.detail) };
        let held = reasons.get(&group.reason).map_or(0, |it| it.0);
        reasons.insert(group.reason.clone(), (held + group.tasks, example));
    }
    let is_partial = *has_more_claims || has_more_jobs;
    let total: u64 = reasons.values().map(|it| it.0).sum();
    if let Some(count) = suspended {
        let example = text("suspended for other work, until their CPUs and GPUs are free");
        reasons.insert(Code::Suspended.to_string(), (count, example));
    }
    let bound = if is_partial { "over " } else { "" };
    let rows = reasons.into_iter().map(|(code, (tasks, example))| {
        let reason = html! { a href=(link("jobs", [("search", &*code)])) { code { (code) } } };
        (format!("reason-{code}"), [reason, text(tasks), example])
    });
    let table = html! {
        (table(["Reason", "Tasks", "Example"], rows, "Nothing waits."))
        @if is_partial { p.muted { "More work may wait than is counted here." } }
    };
    Ok((format!("{bound}{total} waiting"), table))
}

/// The tasks that the batch framework holds back, and whether some jobs were not read. The masters
/// do not know about them.
async fn held_back(reader: &Reader<'_>) -> Loaded<(Reasons, bool)> {
    let mut reasons = Reasons::new();
    if !reader.has_batch().await? {
        return Ok((reasons, false));
    }
    let fetch = |client| async move {
        let selection = Selection {
            states: ACTIVE_STATES.into(),
            limit: Some(MAX_JOBS),
            ..Selection::default()
        };
        let listed = list::list(&client, &selection).await?;
        let rows = listed.jobs.len();
        Ok((listed, rows))
    };
    let listed = reader.read("active", fetch).await?;
    for job in listed.jobs.iter().rev() {
        if let Some(reason) = reasons::held_back(job) {
            let first = || (0, html! { (link_to("job", &job.job)) ": " (reason.detail) });
            reasons.entry(reason.code.clone()).or_insert_with(first).0 += u64::from(job.pending);
        }
    }
    let is_partial = listed.older.is_some();
    if is_partial && let backlog @ 1.. = queues::backlog(&reader.queues().await) {
        let entry = reasons.entry(Code::Order.to_string());
        let (tasks, _) = entry.or_insert_with(|| (0, text("jobs beyond queue.depth")));
        *tasks = backlog.max(*tasks);
    }
    Ok((reasons, is_partial))
}

//! Whether the cluster is healthy, how full it is, and what waits.

use std::collections::BTreeMap;

use maud::{Markup, html};
use mete_cli::jobs::{self, reasons};
use mete_cli::{claims, masters};
use mete_proto::admin::v1::{GetRaftResponse, GetStatusResponse};
use mete_proto::batch::v1::{JobRow, JobState};

use super::utilization;
use crate::query::link;
use crate::reader::{Loaded, Reader};
use crate::widgets::{link_to, link_why, or_missing, section, table, text};

pub(super) async fn render(reader: &Reader<'_>) -> Loaded<Markup> {
    let (status, raft, history, waiting) = tokio::join!(
        reader.status(),
        reader.raft(),
        utilization::history(reader),
        waiting(reader)
    );
    let (status, raft) = (status?, raft?);
    let history = history.unwrap_or_default();
    let count = waiting.as_ref().map(|it| it.0.clone()).unwrap_or_default();
    Ok(html! {
        div #warnings {
            @for warning in &status.warnings { p.banner.warn { b { "Warning: " } (warning) } }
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
    let claims = reader.read("", |client| async move {
        Ok((claims::waiting(&client).await?, 0))
    });
    let (claims, held) = tokio::join!(claims, held_back(reader));
    let (groups, is_partial) = &*claims?;
    let claims = groups.iter().map(|it| {
        let example = html! { (link_why("claim", &it.example)) ": " (it.detail) };
        (it.reason.clone(), (it.tasks, example))
    });
    // Without a batch framework, there are only claims.
    let reasons: BTreeMap<_, _> = held.unwrap_or_default().into_iter().chain(claims).collect();
    let total: u64 = reasons.values().map(|it| it.0).sum();
    let bound = if *is_partial { "over " } else { "" };
    let rows = reasons.into_iter().map(|(code, (tasks, example))| {
        let reason = html! { a href=(link("jobs", [("search", &*code)])) { code { (code) } } };
        (format!("reason-{code}"), [reason, text(tasks), example])
    });
    let table = html! {
        (table(["Reason", "Tasks", "Example"], rows, "Nothing waits."))
        @if *is_partial { p.muted { "More claims wait than are counted here." } }
    };
    Ok((format!("{bound}{total} waiting"), table))
}

/// The tasks that the batch framework holds back, by reason. The masters do not know about them.
async fn held_back(reader: &Reader<'_>) -> Loaded<BTreeMap<String, (u64, Markup)>> {
    let mut reasons = BTreeMap::new();
    if !reader.has_batch().await? {
        return Ok(reasons);
    }
    let fetch = |client| async move {
        let states = [JobState::Pending, JobState::Running].map(i32::from);
        let jobs: Vec<JobRow> = jobs::fetch(&client, "", &states).await?;
        let rows = jobs.len();
        Ok((jobs, rows))
    };
    for job in reader.read("active", fetch).await?.iter().rev() {
        if let Some(reason) = reasons::held_back(job) {
            let first = || (0, html! { (link_to("job", &job.job)) ": " (reason.detail) });
            reasons.entry(reason.code.clone()).or_insert_with(first).0 += u64::from(job.pending);
        }
    }
    Ok(reasons)
}

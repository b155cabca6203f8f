//! `mete status`: a summary of the masters, nodes, resources and tasks.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::health::queues::{self, Queue};
use mete_cli::health::{MAX_NAMED_NODES, with_problems};
use mete_cli::output::shared::ResourcesView;
use mete_cli::output::view::Time;
use mete_cli::output::{View, display, view};
use mete_client::policy::budgets;
use mete_client::security::Credentials;
use mete_common::shell::quote;
use mete_model::policy::ScopeKind;
use mete_model::{Bytes, MilliCpu};
use mete_proto::admin::v1::GetStatusResponse;
use mete_proto::batch::v1::GetQueueStatusResponse;

/// Runs the command.
///
/// # Errors
/// A call fails or is refused.
pub async fn run(client: &Client) -> Outcome {
    let (mut status, unavailable) = with_problems(client).await?;
    let (queues, silent) = queues::fetch(&mete_cli::health::source_of(client, &status)).await;
    status.warnings.extend(silent.iter().map(|it| {
        format!("not checked, because framework {it} does not answer: its queue, history and mail")
    }));
    let now = display::now().0;
    status
        .warnings
        .extend(queues.iter().flat_map(|it| it.problems(now)));
    let mut lines = queue_lines(&queues, now);
    if status.leader_since_ms > 0 {
        lines.extend(Box::pin(budget_lines(client)).await.into_iter().flatten());
    }
    let text = text(&status, &unavailable, &lines);
    let views = queues.iter();
    let views = views.map(|it| BatchQueueView::new(&it.status, &it.framework));
    let view = StatusView {
        queues: Some(views.collect()),
        ..StatusView::new(&status)
    };
    view.print_checked(&client.style, status.revision, &text, &problem(&status))
}

view! {
    struct StatusView(status: &GetStatusResponse) as "Status" {
        name: String = status.cluster_id.clone(),
        cluster_id: String,
        version: String,
        masters: u32,
        leader_address: Option<String>,
        term: u64,
        leader_since: Time = Time(status.leader_since_ms),
        nodes: BTreeMap<String, u32>,
        total: ResourcesView,
        granted: ResourcesView,
        offered: ResourcesView,
        tasks: BTreeMap<String, u64>,
        claims_waiting: u64,
        frameworks_connected: u32,
        frameworks: u32,
        offers_open: u32,
        counters: BTreeMap<String, u64>,
        warnings: Vec<String>,
        overloaded: bool,
        secure: bool = Credentials::of_process().is_some(),
        /// The batch frameworks that answered; null outside of `mete status`.
        queues: Option<Vec<BatchQueueView>> = None,
    }
    struct BatchQueueView(status: &GetQueueStatusResponse, framework: &str) {
        framework: String = framework.to_owned(),
        jobs: u64,
        max_jobs: u64,
        max_jobs_per_user: u64,
        job_bytes: u64,
        max_job_bytes: u64,
        store_bytes: u64,
        max_store_bytes: u64,
        backlog: u64,
        unarchived: u64,
        history_database: Option<String>,
        history_error: Option<String>,
        mail_error: Option<String>,
        start_error: Option<String>,
        history_error_since: Time = Time(status.history_error_since_ms),
    }
}

/// A line for each queue that has unfinished jobs, and for a history database that has just failed.
fn queue_lines(queues: &[Queue], now_ms: u64) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    for queue in queues {
        let (name, status) = (&queue.framework, &queue.status);
        if status.jobs > 0 {
            let mut line = format!("{name}   {}/{} jobs", status.jobs, status.max_jobs);
            if status.backlog > 0 {
                line += &format!("   {} beyond queue.depth", status.backlog);
            }
            lines.push(("queue", line));
        }
        let failure = queue.recent_failure(now_ms);
        lines.extend(failure.map(|it| ("history", format!("{name}   {it}"))));
    }
    lines
}

/// A line for each of the user's budgets that is nearly spent. It is no fault of the cluster, so
/// `--check` passes.
async fn budget_lines(client: &Client) -> Option<Vec<(&'static str, String)>> {
    let user = mete_cli::jobs::own_user(client).await.ok()?;
    let all = budgets::fetch(&client.cluster, &user, "").await.ok()?;
    // The budget of a QOS concerns only those who submit with it.
    let own = all
        .iter()
        .filter(|it| budgets::scope(it).kind != ScopeKind::Qos);
    let low = own.filter_map(|it| budgets::warning(it, 0));
    Some(
        low.map(|it| ("budget", it + "   mete policy budgets"))
            .collect(),
    )
}

/// Why the cluster fails `--check`: a warning, or a node that is neither ready nor removed.
fn problem(status: &GetStatusResponse) -> String {
    let states = status.nodes.iter();
    let unavailable: Vec<String> = states
        .filter(|(state, count)| !matches!(state.as_str(), "ready" | "gone") && **count > 0)
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    let mut problems = Vec::new();
    if !unavailable.is_empty() {
        problems.push(format!(
            "has nodes that are not ready: {}",
            unavailable.join(", ")
        ));
    }
    if !status.warnings.is_empty() {
        problems.push(format!("has warnings: {}", status.warnings.join(". ")));
    }
    problems.join(", and ")
}

/// `unavailable` holds the name, state and time of the last state change of each unavailable node.
fn text(
    status: &GetStatusResponse,
    unavailable: &[(String, String, u64)],
    queues: &[(&str, String)],
) -> String {
    let cluster = format!(
        "{}   mete {}   revision {}",
        status.cluster_id, status.version, status.revision
    );
    let mut lines = vec![
        ("cluster", cluster),
        (
            "masters",
            format!("{}   {}", status.masters, leader(status)),
        ),
        ("nodes", counts(&status.nodes)),
    ];
    let resources = resources(status);
    lines.extend(
        resources
            .iter()
            .map(|(kind, line)| (kind.as_str(), line.clone())),
    );
    let waiting = match status.claims_waiting {
        0 => "nothing".to_owned(),
        claims => format!("{}   mete framework list", display::count(claims, "claim")),
    };
    let frameworks = format!(
        "{}/{} connected   {} open offers",
        status.frameworks_connected, status.frameworks, status.offers_open
    );
    lines.push(("tasks", counts(&status.tasks)));
    lines.push(("waiting", waiting));
    lines.extend_from_slice(queues);
    lines.push(("frameworks", frameworks));
    for (index, (name, state, since)) in unavailable.iter().take(MAX_NAMED_NODES).enumerate() {
        let ago = display::ago(*since);
        let text = format!(
            "node {name} is {state} for {ago}   mete why node {}",
            quote(&name)
        );
        lines.push((if index == 0 { "look at" } else { " " }, text));
    }
    // It is not among the warnings, because an open cluster passes `--check`.
    if Credentials::of_process().is_none() {
        let text = "open: nothing is encrypted, and whoever can connect is an admin";
        lines.push(("security", text.to_owned()));
    }
    lines.extend(status.warnings.iter().map(|it| ("warning", it.clone())));
    display::sheet(&lines)
}

fn leader(status: &GetStatusResponse) -> String {
    let (address, term) = (&status.leader_address, status.term);
    match status.leader_since_ms {
        _ if address.is_empty() => format!("no leader (term {term})"),
        // A follower answered.
        0 => format!("leader {address} (term {term})"),
        since => format!("leader {address} (term {term}, {})", display::ago(since)),
    }
}

/// Each resource kind with a line of its granted and offered amounts.
fn resources(status: &GetStatusResponse) -> Vec<(String, String)> {
    let all = [&status.granted, &status.total, &status.offered];
    let all = all.map(|resources| resources.clone().unwrap_or_default());
    let line = |kind: &str, [granted, total, offered]: [u64; 3], is_bytes: bool| {
        let (used, offered) = if is_bytes {
            (
                display::memory_of(granted, total),
                Bytes(offered).to_string(),
            )
        } else {
            (
                display::cpu_of(granted, total),
                MilliCpu(offered).to_string(),
            )
        };
        let bar = display::bar(granted, total);
        (
            kind.to_owned(),
            format!("{bar}  {used} granted   {offered} offered"),
        )
    };
    let mut lines = vec![
        line("cpu", all.each_ref().map(|it| it.cpu_milli), false),
        line("memory", all.each_ref().map(|it| it.memory_bytes), true),
    ];
    let devices = all.each_ref().map(display::by_class);
    let [_, total, _] = &devices;
    for class in total.keys() {
        let amounts = devices
            .each_ref()
            .map(|it| it.get(class).copied().unwrap_or(0));
        lines.push(line(class, amounts, false));
    }
    lines
}

fn counts<N: Copy + Into<u64>>(counts: &BTreeMap<String, N>) -> String {
    let words: Vec<String> = counts
        .iter()
        .map(|(word, count)| (word, Into::<u64>::into(*count)))
        .filter(|(_, count)| *count > 0)
        .map(|(word, count)| format!("{count} {word}"))
        .collect();
    if words.is_empty() {
        "none".to_owned()
    } else {
        words.join("   ")
    }
}

#[cfg(test)]
mod tests {
    use mete_proto::types::v1 as types;
    use serde_json::Value;

    use super::*;

    #[test]
    fn lists_resources_and_unavailable_nodes() {
        let status = GetStatusResponse {
            revision: 88_213,
            version: "0.1.0".to_owned(),
            cluster_id: "c1".to_owned(),
            masters: 1,
            leader_address: "127.0.0.1:7443".to_owned(),
            term: 2,
            nodes: [("ready".to_owned(), 2), ("unreachable".to_owned(), 1)].into(),
            total: Some(types::Resources {
                cpu_milli: 4000,
                ..types::Resources::default()
            }),
            granted: Some(types::Resources {
                cpu_milli: 1000,
                ..types::Resources::default()
            }),
            ..GetStatusResponse::default()
        };
        let text = text(
            &status,
            &[("n31".to_owned(), "unreachable".to_owned(), 0)],
            &[],
        );
        assert!(
            text.contains("nodes       2 ready   1 unreachable\n"),
            "{text}"
        );
        assert!(
            text.contains("#####---------------  1/4 granted   0 offered"),
            "{text}"
        );
        assert!(text.contains("mete why node n31"), "{text}");
        let json = view::to_json(&StatusView::new(&status));
        assert_eq!(json["leader_since"], Value::Null);
    }

    #[test]
    fn shows_used_queues() {
        let mut queues = [Queue::default()];
        assert!(queue_lines(&queues, 0).is_empty());
        queues[0] = Queue {
            framework: "batch".to_owned(),
            status: GetQueueStatusResponse {
                jobs: 1_200,
                max_jobs: 250_000,
                backlog: 200,
                history_error: "refused".to_owned(),
                ..GetQueueStatusResponse::default()
            },
        };
        assert_eq!(
            display::sheet(&queue_lines(&queues, 5_000)),
            "queue    batch   1200/250000 jobs   200 beyond queue.depth\n\
             history  batch   writes to the history database have failed for 5s: refused\n"
        );
    }
}

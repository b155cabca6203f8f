//! `mete policy queue`: the places of waiting jobs in their roles' queues, and what decides them.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::health::queues;
use mete_cli::output::{Table, display, view};
use mete_client::policy::service;
use mete_proto::admin::v1::{GetQueueOrderRequest, GetQueueOrderResponse, QueueEntry};
use mete_proto::convert::policy::read_cap_usage;

use super::Users;
use super::shares::CapUseView;

view! {
    struct QueueEntryView(entry: &QueueEntry, why: &str) as "PolicyQueue" {
        name: String = entry.job.clone(),
        framework: String,
        role: String,
        user: Option<String>,
        partition: Option<String>,
        qos: Option<String>,
        position: u32,
        queue_length: u32,
        band: &'static str = display::band_name(entry.band()),
        policy_priority: i32,
        usage_rank: u32,
        priority: i32,
        waited_ms: u64,
        tier: i32,
        cap: Option<CapUseView> =
            entry.cap.clone().and_then(read_cap_usage).as_ref().map(CapUseView::new),
        why: String = why.to_owned(),
    }
}

/// Runs the command.
///
/// # Errors
/// A call fails or is refused.
pub(super) async fn queue(client: &Client, users: Users) -> Outcome {
    let user = users.selected(client).await?;
    let all = fetch(client, None).await?;
    let mut selected = match &user {
        Some(user) if all.omitted > 0 => fetch(client, Some(user)).await?,
        Some(_) | None => all.clone(),
    };
    (selected.entries).retain(|it| user.as_ref().is_none_or(|user| it.user == *user));
    let mut heads = BTreeMap::new();
    let may_start = |it: &&QueueEntry| it.cap.is_none() && !it.disconnected;
    for entry in all.entries.iter().filter(may_start) {
        heads.entry(&entry.role).or_insert(entry);
    }
    let rows = selected.entries.iter();
    let rows: Vec<_> = rows
        .map(|it| (it, why(it, heads.get(&it.role).copied())))
        .collect();
    let mut listing = Table::new("PolicyQueue", &rows, |(it, why)| {
        QueueEntryView::new(it, why)
    })
    .column("JOB", |(it, _)| &it.job)
    .column("USER", |(it, _)| &it.user)
    .column("ROLE", |(it, _)| &it.role)
    .column("PARTITION", |(it, _)| &it.partition)
    .column("PLACE", |(it, _)| {
        format!("{}/{}", it.position, it.queue_length)
    })
    .column("WAITED", |(it, _)| display::span(it.waited_ms))
    .column("WHY", |(_, why)| why)
    .wide()
    .column("QOS", |(it, _)| &it.qos)
    .column("BAND", |(it, _)| display::band_name(it.band()))
    .column("POLICY-PRIORITY", |(it, _)| it.policy_priority)
    .column("USAGE-RANK", |(it, _)| it.usage_rank)
    .column("JOB-PRIORITY", |(it, _)| it.priority)
    .finish(None);
    if selected.omitted > 0 {
        let omitted = display::count(selected.omitted, "further job");
        listing
            .warnings
            .push(format!("{omitted} did not fit in the answer"));
    }
    if let backlog @ 1.. = queues::backlog(&queues::fetch(client).await.0) {
        listing.warnings.push(format!(
            "queue.depth leaves {} of all users without a place yet; mete ps lists them as ORDER",
            display::count(backlog, "further job")
        ));
    }
    listing.print(&client.style)
}

async fn fetch(client: &Client, user: Option<&String>) -> Outcome<GetQueueOrderResponse> {
    let request = GetQueueOrderRequest {
        users: user.into_iter().cloned().collect(),
        jobs: Vec::new(),
    };
    let call = |channel| async { service(channel).get_queue_order(request.clone()).await };
    client.cluster.read(call).await
}

/// The cap that holds a job back, or else what puts `head`, its role's next job, before it.
fn why(entry: &QueueEntry, head: Option<&QueueEntry>) -> String {
    if let Some(excess) = entry.cap.clone().and_then(read_cap_usage) {
        return excess.to_string();
    }
    if entry.disconnected {
        return "its framework is disconnected".to_owned();
    }
    let Some(head) = head else {
        return String::new();
    };
    let cause = if head.position >= entry.position {
        return "next in its role".to_owned();
    } else if head.band != entry.band {
        "is in a higher band"
    } else if head.tier != entry.tier {
        "is in a higher tier"
    } else if head.policy_priority != entry.policy_priority {
        "has a higher priority in the policy"
    } else if head.usage_rank < entry.usage_rank {
        "belongs to a user with less recent usage"
    } else if head.priority > entry.priority {
        "has a higher job priority"
    } else {
        "has waited longer"
    };
    format!("{} is next: it {cause}", head.job)
}

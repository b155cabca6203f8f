//! The user's own jobs, the partitions and QOS that they can choose, and their limits.

use maud::{Markup, html};
use mete_cli::command::Client;
use mete_cli::policy::{Viewer, amounts, nodes, time};
use mete_client::policy::{budgets, fetch, service};
use mete_model::policy::{CapExcess, Key, Policy, Scope, ScopeKind, billed_hours};
use mete_proto::admin::v1::{Budget, GetSharesRequest};
use mete_proto::convert::policy::read_cap_usage;

use super::jobs;
use crate::query::Query;
use crate::reader::{Loaded, Reader};
use crate::widgets::{facts, or_missing, section, table, text};

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let (jobs, policy) = tokio::join!(jobs::render(reader, query, true), policy(reader));
    Ok(html! { (jobs?) div #policy { (or_missing(policy)) } })
}

async fn policy(reader: &Reader<'_>) -> Loaded<Markup> {
    let user = reader.user().await?.to_string();
    let read = |client: Client| async move {
        let (_, policy) = fetch(&client.cluster).await?;
        if policy.is_empty() {
            return Ok((None, 0));
        }
        let request = GetSharesRequest {
            users: vec![user.clone()],
            ..GetSharesRequest::default()
        };
        let call = |channel| async { service(channel).get_shares(request.clone()).await };
        let shares = client.cluster.read(call).await?;
        let caps: Vec<CapExcess> = shares.caps.into_iter().filter_map(read_cap_usage).collect();
        let viewer = Viewer::new(&client.cluster, user, None).await?;
        let rows = policy.tables.len();
        Ok((Some((policy, viewer, caps, shares.budgets)), rows))
    };
    let found = reader.read("", read).await?;
    let Some((policy, viewer, caps, budgets)) = &*found else {
        return Ok(html! { p.muted { "The site has no partitions, QOS or limits for users." } });
    };
    let limits = html! {
        p.muted { "These apply to a job that names no partition or QOS." }
        (facts(viewer.job(policy, &Scope::CLUSTER).sheet()))
        @if !caps.is_empty() { (cap_use(caps)) }
        @if !budgets.is_empty() { (balances(budgets)) }
    };
    Ok(html! {
        @for (kind, id, title) in [(ScopeKind::Partition, "partitions", "Partitions"), (ScopeKind::Qos, "qos", "QOS")] {
            @if policy.has(kind) { (section(id, title, choices(policy, viewer, kind))) }
        }
        (section("limits", "Your limits", limits))
    })
}

/// What the user's job would be allowed in each partition, or with each QOS.
fn choices(policy: &Policy, viewer: &Viewer, kind: ScopeKind) -> Markup {
    let cluster = Scope::CLUSTER;
    let default = viewer.job(policy, &cluster);
    let rows = policy.of_kind(kind).map(|(scope, own)| {
        let job = viewer.job(policy, scope);
        let name = html! {
            b { (scope.name) }
            @if default.matches(&default.rules(), scope) { " (default)" }
            @if kind == ScopeKind::Partition { small { "nodes: " (nodes(own)) } }
        };
        let cells = [
            name,
            text(
                job.refusal()
                    .map_or("allowed".to_owned(), |why| format!("refused: {why}")),
            ),
            text(time(job.rules().max_time())),
            text(amounts(own.limits(Key::MaxJob))),
            text(amounts(own.limits(Key::CapPerUser))),
        ];
        (scope.to_string(), cells)
    });
    table(
        [
            "Name",
            "Access",
            "Longest time",
            "Largest job",
            "Most per user",
        ],
        rows,
        "",
    )
}

fn cap_use(caps: &[CapExcess]) -> Markup {
    let rows = caps.iter().enumerate().map(|(at, it)| {
        let cells = [
            text(format!("{}.{}", it.cap.scope, it.cap.key.name())),
            text(it.measure.amount(it.used)),
            text(it.measure.amount(it.limit)),
        ];
        (format!("cap-{at}"), cells)
    });
    table(["Cap", "In use", "Limit"], rows, "")
}

fn balances(all: &[Budget]) -> Markup {
    let rows = all.iter().enumerate().map(|(at, it)| {
        let [limit, spent, set_aside, left] =
            [it.limit_ms, it.spent_ms, it.set_aside_ms, it.left_ms].map(billed_hours);
        let renews = it
            .renews_ms
            .map_or("never".to_owned(), mete_cli::output::display::local_time);
        (
            format!("budget-{at}"),
            [
                budgets::scope(it).describe(),
                limit,
                spent,
                set_aside,
                left,
                renews,
            ]
            .map(text),
        )
    });
    table(
        ["Budget of", "Hours", "Spent", "Set aside", "Left", "Renews"],
        rows,
        "",
    )
}

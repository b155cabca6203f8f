//! Each role's share of one resource, who has borrowed from whom, and when it comes back.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use mete_cli::objects::{role_of, root_row};
use mete_cli::output::display;
use mete_model::quota::Kind;
use mete_proto::admin::v1::{self as wire, Filter, Role, RoleNumbers};
use mete_proto::types::v1::ReclaimPolicy;

use super::resources::{self, is_within, number, share};
use super::tickets;
use crate::query::Query;
use crate::reader::{Loaded, Reader};
use crate::widgets::{
    bar, legend, link_why, or_missing, paged, percent, search, section, table, tabs, text,
};

const PAGE_SIZE: usize = 100;
const MAX_BORROWERS: usize = 5;

/// A role with its numbers for the selected resource.
type Share<'a> = (&'a Role, RoleNumbers);

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let kind = resources::selected(query)?;
    let roles = reader.list(wire::Kind::Role, Filter::default(), role_of, |it| {
        it.path.clone()
    });
    let root = reader.read(
        "",
        |client| async move { Ok((root_row(&client).await?, 0)) },
    );
    let (roles, root, tickets) = tokio::join!(roles, root, tickets::render(reader));
    let (roles, root, name) = (roles?, root?, kind.to_string());
    let kinds = roles.iter().chain([&*root]).flat_map(|role| &role.numbers);
    let kinds: BTreeSet<Kind> = kinds.filter_map(|it| it.kind.parse().ok()).collect();
    let numbers = |role: &Role| {
        let numbers = role.numbers.iter().find(|it| it.kind == name);
        numbers.cloned().unwrap_or_default()
    };
    let mut all: Vec<Share<'_>> = roles.iter().map(|role| (role, numbers(role))).collect();
    all.sort_by(|a, b| a.0.path.split('/').cmp(b.0.path.split('/')));
    let (used, capacity) = (numbers(&root).used, numbers(&root).limit.unwrap_or(0));
    let found: Vec<_> = all
        .iter()
        .filter(|it| query.matches(|| it.0.path.clone()))
        .collect();
    let (shown, pages) = paged(query, &found, PAGE_SIZE);
    let title = format!(
        "{}: {} used",
        resources::name(&kind),
        share(&kind, used, capacity)
    );
    Ok(html! {
        div.toolbar {
            (tabs(query, "resource", &name, kinds.iter().map(resources::tab)))
            (search(query, "role", "resource", html! {}))
        }
        (section("roles", &title, html! { (shares(&kind, shown, capacity)) (pages) }))
        (section("loans", "Lent guarantees", loans(&kind, shown, &all)))
        (section("tickets", "Preemptions in progress", or_missing(tickets)))
    })
}

fn shares(kind: &Kind, shares: &[&Share<'_>], capacity: u64) -> Markup {
    // All bars have one scale. Demand beyond the cluster's capacity is cut off.
    let extent = |it: &RoleNumbers| {
        let wanted = it
            .used
            .saturating_add(it.waiting)
            .max(it.limit.unwrap_or(0));
        wanted.min(capacity).max(it.used).max(it.guarantee)
    };
    let scale = shares.iter().map(|it| extent(&it.1)).max().unwrap_or(0);
    let cell =
        |amount: u64| html! { data.muted[amount == 0] value=(amount) { (number(kind, amount)) } };
    let rows = shares.iter().map(|(role, it)| {
        let indent = format!("margin-left:{}em", role.path.matches('/').count());
        let cells = [
            html! { b style=(indent) { (link_why("role", &role.path)) } },
            share_bar(it, scale),
            cell(it.guarantee),
            cell(it.used),
            cell(it.borrowed),
            cell(it.lent),
            it.limit
                .map_or_else(|| html! { span.muted { "none" } }, cell),
            cell(it.waiting),
        ];
        (format!("role-{}", role.path), cells)
    });
    let headings = [
        "Role",
        "Share",
        "Guarantee",
        "Used",
        "Borrowed",
        "Lent",
        "Limit",
        "Waiting",
    ];
    html! {
        (table(headings, rows, "No role to show. An admin creates one with: mete quota set ROLE"))
        (legend(&[
            ("own", "own use"), ("borrowed", "borrowed"), ("lent", "lent"),
            ("idle", "idle guarantee"),
            ("wanted", "waiting"), ("guarantee", "guarantee"), ("limit", "limit"),
        ]))
    }
}

fn share_bar(it: &RoleNumbers, scale: u64) -> Markup {
    let idle = it.guarantee.saturating_sub(it.used);
    let parts = [
        ("own", it.used.saturating_sub(it.borrowed)),
        ("borrowed", it.borrowed),
        ("lent", it.lent.min(idle)),
        ("idle", idle.saturating_sub(it.lent)),
    ];
    let at = |amount| format!("left:{:.2}%", percent(amount, scale));
    html! {
        span.share {
            (bar(&parts, scale))
            (bar(&[("", it.used), ("wanted", it.waiting)], scale))
            @if it.guarantee > 0 { i.guarantee style=(at(it.guarantee)) {} }
            @if let Some(limit) = it.limit.filter(|it| *it <= scale) {
                i.limit style=(at(limit)) {}
            }
        }
    }
}

/// Siblings lend through a common pool, so a lender's row names all who borrow from that pool.
fn loans(kind: &Kind, shown: &[&Share<'_>], all: &[Share<'_>]) -> Markup {
    fn parent(role: &Role) -> &str {
        role.path.rsplit_once('/').map_or("", |it| it.0)
    }
    let mut borrowers: BTreeMap<&str, Vec<&Role>> = BTreeMap::new();
    let mut largest: Vec<_> = all.iter().filter(|it| it.1.borrowed > 0).collect();
    largest.sort_by_key(|it| std::cmp::Reverse(it.1.borrowed));
    for (role, _) in largest {
        borrowers.entry(parent(role)).or_default().push(role);
    }
    let rows = shown.iter().filter(|it| it.1.lent > 0).map(|lender| {
        let (role, numbers) = lender;
        let borrowers = borrowers.get(parent(role)).map_or(&[][..], Vec::as_slice);
        let names = html! {
            @for (at, it) in borrowers.iter().take(MAX_BORROWERS).enumerate() {
                @if at > 0 { ", " } (link_why("role", &it.path))
            }
            @if borrowers.len() > MAX_BORROWERS {
                " and " (borrowers.len() - MAX_BORROWERS) " more"
            }
            @if borrowers.is_empty() { "other work" }
        };
        let cells = [
            link_why("role", &role.path),
            text(kind.amount(numbers.lent)),
            names,
            comes_back(lender, all),
        ];
        (format!("loan-{}", role.path), cells)
    });
    let if_empty = "No role lends any of its guarantee of this resource.";
    table(["Owner", "Lends", "To", "Comes back"], rows, if_empty)
}

fn comes_back((role, numbers): &Share<'_>, all: &[Share<'_>]) -> Markup {
    let quota = role.quota.clone().unwrap_or_default();
    let subtree = all.iter().filter(|it| is_within(&it.0.path, &role.path));
    let next = subtree
        .flat_map(|it| &it.0.tickets)
        .min_by_key(|it| it.deadline_ms);
    html! {
        @if let Some(ticket) = next.filter(|_| numbers.waiting > 0) {
            "the owner has asked: ticket " (ticket.id) " preempts "
            (tickets::countdown(ticket.deadline_ms))
        } @else if quota.reclaim() == ReclaimPolicy::Never {
            "when the borrowers' tasks end: the owner never preempts"
        } @else if numbers.waiting > 0 {
            "the owner waits, and no preemption is under way: see " (link_why("role", &role.path))
        } @else {
            "when the owner asks, after a grace of " (display::span(quota.grace_ms()))
        }
    }
}

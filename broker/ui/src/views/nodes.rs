//! A heat map of the nodes, by the granted part of one resource.

use std::collections::BTreeSet;

use maud::{Markup, html};
use mete_cli::output::display;
use mete_common::values;
use mete_model::quota::Kind;
use mete_proto::admin::v1::{Filter, Node};

use super::policy;
use super::resources::{self, amount, number, share};
use crate::query::{Query, link};
use crate::reader::{Loaded, Reader};
use crate::widgets::{empty, legend, or_missing, paged, search, section, tabs};

const PAGE_SIZE: usize = 1_000;
/// Above this many nodes, a cell shows only its percentage.
const MAX_LARGE_CELLS: usize = 200;

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let kind = resources::selected(query)?;
    let (nodes, policy) = tokio::join!(reader.nodes(Filter::default()), policy::render(reader));
    let nodes = nodes?;
    if nodes.is_empty() {
        return Ok(empty(
            "No node has joined yet. Start one with: mete agent start",
        ));
    }
    let devices = nodes
        .iter()
        .flat_map(|it| &it.total)
        .flat_map(|it| &it.devices);
    let classes: BTreeSet<&str> = devices
        .filter_map(|it| it.class.split('/').next())
        .collect();
    let kinds = [Kind::Cpu, Kind::Memory]
        .into_iter()
        .chain(classes.into_iter().filter_map(resources::device));
    let min_free = html! {
        label {
            "Room for"
            input name="room" value=(query.get("room")) placeholder="cpu=8,mem=32GiB,gpu=1";
        }
    };
    Ok(html! {
        div.toolbar {
            (tabs(query, "resource", &kind.to_string(), kinds.map(|it| resources::tab(&it))))
            (search(query, "name, state or label", "resource", min_free))
        }
        @match select(query, &kind, &nodes) {
            Ok(nodes) if nodes.is_empty() => (empty("No node matches these filters.")),
            Ok(nodes) => (heat_map(query, &kind, &nodes)),
            Err(fault) => p.banner.bad { "Room for: write amounts like cpu=8,mem=32GiB. " (fault) },
        }
        (or_missing(policy))
    })
}

fn free(kind: &Kind, node: &Node) -> u64 {
    amount(kind, &node.total).saturating_sub(amount(kind, &node.granted))
}

fn select<'a>(query: &Query, kind: &Kind, nodes: &'a [Node]) -> Result<Vec<&'a Node>, String> {
    let min_free = query
        .get("room")
        .split(',')
        .map(str::trim)
        .filter(|it| !it.is_empty());
    let min_free: Vec<_> = min_free
        .map(values::quota_amount)
        .collect::<Result<_, _>>()?;
    if min_free.iter().any(|it| matches!(it.0, Kind::Counted(_))) {
        return Err("licences belong to the cluster and not to a node".to_owned());
    }
    let is_selected = |node: &&Node| {
        let has = |(kind, wanted): &(Kind, Option<u64>)| {
            node.state == "ready" && Some(free(kind, node)) >= *wanted
        };
        node.state != "gone"
            && amount(kind, &node.total) > 0
            && min_free.iter().all(has)
            && query.matches(|| {
                let (labels, devices) =
                    (display::labels(&node.labels), display::devices(&node.total));
                format!("{} {} {labels} {devices}", node.name, node.state)
            })
    };
    Ok(nodes.iter().filter(is_selected).collect())
}

fn heat_map(query: &Query, kind: &Kind, nodes: &[&Node]) -> Markup {
    let granted = nodes.iter().map(|it| amount(kind, &it.granted)).sum();
    let total = nodes.iter().map(|it| amount(kind, &it.total)).sum();
    let title = format!(
        "{}: {} granted on {}",
        resources::name(kind),
        share(kind, granted, total),
        display::count(nodes.len(), "node")
    );
    let is_dense = nodes.len() > MAX_LARGE_CELLS;
    let (shown, pages) = paged(query, nodes, PAGE_SIZE);
    let body = html! {
        div.heat.dense[is_dense] { @for node in shown { (cell(kind, node, is_dense)) } }
        (pages)
        (legend(&[
            ("heat0", "nothing granted"), ("heat1", "up to 33%"), ("heat2", "up to 66%"),
            ("heat3", "up to 99%"), ("heat4", "full"), ("down", "not ready"),
        ]))
    };
    section("nodes", &title, body)
}

fn cell(kind: &Kind, node: &Node, is_dense: bool) -> Markup {
    let (granted, total) = (amount(kind, &node.granted), amount(kind, &node.total));
    // Only an empty node shows 0, and only a full one 100.
    let percent = (granted.saturating_mul(100) / total).max(granted.min(1));
    let is_ready = node.state == "ready";
    let (class, detail) = if is_ready {
        (
            format!("heat{}", percent.div_ceil(33).min(4)),
            format!("{} free", number(kind, free(kind, node))),
        )
    } else {
        ("down".to_owned(), node.state.clone())
    };
    let title = is_dense.then(|| format!("{}: {detail}", node.name));
    html! {
        a id={"node-" (node.name)} class=(class)
            href=(link("node", [("name", &*node.name)])) title=[title] {
            @if !is_dense { b { (node.name) } span { (percent) "% · " (detail) } }
            @else if is_ready { (percent) }
            @else { "!" }
        }
    }
}

//! `sinfo`: lists partitions and the states of their nodes.

use std::sync::Arc;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::out;
use mete_common::hostlist;
use mete_proto::admin::v1::Node;

use super::reservations::{self, Form};
use super::syntax::{
    FEDERATION, JSON, Syntax, YAML, print_document, print_settings, table, wants_document,
};
use super::{query, usage};
use crate::getopt::{Parsed, flag, value};
use crate::status::format::Table;
use crate::status::json::object;
use crate::status::node::{self, NODE, TOPOLOGY_FIELDS, lines, retain_states};
use crate::status::{format, json};

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "sinfo",
    operands: "",
    options: &[
        (value("partitions", 'p'), "Only these partitions"),
        (value("nodes", 'n'), "Only these nodes"),
        (value("states", 't'), "Only nodes in these states, such as idle,mix"),
        (flag("dead", 'd'), "Only unreachable nodes"),
        (flag("responding", 'r'), "Only reachable nodes"),
        (flag("list-reasons", 'R'), "Show why nodes are unavailable"),
        (flag("Node", 'N'), "One line per node and partition"),
        (flag("summarize", 's'), "One line per partition"),
        (flag("exact", 'e'), "Separate nodes of different sizes"),
        (flag("long", 'l'), "More columns"),
        (value("format", 'o'), "Columns by letter, such as '%P %.6D'"),
        (value("Format", 'O'), "Columns by name, such as NodeList,Gres:30"),
        (flag("helpformat", ' '), "List the fields"),
        (flag("helpFormat", ' '), "--helpformat"),
        (flag("helpstate", ' '), "List the states"),
        (value("sort", 'S'), "Sort by field letters, such as -m"),
        (flag("noheader", 'h'), "Leave out the header"),
        (flag("noconvert", ' '), "Print sizes in MiB, which is the default"),
        (value("iterate", 'i'), "Repeat at this interval in seconds"),
        (flag("all", 'a'), "Also list the partitions that are closed to you"),
        (flag("hide", ' '), "Leave those out, which is the default"),
        (flag("reservation", 'T'), "List the reservations"),
        (flag("verbose", 'v'), "Print the settings first"),
        (flag("future", 'F'), "No effect: no node is in the state FUTURE"),
        JSON, YAML, FEDERATION,
    ],
    variables: &[("SINFO_FORMAT", "format"), ("SINFO_SORT", "sort"), ("SINFO_PARTITION", "partitions")],
};

const SETTINGS: &str = "dead? exact? format iterate long? no_header:noheader? node_format:Node? \
    nodes partition:partitions responding? states sort summarize?";

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    if options.has("helpformat") {
        return out(&format::help(NODE)).map(|()| 0);
    }
    if options.has("helpstate") {
        return out(&node::state_help()).map(|()| 0);
    }
    let client = Client::new(globals)?;
    if options.has("reservation") {
        let has_header = !options.has("noheader");
        return Box::pin(reservations::show(
            &client,
            None,
            Form::Table { has_header },
        ))
        .await;
    }
    if wants_document(&options) {
        return print_document(&options, &Box::pin(document(&client, &options)).await?);
    }
    print_settings(&options, SETTINGS)?;
    query::print_report(&options, || report(&client, &options)).await
}

async fn document(client: &Client, options: &Parsed) -> Outcome<serde_json::Value> {
    let selected = selected_nodes(client, options, true).await?;
    let table = Table::from_names(NODE, node::json::LINE_FIELDS).map_err(usage)?;
    let (all, mut items) = (query::nodes(client, None, false).await?, Vec::new());
    for mut group in selected_partitions(client, options, &all).await? {
        let whole = node::json::partition(&group);
        group.nodes = selected
            .iter()
            .filter(|it| group.terms.has_node(it))
            .cloned()
            .collect();
        let lines = lines(&[group], &table, options.has("exact"), options.has("Node"));
        items.extend(lines.iter().filter_map(|it| node::json::line(it, &whole)));
    }
    Ok(json::document(object! { "sinfo": items }))
}

/// `p` and `n` are the widths of partition and node names.
fn default_format(options: &Parsed, p: usize, n: usize) -> String {
    match ["summarize", "Node", "list-reasons", "long"].map(|it| options.has(it)) {
        [true, ..] => format!("%{p}P %.5a %.10l %.16F %N"),
        [_, true, _, true] => format!("%{n}N %.6D %.{p}P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E"),
        [_, true, ..] => format!("%{n}N %.6D %.{p}P %6t"),
        [.., true, true] => "%20E %12U %19H %6t %N".to_owned(),
        [.., true, false] => "%20E %9u %19H %N".to_owned(),
        [.., true] => {
            format!("%{p}P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %.11i %N")
        }
        [.., false] => format!("%{p}P %.5a %.10l %.6D %.6t %N"),
    }
}

fn is_wanted(options: &Parsed, partition: &str) -> bool {
    let wanted = options.get("partitions");
    wanted.is_none_or(|it| it.split(',').any(|name| name == partition))
}

async fn selected_nodes(
    client: &Client,
    options: &Parsed,
    with_topology: bool,
) -> Outcome<Vec<Arc<Node>>> {
    let names = options
        .get("nodes")
        .map(hostlist::expand)
        .transpose()
        .map_err(usage)?;
    let mut nodes = query::nodes(client, names.as_deref(), with_topology).await?;
    if let Some(states) = options
        .get("states")
        .or(options.has("list-reasons").then_some("down,drain"))
    {
        retain_states(&mut nodes, states).map_err(usage)?;
    }
    nodes.retain(|it| {
        !options.has(if it.state == "unreachable" {
            "responding"
        } else {
            "dead"
        })
    });
    Ok(nodes)
}

async fn selected_partitions(
    client: &Client,
    options: &Parsed,
    nodes: &[Arc<Node>],
) -> Outcome<Vec<node::Group>> {
    let all = options.has("all") || options.has("partitions");
    let mut partitions = query::partition_groups(client, nodes, all).await?;
    partitions.retain(|it| is_wanted(options, &it.partition));
    Ok(partitions)
}

async fn report(client: &Client, options: &Parsed) -> Outcome<String> {
    let with_topology =
        table(options, NODE, &default_format(options, 0, 0))?.shows(TOPOLOGY_FIELDS);
    let nodes = selected_nodes(client, options, with_topology).await?;
    let partitions = selected_partitions(client, options, &nodes).await?;
    let partition_width = partitions
        .iter()
        .map(|it| it.partition.len() + usize::from(it.is_default))
        .fold(9, usize::max);
    let node_width = nodes.iter().map(|it| it.name.len() + 1).fold(9, usize::max);
    let table = table(
        options,
        NODE,
        &default_format(options, partition_width, node_width),
    )?;
    let mut lines = lines(
        &partitions,
        &table,
        options.has("exact"),
        options.has("Node"),
    );
    format::sort(NODE, options.get("sort").unwrap_or_default(), &mut lines).map_err(usage)?;
    Ok(table.render(&lines, !options.has("noheader")))
}

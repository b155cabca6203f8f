//! `sprio`: the order in which each account's waiting jobs start, and what decides it.
//!
//! mete compares the factors one after another and does not add them, so a job's priority follows
//! from its position.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{display, note, out};
use mete_model::policy::{Key, Policy, ScopeKind};
use mete_proto::admin::v1::QueueEntry;
use mete_proto::types::v1::Band;

use super::syntax::{FEDERATION, SIBLING, Syntax, print, print_settings, table};
use super::{query, usage};
use crate::getopt::{Parsed, flag, value};
use crate::status::format::Value::{self, Ranked};
use crate::status::format::{self, Field, field, number, text};
use crate::status::job::{PENDING, Row, TOP_PRIORITY, priority_at};

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "sprio",
    operands: "",
    options: &[
        (value("jobs", 'j'), "Only these job ids"),
        (value("users", 'u'), "Only jobs of these users"),
        (value("partitions", 'p'), "Only these partitions"),
        (flag("long", 'l'), "All factors"),
        (flag("norm", 'n'), "Print factors between 0 and 1"),
        (value("format", 'o'), "Columns by letter, such as '%i %Y %k'"),
        (flag("helpformat", ' '), "List the fields"),
        (value("sort", 'S'), "Sort by field letters, such as -Y"),
        (flag("noheader", 'h'), "Leave out the header"),
        (flag("verbose", 'v'), "Print the settings first"),
        (flag("weights", 'w'), "Refused: the factors are compared in turn, not weighted"),
        FEDERATION, SIBLING,
    ],
    variables: &[("SPRIO_FORMAT", "format")],
};

/// The factor of the user who has used least.
const TOP_FAIR_SHARE: u32 = 10_000;
/// The age at which the normalized factor reaches 1, as by default in Slurm.
const MAX_AGE_MS: f64 = 7.0 * 86_400_000.0;

/// A waiting job in the partition that it prefers.
struct Line {
    id: u64,
    account: String,
    partition: String,
    entry: QueueEntry,
    /// Of its user, its partition and its QOS.
    priorities: [i32; 3],
    /// The largest of each among the lines.
    highest: [i32; 3],
}

#[rustfmt::skip]
const FIELDS: &[Field<Line>] = &[
    field("%i JobID", "JOBID", "", |it| number(it.id)),
    field("%r Partition", "PARTITION", "", |it| text(&it.partition)),
    field("%u User", "USER", "", |it| text(&it.entry.user)),
    field("%o Account", "ACCOUNT", "", |it| text(&it.account)),
    field("%n QOSName", "QOSNAME", "", |it| text(&it.entry.qos)),
    field("%k Position", "POSITION", "", |it| Ranked(it.entry.position.into(), 0, format!("{}/{}", it.entry.position, it.entry.queue_length))),
    field("%Y Priority", "PRIORITY", "", |it| number(priority_at(it.entry.position))),
    field("%y NormalizedPriority", "PRIORITY", "", |it| ratio(priority_at(it.entry.position).into(), TOP_PRIORITY.into())),
    field("%S Site", "SITE", "", band),
    field("%A Age", "AGE", "", |it| number(it.entry.waited_ms / 60_000)),
    field("%a NormalizedAge", "AGE", "", |it| ratio(it.entry.waited_ms as f64, MAX_AGE_MS)),
    field("%F FairShare", "FAIRSHARE", "", |it| number(TOP_FAIR_SHARE / it.entry.usage_rank.max(1))),
    field("%f NormalizedFairShare", "FAIRSHARE", "", |it| ratio(1.0, it.entry.usage_rank.into())),
    field("%B Association", "ASSOC", "", |it| number(it.priorities[0])),
    field("%b NormalizedAssociation", "ASSOC", "", |it| normalized(it, 0)),
    field("%P PartitionPriority", "PARTITION", "", |it| number(it.priorities[1])),
    field("%p NormalizedPartition", "PARTITION", "", |it| normalized(it, 1)),
    field("%Q QOS", "QOS", "", |it| number(it.priorities[2])),
    field("%q NormalizedQOS", "QOS", "", |it| normalized(it, 2)),
    field("%N Nice", "NICE", "", |it| number(-100 * i64::from(it.entry.priority))),
    field("%J JobSize", "JOBSIZE", "", |_| number(0)),
    field("%j NormalizedJobSize", "JOBSIZE", "", |_| ratio(0.0, 1.0)),
    field("%T %t TRES", "TRES", "", |_| text("")),
];

fn ratio(part: f64, whole: f64) -> Value {
    text(format!("{:.7}", (part / whole.max(1.0)).clamp(0.0, 1.0)))
}

fn normalized(line: &Line, factor: usize) -> Value {
    ratio(line.priorities[factor].into(), line.highest[factor].into())
}

/// The distance of the job's band from the usual one.
fn band(line: &Line) -> Value {
    number(match line.entry.band() {
        Band::Spill => -1,
        Band::Unspecified | Band::Batch => 0,
        Band::Production => 1,
        Band::System => 2,
    })
}

fn default_format(options: &Parsed) -> String {
    let has_user = options.has("long") || options.has("users");
    let factors = match (options.has("norm"), options.has("long")) {
        (false, false) => "%.10Y %.10S %.10A %.10F",
        (false, true) => "%.10Y %.10S %.10A %.10B %.10F %.10J %.10P %.10Q %.11N %.20T",
        (true, false) => "%10y %10a %10f",
        (true, true) => "%10y %10a %10b %10f %10j %10p %10q %20t",
    };
    format!("%.15i %9r {}{factors}", if has_user { "%.8u " } else { "" })
}

fn line(policy: &Policy, row: &Row, entry: QueueEntry) -> Line {
    let of = |kind, name| {
        policy
            .get(kind, name)
            .and_then(|it| it.number(Key::Priority))
    };
    let partition = of(ScopeKind::Partition, &entry.partition).unwrap_or(0);
    let qos = of(ScopeKind::Qos, &entry.qos).unwrap_or(0);
    let user = entry
        .policy_priority
        .saturating_sub(partition)
        .saturating_sub(qos);
    Line {
        id: row.job.number,
        account: row.job.account.clone(),
        partition: match entry.partition.as_str() {
            "" => row.partition().to_owned(),
            name => name.to_owned(),
        },
        priorities: [user, partition, qos],
        highest: [0; 3],
        entry,
    }
}

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    if options.has("helpformat") {
        return out(&format::help(FIELDS)).map(|()| 0);
    }
    let table = table(&options, FIELDS, &default_format(&options))?;
    print_settings(&options, "format jobs partition:partitions users")?;
    let client = Client::new(globals)?;
    let mut filter = query::filter(&client, &options).await?;
    filter.states = Some(vec![PENDING]);
    let rows = query::jobs(&client, &filter, query::ACTIVE).await?;
    let order = query::queue_order(&client, &rows).await?;
    let jobs: BTreeMap<_, _> = rows.iter().map(|it| (&it.job.summary.job, it)).collect();
    let entries = order.entries.into_iter();
    let lines =
        entries.filter_map(|it| jobs.get(&it.job).map(|row| line(&row.job.policy, row, it)));
    let mut lines: Vec<Line> = lines.collect();
    let backlog = jobs.values().filter(|it| it.job.is_backlog()).count();
    if lines.is_empty() && backlog == 0 && options.has("jobs") {
        return out("Unable to find jobs matching user/id(s) specified\n").map(|()| 0);
    }
    let highest = [0, 1, 2].map(|at| lines.iter().map(|it| it.priorities[at]).max().unwrap_or(0));
    for line in &mut lines {
        line.highest = highest;
    }
    format::sort(FIELDS, options.get("sort").unwrap_or("i"), &mut lines).map_err(usage)?;
    if order.omitted > 0 {
        note(&format!(
            "sprio: {} more jobs wait; select some with -u or -j",
            order.omitted
        ));
    }
    if backlog > 0 {
        note(&format!(
            "sprio: queue.depth leaves {} without a priority yet; squeue lists them",
            display::count(backlog, "further job")
        ));
    }
    print(&table.render(&lines, !options.has("noheader")))
}

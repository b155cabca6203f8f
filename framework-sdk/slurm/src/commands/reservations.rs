//! Slurm's reservations, which are entries of the calendar: `scontrol show reservation` and `sinfo -T`.

use mete_cli::command::Client;
use mete_cli::error::{Outcome, exit};
use mete_cli::output::out;
use mete_client::calendar::Calendar;
use mete_common::hostlist;
use mete_model::Span;
use mete_model::calendar::{Entry, NEVER, Running};
use mete_model::quota::Kind;

use super::query;
use crate::status::format::escape;
use crate::status::json::{EMPTY, list, number, object, unset};
use crate::time;

/// How a reservation is printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Record,
    OneLine,
    Table { has_header: bool },
}

/// The present or next occurrence of an entry.
pub(super) struct Reservation {
    entry: Entry,
    start_ms: u64,
    end_ms: u64,
    state: &'static str,
    nodes: Vec<String>,
    cpus: u64,
    account: String,
    users: String,
    groups: String,
}

/// All reservations, or the named one.
pub(super) async fn fetch(client: &Client, name: Option<&str>) -> Outcome<Vec<Reservation>> {
    let Calendar {
        mut entries, now, ..
    } = Calendar::fetch(&client.cluster).await?;
    entries.retain(|it| name.is_none_or(|name| it.name == name));
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    let (all, policy) = (
        query::nodes(client, None, false).await?,
        query::policy(client).await?,
    );
    let reservations = entries.into_iter().map(|entry| {
        let window = entry.schedule.next(now).unwrap_or_default();
        // Slurm shows an unlimited reservation as one of a year.
        let end = if window.end == NEVER {
            window.start.after(Span::days(365))
        } else {
            window.end
        };
        let nodes = all.iter().filter(|it| entry.covers(&it.name));
        let milli = nodes
            .clone()
            .filter_map(|it| Some(it.total.as_ref()?.cpu_milli));
        let roles = entry.role.iter().chain(&entry.roles);
        Reservation {
            start_ms: window.start.0,
            end_ms: end.0,
            state: if window.start <= now {
                "ACTIVE"
            } else {
                "INACTIVE"
            },
            cpus: milli
                .chain(entry.guarantee.get(&Kind::Cpu).copied())
                .sum::<u64>()
                / 1000,
            nodes: nodes.map(|it| it.name.clone()).collect(),
            account: Vec::from_iter(roles.map(|it| policy.account_of_role(it.as_str()))).join(","),
            groups: Vec::from_iter(entry.groups.iter().cloned()).join(","),
            users: Vec::from_iter(entry.users.iter().cloned()).join(","),
            entry,
        }
    });
    Ok(reservations.collect())
}

impl Reservation {
    pub(super) fn json(&self) -> serde_json::Value {
        let (tres, licenses) = amounts(&self.entry);
        object! {
            "name": self.entry.name.as_str(), "flags": list(flags(&self.entry)),
            "start_time": number(self.start_ms / 1_000), "end_time": number(self.end_ms / 1_000),
            "node_list": hostlist::compress(&self.nodes), "node_count": self.nodes.len(),
            "core_count": self.cpus, "tres": format!("cpu={}{tres}", self.cpus),
            "accounts": self.account.as_str(), "users": self.users.as_str(), "licenses": licenses,
            "groups": self.groups.as_str(), "core_specializations": EMPTY, "max_start_delay": 0;
            "" => "burst_buffer features partition",
            unset() => "purge_completed.time",
            serde_json::Map::new() => "watts",
        }
    }
}

/// Prints all reservations, or the named one.
pub(super) async fn show(client: &Client, name: Option<&str>, form: Form) -> Outcome<u8> {
    let all = Box::pin(fetch(client, name)).await?;
    let Some(width) = all.iter().map(|it| it.entry.name.len().max(9)).max() else {
        return match name {
            Some(name) => {
                out(&format!("Reservation {} not found\n", escape(name))).map(|()| exit::FAILED)
            }
            None => out("No reservations in the system\n").map(|()| 0),
        };
    };
    let row = |[name, state, start, end, duration, nodes]: [&str; 6]| {
        format!("{name:<width$}  {state:>8}  {start:>19}  {end:>19}  {duration:>11}  {nodes}\n")
    };
    if form == (Form::Table { has_header: true }) {
        out(&row([
            "RESV_NAME",
            "STATE",
            "START_TIME",
            "END_TIME",
            "DURATION",
            "NODELIST",
        ]))?;
    }
    for it in all {
        let (name, state, cpus) = (&it.entry.name, it.state, it.cpus);
        let [start, end] = [it.start_ms, it.end_ms].map(time::timestamp);
        let duration = time::clock(it.end_ms.saturating_sub(it.start_ms));
        let (tres, licenses) = amounts(&it.entry);
        let [list, users, groups, account, licenses] = [
            hostlist::compress(&it.nodes),
            escape(&it.users),
            escape(&it.groups),
            it.account,
            licenses,
        ]
        .map(or_null);
        let lines = [
            format!("ReservationName={name} StartTime={start} EndTime={end} Duration={duration}"),
            format!(
                "Nodes={list} NodeCnt={} CoreCnt={cpus} Features=(null) PartitionName=(null) Flags={}",
                it.nodes.len(),
                flags(&it.entry)
            ),
            format!("TRES=cpu={cpus}{tres}"),
            format!(
                "Users={users} Groups={groups} Accounts={account} Licenses={licenses} State={state} BurstBuffer=(null)"
            ),
            "MaxStartDelay=(null)".to_owned(),
        ];
        out(&match form {
            Form::Record => lines.join("\n   ") + "\n\n",
            Form::OneLine => lines.join(" ") + "\n",
            Form::Table { .. } => row([name, state, &start, &end, &duration, &list]),
        })?;
    }
    Ok(0)
}

fn or_null(text: String) -> String {
    if text.is_empty() {
        "(null)".to_owned()
    } else {
        text
    }
}

/// The trackable resources after the CPUs, and the licences.
fn amounts(entry: &Entry) -> (String, String) {
    let (mut tres, mut licenses) = (String::new(), Vec::new());
    for (kind, amount) in &entry.guarantee {
        match kind {
            Kind::Memory => tres += &format!(",mem={}M", amount >> 20),
            Kind::Device(class) => {
                tres += &format!(
                    ",gres/{}={}",
                    class.as_str().replace('/', ":"),
                    amount / 1000
                )
            }
            Kind::Counted(name) => licenses.push(format!("{}:{amount}", name.as_str())),
            Kind::Cpu | Kind::PinnedCpu | Kind::Disk => {}
        }
    }
    (tres, licenses.join(","))
}

fn flags(entry: &Entry) -> String {
    let repeat = entry
        .schedule
        .repeat
        .map(|it| match it.days_text().as_str() {
            "daily" => "DAILY",
            "weekdays" => "WEEKDAY",
            "weekends" => "WEEKEND",
            _ => "WEEKLY",
        });
    let flags = [
        entry.is_maintenance().then_some("MAINT"),
        (entry.running != Running::Refuse).then_some("IGNORE_JOBS"),
        repeat,
        entry.has_nodes().then_some("SPEC_NODES"),
        (entry.has_nodes() && entry.nodes.is_empty()).then_some("ALL_NODES"),
        (entry.is_booking() && !entry.by_name).then_some("MAGNETIC"),
    ];
    flags.into_iter().flatten().collect::<Vec<_>>().join(",")
}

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
use crate::time;

/// How a reservation is printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Record,
    OneLine,
    Table { has_header: bool },
}

/// Prints all reservations, or the named one.
pub(super) async fn show(client: &Client, name: Option<&str>, form: Form) -> Outcome<u8> {
    let Calendar {
        mut entries, now, ..
    } = Calendar::fetch(&client.cluster).await?;
    entries.retain(|it| name.is_none_or(|name| it.name == name));
    let Some((now, width)) = now.zip(entries.iter().map(|it| it.name.len().max(9)).max()) else {
        return match name {
            Some(name) => {
                out(&format!("Reservation {} not found\n", escape(name))).map(|()| exit::FAILED)
            }
            None => out("No reservations in the system\n").map(|()| 0),
        };
    };
    let (all, policy) = (
        query::nodes(client, None, false).await?,
        query::policy(client).await?,
    );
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
    for entry in &entries {
        let window = entry.schedule.next(now).unwrap_or_default();
        // Slurm shows an unlimited reservation as one of a year.
        let length = if window.end == NEVER {
            Span::days(365)
        } else {
            window.end.since(window.start)
        };
        let [start, end] =
            [window.start, window.start.after(length)].map(|it| time::timestamp(it.0));
        let (name, duration, state) = (
            &entry.name,
            time::clock(length.0),
            if window.start <= now {
                "ACTIVE"
            } else {
                "INACTIVE"
            },
        );
        let nodes: Vec<_> = all.iter().filter(|it| entry.covers(&it.name)).collect();
        let list = or_null(hostlist::compress(
            &nodes.iter().map(|it| &it.name).collect::<Vec<_>>(),
        ));
        let cpus = nodes
            .iter()
            .filter_map(|it| Some(it.total.as_ref()?.cpu_milli));
        let cpus = cpus
            .chain(entry.guarantee.get(&Kind::Cpu).copied())
            .sum::<u64>()
            / 1000;
        let account = or_null(
            entry
                .role
                .iter()
                .map(|it| policy.account_of_role(it.as_str()))
                .collect(),
        );
        let users = or_null(escape(
            &Vec::from_iter(entry.users.iter().cloned()).join(","),
        ));
        let (tres, licenses) = amounts(entry);
        let lines = [
            format!("ReservationName={name} StartTime={start} EndTime={end} Duration={duration}"),
            format!(
                "Nodes={list} NodeCnt={} CoreCnt={cpus} Features=(null) PartitionName=(null) Flags={}",
                nodes.len(),
                flags(entry)
            ),
            format!("TRES=cpu={cpus}{tres}"),
            format!(
                "Users={users} Groups=(null) Accounts={account} Licenses={licenses} State={state} BurstBuffer=(null) Watts=n/a"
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
    (tres, or_null(licenses.join(",")))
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
        entry.role.is_none().then_some("MAINT"),
        (entry.running != Running::Refuse).then_some("IGNORE_JOBS"),
        repeat,
        entry.has_nodes().then_some("SPEC_NODES"),
        (entry.has_nodes() && entry.nodes.is_empty()).then_some("ALL_NODES"),
        (entry.role.is_some() && !entry.by_name).then_some("MAGNETIC"),
    ];
    flags.into_iter().flatten().collect::<Vec<_>>().join(",")
}

//! Parses the output of Slurm's `sacct`, as it is or as a spreadsheet has saved it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mete_cli::error::Outcome;
use mete_model::{Bytes, ClassPath, MilliCpu, Span};

use super::csv::{cell, request};
use super::dates::Order;
use super::{
    Job, MAX_TASKS, NEVER_STARTED, NO_RESOURCES, NO_RUNTIME, Record, Request, Roles, Size,
};
use crate::table::{self, MAX_HEADER_ROW, Row};

const EXPORT: &str = "sacct -aXP -S now-30days -o JobID,User,Account,Partition,QOS,Submit,Eligible,Start,Elapsed,Timelimit,ReqTRES,AllocTRES";

/// Each gives a job's size.
const CPU_COLUMNS: [&str; 3] = ["alloccpus", "ncpus", "reqcpus"];
const TRES_COLUMNS: [&str; 2] = ["alloctres", "reqtres"];

/// The number and text of the header's line.
fn header(text: &str) -> Option<(usize, &str)> {
    table::start_of(text)
        .lines()
        .take(MAX_HEADER_ROW)
        .enumerate()
        .find(|(_, line)| {
            let has = |name: &&str| {
                line.split(|it: char| !it.is_alphabetic())
                    .any(|it| it.eq_ignore_ascii_case(name))
            };
            let is_comment = line.starts_with("; ") || line.starts_with('#') || has(&"sacct");
            CPU_COLUMNS.iter().chain(&TRES_COLUMNS).any(has) && !has(&"runtime") && !is_comment
        })
}

pub(super) fn is_export(text: &str) -> bool {
    header(text).is_some() || text.starts_with("JobID|")
}

pub(super) fn parse(
    path: &Path,
    text: &str,
    roles: &mut Roles,
    warnings: &mut Vec<String>,
) -> Outcome<Vec<Record>> {
    let (text, mut columns) = (as_table(text), Vec::new());
    let dates = table::rows(path, &text, &["submit", "start"], |row| {
        if columns.is_empty() {
            columns = row.header.to_vec();
        }
        Ok(row.text("submit").to_owned())
    });
    let has = |names: &[&str]| columns.iter().any(|it| names.contains(&it.as_str()));
    for (names, text) in [
        (
            TRES_COLUMNS,
            "AllocTRES, so its jobs have no GPUs or memory",
        ),
        (
            ["timelimit", "timelimitraw"],
            "Timelimit, so no job can backfill",
        ),
    ] {
        warnings.extend((!has(&names)).then(|| format!("the export lacks {text}")));
    }
    let length = ["elapsedraw", "end"]
        .into_iter()
        .find(|it| has(&[it]))
        .unwrap_or("elapsed");
    let size = CPU_COLUMNS
        .into_iter()
        .chain(TRES_COLUMNS)
        .find(|it| has(&[it]))
        .unwrap_or("alloctres");
    let records = dates.map(|it| Order::guess(&it)).and_then(|order| {
        table::rows(path, &text, &["submit", "start", length, size], |row| {
            is_job(row).then(|| record(row, order, roles)).transpose()
        })
    });
    Ok(records
        .map_err(|it| it.next(EXPORT, "export the jobs"))?
        .into_iter()
        .flatten()
        .collect())
}

/// Rewrites the forms of `sacct`, which never quotes, with tabs. The lines keep their numbers.
fn as_table(text: &str) -> Cow<'_, str> {
    let (number, header) = header(text).unwrap_or((0, "|"));
    let ruler = text
        .lines()
        .nth(number + 1)
        .filter(|it| it.starts_with("--"));
    if ruler.is_none() && !header.contains('|') {
        return text.into();
    }
    let header = header.trim_end_matches([',', ';']).to_lowercase();
    let names: Vec<&str> = header.split('|').collect();
    let lines = text.lines().map(|line| {
        let line = line.replace(['\t', '"'], " ");
        let mut cells: Vec<Cow<'_, str>> = match ruler {
            Some(ruler) if line == ruler => Vec::new(),
            Some(ruler) => {
                let mut bytes = line.bytes();
                let cells = ruler
                    .split_whitespace()
                    .map(|it| bytes.by_ref().take(it.len() + 1).collect::<Vec<_>>());
                cells
                    .map(|it| String::from_utf8_lossy(&it).into_owned().into())
                    .collect()
            }
            // A spreadsheet that took it for CSV has padded the lines.
            None => line
                .trim_end_matches([',', ';'])
                .split('|')
                .map(Cow::from)
                .collect(),
        };
        realign(&mut cells, &names);
        cells.join("\t") + "\n"
    });
    lines.collect::<String>().into()
}

/// Drops the surplus cells that delimiters in users' texts have made. Each text takes as few as
/// put the dates and ids after it in their columns.
fn realign(cells: &mut Vec<Cow<'_, str>>, names: &[&str]) {
    let is_text = |name: &str| {
        ["jobname", "constraints", "submitline", "workdir"].contains(&name)
            || name.ends_with("comment")
    };
    let fits = |(name, cell): (&&str, &Cow<'_, str>)| match *name {
        "submit" | "suspended" => {
            cell.matches(':').count() == 2 && cell.contains('T') == (*name == "submit")
        }
        "jobid" | "jobidraw" | "elapsedraw" | "ncpus" | "nnodes" => {
            cell.starts_with(|it: char| it.is_ascii_digit()) && !cell.contains(':')
        }
        _ => true,
    };
    for at in (0..names.len()).filter(|it| is_text(names[*it])) {
        let (surplus, later) = (cells.len().saturating_sub(names.len()), &names[at + 1..]);
        if surplus == 0 {
            return;
        }
        let next = later.iter().position(|it| is_text(it));
        let own = next.and_then(|next| {
            (0..surplus).find(|own| later[..next].iter().zip(&cells[at + 1 + own..]).all(fits))
        });
        cells.drain(at..at + own.unwrap_or(surplus));
    }
}

/// False for a step or a repeated header. A spreadsheet turns the step `7.0` into `7`, but only jobs have a user.
fn is_job(row: &Row<'_>) -> bool {
    let column = ["user", "partition"]
        .into_iter()
        .find(|name| row.header.iter().any(|it| it == name));
    let has_job_id = || {
        ["jobid", "jobidraw"]
            .iter()
            .all(|it| !row.text(it).contains('.'))
    };
    column.map_or_else(has_job_id, |it| !row.text(it).is_empty())
        && !row.text("submit").eq_ignore_ascii_case("submit")
}

fn record(row: &Row<'_>, order: Order, roles: &mut Roles) -> Result<Record, String> {
    let mut texts = ["user", "account", "partition", "qos"]
        .iter()
        .chain(&TRES_COLUMNS)
        .map(|it| row.text(it));
    if let Some(cut) = texts.find(|it| it.ends_with('+')) {
        return Err(format!(
            "sacct has cut '{cut:.40}' short; its option -P prints whole values"
        ));
    }
    let date = |column| match row.text(column) {
        "" | "Unknown" | "None" => Ok(None),
        text => order.parse(text).map(Some).ok_or_else(|| {
            format!("{column} '{text:.40}' is not a date such as 2026-11-03T08:00:00")
        }),
    };
    let submitted = date("submit")?.ok_or("submit is empty")?;
    // A job that is cancelled while it waits gets a start, but no allocation.
    let is_unallocated =
        row.header.iter().any(|it| it == "alloctres") && row.text("alloctres").is_empty();
    let Some(start) =
        date("start")?.filter(|_| !is_unallocated && row.text("nodelist") != "None assigned")
    else {
        return Ok(Err(NEVER_STARTED));
    };
    let raw = |column, unit: fn(u64) -> Span| {
        row.optional::<u32>(column)
            .map(|it| it.map(|it| unit(it.into())))
    };
    let elapsed = raw("elapsedraw", Span::seconds)?.or(cell(row, "elapsed", duration)?);
    let Some(runtime) = elapsed.or(date("end")?.map(|end| Span(end.0.saturating_sub(start.0))))
    else {
        return Ok(Err(NO_RUNTIME));
    };
    let size = size(row)?;
    if size.cpu == MilliCpu::ZERO {
        return Ok(Err(NO_RESOURCES));
    }
    let (policy, account) = (Arc::clone(&roles.policy), row.text("account"));
    let role = policy
        .role_of_account(account)
        .filter(|_| !account.is_empty() && !roles.map.contains_key(account));
    let request = Request {
        default_cpus: false,
        ..request(row, &policy)
    };
    let eligible = date("eligible")?
        .unwrap_or_default()
        .max(submitted)
        .min(start);
    Ok(Ok(Job {
        user: row.text("user").to_owned(),
        role: roles.of(role.unwrap_or(account), row.text("user"), &request)?,
        submitted: eligible,
        runtime,
        time_limit: raw("timelimitraw", Span::minutes)
            .unwrap_or_default()
            .or(cell(row, "timelimit", duration)?),
        size,
        priority: 0,
        one_rack: false,
        no_requeue: false,
        checkpoint: None,
        is_suspendable: true,
        element: None,
        request,
        recorded_wait: Some(Span(start.0 - eligible.0)),
    }))
}

/// `[DAYS-][HH:]MM:SS`. Zero for no limit.
fn duration(text: &str) -> Result<Span, String> {
    let lower = text.to_lowercase();
    if ["unlimited", "partition_limit", "partition+", "invalid"].contains(&lower.as_str()) {
        return Ok(Span::ZERO);
    }
    // The default width cuts the end off a time of ten days or more.
    if let Some((hours, _)) = lower.split_once(':').filter(|_| lower.ends_with('+')) {
        return duration(&format!("{hours}:00:00"));
    }
    // A spreadsheet may have taken it for a time of day.
    let (clock, half) = lower.split_once(' ').unwrap_or((&lower, ""));
    let numbers: Option<Vec<u64>> = clock
        .split(['-', ':'])
        .map(|it| it.parse::<u16>().ok().map(u64::from))
        .collect();
    let (hours, minutes, seconds) = match (numbers.as_deref(), clock.contains('-'), half) {
        (Some(&[minutes, seconds]), false, "") => (0, minutes, seconds),
        (Some(&[hours, minutes, seconds]), false, "") => (hours, minutes, seconds),
        (Some(&[hours, minutes, seconds]), false, "am" | "pm") => {
            (hours % 12 + 12 * u64::from(half == "pm"), minutes, seconds)
        }
        (Some(&[days, hours, minutes, seconds]), true, "") => (days * 24 + hours, minutes, seconds),
        _ => return Err("expected a time such as 00:30:00 or 2-00:00:00".to_owned()),
    };
    Ok(Span::seconds((hours * 60 + minutes) * 60 + seconds))
}

/// A number such as `8` or `62.50G`, with binary units.
fn amount(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let power = ["", "K", "M", "G", "T", "P"]
        .iter()
        .position(|it| **it == text[digits.len()..]);
    let scaled = digits
        .parse::<MilliCpu>()
        .ok()
        .zip(power)
        .and_then(|(milli, power)| milli.0.checked_mul(1 << (10 * power)));
    scaled
        .map(|it| it / 1000)
        .ok_or_else(|| format!("'{text:.40}' is not an amount such as 8 or 64G"))
}

/// What the job was given. It is bound to a GPU model only if it asked for one.
fn size(row: &Row<'_>) -> Result<Size, String> {
    let [given, asked] = TRES_COLUMNS.map(|column| {
        row.text(column)
            .split(',')
            .filter_map(|it| it.trim().split_once('='))
            .collect::<BTreeMap<_, _>>()
    });
    let tres = if given.is_empty() { &asked } else { &given };
    let of = |name: &str, columns: &[&str]| {
        let column = columns
            .iter()
            .map(|it| row.text(it))
            .find(|it| !it.is_empty());
        tres.get(name).copied().or(column).map_or(Ok(0), amount)
    };
    let any_gpu = tres
        .keys()
        .find(|it| it.split(':').next() == Some("gres/gpu"));
    let (cpus, gpus, nodes) = (
        of("cpu", &CPU_COLUMNS)?,
        of(any_gpu.unwrap_or(&""), &[])?,
        of("node", &["nnodes", "allocnodes"])?,
    );
    if cpus.max(gpus) > 1_000_000 || nodes > MAX_TASKS.into() {
        return Err(format!(
            "a job has at most a million CPUs or GPUs, and {MAX_TASKS} nodes"
        ));
    }
    let model = asked.keys().find_map(|it| it.strip_prefix("gres/gpu:"));
    let class =
        ClassPath::new(&model.map_or("gpu".to_owned(), |it| format!("gpu/{}", it.to_lowercase())));
    Ok(Size {
        cpu: MilliCpu(cpus * 1000),
        memory: Bytes(of("mem", &[])?),
        gpus: (gpus > 0).then_some((class.map_err(|it| it.to_string())?, gpus * 1000)),
        tasks: u32::try_from(nodes).ok().filter(|it| *it > 0),
    })
}

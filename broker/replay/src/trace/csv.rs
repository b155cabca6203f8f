//! Parses a CSV trace with named columns. Values use the command line's syntax.

use std::path::Path;
use std::time::Duration;

use mete_cli::error::Outcome;
use mete_common::suggest::did_you_mean;
use mete_common::values;
use mete_model::policy::{Policy, ScopeKind};
use mete_model::{ClassPath, MilliCpu, Span};

use super::{Element, Job, MAX_TASKS, NO_RESOURCES, NO_RUNTIME, Record, Request, Roles, Size};
use crate::table::{self, Row};

/// The first two are required.
const COLUMNS: [&str; 17] = [
    "submit",
    "runtime",
    "user",
    "group",
    "role",
    "cpus",
    "memory",
    "gpus",
    "gpu_model",
    "tasks",
    "one_rack",
    "time_limit",
    "priority",
    "no_requeue",
    "array",
    "partition",
    "qos",
];

/// The columns that name a table of the policy. They are ignored if it has none of that kind.
const PARTITION: (&str, ScopeKind) = ("partition", ScopeKind::Partition);
const QOS: (&str, ScopeKind) = ("qos", ScopeKind::Qos);

pub(super) fn parse(
    path: &Path,
    text: &str,
    roles: &mut Roles,
    warnings: &mut Vec<String>,
) -> Outcome<Vec<Record>> {
    let mut is_first = true;
    table::rows(path, text, &COLUMNS[..2], |row| {
        if std::mem::take(&mut is_first) {
            let unknown = row
                .header
                .iter()
                .filter(|it| !it.is_empty() && !COLUMNS.contains(&it.as_str()));
            warnings.extend(unknown.map(|name| {
                format!(
                    "the column '{name:.40}' is ignored{}",
                    did_you_mean(name, &COLUMNS)
                )
            }));
            for (name, kind) in [PARTITION, QOS] {
                if row.header.iter().any(|it| it == name) && !roles.policy.has(kind) {
                    warnings.push(format!(
                        "the column '{name}' is ignored, since no --policy defines any"
                    ));
                }
            }
        }
        record(row, roles)
    })
}

fn record(row: &Row<'_>, roles: &mut Roles) -> Result<Record, String> {
    let submitted = cell(row, "submit", time)?.ok_or("submit is empty")?;
    let element = element(row)?;
    let size = size(row, element.is_some())?;
    let request = request(row, &roles.policy);
    let Some(runtime) = cell(row, "runtime", time)? else {
        return Ok(Err(NO_RUNTIME));
    };
    if size.cpu == MilliCpu::ZERO && size.gpus.is_none() {
        return Ok(Err(NO_RESOURCES));
    }
    Ok(Ok(Job {
        recorded_wait: None,
        user: row.text("user").to_owned(),
        role: roles.of(row.text("role"), row.text("user"), &request)?,
        submitted,
        runtime,
        time_limit: cell(row, "time_limit", time)?,
        size,
        priority: row.optional("priority")?.unwrap_or(0),
        one_rack: cell(row, "one_rack", switch)?.unwrap_or(false),
        no_requeue: cell(row, "no_requeue", switch)?.unwrap_or(false),
        checkpoint: None,
        is_suspendable: true,
        element,
        request,
    }))
}

/// The first element, if the row is an array.
fn element(row: &Row<'_>) -> Result<Option<Element>, String> {
    match row.optional::<u32>("array")? {
        Some(0) => Err("array must be at least 1".to_owned()),
        None | Some(1) => Ok(None),
        Some(count) => Ok(Some(Element { index: 0, count })),
    }
}

pub(super) fn request(row: &Row<'_>, policy: &Policy) -> Request {
    let [partition, qos] = [PARTITION, QOS].map(|(column, kind)| {
        let name = policy.has(kind).then(|| row.text(column));
        name.unwrap_or_default().to_owned()
    });
    Request {
        group: row.text("group").to_owned(),
        partition,
        qos,
        default_cpus: row.text("cpus").is_empty(),
        ..Request::default()
    }
}

fn size(row: &Row<'_>, is_array: bool) -> Result<Size, String> {
    let tasks = row.optional::<u32>("tasks")?.or(is_array.then_some(1));
    if is_array && tasks != Some(1) {
        return Err("tasks must be 1 in an array".to_owned());
    }
    if tasks.is_some_and(|it| !(1..=MAX_TASKS).contains(&it)) {
        return Err(format!("tasks must be from 1 to {MAX_TASKS}"));
    }
    let parts = u64::from(tasks.unwrap_or(1));
    let gpus = cell(row, "gpus", milli)?.unwrap_or(0);
    if !gpus.is_multiple_of(if gpus < parts * 1000 {
        parts
    } else {
        parts * 1000
    }) {
        return Err(
            "gpus: each task needs the same whole number of GPUs, or part of one".to_owned(),
        );
    }
    let class = match row.text("gpu_model") {
        model if gpus == 0 || model.is_empty() => ClassPath::new("gpu"),
        model => ClassPath::new(&format!("gpu/{}", model.to_lowercase())),
    };
    let class = class.map_err(|fault| format!("gpu_model: {fault}"))?;
    Ok(Size {
        cpu: MilliCpu(cell(row, "cpus", milli)?.unwrap_or(gpus.max(parts * 1000))),
        memory: cell(row, "memory", values::bytes)?.unwrap_or_default(),
        gpus: (gpus > 0).then_some((class, gpus)),
        tasks,
    })
}

/// `None` for an empty cell.
pub(super) fn cell<T>(
    row: &Row<'_>,
    column: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, String> {
    let text = row.text(column);
    let value = (!text.is_empty()).then(|| parse(text)).transpose();
    value.map_err(|fault| format!("{column} '{text:.40}': {fault}"))
}

fn milli(text: &str) -> Result<u64, String> {
    let milli = text.parse::<MilliCpu>().ok().map(|it| it.0);
    milli
        .filter(|it| *it <= 1_000_000_000)
        .ok_or_else(|| "expected a number up to a million, such as 8 or 0.5".to_owned())
}

/// Seconds or a time with units, rounded up to whole seconds.
fn time(text: &str) -> Result<Span, String> {
    let seconds = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds.ceil())
            .ok()
            .map(|it| it.as_secs()),
        Err(_) => text.parse::<Span>().ok().map(|it| it.0.div_ceil(1000)),
    };
    let seconds = seconds.filter(|it| u32::try_from(*it).is_ok());
    seconds.map(Span::seconds).ok_or_else(|| {
        format!(
            "expected 0 to {} seconds, or a time such as 1h30m",
            u32::MAX
        )
    })
}

fn switch(text: &str) -> Result<bool, String> {
    match text.to_lowercase().as_str() {
        "true" | "yes" | "1" | "1.0" => Ok(true),
        "false" | "no" | "0" | "0.0" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

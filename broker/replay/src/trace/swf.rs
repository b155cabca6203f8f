//! Parses the Standard Workload Format of the Parallel Workloads Archive: 18 numbers for each job,
//! with -1 for an unknown one.

use std::path::Path;

use mete_cli::error::Outcome;
use mete_model::policy::ScopeKind;
use mete_model::{ClassPath, MilliCpu, Span};

use super::{Job, NO_RESOURCES, NO_RUNTIME, Processor, Record, Request, RoleBy, Roles, Size};
use crate::input;

const COLUMNS: usize = 18;

// The columns that are used, counted from 1.
const SUBMIT_TIME: usize = 2;
const RUN_TIME: usize = 4;
const ALLOCATED_PROCESSORS: usize = 5;
const REQUESTED_PROCESSORS: usize = 8;
const REQUESTED_TIME: usize = 9;
const USER: usize = 12;
const GROUP: usize = 13;
const QUEUE: usize = 15;
const PARTITION: usize = 16;

pub(super) fn parse(
    path: &Path,
    text: &str,
    processor: Processor,
    roles: &mut Roles,
) -> Outcome<Vec<Record>> {
    let gpu = ClassPath::new("gpu")
        .ok()
        .filter(|_| processor == Processor::Gpu);
    let lines = (1_usize..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(';'));
    let records = lines.map(|(number, line)| {
        record(line, gpu.clone(), roles).map_err(|fault| {
            input::invalid(path, format!(", line {number}: {fault}"))
                .detail("expected the Standard Workload Format: 18 numbers for each job")
        })
    });
    records.collect()
}

fn record(line: &str, gpu: Option<ClassPath>, roles: &mut Roles) -> Result<Record, String> {
    let cells: Vec<&str> = line.split_whitespace().collect();
    if cells.len() != COLUMNS {
        return Err(format!("{} numbers, expected {COLUMNS}", cells.len()));
    }
    let number = |column: usize| match cells[column - 1] {
        "-1" => Ok(None),
        text => text
            .parse::<u32>()
            .map(|it| Some(u64::from(it)))
            .map_err(|_| format!("'{text:.40}' in column {column} is not a whole number")),
    };
    let id = |column| number(column).map(|id| id.map(|it| it.to_string()).unwrap_or_default());
    let submitted = Span::seconds(number(SUBMIT_TIME)?.unwrap_or(0));
    let time_limit = number(REQUESTED_TIME)?.map(Span::seconds);
    let processors = number(REQUESTED_PROCESSORS)?.or(number(ALLOCATED_PROCESSORS)?);
    let user = id(USER)?;
    let group = if roles.by == RoleBy::Group {
        id(GROUP)?
    } else {
        id(GROUP).unwrap_or_default()
    };
    // Most traces number their partitions and queues, so only those of the policy count.
    let table = |kind, column| {
        let name = id(column).ok();
        let name = name.filter(|name| roles.policy.get(kind, name).is_some());
        name.unwrap_or_default()
    };
    let request = Request {
        band: 0,
        constraints: None,
        group,
        partition: table(ScopeKind::Partition, PARTITION),
        qos: table(ScopeKind::Qos, QUEUE),
        default_cpus: false,
    };
    let Some(runtime) = number(RUN_TIME)?.map(Span::seconds) else {
        return Ok(Err(NO_RUNTIME));
    };
    let Some(milli) = processors.filter(|it| *it > 0).map(|it| it * 1000) else {
        return Ok(Err(NO_RESOURCES));
    };
    Ok(Ok(Job {
        recorded_wait: None,
        role: roles.of("", &user, &request)?,
        user,
        submitted,
        runtime,
        time_limit,
        size: Size {
            cpu: MilliCpu(milli),
            gpus: gpu.map(|class| (class, milli)),
            ..Size::default()
        },
        priority: 0,
        one_rack: false,
        no_requeue: false,
        checkpoint: None,
        is_suspendable: true,
        element: None,
        request,
    }))
}

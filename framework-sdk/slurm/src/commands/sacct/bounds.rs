//! The filters of `sacct` on a job's size, time limit and group.

use std::ops::RangeInclusive;

use crate::getopt::Parsed;
use crate::status::job::Row;
use crate::status::job_fields::owner;
use crate::status::select::joined;
use crate::values;

pub(super) struct Bounds {
    nodes: RangeInclusive<u64>,
    cpus: RangeInclusive<u64>,
    /// No limit counts as the highest.
    time_limit_ms: RangeInclusive<u64>,
    groups: Option<Vec<u32>>,
}

/// Reads `4` or `2-8`.
fn range(given: Option<&str>, what: &str) -> Result<RangeInclusive<u64>, String> {
    let Some(text) = given else {
        return Ok(0..=u64::MAX);
    };
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    match (min.parse(), max.parse()) {
        (Ok(min), Ok(max)) => Ok(min..=max),
        _ => Err(format!(
            "Invalid numeric value \"{text}\" for requested {what} range."
        )),
    }
}

fn group_id(given: &str) -> Result<u32, String> {
    let by_name = uzers::get_group_by_name(given).map(|it| it.gid());
    let id = by_name.or_else(|| given.parse().ok());
    id.ok_or_else(|| format!("Invalid group id: {given}"))
}

fn or_highest(limit_ms: u64) -> u64 {
    if limit_ms == 0 { u64::MAX } else { limit_ms }
}

impl Bounds {
    pub(super) fn read(options: &Parsed) -> Result<Self, String> {
        let limit = |long| options.get(long).map(values::time_limit).transpose();
        let min = limit("timelimit-min")?.map(or_highest);
        let max = limit("timelimit-max")?.map(or_highest);
        let groups = joined(options, "gid").map(|it| it.split(',').map(group_id).collect());
        Ok(Self {
            nodes: range(options.get("nnodes"), "node")?,
            cpus: range(options.get("ncpus"), "cpu")?,
            time_limit_ms: min.map_or(0..=u64::MAX, |min| min..=max.unwrap_or(min)),
            groups: groups.transpose()?,
        })
    }

    pub(super) fn allow(&self, row: &Row) -> bool {
        let is_member = |groups: &Vec<u32>| owner(row).is_some_and(|it| groups.contains(&it.gid));
        self.nodes.contains(&row.allocation.node_count.into())
            && self.cpus.contains(&row.cpus())
            && self
                .time_limit_ms
                .contains(&or_highest(row.allocation.time_limit_ms))
            && self.groups.as_ref().is_none_or(is_member)
    }
}

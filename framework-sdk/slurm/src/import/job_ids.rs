//! Chooses the first job id, so that no job overwrites a file such as `slurm-41.out` that Slurm wrote.

use std::path::{Path, PathBuf};

use mete_model::policy::{Key, Value};

use super::site::Site;
use super::{Error, files, values};

/// Slurm's default for [`MaxJobId`](https://slurm.schedmd.com/slurm.conf.html#OPT_MaxJobId).
const DEFAULT_MAX_ID: u64 = 67_043_328;

/// Slurm's ids have 26 bits, whatever `MaxJobId` says. A federation puts its clusters' numbers above them.
const LARGEST_ID: u64 = (1 << 26) - 1;

/// Slurm goes on taking jobs while a site moves, so at least this many ids are left to it.
const HEADROOM: u64 = 1_000_000;

/// The last id that Slurm has given out according to these files; `None` if there are none.
pub(super) fn read(paths: &[PathBuf]) -> Result<Option<u64>, Error> {
    let ids = paths.iter().map(|it| read_one(it));
    Ok(ids.collect::<Result<Vec<_>, _>>()?.into_iter().max())
}

fn read_one(path: &Path) -> Result<u64, Error> {
    let text = files::read(path)?;
    let last = last_in_config(&text).or_else(|| last_in_sacct(&text));
    last.ok_or_else(|| {
        Error::Invalid(vec![format!(
            "{}: no job id found; expected the output of `scontrol show config`, or of `sacct -P` with JobID",
            path.display()
        )])
    })
}

fn last_in_config(text: &str) -> Option<u64> {
    let mut settings = text.lines().filter_map(|it| it.split_once('='));
    let (_, next) = settings.find(|(key, _)| key.trim() == "NEXT_JOB_ID")?;
    next.trim().parse::<u64>().ok()?.checked_sub(1)
}

fn last_in_sacct(text: &str) -> Option<u64> {
    let mut lines = text.lines();
    let header = Vec::from_iter(lines.next()?.split('|').map(str::trim));
    // The elements of an array have ids of their own, which only the first of these shows.
    let column = ["JobIDRaw", "JobID"]
        .into_iter()
        .find_map(|name| header.iter().position(|it| *it == name))?;
    let id = |line: &str| {
        let cell = line.split('|').nth(column)?.trim();
        cell.split(['_', '.', '+']).next()?.parse::<u64>().ok()
    };
    lines.filter_map(id).max()
}

/// Sets the policy's first job id above all that Slurm has used, given its `last` one if that is known.
pub(super) fn translate(site: &mut Site<'_>, last: Option<u64>) {
    let first = site.conf.parse("FirstJobId", values::count).flatten();
    let max = site.conf.peek("MaxJobId");
    let max = max.and_then(|it| it.parse(values::count)).flatten();
    let taken = match last {
        Some(last) => (last & LARGEST_ID) + HEADROOM,
        None => max.unwrap_or(DEFAULT_MAX_ID),
    };
    let taken = taken.max(first.unwrap_or(0)).min(LARGEST_ID + HEADROOM);
    let first = (taken + 1).next_multiple_of(HEADROOM);
    let value = Value::Number(i32::try_from(first).unwrap_or(i32::MAX));
    site.cluster().set(Key::FirstJobId, value);
    site.remarks.push(match last {
        Some(last) => format!(
            "Job ids continue at {first}. Slurm's last was {last}, and it may use those between during the move."
        ),
        None => format!(
            "Slurm's last job id is not known, so ids continue at {first}, above MaxJobId. For shorter \
             ones, import again with --job-ids and the output of `scontrol show config`."
        ),
    });
}

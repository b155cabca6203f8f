//! Parsers for the values of job flags and job files. Each error says what is expected.

pub(super) use mete_common::values::*;
use mete_proto::types::v1::Mount;

use super::rules::After;

/// A bind mount: `SOURCE` or `SOURCE:TARGET`, followed by `:ro` if it is read-only.
pub fn mount(text: &str) -> Result<Mount, String> {
    let (paths, read_only) = match text.strip_suffix(":ro") {
        Some(paths) => (paths, true),
        None => (text, false),
    };
    let (source, target) = paths.split_once(':').unwrap_or((paths, paths));
    if !source.starts_with('/') || !target.starts_with('/') || target.contains(':') {
        return Err("expected /NODE/PATH[:/CONTAINER/PATH][:ro]".to_owned());
    }
    Ok(Mount {
        source: source.to_owned(),
        target: target.to_owned(),
        read_only,
        ..Mount::default()
    })
}

/// Names of partitions, separated by commas.
pub fn partitions(text: &str) -> Result<String, String> {
    let names: Vec<&str> = text.split(',').map(str::trim).collect();
    if names.contains(&"") {
        return Err("expected a partition, or several such as short,long".to_owned());
    }
    Ok(names.join(","))
}

/// `JOB` or `JOB:HOW` as a condition in Slurm's spelling.
pub fn after(text: &str) -> Result<After, String> {
    const WORDS: [(&str, &str); 5] = [
        ("ok", "afterok"),
        ("notok", "afternotok"),
        ("any", "afterany"),
        ("begun", "after"),
        ("each", "aftercorr"),
    ];
    let (job, how) = text.split_once(':').unwrap_or((text, "ok"));
    let known = WORDS.iter().find(|(known, _)| *known == how);
    let Some((_, word)) = known.filter(|_| !job.is_empty()) else {
        return Err("use JOB, or JOB:ok, JOB:notok, JOB:any, JOB:begun or JOB:each".to_owned());
    };
    Ok(After(format!("{word}:{job}")))
}

/// Formats bytes as a flag value, in the largest unit that divides them exactly.
#[must_use]
pub fn exact_size(bytes: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let whole = units
        .iter()
        .find(|(_, shift)| bytes.trailing_zeros() >= *shift);
    match whole {
        Some((unit, shift)) if bytes > 0 => format!("{}{unit}", bytes >> shift),
        Some(_) | None => format!("{bytes}B"),
    }
}

//! Parsers for the values of `sbatch` options: sizes, times, node lists, GRES and others.

use mete_sdk::model::{Bytes, Span};

use super::layout::SbatchRequest;
use super::option::JobOption;
use crate::submit::rules::{SignalAhead, signal_number};

/// Maximum number of names in a node list.
const MAX_NODES: usize = 10_000;

pub(super) fn count(text: &str) -> Result<u32, String> {
    let count = text.parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| "expected a whole number of at least 1".to_owned())
}

/// Reads `--nodes`. For a range such as `4-8`, uses the minimum.
pub(super) fn nodes(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    let least = text.split('-').next().unwrap_or_default();
    asked.nodes = Some(count(least)?);
    Ok(())
}

/// `4G`, `500M`; without a unit in MiB.
pub(super) fn bytes(text: &str) -> Result<Bytes, String> {
    let text = text.trim_end_matches(['B', 'b']);
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit: u64 = match text.get(digits.len()..).unwrap_or_default() {
        "K" | "k" => 1 << 10,
        "" | "M" | "m" => 1 << 20,
        "G" | "g" => 1 << 30,
        "T" | "t" => 1 << 40,
        _ => return Err("the unit must be K, M, G or T".to_owned()),
    };
    let count: Option<u64> = digits.parse().ok();
    let bytes = count.and_then(|count| count.checked_mul(unit));
    bytes
        .map(Bytes)
        .ok_or_else(|| "expected a whole number followed by K, M, G or T".to_owned())
}

pub(super) fn time(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    span(asked, JobOption::Time, text)
}

pub(super) fn time_min(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    span(asked, JobOption::TimeMin, text)
}

/// `90` minutes, `10:00`, `2:00:00`, `1-12`, `1-12:30`, `1-12:30:00`; `0` and `UNLIMITED` are none.
fn span(
    asked: &mut SbatchRequest,
    option: fn(Span) -> JobOption,
    text: &str,
) -> Result<(), String> {
    let bad = || "use minutes, hours:minutes:seconds or days-hours:minutes:seconds".to_owned();
    if text == "0" || text.eq_ignore_ascii_case("unlimited") || text == "-1" {
        return Ok(());
    }
    let (days, rest) = match text.split_once('-') {
        Some((days, rest)) => (Some(days.parse::<u64>().map_err(|_| bad())?), rest),
        None => (None, text),
    };
    let parts: Result<Vec<u64>, _> = rest.split(':').map(str::parse).collect();
    let parts = parts.map_err(|_| bad())?;
    let (hours, minutes, seconds) = match (days.is_some(), parts.as_slice()) {
        (true, [hours]) => (*hours, 0, 0),
        (true, [hours, minutes]) => (*hours, *minutes, 0),
        (false, [minutes]) => (0, *minutes, 0),
        (false, [minutes, seconds]) => (0, *minutes, *seconds),
        (_, [hours, minutes, seconds]) => (*hours, *minutes, *seconds),
        _ => return Err(bad()),
    };
    let times = [
        (days.unwrap_or(0), 86_400),
        (hours, 3_600),
        (minutes, 60),
        (seconds, 1),
    ];
    let seconds = times.iter().try_fold(0_u64, |sum, (count, unit)| {
        sum.checked_add(count.checked_mul(*unit)?)
    });
    let seconds = seconds.filter(|seconds| (1..=315_360_000).contains(seconds));
    asked.set(option(Span::seconds(seconds.ok_or_else(bad)?)));
    Ok(())
}

pub(super) fn name(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    asked.set(JobOption::Name(text.to_owned()));
    Ok(())
}

/// `B:USR1@60`, in seconds.
pub(super) fn signal(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    let mut rest = text;
    let mut to_script = false;
    while let Some((mark, behind)) = rest.split_once(':') {
        to_script |= mark.contains('B');
        rest = behind;
    }
    if !to_script {
        return Err(format!(
            "without B:, Slurm signals only srun steps; write B:{rest} and forward the signal in \
             the script"
        ));
    }
    let (signal, before) = rest.split_once('@').unwrap_or((rest, "60"));
    asked.set(JobOption::Signal(SignalAhead {
        signal: signal_number(signal)?,
        before: Span::seconds(count(before)?.into()),
    }));
    Ok(())
}

/// Maps Slurm features to node labels: `a&b` requires both, and `cpu=a|b` either value.
/// Alternatives that all name GPUs, such as `v100|t4`, are the acceptable GPU models.
pub(super) fn features(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    if text.contains('|') && text.split('|').all(is_gpu_model) {
        asked.set(JobOption::GpuModels(text.replace('|', ",")));
        return Ok(());
    }
    if text.contains(['[', '(', '*']) || (text.contains('|') && !text.contains('=')) {
        return Err(
            "only features joined by & are supported; for alternatives, use mete submit \
             --constraint LABEL=a|b or --gpu-model a,b"
                .to_owned(),
        );
    }
    for feature in text.split(['&', ',']) {
        asked.set(JobOption::Constraint(feature.to_owned()));
    }
    Ok(())
}

/// Whether a feature is an NVIDIA or AMD product series followed by a number.
fn is_gpu_model(feature: &str) -> bool {
    const SERIES: [&str; 14] = [
        "a", "b", "gb", "gh", "gtx", "h", "k", "l", "mi", "p", "rtx", "rtxa", "t", "v",
    ];
    let series = feature.split_once(|c: char| c.is_ascii_digit());
    feature.chars().all(|c| c.is_ascii_alphanumeric())
        && series.is_some_and(|(series, _)| SERIES.contains(&series.to_lowercase().as_str()))
}

/// `gpu:a100:2`, `gpu:2`, `gpu`; several with commas.
pub(super) fn gres(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    for one in text.split(',') {
        let one = one.strip_prefix("gres/").unwrap_or(one);
        match one.split_once(':') {
            _ if one == "none" => {}
            _ if one == "gpu" => asked.gpus("1", 1)?,
            Some(("gpu", count)) => asked.gpus(count, 1)?,
            _ => {
                return Err(format!(
                    "'{one}' is not a GPU; use mete submit --device CLASS=N"
                ));
            }
        }
    }
    Ok(())
}

/// `matlab:2,ansys`.
pub(super) fn licences(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    if text.contains(['@', '|']) {
        return Err("licence servers and alternatives are not supported; write NAME:N".to_owned());
    }
    for licence in text.split([',', ';']) {
        let (name, count) = licence.split_once([':', '=']).unwrap_or((licence, "1"));
        asked.set(JobOption::Licence(format!("{name}={count}")));
    }
    Ok(())
}

pub(super) fn hint(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    match text {
        "nomultithread" | "compute_bound" => asked.switch(JobOption::WholeCores),
        "multithread" | "memory_bound" => Ok(()),
        _ => Err("use nomultithread or multithread".to_owned()),
    }
}

pub(super) fn threads(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    match text {
        "1" => asked.switch(JobOption::WholeCores),
        _ => Err("only 1 is supported, which allocates whole cores".to_owned()),
    }
}

pub(super) fn unmet(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    match text {
        "yes" => Ok(()),
        "no" => asked.switch(JobOption::KeepUnmet),
        _ => Err("use yes or no".to_owned()),
    }
}

pub(super) fn open_mode(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    match text {
        "append" => asked.switch(JobOption::Append),
        "truncate" => Ok(()),
        _ => Err("use append or truncate".to_owned()),
    }
}

/// Converts `--nice` to a priority. A mete priority point is worth ten minutes of waiting, so 100
/// nice points make one.
pub(super) fn nice(asked: &mut SbatchRequest, text: &str) -> Result<(), String> {
    let nice: i64 = match text {
        "" => 100,
        text => text
            .parse()
            .map_err(|_| "expected a whole number".to_owned())?,
    };
    let steps = nice.unsigned_abs().div_ceil(100);
    let sign = if nice < 0 { "" } else { "-" };
    asked.set(JobOption::Priority(format!("{sign}{steps}")));
    Ok(())
}

/// Expands a host list such as `n1,rack[2-4,7]`.
pub(super) fn node_names(text: &str) -> Result<Vec<String>, String> {
    let bad = || format!("'{text}' is not a node list such as n1,n[2-4]");
    let mut names = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest.find([',', '[']).unwrap_or(rest.len());
        let (head, behind) = rest.split_at(end);
        if let Some(inside) = behind.strip_prefix('[') {
            let (ranges, behind) = inside.split_once(']').ok_or_else(bad)?;
            for range in ranges.split(',') {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                let numbers = (first.parse::<u32>(), last.parse::<u32>());
                let (Ok(from), Ok(to)) = numbers else {
                    return Err(bad());
                };
                let most = u32::try_from(MAX_NODES).unwrap_or(u32::MAX);
                if to < from || to - from > most {
                    return Err(bad());
                }
                let width = first.len();
                names.extend((from..=to).map(|number| format!("{head}{number:0width$}")));
            }
            rest = behind;
        } else {
            names.push(head.to_owned());
            rest = behind;
        }
        rest = rest.strip_prefix(',').unwrap_or(rest);
        if names.len() > MAX_NODES {
            return Err(bad());
        }
    }
    if names.is_empty() || names.iter().any(String::is_empty) {
        return Err(bad());
    }
    Ok(names)
}

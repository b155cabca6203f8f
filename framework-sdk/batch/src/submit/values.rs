//! Parsers for the values of job flags and job files. Each error says what is expected.

use std::collections::BTreeMap;

use mete_proto::types::v1::Mount;
use mete_sdk::model::quantity::LARGEST;
use mete_sdk::model::quota::{Band, CountedName};
use mete_sdk::model::text::BadText;
use mete_sdk::model::{Bytes, MilliCpu, Span};

use super::rules::After;

/// `NAME=VALUE`; the value may be empty and may hold further `=`.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        Some(_) | None => Err("expected NAME=VALUE".to_owned()),
    }
}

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

/// A non-empty string, so that an unset shell variable does not silently select the default.
pub fn some_text(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the value is empty; omit the flag to use the default".to_owned());
    }
    Ok(text.to_owned())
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

/// Collects pairs into a map, and rejects a name that is given twice.
pub fn once(
    pairs: impl IntoIterator<Item = (String, String)>,
) -> Result<BTreeMap<String, String>, String> {
    let mut all = BTreeMap::new();
    for (name, value) in pairs {
        if let Some(before) = all.insert(name.clone(), value.clone()) {
            return Err(format!(
                "'{name}' is given twice, as '{before}' and as '{value}'; give it once"
            ));
        }
    }
    Ok(all)
}

/// `32GiB`, `500MB`, `0`. A bare number is refused: hardly anybody means bytes by it.
pub fn bytes(text: &str) -> Result<Bytes, String> {
    let bare = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if bare && text.bytes().any(|byte| byte != b'0') {
        return Err(format!(
            "the unit is missing, such as {text}MiB or {text}GiB"
        ));
    }
    text.parse().map_err(|error| format!("{error}"))
}

/// A positive duration.
pub fn some_time(text: &str) -> Result<Span, String> {
    let span: Span = text.parse().map_err(|error| format!("{error}"))?;
    if span == Span::ZERO {
        return Err("must be at least 1ms, such as 30s or 5m".to_owned());
    }
    Ok(span)
}

/// A positive CPU amount.
pub fn some_cpus(text: &str) -> Result<MilliCpu, String> {
    match text.parse() {
        Ok(MilliCpu(0)) => Err("must be greater than zero, such as 2, 0.5 or 500m".to_owned()),
        Ok(cpus) => Ok(cpus),
        Err(error) => Err(format!("{error}")),
    }
}

/// A positive count.
pub fn some(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(0) => Err("expected a whole number from 1; omit the flag for none".to_owned()),
        Ok(number) => Ok(number),
        Err(_) => Err("expected a whole number from 1".to_owned()),
    }
}

/// A number of devices of one class.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceCount {
    /// Class without the kind's prefix, "gpu/a100".
    pub class: String,
    /// How many, or which part of one, in thousandths.
    pub milli: u64,
}

impl DeviceCount {
    fn read(class: String, count: &str) -> Result<Self, String> {
        let bad =
            || format!("'{count}' is not a device count; use 1, 2, … or a fraction such as 0.5");
        let MilliCpu(milli) = count.parse().map_err(|_| bad())?;
        let whole = milli >= 1000 && milli.is_multiple_of(1000);
        if milli == 0 || (milli > 1000 && !whole) {
            return Err(bad());
        }
        Ok(Self { class, milli })
    }
}

/// `N` or `N:MODEL`, read as devices of class `gpu` or `gpu/MODEL`.
pub fn gpus(text: &str) -> Result<DeviceCount, String> {
    match text.split_once(':') {
        Some((_, "")) => Err("the model after ':' is missing, such as 2:a100".to_owned()),
        Some((count, model)) => DeviceCount::read(format!("gpu/{model}"), count),
        None => DeviceCount::read("gpu".to_owned(), text),
    }
}

/// `CLASS=N`.
pub fn device_count(text: &str) -> Result<DeviceCount, String> {
    let form = || "expected CLASS=N, such as gpu/a100=2".to_owned();
    let (class, count) = text.split_once('=').ok_or_else(form)?;
    if class.is_empty() {
        return Err(form());
    }
    DeviceCount::read(class.to_owned(), count)
}

/// `2MiB=512`: huge pages of a size.
pub fn pages(text: &str) -> Result<(Bytes, u64), String> {
    let form =
        "expected SIZE=N, such as 2MiB=512, where SIZE is a power of two and N is at least 1";
    let (size, count) = text.split_once('=').ok_or(form)?;
    let size: Bytes = size.parse().map_err(|bad: BadText| bad.to_string())?;
    match count.parse() {
        Ok(count) if size.0.is_power_of_two() && (1..=LARGEST).contains(&count) => {
            Ok((size, count))
        }
        _ => Err(form.to_owned()),
    }
}

/// `matlab=2`, or `matlab` for one.
pub fn licence(text: &str) -> Result<(CountedName, u64), String> {
    let (name, count) = text.split_once('=').unwrap_or((text, "1"));
    let name = CountedName::new(name).map_err(|bad| bad.to_string())?;
    match count.parse() {
        Ok(count) if (1..=LARGEST).contains(&count) => Ok((name, count)),
        _ => Err("expected NAME=N, such as matlab=2, with a whole number from 1".to_owned()),
    }
}

/// A band by its name.
pub fn band(text: &str) -> Result<Band, String> {
    let mut all = Band::ALL.into_iter();
    all.find(|band| band.as_str() == text)
        .ok_or_else(|| "expected spill, batch, production or system".to_owned())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_read_a_count_a_part_and_a_model() {
        let device = |class: &str, milli| DeviceCount {
            class: class.to_owned(),
            milli,
        };
        assert_eq!(gpus("2"), Ok(device("gpu", 2000)));
        assert_eq!(gpus("1:a100"), Ok(device("gpu/a100", 1000)));
        assert_eq!(gpus("0.25"), Ok(device("gpu", 250)));
        assert_eq!(device_count("nic/mlx5=1"), Ok(device("nic/mlx5", 1000)));
        for bad in ["", "0", "1.5", "-1", "2:", "a100"] {
            assert!(gpus(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn memory_needs_a_unit() {
        assert_eq!(bytes("1.5GiB"), Ok(Bytes(3 << 29)));
        assert_eq!(bytes("0"), Ok(Bytes(0)));
        assert!(bytes("64").is_err_and(|error| error.contains("64MiB")));
        for bad in ["", "-1", "1XB", "100000EiB", "MiB"] {
            assert!(bytes(bad).is_err(), "{bad}");
        }
    }
}

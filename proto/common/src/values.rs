//! Parsers for the values in flags, settings, job files and quota files that the model has no type
//! for. Each error says what is expected.

use std::collections::BTreeMap;

use mete_model::constraints::DevicePredicate;
use mete_model::quantity::LARGEST;
use mete_model::quota::{Band, CountedName, HUNDRED_PERCENT, Kind, ReclaimPolicy};
use mete_model::task::DiskIo;
use mete_model::text::BadText;
use mete_model::{Bytes, MilliCpu, Span};

/// The label that names the rack of a simulated node.
pub const RACK: &str = "rack";

/// `NAME=VALUE`; the value may be empty and may hold further `=`.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        Some(_) | None => Err("expected NAME=VALUE".to_owned()),
    }
}

/// A non-empty string, so that an unset shell variable does not silently select the default.
pub fn some_text(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the value is empty; omit the flag to use the default".to_owned());
    }
    Ok(text.to_owned())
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

/// `32GiB`, `4G`, `500MB`, `0`. A bare number is refused, since it rarely means bytes.
pub fn bytes(text: &str) -> Result<Bytes, String> {
    let bare = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if bare && text.bytes().any(|byte| byte != b'0') {
        return Err(format!(
            "the unit is missing, such as {text}MiB or {text}GiB"
        ));
    }
    size(text)
}

/// Parses a size. `4G`, `4g` and `4Gi` are binary, as in Slurm and Docker. `4gb` is refused,
/// because `4GB` is decimal here and binary there.
fn size(text: &str) -> Result<Bytes, String> {
    text.parse().or_else(|error| {
        let short = text.strip_suffix(['b', 'B']).unwrap_or(text);
        let short = short.strip_suffix('i').unwrap_or(short).to_uppercase();
        match format!("{short}iB").parse::<Bytes>() {
            Ok(_) if text.ends_with(['b', 'B']) => Err(format!(
                "invalid unit in '{text}'; use {short}iB, or {short}B for powers of 10"
            )),
            Ok(size) => Ok(size),
            Err(_) => Err(format!("{error}")),
        }
    })
}

/// A positive duration: `1h30m`, `01:30:00` or `1-12:00:00`.
pub fn some_time(text: &str) -> Result<Span, String> {
    let span = match clock_span(text) {
        Some(span) => span,
        None => text
            .parse()
            .map_err(|error| format!("{error}, or [DAYS-]HH:MM:SS"))?,
    };
    if span == Span::ZERO {
        return Err("must be at least 1ms, such as 30s or 5m".to_owned());
    }
    Ok(span)
}

/// `H:M:S` or `D-H[:M[:S]]`. Slurm's `M` and `M:S` are left out: both are easily misread.
fn clock_span(text: &str) -> Option<Span> {
    let number = |digits: &str| {
        let parsed = digits.parse::<u32>().ok();
        parsed.filter(|_| !digits.starts_with('+')).map(u64::from)
    };
    let (days, clock) = text.split_once('-').unwrap_or(("0", text));
    let fields: Vec<u64> = clock.split(':').map(number).collect::<Option<_>>()?;
    if fields.len() > 3 || (fields.len() < 3 && clock == text) {
        return None;
    }
    let fields = std::iter::once(number(days)?).chain(fields);
    let seconds = fields.zip([86_400, 3_600, 60, 1]);
    let seconds = seconds.map(|(count, unit)| count.saturating_mul(unit));
    Some(Span::seconds(seconds.sum()))
}

/// A positive CPU amount.
pub fn some_cpus(text: &str) -> Result<MilliCpu, String> {
    match text.parse() {
        Ok(MilliCpu(0)) => Err("must be greater than zero, such as 2, 0.5 or 500m".to_owned()),
        Ok(cpus) => Ok(cpus),
        Err(error) => Err(format!("{error}")),
    }
}

/// An I/O weight.
pub fn io_weight(text: &str) -> Result<u32, String> {
    let weight = text.parse().ok();
    weight
        .filter(|it| (1..=DiskIo::MAX_WEIGHT).contains(it))
        .ok_or_else(|| format!("expected a whole number from 1 to {}", DiskIo::MAX_WEIGHT))
}

/// I/O limits per second: `100MiB` for both directions, or `read=1GiB,write-iops=500`.
pub fn io_limit(text: &str) -> Result<DiskIo, String> {
    let bps = |size: &str| match bytes(size.strip_suffix("/s").unwrap_or(size))? {
        Bytes(0) => Err("a limit must be above 0; omit it for none".to_owned()),
        Bytes(bps) => Ok(bps),
    };
    let mut io = DiskIo::default();
    for part in text.split(',').map(str::trim) {
        match part.split_once('=') {
            None => (io.read_bps, io.write_bps) = (bps(part)?, bps(part)?),
            Some(("read", size)) => io.read_bps = bps(size)?,
            Some(("write", size)) => io.write_bps = bps(size)?,
            Some(("read-iops", count)) => io.read_iops = some(count)?,
            Some(("write-iops", count)) => io.write_iops = some(count)?,
            Some((key, _)) => {
                return Err(format!(
                    "unknown limit '{key}'; use read, write, read-iops or write-iops"
                ));
            }
        }
    }
    io.check()?;
    Ok(io)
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
    /// The number of devices, and the thousandths of each.
    #[must_use]
    pub fn count_and_milli(&self) -> (u32, u32) {
        let whole = u32::try_from(self.milli / 1000).unwrap_or(u32::MAX);
        let part = u32::try_from(self.milli).unwrap_or(1000);
        if whole == 0 { (1, part) } else { (whole, 1000) }
    }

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
        Some((_, models)) if models.contains([',', '|']) => Err(
            "only one model may follow ':'; for several, use --gpu-model v100,t4 or a list of models"
                .to_owned(),
        ),
        Some((model, count)) if model.starts_with(char::is_alphabetic) => {
            Err(format!("the count comes first, such as {}:{model}", count.parse().unwrap_or(2)))
        }
        Some((count, model)) => DeviceCount::read(format!("gpu/{model}"), count),
        None => DeviceCount::read("gpu".to_owned(), text),
    }
}

/// `v100,t4`: the acceptable GPU models.
pub fn gpu_models(text: &str) -> Result<DevicePredicate, String> {
    DevicePredicate::gpu_models(text).map_err(|bad| format!("expected {}", bad.rule))
}

/// `40GB`: the minimum memory of each GPU.
pub fn gpu_memory(text: &str) -> Result<DevicePredicate, String> {
    DevicePredicate::gpu_memory(bytes(text)?).map_err(|bad| format!("expected {}", bad.rule))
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
    let (page, count) = text.split_once('=').ok_or(form)?;
    let size = size(page)?;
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

/// `host:port`.
pub fn host_port(text: &str) -> Result<String, String> {
    let bad = || "expected HOST:PORT, such as 127.0.0.1:7443".to_owned();
    let (host, port) = text.rsplit_once(':').ok_or_else(bad)?;
    let plain = !host.is_empty() && !host.contains(['/', ' ', '@', '?', '#']);
    match port.parse::<u16>() {
        Ok(port) if plain && port > 0 => Ok(text.to_owned()),
        Ok(_) | Err(_) => Err(bad()),
    }
}

/// A local port and the task port that it is forwarded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortPair {
    /// The local port; 0 picks a free one.
    pub local: u16,
    /// The task's port.
    pub remote: u16,
}

/// `REMOTE` or `LOCAL:REMOTE`.
pub fn port_pair(text: &str) -> Result<PortPair, String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse(), remote.parse()) {
        (Ok(local), Ok(remote)) if remote != 0 => Ok(PortPair { local, remote }),
        _ => Err(
            "expected PORT or LOCAL:PORT, such as 9000:8080; ports are 1 to 65535, and LOCAL may \
             be 0 to pick a free port"
                .to_owned(),
        ),
    }
}

/// The `--watch` interval: `2`, `0.5` or `500ms`. `0` means "on every change".
pub fn pause(text: &str) -> Result<Span, String> {
    let form = || "expected seconds, such as 2 or 0.5, or a duration such as 500ms".to_owned();
    let milli = text
        .parse::<MilliCpu>()
        .map(|seconds| Span(seconds.0))
        .ok()
        .filter(|_| !text.ends_with('m'));
    let span = milli.or_else(|| text.parse().ok()).ok_or_else(form)?;
    if span.0 != 0 && span.0 < 100 || span.0 > 86_400_000 {
        return Err("the interval must be between 0.1 seconds and one day".to_owned());
    }
    Ok(span)
}

/// A path, made absolute because daemons and their children change directory.
pub fn directory(text: &str) -> Result<std::path::PathBuf, String> {
    std::path::absolute(text).map_err(|error| error.to_string())
}

/// A master by its node id: `m2` or `2`.
pub fn master(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix('m').unwrap_or(text);
    match number.parse() {
        Ok(0) => Err("masters are numbered from 1, such as m1".to_owned()),
        Ok(id) => Ok(id),
        Err(_) => Err("expected a master's number, such as m2".to_owned()),
    }
}

/// Checks that a node name passes the masters' rule and is also usable as a file name.
///
/// # Errors
/// The name and the rule that it broke.
pub fn check_node_name(name: &str) -> Result<(), BadText> {
    mete_model::text::check_node_name(name)?;
    if name.starts_with('.') || name.contains('/') {
        let rule = "a file name that has no '/' and does not begin with '.'";
        return Err(BadText::new("node name", name, rule));
    }
    Ok(())
}

/// A node name, validated as agents and masters validate it.
pub fn node_name(text: &str) -> Result<String, String> {
    check_node_name(text).map_err(|bad| format!("expected {}", bad.rule))?;
    Ok(text.to_owned())
}

/// A cluster ID. The nil UUID is rejected because it means "no cluster" everywhere.
pub fn cluster(text: &str) -> Result<uuid::Uuid, String> {
    let example = "such as 3f0c2a9e-5d1b-4c7e-9f60-1a2b3c4d5e6f";
    match text.parse::<uuid::Uuid>() {
        Ok(id) if id.is_nil() => Err(format!(
            "a cluster ID cannot be all zeros; use the ID that the first `master init` printed, \
             {example}"
        )),
        Ok(id) => Ok(id),
        Err(_) => Err(format!(
            "expected a cluster ID of 32 hexadecimal digits, {example}"
        )),
    }
}

/// `CLASS=ID` of a device that a node has.
pub fn device_id(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((class, id)) if !class.is_empty() && !id.is_empty() => {
            Ok((class.to_owned(), id.to_owned()))
        }
        Some(_) | None => Err("expected CLASS=ID, such as gpu/a100=GPU-7f3a".to_owned()),
    }
}

/// A weight, in thousandths.
pub fn weight(text: &str) -> Result<u32, String> {
    let bad = || "a weight is a number such as 1, 2.5, 0.1 or 0".to_owned();
    let MilliCpu(milli) = text.parse().map_err(|_| bad())?;
    if text.ends_with('m') {
        return Err(bad());
    }
    u32::try_from(milli).map_err(|_| bad())
}

/// A resource kind. Plurals, capitals and `ram` mean the built-in kind; `dev/NAME` is always a
/// device class.
pub fn quota_kind(text: &str) -> Result<Kind, String> {
    let (head, model) = text.split_at(text.find('/').unwrap_or(text.len()));
    let head = match (head.to_ascii_lowercase().as_str(), model) {
        ("cpu" | "cpus" | "vcpu" | "vcpus", "") => "cpu",
        ("mem" | "memory" | "ram", "") => "mem",
        ("disk" | "disks", "") => "disk",
        ("xcpu" | "xcpus", "") => "xcpu",
        ("gpu" | "gpus", _) => "gpu",
        _ => head,
    };
    let kind = format!("{head}{model}").parse();
    kind.map_err(|bad: BadText| bad.to_string())
}

/// What a guarantee, reserve or limit of one kind is set to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaValue {
    /// `none`.
    Unset,
    /// In the kind's unit.
    Amount(u64),
    /// In thousandths of a percent.
    Percent(u64),
}

/// One `KIND=AMOUNT` of a guarantee, reserve or limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaEntry {
    /// The kind that is meant.
    pub kind: Kind,
    /// The kind as the API reads the same spelling: for `cpus`, a device class.
    pub literal: Kind,
    /// What it is set to.
    pub value: QuotaValue,
}

/// Like [`quota_amount`], or a percentage: `cpu=25%`.
pub fn quota_entry(text: &str) -> Result<QuotaEntry, String> {
    let (name, amount) = text.split_once('=').unwrap_or((text, ""));
    let (kind, value) = if let Some(number) = amount.strip_suffix('%') {
        let milli = number.trim_end().parse().map(|MilliCpu(milli)| milli).ok();
        let milli = milli.filter(|milli| *milli <= HUNDRED_PERCENT && !number.contains('m'));
        let milli = milli.ok_or("a percentage is from 0% to 100%, with at most three decimals")?;
        (quota_kind(name)?, QuotaValue::Percent(milli))
    } else {
        let (kind, amount) = quota_amount(text)?;
        (kind, amount.map_or(QuotaValue::Unset, QuotaValue::Amount))
    };
    let literal = name.parse().unwrap_or_else(|_| kind.clone());
    Ok(QuotaEntry {
        kind,
        literal,
        value,
    })
}

/// An amount of a kind, or `none` to unset it: `cpu=8`, `mem=16GiB`, `gpu/a100=2`, `xcpu=4`.
pub fn quota_amount(text: &str) -> Result<(Kind, Option<u64>), String> {
    let form = "expected KIND=AMOUNT, such as cpu=8, mem=16GiB, gpu=4, gpu/a100=2, \
                count/licence=10, or KIND=none";
    let (kind, amount) = text.split_once('=').ok_or(form)?;
    let kind = quota_kind(kind)?;
    if amount.ends_with('%') {
        return Err("a percentage is not allowed here; give an amount".to_owned());
    }
    if amount == "none" {
        return Ok((kind, None));
    }
    let amount = match &kind {
        Kind::Cpu => amount.parse().map(|MilliCpu(milli)| milli).ok(),
        Kind::Memory | Kind::Disk => Some(size(amount)?.0),
        // A device has thousandths as a CPU has.
        Kind::Device(_) => amount.parse().map(|MilliCpu(milli)| milli).ok(),
        Kind::PinnedCpu | Kind::Counted(_) => amount.parse().ok(),
    };
    Ok((kind, Some(amount.ok_or(form)?)))
}

/// `matlab=20` or `matlab=none`.
pub fn counted(text: &str) -> Result<(Kind, Option<u64>), String> {
    let form = "expected NAME=NUMBER, such as matlab=20, or NAME=none";
    if text.starts_with("count/") || !text.contains('=') {
        return Err(form.to_owned());
    }
    quota_amount(&format!("count/{text}")).map_err(|_| form.to_owned())
}

/// A reclaim policy by name.
pub fn reclaim_policy(text: &str) -> Result<ReclaimPolicy, String> {
    let mut all = ReclaimPolicy::ALL.into_iter();
    all.find(|policy| policy.as_str() == text)
        .ok_or_else(|| "expected never, guarantee or fair".to_owned())
}

/// Where a stream of events begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    /// After this revision.
    Revision(u64),
    /// This many milliseconds ago.
    Ago(u64),
}

/// `88213` or `5m`.
pub fn since(text: &str) -> Result<Since, String> {
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        let revision = text
            .parse()
            .map_err(|_| "the revision is too large".to_owned())?;
        return Ok(Since::Revision(revision));
    }
    let ago = text.parse::<Span>();
    let form = "expected a revision such as 88213 or a duration such as 5m";
    ago.map(|ago| Since::Ago(ago.0))
        .map_err(|_| form.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_unambiguous_clock_durations() {
        for (text, minutes) in [
            ("01:30:00", 90),
            ("1-12:00:00", 2160),
            ("2-0", 2880),
            ("0-1:30", 90),
        ] {
            assert_eq!(some_time(text), Ok(Span::minutes(minutes)));
        }
        for bad in [
            "30", "1:30", "0:0:0", "1:2:3:4", "-1:00:00", "1-", "1::0", "1-+2",
        ] {
            assert!(some_time(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn short_size_units_are_binary() {
        for text in ["64G", "64g", "64Gi", "65536M"] {
            assert_eq!(bytes(text), Ok(Bytes(64 << 30)));
        }
        assert_eq!(bytes("64GB"), Ok(Bytes(64_000_000_000)));
        for text in ["64gb", "64Gb", "64gib"] {
            let expected = format!("invalid unit in '{text}'; use 64GiB, or 64GB for powers of 10");
            assert_eq!(bytes(text), Err(expected.clone()));
            assert_eq!(quota_amount(&format!("mem={text}")), Err(expected));
        }
    }

    #[test]
    fn parses_gpu_count_and_model() {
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

    #[test]
    fn rejects_zero() {
        assert_eq!((some("1"), some_cpus("1m")), (Ok(1), Ok(MilliCpu(1))));
        for text in ["0", "-1", "many", "1.5", ""] {
            let fault = some(text).expect_err(text);
            assert!(fault.contains("a whole number from 1"), "{fault}");
        }
        for text in ["0", "0m", "0.0"] {
            let fault = some_cpus(text).expect_err(text);
            assert!(fault.contains("greater than zero"), "{fault}");
        }
        let fault = master("0").expect_err("no master");
        assert!(fault.contains("from 1"), "{fault}");
        assert_eq!(master("m0").expect_err("no master"), fault);
    }

    #[test]
    fn rejects_nil_cluster_id() {
        let fault = cluster("00000000-0000-0000-0000-000000000000").expect_err("nil");
        assert!(fault.contains("zeros"), "{fault}");
        assert!(
            cluster("abc")
                .expect_err("no id")
                .contains("32 hexadecimal")
        );
        cluster("3f0c2a9e-5d1b-4c7e-9f60-1a2b3c4d5e6f").expect("an id");
    }

    #[test]
    fn address_needs_host_and_port() {
        assert_eq!(host_port("m1:7443"), Ok("m1:7443".to_owned()));
        assert_eq!(host_port("[::1]:7443"), Ok("[::1]:7443".to_owned()));
        for bad in [
            "m1",
            ":7443",
            "m1:",
            "m1:0",
            "http://m1:1",
            "m1:70000",
            "a b:1",
        ] {
            assert!(host_port(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parses_weights() {
        assert_eq!((weight("2.5"), weight("0")), (Ok(2500), Ok(0)));
        for bad in ["-1", "500m", "x", "0.0001", "99999999"] {
            assert!(weight(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parses_revision_or_duration() {
        assert_eq!(since("88213"), Ok(Since::Revision(88_213)));
        assert_eq!(since("5m"), Ok(Since::Ago(300_000)));
        assert!(since("yesterday").is_err());
    }

    #[test]
    fn parses_intervals_and_timeouts() {
        assert_eq!(pause("2"), Ok(Span::seconds(2)));
        assert_eq!(pause("0.5"), Ok(Span(500)));
        assert_eq!(pause("500ms"), Ok(Span(500)));
        for bad in ["x", "-1", "0.01", "2m0", "100000"] {
            assert!(pause(bad).is_err(), "{bad}");
        }
        assert_eq!(some_time("5s"), Ok(Span::seconds(5)));
        assert!(some_time("0s").is_err_and(|error| error.contains("at least 1ms")));
    }
}

//! Parsers for flag values that the model has no type for. Each error says what is expected.
//! Those that job files share come from `mete-batch`.

use mete_agent::discover::part::{MIN_CPU_MILLI, MIN_MEMORY_BYTES};
use mete_model::quota::{HUNDRED_PERCENT, Insist, Kind, ReclaimPolicy};
use mete_model::text::BadText;
use mete_model::{Bytes, MilliCpu, Span};

pub use mete_batch::submit::values::{
    DeviceCount, band, bytes, device_count, gpus, key_value, licence, once, pages, some, some_cpus,
    some_text, some_time,
};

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

/// `CPUS,MEMORY` of one agent's share of its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// CPUs.
    pub cpu: MilliCpu,
    /// Memory.
    pub memory: Bytes,
}

/// `500m,1GiB`; the minimum is `10m,64MiB`.
pub fn share(text: &str) -> Result<Share, String> {
    let form = || "expected CPUS,MEMORY, such as 500m,1GiB".to_owned();
    let (cpu, memory) = text.split_once(',').ok_or_else(form)?;
    let cpu: MilliCpu = cpu.trim().parse().map_err(|error| format!("{error}"))?;
    let memory = bytes(memory.trim())?;
    if cpu.0 < MIN_CPU_MILLI || memory.0 < MIN_MEMORY_BYTES {
        return Err(format!(
            "the minimum share is {} CPUs and {} (10m,64MiB)",
            MilliCpu(MIN_CPU_MILLI),
            Bytes(MIN_MEMORY_BYTES)
        ));
    }
    Ok(Share { cpu, memory })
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

/// A node name, validated as agents and masters validate it.
pub fn node_name(text: &str) -> Result<String, String> {
    mete_agent::config::check_node_name(text).map_err(|bad| bad.rule.to_owned())?;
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

/// `true`, `false` or `inherit`.
pub fn insist(text: &str) -> Result<Insist, String> {
    match text {
        "true" => Ok(Insist::On),
        "false" => Ok(Insist::Off),
        "inherit" | "none" => Ok(Insist::Inherit),
        _ => Err("expected true, false or inherit".to_owned()),
    }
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
        Kind::Memory | Kind::Disk => amount.parse().map(|Bytes(bytes)| bytes).ok(),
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
    let ago = text.parse::<mete_model::Span>();
    let form = "expected a revision such as 88213 or a duration such as 5m";
    ago.map(|ago| Since::Ago(ago.0))
        .map_err(|_| form.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_of_something_is_refused_and_says_what_is_permitted() {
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
    fn no_cluster_has_the_id_of_zeros() {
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
    fn an_address_needs_a_host_and_a_port() {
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
    fn a_weight_is_exact_to_a_thousandth_and_may_be_nothing() {
        assert_eq!((weight("2.5"), weight("0")), (Ok(2500), Ok(0)));
        for bad in ["-1", "500m", "x", "0.0001", "99999999"] {
            assert!(weight(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn since_is_a_revision_or_a_length_of_time() {
        assert_eq!(since("88213"), Ok(Since::Revision(88_213)));
        assert_eq!(since("5m"), Ok(Since::Ago(300_000)));
        assert!(since("yesterday").is_err());
    }

    #[test]
    fn a_share_is_cpus_and_memory() {
        let half = Share {
            cpu: MilliCpu(500),
            memory: Bytes(1 << 30),
        };
        assert_eq!(share("500m,1GiB"), Ok(half));
        for bad in ["1", "1,", ",1GiB", "1,1XB"] {
            assert!(share(bad).is_err(), "{bad}");
        }
        for small in ["0,0", "9m,1GiB", "1,63MiB"] {
            assert!(share(small).is_err_and(|error| error.contains("10m,64MiB")));
        }
    }

    #[test]
    fn a_pause_is_seconds_and_a_timeout_more_than_nothing() {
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

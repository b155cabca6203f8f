//! Slices of CPU cache and memory bandwidth, in the syntax of resctrl's `schemata` file.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// One domain of a line in a `schemata` file of resctrl: `L3:0=f0`, `MB:1=50`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slice {
    /// Which cache, or the bandwidth: `L3`, `MB`.
    pub resource: String,
    /// The kernel's number of the cache.
    pub domain: u32,
    /// A bitmask of cache ways, or a percentage of the bandwidth.
    pub amount: u64,
}

/// The text is not a valid [`Slice`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' is not a valid cache slice: expected a resctrl schemata line with one domain, such as \
     L3:0=f0 for four ways or MB:0=50 for half of the bandwidth"
)]
pub struct BadSlice(String);

impl Slice {
    /// Whether the amount is a percentage rather than a bitmask.
    #[must_use]
    pub fn is_bandwidth(&self) -> bool {
        is_bandwidth(&self.resource)
    }

    /// The cache's NUMA node. Memory bandwidth belongs to the last-level cache.
    pub(crate) fn numa_node(&self, sysfs: &Path) -> Option<u32> {
        let level = if self.resource.starts_with("L2") {
            2
        } else {
            3
        };
        let names = |directory: &Path| {
            let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
            entries.filter_map(|entry| entry.file_name().into_string().ok())
        };
        let number = |file: PathBuf| -> Option<u32> {
            std::fs::read_to_string(file).ok()?.trim().parse().ok()
        };
        let all = sysfs.join("devices/system/cpu");
        let mut cpus = names(&all).map(|name| all.join(name));
        let cpu = cpus.find(|cpu| {
            let caches = cpu.join("cache");
            names(&caches).any(|name| {
                let cache = caches.join(name);
                number(cache.join("level")) == Some(level)
                    && number(cache.join("id")) == Some(self.domain)
            })
        })?;
        names(&cpu).find_map(|name| name.strip_prefix("node")?.parse().ok())
    }

    /// The amount as the kernel reads and writes it.
    #[must_use]
    pub fn value(&self) -> String {
        if self.is_bandwidth() {
            self.amount.to_string()
        } else {
            format!("{:x}", self.amount)
        }
    }
}

/// The default group of resctrl, in which the others are made.
#[must_use]
pub fn root(sysfs: &Path) -> PathBuf {
    sysfs.join("fs/resctrl")
}

/// Whether resctrl is mounted.
#[must_use]
pub fn can_divide(root: &Path) -> bool {
    root.join("schemata").is_file()
}

fn is_bandwidth(resource: &str) -> bool {
    matches!(resource, "MB" | "SMBA")
}

impl FromStr for Slice {
    type Err = BadSlice;

    fn from_str(text: &str) -> Result<Self, BadSlice> {
        let read = || {
            let (resource, rest) = text.split_once(':')?;
            let (domain, amount) = rest.split_once('=')?;
            let amount = match resource {
                "L2" | "L2CODE" | "L2DATA" | "L3" | "L3CODE" | "L3DATA" => {
                    u64::from_str_radix(amount, 16).ok()?
                }
                _ if is_bandwidth(resource) => amount.parse().ok()?,
                _ => return None,
            };
            Some(Self {
                resource: resource.to_owned(),
                domain: domain.parse().ok()?,
                amount,
            })
        };
        let slice = read().filter(|slice| slice.amount > 0);
        slice.ok_or_else(|| BadSlice(text.to_owned()))
    }
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}={}", self.resource, self.domain, self.value())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemata_syntax_round_trips() {
        for text in ["L3:0=f0", "L2CODE:12=1", "MB:1=50"] {
            let slice: Slice = text.parse().expect("a slice");
            assert_eq!(slice.to_string(), text);
        }
        for text in [
            "",
            "L3",
            "L3:0",
            "L3:0=0",
            "L3:0=g",
            "L1:0=f",
            "MB:0=f0",
            "L3:0=f;1=f",
        ] {
            text.parse::<Slice>().expect_err(text);
        }
    }
}

//! The size of simulated nodes, spelled like quota amounts: `cpu=64,mem=512GiB,gpu/a100=8`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::str::FromStr;

use mete_model::cpu_set::LARGEST_CPU;
use mete_model::quota::Kind;
use mete_model::{Bytes, ClassPath, MilliCpu};

use crate::values;

const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;

/// GPUs of one node, of all models together.
const MAX_GPUS: u64 = 256;

/// What each simulated node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FakeSize {
    /// CPUs.
    pub cpu: MilliCpu,
    /// Memory.
    pub memory: Bytes,
    /// Disk.
    pub disk: Bytes,
    /// The class of each GPU.
    pub gpus: Vec<ClassPath>,
}

impl Default for FakeSize {
    fn default() -> Self {
        Self {
            cpu: MilliCpu(16_000),
            memory: Bytes(64 << 30),
            disk: Bytes(TIB),
            gpus: Vec::new(),
        }
    }
}

impl FromStr for FakeSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (mut size, mut seen) = (Self::default(), BTreeSet::new());
        for part in text.split(',') {
            let (kind, amount) = values::quota_amount(part)?;
            let amount = amount.unwrap_or(0);
            if !seen.insert(kind.clone()) {
                return Err(format!("{part}: this kind is given twice"));
            }
            let within = |range: RangeInclusive<u64>| {
                let (min, max) = (kind.amount(*range.start()), kind.amount(*range.end()));
                let fault = || format!("{part}: must be between {min} and {max}");
                range.contains(&amount).then_some(amount).ok_or_else(fault)
            };
            match &kind {
                Kind::Cpu => {
                    size.cpu = MilliCpu(within(1000..=(u64::from(LARGEST_CPU) + 1) * 1000)?)
                }
                Kind::Memory => size.memory = Bytes(within(MIB..=64 * TIB)?),
                Kind::Disk => size.disk = Bytes(within(MIB..=64 * TIB)?),
                Kind::Device(class) if class.is_gpu() => {
                    let total = (amount / 1000).saturating_add(size.gpus.len() as u64);
                    if !amount.is_multiple_of(1000) || total > MAX_GPUS {
                        return Err(format!(
                            "{part}: a node can have up to {MAX_GPUS} whole GPUs"
                        ));
                    }
                    size.gpus.extend((0..amount / 1000).map(|_| class.clone()));
                }
                Kind::Device(_) | Kind::PinnedCpu | Kind::Counted(_) => {
                    return Err(format!("{part}: expected cpu, mem, disk, gpu or gpu/MODEL"));
                }
            }
        }
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_kinds_keep_defaults() {
        let size: FakeSize = "cpu=64,gpu/a100=2,gpu/t4=1".parse().expect("a size");
        assert_eq!((size.cpu, size.memory), (MilliCpu(64_000), Bytes(64 << 30)));
        let classes: Vec<&str> = size.gpus.iter().map(ClassPath::as_str).collect();
        assert_eq!(classes, ["gpu/a100", "gpu/a100", "gpu/t4"]);
    }

    #[test]
    fn refuses_absurd_sizes() {
        for text in [
            "",
            "cpu=0",
            "cpu=none",
            "cpu=1000000",
            "cpu=1,cpu=2",
            "mem=512",
            "mem=1000TiB",
            "gpu=1000000000",
            "gpu=0.5",
            "gpu/a=200,gpu/b=200",
            "widgets=4",
            "count/matlab=1",
        ] {
            assert!(text.parse::<FakeSize>().is_err(), "{text}");
        }
    }
}

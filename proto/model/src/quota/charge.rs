//! Converts grants, offers and capacities into the amounts that count against quota.
//!
//! A role is charged for what it takes from the node, which may exceed what it asked for. A device
//! counts in its class and in every ancestor class, so limits on "any GPU" and on one model each
//! compare a single number.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use crate::counts::CountedName;
use crate::counts::Counts;
use crate::device::ClassPath;
use crate::fraction::Fraction;
use crate::quantity::{Bytes, DeviceMilli, MilliCpu};
use crate::resources::Resources;
use crate::shape::Shape;
use crate::text::BadText;

/// A kind of resource that is counted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Kind {
    /// Milli-CPU, exclusive cores included.
    Cpu,
    /// Bytes.
    Memory,
    /// Bytes.
    Disk,
    /// Thousandths of devices of this class and all below it.
    Device(ClassPath),
    /// Exclusively pinned logical CPUs.
    PinnedCpu,
    /// A cluster-wide counted resource, such as a floating licence. The root of the role tree holds
    /// the total.
    Counted(CountedName),
}

impl FromStr for Kind {
    type Err = BadText;

    /// `cpu`, `mem` (or `memory`), `disk`, `xcpu`, `count/NAME`, `dev/CLASS`, or a class of devices
    /// without `dev/`.
    fn from_str(text: &str) -> Result<Self, BadText> {
        let rule = "cpu, mem, disk, xcpu, count/NAME, or a class of devices such as gpu/a100";
        let bad = |_| BadText::new("kind of resource", text, rule);
        Ok(match text {
            "cpu" => Self::Cpu,
            "mem" | "memory" => Self::Memory,
            "disk" => Self::Disk,
            "xcpu" => Self::PinnedCpu,
            _ => {
                if let Some(name) = text.strip_prefix("count/") {
                    Self::Counted(CountedName::new(name).map_err(bad)?)
                } else {
                    let class = text.strip_prefix("dev/").unwrap_or(text);
                    Self::Device(ClassPath::new(class).map_err(bad)?)
                }
            }
        })
    }
}

impl Kind {
    /// Formats an amount of this kind: `2.5 cpu`, `1.5 GiB mem`, `4 gpu/a100`.
    #[must_use]
    pub fn amount(&self, amount: u64) -> String {
        match self {
            Self::Cpu => format!("{} cpu", MilliCpu(amount)),
            Self::Memory | Self::Disk => format!("{} {self}", Bytes(amount)),
            Self::Device(class) => format!("{} {class}", DeviceMilli(amount)),
            Self::PinnedCpu => format!("{amount} {self}"),
            Self::Counted(name) => format!("{amount} {}", name.as_str()),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cpu => f.pad("cpu"),
            Self::Memory => f.pad("mem"),
            Self::Disk => f.pad("disk"),
            Self::Device(class) => f.pad(&format!("dev/{class}")),
            Self::PinnedCpu => f.pad("xcpu"),
            Self::Counted(name) => f.pad(&format!("count/{}", name.as_str())),
        }
    }
}

/// Amounts by kind; a kind that is absent counts zero.
///
/// A plan adds up the charges of all tasks, so the common kinds need no search and no allocation.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Charge {
    /// The amounts of [`COMMON`].
    common: [u64; 3],
    /// Sorted by kind.
    others: Vec<(Kind, u64)>,
}

static COMMON: [Kind; 3] = [Kind::Cpu, Kind::Memory, Kind::Disk];

impl Charge {
    /// The charge for `resources`.
    #[must_use]
    pub fn of(resources: &Resources) -> Self {
        let mut charge = Self::base(resources.cpu.0, resources.memory.0, resources.disk.0);
        charge.count(&Kind::PinnedCpu, u64::from(resources.cores.len()));
        let classes = resources.devices.chunk_by(|a, b| a.class == b.class);
        for shares in classes {
            let milli = shares.iter().map(|share| u64::from(share.milli)).sum();
            if let Some(share) = shares.first() {
                charge.count_class(&share.class, milli);
            }
        }
        charge.count_together(resources);
        charge.count_counted(&resources.counted);
        charge
    }

    /// The charge for one task of `shape`.
    #[must_use]
    pub fn of_shape(shape: &Shape) -> Self {
        let mut charge = Self::base(shape.cpu_in_all().0, shape.memory.0, shape.disk.0);
        charge.count(&Kind::PinnedCpu, u64::from(shape.cores));
        for want in &shape.devices {
            let milli = u64::from(want.count).saturating_mul(u64::from(want.milli));
            charge.count_class(&want.class, milli);
        }
        charge.count_counted(&shape.counted);
        charge
    }

    fn base(cpu: u64, memory: u64, disk: u64) -> Self {
        Self {
            common: [cpu, memory, disk],
            others: Vec::new(),
        }
    }

    /// The amount of a kind, which is entered if it is absent.
    fn entry(&mut self, kind: &Kind) -> &mut u64 {
        let [cpu, memory, disk] = &mut self.common;
        match kind {
            Kind::Cpu => cpu,
            Kind::Memory => memory,
            Kind::Disk => disk,
            Kind::Device(_) | Kind::PinnedCpu | Kind::Counted(_) => {
                let known = self.others.iter().position(|it| it.0 == *kind);
                let at = known.unwrap_or_else(|| {
                    let at = self.others.partition_point(|it| it.0 < *kind);
                    self.others.insert(at, (kind.clone(), 0));
                    at
                });
                &mut self.others[at].1
            }
        }
    }

    fn count(&mut self, kind: &Kind, amount: u64) {
        if amount > 0 {
            let sum = self.entry(kind);
            *sum = sum.saturating_add(amount);
        }
    }

    fn count_counted(&mut self, counts: &Counts) {
        for (name, amount) in counts.iter() {
            self.count(&Kind::Counted(name.clone()), amount);
        }
    }

    /// Counts only as many partitionable devices per class as can be held together.
    fn count_together(&mut self, resources: &Resources) {
        if resources.counters.left().is_none() {
            return;
        }
        for (kind, amount) in &mut self.others {
            if let Kind::Device(class) = kind {
                let together = resources.counters.together(&resources.devices, class);
                *amount = together.unwrap_or(*amount);
            }
        }
    }

    fn count_class(&mut self, class: &ClassPath, milli: u64) {
        let text = class.as_str();
        let ancestors = (text.bytes().enumerate())
            .filter(|(_, byte)| *byte == b'/')
            .filter_map(|(end, _)| ClassPath::new(text.get(..end)?).ok());
        for class in ancestors.chain([class.clone()]) {
            let sum = self.entry(&Kind::Device(class));
            *sum = sum.saturating_add(milli);
        }
    }

    /// The amount of one kind.
    #[must_use]
    #[inline]
    pub fn get(&self, kind: &Kind) -> u64 {
        let [cpu, memory, disk] = self.common;
        match kind {
            Kind::Cpu => cpu,
            Kind::Memory => memory,
            Kind::Disk => disk,
            Kind::Device(_) | Kind::PinnedCpu | Kind::Counted(_) => {
                let mut others = self.others.iter();
                others.find(|it| it.0 == *kind).map_or(0, |it| it.1)
            }
        }
    }

    /// The cluster-wide counted resources in this charge.
    #[must_use]
    pub fn counted(&self) -> Counts {
        self.iter().filter_map(counted).collect()
    }

    /// Kinds with an amount above zero, in order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&Kind, u64)> {
        let common = COMMON.iter().zip(self.common.iter().copied());
        let others = self.others.iter().map(|(kind, amount)| (kind, *amount));
        common.filter(|it| it.1 > 0).chain(others)
    }

    /// Whether nothing is charged.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.common == [0; 3] && self.others.is_empty()
    }

    /// Adds another charge.
    pub fn add(&mut self, other: &Self) {
        for (sum, amount) in self.common.iter_mut().zip(other.common) {
            *sum = sum.saturating_add(amount);
        }
        for (kind, amount) in &other.others {
            let sum = self.entry(kind);
            *sum = sum.saturating_add(*amount);
        }
    }

    /// Subtracts another charge, saturating at zero, and drops the kinds that reach zero.
    pub fn subtract(&mut self, other: &Self) {
        for (sum, amount) in self.common.iter_mut().zip(other.common) {
            *sum = sum.saturating_sub(amount);
        }
        self.others.retain_mut(|(kind, sum)| {
            *sum = sum.saturating_sub(other.get(kind));
            *sum > 0
        });
    }

    /// The largest share of any kind: `max_r self_r / capacity_r`.
    #[must_use]
    pub fn dominant_share(&self, capacity: &Self) -> Fraction {
        self.iter()
            .map(|(kind, amount)| Fraction::new(amount, capacity.get(kind)))
            .max()
            .unwrap_or(Fraction::ZERO)
    }
}

/// The name and amount, if the kind is a cluster-wide counted resource.
fn counted((kind, amount): (&Kind, u64)) -> Option<(CountedName, u64)> {
    let Kind::Counted(name) = kind else {
        return None;
    };
    Some((name.clone(), amount))
}

impl FromIterator<(Kind, u64)> for Charge {
    /// Drops zeros. For a repeated kind, the last amount wins.
    fn from_iter<I: IntoIterator<Item = (Kind, u64)>>(amounts: I) -> Self {
        let mut charge = Self::default();
        for (kind, amount) in amounts.into_iter().filter(|it| it.1 > 0) {
            *charge.entry(&kind) = amount;
        }
        charge
    }
}

/// The form in which a charge is stored and printed.
mod stored {
    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    pub(super) struct Charge<K: Ord>(pub(super) std::collections::BTreeMap<K, u64>);
}

impl fmt::Debug for Charge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        stored::Charge(self.iter().collect()).fmt(f)
    }
}

impl Serialize for Charge {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        stored::Charge(self.iter().collect()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Charge {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        stored::Charge::deserialize(deserializer).map(|it| it.0.into_iter().collect())
    }
}

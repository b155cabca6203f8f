//! The CPU and memory that a node keeps for its free GPUs.
//!
//! A task may take what is kept for the GPUs that it takes, and whatever is not kept. Tasks that
//! yield may take anything, and what they hold still counts as available to the GPUs.

use std::borrow::Cow;

use mete_model::device::WHOLE;
use mete_model::quota::{Amounts, Band, Charge, Kind};
use mete_model::{ClaimTerms, Resources, Shape};

/// An amount of CPU and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Milli-CPU.
    pub cpu: u64,
    /// Bytes.
    pub memory: u64,
}

impl Room {
    /// The CPU and memory among some amounts.
    #[must_use]
    pub fn of(amounts: &Amounts) -> Self {
        let [cpu, memory] =
            [Kind::Cpu, Kind::Memory].map(|it| amounts.get(&it).copied().unwrap_or(0));
        Self { cpu, memory }
    }

    /// What some tasks hold together.
    pub fn sum<'a>(tasks: impl Iterator<Item = &'a Resources>) -> Self {
        tasks.fold(Self::default(), |sum, it| Self {
            cpu: sum.cpu.saturating_add(it.cpu.0),
            memory: sum.memory.saturating_add(it.memory.0),
        })
    }

    /// Whether `other` is at most as much in both amounts.
    #[must_use]
    pub fn holds(self, other: Self) -> bool {
        other.cpu <= self.cpu && other.memory <= self.memory
    }

    /// Whether both amounts are zero.
    #[must_use]
    pub fn is_zero(self) -> bool {
        self == Self::default()
    }
}

/// What a node's owned tasks must leave for `gpus` thousandths of GPUs: `set` for each, or by default
/// half of their part of the node.
fn kept_from_owners(total: &Resources, set: Room, gpus: u64) -> Room {
    let kept = |all: u64, own: u64| {
        let part = scale(all, WHOLE.into(), gpus_in(total));
        let per_gpu = if set.is_zero() {
            part / 2
        } else {
            part.min(own)
        };
        scale(per_gpu, gpus, WHOLE.into())
    };
    Room {
        cpu: kept(total.cpu.0, set.cpu),
        memory: kept(total.memory.0, set.memory),
    }
}

/// The most that tasks with `gpus` thousandths of GPUs may own on a node, beside its `owned` tasks: what
/// leaves enough for each GPU that none of them holds, and at least what was kept for their own.
#[must_use]
pub fn most_owned<'a>(
    total: &Resources,
    set: Room,
    owned: impl Iterator<Item = &'a Resources> + Clone,
    gpus: u64,
) -> Room {
    let held = owned.clone().map(gpus_in).fold(gpus, u64::saturating_add);
    let (all, free_gpus) = (
        Room::sum([total].into_iter()),
        gpus_in(total).saturating_sub(held),
    );
    if free_gpus == 0 {
        return all;
    }
    let (taken, [for_others, own]) = (
        Room::sum(owned),
        [free_gpus, gpus].map(|it| kept_from_owners(total, set, it)),
    );
    let most = |kind: fn(Room) -> u64| {
        let left = kind(all).saturating_sub(kind(taken));
        left.saturating_sub(kind(for_others)).max(kind(own))
    };
    Room {
        cpu: most(|it| it.cpu),
        memory: most(|it| it.memory),
    }
}

/// Whether tasks with these terms may borrow the kept room.
#[must_use]
pub fn yields(terms: &ClaimTerms) -> bool {
    terms.band == Band::Spill && !terms.no_reclaim
}

/// The thousandths of GPUs that a task asks for.
#[must_use]
pub fn wanted_gpus(shape: &Shape) -> u64 {
    let wants = shape.devices.iter().filter(|it| it.class.is_gpu());
    wants
        .map(|it| u64::from(it.count).saturating_mul(it.milli.into()))
        .sum()
}

/// The thousandths of GPUs among some resources.
#[must_use]
pub fn gpus_in(resources: &Resources) -> u64 {
    let gpus = resources.devices.iter().filter(|it| it.class.is_gpu());
    gpus.map(|it| u64::from(it.milli)).sum()
}

/// `amount × numerator ÷ denominator`; the maximum if the denominator is zero.
pub(crate) fn scale(amount: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(amount)
        .saturating_mul(numerator.into())
        .checked_div(denominator.into());
    scaled.and_then(|it| it.try_into().ok()).unwrap_or(u64::MAX)
}

/// CPU and memory, with thousandths of GPUs.
type WithGpus = (Room, u64);

/// The rule on one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GpuRoom<'a> {
    pub(crate) per_gpu: Room,
    pub(crate) total: &'a Resources,
    /// What the tasks that yield hold.
    pub(crate) lent: Room,
}

impl GpuRoom<'_> {
    /// Lowers the free CPU and memory to what tasks of this shape may take together.
    pub(crate) fn limit<'r>(
        &self,
        shape: &Shape,
        mut free: Cow<'r, Resources>,
    ) -> Cow<'r, Resources> {
        let need = Room {
            cpu: shape.cpu_in_all().0,
            memory: shape.memory.0,
        };
        let have = Room {
            cpu: free.cpu.0,
            memory: free.memory.0,
        };
        let usable = self.usable((need, wanted_gpus(shape)), (have, gpus_in(&free)));
        if usable != have {
            let free = free.to_mut();
            (free.cpu.0, free.memory.0) = (usable.cpu, usable.memory);
        }
        free
    }

    /// Whether a task may start that leaves `left` free.
    pub(crate) fn admits(&self, task: &Charge, left: &Resources) -> bool {
        let gpus = task
            .iter()
            .find(|it| matches!(it.0, Kind::Device(class) if class.as_str() == "gpu"))
            .map_or(0, |it| it.1);
        let need = Room {
            cpu: task.get(&Kind::Cpu),
            memory: task.get(&Kind::Memory),
        };
        let have = Room {
            cpu: left.cpu.0.saturating_add(need.cpu),
            memory: left.memory.0.saturating_add(need.memory),
        };
        let usable = self.usable((need, gpus), (have, gpus_in(left).saturating_add(gpus)));
        usable.cpu >= need.cpu && usable.memory >= need.memory
    }

    fn usable(&self, (need, wanted_gpus): WithGpus, (have, free_gpus): WithGpus) -> Room {
        let usable = |kind: fn(Room) -> u64, total: u64| {
            // A node that is too small for the setting divides what it has.
            let per_gpu = kind(self.per_gpu).min(scale(total, WHOLE.into(), gpus_in(self.total)));
            let kept = |gpus| scale(per_gpu, gpus, WHOLE.into());
            let available = kind(have).saturating_add(kind(self.lent)).min(total);
            let spare = available.saturating_sub(kept(free_gpus));
            // Each task uses up the spare room by its excess over what its own GPUs release.
            let excess = kind(need).saturating_sub(kept(wanted_gpus));
            let for_one = spare.saturating_add(kept(wanted_gpus));
            kind(have).min(scale(spare, kind(need), excess).max(for_one))
        };
        if free_gpus == 0 {
            return have;
        }
        Room {
            cpu: usable(|it| it.cpu, self.total.cpu.0),
            memory: usable(|it| it.memory, self.total.memory.0),
        }
    }
}

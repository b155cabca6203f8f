//! A fixed-size summary of an agent's free resources or a shape's needs, for fast fit checks.
//!
//! Comparing summaries is a necessary test. [`mete_model::fit`] has to confirm it where device
//! classes, shared counters or topology matter.

use mete_model::device::WHOLE;
use mete_model::{Resources, Shape};

/// One agent's amounts, the maximum over several agents, or one task's needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Free {
    /// Total thousandths of devices.
    pub(crate) devices: u64,
    /// Milli-CPU.
    pub(crate) cpu: u64,
    /// Bytes.
    pub(crate) memory: u64,
    /// Bytes.
    pub(crate) disk: u64,
    /// Named cores.
    pub(crate) cores: u32,
    /// Entirely free devices.
    pub(crate) whole: u32,
    /// The largest thousandths of any one device.
    pub(crate) best: u32,
}

impl Free {
    pub(crate) fn of(resources: &Resources) -> Self {
        let mut free = Self {
            cpu: resources.cpu.0,
            memory: resources.memory.0,
            disk: resources.disk.0,
            cores: resources.cores.len(),
            ..Self::default()
        };
        for device in &resources.devices {
            free.devices = free.devices.saturating_add(u64::from(device.milli));
            free.best = free.best.max(device.milli);
            if device.milli >= WHOLE {
                free.whole = free.whole.saturating_add(1);
            }
        }
        free
    }

    pub(crate) fn need(shape: &Shape) -> Self {
        let mut need = Self {
            cpu: shape.cpu_in_all().0,
            memory: shape.memory.0,
            disk: shape.disk.0,
            cores: shape.cores,
            ..Self::default()
        };
        for want in &shape.devices {
            let milli = u64::from(want.count).saturating_mul(u64::from(want.milli));
            need.devices = need.devices.saturating_add(milli);
            need.best = need.best.max(want.milli);
            if want.milli >= WHOLE {
                need.whole = need.whole.saturating_add(want.count);
            }
        }
        need
    }

    /// Whether these numbers are all at least `need`.
    pub(crate) fn covers(&self, need: &Self) -> bool {
        self.cpu >= need.cpu
            && self.memory >= need.memory
            && self.disk >= need.disk
            && self.cores >= need.cores
            && self.devices >= need.devices
            && self.whole >= need.whole
            && self.best >= need.best
    }

    /// Raises each number to the other's.
    pub(crate) fn raise(&mut self, other: &Self) {
        self.devices = self.devices.max(other.devices);
        self.cpu = self.cpu.max(other.cpu);
        self.memory = self.memory.max(other.memory);
        self.disk = self.disk.max(other.disk);
        self.cores = self.cores.max(other.cores);
        self.whole = self.whole.max(other.whole);
        self.best = self.best.max(other.best);
    }

    pub(crate) const NUMBERS: usize = 7;

    pub(crate) fn numbers(&self) -> [u64; Self::NUMBERS] {
        [
            self.devices,
            self.cpu,
            self.memory,
            self.disk,
            u64::from(self.cores),
            u64::from(self.whole),
            u64::from(self.best),
        ]
    }

    pub(crate) fn number(&self, number: usize) -> u64 {
        match number {
            0 => self.devices,
            1 => self.cpu,
            2 => self.memory,
            3 => self.disk,
            4 => u64::from(self.cores),
            5 => u64::from(self.whole),
            _ => u64::from(self.best),
        }
    }

    /// Sets one of [`Self::numbers`].
    pub(crate) fn set_number(&mut self, number: usize, amount: u64) {
        let small = u32::try_from(amount).unwrap_or(u32::MAX);
        match number {
            0 => self.devices = amount,
            1 => self.cpu = amount,
            2 => self.memory = amount,
            3 => self.disk = amount,
            4 => self.cores = small,
            5 => self.whole = small,
            _ => self.best = small,
        }
    }

    /// Lowers each number to the other's.
    pub(crate) fn lower(&mut self, other: &Self) {
        self.devices = self.devices.min(other.devices);
        self.cpu = self.cpu.min(other.cpu);
        self.memory = self.memory.min(other.memory);
        self.disk = self.disk.min(other.disk);
        self.cores = self.cores.min(other.cores);
        self.whole = self.whole.min(other.whole);
        self.best = self.best.min(other.best);
    }

    /// For each number, whether it is at least the other's.
    pub(crate) fn reaches(&self, other: &Self) -> [bool; Self::NUMBERS] {
        [
            self.devices >= other.devices,
            self.cpu >= other.cpu,
            self.memory >= other.memory,
            self.disk >= other.disk,
            self.cores >= other.cores,
            self.whole >= other.whole,
            self.best >= other.best,
        ]
    }

    /// The progress of a need that is fully covered.
    pub(crate) const ALL: (u8, u64) = (5, 0);

    /// How close this comes to `need`, in the order in which [`mete_model::fit`] checks: the number
    /// of satisfied kinds, and the amount of the first unsatisfied one.
    pub(crate) fn progress(&self, need: &Self) -> (u8, u64) {
        let kinds = [
            (need.cpu, self.cpu),
            (need.memory, self.memory),
            (need.disk, self.disk),
            (u64::from(need.cores), u64::from(self.cores)),
        ];
        for (at, (want, have)) in (0_u8..).zip(kinds) {
            if have < want {
                return (at, have);
            }
        }
        if need.devices > self.devices || need.whole > self.whole || need.best > self.best {
            let have = if need.whole > 0 {
                self.whole
            } else {
                self.best
            };
            return (4, u64::from(have));
        }
        Self::ALL
    }

    /// Like [`Self::progress`], for an agent whose devices may be of another class.
    pub(crate) fn progress_without(&self, need: &Self, no_devices: bool) -> (u8, u64) {
        let (kinds, have) = self.progress(need);
        if no_devices && kinds >= 4 {
            (4, 0)
        } else {
            (kinds, have)
        }
    }

    /// How many tasks of `need` fit, up to `max_tasks`. Only for shapes without named resources.
    pub(crate) fn how_many(&self, need: &Self, max_tasks: u32) -> u32 {
        let by = |want: u64, have: u64| have.checked_div(want).unwrap_or(u64::MAX);
        let count = by(need.cpu, self.cpu)
            .min(by(need.memory, self.memory))
            .min(by(need.disk, self.disk))
            .min(u64::from(max_tasks));
        u32::try_from(count).unwrap_or(max_tasks)
    }

    /// Subtracts `count` tasks of `need`. Only for shapes without named resources.
    pub(crate) fn take(&mut self, need: &Self, count: u32) {
        let times = |amount: u64| amount.saturating_mul(u64::from(count));
        self.cpu = self.cpu.saturating_sub(times(need.cpu));
        self.memory = self.memory.saturating_sub(times(need.memory));
        self.disk = self.disk.saturating_sub(times(need.disk));
    }
}

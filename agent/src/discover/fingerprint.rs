//! Detects hardware changes by polling the few values that can change at run time.

use std::collections::BTreeSet;

use mete_model::topology::BlockDevice;

use super::files::Files;
use super::{Inventory, Memory, PagePool, Roots, cpu, disk, kubelet, memory};

/// Smaller changes in memory size are ignored: the kernel's own share varies between boots, and
/// hypervisors adjust it constantly.
const DRIFT_BYTES: u64 = 64 << 20;

/// On large machines the tolerance is the size divided by this.
const DRIFT_DIVISOR: u64 = 256;

/// The result of one poll, cheap enough to read every second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fingerprint {
    /// Online CPUs that this process may use.
    cpus: BTreeSet<u32>,
    online_cpus: usize,
    kubelets_cpus: BTreeSet<u32>,
    machine_bytes: u64,
    pages: Vec<PagePool>,
    disks: Vec<BlockDevice>,
}

/// Whether two amounts of memory are the same but for a drift.
fn is_like(one: u64, other: u64) -> bool {
    one.abs_diff(other) <= DRIFT_BYTES.max(one / DRIFT_DIVISOR)
}

impl Fingerprint {
    /// Polls the machine. An unreadable value counts as empty, and so as a change.
    #[must_use]
    pub fn read(roots: &Roots) -> Self {
        let files = Files::below(roots);
        let online = cpu::online(&files).unwrap_or_default();
        let allowed = roots.live().then(|| cpu::allowed(&files)).flatten();
        let usable = |cpu: &&u32| allowed.as_ref().is_none_or(|allowed| allowed.contains(cpu));
        Self {
            online_cpus: online.len(),
            kubelets_cpus: kubelet::exclusive_cpus(&files),
            cpus: online.iter().filter(usable).copied().collect(),
            machine_bytes: memory::machine_bytes(&files).unwrap_or(0),
            pages: memory::pools(&files),
            disks: disk::all(&files),
        }
    }

    /// Whether the two are equal apart from memory drift.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        is_like(other.machine_bytes, self.machine_bytes)
            && (self.online_cpus, &self.cpus, &self.pages)
                == (other.online_cpus, &other.cpus, &other.pages)
            && self.kubelets_cpus == other.kubelets_cpus
            && self.disks == other.disks
    }
}

impl Inventory {
    /// The result that a poll would have had when this inventory was read.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint {
            cpus: self.cores.iter().map(|core| core.cpu).collect(),
            online_cpus: usize::try_from(self.online_cpus).unwrap_or(usize::MAX),
            kubelets_cpus: self.kubelets_cpus.clone(),
            machine_bytes: self.memory.machine_bytes,
            pages: self.memory.pages.clone(),
            disks: self.disks.clone(),
        }
    }
}

impl Memory {
    /// Takes the amounts of `before` wherever they differ by a drift only.
    pub fn ignore_drift(&mut self, before: &Self) {
        let ignore_drift = |now: &mut u64, before: u64| {
            if is_like(before, *now) {
                *now = before;
            }
        };
        ignore_drift(&mut self.machine_bytes, before.machine_bytes);
        if let (Some(now), Some(before)) = (&mut self.limit_bytes, before.limit_bytes) {
            ignore_drift(now, before);
        }
        for node in &mut self.nodes {
            let mut known = before.nodes.iter();
            if let Some(before) = known.find(|before| before.node == node.node) {
                ignore_drift(&mut node.total_bytes, before.total_bytes);
            }
        }
    }
}

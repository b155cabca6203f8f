//! The desired limits of every task cgroup, and the shared CPU set derived from them.
//!
//! Only grants are stored. This module does no I/O; [`super::Isolation`] writes the results.

use std::collections::{BTreeMap, BTreeSet};

use super::kubelet::KubeletPods;
use super::numa::Numa;
use super::{ContainerCpus, IsolateError, Limits, TaskCgroup};
use crate::cpu_list::format_list;

/// The CPU sets of everything without exclusive cores. An empty set is never written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommonCpus {
    /// Of all tasks without exclusive cores.
    pub shared: BTreeSet<u32>,
    /// Of the shims.
    pub shims: BTreeSet<u32>,
    /// Where the kernel is to put a pinned task whose cores go offline: the reserved CPUs, which
    /// do not change with grants, or else the shared ones.
    pub fallback: BTreeSet<u32>,
    /// All CPUs that tasks can use now.
    pub online: BTreeSet<u32>,
}

impl CommonCpus {
    /// The CPUs of a task with these exclusive cores: those that are online, else the shared ones.
    pub(super) fn usable_by(&self, cores: &[u32]) -> BTreeSet<u32> {
        let own = &BTreeSet::from_iter(cores.iter().copied()) & &self.online;
        if own.is_empty() {
            self.shared.clone()
        } else {
            own
        }
    }
}

#[derive(Debug, Clone)]
struct Entry {
    /// `None` while the cgroup is being created, or if only its cores are known.
    cgroup: Option<TaskCgroup>,
    limits: Limits,
    /// It belongs to no known run.
    is_orphan: bool,
}

#[derive(Debug, Default)]
pub(super) struct Registry {
    cgroups: BTreeMap<String, Entry>,
    /// Those of them that are frozen, and use no CPU.
    pub(super) suspended: BTreeSet<String>,
    pub(super) containers: BTreeMap<String, Vec<ContainerCpus>>,
    /// The CPUs that may be shared at all: neither reserved nor isolated. None: all.
    pub(super) may_share: Option<BTreeSet<u32>>,
    /// The CPUs that are kept for the host and never granted.
    pub(super) reserved: BTreeSet<u32>,
    pub(super) numa: Numa,
    pub(super) kubelet: KubeletPods,
    /// Pinned task cgroups that had no CPU to run on at the last comparison with the kernel.
    pub(super) without_cpu: Vec<String>,
    /// This process has written the shared sets.
    pub(super) is_settled: bool,
}

impl Registry {
    fn active(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.cgroups
            .iter()
            .filter(|(name, _)| !self.suspended.contains(*name))
    }

    /// The exclusive cores of all task cgroups but `except`.
    pub(super) fn own(&self, except: &str) -> BTreeSet<u32> {
        let others = self.active().filter(|(name, _)| *name != except);
        others
            .flat_map(|(_, entry)| &entry.limits.cores)
            .copied()
            .collect()
    }

    fn free(&self, all: &BTreeSet<u32>) -> BTreeSet<u32> {
        all - &self.own("")
    }

    fn shared(&self, free: &BTreeSet<u32>) -> BTreeSet<u32> {
        free & self.may_share.as_ref().unwrap_or(free)
    }

    /// Derives the shared sets from the online CPUs `all`. If no shareable CPU is online, shared
    /// tasks get the reserved ones.
    pub(super) fn common(&self, all: &BTreeSet<u32>) -> CommonCpus {
        let free = self.free(all);
        let (shared, reserved) = (self.shared(&free), &free & &self.reserved);
        let or = |first: &BTreeSet<u32>, second: &BTreeSet<u32>| {
            if first.is_empty() { second } else { first }.clone()
        };
        CommonCpus {
            shared: or(&shared, &reserved),
            // Shims must run somewhere, and use almost no CPU.
            shims: or(&free, all),
            fallback: or(&reserved, &shared),
            online: all.clone(),
        }
    }

    /// Registers a task cgroup that is about to be created or changed. `all` is the online CPUs, or
    /// `None` without a cpuset controller.
    ///
    /// # Errors
    /// Another task has its cores, or no CPU would remain for shared tasks.
    pub(super) fn enter(
        &mut self,
        name: &str,
        limits: &Limits,
        all: Option<&BTreeSet<u32>>,
    ) -> Result<(), IsolateError> {
        let own = self.own(name);
        let taken: BTreeSet<u32> = limits
            .cores
            .iter()
            .filter(|core| own.contains(core))
            .copied()
            .collect();
        if !taken.is_empty() {
            let cores = format_list(&taken);
            return Err(IsolateError::CoresTaken { cores });
        }
        let entry = Entry {
            cgroup: None,
            limits: limits.clone(),
            is_orphan: false,
        };
        let before = self.cgroups.insert(name.to_owned(), entry);
        let sharing = self.active().map(|(_, entry)| entry);
        let sharing = sharing
            .filter(|entry| entry.limits.cores.is_empty() || entry.limits.also_shares)
            .count();
        let is_shared = limits.cores.is_empty();
        let starved = all.filter(|all| sharing > 0 && self.shared(&self.free(all)).is_empty());
        let Some(all) = starved else {
            if let Some(entry) = self.cgroups.get_mut(name) {
                entry.cgroup = before.and_then(|before| before.cgroup);
            }
            return Ok(());
        };
        match before {
            Some(before) => self.cgroups.insert(name.to_owned(), before),
            None => self.cgroups.remove(name),
        };
        let machine = format_list(all);
        Err(if is_shared {
            IsolateError::NothingShared { machine }
        } else {
            let cores = format_list(&limits.cores);
            IsolateError::LastShared { cores, sharing }
        })
    }

    /// Records a task cgroup that was created or adopted. Without `cgroup` it is never reconciled.
    pub(super) fn note(&mut self, name: String, cgroup: Option<TaskCgroup>, limits: Limits) {
        let entry = Entry {
            cgroup,
            limits,
            is_orphan: false,
        };
        self.cgroups.insert(name, entry);
    }

    /// Replaces the set of orphaned cgroups, whose cores stay unavailable to others.
    pub(super) fn track_orphans(&mut self, orphans: BTreeMap<String, Vec<u32>>) {
        self.cgroups.retain(|_, entry| !entry.is_orphan);
        for (name, cores) in orphans {
            let limits = Limits {
                cores,
                ..Limits::default()
            };
            let entry = Entry {
                cgroup: None,
                limits,
                is_orphan: true,
            };
            self.cgroups.insert(name, entry);
        }
    }

    /// Removes a task cgroup, and returns whether it had exclusive cores.
    pub(super) fn release(&mut self, name: &str) -> bool {
        self.containers.remove(name);
        let removed = self.cgroups.remove(name);
        self.suspended.remove(name);
        removed.is_some_and(|removed| !removed.limits.cores.is_empty())
    }

    /// Forgets the task cgroups that were deleted.
    pub(super) fn forget_deleted(&mut self, is_deleted: impl Fn(&str, &TaskCgroup) -> bool) {
        self.cgroups.retain(|name, entry| {
            let cgroup = entry.cgroup.as_ref();
            let was_deleted = cgroup.is_some_and(|cgroup| is_deleted(name, cgroup));
            if was_deleted {
                self.containers.remove(name);
            }
            !was_deleted
        });
    }

    /// Whether it is the task cgroup of a run.
    pub(super) fn contains(&self, name: &str) -> bool {
        let known = self.cgroups.get(name);
        known.is_some_and(|entry| !entry.is_orphan)
    }

    /// A fully created task cgroup and its desired limits.
    pub(super) fn get(&self, name: &str) -> Option<(TaskCgroup, Limits)> {
        let entry = self.cgroups.get(name)?;
        Some((entry.cgroup.clone()?, entry.limits.clone()))
    }

    pub(super) fn first_in_group(&self, group: &str) -> Option<TaskCgroup> {
        let prefix = format!("{group}/");
        let (name, entry) = self.cgroups.range(prefix.clone()..).next()?;
        entry.cgroup.clone().filter(|_| name.starts_with(&prefix))
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.cgroups.keys().cloned().collect()
    }

    /// The names of the pinned task cgroups whose cpusets may depend on the shared CPUs.
    pub(super) fn pinned_followers(&self, common: &CommonCpus) -> impl Iterator<Item = &String> {
        let is_fallback_shared = !common.fallback.is_subset(&self.reserved);
        self.cgroups.iter().filter_map(move |(name, entry)| {
            let cores = &entry.limits.cores;
            let is_displaced = !cores.iter().any(|core| common.online.contains(core));
            let follows = is_fallback_shared || is_displaced || entry.cgroup.as_ref()?.is_pod;
            (!cores.is_empty() && follows).then_some(name)
        })
    }

    pub(super) fn has_bound_memory(&self) -> bool {
        let pods = self.kubelet.grants.values().map(|it| &it.limits);
        self.cgroups
            .values()
            .map(|it| &it.limits)
            .chain(pods)
            .any(|it| !it.mems.is_empty())
    }

    /// The CPU that is granted to tasks without exclusive cores.
    pub(super) fn shared_cpu_milli(&self) -> u64 {
        let limits = self.active().map(|(_, it)| &it.limits);
        limits
            .filter(|it| it.cores.is_empty())
            .map(|it| it.cpu_milli)
            .sum()
    }

    pub(super) fn sharing(&self) -> impl Iterator<Item = &TaskCgroup> {
        let sharing = self.cgroups.values();
        sharing
            .filter(|entry| entry.limits.cores.is_empty())
            .filter_map(|entry| entry.cgroup.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pinned(cores: &[u32]) -> Limits {
        Limits {
            cores: cores.to_vec(),
            ..Limits::default()
        }
    }

    #[test]
    fn grants_never_overlap_or_starve() {
        let all: BTreeSet<u32> = (0..4).collect();
        // Every sequence of four steps, each of which adds or removes one of these grants.
        let grants: [&[u32]; 4] = [&[], &[1], &[2, 3], &[1, 2, 3]];
        for history in 0..8_usize.pow(4) {
            let mut registry = Registry {
                may_share: Some((1..4).collect()),
                ..Registry::default()
            };
            for step in 0..4 {
                let choice = history / 8_usize.pow(step) % 8;
                let (number, enters) = (choice % 4, choice < 4);
                let name = number.to_string();
                let before = registry.names();
                if !enters {
                    registry.release(&name);
                } else if registry
                    .enter(&name, &pinned(grants[number]), Some(&all))
                    .is_err()
                {
                    assert_eq!(registry.names(), before, "a refusal changes nothing");
                }
                let shared = registry.common(&all).shared;
                let own: Vec<u32> = registry
                    .cgroups
                    .values()
                    .flat_map(|entry| entry.limits.cores.clone())
                    .collect();
                let distinct: BTreeSet<u32> = own.iter().copied().collect();
                assert_eq!(own.len(), distinct.len(), "a core is given once");
                assert!(shared.is_disjoint(&distinct) && !shared.contains(&0));
                let sharing = registry
                    .cgroups
                    .values()
                    .any(|entry| entry.limits.cores.is_empty());
                assert!(!sharing || !shared.is_empty(), "who shares has a CPU");
                let whole: BTreeSet<u32> = distinct.union(&shared).copied().collect();
                assert_eq!(whole, (1..4).collect(), "nothing is lost");
            }
        }
    }

    #[test]
    fn refusal_counts_starved_tasks() {
        let all: BTreeSet<u32> = (0..2).collect();
        let mut registry = Registry::default();
        let mut enter = |name: &str, cores: &[u32]| {
            let entered = registry.enter(name, &pinned(cores), Some(&all));
            entered.err().map(|error| error.to_string())
        };
        assert_eq!(enter("shared", &[]), None);
        assert_eq!(enter("one", &[0]), None);
        let last = enter("two", &[1]).expect("the last one");
        assert!(
            last.contains("cores 1") && last.contains("1 task"),
            "{last}"
        );
        let taken = enter("three", &[0]).expect("taken");
        assert!(taken.contains("cores 0 are in another"), "{taken}");
        registry.release("shared");
        assert!(registry.enter("two", &pinned(&[1]), Some(&all)).is_ok());
        let nothing = registry.enter("shared", &pinned(&[]), Some(&all));
        let nothing = nothing.expect_err("all are given out").to_string();
        assert!(nothing.contains("0-1"), "{nothing}");
        let shims = registry.common(&all).shims;
        assert_eq!(shims, all, "shims run somewhere all the same");
    }
}

//! Keeps runs with exclusive cores on those cores, and off the cores of others if theirs go
//! offline.
//!
//! When the last CPU of a cpuset goes offline, the kernel runs its processes on the CPUs of the
//! parent cpuset. Each pinned run therefore has a parent of its own, which adds only CPUs that are
//! nobody's exclusive cores. That holds even while the agent is down. The agent then moves the run
//! to the shared CPUs until one of its own returns.

use std::collections::BTreeSet;

use super::cpuset::{self, CPUS};
use super::registry::Registry;
use super::{CommonCpus, Difference, IsolateError, Isolation, group_above, pod};

impl Isolation {
    /// Writes the cpusets of a pinned run, of its parent and of its containers. A container without
    /// a usable core gets the shared CPUs if the run has a part in them, else all of the run's.
    pub(super) fn pin(
        &self,
        registry: &Registry,
        name: &str,
        common: &CommonCpus,
    ) -> Result<Vec<Difference>, IsolateError> {
        let mut found = Vec::new();
        let Some((cgroup, limits)) = registry.get(name) else {
            return Ok(found);
        };
        let own = common.usable_by(&limits.cores);
        let Some(at) = cpuset::directory(&cgroup).filter(|_| !own.is_empty()) else {
            return Ok(found);
        };
        let others = if limits.also_shares {
            &common.shared
        } else {
            &own
        };
        let cpus_of = |directory: &str| -> BTreeSet<u32> {
            let mut containers = registry.containers.get(name).into_iter().flatten();
            // Some runtimes put their own name before the id.
            let directory = directory.trim_end_matches(".scope");
            let container = containers.find(|container| directory.ends_with(&container.id));
            container
                .map(|container| &container.cores & &own)
                .filter(|cores| !cores.is_empty())
                .unwrap_or_else(|| others.clone())
        };
        let (files, all) = (&*self.files, &own | others);
        let mut write_task = || {
            found.extend(if cgroup.is_pod {
                pod::confine(files, at, &all, cpus_of)?
            } else {
                cpuset::write(files, at, CPUS, &all)?
            });
            Ok(())
        };
        match group_above(at) {
            Some(parent) => {
                let cpus = &all | &common.fallback;
                cpuset::write_parent(files, parent, CPUS, &cpus, write_task)?;
            }
            // Started by an earlier release.
            None => write_task()?,
        }
        Ok(found)
    }
}

//! In-place resizing of a running container group's CPU, cores and memory.

use std::collections::BTreeSet;

use crate::container::{Container, ContainerGroup};
use crate::quantity::{Bytes, MilliCpu};
use crate::resources::Resources;

/// A run's complete new size. It is never a delta, so only the latest one matters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Size {
    /// The new grant. Disk, huge pages, counted resources and all but pod-only devices cannot change.
    pub resources: Resources,
    /// How its containers divide that.
    pub group: GroupSize,
    /// Containers that restart when their size changes. The others keep running.
    pub restart: BTreeSet<String>,
}

/// The limits of a group and of its containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct GroupSize {
    /// As [`ContainerGroup::memory_limit`].
    pub memory_limit: Option<Bytes>,
    /// One for each of [`ContainerGroup::lasting`], in that order.
    pub containers: Vec<ContainerSize>,
}

/// The resizable fields of a [`Container`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ContainerSize {
    /// The container's name.
    pub name: String,
    /// Its weight.
    pub cpu: MilliCpu,
    /// The CPU limit.
    pub cpu_limit: Option<MilliCpu>,
    /// The memory limit; zero = the group's.
    pub memory: Bytes,
    /// Exclusive cores.
    pub cores: u32,
    /// Takes effect at its next start.
    pub oom_score: u32,
}

impl GroupSize {
    /// The current size of a group.
    #[must_use]
    pub fn of(group: &ContainerGroup) -> Self {
        let size = |container: &Container| ContainerSize {
            name: container.name.clone(),
            cpu: container.cpu,
            cpu_limit: container.cpu_limit,
            memory: container.memory,
            cores: container.cores,
            oom_score: container.oom_score,
        };
        Self {
            memory_limit: group.memory_limit,
            containers: group.lasting().map(size).collect(),
        }
    }

    /// The size of one container.
    #[must_use]
    pub fn container(&self, name: &str) -> Option<&ContainerSize> {
        self.containers.iter().find(|size| size.name == name)
    }

    /// Sets these limits in `group`.
    pub fn apply(&self, group: &mut ContainerGroup) {
        group.memory_limit = self.memory_limit;
        for container in group.init.iter_mut().chain(&mut group.containers) {
            if let Some(size) = self.container(&container.name) {
                container.cpu = size.cpu;
                container.cpu_limit = size.cpu_limit;
                container.memory = size.memory;
                container.cores = size.cores;
                container.oom_score = size.oom_score;
            }
        }
    }
}

impl Size {
    /// Checks that a run with this grant and group may take this size. Returns the invalid field
    /// and the violated rule.
    #[must_use]
    pub fn fault(
        &self,
        grant: &Resources,
        group: &GroupSize,
    ) -> Option<(&'static str, &'static str)> {
        let new = &self.resources;
        let pairs = || group.containers.iter().zip(&self.group.containers);
        let is_limited = |group: &GroupSize, grant: &Resources| {
            !group.memory_limit.unwrap_or(grant.memory).is_zero()
        };
        let loses_limit = |(old, new): (&ContainerSize, &ContainerSize)| {
            (old.cpu_limit.is_some() && new.cpu_limit.is_none())
                || (!old.memory.is_zero() && new.memory.is_zero())
        };
        let exclusive = pairs().fold(0_u32, |sum, (_, new)| sum.saturating_add(new.cores));
        let needs_shared_core =
            exclusive > 0 && !new.has_shared_cpu() && pairs().any(|(_, new)| new.cores == 0);
        let rules = [
            (
                fixed(new) != fixed(grant),
                "resources",
                "disk, devices, huge pages, licences and NUMA nodes cannot change",
            ),
            (
                (new.cores.is_empty(), new.has_shared_cpu())
                    != (grant.cores.is_empty(), grant.has_shared_cpu()),
                "resources.cores",
                "a run cannot switch between exclusive cores, shared CPU and both",
            ),
            (
                group.containers.len() != self.group.containers.len()
                    || pairs().any(|(old, new)| old.name != new.name),
                "group.containers",
                "must list the run's containers and then its sidecars, in order",
            ),
            (
                pairs().any(|(old, new)| (old.cores == 0) != (new.cores == 0)),
                "group.containers",
                "a container cannot gain its first exclusive core or lose its last",
            ),
            (
                exclusive.saturating_add(needs_shared_core.into()) > new.cores.len(),
                "group.containers",
                "ask for more cores than the grant names",
            ),
            (
                pairs().any(loses_limit)
                    || (is_limited(group, grant) && !is_limited(&self.group, new)),
                "group",
                "a limit can be raised, lowered or added, but not removed",
            ),
            (
                self.restart
                    .iter()
                    .any(|name| group.container(name).is_none()),
                "restart",
                "names a container that the run does not have",
            ),
        ];
        let broken = rules.into_iter().find(|(is_broken, ..)| *is_broken);
        broken.map(|(_, field, rule)| (field, rule))
    }

    /// What `grant` needs in addition to cover this size. A core that replaces another counts,
    /// because the run briefly holds both.
    #[must_use]
    pub fn growth(&self, grant: &Resources) -> Resources {
        let new = &self.resources;
        let cores = new.cores.difference(&grant.cores);
        let named = MilliCpu(u64::from(cores.len()).saturating_mul(1000));
        let mut local = new.local.clone();
        local.subtract(&grant.local);
        let mut devices = Resources {
            devices: new.devices.clone(),
            ..Resources::default()
        };
        devices.saturating_subtract(&Resources {
            devices: grant.devices.clone(),
            ..Resources::default()
        });
        Resources {
            cpu: new
                .shared_cpu()
                .saturating_sub(grant.shared_cpu())
                .saturating_add(named),
            memory: new.memory.saturating_sub(grant.memory),
            cores,
            local,
            devices: devices.devices,
            ..Resources::default()
        }
    }

    /// The grant of a run that had `grant`, once this size is in force.
    #[must_use]
    pub fn grant(&self, grant: &Resources) -> Resources {
        Resources {
            // The devices' draws were recorded when they were granted.
            counters: grant.counters.clone(),
            ..self.resources.clone()
        }
    }
}

/// The parts of a grant that a resize cannot change, including the NUMA nodes of its memory.
fn fixed(grant: &Resources) -> impl PartialEq {
    let local = grant.local.iter();
    let local: Vec<_> = local
        .map(|(of, amount)| (*of, of.page.map(|_| amount)))
        .collect();
    let devices = Vec::from_iter(grant.devices.iter().filter(|it| !it.id.is_pod_only()));
    (grant.disk, devices, &grant.counted, local)
}

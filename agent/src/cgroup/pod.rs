//! Pod cgroups: the parents under which a container runtime creates a cgroup per container.
//!
//! The runtime takes one path for all hierarchies and creates it where it is missing, even in
//! hierarchies that mete does not use. A pod cgroup therefore has the same path in each, taken from
//! the cpuset hierarchy. The kernel keeps every container within the pod's cpuset.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::cpuset::{self, CPUS};
use super::files::{self, CgroupFiles, path_down};
use super::limits::{self, PAGES_V1, PAGES_V2};
use super::pages::PageSize;
use super::{
    CgroupName, Controller, Difference, Hierarchies, IsolateError, Isolation, Limits, TaskCgroup,
    check_name, slices,
};

/// The parent cgroup of all containers of one run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodCgroup {
    /// Its directories.
    pub cgroup: TaskCgroup,
    /// The path in every hierarchy, for the container runtime.
    pub parent: String,
}

impl PodCgroup {
    /// Whether it is a systemd slice.
    pub(crate) fn is_slice(&self) -> bool {
        slices::name(self.parent.as_ref()).is_some()
    }

    /// The name that the runtime gives a container's cgroup in it.
    pub(crate) fn container(&self, id: &str) -> String {
        if self.is_slice() {
            format!("cri-containerd-{id}.scope")
        } else {
            id.to_owned()
        }
    }
}

/// The CPU placement of one container in a pod with exclusive cores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerCpus {
    /// The container's name, which is the same for all its attempts.
    pub name: String,
    /// The container id, after which the runtime names the container's cgroups.
    pub id: String,
    /// None = the shared set.
    pub cores: BTreeSet<u32>,
}

/// The agent cannot create pod cgroups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the agent cannot create cgroups, so containers would have no limits; run it as root")]
pub struct NoPodCgroups;

#[derive(Debug, Clone)]
pub(super) struct PodRoot {
    /// From each mount to the agent's own directory.
    pub(super) inside: PathBuf,
    /// Every hierarchy's.
    mounts: Vec<PathBuf>,
}

impl PodRoot {
    /// Uses the agent's path in the cpuset hierarchy if there is one, else in any other.
    pub(super) fn find(found: &Hierarchies, agent: &str) -> Option<Self> {
        let cpus = found.v1.get(&Controller::Cpuset);
        let home = cpus.or(found.v2.as_ref());
        let home = home.or_else(|| found.v1.values().next())?;
        let inside = home.base.strip_prefix(&home.mount).ok()?;
        Some(Self {
            inside: inside.join("mete").join(agent),
            mounts: found.mounts.clone(),
        })
    }
}

/// The directories from a mount down to a path in it, the mount not included.
pub(super) fn directories(mount: &Path, inside: &Path) -> Vec<PathBuf> {
    let names: Vec<&str> = inside.iter().filter_map(|name| name.to_str()).collect();
    path_down(mount, &names)
}

/// Gives `all` to a pod cgroup, and to each cgroup in it the CPUs that `cpus_of` returns for its
/// name.
pub(super) fn confine(
    files: &dyn CgroupFiles,
    pod: &Path,
    all: &BTreeSet<u32>,
    cpus_of: impl Fn(&str) -> BTreeSet<u32>,
) -> Result<Vec<Difference>, IsolateError> {
    let mut found = Vec::new();
    let own = cpuset::write_parent(files, pod, CPUS, all, || {
        for name in cpuset::children(files, pod) {
            let cpus = cpus_of(&name);
            found.extend(cpuset::write(files, &pod.join(name), CPUS, &cpus)?);
        }
        Ok(())
    })?;
    // A cpuset that was still empty is new, not drifted.
    found.retain(|difference| !difference.found.is_empty());
    Ok([found, own].concat())
}

impl Isolation {
    /// Registers a container's placement, replacing any of the same name. Writes nothing.
    pub fn register_container(&self, pod: &PodCgroup, container: ContainerCpus) {
        let mut registry = self.registry.lock();
        let containers = registry
            .containers
            .entry(pod.cgroup.name().unwrap_or_default())
            .or_default();
        containers.retain(|other| other.name != container.name);
        containers.push(container);
    }

    /// Pins a container in a pod with exclusive cores. Called before its start, it creates the
    /// cpuset that the runtime would otherwise fill with all of the pod's CPUs.
    pub fn pin_container(
        &self,
        pod: &PodCgroup,
        container: ContainerCpus,
    ) -> Result<(), IsolateError> {
        let (Some(at), Some(online)) = (cpuset::directory(&pod.cgroup), self.cpus()) else {
            return Ok(());
        };
        files::make(&*self.files, &at.join(pod.container(&container.id)))?;
        self.register_container(pod, container);
        let (registry, name) = (self.registry.lock(), pod.cgroup.name().unwrap_or_default());
        self.pin(&registry, &name, &registry.common(&online))
            .map(drop)
    }

    /// Gives a container these of its pod cgroup's huge pages, by size in bytes, and none of other
    /// sizes. Container runtimes do that only when they are set up for it.
    pub fn limit_pages(
        &self,
        pod: &PodCgroup,
        id: &str,
        pages: BTreeMap<u64, u64>,
    ) -> Result<(), IsolateError> {
        let (at, names) = match (pod.cgroup.v1.get(&Controller::Hugetlb), &pod.cgroup.v2) {
            (Some(own), _) => (&own.directory, PAGES_V1),
            (None, Some(own)) => (own, PAGES_V2),
            (None, None) => return Ok(()),
        };
        let at = at.join(pod.container(id));
        files::make(&*self.files, &at)?;
        let sizes = PageSize::of_directory(&*self.files, &at);
        let settings = limits::pages(
            &Limits {
                pages,
                ..Limits::default()
            },
            &sizes,
            names,
        );
        settings
            .iter()
            .try_for_each(|setting| limits::apply(&*self.files, &at, setting).map(drop))
    }

    /// The bytes of memory in a pod cgroup that the kernel gets back only by killing.
    #[must_use]
    pub fn memory_held(&self, pod: &TaskCgroup) -> Option<u64> {
        let (at, keys) = match pod.v1.get(&Controller::Memory) {
            Some(own) => (&own.directory, ["total_rss", "total_shmem"]),
            None => (pod.v2.as_ref()?, ["anon", "shmem"]),
        };
        let text = self.files.read(&at.join("memory.stat")).ok()?;
        keys.iter().map(|key| files::keyed(&text, key)).sum()
    }

    /// Checks that pod cgroups can be created.
    ///
    /// # Errors
    /// No hierarchy is usable.
    pub fn supports_pods(&self) -> Result<(), NoPodCgroups> {
        match self.pods {
            Some(_) => Ok(()),
            None => Err(NoPodCgroups),
        }
    }

    /// The path of a pod cgroup with this name and these limits.
    ///
    /// # Errors
    /// Pod cgroups are unsupported, or the name is invalid.
    fn pod_path(&self, name: CgroupName<'_>, limits: &Limits) -> Result<PathBuf, IsolateError> {
        check_name(name.group)?;
        check_name(name.run)?;
        let root = self
            .pods
            .as_ref()
            .ok_or(IsolateError::NoPodCgroups(NoPodCgroups))?;
        let mut inside = root.inside.clone();
        if limits.cores.is_empty() && self.v2.as_ref().is_some_and(super::V2::has_shared) {
            inside.push("shared");
        }
        Ok(inside.join(name.group).join(name.run))
    }

    /// Makes a pod cgroup with its limits in every hierarchy used, and takes its cores from all
    /// others.
    ///
    /// # Errors
    /// As for [`Isolation::create`]; or there can be none here.
    pub fn create_pod(
        &self,
        name: CgroupName<'_>,
        limits: &Limits,
    ) -> Result<PodCgroup, IsolateError> {
        let inside = self.pod_path(name, limits)?;
        self.create_pod_at(&inside, name, limits)
    }

    /// Like [`Isolation::create_pod`], for a runtime that uses the systemd cgroup driver.
    pub(crate) fn create_pod_slice(
        &self,
        name: CgroupName<'_>,
        limits: &Limits,
    ) -> Result<PodCgroup, IsolateError> {
        check_name(name.group)?;
        check_name(name.run)?;
        let v2 = self.v2.as_ref().ok_or(NoPodCgroups)?;
        let setup = self.slice_setup.lock();
        let parent = v2.prepare_slices(&self.part, limits.cores.is_empty())?;
        drop(setup);
        let pod = slices::child(&slices::child(&parent, name.group), name.run);
        let inside = pod.strip_prefix(slices::MOUNT).map_err(|_| NoPodCgroups)?;
        self.create_pod_at(inside, name, limits)
    }

    fn create_pod_at(
        &self,
        inside: &Path,
        name: CgroupName<'_>,
        limits: &Limits,
    ) -> Result<PodCgroup, IsolateError> {
        let cgroup = self.make(name, limits, |limits| self.try_create_pod(inside, limits))?;
        let parent = format!("/{}", inside.display());
        Ok(PodCgroup { cgroup, parent })
    }

    fn try_create_pod(&self, inside: &Path, limits: &Limits) -> Result<TaskCgroup, IsolateError> {
        let mut cgroup = TaskCgroup {
            is_pod: true,
            ..TaskCgroup::default()
        };
        let v1 = self.v1.as_ref().map_or(Ok(()), |v1| {
            v1.create_pod(inside, (limits, &self.part), &mut cgroup)
        });
        let created = v1.and_then(|()| {
            let v2 = self.v2.as_ref();
            v2.map_or(Ok(()), |v2| v2.create_pod(inside, limits, &mut cgroup))
        });
        if let Err(error) = created {
            // Report the first error. Removing an empty cgroup succeeds.
            let _best_effort = self.remove(&cgroup);
            return Err(error);
        }
        Ok(cgroup)
    }

    /// Removes an empty pod cgroup from every hierarchy, with what the runtime has left in it.
    ///
    /// # Errors
    /// Busy: some process is still in it, or the kernel is not done with it. Try again.
    pub fn remove_pod(&self, pod: &PodCgroup) -> Result<(), IsolateError> {
        let inside = Path::new(pod.parent.trim_start_matches('/'));
        if let Some(root) = &self.pods
            && !pod.parent.is_empty()
        {
            for mount in &root.mounts {
                let at = mount.join(inside);
                files::remove(&*self.files, &at)?;
                files::remove_group(&*self.files, &at);
            }
        }
        self.remove(&pod.cgroup)
    }

    /// Removes the agent's directories from hierarchies that only pod cgroups used.
    pub(super) fn remove_pod_tops(&self) {
        let Some(root) = &self.pods else { return };
        for mount in &root.mounts {
            let top = mount.join(&root.inside);
            // This fails, as it should, while it has processes.
            let _in_use = files::remove(&*self.files, &top);
            let _in_use = top.parent().map(|mete| self.files.remove_directory(mete));
        }
    }
}

//! Computes and writes the CPUs of every cgroup in a kubelet's tree.
//!
//! A cgroup above the pods has the shared pool and the cores of the pinned pods below it, so the
//! kernel keeps even unannounced containers off the cores of tasks. The level below `kubepods` never
//! inherits, because a starting kubelet gives `kubepods` all CPUs again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::{ContainerNames, PodGrant, PodTree};
use crate::cgroup::cpuset::{self, CPUS};
use crate::cgroup::{CgroupFiles, IsolateError, slices};
use crate::cpu_list::format_list;

type Cpus = BTreeSet<u32>;

/// One pass over the tree.
pub(super) struct Pass<'a> {
    pub(super) files: &'a dyn CgroupFiles,
    pub(super) tree: &'a PodTree,
    /// The cpusets of [`PodTree::classes`].
    pub(super) classes: [PathBuf; 3],
    pub(super) online: Cpus,
    /// The CPUs that are not exclusive.
    pub(super) pool: Cpus,
    /// The pinned pods, by cpuset.
    pub(super) pinned: BTreeMap<PathBuf, &'a PodGrant>,
    pub(super) names: &'a ContainerNames,
    /// The `AllowedCPUs` that systemd has been given.
    pub(super) properties: &'a mut BTreeMap<PathBuf, Cpus>,
}

impl Pass<'_> {
    /// Writes the cpuset `at` and all below it.
    pub(super) fn write(&mut self, at: &Path) -> Result<(), IsolateError> {
        let (files, parent) = (self.files, at.parent().unwrap_or(at));
        let before = cpuset::read(files, at, CPUS);
        let cpus = self.cpus(at, &before);
        let is_class = self.classes.iter().any(|it| it == at);
        let is_container = !is_class && !self.classes.iter().any(|it| it == parent);
        let is_required =
            is_class || self.pinned.contains_key(at) || self.pinned.contains_key(parent);
        let may_inherit = !is_required && parent != self.classes[0];
        if may_inherit && before.is_empty() && cpuset::read(files, parent, CPUS) == cpus {
            return Ok(());
        }
        if before != cpus && !self.tree.is_v2() {
            // Otherwise the runtime copies the list to a new child, which fails if it shrinks meanwhile.
            let _best_effort = files.write(&at.join("cgroup.clone_children"), "1");
        }
        // A container's own cgroups matter only where they would block the write.
        let skips_children = is_container && (self.tree.is_v2() || before == cpus);
        let written = cpuset::write_parent(files, at, CPUS, &cpus, || {
            let children = if skips_children {
                Vec::new()
            } else {
                cpuset::children(files, at)
            };
            // One failure must not leave the other pods where they are.
            let results: Vec<_> = children
                .iter()
                .map(|name| self.write(&at.join(name)))
                .collect();
            results.into_iter().collect()
        });
        // The files of a cgroup that is being removed fail with ENODEV.
        if written.is_err() && files.read(&at.join(CPUS)).is_ok() {
            return written.map(drop);
        }
        let known = self.properties.get(at);
        let is_stale = before != cpus || known != Some(&cpus);
        if is_stale && (is_required || known.is_some()) && self.tree.is_systemd && self.tree.is_v2()
        {
            slices::keep_setting(at, CPUS, &format_list(&cpus));
            self.properties.insert(at.to_owned(), cpus);
        }
        Ok(())
    }

    /// The CPUs for the cpuset `at`, which now has `current`.
    pub(super) fn cpus(&self, at: &Path, current: &Cpus) -> Cpus {
        let online =
            |grant: &PodGrant| &Cpus::from_iter(grant.limits.cores.iter().copied()) & &self.online;
        let pod = self
            .pinned
            .iter()
            .find_map(|(pod, grant)| Some((at.strip_prefix(pod).ok()?, grant)));
        let Some((inside, grant)) = pod else {
            let below = self.pinned.iter().filter(|(pod, _)| pod.starts_with(at));
            return below
                .flat_map(|(_, grant)| online(grant))
                .chain(self.pool.clone())
                .collect();
        };
        let own = online(grant);
        let others = if grant.limits.also_shares || own.is_empty() {
            &self.pool
        } else {
            &own
        };
        let Some(directory) = inside.iter().next().and_then(|it| it.to_str()) else {
            return &own | others;
        };
        let id = directory
            .trim_end_matches(".scope")
            .rsplit('-')
            .next()
            .unwrap_or_default();
        let cores = match self.names.get(&grant.uid).and_then(|names| names.get(id)) {
            Some(name) => grant.cores.get(name),
            // An earlier agent process may have placed it.
            None => grant.cores.values().find(|cores| *cores == current),
        };
        cores
            .map(|cores| cores & &own)
            .filter(|it| !it.is_empty())
            .unwrap_or_else(|| others.clone())
    }
}

//! Extends exclusive cores, NUMA zones and CPU weights to the pods of a paired kubelet.
//!
//! Promises: of the kubelet's cgroups only the cpusets are written, and only while some grant names
//! cores or NUMA nodes. Pods always keep a CPU to share.

mod cpusets;
mod tree;
mod weight;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use self::cpusets::Pass;
pub(crate) use self::tree::PodTree;
use super::cpuset::{self, CPUS};
use super::registry::Registry;
use super::{CgroupFiles, IsolateError, Isolation, Limits, TaskCgroup};
use crate::cpu_list::format_list;

/// Container names by pod UID and container id.
type ContainerNames = BTreeMap<String, BTreeMap<String, String>>;

/// What a kubelet's pod has been granted.
#[derive(Debug, Clone)]
pub(crate) struct PodGrant {
    pub(crate) uid: String,
    pub(crate) limits: Limits,
    /// Exclusive cores by container name.
    pub(crate) cores: BTreeMap<String, BTreeSet<u32>>,
}

/// The registry's part for the kubelet.
#[derive(Debug, Default)]
pub(super) struct KubeletPods {
    tree: Option<PodTree>,
    /// False if the kubelet writes cpusets itself.
    sets_cpusets: bool,
    /// The pods are left alone while none has a grant.
    needs_grant: bool,
    /// This process has weighted the tasks against the pods.
    is_weighted: bool,
    /// By run.
    pub(super) grants: BTreeMap<String, PodGrant>,
    names: ContainerNames,
    /// The CPUs last given to `kubepods`, while any cpuset in the tree may be restricted.
    restricted: Option<BTreeSet<u32>>,
    /// A file that exists while pods are restricted, to distinguish the agent's restriction from an
    /// operator's.
    marker: Option<PathBuf>,
    properties: BTreeMap<PathBuf, BTreeSet<u32>>,
}

impl KubeletPods {
    fn is_spared(&self) -> bool {
        self.needs_grant && self.grants.is_empty()
    }

    fn writable_tree(&self) -> Option<&PodTree> {
        self.tree.as_ref().filter(|_| self.sets_cpusets)
    }

    /// The pods for NUMA placement, by run. A pod's memory is reserved before it has a cgroup.
    pub(super) fn cgroups(&self, files: &dyn CgroupFiles) -> Vec<((TaskCgroup, Limits), String)> {
        let entry = |(run, grant): (&String, &PodGrant)| {
            let tree = self.writable_tree()?;
            let cgroup = tree
                .pod(files, &grant.uid)
                .unwrap_or_else(|| tree.future_pod(&grant.uid));
            Some(((cgroup, grant.limits.clone()), run.clone()))
        };
        self.grants.iter().filter_map(entry).collect()
    }
}

impl Isolation {
    /// Leaves the pods alone while none has a grant, because the masters then keep no CPU for them.
    pub(crate) fn spare_unaccounted_pods(&self) {
        self.registry.lock().kubelet.needs_grant = true;
    }

    /// Keeps the file `marker` while pods are restricted, so that the next process can undo that.
    pub(crate) fn mark_restricted_pods_in(&self, marker: PathBuf) {
        let kubelet = &mut self.registry.lock().kubelet;
        kubelet.restricted = marker.exists().then(BTreeSet::new);
        kubelet.marker = Some(marker);
    }

    /// Sets the cgroups of the paired kubelet. Writes nothing.
    pub(crate) fn attach_kubelet(&self, tree: Option<PodTree>, sets_cpusets: bool) {
        let kubelet = &mut self.registry.lock().kubelet;
        kubelet.sets_cpusets = sets_cpusets;
        if tree.is_some() {
            kubelet.tree = tree;
        }
    }

    /// The cgroup of a pod, while it exists.
    pub(crate) fn kubelet_pod_cgroup(&self, uid: &str) -> Option<TaskCgroup> {
        self.registry
            .lock()
            .kubelet
            .tree
            .as_ref()?
            .pod(&*self.files, uid)
    }

    /// Registers a grant without checking or writing anything.
    pub(crate) fn register_kubelet_pod(&self, run: &str, mut grant: PodGrant) {
        grant.limits = self.applicable(&grant.limits);
        let mut registry = self.registry.lock();
        if grant.limits.cores.is_empty() {
            registry.release(run);
        } else {
            registry.note(run.to_owned(), None, only_cores(&grant));
        }
        registry.kubelet.grants.insert(run.to_owned(), grant);
    }

    /// Registers or changes a grant, and moves everything else off its cores and NUMA nodes.
    pub(crate) fn grant_kubelet_pod(&self, run: &str, grant: PodGrant) -> Result<(), IsolateError> {
        let mut registry = self.registry.lock();
        if !grant.limits.cores.is_empty() {
            self.check_cpu_is_left(&registry, run, &grant.limits)?;
            registry.enter(run, &only_cores(&grant), self.cpus().as_ref())?;
        }
        let changes_cores = registry.contains(run) || registry.kubelet.is_spared();
        let is_bound = !grant.limits.mems.is_empty();
        drop(registry);
        let uid = grant.uid.clone();
        self.register_kubelet_pod(run, grant);
        if changes_cores {
            self.share_with_pods(&mut self.registry.lock())?;
        }
        if is_bound {
            self.bind_pod_memory(&uid)
        } else {
            Ok(())
        }
    }

    /// Ends a grant. A pod that is still running gets the shared CPUs and all memory nodes.
    pub(crate) fn release_kubelet_pod(&self, run: &str) {
        let may_be_bound = self.needs_placement();
        let mut registry = self.registry.lock();
        let grant = registry.kubelet.grants.remove(run).filter(|_| may_be_bound);
        let cgroup =
            grant.and_then(|it| registry.kubelet.writable_tree()?.pod(&*self.files, &it.uid));
        if registry.release(run) {
            // The next reconciliation retries a failure.
            let _later = self.share_with_pods(&mut registry);
        }
        drop(registry);
        if let Some(at) = cgroup.as_ref().and_then(cpuset::directory) {
            let _being_removed = self.bind(at, &BTreeSet::new());
        }
    }

    /// Records a container's name, even if its pod has no grant yet.
    pub(crate) fn name_kubelet_container(&self, uid: &str, id: &str, name: &str) {
        let names = &mut self.registry.lock().kubelet.names;
        names
            .entry(uid.to_owned())
            .or_default()
            .insert(id.to_owned(), name.to_owned());
    }

    /// Writes the CPUs and memory nodes of a pod that has a new cgroup.
    pub(crate) fn confine_kubelet_pod(&self, uid: &str) -> Result<(), IsolateError> {
        let cgroup = self.kubelet_pod_cgroup(uid);
        let Some(at) = cgroup.as_ref().and_then(cpuset::directory) else {
            let source = std::io::ErrorKind::NotFound.into();
            return Err(IsolateError::Io {
                what: "find the cgroup of pod".to_owned(),
                path: uid.into(),
                source,
            });
        };
        self.confine_pods(&mut self.registry.lock(), Some(at))?;
        self.bind_pod_memory(uid)
    }

    fn bind_pod_memory(&self, uid: &str) -> Result<(), IsolateError> {
        let grant = self
            .registry
            .lock()
            .kubelet
            .grants
            .values()
            .find(|it| it.uid == uid)
            .cloned();
        grant.map_or(Ok(()), |grant| {
            self.rebalance_for(
                &self.kubelet_pod_cgroup(uid).unwrap_or_default(),
                &grant.limits,
            )
        })
    }

    /// The cheap part of reconciliation: undoes a starting kubelet's reset, and sets the weight.
    pub(crate) fn check_kubelet_cgroups(&self) {
        let mut registry = self.registry.lock();
        let Some(tree) = registry.kubelet.tree.clone() else {
            return;
        };
        let [top, ..] = tree.classes();
        if registry.kubelet.restricted != Some(cpuset::read(&*self.files, &tree.cpuset(&top), CPUS))
        {
            let _later = self.confine_pods(&mut registry, None);
        }
        let shared = self
            .pod_cpus(&tree)
            .difference(&registry.own(""))
            .map(|_| 1000)
            .sum();
        let tasks = registry.shared_cpu_milli();
        let is_weighted = !registry.kubelet.is_spared();
        let was_weighted = std::mem::replace(&mut registry.kubelet.is_weighted, is_weighted);
        drop(registry);
        if is_weighted || was_weighted {
            self.weigh_tasks(&tree, if is_weighted { tasks } else { 0 }, shared);
        }
    }

    /// Drops what is remembered about cgroups that the kubelet has removed.
    pub(super) fn prune_pods(&self, kubelet: &mut KubeletPods) {
        if let Some(tree) = &kubelet.tree {
            kubelet
                .names
                .retain(|uid, _| tree.pod(&*self.files, uid).is_some());
            kubelet
                .properties
                .retain(|at, _| self.files.read(&at.join(CPUS)).is_ok());
        }
    }

    /// Refuses exclusive cores that would leave the pods no CPU. The kubelet may start one at any time.
    pub(super) fn check_pod_pool(
        &self,
        registry: &Registry,
        name: &str,
        limits: &Limits,
    ) -> Result<(), IsolateError> {
        if registry.kubelet.is_spared() {
            return Ok(());
        }
        self.check_cpu_is_left(registry, name, limits)
    }

    fn check_cpu_is_left(
        &self,
        registry: &Registry,
        name: &str,
        limits: &Limits,
    ) -> Result<(), IsolateError> {
        let tree = registry
            .kubelet
            .writable_tree()
            .filter(|_| !limits.cores.is_empty());
        let takes_all = |tree| {
            self.pod_cpus(tree)
                .difference(&registry.own(name))
                .all(|cpu| limits.cores.contains(cpu))
        };
        if tree.is_some_and(takes_all) {
            return Err(IsolateError::LastOfPods {
                cores: format_list(&limits.cores),
            });
        }
        Ok(())
    }

    /// Writes the shared CPUs of tasks and of pods.
    pub(super) fn share_with_pods(&self, registry: &mut Registry) -> Result<(), IsolateError> {
        self.share(registry).and(self.confine_pods(registry, None))
    }

    /// Writes the CPUs of the whole tree, or only what a change in the cgroup `pod` requires.
    pub(super) fn confine_pods(
        &self,
        registry: &mut Registry,
        pod: Option<&Path>,
    ) -> Result<(), IsolateError> {
        let (files, mut exclusive) = (&*self.files, registry.own(""));
        let kubelet = &mut registry.kubelet;
        if kubelet.is_spared() {
            exclusive.clear();
        }
        let is_needed =
            kubelet.sets_cpusets && (kubelet.restricted.is_some() || !exclusive.is_empty());
        let Some(tree) = kubelet.tree.as_ref().filter(|_| is_needed) else {
            return Ok(());
        };
        if let (None, Some(marker)) = (&kubelet.restricted, &kubelet.marker)
            && let Err(error) = std::fs::write(marker, "")
        {
            tracing::warn!(%error, "cannot record that the CPUs of pods are restricted");
        }
        let online = self.pod_cpus(tree);
        let pinned = kubelet
            .grants
            .values()
            .filter(|it| !it.limits.cores.is_empty());
        let mut pass = Pass {
            files,
            tree,
            classes: tree.classes().map(|it| tree.cpuset(&it)),
            // It is empty only if CPUs went offline, or if all were granted before the pairing.
            pool: Some(&online - &exclusive)
                .filter(|it| !it.is_empty())
                .unwrap_or_else(|| online.clone()),
            online,
            pinned: pinned
                .filter_map(|it| Some((cpuset::directory(&tree.pod(files, &it.uid)?)?.clone(), it)))
                .collect(),
            names: &kubelet.names,
            properties: &mut kubelet.properties,
        };
        if let Some(pod) = pod.filter(|it| !pass.pinned.contains_key(*it)) {
            return pass.write(pod);
        }
        let top = pass.classes[0].clone();
        let written = pass.write(&top);
        kubelet.restricted =
            (written.is_err() || !exclusive.is_empty()).then(|| pass.cpus(&top, &BTreeSet::new()));
        if let (None, Some(marker)) = (&kubelet.restricted, &kubelet.marker) {
            let _may_be_missing = std::fs::remove_file(marker);
        }
        written
    }

    /// The CPUs that pods could use without the agent.
    fn pod_cpus(&self, tree: &PodTree) -> BTreeSet<u32> {
        let [mut parent, ..] = tree.classes();
        parent.pop();
        let file = if tree.is_v2() {
            "cpuset.cpus.effective"
        } else {
            CPUS
        };
        cpuset::read(&*self.files, &tree.cpuset(&parent), file)
    }
}

/// A pinned pod as an entry of the registry, which keeps tasks off its cores.
fn only_cores(grant: &PodGrant) -> Limits {
    Limits {
        cores: grant.limits.cores.clone(),
        ..Limits::default()
    }
}

//! [`Isolation`], the interface through which runtimes and shims use cgroup v1 and v2 together.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::pod::PodRoot;
use super::registry::Registry;
use super::{
    CgroupFiles, CgroupName, CgroupV1, Cgroups, Controller, DeviceRule, Difference, Hierarchies,
    Interrupts, IsolateError, KernelFiles, Limits, OwnThreads, PartLimits, TaskCgroup, V1, V2,
    check_name, delegation, numa, slices,
};

const MAX_ATTEMPTS: usize = 5;

/// Retries while a path is missing. Another agent that exits can remove the empty `mete` directory
/// between its creation and that of this agent's directory in it.
fn while_missing<T>(mut step: impl FnMut() -> Result<T, IsolateError>) -> Result<T, IsolateError> {
    for _ in 1..MAX_ATTEMPTS {
        match step() {
            Err(error) if error.is_missing() => {}
            other => return other,
        }
    }
    step()
}

/// The cgroups of one agent.
#[derive(Debug)]
pub struct Isolation {
    pub(super) files: Arc<dyn CgroupFiles>,
    pub(super) v1: Option<V1>,
    pub(super) v2: Option<V2>,
    pub(super) part: PartLimits,
    /// Lists the block devices.
    pub(super) sysfs: PathBuf,
    /// Why hierarchies or controllers are unusable.
    pub(super) refused: Vec<String>,
    /// Where pod cgroups are created; `None` if they cannot be.
    pub(super) pods: Option<PodRoot>,
    pub(super) registry: Mutex<Registry>,
    /// Locked before the registry.
    pub(super) numa_cache: Mutex<numa::Cache>,
    /// Held while the slices that all pods share are created.
    pub(super) slice_setup: Mutex<()>,
    interrupts: Mutex<Option<Interrupts>>,
    own_threads: OnceLock<OwnThreads>,
}

impl Isolation {
    /// Detects and prepares the host's hierarchies.
    ///
    /// Never fails: [`Isolation::enforcement`] reports what is unusable. `chosen` is
    /// `--cgroup-root`, a path inside every hierarchy.
    #[must_use]
    pub fn probe(procfs: &Path, chosen: Option<&str>, agent: &str, part: PartLimits) -> Self {
        match Hierarchies::read(procfs, chosen) {
            Ok(mut found) => {
                if let Some(v2) = found.v2.as_mut().filter(|_| chosen.is_none()) {
                    v2.base = delegation::base(v2, agent);
                }
                if !slices::are_supported() {
                    return Self::open(Arc::new(KernelFiles), found, agent, part);
                }
                let top = slices::top(agent);
                let files = Arc::new(slices::SliceFiles { top: top.clone() });
                let mut isolation = Self::open(files, found, agent, part);
                if let Some(v2) = &mut isolation.v2 {
                    v2.top_slice = Some(top);
                }
                isolation
            }
            Err(error) => {
                let self_files = procfs.join("self").display().to_string();
                Self::none(
                    part,
                    format!("cannot read {self_files}/mountinfo and cgroup: {error}"),
                )
            }
        }
    }

    /// Like [`Isolation::probe`], with the given hierarchies and file operations.
    #[must_use]
    pub fn open(
        files: Arc<dyn CgroupFiles>,
        found: Hierarchies,
        agent: &str,
        part: PartLimits,
    ) -> Self {
        let mut isolation = Self::none(part, String::new());
        isolation.files = Arc::clone(&files);
        isolation.refused.clear();
        if let Err(error) = check_name(agent) {
            isolation.refused.push(error.to_string());
            return isolation;
        }
        let pods = PodRoot::find(&found, agent);
        if let Some(home) = found.v2 {
            let opened = while_missing(|| {
                let v2 = V2::open(Arc::clone(&files), home.clone(), agent)?;
                v2.prepare_top(&isolation.part).map(|()| v2)
            });
            match opened {
                Ok(v2) => isolation.v2 = Some(v2),
                Err(error) => isolation.refused.push(error.to_string()),
            }
        }
        let mut homes = found.v1;
        if isolation.v2.is_some() {
            // The v2 tree kills and tracks better; a freezer directory would only cost time.
            homes.remove(&Controller::Freezer);
        }
        let mut v1 = V1::new(files, homes, agent);
        v1.v2_counts_cpu = isolation.v2.is_some();
        for controller in v1.controllers() {
            let prepared = while_missing(|| v1.prepare_controller(controller, &isolation.part));
            if let Err(error) = prepared {
                isolation.refused.push(error.to_string());
                v1.drop_controller(controller);
            }
        }
        v1.find_page_sizes();
        let has_devices = v1.controllers().contains(&Controller::Devices);
        isolation.v1 = (!v1.controllers().is_empty()).then_some(v1);
        if let Some(v2) = isolation.v2.as_mut().filter(|_| !has_devices)
            && let Err(error) = v2.guard_devices()
        {
            isolation.refused.push(error.to_string());
        }
        isolation.pods = pods.filter(|_| isolation.is_some());
        isolation
    }

    /// Without cgroups: everything is accounted only.
    #[must_use]
    pub fn none(part: PartLimits, why: String) -> Self {
        Self {
            files: Arc::new(KernelFiles),
            v1: None,
            v2: None,
            part,
            sysfs: PathBuf::from("/sys"),
            refused: vec![why],
            pods: None,
            registry: Mutex::default(),
            numa_cache: Mutex::default(),
            slice_setup: Mutex::default(),
            interrupts: Mutex::default(),
            own_threads: OnceLock::new(),
        }
    }

    /// For a shim: operates on existing task cgroups and creates none.
    #[must_use]
    pub fn detached() -> Self {
        let files: Arc<dyn CgroupFiles> = Arc::new(KernelFiles);
        Self {
            v1: Some(V1::detached(Arc::clone(&files))),
            v2: Some(V2::detached(files)),
            refused: Vec::new(),
            ..Self::none(PartLimits::default(), String::new())
        }
    }

    /// Whether any cgroup can be used.
    #[must_use]
    pub fn is_some(&self) -> bool {
        self.v1.is_some() || self.v2.is_some()
    }

    /// The v2 cgroup in which shims start, if there is one.
    #[must_use]
    pub fn shims(&self) -> Option<PathBuf> {
        self.v2.as_ref().map(V2::shims)
    }

    /// The v1 directories that a shim enters, so that it keeps off the cores of tasks.
    #[must_use]
    pub fn shims_v1(&self) -> Option<CgroupV1> {
        let directory = self.v1.as_ref()?.shims()?;
        let owned = false;
        Some(CgroupV1 { directory, owned })
    }

    /// Why hierarchies or controllers are unusable.
    #[must_use]
    pub fn refused(&self) -> &[String] {
        &self.refused
    }

    pub(super) fn versions(&self) -> impl Iterator<Item = &dyn Cgroups> {
        let v1 = self.v1.as_ref().map(|version| version as &dyn Cgroups);
        v1.into_iter()
            .chain(self.v2.as_ref().map(|version| version as &dyn Cgroups))
    }

    /// Where a controller was found: "v1", "v2" or nowhere.
    #[must_use]
    pub fn serves(&self, controller: Controller) -> Option<&'static str> {
        let has = |version: Option<&dyn Cgroups>| {
            version.is_some_and(|version| version.controllers().contains(&controller))
        };
        if has(self.v1.as_ref().map(|version| version as &dyn Cgroups)) {
            Some("v1")
        } else if has(self.v2.as_ref().map(|version| version as &dyn Cgroups)) {
            Some("v2")
        } else {
            None
        }
    }

    /// Sets the CPUs that shared tasks may use, which are neither reserved nor isolated. Takes
    /// effect at the next grant or reconciliation.
    pub fn share_only(&self, cpus: BTreeSet<u32>) {
        let mut registry = self.registry.lock();
        registry.may_share = Some(cpus);
        registry.is_settled = false;
    }

    /// Sets the CPUs that are kept for the host. Tasks use them only if their own go offline.
    pub fn set_reserved_cpus(&self, cpus: BTreeSet<u32>) {
        self.registry.lock().reserved = cpus;
    }

    /// Keeps interrupts off exclusive cores, from the next grant or reconciliation on.
    pub fn manage_interrupts(&self, interrupts: Interrupts) {
        *self.interrupts.lock() = Some(interrupts);
    }

    /// Keeps this process's threads off exclusive cores, from the next grant on.
    pub fn manage_own_threads(&self) {
        let _already_set = self.own_threads.set(OwnThreads::new());
    }

    /// All CPUs that this agent's tasks may use; `None` without a cpuset controller.
    pub(super) fn cpus(&self) -> Option<BTreeSet<u32>> {
        self.versions().find_map(Cgroups::cpus)
    }

    /// Removes all known exclusive cores from the shared sets immediately.
    pub fn apply_shared_cpus(&self) {
        // The next reconciliation retries a failure.
        let _later = self.share(&mut self.registry.lock());
    }

    /// Writes the shared CPU sets, and moves interrupts and the agent's threads to match.
    pub(super) fn share(&self, registry: &mut Registry) -> Result<Vec<Difference>, IsolateError> {
        let Some(all) = self.cpus() else {
            return Ok(Vec::new());
        };
        let common = registry.common(&all);
        let sharing: Vec<&TaskCgroup> = registry.sharing().collect();
        let mut found = Vec::new();
        for version in self.versions() {
            found.extend(version.share(&common, &sharing)?);
        }
        for name in registry.pinned_followers(&common) {
            found.extend(self.pin(registry, name, &common)?);
        }
        registry.is_settled = true;
        if let Some(own_threads) = self.own_threads.get() {
            own_threads.avoid(registry.own(""));
        }
        if let Some(interrupts) = self.interrupts.lock().as_mut() {
            interrupts.avoid(registry.own(""), &all);
        }
        Ok(found)
    }

    /// Creates a task cgroup with its limits in every hierarchy, and removes its cores from the
    /// shared sets. Recreates the agent's top cgroup once if that was deleted. Cleans up on
    /// failure.
    ///
    /// # Errors
    /// The kernel refused a write, or some task would be left without a CPU.
    pub fn create(
        &self,
        name: CgroupName<'_>,
        limits: &Limits,
    ) -> Result<TaskCgroup, IsolateError> {
        self.make(name, limits, |limits| self.create_once(name, limits))
    }

    /// Like [`Isolation::create`], with `once` to create the directories.
    pub(super) fn make(
        &self,
        name: CgroupName<'_>,
        limits: &Limits,
        once: impl Fn(&Limits) -> Result<TaskCgroup, IsolateError>,
    ) -> Result<TaskCgroup, IsolateError> {
        let limits = self.applicable(limits);
        self.check_pages(&limits)?;
        let label = format!("{}/{}", name.group, name.run);
        let all = self.cpus();
        let mut registry = self.registry.lock();
        self.check_pod_pool(&registry, &label, &limits)?;
        registry.enter(&label, &limits, all.as_ref())?;
        drop(registry);
        let initial = Limits {
            mems: self.initial_nodes(&limits),
            ..limits.clone()
        };
        let created = match once(&initial) {
            Err(error) if error.is_missing() => self
                .versions()
                .try_for_each(|version| version.prepare_top(&self.part))
                .and_then(|()| {
                    self.registry.lock().is_settled = false;
                    once(&initial)
                }),
            other => other,
        };
        // Before it is registered, or a reconciliation would take the missing limits for drift.
        let limited = created.and_then(|cgroup| match self.enforce_io(&cgroup, &limits.io) {
            Ok(_) => Ok(cgroup),
            Err(error) => {
                let _best_effort = self.remove(&cgroup);
                Err(error)
            }
        });
        let cgroup = match limited {
            Ok(cgroup) => cgroup,
            Err(error) => {
                self.registry.lock().release(&label);
                return Err(error);
            }
        };
        // The cgroup is still empty, so other tasks leave its cores before its first process
        // starts.
        let mut registry = self.registry.lock();
        let takes = !limits.cores.is_empty();
        let follows = !initial.mems.is_empty() || cgroup.is_pod;
        registry.note(label.clone(), Some(cgroup.clone()), limits.clone());
        let shared = if let Some(all) = all.as_ref().filter(|_| takes) {
            let pinned = self.pin(&registry, &label, &registry.common(all));
            pinned.and_then(|_| self.share_with_pods(&mut registry))
        } else if takes || !registry.is_settled {
            self.share(&mut registry).map(drop)
        } else if let Some(all) = all.filter(|_| follows) {
            // The other tasks' cpusets are unaffected.
            let common = registry.common(&all);
            self.versions()
                .try_for_each(|version| version.share(&common, &[&cgroup]).map(drop))
        } else {
            Ok(())
        };
        drop(registry);
        match shared.and_then(|()| self.rebalance_for(&cgroup, &limits)) {
            Ok(()) => Ok(cgroup),
            Err(error) => {
                let _best_effort = self.remove(&cgroup);
                Err(error)
            }
        }
    }

    /// Rejects huge page sizes that the kernel lacks, rather than silently granting less.
    fn check_pages(&self, limits: &Limits) -> Result<(), IsolateError> {
        let v1 = self.v1.iter().flat_map(V1::page_sizes);
        let sizes: BTreeSet<u64> = v1
            .chain(self.v2.iter().flat_map(V2::page_sizes))
            .map(|size| size.bytes)
            .collect();
        let unsupported = limits.pages.keys().find(|bytes| !sizes.contains(bytes));
        match unsupported.filter(|_| !sizes.is_empty()) {
            Some(bytes) => Err(IsolateError::NoSuchPages { bytes: *bytes }),
            None => Ok(()),
        }
    }

    /// Registers a task cgroup of an earlier agent process, without changing it.
    pub fn register(&self, cgroup: &TaskCgroup, limits: &Limits) {
        if let Some(name) = cgroup.name() {
            let limits = self.applicable(limits);
            self.registry
                .lock()
                .note(name, Some(cgroup.clone()), limits);
        }
    }

    /// Like [`Isolation::register`], for a cgroup of which only the cores were recorded.
    pub fn register_cores(&self, cgroup: &TaskCgroup, cores: &[u32]) {
        if let Some(name) = cgroup.name() {
            let limits = Limits {
                cores: cores.to_vec(),
                ..Limits::default()
            };
            self.registry.lock().note(name, None, limits);
        }
    }

    /// Changes the limits of a running task. Only differences are written, so an open device stays
    /// usable.
    ///
    /// # Errors
    /// As for [`Isolation::create`]. [`Isolation::reconcile`] retries the new limits, unless they
    /// were rejected before any write.
    pub fn change(&self, cgroup: &TaskCgroup, limits: &Limits) -> Result<(), IsolateError> {
        let limits = self.applicable(limits);
        self.check_pages(&limits)?;
        let name = cgroup.name().unwrap_or_default();
        let all = self.cpus();
        let mut registry = self.registry.lock();
        self.check_pod_pool(&registry, &name, &limits)?;
        registry.enter(&name, &limits, all.as_ref())?;
        registry.note(name.clone(), Some(cgroup.clone()), limits.clone());
        if let Some(all) = all.filter(|_| !limits.cores.is_empty()) {
            self.pin(&registry, &name, &registry.common(&all))?;
        }
        self.versions()
            .try_for_each(|version| version.enforce(cgroup, &limits.without_cpuset()).map(drop))?;
        self.share_with_pods(&mut registry)?;
        drop(registry);
        self.rebalance_for(cgroup, &limits)
    }

    fn create_once(
        &self,
        name: CgroupName<'_>,
        limits: &Limits,
    ) -> Result<TaskCgroup, IsolateError> {
        let mut cgroup = TaskCgroup::default();
        for version in self.versions() {
            if let Err(error) = version.create(name, limits, &mut cgroup) {
                // Report the first error. Removing an empty cgroup succeeds.
                let _best_effort = self.remove(&cgroup);
                return Err(error);
            }
        }
        Ok(cgroup)
    }

    pub(super) fn applicable(&self, limits: &Limits) -> Limits {
        let mut limits = limits.clone();
        if self.registry.lock().numa.is_uniform {
            limits.mems.clear();
        }
        // v1 refuses a child whose quota is above its parent's.
        if let (Some(own), Some(part)) = (limits.cpu_limit_milli, self.part.cpu_milli) {
            limits.cpu_limit_milli = Some(own.min(part));
        }
        limits
    }

    /// Moves the calling, single-threaded process into the v1 part of a task cgroup.
    pub fn enter_v1(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError> {
        self.v1
            .as_ref()
            .map_or(Ok(()), |version| version.enter(cgroup))
    }

    /// Declares the devices that tasks get without a grant, so that on v1 all tasks with just these
    /// use one devices cgroup. Only the first call has an effect.
    pub(crate) fn share_devices(&self, common: &[DeviceRule]) {
        if let Some(v1) = &self.v1 {
            v1.share_devices(common);
        }
    }

    /// The version that tracks the processes of `cgroup`: v2 wherever it exists.
    fn tracker(&self, cgroup: &TaskCgroup) -> Option<&dyn Cgroups> {
        if cgroup.v2.is_some() {
            self.v2.as_ref().map(|version| version as &dyn Cgroups)
        } else {
            self.v1.as_ref().map(|version| version as &dyn Cgroups)
        }
    }

    /// One pass of SIGKILL to everything in the task cgroup.
    ///
    /// # Errors
    /// A control file that should be there cannot be used.
    pub fn kill(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError> {
        let killed = (self.tracker(cgroup)).map_or(Ok(()), |version| version.kill(cgroup));
        self.lift_io_limits(cgroup);
        killed
    }

    /// Whether any process is in the task cgroup; `None` when cgroups do not track it.
    ///
    /// # Errors
    /// A control file that should be there cannot be read.
    pub fn populated(&self, cgroup: &TaskCgroup) -> Result<Option<bool>, IsolateError> {
        self.tracker(cgroup)
            .map_or(Ok(None), |version| version.populated(cgroup))
    }

    /// The processes in the task cgroup; `None` when cgroups do not track it.
    ///
    /// # Errors
    /// A control file that should be there cannot be read.
    pub fn processes(&self, cgroup: &TaskCgroup) -> Result<Option<Vec<u32>>, IsolateError> {
        self.tracker(cgroup)
            .map_or(Ok(None), |version| version.processes(cgroup))
    }

    /// Removes an empty task cgroup from every hierarchy.
    ///
    /// # Errors
    /// Busy: some process is still in it, or the kernel is not done with it. Try again.
    pub fn remove(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError> {
        // Try every hierarchy before returning the first error.
        let results: Vec<_> = self
            .versions()
            .map(|version| version.remove(cgroup))
            .collect();
        let removed: Result<(), IsolateError> = results.into_iter().collect();
        removed?;
        self.release_cores(cgroup);
        Ok(())
    }

    /// Releases a task cgroup's cores. Call it for a cgroup that still exists only if it is empty.
    pub(crate) fn release_cores(&self, cgroup: &TaskCgroup) {
        let mut registry = self.registry.lock();
        if cgroup.name().is_some_and(|name| registry.release(&name)) {
            // The next reconciliation retries a failure.
            let _later = self.share_with_pods(&mut registry);
        }
    }

    /// Removes the agent's own directories where nothing is left in them; returns whether all are
    /// gone.
    pub fn remove_top(&self) -> bool {
        // Try both, even if the first fails.
        let v1 = self.v1.as_ref().is_none_or(V1::remove_top);
        let v2 = self.v2.as_ref().is_none_or(V2::remove_top);
        self.remove_pod_tops();
        v1 && v2
    }
}

//! The cgroup v1 backend, with one hierarchy per controller.
//!
//! v1 cpusets do not inherit, so all shared tasks use one directory and only pinned tasks get their
//! own. v1 has no `cgroup.kill`, so a kill freezes the cgroup, signals each process and always
//! thaws it again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use mete_model::task::DiskIo;
use parking_lot::Mutex;

use super::files::{self, CgroupFiles, path_down};
use super::limits::{self, Setting};
use super::pages::PageSize;
use super::{
    CgroupName, CgroupStats, CgroupV1, Cgroups, CommonCpus, Controller, DeviceRule, Difference,
    Home, IsolateError, Limits, PartLimits, TaskCgroup, check_name, cpuset, devices, group_above,
    pod,
};
use crate::cpu_list::{format_list, parse_list};

/// The v1 hierarchies of a host.
#[derive(Debug, Clone)]
pub struct V1 {
    files: Arc<dyn CgroupFiles>,
    homes: BTreeMap<Controller, Home>,
    agent: String,
    page_sizes: Vec<PageSize>,
    common_devices: OnceLock<Vec<DeviceRule>>,
    /// Tasks also have a v2 cgroup, which always counts CPU time.
    pub(super) v2_counts_cpu: bool,
    /// Some disk has the BFQ scheduler, which shares it among blkio cgroups.
    pub(super) has_bfq: bool,
}

impl V1 {
    /// Works in `homes`, below `mete/<agent>` of each. Nothing is touched yet.
    #[must_use]
    pub fn new(
        files: Arc<dyn CgroupFiles>,
        homes: BTreeMap<Controller, Home>,
        agent: &str,
    ) -> Self {
        Self {
            files,
            homes,
            agent: agent.to_owned(),
            page_sizes: Vec::new(),
            common_devices: OnceLock::new(),
            v2_counts_cpu: false,
            has_bfq: false,
        }
    }

    /// For a shim: operates on existing task cgroups and creates none.
    #[must_use]
    pub fn detached(files: Arc<dyn CgroupFiles>) -> Self {
        Self::new(files, BTreeMap::new(), "")
    }

    /// Moves the calling, single-threaded process in.
    pub(super) fn enter(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError> {
        // `tasks`, not `cgroup.procs`: a single thread moves without the wait for a grace period.
        cgroup
            .entered_v1()
            .into_iter()
            .try_for_each(|directory| files::write(&*self.files, &directory.join("tasks"), "0"))
    }

    pub(super) fn share_devices(&self, common: &[DeviceRule]) {
        self.common_devices.get_or_init(|| common.to_vec());
    }

    /// Creates or repairs the devices cgroup of the tasks that have only the common devices. Its
    /// name depends on the rules, so an agent with other rules leaves adopted tasks as they are.
    fn common_devices_cgroup(
        &self,
        top: &Path,
        common: &[DeviceRule],
    ) -> Result<PathBuf, IsolateError> {
        // The first write denies everything, so no other launch may repeat it later.
        static FILLING: Mutex<()> = Mutex::new(());
        let rules = devices::rules(common);
        let directory = top.join(devices::shared_name(&rules));
        let _filling = FILLING.lock();
        files::make(&*self.files, &directory)?;
        devices::enforce_v1(&*self.files, &directory, &rules)?;
        Ok(directory)
    }

    /// Gives up a controller, after the kernel refused it.
    pub(super) fn drop_controller(&mut self, controller: Controller) {
        self.homes.remove(&controller);
    }

    fn top(&self, home: &Home) -> PathBuf {
        home.base.join("mete").join(&self.agent)
    }

    pub(super) fn top_of(&self, controller: Controller) -> Option<PathBuf> {
        Some(self.top(self.homes.get(&controller)?))
    }

    fn controllers_of(&self, directory: &Path) -> Vec<Controller> {
        self.homes
            .iter()
            .filter(|(_, home)| self.top(home) == directory)
            .map(|(controller, _)| *controller)
            .collect()
    }

    /// The top directory of each distinct mount.
    fn tops(&self) -> Vec<PathBuf> {
        let mut tops: Vec<_> = self.homes.values().map(|home| self.top(home)).collect();
        tops.sort_unstable();
        tops.dedup();
        tops
    }

    /// A v1 cpuset takes no process before it has CPUs and memory nodes: copy the parent's.
    fn fill_cpuset(&self, directory: &Path) -> Result<(), IsolateError> {
        for file in ["cpuset.mems", "cpuset.cpus"] {
            let own = files::read(&*self.files, &directory.join(file))?;
            if own.trim().is_empty() {
                self.copy_down(directory, file)?;
            }
        }
        Ok(())
    }

    /// Copies the parent's cpuset to a directory.
    fn copy_down(
        &self,
        directory: &Path,
        file: &'static str,
    ) -> Result<Option<Difference>, IsolateError> {
        let Some(parent) = directory.parent() else {
            return Ok(None);
        };
        let value = files::read(&*self.files, &parent.join(file))?;
        let setting = Setting::new(Controller::Cpuset, file, value.trim());
        limits::apply(&*self.files, directory, &setting)
    }

    /// Restores CPUs that came back online, from the top down. The kernel permanently removes an
    /// offline CPU from every v1 cpuset.
    pub(super) fn restore_cpus(&self, part: &PartLimits) -> Result<Vec<Difference>, IsolateError> {
        let Some(home) = self.homes.get(&Controller::Cpuset) else {
            return Ok(Vec::new());
        };
        let (mete, top) = (home.base.join("mete"), self.top(home));
        let mut found = Vec::new();
        for file in ["cpuset.mems", "cpuset.cpus"] {
            found.extend(self.copy_down(&mete, file)?);
            if file == "cpuset.mems" || part.cores.is_empty() {
                found.extend(self.copy_down(&top, file)?);
                continue;
            }
            let above = cpus(&files::read(&*self.files, &mete.join(file))?);
            let own = part.cores.iter().filter(|cpu| above.contains(cpu));
            let setting = Setting::new(Controller::Cpuset, file, format_list(own));
            found.extend(limits::apply(&*self.files, &top, &setting)?);
        }
        Ok(found)
    }

    pub(super) fn prepare_controller(
        &self,
        controller: Controller,
        part: &PartLimits,
    ) -> Result<(), IsolateError> {
        let Some(home) = self.homes.get(&controller) else {
            return Ok(());
        };
        let inside = home.base.strip_prefix(&home.mount).unwrap_or(Path::new(""));
        let mut names: Vec<&str> = inside.iter().filter_map(|name| name.to_str()).collect();
        names.extend(["mete", &self.agent]);
        for directory in path_down(&home.mount, &names) {
            files::make(&*self.files, &directory)?;
            if controller == Controller::Cpuset {
                self.fill_cpuset(&directory)?;
            }
        }
        let top = self.top(home);
        if controller == Controller::Cpuset {
            if !part.cores.is_empty() {
                let cpus = format_list(&part.cores);
                let setting = Setting::new(Controller::Cpuset, "cpuset.cpus", cpus);
                limits::apply(&*self.files, &top, &setting)?;
            }
            // Keep existing values, because tasks may be running in these cgroups.
            for common in ["shared", "shims"] {
                files::make(&*self.files, &top.join(common))?;
                self.fill_cpuset(&top.join(common))?;
            }
        }
        if controller == Controller::Devices {
            files::make(&*self.files, &top.join("shared"))?;
            devices::enforce_v1(&*self.files, &top.join("shared"), &devices::rules(&[]))?;
        }
        files::check_writable(&*self.files, &top)?;
        limits::apply_all(&*self.files, &top, &limits::top_v1(part), &[controller])?;
        Ok(())
    }

    /// The cpuset of all tasks that have none of their own.
    pub(super) fn shared_cpuset(&self) -> Option<PathBuf> {
        let home = self.homes.get(&Controller::Cpuset)?;
        Some(self.top(home).join("shared"))
    }

    /// The NUMA nodes that tasks can allocate from, if this version serves cpusets.
    pub(super) fn memory_nodes(&self) -> Option<BTreeSet<u32>> {
        let home = self.homes.get(&Controller::Cpuset)?;
        Some(cpuset::read(&*self.files, &self.top(home), cpuset::MEMS))
    }

    /// Moves the processes of a task cgroup and of its containers back into their cpusets. When the
    /// last CPU of a cpuset goes offline, the kernel moves them to an ancestor and leaves them
    /// there.
    pub(super) fn reattach(&self, cgroup: &TaskCgroup) -> Vec<Difference> {
        let mut found = Vec::new();
        let tracker = cgroup.v2.as_deref().or_else(|| Self::tracker(cgroup));
        let (Some(tracker), Some(own)) = (tracker, cgroup.v1.get(&Controller::Cpuset)) else {
            return found;
        };
        let pids = |at: &Path| files::processes(&*self.files, at, false).unwrap_or_default();
        let top = own.directory.parent().filter(|_| !own.owned);
        if top.is_some_and(|top| pids(top).is_empty()) {
            return found;
        }
        let containers = (cgroup.is_pod).then(|| cpuset::children(&*self.files, tracker));
        for name in containers.unwrap_or_else(|| vec![String::new()]) {
            let cpuset = own.directory.join(&name);
            // Job steps have cgroups in the tracker's hierarchy, but no cpusets.
            let members = files::processes(&*self.files, &tracker.join(&name), !cgroup.is_pod);
            let (members, attached) = (members.unwrap_or_default(), pids(&cpuset));
            let path = cpuset.join("cgroup.procs");
            for pid in members.iter().filter(|pid| !attached.contains(pid)) {
                // It may have exited; otherwise the next pass tries again.
                if self.files.write(&path, &pid.to_string()).is_ok() {
                    found.push(Difference {
                        path: path.clone(),
                        wanted: pid.to_string(),
                        found: String::new(),
                    });
                }
            }
        }
        found
    }

    /// Finds out which sizes of huge pages it can limit, once its top exists.
    pub(super) fn find_page_sizes(&mut self) {
        let home = self.homes.get(&Controller::Hugetlb);
        self.page_sizes = home.map_or_else(Vec::new, |home| {
            PageSize::of_directory(&*self.files, &self.top(home))
        });
    }

    pub(super) fn page_sizes(&self) -> &[PageSize] {
        &self.page_sizes
    }

    /// The cpuset that keeps shims off exclusive cores.
    pub(super) fn shims(&self) -> Option<PathBuf> {
        let home = self.homes.get(&Controller::Cpuset)?;
        Some(self.top(home).join("shims"))
    }

    /// Removes the agent's own directories if nothing is left in them; returns whether they are
    /// gone.
    pub(super) fn remove_top(&self) -> bool {
        let mut is_removed = true;
        for top in self.tops() {
            is_removed &= files::remove_top(&*self.files, &top);
        }
        is_removed
    }

    fn create_directory(
        &self,
        top: &Path,
        name: CgroupName<'_>,
        limits: &Limits,
        cgroup: &mut TaskCgroup,
    ) -> Result<(), IsolateError> {
        let controllers = self.controllers_of(top);
        if controllers == [Controller::Cpuacct] && self.v2_counts_cpu {
            return Ok(());
        }
        // With nothing to enforce, the task stays in the agent's cgroup.
        if controllers == [Controller::Blkio] && limits.io == DiskIo::default() && !self.has_bfq {
            return Ok(());
        }
        if controllers == [Controller::Devices]
            && !limits.devices.is_empty()
            && self.common_devices.get() == Some(&limits.devices)
        {
            let directory = self.common_devices_cgroup(top, &limits.devices)?;
            cgroup.v1.insert(
                Controller::Devices,
                CgroupV1 {
                    directory,
                    owned: false,
                },
            );
            return Ok(());
        }
        let cpuset = controllers.contains(&Controller::Cpuset);
        if !controllers
            .iter()
            .any(|controller| needs_own_directory(*controller, limits))
        {
            let shared = CgroupV1 {
                directory: top.join("shared"),
                owned: false,
            };
            // If it was removed externally, the caller recreates it before any launch.
            let probe = if cpuset {
                "cpuset.cpus"
            } else {
                "devices.list"
            };
            files::read(&*self.files, &shared.directory.join(probe))?;
            for controller in controllers {
                cgroup.v1.insert(controller, shared.clone());
            }
            return Ok(());
        }
        let directory = name.below(top, cpuset && !limits.cores.is_empty());
        if let Some(group) = group_above(&directory) {
            files::make(&*self.files, group)?;
            // Also one that exists: an agent may have died between creating and filling it.
            if cpuset {
                self.fill_cpuset(group)?;
            }
        }
        // Record it first, so that it is removed after a partial failure.
        for controller in &controllers {
            let own = CgroupV1 {
                directory: directory.clone(),
                owned: true,
            };
            cgroup.v1.insert(*controller, own);
        }
        files::make(&*self.files, &directory)?;
        if cpuset {
            self.fill_cpuset(&directory)?;
        }
        self.fill((&directory, false), limits, &controllers)?;
        Ok(())
    }

    /// Makes a pod cgroup at a path inside of every mount; adds its directories to `cgroup`.
    pub(super) fn create_pod(
        &self,
        inside: &Path,
        (limits, part): (&Limits, &PartLimits),
        cgroup: &mut TaskCgroup,
    ) -> Result<(), IsolateError> {
        let mut mounts: Vec<&Path> = self.homes.values().map(|home| &*home.mount).collect();
        mounts.sort_unstable();
        mounts.dedup();
        for mount in mounts {
            let homes = self.homes.iter().filter(|(_, home)| home.mount == mount);
            let controllers: Vec<Controller> = homes.map(|(controller, _)| *controller).collect();
            let directory = mount.join(inside);
            for controller in &controllers {
                let (directory, owned) = (directory.clone(), true);
                cgroup.v1.insert(*controller, CgroupV1 { directory, owned });
            }
            let mut above = pod::directories(mount, inside);
            for at in &above {
                files::make(&*self.files, at)?;
                if controllers.contains(&Controller::Cpuset) {
                    self.fill_cpuset(at)?;
                }
            }
            // In some hierarchies the agent's top cgroup is elsewhere, so apply its share here too.
            above.truncate(above.len().saturating_sub(2));
            if let Some(top) = above.last().filter(|top| !self.tops().contains(top)) {
                limits::apply_all(&*self.files, top, &limits::top_v1(part), &controllers)?;
            }
            self.fill((&directory, true), limits, &controllers)?;
        }
        Ok(())
    }

    /// Applies `limits` to a task cgroup and its group, for these controllers. In a pod cgroup the
    /// container runtime controls devices.
    fn fill(
        &self,
        (directory, is_pod): (&Path, bool),
        limits: &Limits,
        controllers: &[Controller],
    ) -> Result<Vec<Difference>, IsolateError> {
        let group = group_above(directory);
        let mut found = limits::apply_all(
            &*self.files,
            group.unwrap_or(directory),
            &limits::group_v1(limits),
            controllers,
        )?;
        if let Some(group) = group.filter(|_| controllers.contains(&Controller::Cpuset)) {
            // The parent must include whatever the child is about to get.
            found.extend(self.copy_down(group, "cpuset.mems")?);
            if limits.cores.is_empty() {
                found.extend(self.copy_down(group, "cpuset.cpus")?);
            }
        }
        let settings = limits::task_v1(limits, &self.page_sizes);
        found.extend(limits::apply_all(
            &*self.files,
            directory,
            &settings,
            controllers,
        )?);
        if controllers.contains(&Controller::Devices) && !is_pod {
            let rules = devices::rules(&limits.devices);
            found.extend(devices::enforce_v1(&*self.files, directory, &rules)?);
        }
        Ok(found)
    }

    fn owned(cgroup: &TaskCgroup, controller: Controller) -> Option<&Path> {
        cgroup
            .v1
            .get(&controller)
            .filter(|cgroup| cgroup.owned)
            .map(|cgroup| cgroup.directory.as_path())
    }

    /// The directory through which processes are found: the freezer's, else any of its own.
    fn tracker(cgroup: &TaskCgroup) -> Option<&Path> {
        Self::owned(cgroup, Controller::Freezer).or_else(|| cgroup.owned_v1().into_iter().next())
    }

    fn number(&self, cgroup: &TaskCgroup, controller: Controller, file: &str) -> Option<u64> {
        self.number_in(Self::owned(cgroup, controller)?, file)
    }

    fn keyed(&self, cgroup: &TaskCgroup, of: Controller, file: &str, key: &str) -> Option<u64> {
        let path = Self::owned(cgroup, of)?.join(file);
        files::keyed(&self.files.read(&path).ok()?, key)
    }

    fn number_in(&self, directory: &Path, file: &str) -> Option<u64> {
        let text = self.files.read(&directory.join(file)).ok()?;
        text.trim().parse().ok()
    }

    /// How often the cgroup reached its memory limit.
    ///
    /// With equal limits, memory+swap is reached first. Some kernels (6.18, for one) do not count
    /// failures, so a peak at the limit also counts as a hit.
    fn limit_hits(&self, directory: &Path) -> u64 {
        // The kernel charges up to 64 pages at once, and so may stop that far below.
        let batch = 64 * rustix::param::page_size() as u64;
        let number = |file: &str| self.number_in(directory, file);
        let counted = ["memory.failcnt", "memory.memsw.failcnt"]
            .into_iter()
            .filter_map(number)
            .fold(0, u64::saturating_add);
        let peak = number("memory.max_usage_in_bytes").unwrap_or(0);
        let limit = number("memory.limit_in_bytes").unwrap_or(u64::MAX);
        counted.max(u64::from(peak.saturating_add(batch) >= limit))
    }
}

impl Cgroups for V1 {
    fn controllers(&self) -> Vec<Controller> {
        self.homes.keys().copied().collect()
    }

    fn prepare_top(&self, part: &PartLimits) -> Result<(), IsolateError> {
        self.controllers()
            .into_iter()
            .try_for_each(|controller| self.prepare_controller(controller, part))
    }

    fn create(
        &self,
        name: CgroupName<'_>,
        limits: &Limits,
        cgroup: &mut TaskCgroup,
    ) -> Result<(), IsolateError> {
        check_name(name.group)?;
        check_name(name.run)?;
        self.tops()
            .iter()
            .try_for_each(|top| self.create_directory(top, name, limits, cgroup))
    }

    fn enforce(
        &self,
        cgroup: &TaskCgroup,
        limits: &Limits,
    ) -> Result<Vec<Difference>, IsolateError> {
        let mut found = Vec::new();
        if let Some(memory) = Self::owned(cgroup, Controller::Memory) {
            found.extend(limits::raise_swap_v1(&*self.files, memory, limits)?);
        }
        if let Some(shared) = cgroup.v1.get(&Controller::Devices).filter(|it| !it.owned) {
            let rules = devices::rules(&limits.devices);
            // The rules of one task must never widen those of the others.
            if shared.directory.ends_with(devices::shared_name(&rules)) {
                found.extend(devices::enforce_v1(
                    &*self.files,
                    &shared.directory,
                    &rules,
                )?);
            }
        }
        for directory in cgroup.owned_v1() {
            let comounted = cgroup.v1.iter().filter(|(_, at)| at.directory == directory);
            let controllers: Vec<Controller> =
                comounted.map(|(controller, _)| *controller).collect();
            found.extend(self.fill((directory, cgroup.is_pod), limits, &controllers)?);
        }
        Ok(found)
    }

    fn cpus(&self) -> Option<BTreeSet<u32>> {
        let home = self.homes.get(&Controller::Cpuset)?;
        let text = self.files.read(&self.top(home).join("cpuset.cpus")).ok()?;
        Some(cpus(&text))
    }

    fn share(
        &self,
        common: &CommonCpus,
        cgroups: &[&TaskCgroup],
    ) -> Result<Vec<Difference>, IsolateError> {
        let Some(home) = self.homes.get(&Controller::Cpuset) else {
            return Ok(Vec::new());
        };
        let top = self.top(home);
        let (pods, cgroups): (Vec<&TaskCgroup>, Vec<&TaskCgroup>) =
            cgroups.iter().partition(|cgroup| cgroup.is_pod);
        let own = cgroups
            .iter()
            .filter_map(|cgroup| Self::owned(cgroup, Controller::Cpuset))
            .map(|directory| (directory.to_owned(), &common.shared));
        let all = [
            (top.join("shared"), &common.shared),
            (top.join("shims"), &common.shims),
        ];
        let mut found = limits::write_cpus(&*self.files, all.into_iter().chain(own))?;
        let pods = pods
            .iter()
            .filter_map(|pod| Self::owned(pod, Controller::Cpuset));
        for pod in pods.filter(|_| !common.shared.is_empty()) {
            found.extend(pod::confine(&*self.files, pod, &common.shared, |_| {
                common.shared.clone()
            })?);
        }
        Ok(found)
    }

    fn find_cgroups(&self, found: &mut BTreeMap<String, TaskCgroup>) {
        for (controller, home) in &self.homes {
            let listed = files::cgroups(&*self.files, &self.top(home), &["shared", "shims"]);
            for (name, directory) in listed {
                let owned = true;
                let own = CgroupV1 { directory, owned };
                let cgroup = found.entry(name).or_default();
                cgroup.v1.insert(*controller, own);
            }
        }
    }

    fn kill(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError> {
        let Some(directory) = Self::tracker(cgroup) else {
            return Ok(());
        };
        let state = directory.join("freezer.state");
        if Self::owned(cgroup, Controller::Freezer).is_none() {
            return files::kill_each(&*self.files, directory);
        }
        let frozen = files::write(&*self.files, &state, "FROZEN");
        if frozen.is_ok() {
            files::wait_frozen(&*self.files, &state, |text| text.trim() == "FROZEN");
        }
        let signalled = files::kill_each(&*self.files, directory);
        // Thaw even after an error, because a frozen process never receives its signal.
        files::write(&*self.files, &state, "THAWED")?;
        frozen.and(signalled)
    }

    fn populated(&self, cgroup: &TaskCgroup) -> Result<Option<bool>, IsolateError> {
        Ok(self.processes(cgroup)?.map(|pids| !pids.is_empty()))
    }

    fn processes(&self, cgroup: &TaskCgroup) -> Result<Option<Vec<u32>>, IsolateError> {
        let remaining = |at: &Path| files::remaining(&*self.files, at);
        Self::tracker(cgroup).map(remaining).transpose()
    }

    fn read_usage(&self, cgroup: &TaskCgroup, stats: &mut CgroupStats) {
        let number = |controller, file| self.number(cgroup, controller, file);
        if let Some(used) = number(Controller::Cpuacct, "cpuacct.usage") {
            stats.cpu_ns = used;
        }
        if let Some(peak) = number(Controller::Memory, "memory.max_usage_in_bytes") {
            stats.memory_peak_bytes = peak;
        }
        let keyed = |controller, file, key| self.keyed(cgroup, controller, file, key);
        if let Some(kills) = keyed(Controller::Memory, "memory.oom_control", "oom_kill") {
            stats.oom_kills = kills;
        }
        if let Some(hits) = keyed(Controller::Pids, "pids.events", "max") {
            stats.pids_limit_hits = hits;
        }
    }

    fn read_limit_hits(&self, cgroup: &TaskCgroup, stats: &mut CgroupStats) {
        if let Some(memory) = Self::owned(cgroup, Controller::Memory) {
            stats.memory_limit_hits = self.limit_hits(memory);
            stats.group_limit_hits = group_above(memory).map_or(0, |group| self.limit_hits(group));
        }
        if let Some(throttled) = self.keyed(cgroup, Controller::Cpu, "cpu.stat", "throttled_time") {
            stats.throttled_ns = throttled;
        }
        if let Some(directory) = Self::owned(cgroup, Controller::Hugetlb) {
            let sizes = PageSize::of_directory(&*self.files, directory);
            let hits = sizes.iter().filter_map(|size| {
                let file = format!("hugetlb.{}.failcnt", size.name);
                self.number(cgroup, Controller::Hugetlb, &file)
            });
            stats.pages_limit_hits = hits.fold(0, u64::saturating_add);
        }
    }

    fn remove(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError> {
        let mut first = Ok(());
        for directory in cgroup.owned_v1() {
            match files::remove(&*self.files, directory) {
                Ok(()) => files::remove_group(&*self.files, directory),
                Err(error) => first = first.and(Err(error)),
            }
        }
        first
    }
}

/// Parses a CPU list, treating invalid text as empty.
fn cpus(text: &str) -> BTreeSet<u32> {
    parse_list(text).unwrap_or_default()
}

/// Whether a run needs a directory of its own for this controller: making one costs time.
fn needs_own_directory(controller: Controller, limits: &Limits) -> bool {
    match controller {
        Controller::Cpuset => !limits.cores.is_empty() || !limits.mems.is_empty(),
        Controller::Devices => !limits.devices.is_empty(),
        Controller::Cpu
        | Controller::Cpuacct
        | Controller::Memory
        | Controller::Pids
        | Controller::Freezer
        | Controller::Hugetlb
        | Controller::Blkio
        | Controller::Io => true,
    }
}

//! The cgroup v2 backend.
//!
//! Controllers are enabled from the base down to the groups, and a cgroup holds either children or
//! processes, never both.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::delegation::TASKS_UNIT;
use super::files::{self, CgroupFiles, path_down};
use super::limits::{self, Setting};
use super::pages::PageSize;
use super::{
    CgroupName, CgroupStats, Cgroups, CommonCpus, Controller, Difference, Home, IsolateError,
    Limits, PartLimits, TaskCgroup, check_name, cpuset, devices, group_above, pod, slices,
};

const WANTED: [Controller; 6] = [
    Controller::Cpu,
    Controller::Cpuset,
    Controller::Memory,
    Controller::Pids,
    Controller::Hugetlb,
    Controller::Io,
];

/// The v2 tree of a host.
#[derive(Debug, Clone)]
pub struct V2 {
    files: Arc<dyn CgroupFiles>,
    home: Home,
    agent: String,
    controllers: Vec<Controller>,
    page_sizes: Vec<PageSize>,
    /// Whether each run gets a BPF device program.
    guards_devices: bool,
    /// The parent of pods that are systemd slices, if the host supports those.
    pub(super) top_slice: Option<PathBuf>,
}

impl V2 {
    /// Works in `home`, below `mete/<agent>`: makes the top and finds which controllers reach it.
    ///
    /// # Errors
    /// The tree cannot be written at all.
    pub fn open(
        files: Arc<dyn CgroupFiles>,
        home: Home,
        agent: &str,
    ) -> Result<Self, IsolateError> {
        check_name(agent)?;
        let mut tree = Self {
            home,
            agent: agent.to_owned(),
            ..Self::detached(files)
        };
        tree.make_top()?;
        let available = files::read(&*tree.files, &tree.top().join("cgroup.controllers"))?;
        let mut controllers: Vec<_> = available
            .split_whitespace()
            .filter_map(Controller::named)
            .collect();
        controllers.retain(|controller| WANTED.contains(controller));
        tree.controllers = controllers;
        tree.enable(&tree.top())?;
        if tree.controllers.contains(&Controller::Hugetlb) {
            tree.page_sizes = PageSize::of_directory(&*tree.files, &tree.top());
        }
        files::check_writable(&*tree.files, &tree.top())?;
        Ok(tree)
    }

    pub(super) fn page_sizes(&self) -> &[PageSize] {
        &self.page_sizes
    }

    /// Enables device control by BPF program, since v2 has no devices controller.
    ///
    /// # Errors
    /// This user cannot attach such a program.
    pub(super) fn guard_devices(&mut self) -> Result<(), IsolateError> {
        let trial = self.top().join(files::PROBE);
        files::make(&*self.files, &trial)?;
        let tried = devices::enforce_v2(&*self.files, &trial, &devices::rules(&[]));
        files::remove(&*self.files, &trial)?;
        self.guards_devices = tried.is_ok();
        tried.map(drop)
    }

    pub(super) fn has_devices_guarded(&self) -> bool {
        self.guards_devices
    }

    /// The parent of the tasks without exclusive cores, which inherit its cpuset; `None` without
    /// the cpuset controller.
    fn shared(&self) -> Option<PathBuf> {
        let serves = self.controllers.contains(&Controller::Cpuset);
        serves.then(|| self.top().join("shared"))
    }

    /// Whether tasks without exclusive cores have a directory to themselves.
    pub(super) fn has_shared(&self) -> bool {
        self.shared().is_some()
    }

    pub(super) fn memory_nodes(&self) -> BTreeSet<u32> {
        cpuset::read(&*self.files, &self.top(), "cpuset.mems.effective")
    }

    /// Makes a pod cgroup at a path inside the mount; adds it to `cgroup`.
    pub(super) fn create_pod(
        &self,
        inside: &Path,
        limits: &Limits,
        cgroup: &mut TaskCgroup,
    ) -> Result<(), IsolateError> {
        let directory = self.home.mount.join(inside);
        cgroup.v2 = Some(directory.clone());
        for at in pod::directories(&self.home.mount, inside) {
            let is_new = files::make(&*self.files, &at)?;
            // The pod's cgroup and its group may be left over from an agent that died here.
            let is_own = directory.ancestors().take(2).any(|own| own == at);
            if (is_new || is_own) && !self.controllers.is_empty() {
                self.enable(&at)?;
            }
        }
        self.enforce(cgroup, limits).map(drop)
    }

    fn shared_slice(&self) -> Option<PathBuf> {
        Some(slices::child(self.top_slice.as_ref()?, "shared"))
    }

    /// The cgroups below the top, or beside it, that hold several tasks.
    pub(super) fn common_parents(&self) -> impl Iterator<Item = PathBuf> {
        let all = [self.shared(), self.top_slice.clone(), self.shared_slice()];
        all.into_iter().flatten()
    }

    pub(super) fn mount(&self) -> &Path {
        &self.home.mount
    }

    /// Creates the slices above a pod's own, and returns the innermost.
    pub(super) fn prepare_slices(
        &self,
        part: &PartLimits,
        is_shared: bool,
    ) -> Result<PathBuf, IsolateError> {
        let top = self.top_slice.as_ref().ok_or(pod::NoPodCgroups)?;
        let parent = self
            .shared_slice()
            .filter(|_| is_shared)
            .unwrap_or_else(|| top.clone());
        files::make(&*self.files, top)?;
        files::make(&*self.files, &parent)?;
        // systemd does not manage the hugetlb controller.
        let path = parent
            .ancestors()
            .take_while(|at| at.starts_with(slices::MOUNT));
        Vec::from_iter(path)
            .into_iter()
            .rev()
            .try_for_each(|at| self.enable(at))?;
        self.apply(top, &limits::top_v2(part))?;
        Ok(parent)
    }

    /// Weights the pods' slice against the unit of the other tasks, which has the default weight
    /// of one CPU, by the CPU that is granted in each.
    pub(super) fn balance_slice(
        &self,
        tasks: impl Iterator<Item = (TaskCgroup, Limits)>,
    ) -> Result<(), IsolateError> {
        let Some(top) = &self.top_slice else {
            return Ok(());
        };
        let (mut inside, mut outside) = (0_u64, 0_u64);
        for (cgroup, limits) in tasks.filter(|(_, limits)| limits.cores.is_empty()) {
            let is_inside = cgroup.v2.is_some_and(|at| at.starts_with(top));
            let sum = if is_inside { &mut inside } else { &mut outside };
            *sum = sum.saturating_add(limits.cpu_milli);
        }
        let ratio = inside.saturating_mul(1000).checked_div(outside);
        let weight = Limits {
            cpu_milli: ratio.filter(|_| inside > 0).unwrap_or(1000),
            ..Limits::default()
        };
        self.apply(top, &limits::group_v2(&weight)).map(drop)
    }

    /// For a shim: operates on existing task cgroups and creates none.
    #[must_use]
    pub fn detached(files: Arc<dyn CgroupFiles>) -> Self {
        let home = Home {
            mount: PathBuf::new(),
            base: PathBuf::new(),
        };
        Self {
            files,
            home,
            agent: String::new(),
            controllers: Vec::new(),
            page_sizes: Vec::new(),
            guards_devices: false,
            top_slice: None,
        }
    }

    pub(super) fn top(&self) -> PathBuf {
        self.home.base.join("mete").join(&self.agent)
    }

    /// Where the shims live: outside of every task cgroup, so that no task's end takes one with it.
    #[must_use]
    pub fn shims(&self) -> PathBuf {
        self.top().join("shims")
    }

    fn make_top(&self) -> Result<(), IsolateError> {
        let inside = self
            .home
            .base
            .strip_prefix(&self.home.mount)
            .unwrap_or(Path::new(""));
        let names: Vec<&str> = inside.iter().filter_map(|name| name.to_str()).collect();
        let mut above = self.home.mount.clone();
        for directory in path_down(&self.home.mount, &names) {
            // This fails if an inner node has processes. The available controllers are read below.
            let _not_ours = self.enable(&above);
            files::make(&*self.files, &directory)?;
            above = directory;
        }
        self.vacate_base()?;
        let _read_below = self.enable(&self.home.base);
        for directory in path_down(&self.home.base, &["mete", &self.agent]) {
            files::make(&*self.files, &directory)?;
            let _read_below = self.enable(&directory);
        }
        files::make(&*self.files, &self.shims())?;
        Ok(())
    }

    /// Moves processes out of the base cgroup, which cannot delegate controllers while it holds
    /// any. The agent moves itself if it is alone there, and moves others only at a container's
    /// root and in the tasks' unit.
    fn vacate_base(&self) -> Result<(), IsolateError> {
        let base = &self.home.base;
        // The root cgroup has no type, and is the only inner node that may hold processes.
        if self.files.read(&base.join("cgroup.type")).is_err() {
            return Ok(());
        }
        let members = files::pids(&files::read(&*self.files, &base.join("cgroup.procs"))?);
        let cgroup = base.join("mete-agent");
        if members == [std::process::id()] {
            files::make(&*self.files, &cgroup)?;
            files::write(&*self.files, &cgroup.join("cgroup.procs"), "0")?;
        } else if *base == self.home.mount || base.ends_with(TASKS_UNIT) {
            files::make(&*self.files, &cgroup)?;
            for pid in members {
                let _has_ended = self
                    .files
                    .write(&cgroup.join("cgroup.procs"), &pid.to_string());
            }
        }
        Ok(())
    }

    /// Passes every wanted controller that is available in `directory` on to its children.
    fn enable(&self, directory: &Path) -> Result<(), IsolateError> {
        let available = files::read(&*self.files, &directory.join("cgroup.controllers"))?;
        let control = directory.join("cgroup.subtree_control");
        let enabled = files::read(&*self.files, &control)?;
        let missing: Vec<String> = WANTED
            .into_iter()
            .filter(|wanted| {
                available
                    .split_whitespace()
                    .any(|name| name == wanted.name())
            })
            .filter(|wanted| !enabled.split_whitespace().any(|name| name == wanted.name()))
            .map(|wanted| format!("+{}", wanted.name()))
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        files::write(&*self.files, &control, &missing.join(" "))
    }

    fn apply(&self, at: &Path, settings: &[Setting]) -> Result<Vec<Difference>, IsolateError> {
        limits::apply_all(&*self.files, at, settings, &self.controllers)
    }

    /// Removes the agent's own directories if nothing is left in them; returns whether they are
    /// gone.
    pub(super) fn remove_top(&self) -> bool {
        let slice = self.top_slice.as_ref();
        let is_slice_gone = slice.is_none_or(|top| files::remove(&*self.files, top).is_ok());
        files::remove_top(&*self.files, &self.top()) && is_slice_gone
    }

    fn read(&self, cgroup: &TaskCgroup, file: &str) -> Option<String> {
        self.files.read(&cgroup.v2.as_ref()?.join(file)).ok()
    }

    /// For kernels before 5.14, which lack `cgroup.kill`.
    fn freeze_and_signal(&self, directory: &Path) -> Result<(), IsolateError> {
        let freeze = directory.join("cgroup.freeze");
        let events = directory.join("cgroup.events");
        let frozen = files::write(&*self.files, &freeze, "1");
        if frozen.is_ok() {
            files::wait_frozen(&*self.files, &events, |text| {
                files::keyed(text, "frozen") == Some(1)
            });
        }
        let signalled = files::kill_each(&*self.files, directory);
        if frozen.is_ok() {
            files::write(&*self.files, &freeze, "0")?;
        }
        signalled
    }
}

impl Cgroups for V2 {
    fn controllers(&self) -> Vec<Controller> {
        self.controllers.clone()
    }

    fn prepare_top(&self, part: &PartLimits) -> Result<(), IsolateError> {
        self.make_top()?;
        self.apply(&self.top(), &limits::top_v2(part))?;
        if let Some(shared) = self.shared() {
            self.enable(&self.top())?;
            files::make(&*self.files, &shared)?;
            self.enable(&shared)?;
        }
        Ok(())
    }

    fn create(
        &self,
        name: CgroupName<'_>,
        limits: &Limits,
        cgroup: &mut TaskCgroup,
    ) -> Result<(), IsolateError> {
        check_name(name.group)?;
        check_name(name.run)?;
        let above = self.shared().filter(|_| limits.cores.is_empty());
        let is_pinned_cpuset = self.has_shared() && !limits.cores.is_empty();
        let directory = name.below(&above.unwrap_or_else(|| self.top()), is_pinned_cpuset);
        if let Some(group) = group_above(&directory) {
            files::make(&*self.files, group)?;
            // Also one that exists: an agent may have died between creating and enabling it.
            if !self.controllers.is_empty() {
                self.enable(group)?;
            }
        }
        // Record it first, so that it is removed after a partial failure.
        cgroup.v2 = Some(directory.clone());
        files::make(&*self.files, &directory)?;
        self.enforce(cgroup, limits)?;
        Ok(())
    }

    fn enforce(
        &self,
        cgroup: &TaskCgroup,
        limits: &Limits,
    ) -> Result<Vec<Difference>, IsolateError> {
        let Some(directory) = &cgroup.v2 else {
            return Ok(Vec::new());
        };
        let group = group_above(directory).unwrap_or(directory);
        let mut found = self.apply(group, &limits::group_v2(limits))?;
        let mut settings = limits::task_v2(limits, &self.page_sizes);
        // An OOM kill in one container must not kill the others.
        settings.retain(|setting| !cgroup.is_pod || setting.file != "memory.oom.group");
        found.extend(self.apply(directory, &settings)?);
        if self.guards_devices && !cgroup.is_pod {
            let rules = devices::rules(&limits.devices);
            found.extend(devices::enforce_v2(&*self.files, directory, &rules)?);
        }
        Ok(found)
    }

    fn cpus(&self) -> Option<BTreeSet<u32>> {
        self.shared()?;
        let text = self
            .files
            .read(&self.top().join("cpuset.cpus.effective"))
            .ok()?;
        crate::cpu_list::parse_list(&text).ok()
    }

    fn share(
        &self,
        common: &CommonCpus,
        cgroups: &[&TaskCgroup],
    ) -> Result<Vec<Difference>, IsolateError> {
        let Some(shared) = self.shared() else {
            return Ok(Vec::new());
        };
        // Task cgroups inherit this cpuset. An earlier agent may have used another parent.
        let outside = cgroups.iter().filter_map(|cgroup| cgroup.v2.as_ref());
        let slice = self.shared_slice();
        let inherits = |at: &Path| slice.iter().chain([&shared]).any(|it| at.starts_with(it));
        let outside = outside.filter(|at| !inherits(at)).chain(&slice);
        let mut found = limits::write_cpus(
            &*self.files,
            [
                (shared.clone(), &common.shared),
                (self.shims(), &common.shims),
            ]
            .into_iter()
            .chain(outside.map(|at| (at.clone(), &common.shared))),
        )?;
        // Weight it by its CPU count, since it competes with the shims' cgroup.
        let cpus = u64::try_from(common.shared.len()).unwrap_or(u64::MAX);
        let weight = Limits {
            cpu_milli: cpus.saturating_mul(1000),
            ..Limits::default()
        };
        found.extend(self.apply(&shared, &limits::group_v2(&weight))?);
        Ok(found)
    }

    fn find_cgroups(&self, found: &mut BTreeMap<String, TaskCgroup>) {
        let mut listed = files::cgroups(&*self.files, &self.top(), &["shared", "shims"]);
        if let Some(shared) = self.shared() {
            listed.extend(files::cgroups(&*self.files, &shared, &[]));
        }
        if let (Some(top), Some(shared)) = (&self.top_slice, self.shared_slice()) {
            let name = shared.file_name().unwrap_or_default().to_string_lossy();
            listed.extend(files::cgroups(&*self.files, top, &[&name]));
            listed.extend(files::cgroups(&*self.files, &shared, &[]));
        }
        for (name, directory) in listed {
            found.entry(name).or_default().v2 = Some(directory);
        }
    }

    fn kill(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError> {
        let Some(directory) = &cgroup.v2 else {
            return Ok(());
        };
        match files::write(&*self.files, &directory.join("cgroup.kill"), "1") {
            Ok(()) => Ok(()),
            Err(error) if error.is_missing() => {
                if self.files.read(&directory.join("cgroup.procs")).is_err() {
                    // The whole task cgroup is gone: so is everything that was in it.
                    return Ok(());
                }
                self.freeze_and_signal(directory)
            }
            Err(error) => Err(error),
        }
    }

    fn populated(&self, cgroup: &TaskCgroup) -> Result<Option<bool>, IsolateError> {
        let Some(directory) = &cgroup.v2 else {
            return Ok(None);
        };
        match files::read(&*self.files, &directory.join("cgroup.events")) {
            Ok(events) => Ok(Some(files::keyed(&events, "populated") == Some(1))),
            Err(error) if error.is_missing() => Ok(Some(false)),
            Err(error) => Err(error),
        }
    }

    fn processes(&self, cgroup: &TaskCgroup) -> Result<Option<Vec<u32>>, IsolateError> {
        let remaining = |at: &Path| files::remaining(&*self.files, at);
        cgroup.v2.as_deref().map(remaining).transpose()
    }

    fn read_usage(&self, cgroup: &TaskCgroup, stats: &mut CgroupStats) {
        let stat = self.read(cgroup, "cpu.stat").unwrap_or_default();
        let microseconds = |key| files::keyed(&stat, key).map(|us| us.saturating_mul(1000));
        // On a hybrid host without this controller the file still counts time, only in
        // microseconds: the v1 account, read first, is finer.
        if let Some(used) = microseconds("usage_usec").filter(|_| stats.cpu_ns == 0) {
            stats.cpu_ns = used;
        }
        if let Some(throttled) = microseconds("throttled_usec").filter(|_| stats.throttled_ns == 0)
        {
            stats.throttled_ns = throttled;
        }
        // A controller that v1 has is not here.
        let read = |of, file| (!cgroup.v1.contains_key(&of)).then(|| self.read(cgroup, file))?;
        let peak = read(Controller::Memory, "memory.peak");
        if let Some(peak) = peak.and_then(|text| text.trim().parse().ok()) {
            stats.memory_peak_bytes = peak;
        }
        if let Some(events) = read(Controller::Memory, "memory.events") {
            stats.oom_kills = files::keyed(&events, "oom_kill").unwrap_or(stats.oom_kills);
            stats.memory_limit_hits =
                files::keyed(&events, "oom").unwrap_or(stats.memory_limit_hits);
        }
        if let Some(events) = read(Controller::Pids, "pids.events") {
            stats.pids_limit_hits = files::keyed(&events, "max").unwrap_or(stats.pids_limit_hits);
        }
    }

    fn read_limit_hits(&self, cgroup: &TaskCgroup, stats: &mut CgroupStats) {
        let group = cgroup.v2.as_deref().and_then(group_above);
        let events = group.and_then(|at| self.files.read(&at.join("memory.events.local")).ok());
        if let Some(hits) = events.and_then(|text| files::keyed(&text, "oom")) {
            stats.group_limit_hits = hits;
        }
        let sizes = cgroup
            .v2
            .as_deref()
            .map(|at| PageSize::of_directory(&*self.files, at));
        let hits = sizes.into_iter().flatten().filter_map(|size| {
            let events = self.read(cgroup, &format!("hugetlb.{}.events", size.name))?;
            files::keyed(&events, "max")
        });
        let hits = hits.fold(0, u64::saturating_add);
        stats.pages_limit_hits = stats.pages_limit_hits.max(hits);
    }

    fn remove(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError> {
        if let Some(directory) = &cgroup.v2 {
            files::remove(&*self.files, directory)?;
            files::remove_group(&*self.files, directory);
        }
        Ok(())
    }
}

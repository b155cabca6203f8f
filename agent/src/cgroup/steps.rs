//! The cgroups of job steps, which a run's shim creates inside the run's own.
//!
//! ```text
//! <run>/            the job's limits
//!     main/         v2 only: the script, srun and the steps' helpers
//!     step-<n>/     the tasks of one step, with its memory limit
//! ```
//!
//! On v2 a cgroup with controllers for its children cannot hold processes, hence `main`.

use std::path::{Path, PathBuf};

use super::{Controller, IsolateError, Isolation, Limits, TaskCgroup, files, limits};

/// The v1 controllers that count and track a step. Its tasks stay in the run's other cgroups.
const V1_CONTROLLERS: [Controller; 3] =
    [Controller::Memory, Controller::Cpuacct, Controller::Freezer];

const MAIN: &str = "main";

impl Isolation {
    /// Prepares a run's empty cgroup for steps. Returns the cgroup for its other processes.
    pub(crate) fn subdivide(&self, run: &TaskCgroup) -> Result<TaskCgroup, IsolateError> {
        let mut main = run.clone();
        if let Some(directory) = &mut main.v2 {
            let available = files::read(&*self.files, &directory.join("cgroup.controllers"))?;
            if available.split_whitespace().any(|name| name == "memory") {
                files::write(
                    &*self.files,
                    &directory.join("cgroup.subtree_control"),
                    "+memory",
                )?;
            }
            directory.push(MAIN);
            files::make(&*self.files, directory)?;
        }
        Ok(main)
    }

    /// Creates the cgroup of a step. Cleans up on failure.
    pub(crate) fn create_step(
        &self,
        run: &TaskCgroup,
        number: u64,
        memory_bytes: Option<u64>,
    ) -> Result<TaskCgroup, IsolateError> {
        let mut step = run.clone();
        step.v1.retain(|controller, cgroup| {
            cgroup.owned
                && V1_CONTROLLERS.contains(controller)
                && (*controller != Controller::Memory || self.is_hierarchical(&cgroup.directory))
        });
        let v1 = step.v1.values_mut().map(|it| &mut it.directory);
        v1.chain(&mut step.v2)
            .for_each(|directory| directory.push(format!("step-{number}")));
        let created = directories(&step)
            .try_for_each(|directory| files::make(&*self.files, directory).map(drop))
            .and_then(|()| self.limit_step(&step, memory_bytes));
        if created.is_err() {
            let _best_effort = self.remove_step(&step);
        }
        created.map(|()| step)
    }

    /// Before Linux 5.11, the children of a v1 memory cgroup can be exempt from its limit.
    fn is_hierarchical(&self, directory: &Path) -> bool {
        let value = self.files.read(&directory.join("memory.use_hierarchy"));
        !value.is_ok_and(|it| it.trim() == "0")
    }

    fn limit_step(&self, step: &TaskCgroup, memory_bytes: Option<u64>) -> Result<(), IsolateError> {
        let limits = Limits {
            memory_bytes,
            has_steps: true,
            ..Limits::default()
        };
        let has_memory = |at: &&PathBuf| self.files.read(&at.join("memory.max")).is_ok();
        let (directory, settings) = match step.v1.get(&Controller::Memory) {
            Some(v1) => (Some(&v1.directory), limits::task_v1(&limits, &[])),
            None => (
                step.v2.as_ref().filter(has_memory),
                limits::task_v2(&limits, &[]),
            ),
        };
        directory.map_or(Ok(()), |at| {
            limits::apply_all(&*self.files, at, &settings, &[Controller::Memory]).map(drop)
        })
    }

    /// Moves a process between a step's cgroup and that of [`Self::subdivide`].
    pub(crate) fn move_process(&self, pid: u32, to: &TaskCgroup) -> Result<(), IsolateError> {
        directories(to).try_for_each(|directory| {
            files::write(
                &*self.files,
                &directory.join("cgroup.procs"),
                &pid.to_string(),
            )
        })
    }

    /// Moves a process from outside into the cgroups of a run's main process.
    pub(crate) fn adopt_process(
        &self,
        pid: u32,
        run: &TaskCgroup,
        has_steps: bool,
    ) -> Result<(), IsolateError> {
        let v2 = run
            .v2
            .as_ref()
            .map(|it| if has_steps { it.join(MAIN) } else { it.clone() });
        let mut all = v2.as_deref().into_iter().chain(run.entered_v1());
        all.try_for_each(|it| {
            files::write(&*self.files, &it.join("cgroup.procs"), &pid.to_string())
        })
    }

    /// Removes the empty cgroup of a step.
    pub(crate) fn remove_step(&self, step: &TaskCgroup) -> Result<(), IsolateError> {
        directories(step).try_for_each(|directory| files::remove(&*self.files, directory))
    }
}

/// The directories in the hierarchies that steps use.
fn directories(cgroup: &TaskCgroup) -> impl Iterator<Item = &PathBuf> {
    let v1 = V1_CONTROLLERS.iter().filter_map(|it| cgroup.v1.get(it));
    let v1 = v1.filter(|it| it.owned).map(|it| &it.directory);
    v1.chain(&cgroup.v2)
}

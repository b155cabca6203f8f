//! Dispatches each request to the runtime that owns the run: processes, containers or a kubelet's pods.

use std::collections::BTreeMap;

use mete_proto::kubelet::HANDLER;

use crate::cri::CriRuntime;
use crate::kubelet::PodRuntime;
use crate::runtime::process::ProcessRuntime;
use crate::runtime::session::{Exec, Opening, Pipe, Session, SessionError};
use crate::runtime::{FoundRun, Launch, Resize, RunName, Runtime, RuntimeError, Sessions, Stop};

#[derive(Debug, Clone)]
pub(super) struct Runtimes {
    pub(super) processes: ProcessRuntime,
    pub(super) containers: CriRuntime,
    pub(super) pods: PodRuntime,
}

impl Runtimes {
    fn of(&self, run: &RunName) -> &dyn Runtime {
        if self.pods.has(run) {
            &self.pods
        } else if self.containers.has(run) {
            &self.containers
        } else {
            &self.processes
        }
    }

    fn sessions_of(&self, run: &RunName) -> &dyn Sessions {
        if self.pods.has(run) {
            &self.pods
        } else if self.containers.has(run) {
            &self.containers
        } else {
            &self.processes
        }
    }

    pub(super) fn resize(&self, resize: Resize) {
        if self.pods.has(&resize.launch.run) {
            self.pods.resize(resize);
        } else {
            self.containers.resize(resize);
        }
    }

    /// At shutdown, releases the container runtime's resources if no run is left. Returns whether
    /// none is.
    pub(super) fn shut_down(&self) -> bool {
        let is_idle = self.processes.watched() == 0 && self.containers.watched() == 0;
        if is_idle {
            self.containers.shut_down();
        }
        is_idle
    }
}

impl Runtime for Runtimes {
    fn prepare(&self, launch: Launch) {
        match &launch.containers {
            Some(group) if group.handler == HANDLER => self.pods.prepare(launch),
            Some(_) => self.containers.prepare(launch),
            None => self.processes.prepare(launch),
        }
    }

    fn start(&self, run: &RunName, environment: BTreeMap<String, String>) {
        self.of(run).start(run, environment);
    }

    fn signal(&self, run: &RunName, signal: u32) {
        self.of(run).signal(run, signal);
    }

    fn stop(&self, run: &RunName, stop: Stop) {
        self.of(run).stop(run, stop);
    }

    fn list(&self) -> Result<Vec<FoundRun>, RuntimeError> {
        // Containers first, because the process runtime then treats every unregistered cgroup as an
        // orphan.
        let mut found = self.containers.list()?;
        found.extend(self.pods.list()?);
        found.extend(self.processes.list()?);
        Ok(found)
    }

    fn adopt(&self, run: &RunName) {
        self.of(run).adopt(run);
    }

    fn forget(&self, run: &RunName) {
        self.of(run).forget(run);
    }
}

impl Sessions for Runtimes {
    fn exec(&self, run: &RunName, exec: Exec) -> Opening<Session> {
        self.sessions_of(run).exec(run, exec)
    }

    fn attach(&self, run: &RunName, container: &str) -> Opening<Session> {
        self.sessions_of(run).attach(run, container)
    }

    fn set_time_limit(&self, run: &RunName, limit_ms: u64) -> Opening<()> {
        self.sessions_of(run).set_time_limit(run, limit_ms)
    }

    fn steps(&self, run: &RunName) -> Opening<mete_proto::types::v1::Steps> {
        self.sessions_of(run).steps(run)
    }

    fn check_logs(&self, run: &RunName) -> Result<(), SessionError> {
        self.sessions_of(run).check_logs(run)
    }

    fn connect(&self, run: &RunName, port: u16) -> Opening<Box<dyn Pipe>> {
        self.sessions_of(run).connect(run, port)
    }
}

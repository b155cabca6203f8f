//! Monitors the node's health. The link reports the problems to the leader.
//!
//! The checks run outside the event loop, which blocks while it cannot write the checkpoint.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_client::security::{Credentials, clock, now};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::disk_space::DiskSpace;
use super::disk_user::DiskUser;
use super::program::health_check;
use crate::config::{DiskThresholds, HealthCheck};
use crate::driver::Query;
use crate::private_dir;
use crate::runtime::spawn;

const DISK_INTERVAL: Duration = Duration::from_secs(2);
const DISK_TIMEOUT: Duration = Duration::from_secs(60);
const SPAWN_INTERVAL: Duration = Duration::from_secs(5);
const CLOCK_INTERVAL: Duration = Duration::from_secs(2);
const CLOCK_RETRY: Duration = Duration::from_secs(10);
/// A clock that moves this far between two readings is compared with the masters' again.
const CLOCK_STEP: Duration = Duration::from_secs(60);

/// How long registration waits for the first result of the health check.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_secs(2);
const PENDING: &str = "the first health check has not finished";

/// What can have a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    StateDisk,
    ImageDisk,
    Spawn,
    Program,
    Stuck,
    Hook,
    Clock,
}

/// The node's current problems.
#[derive(Debug, Default)]
pub(super) struct Health {
    node: String,
    /// The v2 cgroup in which shims start.
    shim_cgroup: Option<PathBuf>,
    by_source: Mutex<BTreeMap<Source, String>>,
    problems: watch::Sender<Vec<String>>,
    disk_problem: watch::Sender<Option<String>>,
}

impl Health {
    /// A node with a health check is unhealthy until that has passed.
    pub(super) fn new(
        node: &str,
        home: &Path,
        thresholds: DiskThresholds,
        check: &HealthCheck,
        shim_cgroup: Option<PathBuf>,
    ) -> Self {
        let health = Self {
            node: node.to_owned(),
            shim_cgroup,
            ..Self::default()
        };
        health.set(Source::StateDisk, disk_problem(home, thresholds));
        health.set(Source::Spawn, spawn_problem(health.shim_cgroup.as_deref()));
        health.set(
            Source::Program,
            check.program.as_ref().map(|_| PENDING.to_owned()),
        );
        health
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<String>> {
        self.problems.subscribe()
    }

    /// The problem of either disk.
    pub(super) fn disk_problem(&self) -> watch::Receiver<Option<String>> {
        self.disk_problem.subscribe()
    }

    pub(super) fn get(&self, source: Source) -> Option<String> {
        self.by_source.lock().get(&source).cloned()
    }

    pub(super) fn set(&self, source: Source, problem: Option<String>) {
        let mut all = self.by_source.lock();
        if all.get(&source) == problem.as_ref() {
            return;
        }
        let (previous, object) = (all.remove(&source), &self.node);
        match (&problem, previous) {
            (Some(problem), _) if problem != PENDING => {
                tracing::warn!(target: "mete::event", kind = "node_unhealthy", object, "{object}: unhealthy: {problem}")
            }
            // A failed hook is not resolved: the node has been deactivated instead.
            (None, Some(problem)) if problem != PENDING && source != Source::Hook => {
                tracing::info!(target: "mete::event", kind = "problem_resolved", object, "{object}: resolved: {problem}")
            }
            _ => {}
        }
        all.extend(problem.map(|problem| (source, problem)));
        self.problems.send_replace(all.values().cloned().collect());
        let disk = all.get(&Source::StateDisk).or(all.get(&Source::ImageDisk));
        self.disk_problem.send_replace(disk.cloned());
    }

    /// Waits briefly for the health check, so that a restart does not show as a problem.
    pub(super) async fn first_result(&self) {
        let mut problems = self.subscribe();
        let checked = problems.wait_for(|all| all.iter().all(|it| it != PENDING));
        drop(timeout(FIRST_RESULT_TIMEOUT, checked).await);
    }

    pub(super) async fn watch_disk(
        &self,
        home: &Path,
        thresholds: DiskThresholds,
        queries: &mpsc::Sender<Query>,
    ) {
        let mut user = DiskUser::default();
        loop {
            sleep(DISK_INTERVAL).await;
            let path = home.to_owned();
            let mut probe = tokio::task::spawn_blocking(move || disk_problem(&path, thresholds));
            let problem = match timeout(DISK_TIMEOUT, &mut probe).await {
                Ok(problem) => problem,
                Err(_hung) => {
                    self.set(
                        Source::StateDisk,
                        Some(format!("the disk of {} does not respond", home.display())),
                    );
                    probe.await
                }
            };
            let problem = problem.unwrap_or_default();
            self.set(
                Source::StateDisk,
                problem.as_deref().map(|it| user.add_to(it)),
            );
            // The search may take a while, so its result comes with the next check.
            match problem {
                Some(_) => user.search(home, queries).await,
                None => user = DiskUser::default(),
            }
        }
    }

    pub(super) async fn watch_spawn(&self) {
        loop {
            sleep(SPAWN_INTERVAL).await;
            let cgroup = self.shim_cgroup.clone();
            let probe = tokio::task::spawn_blocking(move || spawn_problem(cgroup.as_deref()));
            self.set(Source::Spawn, probe.await.unwrap_or_default());
        }
    }

    /// The link to the leader outlives a step of the clock, but tasks could no longer connect.
    pub(super) async fn watch_clock(&self, credentials: Option<&Credentials>) {
        let Some(credentials) = credentials else {
            return;
        };
        loop {
            let mut last = now();
            let result = Box::pin(clock::check(credentials)).await;
            let agrees = result == Some(Ok(()));
            self.set(Source::Clock, result.and_then(Result::err));
            if !agrees {
                sleep(CLOCK_RETRY).await;
                continue;
            }
            while now().abs_diff(last) < CLOCK_STEP {
                last = now();
                sleep(CLOCK_INTERVAL).await;
            }
        }
    }

    pub(super) async fn watch_program(&self, check: &HealthCheck) {
        while let Some(program) = &check.program {
            self.set(
                Source::Program,
                health_check(program, check.timeout, &self.node).await,
            );
            sleep(check.interval.into()).await;
        }
    }
}

fn spawn_problem(cgroup: Option<&Path>) -> Option<String> {
    spawn::probe(cgroup).err().map(|error| error.to_string())
}

fn disk_problem(home: &Path, thresholds: DiskThresholds) -> Option<String> {
    let probe = || -> std::io::Result<_> {
        let full = DiskSpace::read(home, thresholds)?.problem(home);
        if full.is_none() {
            let file = home.join(super::state_dir::PROBE);
            private_dir::write(&file, b"probe")?;
            std::fs::remove_file(file)?;
        }
        Ok(full)
    };
    probe().unwrap_or_else(|error| Some(format!("cannot write to {}: {error}", home.display())))
}

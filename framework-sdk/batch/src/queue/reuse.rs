//! Arrays whose elements reuse grants: each gets a session of its own, which ends with it.
//! Reuse saves the setup of a task per element. It is opt-in because elements then share limits.

use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;

use super::sessions::MOST_EXECUTORS;
use super::{Queue, Refused};
use crate::input::Input;
use crate::job::Job;

/// What an executor needs beside its element, in bytes and in threads.
const OWN_MEMORY: u64 = 32 << 20;
const OWN_THREADS: u32 = 8;

/// An executor has loaded nothing that would be worth keeping; in milliseconds.
const IDLE: u64 = 1_000;

/// Says what an element could not have in a grant that is not its own.
pub(super) fn check(spec: &wire::JobSpec) -> Result<(), Refused> {
    if spec.reuse == 0 {
        return Ok(());
    }
    let others = [
        (spec.reuse > MOST_EXECUTORS, "more than 1000 executors"),
        (spec.gang, "a gang"),
        (spec.time_min_ms > 0, "a minimum time"),
        (spec.containers.is_some(), "containers"),
        (spec.stdin || spec.terminal, "input or a terminal"),
        (spec.warning.is_some(), "a warning signal"),
        (
            spec.session.is_some() || !spec.in_session.is_empty(),
            "a session",
        ),
    ];
    match others.iter().find(|(is_so, _)| *is_so) {
        Some((_, what)) => Err(Refused::field(
            "spec.reuse",
            format!("it does not go with {what}; leave one of them out"),
        )),
        None => Ok(()),
    }
}

/// Says whether an executor would obey this variable: only elements get such a one.
pub(super) fn steers(name: &str) -> bool {
    name.starts_with("METE_")
}

impl Job {
    /// Its elements are the executors of one array.
    pub(crate) fn spawns(&self) -> bool {
        self.spec.session.is_some_and(|it| it.spawns)
    }
}

impl Queue {
    /// Submits the session of a job that has passed all checks and is not taken in yet.
    pub(super) fn submit_executors(
        &mut self,
        job: &mut Job,
        now: Timestamp,
    ) -> Result<(), Refused> {
        let mut spec = wire::JobSpec {
            name: format!("{:.54}-executors", job.spec.name),
            full_name: String::new(),
            session: Some(wire::Session {
                max: job.spec.reuse,
                idle_ms: IDLE,
                closing: true,
                spawns: true,
                ..wire::Session::default()
            }),
            // These are the elements'.
            array: String::new(),
            throttle: 0,
            retries: 0,
            time_limit_ms: 0,
            conditions: None,
            slurm_names: false,
            reuse: 0,
            ends: job.spec.ends.as_ref().map(|ends| wire::Ends {
                end_with_device: ends.end_with_device,
                ..wire::Ends::default()
            }),
            ..job.spec.clone()
        };
        if let Some(shape) = spec.shape.as_mut().filter(|it| it.memory_bytes > 0) {
            shape.memory_bytes = shape.memory_bytes.saturating_add(OWN_MEMORY);
        }
        spec.environment.retain(|name, _| !steers(name));
        if spec.pids_limit > 0 {
            spec.pids_limit = spec.pids_limit.saturating_add(OWN_THREADS);
        }
        let session = self.submit_with(spec, Input::default(), String::new(), now)?;
        // Behind its session, so that this is stored and read first.
        job.number = self.next_number;
        job.name = format!("{}-{}", job.spec.name, job.number);
        job.spec.in_session = session.name;
        // Executors are charged, their tasks are not.
        job.spec.shape = None;
        Ok(())
    }
}

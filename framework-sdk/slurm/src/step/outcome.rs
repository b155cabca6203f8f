//! Registers a node's part of a step with the shim, and reports how it ended.

use std::io;

use mete_jobs::step_helper::Sender;
use mete_model::task::{StepRecord, StepState};

use super::shim::Shim;
use super::wire::{Event, Exit, Launch, Reply};
use super::wording;

pub(super) struct Outcome {
    /// `None` once the end is recorded, or if `srun` or the shim is of an older release.
    shim: Option<Shim>,
    /// `JOB.STEP`.
    id: String,
    /// The highest status of the tasks that have exited.
    pub exit: Option<Exit>,
    /// Why the step was stopped.
    pub stop: Option<StepState>,
}

impl Outcome {
    /// Until [`Self::spawned`], this process is in the step's cgroup.
    pub(super) fn begin(launch: &Launch) -> io::Result<Self> {
        let count = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
        let (mut shim, mut id) = (None, String::new());
        if let Some(step) = &launch.step {
            let mut record = StepRecord::default();
            (record.id, record.name) = (step.id, step.name.clone());
            record.tasks = count(launch.tasks.len());
            (record.cpus, record.gpus) = (
                count(launch.share.cpus.len()),
                count(launch.share.gpus.len()),
            );
            record.memory_bytes = (launch.share.memory as u64).saturating_mul(1 << 20);
            (shim, id) = (Shim::begin(&record)?, format!("{}.{}", step.job, step.id));
        }
        Ok(Self {
            shim,
            id,
            exit: None,
            stop: None,
        })
    }

    pub(super) fn spawned(&mut self) -> io::Result<()> {
        self.shim.as_mut().map_or(Ok(()), Shim::spawned)
    }

    /// Records the end, once no process is left. Further calls do nothing.
    pub(super) fn end(&mut self, replies: &Sender) {
        let Some(shim) = self.shim.take() else {
            return;
        };
        let mut record = usage();
        record.state = self.stop.unwrap_or(match self.exit {
            Some(Exit::Code(0)) => StepState::Completed,
            Some(Exit::Signal(_)) => StepState::Cancelled,
            Some(Exit::Code(_)) | None => StepState::Failed,
        });
        let byte = |number: i32| u8::try_from(number).unwrap_or(u8::MAX);
        record.exit = self.exit.map(|exit| match exit {
            Exit::Code(code) => mete_model::Exit::Code(byte(code)),
            Exit::Signal(signal) => mete_model::Exit::Signal(byte(signal)),
        });
        if let kills @ 1.. = shim.end(&record) {
            let line = wording::out_of_memory(&self.id, kills) + "\n";
            replies.send_bytes(&Reply::Stderr, line.as_bytes(), None);
            replies.send(&Reply::Event(Event::OutOfMemory));
        }
    }
}

/// What the reaped children used, for a node without cgroups.
#[expect(unsafe_code, reason = "getrusage has no safe wrapper")]
fn usage() -> StepRecord {
    // SAFETY: zero is valid for all its fields, and the kernel only writes to it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    let ms = |time: libc::timeval| (time.tv_sec * 1000 + time.tv_usec / 1000).unsigned_abs();
    let mut record = StepRecord::default();
    record.cpu_ms = ms(usage.ru_utime) + ms(usage.ru_stime);
    record.memory_peak_bytes = usage.ru_maxrss.unsigned_abs() << 10;
    record
}

//! Builds a run's exit record from what the shim observed.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use mete_model::task::Steps;
use mete_proto::convert::write_steps;
use mete_proto::internal::v1::{ExitRecord, LaunchFailure, ShimSpec, exit_record};

use super::system::Usage;
use crate::cgroup::CgroupStats;
use crate::runtime::records::{now_ms, stats_to_wire};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MainEnd {
    Code(u32),
    Signal(u32),
}

impl MainEnd {
    /// Whether it died of SIGKILL, or is a shell whose command did.
    pub(super) fn is_kill(self) -> bool {
        matches!(self, Self::Signal(9) | Self::Code(137))
    }

    /// Converts a wait status.
    pub(super) fn of(status: ExitStatus) -> Option<Self> {
        let number = |number: Option<i32>| number.and_then(|number| u32::try_from(number).ok());
        match (number(status.code()), number(status.signal())) {
            (Some(code), _) => Some(Self::Code(code)),
            (None, Some(signal)) => Some(Self::Signal(signal)),
            (None, None) => None,
        }
    }
}

impl std::fmt::Display for MainEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Ending {
    pub(super) main: Option<MainEnd>,
    pub(super) failure: Option<LaunchFailure>,
    pub(super) started_ms: u64,
    pub(super) ended_ms: u64,
    pub(super) stop_asked: bool,
    pub(super) time_limit: bool,
    pub(super) out_of_contact: bool,
    pub(super) node_stopped: bool,
    pub(super) step_lost: bool,
    pub(super) steps: Option<Steps>,
    pub(super) forced: bool,
    pub(super) usage: Usage,
}

impl Ending {
    /// The record, once nothing is left.
    pub(super) fn record(
        self,
        spec: &ShimSpec,
        mut stats: CgroupStats,
        dropped: u64,
    ) -> ExitRecord {
        // Without cgroup counters, fall back to the rusage of the reaped children.
        if stats.cpu_ns == 0 {
            stats.cpu_ns = self.usage.cpu_ns;
        }
        let how = match (self.failure, self.main, self.started_ms) {
            (Some(failure), _, _) => Some(exit_record::How::Failure(failure)),
            (None, _, 0) => Some(exit_record::How::NeverStarted(true)),
            (None, Some(MainEnd::Code(code)), _) => Some(exit_record::How::Code(code)),
            (None, Some(MainEnd::Signal(signal)), _) => Some(exit_record::How::Signal(signal)),
            (None, None, _) => None,
        };
        ExitRecord {
            version: 1,
            run: spec.run.clone(),
            reference: spec.reference.clone(),
            how,
            started_ms: self.started_ms,
            ended_ms: if self.ended_ms == 0 {
                now_ms()
            } else {
                self.ended_ms
            },
            facts: Some(stats_to_wire(&stats)),
            stop_asked: self.stop_asked,
            time_limit: self.time_limit,
            time_limit_ms: spec.time_limit_ms,
            forced: self.forced,
            log_bytes_dropped: dropped,
            boot_id: spec.boot_id.clone(),
            out_of_contact: self.out_of_contact,
            node_stopped: self.node_stopped,
            step_lost: self.step_lost,
            steps: self.steps.as_ref().map(write_steps),
        }
    }
}

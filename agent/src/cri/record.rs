//! A run's records, from which a restarted agent continues it.
//!
//! ```text
//! <directory of container runs>/<run name>/
//!     asked      the spec; written before the first CRI call
//!     progress   written before each irreversible step
//!     end        the outcome; written after cleanup
//!     shutdown   when the node began to shut down; written by the watchdog
//!     supplies   the framework's last `Supply` call, without its files
//! ```

use std::io;

use mete_proto::internal::v1::{
    ContainerEnd, ContainerProgress, ContainerRun, ExitRecord, LaunchFailure, exit_record,
};
use mete_proto::node::v1::SupplyRequest;

use super::plan;
use super::volumes::Volumes;
use crate::cgroup::{Limits, PodCgroup};
use crate::not_found::if_found;
use crate::runtime::records::{
    RunDirectory, cgroup_from_wire, ended_from_wire, limits_from_wire, stats_to_wire,
};
use crate::runtime::{Ended, Ending, FoundRun, FoundState, RunName, Stage};

const SPEC: &str = "asked";
const PROGRESS: &str = "progress";
const END: &str = "end";
const SHUTDOWN: &str = "shutdown";
const SUPPLIES: &str = "supplies";

/// One run's directory.
#[derive(Clone, Debug)]
pub(super) struct Record(pub(super) RunDirectory);

impl Record {
    pub(super) fn write_spec(&self, spec: &ContainerRun) -> io::Result<()> {
        self.0.write(SPEC, spec)
    }

    pub(super) fn spec(&self) -> io::Result<ContainerRun> {
        self.0.read(SPEC)
    }

    pub(super) fn write_progress(&self, progress: &ContainerProgress) -> io::Result<()> {
        self.0.write(PROGRESS, progress)
    }

    /// Empty if none was written.
    pub(super) fn progress(&self) -> io::Result<ContainerProgress> {
        Ok(if_found(self.0.read(PROGRESS))?.unwrap_or_default())
    }

    pub(super) fn write_shutdown(&self, at_ms: u64) -> io::Result<()> {
        self.0.write(SHUTDOWN, &at_ms)
    }

    /// When the node began to shut down, on the run's clock.
    pub(super) fn shutdown(&self) -> Option<u64> {
        self.0.read(SHUTDOWN).ok()
    }

    pub(super) fn write_supplies(&self, supplies: &SupplyRequest) -> io::Result<()> {
        self.0.write(SUPPLIES, supplies)
    }

    pub(super) fn supplies(&self) -> io::Result<Option<SupplyRequest>> {
        if_found(self.0.read(SUPPLIES))
    }

    /// The volumes of its containers.
    pub(super) fn files(&self, spec: &ContainerRun) -> Volumes {
        Volumes {
            run: self.0.path().to_owned(),
            disk: (&spec.volume_directory).into(),
            group: spec.group.as_ref().and_then(|group| group.files_group),
            confinement: spec.confinement.clone(),
        }
    }

    pub(super) fn write_end(&self, ended: &Ended) -> io::Result<()> {
        self.0.write(END, &end_to_wire(ended))
    }

    pub(super) fn end(&self) -> io::Result<Option<Ended>> {
        Ok(if_found(self.0.read(END))?.as_ref().map(end_from_wire))
    }

    /// Derives the run's state from its records.
    pub(super) fn inspect(&self, run: RunName, boot_id: &str) -> FoundRun {
        let spec = self.spec();
        let reference = spec.as_ref().ok().map(|spec| spec.reference.to_vec());
        let state = match (self.end(), spec) {
            (Ok(Some(ended)), _) => FoundState::Ended(ended),
            (Ok(None), Ok(spec)) if spec.boot_id != boot_id => FoundState::Lost(Ending::Rebooted),
            (Ok(None), Ok(_)) => FoundState::Alive,
            // The container runtime was never called.
            (Ok(None), Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                FoundState::NeverStarted
            }
            (Ok(None) | Err(_), _) => FoundState::Lost(Ending::Unknown),
        };
        FoundRun {
            run,
            reference: reference.unwrap_or_default(),
            state,
        }
    }
}

/// A run's pod cgroup and its limits.
pub(super) fn pod_cgroup(spec: &ContainerRun) -> (PodCgroup, Limits) {
    let cgroup = spec.cgroups.as_ref().map(cgroup_from_wire);
    let mut cgroup = cgroup.unwrap_or_default();
    cgroup.is_pod = true;
    let pod_cgroup = PodCgroup {
        cgroup,
        parent: spec.cgroup_parent.clone(),
    };
    let held = spec.held.as_ref().map(limits_from_wire);
    (pod_cgroup, held.unwrap_or_default())
}

pub(super) fn end_to_wire(ended: &Ended) -> ContainerEnd {
    let failure = |stage: &str, errno, text: &str| {
        Some(exit_record::How::Failure(LaunchFailure {
            stage: stage.to_owned(),
            errno,
            text: text.to_owned(),
        }))
    };
    let how = match &ended.ending {
        Ending::Code(code) => Some(exit_record::How::Code((*code).into())),
        Ending::Signal(signal) => Some(exit_record::How::Signal(*signal)),
        Ending::ExecFailed { stage, errno, text } => failure(stage.as_str(), *errno, text),
        Ending::PrepareFailed { stage, text } => failure(stage.as_str(), 0, text),
        Ending::MemoryTooSmall { text } => failure("", 0, text),
        Ending::PrepareTimeout { stage } => failure(stage.as_str(), 0, ""),
        Ending::NeverStarted => Some(exit_record::How::NeverStarted(true)),
        Ending::Abandoned | Ending::SupervisorLost | Ending::Unknown | Ending::Rebooted => None,
    };
    ContainerEnd {
        record: Some(ExitRecord {
            version: 1,
            how,
            started_ms: ended.started_ms,
            ended_ms: ended.ended_ms,
            facts: Some(stats_to_wire(&ended.stats)),
            stop_asked: ended.stop_asked,
            time_limit: ended.time_limit,
            time_limit_ms: ended.time_limit_ms,
            out_of_contact: ended.out_of_contact,
            node_stopped: ended.node_stopped,
            forced: ended.forced,
            ..ExitRecord::default()
        }),
        is_asked_wrong: matches!(ended.ending, Ending::ExecFailed { .. }),
        is_late: matches!(ended.ending, Ending::PrepareTimeout { .. }),
    }
}

pub(super) fn end_from_wire(end: &ContainerEnd) -> Ended {
    let record = end.record.clone().unwrap_or_default();
    let mut ended = ended_from_wire(&record);
    if let Some(exit_record::How::Failure(failure)) = record.how {
        let LaunchFailure { stage, errno, text } = failure;
        let stage = Stage::from(stage);
        ended.ending = match (end.is_late, end.is_asked_wrong) {
            (true, _) => Ending::PrepareTimeout { stage },
            (false, true) => Ending::ExecFailed { stage, errno, text },
            (false, false) => Ending::PrepareFailed { stage, text },
        };
    }
    ended
}

/// The run that a sandbox's or container's labels name.
pub(super) fn run_of(labels: &std::collections::BTreeMap<String, String>) -> Option<RunName> {
    RunName::parse(labels.get(plan::RUN)?)
}

/// Whether the containers share a PID namespace with each other or with the node.
pub(super) fn shares_processes(spec: &ContainerRun) -> bool {
    let shared = spec.group.as_ref().and_then(|group| group.shared.as_ref());
    shared.is_some_and(|shared| shared.node_processes || shared.group_processes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_round_trips() {
        let (stage, text) = (
            Stage::from("start container a"),
            "no such program".to_owned(),
        );
        for ending in [
            Ending::Code(7),
            Ending::Signal(9),
            Ending::ExecFailed {
                stage: stage.clone(),
                errno: 0,
                text: text.clone(),
            },
            Ending::PrepareFailed {
                stage: stage.clone(),
                text,
            },
            Ending::PrepareTimeout { stage },
            Ending::NeverStarted,
            Ending::Unknown,
        ] {
            let ended = Ended {
                started_ms: 5,
                ended_ms: 6,
                stop_asked: true,
                forced: true,
                ..Ended::bare(ending)
            };
            assert_eq!(end_from_wire(&end_to_wire(&ended)), ended);
        }
    }
}

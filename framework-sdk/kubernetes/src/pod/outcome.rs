//! Completes the container statuses of an ended run when its agent has not reported them all.
//!
//! The broker's status carries one exit code: the first non-zero one among the pod's containers.
//! Whatever does not follow from it is reported as unknown, as the kubelet does.

use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateTerminated, ContainerStatus, PodSpec,
};
use mete_sdk::{Code, Exit, TaskPhase, TaskUpdate};

use super::resources::is_sidecar;
use super::status::{SIGNAL_EXIT_BASE, time};

/// The kubelet's exit code and reason for a container whose end it did not see.
const UNKNOWN: (i32, &str) = (137, "ContainerStatusUnknown");

/// The end of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome<'a> {
    pub(super) update: &'a TaskUpdate,
    /// The statuses are the agent's last, so a container that waits in them never ran.
    pub(super) is_final: bool,
}

impl Outcome<'_> {
    /// Leaves no container running, and none with an exit code that the run's end contradicts.
    pub(super) fn complete(
        self,
        spec: &PodSpec,
        [init, main, ephemeral]: [&mut [ContainerStatus]; 3],
    ) {
        let exit = match self.update.exit {
            _ if self.update.phase == TaskPhase::Finished => Some(0),
            Some(Exit::Code(code)) => Some(i32::from(code)),
            Some(Exit::Signal(signal)) => Some(SIGNAL_EXIT_BASE + i32::from(signal)),
            None => None,
        };
        for (container, status) in spec.init_containers.iter().flatten().zip(init) {
            // Only a main container gives an exit code, and it starts after the init containers.
            let code = exit.filter(|_| !is_sidecar(container)).map(|_| 0);
            self.end(status, code);
            status.ready |= code.is_some();
        }
        let applies_to_all = main.len() == 1 || self.update.phase == TaskPhase::Finished;
        for status in main {
            self.end(status, exit.filter(|_| applies_to_all));
        }
        for status in ephemeral {
            self.end(status, None);
        }
    }

    fn end(self, status: &mut ContainerStatus, code: Option<i32>) {
        let state = status.state.clone().unwrap_or_default();
        let ended = state.terminated.map(|end| end.exit_code);
        let agrees = ended.is_some() && (code.is_none() || code == ended);
        if agrees || (self.is_final && state.running.is_none()) {
            return;
        }
        let (exit_code, reason) = match code {
            None => UNKNOWN,
            Some(0) => (0, "Completed"),
            Some(code) if self.update.reason == Some(Code::OutOfMemory) => (code, "OOMKilled"),
            Some(code) => (code, "Error"),
        };
        let message = "the agent did not report how this container ended";
        status.state = Some(ContainerState {
            terminated: Some(ContainerStateTerminated {
                container_id: status.container_id.clone(),
                exit_code,
                reason: Some(reason.to_owned()),
                message: code.is_none().then(|| message.to_owned()),
                started_at: state.running.and_then(|running| running.started_at),
                finished_at: time(self.update.at.0),
                signal: None,
            }),
            ..ContainerState::default()
        });
        (status.ready, status.started) = (false, Some(false));
    }
}

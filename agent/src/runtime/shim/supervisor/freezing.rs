//! Freezes the task for a suspension, and stops the clock of its time limit meanwhile.

use std::time::Instant;

use mete_proto::internal::v1::ShimFreeze;

use super::Supervisor;
use crate::cgroup::IsolateError;

#[derive(Clone, Copy, Debug)]
pub(super) struct Frozen {
    since: Instant,
    /// Other tasks may have its cores or devices.
    is_exclusive: bool,
}

impl Supervisor {
    /// Harmless when repeated.
    pub(super) fn freeze(&mut self, request: ShimFreeze) -> Result<(), IsolateError> {
        if request.is_frozen == self.frozen.is_some() {
            return Ok(());
        }
        self.processes.freeze(request.is_frozen)?;
        self.paused += self.frozen.map(|it| it.since.elapsed()).unwrap_or_default();
        self.frozen = request.is_frozen.then(|| Frozen {
            since: Instant::now(),
            is_exclusive: request.is_exclusive,
        });
        self.set_time_limit(self.spec.time_limit_ms);
        self.publish_deadline();
        Ok(())
    }

    /// Thaws the task so that it can handle a signal, unless it could then use what others hold. Returns
    /// whether it runs.
    pub(super) fn thaw_for_stop(&mut self) -> bool {
        self.frozen.is_none_or(|it| !it.is_exclusive) && self.freeze(ShimFreeze::default()).is_ok()
    }
}

//! Reports a step of a start that only a fault of the node can make slow.

use std::time::Duration;

use super::{RunName, RuntimeEvent};

/// A step that takes this long hangs.
pub(crate) const AFTER: Duration = Duration::from_secs(30);

pub(crate) const CREATING_FILES: &str = "creating its cgroup and directories";

/// Awaits a step. If it hangs, also awaits `report`.
pub(crate) async fn watch<T>(step: impl Future<Output = T>, report: impl Future) -> T {
    tokio::pin!(step);
    if let Ok(done) = tokio::time::timeout(AFTER, &mut step).await {
        return done;
    }
    report.await;
    step.await
}

/// The report of a start that has no process yet. `step` completes "its start hangs while".
pub(crate) fn event(run: RunName, step: &'static str) -> RuntimeEvent {
    RuntimeEvent::Stuck {
        run,
        processes: Vec::new(),
        total: 0,
        step: Some(step),
    }
}

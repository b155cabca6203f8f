//! The framework's part in preemption: states what each run would cost, and warns the victims.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_sdk::model::Timestamp;
use mete_sdk::{Reclaim, RunId, Session};
use tokio::time::{Instant, sleep};

use super::EventLoop;
use crate::shared::Shared;

/// How often changed costs are sent. Those of executors change with every task.
const COST_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a refusal, which lasts until all masters are upgraded.
const REFUSED_COST_RETRY: Duration = Duration::from_secs(60);

impl EventLoop {
    pub(super) fn on_ownership(&self, runs: &[RunId]) {
        let marks = runs.iter().map(|run| (run, self.session.ownership(run)));
        let marks: Vec<_> = marks.collect();
        self.shared.change(|queue| {
            for (run, mark) in marks {
                queue.set_ownership(run, mark);
            }
        });
    }

    /// Schedules warnings for the victims and drains the executors among them. They run until the
    /// deadline, since many finish before it.
    pub(super) fn on_reclaim(&self, notice: &Reclaim) {
        let now = self.shared.now();
        let left = notice.deadline.saturating_duration_since(Instant::now());
        let left = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
        let deadline = Timestamp(now.0.saturating_add(left));
        self.shared
            .change(|queue| queue.evicted_at(&notice.runs, deadline, &notice.because, now));
        self.shared
            .change(|queue| queue.spare_others(notice.ticket, &notice.runs));
    }
}

/// Keeps the masters' costs current, also for runs that were launched without one.
pub(super) async fn report_costs(session: Session, shared: Arc<Shared>) {
    let mut known = BTreeMap::new();
    loop {
        sleep(COST_INTERVAL).await;
        let costs = shared.read(|queue| queue.changed_costs(&mut known));
        if let Err(error) = session.sync_preemption_costs(costs).await {
            tracing::info!(%error, "cannot state preemption costs; will retry");
            known.clear();
            sleep(REFUSED_COST_RETRY).await;
        }
    }
}

//! Cancels the jobs of an `srun` or `salloc` that never learned of them, because it timed out or was
//! killed during the submission.
//!
//! These commands watch their job as soon as they have its id. Only the time in which a master
//! answers promptly counts against them, since they need one to find this framework.

use std::sync::Arc;
use std::time::Duration;

use mete_proto::batch::v1::JobSpec;
use mete_proto::exec::STEP_HELPER;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::queue::{Alteration, Requester};
use crate::shared::{Command, Shared};

const INTERVAL: Duration = Duration::from_secs(1);
/// How many intervals a client has to watch its job.
const MAX_INTERVALS: u32 = 10;

/// Whether the job only holds resources for a client.
pub(super) fn is_interactive(spec: &JobSpec) -> bool {
    spec.command.first().is_some_and(|it| it == STEP_HELPER)
}

pub(super) async fn follow(shared: Arc<Shared>) {
    loop {
        sleep(INTERVAL).await;
        let is_idle = shared.unattended.lock().is_empty();
        if is_idle
            || !matches!(
                timeout(INTERVAL, shared.session.store().usage()).await,
                Ok(Ok(_))
            )
        {
            continue;
        }
        let is_due = |_: &String, intervals: &mut u32| {
            *intervals += 1;
            *intervals >= MAX_INTERVALS
        };
        let jobs: Vec<String> = shared
            .unattended
            .lock()
            .extract_if(.., is_due)
            .map(|it| it.0)
            .collect();
        if jobs.is_empty() {
            continue;
        }
        tracing::info!(
            ?jobs,
            "cancelling interactive jobs whose client has not come back"
        );
        let cancel = Command::Alter {
            requester: Requester::default(),
            jobs,
            what: Box::new(Alteration::Cancel),
            dry_run: false,
            reply: oneshot::channel().0,
        };
        // The loop ends before its receiver does.
        drop(shared.commands().send(cancel).await);
    }
}

//! Attributes out-of-memory kills to the executor's current task, using the `oom_kill` counter of
//! its cgroup.

use std::time::Duration;

use mete_proto::batch::v1::{Outcome, TaskResult};
use mete_proto::exec::OOM_COUNTER;

/// Longer than the interval between the shim's samples.
const SHIM_DELAY: Duration = Duration::from_secs(3);

/// The kills in the executor's cgroup so far; 0 without a cgroup.
pub(super) fn kills() -> u64 {
    let read = || {
        let text = std::fs::read_to_string(std::env::var_os(OOM_COUNTER)?).ok()?;
        let count = text.lines().find_map(|it| it.strip_prefix("oom_kill "))?;
        count.parse().ok()
    };
    read().unwrap_or(0)
}

/// Makes the result a failure if there were kills since [`kills`] returned `before`.
pub(super) async fn report(result: &mut TaskResult, before: u64) {
    let kills = kills().saturating_sub(before);
    if kills == 0 {
        return;
    }
    // Only the shim knows whose memory ran out. If it was the node's, the shim ends this executor,
    // and the task runs again without using a retry.
    tokio::time::sleep(SHIM_DELAY).await;
    result.out_of_memory = true;
    let note = format!("the kernel killed {kills} of its processes for lack of memory");
    if result.outcome() == Outcome::Ok {
        result.set_outcome(Outcome::Failed);
        result.output = note;
    } else {
        result.output = format!("{}; {note}", result.output);
    }
}

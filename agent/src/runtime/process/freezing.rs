//! The process runtime's part in a suspension: the shim freezes a run, and its cores become free.

use std::sync::Arc;
use std::time::Duration;

use mete_model::Code;
use mete_proto::internal::v1::{ShimFreeze, shim_session};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::ProcessRuntime;
use super::sessions::request_session;
use crate::runtime::leftovers::Search;
use crate::runtime::{RunName, supervise};

/// An agent that has just restarted may not have reached the shim yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const SHIM_TIMEOUT: Duration = Duration::from_secs(5);

impl ProcessRuntime {
    /// Freezes or thaws a run. One that `is_exclusive` lends cores or devices.
    pub(crate) async fn freeze(
        &self,
        run: &RunName,
        is_frozen: bool,
        is_exclusive: bool,
    ) -> Result<(), String> {
        let mailbox = self.shared.mailboxes.get(run).ok_or("it has ended")?;
        if !is_frozen {
            self.lend_cores(run, false);
        }
        let request = async {
            loop {
                let what = shim_session::What::Freeze(ShimFreeze {
                    is_frozen,
                    is_exclusive,
                });
                match request_session(&mailbox, what, Vec::new()).await {
                    Err(error) if error.code == Code::Busy => sleep(RETRY_INTERVAL).await,
                    answer => return answer.map(drop).map_err(|it| it.detail),
                }
            }
        };
        timeout(SHIM_TIMEOUT, request)
            .await
            .map_err(|_| "its shim does not answer")??;
        if is_frozen {
            self.lend_cores(run, true);
        }
        Ok(())
    }

    /// Lets other runs have a frozen run's cores, or takes them back.
    pub(crate) fn lend_cores(&self, run: &RunName, is_lent: bool) {
        let cgroup = supervise::cgroup(&self.shared.directory(run));
        self.shared.isolation.lend_cores(&cgroup, is_lent);
    }

    /// The ids of a run's processes.
    pub(crate) async fn pids(&self, run: &RunName) -> Vec<u32> {
        let (shared, run) = (Arc::clone(&self.shared), run.clone());
        let search = move || {
            let directory = shared.directory(&run);
            let search = Search {
                procfs: &shared.procfs,
                isolation: &shared.isolation,
                run: &run,
                cgroup: &supervise::cgroup(&directory),
                record: &directory.run_record().ok().flatten().unwrap_or_default(),
            };
            search.processes().into_iter().collect()
        };
        spawn_blocking(search).await.unwrap_or_default()
    }
}

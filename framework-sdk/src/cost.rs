//! Updates the preemption costs of live tasks.

use std::collections::BTreeMap;

use mete_model::{PreemptionCost, RunId};
use mete_proto::convert::{write_cost, write_run};
use mete_proto::framework::v1 as fw;

use crate::calls::invoke;
use crate::error::Result;
use crate::session::Session;

const RUNS_PER_CALL: usize = 4096;

impl Session {
    /// Replaces the preemption cost of those of `runs` that are live; `None` withdraws it. A launch
    /// states its cost in its [spec](mete_model::TaskSpec::preemption_cost).
    ///
    /// # Errors
    /// `UNSUPPORTED` until every master has a release that knows costs. [`Error::Invalid`] for an
    /// invalid group name.
    pub async fn set_preemption_cost(
        &self,
        runs: &[RunId],
        cost: Option<&PreemptionCost>,
    ) -> Result<()> {
        for runs in runs.chunks(RUNS_PER_CALL) {
            let request = fw::SetPreemptionCostRequest {
                header: None,
                runs: runs.iter().map(write_run).collect(),
                cost: cost.map(write_cost),
            };
            // The call takes effect even if this future is dropped.
            self.record_cost(runs, None);
            invoke(&self.core, request).await?;
            self.core.view().keeps_costs = true;
            self.record_cost(runs, cost);
        }
        Ok(())
    }

    /// Sends those of these costs that the masters are not known to have. Calling it periodically
    /// also covers runs that an earlier process launched, or that predate the masters' upgrade.
    ///
    /// # Errors
    /// As [`Session::set_preemption_cost`].
    pub async fn sync_preemption_costs(&self, costs: Vec<(RunId, PreemptionCost)>) -> Result<()> {
        let mut changed: BTreeMap<PreemptionCost, Vec<RunId>> = BTreeMap::new();
        for (run, cost) in costs {
            if self.core.view().cost(&run) != Some(&cost) {
                changed.entry(cost).or_default().push(run);
            }
        }
        for (cost, runs) in changed {
            self.set_preemption_cost(&runs, Some(&cost)).await?;
        }
        Ok(())
    }

    fn record_cost(&self, runs: &[RunId], cost: Option<&PreemptionCost>) {
        let mut view = self.core.view();
        for run in runs {
            view.set_cost(run, cost);
        }
    }
}

//! Keeps the pods' preemption costs current at the masters, as budgets and owners change.

use std::time::Duration;

use tokio::time::sleep;

use crate::config::Mode;
use crate::disruption::Budgets;
use crate::pod::fields::node_of;
use crate::shared::Shared;

/// Budgets are polled, because installed manifests do not permit watching them.
const INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a refusal, which lasts until all masters are upgraded.
const REFUSED_RETRY: Duration = Duration::from_secs(60);

pub(crate) async fn run(shared: &Shared) {
    shared.until_ready().await;
    loop {
        // The account for virtual nodes may not read budgets.
        if shared.config.mode == Mode::Kubelet {
            match Budgets::list(&shared.client).await {
                Ok(budgets) => *shared.budgets.lock() = budgets,
                Err(why) => tracing::warn!(why, "cannot list disruption budgets; retrying"),
            }
        }
        let mut runs = Vec::new();
        shared
            .session
            .for_each_run(|info| runs.push((info.run.clone(), info.claim.clone())));
        let pods = runs
            .into_iter()
            .filter_map(|(run, claim)| Some((shared.pods.get(run.task.as_str())?, claim, run)));
        let pods = pods.collect();
        let budgets = shared.budgets.lock().clone();
        let mut costs = budgets.preemption_costs(pods);
        for (run, cost) in &mut costs {
            cost.protected |= is_on_unready_node(shared, run.task.as_str());
        }
        if let Err(error) = shared.session.sync_preemption_costs(costs).await {
            tracing::info!(%error, "cannot state preemption costs; retrying");
            sleep(REFUSED_RETRY).await;
        }
        sleep(INTERVAL).await;
    }
}

/// Such a pod's kubelet would probably not stop it.
fn is_on_unready_node(shared: &Shared, uid: &str) -> bool {
    let node = shared
        .pods
        .get(uid)
        .and_then(|pod| shared.watched.get()?.node(node_of(&pod)?));
    let conditions = node
        .iter()
        .flat_map(|it| &it.status)
        .flat_map(|it| &it.conditions);
    conditions
        .flatten()
        .any(|it| it.type_ == "Ready" && it.status != "True")
}

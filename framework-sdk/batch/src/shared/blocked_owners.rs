//! Finds the owners of jobs whom an admin has blocked. The queue holds their jobs meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mete_client::admin::{Cluster, access};
use mete_client::security::local;
use mete_client::security::wire::{ListBlockedRequest, ListBlockedResponse};
use tokio::time::{sleep, timeout};

use crate::job::Job;
use crate::queue::Queue;
use crate::shared::Shared;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A slow name service delays the loading of the queue by at most this.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// The blocked owners of stored jobs, which must be known before the first launch.
pub(crate) async fn at_load(shared: &Shared, jobs: &[Box<Job>]) -> BTreeSet<String> {
    let finding = Box::pin(async {
        let blocked = list(&shared.credentials.as_ref()?.cluster()).await?;
        select(blocked, owners(jobs)).await
    });
    timeout(LOAD_TIMEOUT, finding)
        .await
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// Keeps the queue's set current. While no master answers, the last one stands.
pub(crate) async fn follow(shared: Arc<Shared>) {
    let Some(credentials) = &shared.credentials else {
        return;
    };
    let mut cluster = credentials.cluster();
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(blocked) = Box::pin(list(&cluster)).await else {
            cluster = credentials.cluster();
            continue;
        };
        let candidates = if blocked.everyone || !blocked.groups.is_empty() {
            shared.read(Queue::owners)
        } else {
            BTreeSet::new()
        };
        if let Some(users) = select(blocked, candidates).await
            && shared.change(|queue| queue.set_blocked_owners(users))
        {
            shared.wake();
        }
    }
}

/// The owners of the jobs that have not ended.
fn owners(jobs: &[Box<Job>]) -> BTreeSet<String> {
    let live: BTreeSet<&String> = jobs
        .iter()
        .filter(|job| !job.is_over())
        .map(|job| &job.spec.user)
        .collect();
    live.into_iter().cloned().collect()
}

async fn list(cluster: &Cluster) -> Option<ListBlockedResponse> {
    let call = |channel| async { access(channel).list_blocked(ListBlockedRequest {}).await };
    cluster.read(call).await.ok()
}

/// The users who are blocked by name, and the owners who are blocked with others.
async fn select(
    blocked: ListBlockedResponse,
    mut owners: BTreeSet<String>,
) -> Option<BTreeSet<String>> {
    let selecting = tokio::task::spawn_blocking(move || {
        owners.retain(|user| blocked.everyone || is_in_any(user, &blocked.groups));
        owners.extend(blocked.users);
        owners
    });
    selecting.await.ok()
}

/// While the name service fails, the user may be in any of them.
fn is_in_any(user: &str, groups: &[String]) -> bool {
    let is_outside = |own: Vec<String>| own.iter().all(|it| !groups.contains(it));
    !groups.is_empty() && !local::groups_of(user).is_ok_and(is_outside)
}

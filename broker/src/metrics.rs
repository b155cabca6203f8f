//! A master's Prometheus metrics and readiness check. Only the leader reports on the cluster, so
//! sums over all masters are right.

mod cluster;
mod gpus;

use std::sync::Arc;
use std::time::Duration;

use mete_common::metrics::{self, Registration, Samples};
use mete_model::quota::Cause;
use parking_lot::Mutex;

use self::cluster::ClusterMetrics;
use crate::admin::Feed;
use crate::handle::Handle;
use crate::master::Master;

/// An event loop that takes longer to answer counts as stuck.
const LOOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Queries the event loop from a blocking thread.
struct Reader {
    handle: Handle,
    runtime: tokio::runtime::Handle,
}

impl Reader {
    fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Master) -> T + Send + 'static,
    ) -> Option<T> {
        // A task, so that a runtime that shuts down ends the wait without a panic.
        let handle = self.handle.clone();
        let answer = self
            .runtime
            .spawn(async move { tokio::time::timeout(LOOP_TIMEOUT, handle.read(query)).await });
        self.runtime.block_on(answer).ok()?.ok()?.ok()
    }
}

/// Registers the metrics and the check. It needs a tokio runtime.
pub(crate) fn register(handle: &Handle, feed: Arc<Feed>) -> [Registration; 2] {
    let [scraper, prober] = [(); 2].map(|()| Reader {
        handle: handle.clone(),
        runtime: tokio::runtime::Handle::current(),
    });
    let cluster = Mutex::new(ClusterMetrics::default());
    let source = metrics::source(move |samples| {
        let (local, is_leader) = scraper
            .read(|it| (of_master(it), it.leader().is_some()))
            .unwrap_or_default();
        samples.extend(local);
        let load = scraper.handle.watchdog().load();
        samples.gauge(
            "master_overloaded",
            "Whether this master is behind with its work",
            &[],
            load.is_overloaded.into(),
        );
        samples.gauge(
            "master_lag_seconds",
            "The longest time that a call has recently waited in this master",
            &[],
            load.peak.0 as f64 / 1000.0,
        );
        samples.gauge(
            "raft_is_leader",
            "Whether this master leads",
            &[],
            is_leader.into(),
        );
        for cause in Cause::ALL {
            let (help, count) = (
                "Preemptions that this master began",
                feed.tickets_opened(cause),
            );
            samples.counter("reclaims", help, &[("cause", cause.name())], count as f64);
        }
        if is_leader {
            samples.extend(cluster.lock().collect(&scraper));
        } else {
            *cluster.lock() = ClusterMetrics::default();
        }
    });
    let check = metrics::readiness(move || {
        let problem = prober.read(|master| match master.leader_and_term() {
            None => Err("there is no leader"),
            Some(_) if master.replica().space_low() => Err("the disk is nearly full"),
            Some(_) => Ok(()),
        });
        problem
            .unwrap_or(Err("the event loop does not answer"))
            .map_err(str::to_owned)
    });
    [source, check]
}

fn of_master(master: &Master) -> Samples {
    let (mut samples, replica) = (Samples::default(), master.replica());
    let changes = master.counters().leader_changes as f64;
    samples.counter(
        "raft_leader_changes",
        "Leaders that this master has seen",
        &[],
        changes,
    );
    let size = replica.disk_bytes() as f64;
    samples.gauge(
        "store_size_bytes",
        "Size of the Raft log and snapshots",
        &[],
        size,
    );
    let help = "Whether the master's disk is too full for new writes";
    samples.gauge("store_disk_pressure", help, &[], replica.space_low().into());
    let Some(leader) = master.leader() else {
        return samples;
    };
    for peer in replica.peers() {
        samples.gauge(
            "raft_replication_lag_entries",
            "Log entries that a follower lacks",
            &[("master", &peer.node.to_string())],
            replica.last_index().saturating_sub(peer.matched) as f64,
        );
    }
    for (node, offset) in master.clock_offsets() {
        samples.gauge(
            "clock_offset_seconds",
            "How far the clock of a master's host is ahead of the cluster's time",
            &[("master", &node.to_string())],
            offset as f64 / 1000.0,
        );
    }
    let offers = leader.book().counts();
    for (outcome, count) in [
        ("accepted", offers.accepted),
        ("declined", offers.declined),
        ("rescinded", offers.rescinded),
        ("expired", offers.expired),
    ] {
        samples.counter(
            "offers",
            "Offers that ended",
            &[("outcome", outcome)],
            count as f64,
        );
    }
    samples.counter(
        "launches",
        "Tasks launched",
        &[],
        leader.counters().launches as f64,
    );
    samples
}

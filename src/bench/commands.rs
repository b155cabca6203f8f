//! Dispatches `mete bench` to the selected benchmark and prints its results.

use std::time::Duration;

use super::node::{self, neighbour};
use super::{
    allocator, batch, churn, commit, failover, kubernetes, launches, reclaim, recover, replay,
    sessions, sharing, snapshot,
};
use crate::args::bench::Bench;
use crate::error::Outcome;
use crate::output::Style;

/// `mete bench …`.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn bench(bench: Bench, style: &Style) -> Outcome {
    match bench {
        Bench::Launches(flags) => {
            let tasks = u32::try_from(flags.tasks).unwrap_or(u32::MAX);
            let size = launches::Size {
                agents: flags.agents,
                tasks,
                masters: flags.master_count,
                readers: flags.readers,
            };
            launches::run(size).await?.print("BenchLaunches", style)
        }
        Bench::Batch(flags) => batch::run(&flags).await?.print("BenchBatch", style),
        Bench::Sessions(flags) => sessions::run(&flags).await?.print("BenchSessions", style),
        Bench::Allocator(flags) => {
            let size = allocator::Size {
                agents: flags.agents,
                roles: flags.roles,
                frameworks: flags.frameworks,
                rounds: flags.rounds,
                quota: flags.quota,
                depth: flags.depth,
                seed: 1,
            };
            allocator::run(size)?.print("BenchAllocator", style)
        }
        Bench::Reclaim(flags) => reclaim::run(&flags)?.print("BenchReclaim", style),
        Bench::Commit(flags) => {
            let size = commit::Size {
                clients: flags.clients,
                round: Duration::from_secs(flags.seconds),
                rounds: flags.rounds,
            };
            commit::run(size).await?.print("BenchCommit", style)
        }
        Bench::Failover(flags) => {
            let size = failover::Size {
                rounds: flags.rounds,
                masters: flags.master_count,
                agents: flags.agents,
            };
            failover::run(size).await?.print("BenchFailover", style)
        }
        Bench::Recover(flags) => {
            let size = recover::Size {
                agents: flags.agents,
                tasks: flags.tasks,
                masters: flags.master_count,
            };
            recover::run(size).await?.print("BenchRecover", style)
        }
        Bench::Churn(flags) => {
            let size = churn::Size {
                writes: flags.writes,
                clients: flags.clients,
                masters: flags.master_count,
            };
            churn::run(size).await?.print("BenchChurn", style)
        }
        Bench::Node(flags) => node::run(&flags).await?.print("BenchNode", style),
        Bench::Kubernetes(flags) => kubernetes::run(&flags)
            .await?
            .print("BenchKubernetes", style),
        Bench::Neighbour(flags) => neighbour::run(&flags).await?.print("BenchNeighbour", style),
        Bench::Snapshot(flags) => snapshot::run(flags.tasks)?.print("BenchSnapshot", style),
        Bench::Sharing(flags) => sharing::run(&flags).await?.print("BenchTenants", style),
        Bench::Swf(flags) => sharing::queue::run(&flags.trace, flags.processors)?.print(style),
        Bench::Replay(flags) => replay::run(&flags)?.print("BenchReplay", style),
    }
}

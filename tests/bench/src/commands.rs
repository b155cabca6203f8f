//! The subcommands of `mete bench`, and the dispatch to each benchmark.

use clap::Subcommand;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::Figures;
use mete_cli::signals::stop_signal;
use mete_client::security::Credentials;
use mete_model::Code;

use super::node::{self, neighbour};
use super::{
    allocator, batch, churn, commit, compare, failover, history, kubernetes, launches, overload,
    policy, queue, reclaim, recover, replay, sessions, sharing, snapshot,
};

/// `bench …`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum Bench {
    /// Measure committed task launches per second, with simulated agents
    Launches(launches::Launches),
    /// Time full and incremental allocation rounds
    Allocator(allocator::Allocator),
    /// Measure the throughput of a no-op job array, compared with Slurm, HyperQueue and xargs
    Batch(batch::Batch),
    /// Compare persistent executors with one process per task, for a slow-starting program
    Sessions(sessions::Sessions),
    /// Measure submission and allocation for many users under caps, compared with no policy
    Policy(policy::Policy),
    /// Measure the cost of a long queue, compared with a short one or with Slurm
    Queue(queue::Queue),
    /// Time sacct for one user's week in a long history, compared with a short one
    History(history::History),
    /// Time preemption planning for a gang in a full cluster
    Reclaim(reclaim::Reclaim),
    /// Measure small durable writes through three masters, compared with etcd
    Commit(commit::Commit),
    /// Kill the leader under load; measure the time to the next launch and any lost writes
    Failover(failover::Failover),
    /// Kill the leader of a large cluster; measure the time until all tasks are confirmed
    Recover(recover::Recover),
    /// Check that the masters' disk and memory use stay bounded under sustained writes
    Churn(churn::Churn),
    /// Measure task start latency on this machine, compared with fork/exec and runc
    Node(node::Node),
    /// Measure a pinned task's latency with and without a noisy neighbour
    Neighbour(neighbour::Neighbour),
    /// Measure pod start latency, compared with a kubelet on the same control plane
    Kubernetes(kubernetes::Kubernetes),
    /// Replay a real cluster's nodes and tasks through the master in virtual time
    Replay(replay::Replay),
    /// Measure how many roles share a cluster under quota, compared with simple schedulers
    #[command(name = "tenants")]
    Sharing(sharing::Sharing),
    /// Schedule a job trace in one queue, compared with FCFS and EASY backfill
    Swf(sharing::queue::Swf),
    /// Measure how long a snapshot or backup of a large state pauses the master
    Snapshot(snapshot::Snapshot),
    /// Limit the masters' CPU time under full load; count launches, dropped agents and lost tasks
    Overload(overload::Overload),
    /// Compare this build with another one over the main benchmarks, in alternating runs
    Compare(compare::Compare),
}

/// The result of a benchmark.
#[derive(Debug)]
pub(super) enum Report {
    /// Named figures, and the `kind` of their JSON envelope.
    Figures(&'static str, Figures),
    /// The table of `bench swf`.
    Policies(sharing::queue::Comparison),
    /// The rows of `bench compare`, and whether all runs succeeded.
    Builds((Vec<serde_json::Value>, Outcome)),
}

/// Runs a benchmark. A signal drops it, which ends its daemons.
pub(super) async fn run(bench: Bench) -> Outcome<Report> {
    // Polling `stop_signal` installs signal handlers. A benchmark that never yields would ignore
    // them, so it goes first and keeps the default action.
    tokio::select! {
        biased;
        report = Box::pin(dispatch(bench)) => report,
        () = stop_signal() => Err(CliError::new(Code::Signal, "the benchmark was interrupted")),
    }
}

async fn dispatch(bench: Bench) -> Outcome<Report> {
    let is_secure = matches!(&bench, Bench::Launches(it) if it.secure)
        || matches!(&bench, Bench::Failover(it) if it.secure);
    if !is_secure {
        // The environment's credentials belong to another cluster.
        Credentials::set_for_process(None);
    }
    Ok(match bench {
        Bench::Launches(flags) => {
            let tasks = u32::try_from(flags.tasks).unwrap_or(u32::MAX);
            let size = launches::Size {
                agents: flags.agents,
                tasks,
                masters: flags.master_count,
                readers: flags.readers,
                secure: flags.secure,
                scrape: flags.scrape,
                tabs: flags.tabs,
            };
            Report::Figures("BenchLaunches", launches::run(size).await?)
        }
        Bench::Batch(flags) => Report::Figures("BenchBatch", Box::pin(batch::run(&flags)).await?),
        Bench::Sessions(flags) => {
            Report::Figures("BenchSessions", Box::pin(sessions::run(&flags)).await?)
        }
        Bench::Policy(flags) => Report::Figures("BenchPolicy", Box::pin(policy::run(flags)).await?),
        Bench::Queue(flags) => Report::Figures("BenchQueue", Box::pin(queue::run(flags)).await?),
        Bench::History(flags) => {
            Report::Figures("BenchHistory", Box::pin(history::run(flags)).await?)
        }
        Bench::Overload(flags) => {
            Report::Figures("BenchOverload", Box::pin(overload::run(flags)).await?)
        }
        Bench::Compare(flags) => Report::Builds(compare::run(&flags).await?),
        Bench::Allocator(flags) => Report::Figures("BenchAllocator", allocator::run(flags)?),
        Bench::Reclaim(flags) => Report::Figures("BenchReclaim", reclaim::run(&flags)?),
        Bench::Commit(flags) => Report::Figures("BenchCommit", commit::run(flags).await?),
        Bench::Failover(flags) => Report::Figures("BenchFailover", failover::run(flags).await?),
        Bench::Recover(flags) => Report::Figures("BenchRecover", recover::run(flags).await?),
        Bench::Churn(flags) => Report::Figures("BenchChurn", churn::run(flags).await?),
        Bench::Node(flags) => Report::Figures("BenchNode", node::run(&flags).await?),
        Bench::Kubernetes(flags) => {
            Report::Figures("BenchKubernetes", kubernetes::run(&flags).await?)
        }
        Bench::Neighbour(flags) => Report::Figures("BenchNeighbour", neighbour::run(&flags).await?),
        Bench::Snapshot(flags) => Report::Figures("BenchSnapshot", snapshot::run(flags.tasks)?),
        Bench::Sharing(flags) => Report::Figures("BenchTenants", sharing::run(&flags).await?),
        Bench::Swf(flags) => Report::Policies(sharing::queue::run(&flags.trace, flags.processors)?),
        Bench::Replay(flags) => Report::Figures("BenchReplay", replay::run(&flags)?),
    })
}

//! Measures how much readers slow down scheduling. Offers and the master's event loop are timed
//! with and without clients that list everything once a second, as dashboards and scripts do.
//!
//! Heartbeat jitter mostly reflects the loop's tick, so the loop's response time is also sampled 50
//! times a second.
//!
//! With several masters, the readers query a follower. The follower and the readers stand in for
//! other machines: they are pinned to the last CPU and everything else to the others, in both
//! phases.

pub mod clients;
mod heartbeats;

use std::time::{Duration, Instant};

use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};
use mete_client::admin::Cluster;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use self::clients::{READ_EVERY, Readers};
use self::heartbeats::Heartbeats;
use super::framework::BenchFramework;
use super::masters::Masters;
use super::percentile;
use crate::framework::offer_time;

/// Number of alternating phases with and without readers, which evens out drift in the machine's
/// speed.
const ROUNDS: usize = 10;

/// Two heartbeat intervals.
const PHASE_DURATION: Duration = Duration::from_secs(6);

/// Interval between samples of the event loop's response time.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Pause between claims, so that samples cover all parts of the readers' one-second cycle.
const PAUSE: Duration = Duration::from_millis(10);

/// A follower that has a CPU to itself until this is dropped.
struct PinnedFollower {
    address: String,
    cpus: CpuSet,
    /// All processes of the benchmark, and their previous affinity.
    before: (Vec<u32>, CpuSet),
}

impl PinnedFollower {
    /// `None` = there is one master, or one CPU.
    fn set(masters: &Masters, leader: usize) -> Option<Self> {
        let at = usize::from(leader == 0);
        let mut pids: Vec<u32> = masters.pids().collect();
        let (address, follower) = (masters.addresses.get(at)?.clone(), *pids.get(at)?);
        let all = sched_getaffinity(None).ok().filter(|all| all.count() > 1)?;
        let last = (0..CpuSet::MAX_CPU).rfind(|cpu| all.is_set(*cpu))?;
        let (mut cpus, mut others) = (CpuSet::new(), all);
        cpus.set(last);
        others.unset(last);
        pids.push(std::process::id());
        for pid in &pids {
            set_affinity(*pid, if *pid == follower { &cpus } else { &others });
        }
        Some(Self {
            address,
            cpus,
            before: (pids, all),
        })
    }
}

impl Drop for PinnedFollower {
    fn drop(&mut self) {
        let (pids, all) = &self.before;
        pids.iter().for_each(|pid| set_affinity(*pid, all));
    }
}

/// Puts all threads of a process on these CPUs.
fn set_affinity(pid: u32, cpus: &CpuSet) {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    for thread in threads.filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?)) {
        let _has_ended = sched_setaffinity(Some(thread), cpus);
    }
}

/// Offer latencies, event loop response times and heartbeat jitter, in milliseconds.
#[derive(Default)]
struct Times {
    offers: Vec<f64>,
    responses: Vec<f64>,
    jitter: Vec<f64>,
}

async fn measure_into(
    times: &mut Times,
    framework: &mut BenchFramework,
    cluster: &Cluster,
    heartbeats: &Heartbeats,
) -> Outcome {
    let client = cluster.clone();
    let mut probes = JoinSet::new();
    probes.spawn(async move {
        let (mut responses, began) = (Vec::new(), Instant::now());
        let mut times = tokio::time::interval(PROBE_INTERVAL);
        times.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while began.elapsed() < PHASE_DURATION {
            times.tick().await;
            let sent_at = Instant::now();
            client.raft().await?;
            responses.push(sent_at.elapsed().as_secs_f64() * 1000.0);
        }
        Outcome::Ok(responses)
    });
    let began = Instant::now();
    while began.elapsed() < PHASE_DURATION {
        let name = format!("timed-{}", times.offers.len());
        times.offers.push(offer_time(framework, &name).await?);
        tokio::time::sleep(PAUSE).await;
    }
    times.jitter.extend(heartbeats.jitter_since(began));
    let responses = probes.join_next().await.and_then(Result::ok);
    times
        .responses
        .extend(responses.transpose()?.unwrap_or_default());
    Ok(())
}

/// Measures without readers and with `count` of them.
///
/// # Errors
/// A call failed.
pub(super) async fn measure(
    framework: &mut BenchFramework,
    masters: &Masters,
    count: u32,
    figures: &mut Figures,
) -> Outcome {
    let leader = masters.settled().await?;
    let follower = PinnedFollower::set(masters, leader);
    let leader_address = masters.addresses.get(leader).cloned().unwrap_or_default();
    let target = follower
        .as_ref()
        .map_or(&leader_address, |follower| &follower.address);
    let cluster = &Cluster::new(vec![leader_address.clone()], masters.client().timeout());
    let (mut alone, mut loaded) = (Times::default(), Times::default());
    let (mut read, mut reading) = (0, Duration::ZERO);
    let heartbeats = Heartbeats::listen(cluster).await?;
    for _ in 0..ROUNDS {
        measure_into(&mut alone, framework, cluster, &heartbeats).await?;
        let (readers, began) = (Readers::start(target, count)?, Instant::now());
        if let Some((pid, follower)) = readers.pid().zip(follower.as_ref()) {
            set_affinity(pid, &follower.cpus);
        }
        // Wait until all readers are active.
        tokio::time::sleep(READ_EVERY).await;
        measure_into(&mut loaded, framework, cluster, &heartbeats).await?;
        read += readers.end().await?;
        reading += began.elapsed();
        // Let their outstanding requests finish.
        tokio::time::sleep(READ_EVERY).await;
    }

    figures.put("readers", count);
    figures.put(
        "readers_ask",
        if follower.is_some() {
            "a follower"
        } else {
            "the leader"
        },
    );
    figures.put("rows_read_per_s", read / reading.as_secs().max(1));
    let pairs = [
        ("offer", &mut alone.offers, &mut loaded.offers),
        ("heartbeat_jitter", &mut alone.jitter, &mut loaded.jitter),
        ("loop", &mut alone.responses, &mut loaded.responses),
    ];
    for (name, alone, loaded) in pairs {
        for percent in [50, 99] {
            let (alone, loaded) = (percentile(alone, percent), percentile(loaded, percent));
            figures.put(&format!("{name}_alone_p{percent}_ms"), decimal(alone));
            figures.put(
                &format!("{name}_with_readers_p{percent}_ms"),
                decimal(loaded),
            );
        }
    }
    Ok(())
}

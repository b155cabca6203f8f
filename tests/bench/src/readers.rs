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
const TURNS: usize = 10;

/// How long each of them is measured: the time of two heartbeats.
const MEASURED: Duration = Duration::from_secs(6);

/// Between two questions to the loop.
const ASK_EVERY: Duration = Duration::from_millis(20);

/// Pause between claims, so that samples cover all parts of the readers' one-second cycle.
const PAUSE: Duration = Duration::from_millis(10);

/// A master that follows, on a CPU of its own until this is dropped.
struct PinnedFollower {
    address: String,
    cpus: CpuSet,
    /// All processes of the bench, and where they could run before.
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
            place(*pid, if *pid == follower { &cpus } else { &others });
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
        pids.iter().for_each(|pid| place(*pid, all));
    }
}

/// Puts all threads of a process on these CPUs.
fn place(pid: u32, cpus: &CpuSet) {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    for thread in threads.filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?)) {
        let _has_ended = sched_setaffinity(Some(thread), cpus);
    }
}

/// Milliseconds from demand to offer, of an answer of the loop, and of jitter.
#[derive(Default)]
struct Times {
    offers: Vec<f64>,
    answers: Vec<f64>,
    jitter: Vec<f64>,
}

async fn measure_into(
    times: &mut Times,
    subject: &mut BenchFramework,
    cluster: &Cluster,
    heartbeats: &Heartbeats,
) -> Outcome {
    let asked = cluster.clone();
    let mut asking = JoinSet::new();
    asking.spawn(async move {
        let (mut answers, began) = (Vec::new(), Instant::now());
        let mut times = tokio::time::interval(ASK_EVERY);
        times.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while began.elapsed() < MEASURED {
            times.tick().await;
            let asked_at = Instant::now();
            asked.raft().await?;
            answers.push(asked_at.elapsed().as_secs_f64() * 1000.0);
        }
        Outcome::Ok(answers)
    });
    let began = Instant::now();
    while began.elapsed() < MEASURED {
        let name = format!("timed-{}", times.offers.len());
        times.offers.push(offer_time(subject, &name).await?);
        tokio::time::sleep(PAUSE).await;
    }
    times.jitter.extend(heartbeats.jitter_since(began));
    let answers = asking.join_next().await.and_then(Result::ok);
    times
        .answers
        .extend(answers.transpose()?.unwrap_or_default());
    Ok(())
}

/// Measures without readers and with so many.
///
/// # Errors
/// A call that failed.
pub(super) async fn measure(
    subject: &mut BenchFramework,
    masters: &Masters,
    count: u32,
    figures: &mut Figures,
) -> Outcome {
    let leader = masters.settled().await?;
    let apart = PinnedFollower::set(masters, leader);
    let at_leader = masters.addresses.get(leader).cloned().unwrap_or_default();
    let asked = apart.as_ref().map_or(&at_leader, |apart| &apart.address);
    let cluster = &Cluster::new(vec![at_leader.clone()], masters.client().timeout());
    let (mut alone, mut beside) = (Times::default(), Times::default());
    let (mut read, mut reading) = (0, Duration::ZERO);
    let heartbeats = Heartbeats::listen(cluster).await?;
    for _ in 0..TURNS {
        measure_into(&mut alone, subject, cluster, &heartbeats).await?;
        let (readers, began) = (Readers::start(asked, count)?, Instant::now());
        if let Some((pid, apart)) = readers.pid().zip(apart.as_ref()) {
            place(pid, &apart.cpus);
        }
        // Wait until all readers are active.
        tokio::time::sleep(READ_EVERY).await;
        measure_into(&mut beside, subject, cluster, &heartbeats).await?;
        read += readers.end().await?;
        reading += began.elapsed();
        // Let their outstanding requests finish.
        tokio::time::sleep(READ_EVERY).await;
    }

    figures.put("readers", count);
    figures.put(
        "readers_ask",
        if apart.is_some() {
            "a follower"
        } else {
            "the leader"
        },
    );
    figures.put("rows_read_per_s", read / reading.as_secs().max(1));
    let pairs = [
        ("offer", &mut alone.offers, &mut beside.offers),
        ("heartbeat_jitter", &mut alone.jitter, &mut beside.jitter),
        ("loop", &mut alone.answers, &mut beside.answers),
    ];
    for (name, alone, beside) in pairs {
        for percent in [50, 99] {
            let (alone, beside) = (percentile(alone, percent), percentile(beside, percent));
            figures.put(&format!("{name}_alone_p{percent}_ms"), decimal(alone));
            figures.put(
                &format!("{name}_with_readers_p{percent}_ms"),
                decimal(beside),
            );
        }
    }
    Ok(())
}

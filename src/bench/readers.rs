//! What those who read cost those who launch: offers and the master's loop are timed for a while,
//! and again while clients list everything once a second, as pages and scripts do.
//!
//! Heartbeats leave in turns of the loop. How late one may be is seen by asking the loop itself,
//! fifty times a second.
//!
//! Of several masters the readers ask one that follows. It and they stand for other machines: they
//! get the last CPU, and everything else the others, with and without readers alike.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mete_model::Code;
use mete_proto::admin::v1::{GetRaftRequest, Kind, ListRequest};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::launches::offer_time;
use super::masters::Masters;
use super::raw_call::raw_call;
use super::subject::Subject;
use super::{Figures, decimal, percentile};
use crate::cli::support::client::{Cluster, admin};
use crate::cli::support::error::{CliError, Outcome};

/// What a reader lists, all of it.
const KINDS: [Kind; 5] = [
    Kind::Task,
    Kind::Node,
    Kind::Framework,
    Kind::Role,
    Kind::Claim,
];

/// The call.
const LIST: &str = "/mete.admin.v1.AdminService/List";

/// Between two readings of everything.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Times without readers and as many with them, in turns: a machine is not the same all the time.
const TURNS: usize = 16;

/// How long each of them is measured.
const MEASURED: Duration = Duration::from_secs(2);

/// Between two questions to the loop.
const ASK_EVERY: Duration = Duration::from_millis(20);

/// Between two claims, so that the readers' seconds are met everywhere.
const PAUSE: Duration = Duration::from_millis(10);

/// A page, read no further than to know how long it is and how it goes on. What it costs to read
/// every field is the reader's, who has a machine of his own.
#[derive(Clone, PartialEq, prost::Message)]
struct Page {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    objects: Vec<prost::bytes::Bytes>,
    #[prost(string, tag = "3")]
    next_page_token: String,
}

/// A master that follows, on a CPU of its own until this is dropped.
struct Apart {
    address: String,
    cpus: CpuSet,
    /// All processes of the bench, and where they could run before.
    before: (Vec<u32>, CpuSet),
}

impl Apart {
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

impl Drop for Apart {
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

/// Clients that read until they are dropped. On threads of their own that give way to all others,
/// as though they were on other machines: what is timed feels what they cost the master.
struct Readers {
    runtime: Option<Runtime>,
    rows: Arc<AtomicU64>,
}

impl Drop for Readers {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Readers {
    fn start(cluster: &Cluster, apart: Option<&Apart>, count: u32) -> Outcome<Self> {
        let failed = |error: std::io::Error| {
            CliError::new(
                Code::Internal,
                format!("start threads for readers: {error}"),
            )
        };
        let masters = apart.map_or(cluster.masters(), |it| std::slice::from_ref(&it.address));
        let cpus = apart.map(|apart| apart.cpus);
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || {
                let _stays_where_it_is = cpus.map(|cpus| sched_setaffinity(None, &cpus));
                // Of the calling thread alone. Who may not has figures that are too high.
                let _ = rustix::process::setpriority_process(None, 19);
            })
            .build()
            .map_err(failed)?;
        let rows = Arc::new(AtomicU64::new(0));
        for _ in 0..count {
            // A connection of its own for each.
            let cluster = Cluster::new(masters.to_vec(), cluster.timeout());
            runtime.spawn(read(cluster, apart.is_some(), Arc::clone(&rows)));
        }
        Ok(Self {
            runtime: Some(runtime),
            rows,
        })
    }
}

async fn read(cluster: Cluster, local: bool, rows: Arc<AtomicU64>) {
    let mut times = tokio::time::interval(READ_EVERY);
    times.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        times.tick().await;
        for kind in KINDS {
            let mut token = String::new();
            loop {
                let request = ListRequest {
                    kind: kind.into(),
                    local,
                    page_token: std::mem::take(&mut token),
                    ..ListRequest::default()
                };
                let call = |channel| {
                    let request = request.clone();
                    async move {
                        let page: Result<Page, _> = raw_call(channel, LIST, request).await;
                        page.map(tonic::Response::new)
                    }
                };
                // A reader that is refused comes again a second later, as a page does.
                let Ok(page) = cluster.read(call).await else {
                    break;
                };
                let count = u64::try_from(page.objects.len()).unwrap_or(u64::MAX);
                rows.fetch_add(count, Ordering::Relaxed);
                if page.next_page_token.is_empty() {
                    break;
                }
                token = page.next_page_token;
            }
        }
    }
}

/// Milliseconds from demand to offer, and of an answer of the loop.
#[derive(Default)]
struct Times {
    offers: Vec<f64>,
    answers: Vec<f64>,
}

async fn measure_into(times: &mut Times, subject: &mut Subject, cluster: &Cluster) -> Outcome {
    let asked = cluster.clone();
    let mut asking = JoinSet::new();
    asking.spawn(async move {
        let (mut answers, began) = (Vec::new(), Instant::now());
        let mut times = tokio::time::interval(ASK_EVERY);
        times.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while began.elapsed() < MEASURED {
            times.tick().await;
            let asked_at = Instant::now();
            let call = |channel| async move { admin(channel).get_raft(GetRaftRequest {}).await };
            asked.call(call).await?;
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
    subject: &mut Subject,
    masters: &Masters,
    count: u32,
    figures: &mut Figures,
) -> Outcome {
    let leader = masters.settled().await?;
    let apart = Apart::set(masters, leader);
    let at_leader = masters.addresses.get(leader).cloned();
    let cluster = &Cluster::new(at_leader.into_iter().collect(), masters.client().timeout());
    let (mut alone, mut beside) = (Times::default(), Times::default());
    let (mut read, mut reading) = (0, Duration::ZERO);
    for _ in 0..TURNS {
        measure_into(&mut alone, subject, cluster).await?;
        let readers = Readers::start(cluster, apart.as_ref(), count)?;
        // Until all are at it.
        tokio::time::sleep(READ_EVERY).await;
        let (before, began) = (readers.rows.load(Ordering::Relaxed), Instant::now());
        measure_into(&mut beside, subject, cluster).await?;
        read += readers.rows.load(Ordering::Relaxed).saturating_sub(before);
        reading += began.elapsed();
        drop(readers);
        // What they had asked for is answered, or given up.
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

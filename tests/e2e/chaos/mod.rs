//! Chaos test: three masters, three agents and two frameworks run on simulated machines under a
//! seeded schedule of kills, pauses, partitions, packet loss, delay and full disks. Meanwhile a
//! workload submits and cancels jobs and changes roles. Invariants are checked from outside,
//! through the public API.
//!
//! `METE_CHAOS_ROUNDS` sets the number of rounds. `METE_CHAOS_SEED` picks one schedule; without it a
//! fixed schedule and the one of `METE_SEED` run. Machines are network namespaces, which need root;
//! without them the test runs on loopback behind a relay and counts as skipped.

mod checks;
mod cluster;
mod faults;
mod load;
pub(crate) mod machines;
mod observer;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::reap::alive_since;
use crate::support::{holds, until, within};
use cluster::{CALM, Cluster};
use faults::{Act, Planned, schedule};
use load::Load;
use machines::{Machines, Missing};
use mete_test_support::{env_number, seed, skip};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The schedule that every run sees.
const FIXED_SEED: u64 = 4;

/// Rounds of the fixed and of the fresh schedule in the short form.
const SHORT: [u64; 2] = [4, 3];

/// Once faults are over, everything is served within this.
const BOUND: Duration = Duration::from_secs(60);

/// The command that repeats a schedule, said when a story fails.
struct Repeat {
    seed: u64,
    rounds: u64,
}

impl Repeat {
    fn command(&self) -> String {
        format!(
            "METE_CHAOS_SEED={} METE_CHAOS_ROUNDS={} \
             cargo xtask test chaos::faults_of --no-capture",
            self.seed, self.rounds
        )
    }
}

impl Drop for Repeat {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("######## this schedule again:\n{}", self.command());
        }
    }
}

/// Whether each machine can have its own network namespace.
pub(crate) fn is_apart() -> bool {
    let Err(missing) = Machines::permitted() else {
        return true;
    };
    assert!(!matches!(missing, Missing::Failed(_)), "{missing}");
    skip(format!(
        "packet loss and full disks need network namespaces; the rest runs on loopback: {missing}"
    ));
    false
}

/// The processes of the service, each with its start.
fn calm(cluster: &Cluster) -> Vec<(u32, u64)> {
    until("the service to run", || {
        let text = std::fs::read_to_string(cluster.trio.site.path("work/pids"));
        let text = text.unwrap_or_default();
        let pids = text.lines().filter_map(|line| {
            let pid = line.parse().ok()?;
            Some((pid, alive_since(pid)?))
        });
        let pids: Vec<(u32, u64)> = pids.collect();
        let all = text.lines().count();
        holds(pids.len() == CALM && all == CALM, || {
            format!("{pids:?} of {all}")
        })?;
        Ok(pids)
    })
}

/// Does what is planned for a round, in the order of time.
fn strike(cluster: &mut Cluster, planned: &[Planned], load: &Load) {
    let began = Instant::now();
    let mut to_begin: Vec<&Planned> = planned.iter().collect();
    let mut to_end: Vec<(Duration, Act)> = Vec::new();
    while !to_begin.is_empty() || !to_end.is_empty() {
        let now = began.elapsed();
        for (_, act) in to_end.extract_if(.., |(ends, _)| *ends <= now) {
            act.end(cluster);
        }
        let due: Vec<&Planned> = to_begin.extract_if(.., |one| one.begins <= now).collect();
        for one in due {
            // Whoever led last, while nobody does.
            let leader = cluster.trio.leader().unwrap_or(1 + one.pick % 3);
            for act in one.acts(leader) {
                let did = if act.begin(cluster) {
                    ""
                } else {
                    " (not possible here)"
                };
                eprintln!("  {now:?} {:?}: {}{did}", one.kind, act.said());
                to_end.push((one.ends, act));
            }
        }
        cluster.keep_full();
        load.shared.check();
        observer::nothing_runs_twice(cluster).unwrap_or_else(|wrong| panic!("{wrong}"));
        std::thread::sleep(Duration::from_millis(20));
    }
    cluster.mend();
}

/// A user whose command must end as it did, or say that it was not served.
fn user_is_served(cluster: &mut Cluster, name: &str, code: i32) {
    let status = cluster.trio.site.daemon(name).wait();
    let said = cluster.trio.site.daemon(name).said();
    assert!(!said.contains("panicked"), "{name}: {said}");
    let is_told = ["error[UNREACHABLE]", "error[TIMED_OUT]", "error[NO_LEADER]"];
    let is_told = is_told.iter().any(|told| said.contains(told));
    assert!(
        status.code() == Some(code) || is_told,
        "{name} ended with {status}: {said}"
    );
}

fn play(seed: u64, rounds: u64, apart: bool) {
    let repeat = Repeat { seed, rounds };
    eprintln!("schedule: {}", repeat.command());
    let mut cluster = Cluster::start(apart);
    let asking = cluster.asking();
    let before = calm(&cluster);
    let mut load = Load::start(&cluster);
    let mut checked = BTreeSet::new();
    for (round, planned) in (0..).zip(schedule(seed, rounds)) {
        eprintln!("round {round} of seed {seed}");
        load.want(round);
        let user = format!("run{round}");
        let script = "echo out; sleep 2; exit 7";
        let run = [
            "run", "--cpus", "0.05", "--chdir", "/", "--", "sh", "-c", script,
        ];
        cluster.trio.site.spawn(&user, &run);
        strike(&mut cluster, &planned, &load);
        cluster
            .check_machines()
            .unwrap_or_else(|why| panic!("{why}"));
        let healed = Instant::now();
        cluster.settle();
        let all_over = || observer::jobs_are_over(&load, &cluster, &asking, &mut checked);
        within(BOUND, "all jobs to be over, rightly", all_over);
        user_is_served(&mut cluster, &user, 7);
        let moved = || {
            observer::nothing_runs_twice(&cluster).unwrap_or_else(|wrong| panic!("{wrong}"));
            observer::all_have_moved(&cluster)
        };
        within(BOUND, "all that was lost to be replaced", moved);
        let agree = || observer::processes_agree(&cluster, &asking);
        within(BOUND, "processes and what is said of them to agree", agree);
        assert_eq!(calm(&cluster), before, "the service keeps its processes");
        load.shared.check();
        eprintln!("  all served {:?} after the last fault", healed.elapsed());
    }
    load.stop();
    within(BOUND, "masters to have one state", || {
        observer::nothing_is_lost(&load, &asking)
    });
    load.judge();
}

#[test]
fn faults_of_a_seeded_schedule_lose_and_double_nothing() {
    let apart = is_apart();
    let rounds = env_number("METE_CHAOS_ROUNDS");
    match env_number("METE_CHAOS_SEED") {
        Some(seed) => play(seed, rounds.unwrap_or(SHORT[0] + SHORT[1]), apart),
        None => {
            play(FIXED_SEED, rounds.unwrap_or(SHORT[0]), apart);
            play(seed(), rounds.unwrap_or(SHORT[1]), apart);
        }
    }
}

/// Whether bytes go from the one machine to the other and back.
fn is_whole(machines: &Machines, from: &str, to: &str) -> bool {
    let (asking, serving) = (machines.runtime(from, 1), machines.runtime(to, 1));
    let listening = serving.block_on(serving.spawn(TcpListener::bind((machines.address(to), 0))));
    let listener = listening.expect("no panic").expect("a free port");
    let at = listener.local_addr().expect("an address");
    serving.spawn(async move {
        let (mut stream, _) = listener.accept().await?;
        stream.write_all(b"whole").await
    });
    let asked = asking.spawn(async move {
        let mut said = String::new();
        let mut stream = TcpStream::connect(at).await?;
        stream.read_to_string(&mut said).await.map(|_| said)
    });
    let patience = Duration::from_millis(700);
    let answer = asking.block_on(async { tokio::time::timeout(patience, asked).await });
    for runtime in [asking, serving] {
        runtime.shutdown_background();
    }
    matches!(answer, Ok(Ok(Ok(said))) if said == "whole")
}

#[test]
fn links_of_machines_are_cut_one_way_and_heal_and_their_disks_are_full_for_a_while() {
    if !is_apart() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let plan = |name: &str, disk| machines::Plan {
        name: name.to_owned(),
        host: format!("{name}-host"),
        disk,
    };
    let place = directory.path().to_owned();
    let plans = [
        plan("a", Some((place.clone(), "1m"))),
        plan("b", None),
        plan("c", None),
    ];
    let machines = Machines::start(&plans).expect("permitted");
    let link = |from: &str, to: &str| (from.to_owned(), to.to_owned());

    assert!(is_whole(&machines, "a", "b") && is_whole(&machines, "c", "b"));
    machines.drop_some(&[link("a", "b")], 100).expect("a cut");
    assert!(!is_whole(&machines, "a", "b"), "what a sends is lost");
    assert!(!is_whole(&machines, "b", "a"), "what a answers is lost");
    assert!(is_whole(&machines, "c", "b"), "others are heard");
    machines.heal().expect("whole again");
    assert!(is_whole(&machines, "a", "b") && is_whole(&machines, "b", "a"));

    let disk = machines.disk("a").expect("a small disk").join("file");
    let full = machines.fill("a").expect("a full disk");
    let refused = std::fs::write(&disk, "more").expect_err("there is no room");
    assert_eq!(refused.kind(), std::io::ErrorKind::StorageFull);
    drop(full);
    std::fs::write(&disk, "more").expect("there is room again");
    assert!(!place.join("file").exists(), "its disk is its own");
}

#[test]
fn what_the_kernel_refuses_is_told_from_what_is_not_installed() {
    let refused = [
        "unshare: unshare failed: Operation not permitted",
        "mount: /tmp/x: permission denied.",
        "netlink: Error: cache initialization failed: Operation not permitted",
        "RTNETLINK answers: Operation not supported",
    ];
    for why in refused {
        let missing = Missing::read(why.to_owned());
        assert!(matches!(missing, Missing::Refused(_)), "{missing}");
    }
    for why in ["sh: 1: nft: not found", "RTNETLINK answers: File exists"] {
        let missing = Missing::read(why.to_owned());
        assert!(matches!(missing, Missing::Failed(_)), "{missing}");
    }
}

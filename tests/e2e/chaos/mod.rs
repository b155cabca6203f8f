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
use cluster::{Cluster, STABLE};
use faults::{Action, Fault, schedule};
use load::Load;
use machines::{Machines, Missing};
use mete_test_support::{env_number, seed, skip};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The seed of the schedule that always runs.
const FIXED_SEED: u64 = 4;

/// The default rounds of the fixed and of the random schedule.
const DEFAULT_ROUNDS: [u64; 2] = [4, 3];

/// The deadline for recovery after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Prints the command that repeats a schedule if the test fails.
struct Repeat {
    seed: u64,
    rounds: u64,
}

impl Repeat {
    fn command(&self) -> String {
        format!(
            "METE_CHAOS_SEED={} METE_CHAOS_ROUNDS={} \
             cargo xtask test chaos::seeded_faults --no-capture",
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
pub(crate) fn has_namespaces() -> bool {
    let Err(missing) = Machines::permitted() else {
        return true;
    };
    assert!(!matches!(missing, Missing::Failed(_)), "{missing}");
    skip(format!(
        "packet loss and full disks need network namespaces; the rest runs on loopback: {missing}"
    ));
    false
}

/// The PIDs and start times of the service's processes.
fn service_processes(cluster: &Cluster) -> Vec<(u32, u64)> {
    until("the service to run", || {
        let text = std::fs::read_to_string(cluster.trio.site.path("work/pids"));
        let text = text.unwrap_or_default();
        let pids = text.lines().filter_map(|line| {
            let pid = line.parse().ok()?;
            Some((pid, alive_since(pid)?))
        });
        let pids: Vec<(u32, u64)> = pids.collect();
        let all = text.lines().count();
        holds(pids.len() == STABLE && all == STABLE, || {
            format!("{pids:?} of {all}")
        })?;
        Ok(pids)
    })
}

/// Injects and ends a round's faults on schedule.
fn inject(cluster: &mut Cluster, planned: &[Fault], load: &Load) {
    let started = Instant::now();
    let mut to_begin: Vec<&Fault> = planned.iter().collect();
    let mut to_end: Vec<(Duration, Action)> = Vec::new();
    while !to_begin.is_empty() || !to_end.is_empty() {
        let now = started.elapsed();
        for (_, action) in to_end.extract_if(.., |(ends, _)| *ends <= now) {
            action.end(cluster);
        }
        let due: Vec<&Fault> = to_begin.extract_if(.., |one| one.begins <= now).collect();
        for one in due {
            // Without a leader, pick any master.
            let leader = cluster.trio.leader().unwrap_or(1 + one.pick % 3);
            for action in one.actions(leader) {
                let note = if action.begin(cluster) {
                    ""
                } else {
                    " (not possible here)"
                };
                eprintln!("  {now:?} {:?}: {}{note}", one.kind, action.describe());
                to_end.push((one.ends, action));
            }
        }
        cluster.keep_full();
        load.shared.check();
        observer::nothing_runs_twice(cluster).unwrap_or_else(|error| panic!("{error}"));
        std::thread::sleep(Duration::from_millis(20));
    }
    cluster.recover();
}

/// Asserts that a client returned its command's exit code, or reported the cluster unavailable.
fn check_client(cluster: &mut Cluster, name: &str, code: i32) {
    let status = cluster.trio.site.daemon(name).wait();
    let log = cluster.trio.site.daemon(name).log();
    assert!(!log.contains("panicked"), "{name}: {log}");
    let unavailable = ["error[UNREACHABLE]", "error[TIMED_OUT]", "error[NO_LEADER]"];
    let unavailable = unavailable.iter().any(|error| log.contains(error));
    assert!(
        status.code() == Some(code) || unavailable,
        "{name} ended with {status}: {log}"
    );
}

fn run_schedule(seed: u64, rounds: u64, isolated: bool) {
    let repeat = Repeat { seed, rounds };
    eprintln!("schedule: {}", repeat.command());
    let mut cluster = Cluster::start(isolated);
    let client_runtime = cluster.client_runtime();
    let before = service_processes(&cluster);
    let mut load = Load::start(&cluster);
    let mut checked = BTreeSet::new();
    for (round, planned) in (0..).zip(schedule(seed, rounds)) {
        eprintln!("round {round} of seed {seed}");
        load.queue_round(round);
        let user = format!("run{round}");
        let script = "echo out; sleep 2; exit 7";
        let run = [
            "run", "--cpus", "0.05", "--chdir", "/", "--", "sh", "-c", script,
        ];
        cluster.trio.site.spawn(&user, &run);
        inject(&mut cluster, &planned, &load);
        cluster
            .check_machines()
            .unwrap_or_else(|why| panic!("{why}"));
        let healed = Instant::now();
        cluster.settle();
        let all_ended =
            || observer::jobs_have_ended(&load, &cluster, &client_runtime, &mut checked);
        within(RECOVERY_TIMEOUT, "all jobs to be over, rightly", all_ended);
        check_client(&mut cluster, &user, 7);
        let moved = || {
            observer::nothing_runs_twice(&cluster).unwrap_or_else(|error| panic!("{error}"));
            observer::all_have_moved(&cluster)
        };
        within(RECOVERY_TIMEOUT, "all that was lost to be replaced", moved);
        let agree = || observer::processes_agree(&cluster, &client_runtime);
        within(
            RECOVERY_TIMEOUT,
            "processes and what is said of them to agree",
            agree,
        );
        assert_eq!(
            service_processes(&cluster),
            before,
            "the service keeps its processes"
        );
        load.shared.check();
        eprintln!("  all served {:?} after the last fault", healed.elapsed());
    }
    load.stop();
    within(RECOVERY_TIMEOUT, "masters to have one state", || {
        observer::nothing_is_lost(&load, &client_runtime)
    });
    load.verify();
}

#[test]
fn seeded_faults_preserve_invariants() {
    let isolated = has_namespaces();
    let rounds = env_number("METE_CHAOS_ROUNDS");
    match env_number("METE_CHAOS_SEED") {
        Some(seed) => run_schedule(
            seed,
            rounds.unwrap_or(DEFAULT_ROUNDS[0] + DEFAULT_ROUNDS[1]),
            isolated,
        ),
        None => {
            run_schedule(FIXED_SEED, rounds.unwrap_or(DEFAULT_ROUNDS[0]), isolated);
            run_schedule(seed(), rounds.unwrap_or(DEFAULT_ROUNDS[1]), isolated);
        }
    }
}

/// Whether a TCP connection between two machines works.
fn is_connected(machines: &Machines, from: &str, to: &str) -> bool {
    let (client, server) = (machines.runtime(from, 1), machines.runtime(to, 1));
    let listening = server.block_on(server.spawn(TcpListener::bind((machines.address(to), 0))));
    let listener = listening.expect("no panic").expect("a free port");
    let address = listener.local_addr().expect("an address");
    server.spawn(async move {
        let (mut stream, _) = listener.accept().await?;
        stream.write_all(b"whole").await
    });
    let request = client.spawn(async move {
        let mut reply = String::new();
        let mut stream = TcpStream::connect(address).await?;
        stream.read_to_string(&mut reply).await.map(|_| reply)
    });
    let timeout = Duration::from_millis(700);
    let answer = client.block_on(async { tokio::time::timeout(timeout, request).await });
    for runtime in [client, server] {
        runtime.shutdown_background();
    }
    matches!(answer, Ok(Ok(Ok(reply))) if reply == "whole")
}

#[test]
fn link_and_disk_faults_work() {
    if !has_namespaces() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let plan = |name: &str, disk| machines::Plan {
        name: name.to_owned(),
        host: format!("{name}-host"),
        disk,
    };
    let path = directory.path().to_owned();
    let plans = [
        plan("a", Some((path.clone(), "1m"))),
        plan("b", None),
        plan("c", None),
    ];
    let machines = Machines::start(&plans).expect("permitted");
    let link = |from: &str, to: &str| (from.to_owned(), to.to_owned());

    assert!(is_connected(&machines, "a", "b") && is_connected(&machines, "c", "b"));
    machines
        .drop_packets(&[link("a", "b")], 100)
        .expect("a cut");
    assert!(!is_connected(&machines, "a", "b"), "what a sends is lost");
    assert!(!is_connected(&machines, "b", "a"), "what a answers is lost");
    assert!(is_connected(&machines, "c", "b"), "others are heard");
    machines.heal().expect("whole again");
    assert!(is_connected(&machines, "a", "b") && is_connected(&machines, "b", "a"));

    let disk = machines.disk("a").expect("a small disk").join("file");
    let full = machines.fill("a").expect("a full disk");
    let refused = std::fs::write(&disk, "more").expect_err("there is no room");
    assert_eq!(refused.kind(), std::io::ErrorKind::StorageFull);
    drop(full);
    std::fs::write(&disk, "more").expect("there is room again");
    assert!(!path.join("file").exists(), "its disk is its own");
}

#[test]
fn kernel_refusals_are_recognized() {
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

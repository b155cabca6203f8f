//! Kills a whole agent repeatedly while tasks start and end.

use std::path::Path;
use std::time::Duration;

use mete_agent::checkpoint::Checkpoint;
use mete_agent::host::remove_groups;
use mete_model::{Exit, TaskPhase};
use mete_test_support::skip;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64;
use rustix::process::Signal;

use crate::leader::{Leader, LeaderState, Wanted, until};
use crate::node::{Agent, short_or_long};
use crate::runtime::node::{processes_with, signal, wait_for};

/// The number of concurrent runs.
const CONCURRENT_RUNS: usize = 8;

/// Finds an agent's fork server. No shim may be starting, because a new one looks the same.
fn fork_server(agent: &Agent) -> u32 {
    let parent = format!("PPid:\t{}", agent.0.id());
    let mut all = processes_with("--fork-server").into_iter();
    let found = all.find(|pid| has_status(*pid, &parent));
    found.expect("it has started a run")
}

fn has_status(pid: u32, line: &str) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| status.lines().any(|it| it == line))
}

/// Starts runs up to the limit: one on each free exclusive core, the rest shared.
fn top_up(leader: &Leader, home: &Path, cores: &[u32], number: &mut u32, rng: &mut Pcg64) {
    loop {
        let live: Vec<Option<u32>> = {
            let state = leader.state();
            let live = state.runs.values().filter(|run| !run.phase.is_terminal());
            live.map(|run| run.wanted.core).collect()
        };
        if live.len() >= CONCURRENT_RUNS {
            return;
        }
        let core = cores
            .iter()
            .copied()
            .find(|core| !live.contains(&Some(*core)));
        *number += 1;
        let (task, code) = (format!("t{number}"), *number % 200);
        let work = home.join("work").display().to_string();
        let acquire = core.map_or_else(String::new, |core| {
            format!(
                "mkdir {work}/core-{core} || exit 250; \
                 grep -q 'Cpus_allowed_list:.{core}$' /proc/self/status || exit 251; "
            )
        });
        let release = core.map_or_else(String::new, |core| format!("rmdir {work}/core-{core}; "));
        let pause = rng.random_range(0..60_u64);
        let script =
            format!("echo ran >> {work}/{task}; {acquire}sleep 0.{pause:03}; {release}exit {code}");
        let wanted = Wanted {
            script,
            core,
            ..Wanted::default()
        };
        leader.start(&task, wanted);
    }
}

#[test]
fn kills_lose_and_leak_nothing() {
    let kills = short_or_long(30, 500);
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").expect("sysfs");
    // One is left for those that share.
    let cores: &[u32] = if online.trim() == "0" {
        skip("cores to give out: this machine has one CPU");
        &[]
    } else {
        &[1]
    };
    let seed = mete_test_support::seed();
    let home = tempfile::tempdir().expect("a directory");
    std::fs::create_dir(home.path().join("work")).expect("writable");
    let tokio = tokio::runtime::Runtime::new().expect("threads");
    tokio.block_on(scenario(
        home.path(),
        cores,
        kills,
        Pcg64::seed_from_u64(seed),
    ));
}

async fn scenario(home: &Path, cores: &[u32], kills: u32, mut rng: Pcg64) {
    let (leader, mut number) = (Leader::default(), 0);
    let address = leader.listen().await;
    for round in 0..kills {
        let agent = Agent::whole(home, &address, None);
        // Some die before they are ready, most in the middle of things.
        if round % 5 != 0 {
            until(&leader, "it is welcomed", |state| state.welcomed > 0).await;
        }
        for _ in 0..rng.random_range(0..8_u64) {
            top_up(&leader, home, cores, &mut number, &mut rng);
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..40_u64))).await;
        }
        drop(agent);
        leader.state().welcomed = 0;
    }
    let agent = Agent::whole(home, &address, None);
    // The previous agent's state does not apply to this one.
    until(&leader, "it is welcomed", |state| state.welcomed > 0).await;
    let is_over = |phase: TaskPhase| phase.is_terminal();
    until(&leader, "every run ends", |state| {
        state.runs.values().all(|run| is_over(run.phase))
    })
    .await;
    check(&leader, home);
    until(&leader, "it can be asked", |state| {
        !state.node_address.is_empty()
    })
    .await;
    let (free, total) = leader.free_and_total().await;
    assert_eq!(free.cores, total.cores, "no core is leaked");
    drop(agent);
    let left = processes_with(&home.to_string_lossy());
    assert!(left.is_empty(), "{left:?}");
    assert!(Checkpoint::identity(&home.join("state")).is_some());
    remove_groups("/proc".as_ref(), &home.join("state"), "killed").await;
}

/// The shim that results from a queued fork request finds its agent gone and exits.
#[tokio::test(flavor = "multi_thread")]
async fn queued_fork_request_runs_once() {
    let directory = tempfile::tempdir().expect("a directory");
    let home = directory.path();
    let work = home.join("work");
    std::fs::create_dir(&work).expect("writable");
    let leader = Leader::default();
    let address = leader.listen().await;
    let start = |number: u8| {
        let script = format!("echo ran >> {}/t{number}; exit {number}", work.display());
        let wanted = Wanted {
            script,
            ..Wanted::default()
        };
        leader.start(&format!("t{number}"), wanted);
    };
    let all_ended = |state: &LeaderState| state.runs.values().all(|run| run.phase.is_terminal());

    let agent = Agent::whole(home, &address, None);
    start(1);
    until(&leader, "the first run ends", all_ended).await;
    let parent = format!("PPid:\t{}", agent.0.id());
    wait_for("only the fork server is left", || {
        processes_with("mete-shim")
            .into_iter()
            .filter(|pid| has_status(*pid, &parent))
            .count()
            == 1
    })
    .await;
    let held_up = StoppedServer::new(fork_server(&agent)).await;
    start(2);
    wait_for("a shim is ordered", || held_up.has_request()).await;
    drop(agent);
    leader.state().welcomed = 0;

    let agent = Agent::whole(home, &address, None);
    until(&leader, "it is welcomed", |state| state.welcomed > 0).await;
    drop(held_up);
    until(&leader, "the second run ends", all_ended).await;
    check(&leader, home);
    drop(agent);
    remove_groups("/proc".as_ref(), &home.join("state"), "killed").await;
}

/// A fork server that does not get to run until this is dropped.
struct StoppedServer(u32);

impl StoppedServer {
    async fn new(pid: u32) -> Self {
        signal(pid, Signal::STOP);
        let held_up = Self(pid);
        wait_for("it stops", || has_status(pid, "State:\tT (stopped)")).await;
        held_up
    }

    /// The kernel counts the descriptors that wait in its connection.
    fn has_request(&self) -> bool {
        let fdinfo = std::fs::read_to_string(format!("/proc/{}/fdinfo/3", self.0));
        let fdinfo = fdinfo.expect("it lives");
        let waiting = fdinfo
            .lines()
            .find_map(|line| line.strip_prefix("scm_fds:"));
        waiting.expect("a kernel since 5.6").trim() != "0"
    }
}

impl Drop for StoppedServer {
    fn drop(&mut self) {
        signal(self.0, Signal::CONT);
    }
}

/// Checks that each run ran once and that its true end was reported.
fn check(leader: &Leader, home: &Path) {
    let state = leader.state();
    assert!(state.wrong.is_empty(), "{:#?}", state.wrong);
    assert!(!state.runs.is_empty());
    for (task, run) in &state.runs {
        let traces = std::fs::read_to_string(home.join("work").join(task));
        let traces = traces.unwrap_or_default().lines().count();
        let number: u32 = task.trim_start_matches('t').parse().expect("a number");
        let code = u8::try_from(number % 200).expect("small");
        let ended = (traces, run.exit);
        assert_eq!(ended, (1, Some(Exit::Code(code))), "{task}: {run:?}");
    }
}

//! Failover with three master processes. Any of them may be killed, paused, partitioned, wiped or
//! corrupted, and tasks, agents, frameworks and users see only a delay.
//!
//! `METE_CHAOS_ROUNDS` sets the number of rounds of the randomized tests (default 2).

mod five;
mod membership;
mod overload;
mod watches;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::framework::Raw;
use crate::support::reap::alive_since;
use crate::support::trio::{Checker, MASTERS, Trio};
use crate::support::{Rng, holds, until};
use mete_sdk::SessionConfig;
use rustix::process::Signal;

/// Elements of one array.
const ELEMENTS: usize = 200;

/// Agents that divide the machine.
const SHARE: &[&str] = &["--share", "1,512MiB"];

fn rounds() -> u64 {
    mete_test_support::env_number("METE_CHAOS_ROUNDS").unwrap_or(2)
}

/// Agents, the batch framework, and a service of two tasks that write their pids.
fn start_workload(trio: &mut Trio) {
    for name in ["n1", "n2"] {
        trio.site.start_agent(name, SHARE);
    }
    trio.site.start_batch();
    let script = format!(
        "cd {}; echo $$ >> pids; exec sleep 10000",
        trio.site.arg("work")
    );
    let flags = [
        "service", "start", "--name", "calm", "--count", "2", "--cpus", "0.1", "--", "sh", "-c",
    ];
    trio.site.spawn("calm", &[&flags[..], &[&script]].concat());
}

/// The PIDs and start times of the service's processes.
fn service_processes(trio: &Trio) -> Vec<(u32, u64)> {
    until("the service to run", || {
        let text = std::fs::read_to_string(trio.site.path("work/pids")).unwrap_or_default();
        let pids: Vec<(u32, u64)> = text
            .lines()
            .filter_map(|line| {
                let pid = line.parse().ok()?;
                Some((pid, alive_since(pid)?))
            })
            .collect();
        holds(pids.len() == 2 && text.lines().count() == 2, || {
            text.clone()
        })?;
        Ok(pids)
    })
}

/// Submits an array of which each element adds a line to its own file, and ends with its own code.
fn submit_array(trio: &Trio, name: &str) -> String {
    let script = format!(
        "echo \"$METE_INDEX $METE_ATTEMPT\" >> {name}.$METE_INDEX; sleep 0.2; \
                          exit $((METE_INDEX % 3))"
    );
    let last = format!("0-{}", ELEMENTS - 1);
    let flags = [
        "submit", "--name", name, "--array", &last, "--cpus", "0.05", "--memory", "8MiB", "--",
        "sh", "-c", &script,
    ];
    trio.site.mete(&flags).done()
}

/// How many elements have begun.
fn started(trio: &Trio, name: &str) -> usize {
    let file = |index: usize| trio.site.path("work").join(format!("{name}.{index}"));
    (0..ELEMENTS).filter(|index| file(*index).exists()).count()
}

/// Waits until a part of the array has begun.
fn wait_for_progress(trio: &Trio, name: &str) {
    until("some elements to have begun", || {
        let started = started(trio, name);
        holds(started >= ELEMENTS / 8, || format!("{started} have begun"))
    });
}

/// Every element ran once and ended with its own code.
fn check_array(trio: &Trio, job: &str, name: &str) {
    let waited = trio.site.mete(&["batch", "wait", job, "--timeout", "90s"]);
    assert_eq!(waited.code, 2, "the highest code of an element: {waited}");
    for index in 0..ELEMENTS {
        let file = trio.site.path("work").join(format!("{name}.{index}"));
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        assert_eq!(text, format!("{index} 1\n"), "{name}/{index} ran once");
    }
    let shown = trio.site.json(&["batch", "show", job]);
    let row = shown.one();
    let elements = row["elements_list"].as_array().expect("elements");
    let failed = elements
        .iter()
        .filter(|element| element["state"] == "FAILED");
    let failed: BTreeSet<u64> = failed
        .filter_map(|element| element["index"].as_u64())
        .collect();
    let wanted: BTreeSet<u64> = (0..ELEMENTS as u64)
        .filter(|index| index % 3 != 0)
        .collect();
    if elements.len() == ELEMENTS {
        assert_eq!(failed, wanted, "ends as they were");
    }
    assert_eq!(row["failed"].as_u64(), Some(wanted.len() as u64), "{row}");
    let done = ELEMENTS - wanted.len();
    assert_eq!(row["completed"].as_u64(), Some(done as u64), "{row}");
}

/// Role changes by outcome. Acknowledged roles must persist, and refused ones must never appear.
#[derive(Default)]
struct Writes {
    acknowledged: Vec<String>,
    /// Refused for lack of a leader.
    refused: Vec<String>,
}

impl Writes {
    fn add(&mut self, trio: &Trio) {
        let role = format!("kept-{}", self.acknowledged.len());
        trio.site.mete(&["quota", "set", &role]).done();
        self.acknowledged.push(role);
    }

    fn check(&self, trio: &Trio) {
        let roles = trio.site.json(&["quota", "tree"]);
        let roles = roles.texts("path");
        for role in &self.acknowledged {
            assert!(roles.contains(&role.as_str()), "{role} is lost: {roles:?}");
        }
        for refused in &self.refused {
            assert!(
                !roles.contains(&refused.as_str()),
                "{refused} was refused and is there: {roles:?}"
            );
        }
    }
}

fn check_client(trio: &mut Trio, name: &str, code: i32) {
    let log = trio.site.daemon(name).exits(code);
    assert!(!log.contains("error["), "{name}: {log}");
}

/// The leader first, then the leader and another one, then any one or two.
fn victims(round: u64, leader: u64, rng: &mut Rng) -> Vec<u64> {
    match round {
        0 => vec![leader],
        1 => vec![
            leader,
            MASTERS.into_iter().find(|m| *m != leader).expect("one"),
        ],
        _ => {
            let spared = 1 + rng.below(3);
            let both = rng.below(2) == 0;
            let others = MASTERS.into_iter().filter(|master| *master != spared);
            others.take(if both { 2 } else { 1 }).collect()
        }
    }
}

#[test]
fn array_survives_master_crashes() {
    let mut rng = Rng::from_env();
    let mut trio = Trio::start(false);
    start_workload(&mut trio);
    let before = service_processes(&trio);
    let checker = Checker::start(&trio);
    let mut writes = Writes::default();
    for round in 0..rounds().max(2) {
        let name = format!("a{round}");
        let job = submit_array(&trio, &name);
        let (waits, runs) = (format!("wait{round}"), format!("run{round}"));
        trio.site.spawn(&waits, &["batch", "wait", &job]);
        let script = "echo out; sleep 4; exit 7";
        trio.site
            .spawn(&runs, &["run", "--cpus", "0.05", "--", "sh", "-c", script]);
        wait_for_progress(&trio, &name);

        let leader = trio.wait_for_leader();
        let victims = victims(round, leader, &mut rng);
        eprintln!("round {round}: m{leader} leads, killed are {victims:?}");
        for victim in &victims {
            trio.kill(*victim);
        }
        if victims.len() == 1 {
            writes.add(&trio);
        } else {
            let role = format!("never-{round}");
            let refused = trio.site.mete(&["quota", "set", &role, "--timeout", "3s"]);
            match refused.code {
                4 => {
                    refused.refused(4, "NO_LEADER");
                    writes.refused.push(role);
                }
                _ => drop(
                    refused
                        .refused(7, "TIMED_OUT")
                        .stderr_has("may still take effect"),
                ),
            }
            for victim in &victims {
                trio.restart(*victim);
            }
            writes.add(&trio);
        }
        check_array(&trio, &job, &name);
        check_client(&mut trio, &waits, 2);
        check_client(&mut trio, &runs, 7);
        if victims.len() == 1 {
            trio.restart(victims[0]);
        }
        for victim in victims {
            trio.wait_until_caught_up(victim);
        }
        writes.check(&trio);
        assert_eq!(
            service_processes(&trio),
            before,
            "the service keeps its processes"
        );
    }
    until("the nodes to hold the service and nothing else", || {
        let nodes = trio.site.json(&["node", "list"]);
        let tasks: u64 = nodes
            .items()
            .iter()
            .filter_map(|node| node["tasks"].as_u64())
            .sum();
        holds(tasks == 2, || format!("{:?}", nodes.0))
    });
    checker.end();
}

#[test]
fn paused_leader_serves_no_stale_reads() {
    let trio = Trio::start(false);
    for round in 0..rounds() {
        let old = trio.wait_for_leader();
        trio.site.signal(&format!("m{old}"), Signal::STOP);
        let new = trio.wait_for_leader_but(old);
        let role = format!("new-{round}");
        // The client has all three addresses, including the paused master's.
        trio.site.mete(&["quota", "set", &role]).done();
        let status = trio.site.json(&["status"]);
        assert_eq!(
            status.one()["leader_address"],
            *trio.advertised[&new],
            "{:?}",
            status.0
        );

        // Send requests during the pause, so that it handles them as soon as it resumes.
        std::thread::scope(|scope| {
            let pending: Vec<_> = (0..4)
                .map(|_| scope.spawn(|| trio.roles(old, false)))
                .collect();
            std::thread::sleep(Duration::from_millis(300));
            trio.site.signal(&format!("m{old}"), Signal::CONT);
            for answer in pending {
                if let Ok(roles) = answer.join().expect("no panic") {
                    assert!(roles.contains(&role), "stale: {roles:?} without {role}");
                }
            }
        });
        until("it to follow", || {
            let raft = trio.raft(old).ok_or_else(|| "no answer".to_owned())?;
            holds(raft.leader == new, || format!("{raft:?}"))
        });
        until("it to have the role", || {
            let roles = trio.roles(old, true).map_err(|status| status.to_string())?;
            holds(roles.contains(&role), || format!("{roles:?}"))
        });
    }
}

#[test]
fn status_skips_paused_master() {
    let mut trio = Trio::start(false);
    trio.wait_for_leader();
    // The client tries m1 first.
    trio.site.signal("m1", Signal::STOP);
    trio.kill(3);
    let status = trio.site.json(&["status"]);
    assert!(status.one()["leader_address"].is_null(), "{:?}", status.0);
    trio.site.signal("m1", Signal::CONT);
}

/// A paused process still accepts connections.
#[test]
fn framework_leaves_paused_leader_quickly() {
    let trio = Trio::start(false);
    let old = trio.wait_for_leader();
    trio.site.mete(&["quota", "set", "dev"]).done();
    let masters = trio.advertised.values().cloned().collect();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut config = SessionConfig::new(masters, "waits", "dev");
        // It must learn the new leader from the other masters, long before this timeout.
        config.silence = Duration::from_secs(20);
        let mut raw = Raw::open_with(config).await;
        trio.site.signal(&format!("m{old}"), Signal::STOP);
        let stopped = Instant::now();
        raw.until("the next leader", |raw| (raw.connected > 1).then_some(()))
            .await;
        let elapsed = stopped.elapsed();
        assert!(elapsed < Duration::from_secs(15), "{elapsed:?}");
    });
}

#[test]
fn clients_discover_other_masters() {
    let mut trio = Trio::start(false);
    let all = trio.site.address().to_owned();
    let only = trio.wait_for_leader();
    let address = trio.advertised[&only].clone();
    trio.site.set_address(&address);
    start_workload(&mut trio);
    let before = service_processes(&trio);
    trio.kill(only);
    trio.site.set_address(&all);
    trio.wait_for_leader();
    for name in ["n1", "n2"] {
        trio.site.wait_for_node(name, "ready");
    }
    run_task(&trio, 5);
    assert_eq!(service_processes(&trio), before);
}

/// Runs a task and checks its exit code.
fn run_task(trio: &Trio, code: i32) {
    let script = format!("exit {code}");
    let ran = trio
        .site
        .mete(&["run", "--cpus", "0.05", "--", "sh", "-c", &script]);
    assert_eq!(ran.code, code, "{ran}");
}

/// Isolates the leader with `cut`. It must acknowledge nothing, and the others must continue.
fn cut_off(trio: &Trio, writes: &mut Writes, cut: impl Fn(&str, &str)) {
    let old = trio.wait_for_leader();
    let name = format!("m{old}");
    for other in MASTERS.into_iter().filter(|other| *other != old) {
        cut(&name, &format!("m{other}"));
    }
    let user = format!("user-{}", writes.acknowledged.len());
    std::thread::scope(|scope| {
        // The old leader accepts this request and never learns its outcome.
        let pending = scope.spawn(|| trio.site.mete(&["quota", "set", &user]));
        write_to_old_leader(trio, writes, old);
        pending.join().expect("an answer").done();
    });
    writes.acknowledged.push(user);
    let refused = trio
        .set_role(old, "minority")
        .expect_err("it has no majority");
    assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused}");
    trio.roles(old, false)
        .expect_err("nor may it answer what it had");
    writes.add(trio);
    for node in ["n1", "n2"] {
        trio.site.wait_for_node(node, "ready");
    }
    run_task(trio, 3);
    trio.relay().heal();
    trio.wait_until_caught_up(old);
    writes.check(trio);
}

/// Writes to the old leader until another is elected, and records every acknowledged write.
fn write_to_old_leader(trio: &Trio, writes: &mut Writes, old: u64) {
    let started = Instant::now();
    let mut attempts = 0;
    let new = loop {
        attempts += 1;
        let role = format!("cut-{}-{attempts}", writes.acknowledged.len());
        if trio.set_role(old, &role).is_ok() {
            writes.acknowledged.push(role);
        }
        let leader = trio.leader();
        if let Some(new) = leader.filter(|new| *new != old) {
            break new;
        }
        assert!(
            started.elapsed() < crate::support::DEADLINE,
            "nobody else leads"
        );
    };
    eprintln!(
        "m{old} was cut off, m{new} leads after {:?}",
        started.elapsed()
    );
}

#[test]
fn requests_wait_for_election() {
    let mut trio = Trio::start(false);
    trio.site.spawn("watches", &["events", "-f"]);
    for round in 0..4 {
        let (dead, answers) = trio.call_during_election(|trio, follower, _| {
            trio.set_role(follower, &format!("asked-{round}-{follower}"))
        });
        let mut done = 0;
        for answer in answers {
            // One becomes the leader, and the other redirects to it.
            match answer {
                Ok(()) => done += 1,
                Err(refused) => {
                    let message = refused.message();
                    assert!(message.contains("the leader of term"), "{refused}");
                }
            }
        }
        assert_eq!(done, 1, "one of the two leads");
        trio.restart(dead);
        trio.wait_until_caught_up(dead);
    }
    let watched = trio.site.daemon("watches").log();
    assert!(!watched.contains("error["), "events -f goes on: {watched}");
}

#[test]
fn partitions_only_cause_delay() {
    let mut trio = Trio::start(true);
    start_workload(&mut trio);
    let before = service_processes(&trio);
    let checker = Checker::start(&trio);
    let mut writes = Writes::default();
    for _ in 0..rounds().div_ceil(2) {
        let job = submit_array(&trio, &format!("p{}", writes.acknowledged.len()));
        let name = format!("p{}", writes.acknowledged.len());
        wait_for_progress(&trio, &name);
        cut_off(&trio, &mut writes, |leader, other| {
            trio.relay().cut_both(leader, other)
        });
        check_array(&trio, &job, &name);
        // A one-way partition that drops the leader's messages.
        cut_off(&trio, &mut writes, |leader, other| {
            trio.relay().cut(leader, other)
        });

        // A cut between the followers must not change the leader.
        let leader = trio.wait_for_leader();
        let others: Vec<u64> = MASTERS.into_iter().filter(|m| *m != leader).collect();
        let pair = (format!("m{}", others[0]), format!("m{}", others[1]));
        trio.relay().cut_both(&pair.0, &pair.1);
        writes.add(&trio);
        run_task(&trio, 4);
        assert_eq!(trio.leader(), Some(leader), "a link that it does not need");
        trio.relay().heal();

        // Slow, but everything works.
        for other in &others {
            let delay = Duration::from_millis(60);
            trio.relay()
                .slow(&format!("m{leader}"), &format!("m{other}"), delay);
        }
        writes.add(&trio);
        run_task(&trio, 5);
        assert_eq!(
            trio.leader(),
            Some(leader),
            "60 ms each way is no reason to elect"
        );
        trio.relay().heal();

        // Connections that break all the time, to the agents too.
        let leader = format!("m{leader}");
        for (one, other) in [("n1", &leader), ("batch", &leader), (&*pair.0, &leader)] {
            trio.relay().break_connections(one, other, 15);
        }
        let name = format!("q{}", writes.acknowledged.len());
        let job = submit_array(&trio, &name);
        check_array(&trio, &job, &name);
        trio.relay().heal();
        writes.check(&trio);
        assert_eq!(
            service_processes(&trio),
            before,
            "the service keeps its processes"
        );
    }
    checker.end();
}

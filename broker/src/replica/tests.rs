//! Tests of one and three replicas on in-memory disks and a network that drops and reorders.

mod elections;
mod full_disk;
mod idle;
mod net;

use std::collections::BTreeMap;

use proptest::prelude::*;

use crate::replica::membership::Change;
use crate::replica::tests::net::{CLUSTER, Net, TestMachine, config};
use crate::replica::{Config, Encoding, Input, NotLogged, OpenError, Proposal, Replica, Role};
use crate::store::{FaultPlan, LogStore, MemoryDisk, MemoryStore};

fn lines(prefix: &str, count: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("{prefix}-{number}"))
        .collect()
}

fn as_strs(lines: &[String]) -> Vec<&str> {
    lines.iter().map(String::as_str).collect()
}

#[test]
fn single_replica_leads_after_open() {
    let net = Net::new(&[7]);
    let status = net.replicas[&7].status();

    assert_eq!(
        (status.role, status.leader, status.ready),
        (Role::Leader, Some(7), true)
    );
}

#[test]
fn proposals_share_one_flush() {
    let mut net = Net::new(&[7]);
    let (_, before) = net.disks[&7].operations();

    let tokens = net.propose(7, &as_strs(&lines("line", 100)));

    let (_, after) = net.disks[&7].operations();
    assert_eq!(after - before, 1);
    assert_eq!(net.answers.done().into_iter().collect::<Vec<_>>(), tokens);
    assert_eq!(net.machine(7).lines.len(), 100);
}

#[test]
fn crash_preserves_answered_commands() {
    let mut net = Net::new(&[7]);
    // More than one snapshot's worth, so that snapshot, trim and log all take part.
    for round in 0..13 {
        net.propose(7, &as_strs(&lines(&format!("round{round}"), 10)));
    }
    let before = net.machine(7).clone();
    let incarnation = net.replicas[&7].identity().incarnation;

    net.reboot(7);

    assert_eq!(*net.machine(7), before);
    assert!(
        net.replicas[&7]
            .live_snapshot()
            .is_some_and(|manifest| manifest.at.index > 1)
    );
    assert_eq!(net.replicas[&7].identity().incarnation, incarnation + 1);
}

#[test]
fn skipped_flushes_lose_commands() {
    let mut net = Net::new(&[7]);
    net.disks[&7].set_faults(FaultPlan {
        skip_flushes: true,
        ..FaultPlan::default()
    });
    net.propose(7, &["precious"]);
    assert!(net.machine(7).holds(b"precious"));

    net.reboot(7);

    assert!(
        !net.machine(7).holds(b"precious"),
        "the crash of this disk loses nothing"
    );
}

#[test]
fn three_replicas_elect_and_replicate() {
    let mut net = Net::new(&[1, 2, 3]);
    let leader = net.elect();
    let tokens = net.propose(leader, &["a", "b", "c"]);
    net.run_until("all hold the lines", |net| {
        net.replicas
            .values()
            .all(|replica| replica.machine().lines.len() == 3)
    });

    let leaders = net
        .replicas
        .values()
        .filter(|replica| replica.status().role == Role::Leader);
    assert_eq!(leaders.count(), 1);
    assert!(
        tokens
            .iter()
            .all(|token| net.answers.done().contains(token))
    );
    assert_eq!(net.digests().len(), 1);
}

#[test]
fn follower_redirects_proposal() {
    let (mut net, leader) = Net::settled();
    let follower = if leader == 1 { 2 } else { 1 };

    let tokens = net.propose(follower, &["not here"]);

    let term = net.replicas[&leader].status().term;
    let expected = (
        tokens[0],
        NotLogged::NotLeader {
            leader: Some(leader),
            term,
        },
    );
    assert_eq!(net.answers.refused, [expected]);
    assert!(!net.machine(leader).holds(b"not here"));
}

#[test]
fn isolated_leader_reports_unknown() {
    let (mut net, old) = Net::settled();
    net.isolated.insert(old);
    let lost = net.propose(old, &["nobody heard this"]);
    net.run_until("another leader", |net| {
        net.leader().is_some_and(|leader| leader != old)
    });
    net.run_until("the old one steps down", |net| {
        net.replicas[&old].status().role != Role::Leader
    });
    assert_eq!(net.answers.unknown, lost);

    let new = net.leader().expect("just seen");
    net.propose(new, &["all hear this"]);
    net.isolated.clear();
    net.run_until("all agree", |net| net.all_hold(b"all hear this"));

    assert!(
        net.replicas
            .values()
            .all(|replica| !replica.machine().holds(b"nobody heard this"))
    );
    assert_eq!(net.digests().len(), 1);
}

#[test]
fn follower_catches_up_by_snapshot() {
    let (mut net, leader) = Net::settled();
    let lagging = if leader == 1 { 2 } else { 1 };
    net.crash(lagging, 0);
    for round in 0..30 {
        net.propose(leader, &as_strs(&lines(&format!("round{round}"), 10)));
        net.settle();
    }

    net.restart(lagging);
    net.run_until("it has everything", |net| {
        net.machine(lagging).lines.len() == net.machine(leader).lines.len()
    });

    assert!(
        net.answers
            .restored
            .iter()
            .any(|(node, index)| *node == lagging && *index > 1)
    );
    assert_eq!(net.digests().len(), 1);
    // The received snapshot must survive a restart.
    net.reboot(lagging);
    net.run_until("it has everything again", |net| {
        net.machine(lagging).lines.len() == net.machine(leader).lines.len()
    });
}

#[test]
fn only_leader_serves_reads() {
    let mut net = Net::new(&[1, 2, 3]);
    let leader = net.elect();
    net.propose(leader, &["written"]);
    net.settle();
    let follower = if leader == 1 { 2 } else { 1 };

    net.read(leader, &[501, 502]);
    net.settle();
    net.read(follower, &[503]);

    let applied = net.replicas[&leader].applied_index();
    assert_eq!(net.answers.reads, [(501, applied), (502, applied)]);
    assert_eq!(net.answers.reads_dropped, [503]);
}

#[test]
fn isolated_leader_drops_reads() {
    let (mut net, leader) = Net::settled();
    net.isolated.insert(leader);

    net.read(leader, &[501]);
    net.run_until("the read is answered one way", |net| {
        !net.answers.reads_dropped.is_empty()
    });

    assert_eq!(
        (
            net.answers.reads.len(),
            net.answers.reads_dropped.as_slice()
        ),
        (0, [501].as_slice())
    );
}

#[test]
fn cluster_grows_and_shrinks() {
    let mut net = Net::new(&[1]);
    net.propose(1, &as_strs(&lines("early", 120)));
    net.start_new(2, &[]);

    net.change(1, 900, Change::AddLearner(2));
    net.run_until("the learner has it all", |net| {
        net.machine(2).lines.len() == 120
    });
    net.change(1, 901, Change::Promote(2));
    net.run_until("two voters", |net| {
        net.replicas
            .values()
            .all(|replica| replica.members().voters == [1, 2])
    });
    net.propose(1, &["by both"]);
    net.run_until("both hold it", |net| net.machine(2).holds(b"by both"));

    // A member that missed a change restarts with the membership of its own log.
    net.reboot(2);
    assert_eq!(net.replicas[&2].members().voters, [1, 2]);
    net.run_until("a leader again", |net| net.leader() == Some(1));
    net.change(1, 902, Change::Remove(2));
    net.run_until("one voter", |net| net.replicas[&1].members().voters == [1]);
    net.propose(1, &["alone again"]);

    assert!(net.machine(1).holds(b"alone again"));
    assert!(
        [900, 901, 902]
            .iter()
            .all(|token| net.answers.done().contains(token))
    );
}

#[test]
fn election_timeouts_differ_after_replacement() {
    let mut net = Net::new(&[1, 2, 3]);
    let leader = net.elect();
    let removed = if leader == 1 { 2 } else { 1 };
    net.start_new(4, &[]);
    net.change(leader, 900, Change::AddLearner(4));
    net.run_until("the learner is there", |net| {
        net.replicas[&4].members().learners == [4]
    });
    net.change(
        leader,
        901,
        Change::Replace {
            promoted: 4,
            removed,
        },
    );
    net.run_until("the replacement is done", |net| {
        let voters = |node: &u64| net.replicas[node].members().voters.clone();
        net.replicas[&leader].members().voters.contains(&4)
            && voters(&4) == voters(&leader)
            && !net.replicas[&4].members().changing
    });

    let voters = net.replicas[&leader].members().voters.clone();
    let timers = config(&[1]).timers;
    for (rank, node) in voters.iter().enumerate() {
        let timeout = net.replicas[node].node.raft.randomized_election_timeout();
        let (from, to) = timers.election_range(rank);
        assert!(
            (from..to).contains(&timeout),
            "voter {node} waits {timeout}"
        );
    }
}

#[test]
fn removed_leader_steps_down() {
    let mut net = Net::new(&[1, 2, 3]);
    let leader = net.elect();
    net.propose(leader, &["before"]);
    net.settle();

    net.change(leader, 900, Change::Remove(leader));
    // More proposals are in flight when the removal applies.
    net.propose(leader, &["beside"]);
    net.settle();
    assert_ne!(net.replicas[&leader].status().role, Role::Leader);

    net.isolated.insert(leader);
    let transferee = net.elect();
    net.propose(transferee, &["after"]);
    net.settle();
    assert!(net.machine(transferee).holds(b"before") && net.machine(transferee).holds(b"after"));
    assert!(!net.replicas[&transferee].members().has(leader));
}

#[test]
fn replacement_uses_joint_consensus() {
    let mut net = Net::new(&[1, 2, 3]);
    let leader = net.elect();
    let removed = if leader == 2 { 3 } else { 2 };
    net.start_new(4, &[]);
    net.change(leader, 900, Change::AddLearner(4));
    net.propose(leader, &["early"]);
    net.run_until("the learner has it", |net| net.machine(4).holds(b"early"));

    let promoted = 4;
    net.change(leader, 901, Change::Replace { promoted, removed });
    net.run_until("the step is over", |net| {
        let members = net.replicas[&leader].members();
        !members.changing && members.has(4) && !members.has(removed)
    });
    net.propose(leader, &["late"]);
    net.run_until("the new one has it", |net| net.machine(4).holds(b"late"));
    assert!(net.replicas[&leader].members().voters.contains(&4));
}

#[test]
fn heartbeat_beyond_log_is_refused() {
    let mut net = Net::new(&[1, 2, 3]);
    let leader = net.elect();
    net.propose(leader, &["kept"]);
    net.settle();
    let victim = if leader == 2 { 3 } else { 2 };

    // It returns with an empty disk and its old id, while the leader assumes that it has the log.
    net.crash(victim, 0);
    net.start_new(victim, &[]);
    for _ in 0..20 {
        net.tick_all();
        net.settle();
    }
    let refused = &net.answers.frames_refused;
    assert!(
        refused.iter().any(|why| why.contains("never received")),
        "{refused:?}"
    );
}

#[test]
fn concurrent_membership_change_is_refused() {
    let (mut net, leader) = Net::settled();

    net.change(leader, 900, Change::AddLearner(8));
    net.change(leader, 901, Change::AddLearner(9));
    net.settle();

    assert_eq!(net.answers.refused, [(901, NotLogged::ChangePending)]);
    assert_eq!(net.replicas[&leader].members().learners, [8]);
}

#[test]
fn low_space_pauses_commands() {
    let mut net = Net::new(&[7]);
    net.disks[&7].set_faults(FaultPlan {
        space_low: true,
        ..FaultPlan::default()
    });
    let refused = net.propose(7, &["no room"]);
    net.disks[&7].set_faults(FaultPlan::default());
    let accepted = net.propose(7, &["room"]);

    assert_eq!(net.answers.refused, [(refused[0], NotLogged::SpaceLow)]);
    assert!(net.answers.done().contains(&accepted[0]));
}

#[test]
fn only_oversized_command_is_refused() {
    let mut net = Net::new(&[7]);
    let limit = config(&[7]).command_bytes;
    let commands = [vec![b'a'], vec![b'b'; limit + 1], vec![b'c'; limit]];
    let proposals = (1..).zip(commands);
    let proposals = proposals
        .map(|(token, command)| Proposal { token, command })
        .collect();

    let input = Input {
        proposals,
        ..Input::default()
    };
    net.step(7, input);

    let refusal = NotLogged::TooLarge {
        bytes: limit + 1,
        limit,
    };
    assert_eq!(net.answers.refused, [(2, refusal)]);
    assert_eq!(net.answers.done().into_iter().collect::<Vec<_>>(), [1, 3]);
    net.reboot(7);
    assert_eq!(net.machine(7).lines.len(), 2);
}

#[test]
fn disk_failure_is_fault() {
    let disk = MemoryDisk::new();
    let store = MemoryStore::bootstrap(&disk, CLUSTER, 7).expect("an empty disk");
    let opened = Replica::open(config(&[7]), Box::new(store), TestMachine::default());
    let mut replica = opened.expect("a new replica opens");
    let (_, flushes) = disk.operations();
    disk.set_faults(FaultPlan {
        fail_flushes: vec![flushes + 1],
        ..FaultPlan::default()
    });

    let proposals = vec![Proposal {
        token: 1,
        command: b"x".to_vec(),
    }];
    let result = replica.step(
        Input {
            proposals,
            ..Input::default()
        },
        &mut |_| {},
    );

    let error = result
        .err()
        .map(|fault| fault.to_string())
        .unwrap_or_default();
    assert!(error.contains("injected flush failure"), "{error}");
    assert!(!replica.machine().holds(b"x"), "applied though not durable");
}

#[test]
fn only_founders_bootstrap() {
    let store = MemoryStore::bootstrap(&MemoryDisk::new(), CLUSTER, 9).expect("an empty disk");

    let opened = Replica::open(config(&[1, 2, 3]), Box::new(store), TestMachine::default());

    assert!(matches!(
        opened,
        Err(OpenError::NotAFounder { node: 9, .. })
    ));
}

#[test]
fn corrupt_or_foreign_frames_are_refused() {
    let mut net = Net::new(&[1, 2, 3]);
    net.elect();
    let before: BTreeMap<u64, _> = net
        .replicas
        .iter()
        .map(|(node, replica)| (*node, replica.status()))
        .collect();
    let frames = [Vec::new(), vec![0; 40], vec![1; 9_000_000]];

    for frame in frames {
        let input = Input {
            messages: vec![frame],
            ..Input::default()
        };
        net.step(1, input);
    }

    assert_eq!(net.answers.frames_refused.len(), 3);
    assert_eq!(net.replicas[&1].status(), before[&1]);
}

/// One step of a fault schedule.
#[derive(Debug, Clone)]
enum Action {
    Tick,
    Deliver { pick: usize, lose: bool },
    Propose(u8),
    Crash { node: u64, surviving: usize },
    Isolate(u64),
    Heal,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        6 => Just(Action::Tick),
        12 => (0..50_usize, prop::bool::weighted(0.1))
            .prop_map(|(pick, lose)| Action::Deliver { pick, lose }),
        4 => any::<u8>().prop_map(Action::Propose),
        1 => (1..=3_u64, 0..4_usize)
            .prop_map(|(node, surviving)| Action::Crash { node, surviving }),
        1 => (1..=3_u64).prop_map(Action::Isolate),
        1 => Just(Action::Heal),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    /// Crashes, cuts, losses and reordering: replicas never disagree about an index (checked at
    /// every apply), and at the end every answered command is held by all, once.
    #[test]
    fn answered_commands_survive_random_faults(
        acts in prop::collection::vec(action(), 200..900),
    ) {
        let mut net = Net::new(&[1, 2, 3]);
        net.elect();
        let mut proposed: BTreeMap<u64, String> = BTreeMap::new();
        for (number, action) in acts.into_iter().enumerate() {
            match action {
                Action::Tick => net.tick_all(),
                Action::Deliver { pick, lose } => drop(net.deliver_one(pick, lose)),
                Action::Propose(count) => {
                    let Some(leader) = net.leader() else { continue };
                    let lines = lines(&format!("act{number}"), usize::from(count % 8) + 1);
                    let tokens = net.propose(leader, &as_strs(&lines));
                    proposed.extend(tokens.into_iter().zip(lines));
                }
                Action::Crash { node, surviving } => {
                    net.crash(node, surviving);
                    net.restart(node);
                }
                Action::Isolate(node) => drop(net.isolated.insert(node)),
                Action::Heal => net.isolated.clear(),
            }
        }
        net.isolated.clear();
        let leader = net.elect();
        net.propose(leader, &["the end"]);
        net.run_until("all hold the end", |net| net.all_hold(b"the end"));

        prop_assert_eq!(net.digests().len(), 1);
        let machine = net.machine(1);
        for (token, line) in &proposed {
            let held = machine.lines.iter().filter(|(_, held)| held == line.as_bytes()).count();
            prop_assert!(held <= 1, "{} is held {} times", line, held);
            if net.answers.done().contains(token) {
                prop_assert_eq!(held, 1, "{} was answered", line);
            }
            if net.answers.refused.iter().any(|(refused, _)| refused == token) {
                prop_assert_eq!(held, 0, "{} was refused", line);
            }
        }
    }

    #[test]
    fn arbitrary_frames_never_panic(frame in prop::collection::vec(any::<u8>(), 0..300)) {
        let mut net = Net::new(&[7]);
        net.step(7, Input { messages: vec![frame], ..Input::default() });
        prop_assert_eq!(net.answers.frames_refused.len(), 1);
    }
}

#[test]
fn large_entries_keep_log_bounded() {
    const ENTRY: usize = 1 << 20;
    let disk = MemoryDisk::new();
    let store = MemoryStore::bootstrap(&disk, CLUSTER, 7).expect("an empty disk");
    // The shipped numbers of entries, a tenth of the shipped bytes.
    let settings = Config {
        encoding: Encoding::Inline,
        snapshot_bytes: 6 << 20,
        tail_bytes: 3 << 20,
        ..Config::shipped(vec![7])
    };
    let mut replica =
        Replica::open(settings, Box::new(store), TestMachine::default()).expect("an empty store");
    let mut longest = 0;
    for token in 0..40_u64 {
        let input = Input {
            proposals: vec![Proposal {
                token,
                command: vec![7; ENTRY],
            }],
            ..Input::default()
        };
        replica.step(input, &mut |_| {}).expect("a sound disk");
        longest = longest.max(replica.last_index() + 1 - replica.first_index());
    }

    // The entries since the last snapshot, the tail below it, and those awaiting a trim.
    assert!(
        longest <= 6 + 3 + 3 + 2,
        "{longest} entries of 1 MiB are kept"
    );
    replica.close().expect("a sound disk");
    let mut reopened = MemoryStore::open(&disk).expect("a sound disk");
    let stored = reopened.take_loaded().expect("just opened").entries;
    let bytes: usize = stored.iter().map(|entry| entry.data.len()).sum();
    assert!(bytes <= 14 * ENTRY, "{bytes} bytes of log on disk");
}

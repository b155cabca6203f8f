use std::collections::BTreeSet;

use mete_model::Timestamp;
use mete_state::DesiredMembership::{Learner, Leaving, Voter};
use proptest::prelude::*;

use super::*;

fn master(node: u64, desired: DesiredMembership, replaces: u64) -> Master {
    Master {
        node,
        address: format!("m{node}:7443"),
        membership: desired,
        replaces,
        added: Timestamp::default(),
        revision: 0,
        store_id: 0,
    }
}

fn voters(nodes: &[u64]) -> Vec<Master> {
    let records = nodes.iter().map(|node| master(*node, Voter, 0));
    records.collect()
}

fn members(voters: &[u64], learners: &[u64]) -> Members {
    Members {
        voters: voters.to_vec(),
        learners: learners.to_vec(),
        changing: false,
    }
}

fn ready(node: u64) -> Peer {
    Peer {
        node,
        reachable: true,
        caught_up: true,
        matched: 100,
        health: PeerHealth::default(),
        may_have_diverged: false,
        refutes_violation: false,
    }
}

fn silent(node: u64) -> Peer {
    Peer {
        reachable: false,
        caught_up: false,
        matched: 0,
        ..ready(node)
    }
}

/// The view of master 1.
fn view<'a>(masters: &'a [Master], members: &'a Members, peers: &'a [Peer]) -> MembershipView<'a> {
    MembershipView {
        leader: 1,
        masters,
        members,
        peers,
        stuck: false,
    }
}

fn step(masters: &[Master], members: &Members, peers: &[Peer]) -> Option<Step> {
    next_step(&view(masters, members, peers))
}

#[test]
fn desired_membership_needs_no_step() {
    let masters = voters(&[1, 2, 3]);
    let rest = step(&masters, &members(&[1, 2, 3], &[]), &[ready(2), silent(3)]);
    assert_eq!(rest, None);
}

#[test]
fn learner_is_promoted_once_caught_up() {
    let masters = voters(&[1, 2]);
    let added = step(&masters, &members(&[1], &[]), &[]);
    assert_eq!(added, Some(Step::Change(Change::AddLearner(2))));

    let behind = Peer {
        caught_up: false,
        ..ready(2)
    };
    assert_eq!(step(&masters, &members(&[1], &[2]), &[behind]), None);
    let promoted = step(&masters, &members(&[1], &[2]), &[ready(2)]);
    assert_eq!(promoted, Some(Step::Change(Change::Promote(2))));
    // A permanent learner is not promoted.
    let learner = [master(1, Voter, 0), master(2, Learner, 0)];
    assert_eq!(step(&learner, &members(&[1], &[2]), &[ready(2)]), None);
}

#[test]
fn leaving_leader_transfers_first() {
    let masters = [
        master(1, Leaving, 0),
        master(2, Voter, 0),
        master(3, Voter, 0),
    ];
    let all = members(&[1, 2, 3], &[]);
    let handed = step(&masters, &all, &[silent(2), ready(3)]);
    assert_eq!(handed, Some(Step::TransferLeadership(3)));

    let next = |members: &Members, peers: &[Peer]| {
        next_step(&MembershipView {
            leader: 3,
            masters: &masters,
            members,
            peers,
            stuck: false,
        })
    };
    // Two of three are reachable and one of those is leaving, so the other would be alone.
    assert_eq!(next(&all, &[ready(1), silent(2)]), None);
    let removed = next(&all, &[ready(1), ready(2)]);
    assert_eq!(removed, Some(Step::Change(Change::Remove(1))));
    let forgotten = next(&members(&[2, 3], &[]), &[ready(2)]);
    assert_eq!(forgotten, Some(Step::Forget(1)));
}

#[test]
fn diverged_peer_is_last_transferee() {
    let (masters, members) = (voters(&[1, 2, 3]), members(&[1, 2, 3], &[]));
    let transferees = |may_have_diverged: [bool; 2]| {
        let mut peers = [ready(2), ready(3)];
        peers[0].may_have_diverged = may_have_diverged[0];
        peers[1].may_have_diverged = may_have_diverged[1];
        // A nearly full disk is preferred to a diverged state.
        peers[1].health.space_low = true;
        peers[0].health.flush_us = 1;
        let cluster = view(&masters, &members, &peers);
        let better = [
            cluster.consistent_transferee(),
            cluster.transferee_with_space(),
            cluster.faster_transferee(9),
        ];
        (cluster.transferee(), better)
    };
    assert_eq!(transferees([false, false]), (Some(2), [Some(2); 3]));
    assert_eq!(transferees([true, false]), (Some(3), [Some(3), None, None]));
    assert_eq!(transferees([true, true]), (Some(2), [None; 3]));
}

#[test]
fn replacement_is_one_step() {
    let masters = [
        master(1, Voter, 0),
        master(2, Voter, 0),
        master(3, Voter, 0),
        master(4, Voter, 2),
    ];
    let peers = [silent(2), ready(3), ready(4)];
    let replaced = step(&masters, &members(&[1, 2, 3], &[4]), &peers);
    let change = Change::Replace {
        promoted: 4,
        removed: 2,
    };
    assert_eq!(replaced, Some(Step::Change(change)));
    // The replaced master is not added again.
    let after = step(&masters, &members(&[1, 3, 4], &[]), &peers);
    assert_eq!(after, Some(Step::Forget(2)));
}

#[test]
fn removal_needs_remaining_voters_acknowledgement() {
    let mut masters = [
        master(1, Voter, 0),
        master(2, Leaving, 0),
        master(3, Voter, 0),
    ];
    masters[1].revision = 200;
    let all = members(&[1, 2, 3], &[]);
    // Master 3 is reachable but lacks the last hundred entries: a snapshot is in flight, or its
    // link works in one direction only.
    let behind = [ready(2), ready(3)];
    assert_eq!(step(&masters, &all, &behind), None);
    let has = Peer {
        matched: 200,
        ..ready(3)
    };
    assert_eq!(
        step(&masters, &all, &[ready(2), has]),
        Some(Step::Change(Change::Remove(2)))
    );
}

#[test]
fn rejoin_requires_empty_log() {
    let masters = voters(&[1, 2, 3]);
    let all = members(&[1, 2], &[]);
    let fresh = Peer {
        matched: 0,
        ..ready(3)
    };
    let present = [ready(2), fresh];
    let cluster = view(&masters, &all, &present);
    assert_eq!(repeated_join(&cluster, "m9:7443", 0), Ok(None));
    assert_eq!(repeated_join(&cluster, "m3:7443", 0), Ok(Some(3)));
    // A voter that returns with an empty disk must not reuse its node id.
    assert!(repeated_join(&cluster, "m2:7443", 0).is_err());
    assert_eq!(repeated_join(&cluster, "m2:7443", 2), Ok(None));
    let with_log = [ready(2), ready(3)];
    let cluster = MembershipView {
        peers: &with_log,
        ..cluster
    };
    assert!(repeated_join(&cluster, "m3:7443", 0).is_err());
}

#[test]
fn corrections_update_addresses_and_level() {
    let mut masters = voters(&[2, 3]);
    masters[0].membership = DesiredMembership::Leaving;
    let all = members(&[1, 2], &[3]);
    let cluster = view(&masters, &all, &[]);
    let report = |node, address, level| MemberReport {
        node,
        address,
        level,
        store_id: 0,
    };
    let set = |node, address: &str, desired| {
        Command::SetMaster(SetMaster {
            node,
            address: Some(address.to_owned()),
            membership: desired,
            replaces: None,
            store_id: None,
            actor: format!("master {node}"),
        })
    };
    // The leader records itself, a moved master is still leaving, and an unknown one is ignored.
    let reports = [
        report(2, "new:1", 5),
        report(3, "m3:7443", 4),
        report(9, "x:1", 9),
        report(1, "m1:7443", 6),
    ];
    let expected = [
        Command::RaiseLevel { level: 4 },
        set(2, "new:1", None),
        set(1, "m1:7443", Some(DesiredMembership::Voter)),
    ];
    assert_eq!(corrections(&cluster, &reports, 3), expected);
    // A member without a report may run the previous release.
    let quiet = [report(3, "m3:7443", 99), report(1, "", 99)];
    let level = mete_state::PREVIOUS_LEVEL;
    assert_eq!(
        corrections(&cluster, &quiet, 0),
        [Command::RaiseLevel { level }]
    );
}

#[test]
fn store_id_is_recorded_once() {
    let mut masters = voters(&[1, 2, 3, 4]);
    masters[1].store_id = 22;
    let with_log = Peer {
        matched: 7,
        ..ready(3)
    };
    let without_log = Peer {
        matched: 0,
        ..ready(4)
    };
    let cluster = MembershipView {
        leader: 1,
        masters: &masters,
        members: &members(&[1, 2], &[3, 4]),
        peers: &[ready(2), with_log, without_log],
        stuck: false,
    };
    let addresses: Vec<String> = (1..=4).map(|node| format!("m{node}:7443")).collect();
    let report = |node: u64, store_id| MemberReport {
        node,
        address: &addresses[usize::try_from(node).expect("small") - 1],
        level: 0,
        store_id,
    };
    let set_store_id = |node, store_id| {
        Command::SetMaster(SetMaster {
            node,
            address: None,
            membership: None,
            replaces: None,
            store_id: Some(store_id),
            actor: format!("master {node}"),
        })
    };
    // A joining master without a log may restart with another store. A recorded id is final.
    let reports = [report(2, 99), report(3, 33), report(4, 44), report(1, 11)];
    assert_eq!(
        corrections(&cluster, &reports, 0),
        [set_store_id(3, 33), set_store_id(1, 11)]
    );
    let silent = [report(3, 0), report(1, 0)];
    assert_eq!(
        corrections(&cluster, &silent, 0),
        [],
        "of a release without"
    );
    // A single master's store id is not checked until a second master is being added.
    let alone = MembershipView {
        members: &members(&[1], &[]),
        ..cluster
    };
    assert_eq!(corrections(&alone, &[report(1, 11)], 0), []);
}

#[test]
fn stuck_joint_consensus_is_settled() {
    let masters = voters(&[1, 2]);
    let open = Members {
        changing: true,
        ..members(&[1, 2], &[])
    };
    let next = |stuck| {
        next_step(&MembershipView {
            leader: 1,
            masters: &masters,
            members: &open,
            peers: &[],
            stuck,
        })
    };
    assert_eq!(next(false), None);
    assert_eq!(next(true), Some(Step::Change(Change::Settle)));
}

#[test]
fn refused_removal_reports_voter_counts() {
    let masters = voters(&[1, 2, 3]);
    let three = members(&[1, 2, 3], &[9]);
    let present = [ready(2), silent(3), silent(9)];
    let cluster = view(&masters, &three, &present);
    assert_eq!(may_leave(&cluster, 3), Ok(()));
    assert_eq!(may_leave(&cluster, 9), Ok(()));
    assert_eq!(
        may_leave(&cluster, 2),
        Err(
            "without master 2 there are 2 voters of which 1 can commit (silent: 3), and 2 are \
             needed; repair or remove the others first"
                .to_owned()
        )
    );
    let mut full = [ready(2), ready(3)];
    full[1].health.takes_no_entries = true;
    let peers = &full;
    let refused = may_leave(&MembershipView { peers, ..cluster }, 2);
    let why = refused.expect_err("the other one can log nothing");
    assert!(why.contains("1 can commit (disk full: 3)"), "{why}");
    // A master that is already leaving does not count as remaining.
    let leaving = [
        master(1, Leaving, 0),
        master(2, Voter, 0),
        master(3, Leaving, 0),
    ];
    let peers = [ready(2), ready(3)];
    let last = may_leave(
        &MembershipView {
            masters: &leaving,
            peers: &peers,
            ..cluster
        },
        2,
    );
    assert_eq!(
        last,
        Err("master 2 is the last remaining voter, and a cluster needs at least one".to_owned())
    );
    let present = cluster.present().to_string();
    assert_eq!(present, "2 of 3 voters answer, 2 are needed, can lose 0");
}

/// Applies a step to the Raft membership.
fn take(members: &mut Members, change: Change) {
    match change {
        Change::AddLearner(node) => members.learners.push(node),
        Change::Promote(node) => {
            members.learners.retain(|learner| *learner != node);
            members.voters.push(node);
        }
        Change::Remove(node) => {
            members.learners.retain(|learner| *learner != node);
            members.voters.retain(|voter| *voter != node);
        }
        Change::Replace { promoted, removed } => {
            take(members, Change::Promote(promoted));
            take(members, Change::Remove(removed));
        }
        Change::Settle => members.changing = false,
    }
    members.voters.sort_unstable();
    members.learners.sort_unstable();
}

/// A model cluster that applies each step immediately.
struct Model {
    leader: u64,
    masters: Vec<Master>,
    members: Members,
    silent: BTreeSet<u64>,
}

impl Model {
    /// The reachable voters and the size of a majority.
    fn quorum(&self) -> (usize, usize) {
        let voters = &self.members.voters;
        let reachable = voters.iter().filter(|node| !self.silent.contains(node));
        (reachable.count(), voters.len() / 2 + 1)
    }

    fn next(&self) -> Option<Step> {
        let others = self.masters.iter().map(|master| master.node);
        let peers: Vec<Peer> = others
            .filter(|node| *node != self.leader)
            .map(|node| {
                if self.silent.contains(&node) {
                    silent(node)
                } else {
                    ready(node)
                }
            })
            .collect();
        next_step(&MembershipView {
            leader: self.leader,
            masters: &self.masters,
            members: &self.members,
            peers: &peers,
            stuck: false,
        })
    }

    /// Applies steps until none is left. Fails on an unsafe step or a cycle.
    fn run(&mut self) -> Result<(), TestCaseError> {
        for _ in 0..60 {
            match self.next() {
                None => return Ok(()),
                Some(Step::Change(change)) => {
                    let now = format!("{change:?} of {:?}", self.members);
                    prop_assert_eq!(self.members.check(change), Ok(()), "{}", now);
                    take(&mut self.members, change);
                    let (reachable, needed) = self.quorum();
                    prop_assert!(reachable >= needed, "no majority after {}", now);
                    prop_assert!(self.members.voters.contains(&self.leader), "after {}", now);
                }
                Some(Step::TransferLeadership(transferee)) => {
                    prop_assert!(
                        self.members.voters.contains(&transferee) && transferee != self.leader
                    );
                    self.leader = transferee;
                }
                Some(Step::Forget(node)) => {
                    prop_assert!(!self.members.has(node));
                    self.masters.retain(|master| master.node != node);
                    for master in &mut self.masters {
                        if master.replaces == node {
                            master.replaces = 0;
                        }
                    }
                }
            }
        }
        let (masters, members) = (&self.masters, &self.members);
        prop_assert!(false, "the steps go round: {:?} {:?}", masters, members);
        Ok(())
    }
}

fn model() -> impl Strategy<Value = Model> {
    let nodes = |max: usize| proptest::collection::btree_set(1..7_u64, 0..max);
    let targets = proptest::collection::vec((0..3_usize, 0..7_u64), 1..7);
    (targets, nodes(5), nodes(3), nodes(3), 0..4_usize).prop_filter_map(
        "needs a leader and a majority",
        |(targets, initial_voters, initial_learners, silent, own_at)| {
            let last = u64::try_from(targets.len()).ok()?;
            let memberships = [
                DesiredMembership::Learner,
                DesiredMembership::Voter,
                DesiredMembership::Leaving,
            ];
            let masters = (1..).zip(&targets).map(|(node, (desired, replaces))| {
                let known = *replaces <= last && *replaces != node;
                master(
                    node,
                    memberships[*desired],
                    if known { *replaces } else { 0 },
                )
            });
            let voters: Vec<u64> = initial_voters
                .into_iter()
                .filter(|node| *node <= last)
                .collect();
            let learners = initial_learners.into_iter().filter(|node| *node <= last);
            let learners: Vec<u64> = learners.filter(|node| !voters.contains(node)).collect();
            let leader = *voters.get(own_at % voters.len().max(1))?;
            let mut model = Model {
                leader,
                masters: masters.collect(),
                members: members(&voters, &learners),
                silent,
            };
            model.silent.remove(&leader);
            let (reachable, needed) = model.quorum();
            (reachable >= needed).then_some(model)
        },
    )
}

impl std::fmt::Debug for Model {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            leader,
            members,
            silent,
            masters,
        } = self;
        write!(f, "own {leader} silent {silent:?} {members:?} {masters:?}")
    }
}

proptest! {
    /// From any current to any desired membership, with any peers unreachable: every step is valid
    /// and keeps a reachable majority. Once all peers are reachable, the desired membership is
    /// reached.
    #[test]
    fn steps_are_safe_and_converge(mut model in model()) {
        model.run()?;
        model.silent.clear();
        model.run()?;
        for master in &model.masters {
            let votes = model.members.voters.contains(&master.node);
            match master.membership {
                // The last voter always stays.
                DesiredMembership::Leaving => {
                    prop_assert_eq!(&model.members.voters, &vec![master.node]);
                }
                DesiredMembership::Voter => prop_assert!(votes, "{:?}", model),
                DesiredMembership::Learner => prop_assert!(model.members.has(master.node)),
            }
        }
    }
}

#[test]
fn transferee_with_disk_space_is_preferred() {
    let masters = voters(&[1, 2, 3]);
    let members = members(&[1, 2, 3], &[]);
    let transferees = |low: &[u64]| {
        let peers = [2, 3].map(|node| Peer {
            health: PeerHealth {
                space_low: low.contains(&node),
                ..PeerHealth::default()
            },
            ..ready(node)
        });
        let cluster = view(&masters, &members, &peers);
        (cluster.transferee(), cluster.transferee_with_space())
    };

    assert_eq!(transferees(&[]), (Some(2), Some(2)));
    assert_eq!(transferees(&[2]), (Some(3), Some(3)));
    assert_eq!(transferees(&[2, 3]), (Some(2), None));
}

#[test]
fn slow_leader_needs_faster_healthy_transferee() {
    let masters = voters(&[1, 2, 3]);
    let members = members(&[1, 2, 3], &[]);
    let transferees = |healths: [PeerHealth; 2]| {
        let peers = [2, 3].map(ready).into_iter().zip(healths);
        let peers: Vec<Peer> = peers
            .map(|(peer, health)| Peer { health, ..peer })
            .collect();
        let cluster = view(&masters, &members, &peers);
        (cluster.faster_transferee(80_000), cluster.transferee())
    };
    let with_flush_time = |flush_us| PeerHealth {
        flush_us,
        disk_slow: flush_us >= 50_000,
        ..PeerHealth::default()
    };
    let full = PeerHealth {
        space_low: true,
        ..with_flush_time(1_000)
    };

    assert_eq!(
        transferees([with_flush_time(2_000), with_flush_time(1_000)]),
        (Some(3), Some(2))
    );
    assert_eq!(
        transferees([with_flush_time(70_000), with_flush_time(20_000)]),
        (Some(3), Some(3))
    );
    assert_eq!(
        transferees([with_flush_time(21_000), with_flush_time(0)]),
        (None, Some(2))
    );
    assert_eq!(
        transferees([full, with_flush_time(60_000)]),
        (None, Some(3))
    );
}

use std::collections::BTreeSet;

use mete_model::Timestamp;
use mete_state::DesiredMembership::{Learner, Leaving, Voter};
use proptest::prelude::*;

use super::*;

fn master(node: u64, seat: DesiredMembership, replaces: u64) -> Master {
    Master {
        node,
        address: format!("m{node}:7443"),
        seat,
        replaces,
        added: Timestamp::default(),
        revision: 0,
        birth: 0,
    }
}

fn voters(nodes: &[u64]) -> Vec<Master> {
    let named = nodes.iter().map(|node| master(*node, Voter, 0));
    named.collect()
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
        answers: true,
        caught_up: true,
        matched: 100,
        health: PeerHealth::default(),
        doubtful: false,
        sounder: false,
    }
}

fn silent(node: u64) -> Peer {
    Peer {
        answers: false,
        caught_up: false,
        matched: 0,
        ..ready(node)
    }
}

/// The view of master 1.
fn view<'a>(masters: &'a [Master], members: &'a Members, peers: &'a [Peer]) -> MembershipView<'a> {
    MembershipView {
        own: 1,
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
fn a_cluster_whose_seats_are_right_rests() {
    let masters = voters(&[1, 2, 3]);
    let rest = step(&masters, &members(&[1, 2, 3], &[]), &[ready(2), silent(3)]);
    assert_eq!(rest, None);
}

#[test]
fn a_new_master_becomes_a_learner_and_gets_its_vote_when_it_has_caught_up() {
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
    // One that shall stay a learner does.
    let learner = [master(1, Voter, 0), master(2, Learner, 0)];
    assert_eq!(step(&learner, &members(&[1], &[2]), &[ready(2)]), None);
}

#[test]
fn a_leader_that_is_to_leave_hands_over_first_and_its_record_goes_last() {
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
            own: 3,
            masters: &masters,
            members,
            peers,
            stuck: false,
        })
    };
    // Two of three answer, and one of them is leaving: the remaining one would be alone.
    assert_eq!(next(&all, &[ready(1), silent(2)]), None);
    let removed = next(&all, &[ready(1), ready(2)]);
    assert_eq!(removed, Some(Step::Change(Change::Remove(1))));
    let forgotten = next(&members(&[2, 3], &[]), &[ready(2)]);
    assert_eq!(forgotten, Some(Step::Forget(1)));
}

#[test]
fn one_whose_state_is_in_doubt_leads_only_when_there_is_nobody_else() {
    let (masters, members) = (voters(&[1, 2, 3]), members(&[1, 2, 3], &[]));
    let transferees = |doubtful: [bool; 2]| {
        let mut peers = [ready(2), ready(3)];
        peers[0].doubtful = doubtful[0];
        peers[1].doubtful = doubtful[1];
        // A nearly full disk is the lesser evil.
        peers[1].health.space_low = true;
        peers[0].health.flush_us = 1;
        let facts = view(&masters, &members, &peers);
        let better = [
            facts.sound_transferee(),
            facts.roomy_transferee(),
            facts.quicker_transferee(9),
        ];
        (facts.transferee(), better)
    };
    assert_eq!(transferees([false, false]), (Some(2), [Some(2); 3]));
    assert_eq!(transferees([true, false]), (Some(3), [Some(3), None, None]));
    assert_eq!(transferees([true, true]), (Some(2), [None; 3]));
}

#[test]
fn a_replacement_enters_and_the_old_one_leaves_in_one_step() {
    let masters = [
        master(1, Voter, 0),
        master(2, Voter, 0),
        master(3, Voter, 0),
        master(4, Voter, 2),
    ];
    let peers = [silent(2), ready(3), ready(4)];
    let replaced = step(&masters, &members(&[1, 2, 3], &[4]), &peers);
    let change = Change::Replace {
        enters: 4,
        leaves: 2,
    };
    assert_eq!(replaced, Some(Step::Change(change)));
    // The old one is not taken in again.
    let after = step(&masters, &members(&[1, 3, 4], &[]), &peers);
    assert_eq!(after, Some(Step::Forget(2)));
}

#[test]
fn a_voter_goes_only_when_those_who_stay_have_acknowledged_the_wish() {
    let mut masters = [
        master(1, Voter, 0),
        master(2, Leaving, 0),
        master(3, Voter, 0),
    ];
    masters[1].revision = 200;
    let all = members(&[1, 2, 3], &[]);
    // 3 is heard, but has nothing of the last hundred entries: a snapshot on its way, or a link
    // that carries one way only.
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
fn an_address_is_answered_again_only_for_one_that_never_held_the_log() {
    let masters = voters(&[1, 2, 3]);
    let all = members(&[1, 2], &[]);
    let fresh = Peer {
        matched: 0,
        ..ready(3)
    };
    let present = [ready(2), fresh];
    let facts = view(&masters, &all, &present);
    assert_eq!(repeated_join(&facts, "m9:7443", 0), Ok(None));
    assert_eq!(repeated_join(&facts, "m3:7443", 0), Ok(Some(3)));
    // A voter may come back with an empty disk: it gets another number, or nothing.
    assert!(repeated_join(&facts, "m2:7443", 0).is_err());
    assert_eq!(repeated_join(&facts, "m2:7443", 2), Ok(None));
    let held = [ready(2), ready(3)];
    let facts = MembershipView {
        peers: &held,
        ..facts
    };
    assert!(repeated_join(&facts, "m3:7443", 0).is_err());
}

#[test]
fn an_address_is_corrected_alone_and_the_level_is_what_all_members_know() {
    let mut masters = voters(&[2, 3]);
    masters[0].seat = DesiredMembership::Leaving;
    let all = members(&[1, 2], &[3]);
    let facts = view(&masters, &all, &[]);
    let say = |node, address, level| MemberReport {
        node,
        address,
        level,
        birth: 0,
    };
    let set = |node, address: &str, seat| {
        Command::SetMaster(SetMaster {
            node,
            address: Some(address.to_owned()),
            seat,
            replaces: None,
            birth: None,
            actor: format!("master {node}"),
        })
    };
    // The leader names itself; one that has moved stays on its way out; a stranger names nobody.
    let said = [
        say(2, "new:1", 5),
        say(3, "m3:7443", 4),
        say(9, "x:1", 9),
        say(1, "m1:7443", 6),
    ];
    let expected = [
        Command::RaiseLevel { level: 4 },
        set(2, "new:1", None),
        set(1, "m1:7443", Some(DesiredMembership::Voter)),
    ];
    assert_eq!(corrections(&facts, &said, 3), expected);
    // One member that has said nothing holds the level where it is.
    let quiet = [say(3, "m3:7443", 4), say(1, "", 6)];
    assert_eq!(corrections(&facts, &quiet, 3), []);
}

#[test]
fn the_birth_of_whoever_holds_something_is_recorded_once() {
    let mut masters = voters(&[1, 2, 3, 4]);
    masters[1].birth = 22;
    let holds_some = Peer {
        matched: 7,
        ..ready(3)
    };
    let holds_nothing = Peer {
        matched: 0,
        ..ready(4)
    };
    let facts = MembershipView {
        own: 1,
        masters: &masters,
        members: &members(&[1, 2], &[3, 4]),
        peers: &[ready(2), holds_some, holds_nothing],
        stuck: false,
    };
    let addresses: Vec<String> = (1..=4).map(|node| format!("m{node}:7443")).collect();
    let say = |node: u64, birth| MemberReport {
        node,
        address: &addresses[usize::try_from(node).expect("small") - 1],
        level: 0,
        birth,
    };
    let born = |node, birth| {
        Command::SetMaster(SetMaster {
            node,
            address: None,
            seat: None,
            replaces: None,
            birth: Some(birth),
            actor: format!("master {node}"),
        })
    };
    // One that joins and has nothing may begin again with another store; a known one is known.
    let said = [say(2, 99), say(3, 33), say(4, 44), say(1, 11)];
    assert_eq!(corrections(&facts, &said, 0), [born(3, 33), born(1, 11)]);
    let silent = [say(3, 0), say(1, 0)];
    assert_eq!(corrections(&facts, &silent, 0), [], "of a release without");
    // One that is alone is asked by nobody, and one that is about to be is asked from then on.
    let alone = MembershipView {
        members: &members(&[1], &[]),
        ..facts
    };
    assert_eq!(corrections(&alone, &[say(1, 11)], 0), []);
}

#[test]
fn a_change_left_open_is_settled_when_nobody_else_does() {
    let masters = voters(&[1, 2]);
    let open = Members {
        changing: true,
        ..members(&[1, 2], &[])
    };
    let look = |stuck| {
        next_step(&MembershipView {
            own: 1,
            masters: &masters,
            members: &open,
            peers: &[],
            stuck,
        })
    };
    assert_eq!(look(false), None);
    assert_eq!(look(true), Some(Step::Change(Change::Settle)));
}

#[test]
fn a_refusal_to_let_a_master_go_shows_the_arithmetic() {
    let masters = voters(&[1, 2, 3]);
    let three = members(&[1, 2, 3], &[9]);
    let present = [ready(2), silent(3), silent(9)];
    let facts = view(&masters, &three, &present);
    assert_eq!(may_leave(&facts, 3), Ok(()));
    assert_eq!(may_leave(&facts, 9), Ok(()));
    assert_eq!(
        may_leave(&facts, 2),
        Err(
            "without master 2 there are 2 voters of which 1 can commit (silent: 3), and 2 are \
             needed; repair or remove the others first"
                .to_owned()
        )
    );
    let mut full = [ready(2), ready(3)];
    full[1].health.takes_no_entries = true;
    let peers = &full;
    let refused = may_leave(&MembershipView { peers, ..facts }, 2);
    let why = refused.expect_err("the other one can log nothing");
    assert!(why.contains("1 can commit (disk full: 3)"), "{why}");
    // Who is on the way out already does not count as staying.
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
            ..facts
        },
        2,
    );
    assert_eq!(
        last,
        Err("master 2 is the last remaining voter, and a cluster needs at least one".to_owned())
    );
    let present = facts.present().to_string();
    assert_eq!(present, "2 of 3 voters answer, 2 are needed, can lose 0");
}

/// What the log's membership makes of a step.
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
        Change::Replace { enters, leaves } => {
            take(members, Change::Promote(enters));
            take(members, Change::Remove(leaves));
        }
        Change::Settle => members.changing = false,
    }
    members.voters.sort_unstable();
    members.learners.sort_unstable();
}

/// A made-up cluster that takes every step at once.
struct Made {
    own: u64,
    masters: Vec<Master>,
    members: Members,
    silent: BTreeSet<u64>,
}

impl Made {
    /// Answering voters, and how many are needed.
    fn quorum(&self) -> (usize, usize) {
        let voters = &self.members.voters;
        let answering = voters.iter().filter(|node| !self.silent.contains(node));
        (answering.count(), voters.len() / 2 + 1)
    }

    fn next(&self) -> Option<Step> {
        let others = self.masters.iter().map(|master| master.node);
        let peers: Vec<Peer> = others
            .filter(|node| *node != self.own)
            .map(|node| {
                if self.silent.contains(&node) {
                    silent(node)
                } else {
                    ready(node)
                }
            })
            .collect();
        next_step(&MembershipView {
            own: self.own,
            masters: &self.masters,
            members: &self.members,
            peers: &peers,
            stuck: false,
        })
    }

    /// Takes steps until there are none; fails if one is unsafe or they go round.
    fn run(&mut self) -> Result<(), TestCaseError> {
        for _ in 0..60 {
            match self.next() {
                None => return Ok(()),
                Some(Step::Change(change)) => {
                    let now = format!("{change:?} of {:?}", self.members);
                    prop_assert_eq!(self.members.check(change), Ok(()), "{}", now);
                    take(&mut self.members, change);
                    let (answering, needed) = self.quorum();
                    prop_assert!(answering >= needed, "no majority after {}", now);
                    prop_assert!(self.members.voters.contains(&self.own), "after {}", now);
                }
                Some(Step::TransferLeadership(transferee)) => {
                    prop_assert!(
                        self.members.voters.contains(&transferee) && transferee != self.own
                    );
                    self.own = transferee;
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

fn made() -> impl Strategy<Value = Made> {
    let nodes = |most: usize| proptest::collection::btree_set(1..7_u64, 0..most);
    let wishes = proptest::collection::vec((0..3_usize, 0..7_u64), 1..7);
    (wishes, nodes(5), nodes(3), nodes(3), 0..4_usize).prop_filter_map(
        "needs a leader and a majority",
        |(wishes, seated, learning, silent, own_at)| {
            let last = u64::try_from(wishes.len()).ok()?;
            let seats = [
                DesiredMembership::Learner,
                DesiredMembership::Voter,
                DesiredMembership::Leaving,
            ];
            let masters = (1..).zip(&wishes).map(|(node, (seat, replaces))| {
                let known = *replaces <= last && *replaces != node;
                master(node, seats[*seat], if known { *replaces } else { 0 })
            });
            let voters: Vec<u64> = seated.into_iter().filter(|node| *node <= last).collect();
            let learners = learning.into_iter().filter(|node| *node <= last);
            let learners: Vec<u64> = learners.filter(|node| !voters.contains(node)).collect();
            let own = *voters.get(own_at % voters.len().max(1))?;
            let mut made = Made {
                own,
                masters: masters.collect(),
                members: members(&voters, &learners),
                silent,
            };
            made.silent.remove(&own);
            let (answering, needed) = made.quorum();
            (answering >= needed).then_some(made)
        },
    )
}

impl std::fmt::Debug for Made {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            own,
            members,
            silent,
            masters,
        } = self;
        write!(f, "own {own} silent {silent:?} {members:?} {masters:?}")
    }
}

proptest! {
    /// From any seats to any wishes, with any of the others silent: every step is one that the
    /// membership takes, no step leaves fewer answering voters than a majority, and once all answer
    /// the steps end with every seat as it shall be.
    #[test]
    fn the_steps_are_safe_and_end_where_they_shall(mut made in made()) {
        made.run()?;
        made.silent.clear();
        made.run()?;
        for master in &made.masters {
            let votes = made.members.voters.contains(&master.node);
            match master.seat {
                // The last one stays, whatever is wished.
                DesiredMembership::Leaving => prop_assert_eq!(&made.members.voters, &vec![master.node]),
                DesiredMembership::Voter => prop_assert!(votes, "{:?}", made),
                DesiredMembership::Learner => prop_assert!(made.members.has(master.node)),
            }
        }
    }
}

#[test]
fn whoever_has_room_on_its_disk_is_the_transferee_before_one_that_has_not() {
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
        let facts = view(&masters, &members, &peers);
        (facts.transferee(), facts.roomy_transferee())
    };

    assert_eq!(transferees(&[]), (Some(2), Some(2)));
    assert_eq!(transferees(&[2]), (Some(3), Some(3)));
    assert_eq!(transferees(&[2, 3]), (Some(2), None));
}

#[test]
fn a_leader_on_a_slow_disk_hands_over_only_to_one_that_is_much_faster_and_well() {
    let masters = voters(&[1, 2, 3]);
    let members = members(&[1, 2, 3], &[]);
    let transferees = |healths: [PeerHealth; 2]| {
        let peers = [2, 3].map(ready).into_iter().zip(healths);
        let peers: Vec<Peer> = peers
            .map(|(peer, health)| Peer { health, ..peer })
            .collect();
        let facts = view(&masters, &members, &peers);
        (facts.quicker_transferee(80_000), facts.transferee())
    };
    let takes = |flush_us| PeerHealth {
        flush_us,
        disk_slow: flush_us >= 50_000,
        ..PeerHealth::default()
    };
    let full = PeerHealth {
        space_low: true,
        ..takes(1_000)
    };

    assert_eq!(
        transferees([takes(2_000), takes(1_000)]),
        (Some(3), Some(2))
    );
    assert_eq!(
        transferees([takes(70_000), takes(20_000)]),
        (Some(3), Some(3))
    );
    assert_eq!(transferees([takes(21_000), takes(0)]), (None, Some(2)));
    assert_eq!(transferees([full, takes(60_000)]), (None, Some(3)));
}

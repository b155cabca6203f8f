//! The seeded schedule of faults: what is injected, when and for how long.
//!
//! Each kind of fault appears once in a shuffled deck that is dealt to the rounds and then
//! reshuffled, so a few rounds cover every kind. A schedule names targets by role (the leader, a
//! follower, an agent). They are resolved to processes, and printed, when the fault starts.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;

use super::cluster::{AGENTS, Cluster, FRAMEWORKS, Link};
use crate::support::trio::MASTERS;
use crate::support::{CLIENT, Rng};

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// SIGKILL, and a start some time later.
    KillLeader,
    KillFollower,
    KillTwoMasters,
    KillAgent,
    KillFramework,
    /// SIGSTOP, and SIGCONT some time later.
    StopLeader,
    StopFollower,
    StopAgent,
    StopFramework,
    /// The leader is suspended, and too few masters remain to elect another.
    StopLeaderOfTwo,
    /// A complete partition from all other machines.
    IsolateLeader,
    IsolateFollower,
    IsolateAgent,
    IsolateFramework,
    /// A one-way partition between the leader and the other masters.
    CutFromLeader,
    CutToLeader,
    /// A two-way partition between the leader and the other masters.
    LeaderWithoutMajority,
    /// A two-way or one-way partition between the leader and an agent.
    AgentWithoutLeader,
    CutFromAgent,
    CutToAgent,
    /// Packet loss on one machine or on all.
    LossAtLeader,
    LossEverywhere,
    /// A full disk.
    FullLeader,
    FullFollower,
    FullAgent,
    /// Delay on all links of a master.
    SlowLeader,
    SlowFollower,
    /// An operator moves the leadership.
    Transfer,
}

use Kind::*;

pub(crate) const KINDS: [Kind; 28] = [
    KillLeader,
    KillFollower,
    KillTwoMasters,
    KillAgent,
    KillFramework,
    StopLeader,
    StopFollower,
    StopAgent,
    StopFramework,
    StopLeaderOfTwo,
    IsolateLeader,
    IsolateFollower,
    IsolateAgent,
    IsolateFramework,
    CutFromLeader,
    CutToLeader,
    LeaderWithoutMajority,
    AgentWithoutLeader,
    CutFromAgent,
    CutToAgent,
    LossAtLeader,
    LossEverywhere,
    FullLeader,
    FullFollower,
    FullAgent,
    SlowLeader,
    SlowFollower,
    Transfer,
];

/// Faults of one round.
const FAULTS: usize = 3;

/// One fault of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    /// Selects the target among several candidates.
    pub(crate) pick: u64,
    /// From the beginning of the round.
    pub(crate) begins: Duration,
    /// From the beginning of the round.
    pub(crate) ends: Duration,
    /// The packet loss in percent, or the delay in units of 10 ms.
    pub(crate) amount: u32,
}

/// The faults of all rounds.
pub(crate) fn schedule(seed: u64, rounds: u64) -> Vec<Vec<Fault>> {
    let mut rng = Rng::new(seed);
    let mut deck: Vec<Kind> = Vec::new();
    let mut round = |number: u64| {
        // Every fourth round has a fault long enough to make a node unreachable.
        let is_long = number % 4 == 3;
        let mut planned: Vec<Fault> = Vec::new();
        while planned.len() < FAULTS {
            if deck.is_empty() {
                deck = shuffled(&mut rng);
            }
            let is_lost = is_long && planned.is_empty();
            let kind = match is_lost {
                true => long_fault(rng.next_u64()),
                false => deck.pop().expect("just filled"),
            };
            let begins = Duration::from_millis(rng.below(1_500));
            let duration_ms = if is_lost {
                18_000 + rng.below(4_000)
            } else {
                700 + rng.below(3_300)
            };
            planned.push(Fault {
                kind,
                pick: rng.next_u64(),
                begins,
                ends: begins + Duration::from_millis(duration_ms),
                amount: u32::try_from(10 + rng.below(21)).expect("a small number"),
            });
        }
        planned
    };
    (0..rounds).map(&mut round).collect()
}

/// A fault that loses a node or suspends the leader.
fn long_fault(pick: u64) -> Kind {
    let kinds = [IsolateAgent, StopAgent, KillAgent, StopLeaderOfTwo];
    kinds[usize::try_from(pick >> 8).expect("64 bits") % kinds.len()]
}

fn shuffled(rng: &mut Rng) -> Vec<Kind> {
    let mut rest = KINDS.to_vec();
    let mut deck = Vec::new();
    while !rest.is_empty() {
        let index = usize::try_from(rng.below(rest.len() as u64)).expect("a small number");
        deck.push(rest.swap_remove(index));
    }
    deck
}

/// A fault with its targets resolved to processes.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Kill(String),
    Stop(String),
    Drop(Vec<Link>, u32),
    Slow(Vec<Link>, Duration),
    Fill(String),
    Transfer,
}

/// All daemons and the client.
fn all_machines() -> Vec<String> {
    let mut all = Cluster::daemons();
    all.push(CLIENT.to_owned());
    all
}

/// The links between `one` and `others`, in both directions.
fn both_ways(one: &str, others: &[String]) -> Vec<Link> {
    let others = others.iter().filter(|other| *other != one);
    others
        .flat_map(|other| {
            let (one, other) = (one.to_owned(), other.clone());
            [(one.clone(), other.clone()), (other, one)]
        })
        .collect()
}

impl Fault {
    /// Resolves the fault for the current leader.
    pub(crate) fn actions(&self, leader: u64) -> Vec<Action> {
        let pick = usize::try_from(self.pick >> 8).expect("64 bits");
        let lead = format!("m{leader}");
        let masters = MASTERS.into_iter().filter(|master| *master != leader);
        let others: Vec<String> = masters.map(|master| format!("m{master}")).collect();
        let follower = others[pick % others.len()].clone();
        let agent = AGENTS[pick % AGENTS.len()].to_owned();
        let framework = FRAMEWORKS[pick % FRAMEWORKS.len()].to_owned();
        let cut = |links: Vec<Link>| vec![Action::Drop(links, 100)];
        let partition = |one: &str| vec![Action::Drop(both_ways(one, &all_machines()), 100)];
        let one_way = |from: &str, to: &[String]| -> Vec<Link> {
            let links = to.iter().map(|to| (from.to_owned(), to.clone()));
            links.collect()
        };
        let reversed = |links: Vec<Link>| links.into_iter().map(|(from, to)| (to, from)).collect();
        let delay = Duration::from_millis(u64::from(self.amount) * 10);
        match self.kind {
            KillLeader => vec![Action::Kill(lead)],
            KillFollower => vec![Action::Kill(follower)],
            KillTwoMasters => vec![Action::Kill(lead), Action::Kill(follower)],
            KillAgent => vec![Action::Kill(agent)],
            KillFramework => vec![Action::Kill(framework)],
            StopLeader => vec![Action::Stop(lead)],
            StopLeaderOfTwo => vec![Action::Kill(follower), Action::Stop(lead)],
            StopFollower => vec![Action::Stop(follower)],
            StopAgent => vec![Action::Stop(agent)],
            StopFramework => vec![Action::Stop(framework)],
            IsolateLeader => partition(&lead),
            IsolateFollower => partition(&follower),
            IsolateAgent => partition(&agent),
            IsolateFramework => partition(&framework),
            CutFromLeader => cut(one_way(&lead, &others)),
            CutToLeader => cut(reversed(one_way(&lead, &others))),
            LeaderWithoutMajority => cut(both_ways(&lead, &others)),
            AgentWithoutLeader => cut(both_ways(&lead, &[agent])),
            CutFromAgent => cut(one_way(&agent, &[lead])),
            CutToAgent => cut(one_way(&lead, &[agent])),
            LossAtLeader => vec![Action::Drop(both_ways(&lead, &all_machines()), self.amount)],
            LossEverywhere => {
                let all = all_machines();
                let links = all.iter().flat_map(|one| both_ways(one, &all)).collect();
                vec![Action::Drop(links, self.amount)]
            }
            FullLeader => vec![Action::Fill(lead)],
            FullFollower => vec![Action::Fill(follower)],
            FullAgent => vec![Action::Fill(agent)],
            SlowLeader => vec![Action::Slow(both_ways(&lead, &all_machines()), delay)],
            SlowFollower => vec![Action::Slow(both_ways(&follower, &all_machines()), delay)],
            Transfer => vec![Action::Transfer],
        }
    }
}

impl Action {
    /// Injects the fault. Returns `false` if this cluster does not support it.
    pub(crate) fn begin(&self, cluster: &mut Cluster) -> bool {
        match self {
            Self::Kill(name) => cluster.trio.site.kill(name),
            Self::Stop(name) => cluster.trio.site.signal_if_alive(name, Signal::STOP),
            Self::Drop(links, percent) => cluster.drop_packets(links, *percent),
            Self::Slow(links, delay) => cluster.slow(links, *delay),
            Self::Fill(name) => return cluster.fill(name),
            Self::Transfer => {
                // The masters may refuse the transfer.
                let args = ["admin", "raft", "transfer", "--timeout", "3s"];
                eprintln!("  {}", cluster.trio.site.mete(&args).code);
            }
        }
        true
    }

    /// Ends the fault. Links are healed together, at the end of a round.
    pub(crate) fn end(&self, cluster: &mut Cluster) {
        match self {
            Self::Kill(name) => cluster.restart_if_ended(name),
            Self::Stop(name) => cluster.trio.site.signal_if_alive(name, Signal::CONT),
            Self::Fill(name) => cluster.empty(name),
            Self::Drop(..) | Self::Slow(..) | Self::Transfer => {}
        }
    }

    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Kill(name) => format!("kill {name}"),
            Self::Stop(name) => format!("stop {name}"),
            Self::Fill(name) => format!("fill the disk of {name}"),
            Self::Slow(links, delay) => format!("{delay:?} later on {} links", links.len()),
            Self::Drop(links, percent) => {
                let named = links
                    .iter()
                    .take(4)
                    .map(|(from, to)| format!("{from}>{to}"));
                let named: Vec<String> = named.collect();
                let (count, named) = (links.len(), named.join(" "));
                format!("drop {percent} of 100 on {count} links: {named} …")
            }
            Self::Transfer => "move the leadership".to_owned(),
        }
    }
}

#[test]
fn schedule_is_deterministic_and_complete() {
    let (one, again) = (schedule(7, 10), schedule(7, 10));
    assert_eq!(one, again);
    assert_ne!(one, schedule(8, 10));
    let seen = one.iter().flatten();
    let seen: BTreeSet<Kind> = seen.map(|planned| planned.kind).collect();
    assert_eq!(seen, BTreeSet::from(KINDS));
    assert_eq!(
        one[..3],
        schedule(7, 3)[..],
        "fewer rounds are the first of more"
    );
}

#[test]
fn every_fault_has_targets() {
    for planned in schedule(3, 9).into_iter().flatten() {
        let actions = planned.actions(2);
        assert!(!actions.is_empty(), "{planned:?}");
        let links = actions.iter().filter_map(|action| match action {
            Action::Drop(links, _) | Action::Slow(links, _) => Some(links),
            Action::Kill(_) | Action::Stop(_) | Action::Fill(_) | Action::Transfer => None,
        });
        assert!(links.clone().all(|links| !links.is_empty()), "{planned:?}");
        let mut links = links.flatten();
        assert!(links.all(|(from, to)| from != to), "{planned:?}");
    }
}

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
use crate::support::{DESK, Rng};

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
    /// The leader stands still, and no other can take its place.
    StopLeaderOfTwo,
    /// Nothing comes from or goes to anyone.
    PartLeader,
    PartFollower,
    PartAgent,
    PartFramework,
    /// The other masters do not hear it, or it does not hear them; everyone else does.
    MuteLeader,
    DeafLeader,
    /// The other masters and it do not hear each other; everyone else does.
    LeaderWithoutMajority,
    /// The leader and an agent do not hear each other, or one does not hear the other.
    AgentWithoutLeader,
    AgentUnheard,
    AgentDeaf,
    /// A part of all packets of one machine, or of all machines, is lost.
    LossAtLeader,
    LossEverywhere,
    /// No room is left.
    FullLeader,
    FullFollower,
    FullAgent,
    /// Everything to and from it takes longer.
    SlowLeader,
    SlowFollower,
    /// An operator moves the leadership.
    Transfer,
}

use Kind::*;

/// All of them.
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
    PartLeader,
    PartFollower,
    PartAgent,
    PartFramework,
    MuteLeader,
    DeafLeader,
    LeaderWithoutMajority,
    AgentWithoutLeader,
    AgentUnheard,
    AgentDeaf,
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
pub(crate) struct Planned {
    /// What is done.
    pub(crate) kind: Kind,
    /// Which of several it meets.
    pub(crate) pick: u64,
    /// From the beginning of the round.
    pub(crate) begins: Duration,
    /// From the beginning of the round.
    pub(crate) ends: Duration,
    /// How bad: packets of a hundred that are lost, or milliseconds that are added.
    pub(crate) amount: u32,
}

/// The faults of all rounds.
pub(crate) fn schedule(seed: u64, rounds: u64) -> Vec<Vec<Planned>> {
    let mut rng = Rng::new(seed);
    let mut deck: Vec<Kind> = Vec::new();
    let mut round = |number: u64| {
        // Now and then so long that a node is given up for a while.
        let is_long = number % 4 == 3;
        let mut planned: Vec<Planned> = Vec::new();
        while planned.len() < FAULTS {
            if deck.is_empty() {
                deck = shuffled(&mut rng);
            }
            let is_lost = is_long && planned.is_empty();
            let kind = match is_lost {
                true => lost(rng.next_u64()),
                false => deck.pop().expect("just filled"),
            };
            let begins = Duration::from_millis(rng.below(1_500));
            let lasts = if is_lost {
                18_000 + rng.below(4_000)
            } else {
                700 + rng.below(3_300)
            };
            planned.push(Planned {
                kind,
                pick: rng.next_u64(),
                begins,
                ends: begins + Duration::from_millis(lasts),
                amount: u32::try_from(10 + rng.below(21)).expect("a small number"),
            });
        }
        planned
    };
    (0..rounds).map(&mut round).collect()
}

/// A node that is not heard from, or a leader that stands still.
fn lost(pick: u64) -> Kind {
    let kinds = [PartAgent, StopAgent, KillAgent, StopLeaderOfTwo];
    kinds[usize::try_from(pick >> 8).expect("64 bits") % kinds.len()]
}

fn shuffled(rng: &mut Rng) -> Vec<Kind> {
    let mut rest = KINDS.to_vec();
    let mut deck = Vec::new();
    while !rest.is_empty() {
        let at = usize::try_from(rng.below(rest.len() as u64)).expect("a small number");
        deck.push(rest.swap_remove(at));
    }
    deck
}

/// What is done, by the names of processes.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    Kill(String),
    Stop(String),
    Drop(Vec<Link>, u32),
    Slow(Vec<Link>, Duration),
    Fill(String),
    Transfer,
}

/// Everyone, users too.
fn everyone() -> Vec<String> {
    let mut all = Cluster::daemons();
    all.push(DESK.to_owned());
    all
}

/// The links between one and these, in both directions.
fn both_ways(one: &str, others: &[String]) -> Vec<Link> {
    let others = others.iter().filter(|other| *other != one);
    others
        .flat_map(|other| {
            let (one, other) = (one.to_owned(), other.clone());
            [(one.clone(), other.clone()), (other, one)]
        })
        .collect()
}

impl Planned {
    /// What is to be done now that this master leads.
    pub(crate) fn acts(&self, leader: u64) -> Vec<Act> {
        let pick = usize::try_from(self.pick >> 8).expect("64 bits");
        let lead = format!("m{leader}");
        let masters = MASTERS.into_iter().filter(|master| *master != leader);
        let others: Vec<String> = masters.map(|master| format!("m{master}")).collect();
        let follower = others[pick % others.len()].clone();
        let agent = AGENTS[pick % AGENTS.len()].to_owned();
        let framework = FRAMEWORKS[pick % FRAMEWORKS.len()].to_owned();
        let cut = |links: Vec<Link>| vec![Act::Drop(links, 100)];
        let part = |one: &str| vec![Act::Drop(both_ways(one, &everyone()), 100)];
        let one_way = |from: &str, to: &[String]| -> Vec<Link> {
            let links = to.iter().map(|to| (from.to_owned(), to.clone()));
            links.collect()
        };
        let turned = |links: Vec<Link>| links.into_iter().map(|(from, to)| (to, from)).collect();
        let late = Duration::from_millis(u64::from(self.amount) * 10);
        match self.kind {
            KillLeader => vec![Act::Kill(lead)],
            KillFollower => vec![Act::Kill(follower)],
            KillTwoMasters => vec![Act::Kill(lead), Act::Kill(follower)],
            KillAgent => vec![Act::Kill(agent)],
            KillFramework => vec![Act::Kill(framework)],
            StopLeader => vec![Act::Stop(lead)],
            StopLeaderOfTwo => vec![Act::Kill(follower), Act::Stop(lead)],
            StopFollower => vec![Act::Stop(follower)],
            StopAgent => vec![Act::Stop(agent)],
            StopFramework => vec![Act::Stop(framework)],
            PartLeader => part(&lead),
            PartFollower => part(&follower),
            PartAgent => part(&agent),
            PartFramework => part(&framework),
            MuteLeader => cut(one_way(&lead, &others)),
            DeafLeader => cut(turned(one_way(&lead, &others))),
            LeaderWithoutMajority => cut(both_ways(&lead, &others)),
            AgentWithoutLeader => cut(both_ways(&lead, &[agent])),
            AgentUnheard => cut(one_way(&agent, &[lead])),
            AgentDeaf => cut(one_way(&lead, &[agent])),
            LossAtLeader => vec![Act::Drop(both_ways(&lead, &everyone()), self.amount)],
            LossEverywhere => {
                let all = everyone();
                let links = all.iter().flat_map(|one| both_ways(one, &all)).collect();
                vec![Act::Drop(links, self.amount)]
            }
            FullLeader => vec![Act::Fill(lead)],
            FullFollower => vec![Act::Fill(follower)],
            FullAgent => vec![Act::Fill(agent)],
            SlowLeader => vec![Act::Slow(both_ways(&lead, &everyone()), late)],
            SlowFollower => vec![Act::Slow(both_ways(&follower, &everyone()), late)],
            Transfer => vec![Act::Transfer],
        }
    }
}

impl Act {
    /// Does it; `false` where it cannot be done.
    pub(crate) fn begin(&self, cluster: &mut Cluster) -> bool {
        match self {
            Self::Kill(name) => cluster.trio.site.kill(name),
            Self::Stop(name) => cluster.trio.site.signal_if_there(name, Signal::STOP),
            Self::Drop(links, of_hundred) => cluster.drop_some(links, *of_hundred),
            Self::Slow(links, by) => cluster.slow(links, *by),
            Self::Fill(name) => return cluster.fill(name),
            Self::Transfer => {
                // Whether it can be done now is the masters' to say.
                let ask = ["admin", "raft", "transfer", "--timeout", "3s"];
                eprintln!("  {}", cluster.trio.site.mete(&ask).code);
            }
        }
        true
    }

    /// Ends it. Links are healed together, at the end of a round.
    pub(crate) fn end(&self, cluster: &mut Cluster) {
        match self {
            Self::Kill(name) => cluster.restart_if_ended(name),
            Self::Stop(name) => cluster.trio.site.signal_if_there(name, Signal::CONT),
            Self::Fill(name) => cluster.empty(name),
            Self::Drop(..) | Self::Slow(..) | Self::Transfer => {}
        }
    }

    /// In a few words.
    pub(crate) fn said(&self) -> String {
        match self {
            Self::Kill(name) => format!("kill {name}"),
            Self::Stop(name) => format!("stop {name}"),
            Self::Fill(name) => format!("fill the disk of {name}"),
            Self::Slow(links, by) => format!("{by:?} later on {} links", links.len()),
            Self::Drop(links, of_hundred) => {
                let named = links
                    .iter()
                    .take(4)
                    .map(|(from, to)| format!("{from}>{to}"));
                let named: Vec<String> = named.collect();
                let (count, named) = (links.len(), named.join(" "));
                format!("drop {of_hundred} of 100 on {count} links: {named} …")
            }
            Self::Transfer => "move the leadership".to_owned(),
        }
    }
}

#[test]
fn a_seed_decides_the_whole_schedule_and_ten_rounds_see_every_kind() {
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
fn every_kind_names_whom_it_meets() {
    for planned in schedule(3, 9).into_iter().flatten() {
        let acts = planned.acts(2);
        assert!(!acts.is_empty(), "{planned:?}");
        let links = acts.iter().filter_map(|act| match act {
            Act::Drop(links, _) | Act::Slow(links, _) => Some(links),
            Act::Kill(_) | Act::Stop(_) | Act::Fill(_) | Act::Transfer => None,
        });
        assert!(links.clone().all(|links| !links.is_empty()), "{planned:?}");
        let mut links = links.flatten();
        assert!(links.all(|(from, to)| from != to), "{planned:?}");
    }
}

//! Chooses the waiting jobs that get a claim, so that the masters' work does not grow with the queue.
//!
//! The places are divided equally between roles, and a role's between its *groups*: the jobs of one
//! user with one partition, QOS, booking and band. The masters thus see every queue that they must order. A
//! group gives half of its places to its first jobs. The others go to the first jobs of each
//! *lane*, which are jobs of similar size, length and constraints. So a job that could backfill is
//! not hidden behind many that cannot. If there are more lanes than places, the smallest of each kind
//! come first, because they fit wherever the others do. The remaining jobs are the *backlog*.
//!
//! The batch framework and the leader's forecast of start times share this code, so that they choose alike.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The places of a group however many there are: one for its first job, and one for another lane.
const MIN_PLACES: usize = 2;

/// How many jobs may be exempt from the depth.
const MAX_EXEMPT: usize = 5_000;

/// A job's position in its group, and its number.
type Rank = (i64, u64);

/// A job's kind, whether it is infeasible, and its sizes.
type Lane = ((u64, bool), [u8; 6]);

/// A lane's turn: the number of leading parts that it shares with a smaller lane, and its first job.
type Head = (usize, Rank, Lane);

/// What the masters say about a waiting job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Outlook {
    /// It waits for resources.
    #[default]
    Waiting,
    /// Resources are being freed for it. It takes no place, or the depth would limit how fast a
    /// guarantee comes back.
    Reclaiming,
    /// No node could run it. It has a lane apart, so that it hides no job that can run.
    Infeasible,
}

/// Where a job stands in the queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Position {
    /// A hash of its role.
    pub role: u64,
    /// A hash of its group.
    pub group: u64,
    /// A hash of its constraints.
    pub kind: u64,
    /// The bit lengths of its amounts, from the scarcest to the time.
    pub sizes: [u8; 6],
    /// When it began to wait, in Unix milliseconds, less the bonus for its priority.
    pub rank: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    role: u64,
    group: u64,
    lane: Lane,
    rank: Rank,
    outlook: Outlook,
}

#[derive(Debug, Default)]
struct Group {
    len: usize,
    feasible: BTreeSet<Rank>,
    lanes: BTreeMap<Lane, BTreeSet<Rank>>,
    heads: BTreeSet<Head>,
}

impl Group {
    fn head(&self, lane: Lane) -> Option<Head> {
        let first = *self.lanes.get(&lane)?.first()?;
        let smaller = self.lanes.range(..lane).next_back().map(|it| it.0);
        let shared = smaller.filter(|it| it.0 == lane.0).map_or(0, |it| {
            1 + it.1.iter().zip(&lane.1).take_while(|(a, b)| a == b).count()
        });
        Some((shared, first, lane))
    }

    /// The heads that depend on a lane: its own, and that of the next larger one.
    fn heads_at(&self, lane: Lane) -> impl Iterator<Item = Head> + use<> {
        let larger = self
            .lanes
            .range((Bound::Excluded(lane), Bound::Unbounded))
            .next();
        let larger = larger.and_then(|it| self.head(*it.0));
        self.head(lane).into_iter().chain(larger)
    }

    fn set(&mut self, entry: &Entry, is_member: bool) {
        // Only a lane's first job decides its turn, and most jobs join or leave behind that.
        let first = self.lanes.get(&entry.lane).and_then(BTreeSet::first);
        let moves_heads = first.is_none_or(|it| entry.rank <= *it);
        if moves_heads {
            for head in self.heads_at(entry.lane) {
                self.heads.remove(&head);
            }
        }
        let lane = self.lanes.entry(entry.lane).or_default();
        if is_member {
            self.len += 1;
            lane.insert(entry.rank);
            self.feasible
                .extend((entry.outlook == Outlook::Waiting).then_some(entry.rank));
        } else {
            self.len -= 1;
            lane.remove(&entry.rank);
            self.feasible.remove(&entry.rank);
        }
        if lane.is_empty() {
            self.lanes.remove(&entry.lane);
        }
        if moves_heads {
            self.heads.extend(self.heads_at(entry.lane));
        }
    }

    fn choose(&self, places: usize, chosen: &mut Vec<u64>) {
        let places = places.min(self.len);
        let first: Vec<&Rank> = self.feasible.iter().take(places.div_ceil(2)).collect();
        chosen.extend(first.iter().map(|it| it.1));
        let mut left = places - first.len();
        let lanes = self.heads.iter().take(places);
        let lanes = lanes.filter_map(|it| self.lanes.get(&it.2));
        let mut lanes: Vec<_> = lanes.map(BTreeSet::iter).collect();
        // A lane whose first job is chosen already has had its turn.
        while left > 0 && !lanes.is_empty() {
            lanes.retain_mut(|lane| {
                let next = lane.next().filter(|_| left > 0);
                if let Some(rank) = next.filter(|it| first.binary_search(it).is_err()) {
                    chosen.push(rank.1);
                    left -= 1;
                }
                next.is_some()
            });
        }
    }
}

/// The max-min fair share of `places`: each gets this many, or its demand if that is less.
fn fair_share(demands: impl Iterator<Item = usize>, mut places: usize) -> usize {
    let mut demands: Vec<usize> = demands.collect();
    demands.sort_unstable();
    for (demand, others) in demands.iter().zip((1..=demands.len()).rev()) {
        if demand.saturating_mul(others) > places {
            return places / others;
        }
        places -= demand;
    }
    usize::MAX
}

/// The waiting jobs, by number.
#[derive(Debug, Default)]
pub struct Window {
    entries: BTreeMap<u64, Entry>,
    roles: BTreeMap<u64, BTreeMap<u64, Group>>,
    /// The jobs that have a place.
    chosen: BTreeSet<u64>,
    exempt: BTreeSet<u64>,
    infeasible: BTreeSet<u64>,
    /// The jobs that have come since the last choice.
    added: Vec<u64>,
    is_stale: bool,
}

impl Window {
    /// Adds or updates a job. Without an outlook, it keeps its own.
    pub fn set(&mut self, number: u64, at: Position, outlook: Option<Outlook>) {
        let old = self.entries.get(&number).copied();
        let outlook = match outlook.or(old.map(|it| it.outlook)).unwrap_or_default() {
            Outlook::Reclaiming
                if self.exempt.len() >= MAX_EXEMPT && !self.exempt.contains(&number) =>
            {
                Outlook::Waiting
            }
            outlook @ (Outlook::Waiting | Outlook::Reclaiming | Outlook::Infeasible) => outlook,
        };
        let entry = Entry {
            role: at.role,
            group: at.group,
            lane: ((at.kind, outlook == Outlook::Infeasible), at.sizes),
            rank: (at.rank, number),
            outlook,
        };
        if old == Some(entry) {
            return;
        }
        self.remove(number);
        self.entries.insert(number, entry);
        self.is_stale = true;
        self.infeasible
            .extend((outlook == Outlook::Infeasible).then_some(number));
        if outlook == Outlook::Reclaiming {
            self.exempt.insert(number);
            return;
        }
        let groups = self.roles.entry(entry.role).or_default();
        groups.entry(entry.group).or_default().set(&entry, true);
        self.added.push(number);
    }

    /// Removes a job that has stopped waiting.
    pub fn remove(&mut self, number: u64) {
        let Some(entry) = self.entries.remove(&number) else {
            return;
        };
        self.is_stale = true;
        self.chosen.remove(&number);
        self.infeasible.remove(&number);
        if !self.exempt.remove(&number)
            && let Some(groups) = self.roles.get_mut(&entry.role)
            && let Some(group) = groups.get_mut(&entry.group)
        {
            group.set(&entry, false);
            if group.len == 0 {
                groups.remove(&entry.group);
            }
            if groups.is_empty() {
                self.roles.remove(&entry.role);
            }
        }
    }

    /// Assigns the places. Returns the jobs that have gained or lost one.
    pub fn choose(&mut self, depth: usize) -> Vec<u64> {
        if !std::mem::take(&mut self.is_stale) {
            return Vec::new();
        }
        let mut added = std::mem::take(&mut self.added);
        added.retain(|it| self.is_backlog(*it));
        added.sort_unstable();
        added.dedup();
        if self.backlog() == added.len() && self.chosen.len() + added.len() <= depth {
            self.chosen.extend(&added);
            return added;
        }
        let demand = |groups: &BTreeMap<u64, Group>| groups.values().map(|it| it.len).sum();
        let per_role = fair_share(self.roles.values().map(demand), depth);
        let mut chosen = Vec::new();
        for groups in self.roles.values() {
            let places = fair_share(groups.values().map(|it| it.len), per_role).max(MIN_PLACES);
            groups
                .values()
                .for_each(|it| it.choose(places, &mut chosen));
        }
        let chosen: BTreeSet<u64> = chosen.into_iter().collect();
        let changed = chosen.symmetric_difference(&self.chosen).copied().collect();
        self.chosen = chosen;
        changed
    }

    /// Whether the job waits.
    #[must_use]
    pub fn contains(&self, number: u64) -> bool {
        self.entries.contains_key(&number)
    }

    /// Whether the job waits without a place.
    #[must_use]
    pub fn is_backlog(&self, number: u64) -> bool {
        self.contains(number) && !self.chosen.contains(&number) && !self.exempt.contains(&number)
    }

    /// The infeasible jobs that have no claim, so that the masters do not judge them again.
    pub fn infeasible_backlog(&self) -> impl Iterator<Item = u64> {
        self.infeasible.difference(&self.chosen).copied()
    }

    /// The number of jobs without a place.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.entries.len() - self.chosen.len() - self.exempt.len()
    }
}

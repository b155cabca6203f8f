//! The contenders of a round: each is a framework in one role, with a cursor over its claims.
//!
//! They borrow from the view and copy on first write, because most never get a turn.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, btree_set};

use mete_model::{FrameworkId, RolePath, Span};

use crate::quota::PassKey;
use crate::share::{Share, Weight};
use crate::view::kinds::add;
use crate::view::priorities::corrected;
use crate::view::{ClaimView, Queue, QueueKey, RoleEntry};

/// Where a claim may be placed in this round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Domain {
    /// On every agent.
    All,
    /// Only on the agents that changed, since it did not fit on the others before.
    Dirty,
}

/// Amounts borrowed from the view until the round changes them.
pub(crate) type Held<'a> = Cow<'a, [u64]>;

pub(crate) fn add_times(held: &mut Held<'_>, charge: &[(usize, u64)], times: u32) {
    let held = held.to_mut();
    for (kind, amount) in charge {
        add(held, *kind, amount.saturating_mul(u64::from(times)));
    }
}

/// A framework's outstanding offers, including this round's.
#[derive(Debug)]
pub(crate) struct Outstanding<'a> {
    pub(crate) framework: FrameworkId,
    pub(crate) amounts: Held<'a>,
    pub(crate) halvings: u32,
    /// How many more tasks it may be offered.
    pub(crate) room: u32,
}

/// A cursor over claims in order, all with one domain.
struct Source<'a> {
    domain: Domain,
    /// Their shape, if they share one.
    shape: Option<usize>,
    keys: btree_set::Iter<'a, QueueKey>,
}

pub(crate) struct Next<'a> {
    pub(crate) key: &'a QueueKey,
    pub(crate) domain: Domain,
    pub(crate) shape: Option<usize>,
    /// The index of its source.
    pub(crate) source: usize,
}

/// The claim whose turn it is.
#[derive(Clone, Copy)]
pub(crate) struct Head<'a> {
    pub(crate) key: &'a QueueKey,
    pub(crate) domain: Domain,
    pub(crate) shape: usize,
    /// Its index among the examined claims, once it has had a turn.
    pub(crate) examined: Option<usize>,
}

/// A contender's position in its claims.
enum Cursor<'a> {
    None,
    /// Only the first claim was taken. The sources are set up when the second is needed.
    First,
    More {
        sources: Vec<Source<'a>>,
        /// The first claim of each source.
        heads: BTreeSet<(&'a QueueKey, usize)>,
    },
}

/// How long a task occupies its resources: its runtime and its stop time. An agent that is closed
/// to one task is closed to all that stay longer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Occupancy {
    runtime: u64,
    stop_time: u64,
}

impl Occupancy {
    pub(crate) const NONE: Self = Self {
        runtime: 0,
        stop_time: 0,
    };

    pub(crate) fn of(claim: &ClaimView) -> Self {
        let span = |span: Option<Span>| span.map_or(u64::MAX, |span| span.0);
        let stop_time = claim.terms.stop_time.filter(|_| !claim.terms.no_reclaim);
        Self {
            runtime: span(claim.min_runtime()),
            stop_time: span(stop_time),
        }
    }

    pub(crate) fn is_as_long(self, other: Self) -> bool {
        self.runtime >= other.runtime && self.stop_time >= other.stop_time
    }
}

/// A framework in one role.
pub(crate) struct Contender<'a> {
    /// The index of its role in the round.
    pub(crate) role: usize,
    pub(crate) framework: FrameworkId,
    /// The index of its outstanding offers.
    pub(crate) outstanding: usize,
    pub(crate) queue: &'a Queue,
    /// Claims that may be placed everywhere, whatever changed.
    pub(crate) touched: Option<&'a BTreeSet<QueueKey>>,
    /// The domain of the other claims.
    pub(crate) domain: Domain,
    pub(crate) held: Held<'a>,
    pub(crate) head: Option<Head<'a>>,
    /// Its share including one task of the head, when it was queued.
    pub(crate) share: Share,
    /// Claims that had a turn in an earlier pass, with their indexes among the examined claims.
    pub(crate) examined_by_key: BTreeMap<&'a QueueKey, usize>,
    /// Shapes that fit nowhere for this contender, because of declines or reservations. This
    /// applies to claims that stay at least as long, from the given one on: backfill tries claims out
    /// of order, and an earlier one may hold the reservation that was in the way.
    pub(crate) failed: BTreeMap<usize, (Occupancy, Option<&'a QueueKey>)>,
    /// Its first claim with a reservation, and the backfill window until that starts.
    pub(crate) reservation: Option<(QueueKey, Span)>,
    /// Claims behind that one, sorted for backfill, the next one last.
    pub(crate) window: Vec<Next<'a>>,
    /// The last fully served claim, once a claim with a reservation has been served.
    pub(crate) front: Option<&'a QueueKey>,
    cursor: Cursor<'a>,
}

impl<'a> Contender<'a> {
    pub(crate) fn new(
        (framework, queue): (FrameworkId, &'a Queue),
        (role, outstanding): (usize, usize),
        touched: Option<&'a BTreeSet<QueueKey>>,
        domain: Domain,
    ) -> Self {
        Self {
            role,
            framework,
            outstanding,
            queue,
            touched,
            domain,
            held: Cow::Borrowed(&queue.held),
            head: None,
            share: Share::ZERO,
            examined_by_key: BTreeMap::new(),
            failed: BTreeMap::new(),
            reservation: None,
            window: Vec::new(),
            front: None,
            cursor: Cursor::None,
        }
    }

    /// Rewinds to the first claim for the next pass.
    pub(crate) fn restart(&mut self) {
        self.head = None;
        self.cursor = Cursor::None;
        self.window.clear();
        // A reservation that blocked it in one pass may not apply in the next.
        self.failed.clear();
    }

    /// `open` maps each shape of the view to its index in the round, if the round examines it.
    fn sources<'b>(&'b self, open: &'b [Option<usize>]) -> impl Iterator<Item = Source<'a>> + 'b {
        let of_touched = self.touched.map(|keys| Source {
            domain: Domain::All,
            shape: None,
            keys: keys.iter(),
        });
        let of_shapes = self.queue.sources.iter().filter_map(|source| {
            let shape = (*open.get(source.shape)?)?;
            Some(Source {
                domain: self.domain,
                shape: Some(shape),
                keys: source.keys.iter(),
            })
        });
        of_touched.into_iter().chain(of_shapes)
    }

    pub(crate) fn take(&mut self, open: &[Option<usize>]) -> Option<Next<'a>> {
        match self.cursor {
            Cursor::None => {
                let mut best: Option<Next<'a>> = None;
                for (at, mut source) in self.sources(open).enumerate() {
                    if let Some(key) = source.keys.next()
                        && best.as_ref().is_none_or(|best| key < best.key)
                    {
                        best = Some(Next {
                            key,
                            domain: source.domain,
                            shape: source.shape,
                            source: at,
                        });
                    }
                }
                self.cursor = Cursor::First;
                best
            }
            Cursor::First => {
                self.set_up(open);
                self.pop()
            }
            Cursor::More { .. } => self.pop(),
        }
    }

    /// Sets up all sources and skips the first claim.
    fn set_up(&mut self, open: &[Option<usize>]) {
        let mut sources: Vec<Source<'a>> = self.sources(open).collect();
        let mut heads = BTreeSet::new();
        for (at, source) in sources.iter_mut().enumerate() {
            heads.extend(source.keys.next().map(|key| (key, at)));
        }
        self.cursor = Cursor::More { sources, heads };
        self.pop();
    }

    fn pop(&mut self) -> Option<Next<'a>> {
        let Cursor::More { sources, heads } = &mut self.cursor else {
            return None;
        };
        let (key, at) = heads.pop_first()?;
        let source = sources.get_mut(at)?;
        heads.extend(source.keys.next().map(|key| (key, at)));
        Some(Next {
            key,
            domain: source.domain,
            shape: source.shape,
            source: at,
        })
    }

    /// Skips the rest of a source.
    pub(crate) fn close(&mut self, source: usize, open: &[Option<usize>]) {
        if matches!(self.cursor, Cursor::First) {
            self.set_up(open);
        }
        if let Cursor::More { heads, .. } = &mut self.cursor {
            heads.retain(|(_, at)| *at != source);
        }
    }
}

/// A contender's sort key within its role (share, then id), and its index.
pub(crate) type ContenderKey = (Share, FrameworkId, usize);

/// A role's contenders by share. The first is outside the heap, since most roles have only one.
#[derive(Debug, Default)]
pub(crate) struct ContenderHeap {
    first: Option<ContenderKey>,
    rest: BinaryHeap<Reverse<ContenderKey>>,
}

impl ContenderHeap {
    pub(crate) fn first(&self) -> Option<&ContenderKey> {
        self.first.as_ref()
    }

    pub(crate) fn insert(&mut self, key: ContenderKey) {
        match &self.first {
            None => self.first = Some(key),
            Some(first) if key < *first => {
                self.rest.extend(self.first.replace(key).map(Reverse));
            }
            Some(_) => self.rest.push(Reverse(key)),
        }
    }

    pub(crate) fn pop_first(&mut self) -> Option<ContenderKey> {
        let next = self.rest.pop().map(|Reverse(key)| key);
        std::mem::replace(&mut self.first, next)
    }
}

#[derive(Debug)]
pub(crate) struct RoleState<'a> {
    /// Its number in the view.
    pub(crate) number: usize,
    path: &'a RolePath,
    /// Corrected by recent usage.
    pub(crate) weight: Weight,
    /// 0 if roles are not ranked by usage.
    pub(crate) usage_rank: u32,
    /// Several frameworks have claims in it.
    pub(crate) is_shared: bool,
    pub(crate) held: Held<'a>,
    pub(crate) contenders: ContenderHeap,
    /// Its share including one task of its first contender, when it was last ranked.
    pub(crate) share: Share,
}

/// A role's sort key and its index in the round. The key is that of the pass with the usage rank
/// before the claim's age, then the path.
pub(crate) type Rank<'a> = Reverse<((bool, Share, u32, u64), &'a RolePath, usize)>;

impl<'a> RoleState<'a> {
    pub(crate) fn new((path, number): (&'a RolePath, usize), entry: &'a RoleEntry) -> Self {
        Self {
            number,
            path,
            weight: match entry.priority.total_steps {
                0 => entry.weight,
                steps => Weight::new(corrected(entry.weight.milli, steps)),
            },
            usage_rank: entry.priority.rank,
            is_shared: entry.queues > 1,
            held: Cow::Borrowed(&entry.held),
            contenders: ContenderHeap::default(),
            share: Share::ZERO,
        }
    }

    /// Its sort key by share alone. Roles with weight zero go last.
    pub(crate) fn pass_key(&mut self, share: Share, submitted: u64) -> PassKey {
        self.share = share;
        let submitted = if self.usage_rank == 0 { 0 } else { submitted };
        (self.weight.milli == 0, share, submitted)
    }

    pub(crate) fn rank(&self, (is_last, share, submitted): PassKey, number: usize) -> Rank<'a> {
        Reverse(((is_last, share, 0, submitted), self.path, number))
    }

    /// Like [`Self::rank`], above the guarantees. A role of the `best` usage rank that holds nothing
    /// goes first whatever its task's size, so usage decides between tasks that exclude each other.
    pub(crate) fn rank_by_usage(
        &self,
        (is_last, share, submitted): PassKey,
        number: usize,
        best: Option<u32>,
    ) -> Rank<'a> {
        let is_first = best == Some(self.usage_rank) && self.held.iter().all(|it| *it == 0);
        let share = if is_first { Share::ZERO } else { share };
        Reverse((
            (is_last, share, self.usage_rank, submitted),
            self.path,
            number,
        ))
    }
}

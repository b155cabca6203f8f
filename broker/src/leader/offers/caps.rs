//! Holds back the claims that would exceed a cap of the site policy.
//!
//! The allocator's view shows only as many tasks of a claim as fit under its caps, so that the others
//! get no share, reservation or ticket. Claims that share a cap are bounded together by a [`Budget`].
//! When the use of a cap changes, a few of its claims are checked at once and all of them before the
//! next full round. The state checks each launch again.

mod budget;
mod nodes;
mod starvation;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

pub(crate) use budget::Budget;
use mete_allocator::QueueRank;
use mete_client::admin::SERVES_LABEL;
use mete_model::constraints::{DevicePredicate, NODE, Predicate, Test};
use mete_model::policy::{Cap, CapExcess, Key, Limits};
use mete_model::quota::{Band, Charge};
use mete_model::{Claim, ClaimId, Code, FrameworkId, Terms, Timestamp};
use mete_state::caps::CapCharge;
use mete_state::{ClaimRecord, State};

use self::nodes::Nodes;
use super::book::OfferBook;

type ClaimKey = (FrameworkId, ClaimId);

/// Approximates the order of the queue.
pub(crate) type Position = (
    std::cmp::Reverse<mete_allocator::view::Precedence>,
    i64,
    Timestamp,
    ClaimKey,
);

/// Held claims that are checked when a task under their cap ends.
const CHECKED_PER_RELEASE: usize = 8;
/// With more open claims than this, a cap that fills up leaves them to the next full round.
const MAX_CHECKED_AT_ONCE: usize = 64;

/// What a claim asks of its caps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    caps: Vec<(Arc<Cap>, Limits)>,
    charge: CapCharge,
    /// Its start makes a gang count as a job. Of a super-gang, that is the first set.
    starts_job: bool,
    /// The tasks that must start together.
    together: u32,
    /// The most tasks that its spread allows on one node.
    per_node: u64,
    /// What the other waiting sets of its super-gang need, until they have offers.
    other_sets: Limits,
    /// Its band, if that may depend on a budget.
    band: Option<Band>,
}

impl Request {
    /// `terms` are the claim's effective ones. Returns `None` if no cap counts it.
    pub(crate) fn of(
        state: &State,
        framework: FrameworkId,
        (claim, terms): (&Claim, &Terms),
    ) -> Option<Self> {
        let caps = Some(state.policy()).filter(|it| !it.is_empty());
        let caps = caps.map(|_| state.caps_of(&claim.role, terms))?;
        let (first, _) = caps.first()?;
        let labels = &state.framework(framework)?.settings.labels;
        let is_pod = labels.get(SERVES_LABEL).is_some_and(|it| it == "pods");
        let task = Charge::of_shape(&claim.shape);
        let mut charge = CapCharge::new((framework, Some(&claim.id)), terms, &task, is_pod);
        let has_budget = caps.iter().any(|it| it.0.key == Key::Budget);
        if has_budget {
            charge.task.insert(
                mete_model::policy::Measure::Billing,
                state.cost_of(framework, claim, terms),
            );
        }
        let gang = charge.gang.as_ref();
        Some(Self {
            starts_job: gang.is_some_and(|it| it.1 == claim.id && !state.counts_gang(first, it)),
            together: terms
                .min
                .saturating_sub(state.members(framework, &claim.id))
                .max(1),
            other_sets: Limits::new(),
            band: has_budget.then_some(terms.band),
            per_node: (terms.constraints.spread.as_ref())
                .filter(|it| it.label == NODE && it.most > 0)
                .map_or(u64::MAX, |it| it.most.into()),
            caps: caps
                .into_iter()
                .map(|(cap, it)| (Arc::new(cap), it))
                .collect(),
            charge,
        })
    }

    /// What so many tasks add to each of its caps.
    fn amounts(&self, tasks: u32) -> Limits {
        if tasks == 0 {
            return Limits::new();
        }
        let mut all = self.charge.task.clone();
        all.values_mut()
            .for_each(|it| *it = it.saturating_mul(tasks.into()));
        all.extend(
            self.starts_job
                .then_some((mete_model::policy::Measure::Jobs, 1)),
        );
        all
    }
}

fn change(sums: &mut Limits, amounts: &Limits, combine: fn(u64, u64) -> u64) {
    for (measure, amount) in amounts {
        let sum = sums.entry(measure.clone()).or_default();
        *sum = combine(*sum, *amount);
    }
}

/// How many tasks of a claim the view may show.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Allowance {
    /// Including those with an offer or a ticket.
    pub tasks: u32,
    /// The cap that stops the next one.
    pub excess: Option<CapExcess>,
    /// Keeps the tasks off the device models whose caps are reached.
    pub devices: Vec<DevicePredicate>,
    /// The nodes of each cap that allows no others.
    pub nodes: Vec<Arc<Nodes>>,
    /// A cap under which it needs room on the nodes that are counted already.
    pub confined_by: Option<CapExcess>,
}

impl Allowance {
    /// Keeps the tasks on the nodes of its full caps.
    pub(super) fn node_constraints(&self, state: &State) -> impl Iterator<Item = Predicate> {
        self.nodes.iter().map(|nodes| {
            let names = nodes
                .iter()
                .filter_map(|it| Some(state.agent(*it)?.node_name.clone()));
            Predicate {
                label: NODE.to_owned(),
                test: Test::In(names.collect()),
            }
        })
    }
}

#[derive(Debug)]
struct Entry {
    request: Request,
    position: Position,
    remaining: u32,
    offered: u32,
    /// Its tasks with an offer or a ticket, which other claims cannot count on.
    pending: u32,
    allowance: Allowance,
}

impl Entry {
    fn is_held(&self) -> bool {
        self.allowance.tasks <= self.offered && self.offered < self.remaining
    }
}

/// The waiting claims under one cap.
#[derive(Debug, Default)]
struct Counter {
    pending: Limits,
    held: BTreeSet<Position>,
    open: HashSet<ClaimKey>,
    /// The held claims up to this one are among those of the check with this number. Without it, each
    /// of many tasks that end together would pass all the claims that the others have had checked.
    held_queued: Option<(u64, Position)>,
    /// The same for all open claims.
    open_queued: Option<u64>,
    /// If it limits nodes: those of each claim's offers and tickets.
    nodes: BTreeMap<ClaimKey, Nodes>,
    kept: Option<starvation::Kept>,
}

/// The waiting claims that any cap counts.
#[derive(Debug, Default)]
pub(crate) struct CappedClaims {
    claims: HashMap<ClaimKey, Entry>,
    counters: BTreeMap<Arc<Cap>, Counter>,
    /// Caps whose use has changed since all their claims were checked.
    changed: BTreeSet<Arc<Cap>>,
    /// The claims to check.
    unchecked: BTreeSet<ClaimKey>,
    /// The number of the next check. Only a check empties `unchecked`, or lists a claim under a cap.
    next_check: u64,
    /// Claims that could not start in the room that a cap kept for them.
    futile: BTreeSet<ClaimKey>,
    /// Gangs that wait for idle room on the nodes of a cap, which any task may free.
    need_idle_room: BTreeSet<ClaimKey>,
    /// Claims that a cap keeps on the nodes that it counts already.
    confined: BTreeSet<ClaimKey>,
}

impl CappedClaims {
    pub(crate) fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    /// Whether some claims still have to be checked.
    pub(super) fn is_behind(&self) -> bool {
        !self.changed.is_empty() || !self.unchecked.is_empty()
    }

    /// A claim's allowance; `None` if no cap counts it.
    pub(crate) fn allowance(&self, framework: FrameworkId, claim: &ClaimId) -> Option<&Allowance> {
        Some(&self.claims.get(&(framework, claim.clone()))?.allowance)
    }

    /// The cap that holds back all of a claim's tasks without an offer, and their number.
    pub(crate) fn held(&self, key: &ClaimKey) -> Option<(&CapExcess, u32)> {
        let entry = self.claims.get(key).filter(|it| it.is_held())?;
        Some((
            entry.allowance.excess.as_ref()?,
            entry.remaining - entry.offered,
        ))
    }

    /// The cap on nodes that is to blame if the allocator has found no place for a claim, for this reason.
    pub(super) fn confining(&self, key: &ClaimKey, reason: Code) -> Option<&CapExcess> {
        use Code::{FairWait, Infeasible, NoAgents, NoCapacity, NoShape, NotDecided, Order};
        let lacks_room = matches!(
            reason,
            FairWait | Infeasible | NoAgents | NoCapacity | NoShape | NotDecided | Order
        );
        // Each round asks about every waiting claim, and few are confined.
        let key = self.confined.get(key).filter(|_| lacks_room)?;
        self.claims.get(key)?.allowance.confined_by.as_ref()
    }

    /// The claims that had a ticket when they were last set, in any order.
    pub(super) fn with_tickets(&self) -> impl Iterator<Item = &ClaimKey> {
        let entries = self.claims.iter();
        entries
            .filter(|(_, it)| it.pending > it.offered)
            .map(|(key, _)| key)
    }

    /// Sets or removes a waiting claim, given with its effective terms.
    pub(super) fn set(
        &mut self,
        key: &ClaimKey,
        claim: Option<(&ClaimRecord, &Terms, QueueRank)>,
        (state, book): (&State, &OfferBook),
    ) {
        let new = claim.and_then(|(record, terms, rank)| {
            let mut request = Request::of(state, key.0, (&record.claim, terms))?;
            request.other_sets = other_sets(state, book, record);
            let tickets = state.tickets_of_claim(key.0, &key.1);
            let promised = tickets.map(mete_state::Ticket::slots).sum::<usize>();
            let offered = book.slots_of(key.0, &key.1);
            let priority = std::cmp::Reverse(rank.precedence());
            Some(Entry {
                request,
                position: (priority, rank.usage, record.submitted, key.clone()),
                remaining: record.remaining(),
                offered,
                pending: offered.max(u32::try_from(promised).unwrap_or(u32::MAX)),
                allowance: Allowance::default(),
            })
        });
        let old = self.claims.remove(key);
        let [before, after] = [&old, &new].map(|it| it.as_ref().map_or(0, |it| it.pending));
        self.count_nodes(old.as_ref(), new.as_ref(), (state, book));
        if let Some(old) = old {
            self.unlist(&old);
            self.count(&old, u64::saturating_sub);
            for (cap, _) in old
                .request
                .caps
                .iter()
                .filter(|_| new.is_none() || after > 0)
            {
                let counter = self.counters.get_mut(cap);
                if counter
                    .and_then(|it| it.kept.take_if(|it| it.position.3 == *key))
                    .is_some()
                {
                    self.mark_changed(cap);
                }
            }
            for (cap, _) in old.request.caps.iter().filter(|_| after < before) {
                self.released(cap, (before - after) as usize);
            }
        }
        if let Some(new) = new {
            self.count(&new, u64::saturating_add);
            for (cap, _) in new.request.caps.iter().filter(|_| after > before) {
                self.taken(cap);
            }
            self.claims.insert(key.clone(), new);
            self.unchecked.insert(key.clone());
        }
    }

    /// Replaces the nodes of a claim's offers and tickets under its caps.
    fn count_nodes(
        &mut self,
        old: Option<&Entry>,
        new: Option<&Entry>,
        (state, book): (&State, &OfferBook),
    ) {
        for (entry, is_new) in [(old, false), (new, true)] {
            let Some(entry) = entry.filter(|it| it.pending > 0) else {
                continue;
            };
            let key = &entry.position.3;
            for (cap, _) in entry.request.node_limits(state) {
                let nodes = &mut self.counters.entry(Arc::clone(cap)).or_default().nodes;
                nodes.remove(key);
                if is_new {
                    let tickets = state
                        .tickets_of_claim(key.0, &key.1)
                        .filter(|_| entry.offered < entry.remaining);
                    let places = tickets
                        .flat_map(|it| &it.places)
                        .filter(|it| !it.slots.is_empty());
                    let offered = book.slots_by_agent(key.0, &key.1).into_keys();
                    nodes.insert(
                        key.clone(),
                        places.map(|it| it.agent).chain(offered).collect(),
                    );
                }
                self.mark_changed(cap);
            }
        }
    }

    fn count(&mut self, entry: &Entry, combine: fn(u64, u64) -> u64) {
        let amounts = entry.request.amounts(entry.pending);
        for (cap, _) in &entry.request.caps {
            let counter = if amounts.is_empty() {
                self.counters.get_mut(cap)
            } else {
                let counter = self.counters.entry(Arc::clone(cap)).or_default();
                change(&mut counter.pending, &amounts, combine);
                counter.pending.retain(|_, it| *it > 0);
                Some(counter)
            };
            let Some(counter) = counter else { continue };
            if counter.pending.is_empty()
                && counter.held.is_empty()
                && counter.open.is_empty()
                && counter.nodes.is_empty()
                && counter.kept.is_none()
            {
                self.counters.remove(cap);
            }
        }
    }

    fn unlist(&mut self, entry: &Entry) {
        self.need_idle_room.remove(&entry.position.3);
        self.confined.remove(&entry.position.3);
        for (cap, _) in &entry.request.caps {
            if let Some(counter) = self.counters.get_mut(cap)
                && !counter.open.remove(&entry.position.3)
            {
                counter.held.remove(&entry.position);
            }
        }
    }

    fn list(&mut self, entry: &Entry) {
        let mut caps = entry
            .allowance
            .excess
            .iter()
            .chain(&entry.allowance.confined_by);
        if caps.any(|it| it.measure == mete_model::policy::Measure::Nodes && it.wanted > 1) {
            self.need_idle_room.insert(entry.position.3.clone());
        }
        if entry.allowance.confined_by.is_some() {
            self.confined.insert(entry.position.3.clone());
        }

        let blocking = entry.allowance.excess.as_ref().filter(|_| entry.is_held());
        for (cap, _) in &entry.request.caps {
            let counter = self.counters.entry(Arc::clone(cap)).or_default();
            if blocking.is_none() {
                counter.open.insert(entry.position.3.clone());
            } else if blocking.is_some_and(|it| it.cap == **cap) {
                // Only the cap that holds it can release it.
                counter.held.insert(entry.position.clone());
            }
        }
    }

    /// Notes that so many tasks no longer use a cap.
    pub(super) fn released(&mut self, cap: &Cap, tasks: usize) {
        self.mark_changed(cap);
        let Some(counter) = self.counters.get_mut(cap) else {
            return;
        };
        let queued = counter.held_queued.take();
        let queued = queued.filter(|it| it.0 == self.next_check).map(|it| it.1);
        debug_assert!(queued.as_ref().is_none_or(|last| {
            let mut skipped = counter.held.range(..=last);
            skipped.all(|it| self.unchecked.contains(&it.3))
        }));
        let rest = (queued.as_ref().map_or(Unbounded, Excluded), Unbounded);
        let last = (counter.held.range::<Position, _>(rest))
            .filter(|it| self.unchecked.insert(it.3.clone()))
            .take(tasks.saturating_mul(CHECKED_PER_RELEASE))
            .last();
        counter.held_queued = last.cloned().or(queued).map(|it| (self.next_check, it));
    }

    /// Notes that more of a cap is in use.
    fn taken(&mut self, cap: &Cap) {
        self.mark_changed(cap);
        let counter = self.counters.get_mut(cap);
        let Some(counter) = counter.filter(|it| it.open.len() <= MAX_CHECKED_AT_ONCE) else {
            return;
        };
        if counter.open_queued.replace(self.next_check) != Some(self.next_check) {
            self.unchecked.extend(counter.open.iter().cloned());
        }
        debug_assert!(counter.open.iter().all(|it| self.unchecked.contains(it)));
    }

    /// Has a cap's claims checked before the next full round.
    pub(super) fn mark_changed(&mut self, cap: &Cap) {
        if cap.key == Key::Preemptible {
            self.guarantees_changed();
        } else if let Some((cap, _)) = self.counters.get_key_value(cap) {
            self.changed.insert(Arc::clone(cap));
        }
    }

    /// Notes that the room for work that cannot be preempted may have changed, in any role.
    pub(super) fn guarantees_changed(&mut self) {
        let first = Cap::non_preemptible("");
        let caps = self.counters.range::<Cap, _>(&first..).map(|(cap, _)| cap);
        let caps = caps.take_while(|it| it.scope.kind == first.scope.kind);
        self.changed
            .extend(caps.filter(|it| it.key == Key::Preemptible).cloned());
    }

    /// The claims to check that a budget has moved into or out of the band `spill`.
    pub(super) fn with_other_band(&self, state: &State) -> Vec<ClaimKey> {
        let has_moved = |key: &ClaimKey| {
            let band = self.claims.get(key)?.request.band?;
            Some(
                band != state
                    .terms_of(key.0, &state.claim(key.0, &key.1)?.claim)
                    .band,
            )
        };
        let keys = self.unchecked.iter().take_while(|_| state.has_budgets());
        keys.filter(|it| has_moved(it) == Some(true))
            .cloned()
            .collect()
    }

    /// Has these claims checked.
    pub(super) fn recheck(&mut self, claims: Vec<ClaimKey>) {
        self.unchecked.extend(claims);
    }

    /// Has all claims under the changed caps checked.
    pub(super) fn sweep(&mut self) {
        self.unchecked.extend(self.need_idle_room.iter().cloned());
        for cap in std::mem::take(&mut self.changed) {
            if let Some(counter) = self.counters.get(&cap) {
                let held = counter.held.iter().map(|it| &it.3);
                self.unchecked.extend(held.chain(&counter.open).cloned());
            }
        }
    }

    /// Computes the allowances that may have changed. Returns each claim whose allowance has, and
    /// whether that shows in the view.
    pub(super) fn check(&mut self, state: &State) -> Vec<(ClaimKey, bool)> {
        let keys = std::mem::take(&mut self.unchecked);
        self.next_check = self.next_check.wrapping_add(1);
        let budget = Budget::new(self, state);
        let allowances = keys.into_iter().filter_map(|key| {
            let entry = self.claims.get(&key)?;
            let allowance = budget.allowance(
                &entry.request,
                Some(&entry.position),
                (entry.pending, entry.remaining),
            );
            (allowance != entry.allowance).then_some((key, allowance))
        });
        let mut changed = Vec::new();
        for (key, allowance) in allowances.collect::<Vec<_>>() {
            let Some(mut entry) = self.claims.remove(&key) else {
                continue;
            };
            let old = &entry.allowance;
            let is_visible = old.nodes != allowance.nodes
                || (old.tasks, &old.devices) != (allowance.tasks, &allowance.devices);
            self.unlist(&entry);
            entry.allowance = allowance;
            self.list(&entry);
            self.claims.insert(key.clone(), entry);
            changed.push((key, is_visible));
        }
        changed
    }
}

/// The minimum of the other sets that wait with a claim and have no offer or ticket.
fn other_sets(state: &State, book: &OfferBook, record: &ClaimRecord) -> Limits {
    let (framework, mut sum) = (record.framework, Limits::new());
    let sets = record.claim.terms.sets.as_ref();
    if sets.is_none_or(|it| (it.needed as usize) < it.claims.len()) {
        return sum;
    }
    for set in state.waiting_sets(record).map(|it| &it.claim) {
        let is_pending = book.slots_of(framework, &set.id) > 0
            || state.tickets_of_claim(framework, &set.id).next().is_some();
        let terms = state.terms_of(framework, set);
        if set.id != record.claim.id
            && !is_pending
            && let Some(request) = Request::of(state, framework, (set, &terms))
        {
            change(&mut sum, &request.amounts(terms.min), u64::saturating_add);
        }
    }
    sum
}

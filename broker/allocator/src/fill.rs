//! Progressive filling with weighted Dominant Resource Fairness (DRF).
//!
//! In each turn, the role with the smallest share gives a few tasks to the first claim of its
//! framework with the smallest share. The turn ends when the role's share passes the next step of a
//! fixed grid, or the framework's does if the role has several. The end of a turn never depends on
//! whether other claims fit, so unplaceable claims do not affect the order of other roles.

mod backfill;
mod booking;
mod passes;
mod sets;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use mete_model::{AgentId, ClaimId, FrameworkId, RolePath};

use crate::contend::{Contender, Domain, Head, Line, Occupancy, Outstanding, Rank, RoleState};
use crate::exhausted::Exhausted;
use crate::order::Scale;
use crate::place::GangShortfall;
use crate::quota::{Allowance, RoleTable};
use crate::round::{Limits, Pass};
use crate::scratch::{Exclusions, Found, Scratch, ShapeState};
use crate::search::Search;
use crate::share::{Share, Weight};
use crate::view::free::Free;
use crate::view::{ClaimView, Queue, QueueKey, ShapeEntry, View, Want};

#[derive(Clone, Debug)]
pub(crate) struct ExaminedClaim<'a> {
    pub(crate) framework: FrameworkId,
    pub(crate) id: &'a ClaimId,
    pub(crate) claim: &'a ClaimView,
    pub(crate) shape: usize,
    domain: Domain,
    pub(crate) placed: u32,
    /// The framework's offer cap stopped it.
    pub(crate) capped: bool,
    /// Its tasks have to start together, and there is no room for that.
    pub(crate) apart: Option<GangShortfall>,
    /// It would fit, but the room is reserved for others.
    pub(crate) kept: bool,
    /// It would fit, but for the quota of a device subclass.
    pub(crate) over_budget: bool,
    /// What was placed for it starts together or not at all.
    pub(crate) bundle: bool,
    /// The framework is disconnected or suppressed.
    pub(crate) away: bool,
    /// Nothing more can be done for it in this round.
    pub(crate) done: bool,
}

/// What a round wants to fill: touched claims everywhere, others on the dirty agents only.
#[derive(Debug, Default)]
pub(crate) struct Wanted {
    /// Every waiting claim on every agent.
    pub(crate) all: bool,
    /// By role and framework.
    pub(crate) touched: BTreeMap<(RolePath, FrameworkId), BTreeSet<QueueKey>>,
    /// Schedulable ones.
    pub(crate) agents: Vec<AgentId>,
}

/// The state of one round.
pub(crate) struct Fill<'a> {
    pub(crate) view: &'a View,
    pub(crate) scratch: Scratch<'a>,
    /// The current turn's search, reused to avoid allocations.
    search: Search,
    pub(crate) scale: Scale,
    pub(crate) shapes: Vec<ShapeState<'a>>,
    /// By the view's number of a shape: its place in `shapes`.
    shape_numbers: Vec<Option<usize>>,
    /// The same, for shapes whose claims are all looked at.
    open: Vec<Option<usize>>,
    wanted: &'a Wanted,
    /// The agents that are wanted, as they were before the round.
    dirty: Vec<Found>,
    contenders: Vec<Contender<'a>>,
    roles: Vec<RoleState<'a>>,
    /// By the view's number of a role: its place in `roles`.
    role_numbers: Vec<Option<usize>>,
    order: BinaryHeap<Rank<'a>>,
    /// In the order of frameworks.
    pub(crate) out: Vec<Outstanding<'a>>,
    /// The role tree, where anything but weights is set in it.
    pub(crate) role_table: Option<RoleTable>,
    pass: Pass,
    pub(crate) looked: Vec<ExaminedClaim<'a>>,
    /// Claims with a reservation that were served in this round, so their reservation is stale.
    pub(crate) served: Vec<(FrameworkId, &'a ClaimId)>,
    limits: Limits,
    /// Agents that were looked at to find out who contends.
    gathered: usize,
    pub(crate) unfinished: bool,
}

impl<'a> Fill<'a> {
    pub(crate) fn new(view: &'a View, wanted: &'a Wanted, limits: Limits) -> Self {
        let scale = Scale {
            capacity: view.capacity.amounts(),
            grid: view.grid(),
        };
        let mut scratch = Scratch::new(view);
        if wanted.all {
            scratch.exhausted = Exhausted::of(view);
        }
        let dirty = wanted.agents.iter();
        let dirty = dirty.filter_map(|agent| scratch.find(*agent)).collect();
        Self {
            view,
            scratch,
            search: Search::default(),
            scale,
            shapes: Vec::new(),
            shape_numbers: vec![None; view.shapes.end()],
            open: vec![None; view.shapes.end()],
            wanted,
            dirty,
            contenders: Vec::new(),
            roles: Vec::new(),
            role_numbers: vec![None; view.role_entries.end()],
            order: BinaryHeap::new(),
            out: Vec::new(),
            role_table: (view.promises > 0).then(|| RoleTable::of(view)),
            pass: Pass::Spill,
            looked: Vec::new(),
            served: Vec::new(),
            limits,
            gathered: 0,
            unfinished: false,
        }
    }

    /// Gives turns until nobody who contends can be served any more.
    fn take_turns(&mut self) {
        let ranks: Vec<Rank<'a>> = (0..self.roles.len())
            .filter_map(|number| self.rank(number))
            .collect();
        self.order = ranks.into();
        while let Some(Reverse((_, _, role))) = self.order.pop() {
            if self.is_over() {
                self.unfinished = true;
                return;
            }
            if self.nothing_left() {
                self.finish_served();
                return;
            }
            let next = self
                .roles
                .get_mut(role)
                .and_then(|role| role.line.pop_first());
            if let Some((_, _, contender)) = next {
                self.turn(contender);
                self.enter(contender);
            }
            let rank = self.rank(role);
            self.order.extend(rank);
        }
    }

    /// Whether only dirty agents count in this round, and nothing fits on them any more.
    fn nothing_left(&self) -> bool {
        !self.wanted.all
            && self.wanted.touched.is_empty()
            && self.shapes.iter().all(|shape| shape.dead_dirty)
    }

    /// Claims that got something and still want more will get no further turn.
    fn finish_served(&mut self) {
        for looked in &mut self.looked {
            looked.done |= looked.placed > 0;
        }
    }

    /// Marks shapes that no dirty agent has the numbers for any more; where a role may take room
    /// anywhere, those that fit nowhere.
    fn mark_dead(&mut self) {
        if self.wanted.all {
            return;
        }
        if self.role_table.is_some() {
            for shape in self.shapes.iter_mut().filter(|shape| !shape.dead) {
                shape.dead = self.scratch.search(shape, Exclusions::NOTHING).is_none();
                shape.dead_dirty = shape.dead;
            }
            return;
        }
        let now = |found: &Found| self.scratch.now(found).entry.free;
        let now: Vec<Free> = self.dirty.iter().map(now).collect();
        for shape in &mut self.shapes {
            let need = &shape.entry.need;
            shape.dead_dirty |= !now.iter().any(|free| free.covers(need));
        }
    }

    /// Whether the limits are reached.
    pub(crate) fn is_over(&self) -> bool {
        // What comes before the first turn has to be done in each round: it would never come.
        let examined = self.scratch.examined.saturating_sub(self.gathered);
        self.scratch.drafts.len() >= self.limits.placements || examined >= self.limits.agents
    }

    /// Finds who contends, and for what.
    fn gather(&mut self) {
        let view = self.view;
        let wanted = self.wanted;
        if !wanted.all && wanted.agents.is_empty() {
            let mut touched: Vec<_> = wanted.touched.iter().collect();
            touched.sort_unstable_by_key(|((role, framework), _)| (*framework, role));
            for ((role, framework), places) in touched {
                let queue = view.queue_of(*framework, role);
                if let Some(queue) = queue {
                    self.add_contender(*framework, queue, Some(places));
                }
            }
            return;
        }
        for (_, number, entry) in view.shapes.iter() {
            if wanted.all || self.role_table.is_some() || self.fits_dirty(entry) {
                let open = self.number(number);
                let is_dead = |at: &usize| self.shapes.get(*at).is_none_or(|shape| shape.dead);
                let open = open.filter(|at| wanted.all || !is_dead(at));
                if let Some(place) = self.open.get_mut(number) {
                    *place = open;
                }
            }
        }
        for (framework, queues) in &view.queues {
            for queue in queues {
                let touched = if wanted.touched.is_empty() {
                    None
                } else {
                    wanted.touched.get(&(queue.path.clone(), *framework))
                };
                self.add_contender(*framework, queue, touched);
            }
        }
    }

    /// Whether some dirty agent has the numbers for the shape.
    fn fits_dirty(&self, entry: &ShapeEntry) -> bool {
        let covers = |found: &Found| found.entry.free.covers(&entry.need);
        self.dirty.iter().any(covers)
    }

    /// The number of a shape in this round, a new one if it has none.
    fn number(&mut self, of_view: usize) -> Option<usize> {
        if let Some(number) = *self.shape_numbers.get(of_view)? {
            return Some(number);
        }
        let number = self.shapes.len();
        let view = self.view;
        let (want, entry) = (view.shapes.key(of_view)?, view.shapes.at(of_view)?);
        let mut state = self.scratch.shape(want, entry);
        // What fits nowhere from the start has no place in the order: its framework would wait
        // for the turn of a claim that cannot be served.
        state.dead = self.scratch.search(&state, Exclusions::NOTHING).is_none();
        state.dead_dirty = state.dead;
        self.shapes.push(state);
        *self.shape_numbers.get_mut(of_view)? = Some(number);
        Some(number)
    }

    /// The number of a claim's shape in this round.
    fn number_of(&mut self, claim: &ClaimView) -> Option<usize> {
        let (_, number) = self.view.shapes.find(&Want::of(claim))?;
        self.number(number)
    }

    fn add_contender(
        &mut self,
        framework: FrameworkId,
        queue: &'a Queue,
        touched: Option<&'a BTreeSet<QueueKey>>,
    ) {
        let domain = if self.wanted.all {
            Domain::All
        } else {
            Domain::Dirty
        };
        let is_open = |shape: usize| self.open.get(shape).is_some_and(Option::is_some);
        let mut sources = queue.sources.iter();
        if touched.is_none() && !sources.any(|source| is_open(source.shape)) {
            return;
        }
        if !queue.served {
            let of_all = queue.sources.iter().filter(|_| self.wanted.all);
            let places = of_all.flat_map(|source| source.places.iter());
            let places = touched.into_iter().flatten().chain(places);
            for place in places.collect::<Vec<_>>() {
                self.note(framework, place, (Domain::All, None), true);
            }
            return;
        }
        let (Some(role), Some(out)) = (self.role(queue), self.out_of(framework)) else {
            return;
        };
        let mut contender = Contender::new((framework, queue), (role, out), touched, domain);
        contender.hole = backfill::hole(self.view, &contender);
        self.contenders.push(contender);
    }

    /// The place of a queue's role in this round, a new one if it has none.
    fn role(&mut self, queue: &'a Queue) -> Option<usize> {
        let known = self.role_numbers.get_mut(queue.role)?;
        if known.is_none() {
            *known = Some(self.roles.len());
            let entry = self.view.role_entries.at(queue.role)?;
            self.roles
                .push(RoleState::new((&queue.path, queue.role), entry));
        }
        *known
    }

    /// The index of a framework's outstanding offers. Frameworks must be requested in id order.
    fn out_of(&mut self, framework: FrameworkId) -> Option<usize> {
        let last = self.out.last();
        if last.is_none_or(|last| last.framework != framework) {
            self.out.push(out_of(self.view, framework)?);
        }
        self.out.len().checked_sub(1)
    }

    /// Notes a claim as looked at.
    fn note(
        &mut self,
        framework: FrameworkId,
        place: &'a QueueKey,
        (domain, shape): (Domain, Option<usize>),
        away: bool,
    ) -> Option<usize> {
        let view = self.view;
        let claim = view.claim(framework, &place.claim)?;
        let shape = shape.or_else(|| self.number_of(claim))?;
        self.looked.push(ExaminedClaim {
            framework,
            id: &place.claim,
            claim,
            shape,
            domain,
            placed: 0,
            capped: false,
            apart: None,
            kept: false,
            over_budget: false,
            bundle: false,
            away,
            done: away,
        });
        Some(self.looked.len().saturating_sub(1))
    }

    /// Sets the contender's head to its next claim that may still fit somewhere.
    fn advance(&mut self, number: usize) {
        while let Some((head, source)) = self.next(number) {
            let dead = self.is_dead(number, &head);
            let Some(contender) = self.contenders.get(number) else {
                return;
            };
            let room = if dead {
                Allowance::WIDE
            } else {
                self.room(contender.queue.role, head.shape)
            };
            let is_last = self.pass == Pass::Spill;
            let is_touched = contender.touched.is_some() && head.domain == Domain::All;
            if !dead && room.tasks > 0 {
                if let Some(contender) = self.contenders.get_mut(number) {
                    contender.head = Some(head);
                }
                return;
            }
            if is_last && head.domain == Domain::All {
                if let Some(looked) = self.look(number, head) {
                    self.finish(looked);
                }
            } else if !is_touched && let Some(contender) = self.contenders.get_mut(number) {
                // All that follows in this source has the same shape: what was said of it stands.
                contender.close(source, &self.open);
            }
        }
    }

    /// Takes the next claim of a contender, and says from which source.
    fn next(&mut self, number: usize) -> Option<(Head<'a>, usize)> {
        loop {
            let contender = self.contenders.get_mut(number)?;
            contender.head = None;
            let next = contender.take_filling(self.view, &self.open)?;
            let is_touched = |places: &BTreeSet<QueueKey>| places.contains(next.place);
            if next.domain == Domain::Dirty && contender.touched.is_some_and(is_touched) {
                continue;
            }
            let framework = contender.framework;
            let shape = match next.shape {
                Some(shape) => shape,
                None => self.number_of(self.view.claim(framework, &next.place.claim)?)?,
            };
            let head = Head {
                place: next.place,
                domain: next.domain,
                shape,
                looked: None,
            };
            return Some((head, next.source));
        }
    }

    fn is_dead(&self, contender: usize, head: &Head<'_>) -> bool {
        let failed = self.contenders.get(contender).is_some_and(|contender| {
            let stay = contender.failed.get(&head.shape);
            stay.is_some_and(|stay| {
                let claim = self.view.claim(contender.framework, &head.place.claim);
                claim.is_none_or(|claim| Occupancy::of(claim).is_as_long(*stay))
            })
        });
        let dead = |shape: &ShapeState<'_>| match head.domain {
            Domain::All => shape.dead,
            Domain::Dirty => shape.dead_dirty,
        };
        failed || self.shapes.get(head.shape).is_none_or(dead)
    }

    fn finish(&mut self, looked: usize) {
        if let Some(looked) = self.looked.get_mut(looked) {
            looked.done = true;
        }
    }

    /// Puts a contender with a head into its role's line.
    fn enter(&mut self, number: usize) {
        let Some(contender) = self.contenders.get_mut(number) else {
            return;
        };
        let shape = contender.head.and_then(|head| self.shapes.get(head.shape));
        let Some(shape) = shape else {
            return;
        };
        let (held, task) = (&contender.held, &shape.entry.charge);
        contender.share = self.scale.share(held, task, Weight::ONE);
        if let Some(role) = self.roles.get_mut(contender.role) {
            role.line
                .insert((contender.share, contender.framework, number));
        }
    }

    /// The place in the order of a role with contenders.
    fn rank(&mut self, number: usize) -> Option<Rank<'a>> {
        let role = self.roles.get_mut(number)?;
        let (_, _, first) = role.line.first()?;
        let contender = self.contenders.get(*first)?;
        let head = contender.head?;
        let shape = self.shapes.get(head.shape)?;
        let task = &shape.entry.charge;
        let submitted = head.place.submitted;
        let role_table = self.role_table.as_ref();
        let turn = role_table.and_then(|it| it.turn(role.number, task, (self.pass, submitted)));
        let turn = turn.unwrap_or_else(|| {
            let share = self.scale.share(&role.held, task, role.weight);
            role.turn(share)
        });
        if self.pass != Pass::Owned && Self::is_repair(self.view, contender, head.place) {
            return Some(role.rank((false, Share::ZERO, submitted), number));
        }
        Some(role.rank(turn, number))
    }

    /// One turn of a contender: tasks of its head up to the next step, the cap, or what fits.
    fn turn(&mut self, number: usize) {
        let head = self
            .contenders
            .get(number)
            .and_then(|contender| contender.head);
        let Some(head) = head else {
            return;
        };
        let dead = self.is_dead(number, &head);
        if dead && head.domain == Domain::Dirty && head.looked.is_none() {
            // Others of this shape took what had changed: what was said of this claim stands.
            self.advance(number);
            return;
        }
        let Some(looked) = self.look(number, head) else {
            self.advance(number);
            return;
        };
        let jumps = self
            .contenders
            .get(number)
            .is_some_and(|it| self.would_jump(it));
        if let Some(looked) = self.looked.get_mut(looked).filter(|_| jumps && !dead) {
            (looked.capped, looked.done) = (true, true);
            self.advance(number);
            return;
        }
        let minds_others = |looked: &ExaminedClaim<'_>| looked.claim.terms.mind_others();
        if !dead && self.looked.get(looked).is_some_and(minds_others) {
            let is_fresh =
                |looked: &ExaminedClaim<'_>| looked.placed == 0 && looked.apart.is_none();
            if self.looked.get(looked).is_some_and(is_fresh) {
                self.place_sets(number, looked);
                self.move_front(number, looked);
                self.mark_dead();
            }
            if self.pass == Pass::Spill {
                self.finish(looked);
            }
            self.advance(number);
            return;
        }
        let most = if dead {
            0
        } else {
            self.most_of_turn(number, looked)
        };
        // Nothing for it in this pass: what it waits for is said in the last.
        let (mut placed, mut over) = (0, most == 0);
        if most > 0 {
            (placed, over) = self.place_some(number, looked, most);
            self.move_front(number, looked);
        }
        let full =
            |looked: &ExaminedClaim<'_>| looked.placed >= looked.claim.remaining || looked.capped;
        if head.domain == Domain::Dirty && (placed > 0 || self.role_table.is_none()) {
            self.mark_dead();
        }
        if over || self.looked.get(looked).is_none_or(full) {
            if self.pass == Pass::Spill {
                self.finish(looked);
            }
            self.advance(number);
        }
    }

    /// The index of a contender's head among the examined claims, added on first use.
    fn look(&mut self, number: usize, head: Head<'a>) -> Option<usize> {
        if head.looked.is_some() {
            return head.looked;
        }
        let contender = self.contenders.get(number)?;
        let (framework, known) = (contender.framework, contender.known.get(head.place));
        let shape = (head.domain, Some(head.shape));
        let looked = match known {
            Some(looked) => *looked,
            None => self.note(framework, head.place, shape, false)?,
        };
        let contender = self.contenders.get_mut(number)?;
        if self.pass != Pass::Spill || self.looked.get(looked)?.claim.terms.sets.is_some() {
            contender.known.insert(head.place, looked);
        }
        contender.head = Some(Head {
            looked: Some(looked),
            ..head
        });
        Some(looked)
    }

    /// How many tasks a turn may give to a claim.
    fn most_of_turn(&mut self, number: usize, looked: usize) -> u32 {
        let due = self.due(number, looked);
        let due = self.after_reservations(number, looked, due);
        let (Some(contender), Some(looked)) =
            (self.contenders.get(number), self.looked.get_mut(looked))
        else {
            return 0;
        };
        let (Some(role), Some(shape), Some(out)) = (
            self.roles.get(contender.role),
            self.shapes.get(looked.shape),
            self.out.get(contender.out),
        ) else {
            return 0;
        };
        let task = &shape.entry.charge;
        let room = self.scale.room(&out.amounts, shape.entry, out.halvings);
        looked.capped = room == 0;
        let remaining = looked.claim.remaining.saturating_sub(looked.placed);
        let of_role = match &self.role_table {
            Some(role_table) if self.pass != Pass::Spill => {
                role_table.tasks_in_turn(role.number, task, self.pass)
            }
            _ => self
                .scale
                .tasks_in_step(role.share, &role.held, task, role.weight.milli),
        };
        let of_own = self.tasks_in_own_step(contender, role.is_shared, task);
        remaining.min(room).min(due).min(of_role).min(of_own)
    }

    /// Tasks up to the framework's own next step. If it is alone in its role, only the kinds that
    /// the pass does not bound count, since other roles compete for them too.
    fn tasks_in_own_step(
        &self,
        contender: &Contender<'_>,
        is_shared: bool,
        task: &[(usize, u64)],
    ) -> u32 {
        let (share, held) = (contender.share, &contender.held);
        if is_shared {
            return self.scale.tasks_in_step(share, held, task, 1000);
        }
        let role_table = self.role_table.as_ref();
        let role_table = role_table.filter(|_| self.pass != Pass::Spill);
        let has_no_say = |kind| role_table.is_some_and(|it| !it.counts(kind, self.pass));
        let others = task.iter().copied().filter(|(kind, _)| has_no_say(*kind));
        let others: Vec<(usize, u64)> = others.collect();
        if others.is_empty() {
            return u32::MAX;
        }
        self.scale.tasks_in_step(share, held, &others, 1000)
    }

    /// Caps `due` so that the role's target and limits leave room for reservations that go first.
    pub(crate) fn after_reservations(&mut self, number: usize, looked: usize, due: u32) -> u32 {
        let (Some(role_table), Some(contender)) =
            (&self.role_table, self.contenders.get_mut(number))
        else {
            return due;
        };
        let Some(looked) = self.looked.get_mut(looked) else {
            return due;
        };
        let requester = looked.hidden(self.view, self.pass).requester;
        let shape = self.shapes.get(looked.shape);
        let Some((requester, shape)) = requester.filter(|_| due > 0).zip(shape) else {
            return due;
        };
        let task = (contender.queue.role, shape.entry.charge.as_slice());
        let beside = role_table.after_reservations(self.view, (&requester, &self.served), task);
        if beside == 0 {
            looked.kept = true;
            let stay = Occupancy::of(looked.claim);
            contender.failed.insert(looked.shape, stay);
        }
        due.min(beside)
    }

    /// How many tasks of a claim the quota and the free counted resources permit in this pass.
    fn due(&self, number: usize, looked: usize) -> u32 {
        let (contender, looked) = (self.contenders.get(number), self.looked.get(looked));
        let (Some(contender), Some(looked)) = (contender, looked) else {
            return u32::MAX;
        };
        let Some(shape) = self.shapes.get(looked.shape) else {
            return 0;
        };
        let taken = &self.scratch.taken;
        let pieces = self.view.tasks_with_pieces(shape.entry, taken);
        let Some(role_table) = &self.role_table else {
            return pieces;
        };
        let task = shape.entry.charge.as_slice();
        let due = role_table.room(contender.queue.role, task, self.pass);
        let ask = (contender.queue.role, task);
        let spare = role_table.spare((self.view, taken), ask, &looked.claim.terms, self.pass);
        due.tasks.min(spare).min(pieces)
    }
}

/// A framework's outstanding offers before the round.
pub(crate) fn out_of(view: &View, framework: FrameworkId) -> Option<Outstanding<'_>> {
    let entry = view.frameworks.get(&framework)?;
    Some(Outstanding {
        framework,
        amounts: Cow::Borrowed(&entry.offered),
        halvings: entry.view.cap_halvings,
    })
}

//! Progressive filling with weighted Dominant Resource Fairness (DRF).
//!
//! In each turn, the role with the smallest share gives a few tasks to the first claim of its
//! framework with the smallest share. The turn ends when the role's share passes the next step of a
//! fixed grid, or the framework's does if the role has several. The end of a turn never depends on
//! whether other claims fit, so unplaceable claims do not affect the order of other roles.

mod access;
mod backfill;
mod booking;
mod elastic;
mod passes;
mod sets;
mod tiers;

use std::borrow::Cow;
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use mete_model::{AgentId, ClaimId, FrameworkId, RolePath};

use crate::caps::{Caps, Uncapped};
use crate::contend::{
    Contender, ContenderHeap, Domain, Head, Occupancy, Outstanding, Rank, RoleState,
};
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
    /// The shared [`Caps`] bounded its last turn.
    pub(crate) meets_cap: bool,
    /// Set if too few of the tasks that must start together fit.
    pub(crate) shortfall: Option<GangShortfall>,
    /// It would fit, but the capacity is reserved for other claims.
    pub(crate) blocked_by_reservation: bool,
    /// It would fit, but exceeds the quota of a device subclass.
    pub(crate) over_budget: bool,
    /// Its tasks would fit together, but only on room that is kept for other roles.
    pub(crate) is_kept_off: bool,
    /// Its placements start together or not at all.
    pub(crate) bundle: bool,
    /// Its bundle may grow during the round.
    is_elastic: bool,
    /// The framework is disconnected or suppressed.
    pub(crate) inactive: bool,
    /// Nothing more can be done for it in this round.
    pub(crate) done: bool,
}

/// The scope of a round: touched claims on all agents, other claims on the dirty agents only.
#[derive(Debug, Default)]
pub(crate) struct Scope {
    /// Every waiting claim on every agent.
    pub(crate) all: bool,
    /// By role and framework.
    pub(crate) touched: BTreeMap<(RolePath, FrameworkId), BTreeSet<QueueKey>>,
    /// The schedulable dirty agents.
    pub(crate) agents: Vec<AgentId>,
}

/// The state of one round.
pub(crate) struct Fill<'a> {
    pub(crate) view: &'a View,
    pub(crate) caps: &'a dyn Caps,
    pub(crate) scratch: Scratch<'a>,
    /// The current turn's search, reused to avoid allocations.
    search: Search,
    pub(crate) scale: Scale,
    pub(crate) shapes: Vec<ShapeState<'a>>,
    /// Maps the view's shape indexes to indexes in `shapes`.
    shape_numbers: Vec<Option<usize>>,
    /// Like `shape_numbers`, but only for shapes whose claims are all examined.
    open: Vec<Option<usize>>,
    scope: &'a Scope,
    /// The dirty agents as they were before the round.
    dirty: Vec<Found>,
    contenders: Vec<Contender<'a>>,
    roles: Vec<RoleState<'a>>,
    /// Maps the view's role indexes to indexes in `roles`.
    role_numbers: Vec<Option<usize>>,
    order: BinaryHeap<Rank<'a>>,
    /// Sorted by framework.
    pub(crate) outstanding: Vec<Outstanding<'a>>,
    /// `None` if the roles set nothing but weights.
    pub(crate) role_table: Option<RoleTable>,
    /// Stands in for a missing `role_table` where targets are needed.
    targets: OnceCell<RoleTable>,
    /// The contender and examined claim of each elastic bundle.
    elastic: Vec<(usize, usize)>,
    pass: Pass,
    stage: passes::Stage,
    /// Set while only the higher tiers of jobs are served.
    tiers: Option<tiers::Floor<'a>>,
    pub(crate) examined: Vec<ExaminedClaim<'a>>,
    /// Claims with a reservation that were served in this round, so their reservation is stale.
    pub(crate) served: Vec<(FrameworkId, &'a ClaimId)>,
    limits: Limits,
    /// Agents examined while collecting the contenders.
    gathered: usize,
    pub(crate) unfinished: bool,
}

impl<'a> Fill<'a> {
    pub(crate) fn new(view: &'a View, scope: &'a Scope, limits: Limits) -> Self {
        let scale = Scale {
            capacity: view.capacity.amounts(),
            grid: view.grid(),
        };
        let mut scratch = Scratch::new(view);
        if scope.all {
            scratch.exhausted = Exhausted::of(view);
        }
        let dirty = scope.agents.iter();
        let dirty = dirty.filter_map(|agent| scratch.find(*agent)).collect();
        Self {
            view,
            caps: &Uncapped,
            scratch,
            search: Search::default(),
            scale,
            shapes: Vec::new(),
            shape_numbers: vec![None; view.shapes.end()],
            open: vec![None; view.shapes.end()],
            scope,
            dirty,
            contenders: Vec::new(),
            roles: Vec::new(),
            role_numbers: vec![None; view.role_entries.end()],
            order: BinaryHeap::new(),
            outstanding: Vec::new(),
            role_table: view.has_quota().then(|| RoleTable::of(view)),
            targets: OnceCell::new(),
            elastic: Vec::new(),
            pass: Pass::Spill,
            stage: passes::Stage::Main,
            tiers: None,
            examined: Vec::new(),
            served: Vec::new(),
            limits,
            gathered: 0,
            unfinished: false,
        }
    }

    /// Serves competing roles until no claim fits.
    fn take_turns(&mut self) {
        let contending = self
            .roles
            .iter()
            .filter(|it| it.contenders.first().is_some());
        let usage_ranks = contending.map(|it| it.usage_rank).filter(|it| *it > 0);
        let best = usage_ranks
            .clone()
            .min()
            .filter(|it| Some(*it) < usage_ranks.max());
        let ranks: Vec<Rank<'a>> = (0..self.roles.len())
            .filter_map(|index| self.rank(index, best))
            .collect();
        self.order = ranks.into();
        while let Some(Reverse((_, _, role))) = self.order.pop() {
            if self.is_at_work_limit() {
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
                .and_then(|role| role.contenders.pop_first());
            if let Some((_, _, contender)) = next {
                self.turn(contender);
                self.enter(contender);
            }
            let rank = self.rank(role, best);
            self.order.extend(rank);
        }
    }

    /// Whether only dirty agents count in this round, and nothing fits on them any more.
    fn nothing_left(&self) -> bool {
        !self.scope.all
            && self.scope.touched.is_empty()
            && self.shapes.iter().all(|shape| shape.dead_dirty)
    }

    /// Marks partly served claims as done.
    fn finish_served(&mut self) {
        for examined in &mut self.examined {
            examined.done |= examined.placed > 0;
        }
    }

    /// Marks shapes that no longer fit any dirty agent or, with quotas, any agent at all.
    fn mark_dead(&mut self) {
        if self.scope.all {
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

    /// Whether the work limits are reached.
    pub(crate) fn is_at_work_limit(&self) -> bool {
        // Every round repeats the setup, so counting it could prevent all progress.
        let agents_examined = self.scratch.agents_examined.saturating_sub(self.gathered);
        self.scratch.drafts.len() >= self.limits.placements || agents_examined >= self.limits.agents
    }

    /// Collects the contenders and their shapes.
    fn gather(&mut self) {
        let view = self.view;
        let scope = self.scope;
        if !scope.all && scope.agents.is_empty() {
            let mut touched: Vec<_> = scope.touched.iter().collect();
            touched.sort_unstable_by_key(|((role, framework), _)| (*framework, role));
            for ((role, framework), keys) in touched {
                let queue = view.queue_of(*framework, role);
                if let Some(queue) = queue {
                    self.add_contender(*framework, queue, Some(keys));
                }
            }
            return;
        }
        for (_, index, entry) in view.shapes.iter() {
            if scope.all || self.role_table.is_some() || self.fits_dirty(entry) {
                let open = self.number(index);
                let is_dead = |at: &usize| self.shapes.get(*at).is_none_or(|shape| shape.dead);
                let open = open.filter(|at| scope.all || !is_dead(at));
                if let Some(slot) = self.open.get_mut(index) {
                    *slot = open;
                }
            }
        }
        for (framework, queues) in &view.queues {
            for queue in queues {
                let touched = if scope.touched.is_empty() {
                    None
                } else {
                    scope.touched.get(&(queue.path.clone(), *framework))
                };
                self.add_contender(*framework, queue, touched);
            }
        }
    }

    /// Whether the free amounts of some dirty agent cover the shape.
    fn fits_dirty(&self, entry: &ShapeEntry) -> bool {
        let covers = |found: &Found| found.entry.free.covers(&entry.need);
        self.dirty.iter().any(covers)
    }

    /// The index of a shape in this round, added on first use.
    fn number(&mut self, of_view: usize) -> Option<usize> {
        if let Some(index) = *self.shape_numbers.get(of_view)? {
            return Some(index);
        }
        let index = self.shapes.len();
        let view = self.view;
        let (want, entry) = (view.shapes.key(of_view)?, view.shapes.at(of_view)?);
        let mut state = self.scratch.shape(want, entry);
        // A shape that fits nowhere stays out of the order, or its framework would wait for the
        // turn of a claim that cannot be served.
        state.dead = self.scratch.search(&state, Exclusions::NOTHING).is_none();
        state.dead_dirty = state.dead;
        self.shapes.push(state);
        *self.shape_numbers.get_mut(of_view)? = Some(index);
        Some(index)
    }

    /// The index of a claim's shape in this round.
    fn number_of(&mut self, claim: &ClaimView) -> Option<usize> {
        let (_, index) = self.view.shapes.find(&Want::of(claim))?;
        self.number(index)
    }

    fn add_contender(
        &mut self,
        framework: FrameworkId,
        queue: &'a Queue,
        touched: Option<&'a BTreeSet<QueueKey>>,
    ) {
        let domain = if self.scope.all {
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
            let of_all = queue.sources.iter().filter(|_| self.scope.all);
            let keys = of_all.flat_map(|source| source.keys.iter());
            let keys = touched.into_iter().flatten().chain(keys);
            for key in keys.collect::<Vec<_>>() {
                self.add_examined(framework, key, (Domain::All, None), true);
            }
            return;
        }
        let (Some(role), Some(outstanding)) = (self.role(queue), self.outstanding_of(framework))
        else {
            return;
        };
        let mut contender =
            Contender::new((framework, queue), (role, outstanding), touched, domain);
        contender.reservation = backfill::first_reservation(self.view, &contender);
        self.contenders.push(contender);
    }

    /// The index of a queue's role in this round, added on first use.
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
    fn outstanding_of(&mut self, framework: FrameworkId) -> Option<usize> {
        let last = self.outstanding.last();
        if last.is_none_or(|last| last.framework != framework) {
            self.outstanding.push(outstanding_of(self.view, framework)?);
        }
        self.outstanding.len().checked_sub(1)
    }

    /// Adds a claim to the examined ones and returns its index.
    fn add_examined(
        &mut self,
        framework: FrameworkId,
        key: &'a QueueKey,
        (domain, shape): (Domain, Option<usize>),
        inactive: bool,
    ) -> Option<usize> {
        let view = self.view;
        let claim = view.claim(framework, &key.claim)?;
        let shape = shape.or_else(|| self.number_of(claim))?;
        self.examined.push(ExaminedClaim {
            framework,
            id: &key.claim,
            claim,
            shape,
            domain,
            placed: 0,
            capped: false,
            meets_cap: false,
            shortfall: None,
            blocked_by_reservation: false,
            over_budget: false,
            is_kept_off: false,
            bundle: false,
            is_elastic: false,
            inactive,
            done: inactive,
        });
        Some(self.examined.len().saturating_sub(1))
    }

    /// Sets the contender's head to its next claim that may still fit somewhere.
    fn advance(&mut self, index: usize) {
        while let Some((head, source)) = self.next(index) {
            if self.is_below_floor(index, head.key) {
                return;
            }
            let dead = self.is_dead(index, &head);
            let Some(contender) = self.contenders.get(index) else {
                return;
            };
            let allowance = if dead {
                Allowance::UNLIMITED
            } else {
                self.allowance(contender.queue.role, head.shape)
            };
            let is_last = self.pass == Pass::Spill;
            let is_touched = contender.touched.is_some() && head.domain == Domain::All;
            if !dead && allowance.tasks > 0 {
                if let Some(contender) = self.contenders.get_mut(index) {
                    contender.head = Some(head);
                }
                return;
            }
            let is_explained = is_last && head.domain == Domain::All;
            if is_explained && let Some(examined) = self.examine(index, head) {
                self.finish(examined);
            }
            // Behind a reservation, a shorter claim of the same shape may still start.
            let is_hopeless = !dead || self.shapes.get(head.shape).is_some_and(|it| it.dead);
            let is_end = !is_explained || self.limits.explains_first_only && is_hopeless;
            if is_end
                && !is_touched
                && let Some(contender) = self.contenders.get_mut(index)
            {
                // The rest of this source has the same shape, so its earlier reasons still apply.
                contender.close(source, &self.open);
                contender
                    .window
                    .retain(|it| it.source != source || !is_hopeless);
            }
        }
    }

    /// Takes a contender's next claim, with the index of its source.
    fn next(&mut self, index: usize) -> Option<(Head<'a>, usize)> {
        loop {
            let contender = self.contenders.get_mut(index)?;
            contender.head = None;
            let next = contender.take_for_backfill(self.view, &self.open)?;
            let is_touched = |keys: &BTreeSet<QueueKey>| keys.contains(next.key);
            if next.domain == Domain::Dirty && contender.touched.is_some_and(is_touched) {
                continue;
            }
            let framework = contender.framework;
            let shape = match next.shape {
                Some(shape) => shape,
                None => self.number_of(self.view.claim(framework, &next.key.claim)?)?,
            };
            let head = Head {
                key: next.key,
                domain: next.domain,
                shape,
                examined: None,
            };
            return Some((head, next.source));
        }
    }

    fn is_dead(&self, contender: usize, head: &Head<'_>) -> bool {
        let failed = self.contenders.get(contender).is_some_and(|contender| {
            let failed = contender.failed.get(&head.shape);
            failed.is_some_and(|(occupancy, from)| {
                let claim = self.view.claim(contender.framework, &head.key.claim);
                from.is_none_or(|from| from <= head.key)
                    && claim.is_none_or(|claim| Occupancy::of(claim).is_as_long(*occupancy))
            })
        });
        let dead = |shape: &ShapeState<'_>| match head.domain {
            Domain::All => shape.dead,
            Domain::Dirty => shape.dead_dirty,
        };
        failed || self.shapes.get(head.shape).is_none_or(dead)
    }

    fn finish(&mut self, examined: usize) {
        if let Some(examined) = self.examined.get_mut(examined) {
            examined.done = true;
        }
    }

    /// Queues a contender in its role, if it has a head.
    fn enter(&mut self, index: usize) {
        let Some(contender) = self.contenders.get_mut(index) else {
            return;
        };
        let shape = contender.head.and_then(|head| self.shapes.get(head.shape));
        let Some(shape) = shape else {
            return;
        };
        let (held, task) = (&contender.held, &shape.entry.charge);
        contender.share = self.scale.share(held, task, Weight::ONE);
        if let Some(role) = self.roles.get_mut(contender.role) {
            role.contenders
                .insert((contender.share, contender.framework, index));
        }
    }

    /// The sort key of a role that has contenders.
    fn rank(&mut self, index: usize, best_usage: Option<u32>) -> Option<Rank<'a>> {
        let role = self.roles.get_mut(index)?;
        let (_, _, first) = role.contenders.first()?;
        let contender = self.contenders.get(*first)?;
        let head = contender.head?;
        let shape = self.shapes.get(head.shape)?;
        let task = &shape.entry.charge;
        let submitted = head.key.submitted;
        let role_table = self.role_table.as_ref();
        let pass_key =
            role_table.and_then(|it| it.pass_key(role.number, task, (self.pass, submitted)));
        let pass_key = pass_key.unwrap_or_else(|| {
            let share = self.scale.share(&role.held, task, role.weight);
            role.pass_key(share, submitted)
        });
        if self.pass == Pass::Owned {
            return Some(role.rank(pass_key, index));
        }
        if Self::is_repair(self.view, contender, head.key) {
            return Some(role.rank((false, Share::ZERO, submitted), index));
        }
        Some(role.rank_by_usage(pass_key, index, best_usage))
    }

    /// One turn of a contender: tasks of its head up to the next step, the cap, or what fits.
    fn turn(&mut self, index: usize) {
        let head = self
            .contenders
            .get(index)
            .and_then(|contender| contender.head);
        let Some(head) = head else {
            return;
        };
        let dead = self.is_dead(index, &head);
        if dead && head.domain == Domain::Dirty && head.examined.is_none() {
            // Other claims of this shape took the freed capacity, so its earlier reason still
            // applies.
            self.advance(index);
            return;
        }
        let Some(examined) = self.examine(index, head) else {
            self.advance(index);
            return;
        };
        let jumps = self
            .contenders
            .get(index)
            .is_some_and(|it| self.would_overtake(it));
        if let Some(examined) = self.examined.get_mut(examined).filter(|_| jumps && !dead) {
            (examined.capped, examined.done) = (true, true);
            self.advance(index);
            return;
        }
        let is_coupled = |examined: &ExaminedClaim<'_>| examined.claim.terms.mind_others();
        if !dead && self.examined.get(examined).is_some_and(is_coupled) {
            let is_fresh =
                |examined: &ExaminedClaim<'_>| examined.placed == 0 && examined.shortfall.is_none();
            if self.examined.get(examined).is_some_and(is_fresh) {
                self.place_sets(index, examined);
                self.move_front(index, examined);
                self.mark_dead();
            } else if self
                .examined
                .get(examined)
                .is_some_and(ExaminedClaim::can_grow)
            {
                let tasks = self.fair_tasks(index, examined).unwrap_or(u32::MAX);
                self.place_together(index, examined, booking::Part::Growth(tasks));
                self.move_front(index, examined);
                self.mark_dead();
            }
            if self.pass == Pass::Spill {
                self.finish(examined);
            }
            self.advance(index);
            return;
        }
        let max_tasks = if dead {
            0
        } else {
            self.max_tasks_in_turn(index, examined)
        };
        // It gets nothing in this pass. The last pass determines its waiting reason.
        let (mut placed, mut is_full) = (0, max_tasks == 0);
        if max_tasks > 0 {
            (placed, is_full) = self.place_tasks(index, examined, max_tasks);
            self.move_front(index, examined);
        }
        let full = |examined: &ExaminedClaim<'_>| {
            examined.placed >= examined.claim.remaining || examined.capped
        };
        if head.domain == Domain::Dirty && (placed > 0 || self.role_table.is_none()) {
            self.mark_dead();
        }
        if is_full || self.examined.get(examined).is_none_or(full) {
            if self.pass == Pass::Spill {
                self.finish(examined);
            }
            self.advance(index);
        }
    }

    /// The index of a contender's head among the examined claims, added on first use.
    fn examine(&mut self, index: usize, head: Head<'a>) -> Option<usize> {
        if head.examined.is_some() {
            return head.examined;
        }
        let contender = self.contenders.get(index)?;
        let (framework, existing) = (contender.framework, contender.examined_by_key.get(head.key));
        let shape = (head.domain, Some(head.shape));
        let examined = match existing {
            Some(examined) => *examined,
            None => self.add_examined(framework, head.key, shape, false)?,
        };
        let contender = self.contenders.get_mut(index)?;
        if self.pass != Pass::Spill || self.examined.get(examined)?.claim.terms.sets.is_some() {
            contender.examined_by_key.insert(head.key, examined);
        }
        contender.head = Some(Head {
            examined: Some(examined),
            ..head
        });
        Some(examined)
    }

    /// How many tasks a turn may give to a claim.
    fn max_tasks_in_turn(&mut self, index: usize, head: usize) -> u32 {
        let permitted = self.permitted_tasks(index, head);
        let permitted = self.after_reservations(index, head, permitted);
        let (Some(contender), Some(examined)) =
            (self.contenders.get(index), self.examined.get_mut(head))
        else {
            return 0;
        };
        let (Some(role), Some(shape), Some(outstanding)) = (
            self.roles.get(contender.role),
            self.shapes.get(examined.shape),
            self.outstanding.get(contender.outstanding),
        ) else {
            return 0;
        };
        let task = &shape.entry.charge;
        let under_cap = self
            .scale
            .tasks_under_cap(&outstanding.amounts, shape.entry, outstanding.halvings)
            .min(outstanding.room);
        examined.capped = under_cap == 0;
        let remaining = examined.claim.remaining.saturating_sub(examined.placed);
        let of_role = match &self.role_table {
            Some(role_table) if self.pass != Pass::Spill => {
                role_table.tasks_in_turn(role.number, task, self.pass)
            }
            _ => self
                .scale
                .tasks_in_step(role.share, &role.held, task, role.weight.milli),
        };
        let of_own = self.tasks_in_own_step(contender, role.is_shared, task);
        let tasks = remaining.min(under_cap).min(permitted);
        self.within_caps(head, tasks.min(of_role).min(of_own))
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
        let is_unbounded = |kind| role_table.is_some_and(|it| !it.counts(kind, self.pass));
        let others = task.iter().copied().filter(|(kind, _)| is_unbounded(*kind));
        let others: Vec<(usize, u64)> = others.collect();
        if others.is_empty() {
            return u32::MAX;
        }
        self.scale.tasks_in_step(share, held, &others, 1000)
    }

    /// Caps `permitted` so that the role's target and limits, and the counted resources, leave room
    /// for reservations that go first.
    pub(crate) fn after_reservations(
        &mut self,
        index: usize,
        examined: usize,
        permitted: u32,
    ) -> u32 {
        let contender = self.contenders.get_mut(index);
        let Some(contender) = contender.filter(|it| self.view.may_hold_back(&it.queue.path)) else {
            return permitted;
        };
        let Some(examined) = self.examined.get_mut(examined) else {
            return permitted;
        };
        let requester = examined
            .exclusions(self.view, self.stage.precedence(self.pass))
            .requester;
        let shape = self.shapes.get(examined.shape);
        let Some((requester, shape)) = requester.filter(|_| permitted > 0).zip(shape) else {
            return permitted;
        };
        let task = (contender.queue.role, shape.entry.charge.as_slice());
        let request = (&requester, self.served.as_slice());
        let counted = self
            .view
            .tasks_beside_counted(request, task.1, &self.scratch.taken);
        let counted = counted.map_or(u32::MAX, |(tasks, _)| tasks);
        examined.blocked_by_reservation |= counted < examined.claim.terms.min.min(permitted);
        let unreserved = self.role_table.as_ref().map_or(counted, |it| {
            it.after_reservations(self.view, request, task).min(counted)
        });
        if unreserved == 0 {
            examined.blocked_by_reservation = true;
            let occupancy = Occupancy::of(examined.claim);
            let from = contender.head.map(|it| it.key);
            contender.failed.insert(examined.shape, (occupancy, from));
        }
        permitted.min(unreserved)
    }
}

/// A framework's outstanding offers before the round.
pub(crate) fn outstanding_of(view: &View, framework: FrameworkId) -> Option<Outstanding<'_>> {
    let entry = view.frameworks.get(&framework)?;
    Some(Outstanding {
        framework,
        amounts: Cow::Borrowed(&entry.offered),
        halvings: entry.view.cap_halvings,
        room: view.offer_room.get(&framework).copied().unwrap_or(u32::MAX),
    })
}

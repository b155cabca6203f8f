//! The role tree as a table of usage, demand, guarantees and targets.
//!
//! Each role has a row (its *place*) and each resource kind a column. Rows are in path order, so
//! parents precede their children. Work charged directly to a role with children gets its own row,
//! as a child without guarantee or limit.

use std::collections::BTreeMap;

use mete_model::quota::{Charge, Kind};
use mete_model::{RolePath, Span};

use super::companions::rank;
use super::divide::{Member, divide};
use super::reserves::Reserves;
use crate::view::kinds::{Amounts, amount};
use crate::view::{RoleEntry, View, runs_when_empty};

/// What a framework that takes plain offers wants at the least, in milli-CPU.
const PLAIN_CPU: u64 = 1000;
const PLAIN_MEMORY: u64 = 1 << 30;

/// Amounts by role and kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rows {
    kinds: usize,
    cells: Vec<u64>,
}

impl Rows {
    pub(super) fn new(roles: usize, kinds: usize) -> Self {
        Self {
            kinds,
            cells: vec![0; roles.saturating_mul(kinds)],
        }
    }

    fn filled(&self, amount: u64) -> Self {
        Self {
            kinds: self.kinds,
            cells: vec![amount; self.cells.len()],
        }
    }

    pub(super) fn is_zero(&self) -> bool {
        self.cells.iter().all(|cell| *cell == 0)
    }

    fn at(&self, role: usize) -> usize {
        role.saturating_mul(self.kinds)
    }

    pub(crate) fn row(&self, role: usize) -> &[u64] {
        let from = self.at(role);
        let to = from.saturating_add(self.kinds);
        self.cells.get(from..to).unwrap_or_default()
    }

    pub(crate) fn get(&self, role: usize, kind: usize) -> u64 {
        let cell = self.cells.get(self.at(role).saturating_add(kind));
        cell.filter(|_| kind < self.kinds).copied().unwrap_or(0)
    }

    pub(crate) fn cell(&mut self, role: usize, kind: usize) -> Option<&mut u64> {
        let at = self.at(role).saturating_add(kind);
        self.cells.get_mut(at).filter(|_| kind < self.kinds)
    }

    pub(crate) fn add(&mut self, role: usize, kind: usize, more: u64) {
        if let Some(sum) = self.cell(role, kind) {
            *sum = sum.saturating_add(more);
        }
    }

    pub(super) fn set(&mut self, role: usize, kind: usize, amount: u64) {
        if let Some(cell) = self.cell(role, kind) {
            *cell = amount;
        }
    }
}

/// A role's place in the tree.
#[derive(Clone, Copy, Debug, Default)]
struct Node {
    /// Its number in the view.
    number: usize,
    above: Option<usize>,
    first_below: Option<usize>,
    next: Option<usize>,
    /// The work of the role above, which has children too.
    is_own_work: bool,
}

/// A role's number, what one task takes by kind, and how many tasks come later.
type Waits = (usize, Vec<(usize, u64)>, u32);

/// The role tree's figures at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoleTable {
    nodes: Vec<Node>,
    /// By the view's number of a role: the place that its work is charged to.
    places: Vec<Option<usize>>,
    first: Option<usize>,
    pub(super) kinds: usize,
    /// Held by the role and those below.
    pub(crate) held: Rows,
    pub(crate) guarantee: Rows,
    pub(crate) reserve: Rows,
    /// The largest number where none is set.
    limit: Rows,
    pub(crate) useful: Rows,
    pub(crate) kept: Rows,
    pub(crate) target: Rows,
    pub(crate) owned: Rows,
    /// `owned` plus the role's part of what its ancestors own beyond their children's guarantees.
    pub(crate) inherited: Rows,
    /// What each role holds and waits for; empty for roles with children.
    own: Rows,
    /// By kind: what is divided among the roles.
    pub(super) capacity: Amounts,
    /// By kind: what is free on tainted nodes that no waiting claim tolerates.
    pub(super) untolerated: Amounts,
    /// By kind: see [`rank`].
    pub(super) ranks: Vec<Option<u8>>,
    pub(super) reserves: Vec<Reserves>,
    guaranteed: Vec<bool>,
    managed: Vec<bool>,
    /// Held and waited for, within the limit.
    pub(crate) demand: Rows,
    /// Tasks that are due to roles and come later, while a pass is closed.
    pub(super) waits: Vec<Waits>,
    /// By kind: what is due to frameworks that must answer their offers first.
    pub(super) withheld: Amounts,
    /// By kind: the shortest grace of a role that has idle guarantee to lend.
    pub(super) graces: Vec<Option<Span>>,
}

impl RoleTable {
    pub(crate) fn of(view: &View) -> Self {
        let mut role_table = Self::tree(view);
        role_table.promise(view);
        role_table.demand(view);
        role_table.sum_up();
        role_table.hand_down(view);
        if view.promises > 0 {
            role_table.note_lenders(view);
            role_table.reserves = Reserves::of(&role_table, view);
            role_table.lower_limits(view);
        }
        role_table
    }

    fn tree(view: &View) -> Self {
        let kinds = view.kind_count();
        let mut places = vec![None; view.role_entries.end()];
        let mut nodes: Vec<Node> = Vec::new();
        let mut own_work = Vec::new();
        for (_, number, entry) in view.role_entries.iter() {
            if let Some(place) = places.get_mut(number) {
                *place = Some(nodes.len());
            }
            let above = entry.above.and_then(|above| *places.get(above)?);
            nodes.push(Node {
                number,
                above,
                ..Node::default()
            });
            if entry.below > 0 && (entry.has_work() || !view.takers.is_empty()) {
                own_work.push((number, nodes.len()));
                nodes.push(Node {
                    number,
                    above: nodes.len().checked_sub(1),
                    is_own_work: true,
                    ..Node::default()
                });
            }
        }
        for (number, leaf) in own_work {
            if let Some(place) = places.get_mut(number) {
                *place = Some(leaf);
            }
        }
        let untolerated = view.untolerated();
        let capacity = |kind| {
            let active = view.active.get(kind);
            active.saturating_sub(amount(&untolerated, kind))
        };
        let rows = Rows::new(nodes.len(), kinds);
        let mut role_table = Self {
            places,
            kinds,
            held: rows.clone(),
            guarantee: rows.clone(),
            reserve: rows.clone(),
            limit: rows.filled(u64::MAX),
            useful: rows.clone(),
            kept: rows.clone(),
            target: rows.clone(),
            owned: rows.clone(),
            demand: rows.clone(),
            inherited: rows.clone(),
            own: rows,
            capacity: (0..kinds).map(capacity).collect(),
            untolerated,
            ranks: (0..kinds).map(|kind| rank(view.kind_name(kind)?)).collect(),
            reserves: Vec::new(),
            guaranteed: vec![false; kinds],
            managed: vec![false; kinds],
            waits: Vec::new(),
            withheld: Vec::new(),
            graces: Vec::new(),
            nodes,
            first: None,
        };
        // From the last to the first, so that each list is in the order of paths.
        for place in role_table.places().rev() {
            let above = role_table.above(place);
            let first = above.and_then(|above| role_table.nodes.get(above)?.first_below);
            let next = if above.is_some() {
                first
            } else {
                role_table.first
            };
            if let Some(node) = role_table.nodes.get_mut(place) {
                node.next = next;
            }
            match above.and_then(|above| role_table.nodes.get_mut(above)) {
                Some(above) => above.first_below = Some(place),
                None => role_table.first = Some(place),
            }
        }
        role_table
    }

    /// All places, those above before those below.
    pub(crate) fn places(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    /// The view's number of the role at a place.
    pub(crate) fn number(&self, place: usize) -> Option<usize> {
        self.nodes.get(place).map(|node| node.number)
    }

    /// The settings and usage of the role at a place; own work has none of its own.
    pub(super) fn entry<'v>(&self, view: &'v View, place: usize) -> Option<&'v RoleEntry> {
        let node = self.nodes.get(place).filter(|node| !node.is_own_work)?;
        view.role_entries.at(node.number)
    }

    pub(super) fn is_own_work(&self, place: usize) -> bool {
        self.nodes.get(place).is_some_and(|node| node.is_own_work)
    }

    /// What no sibling can reclaim from a place: its effective guarantee or, for own work, the part
    /// of the role's guarantee that its children do not own.
    pub(super) fn firm(&self, place: usize, kind: usize) -> u64 {
        let Some(role) = self.above(place).filter(|_| self.is_own_work(place)) else {
            return self.owned.get(place, kind);
        };
        let children = self.below(Some(role));
        let children = children.map(|child| self.guarantee.get(child, kind));
        children.fold(self.guarantee.get(role, kind), u64::saturating_sub)
    }

    /// The place that a role's work is charged to, by the role's number in the view.
    pub(crate) fn place(&self, number: usize) -> Option<usize> {
        *self.places.get(number)?
    }

    pub(crate) fn above(&self, place: usize) -> Option<usize> {
        self.nodes.get(place)?.above
    }

    /// A place and all above it.
    pub(crate) fn path(&self, place: usize) -> impl Iterator<Item = usize> + '_ {
        std::iter::successors(Some(place), |place| self.above(*place))
    }

    pub(crate) fn is_leaf(&self, place: usize) -> bool {
        let node = self.nodes.get(place);
        node.is_some_and(|node| node.first_below.is_none())
    }

    /// The places directly below one, or at the top.
    fn below(&self, place: Option<usize>) -> impl Iterator<Item = usize> + '_ {
        let first = match place {
            Some(place) => self.nodes.get(place).and_then(|node| node.first_below),
            None => self.first,
        };
        std::iter::successors(first, |place| self.nodes.get(*place)?.next)
    }

    /// Whether some role is guaranteed something of a kind.
    pub(crate) fn is_guaranteed(&self, kind: usize) -> bool {
        self.guaranteed.get(kind).copied().unwrap_or(false)
    }

    /// Whether some role is guaranteed something of a kind, or limited in it.
    pub(crate) fn is_managed(&self, kind: usize) -> bool {
        self.managed.get(kind).copied().unwrap_or(false)
    }

    /// Guarantees and reserves: what is set, or the sum of those below; and what is owned of a
    /// class of devices is owned of the classes above it.
    fn promise(&mut self, view: &View) {
        if view.promises == 0 {
            return;
        }
        let classes = view.class_pairs();
        for place in self.places().rev() {
            let entry = self.entry(view, place);
            let promise = entry.and_then(|entry| entry.promise.as_deref());
            for (kind, amount) in promise
                .map(|it| it.guarantee.as_slice())
                .unwrap_or_default()
            {
                self.guarantee.set(place, *kind, *amount);
                for known in [&mut self.guaranteed, &mut self.managed] {
                    if let Some(known) = known.get_mut(*kind) {
                        *known |= *amount > 0;
                    }
                }
            }
            for (kind, amount) in promise.map(|it| it.reserve.as_slice()).unwrap_or_default() {
                self.reserve.set(place, *kind, *amount);
            }
            for (kind, amount) in promise.map(|it| it.limit.as_slice()).unwrap_or_default() {
                self.limit.set(place, *kind, *amount);
                if let Some(managed) = self.managed.get_mut(*kind) {
                    *managed = true;
                }
            }
            for rows in [&mut self.guarantee, &mut self.reserve] {
                with_classes(rows, place, &classes);
            }
            for kind in 0..self.kinds {
                let guarantee = self.guarantee.get(place, kind);
                let reserve = self.reserve.get(place, kind).min(guarantee);
                self.reserve.set(place, kind, reserve);
                if guarantee == 0 {
                    continue;
                }
                if let Some(above) = self.above(place) {
                    self.guarantee.add(above, kind, guarantee);
                    self.reserve.add(above, kind, reserve);
                }
            }
        }
    }

    /// What is held, and what waits and could run.
    fn demand(&mut self, view: &View) {
        for place in self.places() {
            let number = self.number(place).filter(|_| self.is_leaf(place));
            let entry = number.and_then(|number| view.role_entries.at(number));
            let held = entry.map(|entry| entry.held.as_slice()).unwrap_or_default();
            for (kind, held) in held.iter().enumerate() {
                self.held.add(place, kind, *held);
                self.own.add(place, kind, *held);
            }
        }
        let runs = runnable(view);
        let queues = view.queues.iter().flat_map(|(framework, queues)| {
            let known = view.frameworks.get(framework);
            let doubts = known.map_or(0, |framework| framework.view.doubts);
            queues.iter().map(move |queue| (queue, doubts))
        });
        for (queue, doubts) in queues.filter(|(queue, _)| queue.served) {
            let Some(place) = self.place(queue.role) else {
                continue;
            };
            for source in &queue.sources {
                let task = view.shapes.at(source.shape).map(|entry| &entry.charge);
                let Some(task) = task.filter(|_| runs.get(source.shape) == Some(&true)) else {
                    continue;
                };
                let least = view.shapes.key(source.shape);
                let least = least.map_or(1, |want| want.terms.min);
                if view.promises > 0 && self.is_above_limits(place, (task, least)) {
                    continue;
                }
                let tasks = believed(source.remaining, u64::from(least), doubts);
                for (kind, amount) in task {
                    let all = amount.saturating_mul(tasks);
                    self.own.add(place, *kind, all);
                }
            }
        }
        let least: Vec<(usize, u64)> = [(Kind::Cpu, PLAIN_CPU), (Kind::Memory, PLAIN_MEMORY)]
            .into_iter()
            .filter_map(|(kind, amount)| Some((view.number(&kind)?, amount)))
            .collect();
        for (role, _) in &view.takers {
            let number = view.role_entries.find(role).map(|(_, number)| number);
            if let Some(place) = number.and_then(|number| self.place(number)) {
                for (kind, amount) in &least {
                    self.own.add(place, *kind, *amount);
                }
            }
        }
    }

    /// Whether what starts together is alone more than a role on the path may ever hold.
    fn is_above_limits(&self, place: usize, (task, least): (&[(usize, u64)], u32)) -> bool {
        let least = u64::from(least);
        self.path(place).any(|place| {
            task.iter()
                .any(|(kind, amount)| amount.saturating_mul(least) > self.limit(place, *kind))
        })
    }

    /// The limit that is set for a role; the largest number if there is none.
    pub(crate) fn limit(&self, place: usize, kind: usize) -> u64 {
        self.limit.get(place, kind)
    }

    /// Adds up held and useful amounts from the leaves to the top. What is kept idle inside a role
    /// counts as useful to it, or it would be lent from above.
    fn sum_up(&mut self) {
        for place in self.places().rev() {
            for kind in 0..self.kinds {
                let wanted = self.useful.get(place, kind);
                let wanted = wanted.saturating_add(self.own.get(place, kind));
                let limit = self.limit(place, kind);
                let useful = wanted.min(limit);
                let asked = self.demand.get(place, kind);
                let asked = asked.saturating_add(self.own.get(place, kind)).min(limit);
                self.demand.set(place, kind, asked);
                let kept = self.reserve.get(place, kind).saturating_sub(useful);
                self.useful.set(place, kind, useful);
                self.kept.set(place, kind, kept);
                if let Some(above) = self.above(place) {
                    self.useful.add(above, kind, useful.saturating_add(kept));
                    self.demand.add(above, kind, asked);
                    let held = self.held.get(place, kind);
                    self.held.add(above, kind, held);
                }
            }
        }
    }

    /// Place, kind and amount for each amount of a role with all below it.
    pub(super) fn cells(
        &self,
        view: &View,
        by_role: &BTreeMap<RolePath, Charge>,
    ) -> Vec<(usize, usize, u64)> {
        let mut cells = Vec::new();
        for (role, amounts) in by_role {
            let place = view.role_entries.find(role);
            let place = place.and_then(|(_, number)| self.place(number));
            let mut path = place.into_iter().flat_map(|place| self.path(place));
            let place = path.find(|place| !self.is_own_work(*place));
            let cell = |(kind, amount)| Some((place?, view.number(kind)?, amount));
            cells.extend(amounts.iter().filter_map(cell));
        }
        cells
    }

    /// Takes what open tickets count on off the limits, or other claims would use it meanwhile.
    fn lower_limits(&mut self, view: &View) {
        for (place, kind, amount) in self.cells(view, &view.promised.under_limits) {
            let limit = self.limit(place, kind).saturating_sub(amount);
            self.limit.set(place, kind, limit);
        }
    }

    /// Divides what there is among the roles at the top, and what each gets among those below.
    fn hand_down(&mut self, view: &View) {
        for kind in 0..self.kinds {
            self.divide_among(view, None, kind);
        }
        for place in self.places() {
            if !self.is_leaf(place) {
                for kind in 0..self.kinds {
                    self.divide_among(view, Some(place), kind);
                }
            }
        }
    }

    fn divide_among(&mut self, view: &View, above: Option<usize>, kind: usize) {
        let (all, inherited) = match above {
            Some(above) => (
                self.target.get(above, kind),
                self.inherited.get(above, kind),
            ),
            None => (amount(&self.capacity, kind), 0),
        };
        if all == 0 {
            return;
        }
        let mut at: Vec<usize> = Vec::new();
        let mut members: Vec<Member> = Vec::new();
        for place in self.below(above) {
            let (useful, kept) = (self.useful.get(place, kind), self.kept.get(place, kind));
            if useful == 0 && kept == 0 {
                continue;
            }
            let entry = self.entry(view, place);
            let promise = entry.and_then(|entry| entry.promise.as_deref());
            at.push(place);
            members.push(Member {
                useful,
                guarantee: self.guarantee.get(place, kind),
                reserve: self.reserve.get(place, kind),
                weight_milli: entry.map_or(1000, |entry| entry.weight.milli),
                tier: promise.map_or(0, |promise| promise.tier),
            });
        }
        let mut owned: u64 = 0;
        for (place, part) in at.iter().zip(divide(all, &members)) {
            self.target.set(*place, kind, part.target);
            self.owned.set(*place, kind, part.owned);
            self.inherited.set(*place, kind, part.owned);
            owned = owned.saturating_add(part.owned);
        }
        if inherited > owned {
            for (place, part) in at.iter().zip(divide(inherited, &members)) {
                self.inherited.set(*place, kind, part.target);
            }
        }
    }
}

/// By the view's number of a shape: whether its tasks, as many as start together, could run if
/// nothing else did. Of gangs only the amounts are looked at.
fn runnable(view: &View) -> Vec<bool> {
    let is_runnable = |shape| {
        let known = view.shapes.key(shape).zip(view.shapes.at(shape));
        known.is_some_and(|(want, entry)| {
            let least = u64::from(want.terms.min);
            let is_there = |(kind, amount): &(usize, u64)| {
                amount.saturating_mul(least) <= view.active.get(*kind)
            };
            entry.charge.iter().all(is_there) && runs_when_empty(view, want, &entry.need)
        })
    };
    (0..view.shapes.end()).map(is_runnable).collect()
}

/// The waiting tasks that count as demand, halved once per penalty. One task or gang always counts,
/// or a framework with a single large task could never recover.
fn believed(waiting: u64, least: u64, doubts: u32) -> u64 {
    let rest = waiting.checked_shr(doubts).unwrap_or(0);
    rest.max(least.max(1)).min(waiting)
}

/// Raises each class to the sum of those directly below it. `classes` are pairs of a class and the
/// one above it, the longest first.
fn with_classes(rows: &mut Rows, place: usize, classes: &[(usize, usize)]) {
    if classes
        .iter()
        .all(|(class, _)| rows.get(place, *class) == 0)
    {
        return;
    }
    let mut below = vec![0_u64; rows.kinds];
    for (class, above) in classes {
        let sum = below.get(*class).copied().unwrap_or(0);
        let amount = rows.get(place, *class).max(sum);
        rows.set(place, *class, amount);
        if let Some(sum) = below.get_mut(*above) {
            *sum = sum.saturating_add(amount);
        }
    }
    for (kind, sum) in below.into_iter().enumerate() {
        let amount = rows.get(place, kind).max(sum);
        rows.set(place, kind, amount);
    }
}

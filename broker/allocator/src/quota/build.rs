//! Builds the role table of a view: loads the quotas and the demand, and divides the capacity.

use mete_model::quota::Kind;

use super::divide::{Member, divide};
use super::guarantees::leads;
use super::ownership::is_gpu;
use super::role_table::{Node, ReservedRoom, Reserves, RoleTable, Rows, TenancySums, Weighting};
use crate::view::kinds::{Amounts, add, amount};
use crate::view::priorities::corrected;
use crate::view::{View, runs_when_empty};

/// The assumed demand of a framework that takes plain offers, in milli-CPU.
const PLAIN_CPU: u64 = 1000;
const PLAIN_MEMORY: u64 = 1 << 30;

impl RoleTable {
    pub(crate) fn of(view: &View) -> Self {
        Self::build(view, Weighting::ByUsage)
    }

    pub(super) fn build(view: &View, weighting: Weighting) -> Self {
        let mut role_table = Self::tree(view);
        role_table.weighting = weighting;
        role_table.load_quotas(view);
        role_table.demand(view);
        role_table.sum_up();
        role_table.load_tenancies(view);
        role_table.divide_top_down(view, Self::divide_amounts);
        if view.has_owned_nodes() {
            role_table.manage_node_kinds(view);
            role_table.divide_top_down(view, Self::divide_with_nodes);
        }
        if view.roles_with_quota > 0 {
            role_table.find_lender_graces(view);
            role_table.reserves = Reserves::of(&role_table, view);
            role_table.lower_limits(view);
        }
        role_table
    }

    fn tree(view: &View) -> Self {
        let kinds = view.kind_count();
        let mut rows = vec![None; view.role_entries.end()];
        let mut nodes: Vec<Node> = Vec::with_capacity(rows.len());
        let mut own_work = Vec::new();
        for (_, number, entry) in view.role_entries.iter() {
            if let Some(row) = rows.get_mut(number) {
                *row = Some(nodes.len());
            }
            let parent = entry.parent.and_then(|parent| *rows.get(parent)?);
            nodes.push(Node {
                number,
                parent,
                ..Node::default()
            });
            if entry.children > 0 && (entry.has_work() || !view.takers.is_empty()) {
                own_work.push((number, nodes.len()));
                nodes.push(Node {
                    number,
                    parent: nodes.len().checked_sub(1),
                    is_own_work: true,
                    ..Node::default()
                });
            }
        }
        for (number, leaf) in own_work {
            if let Some(row) = rows.get_mut(number) {
                *row = Some(leaf);
            }
        }
        let untolerated = view.untolerated();
        let capacity = |kind| {
            let active = view.active.get(kind);
            active.saturating_sub(amount(&untolerated, kind))
        };
        let zeros = Rows::new(nodes.len(), kinds);
        let mut role_table = Self {
            rows,
            kinds,
            held: zeros.clone(),
            guarantee: zeros.clone(),
            reserve: zeros.clone(),
            limit: zeros.filled(u64::MAX),
            useful: zeros.clone(),
            idle_reserve: zeros.clone(),
            target: zeros.clone(),
            owned: zeros.clone(),
            demand: zeros.clone(),
            inherited: zeros.clone(),
            own: zeros,
            capacity: (0..kinds).map(capacity).collect(),
            untolerated,
            leads: leads(view),
            classes: Vec::new(),
            tenancy: TenancySums::default(),
            reserved_room: ReservedRoom::default(),
            wanted: Amounts::new(),
            withheld_guarantees: Amounts::new(),
            due: Rows::default(),
            reserves: Vec::new(),
            guaranteed: vec![false; kinds],
            managed: vec![false; kinds],
            weighting: Weighting::Configured,
            withheld_tasks: Vec::new(),
            withheld: Vec::new(),
            graces: Vec::new(),
            nodes,
            first: None,
        };
        // In reverse, so that each list of siblings is in path order.
        for row in role_table.rows().rev() {
            let parent = role_table.parent(row);
            let first = parent.and_then(|parent| role_table.nodes.get(parent)?.first_child);
            let next = if parent.is_some() {
                first
            } else {
                role_table.first
            };
            if let Some(node) = role_table.nodes.get_mut(row) {
                node.next = next;
            }
            match parent.and_then(|parent| role_table.nodes.get_mut(parent)) {
                Some(parent) => parent.first_child = Some(row),
                None => role_table.first = Some(row),
            }
        }
        role_table
    }

    fn weight_milli(&self, view: &View, row: usize) -> u32 {
        let role = self.number(row).and_then(|it| view.role_entries.at(it));
        let (weight, steps) = role.map_or((1000, 0), |it| {
            if self.is_own_work(row) {
                (1000, it.priority.own_steps)
            } else {
                (it.weight.milli, it.priority.steps)
            }
        });
        corrected(
            weight,
            if self.weighting == Weighting::ByUsage {
                steps
            } else {
                0
            },
        )
    }

    /// Loads guarantees, reserves and limits. An unset guarantee or reserve is the sum of the
    /// children's, and that of a device class also counts in its parent classes.
    fn load_quotas(&mut self, view: &View) {
        if view.roles_with_quota == 0 {
            return;
        }
        let classes = view.class_pairs();
        for row in self.rows().rev() {
            let entry = self.entry(view, row);
            let settings = entry.and_then(|entry| entry.settings.as_deref());
            for (kind, amount) in settings
                .map(|it| it.guarantee.as_slice())
                .unwrap_or_default()
            {
                self.guarantee.set(row, *kind, *amount);
                for known in [&mut self.guaranteed, &mut self.managed] {
                    if let Some(known) = known.get_mut(*kind) {
                        *known |= *amount > 0;
                    }
                }
            }
            for (kind, amount) in settings.map(|it| it.reserve.as_slice()).unwrap_or_default() {
                self.reserve.set(row, *kind, *amount);
            }
            for (kind, amount) in settings.map(|it| it.limit.as_slice()).unwrap_or_default() {
                self.limit.set(row, *kind, *amount);
                if let Some(managed) = self.managed.get_mut(*kind) {
                    *managed = true;
                }
            }
            for rows in [&mut self.guarantee, &mut self.reserve] {
                with_classes(rows, row, &classes);
            }
            for kind in 0..self.kinds {
                let guarantee = self.guarantee.get(row, kind);
                let reserve = self.reserve.get(row, kind).min(guarantee);
                self.reserve.set(row, kind, reserve);
                if guarantee == 0 {
                    continue;
                }
                if let Some(parent) = self.parent(row) {
                    self.guarantee.add(parent, kind, guarantee);
                    self.reserve.add(parent, kind, reserve);
                } else {
                    add(&mut self.wanted, kind, reserve);
                }
            }
        }
        for (model, class) in &classes {
            if self.is_guaranteed(*model)
                && let Some(guaranteed) = self.guaranteed.get_mut(*class)
            {
                *guaranteed = true;
            }
        }
        self.classes = classes;
    }

    /// Owned nodes make CPUs and GPUs subject to targets, as guaranteed amounts do.
    fn manage_node_kinds(&mut self, view: &View) {
        for (_, kind) in view
            .numbered_kinds()
            .filter(|it| *it.0 == Kind::Cpu || is_gpu(it.0))
        {
            if self.node_capacity(kind) > 0
                && let Some(managed) = self.managed.get_mut(kind)
            {
                *managed = true;
            }
        }
    }

    /// Loads the usage, and the demand of waiting claims that could run.
    fn demand(&mut self, view: &View) {
        for row in self.rows() {
            let number = self.number(row).filter(|_| self.is_leaf(row));
            let entry = number.and_then(|number| view.role_entries.at(number));
            let held = entry.map(|entry| entry.held.as_slice()).unwrap_or_default();
            for (kind, held) in held.iter().enumerate() {
                self.held.add(row, kind, *held);
                self.own.add(row, kind, *held);
            }
        }
        let runs = runnable(view);
        let queues = view.queues.iter().flat_map(|(framework, queues)| {
            let known = view.frameworks.get(framework);
            let penalties = known.map_or(0, |framework| framework.view.penalties);
            queues.iter().map(move |queue| (queue, penalties))
        });
        for (queue, penalties) in queues.filter(|(queue, _)| queue.served) {
            let Some(row) = self.row(queue.role) else {
                continue;
            };
            for source in &queue.sources {
                let task = view.shapes.at(source.shape).map(|entry| &entry.charge);
                let Some(task) = task.filter(|_| runs.get(source.shape) == Some(&true)) else {
                    continue;
                };
                let min_tasks = view.shapes.key(source.shape);
                let min_tasks = min_tasks.map_or(1, |want| want.terms.min);
                if view.roles_with_quota > 0 && self.is_above_limits(row, (task, min_tasks)) {
                    continue;
                }
                let tasks = discounted_demand(source.remaining, u64::from(min_tasks), penalties);
                for (kind, amount) in task {
                    let all = amount.saturating_mul(tasks);
                    self.own.add(row, *kind, all);
                }
            }
        }
        let plain_demand: Vec<(usize, u64)> =
            [(Kind::Cpu, PLAIN_CPU), (Kind::Memory, PLAIN_MEMORY)]
                .into_iter()
                .filter_map(|(kind, amount)| Some((view.number(&kind)?, amount)))
                .collect();
        for (role, _) in &view.takers {
            let number = view.role_entries.find(role).map(|(_, number)| number);
            if let Some(row) = number.and_then(|number| self.row(number)) {
                for (kind, amount) in &plain_demand {
                    self.own.add(row, *kind, *amount);
                }
            }
        }
    }

    /// Whether `min_tasks` tasks alone exceed a limit on the row's path.
    fn is_above_limits(&self, row: usize, (task, min_tasks): (&[(usize, u64)], u32)) -> bool {
        let min_tasks = u64::from(min_tasks);
        self.path(row).any(|row| {
            task.iter()
                .any(|(kind, amount)| amount.saturating_mul(min_tasks) > self.limit(row, *kind))
        })
    }

    /// Sums usage and demand from the leaves up. An idle reserve counts as its parent's demand, or
    /// the parent would lend it.
    fn sum_up(&mut self) {
        for row in self.rows().rev() {
            for kind in 0..self.kinds {
                add(&mut self.wanted, kind, self.own.get(row, kind));
                let wanted = self.useful.get(row, kind);
                let wanted = wanted.saturating_add(self.own.get(row, kind));
                let limit = self.limit(row, kind);
                let useful = wanted.min(limit);
                let demand = self.demand.get(row, kind);
                let demand = demand.saturating_add(self.own.get(row, kind)).min(limit);
                self.demand.set(row, kind, demand);
                let idle_reserve = self.reserve.get(row, kind).saturating_sub(useful);
                self.useful.set(row, kind, useful);
                self.idle_reserve.set(row, kind, idle_reserve);
                if let Some(parent) = self.parent(row) {
                    self.useful
                        .add(parent, kind, useful.saturating_add(idle_reserve));
                    self.demand.add(parent, kind, demand);
                    let held = self.held.get(row, kind);
                    self.held.add(parent, kind, held);
                }
            }
        }
    }

    /// Subtracts the quota that open tickets rely on from the limits, so that other claims cannot
    /// use it.
    fn lower_limits(&mut self, view: &View) {
        for (row, kind, amount) in self.cells(view, &view.promised.under_limits) {
            let limit = self.limit(row, kind).saturating_sub(amount);
            self.limit.set(row, kind, limit);
        }
    }

    /// Divides the capacity among the top-level roles, and each role's target among its children.
    fn divide_top_down(
        &mut self,
        view: &View,
        divide: impl Fn(&mut Self, &View, Option<usize>, usize),
    ) {
        for kind in 0..self.kinds {
            divide(self, view, None, kind);
        }
        for row in self.rows() {
            if !self.is_leaf(row) {
                for kind in 0..self.kinds {
                    divide(self, view, Some(row), kind);
                }
            }
        }
    }

    /// Divides the capacity outside owned nodes.
    fn divide_amounts(&mut self, view: &View, parent: Option<usize>, kind: usize) {
        let (all, inherited) = match parent {
            Some(parent) => (
                self.target.get(parent, kind),
                self.inherited.get(parent, kind),
            ),
            None if view.has_owned_nodes() => (
                amount(&self.capacity, kind).saturating_sub(self.node_capacity(kind)),
                0,
            ),
            None => (amount(&self.capacity, kind), 0),
        };
        if all == 0 {
            return;
        }
        let (member_rows, mut members) = self.members(view, parent, kind);
        if view.has_owned_nodes() {
            for (row, member) in member_rows.iter().zip(&mut members) {
                member.useful = member
                    .useful
                    .saturating_sub(self.tenancy.resident.get(*row, kind));
            }
        }
        let mut owned: u64 = 0;
        for (row, part) in member_rows.iter().zip(divide(all, &members)) {
            self.target.set(*row, kind, part.target);
            self.owned.set(*row, kind, part.owned);
            self.inherited.set(*row, kind, part.owned);
            owned = owned.saturating_add(part.owned);
        }
        if inherited > owned {
            for (row, part) in member_rows.iter().zip(divide(inherited, &members)) {
                self.inherited.set(*row, kind, part.target);
            }
        }
    }

    /// Raises the targets to the whole capacity, with each role's nodes added to what it owns.
    fn divide_with_nodes(&mut self, view: &View, parent: Option<usize>, kind: usize) {
        let all = parent.map_or(amount(&self.capacity, kind), |it| self.target.get(it, kind));
        let (rows, mut members) = self.members(view, parent, kind);
        for (row, member) in rows.iter().zip(&mut members) {
            member.guarantee = self
                .owned
                .get(*row, kind)
                .max(member.reserve)
                .saturating_add(self.tenancy.capacity.get(*row, kind));
        }
        for (row, part) in rows.iter().zip(divide(all, &members)) {
            self.target.set(*row, kind, part.target);
        }
    }

    /// The children that want or reserve a kind, with their rows.
    fn members(
        &self,
        view: &View,
        parent: Option<usize>,
        kind: usize,
    ) -> (Vec<usize>, Vec<Member>) {
        let count = self.children(parent).count();
        let mut member_rows: Vec<usize> = Vec::with_capacity(count);
        let mut members: Vec<Member> = Vec::with_capacity(count);
        for row in self.children(parent) {
            let (useful, idle_reserve) =
                (self.useful.get(row, kind), self.idle_reserve.get(row, kind));
            if useful == 0 && idle_reserve == 0 {
                continue;
            }
            let entry = self.entry(view, row);
            let settings = entry.and_then(|entry| entry.settings.as_deref());
            member_rows.push(row);
            members.push(Member {
                useful,
                guarantee: self.guarantee.get(row, kind),
                reserve: self.reserve.get(row, kind),
                weight_milli: self.weight_milli(view, row),
                tier: settings
                    .filter(|_| self.weighting != Weighting::WithoutTiers)
                    .map_or(0, |settings| settings.tier),
            });
        }
        (member_rows, members)
    }
}

/// For each shape of the view, whether its minimum could run in an empty cluster. For gangs, only
/// the amounts are checked.
fn runnable(view: &View) -> Vec<bool> {
    let is_runnable = |shape| {
        let known = view.shapes.key(shape).zip(view.shapes.at(shape));
        known.is_some_and(|(want, entry)| {
            let min_tasks = u64::from(want.terms.min);
            let is_available = |(kind, amount): &(usize, u64)| {
                amount.saturating_mul(min_tasks) <= view.active.get(*kind)
            };
            entry.charge.iter().all(is_available) && runs_when_empty(view, want, &entry.need)
        })
    };
    (0..view.shapes.end()).map(is_runnable).collect()
}

/// The waiting tasks that count as demand, halved once per penalty. One task or gang always counts,
/// or a framework with a single large task could never recover.
fn discounted_demand(waiting: u64, min_tasks: u64, penalties: u32) -> u64 {
    let rest = waiting.checked_shr(penalties).unwrap_or(0);
    rest.max(min_tasks.max(1)).min(waiting)
}

/// Raises each class to the sum of its subclasses. `classes` holds (class, parent) pairs, deepest
/// first.
fn with_classes(rows: &mut Rows, row: usize, classes: &[(usize, usize)]) {
    if classes.iter().all(|(class, _)| rows.get(row, *class) == 0) {
        return;
    }
    let mut children = vec![0_u64; rows.kinds];
    for (class, parent) in classes {
        let sum = children.get(*class).copied().unwrap_or(0);
        let amount = rows.get(row, *class).max(sum);
        rows.set(row, *class, amount);
        if let Some(sum) = children.get_mut(*parent) {
            *sum = sum.saturating_add(amount);
        }
    }
    for (kind, sum) in children.into_iter().enumerate() {
        let amount = rows.get(row, kind).max(sum);
        rows.set(row, kind, amount);
    }
}

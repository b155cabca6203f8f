//! Bounds how many tasks a role may get in each pass of a round, and orders the roles within a
//! pass.

use mete_model::{ClaimId, ClaimTerms, FrameworkId, RolePath, Span};

use super::guarantees::{Models, Reach};
use super::role_table::{Lead, Reserves, RoleTable, RoleTask, Rows};
use crate::round::{Bound, Pass};
use crate::share::Share;
use crate::view::kinds::{Sums, add, amount};
use crate::view::{QuotaBound, Requester, ReservedQuota, View};

/// One turn gives a role this fraction of its entitlement, or one task if that is more.
const TURNS_PER_PASS: u64 = 8;

/// The bound that one more task of a claim would exceed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TightestBound {
    row: usize,
    kind: usize,
    want: u64,
    max: u64,
}

impl TightestBound {
    pub(crate) fn times(self, tasks: u32) -> Self {
        Self {
            want: self.want.saturating_mul(u64::from(tasks)),
            ..self
        }
    }
}

/// How many more tasks a role may get, and the bound that limits them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    pub(crate) tasks: u32,
    pub(crate) tightest: Option<TightestBound>,
}

impl Allowance {
    pub(crate) const UNLIMITED: Self = Self {
        tasks: u32::MAX,
        tightest: None,
    };
}

/// A role's sort key in a pass, smallest first: whether it must go last, its share, and the claim's
/// age.
pub(crate) type PassKey = (bool, Share, u64);

impl RoleTable {
    /// Whether a pass bounds this kind.
    pub(crate) fn counts(&self, kind: usize, pass: Pass) -> bool {
        match pass {
            Pass::Owned => self.is_guaranteed(kind),
            Pass::Shared => self.is_managed(kind),
            Pass::Spill => false,
        }
    }

    /// A row's entitlement to one kind in a pass.
    fn entitlement(&self, row: usize, kind: usize, pass: Pass) -> u64 {
        match pass {
            Pass::Owned => self.inherited.get(row, kind),
            Pass::Shared => self.target.get(row, kind),
            Pass::Spill => u64::MAX,
        }
    }

    /// Tasks that a role may still get in a pass, within its limits and the pass's bounds.
    pub(crate) fn allowance(&self, role: usize, task: &[(usize, u64)], pass: Pass) -> Allowance {
        let is_bounded = |(kind, _): &(usize, u64)| self.counts(*kind, pass);
        if pass != Pass::Spill && !task.iter().any(is_bounded) {
            return Allowance {
                tasks: 0,
                tightest: None,
            };
        }
        let path = self.row(role).into_iter();
        let owned = self.row(role).filter(|_| pass == Pass::Owned);
        let mut tightest = owned.map_or((u64::MAX, None), |row| {
            (
                self.owned_tasks(role, (task, Models::Best), Reach::Inherited),
                self.guarantee_bound(row, task),
            )
        });
        for row in path.flat_map(|row| self.path(row)) {
            for (kind, want) in task {
                let (kind, want) = (*kind, *want);
                let mut max = self.limit(row, kind);
                if pass == Pass::Shared && self.counts(kind, pass) {
                    max = max.min(self.entitlement(row, kind, pass));
                }
                let left = max.saturating_sub(self.held.get(row, kind));
                let tasks = left.checked_div(want).unwrap_or(u64::MAX);
                if max < u64::MAX && tasks < tightest.0 {
                    let bound = TightestBound {
                        row,
                        kind,
                        want,
                        max,
                    };
                    tightest = (tasks, Some(bound));
                }
            }
        }
        Allowance {
            tasks: u32::try_from(tightest.0).unwrap_or(u32::MAX),
            tightest: tightest.1,
        }
    }

    /// The guarantee that has the least left for a task.
    fn guarantee_bound(&self, row: usize, task: &[(usize, u64)]) -> Option<TightestBound> {
        let gpu = self.gpu_of(task);
        let kinds = task.iter().filter(|(kind, _)| {
            gpu == Some(*kind)
                || self.is_guaranteed(*kind)
                    && (gpu.is_none() || self.leads.get(*kind) == Some(&Lead::Model))
        });
        let bounds = kinds.map(|&(kind, want)| TightestBound {
            row,
            kind,
            want,
            max: self.inherited.get(row, kind),
        });
        bounds.min_by_key(|it| {
            it.max
                .saturating_sub(self.held.get(row, it.kind))
                .checked_div(it.want)
        })
    }

    /// How many tasks a requester may get within its role's target and limits, after the
    /// reservations that go before it. Those in `served` are ignored.
    pub(crate) fn after_reservations(
        &self,
        view: &View,
        (requester, served): (&Requester<'_>, &[(FrameworkId, &ClaimId)]),
        (role, task): (usize, &[(usize, u64)]),
    ) -> u32 {
        if !view.has_reserved_quota() && view.waits.started.is_empty() {
            return u32::MAX;
        }
        let reserved =
            |path: &RolePath| view.reserved_quota((requester, served), path, QuotaBound::Limit);
        let of_target =
            view.reserved_quota((requester, served), requester.role, QuotaBound::Target);
        let under_target = self.under_target(role, task, &of_target);
        let all = |path: &RolePath| view.total_reserved_quota(path);
        let beside_owners = view.beside_owners(requester).filter_map(|bound| {
            let (kind, want) = *task.iter().find(|it| it.0 == bound.kind)?;
            let held = self.held.get(self.row(role)?, kind);
            let left = reserved(requester.role).left(kind, bound.room, held);
            u32::try_from(left.checked_div(want)?).ok()
        });
        let under_limits = self.under_limits(view, (role, task), (all, &reserved));
        beside_owners.fold(under_target.min(under_limits), u32::min)
    }

    /// Tasks within a role's target, after the quota that earlier claims have reserved.
    fn under_target(&self, role: usize, task: &[(usize, u64)], reserved: &ReservedQuota) -> u32 {
        let Some(row) = self.row(role) else {
            return u32::MAX;
        };
        let is_reserved = |kind| self.is_managed(kind) && reserved.has(kind);
        let kinds = task.iter().filter(|(kind, _)| is_reserved(*kind));
        let tasks = kinds.map(|(kind, want)| {
            let (entitlement, held) = (self.target.get(row, *kind), self.held.get(row, *kind));
            let left = reserved.left(*kind, entitlement, held);
            left.checked_div(*want).unwrap_or(u64::MAX)
        });
        u32::try_from(tasks.min().unwrap_or(u64::MAX)).unwrap_or(u32::MAX)
    }

    /// Tasks within the limits on a role's path, after the quota that earlier claims have reserved.
    /// `all` returns all reserved quota in a subtree. `reserved` returns only the part that binds
    /// the requester, and is slower.
    fn under_limits(
        &self,
        view: &View,
        (role, task): (usize, &[(usize, u64)]),
        (all, reserved): (
            impl Fn(&RolePath) -> ReservedQuota,
            impl Fn(&RolePath) -> ReservedQuota,
        ),
    ) -> u32 {
        let mut min_tasks = u64::MAX;
        let rows = self.row(role).into_iter();
        for row in rows.flat_map(|row| self.path(row)) {
            let path = self.number(row).and_then(|it| view.role_entries.key(it));
            let Some(path) = path else { continue };
            let tasks = |quota: &ReservedQuota| {
                let kinds = task.iter().map(|(kind, want)| {
                    let (limit, held) = (self.limit(row, *kind), self.held.get(row, *kind));
                    let left = quota.left(*kind, limit, held);
                    left.checked_div(*want).unwrap_or(u64::MAX)
                });
                kinds.min().unwrap_or(u64::MAX)
            };
            // Try the cheap bound first: most limits are far from reached.
            let lower_bound = tasks(&all(path));
            let at_row = if lower_bound > 0 {
                lower_bound
            } else {
                tasks(&reserved(path))
            };
            min_tasks = min_tasks.min(at_row);
        }
        u32::try_from(min_tasks).unwrap_or(u32::MAX)
    }

    /// The first pass whose bounds admit `min_tasks` more tasks.
    pub(crate) fn pass(
        &self,
        (role, task): RoleTask<'_>,
        terms: &ClaimTerms,
        min_tasks: u32,
    ) -> Pass {
        let is_protected =
            !terms.no_reclaim || self.protected_tasks((role, task)) >= u64::from(min_tasks);
        let fits = |pass: &Pass| self.allowance(role, task, *pass).tasks >= min_tasks;
        let passes = [Pass::Owned].into_iter().filter(|_| is_protected);
        let first = passes.chain([Pass::Shared]).find(fits);
        first.unwrap_or(Pass::Spill)
    }

    /// Whether `min_tasks` more tasks are within the role's own target, whatever its ancestors
    /// hold.
    pub(crate) fn is_within_target(&self, (role, task): RoleTask<'_>, min_tasks: u32) -> bool {
        let mut kinds = task.iter().filter(|(kind, _)| self.is_managed(*kind));
        self.row(role).is_some_and(|row| {
            kinds.all(|(kind, want)| {
                let left = self.target.get(row, *kind);
                let left = left.saturating_sub(self.held.get(row, *kind));
                want.saturating_mul(u64::from(min_tasks)) <= left
            })
        })
    }

    /// Tasks that no other role could reclaim.
    fn protected_tasks(&self, (role, task): RoleTask<'_>) -> u64 {
        self.owned_tasks(role, (task, Models::Best), Reach::Own)
    }

    /// Where no role owns GPUs, a task with GPUs is safe within the guarantees of its other kinds.
    fn protected_without_gpus(&self, (role, task): RoleTask<'_>) -> u64 {
        self.gpu_of(task)
            .filter(|gpu| !self.is_guaranteed(*gpu))
            .map_or(0, |gpu| {
                let others: Vec<_> = task.iter().copied().filter(|it| it.0 != gpu).collect();
                self.protected_tasks((role, &others))
            })
    }

    /// The bound of a role that has no guarantee of the kinds that it requests.
    pub(crate) fn owns_nothing(&self, role: usize, task: &[(usize, u64)]) -> Option<TightestBound> {
        let (kind, want) = *task.iter().find(|(kind, _)| self.is_managed(*kind))?;
        let row = self.row(role)?;
        Some(TightestBound {
            row,
            kind,
            want,
            max: self.owned.get(row, kind),
        })
    }

    /// Whether other roles have a share of the requested kinds. If not, the cluster is simply too
    /// small.
    pub(crate) fn is_shared(&self, role: usize, task: &[(usize, u64)]) -> bool {
        self.row(role).is_some_and(|row| {
            let mut kinds = task.iter().map(|(kind, _)| *kind);
            kinds.any(|kind| {
                self.is_managed(kind)
                    && self.has_rival(row, kind)
                    && self.target.get(row, kind) < amount(&self.capacity, kind)
            })
        })
    }

    /// Resolves a bound's role and kind, with the current usage.
    pub(crate) fn bound(&self, view: &View, tightest: TightestBound) -> Option<Bound> {
        Some(Bound {
            role: view.role_entries.key(self.number(tightest.row)?)?.clone(),
            kind: view.kinds_where(|number| number == tightest.kind).pop()?,
            held: self.held.get(tightest.row, tightest.kind),
            want: tightest.want,
            most: tightest.max,
        })
    }

    /// How much of one kind a role may take without claims, given the limits on its path and idle
    /// reserves.
    pub(crate) fn left(
        &self,
        view: &View,
        taken: &Sums,
        (role, kind): (usize, usize),
        is_own_node: bool,
    ) -> u64 {
        let path = self.row(role).into_iter();
        let left = |row| {
            let limit = self.limit(row, kind);
            limit.saturating_sub(self.held.get(row, kind))
        };
        let under_limits = path.flat_map(|row| self.path(row)).map(left).min();
        let is_due_to_sibling = || {
            amount(&self.withheld, kind) > 0
                && self.part_beside_siblings((role, &[(kind, 1)])).is_some()
        };
        let unreserved = if is_own_node && !is_due_to_sibling() {
            self.unreserved_on_own_nodes(view, taken, (role, kind))
        } else {
            self.unreserved(view, taken, (role, kind), Pass::Spill)
        };
        under_limits.unwrap_or(u64::MAX).min(unreserved)
    }

    /// How much of one kind a role may take in a pass, after other roles' reserves and withheld
    /// amounts; `u64::MAX` if there are none.
    pub(crate) fn unreserved(
        &self,
        view: &View,
        taken: &Sums,
        (role, kind): (usize, usize),
        pass: Pass,
    ) -> u64 {
        let withheld = match pass {
            Pass::Owned => 0,
            Pass::Shared | Pass::Spill => amount(&self.withheld, kind),
        };
        if withheld == 0 && self.reserves.is_empty() {
            return u64::MAX;
        }
        let unavailable = [taken.get(kind), amount(&self.untolerated, kind), withheld];
        let free = unavailable
            .into_iter()
            .fold(view.free.get(kind), u64::saturating_sub);
        let reserves = self.reserves.iter();
        let available = reserves
            .filter_map(|it| it.available(self, self.row(role), (kind, free)))
            .min();
        available.unwrap_or(if withheld == 0 { u64::MAX } else { free })
    }

    /// Charges tasks to a role and its ancestors.
    pub(crate) fn hold(&mut self, role: usize, charge: &[(usize, u64)], times: u32) {
        let mut next = self.row(role);
        if let Some(row) = next.filter(|_| !self.reserves.is_empty()) {
            let mut all = std::mem::take(&mut self.reserves);
            for reserves in &mut all {
                for (kind, more) in charge {
                    reserves.take(self, row, (*kind, more.saturating_mul(u64::from(times))));
                }
            }
            self.reserves = all;
        }
        while let Some(row) = next {
            for (kind, more) in charge {
                let more = more.saturating_mul(u64::from(times));
                self.held.add(row, *kind, more);
            }
            next = self.parent(row);
        }
    }

    /// Withholds what a pass owes to the waiting tasks of a framework at its offer cap.
    pub(crate) fn withhold_due(
        &mut self,
        view: &View,
        (role, task): RoleTask<'_>,
        waiting: u64,
        pass: Pass,
    ) {
        let due = self
            .allowance(role, task, pass)
            .tasks
            .min(u32::try_from(waiting).unwrap_or(u32::MAX));
        if pass == Pass::Owned {
            self.close_nodes(view, (role, task));
            for (model, left) in self.owned_models(role, task, Reach::Inherited) {
                let asked = self
                    .with_parents(model)
                    .find_map(|kind| task.iter().find(|it| it.0 == kind));
                if let Some((_, want)) =
                    asked.filter(|it| it.0 != model && self.is_guaranteed(model))
                {
                    self.withhold(
                        role,
                        &[(model, left.min(want.saturating_mul(due.into())))],
                        1,
                    );
                }
            }
        }
        self.withhold(role, task, due);
    }

    /// Withholds tasks that a role will get later. They count as held until
    /// [`Self::commit_withheld`], so nothing is withheld twice.
    fn withhold(&mut self, role: usize, task: &[(usize, u64)], times: u32) {
        if times > 0 {
            self.hold(role, task, times);
            self.withheld_tasks.push((role, task.to_vec(), times));
        }
    }

    /// Hides the withheld tasks' resources from later passes.
    pub(crate) fn commit_withheld(&mut self, view: &View, pass: Pass) {
        if self.withheld_tasks.is_empty() {
            return;
        }
        let mut due = Rows::new(self.rows().len(), self.kinds);
        // A target includes the guarantee, which an earlier pass has withheld already.
        let mut earlier = self.due.clone();
        for (role, task, times) in std::mem::take(&mut self.withheld_tasks) {
            for (kind, amount) in task {
                let amount = amount.saturating_mul(u64::from(times));
                let cell = self.row(role).and_then(|row| earlier.cell(row, kind));
                let repeated =
                    cell.map_or(0, |it| std::mem::replace(it, it.saturating_sub(amount)));
                add(&mut self.withheld, kind, amount.saturating_sub(repeated));
                let mut next = self.row(role);
                while let Some(row) = next {
                    due.add(row, kind, amount);
                    if let Some(held) = self.held.cell(row, kind) {
                        *held = held.saturating_sub(amount);
                    }
                    next = self.parent(row);
                }
            }
        }
        if pass == Pass::Owned {
            self.due = due;
            self.withheld_guarantees.clone_from(&self.withheld);
        }
        self.reserves = Reserves::of(self, view);
    }

    /// A role's sort key in a pass, for one more task of a claim submitted at this time. `None` in
    /// the spill pass, which ignores entitlements.
    pub(crate) fn pass_key(
        &self,
        role: usize,
        task: &[(usize, u64)],
        (pass, submitted): (Pass, u64),
    ) -> Option<PassKey> {
        let row = self.row(role)?;
        let kinds = task.iter().filter(|(kind, _)| self.counts(*kind, pass));
        let held = |kind| self.held.get(row, kind);
        match pass {
            Pass::Owned => {
                let share = |(kind, _): &(usize, u64)| {
                    let owned = self.inherited.get(row, *kind);
                    Share::new(held(*kind), owned.max(self.guarantee.get(row, *kind)), 1000)
                };
                let share = kinds.map(share).max().unwrap_or(Share::ZERO);
                Some((false, share, submitted))
            }
            Pass::Shared => {
                let share = |(kind, want): &(usize, u64)| {
                    let sum = held(*kind).saturating_add(*want);
                    Share::new(sum, self.target.get(row, *kind), 1000)
                };
                // Roles that hold nothing go first.
                let has_some = kinds.clone().any(|(kind, _)| held(*kind) > 0);
                let share = kinds.map(share).max().unwrap_or(Share::ZERO);
                Some((has_some, share, submitted))
            }
            Pass::Spill => None,
        }
    }

    /// Tasks that one turn gives to a role in a pass; at least one.
    pub(crate) fn tasks_in_turn(&self, role: usize, task: &[(usize, u64)], pass: Pass) -> u32 {
        let Some(row) = self.row(role) else {
            return 1;
        };
        let kinds = task.iter().filter(|(kind, _)| self.counts(*kind, pass));
        let tasks = kinds.map(|(kind, want)| {
            let part = self
                .entitlement(row, *kind, pass)
                .checked_div(TURNS_PER_PASS);
            part.and_then(|part| part.checked_div(*want)).unwrap_or(1)
        });
        u32::try_from(tasks.min().unwrap_or(1))
            .unwrap_or(u32::MAX)
            .max(1)
    }

    /// Tasks that may start on free capacity in a pass, given other roles' reserves and the claim's
    /// terms.
    pub(crate) fn spare(
        &self,
        (view, taken): (&View, &Sums),
        (role, task): RoleTask<'_>,
        terms: &ClaimTerms,
        pass: Pass,
    ) -> u32 {
        let permitted = match pass {
            Pass::Owned if terms.no_reclaim => self.protected_tasks((role, task)),
            Pass::Shared | Pass::Spill if terms.no_reclaim => {
                self.protected_without_gpus((role, task))
            }
            Pass::Spill if !self.stops_in_time(terms, task) => return 0,
            Pass::Owned | Pass::Shared | Pass::Spill => u64::MAX,
        };
        let tasks = task.iter().filter_map(|(kind, want)| {
            let free = self.unreserved(view, taken, (role, *kind), pass);
            (free < u64::MAX).then(|| free.checked_div(*want))?
        });
        u32::try_from(tasks.fold(permitted, u64::min)).unwrap_or(u32::MAX)
    }

    /// Whether a task stops within the grace of every role that may have lent to it. A task without
    /// a stop time is stopped at once.
    pub(super) fn stops_in_time(&self, terms: &ClaimTerms, task: &[(usize, u64)]) -> bool {
        let graces = task.iter().filter_map(|(kind, _)| *self.graces.get(*kind)?);
        let stop = terms.stop_time.unwrap_or(Span::ZERO);
        graces.min().is_none_or(|grace| stop <= grace)
    }

    /// Finds the shortest grace of the roles that have idle guarantees, by kind.
    pub(super) fn find_lender_graces(&mut self, view: &View) {
        self.graces = vec![None; self.kinds];
        for row in self.rows() {
            let entry = self.entry(view, row);
            let Some(settings) = entry.and_then(|entry| entry.settings.as_deref()) else {
                continue;
            };
            for (kind, guarantee) in &settings.guarantee {
                let used = self.held.get(row, *kind);
                let is_idle = *guarantee > used.max(self.reserve.get(row, *kind));
                if let Some(grace) = self.graces.get_mut(*kind).filter(|_| is_idle) {
                    let shortest = [*grace, Some(settings.grace)].into_iter().flatten();
                    *grace = shortest.min();
                }
            }
        }
    }
}

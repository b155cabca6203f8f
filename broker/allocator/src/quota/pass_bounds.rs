//! Bounds how many tasks a role may get in each pass of a round, and orders the roles within a
//! pass.

use mete_model::{ClaimId, ClaimTerms, FrameworkId, RolePath, Span};

use super::companions::{brings, is_in_proportion};
use super::reserves::Reserves;
use super::role_table::RoleTable;
use crate::round::{Bound, Pass};
use crate::share::Share;
use crate::view::kinds::{Sums, add, amount};
use crate::view::{Requester, ReservedQuota, View};

/// One turn gives a role so small a part of what is due to it, if a task is not more.
const TURNS_PER_PASS: u64 = 8;

/// The bound that one more task of a claim would exceed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TightestBound {
    place: usize,
    kind: usize,
    want: u64,
    most: u64,
}

impl TightestBound {
    pub(crate) fn times(self, tasks: u32) -> Self {
        Self {
            want: self.want.saturating_mul(u64::from(tasks)),
            ..self
        }
    }
}

/// Tasks that a role may still get, and where that is tightest.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    pub(crate) tasks: u32,
    pub(crate) tight: Option<TightestBound>,
}

impl Allowance {
    pub(crate) const WIDE: Self = Self {
        tasks: u32::MAX,
        tight: None,
    };
}

/// A role's sort key in a pass, smallest first: whether it must go last, its share, and the claim's
/// age.
pub(crate) type PassKey = (bool, Share, u64);

/// The view's number of a role, and what one task takes by kind.
pub(crate) type Ask<'a> = (usize, &'a [(usize, u64)]);

impl RoleTable {
    /// Whether a pass bounds this kind.
    pub(crate) fn counts(&self, kind: usize, pass: Pass) -> bool {
        match pass {
            Pass::Owned => self.is_guaranteed(kind),
            Pass::Shared => self.is_managed(kind),
            Pass::Spill => false,
        }
    }

    /// What is due to the role at a place in a pass, of one kind.
    fn due(&self, place: usize, kind: usize, pass: Pass) -> u64 {
        match pass {
            Pass::Owned => self.inherited.get(place, kind),
            Pass::Shared => self.target.get(place, kind),
            Pass::Spill => u64::MAX,
        }
    }

    /// Tasks that a role may still get in a pass, within its limits and the pass's bounds.
    pub(crate) fn room(&self, role: usize, task: &[(usize, u64)], pass: Pass) -> Allowance {
        let has_say = |(kind, _): &(usize, u64)| self.counts(*kind, pass);
        if pass != Pass::Spill && !task.iter().any(has_say) {
            return Allowance {
                tasks: 0,
                tight: None,
            };
        }
        let path = self.place(role).into_iter();
        let owned = self.place(role).filter(|_| pass == Pass::Owned);
        let mut least = owned.map_or((u64::MAX, None), |place| self.owned_room(place, task));
        for place in path.flat_map(|place| self.path(place)) {
            for (kind, want) in task {
                let (kind, want) = (*kind, *want);
                let mut most = self.limit(place, kind);
                if pass == Pass::Shared && self.counts(kind, pass) {
                    most = most.min(self.due(place, kind, pass));
                }
                let left = most.saturating_sub(self.held.get(place, kind));
                let tasks = left.checked_div(want).unwrap_or(u64::MAX);
                if most < u64::MAX && tasks < least.0 {
                    let tight = TightestBound {
                        place,
                        kind,
                        want,
                        most,
                    };
                    least = (tasks, Some(tight));
                }
            }
        }
        Allowance {
            tasks: u32::try_from(least.0).unwrap_or(u32::MAX),
            tight: least.1,
        }
    }

    /// Tasks that a place owns, itself or through an ancestor, and the tightest kind.
    fn owned_room(&self, place: usize, task: &[(usize, u64)]) -> (u64, Option<TightestBound>) {
        let tasks = |(kind, want): (usize, u64)| {
            let left = |place, most: u64| most.saturating_sub(self.held.get(place, kind));
            let levels = self.path(place);
            let owned = levels.map(|place| left(place, self.owned.get(place, kind)));
            let part = left(place, self.inherited.get(place, kind));
            let left = owned.max().unwrap_or(0).min(part);
            left.checked_div(want).unwrap_or(u64::MAX)
        };
        let guaranteed = task.iter().copied();
        let guaranteed = guaranteed.filter(|(kind, _)| self.is_guaranteed(*kind));
        let mut least = (u64::MAX, None);
        for (kind, want) in guaranteed.clone() {
            let leads = guaranteed.clone();
            let leads = leads.filter(|lead| self.covers(*lead, (kind, want)));
            let tasks = leads.map(tasks).fold(tasks((kind, want)), u64::max);
            if tasks < least.0 {
                let most = self.inherited.get(place, kind);
                let tight = TightestBound {
                    place,
                    kind,
                    want,
                    most,
                };
                least = (tasks, Some(tight));
            }
        }
        least
    }

    /// Whether one amount of a task comes with another. No node is chosen yet, so the ratio is the
    /// cluster's.
    fn covers(&self, lead: (usize, u64), other: (usize, u64)) -> bool {
        let rank = |(kind, _): (usize, u64)| *self.ranks.get(kind)?;
        let part = |(kind, want)| (want, amount(&self.capacity, kind));
        brings(rank(lead), rank(other)) && is_in_proportion(part(lead), part(other))
    }

    /// How many tasks a requester may get within its role's target and limits, after the
    /// reservations that go before it. Those in `served` are ignored.
    pub(crate) fn after_reservations(
        &self,
        view: &View,
        (requester, served): (&Requester<'_>, &[(FrameworkId, &ClaimId)]),
        (role, task): (usize, &[(usize, u64)]),
    ) -> u32 {
        if !view.keeps_in_roles() {
            return u32::MAX;
        }
        let kept = |path: &RolePath| view.kept_in(requester, path, served);
        let beside = self.beside(role, task, &kept(requester.role));
        let all = |path: &RolePath| view.all_kept_in(path);
        beside.min(self.under_limits(view, (role, task), (all, kept)))
    }

    /// Tasks that a role may still get of what it is due, beside `kept` for claims that go first.
    fn beside(&self, role: usize, task: &[(usize, u64)], kept: &ReservedQuota) -> u32 {
        let Some(place) = self.place(role) else {
            return u32::MAX;
        };
        let is_kept = |kind| self.is_managed(kind) && kept.has(kind);
        let kinds = task.iter().filter(|(kind, _)| is_kept(*kind));
        let tasks = kinds.map(|(kind, want)| {
            let (due, held) = (self.target.get(place, *kind), self.held.get(place, *kind));
            let left = kept.left(*kind, due, held);
            left.checked_div(*want).unwrap_or(u64::MAX)
        });
        u32::try_from(tasks.min().unwrap_or(u64::MAX)).unwrap_or(u32::MAX)
    }

    /// Tasks that a role may still get under the limits on its path, beside what is kept under each
    /// of them for claims that go first. `all` gives everything that is kept below a role, `kept`
    /// what is kept from the one who asks, which takes longer to find out.
    fn under_limits(
        &self,
        view: &View,
        (role, task): (usize, &[(usize, u64)]),
        (all, kept): (
            impl Fn(&RolePath) -> ReservedQuota,
            impl Fn(&RolePath) -> ReservedQuota,
        ),
    ) -> u32 {
        let mut least = u64::MAX;
        let places = self.place(role).into_iter();
        for place in places.flat_map(|place| self.path(place)) {
            let path = self.number(place).and_then(|it| view.role_entries.key(it));
            let Some(path) = path else { continue };
            let tasks = |beside: &ReservedQuota| {
                let kinds = task.iter().map(|(kind, want)| {
                    let (limit, held) = (self.limit(place, *kind), self.held.get(place, *kind));
                    let left = beside.left(*kind, limit, held);
                    left.checked_div(*want).unwrap_or(u64::MAX)
                });
                kinds.min().unwrap_or(u64::MAX)
            };
            // Most limits are far away.
            let sure = tasks(&all(path));
            let here = if sure > 0 { sure } else { tasks(&kept(path)) };
            least = least.min(here);
        }
        u32::try_from(least).unwrap_or(u32::MAX)
    }

    /// The first pass in which so many more tasks fit under its bounds.
    pub(crate) fn pass(&self, (role, task): Ask<'_>, terms: &ClaimTerms, least: u32) -> Pass {
        let is_firm = !terms.no_reclaim || self.firm_tasks((role, task)) >= u64::from(least);
        let fits = |pass: &Pass| self.room(role, task, *pass).tasks >= least;
        let passes = [Pass::Owned].into_iter().filter(|_| is_firm);
        let first = passes.chain([Pass::Shared]).find(fits);
        first.unwrap_or(Pass::Spill)
    }

    /// Whether so many more tasks are within the role's own target, whatever its ancestors hold.
    pub(crate) fn is_within_target(&self, (role, task): Ask<'_>, least: u32) -> bool {
        let mut kinds = task.iter().filter(|(kind, _)| self.is_managed(*kind));
        self.place(role).is_some_and(|place| {
            kinds.all(|(kind, want)| {
                let left = self.target.get(place, *kind);
                let left = left.saturating_sub(self.held.get(place, *kind));
                want.saturating_mul(u64::from(least)) <= left
            })
        })
    }

    /// Tasks that no other role could reclaim.
    fn firm_tasks(&self, (role, task): Ask<'_>) -> u64 {
        let kinds = task.iter().filter(|(kind, _)| self.is_guaranteed(*kind));
        let tasks = kinds.filter_map(|(kind, want)| {
            let place = self.place(role)?;
            let left = (self.firm(place, *kind)).saturating_sub(self.held.get(place, *kind));
            left.checked_div(*want)
        });
        tasks.min().unwrap_or(0)
    }

    /// The bound of a role that is guaranteed nothing of what it asks for.
    pub(crate) fn owns_nothing(&self, role: usize, task: &[(usize, u64)]) -> Option<TightestBound> {
        let (kind, want) = *task.iter().find(|(kind, _)| self.is_managed(*kind))?;
        let place = self.place(role)?;
        Some(TightestBound {
            place,
            kind,
            want,
            most: self.owned.get(place, kind),
        })
    }

    /// Whether other roles have a share of what this one asks for. If not, the cluster is simply
    /// too small.
    pub(crate) fn is_shared(&self, role: usize, task: &[(usize, u64)]) -> bool {
        self.place(role).is_some_and(|place| {
            let mut kinds = task.iter().map(|(kind, _)| *kind);
            kinds.any(|kind| {
                self.is_managed(kind) && self.target.get(place, kind) < amount(&self.capacity, kind)
            })
        })
    }

    /// A bound with its names, and with what is held by now.
    pub(crate) fn bound(&self, view: &View, tight: TightestBound) -> Option<Bound> {
        Some(Bound {
            role: view.role_entries.key(self.number(tight.place)?)?.clone(),
            kind: view.kinds_where(|number| number == tight.kind).pop()?,
            held: self.held.get(tight.place, tight.kind),
            want: tight.want,
            most: tight.most,
        })
    }

    /// What a role may still take of one kind without claims: under the limits on its path, and
    /// beside what lies idle as a reserve.
    pub(crate) fn left(&self, view: &View, taken: &Sums, (role, kind): (usize, usize)) -> u64 {
        let path = self.place(role).into_iter();
        let left = |place| {
            let limit = self.limit(place, kind);
            limit.saturating_sub(self.held.get(place, kind))
        };
        let least = path.flat_map(|place| self.path(place)).map(left).min();
        least
            .unwrap_or(u64::MAX)
            .min(self.unreserved(view, taken, (role, kind), Pass::Spill))
    }

    /// What a role may take of one kind in a pass, beside the reserves of others and what is
    /// withheld for them; the largest number if nothing is.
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
        let gone = [taken.get(kind), amount(&self.untolerated, kind), withheld];
        let free = gone
            .into_iter()
            .fold(view.free.get(kind), u64::saturating_sub);
        let reserves = self.reserves.iter();
        let room = reserves
            .filter_map(|it| it.room(self, self.place(role), (kind, free)))
            .min();
        room.unwrap_or(if withheld == 0 { u64::MAX } else { free })
    }

    /// Counts what a round gives to a role.
    pub(crate) fn hold(&mut self, role: usize, charge: &[(usize, u64)], times: u32) {
        let mut next = self.place(role);
        if let Some(place) = next.filter(|_| !self.reserves.is_empty()) {
            let mut all = std::mem::take(&mut self.reserves);
            for reserves in &mut all {
                for (kind, more) in charge {
                    reserves.take(self, place, (*kind, more.saturating_mul(u64::from(times))));
                }
            }
            self.reserves = all;
        }
        while let Some(place) = next {
            for (kind, more) in charge {
                let more = more.saturating_mul(u64::from(times));
                self.held.add(place, *kind, more);
            }
            next = self.above(place);
        }
    }

    /// Withholds tasks that a role will get later. They count as held until [`Self::keep_all`], so
    /// nothing is withheld twice.
    pub(crate) fn keep(&mut self, role: usize, task: &[(usize, u64)], times: u32) {
        if times > 0 {
            self.hold(role, task, times);
            self.waits.push((role, task.to_vec(), times));
        }
    }

    /// Keeps what was noted free from later passes.
    pub(crate) fn keep_all(&mut self, view: &View) {
        if self.waits.is_empty() {
            return;
        }
        for (role, task, times) in std::mem::take(&mut self.waits) {
            for (kind, amount) in task {
                let amount = amount.saturating_mul(u64::from(times));
                add(&mut self.withheld, kind, amount);
                let mut next = self.place(role);
                while let Some(place) = next {
                    if let Some(held) = self.held.cell(place, kind) {
                        *held = held.saturating_sub(amount);
                    }
                    next = self.above(place);
                }
            }
        }
        self.reserves = Reserves::of(self, view);
    }

    /// The role's place in the order of a pass, for one more task of a claim of this age; `None` in
    /// the last pass, whose order knows no dues.
    pub(crate) fn turn(
        &self,
        role: usize,
        task: &[(usize, u64)],
        (pass, submitted): (Pass, u64),
    ) -> Option<PassKey> {
        let place = self.place(role)?;
        let kinds = task.iter().filter(|(kind, _)| self.counts(*kind, pass));
        let held = |kind| self.held.get(place, kind);
        match pass {
            Pass::Owned => {
                let share = |(kind, _): &(usize, u64)| {
                    let owned = self.inherited.get(place, *kind);
                    Share::new(
                        held(*kind),
                        owned.max(self.guarantee.get(place, *kind)),
                        1000,
                    )
                };
                let share = kinds.map(share).max().unwrap_or(Share::ZERO);
                Some((false, share, submitted))
            }
            Pass::Shared => {
                let share = |(kind, want): &(usize, u64)| {
                    let sum = held(*kind).saturating_add(*want);
                    Share::new(sum, self.target.get(place, *kind), 1000)
                };
                // Who has nothing yet goes first.
                let has_some = kinds.clone().any(|(kind, _)| held(*kind) > 0);
                let share = kinds.map(share).max().unwrap_or(Share::ZERO);
                Some((has_some, share, submitted))
            }
            Pass::Spill => None,
        }
    }

    /// Tasks that one turn gives to a role in a pass; at least one.
    pub(crate) fn tasks_in_turn(&self, role: usize, task: &[(usize, u64)], pass: Pass) -> u32 {
        let Some(place) = self.place(role) else {
            return 1;
        };
        let kinds = task.iter().filter(|(kind, _)| self.counts(*kind, pass));
        let tasks = kinds.map(|(kind, want)| {
            let part = self.due(place, *kind, pass).checked_div(TURNS_PER_PASS);
            part.and_then(|part| part.checked_div(*want)).unwrap_or(1)
        });
        u32::try_from(tasks.min().unwrap_or(1))
            .unwrap_or(u32::MAX)
            .max(1)
    }

    /// Tasks that may start in a pass on what is free: beside the reserves of others, and as far as
    /// the terms of the claim allow.
    pub(crate) fn spare(
        &self,
        (view, taken): (&View, &Sums),
        (role, task): Ask<'_>,
        terms: &ClaimTerms,
        pass: Pass,
    ) -> u32 {
        let permitted = match pass {
            Pass::Owned if terms.no_reclaim => self.firm_tasks((role, task)),
            Pass::Shared | Pass::Spill if terms.no_reclaim => return 0,
            Pass::Spill if !self.stops_in_time(terms, task) => return 0,
            Pass::Owned | Pass::Shared | Pass::Spill => u64::MAX,
        };
        let tasks = task.iter().filter_map(|(kind, want)| {
            let free = self.unreserved(view, taken, (role, *kind), pass);
            (free < u64::MAX).then(|| free.checked_div(*want))?
        });
        u32::try_from(tasks.fold(permitted, u64::min)).unwrap_or(u32::MAX)
    }

    /// Whether a task stops within the grace of every role that may have lent to it. A task that
    /// names no time to stop is stopped at once.
    fn stops_in_time(&self, terms: &ClaimTerms, task: &[(usize, u64)]) -> bool {
        let graces = task.iter().filter_map(|(kind, _)| *self.graces.get(*kind)?);
        let stop = terms.stop_time.unwrap_or(Span::ZERO);
        graces.min().is_none_or(|grace| stop <= grace)
    }

    /// Finds the shortest grace of the roles that have idle guarantees, by kind.
    pub(super) fn note_lenders(&mut self, view: &View) {
        self.graces = vec![None; self.kinds];
        for place in self.places() {
            let entry = self.entry(view, place);
            let Some(promise) = entry.and_then(|entry| entry.promise.as_deref()) else {
                continue;
            };
            for (kind, guarantee) in &promise.guarantee {
                let used = self.held.get(place, *kind);
                let is_idle = *guarantee > used.max(self.reserve.get(place, *kind));
                if let Some(grace) = self.graces.get_mut(*kind).filter(|_| is_idle) {
                    let shortest = [*grace, Some(promise.grace)].into_iter().flatten();
                    *grace = shortest.min();
                }
            }
        }
    }
}

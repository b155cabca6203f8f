//! The quota side of a reservation: whether the role may have one, whom it binds, and when the
//! role's target and limits have room for it.

use std::collections::BTreeMap;

use mete_model::quota::{Charge, Kind};
use mete_model::{AgentId, RolePath, Timestamp};

use super::starvation::{Stage, Status};
use super::{End, Head, NEVER, Reserver, role_path};
use crate::quota::RoleTable;
use crate::view::{BesideOwners, Binds, QuotaBound, QuotaReservation, View};

/// What a reservation withholds, and from whom.
pub(super) struct Hold {
    pub(super) binds: Binds,
    pub(super) bound: QuotaBound,
    /// When the tasks fit under `bound`.
    pub(super) due: Timestamp,
    pub(super) has_agents: bool,
    pub(super) has_quota: bool,
    pub(super) has_counted: bool,
}

impl<'a> Reserver<'a> {
    /// Whether some placement could get a hold. This is much cheaper than the search for one.
    pub(super) fn may_hold(&mut self, view: &View, head: &Head<'_>, status: Status) -> bool {
        if status.stage != Stage::Waiting {
            return true;
        }
        let after_all_ends = (&BTreeMap::new(), Timestamp(NEVER.0.saturating_sub(1)));
        !head.lacks_counted(view)
            && (self.is_permitted(view, head, after_all_ends, QuotaBound::Target)
                || role_path(view, &head.claim.role)
                    .any(|(path, ..)| self.of_roles.get(path).is_some_and(Option::is_none)))
    }

    /// The hold of a claim within its role's target. Reserved quota holds up the role's other
    /// claims, so it needs a known start, within the grace unless the claim asked for it.
    pub(super) fn ordinary_hold(
        &mut self,
        view: &View,
        head: &Head<'_>,
        (placement, at): (&BTreeMap<AgentId, u32>, Timestamp),
    ) -> Option<Hold> {
        let bound = QuotaBound::Target;
        if head.lacks_counted(view) || !self.is_permitted(view, head, (placement, at), bound) {
            return None;
        }
        let is_requested = head.claim.terms.reserve_after.is_some();
        let known = head.before.map(|it| it.due);
        // An early end moves the start forward, so backfilled tasks must not rely on the old time.
        let due = known.filter(|due| *due > view.now && !self.recompute && !is_requested);
        let due = due
            .or_else(|| self.due_at(view, head, bound))
            .unwrap_or(NEVER);
        let start = at.max(due);
        Some(Hold {
            binds: Binds::Borrowers,
            bound,
            due,
            has_agents: true,
            has_counted: false,
            has_quota: start < NEVER && (is_requested || start <= view.now.after(head.quota.grace)),
        })
    }

    /// The hold of a claim that is overdue or starving, unless permanent runs are in its way.
    pub(super) fn overdue_hold(
        &mut self,
        view: &View,
        head: &Head<'_>,
        status: Status,
        (placement, at): (&BTreeMap<AgentId, u32>, Timestamp),
    ) -> Option<Hold> {
        let head = &Head {
            skips_permanent: true,
            fits: &std::cell::RefCell::default(),
            ..*head
        };
        let fits = |(agent, tasks): (&AgentId, &u32)| {
            self.tasks_that_fit(view, head, *agent, at) >= Some(*tasks)
        };
        if status.stage == Stage::Waiting || !placement.iter().all(fits) {
            return None;
        }
        let mut permits = |bound| self.is_permitted(view, head, (placement, at), bound);
        // While a limit or a licence is in the way, agents would idle for nothing.
        let is_within_limits = permits(QuotaBound::Limit);
        let has_agents = is_within_limits && !head.lacks_counted(view);
        let (binds, bound) = match (status.stage == Stage::Starving, status.is_wide) {
            (true, true) => (Binds::Peers, QuotaBound::Limit),
            (true, false) => (Binds::PeersAndBorrowers, QuotaBound::Target),
            (false, false) if permits(QuotaBound::Target) => (Binds::Borrowers, QuotaBound::Target),
            (false, false) if !is_within_limits => (Binds::Role, QuotaBound::Target),
            (false, _) => (Binds::Role, QuotaBound::Limit),
        };
        Some(Hold {
            binds,
            bound,
            due: self
                .due_at(view, head, bound)?
                .max(self.counted_at(view, head)?),
            has_agents,
            has_quota: true,
            has_counted: true,
        })
    }

    /// The earliest time at which the tasks fit under a bound, if ending runs make room for them.
    fn due_at(&mut self, view: &View, head: &Head<'_>, bound: QuotaBound) -> Option<Timestamp> {
        let role = &head.claim.role;
        let mut due = view.now;
        for (path, number, entry) in role_path(view, role) {
            let target = (path == role && bound == QuotaBound::Target)
                .then(|| self.input.targets.roles.get(role));
            let target = target.flatten();
            let excess = head.shape.entry.charge.iter().filter_map(|(kind, task)| {
                let name = view.kind_name(*kind)?;
                let is_managed = self.managed.get(*kind) == Some(&true);
                let target = target.filter(|_| is_managed);
                let target = target.map_or(u64::MAX, |target| target.target.get(name));
                let max = target.min(entry.limit(*kind));
                let wanted = task.saturating_mul(u64::from(head.min_tasks));
                let then = self.held_by(number, *kind).saturating_add(wanted);
                (then > max).then(|| (name, then.saturating_sub(max)))
            });
            let excess: Vec<(&Kind, u64)> = excess.collect();
            if !excess.is_empty() {
                due = due.max(self.free_at(path, excess, |end| head.counts_on(end, view.now))?);
            }
        }
        Some(due)
    }

    /// What the other owners leave to a claim that borrows, and when it fits there.
    pub(super) fn beside_owners(
        &mut self,
        view: &View,
        head: &Head<'_>,
    ) -> Option<(Vec<BesideOwners>, Timestamp)> {
        let role = &head.claim.role;
        let (_, number) = view.role_entries.find(role).filter(|_| view.has_quota())?;
        let role_table = self.role_table.get_or_init(|| RoleTable::of(view));
        let bounds = head.shape.entry.charge.iter().filter_map(|&(kind, task)| {
            let need = task.saturating_mul(u64::from(head.min_tasks));
            let now = role_table.room_to_borrow(view, number, kind);
            let now = now.filter(|[owned, room]| *owned < need && need <= *room);
            let now = now.map(|[owned, room]| BesideOwners {
                kind,
                need,
                room,
                lasts: head.claim.lasts.is_some() && room < need.saturating_add(owned),
            });
            // Their tasks end, but they start others.
            let before = head.before.iter().flat_map(|it| &it.beside_owners);
            let before = before.filter(|it| (it.kind, it.need) == (kind, need));
            before.copied().chain(now).min_by_key(|it| it.room)
        });
        let bounds: Vec<BesideOwners> = bounds.collect();
        let excess = bounds.iter().filter_map(|it| {
            let then = self.held_by(number, it.kind).saturating_add(it.need);
            let excess = then.checked_sub(it.room).filter(|it| *it > 0)?;
            Some((view.kind_name(it.kind)?, excess))
        });
        let excess: Vec<(&Kind, u64)> = excess.collect();
        let due = match excess.is_empty() {
            true => view.now,
            false => self.free_at(role, excess, |_| true)?,
        };
        (due < NEVER).then_some((bounds, due))
    }

    /// When the role's ending runs will have freed `excess`.
    fn free_at(
        &mut self,
        role: &RolePath,
        mut excess: Vec<(&Kind, u64)>,
        counts: impl Fn(&End<'_>) -> bool,
    ) -> Option<Timestamp> {
        for end in self.ends_of(role)?.iter().filter(|end| counts(end)) {
            let freed = Charge::of(end.resources);
            for (kind, amount) in &mut excess {
                *amount = amount.saturating_sub(freed.get(kind));
            }
            if excess.iter().all(|(_, amount)| *amount == 0) {
                return Some(end.at);
            }
        }
        None
    }

    /// The runs of a role and its descendants, sorted by end time.
    pub(super) fn ends_of(&mut self, role: &RolePath) -> Option<&Vec<End<'a>>> {
        if !self.of_roles.contains_key(role) {
            let mut ends = (self.input.of_role)(role);
            if let Some(ends) = &mut ends {
                ends.sort_by_key(|end| end.at);
            }
            self.of_roles.insert(role.clone(), ends);
        }
        self.of_roles.get(role)?.as_ref()
    }

    /// Whether the quota permits the tasks: they exceed no limit, and neither they nor the current
    /// usage exceed a target on the role's path. Runs that end within the grace or before the start
    /// do not count.
    ///
    /// Targets are checked only once for each start, so an ordinary reservation survives if the
    /// role borrows meanwhile.
    fn is_permitted(
        &mut self,
        view: &View,
        head: &Head<'_>,
        (placement, at): (&BTreeMap<AgentId, u32>, Timestamp),
        bound: QuotaBound,
    ) -> bool {
        let soon = view.now.after(head.quota.grace);
        let then = if at < NEVER { at.max(soon) } else { soon };
        let checks_targets = bound == QuotaBound::Target
            && head.before.is_none_or(|it| it.binds != Binds::Borrowers);
        role_path(view, &head.claim.role).all(|(path, number, entry)| {
            let target = self.input.targets.roles.get(path).map(|role| &role.target);
            let mut ended: Option<Charge> = None;
            head.shape.entry.charge.iter().all(|(kind, task)| {
                let Some(name) = view.kind_name(*kind) else {
                    return true;
                };
                let wanted = task.saturating_mul(u64::from(head.min_tasks));
                let part = (checks_targets && self.is_bounded(*kind))
                    .then(|| target.map_or(0, |it| it.get(name)));
                let fits = |held: u64| {
                    part.is_none_or(|part| held.max(wanted) <= part)
                        && held.saturating_add(wanted) <= entry.limit(*kind)
                };
                let held = self.held_by(number, *kind);
                fits(held) || {
                    let ended = ended.get_or_insert_with(|| self.ended_by((path, placement), then));
                    fits(held.saturating_sub(ended.get(name)))
                }
            })
        })
    }

    /// The role quota that a claim reserves.
    pub(super) fn in_role(
        &mut self,
        view: &View,
        head: &Head<'_>,
        (placement, until): (&BTreeMap<AgentId, u32>, Timestamp),
    ) -> Vec<QuotaReservation> {
        let ended = self.ended_by((&head.claim.role, placement), until);
        let charge = head.shape.entry.charge.iter();
        let reserved = charge.map(|(kind, task)| QuotaReservation {
            kind: *kind,
            wanted: task.saturating_mul(u64::from(head.min_tasks)),
            ended: view.kind_name(*kind).map_or(0, |name| ended.get(name)),
        });
        reserved.collect()
    }

    /// The part of a role's usage that ends by `then`. If the role has too many runs, only those on
    /// these agents count.
    fn ended_by(
        &mut self,
        (role, placement): (&RolePath, &BTreeMap<AgentId, u32>),
        then: Timestamp,
    ) -> Charge {
        let mut ended = Charge::default();
        if let Some(ends) = self.ends_of(role) {
            for end in ends.iter().take_while(|end| end.at <= then) {
                ended.add(&Charge::of(end.resources));
            }
            return ended;
        }
        let ends = placement
            .keys()
            .flat_map(|agent| self.ends_by(*agent, then));
        for end in ends.filter(|end| end.role.is_within(role)) {
            ended.add(&Charge::of(end.resources));
        }
        ended
    }
}

//! Backfill reservations for super-gangs: enough sets get one with a common start time, or none
//! does.

use std::collections::BTreeSet;

use mete_model::quota::{Band, RoleQuota};
use mete_model::{AgentId, FrameworkId, RolePath};

use super::depth::{Holder, shape_of};
use super::starvation::Status;
use super::{Key, Reserver, Scope, depth_of, put, role_path};
use crate::place;
use crate::view::kinds::add;
use crate::view::{View, rank_in_role};

/// Claims whose search has the same inputs. The number is that of their shape.
pub(super) type Class = (FrameworkId, RolePath, usize, Band, Status);

/// A claim's class and submission time, unless a reservation, members or sets make it unique.
fn class_of(view: &View, key: &Key, status: Status) -> Option<(Class, u64)> {
    let claim = view.claim(key.0, &key.1)?;
    let is_plain = claim.terms.sets.is_none()
        && claim.remaining >= claim.terms.min
        && view.members(key.0, &key.1).is_none()
        && view.reservation(key.0, &key.1).is_none();
    let class = (
        key.0,
        claim.role.clone(),
        shape_of(view, key)?,
        claim.terms.band,
        status,
    );
    is_plain.then_some((class, claim.submitted))
}

/// The claim, or its super-gang's sets in order, and how many of them need a reservation.
fn with_sets(view: &View, (framework, id): Key) -> (Vec<Key>, usize) {
    let missing = view.missing_sets(framework, &id);
    if missing == 0 {
        // A set may have fewer members than it starts with.
        let min_tasks = |claim| place::min_tasks(claim, view.members(framework, &id));
        let is_short = view
            .claim(framework, &id)
            .is_some_and(|it| it.terms.sets.is_some() && it.remaining < min_tasks(it));
        return (Vec::from_iter((!is_short).then_some((framework, id))), 1);
    }
    let mut sets: Vec<_> = view.waiting_sets(framework, &id).collect();
    sets.sort_by_key(|&(id, claim)| rank_in_role(framework, id, claim));
    (
        sets.into_iter()
            .map(|(id, _)| (framework, id.clone()))
            .collect(),
        missing,
    )
}

impl Reserver<'_> {
    /// Reserves for a claim and the sets that start with it, except those `seen`. Returns the
    /// claims that got a reservation.
    pub(super) fn reserve(
        &mut self,
        view: &mut View,
        (key, quota): (Key, &RoleQuota),
        holders: &[Holder],
        seen: &mut BTreeSet<Key>,
        released: &mut Vec<AgentId>,
    ) -> Vec<Key> {
        let (mut sets, missing) = with_sets(view, key);
        sets.retain(|key| !seen.contains(key));
        let depth = depth_of(quota);
        let open = sets
            .iter()
            .map(|key| self.depth.open_agents(view, key, (holders, depth)));
        let open: Vec<Option<Vec<AgentId>>> = open.collect();
        if open.iter().all(|it| it.as_ref().is_some_and(Vec::is_empty)) {
            return Vec::new();
        }
        seen.extend(sets.iter().cloned());
        let status = self
            .assess(view, (&sets, missing), quota)
            .unwrap_or_default();
        let class = sets.first().and_then(|key| class_of(view, key, status));
        // A longer wait counts on more ends, so only an older claim's failure is conclusive.
        if let Some((class, submitted)) = &class
            && self.failed.get(class).is_some_and(|it| it <= submitted)
        {
            return Vec::new();
        }
        let held = (missing > 1).then(|| self.held.clone());
        let mut reserved = Vec::new();
        for (key, open) in sets.into_iter().zip(open) {
            let scope = Scope {
                agents: open.as_deref(),
                is_extra: holders.len() >= depth,
            };
            if reserved.len() < missing
                && let Some(reservation) = self.compute(view, (&key, quota), status, scope)
            {
                put(view, key.clone(), Some(reservation), released);
                if held.is_some() {
                    self.hold(view, &key);
                }
                reserved.push(key);
            }
        }
        if reserved.len() < missing {
            self.failed.extend(class);
            for key in reserved.drain(..) {
                put(view, key, None, released);
            }
        }
        if let Some(held) = held {
            self.held = held;
            self.align_starts(view, &reserved, released);
        }
        reserved
    }

    /// Charges a set to its role, so that the next set must fit in the remaining quota.
    fn hold(&mut self, view: &View, key: &Key) -> Option<()> {
        let claim = view.claim(key.0, &key.1)?;
        let (_, entry) = view.want(claim)?;
        for (_, role, _) in role_path(view, &claim.role) {
            for (kind, task) in &entry.charge {
                add(
                    self.held.get_mut(role)?,
                    *kind,
                    task.saturating_mul(u64::from(claim.terms.min)),
                );
            }
        }
        Some(())
    }

    /// Moves all sets' reservations to the latest start, so that other claims can backfill until
    /// then.
    fn align_starts(&self, view: &mut View, sets: &[Key], released: &mut Vec<AgentId>) {
        let reservations = sets
            .iter()
            .filter_map(|key| view.reservation(key.0, &key.1));
        let reservations: Vec<_> = reservations.cloned().collect();
        let until = reservations
            .iter()
            .map(|it| it.until)
            .max()
            .unwrap_or_default();
        let start = reservations
            .iter()
            .all(|it| it.start.is_some())
            .then_some(until);
        for (key, mut reservation) in sets.iter().zip(reservations) {
            (reservation.until, reservation.start) = (until, start);
            for (agent, reserved) in &mut reservation.places {
                reserved.freed = self.freed_by(*agent, until);
            }
            put(view, key.clone(), Some(reservation), released);
        }
    }
}

//! Decides which claims starve, and so go before the fair share of other roles.
//!
//! A *wide* claim needs more at once than its role's target, so no fair order ever serves it. It
//! starves after `starve_after`. Any other claim starves once it has been at the front of its role
//! for that long without a start.

use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{RolePath, Span, Timestamp};

use super::{End, Head, Key, NEVER, Reserver, times};
use crate::place;
use crate::quota::{RoleTable, Targets};
use crate::share::Share;
use crate::view::View;
use crate::view::{Cooldown, Wait};

/// A cooldown ends at the latest after this many times the run time of the claim that caused it.
const MAX_COOLDOWN_FACTOR: u64 = 16;
/// Rounds pause only while nothing waits, so a longer gap between them is not charged.
const MAX_CHARGED_GAP: Span = Span::minutes(1);

/// What a claim's wait entitles it to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// An ordinary reservation, if its quota permits one.
    #[default]
    Waiting,
    /// Its role holds too much for it to start, so the role's later claims must leave it room.
    Overdue,
    /// Other roles must leave it room too.
    Starving,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Status {
    pub(super) stage: Stage,
    /// It is past [`Stage::Waiting`], and needs more than its role's target.
    pub(super) is_wide: bool,
    /// A task has been offered since its reservation was computed.
    pub(super) was_served: bool,
}

/// Ends the waits of claims that were served or withdrawn, and advances the cooldowns.
///
/// A claim of three times the target that runs for an hour uses three hours of its role's share,
/// so the next one waits two more. Otherwise a queue of wide claims would keep the cluster.
pub(super) fn advance(view: &mut View, targets: &Targets) {
    let (mut waits, now) = (std::mem::take(&mut view.waits), view.now);
    waits.claims.retain(|(framework, id), wait| {
        let claim = view.claim(*framework, id);
        let still_waits =
            claim.is_some_and(|it| it.remaining >= wait.remaining && it.role == wait.role);
        if !still_waits && wait.starving_since.is_some() && wait.width.is_some() {
            let cooldown = Cooldown {
                running: wait.width.take(),
                updated: now,
                until: now,
            };
            waits.cooldowns.insert(wait.role.clone(), cooldown);
        }
        if !still_waits && !wait.lasting.is_empty() {
            let started = ((*framework, id.clone()), std::mem::take(&mut wait.lasting));
            waits.started.insert(wait.role.clone(), started);
        }
        still_waits
    });
    waits.started.retain(|role, (_, bounds)| {
        let held = |kind| Some(view.held(role).get(view.kind_name(kind)?));
        bounds.iter().all(|it| held(it.kind) >= Some(it.need))
    });
    waits.cooldowns.retain(|role, cooldown| {
        cooldown
            .running
            .take_if(|(kind, need)| view.held(role).get(kind) < *need);
        if let Some((kind, need)) = &cooldown.running {
            let target = targets.of_work(role).map_or(0, |it| it.target.get(kind));
            let elapsed = now.since(cooldown.updated).min(MAX_CHARGED_GAP).0;
            let used = elapsed
                .saturating_mul(*need)
                .checked_div(target)
                .unwrap_or(u64::MAX);
            let used = used.min(elapsed.saturating_mul(MAX_COOLDOWN_FACTOR));
            (cooldown.updated, cooldown.until) = (now, cooldown.until.after(Span(used)).max(now));
            return target < *need || now < cooldown.until;
        }
        now < cooldown.until
    });
    view.waits = waits;
}

/// Whether usage puts a role before all others that wait. Its excess is then paid back.
fn ranks_first(view: &View, role: &RolePath) -> bool {
    view.usage_rank(role).is_some_and(|own| {
        let mut others = view
            .queues
            .values()
            .flatten()
            .filter(|it| it.served && it.path != *role);
        others.all(|it| view.usage_rank(&it.path) > Some(own))
    })
}

impl Head<'_> {
    /// Whether it is pointless to idle capacity until a run ends: more work of a higher band may
    /// follow it, or it looks like a service. The age for that grows with the claim's wait, so
    /// jobs of any bounded length are waited for in the end.
    pub(super) fn is_permanent(&self, end: &End<'_>, now: Timestamp) -> bool {
        let waited = now.since(Timestamp(self.claim.submitted));
        let max_age = self.quota.starve_after.max(Span(waited.0 / 2));
        end.band > self.claim.terms.band || end.at == NEVER && now.since(end.started) > max_age
    }
}

impl Reserver<'_> {
    /// Updates the wait of a claim, or of the sets of a super-gang of which `missing` must start.
    pub(super) fn assess(
        &self,
        view: &mut View,
        (sets, missing): (&[Key], usize),
        quota: &RoleQuota,
    ) -> Option<Status> {
        let (first, now) = (sets.first()?, view.now);
        let claim = view.claim(first.0, &first.1)?;
        let mut need = Charge::default();
        for (framework, id) in sets.iter().take(missing) {
            let set = view.claim(*framework, id)?;
            let tasks = place::min_tasks(set, view.members(*framework, id));
            if set.remaining < tasks {
                view.waits.claims.remove(first);
                return None;
            }
            need.add(&times(&Charge::of_shape(&set.shape), tasks));
        }
        let target = &self.input.targets.of_work(&claim.role)?.target;
        let is_bounded = |kind: &Kind| view.number(kind).is_some_and(|it| self.is_bounded(it));
        let kinds = || need.iter().filter(|(kind, _)| is_bounded(kind));
        let width = kinds()
            .filter(|(kind, need)| *need > target.get(kind))
            .max_by_key(|(kind, need)| Share::new(*need, target.get(kind).max(1), 1000));

        let before = view.waits.claims.get(first);
        let was_served = before.is_none() && view.reservation(first.0, &first.1).is_some();
        let first_seen = before.map_or(now, |it| it.first_seen);
        let starving_since = before.and_then(|it| it.starving_since);
        let waits_since = width.map_or(first_seen, |_| Timestamp(claim.submitted));
        let is_late = starving_since.is_some() || waits_since.after(quota.starve_after) <= now;
        let stage = if is_late && self.is_attainable(view, first, &need) == Some(true) {
            let held = view.held(&claim.role);
            let is_above = kinds().any(|(kind, need)| {
                let more = if width.is_some() { 0 } else { need };
                held.get(kind).saturating_add(more) > target.get(kind)
            });
            let has_turn = width.is_none()
                || (!view.waits.cooldowns.contains_key(&claim.role)
                    || ranks_first(view, &claim.role))
                    && kinds().all(|(kind, _)| target.get(kind) > 0);
            // The role's backfilled tasks must not cost the claim its turn.
            if has_turn && (!is_above || starving_since.is_some()) {
                Stage::Starving
            } else if is_above {
                Stage::Overdue
            } else {
                Stage::Waiting
            }
        } else {
            Stage::Waiting
        };

        let reservation = view.reservation(first.0, &first.1).into_iter();
        let bounds = reservation.flat_map(|it| &it.beside_owners);
        let wait = Wait {
            lasting: bounds.filter(|it| it.lasts).copied().collect(),
            role: claim.role.clone(),
            first_seen,
            remaining: claim.remaining,
            has_started: before.map_or(was_served, |it| it.has_started),
            is_owned: self.input.targets.owns(&claim.role, &need),
            starving_since: (stage == Stage::Starving).then_some(starving_since.unwrap_or(now)),
            width: width.map(|(kind, need)| (kind.clone(), need)),
        };
        for key in sets {
            let remaining = view.claim(key.0, &key.1)?.remaining;
            view.waits.claims.insert(
                key.clone(),
                Wait {
                    remaining,
                    ..wait.clone()
                },
            );
        }
        Some(Status {
            stage,
            is_wide: stage != Stage::Waiting && wait.width.is_some(),
            was_served,
        })
    }

    fn is_attainable(&self, view: &View, key: &Key, need: &Charge) -> Option<bool> {
        if !view.has_quota() {
            return Some(true);
        }
        let claim = view.claim(key.0, &key.1)?;
        let (_, role) = view.role_entries.find(&claim.role)?;
        let need = need
            .iter()
            .map(|(kind, need)| Some((view.number(kind)?, need)));
        let need: Vec<(usize, u64)> = need.collect::<Option<_>>()?;
        let role_table = self.role_table.get_or_init(|| RoleTable::of(view));
        Some(role_table.is_attainable(view, (role, &need), &claim.terms))
    }
}

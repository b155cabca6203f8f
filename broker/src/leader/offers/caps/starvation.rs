//! Keeps room under a shared cap for a large job, which smaller ones would otherwise pass forever.
//!
//! A cap keeps room for one claim: its first that has waited for its role's `starve_after` and that
//! nothing else is known to stop. Only later claims are bound.

use std::sync::Arc;

use mete_model::policy::{Cap, Key, Limits, Measure, ScopeKind};
use mete_model::quota::RoleQuota;
use mete_model::{Code, Timestamp};
use mete_state::State;

use super::{Budget, CappedClaims, Entry, Position};
use crate::leader::offers::reasons::Reasons;

/// Held claims of a cap that are considered.
const MAX_CANDIDATES: usize = 8;

/// The room that a cap keeps.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Kept {
    pub(super) position: Position,
    pub(super) amounts: Limits,
}

/// Whether several users compete under a cap. One user's jobs pass each other only until they run out.
pub(super) fn is_shared(cap: &Cap) -> bool {
    matches!(cap.key, Key::Cap | Key::CapPerRole) && cap.scope.kind <= ScopeKind::Role
}

impl CappedClaims {
    /// Decides for whom each cap keeps room.
    pub(in crate::leader::offers) fn keep_room(
        &mut self,
        state: &State,
        reasons: &Reasons,
        now: Timestamp,
    ) {
        self.futile.retain(|key| self.claims.contains_key(key));
        let kept = self.counters.values().filter_map(|it| it.kept.as_ref());
        for key in kept.map(|it| &it.position.3) {
            let reason = reasons.get(key.0, &key.1).map(|it| it.reason);
            if matches!(
                reason,
                Some(
                    Code::Infeasible
                        | Code::NoAgents
                        | Code::Maintenance
                        | Code::Booking
                        | Code::FrameworkAway
                        | Code::Declined
                )
            ) {
                self.futile.insert(key.clone());
            }
        }
        let budget = Budget::new(self, state);
        let shared = self.counters.iter().filter(|(cap, _)| is_shared(cap));
        let changes = shared.filter_map(|(cap, counter)| {
            let held = counter.held.iter().take(MAX_CANDIDATES);
            let entries = held.chain(counter.kept.as_ref().map(|it| &it.position));
            let entries = entries.filter(|it| !self.futile.contains(&it.3));
            let entries = entries.filter_map(|it| self.claims.get(&it.3));
            let kept = entries.filter_map(|it| it.room_to_keep(cap, (state, &budget), now));
            let kept = kept.min_by(|one, other| one.position.cmp(&other.position));
            (kept != counter.kept).then(|| (Arc::clone(cap), kept))
        });
        for (cap, kept) in changes.collect::<Vec<_>>() {
            if let Some(counter) = self.counters.get_mut(&cap) {
                counter.kept = kept;
            }
            self.changed.insert(cap);
        }
    }
}

impl Entry {
    fn room_to_keep(
        &self,
        cap: &Cap,
        (state, budget): (&State, &Budget<'_>),
        now: Timestamp,
    ) -> Option<Kept> {
        let (framework, id) = &self.position.3;
        let record = state.claim(*framework, id)?;
        let quota = state
            .role(&record.claim.role)
            .map(|it| it.quota.starve_after);
        let overdue = record
            .submitted
            .after(quota.unwrap_or(RoleQuota::default().starve_after));
        if now < overdue
            || self.pending > 0
            || record.claim.terms.job().is_some_and(|it| it.alternative)
        {
            return None;
        }
        let mut amounts = self.request.amounts(self.request.together);
        super::change(&mut amounts, &self.request.other_sets, u64::saturating_add);
        let mut others = self.request.clone();
        let (_, limits) = others
            .caps
            .remove(others.caps.iter().position(|it| *it.0 == *cap)?);
        let fits = limits
            .iter()
            .all(|(measure, limit)| amounts.get(measure).is_none_or(|it| it <= limit));
        // All jobs are equal in a count of jobs, so none passes another there.
        amounts.retain(|measure, _| {
            !matches!(measure, Measure::Jobs | Measure::Pods) && limits.contains_key(measure)
        });
        let is_free = || budget.allowance(&others, None, (0, self.remaining)).tasks > 0;
        (fits && !amounts.is_empty() && is_free()).then(|| Kept {
            position: self.position.clone(),
            amounts,
        })
    }
}

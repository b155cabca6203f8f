//! Keeps the users' ranks and the caps' allowances in step with the state and the offers.

use std::collections::BTreeSet;

use mete_common::image_name::ImageName;
use mete_model::{ClaimId, ClaimTerms, FrameworkId, Span, Terms, Timestamp};
use mete_state::State;

use super::book::OfferBook;
use super::calendar::Restrictions;
use super::caps::CappedClaims;
use super::reasons::Reasons;
use super::users::UserRanks;
use super::view::Stale;

type ClaimKey = (FrameworkId, ClaimId);

/// What the site policy, the calendar, moves and fair share between users add to the allocator's view.
#[derive(Debug, Default)]
pub struct JobOrder {
    pub(crate) ranks: UserRanks,
    pub(crate) caps: CappedClaims,
    pub(super) calendar: Restrictions,
    pub(super) moves: super::moves::Moves,
    /// The [`revision`] when all claims were last read; `None` if they must be read again.
    revision: Option<(u64, Option<Timestamp>)>,
    /// The owned nodes at the last sweep. Work that cannot be preempted avoids them.
    owners: Vec<(mete_model::AgentId, mete_model::RolePath)>,
}

/// Differs whenever the policy has changed or a budget has renewed.
fn revision(state: &State) -> (u64, Option<Timestamp>) {
    (state.policy_revision(), state.next_renewal())
}

impl JobOrder {
    /// Whether an update would change anything, although no object is stale.
    pub(super) fn is_behind(&self, state: &State) -> bool {
        self.caps.is_behind()
            || self.calendar.is_behind(state)
            || self.revision != Some(revision(state))
    }

    /// Has every claim read again.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Before a full round: has all claims checked whose caps have changed.
    pub(super) fn sweep(&mut self, state: &State, reasons: &Reasons, now: Timestamp) {
        self.caps.keep_room(state, reasons, now);
        self.caps.sweep();
        let owners = || {
            state
                .owned_nodes()
                .map(|(agent, role)| (agent, role.clone()))
        };
        if !state.policy().is_empty() && !owners().eq(self.owners.iter().cloned()) {
            self.owners = owners().collect();
            self.revision = None;
        }
    }

    /// Adds to `stale` the claims whose rank or allowance changes. Returns those whose waiting reason
    /// may have changed. Usage is read only if `reorders` is set.
    pub(super) fn update(
        &mut self,
        stale: &mut Stale,
        (state, book): (&State, &OfferBook),
        (now, reorders): (Timestamp, bool),
    ) -> Vec<ClaimKey> {
        if self.revision.replace(revision(state)) != Some(revision(state))
            || self.calendar.is_behind(state)
        {
            let claims = state.frameworks().flat_map(|it| state.claims(it.id));
            stale
                .claims
                .extend(claims.map(|it| (it.framework, it.claim.id.clone())));
        }
        self.calendar.update(&mut stale.claims, (state, book), now);
        self.moves.update(&mut stale.claims, state, now);
        if !self.caps.is_empty() {
            self.note_usage(stale, state);
        }
        let effective = |key: &ClaimKey| {
            let record = state.claim(key.0, &key.1).filter(|it| it.remaining() > 0)?;
            Some((record, state.terms_of(key.0, &record.claim)))
        };
        for key in &stale.claims {
            let claim = effective(key);
            let claim = claim.as_ref().map(|(record, terms)| (&record.claim, terms));
            self.ranks.set(key, claim, state, now);
        }
        if reorders && !stale.is_empty() {
            self.ranks.refresh(state, now);
        }
        stale.claims.extend(self.ranks.take_changed());
        if state.policy().is_empty() && self.caps.is_empty() {
            return Vec::new();
        }
        let records = stale
            .claims
            .iter()
            .filter_map(|it| state.claim(it.0, &it.1));
        let sets = records.flat_map(|it| state.waiting_sets(it));
        let sets: BTreeSet<ClaimKey> = sets.map(|it| (it.framework, it.claim.id.clone())).collect();
        stale.claims.extend(sets);
        let set = |caps: &mut CappedClaims, key: &ClaimKey| {
            let (claim, rank) = (effective(key), self.ranks.get(key.0, &key.1));
            let claim = claim.as_ref().map(|(record, terms)| (*record, terms, rank));
            caps.set(key, claim, (state, book));
        };
        stale.claims.iter().for_each(|key| set(&mut self.caps, key));
        for key in self.caps.with_other_band(state) {
            set(&mut self.caps, &key);
            stale.claims.insert(key);
        }
        let changed = self.caps.check(state);
        let visible = changed.iter().filter(|(_, is_visible)| *is_visible);
        stale.claims.extend(visible.map(|(key, _)| key.clone()));
        changed.into_iter().map(|(key, _)| key).collect()
    }

    /// Notes the caps whose use the stale runs, tickets and roles have changed.
    fn note_usage(&mut self, stale: &mut Stale, state: &State) {
        for (framework, id) in &stale.runs {
            let run = state.run(*framework, id);
            let Some(run) = run.or_else(|| state.past_run(*framework, id)) else {
                continue;
            };
            for (cap, _) in state.caps_of(&run.role, &run.terms) {
                if run.phase.is_terminal() {
                    self.caps.released(&cap, 1);
                } else {
                    self.caps.mark_changed(&cap);
                }
            }
        }
        if stale.tickets {
            let claimants = state.open_tickets().filter_map(|it| it.claimant.as_ref());
            stale
                .claims
                .extend(claimants.map(|it| (it.framework, it.claim.clone())));
            stale.claims.extend(self.caps.with_tickets().cloned());
        }
        if !stale.roles.is_empty() || !stale.agents().is_empty() {
            self.caps.guarantees_changed();
        }
    }

    /// A claim's effective terms as the allocator needs them. Its job is left out, so that equal
    /// claims of different users share their search results.
    pub(super) fn terms_for_view(
        &self,
        state: &State,
        key: (FrameworkId, &ClaimId),
        terms: Terms,
    ) -> Terms {
        // Agents report images as their runtime names them.
        let image = terms.image().map(|it| ImageName::parse(it).to_string());
        let terms = terms.with_image(image.as_deref());
        let is_alternative = terms.job().is_some_and(|it| it.alternative);
        let allowance = self.caps.allowance(key.0, key.1);
        let devices = allowance.map_or(&[][..], |it| &it.devices);
        if !is_alternative && devices.is_empty() && allowance.is_none_or(|it| it.nodes.is_empty()) {
            return terms.with_job(None);
        }
        let mut base = ClaimTerms {
            job: None,
            ..ClaimTerms::clone(&terms)
        };
        base.constraints.devices.extend_from_slice(devices);
        base.constraints
            .nodes
            .extend(allowance.iter().flat_map(|it| it.node_constraints(state)));
        if is_alternative {
            base.reserve_after = Some(Span::days(36_500));
        }
        Terms::new(base)
    }
}

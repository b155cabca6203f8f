//! Rescinds the offers of a claim that asks for something else than when they were made.
//!
//! Offers for the old claim are made until the change has applied, so they are rescinded then. But
//! the framework's next call may arrive earlier, and must not find them open either.

use std::collections::BTreeSet;

use mete_model::{Claim, ClaimId, ClaimTerms, FrameworkId, OfferId, Shape, Terms};
use mete_state::{Caller, Command};

use super::book::RescindReason;
use super::{Context, Offers};

/// An update of a framework's demand that is proposed and has not applied yet.
#[derive(Debug)]
pub(super) struct ClaimChange {
    caller: Caller,
    /// The claims whose earlier offers it outdates.
    claims: BTreeSet<ClaimId>,
}

impl Offers {
    /// Notes the claims that a command is about to change.
    pub(crate) fn propose_claim_change(&mut self, command: &Command, cx: Context<'_>) {
        let Command::UpdateDemand { caller, upsert, .. } = command else {
            return;
        };
        let framework = caller.framework;
        // An update in flight may declare a claim that the state lacks, or replace the one it has.
        let is_changed = |claim: &&Claim| {
            let declared = cx.state.claim(framework, &claim.id);
            self.is_changing(framework, &claim.id)
                || declared.is_none_or(|it| !asks_the_same(&it.claim, claim))
        };
        let claims = upsert.iter().filter(is_changed).map(|it| it.id.clone());
        let (caller, claims) = (*caller, claims.collect());
        self.claim_changes.push(ClaimChange { caller, claims });
    }

    /// Rescinds those of the offers that an earlier call of the framework is about to outdate.
    pub(crate) fn rescind_changing(
        &mut self,
        framework: FrameworkId,
        offers: &[OfferId],
        cx: Context<'_>,
    ) {
        let is_outdated = |id: &OfferId| {
            let offer = self.book.get(*id).map(|it| &it.offer);
            let claim = offer.filter(|it| it.framework == framework);
            let claim = claim.and_then(|it| it.claim.as_ref());
            claim.is_some_and(|it| self.is_changing(framework, it))
        };
        let offers = self.book.with_bundles(offers).into_iter();
        let outdated: Vec<OfferId> = offers.filter(is_outdated).collect();
        self.rescind(
            &outdated,
            RescindReason::ClaimChanged,
            cx.frameworks,
            cx.now,
        );
    }

    /// Rescinds the offers that an applied update has outdated.
    pub(crate) fn apply_claim_change(&mut self, caller: Caller, cx: Context<'_>) {
        let mut claims = self.take_claim_change(caller);
        claims.retain(|it| self.book.slots_of(caller.framework, it) > 0);
        if claims.is_empty() {
            return;
        }
        let outdated = self.book.open_of_framework(caller.framework, |offer| {
            offer.claim.as_ref().is_some_and(|it| claims.contains(it))
        });
        self.rescind(
            &outdated,
            RescindReason::ClaimChanged,
            cx.frameworks,
            cx.now,
        );
    }

    /// Forgets an update that is no longer in flight, and returns its claims.
    pub(crate) fn take_claim_change(&mut self, caller: Caller) -> BTreeSet<ClaimId> {
        let at = self.claim_changes.iter().position(|it| it.caller == caller);
        at.map_or_default(|at| self.claim_changes.remove(at).claims)
    }

    fn is_changing(&self, framework: FrameworkId, claim: &ClaimId) -> bool {
        let mut changes = self.claim_changes.iter();
        changes.any(|it| it.caller.framework == framework && it.claims.contains(claim))
    }
}

/// Whether an offer for one version of a claim serves the other.
fn asks_the_same(old: &Claim, new: &Claim) -> bool {
    let Claim {
        role,
        shape,
        expected_runtime,
        terms,
        id: _,
        count: _,
        priority: _,
        labels: _,
    } = new;
    old.role == *role
        && old.expected_runtime == *expected_runtime
        && sorted(&old.shape) == sorted(shape)
        && (old.terms == *terms || binding(&old.terms) == binding(terms))
}

fn sorted(shape: &Shape) -> Shape {
    let mut shape = shape.clone();
    shape.devices.sort();
    shape
}

/// The terms without those that only decide how a claim waits, which of equal nodes it prefers, or
/// how its tasks start and stop.
fn binding(terms: &Terms) -> Terms {
    let mut terms = ClaimTerms::clone(terms);
    (terms.reserve_after, terms.reserve_in_role) = (None, false);
    (terms.barrier, terms.stop_time) = (false, None);
    terms.image = None;
    if let Some(job) = &mut terms.job {
        (job.alternative, job.waiting_since) = (false, None);
        job.waited = mete_model::Span::ZERO;
    }
    Terms::new(terms)
}

//! Keeps a role's later claims out of the room that an earlier one, which borrows, leaves to other owners.
//!
//! No reservation holds an owner back. If the role filled the unreserved nodes, the owners would keep
//! taking the reserved ones, and would preempt the claim once it runs.

use mete_model::{ClaimId, FrameworkId, RolePath};

use super::{Requester, rank_in_role};
use crate::view::{BesideOwners, View};

impl View {
    /// Whether a reservation, or a claim that has started by one, could bind a role's claims.
    pub(crate) fn may_hold_back(&self, role: &RolePath) -> bool {
        self.has_reservations() || self.waits.started.contains_key(role)
    }

    /// Whether a claim has started by a reservation, and still binds its role's later claims.
    #[must_use]
    pub fn holds_back_while_running(&self, claim: &(FrameworkId, ClaimId)) -> bool {
        self.waits.started.values().any(|it| it.0 == *claim)
    }

    /// The bounds of the claims that go before the requester in its role.
    pub(crate) fn beside_owners<'s>(
        &'s self,
        requester: &'s Requester<'_>,
    ) -> impl Iterator<Item = &'s BesideOwners> {
        let waiting = self.reservations_of(requester.role).filter_map(|key| {
            let reservation = self.reservations.by_claim.get(key)?;
            let bounds = &reservation.beside_owners;
            (!bounds.is_empty() && !self.may_ignore(requester, key, reservation)).then_some(bounds)
        });
        let started = self.waits.started.get(requester.role).filter(|(key, _)| {
            let both = requester.claim.zip(self.claim(key.0, &key.1));
            both.is_none_or(|((id, own), first)| {
                rank_in_role(key.0, &key.1, first) < rank_in_role(requester.framework, id, own)
            })
        });
        waiting.chain(started.map(|it| &it.1)).flatten()
    }
}

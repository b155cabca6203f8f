//! Holds back the offers for jobs whose booking has not begun.
//!
//! A booking takes effect one grace period early, so that borrowers have left in time. Its jobs get
//! their places then, and their frameworks hear of them when it begins.

use std::collections::BTreeMap;

use mete_model::{ClaimId, FrameworkId, Offer, OfferId, Span};

use super::{Context, Offers};

/// Offers, and the backfill windows of their claims.
pub(super) type Deferred =
    BTreeMap<FrameworkId, (Vec<OfferId>, BTreeMap<(FrameworkId, ClaimId), Span>)>;

fn is_early(offer: &Offer, cx: Context<'_>) -> bool {
    let record = offer
        .claim
        .as_ref()
        .and_then(|it| cx.state.claim(offer.framework, it));
    record.is_some_and(|it| {
        cx.state
            .booked_start(&it.claim.role, &it.claim.terms, cx.now.at)
            .is_some()
    })
}

impl Offers {
    /// Keeps an offer for a later round if it is early, and returns whether it is.
    pub(super) fn defer(
        &mut self,
        id: OfferId,
        windows: &BTreeMap<(FrameworkId, ClaimId), Span>,
        cx: Context<'_>,
    ) -> bool {
        let offer = self.book.get(id).map(|it| &it.offer);
        let Some(offer) = offer.filter(|it| cx.state.has_calendar() && is_early(it, cx)) else {
            return false;
        };
        let (ids, kept) = self.deferred.entry(offer.framework).or_default();
        let key = offer.claim.clone().map(|it| (offer.framework, it));
        kept.extend(key.and_then(|key| Some((key.clone(), *windows.get(&key)?))));
        ids.push(id);
        true
    }

    /// Sends the deferred offers whose time has come. None of them ages until then.
    pub(super) fn send_deferred(&mut self, cx: Context<'_>) {
        for (framework, (ids, windows)) in std::mem::take(&mut self.deferred) {
            for id in &ids {
                self.book.renew(*id, cx.now.at, cx.now.monotonic);
            }
            self.send_offers(framework, (&ids, &windows), cx);
        }
    }

    pub(crate) fn is_deferred(&self, offer: &Offer) -> bool {
        self.deferred
            .get(&offer.framework)
            .is_some_and(|it| it.0.contains(&offer.id))
    }
}

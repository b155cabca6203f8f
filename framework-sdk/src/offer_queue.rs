//! A bounded queue of undelivered offers, which drops those that expire. It is separate from the
//! event queue so that a backlog of status updates cannot make offers stale.

use std::collections::{HashMap, VecDeque};

use mete_model::OfferId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::offer::Offer;

/// Offers that may wait; beyond it the oldest is dropped: it would lapse first.
const MAX_WAITING: usize = 100_000;

#[derive(Debug)]
pub(crate) struct OfferQueue {
    waiting: Mutex<VecDeque<Offer>>,
    bell: mpsc::Sender<()>,
}

impl OfferQueue {
    /// An empty queue that signals `bell` on each push.
    pub(crate) fn new(bell: mpsc::Sender<()>) -> Self {
        Self {
            waiting: Mutex::default(),
            bell,
        }
    }

    pub(crate) fn push(&self, offers: Vec<Offer>) {
        let mut waiting = self.waiting.lock();
        waiting.extend(offers);
        let excess = waiting.len().saturating_sub(MAX_WAITING);
        waiting.drain(..excess);
        drop(waiting);
        // If the channel is full, a signal is already pending.
        let _ = self.bell.try_send(());
    }

    pub(crate) fn rescind(&self, ids: &[OfferId]) {
        let ids: std::collections::HashSet<OfferId> = ids.iter().copied().collect();
        self.waiting.lock().retain(|offer| !ids.contains(&offer.id));
    }

    pub(crate) fn clear(&self) {
        self.waiting.lock().clear();
    }

    /// Takes all valid offers. A bundle that spans several events stays queued until it is
    /// complete.
    pub(crate) fn take(&self) -> Vec<Offer> {
        let now = Instant::now();
        let mut waiting = self.waiting.lock();
        let mut here: HashMap<OfferId, u32> = HashMap::new();
        for offer in waiting.iter() {
            if let Some(bundle) = offer.bundle {
                *here.entry(bundle).or_default() += 1;
            }
        }
        let is_whole = |offer: &Offer| {
            let here = offer.bundle.and_then(|bundle| here.get(&bundle));
            here.is_none_or(|here| *here >= offer.bundle_offers)
        };
        let standing = waiting.drain(..).filter(|offer| offer.deadline > now);
        let (whole, parts) = standing.partition(is_whole);
        *waiting = parts;
        whole.into()
    }
}

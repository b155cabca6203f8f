//! A bounded queue of undelivered offers, which drops those that expire. It is separate from the
//! event queue so that a backlog of status updates cannot make offers stale.

use std::collections::{HashMap, VecDeque};

use mete_model::OfferId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::offer::Offer;

/// Maximum queued offers. Beyond it the oldest is dropped, since it would expire first.
const MAX_WAITING: usize = 100_000;

#[derive(Debug)]
pub(crate) struct OfferQueue {
    waiting: Mutex<VecDeque<Offer>>,
    signal: mpsc::Sender<()>,
}

impl OfferQueue {
    /// An empty queue that signals `signal` on each push.
    pub(crate) fn new(signal: mpsc::Sender<()>) -> Self {
        Self {
            waiting: Mutex::default(),
            signal,
        }
    }

    pub(crate) fn push(&self, offers: Vec<Offer>) {
        let mut waiting = self.waiting.lock();
        waiting.extend(offers);
        let excess = waiting.len().saturating_sub(MAX_WAITING);
        waiting.drain(..excess);
        drop(waiting);
        // If the channel is full, a signal is already pending.
        let _ = self.signal.try_send(());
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
        let mut received: HashMap<OfferId, u32> = HashMap::new();
        for offer in waiting.iter() {
            if let Some(bundle) = offer.bundle {
                *received.entry(bundle).or_default() += 1;
            }
        }
        let is_complete = |offer: &Offer| {
            let received = offer.bundle.and_then(|bundle| received.get(&bundle));
            received.is_none_or(|received| *received >= offer.bundle_offers)
        };
        let valid = waiting.drain(..).filter(|offer| offer.deadline > now);
        let (complete, incomplete) = valid.partition(is_complete);
        *waiting = incomplete;
        complete.into()
    }
}

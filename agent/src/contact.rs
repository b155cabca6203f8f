//! Tracks the agent's side of the `stop_if_silent` lease: when it last had contact with a leader.
//!
//! Contact counts from when the agent sent a heartbeat, not from when the acknowledgement arrived.
//! However long the network delays messages, the agent has therefore counted at least as much
//! silence as the leader. The caller supplies the time.

use std::collections::VecDeque;

use mete_model::Span;

/// Milliseconds since boot, including suspend (`CLOCK_BOOTTIME`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootTime(pub u64);

impl BootTime {
    /// The time since `earlier`, or zero if that is in the future.
    #[must_use]
    pub fn since(self, earlier: Self) -> Span {
        Span(self.0.saturating_sub(earlier.0))
    }
}

const MAX_UNACKNOWLEDGED: usize = 64;

/// The time of the last contact, and the messages whose acknowledgement would advance it.
#[derive(Debug)]
pub struct LeaderContact {
    /// When the hello of the present stream was written.
    hello: Option<BootTime>,
    /// Unacknowledged heartbeats of the current stream: progress counter and send time.
    beacons: VecDeque<(u64, BootTime)>,
    last: BootTime,
}

impl LeaderContact {
    /// `last` is the time that an earlier agent process recorded, or else the current time.
    #[must_use]
    pub fn new(last: BootTime) -> Self {
        Self {
            hello: None,
            beacons: VecDeque::new(),
            last,
        }
    }

    /// Records that the hello of a new stream was sent.
    pub fn hello_sent(&mut self, now: BootTime) {
        self.hello = Some(now);
        self.beacons.clear();
    }

    /// Records that a heartbeat was sent.
    pub fn beacon_sent(&mut self, progress: u64, now: BootTime) {
        if self.beacons.len() >= MAX_UNACKNOWLEDGED {
            self.beacons.pop_front();
        }
        self.beacons.push_back((progress, now));
    }

    /// Records the leader's answer to the hello. Returns the contact time if it advanced.
    pub fn welcomed(&mut self) -> Option<BootTime> {
        let hello = self.hello?;
        self.advance(hello)
    }

    /// Records that the leader acknowledged the heartbeat `progress`. Returns the contact time if it
    /// advanced.
    pub fn acknowledged(&mut self, progress: u64) -> Option<BootTime> {
        let mut sent = None;
        while let Some((_, at)) = self.beacons.pop_front_if(|(next, _)| *next <= progress) {
            sent = Some(at);
        }
        self.advance(sent?)
    }

    /// The time since the last contact.
    #[must_use]
    pub fn silence(&self, now: BootTime) -> Span {
        now.since(self.last)
    }

    fn advance(&mut self, at: BootTime) -> Option<BootTime> {
        let newer = at > self.last;
        self.last = self.last.max(at);
        newer.then_some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contact_counts_from_send_time() {
        let mut contact = LeaderContact::new(BootTime(100));
        assert_eq!(contact.silence(BootTime(150)), Span(50));

        contact.hello_sent(BootTime(200));
        assert_eq!(contact.welcomed(), Some(BootTime(200)));
        contact.beacon_sent(1, BootTime(300));
        contact.beacon_sent(2, BootTime(400));
        contact.beacon_sent(3, BootTime(500));

        // A delayed acknowledgement proves only that the first heartbeat arrived.
        assert_eq!(contact.acknowledged(1), Some(BootTime(300)));
        assert_eq!(contact.acknowledged(1), None);
        assert_eq!(contact.acknowledged(3), Some(BootTime(500)));
        assert_eq!(contact.silence(BootTime(9002)), Span(8502));
    }

    #[test]
    fn earlier_streams_are_ignored() {
        let mut contact = LeaderContact::new(BootTime(0));
        contact.hello_sent(BootTime(10));
        contact.beacon_sent(7, BootTime(20));
        contact.hello_sent(BootTime(30));
        assert_eq!(contact.acknowledged(7), None);
        assert_eq!(contact.acknowledged(0), None);
        assert_eq!(contact.welcomed(), Some(BootTime(30)));
    }

    #[test]
    fn unacknowledged_heartbeats_are_bounded() {
        let mut contact = LeaderContact::new(BootTime(0));
        for progress in 0..1000 {
            contact.beacon_sent(progress, BootTime(progress));
        }
        assert_eq!(contact.beacons.len(), MAX_UNACKNOWLEDGED);
        assert_eq!(contact.acknowledged(999), Some(BootTime(999)));
    }
}

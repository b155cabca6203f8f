//! Limits on each identity's connections and request rate at one server.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Idle accounts are dropped when there are this many more than after the last sweep.
const SWEEP_STEP: usize = 1_024;

/// An audited call counts as this many requests, since it is written to disk.
const AUDITED_COST: u32 = 4;

/// Which limits apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// All clients without a certificate at one IP address.
    Anonymous,
    /// A user, or one task.
    Person,
    /// A member other than a user.
    Daemon,
}

impl Class {
    /// The maximum of open connections.
    #[must_use]
    pub fn connections(self) -> usize {
        match self {
            Self::Anonymous => 256,
            Self::Person => 1_024,
            Self::Daemon => 4_096,
        }
    }

    /// Requests per second. One second's worth may come at once.
    #[must_use]
    pub fn rate(self) -> u32 {
        match self {
            Self::Anonymous => 200,
            Self::Person => 2_000,
            Self::Daemon => 50_000,
        }
    }
}

/// A token bucket that holds one second's worth.
#[derive(Debug)]
pub(super) struct Bucket {
    rate: f64,
    left: f64,
    at: Instant,
}

impl Bucket {
    pub(super) fn new(rate: u32) -> Self {
        let (rate, at) = (rate.into(), Instant::now());
        Self {
            rate,
            left: rate,
            at,
        }
    }

    pub(super) fn take(&mut self) -> bool {
        let last = std::mem::replace(&mut self.at, Instant::now());
        self.left = self
            .rate
            .min(self.left + (self.at - last).as_secs_f64() * self.rate);
        let has_one = self.left >= 1.0;
        self.left -= f64::from(has_one);
        has_one
    }
}

/// One server's accounts.
#[derive(Debug, Default)]
pub struct Limits(Mutex<Accounts>);

#[derive(Debug, Default)]
struct Accounts {
    /// Each open connection holds one more reference.
    buckets: HashMap<String, Arc<Mutex<Bucket>>>,
    sweep_at: usize,
}

/// One connection's share of its identity's limits.
#[derive(Debug)]
pub struct Slot {
    identity: String,
    class: Class,
    /// `None` if the connection is above the limit.
    bucket: Option<Arc<Mutex<Bucket>>>,
}

impl Limits {
    /// Counts a connection until the slot is dropped.
    pub fn connect(&self, identity: String, class: Class) -> Slot {
        let mut accounts = self.0.lock();
        if accounts.buckets.len() >= accounts.sweep_at {
            accounts.buckets.retain(|_, it| Arc::strong_count(it) > 1);
            accounts.sweep_at = accounts.buckets.len() + SWEEP_STEP;
        }
        let bucket = accounts.buckets.entry(identity.clone());
        let bucket = bucket.or_insert_with(|| Arc::new(Mutex::new(Bucket::new(class.rate()))));
        let bucket = (Arc::strong_count(bucket) <= class.connections()).then(|| Arc::clone(bucket));
        Slot {
            identity,
            class,
            bucket,
        }
    }
}

impl Slot {
    /// Charges the rest of an admitted call that will be audited.
    pub(super) fn admit_audited(&self) -> Result<(), String> {
        (1..AUDITED_COST).try_for_each(|_| self.admit())
    }

    /// Counts a request, or names the limit that it exceeds.
    pub fn admit(&self) -> Result<(), String> {
        let limit = match &self.bucket {
            Some(bucket) if bucket.lock().take() => return Ok(()),
            Some(_) => format!("{} requests per second; try again", self.class.rate()),
            None => format!(
                "{} connections; close some, and connect again",
                self.class.connections()
            ),
        };
        Err(format!("{} is above its limit of {limit}", self.identity))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn limits_persist_per_identity() {
        let limits = Limits::default();
        let connect = |name: &str| limits.connect(name.to_owned(), Class::Anonymous);
        let admitted = |slot: Slot| (0..500).filter(|_| slot.admit().is_ok()).count();
        assert_eq!(["a", "a", "b"].map(connect).map(admitted), [200, 0, 200]);
        tokio::time::advance(Duration::from_millis(500)).await;
        assert_eq!(admitted(connect("a")), 100);

        let mut open: Vec<Slot> = (0..256).map(|_| connect("c")).collect();
        assert!(
            connect("c")
                .admit()
                .is_err_and(|it| it.contains("256 connections"))
        );
        assert_eq!(open.pop().map(|last| last.admit()), Some(Ok(())));
        assert_eq!(connect("c").admit(), Ok(()));
    }
}

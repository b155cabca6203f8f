//! Leader discovery: which master to try next, and how long to wait before trying it.
//!
//! The caller owns the loop, because it has other work to do while it waits and decides when to
//! give up. It takes [`Connector::next_address`], dials it, and reports the result with
//! [`Connector::connected`] or [`Connector::failed`].

use std::time::Duration;

use mete_common::Backoff;
use mete_proto::dial::{Dialing, SharedDial};
use mete_proto::masters::Masters;
use rand::RngExt as _;

/// Redirects followed in a row before backing off: two masters may point at each other.
const MAX_REDIRECTS: u32 = 3;

/// The lower bound on a retry delay that a master requests.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(10);

/// One in this many attempts goes to another master despite a retry slot, in case the master that
/// assigns the slots is partitioned.
const SLOT_ATTEMPTS: u32 = 4;

/// Exponential backoff with full jitter: each delay is random, between `min_delay` and a ceiling
/// that doubles from `first_delay` to `max_delay`.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// The shortest backoff.
    pub min_delay: Duration,
    /// The ceiling after the first failure.
    pub first_delay: Duration,
    /// The highest ceiling.
    pub max_delay: Duration,
    /// How to treat a retry delay that a master sends.
    pub hint: RetryHint,
}

/// The meaning of a retry delay that a master sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryHint {
    /// A lower bound on the backoff.
    Minimum,
    /// A slot in that master's reconnect schedule. It gets no jitter, and the attempt goes to the
    /// same master, because the others would only redirect back.
    Slot,
}

/// Why an attempt at one master failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The master named this address as the leader.
    Redirect(String),
    /// The master is alive and asked for a retry after this delay.
    RetryAfter(Duration),
    /// The master is alive and refused, for a reason that may pass.
    Refused,
    /// The master is unreachable or unresponsive, or knows no leader.
    Unavailable,
}

/// Finds the leader among a cluster's masters.
#[derive(Clone, Debug)]
pub struct Connector {
    masters: Masters,
    dial: SharedDial,
    policy: RetryPolicy,
    /// The upper bound of the next delay.
    ceiling: Backoff,
    /// Consecutive redirects.
    redirects: u32,
    /// Retry slots taken, modulo [`SLOT_ATTEMPTS`].
    slots: u32,
}

impl Connector {
    /// Creates a connector for masters given as `host:port`, which it first tries in this order.
    #[must_use]
    pub fn new(masters: Vec<String>, dial: SharedDial, policy: RetryPolicy) -> Self {
        Self {
            masters: Masters::new(masters),
            dial,
            policy,
            ceiling: Backoff::new(policy.first_delay, policy.max_delay),
            redirects: 0,
            slots: 0,
        }
    }

    /// The master to try next; `None` if there are no masters.
    pub fn next_address(&mut self) -> Option<String> {
        self.masters.next_address()
    }

    /// Opens a connection to a master.
    pub fn dial(&self, address: &str) -> Dialing {
        self.dial.dial(address)
    }

    /// Records that the leader accepted the caller, which resets the backoff.
    pub fn connected(&mut self) {
        self.ceiling.reset();
        (self.redirects, self.slots) = (0, 0);
    }

    /// Records a failed attempt at `address` and returns the delay before the next one. The delay
    /// is `None` if the next attempt follows a redirect at once.
    pub fn failed(&mut self, address: &str, failure: Failure) -> Option<Duration> {
        let redirects = std::mem::take(&mut self.redirects);
        Some(match failure {
            Failure::Redirect(leader) if redirects < MAX_REDIRECTS => {
                self.redirects = redirects + 1;
                self.masters.prefer(leader);
                return None;
            }
            Failure::Redirect(_) | Failure::Refused => self.backoff(),
            Failure::RetryAfter(delay) => match self.policy.hint {
                RetryHint::Minimum => self.backoff().max(delay),
                RetryHint::Slot => {
                    self.slots = (self.slots + 1) % SLOT_ATTEMPTS;
                    if self.slots != 0 {
                        self.masters.prefer(address.to_owned());
                    }
                    delay.max(MIN_RETRY_DELAY).min(self.policy.max_delay)
                }
            },
            Failure::Unavailable => {
                self.demote(address);
                self.backoff()
            }
        })
    }

    /// Moves a master to the back of the list.
    pub(crate) fn demote(&mut self, address: &str) {
        self.masters.doubt(address);
    }

    /// Adopts the leader's list of masters. Returns the new list if it changed.
    pub fn learn(&mut self, masters: &[String]) -> Option<&[String]> {
        self.masters.learn(masters)
    }

    /// Asks the other masters who leads, and returns the leader unless it is `silent`.
    pub async fn other_leader(&self, silent: &str) -> Option<String> {
        self.masters.leads_instead(&self.dial, silent).await
    }

    fn backoff(&mut self) -> Duration {
        let min = self.policy.min_delay;
        rand::rng().random_range(min..=self.ceiling.next_delay().max(min))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn connector(hint: RetryHint) -> Connector {
        let policy = RetryPolicy {
            min_delay: 100 * MS,
            first_delay: 200 * MS,
            max_delay: 60_000 * MS,
            hint,
        };
        let masters = ["a", "b", "c"].map(str::to_owned).to_vec();
        Connector::new(masters, crate::dialer(), policy)
    }

    /// Fails at the next master, and returns its address and the delay.
    fn fail(connector: &mut Connector, failure: Failure) -> (String, Option<Duration>) {
        let address = connector.next_address().expect("a master");
        let delay = connector.failed(&address, failure);
        (address, delay)
    }

    fn redirect(to: &str) -> Failure {
        Failure::Redirect(to.to_owned())
    }

    #[test]
    fn redirect_loop_backs_off() {
        let mut connector = connector(RetryHint::Minimum);
        for (from, to) in [("a", "x"), ("x", "a"), ("a", "x")] {
            assert_eq!(fail(&mut connector, redirect(to)), (from.to_owned(), None));
        }
        assert!(fail(&mut connector, redirect("a")).1.is_some());
        assert_eq!(connector.next_address().as_deref(), Some("b"));
    }

    #[test]
    fn dead_leader_does_not_delay_redirect() {
        let mut connector = connector(RetryHint::Minimum);
        for _ in 0..10 {
            assert_eq!(fail(&mut connector, redirect("a")).1, None);
            assert_eq!(fail(&mut connector, Failure::Unavailable).0, "a");
        }
        assert_eq!(fail(&mut connector, redirect("b")).1, None);
        assert_eq!(connector.next_address().as_deref(), Some("b"));
    }

    #[test]
    fn backoff_is_bounded_and_resets() {
        let mut connector = connector(RetryHint::Minimum);
        for _ in 0..20 {
            let delay = connector.failed("a", Failure::Unavailable);
            assert!((Some(100 * MS)..=Some(60_000 * MS)).contains(&delay));
        }
        connector.connected();
        assert!(connector.failed("a", Failure::Refused) <= Some(200 * MS));
        let delay = connector.failed("a", Failure::RetryAfter(900 * MS));
        assert_eq!(delay, Some(900 * MS));
    }

    #[test]
    fn retry_slot_overrides_backoff() {
        let mut connector = connector(RetryHint::Slot);
        for _ in 0..21 {
            fail(&mut connector, Failure::Unavailable);
        }
        let slot = 300 * MS;

        let attempts = [(); 5].map(|()| fail(&mut connector, Failure::RetryAfter(slot)));

        let expected = ["a", "a", "a", "a", "b"];
        assert_eq!(attempts, expected.map(|at| (at.to_owned(), Some(slot))));
        let delay = connector.failed("b", Failure::RetryAfter(Duration::ZERO));
        assert_eq!(delay, Some(MIN_RETRY_DELAY));
    }
}

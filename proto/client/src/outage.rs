//! Tells a daemon's operator that it cannot reach a master, without filling the log.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Once a daemon has been connected, a shorter outage is routine: an election or a restart.
const ROUTINE: Duration = Duration::from_secs(10);
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The failed attempts of one daemon since it was last connected.
#[derive(Debug, Default)]
pub struct Outage {
    has_connected: bool,
    since: Option<Instant>,
    /// When each address was last warned of.
    warned: BTreeMap<String, Instant>,
}

impl Outage {
    /// Ends the outage.
    pub fn connected(&mut self) {
        *self = Self {
            has_connected: true,
            ..Self::default()
        };
    }

    /// Logs a failed attempt. It is a warning at once if the daemon has never connected, since its
    /// settings may be wrong.
    pub fn failed(&mut self, address: &str, cause: &str) {
        if self.is_due(address, Instant::now()) {
            tracing::warn!(
                address,
                cause,
                "cannot connect to the master, and keep trying; check its address, that it listens beyond loopback, and the firewall"
            );
        } else {
            tracing::debug!(address, cause, "cannot connect to the master");
        }
    }

    fn is_due(&mut self, address: &str, now: Instant) -> bool {
        let is_routine =
            now.duration_since(*self.since.get_or_insert(now)) < ROUTINE && self.has_connected;
        let last = self.warned.get(address);
        let is_due =
            !is_routine && last.is_none_or(|it| now.duration_since(*it) >= REPEAT_INTERVAL);
        if is_due {
            self.warned.insert(address.to_owned(), now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_at_once_only_before_the_first_connection() {
        let (mut outage, start) = (Outage::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let attempts = [("a", 0), ("b", 1), ("a", 2), ("a", 60)];
        assert_eq!(
            attempts.map(|it| outage.is_due(it.0, at(it.1))),
            [true, true, false, true]
        );
        outage.connected();
        assert_eq!(
            [61, 70, 71, 72].map(|it| outage.is_due("a", at(it))),
            [false, false, true, false]
        );
    }
}

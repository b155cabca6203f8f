//! Dials for a client that was given one master's address.

use std::time::Duration;

use mete_proto::dial::{Dial, Dialing};

use crate::Dialer;

const MIN_KEEPALIVE: Duration = Duration::from_secs(60);
/// Keeps the deadlines of an unlimited call from overflowing.
const MAX_KEEPALIVE: Duration = Duration::from_secs(86_400);

/// Waits for that master if it stalls, because there is no other to try. A leader that it redirects to
/// gets the usual keepalive, since the client can ask again.
#[derive(Debug)]
pub(super) struct SingleMaster {
    pub(super) address: String,
    pub(super) timeout: Duration,
    pub(super) dialer: Dialer,
}

impl Dial for SingleMaster {
    fn dial(&self, address: &str) -> Dialing {
        let mut dialer = self.dialer.clone();
        if address == self.address {
            dialer = dialer.keepalive_timeout(self.timeout.clamp(MIN_KEEPALIVE, MAX_KEEPALIVE));
        }
        dialer.dial(address)
    }
}

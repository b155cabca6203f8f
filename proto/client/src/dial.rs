//! Opens connections to mete daemons.

use std::sync::Arc;
use std::time::Duration;

use mete_proto::dial::{Dial, Dialing, SharedDial, TcpDial};

/// Opens a connection to a master, an agent or a framework over TCP.
#[derive(Clone, Copy, Debug, Default)]
pub struct Dialer {
    tcp: TcpDial,
    is_peer: bool,
}

impl Dialer {
    /// Sets the longest time to establish a connection.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.tcp.connect_timeout = timeout;
        self
    }

    /// Sets how long a keepalive ping may go unanswered. Peer connections keep the default.
    #[must_use]
    pub fn keepalive_timeout(mut self, timeout: Duration) -> Self {
        self.tcp.answer_timeout = timeout;
        self
    }

    /// Marks connections as coming from another master; see [`crate::peer`].
    #[must_use]
    pub fn peer(mut self) -> Self {
        self.is_peer = true;
        self
    }

    /// Wraps the dialer for configurations, in which tests may substitute an in-memory one.
    #[must_use]
    pub fn shared(self) -> SharedDial {
        Arc::new(self)
    }
}

impl Dial for Dialer {
    fn dial(&self, address: &str) -> Dialing {
        if self.is_peer {
            crate::peer::dial(address, self.tcp.connect_timeout)
        } else {
            self.tcp.dial(address)
        }
    }
}

/// The default [`Dialer`], for configurations.
#[must_use]
pub fn dialer() -> SharedDial {
    Dialer::default().shared()
}

/// Connects to the daemon at `host:port` with the default [`Dialer`].
pub fn connect(address: &str) -> Dialing {
    Dialer::default().dial(address)
}

/// The innermost cause: "connection refused" says more than "transport error".
#[must_use]
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut last: &dyn std::error::Error = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

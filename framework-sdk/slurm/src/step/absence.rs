//! How long an interactive job or a step survives without its client.
//!
//! The client comes through the node's agent, so the time starts again while that is down.

use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use mete_jobs::step_helper::NODE_ADDRESS;

const CLIENT_TIMEOUT: Duration = Duration::from_mins(5);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Absence {
    since: Instant,
    checked: Instant,
}

impl Absence {
    pub(super) fn begin() -> Self {
        let now = Instant::now();
        Self {
            since: now,
            checked: now,
        }
    }

    pub(super) fn is_too_long(&mut self) -> bool {
        self.is_too_long_at(
            Instant::now(),
            &std::env::var(NODE_ADDRESS).unwrap_or_default(),
        )
    }

    fn is_too_long_at(&mut self, now: Instant, agent: &str) -> bool {
        if now.duration_since(self.checked) >= CHECK_INTERVAL {
            self.checked = now;
            if refuses_connections(agent) {
                self.since = now;
            }
        }
        now.duration_since(self.since) > CLIENT_TIMEOUT
    }
}

fn refuses_connections(address: &str) -> bool {
    let is_refused = |it| {
        let connected = TcpStream::connect_timeout(&it, CONNECT_TIMEOUT);
        connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    address
        .to_socket_addrs()
        .is_ok_and(|mut all| all.all(is_refused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absence_counts_only_while_agent_listens() {
        // A bound socket that does not listen refuses connections, and keeps others off its port.
        let agent = tokio::net::TcpSocket::new_v4().expect("a socket");
        agent.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let address = agent.local_addr().expect("an address").to_string();
        let (mut absence, start) = (Absence::begin(), Instant::now());
        let mut is_too_long =
            |minute| absence.is_too_long_at(start + Duration::from_mins(minute), &address);
        assert!(!is_too_long(60));
        rustix::net::listen(&agent, 8).expect("a listener");
        assert!(!is_too_long(64));
        assert!(is_too_long(66));
    }
}

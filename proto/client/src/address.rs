//! Chooses the address that a daemon publishes for others to dial.
//!
//! A listener on `0.0.0.0` or `[::]` has no address of its own, and a loopback address means
//! another machine to every remote client.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

/// Reserved for documentation, so only a default route leads there.
const OUTSIDE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// A name service that is down delays the start by this much for each master.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The local address from which this machine reaches `to`. No packet is sent.
///
/// # Errors
/// There is no route.
pub fn route_source(to: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

/// The addresses at which other machines may reach a wildcard listener, starting with that of the
/// default route. On a machine without a network it is the loopback address.
#[must_use]
pub fn interfaces(bound: SocketAddr) -> Vec<SocketAddr> {
    let routed = OUTSIDE
        .into_iter()
        .flat_map(|ip| route_source((ip, 9).into()));
    let configured = if_addrs::get_if_addrs().unwrap_or_default();
    let configured = configured.iter().filter(|it| it.is_oper_up());
    let mut all: Vec<IpAddr> = routed.chain(configured.map(|it| it.ip())).collect();
    all.retain(|ip| is_external(bound, *ip));
    if all.is_empty() {
        all.push(Ipv4Addr::LOCALHOST.into());
    }
    all.into_iter()
        .map(|ip| (ip, bound.port()).into())
        .collect()
}

/// The wildcard address of both families, or of IPv4 on a kernel without IPv6.
#[must_use]
pub fn everywhere(port: u16) -> SocketAddr {
    match UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => (Ipv6Addr::UNSPECIFIED, port).into(),
        Err(_) => (Ipv4Addr::UNSPECIFIED, port).into(),
    }
}

/// Whether another machine could reach the wildcard listener `bound` at `ip`.
fn is_external(bound: SocketAddr, ip: IpAddr) -> bool {
    !ip.is_loopback()
        && match ip {
            IpAddr::V4(_) => true,
            IpAddr::V6(ip) => bound.is_ipv6() && !ip.is_unicast_link_local(),
        }
}

/// The port of an address whose host is `0.0.0.0` or `[::]`, which nobody else can dial.
#[must_use]
pub fn wildcard_port(address: &str) -> Option<u16> {
    let address: SocketAddr = address.parse().ok()?;
    address.ip().is_unspecified().then_some(address.port())
}

/// The address that an agent or a framework registers with the masters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// What clients dial, as `host:port`.
    pub address: String,
    /// A master on another machine, if the listener is on loopback.
    pub remote_master: Option<String>,
}

/// Chooses `advertise`, else the listener's own address, else the address from which this machine
/// reaches the masters, else the first of its [`interfaces`]. A wildcard in `advertise` gives only
/// the port.
pub async fn publish(bound: SocketAddr, advertise: Option<&str>, masters: &[String]) -> Published {
    let routes = routes(masters).await;
    let port = advertise.and_then(wildcard_port);
    let bound = SocketAddr::new(bound.ip(), port.unwrap_or(bound.port()));
    let mut chosen = bound;
    if bound.ip().is_unspecified() {
        let sources = routes.iter().map(|route| route.source);
        let mut external = sources.filter(|ip| is_external(bound, *ip));
        let towards_masters = external.next().map(|ip| (ip, bound.port()).into());
        chosen = towards_masters
            .or_else(|| interfaces(bound).first().copied())
            .unwrap_or(bound);
    }
    let is_remote = |route: &Route<'_>| !route.source.is_loopback() && route.source != route.to;
    let remote = routes.into_iter().find(is_remote);
    Published {
        address: advertise
            .filter(|_| port.is_none())
            .map_or_else(|| chosen.to_string(), str::to_owned),
        remote_master: remote
            .filter(|_| bound.ip().is_loopback())
            .map(|route| route.master.to_owned()),
    }
}

struct Route<'a> {
    master: &'a str,
    source: IpAddr,
    to: IpAddr,
}

/// The routes to all addresses of the masters that resolve.
async fn routes(masters: &[String]) -> Vec<Route<'_>> {
    let mut routes = Vec::new();
    for master in masters {
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(master)).await;
        routes.extend(found.into_iter().flatten().flatten().filter_map(|to| {
            let (source, to) = (route_source(to).ok()?, to.ip());
            Some(Route { master, source, to })
        }));
    }
    routes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_wildcard_is_never_published() {
        for (bound, advertise, expected) in [
            ("127.0.0.1:1", None, "127.0.0.1:1"),
            ("0.0.0.0:1", Some("n1.example:2"), "n1.example:2"),
            ("127.0.0.1:1", Some("0.0.0.0:2"), "127.0.0.1:2"),
            ("127.0.0.1:1", Some("[::]:2"), "127.0.0.1:2"),
        ] {
            let published = publish(bound.parse().expect("valid"), advertise, &[]).await;
            assert_eq!(published.address, expected);
        }
        let published = publish("0.0.0.0:1".parse().expect("valid"), Some("0.0.0.0:2"), &[]).await;
        let address: SocketAddr = published.address.parse().expect("an IP address");
        assert!(
            !address.ip().is_unspecified() && address.port() == 2,
            "{address}"
        );
    }
}

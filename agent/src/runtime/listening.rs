//! Finds the TCP addresses on which a task's own processes listen, from `/proc`.
//!
//! Processes and many containers share the node's network. Port forwarding to a task must not reach
//! the node's other listeners.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

/// `st` of a socket that takes connections, as in `/proc/net/tcp`.
const LISTENS: &str = "0A";

/// The local addresses at which these processes accept connections to `port`, in the network
/// namespace of the first live process of `network`. That must be where the caller connects from:
/// in a namespace of its own, a task can listen on any address.
pub(crate) fn addresses(
    procfs: &Path,
    network: &[u32],
    pids: &[u32],
    port: u16,
) -> Vec<SocketAddr> {
    let tables = network.iter().find_map(|pid| {
        let read = |name: &str| std::fs::read_to_string(procfs.join(format!("{pid}/net/{name}")));
        let tables = [read("tcp").ok()?, read("tcp6").unwrap_or_default()];
        Some(tables)
    });
    let tables = tables.unwrap_or_default();
    let lines = tables.iter().flat_map(|table| table.lines());
    let listening = lines.filter_map(listening).filter(|at| at.0.port() == port);
    let mut listening: Vec<(SocketAddr, u64)> = listening.collect();
    if listening.is_empty() {
        return Vec::new();
    }
    let held = sockets(procfs, pids);
    listening.retain(|(_, socket)| held.contains(socket));
    // Try IPv4 first, which usually also reaches dual-stack sockets.
    listening.sort_by_key(|(address, _)| address.is_ipv6());
    listening
        .into_iter()
        .map(|(address, _)| dialled(address))
        .collect()
}

/// Parses a table line into the listening address and the socket's inode.
fn listening(line: &str) -> Option<(SocketAddr, u64)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    if *fields.get(3)? != LISTENS {
        return None;
    }
    Some((address(fields.get(1)?)?, fields.get(9)?.parse().ok()?))
}

/// `0100007F:1F90`: the address as the machine has it in words of four bytes, and the port.
fn address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let word = |from: usize| {
        let digits = host.get(from..from.checked_add(8)?)?;
        let word = u32::from_str_radix(digits, 16).ok()?;
        Some(word.to_ne_bytes())
    };
    let host: IpAddr = match host.len() {
        8 => Ipv4Addr::from(word(0)?).into(),
        32 => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            let mut bytes = [0; 16];
            let all = words.as_flattened();
            bytes.copy_from_slice(all);
            Ipv6Addr::from(bytes).to_canonical()
        }
        _ => return None,
    };
    Some(SocketAddr::new(host, port))
}

/// Replaces a wildcard address with loopback.
fn dialled(address: SocketAddr) -> SocketAddr {
    let host = match address.ip() {
        IpAddr::V4(host) if host.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(host) if host.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        host @ (IpAddr::V4(_) | IpAddr::V6(_)) => host,
    };
    SocketAddr::new(host, address.port())
}

/// The inodes of these processes' sockets.
fn sockets(procfs: &Path, pids: &[u32]) -> BTreeSet<u64> {
    let descriptors = pids
        .iter()
        .filter_map(|pid| std::fs::read_dir(procfs.join(format!("{pid}/fd"))).ok())
        .flatten();
    let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    let numbers = targets.filter_map(|target| {
        let number = target.to_str()?.strip_prefix("socket:[")?;
        number.strip_suffix(']')?.parse().ok()
    });
    numbers.collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn finds_only_own_listeners() {
        let own = [std::process::id()];
        let find = |pids: &[u32], port| addresses("/proc".as_ref(), &own, pids, port);
        for (bound, dialled) in [
            ("127.0.0.1:0", "127.0.0.1"),
            ("0.0.0.0:0", "127.0.0.1"),
            ("127.0.0.9:0", "127.0.0.9"),
            ("[::1]:0", "::1"),
            ("[::]:0", "::1"),
        ] {
            let Ok(listener) = TcpListener::bind(bound) else {
                assert!(bound.starts_with('['), "every machine has {bound}");
                mete_test_support::skip("version 6 of the internet protocol");
                continue;
            };
            let port = listener.local_addr().expect("bound").port();
            let host: IpAddr = dialled.parse().expect("an address");
            assert_eq!(find(&own, port), [SocketAddr::new(host, port)], "{bound}");
            let parent = [std::os::unix::process::parent_id()];
            assert_eq!(find(&parent, port), [], "it is not the parent's");
            drop(listener);
            assert_eq!(find(&own, port), [], "nobody listens any more");
        }
    }

    #[test]
    fn skips_non_listeners() {
        for line in [
            "",
            "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt",
            "   0: 0100007F:1F90 0100007F:A000 01 00000000:00000000 00:00000000 0 0 0 77 1",
            "   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 0 0 0 x 1",
            "   0: 7F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 0 0 0 77 1",
        ] {
            assert_eq!(listening(line), None, "{line}");
        }
    }
}

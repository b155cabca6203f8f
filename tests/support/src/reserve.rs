//! Host-wide reservations, so that concurrent tests never share a port, subnet or kernel setting.
//!
//! A lock is a bound abstract Unix socket. It needs no file or permission, covers every process in
//! the network namespace, and the kernel releases it when its holder dies.

use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use crate::wait::within;

/// An exclusive lock on a name, released on drop.
#[derive(Debug)]
pub struct Lock {
    _socket: UnixDatagram,
}

impl Lock {
    fn try_acquire(name: &str) -> std::io::Result<Self> {
        let address = SocketAddr::from_abstract_name(format!("mete-test/{name}"))?;
        UnixDatagram::bind_addr(&address).map(|socket| Self { _socket: socket })
    }

    /// Waits for the lock.
    ///
    /// # Panics
    /// If another test holds it for ten minutes.
    #[must_use]
    pub fn acquire(name: &str) -> Self {
        within(Duration::from_secs(600), name, || {
            Self::try_acquire(name).map_err(|error| error.to_string())
        })
    }
}

/// Reserves the first usable one of `count` numbered resources until the process exits. The search
/// starts at a different index in each process, so a resource that a killed test's children still
/// use is rarely even tried.
fn reserve(kind: &str, count: u32, is_usable: impl Fn(u32) -> bool) -> u32 {
    let start = std::process::id().wrapping_mul(37) % count;
    for number in (start..count).chain(0..start) {
        if let Ok(lock) = Lock::try_acquire(&format!("{kind}/{number}"))
            && is_usable(number)
        {
            std::mem::forget(lock);
            return number;
        }
    }
    panic!("no free {kind}");
}

/// Reserves a TCP port for a server that is started later, or restarted.
///
/// The port is below the kernel's ephemeral range, so neither an outgoing connection nor a bind to
/// port 0 can take it in the meantime.
///
/// # Panics
/// If none is free.
#[must_use]
pub fn port() -> u16 {
    let port = |number: u32| u16::try_from(12_000 + number).expect("below 30 000");
    port(reserve("port", 18_000, |number| {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port(number))).is_ok()
    }))
}

/// Reserves a /24 subnet for a container network. 10.96.0.0 and above are left for Services.
pub(crate) fn subnet() -> String {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let octets = |number: u32| (32 + number % 64, number / 64);
    let (second, third) = octets(reserve("subnet", 64 * 256, |number| {
        let (second, third) = octets(number);
        !routes.contains(&format!("{third:02X}{second:02X}0A\t"))
    }));
    format!("10.{second}.{third}.0/24")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_until_dropped() {
        let name = format!("lock-test/{}", std::process::id());
        let held = Lock::acquire(&name);
        assert!(Lock::try_acquire(&name).is_err());
        drop(held);
        drop(Lock::acquire(&name));
    }

    #[test]
    fn reserved_port_is_not_reused() {
        let (first, second) = (port(), port());
        assert_ne!(first, second);
        TcpListener::bind((Ipv4Addr::LOCALHOST, first)).expect("the holder can bind it");
    }
}

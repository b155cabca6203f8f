//! Restricts the servers of this process to the user who started it, root, and the packages' daemons.
//!
//! A loopback port admits every local user. The kernel knows who owns the other end of a local TCP
//! connection, and `sock_diag` asks for exactly that socket, without a scan of `/proc/net/tcp`.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::OnceLock;

use mete_model::Code;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use tonic::Status;

use crate::security::local::is_system_user;

/// The uids that may call, with this process's first; unset if everybody may.
static CALLERS: OnceLock<Vec<u32>> = OnceLock::new();

/// The system accounts of the packages' units, which must reach each other.
const DAEMONS: [&str; 4] = ["mete", "mete-batch", "mete-kube", "mete-service"];

// From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u8 = 1;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The offsets of `nlmsg_type`, `idiag_state` and `idiag_uid` in a reply.
const TYPE_AT: usize = 4;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;

/// From now on, every [`crate::Server`] of this process refuses other users, and all
/// connections from other machines.
///
/// # Errors
/// The kernel does not report the owners of sockets. Nothing is restricted then.
pub fn restrict_servers() -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let stream = TcpStream::connect(listener.local_addr()?)?;
    let own = uid_of(stream.local_addr()?, stream.peer_addr()?)?;
    let daemons = DAEMONS.iter().filter_map(uzers::get_user_by_name);
    let daemons = daemons.map(|it| it.uid()).filter(|it| is_system_user(*it));
    CALLERS.get_or_init(|| [own, 0].into_iter().chain(daemons).collect());
    Ok(())
}

/// Checks a request by the remote and the local address of its connection.
pub(crate) fn admit(connection: Option<(SocketAddr, SocketAddr)>) -> Result<(), Status> {
    let Some(callers @ [owner, ..]) = CALLERS.get().map(Vec::as_slice) else {
        return Ok(());
    };
    let caller = connection.map(|(remote, local)| uid_of(remote, local));
    let (status, code, text) = match caller {
        Some(Ok(uid)) if callers.contains(&uid) => return Ok(()),
        // For example at the limit of open files. The owner's daemons must retry, not give up.
        Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
            let text = format!("cannot identify the caller: {error}");
            (tonic::Code::Unavailable, Code::Busy, text)
        }
        Some(_) | None => {
            let text = format!(
                "this cluster serves only the user who started it (uid {owner}) and root; have \
                 it made secure, or start your own with: mete dev --listen 127.0.0.1:0"
            );
            (tonic::Code::PermissionDenied, Code::Denied, text)
        }
    };
    Err(crate::status::refusal(status, code, text))
}

/// The owner of the local socket that is bound to `from` and connected to `to`.
///
/// Only an established socket counts: a closing one reports uid 0, and without a match the kernel
/// answers with a listener on that port.
fn uid_of(from: SocketAddr, to: SocketAddr) -> io::Result<u32> {
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::net::send(&socket, &request(from, to), SendFlags::empty())?;
    let mut reply = [0; 512];
    // The kernel queues its reply during the send.
    rustix::net::recv(&socket, &mut reply[..], RecvFlags::DONTWAIT)?;
    let is_socket = reply[TYPE_AT..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    let uid = reply[UID_AT..].first_chunk().copied();
    uid.filter(|_| is_socket && reply[STATE_AT] == TCP_ESTABLISHED)
        .map(u32::from_ne_bytes)
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "sock_diag found no connection"))
}

fn request(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let padded = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let family = match from.ip().to_canonical() {
        IpAddr::V4(_) => AddressFamily::INET,
        IpAddr::V6(_) => AddressFamily::INET6,
    };
    let [family, _] = family.as_raw().to_le_bytes();
    let fields: [&[u8]; 12] = [
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        // The sequence number and the port id.
        &[0; 8],
        &[family, IPPROTO_TCP, 0, 0],
        // The mask of states, which an exact lookup ignores.
        &[0xff; 4],
        &from.port().to_be_bytes(),
        &to.port().to_be_bytes(),
        &padded(from),
        &padded(to),
        // Any interface.
        &[0; 4],
        // No cookie.
        &[0xff; 8],
    ];
    fields.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_requires_established_connection() {
        let own = rustix::process::geteuid().as_raw();
        // The second pair gives IPv4-mapped addresses.
        for (listen, dial) in [
            ("127.0.0.1", "127.0.0.1"),
            ("::", "127.0.0.1"),
            ("::", "::1"),
        ] {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind((listen, 0)) else {
                continue;
            };
            let port = listener.local_addr().expect("bound").port();
            let Ok(client) = TcpStream::connect((dial, port)) else {
                assert_eq!(dial, "::1");
                continue;
            };
            let (served, remote) = listener.accept().expect("a connection");
            let local = served.local_addr().expect("connected");
            assert_eq!(uid_of(remote, local).expect("established"), own);

            let stranger = SocketAddr::new(remote.ip(), 1);
            let listening = uid_of(local, stranger).expect_err("only a listener matches");
            assert_eq!(listening.kind(), io::ErrorKind::NotFound);
            drop(client);
            let closing = uid_of(remote, local).expect_err("it is closing");
            assert_eq!(closing.kind(), io::ErrorKind::NotFound);
        }
    }
}

//! Separates peer connections from client connections on the shared port.
//!
//! After a failover, thousands of agents connect at once. A Raft heartbeat that waited behind them
//! would cost the new leader its term. A peer connection therefore starts with a greeting, and a
//! dedicated thread serves it at both ends.

use std::io;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// What a connection between masters begins with. Any other begins with HTTP/2 or TLS.
pub(crate) const GREETING: &[u8] = b"mete-master/1\n";

/// Timeout for a connection's first byte, so that idle connections cannot exhaust descriptors.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connections that are accepted and not yet taken over.
pub(crate) const ACCEPTED: usize = 1_024;

/// Delay after a failed accept, usually caused by the open file limit.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The two kinds of connections that a listener accepts.
#[derive(Debug)]
pub struct Sorted {
    /// Peer connections, after the greeting, registered with the accepting runtime.
    pub peers: mpsc::Receiver<io::Result<TcpStream>>,
    /// Client connections, which are not registered with a runtime yet.
    pub others: mpsc::Receiver<std::net::TcpStream>,
    /// Ends, and frees the port, when `others` is dropped.
    pub accepting: JoinHandle<()>,
}

/// Accepts and sorts connections on the current runtime.
#[must_use]
pub fn sort(listener: TcpListener) -> Sorted {
    let (to_peers, peers) = mpsc::channel(ACCEPTED);
    let (to_others, others) = mpsc::channel(ACCEPTED);
    let accepting = crate::spawn(async move {
        while !to_others.is_closed() {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = to_others.closed() => return,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            // An idle connection must not delay the next one.
            crate::spawn(sort_one(stream, to_peers.clone(), to_others.clone()));
        }
    });
    Sorted {
        peers,
        others,
        accepting,
    }
}

async fn sort_one(
    mut stream: TcpStream,
    peers: mpsc::Sender<io::Result<TcpStream>>,
    others: mpsc::Sender<std::net::TcpStream>,
) {
    // If the connection is already closed, the first read fails too.
    let _ = stream.set_nodelay(true);
    let mut first = [0];
    let peeked = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut first)).await;
    if !matches!(peeked, Ok(Ok(1))) {
        return;
    }
    if first.first() != GREETING.first() {
        if let Ok(stream) = stream.into_std() {
            // This fails only while the server shuts down.
            let _ = others.send(stream).await;
        }
        return;
    }
    let mut greeting = vec![0; GREETING.len()];
    let read = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.read_exact(&mut greeting)).await;
    if matches!(read, Ok(Ok(_))) && greeting == GREETING {
        let _ = peers.send(Ok(stream)).await;
    } else {
        tracing::debug!("closing a connection with an invalid greeting");
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn sorts_peers_and_drops_idle_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let mut sorted = sort(listener);

        let mut master = TcpStream::connect(&address).await.expect("it listens");
        master.write_all(GREETING).await.expect("open");
        let mut agent = TcpStream::connect(&address).await.expect("it listens");
        agent.write_all(b"PRI * HTTP/2.0").await.expect("open");
        let mut silent = TcpStream::connect(&address).await.expect("it listens");
        let mut strange = TcpStream::connect(&address).await.expect("it listens");
        strange.write_all(b"m").await.expect("open");
        drop(strange);

        let peer = sorted.peers.recv().await.expect("it goes on");
        peer.expect("a connection");
        sorted.others.recv().await.expect("it goes on");
        let mut bytes = [0];
        let end = silent.read(&mut bytes).await;
        assert!(matches!(end, Ok(0)), "it is closed: {end:?}");
        assert!(sorted.others.is_empty() && sorted.peers.is_empty());
    }
}

//! A user-space TCP proxy that injects network faults between a test's processes. It can cut a link
//! in one or both directions, delay it or break its connections, and needs no privileges or
//! namespaces.
//!
//! Every master is dialled through the relay. The relay identifies a caller by finding the socket's
//! owner in the kernel's table and reading its arguments, or by its address on a simulated machine.
//! Each pair of processes is therefore a separate link. A cut holds data back instead of dropping
//! it, so connections stay open and resume afterwards, as with packet loss.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::reap::entries;

/// The read size in bytes.
const CHUNK: usize = 16 << 10;

/// The maximum number of buffered chunks in each direction of a connection.
const MAX_CHUNKS: usize = 64;

/// The source and destination.
type Link = (String, String);

/// The faults on each link.
#[derive(Clone, Debug, Default)]
struct Rules {
    cut: BTreeSet<Link>,
    delay: BTreeMap<Link, Duration>,
    /// Every nth chunk breaks its connection.
    breaks: BTreeMap<Link, u64>,
}

/// How callers are identified.
#[derive(Clone, Debug)]
enum Callers {
    /// By the process that owns the socket, within the site at this path.
    Process(PathBuf),
    /// By the address of its machine.
    Machine(BTreeMap<IpAddr, String>),
}

impl Callers {
    /// Names a caller: a master or agent by its state directory, a framework by its command, a
    /// machine by its name, and anything else as `cli`.
    fn identify(&self, peer: SocketAddr, own: u16) -> String {
        let found = match self {
            Self::Process(root) => {
                inode_of(peer.port(), own).and_then(|inode| holder_of(root, inode))
            }
            Self::Machine(names) => names.get(&peer.ip()).cloned(),
        };
        found.unwrap_or_else(|| "cli".to_owned())
    }
}

/// The relay of one site.
#[derive(Debug)]
pub(crate) struct Relay {
    callers: Callers,
    rules: watch::Sender<Rules>,
    runtime: Option<Runtime>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Relay {
    /// A relay for the processes of the site in this directory.
    pub(crate) fn new(root: &Path) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        Self::of(
            Callers::Process(root.to_owned()),
            runtime.expect("a runtime"),
        )
    }

    /// A relay in the network namespace of the runtime's threads, which identifies callers by their
    /// addresses.
    pub(crate) fn on_machine(names: BTreeMap<IpAddr, String>, runtime: Runtime) -> Self {
        Self::of(Callers::Machine(names), runtime)
    }

    fn of(callers: Callers, runtime: Runtime) -> Self {
        Self {
            callers,
            rules: watch::Sender::new(Rules::default()),
            runtime: Some(runtime),
        }
    }

    /// Forwards a local port to the daemon `name` at `target`. Returns the address to dial.
    pub(crate) fn forward(&self, name: &str, port: u16, target: &str) -> String {
        self.forward_at(name, SocketAddr::from(([127, 0, 0, 1], port)), target)
    }

    /// Like [`Self::forward`], listening on any address.
    pub(crate) fn forward_at(&self, name: &str, at: SocketAddr, target: &str) -> String {
        let runtime = self.runtime.as_ref().expect("it runs");
        // Bind on a runtime thread, which may be in another network namespace.
        let bound = runtime.block_on(runtime.spawn(TcpListener::bind(at)));
        let listener = bound.expect("no panic").expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let (name, target) = (name.to_owned(), target.to_owned());
        let (callers, rules) = (self.callers.clone(), self.rules.clone());
        runtime.spawn(async move {
            while let Ok((stream, peer)) = listener.accept().await {
                let own = listener.local_addr().expect("an address").port();
                let from = callers.identify(peer, own);
                let forwarded = forward(stream, from, name.clone(), target.clone(), rules.clone());
                tokio::spawn(forwarded);
            }
        });
        address
    }

    fn change(&self, change: impl FnOnce(&mut Rules)) {
        self.rules.send_modify(change);
    }

    /// Blocks one direction of a link.
    pub(crate) fn cut(&self, from: &str, to: &str) {
        self.change(|rules| {
            rules.cut.insert((from.to_owned(), to.to_owned()));
        });
    }

    /// Blocks both directions of a link.
    pub(crate) fn cut_both(&self, one: &str, other: &str) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Delays a link in both directions.
    pub(crate) fn slow(&self, one: &str, other: &str, delay: Duration) {
        self.change(|rules| {
            rules
                .delay
                .insert((one.to_owned(), other.to_owned()), delay);
            rules
                .delay
                .insert((other.to_owned(), one.to_owned()), delay);
        });
    }

    /// Breaks a link's connections after every `period` chunks.
    pub(crate) fn break_connections(&self, one: &str, other: &str, period: u64) {
        self.change(|rules| {
            rules
                .breaks
                .insert((one.to_owned(), other.to_owned()), period);
            rules
                .breaks
                .insert((other.to_owned(), one.to_owned()), period);
        });
    }

    /// Removes all faults.
    pub(crate) fn heal(&self) {
        self.change(|rules| *rules = Rules::default());
    }
}

async fn forward(
    client: TcpStream,
    from: String,
    to: String,
    target: String,
    rules: watch::Sender<Rules>,
) {
    let Ok(server) = TcpStream::connect(&target).await else {
        // The target is down, so close the client's connection.
        return;
    };
    // Nagle's algorithm would delay small messages.
    for stream in [&client, &server] {
        stream.set_nodelay(true).expect("a socket");
    }
    let (client_reads, client_writes) = client.into_split();
    let (server_reads, server_writes) = server.into_split();
    let upstream = pump(
        (from.clone(), to.clone()),
        client_reads,
        server_writes,
        rules.subscribe(),
    );
    let downstream = pump((to, from), server_reads, client_writes, rules.subscribe());
    // After EOF in one direction the other may finish; an error ends both.
    let _ended = tokio::try_join!(upstream, downstream);
}

async fn pump(
    link: Link,
    mut reads: OwnedReadHalf,
    mut writes: OwnedWriteHalf,
    mut rules: watch::Receiver<Rules>,
) -> std::io::Result<()> {
    let (sender, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_CHUNKS);
    let reading = async {
        loop {
            let mut chunk = vec![0; CHUNK];
            let count = reads.read(&mut chunk).await?;
            chunk.truncate(count);
            let is_end = chunk.is_empty();
            if sender.send((Instant::now(), chunk)).await.is_err() || is_end {
                return Ok::<(), std::io::Error>(());
            }
        }
    };
    let writing = async {
        let mut forwarded = 0_u64;
        while let Some((at, chunk)) = chunks.recv().await {
            let delay = rules.borrow().delay.get(&link).copied().unwrap_or_default();
            tokio::time::sleep_until(at + delay).await;
            let healed = rules.wait_for(|rules| !rules.cut.contains(&link));
            let has_ended = healed.await.is_err();
            if has_ended || chunk.is_empty() {
                break;
            }
            forwarded += 1;
            let breaks = rules.borrow().breaks.get(&link).copied();
            if breaks.is_some_and(|period| forwarded.is_multiple_of(period)) {
                return Err(std::io::Error::other("broken on purpose"));
            }
            writes.write_all(&chunk).await?;
        }
        writes.shutdown().await
    };
    tokio::try_join!(reading, writing).map(|_| ())
}

/// The inode of the socket between two local ports.
fn inode_of(from: u16, to: u16) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    let (from, to) = (format!(":{from:04X}"), format!(":{to:04X}"));
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_match = fields.get(1)?.ends_with(&from) && fields.get(2)?.ends_with(&to);
        if is_match {
            fields.get(9)?.parse().ok()
        } else {
            None
        }
    })
}

fn holder_of(root: &Path, inode: u64) -> Option<String> {
    let wanted = format!("socket:[{inode}]");
    for process in entries(Path::new("/proc")) {
        let arguments = std::fs::read(process.join("cmdline")).unwrap_or_default();
        let arguments = String::from_utf8_lossy(&arguments).into_owned();
        let arguments: Vec<&str> = arguments.split('\0').collect();
        if arguments.first().is_none_or(|first| *first != super::METE) {
            continue;
        }
        let holds = entries(&process.join("fd"))
            .iter()
            .any(|file| std::fs::read_link(file).is_ok_and(|link| link.as_os_str() == &*wanted));
        if !holds {
            continue;
        }
        let state = arguments.iter().position(|word| *word == "--state-dir");
        let state = state.and_then(|at| arguments.get(at + 1));
        return match (arguments.get(1), state) {
            (Some(&("master" | "agent")), Some(state)) => {
                let name = Path::new(state).strip_prefix(root).ok()?;
                Some(name.display().to_string())
            }
            (Some(command @ &("batch" | "service")), _) if arguments.get(2) == Some(&"start") => {
                Some((*command).to_owned())
            }
            _ => None,
        };
    }
    None
}

//! One node's PMI endpoint: the variables that lead tasks to it, and the listener that tells the
//! protocols apart.
//!
//! A step without MPI costs two sockets and one idle thread. libpmix is loaded only when the first
//! PMIx client connects, which is why those connections are relayed instead of made directly.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixDatagram, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, thread};

use mete_proto::exec::STEPS;
use rustix::io::{FdFlags, fcntl_setfd};

use super::pmi::Pmi;
use super::pmix::Pmix;
use super::{Event, FenceId, Message, Mode, Node, Plan};

const GREETING_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_GREETING_LEN: usize = 4096;
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Each connection takes a thread within the job's limits, and any local user can connect.
const MAX_CLIENTS_PER_RANK: usize = 32;

/// Each generation of PMIx clients reads its own variable.
const PMIX_URIS: [&str; 5] = [
    "PMIX_SERVER_URI2",
    "PMIX_SERVER_URI21",
    "PMIX_SERVER_URI3",
    "PMIX_SERVER_URI4",
    "PMIX_SERVER_URI41",
];

/// MPICH 5 refuses to choose when it is offered both PMI and PMIx. Earlier releases default to 1.
const MPICH_PROTOCOL: &str = "MPIR_CVAR_PMI_VERSION";

/// Open MPI names its shared memory files by host name and local rank. Nodes on one machine, as in
/// `mete dev`, would overwrite each other's, so all but the first use their run's directory.
const SHARED_MEMORY_DIRECTORIES: [&str; 4] = [
    "OMPI_MCA_btl_sm_backing_directory",
    "OMPI_MCA_btl_vader_backing_directory",
    "OMPI_MCA_osc_rdma_backing_directory",
    "OMPI_MCA_osc_sm_backing_directory",
];

/// Variables that would make a task a rank of an enclosing step.
const INHERITED: [&str; 8] = [
    "PMI_FD",
    "PMI_ID",
    "PMI_JOBID",
    "PMI_PORT",
    "PMI_RANK",
    "PMI_SIZE",
    "PMIX_NAMESPACE",
    "PMIX_RANK",
];

/// The PMI server for one node's tasks. A process runs at most one, whose threads end with it.
pub struct Server {
    shared: Arc<Shared>,
    /// Absent with `--mpi=none`.
    address: Option<SocketAddr>,
    /// An abstract socket that only one server of the step can bind on each machine.
    machine_lock: io::Result<UnixDatagram>,
}

struct Shared {
    node: Arc<Node>,
    pmi: Pmi,
    pmix: OnceLock<Option<Pmix>>,
}

impl Server {
    /// Starts the server with index `node` in the plan. Any thread may call `to_hub`.
    ///
    /// # Errors
    /// If the plan has no such node, or the server cannot listen.
    pub fn start(
        plan: &Plan,
        node: usize,
        to_hub: impl Fn(Message) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let missing = || io::Error::other(format!("the step has no node {node}"));
        let (name, ranks) = plan.nodes.get(node).cloned().ok_or_else(missing)?;
        let node = Arc::new(Node {
            plan: plan.clone(),
            name,
            ranks,
            to_hub: Box::new(to_hub),
        });
        let shared = Arc::new(Shared {
            pmi: Pmi::new(Arc::clone(&node)),
            pmix: OnceLock::new(),
            node,
        });
        let mut address = None;
        if plan.mode != Mode::None {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            address = Some(listener.local_addr()?);
            let shared = Arc::clone(&shared);
            spawn(move || shared.listen(&listener))?;
        }
        let lock_name = unix::SocketAddr::from_abstract_name(&plan.public_name)?;
        Ok(Self {
            shared,
            address,
            machine_lock: UnixDatagram::bind_addr(&lock_name),
        })
    }

    /// Makes `command` the given rank. Call this after setting the rest of its environment.
    ///
    /// # Errors
    /// If the process is out of descriptors or threads.
    pub fn prepare(&self, rank: u32, command: &mut Command) -> io::Result<()> {
        for name in INHERITED.iter().chain(&PMIX_URIS) {
            command.env_remove(name);
        }
        if matches!(&self.machine_lock, Err(error) if error.kind() == io::ErrorKind::AddrInUse)
            && let Some(directory) = std::env::var_os(STEPS)
        {
            command.envs(SHARED_MEMORY_DIRECTORIES.map(|variable| (variable, &directory)));
        }
        let Some(address) = self.address else {
            return Ok(());
        };
        let Node { plan, name, .. } = &*self.shared.node;
        let uri = format!("{}.0;tcp4://{address}", Pmix::SERVER_NAMESPACE);
        command
            .envs(PMIX_URIS.map(|variable| (variable, &uri)))
            .env("PMIX_NAMESPACE", &plan.namespace)
            .env("PMIX_RANK", rank.to_string())
            .env("PMIX_HOSTNAME", name)
            .env("PMIX_SECURITY_MODE", "native")
            .env("PMIX_GDS_MODULE", Pmix::DATA_STORE);
        if !command.get_envs().any(|(name, _)| name == MPICH_PROTOCOL) {
            command.env(MPICH_PROTOCOL, "1");
        }
        if plan.mode == Mode::Pmi2 {
            let (ours, theirs) = UnixStream::pair()?;
            command
                .env("PMI_FD", theirs.as_raw_fd().to_string())
                .env("PMI_JOBID", &plan.namespace)
                .env("PMI_RANK", rank.to_string())
                .env("PMI_SIZE", plan.size().to_string());
            inherit(command, theirs);
            let shared = Arc::clone(&self.shared);
            return spawn(move || shared.pmi.serve(&ours, Some(rank), || Ok(())));
        }
        command
            .env("PMI_PORT", address.to_string())
            .env("PMI_ID", self.shared.pmi.client_id(rank).to_string());
        Ok(())
    }

    /// Handles a message from the hub.
    pub fn receive(&self, message: Message) {
        let Event::Fence { id, data } = message.0 else {
            return;
        };
        match id {
            FenceId::Pmi => self.shared.pmi.complete_fence(&data),
            FenceId::Pmix(ranks) => Pmix::complete_fence(&ranks, data),
        }
    }

    /// Reports that a task has ended or could not start.
    pub fn exited(&self, rank: u32, code: u8) {
        self.shared.node.send(Event::Exited { rank, code });
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Waits for a start in progress and prevents a later one.
        if let Some(pmix) = self.shared.pmix.get_or_init(|| None) {
            pmix.remove_files();
        }
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Server").field(&self.address).finish()
    }
}

impl Shared {
    fn listen(self: Arc<Self>, listener: &TcpListener) {
        for client in listener.incoming() {
            // Each client's thread holds one reference.
            while Arc::strong_count(&self) > MAX_CLIENTS_PER_RANK * (self.node.ranks.len() + 1) {
                thread::sleep(ACCEPT_RETRY_INTERVAL);
            }
            let shared = Arc::clone(&self);
            let started = client.and_then(|client| spawn(move || shared.serve(&client)));
            if started.is_err() {
                thread::sleep(ACCEPT_RETRY_INTERVAL);
            }
        }
    }

    /// Any local user can connect, so nothing affects the step until the client has presented a
    /// random value from a task's environment: `PMI_ID` or the namespace.
    fn serve(&self, mut client: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        client.set_read_timeout(Some(GREETING_TIMEOUT))?;
        let mut byte = [0];
        client.peek(&mut byte)?;
        // PMI starts with `cmd=`, PMIx with a binary -1.
        if byte == *b"c" {
            return self
                .pmi
                .serve(client, None, || client.set_read_timeout(None));
        }
        let mut greeting = Vec::new();
        while !greeting.ends_with(self.node.plan.namespace.as_bytes()) {
            if greeting.len() == MAX_GREETING_LEN {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            client.read_exact(&mut byte)?;
            greeting.extend(byte);
        }
        client.set_read_timeout(None)?;
        let report = |error| self.node.fail(&format!("cannot serve PMIx: {error}"));
        let start = || Pmix::start(&self.node).map_err(report).ok();
        if let Some(pmix) = self.pmix.get_or_init(start) {
            relay(client, pmix.address, &greeting).unwrap_or_else(report);
        }
        Ok(())
    }
}

/// Copies in both directions until one side closes.
fn relay(client: &TcpStream, address: SocketAddr, greeting: &[u8]) -> io::Result<()> {
    let mut server = TcpStream::connect(address)?;
    server.set_nodelay(true)?;
    server.write_all(greeting)?;
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    };
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, || copy(&server, client))?;
        copy(client, &server);
        Ok(())
    })
}

fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<()> {
    let builder = thread::Builder::new().name("pmi".to_owned());
    builder.spawn(work).map(drop)
}

#[expect(unsafe_code, reason = "Command has no safe way to pass a descriptor")]
fn inherit(command: &mut Command, socket: UnixStream) {
    // SAFETY: the closure only calls fcntl, which is async-signal-safe.
    unsafe { command.pre_exec(move || Ok(fcntl_setfd(&socket, FdFlags::empty())?)) };
}

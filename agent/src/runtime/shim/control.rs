//! The shim's non-blocking control socket, which receives requests and broadcasts events.
//!
//! An agent that stops reading is disconnected, so it cannot stall the shim.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};

use mete_proto::internal::v1::{ShimEvent, ShimRequest, shim_request};
use prost::Message;
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::runtime::frame::{self, Incoming};
use crate::runtime::records::RunDirectory;

/// An agent needs one connection, and a second while it restarts.
const MAX_CONNECTIONS: usize = 4;
/// A connection with more unsent bytes than this is closed.
const MAX_UNREAD: usize = 256 << 10;

/// Reading pauses at this many queued descriptors until their requests are handled.
const MAX_WAITING: usize = 16 * frame::MAX_DESCRIPTORS;

/// The same for requests, so that a flood cannot keep the shim from its timers.
const MAX_REQUESTS: usize = 16;

/// An agent's connection, or a session's control socket.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) stream: UnixStream,
    incoming: Incoming,
    descriptors: VecDeque<OwnedFd>,
    outgoing: Vec<u8>,
    closed: bool,
}

/// A request with the descriptors that came with it.
pub(super) type ReceivedRequest = (ShimRequest, Vec<OwnedFd>);

impl Connection {
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            incoming: Incoming::default(),
            descriptors: VecDeque::new(),
            outgoing: Vec::new(),
            closed: false,
        })
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub(super) fn watched(&self) -> PollFd<'_> {
        let wanted = if self.has_unsent() {
            PollFlags::IN | PollFlags::OUT
        } else {
            PollFlags::IN
        };
        PollFd::new(&self.stream, wanted)
    }

    /// Whether the other side is gone, or does not read.
    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(super) fn send<M: Message>(&mut self, event: &M) {
        match frame::encode(event) {
            Ok(bytes) if self.outgoing.len() + bytes.len() <= MAX_UNREAD => {
                self.outgoing.extend(bytes);
                self.write();
            }
            Ok(_) | Err(_) => self.closed = true,
        }
    }

    pub(super) fn write(&mut self) {
        while !self.outgoing.is_empty() {
            match self.stream.write(&self.outgoing) {
                Ok(0) => self.closed = true,
                Ok(sent) => {
                    self.outgoing.drain(..sent);
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => self.closed = true,
            }
            return;
        }
    }

    /// Reads the pending requests. An undecodable frame closes the connection.
    pub(super) fn read<M: Message + Default>(&mut self, requests: &mut Vec<M>) {
        let mut bytes = [0_u8; 4096];
        while !self.closed {
            match frame::receive(&self.stream, &mut bytes, &mut self.descriptors) {
                Ok(0) => self.closed = true,
                Ok(read) => {
                    self.incoming.push(bytes.get(..read).unwrap_or_default());
                    loop {
                        match self.incoming.take() {
                            Ok(Some(request)) => requests.push(request),
                            Ok(None) => break,
                            Err(_) => {
                                self.closed = true;
                                return;
                            }
                        }
                    }
                    if self.descriptors.len() >= MAX_WAITING || requests.len() >= MAX_REQUESTS {
                        return;
                    }
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => self.closed = true,
            }
            return;
        }
    }

    /// Like [`Self::read`], for a peer that runs as the task's user and may send anything.
    pub(super) fn read_without_descriptors<M: Message + Default>(&mut self, requests: &mut Vec<M>) {
        self.read(requests);
        self.closed |= !self.descriptors.is_empty() || requests.len() >= MAX_REQUESTS;
    }

    /// The descriptors of a request: they came in the order of the frames.
    fn with_descriptors(&mut self, request: ShimRequest) -> ReceivedRequest {
        let count = match &request.what {
            Some(shim_request::What::Session(session)) => session.descriptors,
            Some(_) | None => 0,
        };
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let count = count.min(self.descriptors.len());
        (request, self.descriptors.drain(..count).collect())
    }
}

#[derive(Debug)]
pub(super) struct Control {
    pub(super) listener: UnixListener,
    pub(super) connections: Vec<Connection>,
}

impl Control {
    /// Listens in the run's directory; the agent that started this shim is connected already.
    pub(super) fn open(directory: &RunDirectory, agent: Option<UnixStream>) -> io::Result<Self> {
        let listener = directory.listen()?;
        listener.set_nonblocking(true)?;
        let mut connections = Vec::new();
        if let Some(stream) = agent {
            connections.push(Connection::new(stream)?);
        }
        Ok(Self {
            listener,
            connections,
        })
    }

    /// Accepts pending connections and replays the run's events to each.
    pub(super) fn accept(&mut self, history: &[ShimEvent]) {
        // The kernel allocates a socket even for an accept that finds no connection.
        let mut waiting = [PollFd::new(&self.listener, PollFlags::IN)];
        if rustix::event::poll(&mut waiting, Some(&Timespec::default())) == Ok(0) {
            return;
        }
        while let Ok((stream, _)) = self.listener.accept() {
            if self.connections.len() >= MAX_CONNECTIONS {
                // The oldest belongs to an agent that is most likely gone.
                self.connections.remove(0);
            }
            let Ok(mut connection) = Connection::new(stream) else {
                continue;
            };
            history.iter().for_each(|event| connection.send(event));
            self.connections.push(connection);
        }
    }

    /// Reads requests, flushes events and drops closed connections.
    pub(super) fn poll(&mut self) -> Vec<ReceivedRequest> {
        let mut collected = Vec::new();
        for connection in &mut self.connections {
            let mut requests = Vec::new();
            connection.read(&mut requests);
            let requests = requests.into_iter();
            collected.extend(requests.map(|request| connection.with_descriptors(request)));
            connection.write();
        }
        self.connections.retain(|connection| !connection.closed);
        collected
    }

    pub(super) fn broadcast(&mut self, event: &ShimEvent) {
        self.connections
            .iter_mut()
            .for_each(|connection| connection.send(event));
        self.connections.retain(|connection| !connection.closed);
    }
}

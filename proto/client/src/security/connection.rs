//! An accepted connection of a secure server: its client, and its end when that loses a right.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::sync::{Notify, oneshot};
use tonic::Status;
use tonic::transport::server::Connected;

use super::audit::Record;
use super::limits::{Class, Slot};
use super::rights::{RightsExt as _, kind_word};
use super::wire::{MemberKind, Rights, Subject};
use super::{Denial, Guard, now, review, subject};
use crate::dial::Io;

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;
/// A connection whose client has no rights by then is closed.
const UNKNOWN_LIFETIME: Duration = Duration::from_secs(20);
/// The time in which a refusal reaches the client before its connection is closed.
const CLOSE_DELAY: Duration = Duration::from_millis(100);

/// What a connection's handshake proved, and the client's latest rights.
#[derive(Debug)]
pub(crate) struct Session {
    pub(super) guard: Guard,
    address: Option<SocketAddr>,
    pub(super) is_encrypted: bool,
    pub(crate) subject: Option<Subject>,
    /// At the handshake. An open connection outlives its certificate.
    pub(super) is_expired: bool,
    pub(super) slot: Slot,
    rights: Mutex<Option<Arc<Rights>>>,
    lost_rights: Notify,
}

fn member_name(subject: &Subject) -> String {
    let name = format!("{}:{}", kind_word(subject.kind()), subject.name);
    name.trim_end_matches(':').to_owned()
}

fn identity(subject: Option<&Subject>) -> String {
    match subject {
        None => "anonymous".to_owned(),
        Some(subject) if subject.user.is_empty() => member_name(subject),
        Some(subject) => format!("user:{}", subject.user),
    }
}

impl Session {
    pub(crate) fn identity(&self) -> String {
        identity(self.subject.as_ref())
    }

    pub(crate) fn rights(&self) -> Option<Arc<Rights>> {
        self.rights.lock().clone()
    }

    /// Reviews the client again. If it has lost a right, the connection ends.
    pub(super) async fn review(
        &self,
        subject: &Subject,
    ) -> Result<Result<Arc<Rights>, Denial>, Status> {
        let new = self
            .guard
            .reviewer
            .review(subject, self.rights().is_some())
            .await?
            .map(Arc::new);
        let old = std::mem::replace(&mut *self.rights.lock(), new.clone().ok());
        if old.is_some_and(|old| !new.as_ref().is_ok_and(|new| new.covers(&old))) {
            self.lost_rights.notify_one();
        }
        Ok(new)
    }

    pub(crate) fn audit(&self, call: &str, outcome: &str, detail: &str) {
        let local = self.subject.as_ref().filter(|it| !it.user.is_empty());
        let record = Record {
            identity: &self.identity(),
            via: &local.map(member_name).unwrap_or_default(),
            run: local.map_or("", |it| &it.run),
            address: self.address,
            call: call.trim_start_matches('/'),
            outcome,
            detail,
        };
        // A call whose outcome is unknown may have changed something.
        let is_refusal = outcome != "OK" && (outcome != "UNKNOWN" || self.subject.is_none());
        self.guard.audit.write(&record, is_refusal);
    }

    /// Returns when the connection must end.
    async fn watch(&self) {
        let opened = tokio::time::Instant::now();
        let Some(subject) = self.subject.as_ref().filter(|_| !self.is_expired) else {
            return tokio::time::sleep(UNKNOWN_LIFETIME).await;
        };
        let reviewing = async {
            while self.rights().is_some() || opened.elapsed() < UNKNOWN_LIFETIME {
                tokio::time::sleep(review::interval(subject)).await;
                if self.rights().is_some() {
                    // While no master answers, the last rights stand.
                    drop(self.review(subject).await);
                }
            }
        };
        tokio::select! {
            () = reviewing => {}
            () = self.lost_rights.notified() => tokio::time::sleep(CLOSE_DELAY).await,
        }
    }
}

/// A connection with TLS or, so that the client can be told why it is refused, without.
pub(crate) struct Connection {
    io: Box<dyn Io>,
    pub(super) session: Arc<Session>,
    /// Closed when the connection must end.
    alive: oneshot::Sender<()>,
}

impl Connection {
    pub(super) async fn accept(
        guard: Guard,
        io: Box<dyn Io>,
        address: Option<SocketAddr>,
    ) -> io::Result<Self> {
        let mut io = BufReader::with_capacity(1, io);
        let is_encrypted = io.fill_buf().await? == [TLS_HANDSHAKE];
        let (io, proof): (Box<dyn Io>, _) = if is_encrypted {
            let tls = guard.credentials.acceptor().await?.accept(io).await?;
            let proof = tls.get_ref().1.peer_certificates().and_then(subject::read);
            (Box::new(tls), proof)
        } else {
            (Box::new(io), None)
        };
        let (subject, valid) = proof.unzip();
        let name = identity(subject.as_ref());
        // The key keeps a revoked member from using up its successor's or another host's share.
        let (account, class) = match &subject {
            None => (
                address.map_or(name, |it| it.ip().to_string()),
                Class::Anonymous,
            ),
            Some(it) => {
                let is_daemon = it.user.is_empty() && it.kind() != MemberKind::User;
                let who = if it.run.is_empty() { &name } else { &it.run };
                (
                    format!("{who} (key {:.16})", it.key),
                    if is_daemon {
                        Class::Daemon
                    } else {
                        Class::Person
                    },
                )
            }
        };
        let session = Arc::new(Session {
            slot: guard.limits.connect(account, class),
            guard,
            address,
            is_encrypted,
            subject,
            is_expired: valid.is_some_and(|it| !it.contains(&now().as_secs())),
            rights: Mutex::default(),
            lost_rights: Notify::new(),
        });
        let (alive, dropped) = oneshot::channel();
        let watched = Arc::clone(&session);
        crate::spawn(async move {
            tokio::select! {
                () = watched.watch() => {}
                _ = dropped => {}
            }
        });
        Ok(Self { io, session, alive })
    }

    fn io(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut Box<dyn Io>>> {
        if self.alive.poll_closed(context).is_ready() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(Pin::new(&mut self.io))
    }
}

impl Connected for Connection {
    type ConnectInfo = Arc<Session>;

    fn connect_info(&self) -> Arc<Session> {
        Arc::clone(&self.session)
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.io(context)?.poll_read(context, into)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io(context)?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io(context)?.poll_shutdown(context)
    }
}

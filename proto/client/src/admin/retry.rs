//! Retries one call to the masters.
//!
//! The call skips unreachable masters, follows redirects to the leader and waits for an election,
//! so a failover causes a delay rather than an error.

use std::io;
use std::time::Duration;

use mete_model::Code;
use mete_proto::admin::v1::GetRaftRequest;
use mete_proto::masters::leader_of;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Response, Status};
use tonic_types::StatusExt as _;

use super::{Cluster, Error, admin};
use crate::status::refusal;
use crate::{Connector, Failure, root_cause};

/// How long to keep retrying; many times the longest election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Initial timeout for a read when there are other masters to try; it doubles on each attempt. It
/// exceeds the 2 s for which a master holds a call while there is no leader.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Initial timeout of the liveness probe. It doubles after each failure, as all masters may be
/// slow.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a call changes state. Both kinds are retried, since admin calls are idempotent. But a
/// retried change may fail because of its own first attempt, for example with "already exists".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    Read,
    Change,
}

/// The result of one attempt.
enum Attempt<T> {
    Done(T),
    /// A redirect to the leader at this address.
    Redirect(String),
    /// The master is unreachable.
    Unreachable(String),
    /// A transient failure.
    Transient(Error),
    /// A final error.
    Failed(Error),
}

/// The retry state of one call.
pub(super) struct Retry<'a> {
    cluster: &'a Cluster,
    connector: Connector,
    call_kind: CallKind,
    /// The next attempt follows a redirect.
    is_redirected: bool,
    read_timeout: Duration,
    probe_timeout: Duration,
    /// Address of the last attempt; empty if it used the cached connection.
    address: String,
    /// Addresses that failed the liveness probe. Each is skipped once, even on a redirect.
    unresponsive: Vec<String>,
    /// The last transient error.
    last: Option<Error>,
    /// A request is in flight.
    is_sent: bool,
    /// The response to an earlier attempt was lost.
    is_lost: bool,
}

impl<'a> Retry<'a> {
    pub(super) fn new(cluster: &'a Cluster, call_kind: CallKind) -> Self {
        let connector = cluster.shared.lock().connector.clone();
        Self {
            cluster,
            connector,
            call_kind,
            is_redirected: false,
            read_timeout: READ_TIMEOUT,
            probe_timeout: PROBE_TIMEOUT,
            address: String::new(),
            unresponsive: Vec::new(),
            last: None,
            is_sent: false,
            is_lost: false,
        }
    }

    /// Returns whether a change may have taken effect, or still may.
    fn may_have_applied(&self) -> bool {
        self.call_kind == CallKind::Change && (self.is_sent || self.is_lost)
    }

    /// Marks a final error if the change may have taken effect.
    fn conclude(&self, error: Error) -> Error {
        if self.may_have_applied() {
            return Error::MayHaveApplied(Box::new(error));
        }
        error
    }

    /// The error of a call that the request timeout has interrupted.
    pub(super) fn timed_out(self) -> Error {
        let may_apply = self.may_have_applied();
        match self.last {
            // Every attempt was refused for lack of a leader, so nothing was changed.
            Some(last) if last.code() == Code::NoLeader && !may_apply => last,
            last => Error::TimedOut {
                timeout: self.cluster.timeout,
                last: last.map(Box::new),
                may_apply,
            },
        }
    }

    /// Retries until the call succeeds, fails for good or runs out of masters.
    pub(super) async fn run<T, F>(&mut self, call: impl Fn(Channel) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let started = Instant::now();
        // The errors of consecutive unreachable masters.
        let mut causes = Vec::new();
        loop {
            let (failure, error) = match self.attempt(&call).await {
                Attempt::Done(answer) => return Ok(answer),
                Attempt::Failed(error) => {
                    self.cluster.shared.lock().channel = None;
                    return Err(self.conclude(error));
                }
                Attempt::Unreachable(cause) => {
                    causes.push(cause);
                    self.demote();
                    let count = self.cluster.masters.len();
                    if causes.len() >= count {
                        return Err(self.conclude(Error::NoMaster { count, causes }));
                    }
                    continue;
                }
                Attempt::Redirect(leader) => {
                    self.cluster.shared.lock().channel = None;
                    (Failure::Redirect(leader), Error::RedirectLoop)
                }
                Attempt::Transient(error) => {
                    self.demote();
                    (Failure::Unavailable, error)
                }
            };
            causes.clear();
            let Some(delay) = self.connector.failed(&self.address, failure) else {
                self.is_redirected = true;
                continue;
            };
            if started.elapsed() > RETRY_TIMEOUT {
                return Err(self.conclude(error));
            }
            self.last = Some(error);
            tokio::time::sleep(delay).await;
        }
    }

    async fn attempt<T, F>(&mut self, call: impl Fn(Channel) -> F) -> Attempt<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let channel = match self.channel().await {
            Ok(channel) => channel,
            Err(attempt) => return attempt,
        };
        let probes = self.cluster.probes;
        if probes && let Err(attempt) = self.probe(channel.clone()).await {
            return attempt;
        }
        let answer = if probes && self.call_kind == CallKind::Read {
            let within = self.read_timeout;
            self.read_timeout = within.saturating_mul(2);
            match tokio::time::timeout(within, call(channel.clone())).await {
                Ok(answer) => answer,
                Err(_late) => return Attempt::Transient(Error::Unresponsive(within)),
            }
        } else {
            self.is_sent = true;
            call(channel.clone()).await
        };
        self.is_sent = false;
        let status = match answer {
            Ok(response) => {
                let mut shared = self.cluster.shared.lock();
                shared.channel = Some(channel);
                if !self.address.is_empty() {
                    shared.answered.clone_from(&self.address);
                }
                return Attempt::Done(response.into_inner());
            }
            Err(status) => status,
        };
        if let Some(leader) = leader_of(&status) {
            return Attempt::Redirect(leader);
        }
        let is_broken = is_broken(&status);
        let error = Error::Status(status);
        if matches!(error.code(), Code::NoLeader | Code::NotLeader) {
            return Attempt::Transient(error);
        }
        if !is_broken && error.code() != Code::Unknown {
            return Attempt::Failed(error);
        }
        self.is_lost = true;
        if is_broken && self.cluster.masters.len() < 2 {
            return Attempt::Failed(error);
        }
        Attempt::Transient(error)
    }

    /// Checks that a master responds. A stopped process still accepts connections and would swallow the
    /// real call.
    async fn probe<T>(&mut self, channel: Channel) -> Result<(), Attempt<T>> {
        let (mut admin, within) = (admin(channel), self.probe_timeout);
        let known = self.cluster.known.as_ref();
        let why = match &tokio::time::timeout(within, admin.get_raft(GetRaftRequest {})).await {
            Ok(Err(status)) if is_broken(status) => Error::Status(status.clone()),
            Ok(Ok(answer))
                if known.is_some_and(|it| it.is_foreign(&self.address, answer.get_ref())) =>
            {
                return Err(Attempt::Unreachable(format!(
                    "{} belongs to another cluster",
                    self.address
                )));
            }
            // The master answered. The real call will report any error.
            Ok(_) => return Ok(()),
            Err(_late) => Error::Unresponsive(within),
        };
        self.probe_timeout = within.saturating_mul(2);
        self.unresponsive.push(self.address.clone());
        Err(Attempt::Transient(why))
    }

    /// Drops the cached connection, and makes later calls try the last address last.
    fn demote(&self) {
        let mut shared = self.cluster.shared.lock();
        shared.channel = None;
        shared.connector.demote(&self.address);
    }

    /// Connects to the redirect target, else reuses the cached connection, else tries the next
    /// master.
    async fn channel<T>(&mut self) -> Result<Channel, Attempt<T>> {
        let is_redirected = std::mem::take(&mut self.is_redirected);
        let cached = self.cluster.shared.lock().channel.clone();
        if let Some(cached) = cached.filter(|_| !is_redirected) {
            self.address.clear();
            return Ok(cached);
        }
        let Some(address) = self.connector.next_address() else {
            let (count, causes) = (0, Vec::new());
            return Err(Attempt::Failed(Error::NoMaster { count, causes }));
        };
        self.address.clone_from(&address);
        if self.unresponsive.contains(&address) {
            self.unresponsive.retain(|other| *other != address);
            return Err(Attempt::Transient(Error::Unresponsive(self.probe_timeout)));
        }
        let error = match self.connector.dial(&address).await {
            Ok(channel) => return Ok(channel),
            Err(error) => error,
        };
        let mut cause = root_cause(&error);
        if is_local_failure(&error, io::ErrorKind::NotConnected) {
            let status = refusal(tonic::Code::Unavailable, Code::Unreachable, cause);
            return Err(Attempt::Failed(status.into()));
        }
        if is_local_failure(&error, io::ErrorKind::PermissionDenied) {
            // A master vouches for the users of its host. While it is down they ask the agent there,
            // which refuses them, but their problem is the outage.
            let connecting = tokio::net::TcpStream::connect(&address);
            if let Ok(Err(down)) = tokio::time::timeout(self.probe_timeout, connecting).await {
                cause = down.to_string();
            } else {
                let status = refusal(tonic::Code::PermissionDenied, Code::Denied, cause);
                return Err(Attempt::Failed(status.into()));
            }
        }
        Err(if is_redirected {
            // The redirecting master has not yet noticed that the leader is gone.
            Attempt::Transient(Error::unreachable("leader", &address, &error))
        } else {
            Attempt::Unreachable(format!("{address} {cause}"))
        })
    }
}

/// Whether the client did not get its own credentials, in this way. The network's errors have an OS code.
fn is_local_failure(error: &(dyn std::error::Error + 'static), kind: io::ErrorKind) -> bool {
    let causes = std::iter::successors(Some(error), |it| it.source());
    let mut causes = causes.filter_map(|it| it.downcast_ref::<io::Error>());
    causes.any(|it| it.kind() == kind && it.raw_os_error().is_none())
}

/// Returns whether the status came from the transport or from something that is not a master.
fn is_broken(status: &Status) -> bool {
    let info = status.get_details_error_info();
    info.is_none_or(|info| info.reason.is_empty())
        && matches!(
            status.code(),
            tonic::Code::Unavailable
                | tonic::Code::Unknown
                | tonic::Code::Internal
                | tonic::Code::Cancelled
        )
}

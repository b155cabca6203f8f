//! Leader discovery and retries for one call to the masters.
//!
//! The call skips unreachable masters, follows redirects to the leader and waits for an election,
//! so a failover causes a delay rather than an error.

use std::future::Future;
use std::time::Duration;

use mete_model::Code;
use mete_proto::admin::v1::GetRaftRequest;
use mete_proto::dial::{Dial, TcpDial};
use mete_proto::masters::leader_of;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Response, Status};
use tonic_types::StatusExt as _;

use super::{Cluster, admin, root_cause};
use crate::error::{CliError, Outcome};

/// Redirects followed in a row before pausing: two masters may point at each other.
const REDIRECTS_AT_ONCE: u32 = 3;

/// Backoff between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long to keep retrying; many times the longest election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Initial timeout for a read when there are other masters to try; it doubles on each attempt. It
/// exceeds the 2 s for which a master holds a call while there is no leader.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Initial timeout of the liveness probe. It doubles after each failure, as all masters may be
/// slow.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest time to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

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
    Transient(CliError),
    /// A final error.
    Failed(CliError),
}

/// The retry state of one call.
pub(super) struct Retry<'a> {
    cluster: &'a Cluster,
    call_kind: CallKind,
    begun: Instant,
    /// Index of the current master; `None` if a cached connection is used.
    turn: Option<usize>,
    hint: Option<String>,
    redirects: u32,
    read_timeout: Duration,
    probe_timeout: Duration,
    /// Address of the last attempt; empty if it used the cached connection.
    asked: String,
    /// Addresses that failed the liveness probe. Each is skipped once, even on a redirect.
    silent: Vec<String>,
    /// The errors of consecutive unreachable masters.
    absent: Vec<String>,
    /// The last transient error.
    pub(super) last: Option<CliError>,
    /// A request is in flight.
    is_sent: bool,
    /// The response to an earlier attempt was lost.
    is_lost: bool,
}

impl<'a> Retry<'a> {
    pub(super) fn new(cluster: &'a Cluster, call_kind: CallKind) -> Self {
        Self {
            cluster,
            call_kind,
            begun: Instant::now(),
            turn: None,
            hint: None,
            redirects: 0,
            read_timeout: READ_TIMEOUT,
            probe_timeout: PROBE_TIMEOUT,
            asked: String::new(),
            silent: Vec::new(),
            absent: Vec::new(),
            last: None,
            is_sent: false,
            is_lost: false,
        }
    }

    /// Returns whether a change may have taken effect, or still may.
    pub(super) fn may_have_applied(&self) -> bool {
        self.call_kind == CallKind::Change && (self.is_sent || self.is_lost)
    }

    /// Adds a warning to a final error if the change may have taken effect.
    fn conclude(&self, error: CliError) -> CliError {
        if self.may_have_applied() {
            let fact = "an earlier attempt may have succeeded, but its response was lost; \
                        check before retrying";
            return error.fact(fact);
        }
        error
    }

    /// Retries until the call succeeds, fails for good or runs out of masters.
    pub(super) async fn run<T, F>(&mut self, call: impl Fn(Channel) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            match self.attempt(&call).await {
                Attempt::Done(answer) => return Ok(answer),
                Attempt::Failed(error) => {
                    self.cluster.keep(None);
                    return Err(self.conclude(error));
                }
                Attempt::Redirect(leader) => {
                    self.absent.clear();
                    self.cluster.keep(None);
                    self.hint = Some(leader);
                    self.redirects = self.redirects.saturating_add(1);
                    if self.redirects <= REDIRECTS_AT_ONCE {
                        continue;
                    }
                    let sentence = "the masters disagree about who the leader is; try again later";
                    self.last = Some(CliError::new(Code::NoLeader, sentence));
                }
                Attempt::Unreachable(why) => {
                    self.absent.push(why);
                    self.pass_over();
                    if self.absent.len() >= self.cluster.masters().len() {
                        return Err(self.conclude(self.nobody()));
                    }
                    continue;
                }
                Attempt::Transient(error) => {
                    self.absent.clear();
                    self.pass_over();
                    self.last = Some(error);
                }
            }
            if self.begun.elapsed() > RETRY_TIMEOUT
                && let Some(error) = self.last.take()
            {
                return Err(self.conclude(error));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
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
        let (several, call_kind) = (self.has_several(), self.call_kind);
        if several && let Err(why) = probe(channel.clone(), self.probe_timeout).await {
            self.probe_timeout = self.probe_timeout.saturating_mul(2);
            self.silent.push(std::mem::take(&mut self.asked));
            return Attempt::Transient(why);
        }
        let answer = if several && call_kind == CallKind::Read {
            let within = self.read_timeout;
            self.read_timeout = within.saturating_mul(2);
            match tokio::time::timeout(within, call(channel.clone())).await {
                Ok(answer) => answer,
                Err(_late) => return Attempt::Transient(silent(within)),
            }
        } else {
            self.is_sent = true;
            call(channel.clone()).await
        };
        self.is_sent = false;
        let status = match answer {
            Ok(response) => {
                self.cluster.keep(Some(channel));
                return Attempt::Done(response.into_inner());
            }
            Err(status) => status,
        };
        if let Some(leader) = leader_of(&status) {
            return Attempt::Redirect(leader);
        }
        let error = CliError::from_status(&status);
        if error.is(Code::NoLeader) || error.is(Code::NotLeader) {
            return Attempt::Transient(error);
        }
        let is_broken = is_broken(&status);
        if !is_broken && !error.is(Code::Unknown) {
            return Attempt::Failed(error);
        }
        self.is_lost = true;
        if is_broken && !several {
            return Attempt::Failed(error);
        }
        Attempt::Transient(error)
    }

    /// Moves on from the master that was just tried.
    fn pass_over(&mut self) {
        self.cluster.keep(None);
        if let Some(turn) = self.turn.take() {
            self.cluster.pass_over(turn);
        }
    }

    fn has_several(&self) -> bool {
        self.cluster.masters().len() > 1
    }

    /// Connects to the redirect target, else reuses the cached connection, else tries the next
    /// master.
    async fn channel<T>(&mut self) -> Result<Channel, Attempt<T>> {
        self.asked.clear();
        if let Some(leader) = self.hint.take() {
            if self.was_silent(&leader) {
                return Err(Attempt::Transient(silent(self.probe_timeout)));
            }
            self.asked.clone_from(&leader);
            return dial(&leader).await.map_err(|why| {
                let sentence = format!("the leader at {leader} cannot be reached");
                // The redirecting master has not yet noticed that the leader is gone.
                Attempt::Transient(CliError::new(Code::Unreachable, sentence).fact(why))
            });
        }
        self.turn = None;
        if let Some(kept) = self.cluster.kept() {
            return Ok(kept);
        }
        let (masters, turn) = (self.cluster.masters(), self.cluster.first());
        let at = turn.checked_rem(masters.len()).unwrap_or(0);
        let Some(master) = masters.get(at) else {
            return Err(Attempt::Failed(self.nobody()));
        };
        self.turn = Some(turn);
        if self.was_silent(master) {
            return Err(Attempt::Transient(silent(self.probe_timeout)));
        }
        self.asked.clone_from(master);
        dial(master)
            .await
            .map_err(|why| Attempt::Unreachable(format!("{master} {why}")))
    }

    /// Returns whether the address failed its last liveness probe, and forgets the failure.
    fn was_silent(&mut self, address: &str) -> bool {
        let before = self.silent.len();
        self.silent.retain(|silent| silent != address);
        self.silent.len() < before
    }

    fn nobody(&self) -> CliError {
        let count = self.cluster.masters().len();
        let masters = if count == 1 { "master" } else { "masters" };
        let mut error = CliError::new(Code::Unreachable, format!("reached 0 of {count} {masters}"));
        for one in &self.absent {
            error = error.fact(one);
        }
        error
            .next("mete dev", "start a local cluster")
            .next("mete context list", "list the configured clusters")
    }
}

async fn dial(address: &str) -> Result<Channel, String> {
    let dial = TcpDial {
        connect_timeout: CONNECT_TIMEOUT,
        ..TcpDial::default()
    };
    let dialled = dial.dial(address).await;
    dialled.map_err(|error| root_cause(&error))
}

/// Checks that a master responds. A stopped process still accepts connections and would swallow the
/// real call.
async fn probe(channel: Channel, within: Duration) -> Result<(), CliError> {
    let mut admin = admin(channel);
    match tokio::time::timeout(within, admin.get_raft(GetRaftRequest {})).await {
        Ok(Ok(_)) => Ok(()),
        // The master answered. The real call will report any error.
        Ok(Err(status)) if !is_broken(&status) => Ok(()),
        Ok(Err(status)) => Err(CliError::from_status(&status)),
        Err(_late) => Err(silent(within)),
    }
}

fn silent(within: Duration) -> CliError {
    CliError::new(
        Code::TimedOut,
        format!("a master did not answer within {within:?}"),
    )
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

//! The gRPC client that commands use to call the masters, the batch framework and agents. Calls to
//! the masters find the leader and retry across a failover.

pub mod completions;
pub mod context;
pub mod preflight;
mod retry;

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mete_model::Code;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::{Filter, GetRequest, Kind, ListRequest, Object};
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::dial::{Dial, TcpDial};
use mete_proto::events::v1::event_service_client::EventServiceClient;
use mete_proto::explain::v1::explain_service_client::ExplainServiceClient;
use mete_proto::node::v1::node_service_client::NodeServiceClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

use self::retry::{CallKind, Retry};
use crate::error::{CliError, Outcome};
use crate::output::note;

/// Maximum message size.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Maximum size of a request to the batch framework, which may carry a session's tasks.
const MAX_BATCH_REQUEST_BYTES: usize = 20 << 20;

/// How long to wait for the batch framework to connect.
const BATCH_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A client for one cluster's masters.
#[derive(Clone, Debug)]
pub struct Cluster {
    masters: Vec<String>,
    timeout: Duration,
    /// The connection that answered last.
    kept: Arc<Mutex<Option<Channel>>>,
    /// Index in `masters` of the master to try first. It advances when that master fails.
    first: Arc<AtomicUsize>,
    /// Read lists from any master, not only the leader.
    local: bool,
    /// Describes how stale the last list may be; `None` if the leader served it.
    behind: Arc<Mutex<Option<String>>>,
}

impl Cluster {
    /// Creates a client without connecting.
    #[must_use]
    pub fn new(masters: Vec<String>, timeout: Duration) -> Self {
        Self {
            masters,
            timeout,
            kept: Arc::default(),
            first: Arc::default(),
            local: false,
            behind: Arc::default(),
        }
    }

    /// Sets whether any master may answer list requests from its own state.
    #[must_use]
    pub fn local(self, local: bool) -> Self {
        Self { local, ..self }
    }

    /// Describes how stale the last list may be; `None` if the leader served it.
    #[must_use]
    pub fn behind(&self) -> Option<String> {
        let behind = self.behind.lock();
        behind.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The request timeout.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sets the request timeout.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// A copy whose timeout is at most `longest`.
    #[must_use]
    pub fn within(&self, longest: Duration) -> Self {
        Self {
            timeout: self.timeout.min(longest),
            ..self.clone()
        }
    }

    /// Caches a working connection, or clears the cache.
    fn keep(&self, channel: Option<Channel>) {
        *self.kept.lock().unwrap_or_else(PoisonError::into_inner) = channel;
    }

    /// The connection that answered last.
    fn kept(&self) -> Option<Channel> {
        let kept = self.kept.lock();
        kept.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Index of the master to try next.
    fn first(&self) -> usize {
        self.first.load(Ordering::Relaxed)
    }

    /// Makes the next attempt skip the master at this index.
    fn pass_over(&self, place: usize) {
        let next = place.wrapping_add(1);
        self.first.store(next, Ordering::Relaxed);
    }

    /// The masters, for daemons that are given the same flags.
    #[must_use]
    pub fn masters(&self) -> &[String] {
        &self.masters
    }

    /// Makes a mutating call on the leader. The call must be idempotent, because it is retried if
    /// its response is lost.
    ///
    /// # Errors
    /// The refusal, or `UNREACHABLE`, or `TIMED_OUT`.
    pub async fn call<T, F>(&self, call: impl Fn(Channel) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.reach(CallKind::Change, call).await
    }

    /// Makes a read-only call, retrying across masters. For a stream, the timeout covers only
    /// opening it.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn read<T, F>(&self, call: impl Fn(Channel) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.reach(CallKind::Read, call).await
    }

    async fn reach<T, F>(&self, call_kind: CallKind, call: impl Fn(Channel) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut retry = Retry::new(self, call_kind);
        let answered = tokio::time::timeout(self.timeout, retry.run(call)).await;
        answered.unwrap_or_else(|_late| {
            let sentence = format!("no answer within {:?}", self.timeout);
            let mut error = CliError::new(Code::TimedOut, sentence);
            let may_have_applied = retry.may_have_applied();
            match retry.last {
                // Every attempt was refused for lack of a leader, so nothing was changed.
                Some(last) if last.is(Code::NoLeader) && !may_have_applied => return Err(last),
                Some(last) => error = error.fact(last.message),
                None => {}
            }
            if may_have_applied {
                error = error.fact("the call may still take effect; check before retrying");
            }
            Err(error.next("mete status --timeout 60s", "wait longer"))
        })
    }

    /// Rows of a kind, all pages.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn list(&self, kind: Kind, filter: Filter) -> Outcome<(u64, Vec<Object>)> {
        self.some(usize::MAX, kind, filter).await
    }

    /// The first rows of a kind, at most `most`.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn some(
        &self,
        most: usize,
        kind: Kind,
        filter: Filter,
    ) -> Outcome<(u64, Vec<Object>)> {
        let mut objects = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = ListRequest {
                kind: kind.into(),
                filter: Some(filter.clone()),
                page_token,
                page_size: u32::try_from(most.min(1_000)).unwrap_or(0),
                min_revision: 0,
                local: self.local,
            };
            let page = self
                .read(|channel| {
                    let request = request.clone();
                    async move { admin(channel).list(request).await }
                })
                .await?;
            objects.extend(page.objects);
            let behind = page
                .freshness
                .and_then(|known| known.sentence(page.revision));
            *self.behind.lock().unwrap_or_else(PoisonError::into_inner) = behind;
            if page.next_page_token.is_empty() || objects.len() >= most {
                objects.truncate(most);
                return Ok((page.revision, objects));
            }
            page_token = page.next_page_token;
        }
    }

    /// One object by name or unique prefix.
    ///
    /// # Errors
    /// `NOT_FOUND`, `AMBIGUOUS`, or as [`Cluster::call`].
    pub async fn get(&self, kind: Kind, name: &str) -> Outcome<(u64, Object)> {
        if self.local {
            return self.pick(kind, name).await;
        }
        self.resolve(kind, name, false).await
    }

    /// The object that a command is about to change. A prefix that could be the name of another
    /// object is refused.
    ///
    /// # Errors
    /// As [`Cluster::get`].
    pub async fn target(&self, kind: Kind, name: &str) -> Outcome<Object> {
        Ok(self.resolve(kind, name, true).await?.1)
    }

    async fn resolve(&self, kind: Kind, name: &str, strict: bool) -> Outcome<(u64, Object)> {
        let request = GetRequest {
            kind: kind.into(),
            name: name.to_owned(),
            strict,
        };
        let response = self
            .read(|channel| {
                let request = request.clone();
                async move { admin(channel).get(request).await }
            })
            .await?;
        let missing = || CliError::new(Code::NotFound, format!("'{name}' not found"));
        Ok((response.revision, response.object.ok_or_else(missing)?))
    }

    /// Finds an object by listing, which unlike `Get` works without a leader.
    async fn pick(&self, kind: Kind, name: &str) -> Outcome<(u64, Object)> {
        let filter = Filter {
            name: name.to_owned(),
            ..Filter::default()
        };
        let (revision, mut found) = self.list(kind, filter).await?;
        if let Some(behind) = self.behind() {
            note(&format!("warning: {behind}"));
        }
        let names = |object: &Object| completions::name_of(object.clone());
        if let Some(exact) = found
            .iter()
            .position(|it| names(it).as_deref() == Some(name))
        {
            return Ok((revision, found.swap_remove(exact)));
        }
        let named: Vec<String> = found.iter().filter_map(names).take(5).collect();
        match (found.pop(), found.is_empty()) {
            (Some(only), true) => Ok((revision, only)),
            (None, _) => Err(CliError::new(Code::NotFound, format!("'{name}' not found"))),
            (Some(_), false) => {
                let sentence = format!("'{name}' is ambiguous: it matches {}", named.join(", "));
                Err(CliError::new(Code::Ambiguous, sentence))
            }
        }
    }

    /// Connects to the batch framework at the address that it registered. Waits briefly for a
    /// framework that is starting or reconnecting.
    ///
    /// # Errors
    /// `FRAMEWORK_AWAY` when no batch framework is connected.
    pub async fn batch(&self) -> Outcome<BatchServiceClient<Channel>> {
        let channel = self.batch_channel().await?;
        Ok(BatchServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_BATCH_REQUEST_BYTES))
    }

    /// A channel to the batch framework, for its other services.
    ///
    /// # Errors
    /// As [`Cluster::batch`].
    pub async fn batch_channel(&self) -> Outcome<Channel> {
        let until = tokio::time::Instant::now() + BATCH_CONNECT_TIMEOUT.min(self.timeout);
        let address = loop {
            let found = self.batch_address().await;
            match found {
                Err(error)
                    if error.is(Code::FrameworkAway) && tokio::time::Instant::now() < until =>
                {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                found => break found?,
            }
        };
        TcpDial::default().dial(&address).await.map_err(|error| {
            let sentence = format!("the batch framework at {address} cannot be reached");
            CliError::new(Code::Unreachable, sentence).fact(root_cause(&error))
        })
    }

    async fn batch_address(&self) -> Outcome<String> {
        use mete_proto::admin::v1::object::Object as Row;
        let (_, objects) = self.list(Kind::Framework, Filter::default()).await?;
        let mut serving: Vec<_> = objects
            .into_iter()
            .filter_map(|object| match object.object {
                Some(Row::Framework(row)) if row.state != "torn_down" => Some(row),
                _ => None,
            })
            .filter(|row| !row.service_address.is_empty())
            // The Kubernetes framework has another API there.
            .filter(|row| !row.labels.contains_key(mete_kubernetes::why::SERVES.0))
            .collect();
        // A job talks to its own framework, and anyone else to `batch`. No other stands in for
        // these, since the same job ids would name other jobs there.
        let own = std::env::var_os("METE_JOB").and(std::env::var("METE_FRAMEWORK").ok());
        let mut preferred = own.as_deref().into_iter().chain(["batch"]);
        if let Some(name) = preferred.find(|name| serving.iter().any(|row| row.name == *name)) {
            serving.retain(|row| row.name == name);
        }
        serving
            .into_iter()
            .find(|row| row.state == "connected")
            .map(|row| row.service_address)
            .ok_or_else(|| {
                CliError::new(Code::FrameworkAway, "no batch framework is connected")
                    .next("mete batch start", "start one for this cluster")
                    .next("mete framework list", "list the frameworks")
            })
    }

    /// Calls the batch framework within the request timeout.
    ///
    /// # Errors
    /// The refusal, `FRAMEWORK_AWAY` when there is no batch framework, `TIMED_OUT`.
    pub async fn ask_batch<T, F>(
        &self,
        call: impl FnOnce(BatchServiceClient<Channel>) -> F,
    ) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let asked = async { Ok(call(self.batch().await?).await?.into_inner()) };
        tokio::time::timeout(self.timeout, asked)
            .await
            .unwrap_or_else(|_late| {
                let sentence = format!(
                    "no answer from the batch framework within {:?}",
                    self.timeout
                );
                Err(CliError::new(Code::TimedOut, sentence)
                    .fact("the call may still take effect; check before retrying"))
            })
    }
}

/// The node API of an agent.
///
/// # Errors
/// `UNREACHABLE`.
pub async fn node(address: &str) -> Outcome<NodeServiceClient<Channel>> {
    if address.is_empty() {
        return Err(CliError::new(
            Code::Unsupported,
            "the node has no node API; it may be simulated",
        ));
    }
    let channel = TcpDial::default().dial(address).await.map_err(|error| {
        CliError::new(
            Code::Unreachable,
            format!("the agent at {address} cannot be reached"),
        )
        .fact(root_cause(&error))
    })?;
    Ok(NodeServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// The admin service on a channel.
#[must_use]
pub fn admin(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// The explain service on a channel.
#[must_use]
pub fn explain(channel: Channel) -> ExplainServiceClient<Channel> {
    ExplainServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// The event service on a channel.
#[must_use]
pub fn events(channel: Channel) -> EventServiceClient<Channel> {
    EventServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// The innermost cause: "connection refused" says more than "transport error".
#[must_use]
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut last: &dyn std::error::Error = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

//! A client of a cluster's admin API, its batch framework and its agents. Calls to the masters find
//! the leader and retry across a failover.

mod error;
mod known_masters;
mod retry;
mod single_master;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mete_model::Code;
use mete_proto::access::v1::MemberKind;
use mete_proto::access::v1::access_service_client::AccessServiceClient;
use mete_proto::admin::v1::accounting_service_client::AccountingServiceClient;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{
    Filter, Framework, GetRaftRequest, GetRaftResponse, GetRequest, GetStatusRequest,
    GetStatusResponse, GpuRow, Kind, ListGpusRequest, ListRequest, Object,
};
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::dial::SharedDial;
use mete_proto::events::v1::event_service_client::EventServiceClient;
use mete_proto::explain::v1::explain_service_client::ExplainServiceClient;
use mete_proto::node::v1::node_service_client::NodeServiceClient;
use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Response, Status};

pub use self::error::Error;
use self::known_masters::KnownMasters;
use self::retry::{CallKind, Retry};
use self::single_master::SingleMaster;
use crate::{Connector, Dialer, RetryHint, RetryPolicy, dialer};

/// The principal of enrolled frameworks, and of all frameworks in an open cluster. So a framework
/// keeps its tasks and its store when the cluster is secured.
pub const CLUSTER_PRINCIPAL: &str = "local";

/// The label of a framework whose service address has an API other than the batch API.
pub const SERVES_LABEL: &str = "serves";

/// The name of the framework that takes the jobs of the cluster's users.
const BATCH_NAME: &str = "batch";

/// The delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum message size.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Maximum size of a request to the batch framework, which may carry a session's tasks.
const MAX_BATCH_REQUEST_BYTES: usize = 20 << 20;

/// How long to wait for the batch framework to connect.
const BATCH_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a standby when the registered batch framework cannot be reached. The slowest
/// takeover from a lost host needs 20 s.
const BATCH_FAILOVER_TIMEOUT: Duration = Duration::from_secs(25);

/// A client for one cluster's masters.
#[derive(Clone, Debug)]
pub struct Cluster {
    masters: Vec<String>,
    timeout: Duration,
    dialer: Dialer,
    /// Read lists from any master, not only the leader.
    local: bool,
    /// Guard against a master that accepts connections but does not answer.
    probes: bool,
    known: Option<Arc<KnownMasters>>,
    shared: Arc<Mutex<Shared>>,
}

/// The state that the clones of a client share.
#[derive(Debug)]
struct Shared {
    /// Each call starts with a copy. Masters that failed are at the back of its list.
    connector: Connector,
    /// The connection that answered last.
    channel: Option<Channel>,
    /// Its address.
    answered: String,
    /// Describes how stale the last list may be; `None` if the leader served it.
    behind: Option<String>,
    warnings: BTreeSet<String>,
}

impl Cluster {
    /// Creates a client without connecting. `timeout` limits each call, including its retries.
    #[must_use]
    pub fn new(masters: Vec<String>, timeout: Duration) -> Self {
        Self::with_dialer(masters, timeout, Dialer::default())
    }

    /// The same with other credentials than the process's.
    #[must_use]
    pub fn with_dialer(masters: Vec<String>, timeout: Duration, dialer: Dialer) -> Self {
        let policy = RetryPolicy {
            min_delay: RETRY_INTERVAL,
            first_delay: RETRY_INTERVAL,
            max_delay: RETRY_INTERVAL,
            hint: RetryHint::Minimum,
        };
        let to_masters: SharedDial = match masters.as_slice() {
            [only] => Arc::new(SingleMaster {
                address: only.clone(),
                timeout,
                dialer: dialer.clone(),
            }),
            _ => dialer.clone().shared(),
        };
        let shared = Shared {
            connector: Connector::new(masters.clone(), to_masters, policy),
            channel: None,
            answered: String::new(),
            behind: None,
            warnings: BTreeSet::new(),
        };
        Self {
            probes: masters.len() > 1,
            masters,
            timeout,
            dialer,
            local: false,
            known: None,
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    /// Also tries the masters that an earlier client has noted in `file`, and keeps that up to date.
    #[must_use]
    pub fn remembering(self, file: std::path::PathBuf) -> Self {
        let known = KnownMasters::load(file, &self.masters);
        let all = [&self.masters[..], &known.others].concat();
        Self {
            known: Some(Arc::new(known)),
            local: self.local,
            ..Self::with_dialer(all, self.timeout, self.dialer)
        }
    }

    /// Sets whether any master may answer list requests from its own state.
    #[must_use]
    pub fn local(self, local: bool) -> Self {
        Self { local, ..self }
    }

    /// Turns off the liveness probe before each attempt and the timeout of each read attempt, which
    /// would distort a measurement. A stopped master then holds a call until the request timeout.
    #[must_use]
    pub fn without_probes(mut self) -> Self {
        self.probes = false;
        self
    }

    /// Describes how stale the last list may be; `None` if the leader served it.
    #[must_use]
    pub fn behind(&self) -> Option<String> {
        self.shared.lock().behind.clone()
    }

    /// The master's warnings about the filter of the last list.
    #[must_use]
    pub fn warnings(&self) -> BTreeSet<String> {
        self.shared.lock().warnings.clone()
    }

    /// The address of the master that answered last.
    pub(crate) fn answered(&self) -> String {
        self.shared.lock().answered.clone()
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

    /// A copy whose timeout is at most `max`.
    #[must_use]
    pub fn within(&self, max: Duration) -> Self {
        Self {
            timeout: self.timeout.min(max),
            ..self.clone()
        }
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
    pub async fn call<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with_retries(CallKind::Change, call).await
    }

    /// Makes a read-only call, retrying across masters. For a stream, the timeout covers only
    /// opening it.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn read<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with_retries(CallKind::Read, call).await
    }

    async fn call_with_retries<T, F>(
        &self,
        call_kind: CallKind,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut retry = Retry::new(self, call_kind);
        let result = tokio::time::timeout(self.timeout, retry.run(call)).await;
        let answer = result.unwrap_or_else(|_late| Err(retry.timed_out()))?;
        let channel = self.shared.lock().channel.clone();
        if let Some((known, channel)) = self.known.as_ref().zip(channel) {
            Box::pin(known.renew(channel)).await;
        }
        Ok(answer)
    }

    /// The cluster's status.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn status(&self) -> Result<GetStatusResponse, Error> {
        self.read(
            |channel| async move { admin(channel).get_status(GetStatusRequest::default()).await },
        )
        .await
    }

    /// The Raft status of the first master that answers.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn raft(&self) -> Result<GetRaftResponse, Error> {
        self.read(|channel| async move { admin(channel).get_raft(GetRaftRequest {}).await })
            .await
    }

    /// All GPUs with their holders and their load.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn gpus(&self) -> Result<Vec<GpuRow>, Error> {
        let (mut all, mut request) = (Vec::new(), ListGpusRequest::default());
        loop {
            let call = |channel| async {
                AccountingServiceClient::new(channel)
                    .list_gpus(request.clone())
                    .await
            };
            let page = self.read(call).await?;
            all.extend(page.gpus);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Rows of a kind, all pages, and the first page's revision: a watch from it misses nothing.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn list(&self, kind: Kind, filter: Filter) -> Result<(u64, Vec<Object>), Error> {
        self.some(usize::MAX, kind, filter).await
    }

    /// The first rows of a kind, at most `limit`.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub async fn some(
        &self,
        limit: usize,
        kind: Kind,
        filter: Filter,
    ) -> Result<(u64, Vec<Object>), Error> {
        let mut objects = Vec::new();
        let mut page_token = String::new();
        let mut first_revision = None;
        self.shared.lock().warnings.clear();
        loop {
            let request = ListRequest {
                kind: kind.into(),
                filter: Some(filter.clone()),
                page_token,
                page_size: u32::try_from(limit.min(1_000)).unwrap_or(0),
                min_revision: 0,
                local: self.local,
                task_usage: false,
            };
            let page = self
                .read(|channel| {
                    let request = request.clone();
                    async move { admin(channel).list(request).await }
                })
                .await?;
            objects.extend(page.objects);
            let revision = *first_revision.get_or_insert(page.revision);
            self.shared.lock().warnings.extend(page.warnings);
            let behind = page
                .freshness
                .and_then(|known| known.sentence(page.revision));
            self.shared.lock().behind = behind;
            if page.next_page_token.is_empty() || objects.len() >= limit {
                objects.truncate(limit);
                return Ok((revision, objects));
            }
            page_token = page.next_page_token;
        }
    }

    /// One object by name or unique prefix. [`Cluster::behind`] then describes this answer.
    ///
    /// # Errors
    /// `NOT_FOUND`, `AMBIGUOUS`, or as [`Cluster::call`].
    pub async fn get(&self, kind: Kind, name: &str) -> Result<(u64, Object), Error> {
        self.shared.lock().behind = None;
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
    pub async fn target(&self, kind: Kind, name: &str) -> Result<Object, Error> {
        Ok(self.resolve(kind, name, true).await?.1)
    }

    async fn resolve(&self, kind: Kind, name: &str, strict: bool) -> Result<(u64, Object), Error> {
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
        let missing = || Error::NotFound(name.to_owned());
        Ok((response.revision, response.object.ok_or_else(missing)?))
    }

    /// Finds an object by listing, which unlike `Get` works without a leader.
    async fn pick(&self, kind: Kind, name: &str) -> Result<(u64, Object), Error> {
        let filter = Filter {
            name: name.to_owned(),
            ..Filter::default()
        };
        let (revision, mut found) = self.list(kind, filter).await?;
        let names = |object: &Object| name_of(object.clone());
        if let Some(exact) = found
            .iter()
            .position(|it| names(it).as_deref() == Some(name))
        {
            return Ok((revision, found.swap_remove(exact)));
        }
        let matches: Vec<String> = found.iter().filter_map(names).take(5).collect();
        match (found.pop(), found.is_empty()) {
            (Some(only), true) => Ok((revision, only)),
            (None, _) => Err(Error::NotFound(name.to_owned())),
            (Some(_), false) => Err(Error::Ambiguous {
                name: name.to_owned(),
                matches,
            }),
        }
    }

    /// Connects to the batch framework at the address that it registered. Waits briefly for a
    /// framework that is starting or reconnecting.
    ///
    /// # Errors
    /// `FRAMEWORK_AWAY` when no batch framework is connected.
    pub async fn batch(&self) -> Result<BatchServiceClient<Channel>, Error> {
        let channel = self.batch_channel().await?;
        Ok(BatchServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_BATCH_REQUEST_BYTES))
    }

    /// A channel to the batch framework, for its other services.
    ///
    /// # Errors
    /// As [`Cluster::batch`].
    pub async fn batch_channel(&self) -> Result<Channel, Error> {
        let start = tokio::time::Instant::now();
        let mut limit = BATCH_CONNECT_TIMEOUT.min(self.timeout);
        loop {
            let error = match self.batch_address().await {
                Ok(address) => match self.dialer.dial_as(MemberKind::Framework, &address).await {
                    Ok(channel) => return Ok(channel),
                    Err(error) => {
                        limit = BATCH_FAILOVER_TIMEOUT.min(self.timeout / 6 * 5);
                        Error::unreachable("batch framework", &address, &error)
                    }
                },
                Err(error @ Error::NoBatchFramework) => error,
                Err(error) => return Err(error),
            };
            if start.elapsed() >= limit {
                return Err(error);
            }
            // A restarted framework is back within moments.
            let pause = (start.elapsed() / 4).clamp(RETRY_INTERVAL / 10, RETRY_INTERVAL);
            // Beyond the limit, a caller's own timeout would hide the cause.
            tokio::time::sleep(pause.min(limit.saturating_sub(start.elapsed()))).await;
        }
    }

    async fn batch_address(&self) -> Result<String, Error> {
        let if_serving = |object: Object| match object.object {
            Some(Row::Framework(row)) if serves_batch(&row) => Some(row),
            _ => None,
        };
        // A job talks to its own framework, and anyone else to `batch`. No other stands in for
        // these, since the same job ids would name other jobs there.
        let own = std::env::var_os("METE_JOB").and(std::env::var("METE_FRAMEWORK").ok());
        let wanted = own.as_deref().unwrap_or(BATCH_NAME);
        // A list waits for a new copy of the master's state, and those are rationed. `Get` needs none.
        let mut serving = match self.get(Kind::Framework, wanted).await {
            Ok((_, object)) => Vec::from_iter(if_serving(object).filter(|it| it.name == wanted)),
            Err(error)
                if matches!(
                    error.code(),
                    Code::NotFound | Code::Ambiguous | Code::Invalid
                ) =>
            {
                Vec::new()
            }
            Err(error) => return Err(error),
        };
        if serving.is_empty() {
            let (_, objects) = self.list(Kind::Framework, Filter::default()).await?;
            serving.extend(objects.into_iter().filter_map(if_serving));
        }
        let mut preferred = [wanted, BATCH_NAME].into_iter();
        if let Some(name) = preferred.find(|name| serving.iter().any(|row| row.name == *name)) {
            serving.retain(|row| row.name == name);
        }
        serving
            .into_iter()
            .find(|row| row.state == "connected")
            .map(|row| row.service_address)
            .ok_or(Error::NoBatchFramework)
    }

    /// Calls the batch framework within the request timeout.
    ///
    /// # Errors
    /// The refusal, `FRAMEWORK_AWAY` when there is no batch framework, `TIMED_OUT`.
    pub async fn ask_batch<T, F>(
        &self,
        call: impl FnOnce(BatchServiceClient<Channel>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let request = async { Ok(call(self.batch().await?).await?.into_inner()) };
        let result = tokio::time::timeout(self.timeout, request).await;
        result.unwrap_or(Err(Error::BatchTimedOut(self.timeout)))
    }
}

/// Whether a framework offers the batch API to the cluster's users.
#[must_use]
pub fn serves_batch(framework: &Framework) -> bool {
    framework.state != "torn_down"
        && !framework.service_address.is_empty()
        // A user's own framework must not receive other people's jobs.
        && framework.principal == CLUSTER_PRINCIPAL
        && !framework.labels.contains_key(SERVES_LABEL)
}

/// The node API of an agent.
///
/// # Errors
/// `UNREACHABLE`.
pub async fn node(address: &str) -> Result<NodeServiceClient<Channel>, Error> {
    if address.is_empty() {
        return Err(Error::NoNodeApi);
    }
    let channel = dialer().dial_node(address).await;
    let channel = channel.map_err(|error| Error::unreachable("agent", address, &error))?;
    Ok(NodeServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// The admin service on a channel.
#[must_use]
pub fn admin(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// The access service on a channel.
#[must_use]
pub fn access(channel: Channel) -> AccessServiceClient<Channel> {
    AccessServiceClient::new(channel)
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

/// The name by which [`Cluster::get`] finds an object.
#[must_use]
pub fn name_of(object: Object) -> Option<String> {
    match object.object? {
        Row::Node(node) => Some(node.name),
        Row::Framework(framework) => Some(framework.name),
        Row::Role(role) => Some(role.path),
        Row::Claim(claim) => claim.status?.claim.map(|claim| claim.id),
        Row::Task(task) => task.run.map(|run| run.task),
        Row::Offer(offer) => Some(offer.id),
        Row::Ticket(ticket) => Some(ticket.id),
    }
}

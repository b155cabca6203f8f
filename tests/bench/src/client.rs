//! The client with which benchmarks set up and poll their own cluster. A call follows redirects and
//! waits for an election.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use mete_model::Code;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, Kind, ListRequest, Object};
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::dial::{Dial, TcpDial};
use mete_proto::masters::{Masters, leader_of};
use mete_sdk::client::reason_of;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::error::{BenchError, Outcome};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long to keep retrying; many times the longest election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Redirects followed in a row before pausing: two masters may point at each other.
const REDIRECTS_AT_ONCE: u32 = 3;

/// How long to wait for the batch framework to connect.
const BATCH_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A client for one cluster's masters.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    masters: Vec<String>,
    timeout: Duration,
    /// The connection that answered last.
    cached: Arc<Mutex<Option<Channel>>>,
}

impl Cluster {
    pub(crate) fn new(masters: Vec<String>, timeout: Duration) -> Self {
        Self {
            masters,
            timeout,
            cached: Arc::default(),
        }
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Makes an idempotent call on the leader, within the timeout.
    pub(crate) async fn call<T, F>(&self, call: impl Fn(Channel) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let answered = tokio::time::timeout(self.timeout, self.retry(call)).await;
        answered.unwrap_or_else(|_late| {
            let sentence = format!("no answer within {:?}", self.timeout);
            Err(BenchError::new(Code::TimedOut, sentence))
        })
    }

    async fn retry<T, F>(&self, call: impl Fn(Channel) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut masters = Masters::new(self.masters.clone());
        let mut channel = self.cached();
        let (begun, mut redirects) = (Instant::now(), 0);
        loop {
            let open = match channel.take() {
                Some(open) => open,
                None => self.connect(&mut masters).await?,
            };
            let status = match call(open.clone()).await {
                Ok(response) => {
                    self.cache(Some(open));
                    return Ok(response.into_inner());
                }
                Err(status) => status,
            };
            self.cache(None);
            if begun.elapsed() > RETRY_TIMEOUT {
                return Err(status.into());
            }
            if let Some(leader) = leader_of(&status) {
                masters.prefer(leader);
                redirects += 1;
                if redirects <= REDIRECTS_AT_ONCE {
                    continue;
                }
            } else if !self.is_transient(&status) {
                return Err(status.into());
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn cached(&self) -> Option<Channel> {
        let cached = self.cached.lock();
        cached.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn cache(&self, channel: Option<Channel>) {
        *self.cached.lock().unwrap_or_else(PoisonError::into_inner) = channel;
    }

    /// Connects to the first master that accepts, starting with the target of a redirect.
    async fn connect(&self, masters: &mut Masters) -> Outcome<Channel> {
        let count = self.masters.len();
        for _ in 0..=count {
            let address = masters.next_address().unwrap_or_default();
            if let Ok(channel) = TcpDial::default().dial(&address).await {
                return Ok(channel);
            }
        }
        let sentence = format!("reached 0 of {count} masters");
        Err(BenchError::new(Code::Unreachable, sentence))
    }

    /// A status without a reason code comes from the transport, so only another master can help.
    fn is_transient(&self, status: &Status) -> bool {
        match reason_of(status).code.parse::<Code>() {
            Ok(code) => matches!(code, Code::NoLeader | Code::NotLeader | Code::Unknown),
            Err(_) => self.masters.len() > 1,
        }
    }

    /// Rows of a kind, all pages.
    pub(crate) async fn list(&self, kind: Kind, filter: Filter) -> Outcome<Vec<Object>> {
        let mut objects = Vec::new();
        let mut request = ListRequest {
            kind: kind.into(),
            filter: Some(filter),
            page_size: 1_000,
            ..ListRequest::default()
        };
        loop {
            let call = |channel| {
                let request = request.clone();
                async move { admin(channel).list(request).await }
            };
            let page = self.call(call).await?;
            objects.extend(page.objects);
            if page.next_page_token.is_empty() {
                return Ok(objects);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Connects to the batch framework, the only one with an API in a benchmark's cluster.
    pub(crate) async fn batch(&self) -> Outcome<BatchServiceClient<Channel>> {
        let begun = Instant::now();
        while begun.elapsed() < BATCH_CONNECT_TIMEOUT {
            for object in self.list(Kind::Framework, Filter::default()).await? {
                if let Some(Row::Framework(row)) = object.object
                    && row.state == "connected"
                    && !row.service_address.is_empty()
                {
                    let address = row.service_address;
                    let channel = TcpDial::default().dial(&address).await.map_err(|_| {
                        let sentence =
                            format!("the batch framework at {address} cannot be reached");
                        BenchError::new(Code::Unreachable, sentence)
                    })?;
                    return Ok(BatchServiceClient::new(channel));
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let sentence = "no batch framework is connected";
        Err(BenchError::new(Code::FrameworkAway, sentence))
    }
}

/// The admin service on a channel.
pub(crate) fn admin(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel)
}

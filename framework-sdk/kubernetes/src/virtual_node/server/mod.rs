//! The kubelet's HTTPS API for a virtual node, which the API server calls for kubectl and metrics.
//!
//! ```text
//! logs      /containerLogs
//! streams   /exec, /attach, /portForward
//! stats     /stats/summary, /metrics/resource, /metrics/cadvisor
//! ```
//!
//! Each node has its own port in the framework's process. All data comes from the node's agent.

mod logs;
mod stats;
mod streams;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use k8s_openapi::List;
use k8s_openapi::api::core::v1::Pod;
use mete_sdk::error::Error;
use mete_sdk::model::{Code, RunId};
use mete_sdk::node::NodeClient;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use self::stats::Samples;
use crate::access::Subject;
pub use crate::access::{Access, CertificateError, Certificates, Rules};
use crate::pod::fields::{namespace_and_name, uid_of};
use crate::util::ACCEPT_BACKOFF;

/// Maximum concurrent connections per node.
const MAX_CONNECTIONS: usize = 1_000;
/// Timeout for the TLS handshake and for a request's head.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

type Body = BoxBody<Bytes, io::Error>;
type HttpResponse = Response<Body>;

/// Access to a virtual node's pods.
pub trait Pods: Send + Sync + 'static {
    /// The pods that are bound to the node, with their current status.
    fn pods(&self) -> Vec<Arc<Pod>>;

    /// A pod's run, by UID; `None` if it has not been launched.
    fn run_of(&self, uid: &str) -> Option<RunId>;
}

/// The virtual node to serve.
#[derive(Clone)]
pub struct Node {
    /// Its name in Kubernetes.
    pub name: String,
    /// The framework's id, by which agents know its runs.
    pub framework_id: String,
    /// The agent behind it.
    pub agent: NodeClient,
    /// Its pods.
    pub pods: Arc<dyn Pods>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, agent, .. } = self;
        let mut text = f.debug_struct("Node");
        text.field("name", name)
            .field("agent", agent)
            .finish_non_exhaustive()
    }
}

/// The state shared by all requests to one node.
#[derive(Debug)]
struct Server {
    node: Node,
    access: Access,
    samples: Samples,
}

/// An error response.
#[derive(Debug)]
struct Refusal(StatusCode, String);

impl Refusal {
    fn not_found(text: impl Into<String>) -> Self {
        Self(StatusCode::NOT_FOUND, text.into())
    }

    fn bad(text: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, text.into())
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let status = if let Error::Refused(reason) = &error {
            match reason.is(Code::NotFound) {
                true => StatusCode::NOT_FOUND,
                false => StatusCode::BAD_REQUEST,
            }
        } else if matches!(error, Error::Unavailable(_)) {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            StatusCode::INTERNAL_SERVER_ERROR
        };
        Self(status, error.to_string())
    }
}

fn full_response(status: StatusCode, kind: &'static str, text: impl Into<Bytes>) -> HttpResponse {
    let body = Full::new(text.into()).map_err(|never| never).boxed();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let kind = header::HeaderValue::from_static(kind);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// A request's query parameters, with all values of repeated ones.
#[derive(Debug, Default)]
struct Query(BTreeMap<String, Vec<String>>);

impl Query {
    fn of<T>(request: &Request<T>) -> Self {
        let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let query = request.uri().query().unwrap_or_default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            all.entry(name.into_owned())
                .or_default()
                .push(value.into_owned());
        }
        Self(all)
    }

    fn all(&self, name: &str) -> &[String] {
        self.0.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.all(name)
            .first()
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    fn is_set(&self, name: &str) -> bool {
        matches!(self.get(name), Some("1" | "true" | "True"))
    }

    fn number(&self, name: &str) -> Result<Option<u64>, Refusal> {
        let read = |text: &str| {
            let invalid =
                |_| Refusal::bad(format!("{name}: {text:?} is not a non-negative integer"));
            text.parse().map_err(invalid)
        };
        self.get(name).map(read).transpose()
    }
}

/// The pod that a path names, and its run.
#[derive(Debug)]
struct PodRun {
    pod: Arc<Pod>,
    run: RunId,
}

impl Server {
    fn find(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<PodRun, Refusal> {
        let is_named = |pod: &Arc<Pod>| {
            namespace_and_name(pod) == (namespace, name) && uid.is_none_or(|uid| uid_of(pod) == uid)
        };
        let absent = || Refusal::not_found(format!("pod \"{name}\" not found on this node"));
        let pod = self.node.pods.pods().into_iter().find(is_named);
        let pod = pod.ok_or_else(absent)?;
        let run = self.node.pods.run_of(uid_of(&pod)).ok_or_else(|| {
            let text = format!("pod \"{name}\" has not been launched yet");
            Refusal(StatusCode::SERVICE_UNAVAILABLE, text)
        })?;
        Ok(PodRun { pod, run })
    }

    async fn route(&self, request: Request<Incoming>) -> Result<HttpResponse, Refusal> {
        let path = request.uri().path().trim_matches('/').to_owned();
        let parts: Vec<&str> = path.split('/').collect();
        let is_read = request.method() == Method::GET;
        match parts.as_slice() {
            ["healthz"] => Ok(full_response(StatusCode::OK, "text/plain", "ok")),
            ["pods" | "runningpods"] if is_read => {
                let pods = self.node.pods.pods();
                let list = List {
                    items: pods.iter().map(|pod| (**pod).clone()).collect(),
                    ..List::<Pod>::default()
                };
                let text = serde_json::to_vec(&list);
                let text = text.map_err(|error| {
                    Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
                })?;
                Ok(full_response(StatusCode::OK, "application/json", text))
            }
            ["containerLogs", namespace, pod, container] if is_read => {
                let target = self.find(namespace, pod, None)?;
                self.logs(target, container, &Query::of(&request)).await
            }
            ["stats", "summary"] => self.summary().await,
            ["metrics", "cadvisor"] => self.cadvisor().await,
            ["metrics", "resource"] if is_read => self.metrics().await,
            [what @ ("exec" | "attach"), namespace, pod, rest @ ..] => {
                let (uid, container) = match rest {
                    [container] => (None, container),
                    [uid, container] => (Some(*uid), container),
                    _ => return Err(Refusal::not_found("no such path")),
                };
                let target = self.find(namespace, pod, uid)?;
                self.session(request, target, container, *what == "exec")
                    .await
            }
            ["portForward", namespace, pod, rest @ ..] if rest.len() < 2 => {
                let target = self.find(namespace, pod, rest.first().copied())?;
                self.ports(request, target).await
            }
            _ => Err(Refusal::not_found("no such path")),
        }
    }

    /// Authorizes a request, then answers it.
    async fn reply(&self, peer: &Subject, request: Request<Incoming>) -> HttpResponse {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let result = match self
            .access
            .check(peer, &self.node.name, &method, &path)
            .await
        {
            Ok(()) => self.route(request).await,
            Err(why) => Err(Refusal(StatusCode::FORBIDDEN, why)),
        };
        result.unwrap_or_else(|Refusal(status, text)| {
            tracing::debug!(node = self.node.name, %method, path, %status, text, "request refused");
            full_response(status, "text/plain", text)
        })
    }
}

/// Serves a virtual node for as long as it is awaited. Sessions that are open when it is dropped
/// end with the process.
pub async fn serve(listener: TcpListener, node: Node, access: Access) -> ! {
    let server = Arc::new(Server {
        node,
        access,
        samples: Samples::default(),
    });
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        // At the limit, new connections wait in the listen queue.
        let permit = Arc::clone(&permits).acquire_owned().await;
        match (listener.accept().await, permit) {
            (Ok((stream, _from)), Ok(permit)) => {
                mete_client::spawn(accept(Arc::clone(&server), stream, permit));
            }
            (Err(error), _) => {
                tracing::warn!(node = server.node.name, %error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
            // The semaphore is never closed.
            (Ok(_), Err(_)) => {}
        }
    }
}

async fn accept(server: Arc<Server>, stream: TcpStream, permit: OwnedSemaphorePermit) {
    // Do not delay small terminal writes.
    let _best_effort = stream.set_nodelay(true);
    let (stream, peer) = match timeout(HANDSHAKE_TIMEOUT, server.access.accept(stream)).await {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => {
            tracing::debug!(node = server.node.name, %error, "TLS handshake failed");
            return;
        }
        Err(_elapsed) => return,
    };
    let _permit = permit;
    let service = service_fn(move |request| {
        let (server, peer) = (Arc::clone(&server), peer.clone());
        async move { Ok::<_, !>(Box::pin(server.reply(&peer, request)).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HANDSHAKE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    if let Err(error) = connection.await {
        tracing::debug!(%error, "kubelet API connection failed");
    }
}

//! The kube-scheduler's HTTP extender: filter, prioritize and bind.
//!
//! Requests are JSON with Go's field names. With `nodeCacheCapable`, they carry only node names.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::backend::{Backend, BindRequest, FilterRequest, FilterResult};
use crate::demand::claim_name;
use crate::dra::{demand_of, own_shape};
use crate::error::Error;
use crate::pod::fields::{namespace_and_name, node_of};
use crate::shared::Shared;
use crate::why::Known;

/// Enough for a pod and tens of thousands of node names.
const MAX_BODY_LEN: usize = 8 << 20;

const STARTING: &str = "BUSY: the framework is starting";

/// The scheduler's `ExtenderArgs`. The scheduler blocks on the call, so node names are borrowed;
/// they never contain JSON escapes.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ExtenderArgs<'a, P> {
    pod: P,
    #[serde(borrow)]
    node_names: Option<Vec<&'a str>>,
    #[serde(skip)]
    has_workload_ref: bool,
}

/// Just enough of a pod to find it in the cache.
#[derive(Debug, Deserialize)]
struct PodRef {
    metadata: Version,
    #[serde(default)]
    spec: OldSpec,
}

/// The gang field of Kubernetes 1.35, which [`Pod`] no longer has.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct OldSpec {
    workload_ref: Option<serde::de::IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Version {
    uid: Option<String>,
    resource_version: Option<String>,
}

type HttpResult<T> = Result<T, (StatusCode, String)>;

impl<'a> ExtenderArgs<'a, Arc<Pod>> {
    /// Parses the whole pod only if the cache lacks this version.
    fn read(shared: &Shared, body: &'a [u8]) -> HttpResult<Self> {
        let bad = |error: serde_json::Error| (StatusCode::BAD_REQUEST, error.to_string());
        let ExtenderArgs::<PodRef> {
            pod, node_names, ..
        } = serde_json::from_slice(body).map_err(bad)?;
        let has_workload_ref = pod.spec.workload_ref.is_some();
        let Version {
            uid,
            resource_version,
        } = pod.metadata;
        let cached = uid.and_then(|uid| shared.pods.get(&uid));
        let pod = match cached.filter(|it| it.metadata.resource_version == resource_version) {
            Some(pod) => pod,
            None => Arc::new(
                serde_json::from_slice::<ExtenderArgs<'_, Pod>>(body)
                    .map_err(bad)?
                    .pod,
            ),
        };
        Ok(Self {
            pod,
            node_names,
            has_workload_ref,
        })
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct HostPriority<'a> {
    host: &'a str,
    score: u32,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BindingArgs {
    pod_name: String,
    pod_namespace: String,
    #[serde(rename = "PodUID")]
    pod_uid: String,
    node: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct BindingResult {
    error: String,
}

/// Answers the scheduler until the listener fails.
pub(crate) async fn serve(backend: Arc<dyn Backend>, listener: TcpListener) -> Result<(), Error> {
    let routes = Router::new()
        .route("/filter", post(filter))
        .route("/prioritize", post(prioritize))
        .route("/bind", post(handle_bind))
        .route("/pods/{namespace}/{name}", get(explain))
        .route("/healthz", get(|| async { "ok" }))
        .layer(DefaultBodyLimit::max(MAX_BODY_LEN))
        .with_state(Arc::clone(&backend));
    let shared = backend.shared();
    if let Some(tls) = &shared.config.extender_tls {
        return Box::pin(tls.serve(&shared.client, listener, routes)).await;
    }
    let served = axum::serve(listener, routes).await;
    served.map_err(|error| Error::Listener(error.to_string()))
}

async fn filter(State(backend): State<Arc<dyn Backend>>, body: Bytes) -> HttpResult<Response> {
    let args = ExtenderArgs::read(backend.shared(), &body)?;
    let failure = |error: &str| FilterResult {
        error: error.to_owned(),
        ..FilterResult::default()
    };
    let result = match args.node_names {
        _ if !backend.shared().is_ready() => failure(STARTING),
        None => failure("the extender must be configured with nodeCacheCapable: true"),
        Some(names) => {
            let request = FilterRequest {
                pod: &args.pod,
                names,
                has_workload_ref: args.has_workload_ref,
            };
            backend.filter(request).await
        }
    };
    Ok(Json(result).into_response())
}

async fn prioritize(State(backend): State<Arc<dyn Backend>>, body: Bytes) -> HttpResult<Response> {
    let args = ExtenderArgs::read(backend.shared(), &body)?;
    let shape = own_shape(backend.shared(), &args.pod).unwrap_or_default();
    let names = args.node_names.unwrap_or_default();
    let scores = backend.scores(names, &shape);
    let scored = scores
        .into_iter()
        .map(|(host, score)| HostPriority { host, score });
    Ok(Json(scored.collect::<Vec<_>>()).into_response())
}

async fn handle_bind(
    State(backend): State<Arc<dyn Backend>>,
    Json(args): Json<BindingArgs>,
) -> Json<BindingResult> {
    if !backend.shared().is_ready() {
        let error = STARTING.to_owned();
        return Json(BindingResult { error });
    }
    let request = BindRequest {
        namespace: args.pod_namespace,
        name: args.pod_name,
        uid: args.pod_uid,
        node: args.node,
    };
    // Spawned, so that a scheduler that disconnects leaves no pod half bound.
    let bound = mete_client::spawn(async move { backend.bind(&request).await });
    let error = match bound.await {
        Ok(Ok(())) => String::new(),
        Ok(Err(why)) => why.message,
        Err(panic) => format!("INTERNAL: {panic}"),
    };
    Json(BindingResult { error })
}

/// Serves `GET /pods/NAMESPACE/NAME` for `mete why pod`.
async fn explain(
    State(backend): State<Arc<dyn Backend>>,
    Path((namespace, name)): Path<(String, String)>,
) -> Result<Json<Known>, StatusCode> {
    let shared = backend.shared();
    let found = {
        let cache = shared.pods.lock();
        if !cache.is_complete() {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
        let mut pods = cache.pods().values();
        pods.find(|pod| namespace_and_name(pod) == (namespace.as_str(), name.as_str()))
            .cloned()
    };
    let pod = found.ok_or(StatusCode::NOT_FOUND)?;
    let shape = demand_of(shared, &pod).filter(|_| shared.is_ours(&pod));
    let claim = shape.map(|shape| claim_name(shared, &pod, &shape));
    Ok(Json(Known {
        is_elsewhere: node_of(&pod).is_some_and(|node| !shared.nodes.contains(node)),
        claim,
        ..backend.describe(&pod)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_workload_reference() {
        let pod = r#"{"metadata":{},"spec":{"workloadRef":{"name":"a","podGroup":"b"}}}"#;
        for (pod, expected) in [(pod, true), (r#"{"metadata":{},"spec":{}}"#, false)] {
            let pod: PodRef = serde_json::from_str(pod).expect("a pod");
            assert_eq!(pod.spec.workload_ref.is_some(), expected);
        }
    }

    #[test]
    fn field_names_match_the_scheduler() {
        let args = r#"{"Pod":{"metadata":{"name":"a"}},"Nodes":null,"NodeNames":["n1"]}"#;
        let args: ExtenderArgs<'_, Pod> = serde_json::from_str(args).expect("a question");
        assert_eq!(args.node_names.as_deref(), Some(&["n1"][..]));
        let args = r#"{"PodName":"a","PodNamespace":"b","PodUID":"c","Node":"d"}"#;
        let args: BindingArgs = serde_json::from_str(args).expect("a binding");
        assert_eq!(args.pod_uid, "c");
        let response = serde_json::to_string(&FilterResult::default()).expect("JSON");
        let fields = [
            "NodeNames",
            "FailedNodes",
            "FailedAndUnresolvableNodes",
            "Error",
        ];
        assert!(
            fields
                .iter()
                .all(|field| response.contains(&format!("\"{field}\""))),
            "{response}"
        );
        let bound = BindingResult {
            error: String::new(),
        };
        assert_eq!(
            serde_json::to_string(&bound).expect("JSON"),
            r#"{"Error":""}"#
        );
    }
}

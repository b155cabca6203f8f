//! The kube-scheduler's HTTP extender: filter, prioritize and bind.
//!
//! Requests are JSON with Go's field names. With `nodeCacheCapable`, they carry only node names.
//! With virtual nodes, all other nodes pass the filter.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use k8s_openapi::api::core::v1::Pod;
use mete_sdk::Code;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::bind::{BindRequest, bind};
use crate::demand::claim_name;
use crate::dra::{demand_of, own_shape};
use crate::error::{Error, Refusal};
use crate::kubelet;
use crate::pod::fields::{namespace_and_name, node_of};
use crate::pod_group::Group;
use crate::shared::Shared;
use crate::virtual_node::advertised;
use crate::why::{Known, describe};

/// Enough for a pod and tens of thousands of node names.
const MAX_BODY_LEN: usize = 8 << 20;

const NO_LEADER: &str = "NO_LEADER: no master has reported free resources recently";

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

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct FilterResult<'a> {
    node_names: Vec<&'a str>,
    failed_nodes: BTreeMap<&'a str, String>,
    failed_and_unresolvable_nodes: BTreeMap<&'a str, String>,
    error: String,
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
pub(crate) async fn serve(shared: Arc<Shared>, listener: TcpListener) -> Result<(), Error> {
    let routes = Router::new()
        .route("/filter", post(filter))
        .route("/prioritize", post(prioritize))
        .route("/bind", post(handle_bind))
        .route("/pods/{namespace}/{name}", get(explain))
        .route("/healthz", get(|| async { "ok" }))
        .layer(DefaultBodyLimit::max(MAX_BODY_LEN))
        .with_state(Arc::clone(&shared));
    if let Some(tls) = &shared.config.extender_tls {
        return Box::pin(tls.serve(&shared.client, listener, routes)).await;
    }
    let served = axum::serve(listener, routes).await;
    served.map_err(|error| Error::Listener(error.to_string()))
}

async fn filter(State(shared): State<Arc<Shared>>, body: Bytes) -> HttpResult<Response> {
    let args = ExtenderArgs::read(&shared, &body)?;
    Ok(Json(filtered(&shared, args).await).into_response())
}

async fn filtered<'a>(shared: &Shared, args: ExtenderArgs<'a, Arc<Pod>>) -> FilterResult<'a> {
    let mut response = FilterResult::default();
    if !shared.is_ready() {
        "BUSY: the framework is starting".clone_into(&mut response.error);
        return response;
    }
    let Some(names) = args.node_names else {
        "the extender must be configured with nodeCacheCapable: true"
            .clone_into(&mut response.error);
        return response;
    };
    if shared.is_kubelet_mode() {
        let refused = if args.has_workload_ref && Group::of(&args.pod).is_none() {
            let why = "mete does not read spec.workloadRef; add the labels mete/gang and \
                       mete/gang-size, with size 1 for a pod that may start alone";
            let why = Refusal::new(Code::Unsupported, why);
            names.iter().map(|name| (*name, why.clone())).collect()
        } else {
            kubelet::filter(shared, &args.pod, &names).await
        };
        response.node_names = names
            .into_iter()
            .filter(|it| !refused.contains_key(it))
            .collect();
        // Unresolvable, because the scheduler's own preemption knows nothing of quota.
        response.failed_and_unresolvable_nodes = refused
            .into_iter()
            .map(|(name, why)| (name, why.message))
            .collect();
        return response;
    }
    if let Some(node) = names.iter().find(|name| shared.nodes.contains(name)) {
        advertised::discover(shared, &args.pod, node).await;
    }
    let shape = own_shape(shared, &args.pod).map_err(|why| Refusal::new(Code::Invalid, why));
    let shape = shape.and_then(|shape| shared.unsupported(&args.pod).map_or(Ok(shape), Err));
    let is_fresh = shared.capacity.is_fresh();
    let unfit_nodes = shape.map(|shape| shared.capacity.lock().unfit_nodes(&names, &shape));
    for name in names {
        let obstacle = match unfit_nodes
            .as_ref()
            .map(|unfit_nodes| unfit_nodes.get(name))
        {
            Ok(None) if is_fresh => None,
            _ if !shared.nodes.contains(name) => None,
            Ok(None) => Some((&mut response.failed_nodes, NO_LEADER.to_owned())),
            Ok(Some(obstacle)) => Some((&mut response.failed_nodes, obstacle.to_string())),
            Err(why) => Some((&mut response.failed_and_unresolvable_nodes, why.to_string())),
        };
        match obstacle {
            Some((failed, why)) => drop(failed.insert(name, why)),
            None => response.node_names.push(name),
        }
    }
    response
}

async fn prioritize(State(shared): State<Arc<Shared>>, body: Bytes) -> HttpResult<Response> {
    let args = ExtenderArgs::read(&shared, &body)?;
    let shape = own_shape(&shared, &args.pod).unwrap_or_default();
    let names = args.node_names.unwrap_or_default();
    let scores = match shared.is_kubelet_mode() {
        true => kubelet::scores(&shared, names, &shape),
        false => shared.capacity.lock().scores(names, &shape),
    };
    let scored = scores
        .into_iter()
        .map(|(host, score)| HostPriority { host, score });
    Ok(Json(scored.collect::<Vec<_>>()).into_response())
}

async fn handle_bind(
    State(shared): State<Arc<Shared>>,
    Json(args): Json<BindingArgs>,
) -> Json<BindingResult> {
    if !shared.is_ready() {
        let error = "BUSY: the framework is starting".to_owned();
        return Json(BindingResult { error });
    }
    let args = BindRequest {
        namespace: args.pod_namespace,
        name: args.pod_name,
        uid: args.pod_uid,
        node: args.node,
    };
    // Spawned, so that a scheduler that disconnects leaves no pod half bound.
    let bound = tokio::spawn(async move { bind(&shared, &args).await });
    let error = match bound.await {
        Ok(Ok(())) => String::new(),
        Ok(Err(why)) => why.message,
        Err(panic) => format!("INTERNAL: {panic}"),
    };
    Json(BindingResult { error })
}

/// Serves `GET /pods/NAMESPACE/NAME` for `mete why pod`.
async fn explain(
    State(shared): State<Arc<Shared>>,
    Path((namespace, name)): Path<(String, String)>,
) -> Result<Json<Known>, StatusCode> {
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
    let shape = demand_of(&shared, &pod).filter(|_| shared.is_ours(&pod));
    let claim = shape.map(|shape| claim_name(&shared, &pod, &shape));
    let scheduler = shared.config.scheduler_name();
    Ok(Json(Known {
        is_elsewhere: node_of(&pod).is_some_and(|node| !shared.nodes.contains(node)),
        claim,
        ..describe(&pod, scheduler, !shared.is_kubelet_mode())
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

//! The kube-scheduler's HTTP extender: filter, prioritize and bind.
//!
//! Requests are JSON with Go's field names. With `nodeCacheCapable`, they carry only node names.
//! Beside virtual nodes, other nodes always pass the filter.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use k8s_openapi::api::core::v1::Pod;
use mete_sdk::Code;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::bind::{BindRequest, bind};
use crate::dra::own_shape;
use crate::error::{Error, Refusal};
use crate::shared::Shared;
use crate::{advertised, kubelet, why};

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
struct Named {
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

type Answer<T> = Result<T, (StatusCode, String)>;

impl<'a> ExtenderArgs<'a, Arc<Pod>> {
    /// Parses the whole pod only if the cache lacks this version.
    fn read(shared: &Shared, body: &'a [u8]) -> Answer<Self> {
        let bad = |error: serde_json::Error| (StatusCode::BAD_REQUEST, error.to_string());
        let ExtenderArgs::<Named> {
            pod, node_names, ..
        } = serde_json::from_slice(body).map_err(bad)?;
        let has_workload_ref = pod.spec.workload_ref.is_some();
        let Version {
            uid,
            resource_version,
        } = pod.metadata;
        let known = uid.and_then(|uid| shared.pods.get(&uid));
        let pod = match known.filter(|it| it.metadata.resource_version == resource_version) {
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
struct Filtered<'a> {
    node_names: Vec<&'a str>,
    failed_nodes: BTreeMap<&'a str, String>,
    failed_and_unresolvable_nodes: BTreeMap<&'a str, String>,
    error: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Scored<'a> {
    host: &'a str,
    score: u32,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Binding {
    pod_name: String,
    pod_namespace: String,
    #[serde(rename = "PodUID")]
    pod_uid: String,
    node: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Bound {
    error: String,
}

/// Answers the scheduler until the listener fails.
pub(crate) async fn serve(shared: Arc<Shared>, listener: TcpListener) -> Result<(), Error> {
    let routes = Router::new()
        .route("/filter", post(filter))
        .route("/prioritize", post(prioritize))
        .route("/bind", post(bound))
        .route("/pods/{namespace}/{name}", get(why::pod))
        .route("/healthz", get(|| async { "ok" }))
        .layer(DefaultBodyLimit::max(MAX_BODY_LEN))
        .with_state(Arc::clone(&shared));
    if let Some(tls) = &shared.config.extender_tls {
        return Box::pin(tls.serve(&shared.client, listener, routes)).await;
    }
    let served = axum::serve(listener, routes).await;
    served.map_err(|error| Error::Listener(error.to_string()))
}

async fn filter(State(shared): State<Arc<Shared>>, body: Bytes) -> Answer<Response> {
    let asked = ExtenderArgs::read(&shared, &body)?;
    Ok(Json(filtered(&shared, asked).await).into_response())
}

async fn filtered<'a>(shared: &Shared, asked: ExtenderArgs<'a, Arc<Pod>>) -> Filtered<'a> {
    let mut answer = Filtered::default();
    if !shared.has_begun() {
        "BUSY: the framework is starting".clone_into(&mut answer.error);
        return answer;
    }
    let Some(names) = asked.node_names else {
        "the extender must be configured with nodeCacheCapable: true".clone_into(&mut answer.error);
        return answer;
    };
    if shared.is_kubelet_mode() {
        let refused = if asked.has_workload_ref && kubelet::gang::Group::of(&asked.pod).is_none() {
            let why = "mete does not read spec.workloadRef; add the labels mete/gang and \
                       mete/gang-size, with size 1 for a pod that may start alone";
            let why = Refusal::new(Code::Unsupported, why);
            names.iter().map(|name| (*name, why.clone())).collect()
        } else {
            kubelet::filter(shared, &asked.pod, &names).await
        };
        answer.node_names = names
            .into_iter()
            .filter(|it| !refused.contains_key(it))
            .collect();
        // Unresolvable, because the scheduler's own preemption knows nothing of quota.
        answer.failed_and_unresolvable_nodes = refused
            .into_iter()
            .map(|(name, why)| (name, why.message))
            .collect();
        return answer;
    }
    if let Some(node) = names.iter().find(|name| shared.nodes.contains(name)) {
        advertised::learn(shared, &asked.pod, node).await;
    }
    let shape = own_shape(shared, &asked.pod).map_err(|why| Refusal::new(Code::Invalid, why));
    let shape = shape.and_then(|shape| shared.unsupported(&asked.pod).map_or(Ok(shape), Err));
    let is_fresh = shared.capacity.is_fresh();
    let misfits = shape.map(|shape| shared.capacity.lock().misfits(&names, &shape));
    for name in names {
        let obstacle = match misfits.as_ref().map(|misfits| misfits.get(name)) {
            Ok(None) if is_fresh => None,
            _ if !shared.nodes.contains(name) => None,
            Ok(None) => Some((&mut answer.failed_nodes, NO_LEADER.to_owned())),
            Ok(Some(obstacle)) => Some((&mut answer.failed_nodes, obstacle.to_string())),
            Err(why) => Some((&mut answer.failed_and_unresolvable_nodes, why.to_string())),
        };
        match obstacle {
            Some((failed, why)) => drop(failed.insert(name, why)),
            None => answer.node_names.push(name),
        }
    }
    answer
}

async fn prioritize(State(shared): State<Arc<Shared>>, body: Bytes) -> Answer<Response> {
    let asked = ExtenderArgs::read(&shared, &body)?;
    let shape = own_shape(&shared, &asked.pod).unwrap_or_default();
    let names = asked.node_names.unwrap_or_default();
    let scores = match shared.is_kubelet_mode() {
        true => kubelet::scores(&shared, names, &shape),
        false => shared.capacity.lock().scores(names, &shape),
    };
    let scored = scores
        .into_iter()
        .map(|(host, score)| Scored { host, score });
    Ok(Json(scored.collect::<Vec<_>>()).into_response())
}

async fn bound(State(shared): State<Arc<Shared>>, Json(asked): Json<Binding>) -> Json<Bound> {
    if !shared.has_begun() {
        let error = "BUSY: the framework is starting".to_owned();
        return Json(Bound { error });
    }
    let asked = BindRequest {
        namespace: asked.pod_namespace,
        name: asked.pod_name,
        uid: asked.pod_uid,
        node: asked.node,
    };
    // Spawned, so that a scheduler that disconnects leaves no pod half bound.
    let bound = tokio::spawn(async move { bind(&shared, &asked).await });
    let error = match bound.await {
        Ok(Ok(())) => String::new(),
        Ok(Err(why)) => why.message,
        Err(panic) => format!("INTERNAL: {panic}"),
    };
    Json(Bound { error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_workload_reference() {
        let pod = r#"{"metadata":{},"spec":{"workloadRef":{"name":"a","podGroup":"b"}}}"#;
        for (pod, expected) in [(pod, true), (r#"{"metadata":{},"spec":{}}"#, false)] {
            let pod: Named = serde_json::from_str(pod).expect("a pod");
            assert_eq!(pod.spec.workload_ref.is_some(), expected);
        }
    }

    #[test]
    fn the_words_are_those_of_the_scheduler() {
        let asked = r#"{"Pod":{"metadata":{"name":"a"}},"Nodes":null,"NodeNames":["n1"]}"#;
        let asked: ExtenderArgs<'_, Pod> = serde_json::from_str(asked).expect("a question");
        assert_eq!(asked.node_names.as_deref(), Some(&["n1"][..]));
        let asked = r#"{"PodName":"a","PodNamespace":"b","PodUID":"c","Node":"d"}"#;
        let asked: Binding = serde_json::from_str(asked).expect("a binding");
        assert_eq!(asked.pod_uid, "c");
        let answer = serde_json::to_string(&Filtered::default()).expect("JSON");
        let words = [
            "NodeNames",
            "FailedNodes",
            "FailedAndUnresolvableNodes",
            "Error",
        ];
        assert!(
            words
                .iter()
                .all(|word| answer.contains(&format!("\"{word}\""))),
            "{answer}"
        );
        let bound = Bound {
            error: String::new(),
        };
        assert_eq!(
            serde_json::to_string(&bound).expect("JSON"),
            r#"{"Error":""}"#
        );
    }
}

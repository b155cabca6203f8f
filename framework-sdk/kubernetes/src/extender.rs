//! What the kube-scheduler asks: which nodes have room, which are best, and to bind.
//!
//! Its extender interface: one POST for each question, JSON with names as Go writes them. With
//! `nodeCacheCapable` only names of nodes travel. Nodes that are not ours pass as they are.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::bind::{Asked, bind};
use crate::dra::own_shape;
use crate::error::Error;
use crate::shared::Shared;
use crate::{advertised, pod, why};

/// A pod, and the names of some ten thousand nodes.
const MOST_BYTES: usize = 8 << 20;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Question {
    pod: Pod,
    node_names: Option<Vec<String>>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Filtered {
    node_names: Vec<String>,
    failed_nodes: BTreeMap<String, String>,
    failed_and_unresolvable_nodes: BTreeMap<String, String>,
    error: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Scored {
    host: String,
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
        .layer(DefaultBodyLimit::max(MOST_BYTES))
        .with_state(shared);
    let served = axum::serve(listener, routes).await;
    served.map_err(|error| Error::Listener(error.to_string()))
}

async fn filter(State(shared): State<Arc<Shared>>, Json(asked): Json<Question>) -> Json<Filtered> {
    let mut answer = Filtered::default();
    if !shared.has_begun() {
        "BUSY: the framework is beginning".clone_into(&mut answer.error);
        return Json(answer);
    }
    let Some(names) = asked.node_names else {
        "the extender has to be configured with nodeCacheCapable: true"
            .clone_into(&mut answer.error);
        return Json(answer);
    };
    if let Some(node) = names.iter().find(|name| shared.is_ours(name)) {
        advertised::learn(&shared, &asked.pod, node).await;
    }
    let shape = own_shape(&shared, &asked.pod).map_err(|why| format!("INVALID: {why}"));
    let shape = shape.and_then(|shape| pod::unsupported(&asked.pod).map_or(Ok(shape), Err));
    let is_fresh = shared.is_fresh();
    let places = shared.places();
    for name in names {
        if !shared.is_ours(&name) {
            answer.node_names.push(name);
            continue;
        }
        let shape = match &shape {
            Ok(shape) => shape,
            Err(why) => {
                answer
                    .failed_and_unresolvable_nodes
                    .insert(name, why.clone());
                continue;
            }
        };
        match places.fit(&name, shape) {
            Ok(_) if is_fresh => answer.node_names.push(name),
            Ok(_) => {
                let why = "NO_LEADER: no master says what is free";
                answer.failed_nodes.insert(name, why.to_owned());
            }
            Err(obstacle) => {
                answer.failed_nodes.insert(name, obstacle.to_string());
            }
        }
    }
    Json(answer)
}

async fn prioritize(
    State(shared): State<Arc<Shared>>,
    Json(asked): Json<Question>,
) -> Json<Vec<Scored>> {
    let shape = own_shape(&shared, &asked.pod).unwrap_or_default();
    let places = shared.places();
    let names = asked.node_names.unwrap_or_default().into_iter();
    let scored = names.map(|host| Scored {
        score: places.score(&host, &shape),
        host,
    });
    Json(scored.collect())
}

async fn bound(State(shared): State<Arc<Shared>>, Json(asked): Json<Binding>) -> Json<Bound> {
    if !shared.has_begun() {
        let error = "BUSY: the framework is beginning".to_owned();
        return Json(Bound { error });
    }
    let asked = Asked {
        namespace: asked.pod_namespace,
        name: asked.pod_name,
        uid: asked.pod_uid,
        node: asked.node,
    };
    // On its own: a scheduler that hangs up does not leave a pod half bound.
    let bound = tokio::spawn(async move { bind(&shared, &asked).await });
    let error = match bound.await {
        Ok(Ok(())) => String::new(),
        Ok(Err(why)) => why,
        Err(panic) => format!("INTERNAL: {panic}"),
    };
    Json(Bound { error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_are_those_of_the_scheduler() {
        let asked = r#"{"Pod":{"metadata":{"name":"a"}},"Nodes":null,"NodeNames":["n1"]}"#;
        let asked: Question = serde_json::from_str(asked).expect("a question");
        assert_eq!(asked.node_names.as_deref(), Some(&["n1".to_owned()][..]));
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

//! Keeps a pod whose Binding has failed from asking for resources until a dry run of it succeeds.
//! Otherwise the pod would preempt again and again, and never start.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;

use super::KubeletBackend;
use super::retry::request_retry;
use crate::backend::BindRequest;
use crate::bind::create_binding;
use crate::error::Refusal;

/// The first and the longest pause between two dry runs.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

#[derive(Debug)]
struct Refused {
    request: BindRequest,
    why: Refusal,
    pause: Duration,
    tried: Instant,
}

/// By pod UID.
#[derive(Debug, Default)]
pub(super) struct RefusedBindings(Mutex<HashMap<String, Refused>>);

impl RefusedBindings {
    pub(super) fn insert(&self, request: &BindRequest, why: &Refusal) {
        let refused = Refused {
            request: request.clone(),
            why: why.clone(),
            pause: BACKOFF.0,
            tried: Instant::now(),
        };
        self.0.lock().insert(request.uid.clone(), refused);
    }

    pub(super) fn get(&self, uid: &str) -> Option<Refusal> {
        self.0.lock().get(uid).map(|it| it.why.clone())
    }

    /// The Bindings to try now.
    fn take_due(&self) -> Vec<BindRequest> {
        let mut all = self.0.lock();
        let due = all.values_mut().filter(|it| it.tried.elapsed() >= it.pause);
        let due = due.map(|it| {
            (it.tried, it.pause) = (Instant::now(), (it.pause * 2).min(BACKOFF.1));
            it.request.clone()
        });
        due.collect()
    }
}

pub(super) async fn run(backend: &KubeletBackend) {
    let shared = &backend.shared;
    loop {
        tokio::time::sleep(BACKOFF.0).await;
        for request in backend.refused.take_due() {
            let pod = shared
                .pods
                .get(&request.uid)
                .filter(|it| shared.is_ours(it));
            if pod.is_some()
                && create_binding(shared, &request, json!({}), true)
                    .await
                    .is_err()
            {
                continue;
            }
            backend.refused.0.lock().remove(&request.uid);
            shared.requests.invalidate();
            if let Some(pod) = pod {
                request_retry(shared, &pod).await;
            }
        }
    }
}

//! Keeps a pod whose Binding has failed from asking for resources until a dry run succeeds, and then
//! off the nodes that failed. Otherwise the pod would preempt again and again, and never start.

use std::collections::{BTreeSet, HashMap};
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
    nodes: BTreeSet<String>,
    /// No dry run has succeeded since the last failure.
    is_blocked: bool,
    dry_runs: u32,
    tried: Instant,
}

/// By pod UID.
#[derive(Debug, Default)]
pub(super) struct RefusedBindings(Mutex<HashMap<String, Refused>>);

impl RefusedBindings {
    pub(super) fn insert(&self, request: &BindRequest, why: &Refusal) {
        let mut all = self.0.lock();
        let mut nodes = all
            .remove(&request.uid)
            .map(|it| it.nodes)
            .unwrap_or_default();
        nodes.insert(request.node.clone());
        let refused = Refused {
            request: request.clone(),
            why: why.clone(),
            nodes,
            is_blocked: true,
            dry_runs: 0,
            tried: Instant::now(),
        };
        all.insert(request.uid.clone(), refused);
    }

    /// Why a pod may not ask for any node.
    pub(super) fn get(&self, uid: &str) -> Option<Refusal> {
        let all = self.0.lock();
        all.get(uid)
            .filter(|it| it.is_blocked)
            .map(|it| it.why.clone())
    }

    /// The nodes for which a pod's Binding fails, and why.
    pub(super) fn nodes(&self, uid: &str) -> Option<(BTreeSet<String>, Refusal)> {
        self.0
            .lock()
            .get(uid)
            .map(|it| (it.nodes.clone(), it.why.clone()))
    }

    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    /// The Bindings to try now. The nodes that failed take turns with the pod's `others`.
    fn take_due(&self, others: impl Fn(&str) -> Vec<String>) -> Vec<BindRequest> {
        let pause = |it: &Refused| (BACKOFF.0 * 2_u32.pow(it.dry_runs.min(8))).min(BACKOFF.1);
        let mut all = self.0.lock();
        let due = all
            .values_mut()
            .filter(|it| it.tried.elapsed() >= pause(it));
        let due = due.filter_map(|it| {
            let mut others = others(&it.request.uid);
            others.retain(|_| it.is_blocked);
            let turn = usize::try_from(it.dry_runs / 2).ok()?;
            let node = match it.dry_runs % 2 == 0 || others.is_empty() {
                true => it.nodes.iter().nth(turn.checked_rem(it.nodes.len())?)?,
                false => others.get(turn % others.len())?,
            };
            let node = node.clone();
            (it.tried, it.dry_runs) = (Instant::now(), it.dry_runs.saturating_add(1));
            Some(BindRequest {
                node,
                ..it.request.clone()
            })
        });
        due.collect()
    }

    fn succeeded(&self, request: &BindRequest) {
        let mut all = self.0.lock();
        if let Some(refused) = all.get_mut(&request.uid) {
            refused.is_blocked = false;
            refused.nodes.remove(&request.node);
        }
        all.retain(|_, it| !it.nodes.is_empty());
    }
}

pub(super) async fn run(backend: &KubeletBackend) {
    let shared = &backend.shared;
    loop {
        tokio::time::sleep(BACKOFF.0).await;
        let others = |uid: &str| backend.pending.latest_nodes(uid);
        for request in backend.refused.take_due(others) {
            let Some(pod) = shared
                .pods
                .get(&request.uid)
                .filter(|it| shared.is_ours(it))
            else {
                backend.refused.forget(&request.uid);
                continue;
            };
            if create_binding(shared, &request, json!({}), true)
                .await
                .is_ok()
            {
                backend.refused.succeeded(&request);
                shared.requests.invalidate();
                request_retry(shared, &pod).await;
            }
        }
    }
}

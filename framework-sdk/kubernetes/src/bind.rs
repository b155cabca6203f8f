//! The steps of a bind in both modes: commit the grant in the broker, then post the Binding.
//!
//! The kube-scheduler repeats a slow bind, so binding is idempotent: the run is named after the
//! pod's UID. If the Binding is refused, the grant is released.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use mete_sdk::{Code, Grant, Reason, Resources, RunId, RunInfo, TaskPhase};
use serde_json::{Value, json};
use tokio::time::sleep_until;

use crate::backend::{Backend, BindRequest};
use crate::capacity::{Chosen, node_of_run};
use crate::dra;
use crate::error::{Refusal, message};
use crate::patch::patch_pod;
use crate::pod::fields::{
    ATTEMPT, OWNER, REBOOTED, ended_attempt, is_copy, is_waiting, node_of, uid_of,
};
use crate::shared::Shared;
use crate::{demand, pod};

/// Maximum attempts at a grant when other tasks take its resources first.
const MAX_TRIES: u32 = 4;

/// Timeout for the master's verdict. It is below the scheduler's timeout for the extender.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);

/// The PriorityClass of pods that their node cannot do without.
pub(crate) const NODE_CRITICAL: &str = "system-node-critical";

/// Pod annotation: the granted resources.
const GRANTED: &str = "mete/granted";

/// The pod of a bind request; `None` if it is already bound to the requested node. The caller holds
/// the pod's lock.
pub(crate) async fn unbound_pod(
    shared: &Shared,
    request: &BindRequest,
) -> Result<Option<Arc<Pod>>, Refusal> {
    let pod = pod_to_bind(shared, request).await?;
    match node_of(&pod) {
        Some(node) if node == request.node => Ok(None),
        Some(node) => Err(Refusal::new(
            Code::Conflict,
            format!("the pod is bound to {node}"),
        )),
        None => Ok(Some(pod)),
    }
}

/// Posts the Binding to a node that mete does not manage.
pub(crate) async fn post_without_grant(
    shared: &Shared,
    request: &BindRequest,
) -> Result<(), Refusal> {
    post_binding(shared, request, json!({}))
        .await
        .map_err(BindError::into_refusal)
}

/// Posts the Binding of a pod that has its grant, and releases the grant if that is refused.
pub(crate) async fn post_granted(
    shared: &Shared,
    pod: &Pod,
    request: &BindRequest,
    run: &RunId,
) -> Result<(), Refusal> {
    let granted = shared.session.run(run).map(|info| info.resources);
    let granted = granted.unwrap_or_default();
    let text = serde_json::to_string(&granted).unwrap_or_default();
    let annotations =
        json!({ GRANTED: text, ATTEMPT: run.attempt.to_string(), OWNER: run.task.as_str() });
    match post_binding(shared, request, annotations).await {
        Ok(()) => {
            let mut bound = pod.clone();
            bound.spec.get_or_insert_default().node_name = Some(request.node.clone());
            bound
                .metadata
                .annotations
                .get_or_insert_default()
                .insert(GRANTED.to_owned(), text);
            shared.pods.lock().store(&bound);
            if let Some(names) = granted_message(&granted) {
                shared.publish_event(pod, ("Granted", &names), false);
            }
            Ok(())
        }
        Err(BindError::Refused(why)) => {
            release(shared, run, "the pod could not be bound").await;
            Err(why)
        }
        // Keep the run: either the pod is bound, or its next bind reuses it.
        Err(BindError::Unknown(why)) => Err(why),
    }
}

/// The pod to bind. A pending pod that never had a run comes from the cache, which is safe because
/// the API server refuses a stale Binding. Otherwise the cache may lag behind an earlier Binding,
/// so the pod is read.
async fn pod_to_bind(shared: &Shared, request: &BindRequest) -> Result<Arc<Pod>, Refusal> {
    let run = shared.runs.run_of(&request.uid);
    let is_first = run.is_ok_and(|(run, live)| live.is_none() && run.attempt == 1);
    let cached = shared.pods.get(&request.uid).filter(|pod| is_waiting(pod));
    // The cache may not show the pod's ResourceClaims yet.
    if let Some(pod) = cached.filter(|pod| is_first && !dra::has_claims(shared, pod)) {
        return Ok(pod);
    }
    read_pod(shared, (&request.namespace, &request.name), &request.uid).await
}

/// Reads a pod from the API server into the cache.
pub(crate) async fn read_pod(
    shared: &Shared,
    (namespace, name): (&str, &str),
    uid: &str,
) -> Result<Arc<Pod>, Refusal> {
    let found = shared.pods_in(namespace).get_opt(name).await;
    found
        .map_err(|error| Refusal::new(Code::Busy, format!("cannot read the pod: {error}")))?
        .filter(|pod| uid_of(pod) == uid)
        .inspect(|pod| shared.pods.lock().store(pod))
        .map(Arc::new)
        .ok_or_else(|| Refusal::new(Code::NotFound, "the pod was deleted"))
}

/// Why a Binding failed.
enum BindError {
    Refused(Refusal),
    /// The outcome is unknown.
    Unknown(Refusal),
}

impl BindError {
    fn into_refusal(self) -> Refusal {
        let (Self::Refused(refusal) | Self::Unknown(refusal)) = self;
        refusal
    }
}

/// Updates the pod's grant annotations. A pod that was bound by others gets them only if it was
/// granted cores or devices.
///
/// # Errors
/// The API server refused the patch.
pub(crate) async fn annotate_grant(
    shared: &Shared,
    pod: &Pod,
    info: &RunInfo,
) -> Result<(), String> {
    let (granted, names) = (
        serde_json::to_string(&info.resources).unwrap_or_default(),
        granted_message(&info.resources),
    );
    let is_current =
        pod::annotation(pod, GRANTED).map_or(names.is_none(), |value| value == granted);
    let is_in_flight = shared.grants.in_flight(&info.run).is_some();
    if is_in_flight || (is_current && !is_copy(pod) && ended_attempt(pod).is_none()) {
        return Ok(());
    }
    let annotations =
        json!({ GRANTED: granted, ATTEMPT: info.run.attempt.to_string(), OWNER: uid_of(pod) });
    let removal = ended_attempt(pod).map(|_| json!({ "type": REBOOTED, "$patch": "delete" }));
    let status = removal.map_or(json!({}), |removal| json!({ "conditions": [removal] }));
    patch_pod(shared, pod, annotations, status).await?;
    if let Some(names) = names {
        shared.publish_event(pod, ("Granted", &names), false);
    }
    Ok(())
}

/// The event text for granted cores and devices; `None` if there are none.
fn granted_message(granted: &Resources) -> Option<String> {
    let cores = &granted.cores;
    let cores = (!cores.is_empty()).then(|| format!("cores {cores}"));
    let devices = granted.devices.iter();
    let devices = devices.map(|share| format!("{} {}", share.class, share.id));
    let names: Vec<String> = cores.into_iter().chain(devices).collect();
    (!names.is_empty()).then(|| format!("Granted {}", names.join(", ")))
}

/// Returns the pod's run on this node, committing a grant unless it already has one.
pub(crate) async fn commit(backend: &dyn Backend, pod: &Pod, node: &str) -> Result<RunId, Refusal> {
    let shared = backend.shared();
    let uid = uid_of(pod);
    let _binding = demand::Binding::new(shared, uid, node);
    backend.prepare_grant(pod, node).await;
    let chosen = dra::chosen(shared, pod, node).await?;
    let mut last_refusal = Refusal::new(
        Code::NamesTaken,
        "other tasks took the node's resources first",
    );
    for retry in 0..MAX_TRIES {
        let (mut run, live) = shared.runs.run_of(uid)?;
        if let Some(info) = live {
            let is_ending = info.phase == TaskPhase::Finishing || shared.runs.is_released(&run);
            if !is_ending {
                let has = |device| info.resources.devices.contains(device);
                let is_on_node = node_of_run(&info).as_deref() == Some(node);
                if is_on_node && chosen.devices.iter().all(has) {
                    match verdict(shared, &run).await? {
                        Ok(()) => return Ok(run),
                        Err(_refused) => continue,
                    }
                }
                release(shared, &run, "the scheduler placed the pod again").await;
            }
            run.attempt = run.attempt.saturating_add(1);
        }
        start_grant(backend, pod, (&run, node, &chosen)).await?;
        let Err(reason) = verdict(shared, &run).await? else {
            return Ok(run);
        };
        match reason.known_code() {
            // The masters have recorded this attempt's end, so try the next one.
            Some(Code::AlreadyExists) => {}
            // `NotOffered` means that an equal pod used up the shared claim.
            Some(
                Code::NamesTaken
                | Code::NamesOffered
                | Code::NotEnough
                | Code::StaleEpoch
                | Code::NotOffered,
            ) => {
                shared.capacity.request_refresh();
                if retry + 1 < MAX_TRIES {
                    // In a large cluster, the next refresh takes up to a second.
                    tokio::time::sleep(Duration::from_millis(200 << retry)).await;
                }
            }
            _ => return Err(reason.into()),
        }
        if reason.is(Code::NotEnough) {
            last_refusal = reason.into();
        }
    }
    Err(last_refusal)
}

/// Reserves the pod's resources in the view and sends the grant.
async fn start_grant(
    backend: &dyn Backend,
    pod: &Pod,
    (run, node, chosen): (&RunId, &str, &Chosen),
) -> Result<(), Refusal> {
    let shared = backend.shared();
    let launch = backend.build_launch(pod, run, node).await?;
    let grant = Grant::new(shared.role_for(pod))?;
    let claim = demand::claim_of(backend, pod, &chosen.demand, node).await;
    let spot = shared
        .capacity
        .lock()
        .take(claim.as_ref(), run, node, chosen)?;
    backend.on_reserved(uid_of(pod));
    send(shared, run, grant.launch(spot, claim, launch));
    Ok(())
}

pub(crate) fn is_node_critical(pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.priority_class_name.as_deref())
        == Some(NODE_CRITICAL)
}

/// Sends a grant in a background task. It survives a caller's timeout, and the next bind finds it.
pub(crate) fn send(shared: &Arc<Shared>, run: &RunId, grant: Grant) {
    let send_at = shared.grants.begin(run);
    shared.runs.attempted(run);
    let (shared, run) = (Arc::clone(shared), run.clone());
    mete_client::spawn(async move {
        sleep_until(send_at).await;
        let granted = match shared.session.grant(grant).await {
            Ok(verdicts) => match verdicts.into_iter().next() {
                Some(verdict) => verdict.outcome.map(drop),
                None => Err(Reason::new(
                    Code::Internal,
                    "the master returned no result for the pod's grant request",
                )),
            },
            Err(error) => {
                let code = error.code().unwrap_or(Code::Unknown);
                Err(Reason::new(code, error.to_string()))
            }
        };
        match &granted {
            Ok(()) => shared.capacity.lock().granted(&run),
            Err(reason) => {
                shared.capacity.lock().unreserve(&run);
                if !reason.is(Code::AlreadyExists) {
                    shared.runs.not_attempted(&run);
                }
            }
        }
        shared.grants.finish(&run, granted);
        shared.nodes.notify();
    });
}

/// Waits for the verdict on a run's grant.
///
/// # Errors
/// No master answered in time.
pub(crate) async fn verdict(shared: &Shared, run: &RunId) -> Result<Result<(), Reason>, Refusal> {
    let receiver = shared.grants.in_flight(run);
    let Some(mut receiver) = receiver else {
        let gone = Reason::new(Code::AlreadyTerminal, "the run has ended");
        return Ok(shared.session.run(run).map(drop).ok_or(gone));
    };
    let result = tokio::time::timeout(VERDICT_TIMEOUT, receiver.wait_for(Option::is_some)).await;
    match result {
        Ok(Ok(result)) => Ok(result.clone().unwrap_or(Ok(()))),
        Ok(Err(_)) | Err(_) => Err(Refusal::new(
            Code::NoLeader,
            "no master has confirmed the pod's grant yet",
        )),
    }
}

/// Kills a run to release its grant. Its statuses are ignored from here on.
pub(crate) async fn release(shared: &Shared, run: &RunId, why: &str) {
    shared.runs.mark_released(run);
    let why = shared.runs.cause(run).unwrap_or_else(|| why.to_owned());
    let (session, run) = (shared.session.clone(), run.clone());
    // Spawned, because the caller may time out while the masters are down and does not retry.
    let killed = mete_client::spawn(async move {
        if let Err(error) = session.kill(std::slice::from_ref(&run), None, &why).await {
            // The SDK retries until a master answers, so the session has ended.
            tracing::warn!(%error, %run, "cannot release a grant");
        }
    });
    let _cancelled_at_shutdown = killed.await;
}

/// Posts the Binding, which adds the annotations to the pod. An existing Binding to the same node
/// counts as success.
async fn post_binding(
    shared: &Shared,
    request: &BindRequest,
    annotations: Value,
) -> Result<(), BindError> {
    let pods = shared.pods_in(&request.namespace);
    let posted = create_binding(shared, request, annotations, false).await;
    let Err(error) = posted else { return Ok(()) };
    // The response may have been lost, or the bind repeated: check the pod.
    let pod = pods.get_opt(&request.name).await.map_err(|error| {
        let why = format!("cannot check whether the pod is bound: {error}");
        BindError::Unknown(Refusal::new(Code::Busy, why))
    })?;
    let is_same = |pod: &Pod| pod.metadata.uid.as_deref() == Some(&request.uid);
    let is_bound = pod.filter(is_same);
    if is_bound.as_ref().and_then(node_of) == Some(&request.node) {
        return Ok(());
    }
    // A Binding without a definite answer may still take effect.
    let is_refused = matches!(&error, kube::Error::Api(response) if response.code < 500);
    let why = format!("the binding was refused: {}", message(error));
    let why = Refusal::new(Code::Conflict, why);
    Err(match is_refused {
        true => BindError::Refused(why),
        false => BindError::Unknown(why),
    })
}

/// With `dry_run`, the API server only runs its admission checks.
pub(crate) async fn create_binding(
    shared: &Shared,
    request: &BindRequest,
    annotations: Value,
    dry_run: bool,
) -> kube::Result<Value> {
    let binding = json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": {
            "name": request.name, "namespace": request.namespace, "uid": request.uid,
            "annotations": annotations,
        },
        "target": { "apiVersion": "v1", "kind": "Node", "name": request.node },
    });
    let params = PostParams {
        dry_run,
        ..PostParams::default()
    };
    let pods = shared.pods_in(&request.namespace);
    pods.create_subresource("binding", &request.name, &params, &binding)
        .await
}

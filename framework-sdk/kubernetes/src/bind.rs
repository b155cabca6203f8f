//! Binds a pod: first the grant is committed in the broker, then the Binding is posted.
//!
//! The kube-scheduler repeats a bind that took too long, so everything here is found again by the
//! pod's UID, which is the name of its run. A grant whose Binding fails is given back.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::Api;
use kube::api::PostParams;
use mete_sdk::model::task::NODE_OVERHEAD;
use mete_sdk::{Code, Grant, Launch, Reason, Resources, RunId, RunInfo, TaskPhase};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::book::{is_waiting, node_of};
use crate::dra::{self, Chosen};
use crate::places::Obstacle;
use crate::reboot::{REBOOTED, ended_attempt};
use crate::shared::{Shared, locked};
use crate::tell::write_with;
use crate::{advertised, demand, pod};

/// A grant that others take first is tried again so often.
const TRIES: u32 = 4;

/// How long a verdict is waited for; below the time that the scheduler waits for us.
const PATIENCE: Duration = Duration::from_secs(10);

/// Grants that follow one another within this time leave together: one write of the masters, one
/// round of their allocator. The scheduler does not wait for a bind before its next pod.
const TOGETHER: Duration = Duration::from_millis(100);

/// The PriorityClass of pods that their node cannot do without.
const NODE_CRITICAL: &str = "system-node-critical";

/// Labels of a pod's run: where the pod is found.
pub(crate) const NAMESPACE: &str = "namespace";
pub(crate) const POD: &str = "pod";

/// Annotations of a pod: what it was granted, and which run of it that is.
const GRANTED: &str = "mete/granted";
pub(crate) const ATTEMPT: &str = "mete/attempt";

/// What becomes of a grant on its way; `None` = not known yet.
pub(crate) type Granting = watch::Receiver<Option<Result<(), Reason>>>;

/// A bind, as the scheduler asks for it.
#[derive(Clone, Debug)]
pub(crate) struct Asked {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) node: String,
}

/// Binds a pod to a node.
///
/// # Errors
/// Why not, beginning with a code. The same obstacle has the same words, so that the pod's event is
/// counted up and not written anew.
pub(crate) async fn bind(shared: &Arc<Shared>, asked: &Asked) -> Result<(), String> {
    let _one_at_a_time = shared.door(&asked.uid).await;
    let pod = waiting(shared, asked).await?;
    match node_of(&pod) {
        Some(node) if node == asked.node => return Ok(()),
        Some(node) => return Err(format!("{}: it is bound to {node}", Code::Conflict)),
        None => {}
    }
    if !shared.is_ours(&asked.node) {
        return post(shared, asked, json!({})).await.map_err(Unbound::why);
    }
    let run = commit(shared, &pod, &asked.node).await?;
    let granted = shared.session.run(&run).map(|info| info.resources);
    let granted = granted.unwrap_or_default();
    let text = serde_json::to_string(&granted).unwrap_or_default();
    let notes = json!({ GRANTED: text, ATTEMPT: run.attempt.to_string() });
    match post(shared, asked, notes).await {
        Ok(()) => {
            let mut bound = Pod::clone(&pod);
            bound.spec.get_or_insert_default().node_name = Some(asked.node.clone());
            bound
                .metadata
                .annotations
                .get_or_insert_default()
                .insert(GRANTED.to_owned(), text);
            shared.book().note(&bound);
            if let Some(names) = names_of(&granted) {
                shared.say(&pod, ("Granted", &names), false);
            }
            Ok(())
        }
        Err(Unbound::Surely(why)) => {
            leave(shared, &run, "the pod could not be bound").await;
            Err(why)
        }
        // The next bind of this pod finds the run, and so does the pod if it is bound.
        Err(Unbound::Perhaps(why)) => Err(why),
    }
}

/// The pod that is to be bound. One that waits as far as the watch knows, and for which nothing was
/// ever launched, is not asked for again: a Binding names it by its UID, and one that comes too
/// late is refused. Where there is a run the watch may be behind the Binding that it is for.
async fn waiting(shared: &Shared, asked: &Asked) -> Result<Arc<Pod>, String> {
    let run = shared.run_of(&asked.uid);
    let is_first = run.is_ok_and(|(run, standing)| standing.is_none() && run.attempt == 1);
    let known = shared.pod(&asked.uid).filter(|pod| is_waiting(pod));
    // Which ResourceClaims it has may have been written a moment ago.
    if let Some(pod) = known.filter(|pod| is_first && !dra::has_claims(shared, pod)) {
        return Ok(pod);
    }
    let found = shared.pods_in(&asked.namespace).get_opt(&asked.name).await;
    found
        .map_err(|error| format!("{}: the pod cannot be read: {error}", Code::Busy))?
        .filter(|pod| pod.metadata.uid.as_deref() == Some(&asked.uid))
        .inspect(|pod| shared.book().note(pod))
        .map(Arc::new)
        .ok_or_else(|| format!("{}: the pod is gone", Code::NotFound))
}

/// Why a Binding is not known to stand.
enum Unbound {
    Surely(String),
    /// Nobody could be asked.
    Perhaps(String),
}

impl Unbound {
    fn why(self) -> String {
        let (Self::Surely(why) | Self::Perhaps(why)) = self;
        why
    }
}

/// Writes on a pod what its run holds, if that is other than what stands there. A pod that others
/// have bound has it written only if it was granted something by name.
///
/// # Errors
/// The API server did not take it.
pub(crate) async fn show_grant(shared: &Shared, pod: &Pod, info: &RunInfo) -> Result<(), String> {
    let (granted, names) = (
        serde_json::to_string(&info.resources).unwrap_or_default(),
        names_of(&info.resources),
    );
    let is_shown = pod::note(pod, GRANTED).map_or(names.is_none(), |shown| shown == granted);
    let is_on_its_way = locked(&shared.granting).contains_key(&info.run);
    if is_on_its_way || (is_shown && ended_attempt(pod).is_none()) {
        return Ok(());
    }
    let notes = json!({ GRANTED: granted, ATTEMPT: info.run.attempt.to_string() });
    let begun = ended_attempt(pod).map(|_| json!({ "type": REBOOTED, "$patch": "delete" }));
    let status = begun.map_or(json!({}), |begun| json!({ "conditions": [begun] }));
    write_with(shared, pod, notes, status).await?;
    if let Some(names) = names {
        shared.say(pod, ("Granted", &names), false);
    }
    Ok(())
}

/// What was granted by name, for people; `None` = nothing was.
fn names_of(granted: &Resources) -> Option<String> {
    let cores = &granted.cores;
    let cores = (!cores.is_empty()).then(|| format!("cores {cores}"));
    let devices = granted.devices.iter();
    let devices = devices.map(|share| format!("{} {}", share.class, share.id));
    let names: Vec<String> = cores.into_iter().chain(devices).collect();
    (!names.is_empty()).then(|| format!("Granted {}", names.join(", ")))
}

/// Has the pod's run hold a grant on this node: the one that it has, or a new one.
///
/// # Errors
/// As [`bind`].
pub(crate) async fn commit(shared: &Arc<Shared>, pod: &Pod, node: &str) -> Result<RunId, String> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let _binding = demand::Binding::new(shared, uid, node);
    advertised::learn(shared, pod, node).await;
    let chosen = dra::chosen(shared, pod, node).await?;
    let mut last = format!("{}: others were quicker on this node", Code::NamesTaken);
    for tried in 0..TRIES {
        let (mut run, standing) = shared.run_of(uid).map_err(|error| error.to_string())?;
        if let Some(info) = standing {
            let is_ending = info.phase == TaskPhase::Finishing || shared.is_left(&run);
            if !is_ending {
                let has = |device| info.resources.devices.contains(device);
                let is_there = Shared::node_of(&info).as_deref() == Some(node);
                if is_there && chosen.devices.iter().all(has) {
                    match verdict(shared, &run).await? {
                        Ok(()) => return Ok(run),
                        Err(_refused) => continue,
                    }
                }
                leave(shared, &run, "the scheduler has chosen anew").await;
            }
            run.attempt = run.attempt.saturating_add(1);
        }
        begin(shared, pod, (&run, node, &chosen)).await?;
        let Err(reason) = verdict(shared, &run).await? else {
            return Ok(run);
        };
        match reason.known_code() {
            // Its end is known already: another attempt is another run.
            Some(Code::AlreadyExists) => {}
            // The last one: a pod of the same kind has taken what was left of their claim.
            Some(
                Code::NamesTaken
                | Code::NamesOffered
                | Code::NotEnough
                | Code::StaleEpoch
                | Code::NotOffered,
            ) => {
                shared.look.notify_one();
                if tried + 1 < TRIES {
                    // In a large cluster the next picture takes longer, up to a second.
                    tokio::time::sleep(Duration::from_millis(200 << tried)).await;
                }
            }
            _ => return Err(format!("{}: {}", reason.code, reason.detail)),
        }
        if reason.is(Code::NotEnough) {
            last = format!("{}: {}", reason.code, reason.detail);
        }
    }
    Err(last)
}

/// When a grant leaves that is wanted now: at once, unless others have just left.
fn departure(last: &mut Option<Instant>, now: Instant) -> Instant {
    let next = match *last {
        Some(ahead) if ahead > now => ahead,
        Some(past) => now.max(past + TOGETHER),
        None => now,
    };
    *last.insert(next)
}

/// Sends the grant on its way. Nobody who gives up waiting takes it back: whoever asks next finds
/// it.
async fn begin(
    shared: &Arc<Shared>,
    pod: &Pod,
    (run, node, chosen): (&RunId, &str, &Chosen),
) -> Result<(), String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let facts = shared.facts(node);
    let facts = facts.ok_or_else(|| format!("{}: the node is not known", Code::Busy))?;
    let mut task = pod::task_of(pod, &facts).map_err(pod::refusal)?;
    if let Some(group) = &mut task.run.containers {
        group.handler = handler_of(shared, pod).await?;
    }
    let claim = demand::claim_of(shared, pod, &chosen.demand, node).await;
    let spot = shared
        .places()
        .take(run, node, &chosen.shape, &chosen.devices);
    let spot = spot.map_err(|obstacle: Obstacle| obstacle.to_string())?;
    let mut launch = Launch::new(run.clone(), Arc::new(task.run));
    let class = pod.spec.as_ref().map(|spec| &spec.priority_class_name);
    if class.and_then(Option::as_deref) == Some(NODE_CRITICAL) {
        let (name, value) = (NODE_OVERHEAD.to_owned(), NODE_CRITICAL.to_owned());
        launch.labels.insert(name, value);
    }
    let grant = Grant::new(shared.role_of(namespace)).map_err(|error| error.to_string())?;
    let grant = grant.launch(spot, claim, launch);
    let (tell, told) = watch::channel(None);
    locked(&shared.granting).insert(run.clone(), told);
    shared.attempted(run);
    let (shared, run) = (Arc::clone(shared), run.clone());
    let leaves = departure(&mut locked(&shared.departure), Instant::now());
    tokio::spawn(async move {
        sleep_until(leaves).await;
        let granted = match shared.session.grant(grant).await {
            Ok(verdicts) => verdicts.into_iter().next().map_or_else(
                || Err(Reason::new(Code::Internal, "no verdict came")),
                |verdict| verdict.outcome.map(drop),
            ),
            Err(error) => {
                let code = error.code().unwrap_or(Code::Unknown);
                Err(Reason::new(code, error.to_string()))
            }
        };
        match &granted {
            Ok(()) => shared.places().granted(&run),
            Err(reason) => {
                shared.places().put_back(&run);
                if !reason.is(Code::AlreadyExists) {
                    shared.not_attempted(&run);
                }
            }
        }
        locked(&shared.granting).remove(&run);
        tell.send_replace(Some(granted));
        shared.nodes_changed.notify_one();
    });
    Ok(())
}

/// Which handler of the container runtime a pod's class names; empty = the usual one.
async fn handler_of(shared: &Shared, pod: &Pod) -> Result<String, String> {
    let class = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.runtime_class_name.as_ref());
    let Some(name) = class.filter(|name| !name.is_empty()) else {
        return Ok(String::new());
    };
    let classes: Api<RuntimeClass> = Api::all(shared.client.clone());
    let class = classes.get_opt(name).await;
    let class = class.map_err(|error| format!("{}: RuntimeClass {name}: {error}", Code::Busy))?;
    let gone = || format!("{}: there is no RuntimeClass {name}", Code::NotFound);
    Ok(class.ok_or_else(gone)?.handler)
}

/// What became of a run's grant.
///
/// # Errors
/// Nobody knows yet.
async fn verdict(shared: &Shared, run: &RunId) -> Result<Result<(), Reason>, String> {
    let granting = locked(&shared.granting).get(run).cloned();
    let Some(mut granting) = granting else {
        let gone = Reason::new(Code::AlreadyTerminal, "the run is over");
        return Ok(shared.session.run(run).map(drop).ok_or(gone));
    };
    let known = tokio::time::timeout(PATIENCE, granting.wait_for(Option::is_some)).await;
    match known {
        Ok(Ok(known)) => Ok(known.clone().unwrap_or(Ok(()))),
        Ok(Err(_)) | Err(_) => Err(format!(
            "{}: no master has answered yet whether the pod has its grant",
            Code::NoLeader
        )),
    }
}

/// Gives a run's grant back. From now on it is no pod's.
pub(crate) async fn leave(shared: &Shared, run: &RunId, why: &str) {
    shared.left(run);
    let killed = shared
        .session
        .kill(std::slice::from_ref(run), None, why)
        .await;
    if let Err(error) = killed {
        // It repeats itself until a master has answered: the session is over.
        tracing::warn!(%error, %run, "a grant was not given back");
    }
}

/// Posts the Binding. One that stands already is as good.
/// The annotations become the pod's.
async fn post(shared: &Shared, asked: &Asked, annotations: Value) -> Result<(), Unbound> {
    let pods = shared.pods_in(&asked.namespace);
    let binding = json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": {
            "name": asked.name, "namespace": asked.namespace, "uid": asked.uid,
            "annotations": annotations,
        },
        "target": { "apiVersion": "v1", "kind": "Node", "name": asked.node },
    });
    let params = PostParams::default();
    let posted: Result<serde_json::Value, _> = pods
        .create_subresource("binding", &asked.name, &params, &binding)
        .await;
    let Err(error) = posted else { return Ok(()) };
    // An answer that was lost, or a bind that was repeated: the pod knows.
    let pod = match pods.get_opt(&asked.name).await {
        Ok(pod) => pod,
        Err(silent) => {
            let why = format!(
                "{}: nobody says whether the pod is bound: {silent}",
                Code::Busy
            );
            return Err(Unbound::Perhaps(why));
        }
    };
    let is_same = |pod: &Pod| pod.metadata.uid.as_deref() == Some(&asked.uid);
    let is_bound = pod.filter(is_same);
    if is_bound.as_ref().and_then(node_of) == Some(&asked.node) {
        return Ok(());
    }
    let why = format!("{}: the binding was refused: {error}", Code::Conflict);
    // One that was not answered may still be carried out.
    let is_refused = matches!(&error, kube::Error::Api(answer) if answer.code < 500);
    Err(match is_refused {
        true => Unbound::Surely(why),
        false => Unbound::Perhaps(why),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_grant_leaves_at_once_and_those_behind_it_together() {
        let (begun, mut last) = (Instant::now(), None);
        let leaves =
            [0, 10, 90, 150, 900].map(|at| departure(&mut last, begun + Duration::from_millis(at)));
        assert_eq!(
            leaves.map(|at| (at - begun).as_millis()),
            [0, 100, 100, 200, 900]
        );
    }
}

//! Sends a pod's secrets, projected files and variables directly to its agent, bypassing the
//! masters. They are sent only after the bind, and no container starts without them.
//!
//! They are refreshed when a token is due, and every minute for pods that use ConfigMaps or
//! Secrets. Once a pod has started, each source is refreshed independently, and the agent keeps the
//! last content of one that is missing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Pod, Volume};
use kube::Client;
use mete_sdk::node::groups::Supplies;
use mete_sdk::{RunId, RunInfo};
use parking_lot::Mutex;

use crate::certificates::Issuer;
use crate::dra;
use crate::pod::fields::{all_containers, node_of, uid_of};
use crate::pod::{AUTHORITY, Gatherer, Missing, Token, TokenWanted, supplies_of, wants_of};
use crate::shared::Shared;

/// Refresh interval of ConfigMaps and Secrets.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// What a run was sent last.
#[derive(Debug)]
struct Sent {
    run: RunId,
    supplies: Supplies,
    /// The pod's own addresses, as far as they were known.
    addresses: Vec<String>,
    /// When to refresh.
    again: Instant,
    tokens: BTreeMap<TokenWanted, Token>,
    asked: MutableFields,
}

/// The mutable pod fields that affect its secrets, files and variables.
#[derive(Debug, Default, PartialEq, Eq)]
struct MutableFields {
    /// The number of ephemeral containers.
    guests: usize,
    images: Vec<String>,
    /// `activeDeadlineSeconds`.
    deadline: Option<i64>,
    /// Labels and annotations, if a downward API volume may show them.
    notes: Vec<BTreeMap<String, String>>,
}

fn asked(pod: &Pod) -> MutableFields {
    let Some(spec) = &pod.spec else {
        return MutableFields::default();
    };
    let tells_itself = |volume: &Volume| {
        let sources = volume.projected.iter().flat_map(|it| &it.sources).flatten();
        volume.downward_api.is_some() || { sources }.any(|it| it.downward_api.is_some())
    };
    let has_notes = spec.volumes.iter().flatten().any(tells_itself);
    let notes = [&pod.metadata.labels, &pod.metadata.annotations];
    let notes = notes.into_iter().flatten().filter(|_| has_notes);
    let containers = all_containers(spec);
    MutableFields {
        images: containers.filter_map(|it| it.image.clone()).collect(),
        guests: spec.ephemeral_containers.as_ref().map_or(0, Vec::len),
        deadline: spec.active_deadline_seconds,
        notes: notes.cloned().collect(),
    }
}

/// Sends and refreshes the secrets, projected files and variables of all pods.
pub(crate) struct Supplier {
    gatherer: Gatherer,
    certificates: Issuer,
    /// By pod UID.
    sent: Mutex<BTreeMap<String, Sent>>,
    /// What blocks the first delivery of a pod's secrets and files, by UID.
    lacking: Mutex<BTreeMap<String, Missing>>,
}

impl Supplier {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            gatherer: Gatherer::new(client),
            certificates: Issuer::default(),
            sent: Mutex::default(),
            lacking: Mutex::default(),
        }
    }

    /// Sends a run its secrets, files and variables unless they are up to date.
    ///
    /// # Errors
    /// An object is missing or a call failed. The caller retries.
    pub(crate) async fn supply(
        &self,
        shared: &Shared,
        pod: &Pod,
        info: &RunInfo,
    ) -> Result<(), String> {
        let uid = uid_of(pod);
        let wants = wants_of(pod);
        let node = node_of(pod).unwrap_or_default();
        let facts = shared
            .nodes
            .facts(node)
            .ok_or("the pod's node is not known yet")?;
        let on_host = pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
        let group = shared.runs.group(&info.run).unwrap_or_default();
        let addresses = match on_host {
            true => facts.addresses.clone(),
            false => group.addresses,
        };
        if wants.address && addresses.is_empty() {
            // Its agent tells them soon.
            return Ok(());
        }
        let now = Instant::now();
        let (mut tokens, mut claims) = (BTreeMap::new(), None);
        if let Some(sent) = self.sent.lock().get(uid)
            && sent.run == info.run
        {
            let is_same = sent.asked == asked(pod);
            if is_same && now < sent.again && (!wants.address || sent.addresses == addresses) {
                return Ok(());
            }
            (tokens, claims) = (sent.tokens.clone(), Some(sent.supplies.claims.clone()));
        }
        let mut objects = Box::pin(self.gatherer.gather(pod, &tokens)).await;
        objects.certificates = Box::pin(self.certificates.issued(shared, pod)).await;
        let (mut supplies, missing) = supplies_of(pod, &facts, &objects, &addresses);
        let missing = missing.into_iter().next();
        if let Some(missing) = &missing {
            warn(shared, pod, missing);
            if !group.takes_partial_supplies {
                self.lacking.lock().insert(uid.to_owned(), missing.clone());
                return Err(missing.why.clone());
            }
        }
        self.lacking.lock().remove(uid);
        supplies.claims = match claims {
            // They are the same for a whole run.
            Some(claims) => claims,
            None => Box::pin(dra::for_drivers(shared, pod))
                .await
                .map_err(|why| why.message)?,
        };
        let is_known = self
            .sent
            .lock()
            .get(uid)
            .is_some_and(|sent| sent.run == info.run && sent.supplies == supplies);
        if !is_known {
            let framework = shared
                .session
                .framework_id()
                .ok_or("the framework has not registered with a master yet")?;
            let agent = shared.session.node(&shared.agent_of(info));
            let sent = agent.supply(&framework, &info.run, supplies.clone()).await;
            sent.map_err(|error| error.to_string())?;
        }
        let follows = wants.trust
            || missing.is_some()
            || !objects.certificates.is_empty()
            || !wants.secrets.is_empty()
            || wants.config_maps.iter().any(|it| it != AUTHORITY);
        let failure = objects.failed.into_values().next();
        let renewals = objects.tokens.values().map(|token| token.renew_at);
        let again = renewals
            .chain(follows.then(|| now + REFRESH_INTERVAL))
            .chain(failure.is_some().then_some(now))
            .min();
        let sent = Sent {
            run: info.run.clone(),
            supplies,
            addresses,
            again: again.unwrap_or_else(|| now + Duration::from_secs(24 * 3600)),
            tokens: objects.tokens,
            asked: asked(pod),
        };
        self.sent.lock().insert(uid.to_owned(), sent);
        // The caller retries with backoff.
        failure.map_or(Ok(()), Err)
    }

    /// The pods whose secrets or files need a refresh.
    pub(crate) fn due(&self) -> Vec<String> {
        let now = Instant::now();
        let sent = self.sent.lock();
        let due = sent.iter().filter(|(_, sent)| sent.again <= now);
        due.map(|(uid, _)| uid.clone()).collect()
    }

    pub(crate) fn lacks(&self, uid: &str) -> Option<Missing> {
        self.lacking.lock().get(uid).cloned()
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.certificates.forget(uid);
        self.sent.lock().remove(uid);
        self.lacking.lock().remove(uid);
    }
}

/// Publishes the kubelet's event for something that a pod lacks.
fn warn(shared: &Shared, pod: &Pod, missing: &Missing) {
    let reason = match missing.container {
        Some(_) => "Failed",
        None => "FailedMount",
    };
    shared.publish_event(pod, (reason, &missing.why), true);
}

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

use super::VirtualBackend;
use super::certificates::Issuer;
use crate::dra;
use crate::pod::fields::{all_containers, node_of, uid_of};
use crate::pod::{AUTHORITY, Gatherer, Missing, Token, TokenSpec, payload_of, references_of};
use crate::shared::Shared;

/// Refresh interval of ConfigMaps and Secrets.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The last delivery to a run.
#[derive(Debug)]
struct Sent {
    run: RunId,
    payload: Supplies,
    /// The pod's IP addresses at the time.
    addresses: Vec<String>,
    /// When to refresh.
    refresh_at: Instant,
    tokens: BTreeMap<TokenSpec, Token>,
    mutable_fields: MutableFields,
}

/// The mutable pod fields that affect its secrets, files and variables.
#[derive(Debug, Default, PartialEq, Eq)]
struct MutableFields {
    /// The number of ephemeral containers.
    ephemeral_count: usize,
    images: Vec<String>,
    /// `activeDeadlineSeconds`.
    deadline: Option<i64>,
    /// Labels and annotations, if a downward API volume may show them.
    metadata: Vec<BTreeMap<String, String>>,
}

fn mutable_fields(pod: &Pod) -> MutableFields {
    let Some(spec) = &pod.spec else {
        return MutableFields::default();
    };
    let is_downward_api = |volume: &Volume| {
        let sources = volume.projected.iter().flat_map(|it| &it.sources).flatten();
        volume.downward_api.is_some() || { sources }.any(|it| it.downward_api.is_some())
    };
    let uses_metadata = spec.volumes.iter().flatten().any(is_downward_api);
    let metadata = [&pod.metadata.labels, &pod.metadata.annotations];
    let metadata = metadata.into_iter().flatten().filter(|_| uses_metadata);
    let containers = all_containers(spec);
    MutableFields {
        images: containers.filter_map(|it| it.image.clone()).collect(),
        ephemeral_count: spec.ephemeral_containers.as_ref().map_or(0, Vec::len),
        deadline: spec.active_deadline_seconds,
        metadata: metadata.cloned().collect(),
    }
}

/// Sends and refreshes the secrets, projected files and variables of all pods.
pub(crate) struct SecretSync {
    gatherer: Gatherer,
    certificates: Issuer,
    /// By pod UID.
    sent: Mutex<BTreeMap<String, Sent>>,
    /// What blocks the first delivery of a pod's secrets and files, by UID.
    missing: Mutex<BTreeMap<String, Missing>>,
}

impl SecretSync {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            gatherer: Gatherer::new(client),
            certificates: Issuer::default(),
            sent: Mutex::default(),
            missing: Mutex::default(),
        }
    }

    /// Sends a run its secrets, files and variables unless they are up to date.
    ///
    /// # Errors
    /// An object is missing or a call failed. The caller retries.
    pub(super) async fn sync(
        &self,
        backend: &VirtualBackend,
        pod: &Pod,
        info: &RunInfo,
    ) -> Result<(), String> {
        let shared = &backend.shared;
        let uid = uid_of(pod);
        let references = references_of(pod);
        let node = node_of(pod).unwrap_or_default();
        let node_info = backend
            .node_info(node)
            .ok_or("the pod's node is not known yet")?;
        let on_host = pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
        let group = backend.group(&info.run).unwrap_or_default();
        let addresses = match on_host {
            true => node_info.addresses.clone(),
            false => group.addresses,
        };
        if references.address && addresses.is_empty() {
            // The agent will report them soon.
            return Ok(());
        }
        let now = Instant::now();
        let (mut tokens, mut claims) = (BTreeMap::new(), None);
        if let Some(sent) = self.sent.lock().get(uid)
            && sent.run == info.run
        {
            let is_same = sent.mutable_fields == mutable_fields(pod);
            if is_same
                && now < sent.refresh_at
                && (!references.address || sent.addresses == addresses)
            {
                return Ok(());
            }
            (tokens, claims) = (sent.tokens.clone(), Some(sent.payload.claims.clone()));
        }
        let mut objects = Box::pin(self.gatherer.gather(pod, &tokens)).await;
        objects.certificates = Box::pin(self.certificates.issued(shared, pod)).await;
        let (mut payload, missing) = payload_of(pod, &node_info, &objects, &addresses);
        let missing = missing.into_iter().next();
        if let Some(missing) = &missing {
            warn(shared, pod, missing);
            if !group.takes_partial_supplies {
                self.missing.lock().insert(uid.to_owned(), missing.clone());
                return Err(missing.why.clone());
            }
        }
        self.missing.lock().remove(uid);
        payload.claims = match claims {
            // They do not change during a run.
            Some(claims) => claims,
            None => Box::pin(dra::for_drivers(shared, pod))
                .await
                .map_err(|why| why.message)?,
        };
        let is_unchanged = self
            .sent
            .lock()
            .get(uid)
            .is_some_and(|sent| sent.run == info.run && sent.payload == payload);
        if !is_unchanged {
            let framework = shared
                .session
                .framework_id()
                .ok_or("the framework has not registered with a master yet")?;
            let agent = shared.session.node(&shared.agent_address(info));
            let sent = agent.supply(&framework, &info.run, payload.clone()).await;
            sent.map_err(|error| error.to_string())?;
        }
        let needs_refresh = references.trust
            || missing.is_some()
            || !objects.certificates.is_empty()
            || !references.secrets.is_empty()
            || references.config_maps.iter().any(|it| it != AUTHORITY);
        let failure = objects.failed.into_values().next();
        let renewals = objects.tokens.values().map(|token| token.renew_at);
        let refresh_at = renewals
            .chain(needs_refresh.then(|| now + REFRESH_INTERVAL))
            .chain(failure.is_some().then_some(now))
            .min();
        let sent = Sent {
            run: info.run.clone(),
            payload,
            addresses,
            refresh_at: refresh_at.unwrap_or_else(|| now + Duration::from_secs(24 * 3600)),
            tokens: objects.tokens,
            mutable_fields: mutable_fields(pod),
        };
        self.sent.lock().insert(uid.to_owned(), sent);
        // The caller retries with backoff.
        failure.map_or(Ok(()), Err)
    }

    /// The pods whose secrets or files need a refresh.
    pub(crate) fn due(&self) -> Vec<String> {
        let now = Instant::now();
        let sent = self.sent.lock();
        let due = sent.iter().filter(|(_, sent)| sent.refresh_at <= now);
        due.map(|(uid, _)| uid.clone()).collect()
    }

    pub(crate) fn missing(&self, uid: &str) -> Option<Missing> {
        self.missing.lock().get(uid).cloned()
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.certificates.forget(uid);
        self.sent.lock().remove(uid);
        self.missing.lock().remove(uid);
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

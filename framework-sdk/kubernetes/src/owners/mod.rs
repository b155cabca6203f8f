//! The objects that own pods: their kinds, a cache of them, and the queue that they select.

mod kinds;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Client;
use kube::api::DynamicObject;
use parking_lot::Mutex;

pub(crate) use self::kinds::{KINDS, Kind};
use crate::config::Config;

/// The labels that select a queue. The first is also a pod's annotation, with its owners' choice.
pub(crate) const QUEUE_LABELS: [&str; 2] = ["mete/queue", "kueue.x-k8s.io/queue-name"];
/// Pod annotation: the owner whose pods start together, as `KIND/NAME`.
pub(crate) const GANG: &str = "mete/workload-gang";
/// An owner's pods arrive within this time, and share one read.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(5);

/// The owners that were read lately, by UID.
#[derive(Debug, Default)]
pub(crate) struct Owners(Mutex<HashMap<String, (Instant, Arc<DynamicObject>)>>);

impl Owners {
    /// Reads an owner; `None` if it is gone.
    pub(crate) async fn read(
        &self,
        client: &Client,
        namespace: &str,
        (kind, owner): (&Kind, &OwnerReference),
    ) -> kube::Result<Option<Arc<DynamicObject>>> {
        {
            let mut cache = self.0.lock();
            cache.retain(|_, (at, _)| at.elapsed() < MAX_AGE);
            if let Some((_, object)) = cache.get(&owner.uid) {
                return Ok(Some(Arc::clone(object)));
            }
        }
        let found = kind
            .api(client, namespace)
            .get_opt(&owner.name)
            .await?
            .map(Arc::new);
        let entry = found
            .clone()
            .map(|it| (owner.uid.clone(), (Instant::now(), it)));
        self.0.lock().extend(entry);
        Ok(found)
    }
}

/// Kueue's label means nothing to mete in a namespace without queues.
pub(crate) fn queue_label<'a>(config: &Config, metadata: &'a ObjectMeta) -> Option<&'a str> {
    let ([own, kueues], labels) = (QUEUE_LABELS, metadata.labels.as_ref());
    let has_queues = |_: &&String| {
        !config
            .queues_of(metadata.namespace.as_deref().unwrap_or_default())
            .is_empty()
    };
    let label = |key| labels?.get(key);
    let annotated = || metadata.annotations.as_ref()?.get(own);
    Some(
        label(own)
            .or_else(|| label(kueues).filter(has_queues))
            .or_else(annotated)?,
    )
}

/// The queue that a pod or its owners have selected.
pub(crate) fn queue_of<'a>(config: &Config, pod: &'a Pod) -> Option<&'a str> {
    queue_label(config, &pod.metadata)
}

/// An object's controller, if that is of a known kind.
pub(crate) fn controller_of(metadata: &ObjectMeta) -> Option<(&'static Kind, &OwnerReference)> {
    let owner = metadata
        .owner_references
        .iter()
        .flatten()
        .find(|it| it.controller == Some(true))?;
    Some((
        Kind::named(&owner.kind).filter(|it| it.is_of(&owner.api_version))?,
        owner,
    ))
}

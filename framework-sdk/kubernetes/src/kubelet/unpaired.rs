//! Places a pod that can run only on Nodes without an agent. Those are not mete's, so it needs no grant.

use k8s_openapi::api::core::v1::Pod;

use super::KubeletBackend;
use super::admission::{Usage, allocatable, insufficient, requests};
use super::filter::Refusals;
use crate::backend::BindRequest;
use crate::bind::post_without_grant;
use crate::dra::{has_claims, requested_shape};
use crate::error::Refusal;
use crate::pod::fields::uid_of;
use crate::pod_group::Group;
use crate::shared::Shared;

/// Devices would escape their quota there, and a gang that a user has declared would not be kept together.
pub(super) fn may_place(shared: &Shared, pod: &Pod) -> bool {
    requested_shape(shared, pod).is_ok_and(|it| it.devices.is_empty())
        && !has_claims(shared, pod)
        && Group::of(pod).is_none_or(|it| it.is_implied())
}

/// mete's scheduler does not filter by resources itself.
fn admit(shared: &Shared, usage: &Usage, pod: &Pod, name: &str) -> Result<(), Refusal> {
    let node = shared.watched.get().and_then(|it| it.node(name));
    let short = requests(pod).into_iter().find(|(resource, amount)| {
        let limit = node.as_ref().and_then(|it| allocatable(it, resource));
        usage.requested(name, resource).all.saturating_add(*amount) > limit.unwrap_or(0)
    });
    short.map_or(Ok(()), |(resource, _)| Err(insufficient(&resource)))
}

/// Answers a filter call; `None` if any of the nodes has an agent.
pub(super) fn filter<'a>(
    backend: &KubeletBackend,
    pod: &Pod,
    names: &[&'a str],
) -> Option<Refusals<'a>> {
    let shared = &backend.shared;
    if names.iter().any(|it| backend.has_agent(it)) || !may_place(shared, pod) {
        return None;
    }
    let usage = backend.usage.lock();
    let refused = names
        .iter()
        .filter_map(|name| Some((*name, admit(shared, &usage, pod, name).err()?)));
    Some(refused.collect())
}

pub(super) async fn bind(
    backend: &KubeletBackend,
    pod: &Pod,
    request: &BindRequest,
) -> Result<(), Refusal> {
    {
        let mut usage = backend.usage.lock();
        usage.remove_unbound(uid_of(pod));
        admit(&backend.shared, &usage, pod, &request.node)?;
        usage.insert(uid_of(pod), pod, &request.node);
    }
    post_without_grant(&backend.shared, request).await
}

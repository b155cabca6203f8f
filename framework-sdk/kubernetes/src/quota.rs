//! Follows the roles, and mirrors the quota of each namespace's role as a ResourceQuota. Annotations
//! show its guarantee, target and usage.
//!
//! A ResourceQuota counts pending pods, so a hard limit would refuse those that should wait. With whole
//! Jobs it has none, and an admission policy refuses by a Headroom the pods that bypass mete. Otherwise
//! `hard` is the role's limit.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::{Api, Resource as _, ResourceExt as _};
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::{Role, RoleNumbers, WatchRolesRequest};
use mete_sdk::Connection;
use mete_sdk::model::ClassPath;
use mete_sdk::model::quota::Kind;
use serde_json::{Map, Value, json};

use crate::config::Mode;
use crate::manifests::HEADROOM;
use crate::pod::resource_of;
use crate::shared::Shared;
use crate::units::Unit;
use crate::util::{MANAGER, PREFIX, delete_params, ignore_stale};

const NAME: &str = "mete";

/// Annotation: what the limit leaves.
const LEFT: &str = "mete/left";

/// Annotation: the framework that maintains the quota.
const FRAMEWORK: &str = "mete/framework";

/// Interval between two syncs.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between full rewrites, which repair edits and deletions.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Runs forever.
pub(crate) async fn run(shared: &Shared) {
    shared.until_ready().await;
    if shared.config.mode == Mode::Virtual && mapped_namespaces(shared).is_empty() {
        remove_unmapped(shared).await;
        return std::future::pending().await;
    }
    loop {
        remove_unmapped(shared).await;
        if let Err(why) = follow(shared).await {
            tracing::warn!(why, "cannot watch the roles; retrying");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The roles of the namespaces that get a ResourceQuota: those that are mapped by name and, with whole
/// Jobs, all that have a limit.
fn mapped_namespaces(shared: &Shared) -> BTreeMap<String, &str> {
    let config = &shared.config;
    let existing = shared
        .watched
        .get()
        .filter(|_| config.keeps_jobs_whole())
        .map(|it| it.namespaces());
    let existing = existing.unwrap_or_default().into_keys();
    let mut all = BTreeMap::from_iter(
        existing
            .filter_map(|it| Some((config.mapped_role(&it)?, it)))
            .map(|(role, it)| (it, role)),
    );
    all.retain(|_, role| !shared.roles.headroom(role).is_empty());
    let named = config
        .namespaces
        .iter()
        .filter(|(name, _)| !name.ends_with('*'));
    all.extend(named.map(|(name, role)| (name.clone(), &**role)));
    all
}

async fn remove_unmapped(shared: &Shared) {
    if let Err(error) = try_remove_unmapped(shared).await {
        // The permissions of virtual nodes do not include this.
        tracing::debug!(%error, "cannot remove the ResourceQuotas of unmapped namespaces");
    }
}

/// Deletes the quotas that were written for namespaces that get none any more.
async fn try_remove_unmapped(shared: &Shared) -> kube::Result<()> {
    let mapped = mapped_namespaces(shared);
    let ours = ListParams::default().fields(&format!("metadata.name={NAME}"));
    for quota in Api::<ResourceQuota>::all(shared.client.clone())
        .list(&ours)
        .await?
    {
        let namespace = quota.namespace().unwrap_or_default();
        let writer = quota.annotations().get(FRAMEWORK);
        if writer == Some(&shared.config.session.name) && !mapped.contains_key(&namespace) {
            let quotas: Api<ResourceQuota> = Api::namespaced(shared.client.clone(), &namespace);
            ignore_stale(quotas.delete(NAME, &delete_params(quota.uid())).await)?;
        }
    }
    Ok(())
}

/// Watches the roles on the current leader until the stream ends.
async fn follow(shared: &Shared) -> Result<(), String> {
    let Connection::Connected { address } = shared.session.connection().borrow().clone() else {
        return Ok(());
    };
    let channel = shared.config.session.dial.dial(&address).await;
    let mut masters = AdminServiceClient::new(channel.map_err(|error| error.to_string())?);
    let request = WatchRolesRequest {
        known: shared.roles.paths(),
        ..WatchRolesRequest::default()
    };
    let stream = masters.watch_roles(request).await;
    let mut stream = stream.map_err(|status| status.to_string())?.into_inner();
    let mut written: BTreeMap<String, Value> = BTreeMap::new();
    let mut revision = 0;
    let mut sync = tokio::time::interval(SYNC_INTERVAL);
    let mut resync = tokio::time::interval(RESYNC_INTERVAL);
    loop {
        tokio::select! {
            update = stream.message() => {
                let update = update.map_err(|status| status.to_string())?;
                let update = update.ok_or("the master closed the role watch")?;
                revision = update.targets_revision;
                shared.roles.update(update.put, &update.removed);
            }
            _ = resync.tick() => written.values_mut().for_each(|it| *it = Value::Null),
            _ = sync.tick() => write_changes(shared, &mut written, revision).await,
        }
    }
}

/// `written` has the last object of each namespace.
async fn write_changes(shared: &Shared, written: &mut BTreeMap<String, Value>, revision: u64) {
    let mapped = mapped_namespaces(shared);
    if written
        .extract_if(.., |it, _| !mapped.contains_key(it))
        .count()
        > 0
    {
        remove_unmapped(shared).await;
    }
    for (namespace, path) in mapped {
        let Some(mut quota) = shared.roles.get(path).map(|it| shared.owned(quota(&it))) else {
            continue;
        };
        if shared.config.keeps_jobs_whole() {
            quota["spec"] = json!({});
            let headroom = shared.roles.headroom(path);
            quota["metadata"]["annotations"][LEFT] =
                left(&headroom, shared.capacity.lock().units()).into();
        }
        if written.get(&namespace) != Some(&quota)
            && write(shared, &namespace, quota.clone(), revision).await
        {
            written.insert(namespace, quota);
        }
    }
}

/// How much of each limited resource a pod may still request.
fn left(headroom: &BTreeMap<Kind, i128>, units: &BTreeMap<String, Unit>) -> String {
    let mut all = Vec::new();
    for (kind, left) in headroom {
        let left = u64::try_from(*left).unwrap_or(0);
        // A unit knows of time slices, which its class does not.
        all.extend(amount(&kind.to_string(), left).filter(|it| !units.contains_key(&it.0)));
        let is_limited =
            |unit: &Unit| matches!(kind, Kind::Device(class) if unit.class.is_within(class));
        let limited = units.iter().filter(|(_, unit)| is_limited(unit));
        for (resource, unit) in limited {
            all.push((
                resource.clone(),
                (left / u64::from(unit.milli())).to_string(),
            ));
        }
    }
    Vec::from_iter(all.iter().map(|(name, amount)| format!("{name}={amount}"))).join(",")
}

/// Returns whether the write succeeded.
async fn write(shared: &Shared, namespace: &str, mut quota: Value, revision: u64) -> bool {
    quota["metadata"]["annotations"][format!("{PREFIX}revision")] = revision.to_string().into();
    quota["metadata"]["annotations"][FRAMEWORK] = shared.config.session.name.as_str().into();
    let quotas: Api<ResourceQuota> = Api::namespaced(shared.client.clone(), namespace);
    let params = PatchParams::apply(MANAGER).force();
    let written = async {
        let quota = quotas.patch(NAME, &params, &Patch::Apply(&quota)).await?;
        let Some(left) = quota.annotations().get(LEFT) else {
            return Ok(());
        };
        let (group, version, kind) = HEADROOM;
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        let headroom = Patch::Apply(json!({
            "apiVersion": resource.api_version, "kind": kind, "left": left,
            "metadata": { "name": NAME, "ownerReferences": [quota.owner_ref(&())] },
        }));
        let api =
            Api::<DynamicObject>::namespaced_with(shared.client.clone(), namespace, &resource);
        api.patch(NAME, &params, &headroom).await.map(drop)
    };
    let written = written.await;
    if let Err(error) = &written {
        // Most often there is no such namespace yet.
        tracing::debug!(%error, namespace, "cannot write a ResourceQuota");
    }
    written.is_ok()
}

/// Converts a resource kind and amount to Kubernetes' notation, if it has one.
fn amount(kind: &str, amount: u64) -> Option<(String, String)> {
    match kind {
        "cpu" => Some(("cpu".to_owned(), format!("{amount}m"))),
        "mem" => Some(("memory".to_owned(), amount.to_string())),
        "disk" => Some(("ephemeral-storage".to_owned(), amount.to_string())),
        kind => {
            let class = ClassPath::new(kind.strip_prefix("dev/")?).ok()?;
            Some((resource_of(&class), (amount / 1000).to_string()))
        }
    }
}

/// The object without the revision.
fn quota(role: &Role) -> Value {
    let limits = role.numbers.iter().filter_map(|numbers| {
        let (name, amount) = amount(&numbers.kind, numbers.limit?)?;
        Some((format!("requests.{name}"), amount.into()))
    });
    let hard: Map<String, Value> = limits.collect();
    let summary = |of: fn(&RoleNumbers) -> u64| {
        let all = role.numbers.iter();
        let all = all.filter_map(|numbers| amount(&numbers.kind, of(numbers)));
        let all: Vec<String> = all
            .map(|(name, amount)| format!("{name}={amount}"))
            .collect();
        all.join(",")
    };
    json!({
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": { "name": NAME, "annotations": {
            format!("{PREFIX}role"): role.path,
            format!("{PREFIX}guarantee"): summary(|it| it.guarantee),
            format!("{PREFIX}target"): summary(|it| it.target),
            format!("{PREFIX}used"): summary(|it| it.used),
            format!("{PREFIX}borrowed"): summary(|it| it.borrowed),
            format!("{PREFIX}lent"): summary(|it| it.lent),
        }},
        "spec": { "hard": hard },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_limit_and_annotates_usage() {
        let numbers = |kind: &str, limit: Option<u64>, used: u64| RoleNumbers {
            kind: kind.to_owned(),
            limit,
            used,
            target: used * 2,
            borrowed: used * 3,
            lent: used * 4,
            ..RoleNumbers::default()
        };
        let role = Role {
            path: "research/a".to_owned(),
            numbers: vec![
                numbers("cpu", Some(1500), 200),
                numbers("mem", None, 4096),
                numbers("dev/gpu/nvidia.example", Some(2000), 1000),
                numbers("xcpu", Some(3), 1),
            ],
            ..Role::default()
        };
        let quota = quota(&role);
        let hard = json!({ "requests.cpu": "1500m", "requests.nvidia.example/gpu": "2" });
        assert_eq!(quota["spec"]["hard"], hard);
        let used = "cpu=200m,memory=4096,nvidia.example/gpu=1";
        let annotations = &quota["metadata"]["annotations"];
        assert_eq!(annotations["mete/used"], used);
        for (name, cpu) in [("target", 400), ("borrowed", 600), ("lent", 800)] {
            let value = annotations[format!("mete/{name}")]
                .as_str()
                .unwrap_or_default();
            assert!(
                value.starts_with(&format!("cpu={cpu}m,")),
                "{name}: {value}"
            );
        }
    }
}

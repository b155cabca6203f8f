//! Mirrors the quota of each namespace's role as a ResourceQuota. `hard` is the role's limit, and
//! annotations show its guarantee, target and usage.
//!
//! `hard` is not the target, because pods beyond the target must be admitted to count as demand.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::{Role, RoleNumbers, WatchRolesRequest};
use mete_sdk::Connection;
use mete_sdk::model::ClassPath;
use serde_json::{Map, Value, json};

use crate::pod::resource_of;
use crate::shared::Shared;
use crate::util::{MANAGER, PREFIX, delete_params, ignore_stale};

const NAME: &str = "mete";

/// Annotation: the framework that maintains the quota.
const FRAMEWORK: &str = "mete/framework";

/// Interval between two syncs.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between full rewrites, which repair edits and deletions.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Maintains the quotas of all namespaces that are mapped by name.
pub(crate) async fn run(shared: &Shared) {
    if let Err(error) = remove_unmapped(shared).await {
        // The permissions of virtual nodes do not include this.
        tracing::debug!(%error, "cannot remove the ResourceQuotas of unmapped namespaces");
    }
    if mapped_namespaces(shared).next().is_none() {
        return std::future::pending().await;
    }
    loop {
        if let Err(why) = follow(shared).await {
            tracing::warn!(why, "cannot watch roles to update ResourceQuotas; retrying");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The namespaces that are mapped by name, with their roles.
fn mapped_namespaces(shared: &Shared) -> impl Iterator<Item = (&String, &String)> {
    shared
        .config
        .namespaces
        .iter()
        .filter(|(name, _)| !name.ends_with('*'))
}

/// Deletes the quotas that were written for namespaces that are no longer mapped.
async fn remove_unmapped(shared: &Shared) -> kube::Result<()> {
    shared.until_ready().await;
    let ours = ListParams::default().fields(&format!("metadata.name={NAME}"));
    for quota in Api::<ResourceQuota>::all(shared.client.clone())
        .list(&ours)
        .await?
    {
        let namespace = quota.namespace().unwrap_or_default();
        let writer = quota.annotations().get(FRAMEWORK);
        if writer == Some(&shared.config.session.name)
            && !shared.config.namespaces.contains_key(&namespace)
        {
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
    let stream = masters.watch_roles(WatchRolesRequest::default()).await;
    let mut stream = stream.map_err(|status| status.to_string())?.into_inner();
    let mut roles: BTreeMap<String, Role> = BTreeMap::new();
    let mut written: BTreeMap<&str, Value> = BTreeMap::new();
    let mut revision = 0;
    let mut sync = tokio::time::interval(SYNC_INTERVAL);
    let mut resync = tokio::time::interval(RESYNC_INTERVAL);
    loop {
        tokio::select! {
            update = stream.message() => {
                let update = update.map_err(|status| status.to_string())?;
                let update = update.ok_or("the master closed the role watch")?;
                revision = update.targets_revision;
                roles.extend(update.put.into_iter().map(|role| (role.path.clone(), role)));
                update.removed.iter().for_each(|path| drop(roles.remove(path)));
            }
            _ = resync.tick() => written.clear(),
            _ = sync.tick() => {
                for (namespace, path) in mapped_namespaces(shared) {
                    let Some(quota) = roles.get(path).map(quota) else { continue };
                    if written.get(namespace.as_str()) != Some(&quota)
                        && write(shared, namespace, quota.clone(), revision).await
                    {
                        written.insert(namespace, quota);
                    }
                }
            }
        }
    }
}

/// Returns whether the write succeeded.
async fn write(shared: &Shared, namespace: &str, mut quota: Value, revision: u64) -> bool {
    quota["metadata"]["annotations"][format!("{PREFIX}revision")] = revision.to_string().into();
    quota["metadata"]["annotations"][FRAMEWORK] = shared.config.session.name.as_str().into();
    let quotas: Api<ResourceQuota> = Api::namespaced(shared.client.clone(), namespace);
    let params = PatchParams::apply(MANAGER).force();
    let written = quotas.patch(NAME, &params, &Patch::Apply(&quota)).await;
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

//! Checks the scheduler's leader election and the Deployment's pods.

use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use super::{Finding, REAPPLY, fail, leading_number, ok, warn};
use crate::config::Config;
use crate::error::{Error, api_error};
use crate::manifests::{Installed, REPLICA_SELECTOR, SYSTEM_NAMESPACE};
use crate::sidecar::Election;

const DESCRIBE: &str = "kubectl -n mete-system describe replicasets,pods";

/// The command that shows a container's log in every replica.
pub(super) fn logs(container: &str) -> String {
    format!("kubectl -n {SYSTEM_NAMESPACE} logs -l {REPLICA_SELECTOR} -c {container}")
}

pub(super) async fn check(
    client: &Client,
    config: &Config,
    installed: Option<&Installed>,
    minor: u32,
) -> Result<Vec<Finding>, Error> {
    let name = config.scheduler_name();
    let leader = Election::new(client, config)
        .leader()
        .await
        .map_err(api_error)?;
    let scheduler = |leader: Option<&String>, fix: &str| match leader {
        Some(leader) => ok("scheduler", format!("{name} is active on {leader}")),
        None => fail(
            "scheduler",
            format!("no ready replica of {name} holds its Lease"),
            fix,
        ),
    };
    let Some(installed) = installed else {
        let standby = warn(
            "standby",
            "not checked: mete-system has no Deployment",
            REAPPLY,
        );
        return Ok(vec![scheduler(leader.as_ref(), REAPPLY), standby]);
    };
    let pods = Api::<Pod>::namespaced(client.clone(), SYSTEM_NAMESPACE);
    let pods = pods
        .list(&ListParams::default().labels(REPLICA_SELECTOR))
        .await
        .map_err(api_error)?;
    let (mut findings, mut ready) = (Vec::new(), Vec::new());
    for pod in pods
        .iter()
        .filter(|it| it.metadata.deletion_timestamp.is_none())
    {
        match problem(pod) {
            Some((detail, fix)) => {
                findings.push(warn(&format!("pod {}", pod.name_any()), detail, fix))
            }
            None => ready.push(pod.name_any()),
        }
    }
    if config.placeholders.is_some() {
        findings.push(Box::pin(placeholders(client)).await?);
    }
    findings.push(scheduler(
        leader.as_ref().filter(|it| ready.contains(it)),
        DESCRIBE,
    ));
    findings.push(match ready.iter().find(|it| Some(*it) != leader.as_ref()) {
        Some(pod) => ok("standby", pod),
        None => fail("standby", "no second pod is ready", DESCRIBE),
    });
    if !installed.is_rolled_out {
        let fix = "kubectl -n mete-system rollout status deployment/mete";
        findings.push(fail(
            "rollout",
            "some pods still have the previous settings",
            fix,
        ));
    }
    let image = &installed.workload.scheduler_image;
    let tagged = image
        .split_once(":v1.")
        .and_then(|(_, rest)| leading_number(rest));
    if tagged.is_some_and(|it| it != minor) {
        let fix = "apply the manifests again, with a matching --scheduler-image";
        findings.push(warn(
            "scheduler image",
            format!("{image} is not of Kubernetes 1.{minor}"),
            fix,
        ));
    }
    Ok(findings)
}

async fn placeholders(client: &Client) -> Result<Finding, Error> {
    let pods = Api::<Pod>::namespaced(client.clone(), SYSTEM_NAMESPACE);
    let owned = ListParams::default().labels("mete/placeholder=owned");
    let pods = pods.list(&owned).await.map_err(api_error)?.items;
    let what = "placeholders";
    Ok(
        match pods.iter().find_map(|pod| Some((pod, problem(pod)?.0))) {
            Some((pod, why)) => warn(what, format!("pod {}: {why}", pod.name_any()), DESCRIBE),
            None if pods.is_empty() => warn(
                what,
                "there are none, so other schedulers do not see tasks",
                format!("upgrade all masters, and run {}", logs("framework")),
            ),
            None => ok(what, format!("nodes with one: {}", pods.len())),
        },
    )
}

/// Why a pod is not ready, and the next step.
fn problem(pod: &Pod) -> Option<(String, String)> {
    let status = pod.status.clone().unwrap_or_default();
    if status
        .conditions
        .iter()
        .flatten()
        .any(|it| it.type_ == "Ready" && it.status == "True")
    {
        return None;
    }
    let containers = [status.init_container_statuses, status.container_statuses];
    let Some(container) = containers
        .into_iter()
        .flatten()
        .flatten()
        .find(|it| !it.ready)
    else {
        return Some((
            "it has no node, or its node is not ready".to_owned(),
            DESCRIBE.to_owned(),
        ));
    };
    let name = &container.name;
    let waiting = container.state.and_then(|it| it.waiting?.reason);
    let fix = match &waiting {
        Some(reason) if reason.contains("Image") => {
            format!("make {} available to the nodes", container.image)
        }
        Some(_) if container.restart_count == 0 => DESCRIBE.to_owned(),
        _ => logs(name),
    };
    Some((
        format!("{name}: {}", waiting.as_deref().unwrap_or("not ready")),
        fix,
    ))
}

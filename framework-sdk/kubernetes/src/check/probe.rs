//! Sends probe pods through admission, as dry runs, and one through the scheduler to an agent.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use mete_client::admin::Cluster;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, Kind};
use serde_json::json;

use super::installation::logs;
use super::{Finding, REAPPLY, Verdict, fail, ok, warn};
use crate::config::{Config, DEFAULT_SCHEDULER};
use crate::error::{Error, api_error, message};
use crate::manifests::{
    SYSTEM_NAMESPACE, WEBHOOK_NAME, Workload, scheduler_field, security_context,
};
use crate::masters::rows;

pub(super) const WHAT: &str = "probe pod";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Its container does not have to start, so no image is pulled.
fn pod(scheduler: &str, workload: Option<&Workload>) -> Pod {
    let pod = json!({
        "metadata": { "generateName": "mete-check-" },
        "spec": {
            "schedulerName": scheduler,
            "automountServiceAccountToken": false,
            // Frees the grant if the check is interrupted.
            "activeDeadlineSeconds": 120,
            "terminationGracePeriodSeconds": 1,
            "tolerations": [{ "operator": "Exists", "effect": "NoSchedule" }],
            "containers": [{
                "name": "probe",
                "image": workload.map_or("localhost/mete", |it| &it.image),
                "imagePullPolicy": "Never",
                "args": ["version"],
                "resources": {
                    "requests": { "cpu": "10m", "memory": "16Mi" },
                    "limits": { "cpu": "500m", "memory": "128Mi" },
                },
                "securityContext": security_context(),
            }],
        },
    });
    serde_json::from_value(pod).expect("the probe is a valid pod")
}

/// Tries the admission policy in one namespace of each mapping.
pub(super) async fn admission(
    client: &Client,
    config: &Config,
    workload: Option<&Workload>,
) -> Result<Vec<Finding>, Error> {
    if config.namespaces.is_empty() && config.queues.is_empty() {
        let fix = "apply the manifests with --namespace NAMESPACE=ROLE";
        return Ok(vec![warn("policy", "no namespace is mapped", fix)]);
    }
    let active = ListParams::default().fields("status.phase=Active");
    let namespaces = Api::<Namespace>::all(client.clone())
        .list(&active)
        .await
        .map_err(api_error)?;
    let (probe, scheduler) = (pod(DEFAULT_SCHEDULER, workload), config.scheduler_name());
    let field = scheduler_field(scheduler);
    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let mut findings = Vec::new();
    for key in config.namespaces.keys() {
        let what = &format!("policy for {key}");
        let matches = |name: &String| {
            key.strip_suffix('*')
                .map_or(name == key, |it| name.starts_with(it))
                && config.mapped_role(name).is_some()
        };
        let Some(namespace) = namespaces.iter().map(|it| it.name_any()).find(matches) else {
            findings.push(warn(
                what,
                "no such namespace",
                "create it, or correct --namespace",
            ));
            continue;
        };
        let created = Api::namespaced(client.clone(), &namespace)
            .create(&dry_run, &probe)
            .await;
        findings.push(
            match created.map(|it| it.spec?.scheduler_name).map_err(message) {
                Ok(Some(name)) if name == scheduler => ok(what, format!("pods get {field}")),
                Ok(_) => fail(what, "new pods bypass mete's scheduler", REAPPLY),
                Err(why) if why.contains(&field) => {
                    let namespaces = namespaces.iter().map(|it| it.name_any()).filter(matches);
                    Box::pin(refused_workloads(client, namespaces, what, &field)).await?
                }
                Err(why) if why.contains(WEBHOOK_NAME) => fail(what, why, logs("framework")),
                Err(why) => warn(
                    what,
                    format!("not checked: {why}"),
                    format!("kubectl describe namespace {namespace}"),
                ),
            },
        );
    }
    Ok(findings)
}

/// Finds the controllers whose next pods a validating policy would refuse.
async fn refused_workloads(
    client: &Client,
    namespaces: impl Iterator<Item = String>,
    what: &str,
    field: &str,
) -> Result<Finding, Error> {
    let selector = format!("spec.schedulerName={DEFAULT_SCHEDULER},status.phase=Running");
    let (params, mut workloads) = (ListParams::default().fields(&selector), BTreeSet::new());
    for namespace in namespaces {
        let pods = Api::<Pod>::namespaced(client.clone(), &namespace);
        let pods = pods.list_metadata(&params).await.map_err(api_error)?;
        let owners = pods.iter().flat_map(|it| it.owner_references());
        let owners = owners.filter(|it| !["DaemonSet", "Node"].contains(&it.kind.as_str()));
        workloads.extend(owners.map(|it| format!("{} {namespace}/{}", it.kind, it.name)));
    }
    if workloads.is_empty() {
        return Ok(ok(what, format!("pods must set {field}")));
    }
    let names = Vec::from_iter(workloads).join(", ");
    let fix = format!(
        "set {field} in their pod templates, or apply mete kube manifests kubelet --webhook"
    );
    Ok(fail(
        what,
        format!("new pods of {names} would be refused"),
        fix,
    ))
}

/// Creates a pod, waits until it is bound and its agent has accepted the grant, and deletes it.
pub(super) async fn schedule(
    client: &Client,
    cluster: &Cluster,
    config: &Config,
    workload: Option<&Workload>,
    timeout: Duration,
) -> Result<Finding, Error> {
    let pods = Api::<Pod>::namespaced(client.clone(), SYSTEM_NAMESPACE);
    let name = match pods
        .create(
            &PostParams::default(),
            &pod(config.scheduler_name(), workload),
        )
        .await
    {
        Ok(created) => created.name_any(),
        Err(error) => {
            return Ok(fail(
                WHAT,
                message(error),
                "use a kubeconfig that may create pods in mete-system",
            ));
        }
    };
    let start = Instant::now();
    let finding = loop {
        let finding = Box::pin(progress(&pods, cluster, &name)).await;
        if finding.verdict == Verdict::Ok || start.elapsed() >= timeout {
            break finding;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    crate::util::ignore_stale(pods.delete(&name, &DeleteParams::default()).await)
        .map_err(api_error)?;
    Ok(finding)
}

async fn progress(pods: &Api<Pod>, cluster: &Cluster, name: &str) -> Finding {
    let pod = match pods.get(name).await {
        Ok(pod) => pod,
        Err(error) => return fail(WHAT, message(error), logs("framework")),
    };
    let Some(node) = pod.spec.and_then(|it| it.node_name) else {
        let conditions = pod.status.and_then(|it| it.conditions).unwrap_or_default();
        return match conditions.into_iter().find_map(|it| it.message) {
            Some(why) => fail(
                WHAT,
                why,
                "give the default role a guarantee with mete quota set, or wait longer with --timeout",
            ),
            None => fail(
                WHAT,
                "the scheduler has not considered it",
                logs("scheduler"),
            ),
        };
    };
    let labels = [("namespace", SYSTEM_NAMESPACE), ("pod", name)];
    let labels = labels
        .map(|(label, value)| (label.to_owned(), value.to_owned()))
        .into();
    match rows(
        cluster,
        Kind::Task,
        Filter {
            labels,
            ..Filter::default()
        },
    )
    .await
    .map(|mut it| it.pop())
    {
        Ok(Some(Row::Task(task))) if task.running_ms > 0 => {
            ok(WHAT, format!("granted and bound to {node}"))
        }
        Ok(Some(Row::Task(task))) => fail(
            WHAT,
            format!(
                "agent {} has not accepted its grant {} {}",
                task.node, task.reason, task.message
            )
            .trim_end(),
            "read that agent's log",
        ),
        Ok(_) => fail(
            WHAT,
            format!("bound to {node} without a grant"),
            logs("framework"),
        ),
        Err(error) => fail(WHAT, error.to_string(), "mete status"),
    }
}

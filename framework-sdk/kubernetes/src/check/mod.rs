//! Implements `mete kube check`: verifies the Kubernetes version and the framework's permissions
//! and, in kubelet mode, every step from a pod's admission to its grant.

mod devices;
mod installation;
mod nodes;
mod probe;

use std::time::Duration;

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SubjectAccessReview,
};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use kube::api::PostParams;
use kube::{Api, Client};
use mete_client::admin::{self, Cluster};
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, Kind};
use mete_sdk::model::task::NODE_OVERHEAD;

use crate::config::{Config, Mode};
use crate::error::{Error, api_error};
use crate::manifests::{Installed, NAME, SYSTEM_NAMESPACE, access};
use crate::masters::{is_connected, rows};

/// The oldest supported minor version of Kubernetes 1.
const MIN_MINOR_VERSION: u32 = 34;

const REAPPLY: &str = "mete kube manifests kubelet | kubectl apply -f -";

/// Whether a check passed, or else the next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It passed.
    Ok,
    /// Pods can be scheduled, with a limitation.
    Warn(String),
    /// It failed.
    Fail(String),
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What was checked.
    pub what: String,
    /// What was observed.
    pub fact: String,
    /// Whether it passed.
    pub verdict: Verdict,
}

fn ok(what: &str, detail: impl Into<String>) -> Finding {
    Finding {
        what: what.to_owned(),
        fact: detail.into(),
        verdict: Verdict::Ok,
    }
}

fn warn(what: &str, detail: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding {
        verdict: Verdict::Warn(fix.into()),
        ..ok(what, detail)
    }
}

fn fail(what: &str, detail: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding {
        verdict: Verdict::Fail(fix.into()),
        ..ok(what, detail)
    }
}

/// Checks a cluster for virtual nodes; `client` has the framework's credentials.
///
/// # Errors
/// The API server does not answer.
pub async fn virtual_nodes(client: &Client) -> Result<Vec<Finding>, Error> {
    let mut findings = vec![version(client).await?.0];
    for permission @ (_, resource, verbs) in access::permissions_for(Mode::Virtual) {
        let what = format!("may {} {resource}", verbs.join(", "));
        let refused = refused_verbs(client, &permission, Mode::Virtual).await?;
        findings.push(match refused.as_str() {
            "" => ok(&what, ""),
            _ => fail(
                &what,
                format!("not permitted: {refused}"),
                "mete kube manifests | kubectl apply -f -",
            ),
        });
    }
    Ok(findings)
}

/// Checks a cluster whose nodes mete shares with kubelets; `client` has an admin's credentials.
/// Without `installed`, the framework runs outside it. The probe pod has `timeout` to be scheduled.
///
/// # Errors
/// The API server does not answer, or refuses.
pub async fn kubelets(
    client: &Client,
    cluster: &Cluster,
    config: &Config,
    installed: Option<&Installed>,
    timeout: Duration,
) -> Result<Vec<Finding>, Error> {
    let (version, minor) = version(client).await?;
    let workload = installed.map(|it| &it.workload);
    let mut findings = vec![version, permissions(client).await?];
    findings.extend(Box::pin(probe::admission(client, config, workload)).await?);
    let missing = Box::pin(missing_namespaces(client, config))
        .await
        .into_iter()
        .filter(|it| !config.namespaces.contains_key(it));
    findings.extend(missing.map(|it| {
        warn(
            &format!("queues of {it}"),
            "no such namespace",
            "create it, or correct --queue",
        )
    }));
    findings.extend(Box::pin(bands(client, config)).await?);
    findings.extend(installation::check(client, config, installed, minor).await?);
    match masters(cluster, config).await {
        Ok((found, agents)) => {
            findings.extend(found);
            findings.extend(Box::pin(devices::check(client, config, &agents)).await?);
            findings.extend(nodes::check(client, agents).await?);
        }
        Err(error) => findings.push(fail("masters", error.to_string(), "mete status")),
    }
    findings.push(
        if findings
            .iter()
            .any(|it| matches!(it.verdict, Verdict::Fail(_)))
        {
            warn(probe::WHAT, "not tried", "fix the failures above")
        } else {
            Box::pin(probe::schedule(client, cluster, config, workload, timeout)).await?
        },
    );
    Ok(findings)
}

/// Warns of the PriorityClasses with a band that do not exist.
async fn bands(client: &Client, config: &Config) -> Result<Vec<Finding>, Error> {
    let (classes, mut findings) = (Api::<PriorityClass>::all(client.clone()), Vec::new());
    for class in config.bands.keys() {
        if classes.get_opt(class).await.map_err(api_error)?.is_none() {
            let (what, fix) = (format!("band of {class}"), "create it, or correct --band");
            findings.push(warn(&what, "no such PriorityClass", fix));
        }
    }
    Ok(findings)
}

/// The mapped namespaces, other than patterns, that do not exist.
pub async fn missing_namespaces(client: &Client, config: &Config) -> Vec<String> {
    let (namespaces, mut missing) = (Api::<Namespace>::all(client.clone()), Vec::new());
    let all = config
        .namespaces
        .keys()
        .map(String::as_str)
        .chain(config.all_queues().map(|it| it.0));
    for name in std::collections::BTreeSet::from_iter(all.filter(|it| !it.ends_with('*'))) {
        if let Ok(None) = namespaces.get_metadata_opt(name).await {
            missing.push(name.to_owned());
        }
    }
    missing
}

/// Also returns the minor version.
async fn version(client: &Client) -> Result<(Finding, u32), Error> {
    let version = client.apiserver_version().await.map_err(api_error)?;
    let what = format!("Kubernetes {}", version.git_version);
    let minor = leading_number(&version.minor).unwrap_or(0);
    let finding = match minor {
        MIN_MINOR_VERSION.. => ok(&what, ""),
        _ => fail(
            &what,
            format!("1.{MIN_MINOR_VERSION} or later is needed"),
            "upgrade Kubernetes",
        ),
    };
    Ok((finding, minor))
}

fn leading_number(text: &str) -> Option<u32> {
    text.split(|it: char| !it.is_ascii_digit())
        .next()?
        .parse()
        .ok()
}

async fn permissions(client: &Client) -> Result<Finding, Error> {
    // One rule from each of the scheduler's built-in roles.
    const SCHEDULER: &[access::Permission] = &[
        ("apps", "replicasets", &["watch"]),
        ("", "persistentvolumes", &["update"]),
    ];
    let account = format!("ServiceAccount {SYSTEM_NAMESPACE}/{NAME}");
    for permission in access::permissions_for(Mode::Kubelet).chain(SCHEDULER.iter().copied()) {
        let refused = refused_verbs(client, &permission, Mode::Kubelet).await?;
        if !refused.is_empty() {
            return Ok(fail(
                "permissions",
                format!("{account} may not {refused} {}", permission.1),
                REAPPLY,
            ));
        }
    }
    Ok(ok("permissions", account))
}

/// Lists the verbs that are refused to the client or, in kubelet mode, to mete's ServiceAccount.
async fn refused_verbs(
    client: &Client,
    &(group, resource, verbs): &access::Permission,
    mode: Mode,
) -> Result<String, Error> {
    let (name, part) = resource.split_once('/').unwrap_or((resource, ""));
    let (mut refused, params) = (Vec::new(), PostParams::default());
    for &verb in verbs {
        let attributes = Some(ResourceAttributes {
            group: Some(group.to_owned()),
            resource: Some(name.to_owned()),
            subresource: Some(part.to_owned()),
            verb: Some(verb.to_owned()),
            ..ResourceAttributes::default()
        });
        let status = if mode == Mode::Kubelet {
            let mut review = SubjectAccessReview::default();
            review.spec.user = Some(format!("system:serviceaccount:{SYSTEM_NAMESPACE}:{NAME}"));
            review.spec.resource_attributes = attributes;
            Api::all(client.clone())
                .create(&params, &review)
                .await
                .map(|it| it.status)
        } else {
            let mut review = SelfSubjectAccessReview::default();
            review.spec.resource_attributes = attributes;
            Api::all(client.clone())
                .create(&params, &review)
                .await
                .map(|it| it.status)
        };
        if !status.map_err(api_error)?.is_some_and(|it| it.allowed) {
            refused.push(verb);
        }
    }
    Ok(refused.join(", "))
}

/// Checks the roles and the framework's session, and returns the agents, roles, frameworks and the
/// tasks that hold the kubelets' reservations.
async fn masters(
    cluster: &Cluster,
    config: &Config,
) -> Result<([Finding; 2], Vec<Row>), admin::Error> {
    let roles = match missing_role(cluster, config).await? {
        None => ok("roles", config.session.roles.join(", ")),
        Some(role) => fail(
            "roles",
            format!("role {role} does not exist"),
            format!("mete quota set {role} --weight 1"),
        ),
    };
    let name = &config.session.name;
    let framework = match is_connected(cluster, name).await? {
        Some(true) => ok("framework", format!("{name} is connected to the masters")),
        _ => fail(
            "framework",
            format!("{name} is not connected to the masters"),
            installation::logs("framework"),
        ),
    };
    let labels = [(NODE_OVERHEAD.to_owned(), "kubelet-reserved".to_owned())].into();
    let mut found = rows(
        cluster,
        Kind::Task,
        Filter {
            labels,
            ..Filter::default()
        },
    )
    .await?;
    for kind in [Kind::Node, Kind::Role, Kind::Framework] {
        found.extend(rows(cluster, kind, Filter::default()).await?);
    }
    Ok(([roles, framework], found))
}

/// The first of the framework's roles that does not exist.
///
/// # Errors
/// The masters do not answer, or refuse.
pub async fn missing_role(
    cluster: &Cluster,
    config: &Config,
) -> Result<Option<String>, admin::Error> {
    let roles = rows(cluster, Kind::Role, Filter::default()).await?;
    let exists = |path: &str| {
        roles
            .iter()
            .any(|it| matches!(it, Row::Role(it) if it.path == path))
    };
    Ok(config.session.roles.iter().find(|it| !exists(it)).cloned())
}

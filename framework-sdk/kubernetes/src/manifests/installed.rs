//! Reads back what a cluster runs, so that later commands need not repeat the flags.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client};

use super::workload::{FRAMEWORK, SCHEDULER};
use super::{NAME, SYSTEM_NAMESPACE, Workload};
use crate::error::{Error, api_error};

/// The Deployment in a cluster.
#[derive(Clone, Debug)]
pub struct Installed {
    /// What it was generated from, without the token.
    pub workload: Workload,
    /// Whether all its pods have the current template.
    pub(crate) is_rolled_out: bool,
}

impl Installed {
    /// Reads the Deployment, if there is one.
    ///
    /// # Errors
    /// The API server does not answer, or refuses.
    pub async fn read(client: &Client) -> Result<Option<Self>, Error> {
        let deployments = Api::<Deployment>::namespaced(client.clone(), SYSTEM_NAMESPACE);
        let found = Box::pin(deployments.get_opt(NAME)).await;
        Ok(found.map_err(api_error)?.and_then(Self::of))
    }

    fn of(deployment: Deployment) -> Option<Self> {
        let pod = deployment.spec.template.spec?;
        let framework = pod
            .init_containers?
            .into_iter()
            .find(|it| it.name == FRAMEWORK)?;
        let scheduler = pod.containers.into_iter().find(|it| it.name == SCHEDULER)?;
        let variables = framework.env.into_iter().flatten();
        let status = deployment.status.unwrap_or_default();
        Some(Self {
            workload: Workload {
                image: framework.image?,
                scheduler_image: scheduler.image?,
                pull_secret: pod
                    .image_pull_secrets
                    .into_iter()
                    .flatten()
                    .next()
                    .map(|it| it.name),
                variables: variables
                    .filter_map(|it| Some((it.name, it.value?)))
                    .collect(),
                token: None,
            },
            is_rolled_out: status.observed_generation == deployment.metadata.generation
                && status.updated_replicas == status.replicas,
        })
    }
}

/// The image of the cluster's own scheduler; during an upgrade, the oldest. A managed control plane
/// shows none.
///
/// # Errors
/// The API server does not answer, or refuses.
pub async fn scheduler_image(client: &Client) -> Result<Option<String>, Error> {
    let pods = Api::<Pod>::namespaced(client.clone(), "kube-system");
    let pods = pods.list(&ListParams::default()).await.map_err(api_error)?;
    let containers = pods
        .into_iter()
        .filter_map(|it| it.spec)
        .flat_map(|it| it.containers);
    Ok(containers
        .filter(|it| it.name == "kube-scheduler")
        .filter_map(|it| it.image)
        .min())
}

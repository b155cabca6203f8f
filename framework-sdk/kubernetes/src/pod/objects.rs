//! The objects of a cluster that a pod needs beside itself, by name.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, Pod, PodCertificateProjection, PodSpec, Secret, Service, VolumeProjection,
};

use super::Credential;
use super::guests::guests;

/// How long a token is good for, where the pod does not say, in seconds.
const TOKEN: i64 = 3600;

/// A token of the pod's service account.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenWanted {
    /// For whom; empty = the API server.
    pub audience: String,
    /// In seconds.
    pub good_for: i64,
}

/// What has to be fetched for a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wants {
    /// Of the pod's namespace.
    pub config_maps: BTreeSet<String>,
    /// Of the pod's namespace; those for images too.
    pub secrets: BTreeSet<String>,
    /// Of the pod's service account.
    pub tokens: BTreeSet<TokenWanted>,
    /// Services of the pod's namespace become variables.
    pub services: bool,
    /// Certificates that the cluster tells its pods to trust.
    pub trust: bool,
    /// The pod's own address is among its variables: supplies can only be made when the node has
    /// told it.
    pub address: bool,
}

/// What was fetched. What is not there is absent.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    /// By name.
    pub config_maps: BTreeMap<String, ConfigMap>,
    /// By name.
    pub secrets: BTreeMap<String, Secret>,
    /// The tokens themselves.
    pub tokens: BTreeMap<TokenWanted, String>,
    /// Of the pod's namespace, and `kubernetes` of `default`.
    pub services: Vec<Service>,
    /// All of the cluster.
    pub trust: Vec<ClusterTrustBundle>,
    /// The pod's own, each with what it was issued for.
    pub certificates: Vec<(PodCertificateProjection, Credential)>,
}

pub(super) fn token_wanted(
    token: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection,
) -> TokenWanted {
    TokenWanted {
        audience: token.audience.clone().unwrap_or_default(),
        good_for: token.expiration_seconds.unwrap_or(TOKEN),
    }
}

/// All containers of a pod, steps before the start first.
pub(super) fn all(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
}

/// What a pod needs beside itself.
#[must_use]
pub fn wants_of(pod: &Pod) -> Wants {
    let mut wants = Wants::default();
    let Some(spec) = &pod.spec else {
        return wants;
    };
    // Those of the API server are variables in any case.
    wants.services = true;
    for secret in spec.image_pull_secrets.iter().flatten() {
        wants.secrets.insert(secret.name.clone());
    }
    for container in all(spec) {
        want_variables(container, &mut wants);
    }
    for guest in guests(spec) {
        want_variables(&guest.container, &mut wants);
    }
    for volume in spec.volumes.iter().flatten() {
        if let Some(map) = &volume.config_map {
            wants.config_maps.insert(map.name.clone());
        }
        if let Some(secret) = &volume.secret {
            wants.secrets.extend(secret.secret_name.clone());
        }
        let projected = volume.projected.as_ref();
        for source in projected
            .and_then(|it| it.sources.as_ref())
            .into_iter()
            .flatten()
        {
            want_projection(source, &mut wants);
        }
    }
    wants
}

fn want_projection(source: &VolumeProjection, wants: &mut Wants) {
    if let Some(map) = &source.config_map {
        wants.config_maps.insert(map.name.clone());
    }
    if let Some(secret) = &source.secret {
        wants.secrets.insert(secret.name.clone());
    }
    wants.trust |= source.cluster_trust_bundle.is_some();
    if let Some(token) = &source.service_account_token {
        wants.tokens.insert(token_wanted(token));
    }
}

fn want_variables(container: &Container, wants: &mut Wants) {
    for from in container.env_from.iter().flatten() {
        if let Some(map) = &from.config_map_ref {
            wants.config_maps.insert(map.name.clone());
        }
        if let Some(secret) = &from.secret_ref {
            wants.secrets.insert(secret.name.clone());
        }
    }
    let sources = container.env.iter().flatten();
    for from in sources.filter_map(|variable| variable.value_from.as_ref()) {
        if let Some(key) = &from.config_map_key_ref {
            wants.config_maps.insert(key.name.clone());
        }
        if let Some(key) = &from.secret_key_ref {
            wants.secrets.insert(key.name.clone());
        }
        if let Some(field) = &from.field_ref {
            wants.address |= field.field_path.starts_with("status.podIP");
        }
    }
}

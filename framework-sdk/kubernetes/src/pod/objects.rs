//! Lists the API objects that a pod refers to, and holds them once they are fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, Pod, PodCertificateProjection, Secret, Service, VolumeProjection,
};

use super::ephemeral::guests;
use super::fields::all_containers;
use super::{Credential, Missing};

/// A token's default lifetime in seconds.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// A token of the pod's service account.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenWanted {
    /// Its audience; empty means the API server.
    pub audience: String,
    /// Its lifetime in seconds.
    pub good_for: i64,
}

/// A token that the API server has issued.
#[derive(Clone, Debug)]
pub struct Token {
    /// The token itself.
    pub text: String,
    /// When to request the next one.
    pub renew_at: Instant,
}

/// Something that is fetched with a call of its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// By name.
    ConfigMap(String),
    /// By name.
    Secret(String),
    /// A token of the pod's service account.
    Token(TokenWanted),
    /// The list of ClusterTrustBundles.
    TrustBundles,
    /// The list of services.
    Services,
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
    /// The pod projects ClusterTrustBundles.
    pub trust: bool,
    /// A variable needs the pod's IP address, so sending the variables must wait for the sandbox.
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
    pub tokens: BTreeMap<TokenWanted, Token>,
    /// Of the pod's namespace, and `kubernetes` of `default`.
    pub services: Vec<Service>,
    /// All of the cluster.
    pub trust: Vec<ClusterTrustBundle>,
    /// The pod's own, each with what it was issued for.
    pub certificates: Vec<(PodCertificateProjection, Credential)>,
    /// What could not be fetched, and why. It may well exist, so it does not count as absent.
    pub failed: BTreeMap<Source, String>,
}

impl Objects {
    /// Fails if the source could not be fetched.
    pub(super) fn check(&self, source: &Source) -> Result<(), Missing> {
        let why = self.failed.get(source);
        why.map_or(Ok(()), |why| Err(Missing::new(why.clone())))
    }

    pub(super) fn config_map(&self, name: &str) -> Result<Option<&ConfigMap>, Missing> {
        self.check(&Source::ConfigMap(name.to_owned()))?;
        Ok(self.config_maps.get(name))
    }

    pub(super) fn secret(&self, name: &str) -> Result<Option<&Secret>, Missing> {
        self.check(&Source::Secret(name.to_owned()))?;
        Ok(self.secrets.get(name))
    }

    /// The result of a fetch, or `None` after noting its error.
    pub(super) fn fetched<T>(&mut self, source: Source, result: kube::Result<T>) -> Option<T> {
        let what = match &source {
            Source::ConfigMap(name) => format!("configmap \"{name}\""),
            Source::Secret(name) => format!("secret \"{name}\""),
            Source::Token(_) => "a service account token".to_owned(),
            Source::TrustBundles => "ClusterTrustBundles".to_owned(),
            Source::Services => "services".to_owned(),
        };
        let note = |error| {
            self.failed
                .insert(source, format!("cannot fetch {what}: {error}"))
        };
        result.map_err(note).ok()
    }
}

pub(super) fn token_wanted(
    token: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection,
) -> TokenWanted {
    TokenWanted {
        audience: token.audience.clone().unwrap_or_default(),
        good_for: token.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS),
    }
}

/// The objects that a pod refers to.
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
    for container in all_containers(spec) {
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
        for source in volume.projected.iter().flat_map(|it| &it.sources).flatten() {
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

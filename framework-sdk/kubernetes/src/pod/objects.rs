//! Lists the API objects that a pod refers to, and holds them once they are fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, Pod, PodCertificateProjection, Secret, Service, VolumeProjection,
};

use super::ephemeral::ephemeral_containers;
use super::fields::all_containers;
use super::{Credential, Missing};

/// A token's default lifetime in seconds.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// A token of the pod's service account.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenSpec {
    /// Its audience; empty means the API server.
    pub audience: String,
    /// Its lifetime in seconds.
    pub lifetime_seconds: i64,
}

/// A token that the API server has issued.
#[derive(Clone, Debug)]
pub struct Token {
    /// The token itself.
    pub text: String,
    /// When to request the next one.
    pub renew_at: Instant,
}

/// An object or list that one API call fetches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// By name.
    ConfigMap(String),
    /// By name.
    Secret(String),
    /// A token of the pod's service account.
    Token(TokenSpec),
    /// The list of ClusterTrustBundles.
    TrustBundles,
    /// The list of services.
    Services,
}

/// The objects to fetch for a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct References {
    /// ConfigMaps in the pod's namespace.
    pub config_maps: BTreeSet<String>,
    /// Secrets in the pod's namespace, including image pull secrets.
    pub secrets: BTreeSet<String>,
    /// Tokens of the pod's service account.
    pub tokens: BTreeSet<TokenSpec>,
    /// Services of the pod's namespace become variables.
    pub services: bool,
    /// The pod projects ClusterTrustBundles.
    pub trust: bool,
    /// A variable needs the pod's IP address, so sending the variables must wait for the sandbox.
    pub address: bool,
}

/// The fetched objects. Those that do not exist are omitted.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    /// By name.
    pub config_maps: BTreeMap<String, ConfigMap>,
    /// By name.
    pub secrets: BTreeMap<String, Secret>,
    /// The tokens themselves.
    pub tokens: BTreeMap<TokenSpec, Token>,
    /// The Services in the pod's namespace, and `default/kubernetes`.
    pub services: Vec<Service>,
    /// All ClusterTrustBundles.
    pub trust: Vec<ClusterTrustBundle>,
    /// The pod's certificates, each with its projection.
    pub certificates: Vec<(PodCertificateProjection, Credential)>,
    /// The errors of failed fetches. These objects may exist, so they do not count as absent.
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

    /// The result of a fetch, or `None` after recording its error.
    pub(super) fn fetched<T>(&mut self, source: Source, result: kube::Result<T>) -> Option<T> {
        let what = match &source {
            Source::ConfigMap(name) => format!("configmap \"{name}\""),
            Source::Secret(name) => format!("secret \"{name}\""),
            Source::Token(_) => "a service account token".to_owned(),
            Source::TrustBundles => "ClusterTrustBundles".to_owned(),
            Source::Services => "services".to_owned(),
        };
        let record = |error| {
            self.failed
                .insert(source, format!("cannot fetch {what}: {error}"))
        };
        result.map_err(record).ok()
    }
}

pub(super) fn token_spec(
    token: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection,
) -> TokenSpec {
    TokenSpec {
        audience: token.audience.clone().unwrap_or_default(),
        lifetime_seconds: token.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS),
    }
}

/// The objects that a pod refers to.
#[must_use]
pub fn references_of(pod: &Pod) -> References {
    let mut references = References::default();
    let Some(spec) = &pod.spec else {
        return references;
    };
    // Every pod gets the API server's service variables.
    references.services = true;
    for secret in spec.image_pull_secrets.iter().flatten() {
        references.secrets.insert(secret.name.clone());
    }
    for container in all_containers(spec) {
        add_variables(container, &mut references);
    }
    for ephemeral in ephemeral_containers(spec) {
        add_variables(&ephemeral.container, &mut references);
    }
    for volume in spec.volumes.iter().flatten() {
        if let Some(map) = &volume.config_map {
            references.config_maps.insert(map.name.clone());
        }
        if let Some(secret) = &volume.secret {
            references.secrets.extend(secret.secret_name.clone());
        }
        for source in volume.projected.iter().flat_map(|it| &it.sources).flatten() {
            add_projection(source, &mut references);
        }
    }
    references
}

fn add_projection(source: &VolumeProjection, references: &mut References) {
    if let Some(map) = &source.config_map {
        references.config_maps.insert(map.name.clone());
    }
    if let Some(secret) = &source.secret {
        references.secrets.insert(secret.name.clone());
    }
    references.trust |= source.cluster_trust_bundle.is_some();
    if let Some(token) = &source.service_account_token {
        references.tokens.insert(token_spec(token));
    }
}

fn add_variables(container: &Container, references: &mut References) {
    for from in container.env_from.iter().flatten() {
        if let Some(map) = &from.config_map_ref {
            references.config_maps.insert(map.name.clone());
        }
        if let Some(secret) = &from.secret_ref {
            references.secrets.insert(secret.name.clone());
        }
    }
    let sources = container.env.iter().flatten();
    for from in sources.filter_map(|variable| variable.value_from.as_ref()) {
        if let Some(key) = &from.config_map_key_ref {
            references.config_maps.insert(key.name.clone());
        }
        if let Some(key) = &from.secret_key_ref {
            references.secrets.insert(key.name.clone());
        }
        if let Some(field) = &from.field_ref {
            references.address |= field.field_path.starts_with("status.podIP");
        }
    }
}

//! Fetches what a pod needs beside itself. Tokens are asked for as the pod's own: they end with it.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, Service, ServiceAccount};
use kube::api::{GetParams, ListParams, PostParams};
use kube::{Api, Client};

use super::answers::{Answers, LATELY};
use super::objects::{Objects, TokenWanted, wants_of};

/// Whom pods believe that the API server is who it says.
pub(crate) const AUTHORITY: &str = "kube-root-ca.crt";

/// The longest that a token is used, and the part of its life after which there is a new one.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

/// Why something could not be fetched; what is only absent is no error.
#[derive(Debug, thiserror::Error)]
#[error("fetch {what}: {source}")]
pub struct GatherError {
    /// What.
    pub what: String,
    /// What the API server said.
    #[source]
    pub source: Box<kube::Error>,
}

/// Fetches the objects of pods.
pub struct Gatherer {
    client: Client,
    authorities: Answers<ConfigMap>,
    services: Answers<Vec<Service>>,
}

impl std::fmt::Debug for Gatherer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gatherer").finish_non_exhaustive()
    }
}

fn failed(what: impl Into<String>) -> impl FnOnce(kube::Error) -> GatherError {
    let what = what.into();
    move |source| GatherError {
        what,
        source: Box::new(source),
    }
}

impl Gatherer {
    /// With the rights of this client.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self {
            client,
            authorities: Answers::default(),
            services: Answers::default(),
        }
    }

    /// Every pod has it, and it hardly ever changes: what was fetched a moment ago will do.
    async fn authority(&self, maps: &Api<ConfigMap>, namespace: &str) -> Option<ConfigMap> {
        let from_memory = GetParams::any();
        let fetch = Box::pin(maps.get_with(AUTHORITY, &from_memory));
        self.authorities.get(namespace, LATELY, fetch).await.ok()
    }

    /// Everything that a pod wants, as it is now. Tokens that are good still are not asked for
    /// again.
    ///
    /// # Errors
    /// The API server refuses, or does not answer.
    pub async fn gather(
        &self,
        pod: &Pod,
        good: &BTreeMap<TokenWanted, String>,
    ) -> Result<Objects, GatherError> {
        let wants = wants_of(pod);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or("default");
        let mut objects = Objects::default();
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), namespace);
        for name in wants.config_maps {
            let known = match name.as_str() {
                AUTHORITY => self.authority(&maps, namespace).await,
                _ => None,
            };
            let map = match known {
                Some(map) => Ok(Some(map)),
                None => maps.get_opt(&name).await,
            };
            let map = map.map_err(failed(format!("ConfigMap {namespace}/{name}")))?;
            objects.config_maps.extend(map.map(|map| (name, map)));
        }
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        for name in wants.secrets {
            let secret = secrets.get_opt(&name).await;
            let secret = secret.map_err(failed(format!("Secret {namespace}/{name}")))?;
            objects.secrets.extend(secret.map(|secret| (name, secret)));
        }
        for wanted in wants.tokens {
            let token = match good.get(&wanted) {
                Some(token) => token.clone(),
                None => self.token(pod, namespace, &wanted).await?,
            };
            objects.tokens.insert(wanted, token);
        }
        if wants.trust {
            let bundles: Api<ClusterTrustBundle> = Api::all(self.client.clone());
            let listed = bundles.list(&ListParams::default()).await;
            objects.trust = listed.map_err(failed("ClusterTrustBundles"))?.items;
        }
        if wants.services {
            // No older ones: a service that was made just before a pod is among its variables.
            let fetch = Box::pin(self.services(namespace));
            objects.services = self.services.get(namespace, Duration::ZERO, fetch).await?;
        }
        Ok(objects)
    }

    async fn services(&self, namespace: &str) -> Result<Vec<Service>, GatherError> {
        let own: Api<Service> = Api::namespaced(self.client.clone(), namespace);
        let own = own.list(&ListParams::default()).await;
        let mut services = own.map_err(failed("services"))?.items;
        if namespace != "default" {
            let others: Api<Service> = Api::namespaced(self.client.clone(), "default");
            let api = others.get_opt("kubernetes").await;
            services.extend(api.map_err(failed("the API server's service"))?);
        }
        Ok(services)
    }

    async fn token(
        &self,
        pod: &Pod,
        namespace: &str,
        wanted: &TokenWanted,
    ) -> Result<String, GatherError> {
        let spec = pod.spec.as_ref();
        let account = spec.and_then(|spec| spec.service_account_name.clone());
        let account = account.filter(|name| !name.is_empty());
        let account = account.unwrap_or_else(|| "default".to_owned());
        let audiences = match wanted.audience.as_str() {
            "" => Vec::new(),
            audience => vec![audience.to_owned()],
        };
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: (!audiences.is_empty()).then_some(audiences),
                expiration_seconds: Some(wanted.good_for),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".to_owned()),
                    kind: Some("Pod".to_owned()),
                    name: pod.metadata.name.clone(),
                    uid: pod.metadata.uid.clone(),
                }),
                ..TokenRequestSpec::default()
            }),
            ..TokenRequest::default()
        };
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), namespace);
        let parameters = PostParams::default();
        let made = accounts
            .create_token_request(&account, &parameters, &request)
            .await;
        let made = made.map_err(failed(format!("a token of {namespace}/{account}")))?;
        Ok(made
            .status
            .and_then(|status| status.token)
            .unwrap_or_default())
    }
}

/// When the supplies of a pod are to be made anew although nothing has changed: its tokens have
/// used up four fifths of their time. `None`: it has none.
#[must_use]
pub fn renew_after(pod: &Pod) -> Option<Duration> {
    let wants = wants_of(pod);
    let shortest = wants.tokens.iter().map(|token| token.good_for).min()?;
    let shortest = Duration::from_secs(u64::try_from(shortest).unwrap_or(0));
    Some(shortest.saturating_mul(4).min(LONGEST.saturating_mul(5)) / 5)
}

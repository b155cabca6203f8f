//! Fetches the objects that a pod refers to: ConfigMaps, Secrets, Services, trust bundles and
//! service account tokens. Tokens are bound to the pod and expire with it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, Service, ServiceAccount};
use kube::api::{GetParams, ListParams, PostParams};
use kube::{Api, Client};

use super::objects::{Objects, Source, Token, TokenSpec, references_of};
use super::single_flight::{MAX_AGE, SingleFlight};

/// The ConfigMap with the API server's CA certificate.
pub(crate) const AUTHORITY: &str = "kube-root-ca.crt";

/// Tokens are renewed at this age at the latest.
const MAX_TOKEN_AGE: Duration = Duration::from_secs(24 * 3600);

/// Fetches the objects of pods.
pub struct Gatherer {
    client: Client,
    authorities: SingleFlight<ConfigMap>,
    services: SingleFlight<Vec<Service>>,
}

impl std::fmt::Debug for Gatherer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gatherer").finish_non_exhaustive()
    }
}

impl Gatherer {
    /// Creates a gatherer that reads with this client's permissions.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self {
            client,
            authorities: SingleFlight::default(),
            services: SingleFlight::default(),
        }
    }

    /// Fetches the CA ConfigMap. Every pod needs it and it rarely changes, so it is cached briefly.
    async fn authority(&self, maps: &Api<ConfigMap>, namespace: &str) -> Option<ConfigMap> {
        let from_memory = GetParams::any();
        let fetch = Box::pin(maps.get_with(AUTHORITY, &from_memory));
        self.authorities.get(namespace, MAX_AGE, fetch).await.ok()
    }

    /// Fetches all objects that a pod refers to. A failed fetch is recorded in the result and does
    /// not stop the others. Tokens in `issued` are reused until they are due.
    pub async fn gather(&self, pod: &Pod, issued: &BTreeMap<TokenSpec, Token>) -> Objects {
        let references = references_of(pod);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or("default");
        let mut objects = Objects::default();
        for token_spec in references.tokens {
            let token = match issued
                .get(&token_spec)
                .filter(|it| Instant::now() < it.renew_at)
            {
                Some(token) => Ok(token.clone()),
                None => self.token(pod, namespace, &token_spec).await,
            };
            let token = objects.fetched(Source::Token(token_spec.clone()), token);
            objects
                .tokens
                .extend(token.map(|token| (token_spec, token)));
        }
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), namespace);
        for name in references.config_maps {
            let cached = match name.as_str() {
                AUTHORITY => self.authority(&maps, namespace).await,
                _ => None,
            };
            let map = match cached {
                Some(map) => Ok(Some(map)),
                None => maps.get_opt(&name).await,
            };
            let map = objects.fetched(Source::ConfigMap(name.clone()), map);
            objects
                .config_maps
                .extend(map.flatten().map(|it| (name, it)));
        }
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        for name in references.secrets {
            let secret = secrets.get_opt(&name).await;
            let secret = objects.fetched(Source::Secret(name.clone()), secret);
            objects
                .secrets
                .extend(secret.flatten().map(|it| (name, it)));
        }
        if references.trust {
            let bundles: Api<ClusterTrustBundle> = Api::all(self.client.clone());
            let listed = bundles.list(&ListParams::default()).await;
            let listed = objects.fetched(Source::TrustBundles, listed);
            objects.trust = listed.map(|list| list.items).unwrap_or_default();
        }
        if references.services {
            // Not cached: a Service created just before the pod must appear in its variables.
            let fetch = Box::pin(self.services(namespace));
            let listed = self.services.get(namespace, Duration::ZERO, fetch).await;
            objects.services = objects
                .fetched(Source::Services, listed)
                .unwrap_or_default();
        }
        objects
    }

    async fn services(&self, namespace: &str) -> kube::Result<Vec<Service>> {
        let own: Api<Service> = Api::namespaced(self.client.clone(), namespace);
        let mut services = own.list(&ListParams::default()).await?.items;
        if namespace != "default" {
            let others: Api<Service> = Api::namespaced(self.client.clone(), "default");
            services.extend(others.get_opt("kubernetes").await?);
        }
        Ok(services)
    }

    async fn token(
        &self,
        pod: &Pod,
        namespace: &str,
        token_spec: &TokenSpec,
    ) -> kube::Result<Token> {
        let spec = pod.spec.as_ref();
        let account = spec.and_then(|spec| spec.service_account_name.clone());
        let account = account.filter(|name| !name.is_empty());
        let account = account.unwrap_or_else(|| "default".to_owned());
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: (!token_spec.audience.is_empty())
                    .then(|| vec![token_spec.audience.clone()]),
                expiration_seconds: Some(token_spec.lifetime_seconds),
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
        let requested = Instant::now();
        let response = accounts
            .create_token_request(&account, &parameters, &request)
            .await?;
        // The API server may shorten the lifetime, and returns it in the response's spec. Unlike
        // the expiry time, that is immune to clock skew.
        let granted = response.spec.and_then(|spec| spec.expiration_seconds);
        let granted = u64::try_from(granted.unwrap_or(token_spec.lifetime_seconds)).unwrap_or(0);
        Ok(Token {
            text: response.status.and_then(|it| it.token).unwrap_or_default(),
            renew_at: requested + (Duration::from_secs(granted) / 5 * 4).min(MAX_TOKEN_AGE),
        })
    }
}

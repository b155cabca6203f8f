//! Authenticates and authorizes kubelet API requests, like a kubelet in webhook mode: a client
//! certificate from the cluster's client CA, then a cached SubjectAccessReview.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::Method;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::api::PostParams;
use kube::{Api, Client};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};
use tokio_rustls::server::TlsStream;
use x509_parser::prelude::{FromDer, X509Certificate};

/// How long an allowed and a denied review are cached.
const CACHE_TTL: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(30));
/// The cache is cleared at this size.
const MAX_CACHED: usize = 4_096;

/// The server's TLS material, as PEM.
#[derive(Clone)]
pub struct Certificates {
    /// The server's certificate chain, for the node's address.
    pub chain: Vec<u8>,
    /// Its key.
    pub key: Vec<u8>,
    /// The CA of the API server's client certificate.
    pub client_authority: Vec<u8>,
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificates").finish_non_exhaustive()
    }
}

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {why}")]
pub struct CertificateError {
    /// The certificate or key.
    pub what: &'static str,
    /// The problem.
    pub why: String,
}

/// How authenticated clients are authorized.
#[derive(Clone)]
pub enum Rules {
    /// By a SubjectAccessReview for `nodes/proxy` or a related subresource.
    Cluster(Client),
    /// By this list of common names.
    Names(Vec<String>),
}

impl std::fmt::Debug for Rules {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Cluster(_) => f.write_str("Cluster"),
            Self::Names(names) => f.debug_tuple("Names").field(names).finish(),
        }
    }
}

/// The user and groups of a client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject {
    pub(crate) name: String,
    pub(crate) groups: Vec<String>,
}

/// A verb, a resource and its subresource.
pub(crate) type Action = (&'static str, &'static str, &'static str);
type ReviewKey = (Subject, Action);

/// The cached SubjectAccessReviews about one object, or about the whole cluster.
#[derive(Default)]
pub(crate) struct Reviews {
    cache: Mutex<BTreeMap<ReviewKey, (bool, Instant)>>,
}

/// A node's TLS acceptor and authorizer.
#[derive(Clone)]
pub struct Access {
    acceptor: TlsAcceptor,
    rules: Rules,
    reviews: Arc<Reviews>,
}

impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Access")
            .field("rules", &self.rules)
            .finish_non_exhaustive()
    }
}

fn invalid<E: std::fmt::Display>(what: &'static str) -> impl FnOnce(E) -> CertificateError {
    move |error| CertificateError {
        what,
        why: error.to_string(),
    }
}

fn read_all(
    what: &'static str,
    text: &[u8],
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    let all = all.map_err(invalid(what))?;
    if all.is_empty() {
        return Err(invalid(what)("holds no certificate"));
    }
    Ok(all)
}

impl Certificates {
    /// A TLS acceptor. With `allows_anonymous`, the caller must refuse clients without a certificate.
    #[expect(
        deprecated,
        reason = "its successor compiles a C library; the apiserver speaks what this one does"
    )]
    pub(crate) fn acceptor(&self, allows_anonymous: bool) -> Result<TlsAcceptor, CertificateError> {
        let chain = read_all("the node's certificate", &self.chain)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key);
        let key = key.map_err(invalid("the node's key"))?;
        let what = "the client CA";
        let mut roots = RootCertStore::empty();
        for root in read_all(what, &self.client_authority)? {
            roots.add(root).map_err(invalid(what))?;
        }
        let provider = Arc::new(ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let verifier = match allows_anonymous {
            true => verifier.allow_unauthenticated(),
            false => verifier,
        };
        let verifier = verifier.build().map_err(invalid(what))?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(invalid("TLS"))?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .map_err(invalid("the node's certificate"))?;
        // Container streams use connection upgrades, which HTTP/2 lacks.
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config).into())
    }
}

impl Access {
    /// Reads the certificates.
    ///
    /// # Errors
    /// A certificate or key is invalid.
    pub fn new(certificates: &Certificates, rules: Rules) -> Result<Self, CertificateError> {
        Ok(Self {
            acceptor: certificates.acceptor(false)?,
            rules,
            reviews: Arc::default(),
        })
    }

    /// Performs the TLS handshake and identifies the client.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(TlsStream<TcpStream>, Subject)> {
        let stream = self.acceptor.accept(stream).await?;
        let certificate = stream.get_ref().1.peer_certificates();
        let certificate = certificate.and_then(<[_]>::first);
        let peer = certificate.and_then(subject).unwrap_or_default();
        Ok((stream, peer))
    }

    /// Authorizes a request. The error is the message for the client.
    pub(crate) async fn check(
        &self,
        peer: &Subject,
        node: &str,
        method: &Method,
        path: &str,
    ) -> Result<(), String> {
        let (verb, subresource) = (verb(method), subresource(path));
        let is_allowed = match &self.rules {
            Rules::Names(names) => names.contains(&peer.name),
            Rules::Cluster(client) => {
                let key = (peer.clone(), (verb, "nodes", subresource));
                self.reviews.is_allowed(client, key, Some(node)).await?
            }
        };
        if is_allowed {
            return Ok(());
        }
        let name = &peer.name;
        Err(format!(
            "{name:?} may not {verb} nodes/{subresource} of {node}"
        ))
    }
}

impl Reviews {
    pub(crate) async fn is_allowed(
        &self,
        client: &Client,
        key: ReviewKey,
        object: Option<&str>,
    ) -> Result<bool, String> {
        let cached = {
            let cache = self.cache.lock();
            cache.get(&key).copied()
        };
        if let Some((is_allowed, until)) = cached
            && until > Instant::now()
        {
            return Ok(is_allowed);
        }
        let (peer, (verb, resource, subresource)) = key.clone();
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: Some(peer.name),
                groups: Some(peer.groups),
                resource_attributes: Some(ResourceAttributes {
                    verb: Some(verb.to_owned()),
                    version: Some("v1".to_owned()),
                    resource: Some(resource.to_owned()),
                    subresource: Some(subresource.to_owned()),
                    name: object.map(str::to_owned),
                    ..ResourceAttributes::default()
                }),
                ..SubjectAccessReviewSpec::default()
            },
            ..SubjectAccessReview::default()
        };
        let reviews: Api<SubjectAccessReview> = Api::all(client.clone());
        let response = reviews.create(&PostParams::default(), &review).await;
        let response = response.map_err(|error| format!("SubjectAccessReview failed: {error}"))?;
        let is_allowed = response.status.is_some_and(|status| status.allowed);
        let time = if is_allowed { CACHE_TTL.0 } else { CACHE_TTL.1 };
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        cache.insert(key, (is_allowed, Instant::now() + time));
        Ok(is_allowed)
    }
}

/// The RBAC verb of an HTTP method.
fn verb(method: &Method) -> &'static str {
    match method.as_str() {
        "POST" => "create",
        "PUT" => "update",
        "PATCH" => "patch",
        "DELETE" => "delete",
        _ => "get",
    }
}

/// The `nodes` subresource of a path.
fn subresource(path: &str) -> &'static str {
    match path.trim_start_matches('/').split('/').next() {
        Some("stats") => "stats",
        Some("metrics") => "metrics",
        Some("healthz") => "healthz",
        Some("pods" | "runningpods") => "pods",
        Some(_) | None => "proxy",
    }
}

/// Reads the user and groups from a certificate, as Kubernetes does.
pub(crate) fn subject(certificate: &CertificateDer<'_>) -> Option<Subject> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let subject = certificate.subject();
    let mut names = subject
        .iter_common_name()
        .filter_map(|name| name.as_str().ok());
    let groups = subject
        .iter_organization()
        .filter_map(|name| name.as_str().ok());
    Some(Subject {
        name: names.next()?.to_owned(),
        groups: groups.map(str::to_owned).collect(),
    })
}

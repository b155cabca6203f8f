//! Serves the scheduler extender with mutual TLS in a secure cluster.
//!
//! The server presents the framework's mete certificate, which renews itself. A client presents a
//! Kubernetes client certificate whose user may bind pods. Any other client gets one answer, the
//! health check or the reason for its refusal, and is then disconnected.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::response::{IntoResponse as _, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper::{Request, StatusCode, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use kube::Client;
use mete_client::security::Credentials;
use mete_client::security::limits::{Class, Limits};
use mete_client::security::rotation::RotationExt as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::access::{Action, Certificates, Reviews, Subject, subject};
use crate::endpoint;
use crate::error::Error;
use crate::util::ACCEPT_BACKOFF;

/// The permission that makes a client a scheduler.
const BIND_PODS: Action = ("create", "pods", "binding");
/// Timeout for the TLS handshake, and for the request of a client without a certificate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than the scheduler's 90 s, so that it is the one to close an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Warnings are rate-limited, because unauthenticated clients can cause them.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const EXPIRY_WARNING_DAYS: i64 = 30;
/// The first byte that a TLS client sends.
const TLS_HANDSHAKE: u8 = 0x16;

const NO_CERTIFICATE: &str = "DENIED: this cluster is secure, so the extender needs HTTPS and a \
    Kubernetes client certificate; see mete kube manifests --help";

/// The extender's TLS settings.
#[derive(Clone, Debug)]
pub struct ExtenderTls {
    /// The framework's credentials.
    pub credentials: Credentials,
    /// PEM file with the client CA. The default is the one that the API server publishes.
    pub client_authority: Option<PathBuf>,
}

impl ExtenderTls {
    /// Reads the client CA, and checks that the extender can serve with it.
    ///
    /// # Errors
    /// The CA or the framework's certificate is missing or damaged.
    pub async fn check(&self, client: &Client) -> Result<Vec<u8>, Error> {
        let authority = endpoint::client_authority(client, self.client_authority.as_ref()).await?;
        let acceptor = self.acceptor(&authority).await;
        acceptor.map_err(|error| Error::Listener(error.to_string()))?;
        Ok(authority)
    }

    /// An acceptor with the framework's current certificate.
    async fn acceptor(&self, client_authority: &[u8]) -> io::Result<tokio_rustls::TlsAcceptor> {
        let bundle = self.credentials.bundle().await?;
        let certificates = Certificates {
            chain: (bundle.certificate + &bundle.rotation.unwrap_or_default().chain()).into_bytes(),
            key: bundle.key.into_bytes(),
            client_authority: client_authority.to_vec(),
        };
        certificates.acceptor(true).map_err(io::Error::other)
    }

    /// Serves `routes` until it is dropped, which closes all connections.
    pub(crate) async fn serve(
        &self,
        client: &Client,
        listener: TcpListener,
        routes: Router,
    ) -> Result<(), Error> {
        let client_authority = loop {
            match self.check(client).await {
                Ok(authority) => break authority,
                Err(error) => tracing::warn!(%error, "cannot set up the extender's TLS; retrying"),
            }
            sleep(RETRY_INTERVAL).await;
        };
        let server = Arc::new(Server {
            tls: self.clone(),
            client_authority,
            client: client.clone(),
            reviews: Reviews::default(),
            routes: TowerToHyperService::new(routes),
            limits: Limits::default(),
            last_warning: Mutex::default(),
        });
        let mut connections = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((stream, from)) => {
                    connections.spawn(Arc::clone(&server).connection(stream, from));
                }
                Err(error) => {
                    tracing::warn!(%error, "the extender cannot accept a connection");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
            while connections.try_join_next().is_some() {}
        }
    }
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection with or without TLS.
type Stream = Box<dyn Io>;

/// The client, if it has a certificate, or the limit that it exceeds.
type Admitted = Result<Option<Subject>, String>;

struct Server {
    tls: ExtenderTls,
    client_authority: Vec<u8>,
    client: Client,
    reviews: Reviews,
    routes: TowerToHyperService<Router>,
    limits: Limits,
    last_warning: Mutex<Option<Instant>>,
}

impl Server {
    async fn connection(self: Arc<Self>, stream: TcpStream, from: SocketAddr) {
        let handshake = Box::pin(self.handshake(stream, from));
        let (stream, peer) = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(accepted)) => accepted,
            Ok(Err(error)) => return self.warn(from, &format!("TLS handshake failed: {error}")),
            Err(_elapsed) => return,
        };
        let idle = peer.as_ref().map_or(HANDSHAKE_TIMEOUT, |_| IDLE_TIMEOUT);
        let slot = match &peer {
            Some(peer) => self.limits.connect(peer.name.clone(), Class::Daemon),
            None => self.limits.connect(from.ip().to_string(), Class::Anonymous),
        };
        let service = service_fn(move |request: Request<Incoming>| {
            let (server, peer) = (Arc::clone(&self), slot.admit().map(|()| peer.clone()));
            async move { Ok::<_, !>(Box::pin(server.reply(peer, from, request)).await) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(idle)
            .serve_connection(TokioIo::new(stream), service);
        if let Err(error) = connection.await {
            tracing::debug!(%error, "extender connection failed");
        }
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> io::Result<(Stream, Option<Subject>)> {
        stream.set_nodelay(true)?;
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first != [TLS_HANDSHAKE] {
            return Ok((Box::new(stream) as Stream, None));
        }
        let acceptor = self.tls.acceptor(&self.client_authority).await?;
        let stream = acceptor.accept(stream).await?;
        let certificate = stream.get_ref().1.peer_certificates();
        let certificate = certificate.and_then(<[_]>::first);
        let now = mete_client::security::now().as_secs().cast_signed();
        if let Some(warning) = certificate.and_then(|it| expiry_warning(it, now)) {
            self.warn(from, &warning);
        }
        let peer = certificate.and_then(subject);
        Ok((Box::new(stream) as Stream, peer))
    }

    async fn reply(
        &self,
        peer: Admitted,
        from: SocketAddr,
        request: Request<Incoming>,
    ) -> Response {
        let close = [(header::CONNECTION, "close")];
        if request.uri().path() == "/healthz" {
            return (close, "ok").into_response();
        }
        self.route(peer, request)
            .await
            .unwrap_or_else(|(status, text)| {
                // The scheduler reports only the status.
                self.warn(from, &text);
                (status, close, text).into_response()
            })
    }

    async fn route(
        &self,
        peer: Admitted,
        request: Request<Incoming>,
    ) -> Result<Response, (StatusCode, String)> {
        let peer = peer.map_err(|why| (StatusCode::TOO_MANY_REQUESTS, format!("BUSY: {why}")))?;
        let peer = peer.ok_or_else(|| (StatusCode::UNAUTHORIZED, NO_CERTIFICATE.to_owned()))?;
        let review = self
            .reviews
            .is_allowed(&self.client, (peer.clone(), BIND_PODS), None);
        if !review
            .await
            .map_err(|why| (StatusCode::SERVICE_UNAVAILABLE, why))?
        {
            let text = format!(
                "DENIED: {:?} may not create pods/binding; a Kubernetes admin can bind it to the \
                 ClusterRole system:kube-scheduler",
                peer.name
            );
            return Err((StatusCode::FORBIDDEN, text));
        }
        let response = self.routes.call(request).await;
        response.map_err(|never| never)
    }

    fn warn(&self, from: SocketAddr, text: &str) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(%from, "extender client: {text}");
        }
    }
}

/// A warning if a DER certificate expires soon after the Unix time `now`.
fn expiry_warning(certificate: &[u8], now: i64) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let end = certificate.validity().not_after;
    (end.timestamp() - now < EXPIRY_WARNING_DAYS * 86_400)
        .then(|| format!("its certificate expires on {end}; renew it, or pods will stay pending"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_thirty_days_before_expiry() -> Result<(), rcgen::Error> {
        let mut params = rcgen::CertificateParams::new(Vec::<String>::new())?;
        params.not_after = rcgen::date_time_ymd(2030, 1, 31);
        let certificate = params.self_signed(&rcgen::KeyPair::generate()?)?;
        let on = |day| {
            let now = rcgen::date_time_ymd(2030, 1, day).unix_timestamp();
            expiry_warning(certificate.der(), now)
        };
        assert_eq!(on(1), None);
        assert!(on(2).is_some_and(|it| it.contains("2030")));
        Ok(())
    }
}

//! Opens connections to mete daemons, with TLS if there are credentials.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use mete_model::Span;
use mete_proto::access::v1::MemberKind;
use mete_proto::dial::{Dial, Dialing, SharedDial, TcpDial, endpoint};
use mete_proto::gathered::Gathered;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{self, CertificateError};
use tonic::codegen::http::Uri;
use tonic::codegen::{BoxFuture, Service, StdError};

/// The time to get credentials, perhaps through a slow name service, and for the handshake.
const TLS_TIMEOUT: Duration = Duration::from_secs(15);

/// A failure to connect that needs an operator, unlike an unreachable server.
// The inner errors are not sources, so that `root_cause` returns the whole message.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AuthError {
    /// The credentials at this location cannot be loaded.
    #[error("no credentials from {0}: {1}")]
    NoCredentials(String, std::io::Error),
    /// The TLS handshake failed.
    #[error(
        "the TLS handshake failed ({0}); the server may belong to an open cluster or another one"
    )]
    Handshake(std::io::Error),
    /// The server's certificate is not valid at this machine's time. Servers renew theirs, so one
    /// of the two clocks is wrong.
    #[error(
        "this machine's clock is at least {span} {side} the server's, which TLS does not allow"
    )]
    Clock {
        /// The distance from the certificate's validity.
        span: String,
        /// "ahead of" or "behind".
        side: &'static str,
    },
}

impl AuthError {
    pub(crate) fn of_handshake(error: std::io::Error) -> Self {
        let cause = error
            .get_ref()
            .and_then(|it| it.downcast_ref::<rustls::Error>());
        let (local, limit) = match cause {
            Some(rustls::Error::InvalidCertificate(
                CertificateError::ExpiredContext {
                    time,
                    not_after: limit,
                }
                | CertificateError::NotValidYetContext {
                    time,
                    not_before: limit,
                },
            )) => (time.as_secs(), limit.as_secs()),
            Some(_) | None => return Self::Handshake(error),
        };
        Self::clock(local, limit)
    }

    /// Takes both times in Unix seconds.
    pub(crate) fn clock(local: u64, remote: u64) -> Self {
        Self::Clock {
            span: Span::seconds(local.abs_diff(remote)).rough(),
            side: if local > remote { "ahead of" } else { "behind" },
        }
    }

    /// Searches an error and its sources.
    #[must_use]
    pub fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        // The `source` of an I/O error skips the error that it wraps.
        let found = match error.downcast_ref::<std::io::Error>() {
            Some(io) => io.get_ref().and_then(|it| it.downcast_ref::<Self>()),
            None => error.downcast_ref::<Self>(),
        };
        found.or_else(|| Self::find(error.source()?))
    }
}

/// Opens a connection to a master, an agent or a framework.
#[derive(Clone, Debug)]
pub struct Dialer {
    tcp: TcpDial,
    is_peer: bool,
    credentials: Option<Arc<dyn ClientTls>>,
}

pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// The client's side of mutual TLS. The layer above supplies it, because renewing a certificate
/// takes a connection of its own.
#[tonic::async_trait]
pub(crate) trait ClientTls: std::fmt::Debug + Send + Sync {
    /// A connector with the current certificate, and the name that `server` must prove.
    async fn connector(&self, server: MemberKind) -> std::io::Result<(TlsConnector, String)>;

    /// Takes the cross-certificate that a verified server presented. Returns whether the client has
    /// newer credentials as a result.
    async fn catch_up(&self, cross_certificate: &[u8]) -> bool;
}

impl Dialer {
    pub(crate) fn with_tls(credentials: Option<Arc<dyn ClientTls>>) -> Self {
        Self {
            tcp: TcpDial::default(),
            is_peer: false,
            credentials,
        }
    }

    /// Connects to a server that, with TLS, must prove to be a member of this kind.
    pub fn dial_as(&self, server: MemberKind, address: &str) -> Dialing {
        let for_tls = self
            .credentials
            .as_ref()
            .map_or(Duration::ZERO, |_| TLS_TIMEOUT.max(self.tcp.answer_timeout));
        let endpoint = endpoint(address, self.tcp.connect_timeout + for_tls);
        let (dialer, keepalive) = (self.clone(), self.tcp.answer_timeout);
        Box::pin(async move {
            let endpoint = endpoint?.keep_alive_timeout(keepalive);
            endpoint
                .connect_with_connector(Opener { dialer, server })
                .await
        })
    }

    /// Sets the longest time to establish a connection.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.tcp.connect_timeout = timeout;
        self
    }

    /// Sets how long a keepalive ping may go unanswered.
    #[must_use]
    pub fn keepalive_timeout(mut self, timeout: Duration) -> Self {
        self.tcp.answer_timeout = timeout;
        self
    }

    /// Marks connections as coming from another master; see [`crate::peer`].
    #[must_use]
    pub fn peer(mut self) -> Self {
        self.is_peer = true;
        self
    }

    /// Wraps the dialer for configurations, in which tests may substitute an in-memory one.
    #[must_use]
    pub fn shared(self) -> SharedDial {
        Arc::new(self)
    }
}

impl Dial for Dialer {
    fn dial(&self, address: &str) -> Dialing {
        self.dial_as(MemberKind::Master, address)
    }

    fn dial_node(&self, address: &str) -> Dialing {
        self.dial_as(MemberKind::Agent, address)
    }
}

#[derive(Clone)]
struct Opener {
    dialer: Dialer,
    server: MemberKind,
}

impl Opener {
    async fn open(self, address: Uri) -> Result<TokioIo<Box<dyn Io>>, StdError> {
        loop {
            if let Some(io) = self.clone().attempt(address.clone()).await? {
                return Ok(io);
            }
        }
    }

    /// `None` if the credentials turned out to predate a rotation of the CA, and were replaced.
    async fn attempt(self, address: Uri) -> Result<Option<TokioIo<Box<dyn Io>>>, StdError> {
        let Dialer {
            tcp,
            is_peer,
            credentials,
        } = self.dialer;
        let tls = match &credentials {
            Some(credentials) => Some(credentials.connector(self.server).await?),
            None => None,
        };
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        // The timeout is divided among a name's addresses, so a dead one leaves time for the next.
        connector.set_connect_timeout(Some(tcp.connect_timeout));
        let mut stream = connector.call(address).await?.into_inner();
        if is_peer {
            stream.write_all(crate::peer::GREETING).await?;
        }
        let mut io: Box<dyn Io> = Box::new(stream);
        if let Some((tls, server_name)) = tls {
            let handshake = tls.connect(server_name.try_into()?, io);
            let done = tokio::time::timeout(tcp.answer_timeout, handshake).await;
            let done = done.map_err(|_| "the TLS handshake timed out")?;
            let stream = Box::new(done.map_err(AuthError::of_handshake)?);
            let cross = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(|it| it.get(1))
                .map(|it| it.to_vec());
            if let (Some(credentials), Some(cross)) = (&credentials, cross)
                && credentials.catch_up(&cross).await
            {
                return Ok(None);
            }
            io = stream;
        }
        Ok(Some(TokioIo::new(if is_peer {
            io
        } else {
            Box::new(Gathered::new(io))
        })))
    }
}

impl Service<Uri> for Opener {
    type Response = TokioIo<Box<dyn Io>>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        Box::pin(self.clone().open(address))
    }
}

/// The default [`Dialer`], for configurations.
#[must_use]
pub fn dialer() -> SharedDial {
    Dialer::default().shared()
}

/// Connects to the master at `host:port` with the default [`Dialer`].
pub fn connect(address: &str) -> Dialing {
    Dialer::default().dial(address)
}

/// The innermost cause: "connection refused" says more than "transport error".
#[must_use]
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut last: &dyn std::error::Error = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Debug)]
    struct Missing;

    #[tonic::async_trait]
    impl ClientTls for Missing {
        async fn catch_up(&self, _: &[u8]) -> bool {
            false
        }

        async fn connector(&self, _: MemberKind) -> io::Result<(TlsConnector, String)> {
            let error = AuthError::NoCredentials("dir".to_owned(), io::Error::other("empty"));
            Err(io::Error::other(error))
        }
    }

    #[tokio::test]
    async fn auth_error_survives_transport() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let dialer = Dialer::with_tls(Some(Arc::new(Missing)));
        let error = dialer.dial(&address).await.expect_err("no credentials");
        assert!(matches!(
            AuthError::find(&error),
            Some(AuthError::NoCredentials(..))
        ));
        assert_eq!(root_cause(&error), "no credentials from dir: empty");
    }
}

//! Serves gRPC for every mete daemon, and attaches the [`Caller`] to each request.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_stream::Stream;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::server::{Connected, TcpIncoming};
use tonic::{Request, Status, transport};

/// The sender of a request. Handlers find it in the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The remote address; `None` if the connection is not TCP.
    pub address: Option<SocketAddr>,
    /// Who the caller has proved to be.
    pub identity: Identity,
}

/// What a connection proves about its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// The connection carries no credentials.
    Unauthenticated,
}

/// Accepts connections for a [`Server`] and sets `TCP_NODELAY` on them, so that a small response
/// does not wait for an acknowledgement. A master gets the same from [`crate::peer::sort`].
#[must_use]
pub fn incoming(listener: TcpListener) -> TcpIncoming {
    TcpIncoming::from(listener).with_nodelay(Some(true))
}

/// A gRPC server.
#[derive(Debug)]
pub struct Server {
    routes: Routes,
    transport: transport::Server,
}

impl Server {
    /// Creates a server without HTTP/2 keepalives, so that a suspended client keeps its streams.
    #[must_use]
    pub fn new(routes: Routes) -> Self {
        Self {
            routes,
            transport: transport::Server::builder(),
        }
    }

    /// Creates a master's server, which drops unresponsive clients and takes many calls at once.
    #[must_use]
    pub fn for_master(routes: Routes) -> Self {
        let transport = transport::Server::builder()
            .http2_keepalive_interval(Some(Duration::from_secs(5)))
            .http2_keepalive_timeout(Some(Duration::from_secs(3)))
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(4 << 20)
            .max_concurrent_streams(4_096)
            // Under load, many callers cancel before their call is accepted, which must not close
            // the shared connection. The bound limits the cost of a reset flood.
            .http2_max_pending_accept_reset_streams(Some(1_024));
        Self { routes, transport }
    }

    /// Serves the connections from `incoming`. Those that are open outlive the future.
    ///
    /// # Errors
    /// The transport failed.
    pub async fn serve<I, IO, E>(self, incoming: I) -> Result<(), transport::Error>
    where
        I: Stream<Item = Result<IO, E>>,
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let mut server = self.transport.layer(InterceptorLayer::new(attach_caller));
        let router = server.add_routes(self.routes);
        router.serve_with_incoming(incoming).await
    }

    /// Serves the connections from `incoming` until `shutdown`, then waits for open calls to end.
    ///
    /// # Errors
    /// The transport failed.
    pub async fn serve_until<I, IO, E>(
        self,
        incoming: I,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), transport::Error>
    where
        I: Stream<Item = Result<IO, E>>,
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let mut server = self.transport.layer(InterceptorLayer::new(attach_caller));
        let router = server.add_routes(self.routes);
        router
            .serve_with_incoming_shutdown(incoming, shutdown)
            .await
    }
}

fn attach_caller(mut request: Request<()>) -> Result<Request<()>, Status> {
    crate::owner::admit(request.remote_addr().zip(request.local_addr()))?;
    let caller = Caller {
        address: request.remote_addr(),
        identity: Identity::Unauthenticated,
    };
    request.extensions_mut().insert(caller);
    Ok(request)
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tonic::service::interceptor::InterceptedService;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;

    #[tokio::test]
    async fn a_served_request_carries_its_caller() {
        for is_master in [false, true] {
            let (sender, mut callers) = mpsc::channel(1);
            let record = move |request: Request<()>| {
                let caller = request.extensions().get::<Caller>().cloned();
                sender.try_send(caller).expect("only one request");
                Ok::<_, Status>(request)
            };
            let (_reporter, health) = tonic_health::server::health_reporter();
            let routes = Routes::new(InterceptedService::new(health, record));
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let own = listener.local_addr().expect("bound");
            let incoming = incoming(listener);
            if is_master {
                let never = std::future::pending::<()>();
                tokio::spawn(Server::for_master(routes).serve_until(incoming, never));
            } else {
                tokio::spawn(Server::new(routes).serve(incoming));
            }

            let channel = crate::connect(&own.to_string()).await.expect("it listens");
            let mut client = HealthClient::new(channel);
            let request = HealthCheckRequest::default();
            client.check(request).await.expect("an answer");

            let caller = callers.recv().await.flatten().expect("a caller");
            assert_eq!(caller.identity, Identity::Unauthenticated);
            let address = caller.address.expect("a TCP connection");
            assert!(address.ip().is_loopback() && address != own, "{address}");
        }
    }
}

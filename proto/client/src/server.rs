//! Serves gRPC for every mete daemon, behind a [`Guard`] in a secure cluster.

use std::any::Any;
use std::error::Error;
use std::pin::pin;
use std::time::Duration;

use mete_proto::gathered::Gathered;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::codegen::BoxFuture;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};
use tonic::{Request, Status, transport};

use crate::metrics::Timed;
use crate::peer::{ACCEPT_BACKOFF, ACCEPTED};
use crate::security::{Connection, Guard, Guarded};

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
    guard: Option<Guard>,
}

impl Server {
    /// Creates a server without HTTP/2 keepalives, so that a suspended client keeps its streams.
    #[must_use]
    pub fn new(routes: Routes) -> Self {
        Self {
            routes,
            transport: transport::Server::builder(),
            guard: None,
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
        Self {
            routes,
            transport,
            guard: None,
        }
    }

    /// With a guard, clients need TLS and a permission for each call.
    #[must_use]
    pub fn guarded(self, guard: Option<Guard>) -> Self {
        Self { guard, ..self }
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
        if let Some(guard) = self.guard.clone() {
            return self
                .serve_guarded(guard, incoming, std::future::pending())
                .await;
        }
        let server = self.transport.layer(InterceptorLayer::new(check_owner));
        server
            .serve_with_incoming(Timed(self.routes.prepare()), incoming)
            .await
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
        if let Some(guard) = self.guard.clone() {
            return self.serve_guarded(guard, incoming, shutdown).await;
        }
        let server = self.transport.layer(InterceptorLayer::new(check_owner));
        server
            .serve_with_incoming_shutdown(Timed(self.routes.prepare()), incoming, shutdown)
            .await
    }

    /// Each handshake has its own task, so one that stalls delays no other.
    async fn serve_guarded<I, IO, E>(
        self,
        guard: Guard,
        incoming: I,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), transport::Error>
    where
        I: Stream<Item = Result<IO, E>>,
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        let (ready, connections) = mpsc::channel(ACCEPTED);
        let accepting = async move {
            let mut incoming = pin!(incoming.map(Result::ok));
            while let Some(accepted) = incoming.next().await {
                let Some(io) = accepted else {
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                };
                let info = io.connect_info();
                let address = (&info as &dyn Any)
                    .downcast_ref()
                    .and_then(TcpConnectInfo::remote_addr)
                    .map(|it| std::net::SocketAddr::new(it.ip().to_canonical(), it.port()));
                let (handshake, ready) = (
                    guard.clone().accept(Box::new(io), address),
                    ready.downgrade(),
                );
                crate::spawn(async move {
                    match (handshake.await, ready.upgrade()) {
                        (Ok(connection), Some(ready)) => drop(ready.send(connection).await),
                        (Ok(_), None) => {}
                        (Err(error), _) => tracing::debug!(%error, ?address, "handshake failed"),
                    }
                });
            }
        };
        let accepting = async {
            tokio::select! {
                () = accepting => Ok(()),
                () = shutdown => Ok(()),
            }
        };
        tokio::try_join!(accepting, self.serve_connections(connections)).map(drop)
    }

    /// Serves until the channel closes, then waits for open calls. It is boxed, so that it is
    /// compiled once.
    fn serve_connections(
        self,
        connections: mpsc::Receiver<Connection>,
    ) -> BoxFuture<(), transport::Error> {
        let connections = ReceiverStream::new(connections)
            .map(Gathered::new)
            .map(std::io::Result::Ok);
        let (routes, never) = (
            Timed(Guarded(self.routes.prepare())),
            std::future::pending(),
        );
        Box::pin(
            self.transport
                .serve_with_incoming_shutdown(routes, connections, never),
        )
    }
}

fn check_owner(request: Request<()>) -> Result<Request<()>, Status> {
    crate::owner::admit(request.remote_addr().zip(request.local_addr()))?;
    Ok(request)
}

#[cfg(test)]
mod tests {
    use tonic::service::interceptor::InterceptedService;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;
    use crate::security::Credentials;
    use crate::security::pki::Authority;
    use crate::security::wire::{MemberKind, Subject};
    use crate::{Caller, Dialer};

    #[tokio::test]
    async fn a_served_request_carries_its_caller() {
        let bundle = Authority::generate().expect("a CA").bundle();
        let master = Some(Credentials::in_memory(bundle, Vec::new()));
        for (is_master, credentials) in [
            (false, None),
            (true, None),
            (false, master.clone()),
            (true, master),
        ] {
            let guard = credentials.clone().map(Guard::new);
            let expected = guard.as_ref().map(|_| MemberKind::Master);
            let (sender, mut callers) = mpsc::channel(1);
            let record = move |request: Request<()>| {
                let caller = Caller::of(&request);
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
                tokio::spawn(
                    Server::for_master(routes)
                        .guarded(guard)
                        .serve_until(incoming, never),
                );
            } else {
                tokio::spawn(Server::new(routes).guarded(guard).serve(incoming));
            }

            let dialing = Dialer::new(credentials).dial_as(MemberKind::Master, &own.to_string());
            let channel = dialing.await.expect("it listens");
            let mut client = HealthClient::new(channel);
            let request = HealthCheckRequest::default();
            client.check(request).await.expect("an answer");

            let caller = callers.recv().await.expect("a caller");
            assert_eq!(caller.subject().map(Subject::kind), expected);
        }
    }
}

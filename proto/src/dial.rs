//! Opens gRPC channels. The [`Dial`] trait lets tests replace TCP with in-memory connections.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use crate::gathered::Gathered;

/// A keepalive timeout for clients that can try another master.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// A pending connection.
pub type Dialing = Pin<Box<dyn Future<Output = Result<Channel, tonic::transport::Error>> + Send>>;

/// Opens channels to addresses of the form `host:port`.
pub trait Dial: Send + Sync + std::fmt::Debug {
    /// Connects, or fails within the connect timeout.
    fn dial(&self, address: &str) -> Dialing;

    /// Connects to an agent. In a secure cluster, [`Dial::dial`] accepts only a master.
    fn dial_node(&self, address: &str) -> Dialing {
        self.dial(address)
    }
}

/// A shared [`Dial`].
pub type SharedDial = Arc<dyn Dial>;

/// Plain TCP with the keepalive settings of every mete connection.
#[derive(Clone, Copy, Debug)]
pub struct TcpDial {
    /// Longest time to establish a connection.
    pub connect_timeout: Duration,
    /// The keepalive timeout: an unanswered ping closes the connection after this long.
    pub answer_timeout: Duration,
}

impl Default for TcpDial {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            answer_timeout: ANSWER_TIMEOUT,
        }
    }
}

impl Dial for TcpDial {
    fn dial(&self, address: &str) -> Dialing {
        let endpoint = endpoint(address, self.connect_timeout);
        let connector = Connector::new(self.connect_timeout);
        let answer_timeout = self.answer_timeout;
        Box::pin(async move {
            let endpoint = endpoint?.keep_alive_timeout(answer_timeout);
            endpoint.connect_with_connector(connector).await
        })
    }
}

/// Opens connections that coalesce writes.
#[derive(Clone, Debug)]
struct Connector(HttpConnector);

impl Connector {
    fn new(timeout: Duration) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        // The timeout is divided among a name's addresses, so a dead one leaves time for the next.
        tcp.set_connect_timeout(Some(timeout));
        Self(tcp)
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Gathered<TcpStream>>;
    type Error = <HttpConnector as Service<Uri>>::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let connecting = self.0.call(address);
        Box::pin(async move {
            let stream = connecting.await?.into_inner();
            Ok(TokioIo::new(Gathered::new(stream)))
        })
    }
}

/// The endpoint settings of every mete connection, whatever its transport.
///
/// # Errors
/// `address` is invalid.
pub fn endpoint(
    address: &str,
    connect_timeout: Duration,
) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    Ok(endpoint
        .connect_timeout(connect_timeout)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(ANSWER_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20))
}

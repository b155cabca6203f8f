//! Proxies exec, attach and port-forward. The client's upgrade request goes through the agent to
//! the runtime's streaming server, and bytes are then copied unchanged, whether SPDY or WebSocket.

use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use mete_sdk::node::groups::{Opened, Tunnel, TunnelAttach, TunnelExec};
use tokio::io::copy_bidirectional;

use super::{HttpResponse, PodRun, Query, Refusal, Server};

fn bad_gateway(error: impl std::fmt::Display) -> Refusal {
    let text = format!("cannot open a stream to the container: {error}");
    Refusal(StatusCode::BAD_GATEWAY, text)
}

impl Server {
    /// `/exec` and `/attach`.
    pub(super) async fn session(
        &self,
        request: Request<Incoming>,
        target: PodRun,
        container: &str,
        is_exec: bool,
    ) -> Result<HttpResponse, Refusal> {
        let query = Query::of(&request);
        let container = container.to_owned();
        let terminal = query.is_set("tty");
        let (stdin, stdout) = (query.is_set("input"), query.is_set("output"));
        // A terminal merges stderr into stdout.
        let stderr = query.is_set("error") && !terminal;
        if !stdin && !stdout && !stderr {
            return Err(Refusal::bad(
                "at least one of the query parameters input, output and error must be set",
            ));
        }
        let to = if is_exec {
            let command = query.all("command").to_vec();
            if command.is_empty() {
                return Err(Refusal::bad("command is missing"));
            }
            Tunnel::Exec(TunnelExec {
                container,
                command,
                stdin,
                stdout,
                stderr,
                terminal,
            })
        } else {
            Tunnel::Attach(TunnelAttach {
                container,
                stdin,
                stdout,
                stderr,
                terminal,
            })
        };
        self.proxy(request, &target, to).await
    }

    /// `/portForward`: over SPDY the ports are named within the stream.
    pub(super) async fn ports(
        &self,
        request: Request<Incoming>,
        target: PodRun,
    ) -> Result<HttpResponse, Refusal> {
        let query = Query::of(&request);
        let ports = query.all("port").iter().chain(query.all("ports"));
        let ports = ports.flat_map(|ports| ports.split(','));
        let ports: Result<Vec<u16>, _> = ports.map(str::parse).collect();
        let ports = ports.map_err(|_| Refusal::bad("port must be from 1 to 65535"))?;
        self.proxy(request, &target, Tunnel::Ports(ports)).await
    }

    async fn proxy(
        &self,
        mut request: Request<Incoming>,
        target: &PodRun,
        to: Tunnel,
    ) -> Result<HttpResponse, Refusal> {
        if !request.headers().contains_key(header::UPGRADE) {
            return Err(Refusal::bad("the request must have an Upgrade header"));
        }
        let agent = &self.node.agent;
        let opened = agent
            .tunnel(&self.node.framework_id, &target.run, to)
            .await?;
        let upstream = forward(&request, opened).await?;
        if upstream.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(upstream.map(|body| body.map_err(std::io::Error::other).boxed()));
        }
        let mut response = Response::new(Empty::new().map_err(|never| never).boxed());
        *response.status_mut() = upstream.status();
        *response.headers_mut() = upstream.headers().clone();
        let client = hyper::upgrade::on(&mut request);
        let upstream = hyper::upgrade::on(upstream);
        mete_client::spawn(async move {
            let (Ok(client), Ok(upstream)) = tokio::join!(client, upstream) else {
                return;
            };
            let (mut client, mut upstream) = (TokioIo::new(client), TokioIo::new(upstream));
            // Either side can close the stream.
            let _closed = copy_bidirectional(&mut client, &mut upstream).await;
        });
        Ok(response)
    }
}

/// Forwards the client's request to the runtime's streaming URL.
async fn forward(
    request: &Request<Incoming>,
    opened: Opened,
) -> Result<Response<Incoming>, Refusal> {
    let url: Uri = opened.url.parse().map_err(bad_gateway)?;
    let stream = TokioIo::new(opened.stream);
    let (mut sender, connection) = http1::handshake(stream).await.map_err(bad_gateway)?;
    mete_client::spawn(async move {
        // Errors surface through the sender or the upgraded stream.
        let _closed = connection.with_upgrades().await;
    });
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let mut forwarded = Request::builder().method(request.method()).uri(path);
    if let Some(headers) = forwarded.headers_mut() {
        headers.clone_from(request.headers());
        let host = url.authority().map_or("", |authority| authority.as_str());
        headers.insert(header::HOST, host.parse().map_err(bad_gateway)?);
        headers.remove(header::AUTHORIZATION);
    }
    let forwarded = forwarded.body(Empty::<Bytes>::new()).map_err(bad_gateway)?;
    sender.send_request(forwarded).await.map_err(bad_gateway)
}

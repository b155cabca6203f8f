//! Proxies exec, attach and port-forward. The client's upgrade request goes through the agent to
//! the runtime's streaming server, and bytes are then copied unchanged, whether SPDY or WebSocket.

use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use mete_sdk::node::groups::{Opened, Tunnel, TunnelAttach, TunnelExec};
use tokio::io::copy_bidirectional;

use super::{Answer, Found, Query, Refusal, Server};

fn broken(error: impl std::fmt::Display) -> Refusal {
    let text = format!("cannot open a stream to the container: {error}");
    Refusal(StatusCode::BAD_GATEWAY, text)
}

impl Server {
    /// `/exec` and `/attach`.
    pub(super) async fn session(
        &self,
        request: Request<Incoming>,
        found: Found,
        container: &str,
        is_exec: bool,
    ) -> Result<Answer, Refusal> {
        let query = Query::of(&request);
        let container = container.to_owned();
        let terminal = query.is_set("tty");
        let (stdin, stdout) = (query.is_set("input"), query.is_set("output"));
        // With a terminal both are one.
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
        self.pass_on(request, &found, to).await
    }

    /// `/portForward`: over SPDY the ports are named within the stream.
    pub(super) async fn ports(
        &self,
        request: Request<Incoming>,
        found: Found,
    ) -> Result<Answer, Refusal> {
        let query = Query::of(&request);
        let ports = query.all("port").iter().chain(query.all("ports"));
        let ports = ports.flat_map(|ports| ports.split(','));
        let ports: Result<Vec<u16>, _> = ports.map(str::parse).collect();
        let ports = ports.map_err(|_| Refusal::bad("port must be from 1 to 65535"))?;
        self.pass_on(request, &found, Tunnel::Ports(ports)).await
    }

    async fn pass_on(
        &self,
        mut request: Request<Incoming>,
        found: &Found,
        to: Tunnel,
    ) -> Result<Answer, Refusal> {
        if !request.headers().contains_key(header::UPGRADE) {
            return Err(Refusal::bad("the request must have an Upgrade header"));
        }
        let agent = &self.node.agent;
        let opened = agent
            .tunnel(&self.node.framework_id, &found.run, to)
            .await?;
        let theirs = ask(&request, opened).await?;
        if theirs.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(theirs.map(|body| body.map_err(std::io::Error::other).boxed()));
        }
        let mut answer = Response::new(Empty::new().map_err(|never| match never {}).boxed());
        *answer.status_mut() = theirs.status();
        *answer.headers_mut() = theirs.headers().clone();
        let ours = hyper::upgrade::on(&mut request);
        let theirs = hyper::upgrade::on(theirs);
        tokio::spawn(async move {
            let (Ok(ours), Ok(theirs)) = tokio::join!(ours, theirs) else {
                return;
            };
            let (mut ours, mut theirs) = (TokioIo::new(ours), TokioIo::new(theirs));
            // Whoever leaves ends it for both.
            let _left = copy_bidirectional(&mut ours, &mut theirs).await;
        });
        Ok(answer)
    }
}

/// Forwards the client's request to the runtime's streaming URL.
async fn ask(request: &Request<Incoming>, opened: Opened) -> Result<Response<Incoming>, Refusal> {
    let url: Uri = opened.url.parse().map_err(broken)?;
    let stream = TokioIo::new(opened.stream);
    let (mut sender, connection) = http1::handshake(stream).await.map_err(broken)?;
    tokio::spawn(async move {
        // Its end is seen by who uses it.
        let _over = connection.with_upgrades().await;
    });
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let mut passed = Request::builder().method(request.method()).uri(path);
    if let Some(headers) = passed.headers_mut() {
        headers.clone_from(request.headers());
        let host = url.authority().map_or("", |authority| authority.as_str());
        headers.insert(header::HOST, host.parse().map_err(broken)?);
        headers.remove(header::AUTHORIZATION);
    }
    let passed = passed.body(Empty::<Bytes>::new()).map_err(broken)?;
    sender.send_request(passed).await.map_err(broken)
}

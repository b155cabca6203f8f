//! Executes the action of a probe or lifecycle hook: exec, HTTP GET, TCP connect, gRPC health check
//! or sleep. The caller decides what the outcome means.

use std::io;
use std::time::Duration;

use mete_model::container::{Action, HttpGet};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::client::{Client, CriError};
use super::tls;

/// Extra time for the runtime to kill a command that timed out and report it.
const EXEC_SLACK: Duration = Duration::from_secs(3);
/// Maximum size of a response head.
const MAX_HEAD_LEN: usize = 16 << 10;
/// Maximum number of same-host redirects.
const MAX_REDIRECTS: usize = 10;
/// Characters of a failed command's output that are reported.
const MAX_OUTPUT_LEN: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Good,
    Bad(String),
    /// The action could not be tried, so the container's health is unknown.
    Unknown,
}

/// The container that an action is aimed at.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) client: Client,
    /// The container runtime's id.
    pub(super) container: String,
    /// The pod's IP address.
    pub(super) address: String,
}

impl Target {
    /// Executes the action with a timeout.
    pub(super) async fn act(&self, action: &Action, limit: Duration) -> Outcome {
        if let Action::Exec(command) = action {
            return self.exec(command, limit).await;
        }
        let host = |host: &String| match host.is_empty() {
            true => self.address.clone(),
            false => host.clone(),
        };
        let tried = timeout(limit, async {
            match action {
                Action::Exec(_) => Ok(()),
                Action::Http(get) => http(get, &host(&get.host)).await,
                Action::Tcp { host: name, port } => {
                    let connected = TcpStream::connect((host(name), *port)).await;
                    connected.map(drop).map_err(|error| error.to_string())
                }
                Action::Grpc { port, service } => grpc(&self.address, *port, service).await,
                Action::Sleep(span) => {
                    sleep(Duration::from(*span)).await;
                    Ok(())
                }
            }
        });
        match tried.await {
            Ok(Ok(())) => Outcome::Good,
            Ok(Err(why)) => Outcome::Bad(why),
            Err(_late) => Outcome::Bad(format!("timed out after {limit:?}")),
        }
    }

    async fn exec(&self, command: &[String], limit: Duration) -> Outcome {
        let call = self.client.exec_sync(&self.container, command, limit);
        match timeout(limit.saturating_add(EXEC_SLACK), call).await {
            Ok(Ok(answer)) if answer.exit_code == 0 => Outcome::Good,
            Ok(Ok(answer)) => {
                let output = [answer.stdout, answer.stderr].concat();
                let output = String::from_utf8_lossy(&output);
                let said: String = output.trim().chars().take(MAX_OUTPUT_LEN).collect();
                Outcome::Bad(format!("exit code {}: {said}", answer.exit_code))
            }
            // The status code of a timeout differs between containerd releases.
            Ok(Err(failed)) if failed.to_string().contains("exceeded") => {
                Outcome::Bad(format!("the command timed out after {limit:?}"))
            }
            Ok(Err(CriError::Unavailable(_))) => Outcome::Unknown,
            Ok(Err(failed)) => Outcome::Bad(failed.to_string()),
            Err(_late) => Outcome::Unknown,
        }
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

async fn http(get: &HttpGet, host: &str) -> Result<(), String> {
    let mut path = get.path.clone();
    for _ in 0..=MAX_REDIRECTS {
        let head = ask(get, host, &path);
        let head = head.await.map_err(|error| error.to_string())?;
        let (status, location) = read_head(&head).ok_or("the response is not HTTP")?;
        match (status, location) {
            (300..=399, Some(next)) if next.starts_with('/') && !next.starts_with("//") => {
                path = next;
            }
            (200..=399, _) => return Ok(()),
            _ => return Err(format!("HTTP status {status}")),
        }
    }
    Err(format!("more than {MAX_REDIRECTS} redirects"))
}

/// The head of the answer to a GET.
async fn ask(get: &HttpGet, host: &str, path: &str) -> io::Result<String> {
    let authority = authority(host, get.port);
    let slash = if path.starts_with('/') { "" } else { "/" };
    let mut request = format!("GET {slash}{path} HTTP/1.1\r\n");
    let has = |name: &str| {
        get.headers
            .iter()
            .any(|(own, _)| own.eq_ignore_ascii_case(name))
    };
    for (name, usual) in [
        ("Host", &*authority),
        ("User-Agent", "mete"),
        ("Accept", "*/*"),
    ] {
        if !has(name) {
            request.push_str(&format!("{name}: {usual}\r\n"));
        }
    }
    for (name, value) in &get.headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    request.push_str("Connection: close\r\n\r\n");
    let stream = TcpStream::connect(&authority).await?;
    if get.tls {
        exchange(tls::open(host, stream).await?, &request).await
    } else {
        exchange(stream, &request).await
    }
}

/// Sends a request and takes the head of the answer.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
) -> io::Result<String> {
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut head = Vec::new();
    let mut piece = [0; 1024];
    while !head.windows(4).any(|four| four == b"\r\n\r\n") && head.len() < MAX_HEAD_LEN {
        let read = stream.read(&mut piece).await?;
        if read == 0 {
            break;
        }
        head.extend(piece.iter().take(read));
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

/// Parses the status code and the `Location` header.
fn read_head(head: &str) -> Option<(u16, Option<String>)> {
    let mut lines = head.split("\r\n");
    let mut first = lines.next()?.split(' ');
    first.next().filter(|word| word.starts_with("HTTP/"))?;
    let status = first.next()?.parse().ok()?;
    let mut headers = lines.filter_map(|line| line.split_once(':'));
    let location = headers.find(|(name, _)| name.eq_ignore_ascii_case("location"));
    Some((status, location.map(|(_, to)| to.trim().to_owned())))
}

async fn grpc(host: &str, port: u16, service: &str) -> Result<(), String> {
    let told = |error: &dyn std::error::Error| error.to_string();
    let endpoint = Endpoint::from_shared(format!("http://{}", authority(host, port)));
    let channel = endpoint.map_err(|error| told(&error))?.connect().await;
    let mut health = HealthClient::new(channel.map_err(|error| told(&error))?);
    let request = HealthCheckRequest {
        service: service.to_owned(),
    };
    let answer = health.check(request).await;
    let status = answer
        .map_err(|status| status.message().to_owned())?
        .into_inner()
        .status();
    match status {
        ServingStatus::Serving => Ok(()),
        ServingStatus::Unknown | ServingStatus::NotServing | ServingStatus::ServiceUnknown => {
            Err(format!("gRPC health status {}", status.as_str_name()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_read_by_its_first_line_and_where_it_leads() {
        let answer = "HTTP/1.1 302 Found\r\nServer: x\r\nlocation: /next\r\n\r\n";
        assert_eq!(read_head(answer), Some((302, Some("/next".to_owned()))));
        assert_eq!(read_head("HTTP/1.0 200 OK\r\n\r\n"), Some((200, None)));
        assert_eq!(read_head("SSH-2.0-x\r\n"), None);
        assert_eq!(authority("fd00::1", 80), "[fd00::1]:80");
    }
}

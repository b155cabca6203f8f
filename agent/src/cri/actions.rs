//! Executes the action of a probe or lifecycle hook: exec, HTTP GET, TCP connect, gRPC health check
//! or sleep. The caller decides what the outcome means.

use std::io;
use std::time::Duration;

use mete_model::container::{Action, HttpGet};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::codegen::http::{HeaderName, HeaderValue};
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
/// The ASCII characters that would break a request line. `%` is kept: a path may be escaped already.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ');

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
                let excerpt: String = output.trim().chars().take(MAX_OUTPUT_LEN).collect();
                Outcome::Bad(format!("exit code {}: {excerpt}", answer.exit_code))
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
        let head = send_get(get, host, &path);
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

/// Sends a GET and returns the head of the response.
async fn send_get(get: &HttpGet, host: &str, path: &str) -> io::Result<String> {
    let authority = authority(host, get.port);
    let request = request(get, &authority, path)?;
    let stream = TcpStream::connect(&authority).await?;
    if get.tls {
        exchange(tls::open(host, stream).await?, &request).await
    } else {
        exchange(stream, &request).await
    }
}

/// Formats a GET request, escaping its path and refusing invalid headers.
///
/// hyper is not used because it rejects a response that arrives before the request is written,
/// which is how minimal servers such as `echo ... | nc -l` answer.
fn request(get: &HttpGet, authority: &str, path: &str) -> io::Result<String> {
    let path = utf8_percent_encode(path.strip_prefix('/').unwrap_or(path), ESCAPED);
    let mut request = format!("GET /{path} HTTP/1.1\r\n");
    let has = |name: &str| {
        get.headers
            .iter()
            .any(|(own, _)| own.eq_ignore_ascii_case(name))
    };
    let defaults = [
        ("Host", authority),
        ("User-Agent", "mete"),
        ("Accept", "*/*"),
    ];
    let defaults = defaults.into_iter().filter(|(name, _)| !has(name));
    let own = get
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    for (name, value) in defaults.chain(own) {
        if HeaderName::from_bytes(name.as_bytes()).is_err()
            || HeaderValue::from_bytes(value.as_bytes()).is_err()
        {
            return Err(io::Error::other(format!("invalid HTTP header {name:?}")));
        }
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    Ok(request + "Connection: close\r\n\r\n")
}

/// Sends a request and reads the head of the response.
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
    let describe = |error: &dyn std::error::Error| error.to_string();
    let endpoint = Endpoint::from_shared(format!("http://{}", authority(host, port)));
    let channel = endpoint.map_err(|error| describe(&error))?.connect().await;
    let mut health = HealthClient::new(channel.map_err(|error| describe(&error))?);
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
    fn parses_status_and_location() {
        let answer = "HTTP/1.1 302 Found\r\nServer: x\r\nlocation: /next\r\n\r\n";
        assert_eq!(read_head(answer), Some((302, Some("/next".to_owned()))));
        assert_eq!(read_head("HTTP/1.0 200 OK\r\n\r\n"), Some((200, None)));
        assert_eq!(read_head("SSH-2.0-x\r\n"), None);
        assert_eq!(authority("fd00::1", 80), "[fd00::1]:80");
    }

    #[test]
    fn request_escapes_path_and_validates_headers() {
        let with = |name: &str, value: &str| {
            let get = HttpGet {
                host: String::new(),
                port: 80,
                path: "a b/c%2F?d=\r\n".to_owned(),
                headers: vec![(name.to_owned(), value.to_owned())],
                tls: false,
            };
            request(&get, "pod:80", &get.path).map_err(|error| error.to_string())
        };
        let expected = "GET /a%20b/c%2F?d=%0D%0A HTTP/1.1\r\nHost: pod:80\r\nUser-Agent: mete\r\n\
                        accept: text/plain\r\nConnection: close\r\n\r\n";
        assert_eq!(with("accept", "text/plain"), Ok(expected.to_owned()));
        for (name, value) in [("A", "b\r\nC: d"), ("A\nB", "c"), ("A B", "c"), ("", "c")] {
            assert_eq!(
                with(name, value),
                Err(format!("invalid HTTP header {name:?}"))
            );
        }
    }
}

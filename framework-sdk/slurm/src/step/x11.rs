//! Forwards X11 from a step's tasks to the display of its `srun`, over the step's own links.

mod tunnel;

use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::Duration;

use mete_jobs::step_helper::Sender;
use mete_jobs::submit::export::Environment;
use mete_proto::exec::STEPS;
use tempfile::NamedTempFile;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::time::{sleep, timeout};

pub(super) use self::tunnel::{Message, Tunnel};
use super::strerror;
use super::wire::{Reply, Request};
use crate::options::Options;

/// The variable through which the steps of a job inherit `--x11`.
pub(crate) const VARIABLE: &str = "METE_X11";

const PROTOCOL: &str = "MIT-MAGIC-COOKIE-1";
const FIRST_PORT: u16 = 6000;
/// As for OpenSSH, the lower numbers are left to real servers.
const NUMBERS: std::ops::Range<u16> = 10..1000;
const GREETING_TIMEOUT: Duration = Duration::from_secs(30);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The caller's X server.
#[derive(Clone, Debug)]
pub(crate) struct Display {
    /// Empty for a local socket.
    host: String,
    number: u16,
    cookie: Vec<u8>,
    /// `all`, `first` or `last`.
    pub(crate) nodes: &'static str,
}

impl Display {
    /// `None` without `--x11`, or if it is only inherited and this node has no display.
    pub(crate) fn of(options: &Options) -> Result<Option<Self>, String> {
        let nodes = match options.get("x11").map(str::to_lowercase).as_deref() {
            None => return Ok(None),
            Some("" | "all") => "all",
            Some("first" | "batch") => "first",
            Some("last") => "last",
            Some(other) => return Err(format!("Invalid --x11 specification '{other}'")),
        };
        match Self::find(nodes) {
            Err(_) if !options.on_command_line("x11") => Ok(None),
            found => found.map(Some),
        }
    }

    fn find(nodes: &'static str) -> Result<Self, String> {
        let name = std::env::var("DISPLAY").ok().filter(|it| !it.is_empty());
        let name = name.ok_or("No DISPLAY variable set, cannot setup x11 forwarding.")?;
        let parts = name.rsplit_once(':').and_then(|(host, rest)| {
            let number: u16 = rest.split('.').next()?.parse().ok()?;
            number.checked_add(FIRST_PORT).map(|_| (host, number))
        });
        let (host, number) = parts.ok_or_else(|| format!("DISPLAY={name} is not HOST:NUMBER"))?;
        // Reading needs no lock, and many steps may start at once.
        let listed = Command::new("xauth")
            .args(["-i", "list", &name])
            .stdin(Stdio::null())
            .output();
        let listed = listed.map_err(|it| format!("--x11 cannot run xauth: {}", strerror(&it)))?;
        let cookie = String::from_utf8_lossy(&listed.stdout)
            .lines()
            .find_map(|line| {
                let hex = line.split_once(PROTOCOL)?.1.trim();
                let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
                let bytes: Option<Vec<u8>> = (0..hex.len()).step_by(2).map(byte).collect();
                bytes.filter(|it| !it.is_empty())
            });
        Ok(Self {
            host: if host == "unix" { "" } else { host }.to_owned(),
            number,
            cookie: cookie
                .ok_or_else(|| format!("xauth has no magic cookie for DISPLAY={name}"))?,
            nodes,
        })
    }

    /// The cookie for one of a job's `count` nodes, if that gets a display.
    pub(super) fn cookie_for(&self, node: usize, count: usize) -> Option<Vec<u8>> {
        let is_chosen = match self.nodes {
            "first" => node == 0,
            "last" => node + 1 == count,
            _ => true,
        };
        is_chosen.then(|| self.cookie.clone())
    }

    /// The end of the tunnel in `srun`, for one node.
    pub(super) fn tunnel(&self, helper: Sender) -> impl Fn(Message, Vec<u8>) + use<> {
        let tunnel =
            Tunnel::new(move |it, bytes| helper.send_bytes(&Request::X11(it), bytes, None));
        let (host, number) = (self.host.clone(), self.number);
        move |message, bytes| {
            if let Message::Open(id) = message {
                if host.is_empty() {
                    tunnel.attach(id, UnixStream::connect(format!("/tmp/.X11-unix/X{number}")));
                } else {
                    let address = (host.clone(), FIRST_PORT + number);
                    tunnel.attach(id, async { undelayed(TcpStream::connect(address).await?) });
                }
            }
            tunnel.receive(message, bytes);
        }
    }
}

/// X11 makes many small round trips.
fn undelayed(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true).map(|()| stream)
}

/// The display that a node's tasks see.
pub(super) struct Proxy {
    pub tunnel: Tunnel,
    _authority: NamedTempFile,
}

impl Proxy {
    /// Listens on a free display, and names it in the tasks' variables.
    pub(super) fn start(
        cookie: Vec<u8>,
        variables: &mut Environment,
        srun: Sender,
    ) -> io::Result<Self> {
        // A port, because the tasks may have another /tmp.
        let bind = |number| {
            let address = (Ipv4Addr::LOCALHOST, FIRST_PORT + number);
            Some((number, std::net::TcpListener::bind(address).ok()?))
        };
        let free = NUMBERS.into_iter().find_map(bind);
        let (number, listener) = free.ok_or_else(|| io::Error::other("no X11 display is free"))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let authority = write_authority(number, &cookie)?;
        variables.extend([
            // With `localhost`, clients would first send the cookie to ::1, where another user may listen.
            ("DISPLAY".to_owned(), format!("127.0.0.1:{number}.0")),
            (
                "XAUTHORITY".to_owned(),
                authority.path().display().to_string(),
            ),
        ]);
        let tunnel = Tunnel::new(move |it, bytes| srun.send_bytes(&Reply::X11(it), bytes, None));
        mete_client::spawn(accept(listener, cookie, tunnel.clone()));
        Ok(Self {
            tunnel,
            _authority: authority,
        })
    }
}

/// A file of its own avoids the lock on `~/.Xauthority`, which all nodes would share.
fn write_authority(number: u16, cookie: &[u8]) -> io::Result<NamedTempFile> {
    const ANY_ADDRESS: [u8; 4] = [0xff, 0xff, 0, 0];
    let directory = std::env::var_os(STEPS).ok_or(io::ErrorKind::NotFound)?;
    let mut file = NamedTempFile::with_prefix_in("Xauthority-", directory)?;
    file.write_all(&ANY_ADDRESS)?;
    for field in [number.to_string().as_bytes(), PROTOCOL.as_bytes(), cookie] {
        let length = u16::try_from(field.len()).map_err(io::Error::other)?;
        file.write_all(&[&length.to_be_bytes(), field].concat())?;
    }
    Ok(file)
}

async fn accept(listener: TcpListener, cookie: Vec<u8>, tunnel: Tunnel) {
    for id in 0..=u64::MAX {
        let Ok((mut client, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let (cookie, tunnel) = (cookie.clone(), tunnel.clone());
        mete_client::spawn(async move {
            if let Ok(Ok(greeting)) =
                timeout(GREETING_TIMEOUT, greeting(&mut client, &cookie)).await
            {
                tunnel.open(id, &greeting, async { undelayed(client) });
            }
        });
    }
}

/// Reads a client's first message, if it has the cookie. The server cannot be left to check that: it
/// may trust every connection from `srun`, while all users of the node can reach the port.
async fn greeting(client: &mut TcpStream, cookie: &[u8]) -> io::Result<Vec<u8>> {
    const HEADER: usize = 12;
    let mut bytes = vec![0; HEADER];
    client.read_exact(&mut bytes).await?;
    let read = if bytes[0] == b'B' {
        u16::from_be_bytes
    } else {
        u16::from_le_bytes
    };
    let [name, data] = [6, 8].map(|at| usize::from(read([bytes[at], bytes[at + 1]])));
    if (name, data) != (PROTOCOL.len(), cookie.len()) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let start = HEADER + name.next_multiple_of(4);
    bytes.resize(start + data, 0);
    client.read_exact(&mut bytes[HEADER..]).await?;
    // In constant time.
    let difference = bytes[start..]
        .iter()
        .zip(cookie)
        .fold(0, |all, (a, b)| all | (a ^ b));
    if difference != 0 {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(bytes)
}

//! Finds out whether the host of an unreachable agent still answers on the agent's port.
//!
//! A refused connection is an answer: the kernel runs, and so may the tasks.

use std::io::{self, ErrorKind};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The time between probes, and the time that each one waits.
const INTERVAL: Duration = Duration::from_secs(10);

/// Probes until it is dropped.
pub(super) struct HostProbe {
    answered: watch::Receiver<Instant>,
    _task: JoinSet<()>,
}

impl HostProbe {
    pub(super) fn start(address: String) -> Self {
        let (sender, answered) = watch::channel(Instant::now());
        let mut task = JoinSet::new();
        task.spawn(probe(address, sender));
        Self {
            answered,
            _task: task,
        }
    }

    /// The start of the probe, if the host has not answered since.
    pub(super) fn last_answer(&self) -> Instant {
        *self.answered.borrow()
    }
}

async fn probe(address: String, answered: watch::Sender<Instant>) {
    loop {
        match timeout(INTERVAL, TcpStream::connect(&address)).await {
            Ok(Ok(stream)) => {
                answered.send_replace(Instant::now());
                // A frozen agent accepts nothing. More connections would fill its backlog, and the
                // kernel would then stop answering. So this one stays open for as long as it lasts.
                let is_watched = keep_alive(&stream).is_ok();
                while is_watched && timeout(INTERVAL, stream.readable()).await.is_err() {
                    answered.send_replace(Instant::now());
                }
            }
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
                answered.send_replace(Instant::now());
            }
            Ok(Err(_)) | Err(_) => {}
        }
        sleep(INTERVAL).await;
    }
}

/// Makes a connection fail soon after its peer has stopped answering.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, 2)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

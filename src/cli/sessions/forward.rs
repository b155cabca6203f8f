//! `mete task port-forward`: forwards loopback TCP ports to a task through its agent.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::sync::Arc;

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::logs::Source;
use mete_cli::output::{Table, note, view};
use mete_cli::sessions::{agent, refused};
use mete_common::shell::quote;
use mete_model::Code;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};

use crate::values::{self, PortPair};

/// Maximum concurrent connections; further ones wait.
const MAX_CONNECTIONS: usize = 256;

/// `task port-forward`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Prints the local addresses, then listens on 127.0.0.1 until Ctrl-C.")]
pub struct TaskForward {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// Local port and task port; local port 0 picks a free port
    #[arg(value_name = "[LOCAL:]REMOTE", required = true, value_parser = values::port_pair)]
    pub ports: Vec<PortPair>,
}

view! {
    struct ForwardedPortView as "ForwardedPortList" { name: String, task: String, port: u16 }
}

/// Listens until Ctrl-C, or until the task is over.
///
/// # Errors
/// A port is in use, or the task has ended.
pub async fn forward(client: &Client, source: &Source, ports: &[PortPair]) -> Outcome<u8> {
    let mut listeners = Vec::new();
    let mut rows = Vec::new();
    for pair in ports {
        let listener = listen(source, *pair).await?;
        let local = listener.local_addr().map_err(|error| {
            let message = format!("cannot read the listening address: {error}");
            CliError::new(Code::Internal, message)
        })?;
        rows.push(ForwardedPortView::new(
            local.to_string(),
            &source.label,
            pair.remote,
        ));
        listeners.push((listener, pair.remote));
    }
    Table::new("ForwardedPortList", &rows, ForwardedPortView::clone)
        .column("LISTENS", |row| &row.name)
        .column("TASK", |row| &row.task)
        .column("PORT", |row| row.port)
        .finish(None)
        .print(&client.style)?;
    let (task_ended, mut ended) = mpsc::channel(1);
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    for (listener, remote) in listeners {
        let all = Forwarding {
            source: source.clone(),
            remote,
            permits: Arc::clone(&permits),
            task_ended: task_ended.clone(),
        };
        mete_client::spawn(all.accept(listener));
    }
    let error = ended.recv().await;
    Err(error.unwrap_or_else(|| CliError::new(Code::Internal, "all port listeners have stopped")))
}

async fn listen(source: &Source, pair: PortPair) -> Outcome<TcpListener> {
    let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, pair.local)).await;
    bound.map_err(|error| {
        let code = if error.kind() == ErrorKind::AddrInUse {
            Code::AddressInUse
        } else {
            Code::Usage
        };
        let message = format!("cannot listen at 127.0.0.1:{}: {error}", pair.local);
        CliError::new(code, message).next(
            format!(
                "mete task port-forward {} 0:{}",
                quote(&source.label),
                pair.remote
            ),
            "use any free port",
        )
    })
}

/// The forwarder of one port.
#[derive(Clone)]
struct Forwarding {
    source: Source,
    remote: u16,
    permits: Arc<Semaphore>,
    /// Receives the error when the task is gone.
    task_ended: mpsc::Sender<CliError>,
}

impl Forwarding {
    async fn accept(self, listener: TcpListener) {
        while let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                // Too many open files, most likely: some will close.
                tokio::time::sleep(mete_cli::sessions::RETRY_INTERVAL).await;
                continue;
            };
            let all = self.clone();
            mete_client::spawn(async move {
                let _permit = permit;
                all.relay(stream).await;
            });
        }
    }

    async fn relay(self, mut local: TcpStream) {
        // Small messages of interactive protocols are not held back.
        let _slower = local.set_nodelay(true);
        let source = &self.source;
        let agent = agent(source);
        let opened = agent.forward(&source.framework_id, &source.run, self.remote);
        let mut remote = match opened.await {
            Ok(remote) => remote,
            Err(error) => {
                let refused = refused(source, &error);
                if refused.is(Code::AlreadyTerminal) || refused.is(Code::NotFound) {
                    let _already_reported = self.task_ended.try_send(refused);
                } else {
                    note(&format!("-- {} --", refused.message));
                }
                return;
            }
        };
        // Either side may break off: that ends this connection and no other.
        let _broken = copy_bidirectional(&mut local, &mut remote).await;
    }
}

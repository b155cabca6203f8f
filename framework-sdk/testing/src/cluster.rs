//! [`Cluster`] runs the master on a real port, with a data directory and real clocks.
//!
//! Use it to test binaries and behaviour that needs real sockets or disks. Its agents are
//! simulated; a test that needs real agents starts them as processes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_agent::driver::AgentState;
use mete_agent::fake::{FakeAgent, wall_clock};
use mete_broker::config::{Config, Storage};
use mete_broker::server::{self, Listeners};
use mete_broker::{RunError, Timing};
use mete_model::NodeKey;
use mete_proto::admin::v1::SetRoleRequest;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_sdk::Runner;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use crate::node::NodeBuilder;
use crate::wait;

/// A timeout that allows for real disks and a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A master's stop signal and task.
type Master = (oneshot::Sender<()>, JoinHandle<Result<(), RunError>>);

/// A master on a real port, with simulated nodes.
#[derive(Debug)]
pub struct Cluster {
    address: String,
    directory: PathBuf,
    timing: Timing,
    master: Option<Master>,
    nodes: Vec<JoinHandle<()>>,
}

impl Cluster {
    /// Starts a master on a free loopback port with its state in `directory`. An empty directory
    /// bootstraps a new cluster.
    ///
    /// # Errors
    /// If the master fails to start.
    pub async fn start(directory: &Path) -> Result<Self, RunError> {
        let mut cluster = Self {
            address: "127.0.0.1:0".to_owned(),
            directory: directory.to_owned(),
            timing: Timing::default(),
            master: None,
            nodes: Vec::new(),
        };
        cluster.start_master().await?;
        Ok(cluster)
    }

    /// The master's `host:port`, which is stable across restarts.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// A runner for a framework of this name, in role `dev`.
    #[must_use]
    pub fn runner(&self, name: &str) -> Runner {
        Runner::new(vec![self.address.clone()])
            .name(name)
            .role("dev")
    }

    /// Restarts the master with the same address and directory. Does nothing if it is running.
    ///
    /// # Errors
    /// If the master fails to start.
    pub async fn start_master(&mut self) -> Result<(), RunError> {
        if self.master.is_some() {
            return Ok(());
        }
        let bound = TcpListener::bind(&self.address).await;
        let listener = bound.map_err(|error| cannot_listen(&self.address, &error))?;
        if let Ok(address) = listener.local_addr() {
            self.address = address.to_string();
        }
        let config = Config {
            timing: self.timing,
            ..Config::single(Storage::Directory {
                path: self.directory.clone(),
                found: true,
            })
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let listeners = Listeners {
            grpc: vec![listener],
        };
        let running = mete_client::spawn(server::run(config, listeners, async move {
            // Dropping the cluster ends the master too.
            let _ = stopped.await;
        }));
        self.master = Some((stop, running));
        Ok(())
    }

    /// Stops the master gracefully.
    ///
    /// # Errors
    /// The error that the master exited with.
    ///
    /// # Panics
    /// When the master itself panicked.
    pub async fn stop_master(&mut self) -> Result<(), RunError> {
        match self.master.take() {
            Some((stop, running)) => {
                // It may have ended meanwhile.
                let _ = stop.send(());
                running.await.expect("the master does not panic")
            }
            None => Ok(()),
        }
    }

    /// Adds a role.
    ///
    /// # Errors
    /// A transport error, or the master's refusal.
    pub async fn add_role(&self, role: &str) -> Result<(), Box<dyn std::error::Error>> {
        let channel = mete_client::connect(&self.address).await?;
        let request = SetRoleRequest {
            path: role.to_owned(),
            ..SetRoleRequest::default()
        };
        AdminServiceClient::new(channel).set_role(request).await?;
        Ok(())
    }

    /// Adds a simulated node and waits until it is connected.
    ///
    /// # Panics
    /// If it does not connect in time.
    pub async fn add_node(
        &mut self,
        name: &str,
        describe: impl FnOnce(NodeBuilder) -> NodeBuilder,
    ) {
        let spec = describe(NodeBuilder::new());
        let agent = FakeAgent {
            node_key: NodeKey(uuid::Uuid::new_v4()),
            node_name: name.to_owned(),
            inventory: spec.inventory(),
            masters: vec![self.address.clone()],
            dial: mete_client::dialer(),
            start_delay: spec.start_delay,
            beacon: Duration::from_secs(3),
            clock: wall_clock,
        };
        let (state, observed) = watch::channel(AgentState::default());
        let default_task = spec.default_task;
        self.nodes.push(mete_client::spawn(async move {
            let forever = std::future::pending::<()>();
            agent.run_playing(default_task, state, forever).await;
        }));
        let what = format!("node {name} to connect");
        wait::until(&what, TIMEOUT, || observed.borrow().linked).await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &self.nodes {
            node.abort();
        }
    }
}

fn cannot_listen(address: &str, error: &std::io::Error) -> RunError {
    RunError::new(
        mete_model::Code::AddressInUse,
        format!("listen on {address}: {error}"),
        "stop the process that listens on this address",
    )
}

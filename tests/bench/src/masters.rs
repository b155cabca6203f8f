//! A cluster for benchmarks: masters as separate processes on loopback, which can be killed, and
//! simulated agents in this process.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_agent::driver::AgentState;
use mete_agent::fake::{FakeAgent, PooledDial, simulated_node, wall_clock};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::Figures;
use mete_client::admin::{Cluster, admin};
use mete_client::security::CREDENTIALS_VARIABLE;
use mete_local_kubernetes::free_port;
use mete_model::task::FakeTask;
use mete_model::{Code, Inventory, NodeKey};
use mete_proto::admin::v1::{
    ChangeRolesRequest, GetRaftResponse, GetStatusResponse, SetRoleRequest,
};
use mete_proto::types::v1::RoleChange;
use tokio::process::{Child, Command};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::security;

/// Timeout for any wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The longest interval between polls.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A cluster of masters.
#[derive(Debug)]
pub(super) struct Masters {
    pub(super) home: PathBuf,
    pub(super) addresses: Vec<String>,
    /// Where each serves its metrics; empty if none does.
    pub(super) metrics: Vec<String>,
    children: Vec<Option<Child>>,
}

impl Masters {
    /// Initializes and starts `count` masters below `home`.
    ///
    /// # Errors
    /// A master fails, or `TIMED_OUT`.
    pub(super) async fn start(home: &Path, count: usize, with_metrics: bool) -> Outcome<Self> {
        let mut addresses = (0..count * (1 + usize::from(with_metrics)))
            .map(|_| Ok(format!("127.0.0.1:{}", free_port()?)))
            .collect::<Outcome<Vec<_>>>()?;
        let mut masters = Self {
            home: home.to_owned(),
            metrics: addresses.split_off(count),
            addresses,
            children: (0..count).map(|_| None).collect(),
        };
        let cluster = Uuid::new_v4().to_string();
        for index in 0..count {
            let node = (index + 1).to_string();
            let mut arguments = vec!["--node", &node, "--cluster", &cluster];
            let all = masters.addresses.join(",");
            arguments.extend(["--masters", &all]);
            let output = masters
                .command("init", index)?
                .args(arguments)
                .output()
                .await;
            let output = output.map_err(|error| CliError::io("mete master init", &error))?;
            if !output.status.success() {
                let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                return Err(CliError::new(Code::Internal, stderr));
            }
        }
        for index in 0..count {
            security::install(&masters.state_directory(index))?;
            masters.launch(index)?;
        }
        masters.settled().await?;
        Ok(masters)
    }

    fn state_directory(&self, index: usize) -> PathBuf {
        self.home.join(format!("m{}", index + 1))
    }

    /// Keeps a daemon of this cluster apart from the machine's credentials and sockets.
    pub(super) fn environment(&self) -> [(&'static str, PathBuf); 2] {
        [
            (CREDENTIALS_VARIABLE, PathBuf::new()),
            ("METE_SOCKET_DIR", self.home.join("s")),
        ]
    }

    fn command(&self, verb: &str, index: usize) -> Outcome<Command> {
        let mut command = Command::new(crate::mete());
        command
            .args(["master", verb, "--state-dir"])
            .arg(self.state_directory(index))
            .envs(self.environment())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        Ok(command)
    }

    /// Starts a stopped master.
    ///
    /// # Errors
    /// It cannot be started.
    pub(super) fn launch(&mut self, index: usize) -> Outcome {
        let mut command = self.command("start", index)?;
        let address = self.addresses.get(index).cloned().unwrap_or_default();
        command.args(["--listen", &address]).stderr(Stdio::null());
        command.args(self.metrics.get(index).map(|it| format!("--metrics={it}")));
        let child = command
            .spawn()
            .map_err(|error| CliError::io("mete master start", &error))?;
        if let Some(slot) = self.children.get_mut(index) {
            *slot = Some(child);
        }
        Ok(())
    }

    /// Kills a master with SIGKILL.
    ///
    /// # Errors
    /// It cannot be killed.
    pub(super) async fn kill(&mut self, index: usize) -> Outcome {
        if let Some(mut child) = self.children.get_mut(index).and_then(Option::take) {
            let killed = child.kill().await;
            killed.map_err(|error| CliError::io("cannot kill a master", &error))?;
        }
        Ok(())
    }

    /// Stops a master with SIGTERM.
    pub(super) async fn stop(&mut self, index: usize) -> Outcome {
        match self.children.get_mut(index).and_then(Option::take) {
            Some(mut child) => super::terminate(&mut child).await,
            None => Ok(()),
        }
    }

    /// The process ids of the running masters, in order.
    pub(super) fn pids(&self) -> impl Iterator<Item = u32> {
        self.children.iter().flatten().filter_map(Child::id)
    }

    /// Resident memory of the largest master in MiB.
    pub(super) fn resident_mib(&self) -> u64 {
        self.pids().map(super::resident_mib_of).max().unwrap_or(0)
    }

    /// The highest peak memory of any master, in MiB.
    pub(super) fn peak_mib(&self) -> u64 {
        self.pids().map(super::peak_mib_of).max().unwrap_or(0)
    }

    /// Processor time of all masters so far, in seconds.
    pub(super) fn cpu_seconds(&self) -> f64 {
        self.pids().map(super::cpu_seconds_of).sum()
    }

    /// One master's Raft status.
    pub(super) async fn raft(&self, index: usize) -> Option<GetRaftResponse> {
        let address = self.addresses.get(index)?.clone();
        let cluster = Cluster::new(vec![address], Duration::from_secs(1));
        cluster.raft().await.ok()
    }

    /// The index of the leader.
    pub(super) async fn leader(&self) -> Option<usize> {
        for index in 0..self.addresses.len() {
            if let Some(raft) = self.raft(index).await
                && raft.leader == raft.answered_by
                && raft.leader != 0
            {
                return Some(index);
            }
        }
        None
    }

    /// Waits until there is a leader and all followers have caught up. Returns the leader.
    ///
    /// # Errors
    /// `TIMED_OUT`.
    pub(super) async fn settled(&self) -> Outcome<usize> {
        let begun = Instant::now();
        while begun.elapsed() < TIMEOUT {
            if let Some(leader) = self.leader().await
                && let Some(raft) = self.raft(leader).await
                && raft.answering == raft.voters
                && raft.masters.iter().all(|master| master.lag < 1_000)
            {
                return Ok(leader);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let message = "the masters did not form a healthy cluster in time";
        Err(CliError::new(Code::TimedOut, message))
    }

    /// Like [`Self::start`], and creates the role that the benchmark runs in.
    pub(super) async fn with_role(home: &Path, count: usize, role: &str) -> Outcome<Self> {
        Self::start(home, count, false).await?.add_role(role).await
    }

    pub(super) async fn add_role(self, role: &str) -> Outcome<Self> {
        let request = SetRoleRequest {
            path: role.to_owned(),
            ..SetRoleRequest::default()
        };
        let call = |channel| {
            let request = request.clone();
            async move { admin(channel).set_role(request).await }
        };
        self.client().call(call).await?;
        Ok(self)
    }

    /// Creates or changes roles in one commit.
    pub(super) async fn change_roles(&self, roles: Vec<RoleChange>) -> Outcome {
        let request = ChangeRolesRequest {
            roles,
            ..ChangeRolesRequest::default()
        };
        let call = |channel| {
            let request = request.clone();
            async move { admin(channel).change_roles(request).await }
        };
        self.client().call(call).await?;
        Ok(())
    }

    /// Adds the agents that were marked unreachable, and the elections since `term`.
    pub(super) async fn put_disruptions(&self, term: u64, figures: &mut Figures) -> Outcome {
        let status = self.client().status().await?;
        figures.put("agents_dropped", counter(&status, "agents_unreachable"));
        figures.put("elections", status.term.saturating_sub(term));
        Ok(())
    }

    /// A client of all masters.
    pub(super) fn client(&self) -> Cluster {
        Cluster::new(self.addresses.clone(), TIMEOUT).without_probes()
    }
}

pub(super) fn counter(status: &GetStatusResponse, name: &str) -> u64 {
    status.counters.get(name).copied().unwrap_or(0)
}

/// Simulated agents; they end when this is dropped.
#[derive(Debug)]
pub(super) struct Fakes {
    _running: JoinSet<()>,
    /// A separate runtime, so that the measured framework does not wait behind thousands of agents.
    runtime: Option<Runtime>,
}

impl Drop for Fakes {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The default start delay of a simulated task.
pub(super) const START_DELAY: Duration = Duration::from_millis(5);

impl Fakes {
    /// Starts `count` agents and waits until all are registered.
    ///
    /// # Errors
    /// `TIMED_OUT`.
    pub(super) async fn start(
        masters: &Masters,
        count: u32,
        default_task: FakeTask,
    ) -> Outcome<Self> {
        Self::start_with(masters, count, (START_DELAY, default_task), simulated_node).await
    }

    /// Like [`Self::start`], with a start delay and an inventory for each node, numbered from 1.
    ///
    /// # Errors
    /// `TIMED_OUT`.
    pub(super) async fn start_with(
        masters: &Masters,
        count: u32,
        (start_delay, default_task): (Duration, FakeTask),
        inventory_of: fn(u32) -> Inventory,
    ) -> Outcome<Self> {
        let dial = Arc::new(PooledDial::for_agents(mete_client::dialer(), count));
        let runtime = Runtime::new()
            .map_err(|error| CliError::io("cannot start the simulated agents' runtime", &error))?;
        let mut running = JoinSet::new();
        for number in 1..=count {
            let agent = FakeAgent {
                node_key: NodeKey(Uuid::new_v4()),
                node_name: format!("f{number:05}"),
                inventory: inventory_of(number),
                masters: masters.addresses.clone(),
                dial: dial.clone(),
                start_delay,
                beacon: Duration::from_secs(3),
                clock: wall_clock,
            };
            let task = async move {
                let changes = watch::Sender::new(AgentState::default());
                let forever = std::future::pending::<()>();
                agent.run_playing(default_task, changes, forever).await;
            };
            running.spawn_on(task, runtime.handle());
        }
        let fakes = Self {
            _running: running,
            runtime: Some(runtime),
        };
        fakes.ready(masters, count).await?;
        Ok(fakes)
    }

    /// Waits until `count` agents are ready; returns how long that took.
    ///
    /// # Errors
    /// `TIMED_OUT`.
    pub(super) async fn ready(&self, masters: &Masters, count: u32) -> Outcome<Duration> {
        let (begun, client) = (Instant::now(), masters.client());
        while begun.elapsed() < TIMEOUT {
            let sent_at = Instant::now();
            if let Ok(status) = client.status().await
                && status
                    .nodes
                    .get("ready")
                    .is_some_and(|ready| *ready >= count)
            {
                return Ok(begun.elapsed());
            }
            // A status call scans all nodes, so leave most of the master's time for registering
            // them. The pause is capped because a call may have waited for an election.
            let pause = sent_at.elapsed().saturating_mul(4);
            let pause = pause.clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
            tokio::time::sleep(pause).await;
        }
        let message = format!("{count} simulated agents did not register in time");
        Err(CliError::new(Code::TimedOut, message))
    }
}

//! The mete side of the Kubernetes benchmark: a master, an agent and the framework as separate
//! processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use mete_agent::discover::separate::{remove_runtime_directory_of, runtime_directory_of};
use mete_cli::error::{CliError, Outcome};
use mete_local_kubernetes::containers::Containers;
use mete_local_kubernetes::control::ControlPlane;
use mete_local_kubernetes::kubelet::Kubelet;
use mete_local_kubernetes::own_address;
use mete_local_kubernetes::process::LoggedProcess;
use mete_model::Code;
use mete_proto::admin::v1::{Filter, Kind, Object, object};
use mete_proto::kubelet;

use crate::masters::Masters;

/// The role that pods are charged to.
const ROLE: &str = "kubernetes";

/// Timeout for the masters to show a node or a grant.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The processes, in the order in which they are dropped.
#[derive(Debug)]
pub(super) struct MeteNode {
    framework: LoggedProcess,
    agent: LoggedProcess,
    _records: Records,
    masters: Masters,
}

/// Removes the in-memory directory of run records when dropped.
#[derive(Debug)]
struct Records(PathBuf);

impl Drop for Records {
    fn drop(&mut self) {
        let _ignored = remove_runtime_directory_of(&self.0);
    }
}

/// Starts the framework with its extender at `extender`.
///
/// # Errors
/// It cannot be started.
pub(super) fn framework(
    plane: &ControlPlane,
    masters: &Masters,
    home: &Path,
    extender: &str,
    flags: &[&str],
) -> Outcome<LoggedProcess> {
    let all = masters.addresses.join(",");
    let mut framework = Command::new(crate::mete());
    framework.envs(masters.environment());
    framework.args(["kube", "start", "--master", &all, "--listen", extender]);
    framework.arg("--kubeconfig").arg(plane.kubeconfig());
    framework.args(flags);
    Ok(LoggedProcess::start("framework", home, &mut framework)?.graceful())
}

impl MeteNode {
    /// Starts the processes. The agent is the node `name` with this container runtime, and the
    /// framework listens for the scheduler at `extender`. Without `shared_kubelet`, the agent is a
    /// virtual node.
    ///
    /// # Errors
    /// A process cannot be started.
    pub(super) async fn start(
        plane: &ControlPlane,
        home: &Path,
        (name, runtime): (&str, &Containers),
        shared_kubelet: Option<&Kubelet>,
        extender: &str,
    ) -> Outcome<Self> {
        let masters = Masters::with_role(home, 1, ROLE).await?;
        let state = home.join("agent");
        let records = Records(home.to_owned());
        let runs = runtime_directory_of(home);
        let runs = runs.map_err(|error| CliError::file("make", home, &error))?;
        let all = masters.addresses.join(",");
        let mut agent = Command::new(crate::mete());
        agent.envs(masters.environment());
        agent.env("METE_TASKS__FAIR_IO", "false");
        agent.args(["agent", "start", "--listen", "127.0.0.1:0", "--name", name]);
        agent.args(["--master", &all, "--device-plugins", "off"]);
        agent.arg("--state-dir").arg(&state);
        agent.arg("--run-dir").arg(&runs);
        agent.arg("--containers").arg(runtime.socket());
        let nodes = format!("{}:0", own_address());
        let flags = if let Some(kubelet) = shared_kubelet {
            agent
                .args(["--kubelet", "on", "--kubelet-root-dir"])
                .arg(kubelet.root());
            agent.arg("--nri-socket").arg(runtime.nri_socket());
            ["--mode", "kubelet"]
        } else {
            agent.args(["--kubelet", "off"]);
            ["--nodes-listen", &nodes]
        };
        let mut node = Self {
            agent: LoggedProcess::start("agent", home, &mut agent)?.graceful(),
            framework: framework(plane, &masters, home, extender, &flags)?,
            _records: records,
            masters,
        };
        let label = match shared_kubelet {
            Some(_) if runtime.nri_socket().exists() => kubelet::NRI_LABEL,
            Some(_) => kubelet::NODE_LABEL,
            None => mete_model::container::RUNTIME,
        };
        let has_label = |it: &Object| matches!(&it.object, Some(object::Object::Node(it)) if it.labels.contains_key(label));
        let what = format!("node with the label {label}");
        let waited = node
            .wait_for(&what, Kind::Node, Filter::default(), has_label)
            .await;
        node.check()?;
        waited.map(|()| node)
    }

    /// Checks that the ledger has a running task for a pod.
    pub(super) async fn check_grant(&self, pod: &str) -> Outcome {
        let filter = Filter {
            states: vec!["running".to_owned()],
            labels: [("pod".to_owned(), pod.to_owned())].into(),
            ..Filter::default()
        };
        self.wait_for(&format!("grant for pod {pod}"), Kind::Task, filter, |_| {
            true
        })
        .await
    }

    async fn wait_for(
        &self,
        what: &str,
        kind: Kind,
        filter: Filter,
        predicate: impl Fn(&Object) -> bool,
    ) -> Outcome {
        let (client, begun) = (self.masters.client(), Instant::now());
        while !client
            .list(kind, filter.clone())
            .await?
            .1
            .iter()
            .any(&predicate)
        {
            if begun.elapsed() > TIMEOUT {
                let error = CliError::new(Code::TimedOut, format!("the masters have no {what}"));
                return Err(self.agent.with_log(error));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// See [`LoggedProcess::check`].
    ///
    /// # Errors
    /// A process has exited.
    pub(super) fn check(&mut self) -> Outcome {
        self.agent.check()?;
        self.framework.check()
    }
}

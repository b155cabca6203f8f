//! The mete side of the Kubernetes benchmark: a master, an agent and the framework as separate
//! processes.

use std::path::{Path, PathBuf};
use std::process::Command;

use mete_agent::discover::separate::{remove_runtime_directory_of, runtime_directory_of};
use mete_model::Code;

use crate::control_plane::control::ControlPlane;
use crate::control_plane::own_address;
use crate::control_plane::process::LoggedProcess;
use crate::error::{BenchError, Outcome};
use crate::masters::Masters;

/// The role that pods are charged to.
const ROLE: &str = "kubernetes";

/// The processes, in the order in which they are dropped.
#[derive(Debug)]
pub(super) struct MeteNode {
    framework: LoggedProcess,
    agent: LoggedProcess,
    _records: Records,
    _masters: Masters,
}

/// Removes the in-memory directory of run records when dropped.
#[derive(Debug)]
struct Records(PathBuf);

impl Drop for Records {
    fn drop(&mut self) {
        let _kept = remove_runtime_directory_of(&self.0);
    }
}

/// Starts the framework with its extender at `extender`. With `are_served`, every node serves the
/// kubelet API.
///
/// # Errors
/// It cannot be started.
pub(super) fn framework(
    plane: &ControlPlane,
    masters: &Masters,
    home: &Path,
    extender: &str,
    are_served: bool,
) -> Outcome<LoggedProcess> {
    let all = masters.addresses.join(",");
    let mut framework = Command::new(own_program()?);
    framework.envs(masters.environment());
    framework.args(["kube", "start", "--master", &all, "--listen", extender]);
    framework.arg("--kubeconfig").arg(plane.kubeconfig());
    if are_served {
        framework.args(["--nodes-listen", &format!("{}:0", own_address())]);
    }
    Ok(LoggedProcess::start("framework", home, &mut framework)?.gentle())
}

fn own_program() -> Outcome<PathBuf> {
    std::env::current_exe().map_err(|error| BenchError::new(Code::File, error.to_string()))
}

impl MeteNode {
    /// Starts them; the agent is the node `name` with this container runtime, the framework listens
    /// for the scheduler at `extender`.
    ///
    /// # Errors
    /// A part that cannot be started.
    pub(super) async fn start(
        plane: &ControlPlane,
        home: &Path,
        (name, socket): (&str, &Path),
        extender: &str,
    ) -> Outcome<Self> {
        let masters = Masters::with_role(home, 1, ROLE).await?;
        let state = home.join("agent");
        let records = Records(home.to_owned());
        let runs = runtime_directory_of(home);
        let runs = runs.map_err(|error| BenchError::file("make", home, &error))?;
        let all = masters.addresses.join(",");
        let mut agent = Command::new(own_program()?);
        agent.envs(masters.environment());
        agent.args(["agent", "start", "--listen", "127.0.0.1:0", "--name", name]);
        agent.args(["--master", &all, "--device-plugins", "off"]);
        agent.arg("--state-dir").arg(&state);
        agent.arg("--run-dir").arg(&runs);
        agent.arg("--containers").arg(socket);
        Ok(Self {
            agent: LoggedProcess::start("agent", home, &mut agent)?.gentle(),
            framework: framework(plane, &masters, home, extender, true)?,
            _records: records,
            _masters: masters,
        })
    }

    /// See [`LoggedProcess::check`].
    ///
    /// # Errors
    /// One has ended.
    pub(super) fn check(&mut self) -> Outcome {
        self.agent.check()?;
        self.framework.check()
    }
}

//! Container start throughput of an agent, compared with `crictl` on the same containerd. A
//! container counts when it runs; its removal is not timed.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Instant;

use mete_agent::cri::{CriConfig, CriRuntime, Socket};
use mete_agent::runtime::contact::ContactFile;
use mete_agent::runtime::{Runtime, RuntimeEvent, Stop};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::container::PullImage;
use mete_model::{Code, Container, ContainerGroup};
use serde_json::json;
use tokio::runtime::Handle;
use uuid::Uuid;

use super::bare::blocking;
use super::local::{LocalNode, ms};

/// The levels of concurrency that are measured.
const CONCURRENCY: [u32; 3] = [1, 4, 16];

/// Runs until it is ended.
const COMMAND: [&str; 2] = ["sleep", "1000"];

/// Adds both rates for each level of concurrency, or the reason why one was not measured.
///
/// # Errors
/// A container did not start or stop.
pub(super) async fn measure(
    node: &mut LocalNode,
    image: Option<&str>,
    figures: &mut Figures,
) -> Outcome {
    let (mut agent_rates, mut crictl_rates) = (Vec::new(), Vec::new());
    let missing = match (image, Socket::default().find()) {
        (None, _) => Some("not measured: pass --image with an image that the node has".to_owned()),
        (_, None) => Some("not measured: no containerd, or not root".to_owned()),
        (Some(image), Some(socket)) => {
            let agent = AgentRuntime::open(node, &socket, image)?;
            let baseline = Crictl::new(&node.home, &socket, image, false);
            for count in CONCURRENCY {
                agent_rates.push(agent.rate(node, count).await?);
                if let Ok(baseline) = &baseline {
                    crictl_rates.push(baseline.rate(count).await?);
                }
            }
            baseline.err()
        }
    };
    let or_reason = |rate: Option<&f64>| match (rate, &missing) {
        (Some(rate), _) => decimal(*rate),
        (None, Some(why)) => why.as_str().into(),
        (None, None) => "not measured".into(),
    };
    figures.put("cri_pods_per_s", or_reason(agent_rates.last()));
    figures.put("crictl_pods_per_s", or_reason(crictl_rates.last()));
    for (count, rate) in CONCURRENCY.iter().zip(&agent_rates) {
        figures.put(&format!("cri_pods_per_s_{count}_at_once"), decimal(*rate));
    }
    for (count, rate) in CONCURRENCY.iter().zip(&crictl_rates) {
        figures.put(
            &format!("crictl_pods_per_s_{count}_at_once"),
            decimal(*rate),
        );
    }
    Ok(())
}

fn per_second(count: u32, begun: Instant) -> f64 {
    f64::from(count) * 1000.0 / ms(begun.elapsed())
}

/// The runtime of an agent.
struct AgentRuntime {
    runtime: CriRuntime,
    group: Arc<ContainerGroup>,
}

impl AgentRuntime {
    fn open(node: &LocalNode, socket: &Path, image: &str) -> Outcome<Self> {
        let records = node.home.join("containers");
        let boot_id = Uuid::nil().to_string();
        let config = CriConfig {
            files: mete_agent::cri::NodeFiles::default(),
            drivers: mete_agent::device::Drivers::default(),
            contact: ContactFile::below(&records, boot_id.clone()),
            run_directory: records,
            boot_id,
            agent: format!("bench-{}", Uuid::new_v4().simple()),
            socket: Some(socket.to_owned()),
            shim: (crate::mete(), vec!["__shim".into()]),
        };
        let isolation = Arc::clone(&node.isolation);
        let events = node.runtime.sender();
        let runtime = CriRuntime::new(config, isolation, events, Handle::current())
            .map_err(|error| CliError::new(Code::File, error.to_string()))?;
        let container = Container {
            name: "main".to_owned(),
            image: image.to_owned(),
            pull: PullImage::Never,
            command: COMMAND.map(str::to_owned).into(),
            ..Container::default()
        };
        let group = Arc::new(ContainerGroup::single(container));
        Ok(Self { runtime, group })
    }

    async fn rate(&self, node: &mut LocalNode, count: u32) -> Outcome<f64> {
        let launches: Vec<_> = (0..count)
            .map(|number| {
                let mut launch = node.launch(&format!("pod-{count}-{number}"), &[]);
                launch.containers = Some(Arc::clone(&self.group));
                launch
            })
            .collect();
        let runs: Vec<_> = launches.iter().map(|launch| launch.run.clone()).collect();
        let begun = Instant::now();
        for launch in launches {
            self.runtime.prepare(launch);
        }
        let mut to_start = count;
        while to_start > 0 {
            match node.event().await? {
                RuntimeEvent::Started { .. } => to_start -= 1,
                RuntimeEvent::Ended { ended, .. } => {
                    let message = format!("a benchmark container ended unexpectedly: {ended:?}");
                    return Err(CliError::new(Code::ExecFailed, message));
                }
                RuntimeEvent::Prepared { .. }
                | RuntimeEvent::Stopping { .. }
                | RuntimeEvent::Resized { .. }
                | RuntimeEvent::Stuck { .. } => {}
            }
        }
        let rate = per_second(count, begun);
        let stop = Stop {
            grace_ms: 0,
            signal: 0,
        };
        runs.iter().for_each(|run| self.runtime.stop(run, stop));
        let mut to_end = count;
        while to_end > 0 {
            if let RuntimeEvent::Ended { run, .. } = node.event().await? {
                self.runtime.forget(&run);
                to_end -= 1;
            }
        }
        Ok(rate)
    }
}

/// `crictl run`, one process for each container.
#[derive(Clone, Debug)]
pub(crate) struct Crictl {
    directory: PathBuf,
    endpoint: String,
    image: String,
    label: String,
    /// Sandboxes have a network of their own, as pods do; else the node's, as tasks do.
    own_network: bool,
}

impl Crictl {
    /// # Errors
    /// `crictl` is missing. The text is printed in place of the result.
    pub(crate) fn new(
        home: &Path,
        socket: &Path,
        image: &str,
        own_network: bool,
    ) -> Result<Self, String> {
        let probe = Command::new("crictl").arg("--version").output();
        probe.map_err(|_| "not measured: crictl is not installed")?;
        Ok(Self {
            own_network,
            directory: home.join("crictl"),
            endpoint: format!("unix://{}", socket.display()),
            image: image.to_owned(),
            label: Uuid::new_v4().simple().to_string(),
        })
    }

    /// Containers per second when `count` start at once.
    ///
    /// # Errors
    /// `crictl` failed.
    pub(crate) async fn rate(&self, count: u32) -> Outcome<f64> {
        let baseline = self.clone();
        blocking(move || {
            std::fs::create_dir_all(&baseline.directory)?;
            let files: Result<Vec<_>, _> = (0..count)
                .map(|at| baseline.write_configs(count, at))
                .collect();
            let files = files?;
            let begun = Instant::now();
            let started: Vec<std::io::Result<Output>> = std::thread::scope(|scope| {
                let each = files.iter().map(|(pod, container)| {
                    scope.spawn(|| baseline.crictl(&["run", "--no-pull", container, pod]))
                });
                let each: Vec<_> = each.collect();
                let lost = || Err(std::io::Error::other("a benchmark thread panicked"));
                let each = each
                    .into_iter()
                    .map(|one| one.join().unwrap_or_else(|_| lost()));
                each.collect()
            });
            let rate = per_second(count, begun);
            baseline.clear()?;
            started.into_iter().try_for_each(|one| one.map(drop))?;
            Ok(rate)
        })
        .await
    }

    /// Writes the configuration files of a sandbox and its container.
    fn write_configs(&self, count: u32, at: u32) -> std::io::Result<(String, String)> {
        let name = format!("{}-{count}-{at}", self.label);
        let write = |what: &str, value: serde_json::Value| {
            let path = self.directory.join(format!("{name}-{what}.json"));
            std::fs::write(&path, value.to_string())?;
            Ok::<_, std::io::Error>(path.to_string_lossy().into_owned())
        };
        let network = if self.own_network { 0 } else { 2 };
        let pod = json!({
            "metadata": { "name": name, "namespace": "bench", "uid": name, "attempt": 1 },
            "labels": { "bench": self.label },
            "log_directory": self.directory,
            "linux": { "security_context": { "namespace_options": { "network": network } } },
        });
        let container = json!({
            "metadata": { "name": "main" },
            "image": { "image": self.image },
            "command": COMMAND,
            "log_path": format!("{name}.log"),
            "linux": {},
        });
        Ok((write("pod", pod)?, write("container", container)?))
    }

    fn crictl(&self, arguments: &[&str]) -> std::io::Result<Output> {
        let mut command = Command::new("crictl");
        command.args(["--timeout", "60s", "--runtime-endpoint", &self.endpoint]);
        command.args(["--image-endpoint", &self.endpoint]);
        let output = command.args(arguments).output()?;
        if output.status.success() {
            return Ok(output);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last = stderr.lines().last().unwrap_or("no error output");
        Err(std::io::Error::other(format!("crictl: {last}")))
    }

    /// Removes the sandboxes that this instance created.
    fn clear(&self) -> std::io::Result<()> {
        let label = format!("bench={}", self.label);
        let listed = self.crictl(&["pods", "--quiet", "--label", &label])?;
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        let pods: Vec<&str> = listed.split_whitespace().collect();
        if pods.is_empty() {
            return Ok(());
        }
        let all = ["rmp", "--force"].into_iter().chain(pods);
        self.crictl(&all.collect::<Vec<_>>()).map(drop)
    }
}

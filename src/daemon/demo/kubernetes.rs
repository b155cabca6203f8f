//! `mete demo --kubernetes`: pods from a real control plane and batch jobs share the same agents.
//! Pods borrow batch's idle guarantee and are preempted when batch needs it.
//!
//! Each line is printed only after the event that it describes. The commands that list nodes, pods
//! and usage really run, through kubectl or this binary.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use mete_agent::cri::Socket;
use mete_cli::client::Cluster;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_cli::signals::stop_signal;
use mete_kubernetes::{Config, Interface};
use mete_local_kubernetes::containers::{self, Containers, IMAGE};
use mete_local_kubernetes::control::ControlPlane;
use mete_local_kubernetes::programs::Programs;
use mete_local_kubernetes::{ScratchDir, own_address};
use mete_model::Code;
use serde_json::json;
use tokio::process::Command;

use super::lending::{
    GRACE, Slots, cancel, ends, expect, numbers, open_ticket, own, parts, submit, until_used,
};
use super::{CALL_TIMEOUT, say, until};
use crate::daemon::dev::{DevCluster, Settings};
use crate::daemon::{bind, leftovers};

/// The role that pods are charged to.
const ROLE: &str = "kubernetes";

/// Timeout for the whole demo.
const DEMO_TIMEOUT: Duration = Duration::from_secs(300);

/// Time allowed beyond the grace period for a pod to stop and the next task to start.
const HEADROOM: Duration = Duration::from_secs(20);

/// `N` in the pod network `10.N.0.0/16`.
const NETWORK: u8 = 203;

/// Runs the demo with `nodes` agents.
///
/// # Errors
/// A prerequisite is missing, or a component or one of the demo's checks failed.
pub async fn run(nodes: u32) -> Outcome {
    containers::check()?;
    let programs = Programs::find(&[])?;
    if let Some(cleared) = leftovers::clear().await {
        note(&cleared);
    }
    say("Starting a Kubernetes control plane, a container runtime and a mete cluster.")?;
    let began = Instant::now();
    let home = ScratchDir::make()?;
    let mut plane = ControlPlane::start(programs, &home.path().join("plane")).await?;
    let containers = Containers::start(&home.path().join("containers"), NETWORK).await?;
    let settings = Settings {
        nodes,
        roles: vec![ROLE.to_owned()],
        containers: Socket::At(containers.socket()),
        ..Settings::default()
    };
    let cluster = DevCluster::start(&settings).await?;
    let listener = bind("127.0.0.1:0", false).await?;
    let extender = listener.local_addr();
    let extender = extender.map_err(|error| CliError::new(Code::File, error.to_string()))?;
    plane.schedule(&extender.to_string())?;
    let config = config(&cluster.address, &plane.kubeconfig());
    let asking = cluster.client(CALL_TIMEOUT);
    let story = async {
        let ready = ["wait", "--for=condition=Ready", "--timeout=5s", "node/n1"];
        plane
            .until("the agents to register as Kubernetes nodes", &ready)
            .await?;
        say(&format!("  ready in {:.1}s", began.elapsed().as_secs_f64()))?;
        narrate(&asking, &cluster.address, &plane).await
    };
    let framework = mete_kubernetes::run(config, listener, || (), std::future::pending());
    let told = tokio::select! {
        told = tokio::time::timeout(DEMO_TIMEOUT, Box::pin(story)) => told.unwrap_or_else(|_late| {
            let sentence = format!("the demo did not finish within {}s", DEMO_TIMEOUT.as_secs());
            Err(CliError::new(Code::TimedOut, sentence))
        }),
        ended = Box::pin(framework) => Err(match ended {
            Ok(()) => CliError::new(Code::Internal, "the Kubernetes framework exited unexpectedly"),
            Err(error) => CliError::new(error.code(), error.to_string()),
        }),
        () = stop_signal() => Err(CliError::new(Code::TimedOut, "stopped")),
    };
    let stopped = cluster.stop().await;
    drop(plane);
    drop(containers);
    told.and(stopped)
}

fn config(master: &str, kubeconfig: &Path) -> Config {
    let mut config = Config::new(vec![master.to_owned()], ROLE);
    config.kubeconfig = Some(kubeconfig.to_owned());
    config.interface = Some(Interface {
        listen: Some(SocketAddr::new(own_address(), 0)),
        ..Interface::default()
    });
    config
}

/// Runs a `mete` command and prints it with its output.
async fn mete(address: &str, arguments: &[&str]) -> Outcome {
    let failed = |error: std::io::Error| CliError::new(Code::ExecFailed, error.to_string());
    let own = std::env::current_exe().map_err(failed)?;
    let mut command = Command::new(own);
    command.args(arguments).args(["--master", address]);
    let done = command
        .stdin(Stdio::null())
        .output()
        .await
        .map_err(failed)?;
    shown(&format!("mete {}", arguments.join(" ")), &done.stdout)
}

async fn kubectl(plane: &ControlPlane, arguments: &[&str]) -> Outcome {
    let said = plane.kubectl(arguments).await?;
    shown(&format!("kubectl {}", arguments.join(" ")), said.as_bytes())
}

fn shown(command: &str, said: &[u8]) -> Outcome {
    let said = String::from_utf8_lossy(said).into_owned();
    let lines = said
        .lines()
        .map(|line| format!("  {line}").trim_end().to_owned());
    let lines: Vec<String> = lines.collect();
    say(&format!("  $ {command}\n{}", lines.join("\n")))
}

async fn scale(plane: &ControlPlane, count: u32) -> Outcome {
    let replicas = format!("--replicas={count}");
    let scale = ["scale", "deployment/web", &replicas];
    plane.kubectl(&scale).await?;
    Ok(())
}

/// Creates a Deployment whose pods each request one slot.
async fn deploy(plane: &ControlPlane, parts: Slots, count: u32) -> Outcome {
    let asks = json!({ "cpu": format!("{}m", parts.milli), "memory": "16Mi" });
    let labels = json!({ "app": "web" });
    let container = json!({
        "name": "main", "image": IMAGE, "command": ["sleep", "3600"],
        "resources": { "requests": asks },
    });
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web" },
        "spec": {
            "replicas": count,
            "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": { "terminationGracePeriodSeconds": 1, "containers": [container] },
            },
        },
    });
    Ok(plane.apply(&deployment).await?)
}

/// The name of a pending pod, if there is one.
async fn waiting(plane: &ControlPlane) -> Outcome<Option<String>> {
    let unbound = "spec.nodeName=";
    let asked = ["get", "pods", "-o", "name", "--field-selector", unbound];
    let said = plane.kubectl(&asked).await?;
    let mut names = said.lines().filter_map(|line| line.strip_prefix("pod/"));
    Ok(names.next().map(str::to_owned))
}

async fn narrate(cluster: &Cluster, address: &str, plane: &ControlPlane) -> Outcome {
    // Pods start more slowly than processes, so use half as many at twice the size.
    let all = parts(cluster).await?;
    let parts = Slots {
        all: all.all / 2,
        owned: all.all / 4,
        milli: all.milli.saturating_mul(2),
    };
    let Slots { all, owned, .. } = parts;
    kubectl(plane, &["get", "nodes"]).await?;

    say("\nPods and batch jobs are each guaranteed half of the cluster. Unused capacity is lent.")?;
    for role in ["batch", ROLE] {
        own(cluster, role, parts.of(owned)).await?;
    }
    deploy(plane, parts, owned).await?;
    until_used(cluster, ROLE, parts.of(owned)).await?;
    say(&format!(
        "\nA Deployment scales from {owned} pods to {all} by borrowing batch's idle half."
    ))?;
    scale(plane, all).await?;
    until_used(cluster, ROLE, parts.of(all)).await?;
    let rollout = ["rollout", "status", "deployment/web", "--timeout=120s"];
    plane.kubectl(&rollout).await?;
    kubectl(plane, &["get", "pods", "-o", "wide"]).await?;
    mete(address, &["top", "--once"]).await?;

    say(&format!(
        "\nBatch needs its half back: a user submits a job array of {owned} elements."
    ))?;
    let asked = Instant::now();
    let job = submit(cluster, "render", parts, owned).await?;
    let ticket = until(|| async { open_ticket(cluster).await }).await?;
    say(&format!(
        "  {job}: ticket {} preempts {} pods with a grace period of {GRACE}",
        ticket.id,
        ends(&ticket).len()
    ))?;
    until_used(cluster, "batch", parts.of(owned)).await?;
    let took = asked.elapsed();
    expect(
        took < Duration::from(GRACE) + HEADROOM,
        "batch gets its guarantee back in time",
    )?;
    let left = numbers(cluster, ROLE).await?.used;
    expect(left == parts.of(owned), "pods keep their guarantee")?;
    say(&format!(
        "  {:.1}s later all {owned} elements are running; the evicted pods' replacements are \
         pending",
        took.as_secs_f64()
    ))?;
    let pod = until(|| async { waiting(plane).await }).await?;
    mete(address, &["why", "pod", &pod]).await?;
    mete(address, &["top", "--once"]).await?;

    say("\nThe job array is cancelled, and the pending pods start.")?;
    cancel(cluster, job).await?;
    until_used(cluster, ROLE, parts.of(all)).await?;
    plane.kubectl(&rollout).await?;
    kubectl(plane, &["get", "deployment", "web"]).await?;
    plane.kubectl(&["delete", "deployment", "web"]).await?;
    until_used(cluster, ROLE, 0).await?;
    say("  all checks passed")
}

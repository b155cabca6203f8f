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

use super::checks::{expect, numbers, until};
use super::slots::{GRACE, Slots, cancel, ends, open_ticket, own, slots, submit, until_used};
use super::terminal::{print_command, print_output};
use super::{CALL_TIMEOUT, hardware, print_line};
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
    print_line("Starting a Kubernetes control plane, a container runtime and a mete cluster.")?;
    let started = Instant::now();
    let home = ScratchDir::make()?;
    let mut plane = ControlPlane::start(programs, &home.path().join("plane")).await?;
    let containers = Containers::start(&home.path().join("containers"), NETWORK).await?;
    let settings = Settings {
        nodes,
        set_up_agent: Some(hardware::without_devices),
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
    let client = cluster.client(CALL_TIMEOUT);
    let scenario = async {
        let ready = ["wait", "--for=condition=Ready", "--timeout=5s", "node/n1"];
        plane
            .until("the agents to register as Kubernetes nodes", &ready)
            .await?;
        print_line(&format!(
            "  ready in {:.1}s",
            started.elapsed().as_secs_f64()
        ))?;
        narrate(&client, &cluster.address, &plane).await
    };
    let framework = mete_kubernetes::run(config, listener, || (), std::future::pending());
    let result = tokio::select! {
        result = tokio::time::timeout(DEMO_TIMEOUT, Box::pin(scenario)) => result.unwrap_or_else(|_late| {
            let message = format!("the demo did not finish within {}s", DEMO_TIMEOUT.as_secs());
            Err(CliError::new(Code::TimedOut, message))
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
    result.and(stopped)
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
    let output = plane.kubectl(arguments).await?;
    shown(
        &format!("kubectl {}", arguments.join(" ")),
        output.as_bytes(),
    )
}

fn shown(command: &str, output: &[u8]) -> Outcome {
    print_command(command)?;
    print_output(&String::from_utf8_lossy(output))
}

async fn scale(plane: &ControlPlane, count: u32) -> Outcome {
    let replicas = format!("--replicas={count}");
    let scale = ["scale", "deployment/web", &replicas];
    plane.kubectl(&scale).await?;
    Ok(())
}

/// Creates a Deployment whose pods each request one slot.
async fn deploy(plane: &ControlPlane, slots: Slots, count: u32) -> Outcome {
    let requests = json!({ "cpu": format!("{}m", slots.milli), "memory": "16Mi" });
    let labels = json!({ "app": "web" });
    let container = json!({
        "name": "main", "image": IMAGE, "command": ["sleep", "3600"],
        "resources": { "requests": requests },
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
    plane.apply(&deployment).await
}

/// The name of a pending pod, if there is one.
async fn waiting(plane: &ControlPlane) -> Outcome<Option<String>> {
    let unbound = "spec.nodeName=";
    let arguments = ["get", "pods", "-o", "name", "--field-selector", unbound];
    let output = plane.kubectl(&arguments).await?;
    let mut names = output.lines().filter_map(|line| line.strip_prefix("pod/"));
    Ok(names.next().map(str::to_owned))
}

async fn narrate(cluster: &Cluster, address: &str, plane: &ControlPlane) -> Outcome {
    // Pods start more slowly than processes, so use half as many at twice the size.
    let all = slots(cluster).await?;
    let slots = Slots {
        all: all.all / 2,
        owned: all.all / 4,
        milli: all.milli.saturating_mul(2),
    };
    let Slots { all, owned, .. } = slots;
    kubectl(plane, &["get", "nodes"]).await?;

    print_line(
        "\nPods and batch jobs are each guaranteed half of the cluster. Unused capacity is lent.",
    )?;
    for role in ["batch", ROLE] {
        own(cluster, role, slots.of(owned)).await?;
    }
    deploy(plane, slots, owned).await?;
    until_used(cluster, ROLE, slots.of(owned)).await?;
    print_line(&format!(
        "\nA Deployment scales from {owned} pods to {all} by borrowing batch's idle half."
    ))?;
    scale(plane, all).await?;
    until_used(cluster, ROLE, slots.of(all)).await?;
    let rollout = ["rollout", "status", "deployment/web", "--timeout=120s"];
    plane.kubectl(&rollout).await?;
    kubectl(plane, &["get", "pods", "-o", "wide"]).await?;
    mete(address, &["top", "--once"]).await?;

    print_line(&format!(
        "\nBatch needs its half back: a user submits a job array of {owned} elements."
    ))?;
    let submitted = Instant::now();
    let job = submit(cluster, "render", slots, owned).await?;
    let ticket = until("batch reclaims its guarantee", || open_ticket(cluster)).await?;
    print_line(&format!(
        "  {job}: ticket {} preempts {} pods with a grace period of {GRACE}",
        ticket.id,
        ends(&ticket).len()
    ))?;
    until_used(cluster, "batch", slots.of(owned)).await?;
    let took = submitted.elapsed();
    expect(
        took < Duration::from(GRACE) + HEADROOM,
        "batch gets its guarantee back in time",
    )?;
    let left = numbers(cluster, ROLE, "cpu").await?.used;
    expect(left == slots.of(owned), "pods keep their guarantee")?;
    print_line(&format!(
        "  {:.1}s later all {owned} elements are running; the evicted pods' replacements are \
         pending",
        took.as_secs_f64()
    ))?;
    let pod = until("a pod is pending", || waiting(plane)).await?;
    mete(address, &["why", "pod", &pod]).await?;
    mete(address, &["top", "--once"]).await?;

    print_line("\nThe job array is cancelled, and the pending pods start.")?;
    cancel(cluster, job).await?;
    until_used(cluster, ROLE, slots.of(all)).await?;
    plane.kubectl(&rollout).await?;
    kubectl(plane, &["get", "deployment", "web"]).await?;
    plane.kubectl(&["delete", "deployment", "web"]).await?;
    until_used(cluster, ROLE, 0).await?;
    print_line("  all checks passed")
}

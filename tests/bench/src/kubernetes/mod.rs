//! `mete bench kubernetes`: compares pod start latency and throughput of a kubelet, the same kubelet
//! shared with mete, and a virtual node. They take turns on this machine under one control plane.
//!
//! Nothing is simulated. Schedulers and mete's processes run only for their turn, so the baseline
//! involves no part of mete. Latency runs from the API server reporting a pod's binding to its
//! reporting `Running`. Throughput is that of many pods created at once, from the first creation
//! until the last one runs. Calling the container runtime directly is a further baseline.
//!
//! `--fake-nodes` benchmarks the scheduler on a large cluster instead (`large_cluster`).

use std::path::Path;

use clap::Args;
use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};
use mete_local_kubernetes::containers::{self, Containers, IMAGE};
use mete_local_kubernetes::control::ControlPlane;
use mete_local_kubernetes::kubelet::{self, Kubelet};
use mete_local_kubernetes::programs::Programs;
use mete_local_kubernetes::{ScratchDir, free_port};

use self::mete_node::MeteNode;
use self::pods::{Load, Measured};
use super::node::pods::Crictl;
use super::{percentile, usage};
use crate::note;

mod large_cluster;
mod mete_node;
mod pods;

/// The names of the nodes, and of the scheduler in kubelet mode.
const KUBELET: &str = "kubelet";
const METE: &str = "mete";

/// Pods that run before each measurement.
const WARM_UP_PODS: u32 = 5;

/// The system that schedules and runs the pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Kubelet,
    Shared,
    Virtual,
}

const SIDES: [(Side, &str); 3] = [
    (Side::Kubelet, "the kubelet without mete"),
    (Side::Shared, "the kubelet through mete"),
    (Side::Virtual, "the virtual node"),
];

/// Below the limit of 110 pods per node on both sides.
const MAX_PODS: u32 = 100;

/// Containers that `crictl` starts at once; more are no faster.
const CRICTL_CONCURRENCY: u32 = 16;

/// `bench kubernetes`.
#[derive(Clone, Debug, Args)]
pub struct Kubernetes {
    /// Simulate this many nodes and measure the scheduler instead
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=5_000))]
    pub fake_nodes: Option<u32>,
    /// Number of pods created at once
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub pods: u32,
    /// Number of alternating rounds per system
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub rounds: u32,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, a prerequisite is missing, or a component failed.
pub async fn run(size: &Kubernetes) -> Outcome<Figures> {
    if let Some(nodes) = size.fake_nodes {
        return large_cluster::run(nodes, size).await;
    }
    if !(1..=MAX_PODS).contains(&size.pods) || !(1..=100).contains(&size.rounds) {
        let message =
            format!("--pods must be between 1 and {MAX_PODS}, and --rounds between 1 and 100");
        return Err(usage(message));
    }
    containers::check()?;
    let programs = Programs::find(&[kubelet::PROGRAM])?;
    let home = ScratchDir::make()?;
    Box::pin(measure(programs, home.path(), size)).await
}

/// The processes that outlast a turn, in the order in which they are dropped.
struct Sides {
    kubelet: Kubelet,
    containers: [Containers; 2],
    plane: ControlPlane,
}

impl Sides {
    async fn start(programs: Programs, home: &Path) -> Outcome<Self> {
        let mut plane = ControlPlane::start(programs, &home.join("plane")).await?;
        let kubelet_runtime = Containers::start(&home.join("theirs"), 201).await?;
        let mete_runtime = Containers::start(&home.join("ours"), 202).await?;
        let mut kubelet = Kubelet::start(
            &plane,
            &home.join(KUBELET),
            (KUBELET, &kubelet_runtime.socket()),
        )?;
        let waited = until_ready(&mut plane, KUBELET).await;
        // If it has exited, that error is the more useful one.
        kubelet.check().and(waited)?;
        Ok(Self {
            kubelet,
            containers: [kubelet_runtime, mete_runtime],
            plane,
        })
    }

    /// Starts what a side needs, and measures the latency of one pod and the rate of `count`.
    async fn measure_side(&mut self, side: Side, count: u32) -> Outcome<Measured> {
        let (home, extender) = (ScratchDir::make()?, format!("127.0.0.1:{}", free_port()?));
        let (plane, [kubelet_runtime, mete_runtime]) = (&mut self.plane, &self.containers);
        let (is_virtual, is_shared) = (side == Side::Virtual, side == Side::Shared);
        let (node, runtime) = if is_virtual {
            (METE, mete_runtime)
        } else {
            (KUBELET, kubelet_runtime)
        };
        let mut mete = None;
        if side != Side::Kubelet {
            let shared_kubelet = is_shared.then_some(&self.kubelet);
            mete = Some(
                MeteNode::start(
                    plane,
                    home.path(),
                    (node, runtime),
                    shared_kubelet,
                    &extender,
                )
                .await?,
            );
        }
        let _default = plane.scheduler(is_virtual.then_some(&extender))?;
        let _second = is_shared
            .then(|| plane.second_scheduler(&extender, METE))
            .transpose()?;
        let scheduler = if is_shared { METE } else { "default-scheduler" };
        let load = |count| Load {
            node,
            scheduler,
            count,
            mete: mete.as_ref(),
        };
        let measured = async {
            until_ready(plane, node).await?;
            load(count.min(WARM_UP_PODS)).measure(plane).await?;
            let starts = load(1).measure(plane).await?.starts;
            Ok(Measured {
                starts,
                ..load(count).measure(plane).await?
            })
        };
        let measured = Box::pin(measured).await;
        self.kubelet.check()?;
        mete.map_or(Ok(()), |mut mete| mete.check())?;
        plane
            .kubectl(&["delete", "node", METE, "--ignore-not-found"])
            .await?;
        measured
    }
}

async fn until_ready(plane: &mut ControlPlane, node: &str) -> Outcome {
    let ready = [
        "wait",
        "--for=condition=Ready",
        "--timeout=5s",
        "node",
        node,
    ];
    plane
        .until(&format!("node {node} to be ready"), &ready)
        .await
}

async fn measure(programs: Programs, home: &Path, size: &Kubernetes) -> Outcome<Figures> {
    let mut sides = Sides::start(programs, home).await?;
    let mut starts = SIDES.map(|_| Vec::new());
    let mut rates = SIDES.map(|_| Vec::new());
    let mut crictl_rates = Vec::new();
    // Use mete's runtime, because a kubelet kills containers that it does not know.
    let [_, mete_runtime] = &sides.containers;
    let crictl = Crictl::new(home, &mete_runtime.socket(), IMAGE, true);
    let mut order: Vec<_> = SIDES.into_iter().enumerate().collect();
    for round in 1..=size.rounds {
        for &(at, (side, name)) in &order {
            let measured = Box::pin(sides.measure_side(side, size.pods)).await?;
            note(&format!(
                "round {round}: {:.2} pods/s on {name}",
                measured.rate
            ));
            starts[at].extend(measured.starts);
            rates[at].push(measured.rate);
        }
        // The kubelet's clean-up reaches into the next turn, so its two sides alternate.
        order.swap(0, 1);
        if let Ok(crictl) = &crictl {
            crictl_rates.push(crictl.rate(CRICTL_CONCURRENCY).await?);
        }
    }
    let median = |values: &mut Vec<f64>| percentile(values, 50);
    let [kubelet_starts, shared_starts, mete_starts] = starts.each_mut().map(median);
    let [kubelet_rate, shared_rate, mete_rate] = rates.each_mut().map(median);
    let mut figures = Figures::default();
    figures.put("pods", size.pods);
    figures.put("kubelet_pods_per_s", decimal(kubelet_rate));
    figures.put("mete_pods_per_s", decimal(mete_rate));
    match &crictl {
        Ok(_) => figures.put("cri_pods_per_s", decimal(median(&mut crictl_rates))),
        Err(why) => figures.put("cri_pods_per_s", why.as_str()),
    }
    figures.put("kubelet_start_ms", decimal(kubelet_starts));
    figures.put("mete_start_ms", decimal(mete_starts));
    figures.put("rate_ratio", decimal(mete_rate / kubelet_rate));
    figures.put("start_ratio", decimal(mete_starts / kubelet_starts));
    figures.put("shared_pods_per_s", decimal(shared_rate));
    figures.put("shared_start_ms", decimal(shared_starts));
    figures.put("shared_rate_ratio", decimal(shared_rate / kubelet_rate));
    figures.put("shared_nri", sides.containers[0].nri_socket().exists());
    figures.put("rounds", size.rounds);
    Ok(figures)
}

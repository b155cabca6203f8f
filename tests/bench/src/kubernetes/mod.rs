//! `mete bench kubernetes`: compares pod start latency and throughput on a mete node with a
//! kubelet. Both run on this machine under one control plane and are measured alternately.
//!
//! Nothing is simulated. Each side has its own container runtime with the image preloaded, and
//! idles while the other is measured. Latency runs from the API server reporting a pod's binding to
//! its reporting `Running`. Throughput is that of many pods created at once, from the first
//! creation until the last one runs. Calling the container runtime directly is a further baseline.
//!
//! `--fake-nodes` benchmarks the scheduler on a large cluster instead (`large_cluster`).

use std::path::Path;

use clap::Args;
use mete_model::Code;

use self::mete_node::MeteNode;
use self::pods::{Load, Measured};
use super::node::pods::Crictl;
use super::{Figures, decimal, percentile, usage};
use crate::control_plane::containers::{self, Containers, IMAGE};
use crate::control_plane::control::ControlPlane;
use crate::control_plane::kubelet::{self, Kubelet};
use crate::control_plane::programs::Programs;
use crate::control_plane::{ScratchDir, free_port};
use crate::error::{BenchError, Outcome};
use crate::{Stop, note};

mod large_cluster;
mod mete_node;
mod pods;

/// The nodes.
const NODES: [&str; 2] = ["kubelet", "mete"];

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
pub async fn run(size: &Kubernetes, stop: Stop) -> Outcome<Figures> {
    if let Some(nodes) = size.fake_nodes {
        return large_cluster::run(nodes, size, stop).await;
    }
    if !(1..=MAX_PODS).contains(&size.pods) || !(1..=100).contains(&size.rounds) {
        let sentence =
            format!("--pods must be between 1 and {MAX_PODS}, and --rounds between 1 and 100");
        return Err(usage(sentence));
    }
    containers::check()?;
    let programs = Programs::find(&[kubelet::PROGRAM])?;
    let home = ScratchDir::make()?;
    tokio::select! {
        measured = Box::pin(measure(programs, home.path(), size)) => measured,
        () = stop => Err(BenchError::new(Code::TimedOut, "stopped")),
    }
}

/// All processes of the benchmark, in the order in which they are dropped.
struct Sides {
    kubelet: Kubelet,
    ours: MeteNode,
    containers: [Containers; 2],
    plane: ControlPlane,
}

impl Sides {
    async fn start(programs: Programs, home: &Path) -> Outcome<Self> {
        let mut plane = ControlPlane::start(programs, &home.join("plane")).await?;
        let theirs = Containers::start(&home.join("theirs"), 201).await?;
        let own = Containers::start(&home.join("ours"), 202).await?;
        let extender = format!("127.0.0.1:{}", free_port()?);
        let [kubelet, mete] = NODES;
        let mut ours = MeteNode::start(&plane, home, (mete, &own.socket()), &extender).await?;
        plane.schedule(&extender)?;
        let at = home.join(kubelet);
        let mut kubelet = Kubelet::start(&plane, &at, (kubelet, &theirs.socket()))?;
        for node in NODES {
            let ready = ["wait", "--for=condition=Ready", "--timeout=5s"];
            let node = format!("node/{node}");
            let what = format!("{node} to be ready");
            let waited = plane.until(&what, &[&ready[..], &[&node]].concat()).await;
            // If a process has exited, its error is the more useful one.
            ours.check()?;
            kubelet.check()?;
            waited?;
        }
        Ok(Self {
            kubelet,
            ours,
            containers: [theirs, own],
            plane,
        })
    }
}

async fn measure(programs: Programs, home: &Path, size: &Kubernetes) -> Outcome<Figures> {
    let mut sides = Sides::start(programs, home).await?;
    let mut starts = [Vec::new(), Vec::new()];
    let mut rates = [Vec::new(), Vec::new()];
    let mut by_hand = Vec::new();
    // Use mete's runtime, because a kubelet kills containers that it does not know.
    let [_, own] = &sides.containers;
    let hand = Crictl::new(home, &own.socket(), IMAGE, true);
    for round in 0..=size.rounds {
        for (side, node) in NODES.into_iter().enumerate() {
            // The first round is a warm-up.
            let is_first = round == 0;
            let alone = Load { node, count: 1 }.measure(&sides.plane).await?;
            if !is_first {
                starts[side].extend(alone.starts);
                let many = Load {
                    node,
                    count: size.pods,
                };
                let Measured { rate, .. } = many.measure(&sides.plane).await?;
                note(&format!("round {round}: {rate:.2} pods/s on {node}"));
                rates[side].push(rate);
            }
            sides.kubelet.check()?;
            sides.ours.check()?;
        }
        if let Ok(hand) = &hand {
            by_hand.push(hand.rate(CRICTL_CONCURRENCY).await?);
        }
    }
    let middle = |values: &mut Vec<f64>| percentile(values, 50);
    let [kubelet_starts, mete_starts] = starts.each_mut().map(middle);
    let [kubelet_rate, mete_rate] = rates.each_mut().map(middle);
    let mut figures = Figures::default();
    figures.put("pods", size.pods);
    figures.put("kubelet_pods_per_s", decimal(kubelet_rate));
    figures.put("mete_pods_per_s", decimal(mete_rate));
    match &hand {
        Ok(_) => figures.put("cri_pods_per_s", decimal(middle(&mut by_hand))),
        Err(why) => figures.put("cri_pods_per_s", why.as_str()),
    }
    figures.put("kubelet_start_ms", decimal(kubelet_starts));
    figures.put("mete_start_ms", decimal(mete_starts));
    figures.put("rate_ratio", decimal(mete_rate / kubelet_rate));
    figures.put("start_ratio", decimal(mete_starts / kubelet_starts));
    figures.put("rounds", size.rounds);
    Ok(figures)
}

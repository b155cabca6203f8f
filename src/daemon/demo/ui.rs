//! `mete demo --ui`: a cluster in which teams keep lending and reclaiming, to watch in a browser.
//!
//! The nodes are simulated, except one that runs a few light jobs, so that there are logs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mete_cli::client::Cluster;
use mete_cli::error::Outcome;
use mete_cli::output::note;
use mete_common::shell::quote;
use mete_model::topology::{Core, Node};
use mete_model::{Bytes, Inventory, NodeMemory, Topology};

use super::checks::{numbers, until};
use super::terminal::{Terminal, program};
use super::{CALL_TIMEOUT, StopSignal, hardware, print_line, start_cluster};
use crate::daemon::dev::{Settings, StartPage};
use crate::daemon::machine;

const TEAMS: [&str; 4] = ["chemistry", "genomics", "physics", "vision"];
const NODES: u32 = 16;
/// The partitions, the QOS, the teams' quota and the calendar.
const POLICY: &str = include_str!("ui-policy.toml");
/// The workload repeats after this many seconds.
const CYCLE: u64 = 90;

const FINETUNE: &str =
    r#"for i in $(seq 95); do echo "epoch $i: loss 0.$((9999 - 90 * i))"; sleep 1; done"#;
const PLOT: &str = "echo 'reading results.csv'; sleep 2; echo 'no column named energy' >&2; exit 2";

/// An array of a team on simulated nodes.
struct Array {
    /// The second of the cycle in which it is submitted.
    at: u64,
    team: &'static str,
    name: &'static str,
    elements: u32,
    /// How long an element really runs. Its time limit is that of real work, for the timeline.
    seconds: u32,
    flags: &'static str,
}

/// Each half of the cycle has work on CPUs and on GPUs that lasts into the other, so the cluster is
/// never empty. `lattice` fills it just before chemistry asks for its guarantee.
#[rustfmt::skip]
const ARRAYS: [Array; 8] = [
    Array { at: 0, team: "vision", name: "train", elements: 3, seconds: 85, flags: "--partition gpu --qos long --time 16h --gpus 2 --cores 8 --memory 64GiB" },
    Array { at: 0, team: "genomics", name: "align", elements: 10, seconds: 55, flags: "--time 3h --cpus 4" },
    Array { at: 0, team: "physics", name: "render", elements: 12, seconds: 42, flags: "--partition gpu --time 2h --gpus 1 --cores 4 --memory 16GiB" },
    Array { at: 0, team: "physics", name: "lattice", elements: 50, seconds: 35, flags: "--time 8h --cpus 8" },
    Array { at: 5, team: "chemistry", name: "docking", elements: 16, seconds: 30, flags: "--time 5h --cpus 8" },
    Array { at: 45, team: "vision", name: "evaluate", elements: 2, seconds: 85, flags: "--partition gpu --time 4h --gpus 2 --cores 8 --memory 64GiB" },
    Array { at: 45, team: "physics", name: "spectra", elements: 20, seconds: 45, flags: "--qos long --time 14h --cpus 8" },
    Array { at: 50, team: "genomics", name: "assemble", elements: 44, seconds: 12, flags: "--time 1h --cpus 4" },
];

pub(super) async fn run(start_page: StartPage, stopped: StopSignal) -> Outcome {
    let settings = Settings {
        fake: NODES,
        fake_node: node,
        roles: TEAMS.map(str::to_owned).into(),
        set_up_agent: Some(hardware::without_devices),
        ..Settings::default()
    };
    let mut cluster = start_cluster(&settings).await?;
    let (client, address) = (cluster.client(CALL_TIMEOUT), cluster.address.clone());
    let running = async {
        let terminal = Terminal::open(&address)?;
        terminal.write("policy.toml", POLICY)?;
        terminal
            .run("mete policy apply -f policy.toml --yes")
            .await?;
        let announcing = announce(&client, &address, start_page);
        tokio::try_join!(submit_forever(&terminal), announcing)
    };
    let ended = tokio::select! {
        biased;
        () = stopped => Ok(()),
        error = cluster.failed() => Err(error),
        Err(error) = Box::pin(running) => Err(error),
    };
    cluster.stop().await.and(ended)
}

/// Prints the link once there is something to see.
async fn announce(cluster: &Cluster, address: &str, start_page: StartPage) -> Outcome {
    until("physics borrows CPUs", || async {
        Ok((numbers(cluster, "physics", "cpu").await?.borrowed > 0).then_some(()))
    })
    .await?;
    print_line(&format!(
        "Four teams share {NODES} simulated nodes. Physics borrows what is idle, and every \
         {CYCLE}s\nthe owners take it back. Ctrl-C stops the cluster.\n\n  web page  {}\n  \
         commands  {} --master {address} quota tree",
        start_page(address, "")?,
        program()
    ))
}

/// Two sockets of eight cores with two threads each. Every fourth node has two GPUs per socket,
/// which report a steady load while a task holds them.
fn node(number: u32) -> Inventory {
    let gpus = if number.is_multiple_of(4) { 4 } else { 0 };
    let size = format!("cpu=32,mem=256GiB,gpu/a100={gpus}");
    let mut node = machine::sized(&size.parse().expect("a valid size"));
    let memory = Bytes(node.total.memory.0 / 2);
    let core = |core: u32| Core {
        threads: [core, core + 16].into_iter().collect(),
        socket: core / 8,
        core,
        cache: core / 8 * 8,
        node: Some(core / 8),
        ..Core::default()
    };
    node.topology = Some(Arc::new(Topology {
        cores: (0..16).map(core).collect(),
        nodes: [0, 1]
            .map(|id| Node {
                id,
                memory,
                distances: Vec::new(),
            })
            .into(),
        devices: node
            .devices
            .iter()
            .zip(0..)
            .map(|(it, at)| (it.id.clone(), vec![at / 2]))
            .collect(),
        ..Topology::default()
    }));
    node.total.local = (0..2)
        .map(|id| (NodeMemory::ordinary(id), memory.0))
        .collect();
    for (gpu, at) in node.devices.iter_mut().zip(number..) {
        let busy = 99 - at * 7 % 40;
        let load = [
            ("busy_percent", busy),
            ("used_mib", busy * 700),
            ("memory_mib", 81_920),
        ];
        gpu.attributes
            .extend(load.map(|(name, value)| (name.to_owned(), value.to_string())));
    }
    let kind = if gpus == 0 { "cpu" } else { "gpu" };
    node.labels.extend([
        ("rack".to_owned(), format!("r{}", number.div_ceil(8))),
        ("kind".to_owned(), kind.to_owned()),
    ]);
    node
}

async fn submit_forever(terminal: &Terminal) -> Outcome<!> {
    let real =
        [("finetune", "30m", FINETUNE), ("plot", "10m", PLOT)].map(|(name, time, script)| {
            let script = quote(script);
            let flags = format!("--partition interactive --qos debug --time {time} --cpus 0.1");
            let line = format!("--name {name} {flags} --memory 32MiB --chdir / -- sh -c {script}");
            (0, format!("mete submit -q {line}"))
        });
    let lines: Vec<_> = real
        .into_iter()
        .chain(ARRAYS.iter().map(|it| (it.at, it.line())))
        .collect();
    let mut submitted = VecDeque::new();
    loop {
        let mut now = 0;
        for (at, line) in &lines {
            tokio::time::sleep(Duration::from_secs(at - now)).await;
            now = *at;
            match terminal.run(line).await {
                Ok(job) => submitted.push_back(job.trim().to_owned()),
                // The user may have changed the policy or the roles.
                Err(error) => note(&format!(
                    "warning: cannot submit a job: {}",
                    error.facts.join(" ")
                )),
            }
        }
        // The queue stays short, whatever the user does to the cluster. Most of these have ended.
        let old = submitted.len().saturating_sub(3 * lines.len());
        let old: Vec<String> = submitted.drain(..old).collect();
        if !old.is_empty() {
            let _ = terminal
                .run(&format!("mete batch cancel --yes {}", old.join(" ")))
                .await;
        }
        tokio::time::sleep(Duration::from_secs(CYCLE - now)).await;
    }
}

impl Array {
    fn line(&self) -> String {
        let Self {
            team,
            name,
            elements,
            seconds,
            flags,
            ..
        } = self;
        format!(
            "USER={team}-lab LOGNAME={team}-lab mete submit -q --role {team} --name {name} \
             --array 1-{elements} --chdir / {flags} -- sleep {seconds}"
        )
    }
}

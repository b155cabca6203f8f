//! `mete demo --ui`: a cluster in which teams keep lending and reclaiming, to watch in a browser.
//!
//! The nodes are simulated, except one that runs a few light jobs, so that there are logs.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mete_cli::client::Cluster;
use mete_cli::error::Outcome;
use mete_cli::output::{display, note};
use mete_cli::signals::stop_signal;
use mete_model::quota::RolePatch;
use mete_model::topology::{Core, Node};
use mete_model::{Bytes, Inventory, NodeMemory, Span, Topology};
use mete_proto::batch::v1::{Conditions, JobSpec};
use mete_proto::types::v1::{Constraints, DeviceWant, Shape};

use super::{CALL_TIMEOUT, lending, print_line, submit_spec};
use crate::daemon::dev::{DevCluster, Settings, StartPage};
use crate::daemon::{leftovers, machine};
use crate::values;

/// Each team's guarantee and limit.
const TEAMS: [(&str, &str, &str); 4] = [
    ("chemistry", "cpu=192", ""),
    ("genomics", "cpu=64", "cpu=160"),
    ("physics", "cpu=128,gpu=4", ""),
    ("vision", "cpu=128,gpu=12", ""),
];
const NODES: u32 = 16;
const GRACE: Span = Span::seconds(20);
/// The workload repeats after this many seconds.
const CYCLE: u64 = 90;

pub(super) async fn run(start_page: StartPage) -> Outcome {
    if let Some(cleared) = leftovers::clear().await {
        note(&cleared);
    }
    let settings = Settings {
        fake: NODES,
        fake_node: node,
        roles: TEAMS.map(|it| it.0.to_owned()).into(),
        ..Settings::default()
    };
    let mut cluster = DevCluster::start(&settings).await?;
    let (client, address) = (cluster.client(CALL_TIMEOUT), cluster.address.clone());
    let running = async {
        set_quota(&client).await?;
        print_line(&format!(
            "Four teams share {NODES} simulated nodes. Physics borrows what is idle, and every \
             {CYCLE}s\nthe owners take it back. Ctrl-C stops the cluster.\n\n  web page  {}\n  \
             commands  mete --master {address} quota tree",
            start_page(&address)?
        ))?;
        Box::pin(submit_forever(&client)).await
    };
    let ended = tokio::select! {
        Err(error) = running => Err(error),
        error = cluster.failed() => Err(error),
        () = stop_signal() => Ok(()),
    };
    cluster.stop().await.and(ended)
}

/// Two sockets of eight cores with two threads each. Every fourth node has two GPUs per socket.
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
    node.labels
        .insert("rack".to_owned(), format!("r{}", number.div_ceil(8)));
    node
}

async fn set_quota(cluster: &Cluster) -> Outcome {
    let amounts = |text: &str| {
        let parts = text.split_terminator(',');
        parts
            .map(|it| values::quota_amount(it).expect("a valid amount"))
            .collect()
    };
    for (team, guarantee, limit) in TEAMS {
        let patch = RolePatch {
            guarantee: amounts(guarantee),
            limit: amounts(limit),
            grace: Some(GRACE),
            min_runtime: Some(Span::ZERO),
            ..RolePatch::default()
        };
        lending::set_role(cluster, team, &patch).await?;
    }
    Ok(())
}

async fn submit_forever(cluster: &Cluster) -> Outcome<Infallible> {
    let epochs =
        "for i in $(seq 80); do echo \"epoch $i: loss 0.$((9999 - 97 * i))\"; sleep 1; done";
    let failure = "echo 'reading results.csv'; sleep 2; echo 'no column named energy' >&2; exit 2";
    // Each job with the seconds that pass before the next.
    let jobs = [
        (real("finetune", epochs), 0),
        (real("plot", failure), 0),
        (simulated("vision", "train", 5, 80, 8, 2), 0),
        (simulated("genomics", "align", 10, 45, 4, 0), 1),
        (simulated("physics", "render", 4, 60, 4, 1), 1),
        (simulated("physics", "lattice", 56, 40, 8, 0), 4),
        (simulated("chemistry", "docking", 16, 30, 8, 0), 44),
        (simulated("genomics", "assemble", 44, 12, 4, 0), CYCLE - 50),
    ];
    loop {
        for (mut job, pause) in jobs.clone() {
            // The queue stays short, whatever the user does to the cluster.
            let deadline_ms = display::now().0 + 4 * CYCLE * 1000;
            job.conditions = Some(Conditions {
                deadline_ms,
                ..Conditions::default()
            });
            if let Err(error) = submit_spec(cluster, job).await {
                note(&format!("warning: cannot submit a job: {}", error.message));
            }
            tokio::time::sleep(Duration::from_secs(pause)).await;
        }
    }
}

/// A job of the user's own.
fn real(name: &str, script: &str) -> JobSpec {
    JobSpec {
        name: name.to_owned(),
        user: mete_jobs::submit::job::user(),
        command: ["sh", "-c", script].map(str::to_owned).into(),
        shape: Some(Shape {
            cpu_milli: 100,
            memory_bytes: 32 << 20,
            ..Shape::default()
        }),
        constraints: on("!rack"),
        ..JobSpec::default()
    }
}

/// An array of a team. Tasks with GPUs get exclusive cores.
fn simulated(team: &str, name: &str, tasks: u32, seconds: u32, cpus: u32, gpus: u32) -> JobSpec {
    let mut shape = Shape {
        memory_bytes: u64::from(cpus) * (4 << 30),
        ..Shape::default()
    };
    if gpus == 0 {
        shape.cpu_milli = u64::from(cpus) * 1000;
    } else {
        shape.cores = cpus;
        shape.devices.push(DeviceWant {
            class: "gpu".to_owned(),
            count: gpus,
            milli: 1000,
        });
    }
    JobSpec {
        name: name.to_owned(),
        user: format!("{team}-lab"),
        role: team.to_owned(),
        command: vec!["sleep".to_owned(), seconds.to_string()],
        array: format!("1-{tasks}"),
        shape: Some(shape),
        constraints: on("rack"),
        ..JobSpec::default()
    }
}

fn on(nodes: &str) -> Option<Constraints> {
    Some(Constraints {
        nodes: vec![nodes.to_owned()],
        ..Constraints::default()
    })
}

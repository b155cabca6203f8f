//! Arguments of `mete node`.

use std::path::PathBuf;

use clap::ValueHint::{AnyPath, FilePath};
use clap::{Args, Subcommand};
use mete_model::{Align, Bytes, CpuSet, DeviceId, Level, MilliCpu, NodeMemory, Span};

use super::values::{self, DeviceCount};
use crate::cli::support::names;

/// `node …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Node {
    /// All nodes
    List(NodeList),
    /// One node, and what runs on it
    Show {
        /// Its name, or a unique prefix
        #[arg(value_name = "NODE", add = names::nodes())]
        node: String,
    },
    /// How a machine's cores, caches, memory and devices lie, and who has them
    #[command(after_help = "\
mete node topo n7                              a node of the cluster
mete node topo                                 this machine
mete node topo --sysroot n7.tar                one that `mete node capture` has seen")]
    Topo(Look),
    /// What a task would get on a machine: which cores, memory and devices, or why nothing
    #[command(after_help = "\
mete node fit --cpus 8 --pinned --align numa
mete node fit n7 --cpus 8 --pinned --whole-cores --device gpu=1 --pages 1GiB=4
mete node fit --sysroot n7.tar --granted cpus=0-15 --cpus 16 --pinned --check")]
    Fit(NodeFit),
    /// Write what an agent reads of this machine into a file, to look at it elsewhere
    #[command(after_help = "\
It holds files of /sys and /proc about hardware, and no names: tar tf FILE lists them.

mete node capture n7.tar
mete node topo --sysroot n7.tar")]
    Capture {
        /// Where to; - writes it to stdout
        #[arg(value_name = "FILE.tar", value_hint = FilePath)]
        file: PathBuf,
        /// Write over a file that is there
        #[arg(long)]
        force: bool,
    },
    /// Give a node no new work; what runs there goes on
    Deactivate {
        /// Its name, or a unique prefix
        #[arg(value_name = "NODE", add = names::nodes())]
        node: String,
        /// Why, for whoever looks at the node later
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Give a node new work again
    Reactivate {
        /// Its name, or a unique prefix
        #[arg(value_name = "NODE", add = names::nodes())]
        node: String,
    },
    /// Move work away from a node: nothing new starts there, and what runs is told to leave
    Drain(NodeDrain),
    /// Say that a node never comes back: what ran on it is lost. Cannot be undone
    Rm {
        /// Its name, or a unique prefix
        #[arg(value_name = "NODE", add = names::nodes())]
        node: String,
    },
}

/// `node drain`.
#[derive(Clone, Debug, Args)]
pub struct NodeDrain {
    /// Its name, or a unique prefix
    #[arg(value_name = "NODE", add = names::nodes())]
    pub node: String,
    /// What still runs after so long is evicted
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub deadline: Span,
    /// The longest time from SIGTERM to SIGKILL then
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub grace: Span,
    /// Stop draining: what still runs there goes on, and new work comes
    #[arg(long, conflicts_with_all = ["deadline", "grace"])]
    pub cancel: bool,
}

/// `node list`.
#[derive(Clone, Debug, Default, Args)]
pub struct NodeList {
    /// Only these states: ready, recovering, draining, drained, deactivated, unreachable, gone
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',')]
    pub states: Vec<String>,
    /// Only nodes with this label; may be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = values::key_value)]
    pub labels: Vec<(String, String)>,
}

/// Selects the machine to inspect.
#[derive(Clone, Debug, Args)]
pub struct Look {
    /// A node of the cluster, by its name or a unique prefix; without it --sysroot is looked at
    #[arg(value_name = "NODE", add = names::nodes(), conflicts_with = "sysroot")]
    pub node: Option<String>,
    /// Files of a machine: a directory that holds its sys and proc, or a capture; / is this one
    #[arg(long, value_name = "DIR|FILE.tar", default_value = "/", value_hint = AnyPath)]
    pub sysroot: PathBuf,
    /// CPUs that are kept for the host, such as 0-1; without it as an agent chooses them
    #[arg(long, value_name = "SET", conflicts_with = "node", value_parser = cpus)]
    pub reserved: Option<CpuSet>,
    /// What others have already: cpus=4-7, device=ID, memory=8GiB, and of one NUMA node
    /// memory@1=8GiB or 2MiB@1=64; may be repeated
    #[arg(long, value_name = "WHAT=AMOUNT", value_parser = granted)]
    pub granted: Vec<Granted>,
}

/// `node fit`.
#[derive(Clone, Debug, Args)]
pub struct NodeFit {
    /// The machine.
    #[command(flatten)]
    pub look: Look,
    /// CPUs, such as 2, 0.5 or 500m; whole ones with --pinned
    #[arg(long, value_name = "CPUS", value_parser = values::some_cpus)]
    pub cpus: Option<MilliCpu>,
    /// CPUs by name, which nobody else uses
    #[arg(long, requires = "cpus")]
    pub pinned: bool,
    /// Whole physical cores: nobody on the thread beside
    #[arg(long, requires = "pinned")]
    pub whole_cores: bool,
    /// Memory, such as 16GiB
    #[arg(long, value_name = "SIZE", value_parser = values::bytes)]
    pub memory: Option<Bytes>,
    /// Devices; may be repeated. Those of a machine that is read from files are gpu and nic
    #[arg(long = "device", value_name = "CLASS=N", value_parser = values::device_count)]
    pub devices: Vec<DeviceCount>,
    /// Huge pages; may be repeated
    #[arg(long, value_name = "SIZE=N", value_parser = values::pages)]
    pub pages: Vec<(Bytes, u64)>,
    /// All of it in one core, cache, numa or socket; with ? behind it only if that can be had
    #[arg(long, value_name = "LEVEL[?]", value_parser = align)]
    pub align: Option<Align>,
    /// CPUs evenly over places of this level: core, cache, numa or socket
    #[arg(long, value_name = "LEVEL", requires = "pinned", value_parser = level)]
    pub spread: Option<Level>,
}

/// A resource that `--granted` marks as in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Granted {
    /// Exclusive CPUs.
    Cpus(CpuSet),
    /// A whole device.
    Device(DeviceId),
    /// Memory on any NUMA node.
    Memory(Bytes),
    /// Bytes or huge pages on one NUMA node.
    Local(NodeMemory, u64),
}

fn cpus(text: &str) -> Result<CpuSet, String> {
    let form = || "it is a list of CPUs such as 0-3,8".to_owned();
    let cpus: CpuSet = text.parse().map_err(|_| form())?;
    (!cpus.is_empty()).then_some(cpus).ok_or_else(form)
}

fn align(text: &str) -> Result<Align, String> {
    text.parse().map_err(|_| {
        "it is core, cache, numa or socket, with ? behind it if it is only preferred".to_owned()
    })
}

fn level(text: &str) -> Result<Level, String> {
    text.parse()
        .map_err(|_| "it is core, cache, numa or socket".to_owned())
}

fn page_size(text: &str) -> Option<Bytes> {
    let size = values::bytes(text).ok()?;
    size.0.is_power_of_two().then_some(size)
}

fn granted(text: &str) -> Result<Granted, String> {
    let form = "it is cpus=4-7, device=ID, memory=8GiB, memory@1=8GiB or 2MiB@1=64";
    let read = || {
        let (what, amount) = text.split_once('=')?;
        Some(match what.split_once('@') {
            None if what == "cpus" => Granted::Cpus(cpus(amount).ok()?),
            None if what == "device" => Granted::Device(amount.parse().ok()?),
            None if what == "memory" => Granted::Memory(values::bytes(amount).ok()?),
            None => return None,
            Some(("memory", node)) => {
                let of = NodeMemory::ordinary(node.parse().ok()?);
                Granted::Local(of, values::bytes(amount).ok()?.0)
            }
            Some((size, node)) => {
                let of = NodeMemory::pages(node.parse().ok()?, page_size(size)?);
                Granted::Local(of, amount.parse().ok()?)
            }
        })
    };
    read().ok_or_else(|| form.to_owned())
}

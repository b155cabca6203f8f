//! Arguments of `mete node`.

use std::path::PathBuf;

use clap::ValueHint::{AnyPath, FilePath};
use clap::{Args, Subcommand};
use mete_model::{Align, Bytes, CpuSet, DeviceId, Level, MilliCpu, NodeMemory, Span};

use crate::client::completions;
use crate::values::{self, DeviceCount};

/// `node …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Node {
    /// List nodes
    List(NodeList),
    /// Show a node and its tasks
    Show {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
    },
    /// Show a machine's cores, caches, NUMA nodes and devices, and which are granted
    Topo(MachineSource),
    /// Show which cores, memory and devices a task would get on a machine, or why it does not fit
    Fit(NodeFit),
    /// Save this machine's hardware description for `node topo` and `node fit`
    #[command(after_help = "The archive holds only hardware files from /sys and /proc.")]
    Capture {
        /// Output file, or - for stdout
        #[arg(value_name = "FILE.tar", value_hint = FilePath)]
        file: PathBuf,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
    },
    /// Stop placing new tasks on a node; its running tasks continue
    Deactivate {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
        /// Reason to show in `node show`
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Allow new tasks on a node again
    Reactivate {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
    },
    /// Stop placing new tasks on a node and evict its running tasks by a deadline
    Drain(NodeDrain),
    /// Remove a node permanently and mark its tasks as lost
    Rm {
        /// Node name or unique prefix
        #[arg(value_name = "NODE", add = completions::nodes())]
        node: String,
    },
}

/// `node drain`.
#[derive(Clone, Debug, Args)]
pub struct NodeDrain {
    /// Node name or unique prefix
    #[arg(value_name = "NODE", add = completions::nodes())]
    pub node: String,
    /// Evict tasks that are still running after this time
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub deadline: Span,
    /// Maximum time from SIGTERM to SIGKILL for evicted tasks
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub grace: Span,
    /// Cancel the drain: remaining tasks continue and new tasks may start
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
pub struct MachineSource {
    /// Node name or unique prefix; by default the machine at --sysroot is inspected
    #[arg(value_name = "NODE", add = completions::nodes(), conflicts_with = "sysroot")]
    pub node: Option<String>,
    /// Directory that contains a machine's sys and proc, or a file from `node capture`
    #[arg(long, value_name = "DIR|FILE.tar", default_value = "/", value_hint = AnyPath)]
    pub sysroot: PathBuf,
    /// CPUs reserved for the host, such as 0-1; defaults to those an agent would reserve
    #[arg(long, value_name = "SET", conflicts_with = "node", value_parser = cpus)]
    pub reserved: Option<CpuSet>,
    /// Treat these as already granted: cpus=4-7, device=ID, memory=8GiB, or on one NUMA node
    /// memory@1=8GiB or 2MiB@1=64; may be repeated
    #[arg(long, value_name = "WHAT=AMOUNT", value_parser = granted)]
    pub granted: Vec<Granted>,
}

/// `node fit`.
#[derive(Clone, Debug, Args)]
pub struct NodeFit {
    /// The machine.
    #[command(flatten)]
    pub look: MachineSource,
    /// CPUs, such as 2, 0.5 or 500m; a whole number with --pinned
    #[arg(long, value_name = "CPUS", value_parser = values::some_cpus)]
    pub cpus: Option<MilliCpu>,
    /// Request exclusive CPUs
    #[arg(long, requires = "cpus")]
    pub pinned: bool,
    /// Request whole physical cores, so that no other task uses a sibling thread
    #[arg(long, requires = "pinned")]
    pub whole_cores: bool,
    /// Memory, such as 16GiB
    #[arg(long, value_name = "SIZE", value_parser = values::bytes)]
    pub memory: Option<Bytes>,
    /// Devices; may be repeated. Without NODE, the classes are gpu and nic
    #[arg(long = "device", value_name = "CLASS=N", value_parser = values::device_count)]
    pub devices: Vec<DeviceCount>,
    /// Huge pages; may be repeated
    #[arg(long, value_name = "SIZE=N", value_parser = values::pages)]
    pub pages: Vec<(Bytes, u64)>,
    /// Place everything within one core, cache, numa or socket; append ? to make it a preference
    #[arg(long, value_name = "LEVEL[?]", value_parser = align)]
    pub align: Option<Align>,
    /// Spread the CPUs evenly over this level: core, cache, numa or socket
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
    let form = || "expected a list of CPUs such as 0-3,8".to_owned();
    let cpus: CpuSet = text.parse().map_err(|_| form())?;
    (!cpus.is_empty()).then_some(cpus).ok_or_else(form)
}

fn align(text: &str) -> Result<Align, String> {
    text.parse().map_err(|_| {
        "expected core, cache, numa or socket, followed by ? for a preference".to_owned()
    })
}

fn level(text: &str) -> Result<Level, String> {
    text.parse()
        .map_err(|_| "expected core, cache, numa or socket".to_owned())
}

fn page_size(text: &str) -> Option<Bytes> {
    let size = values::bytes(text).ok()?;
    size.0.is_power_of_two().then_some(size)
}

fn granted(text: &str) -> Result<Granted, String> {
    let form = "expected cpus=4-7, device=ID, memory=8GiB, memory@1=8GiB or 2MiB@1=64";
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

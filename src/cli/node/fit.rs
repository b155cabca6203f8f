//! `mete node fit`: runs the placement algorithm for one task shape on one machine.

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::shared::ShareView;
use mete_cli::output::{View, display, view};
use mete_cli::topology::Machine;
use mete_model::{
    Align, Bytes, ClassPath, DeviceShare, DeviceWant, Layout, Level, MilliCpu, Miss, Resources,
    Shape, fit_on,
};

use super::machine::{self, MachineSource};
use crate::values::{self, DeviceCount};

/// `node fit`.
#[derive(Clone, Debug, Args)]
pub struct NodeFit {
    /// The machine.
    #[command(flatten)]
    pub source: MachineSource,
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

fn align(text: &str) -> Result<Align, String> {
    text.parse().map_err(|_| {
        "expected core, cache, numa or socket, followed by ? for a preference".to_owned()
    })
}

fn level(text: &str) -> Result<Level, String> {
    text.parse()
        .map_err(|_| "expected core, cache, numa or socket".to_owned())
}

/// Runs the command.
///
/// # Errors
/// There is no such node or machine; `CHECK_FAILED` with `--check` if it does not fit.
pub(super) async fn run(globals: &Globals, flags: &NodeFit) -> Outcome {
    let shape = shape(flags)?;
    let machine = machine::load(globals, &flags.source).await?;
    let found = fit_on(&shape, &machine.free, Some(&machine.topology));
    let when_empty = fit_on(&shape, &machine.total, Some(&machine.topology)).is_ok();
    let (text, problem) = match &found {
        Ok(task) => (sheet(&machine, task), String::new()),
        Err(miss) => {
            let mut text = format!(
                "does not fit on {}\nreason  {}: {miss}",
                machine.name,
                miss.code()
            );
            if when_empty {
                text += "; it would fit if the machine were empty";
            }
            (text, format!("cannot fit the task: {miss}"))
        }
    };
    let view = NodeFitView::new(&machine, &found, when_empty);
    view.print_checked(&globals.style(), machine.revision, &text, &problem)
}

fn shape(flags: &NodeFit) -> Outcome<Shape> {
    let cpus = flags.cpus.unwrap_or_default();
    if flags.pinned && !cpus.0.is_multiple_of(1000) {
        let fault = "--pinned needs a whole number of CPUs, such as 2";
        return Err(CliError::flag("--cpus", fault));
    }
    let devices: Outcome<Vec<DeviceWant>> = flags.devices.iter().map(want).collect();
    let mut devices = devices?;
    devices.sort();
    let (cpu, cores) = if flags.pinned {
        (MilliCpu(0), cpus.0 / 1000)
    } else {
        (cpus, 0)
    };
    Ok(Shape {
        cpu,
        cores: u32::try_from(cores).unwrap_or(u32::MAX),
        memory: flags.memory.unwrap_or_default(),
        devices,
        pages: flags.pages.iter().copied().collect(),
        layout: Layout {
            whole_cores: flags.whole_cores,
            align: flags.align,
            spread: flags.spread,
        },
        ..Shape::default()
    })
}

fn want(device: &DeviceCount) -> Outcome<DeviceWant> {
    let class = ClassPath::new(&device.class);
    let class = class.map_err(|bad| CliError::flag("--device", bad))?;
    let (count, milli) = device.count_and_milli();
    Ok(DeviceWant {
        class,
        count,
        milli,
    })
}

/// The NUMA nodes of the task's cores, memory and devices.
fn nodes(machine: &Machine, task: &Resources) -> Vec<u32> {
    let is_ours = |cpus: &mete_model::CpuSet| !cpus.intersection(&task.cores).is_empty();
    let cores = machine.topology.cores.iter();
    let cores = cores.filter(|core| is_ours(&core.threads));
    let local = task.local.iter().map(|(of, _)| of.node);
    let devices = task.devices.iter();
    let devices = devices.filter_map(|device| machine.topology.devices.get(&device.id)?.first());
    let cores = cores.filter_map(|core| core.node);
    let mut nodes: Vec<u32> = cores.chain(local).chain(devices.copied()).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

fn sheet(machine: &Machine, task: &Resources) -> String {
    let nodes: Vec<String> = nodes(machine, task)
        .iter()
        .map(ToString::to_string)
        .collect();
    let (mut memory, mut pages) = (Vec::new(), Vec::new());
    for (of, amount) in task.local.iter() {
        let node = of.node;
        match of.page {
            None => memory.push(format!("{} on NUMA {node}", Bytes(amount))),
            Some(size) => pages.push(format!("{amount} of {size} on NUMA {node}")),
        }
    }
    if memory.is_empty() && task.memory.0 > 0 {
        memory.push(task.memory.to_string());
    }
    let devices = task.devices.iter();
    let devices = devices.map(|device| format!("{} {}", device.class, device.id));
    let devices: Vec<String> = devices.collect();
    let is_shared = task.cores.is_empty() && task.cpu.0 > 0;
    let shared = is_shared.then(|| format!("{} shared", task.cpu));
    let lines = display::sheet(&[
        ("cores", shared.unwrap_or(task.cores.to_string())),
        ("numa", nodes.join(", ")),
        ("memory", memory.join(", ")),
        ("hugepages", pages.join(", ")),
        ("devices", devices.join(", ")),
    ]);
    format!("on {}\n{lines}", machine.name)
}

view! {
    struct NodeFitView(machine: &Machine, found: &Result<Resources, Miss>, when_empty: bool)
    as "NodeFit"
    where task = found.as_ref().cloned().unwrap_or_default();
    {
        name: String,
        fits: bool = found.is_ok(),
        fits_when_empty: bool = when_empty,
        cpu_milli: u64 = task.cpu.0,
        cores: String = task.cores.to_string(),
        numa: Vec<u32> = nodes(machine, &task),
        memory_bytes: u64 = task.memory.0,
        memory: Vec<NumaMemoryView> = task.local.iter()
            .filter(|(of, _)| of.page.is_none())
            .map(|(of, bytes)| NumaMemoryView::new(of.node, bytes))
            .collect(),
        hugepages: Vec<NumaPagesView> = task.local.iter()
            .filter_map(|(of, count)| Some(NumaPagesView::new(of.node, of.page?.0, count)))
            .collect(),
        devices: Vec<ShareView> = task.devices.iter().map(share).collect(),
        reason: Option<ShortageView> = found.as_ref().err().map(ShortageView::new),
    }
    struct NumaMemoryView { numa: u32, bytes: u64 }
    struct NumaPagesView { numa: u32, size_bytes: u64, count: u64 }
    struct ShortageView(miss: &Miss) where amounts = miss.amounts(); {
        code: String = miss.code().as_str().to_owned(),
        detail: String = miss.to_string(),
        kind: String = amounts.0,
        want: u64 = amounts.1,
        have: u64 = amounts.2,
    }
}

fn share(device: &DeviceShare) -> ShareView {
    ShareView {
        id: device.id.to_string(),
        class: device.class.to_string(),
        milli: device.milli,
    }
}

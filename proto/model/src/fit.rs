//! Fits a task's shape into free resources and picks its cores and devices, or reports what is
//! short.
//!
//! The allocator, the SDK's packing, `mete why` and the agent all use these functions, so they
//! agree. Cluster-wide counted resources are copied to the result unchecked: a task that fits may
//! still wait for its licences.
//!
//! [`fit`] ignores the machine's topology; [`fit_on`] takes it into account.

mod connected;
mod cpus;
mod domains;
mod rules;
mod spread;

use std::cmp::Reverse;
use std::fmt;

pub use self::rules::Rules;
use crate::counters::Drawing;
use crate::cpu_set::CpuSet;
use crate::device::{ClassPath, DeviceShare, WHOLE};
use crate::ports::{PortSet, PortWant};
use crate::quantity::{Bytes, MilliCpu};
use crate::reason::Code;
use crate::resources::Resources;
use crate::shape::{DeviceWant, Shape};
use crate::topology::{Level, Link, Local, Topology};

/// Why a shape does not fit: the first thing that is short.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Miss {
    /// Too little CPU.
    Cpu {
        /// Requested.
        want: MilliCpu,
        /// Free.
        have: MilliCpu,
    },
    /// Too little memory.
    Memory {
        /// Requested.
        want: Bytes,
        /// Free.
        have: Bytes,
    },
    /// Too little disk.
    Disk {
        /// Requested.
        want: Bytes,
        /// Free.
        have: Bytes,
    },
    /// Too few exclusive cores.
    Cores {
        /// Requested.
        want: u32,
        /// Free.
        have: u32,
    },
    /// Whole cores cannot provide exactly this many CPUs.
    WholeCores {
        /// Requested.
        want: u32,
        /// The nearest possible smaller count.
        have: u32,
        /// The nearest possible larger count, if any.
        next: Option<u32>,
    },
    /// Too few devices of the class with enough left on each. With a `milli` of 0, too few ports:
    /// the class is then `ports`, or `port/8080` for a fixed one.
    Devices {
        /// The requested class.
        class: ClassPath,
        /// Thousandths of each.
        milli: u32,
        /// Requested devices.
        want: u32,
        /// Suitable devices.
        have: u32,
    },
    /// Too few huge pages of a size.
    Pages {
        /// The size.
        size: Bytes,
        /// Requested.
        want: u64,
        /// Free.
        have: u64,
    },
    /// Everything is free, but not within one topology domain, or the domains are unknown.
    Apart {
        /// The required level of alignment.
        level: Level,
        /// What is short in the domain that comes closest.
        closest: Box<Miss>,
    },
}

impl Miss {
    /// What [`Self::Apart`] lacks on a machine whose domains are unknown.
    const NO_DOMAIN: Self = Self::Cores { want: 0, have: 0 };

    fn ports(fixed: Option<u16>, want: u32, have: u32) -> Self {
        Self::Devices {
            class: ClassPath::of_ports(fixed),
            milli: 0,
            want,
            have,
        }
    }

    /// The reason code, by which explanations group nodes.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Cpu { .. } => Code::CpuShort,
            Self::Memory { .. } => Code::MemoryShort,
            Self::Disk { .. } => Code::DiskShort,
            Self::Cores { .. } | Self::WholeCores { .. } => Code::CoresShort,
            Self::Devices { milli: 0, .. } => Code::PortsShort,
            Self::Devices { .. } => Code::DeviceShort,
            Self::Pages { .. } => Code::PagesShort,
            Self::Apart { .. } => Code::NotAligned,
        }
    }

    /// The resource kind as quota names it, the amount needed and the amount free.
    #[must_use]
    pub fn amounts(&self) -> (String, u64, u64) {
        match self {
            Self::Cpu { want, have } => ("cpu".to_owned(), want.0, have.0),
            Self::Memory { want, have } => ("mem".to_owned(), want.0, have.0),
            Self::Disk { want, have } => ("disk".to_owned(), want.0, have.0),
            Self::Cores { want, have } | Self::WholeCores { want, have, .. } => {
                ("cores".to_owned(), u64::from(*want), u64::from(*have))
            }
            Self::Devices {
                class,
                milli: 0,
                want,
                have,
            } => (class.to_string(), u64::from(*want), u64::from(*have)),
            Self::Devices {
                class, want, have, ..
            } => (format!("dev/{class}"), u64::from(*want), u64::from(*have)),
            Self::Pages { size, want, have } => (format!("pages/{}", size.0), *want, *have),
            Self::Apart { level, closest } if **closest == Self::NO_DOMAIN => {
                (format!("topology/{level}"), 1, 0)
            }
            Self::Apart { closest, .. } => closest.amounts(),
        }
    }
}

impl fmt::Display for Miss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cpu { want, have } => write!(f, "want {want} cpu, have {have}"),
            Self::Memory { want, have } => write!(f, "want {want} memory, have {have}"),
            Self::Disk { want, have } => write!(f, "want {want} disk, have {have}"),
            Self::Cores { want, have } => write!(f, "want {want} exclusive cores, have {have}"),
            Self::WholeCores { want, have, next } => {
                write!(f, "want {want} CPUs of whole cores, have {have}")?;
                next.map_or(Ok(()), |next| write!(f, " or {next}"))
            }
            Self::Devices {
                class,
                milli,
                want,
                have,
            } if matches!(*milli, 0 | WHOLE) => {
                write!(f, "want {want} {class}, have {have}")
            }
            Self::Devices {
                class, milli, have, ..
            } => {
                write!(
                    f,
                    "want {milli} thousandths of one {class}, {have} devices have that"
                )
            }
            Self::Pages { size, want, have } => {
                write!(f, "want {want} huge pages of {size}, have {have}")
            }
            Self::Apart { level, closest } if **closest == Self::NO_DOMAIN => {
                write!(f, "cannot align: the node's {level} topology is unknown")
            }
            Self::Apart { level, closest } => write!(f, "not in one {level}: {closest}"),
        }
    }
}

impl PortWant {
    /// Picks one task's ports. It takes the highest, because fixed requests are mostly low.
    ///
    /// # Errors
    /// A fixed port is not free, or too few others are.
    pub fn pick(&self, free: &PortSet) -> Result<PortSet, Miss> {
        if self.is_empty() {
            return Ok(PortSet::default());
        }
        if let Some(port) = self.fixed.difference(free).first() {
            return Err(Miss::ports(Some(port), 1, 0));
        }
        let others = free.difference(&self.fixed);
        if others.len() < self.count.into() {
            return Err(Miss::ports(None, self.count.into(), others.len()));
        }
        let picked = others.iter().rev().take(self.count.into());
        Ok(picked.chain(self.fixed.iter()).collect())
    }
}

/// Picks the resources for one task of `shape` from `free`, ignoring topology.
///
/// Like [`fit_on`], but takes the lowest-numbered cores.
///
/// # Errors
/// The first resource that is short.
pub fn fit(shape: &Shape, free: &Resources) -> Result<Resources, Miss> {
    fit_on(shape, free, None)
}

/// Picks the resources for one task of `shape` from `free` on a machine with this topology.
///
/// - Cores follow the shape's layout. Whole cores come before single threads, from as few sockets,
///   NUMA nodes and caches as possible, from the fullest domain that fits, and near the task's
///   devices and pages.
/// - Whole devices must be unused. The best-connected ones come first, then the lowest ids.
/// - A device share comes from the fullest device that fits, which keeps whole devices free.
/// - Shared CPU never comes from isolated CPUs.
///
/// # Errors
/// The first resource that is short.
pub fn fit_on(
    shape: &Shape,
    free: &Resources,
    topology: Option<&Topology>,
) -> Result<Resources, Miss> {
    fit_under(Rules::Current, shape, free, topology)
}

fn fit_under(
    rules: Rules,
    shape: &Shape,
    free: &Resources,
    topology: Option<&Topology>,
) -> Result<Resources, Miss> {
    check_amounts(shape, free, topology)?;
    let task = pick_hardware(rules, shape, free, topology)?;
    Ok(task.with_ports(shape.ports().pick(free.ports())?))
}

fn pick_hardware(
    rules: Rules,
    shape: &Shape,
    free: &Resources,
    topology: Option<&Topology>,
) -> Result<Resources, Miss> {
    let has_only_links =
        |it: &Topology| it.cores.is_empty() && it.nodes.len() == 1 && !it.links.is_empty();
    if let Some(topology) = topology.filter(|it| needs_topology(shape) && !has_only_links(it)) {
        let pick = |shape: &Shape, free: &Resources| domains::pick(rules, shape, free, topology);
        return connected::place_by_links(shape, free, topology, pick);
    }
    let count = shape.cores;
    let cores = free.cores.lowest(count).ok_or(Miss::Cores {
        want: count,
        have: free.cores.len(),
    })?;
    let devices = pick_devices(shape, free, links(topology), |_anywhere| true)?;
    let local = domains::pages_anywhere(shape, free)?;
    Ok(task(shape, free, cores, devices, local))
}

/// Whether the shape depends on the machine's topology.
fn needs_topology(shape: &Shape) -> bool {
    shape.cores > 0 || !shape.layout.is_any()
}

fn usable_cpu(shape: &Shape, free: &Resources, topology: Option<&Topology>) -> MilliCpu {
    if shape.cores > 0 {
        free.cpu
    } else {
        shared_cpu(free, topology)
    }
}

/// Free CPU for shared use, which excludes isolated CPUs.
fn shared_cpu(free: &Resources, topology: Option<&Topology>) -> MilliCpu {
    let isolated = topology.map(Topology::isolated).unwrap_or_default();
    let isolated = u64::from(isolated.intersection(&free.cores).len());
    let milli = MilliCpu(isolated.saturating_mul(1000));
    free.cpu.saturating_sub(milli)
}

/// Checks the resources that are plain amounts.
fn check_amounts(shape: &Shape, free: &Resources, topology: Option<&Topology>) -> Result<(), Miss> {
    let (want, have) = (shape.cpu_in_all(), usable_cpu(shape, free, topology));
    if want > have {
        return Err(Miss::Cpu { want, have });
    }
    if shape.cores > 0 && !shape.cpu.is_zero() {
        let (want, have) = (shape.cpu, shared_cpu(free, topology));
        if want > have {
            return Err(Miss::Cpu { want, have });
        }
    }
    if shape.memory > free.memory {
        return Err(Miss::Memory {
            want: shape.memory,
            have: free.memory,
        });
    }
    if shape.disk > free.disk {
        return Err(Miss::Disk {
            want: shape.disk,
            have: free.disk,
        });
    }
    Ok(())
}

/// One task's resources, with these cores, devices and NUMA memory.
fn task(
    shape: &Shape,
    free: &Resources,
    cores: CpuSet,
    devices: Vec<DeviceShare>,
    local: Local,
) -> Resources {
    Resources {
        counters: free.counters.of(&devices),
        cpu: shape.cpu_in_all(),
        memory: shape.memory,
        disk: shape.disk,
        cores,
        devices,
        counted: shape.counted.clone(),
        local,
    }
}

/// Picks a task's devices among those that satisfy `is_near`, sorted by id.
fn pick_devices(
    shape: &Shape,
    free: &Resources,
    links: &[Link],
    is_near: impl Fn(&DeviceShare) -> bool,
) -> Result<Vec<DeviceShare>, Miss> {
    let mut picked = Vec::new();
    let mut drawing = free.counters.drawing();
    let mut wants = narrowest_first(&shape.devices);
    if !free.counters.is_empty() && wants.len() > 1 {
        // Large partitions first, since small ones still fit next to them.
        let min_draw = |want: &DeviceWant| drawing.min_draw(&free.devices, &want.class);
        wants.sort_by_key(|want| (Reverse(depth(want)), Reverse(min_draw(want))));
    }
    for want in wants {
        pick_of_class(
            want,
            (&free.devices, links),
            (&is_near, &mut drawing),
            &mut picked,
        )?;
    }
    picked.sort();
    Ok(picked)
}

/// The narrowest classes first, so that a wider class does not take their only devices.
fn narrowest_first(wants: &[DeviceWant]) -> Vec<&DeviceWant> {
    let mut wants: Vec<&DeviceWant> = wants.iter().collect();
    wants.sort_by_key(|want| Reverse(depth(want)));
    wants
}

fn links(topology: Option<&Topology>) -> &[Link] {
    topology.map_or(&[], |topology| &topology.links)
}

/// Orders devices: as many linked pairs as needed, then unpaired devices, then the remaining pairs.
fn by_links<'a>(
    mut single: Vec<&'a DeviceShare>,
    links: &[Link],
    needed: usize,
) -> Vec<&'a DeviceShare> {
    if Link::are_weighted(links) {
        // For lack of links, they would otherwise be the first choice of a task with one GPU.
        let (instances, whole) = single.into_iter().partition(|it| it.is_mig_instance());
        return [connected::best_first(whole, links, needed), instances].concat();
    }
    let mut paired = Vec::new();
    for Link { pair, .. } in links {
        if pair
            .iter()
            .all(|id| single.iter().any(|device| device.id == *id))
        {
            paired.extend(single.extract_if(.., |device| pair.contains(&device.id)));
        }
    }
    single.extend(paired.split_off(paired.len().min(needed & !1)));
    single.splice(..0, paired);
    single
}

fn depth(want: &DeviceWant) -> usize {
    want.class.as_str().split('/').count()
}

/// Appends the devices for `want` to `picked`, skipping those already in it.
fn pick_of_class(
    want: &DeviceWant,
    (free, links): (&[DeviceShare], &[Link]),
    (is_near, drawing): (impl Fn(&DeviceShare) -> bool, &mut Drawing<'_>),
    picked: &mut Vec<DeviceShare>,
) -> Result<(), Miss> {
    let matches = |device: &&DeviceShare| {
        device.milli >= want.milli
            && device.class.is_within(&want.class)
            && is_near(device)
            && !picked.iter().any(|taken| taken.id == device.id)
    };
    let needed = usize::try_from(want.count).unwrap_or(usize::MAX);
    let candidates = by_links(free.iter().filter(matches).collect(), links, needed);
    let chosen = drawing.choose(candidates, needed);
    if chosen.len() < needed {
        return Err(Miss::Devices {
            class: want.class.clone(),
            milli: want.milli,
            want: want.count,
            have: u32::try_from(chosen.len()).unwrap_or(u32::MAX),
        });
    }
    picked.extend(chosen.into_iter().map(|device| DeviceShare {
        id: device.id.clone(),
        class: device.class.clone(),
        milli: want.milli,
    }));
    Ok(())
}

/// Takes up to `max` tasks of `shape` from `free`. Returns their combined resources and number.
///
/// Equivalent to calling [`fit`] and subtracting, task after task.
#[must_use]
pub fn carve(shape: &Shape, free: &Resources, max: u32) -> (Resources, u32) {
    carve_on(shape, free, None, max)
}

/// Like [`carve`], on a machine with this topology.
#[must_use]
pub fn carve_on(
    shape: &Shape,
    free: &Resources,
    topology: Option<&Topology>,
    max: u32,
) -> (Resources, u32) {
    carve_under(Rules::Current, shape, free, topology, max)
}

fn carve_under(
    rules: Rules,
    shape: &Shape,
    free: &Resources,
    topology: Option<&Topology>,
    max: u32,
) -> (Resources, u32) {
    let uses_topology = !shape.pages.is_empty() || topology.is_some() && needs_topology(shape);
    // With counters or links, one task's devices affect the next task's choice.
    let are_independent = free.counters.is_empty() && links(topology).is_empty();
    let has_choice = !are_independent && !shape.devices.is_empty();
    if !uses_topology && !has_choice && shape.ports().is_empty() {
        return carve_at_once(shape, free, topology, max);
    }
    // If only the CPUs depend on topology, pick them for all tasks at once.
    let count = count_by_amount(shape, free, topology, max);
    let sum = (count > 0 && shape.is_numbers())
        .then(|| rules.fit_on(&times(shape, count), free, topology));
    match sum {
        Some(Ok(sum)) => (sum, count),
        // Each task's placement affects the next one.
        Some(Err(_)) | None => carve_one_by_one(rules, shape, free, topology, max),
    }
}

/// One shape for `count` tasks. The shape must need only amounts and CPUs.
fn times(shape: &Shape, count: u32) -> Shape {
    let times = |amount: u64| amount.saturating_mul(u64::from(count));
    Shape {
        cpu: MilliCpu(times(shape.cpu.0)),
        memory: Bytes(times(shape.memory.0)),
        disk: Bytes(times(shape.disk.0)),
        cores: shape.cores.saturating_mul(count),
        counted: shape.counted.times(count),
        ..Shape::default()
    }
}

fn carve_at_once(
    shape: &Shape,
    free: &Resources,
    topology: Option<&Topology>,
    max: u32,
) -> (Resources, u32) {
    let max = count_by_amount(shape, free, topology, max);
    let (devices, count) = if shape.devices.is_empty() || max == 0 {
        (Vec::new(), max)
    } else {
        carve_devices(shape, &free.devices, max)
    };
    let times = u64::from(count);
    // Each task takes the lowest remaining cores.
    let cores = free.cores.lowest(shape.cores.saturating_mul(count));
    let sum = Resources {
        cpu: MilliCpu(shape.cpu_in_all().0.saturating_mul(times)),
        memory: Bytes(shape.memory.0.saturating_mul(times)),
        disk: Bytes(shape.disk.0.saturating_mul(times)),
        cores: cores.unwrap_or_default(),
        devices,
        counted: shape.counted.times(count),
        ..Resources::default()
    };
    (sum, count)
}

fn carve_one_by_one(
    rules: Rules,
    shape: &Shape,
    free: &Resources,
    topology: Option<&Topology>,
    max: u32,
) -> (Resources, u32) {
    let mut left = free.clone();
    let mut sum = Resources::default();
    let mut count: u32 = 0;
    while count < max {
        let Ok(task) = rules.fit_on(shape, &left, topology) else {
            break;
        };
        if left.subtract(&task).is_err() {
            break;
        }
        sum.add(&task);
        count = count.saturating_add(1);
    }
    (sum, count)
}

/// How many tasks fit, up to `max`, ignoring devices.
fn count_by_amount(shape: &Shape, free: &Resources, topology: Option<&Topology>, max: u32) -> u32 {
    let by = |want: u64, have: u64| have.checked_div(want).unwrap_or(u64::MAX);
    let mut count = by(shape.cpu_in_all().0, usable_cpu(shape, free, topology).0)
        .min(by(shape.memory.0, free.memory.0))
        .min(by(shape.disk.0, free.disk.0))
        .min(u64::from(max));
    if shape.cores > 0 {
        count = count.min(by(u64::from(shape.cores), u64::from(free.cores.len())));
    }
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// The devices for up to `max` tasks, and the number of tasks that get theirs.
fn carve_devices(shape: &Shape, free: &[DeviceShare], max: u32) -> (Vec<DeviceShare>, u32) {
    // Whole devices of one class leave nothing to choose.
    if let [want] = shape.devices.as_slice()
        && want.milli == WHOLE
        && want.count > 0
    {
        let unused = free
            .iter()
            .filter(|it| it.milli == WHOLE && it.class.is_within(&want.class));
        let have = u32::try_from(unused.clone().count()).unwrap_or(u32::MAX);
        let count = have.checked_div(want.count).unwrap_or(0).min(max);
        let needed = usize::try_from(count.saturating_mul(want.count)).unwrap_or(usize::MAX);
        return (unused.take(needed).cloned().collect(), count);
    }
    let mut left: Vec<u32> = free.iter().map(|device| device.milli).collect();
    let candidates = narrowest_first(&shape.devices).into_iter().map(|want| {
        let devices = free.iter().enumerate();
        let matches = devices.filter(|(_, device)| device.class.is_within(&want.class));
        (want, matches.map(|(at, _)| at).collect())
    });
    let candidates: Vec<(&DeviceWant, Vec<usize>)> = candidates.collect();
    let mut picked: Vec<(usize, u32)> = Vec::new();
    let mut count: u32 = 0;
    while count < max {
        for (want, candidates) in &candidates {
            for _ in 0..want.count {
                let remaining = |at: &usize| {
                    let left = *left.get(*at)?;
                    let is_taken = picked.iter().any(|(taken, _)| taken == at);
                    (left >= want.milli && !is_taken).then_some((left, *at))
                };
                // As in `fit`: the fullest device wins, then the first.
                let Some((_, at)) = candidates.iter().filter_map(remaining).min() else {
                    return (taken(free, &left), count);
                };
                picked.push((at, want.milli));
            }
        }
        for (at, milli) in picked.drain(..) {
            if let Some(left) = left.get_mut(at) {
                *left = left.saturating_sub(milli);
            }
        }
        count = count.saturating_add(1);
    }
    (taken(free, &left), count)
}

/// The shares that were taken, given what is `left` of each device.
fn taken(free: &[DeviceShare], left: &[u32]) -> Vec<DeviceShare> {
    let shares = free.iter().zip(left).filter_map(|(device, left)| {
        let milli = device.milli.saturating_sub(*left);
        (milli > 0).then(|| DeviceShare {
            milli,
            ..device.clone()
        })
    });
    shares.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::DeviceId;

    fn gpu(id: &str, milli: u32) -> DeviceShare {
        DeviceShare {
            id: DeviceId::new(id).expect("an id"),
            class: ClassPath::new("gpu/t4").expect("a class"),
            milli,
        }
    }

    fn wants(count: u32, milli: u32) -> Shape {
        let class = ClassPath::new("gpu").expect("a class");
        Shape {
            cpu: MilliCpu(500),
            devices: vec![DeviceWant {
                class,
                count,
                milli,
            }],
            ..Shape::default()
        }
    }

    fn machine(devices: Vec<DeviceShare>) -> Resources {
        Resources {
            cpu: MilliCpu(4000),
            devices,
            ..Resources::default()
        }
    }

    #[test]
    fn share_takes_fullest_fitting_device() {
        let free = machine(vec![gpu("a", 1000), gpu("b", 500), gpu("c", 300)]);
        let task = fit(&wants(1, 400), &free).expect("fits");
        assert_eq!(task.devices, [gpu("b", 400)]);
    }

    #[test]
    fn whole_device_must_be_unused() {
        let free = machine(vec![gpu("a", 1000), gpu("b", 999)]);
        let miss = fit(&wants(2, 1000), &free).expect_err("one is shared");
        assert_eq!(miss.to_string(), "want 2 gpu, have 1");
    }

    #[test]
    fn carve_equals_repeated_fit() {
        let other = |id: &str, milli| DeviceShare {
            class: ClassPath::new("gpu/a100").expect("a class"),
            ..gpu(id, milli)
        };
        let mut mixed = wants(2, 250);
        mixed.devices.extend(wants(1, 1000).devices);
        let mut of_class = wants(1, 100);
        of_class.devices[0].class = ClassPath::new("gpu/a100").expect("a class");
        let mut pinned = wants(1, 1000);
        pinned.cores = 2;
        let shapes = [
            (wants(1, 300), 10),
            (wants(2, 300), 4),
            (wants(1, 1000), 2),
            (mixed, 2),
            (of_class, 5),
            (pinned, 2),
            (wants(9, 1), 0),
        ];
        let devices = vec![
            gpu("a", 1000),
            gpu("b", 900),
            other("c", 500),
            gpu("d", 1000),
        ];
        let free = Resources {
            cores: "0-4".parse().expect("a set"),
            cpu: MilliCpu(7000),
            ..machine(devices)
        };
        for (shape, expected) in shapes {
            for max in [0, 1, 3, 100] {
                let (sum, count) = carve(&shape, &free, max);

                let mut left = free.clone();
                let mut again = Resources::default();
                let mut tasks = 0;
                while tasks < max
                    && let Ok(task) = fit(&shape, &left)
                {
                    left.subtract(&task).expect("it was free");
                    again.add(&task);
                    tasks += 1;
                }
                assert_eq!((sum, count), (again, tasks), "{shape:?}");
                assert_eq!(count, expected.min(max), "{shape:?}");
            }
        }
    }
}

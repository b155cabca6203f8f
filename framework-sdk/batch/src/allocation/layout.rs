//! Distributes a request's tasks over nodes as Slurm does: on as few nodes as allowed, filling each
//! in turn.
//!
//! A layout is a proposal, and the broker still decides when and where it starts. Nodes that get the
//! same shape form a group, which becomes one claim.

mod site_rules;

use std::borrow::Cow;
use std::cmp::Reverse;

use mete_proto::convert::{At, read_shape, whole, write_shape};
use mete_sdk::model::device::WHOLE;
use mete_sdk::model::{DeviceWant, Resources, Shape, fit_on};

use self::site_rules::{gather, unkept};
use super::inventory::Node;
use super::request::{self, Request, Size};

/// The broker starts at most this many claims together.
const MAX_GROUPS: usize = 8;

/// A claim's constraints have at most 16 KiB.
const MAX_NAME_BYTES: usize = 12 << 10;

/// The resources that a layout is planned on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Basis {
    /// Free resources, for an immediate start: a range of nodes is used in full, and unequal groups
    /// keep their order.
    Immediate,
    Free,
    /// The totals of the nodes that take tasks.
    Ready,
    /// The totals of all nodes, or else [`Self::Repaired`].
    All,
    /// The same with their unhealthy devices, for which a job waits as it does for a node that is down.
    Repaired,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub groups: Vec<Group>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Group {
    pub shape: Shape,
    /// One entry for each node; `None` if the request does not count tasks.
    pub tasks: Vec<Option<u32>>,
    /// The nodes that it may use, which no other group has; empty = any.
    pub nodes: Vec<String>,
    /// In a heterogeneous job, the component of each entry of `tasks`.
    pub components: Vec<u32>,
    size: Size,
    is_required: bool,
}

impl Group {
    /// The first of its components, whose constraints and partition all of them have.
    pub(crate) fn component(&self) -> usize {
        self.components.first().map_or(0, |it| *it as usize)
    }

    /// Whether a node of this size can stand in for one of the group's.
    fn fits(&self, request: &Request, total: Size) -> bool {
        !self.is_required && total.holds(self.size) && request.take(self.size, total) == self.size
    }

    /// Keeps the first nodes for which a claim has room, sorted. Returns whether they are enough.
    fn trim_nodes(&mut self) -> bool {
        let mut bytes = 0;
        self.nodes.retain(|name| {
            bytes += name.len() + 1;
            bytes <= MAX_NAME_BYTES
        });
        self.nodes.sort_unstable();
        self.nodes.len() >= self.tasks.len()
    }

    /// Whether offered resources have the group's amounts.
    pub(crate) fn matches(&self, offered: &Resources) -> bool {
        let devices: u32 = self.shape.devices.iter().map(|it| it.count).sum();
        (offered.cpu.0, offered.memory.0, offered.devices.len())
            == (self.size.cpu_milli, self.size.memory, devices as usize)
    }
}

/// A quantity that is divided among the nodes.
#[derive(Clone, Copy)]
struct Divided {
    total: u32,
    min_each: u32,
    max_each: u32,
}

impl Divided {
    fn new(total: u32, per_node: Option<u32>) -> Self {
        Self {
            total,
            min_each: per_node.unwrap_or(total.min(1)),
            max_each: per_node.unwrap_or(total),
        }
    }

    /// The largest amount for one node that `fits`, by binary search.
    fn capacity(self, fits: impl Fn(u32) -> bool) -> u32 {
        let (mut low, mut high) = (self.min_each, self.max_each);
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            (low, high) = if fits(middle) {
                (middle, high)
            } else {
                (low, middle - 1)
            };
        }
        low
    }

    /// Gives every node its minimum, and then the rest, evenly or to the first with spare capacity.
    fn distribute(self, capacities: impl Iterator<Item = u32> + Clone, evenly: bool) -> Vec<u32> {
        let up_to = |level: u32| {
            capacities
                .clone()
                .map(|it| u64::from(it.min(level)))
                .sum::<u64>()
        };
        let level = self.capacity(|level| evenly && up_to(level) <= self.total.into());
        let mut rest = self
            .total
            .saturating_sub(u32::try_from(up_to(level)).unwrap_or(u32::MAX));
        let step = if evenly { 1 } else { u32::MAX };
        let amounts = capacities.map(|capacity| {
            let more = capacity.saturating_sub(level).min(rest).min(step);
            rest -= more;
            capacity.min(level) + more
        });
        amounts.collect()
    }
}

/// A node that the request may use, with the number of tasks and GPUs that fit on it.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    node: &'a Node,
    total: Size,
    is_required: bool,
    tasks: u32,
    gpus: u32,
}

/// The part of `resources` that remains after the request's other needs.
fn usable_size(request: &Request, node: &Node, resources: &Resources) -> Option<Size> {
    let (shape, constraints) = (device_shape(request), &request.constraints);
    size_of(
        request,
        constraints.suitable(&shape, resources, &node.devices),
    )
}

fn repaired_size(request: &Request, node: &Node) -> Option<Size> {
    size_of(
        request,
        node.repaired(&device_shape(request), &request.constraints),
    )
}

/// A shape with each class of devices that the request can take.
fn device_shape(request: &Request) -> Shape {
    let gpu = DeviceWant {
        class: request.gpu_class.clone(),
        count: 1,
        milli: WHOLE,
    };
    Shape {
        devices: request.extra.devices.iter().cloned().chain([gpu]).collect(),
        ..Shape::default()
    }
}

fn size_of(request: &Request, mut left: Cow<'_, Resources>) -> Option<Size> {
    if request.extra != Shape::default() {
        // Only the masters know the topology.
        let extra = Shape {
            layout: Default::default(),
            ..request.extra.clone()
        };
        let taken = fit_on(&extra, &left, None).ok()?;
        left.to_mut().saturating_subtract(&taken);
    }
    let devices = left.devices_together();
    let gpus = devices
        .iter()
        .filter(|it| it.milli == 1000 && it.class.is_within(&request.gpu_class));
    Some(Size {
        gpus: u32::try_from(gpus.count()).ok()?,
        cpu_milli: left.cpu.0,
        memory: left.memory.0,
    })
}

/// The nodes that could hold a part of the request, the best first. Full nodes come last.
fn candidates<'a>(
    request: &Request,
    nodes: &'a [Node],
    basis: Basis,
    [tasks, gpus]: [Divided; 2],
) -> Vec<Candidate<'a>> {
    let min = request.need(tasks.min_each, gpus.min_each);
    let admitted = nodes.iter().filter(|node| request.admits(node));
    let candidates = admitted.filter_map(|node| {
        let total = match basis {
            Basis::Repaired => repaired_size(request, node),
            Basis::Immediate | Basis::Free | Basis::Ready | Basis::All => {
                usable_size(request, node, &node.total)
            }
        };
        let mut total = total.filter(|it| it.holds(min))?;
        // A request for all memory leaves the other GPUs theirs.
        let whole = request.take(min, total);
        if whole.memory > min.memory {
            total.memory = total
                .memory
                .min(unkept(node, &node.total, whole.gpus).memory.max(1));
        }
        let available = match basis {
            Basis::Immediate | Basis::Free => {
                usable_size(request, node, &node.free).filter(|_| node.is_ready)
            }
            Basis::Ready => node.is_ready.then_some(total),
            Basis::All | Basis::Repaired => Some(total),
        };
        let fits = |need| {
            let taken = request.take(need, total);
            available.is_some_and(|it| it.holds(need) && it.holds(taken))
                && request.max_each.holds(taken)
                && taken.holds(request.min_each)
                && match basis {
                    Basis::Immediate | Basis::Free => {
                        unkept(node, &node.free, taken.gpus).holds(taken)
                    }
                    Basis::Ready => unkept(node, &node.total, taken.gpus).holds(taken),
                    // The setting refuses no job, since some may borrow the room.
                    Basis::All | Basis::Repaired => true,
                }
        };
        let fits_min = u32::from(fits(min));
        Some(Candidate {
            node,
            total,
            is_required: request
                .given
                .required_nodes
                .binary_search(&node.name)
                .is_ok(),
            tasks: fits_min * tasks.capacity(|it| fits(request.need(it, gpus.min_each))),
            gpus: fits_min * gpus.capacity(|it| fits(request.need(tasks.min_each, it))),
        })
    });
    let mut candidates: Vec<_> = candidates.collect();
    candidates.sort_by_key(|it| {
        (
            !it.is_required,
            Reverse((it.gpus, it.tasks)),
            it.total.gpus,
            it.total.cpu_milli,
        )
    });
    candidates
}

/// How many of the first candidates the request takes.
fn count_nodes(
    request: &Request,
    candidates: &[Candidate<'_>],
    [tasks, gpus]: [Divided; 2],
    prefers_more: bool,
) -> Option<usize> {
    let (mut tasks, mut gpus) = (tasks.total, gpus.total);
    let usable = (1..=request.max_nodes)
        .zip(candidates)
        .take_while(|(_, it)| it.tasks > 0);
    let mut enough = usable.filter_map(|(count, it)| {
        (tasks, gpus) = (tasks.saturating_sub(it.tasks), gpus.saturating_sub(it.gpus));
        (count >= request.min_nodes && tasks == 0 && gpus == 0).then_some(count as usize)
    });
    if prefers_more {
        enough.last()
    } else {
        enough.next()
    }
}

fn without_licences(shape: &Shape) -> Option<Shape> {
    let mut shape = write_shape(shape);
    shape.counted.retain(|it| !it.kind.starts_with("count/"));
    whole(|faults| read_shape(Some(shape), At::root("shape"), faults)).ok()
}

impl Layout {
    /// Returns `None` if the nodes cannot hold the request. `nodes` are sorted by name.
    pub(crate) fn plan(request: &Request, nodes: &[Node], basis: Basis) -> Option<Self> {
        let repaired = || (basis == Basis::All).then(|| Self::on(request, nodes, Basis::Repaired));
        Self::on(request, nodes, basis).or_else(|| repaired()?)
    }

    fn on(request: &Request, nodes: &[Node], basis: Basis) -> Option<Self> {
        let given = &request.given;
        let (total, per_node) = (request::tasks(given), request::tasks_per_node(given));
        // GPUs that belong to tasks go where the tasks go.
        let gpus = if given.gpus_per_task > 0 || given.tasks_per_gpu > 0 {
            0
        } else {
            given.gpus
        };
        let divided @ [tasks, gpus] = [
            Divided::new(total.unwrap_or(1), per_node),
            Divided::new(gpus, Some(given.gpus_per_node).filter(|it| *it > 0)),
        ];
        let mut candidates = candidates(request, nodes, basis, divided);
        if candidates.iter().filter(|it| it.is_required).count() < given.required_nodes.len() {
            return None;
        }
        let prefers_more = basis == Basis::Immediate && request.prefers_more_nodes();
        let mut count = count_nodes(request, &candidates, divided, prefers_more).or_else(|| {
            candidates.sort_by_key(|it| (!it.is_required, Reverse(it.tasks)));
            count_nodes(request, &candidates, divided, prefers_more)
        })?;
        if count > 1 && !prefers_more && !matches!(basis, Basis::All | Basis::Repaired) {
            let near = gather(request, &mut candidates, divided);
            count = count_nodes(request, &candidates[..near], divided, false)?;
        }
        let can_pin = candidates
            .iter()
            .all(|it| u64::from(it.node.total.cores.len()) * 1000 >= it.total.cpu_milli);
        let (chosen, spare) = candidates.split_at(count);
        let tasks = tasks.distribute(
            chosen.iter().map(|it| it.tasks),
            given.exclusive || given.overcommit || given.spread,
        );
        // Each node is sized for `--ntasks-per-node`, but Slurm counts only the tasks that exist.
        let counted = match total.filter(|_| given.tasks_per_node > 0) {
            Some(total) => Divided::new(total, None).distribute(tasks.iter().copied(), true),
            None => tasks.clone(),
        };
        let tasks = tasks.into_iter().zip(counted);
        let gpus = gpus.distribute(chosen.iter().map(|it| it.gpus), given.min_nodes > 0);
        let mut groups: Vec<Group> = Vec::new();
        for ((candidate, (tasks, counted)), gpus) in chosen.iter().zip(tasks).zip(gpus) {
            let size = request.take(request.need(tasks, gpus), candidate.total);
            let mut shape = request.shape(size, can_pin);
            if !groups.is_empty() {
                shape = without_licences(&shape)?;
            }
            let (name, is_required) = (candidate.node.name.clone(), candidate.is_required);
            let tasks = total.or(per_node).map(|_| counted);
            match groups
                .iter_mut()
                .find(|it| it.shape == shape && it.is_required == is_required)
            {
                Some(group) => {
                    group.tasks.push(tasks);
                    group.nodes.push(name);
                }
                None => groups.push(Group {
                    shape,
                    tasks: vec![tasks],
                    nodes: vec![name],
                    components: Vec::new(),
                    size,
                    is_required,
                }),
            }
        }
        if groups.len() > MAX_GROUPS {
            return None;
        }
        let is_pinned = basis == Basis::Immediate && groups.len() > 1;
        let mut layout = Self { groups };
        if !request.is_component {
            layout.widen(request, if is_pinned { &[] } else { spare })?;
        }
        Some(layout)
    }

    /// Joins the layouts of a job's components, given each one's request and class. Equal groups of
    /// one class are merged, and the spare nodes are shared as in [`Self::widen`].
    pub(super) fn join<'a>(
        parts: Vec<Self>,
        requests: &[(&Request, usize)],
        spare: impl Iterator<Item = &'a Node>,
    ) -> Option<Self> {
        let mut groups: Vec<(Group, &Request, usize)> = Vec::new();
        for ((offset, part), &(request, class)) in (0..).zip(parts).zip(requests) {
            for mut group in part.groups {
                group.components = vec![offset; group.tasks.len()];
                let is_equal = |it: &Group| it.shape == group.shape && !it.is_required;
                let mut alike = groups.iter_mut().filter(|it| it.2 == class);
                match alike.find(|it| is_equal(&it.0) && !group.is_required) {
                    Some((equal, ..)) => {
                        equal.tasks.append(&mut group.tasks);
                        equal.nodes.append(&mut group.nodes);
                        equal.components.append(&mut group.components);
                    }
                    None => groups.push((group, request, class)),
                }
            }
        }
        for node in spare {
            let suitable = groups.iter_mut().filter(|(group, request, _)| {
                let total = usable_size(request, node, &node.total);
                request.admits(node) && total.is_some_and(|it| group.fits(request, it))
            });
            if let Some((group, ..)) = suitable.min_by_key(|it| it.0.nodes.len() / it.0.tasks.len())
            {
                group.nodes.push(node.name.clone());
            }
        }
        let mut groups: Vec<Group> = groups.into_iter().map(|it| it.0).collect();
        let fits = groups.len() <= MAX_GROUPS && groups.iter_mut().all(Group::trim_nodes);
        fits.then_some(Self { groups })
    }

    /// Shares the spare nodes among the groups, so that the broker has a choice. Returns `None` if a
    /// group cannot name enough nodes.
    fn widen(&mut self, request: &Request, spare: &[Candidate<'_>]) -> Option<()> {
        let mut uses_all = self.groups.len() == 1 && request.given.required_nodes.is_empty();
        for candidate in spare {
            let suitable = (self.groups.iter_mut()).filter(|it| it.fits(request, candidate.total));
            match suitable.min_by_key(|it| it.nodes.len() / it.tasks.len()) {
                Some(group) => group.nodes.push(candidate.node.name.clone()),
                None => uses_all &= !request::depends_on_node(&request.given),
            }
        }
        for group in &mut self.groups {
            let is_short = !group.trim_nodes();
            // A request for whole nodes names them if it can, in case a larger node joins.
            if uses_all && (is_short || !request::depends_on_node(&request.given)) {
                group.nodes.clear();
            } else if is_short {
                return None;
            }
        }
        Some(())
    }

    pub(crate) fn node_count(&self) -> usize {
        self.groups.iter().map(|it| it.tasks.len()).sum()
    }
}

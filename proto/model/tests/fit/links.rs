//! Compares the choice of GPUs with brute force, scored as in NVIDIA's go-gpuallocator.

use std::sync::Arc;

use mete_model::{Device, Inventory, Resources, Shape, fit_on};

use crate::machine::{Machine, gpu, pinned};

/// The number of direct links between two GPUs.
type Fabric = fn(usize, usize) -> usize;

fn dgx1(a: usize, b: usize) -> usize {
    let rows = [
        b"01122000",
        b"10210200",
        b"12020010",
        b"21200001",
        b"20000112",
        b"02001021",
        b"00101202",
        b"00012120",
    ];
    usize::from(rows[a][b] - b'0')
}

/// The two dies of a package have four links, and the packages form a ring.
fn xgmi(a: usize, b: usize) -> usize {
    if a / 2 == b / 2 {
        4
    } else {
        usize::from(matches!(a.abs_diff(b), 2 | 6))
    }
}

/// A node with two sockets, and two GPUs on each PCIe switch.
struct Server {
    gpus: usize,
    fabric: Fabric,
    machine: Machine,
}

fn path(gpus: usize, a: usize, b: usize) -> (&'static str, usize) {
    match (a / 2 == b / 2, a * 2 / gpus == b * 2 / gpus) {
        (true, _) => ("PIX", 50),
        (_, true) => ("PHB", 30),
        _ => ("SYS", 10),
    }
}

/// Like UUIDs, the ids are not in the order of the slots.
fn id(slot: usize) -> String {
    format!("GPU-{:02}", slot * 29 % 67)
}

impl Server {
    /// Without a kind of link, the GPUs have no `links` attribute.
    fn new(gpus: usize, kind: Option<&str>, fabric: Fabric) -> Self {
        let mut machine = Machine::new(2, 1, 8, 1);
        let mut inventory = Inventory::default();
        for a in 0..gpus {
            machine.device(&id(a), u32::from(a >= gpus / 2));
            let row = kind.map(|kind| {
                let cells = (0..gpus).map(|b| match fabric(a, b) {
                    _ if a == b => "X".to_owned(),
                    0 => path(gpus, a, b).0.to_owned(),
                    links => format!("{kind}{links}+{}", path(gpus, a, b).0),
                });
                ("links".to_owned(), cells.collect::<Vec<_>>().join(" "))
            });
            inventory.devices.push(Device {
                id: id(a).parse().expect("an id"),
                class: "gpu/a100".parse().expect("a class"),
                attributes: row.into_iter().collect(),
                healthy: true,
            });
        }
        inventory.topology = Some(Arc::new(machine.topology));
        machine.topology = Arc::unwrap_or_clone(inventory.linked_topology().expect("a topology"));
        Self {
            gpus,
            fabric,
            machine,
        }
    }

    fn slots(&self, set: u64) -> impl Iterator<Item = usize> {
        (0..self.gpus).filter(move |slot| set & (1 << slot) != 0)
    }

    fn score(&self, set: u64) -> usize {
        let pairs = self
            .slots(set)
            .flat_map(|a| self.slots(set).map(move |b| (a, b)));
        let pairs = pairs.filter(|(a, b)| a < b);
        pairs
            .map(|(a, b)| 100 * (self.fabric)(a, b) + path(self.gpus, a, b).1)
            .sum()
    }

    fn pick(&self, free: u64, count: u32, shape: &Shape) -> Option<u64> {
        let ids: Vec<String> = self.slots(free).map(id).collect();
        let mut left: Resources = self.machine.free.clone();
        left.devices.retain(|it| ids.contains(&it.id.to_string()));
        let shape = Shape {
            devices: vec![gpu(count)],
            ..shape.clone()
        };
        let task = fit_on(&shape, &left, Some(&self.machine.topology)).ok()?;
        let has = |slot: &usize| task.devices.iter().any(|it| it.id.as_str() == id(*slot));
        Some(self.slots(free).filter(has).map(|slot| 1 << slot).sum())
    }
}

#[test]
fn choice_matches_brute_force() {
    let servers: [(&str, &str, Fabric); 5] = [
        ("DGX-1", "NV", dgx1),
        ("NVSwitch", "NV", |_, _| 18),
        ("bridges", "NV", |a, b| if a ^ b == 2 { 12 } else { 0 }),
        ("XGMI", "XGMI", xgmi),
        ("PCIe", "NV", |_, _| 0),
    ];
    for (name, kind, fabric) in servers {
        let server = Server::new(8, Some(kind), fabric);
        let scores: Vec<(u64, usize)> = (0..256).map(|set| (set, server.score(set))).collect();
        for (free, count) in
            (0..256_u64).flat_map(|free| (2..=free.count_ones()).map(move |n| (free, n)))
        {
            let sets = scores
                .iter()
                .filter(|(set, _)| set & free == *set && set.count_ones() == count);
            let best = sets.clone().map(|it| it.1).max();
            let aligned = sets
                .filter(|(set, _)| *set < 16 || set.is_multiple_of(16))
                .map(|it| it.1)
                .max();
            for (shape, best) in [
                (Shape::default(), best),
                (pinned(2, ""), best),
                (pinned(2, "numa"), aligned),
            ] {
                let picked = server
                    .pick(free, count, &shape)
                    .map(|set| server.score(set));
                assert_eq!(picked, best, "{name}: {count} of {free:08b}, {shape:?}");
            }
        }
    }
}

#[test]
fn single_gpu_keeps_pairs_intact() {
    let server = Server::new(8, Some("NV"), |a, b| usize::from(a ^ b == 2));
    assert_eq!(server.pick(0b0111, 1, &Shape::default()), Some(0b0010));
}

#[test]
fn unlinked_gpus_share_a_numa_node() {
    let server = Server::new(8, None, |_, _| 0);
    assert_eq!(
        server.pick(0b0111_0011, 3, &Shape::default()),
        Some(0b0111_0000)
    );
}

#[test]
fn greedy_search_finds_the_intact_island() {
    let server = Server::new(64, Some("XGMI"), |a, b| usize::from(a / 8 == b / 8));
    let free = 0x7f7f_ff7f_7f7f_7f7f;
    assert_eq!(server.pick(free, 8, &Shape::default()), Some(0xff << 40));
}

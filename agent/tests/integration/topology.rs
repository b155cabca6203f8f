//! Tests the inventory and the grants of agents on machines with various topologies.

mod sysfs;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_agent::config::Config;
use mete_agent::cpu_list::parse_list;
use mete_agent::discover::files::Files;
use mete_agent::discover::part::Part;
use mete_agent::discover::{Roots, describe_hardware};
use mete_agent::host::offered;
use mete_model::topology::{Core, CoreKind};
use mete_model::{
    Bytes, ClassPath, CpuSet, Device, DeviceId, DeviceWant, Inventory, NodeMemory, Resources,
    Shape, fit_on,
};
use mete_proto::dial::TcpDial;
use mete_test_support::{skip, tree};

/// Two sockets with repeated core ids, two threads a core.
const TWO_SOCKETS: &str = "sockets 2\ncores 4x2";

/// Four NUMA nodes in each of two sockets.
const EIGHT_NODES: &str = "
sockets 2
nodes 4
caches 2
cores 4x2
memory 64GiB
pages 2MiB 1024
pages 1GiB 8 on 2-5
pci 0000:21:00.0 0302 10de 1
pci 0000:41:00.0 0302 10de 3
pci 0000:a1:00.0 0302 10de 5
pci 0000:c1:00.0 0302 10de 7";

/// Two nodes with CPUs; the other 32 are memory of GPUs.
const GPU_MACHINE: &str = "
sockets 2
cores 72x1
memory 480GiB
devices 2-33 23GiB
pages 2MiB 1024 on 0-1
pages 1GiB 8 on 0-1
pci 0008:01:00.0 0302 10de 0
pci 0009:01:00.0 0302 10de 0
pci 0018:01:00.0 0302 10de 1
pci 0019:01:00.0 0302 10de 1";

const MACHINES: [(&str, &str); 12] = [
    ("a virtual machine of one core", "nodes 0"),
    ("a server with two threads a core", "cores 8x2"),
    ("two sockets", TWO_SOCKETS),
    ("four threads a core", "cores 4x4\nthreads together"),
    ("eight nodes", EIGHT_NODES),
    ("34 nodes, most of them memory of GPUs", GPU_MACHINE),
    (
        "a node without CPUs and one without memory",
        "sockets 2\ncores 2x1\nmemory 0B on 1\ndevices 2 8GiB",
    ),
    (
        "nodes 0 and 8",
        "sockets 2\ncores 2x4\nthreads together\nids 0,8",
    ),
    (
        "several caches in a node, one without a thread",
        "caches 4\ncores 2x2\nsplit 9",
    ),
    (
        "fast and thrifty cores",
        "cores 6x2 performance\ncores 8x1 efficient\nthreads together",
    ),
    (
        "every second thread offline, and a socket",
        "sockets 2\ncores 4x2\noffline 2-7,9,11-15",
    ),
    ("isolated CPUs", "cores 4x2\nisolated 2-3,6-7"),
];

struct Machine(tempfile::TempDir);

impl Machine {
    fn new(description: &str) -> Self {
        // Thousands of files: in memory where there is some.
        let memory = Path::new("/dev/shm");
        let at = if memory.is_dir() {
            tempfile::tempdir_in(memory)
        } else {
            tempfile::tempdir()
        };
        let at = at.expect("a temporary directory");
        tree::write(description, at.path());
        Self(at)
    }

    fn roots(&self) -> Roots {
        Roots {
            sysfs: self.0.path().join("sys"),
            procfs: self.0.path().join("proc"),
        }
    }

    fn discover(&self) -> mete_agent::discover::Inventory {
        describe_hardware(&Files::below(&self.roots())).expect("a machine")
    }

    fn offered(&self) -> Inventory {
        offered(&config(), &self.discover()).expect("an offer")
    }
}

/// A configuration without reservations, for round numbers.
fn config() -> Config {
    let mut config = Config::new(Vec::new(), Arc::new(TcpDial::default()), "/".into());
    (config.reserved_cpus, config.reserved_memory) = (Some(BTreeSet::new()), Some(0));
    config
}

fn cpus(text: &str) -> CpuSet {
    text.parse().expect("a set")
}

fn topology(inventory: &Inventory) -> &mete_model::Topology {
    inventory.topology.as_deref().expect("a topology")
}

#[test]
fn inventory_adds_up() {
    for (name, description) in MACHINES {
        let machine = Machine::new(description);
        let (seen, inventory) = (machine.discover(), machine.offered());
        let layout = topology(&inventory);
        let mut all = layout.offline.clone();
        for core in &layout.cores {
            assert!(
                all.intersection(&core.threads).is_empty(),
                "{name}: {core:?} comes twice"
            );
            all = all.union(&core.threads);
        }
        assert_eq!(all, seen.present_cpus.iter().copied().collect(), "{name}");
        assert!(
            all.difference(&layout.offline)
                .includes(&inventory.total.cores),
            "{name}"
        );
        assert!(layout.reserved.is_empty(), "{name}: {}", layout.reserved);
        for (from, node) in layout.nodes.iter().enumerate() {
            assert_eq!(node.distances.len(), layout.nodes.len(), "{name}");
            let back = layout.nodes.iter().map(|other| other.distances[from]);
            assert_eq!(
                back.collect::<Vec<_>>(),
                node.distances,
                "{name}: both ways"
            );
        }
        let local = inventory
            .total
            .local
            .iter()
            .filter(|(of, _)| of.page.is_none());
        let local: u64 = local.map(|(_, bytes)| bytes).sum();
        // Each node may lose a byte to rounding.
        assert!(
            local == 0 || inventory.total.memory.0 - local < 64,
            "{name}: {local}"
        );
    }
}

#[test]
fn matches_lscpu() {
    let columns = "-p=CPU,CORE,SOCKET,NODE,CACHE";
    for (name, description) in MACHINES {
        let machine = Machine::new(description);
        let listed = Command::new("lscpu")
            .arg("--sysroot")
            .arg(machine.0.path())
            .arg(columns)
            .output();
        let Ok(listed) = listed else {
            return skip("topology beside lscpu: util-linux is not installed");
        };
        let text = String::from_utf8(listed.stdout).expect("a text");
        let rows = text.lines().filter(|line| !line.starts_with('#'));
        let rows: Vec<Vec<String>> = rows
            .map(|row| row.split(',').map(str::to_owned).collect())
            .collect();
        let inventory = machine.offered();
        let cores = &topology(&inventory).cores;
        let from_lscpu = |at: usize| {
            groups(
                rows.iter()
                    .map(|row| (row[at].clone(), row[0].parse().expect("a CPU"))),
            )
        };
        let ours = |of: &dyn Fn(&Core) -> u32| {
            let threads = cores
                .iter()
                .flat_map(|core| core.threads.iter().map(move |cpu| (core, cpu)));
            groups(threads.map(|(core, cpu)| (of(core), cpu)))
        };
        let lowest = |core: &Core| core.threads.iter().next().expect("a thread");
        assert_eq!(ours(&lowest), from_lscpu(1), "{name}: cores\n{text}");
        assert_eq!(
            ours(&|core| core.socket),
            from_lscpu(2),
            "{name}: sockets\n{text}"
        );
        assert_eq!(
            ours(&|core| core.node.unwrap_or(0)),
            from_lscpu(3),
            "{name}: nodes\n{text}"
        );
        // lscpu puts a thread that is missing in its neighbours' list into a cache of its own.
        if !description.contains("split") {
            let last = rows[0].len() - 1;
            assert_eq!(
                ours(&|core| core.cache),
                from_lscpu(last),
                "{name}: caches\n{text}"
            );
        }
    }
}

/// Groups CPUs by domain, ignoring the domains' ids.
fn groups<K: Ord>(cpus: impl Iterator<Item = (K, u32)>) -> BTreeSet<BTreeSet<u32>> {
    let mut groups: BTreeMap<K, BTreeSet<u32>> = BTreeMap::new();
    for (domain, cpu) in cpus {
        groups.entry(domain).or_default().insert(cpu);
    }
    groups.into_values().collect()
}

#[test]
fn cores_follow_kernel_ids() {
    let of = |name: &str| {
        let (_, description) = MACHINES
            .iter()
            .find(|(known, _)| *known == name)
            .expect(name);
        Machine::new(description).offered()
    };
    let four = of("four threads a core");
    assert_eq!(topology(&four).cores[1].threads, cpus("4-7"));
    let hybrid = of("fast and thrifty cores");
    let fast = topology(&hybrid)
        .cores
        .iter()
        .filter(|core| core.kind == CoreKind::Performance);
    assert_eq!(fast.count(), 6);
    let split = of("several caches in a node, one without a thread");
    let with = |cpu: u32| {
        let mut cores = topology(&split).cores.iter();
        cores
            .find(|core| core.threads.contains(cpu))
            .expect("there")
            .cache
    };
    assert_eq!(with(9), with(1), "a thread is in the cache of its core");
    let ids: Vec<u32> = topology(&of("nodes 0 and 8"))
        .nodes
        .iter()
        .map(|node| node.id)
        .collect();
    assert_eq!(ids, [0, 8], "those that are there, not those that could be");
    let isolated = of("isolated CPUs");
    assert_eq!(topology(&isolated).isolated(), cpus("2-3,6-7"));
    assert_eq!(
        isolated.total.cores,
        cpus("0-7"),
        "offered by name all the same"
    );
}

#[test]
fn offline_cpus_are_not_offered() {
    let machine = Machine::new("cores 8x1\noffline 1,3,5,7");
    assert_eq!(machine.offered().total.cores, cpus("0,2,4,6"));
    assert_eq!(topology(&machine.offered()).offline, cpus("1,3,5,7"));

    let machine = Machine::new("sockets 2\ncores 12x2\noffline 12-23,36-47");
    let mut config = config();
    config.reserved_cpus = Some((28..=37).collect());
    let inventory =
        offered(&config, &machine.discover()).expect("accepted, though some are offline");
    assert_eq!(inventory.total.cores, cpus("0-11,24-27"));
    assert_eq!(topology(&inventory).reserved, cpus("28-35"));
    assert_eq!(
        inventory.total.local.get(&NodeMemory::ordinary(1)),
        4 << 30,
        "its memory is still there"
    );
}

#[test]
fn memory_excludes_devices_and_pools() {
    let gpus = Machine::new(GPU_MACHINE).offered();
    let pools = 2 * (1024 * (2 << 20) + (8 << 30));
    assert_eq!(gpus.total.memory, Bytes(2 * (480 << 30) - pools));
    let nodes: BTreeSet<u32> = gpus.total.local.iter().map(|(of, _)| of.node).collect();
    assert_eq!(nodes, [0, 1].into());
    let pages = |size, node| gpus.total.local.get(&NodeMemory::pages(node, Bytes(size)));
    assert_eq!((pages(2 << 20, 0), pages(1 << 30, 1)), (1024, 8));

    let plain = Machine::new("nodes 0\ncores 4x1\npages 64KiB 32\npages 2MiB 16\npages 512MiB 1");
    let local = plain.offered().total.local;
    let sizes: Vec<(u32, Option<Bytes>, u64)> = local
        .iter()
        .map(|(of, count)| (of.node, of.page, count))
        .collect();
    let size = |bytes| Some(Bytes(bytes));
    let expected = [
        (0, size(64 << 10), 32),
        (0, size(2 << 20), 16),
        (0, size(512 << 20), 1),
    ];
    assert_eq!(
        sizes, expected,
        "of every size, and no memory by node where there is one"
    );
}

#[test]
fn foreign_and_reserved_pages_are_withheld() {
    let machine =
        Machine::new("sockets 2\ncores 2x1\npages 2MiB 100 free 70 on 0\npages 2MiB 50 on 1");
    let mut config = config();
    let size = Bytes(2 << 20);
    let left = |config: &Config| {
        let local = offered(config, &machine.discover())
            .expect("an offer")
            .total
            .local;
        [0, 1].map(|node| local.get(&NodeMemory::pages(node, size)))
    };
    assert_eq!(left(&config), [70, 50]);
    config.reserved_pages = [(size, 20)].into_iter().collect();
    assert_eq!(
        left(&config),
        [70, 50],
        "what is kept for them is what they use"
    );
    config.reserved_pages = [(size, 45)].into_iter().collect();
    assert_eq!(left(&config), [55, 50]);
}

#[test]
fn part_limits_topology() {
    let machine = Machine::new("sockets 2\ncores 4x2\nmemory 8GiB\npages 2MiB 16");
    let mut config = config();
    let memory_bytes = 2 << 30;
    let part = |cpus: &str| Part::Set {
        cpus: parse_list(cpus).expect("a list"),
        memory_bytes,
    };
    config.part = part("4-6,12-13");
    let inventory = offered(&config, &machine.discover()).expect("an offer");
    let layout = topology(&inventory);
    let threads: Vec<String> = layout
        .cores
        .iter()
        .map(|core| core.threads.to_string())
        .collect();
    assert_eq!(threads, ["4,12", "5,13", "6"]);
    assert_eq!(
        inventory.total.cores,
        cpus("4-5,12-13"),
        "only whole cores by name"
    );
    let nodes: Vec<(u32, &[u32])> = layout
        .nodes
        .iter()
        .map(|node| (node.id, node.distances.as_slice()))
        .collect();
    assert_eq!(nodes, [(1, &[10][..])]);
    assert!(
        inventory.total.local.is_empty() && layout.offline.is_empty() && layout.reserved.is_empty()
    );

    config.part = part("3-4,11-12");
    let inventory = offered(&config, &machine.discover()).expect("an offer");
    let local = [0, 1].map(|node| inventory.total.local.get(&NodeMemory::ordinary(node)));
    assert_eq!(local, [1 << 30, 1 << 30]);

    config.part = Part::Share {
        cpu_milli: 500,
        memory_bytes,
    };
    let inventory = offered(&config, &machine.discover()).expect("an offer");
    assert!(topology(&inventory).cores.is_empty() && inventory.total.local.is_empty());
    assert_eq!(sysfs::refused_levels(&inventory), "core cache numa socket");
}

#[test]
fn capture_round_trips() {
    for (name, description) in MACHINES {
        let machine = Machine::new(description);
        let files = Files::below(&machine.roots()).remembering();
        let seen = describe_hardware(&files).expect("a machine");
        let captured = files.into_seen();
        let has = |name: &str| captured.keys().any(|known| known.contains(name));
        assert!(!has("hostname") && !has("boot_id"), "nothing private");
        assert_eq!(
            describe_hardware(&Files::captured(captured)).expect(name),
            seen,
            "{name}"
        );
    }
}

/// Adds GPUs that are configured by PCI address.
fn with_gpus(machine: &Machine) -> Inventory {
    let mut config = config();
    let class = ClassPath::new("gpu/h100").expect("a class");
    let gpus = machine.discover().pci.into_iter().map(|found| Device {
        id: DeviceId::new(&found.address).expect("an id"),
        class: class.clone(),
        attributes: BTreeMap::new(),
        healthy: true,
    });
    config.devices = gpus.collect();
    offered(&config, &machine.discover()).expect("an offer")
}

/// CPUs, memory, two sizes of pages and a GPU.
fn all_kinds(cores: u32, align: &str) -> Shape {
    let mut shape = Shape {
        cores,
        memory: Bytes(16 << 30),
        devices: vec![DeviceWant {
            class: ClassPath::new("gpu").expect("a class"),
            count: 1,
            milli: 1000,
        }],
        pages: [(Bytes(2 << 20), 512), (Bytes(1 << 30), 2)]
            .into_iter()
            .collect(),
        ..Shape::default()
    };
    shape.layout.align = Some(align.parse().expect("an alignment"));
    shape.layout.whole_cores = true;
    shape
}

#[test]
fn alignment_is_fast_on_many_nodes() {
    for (name, description, cores) in [("8 nodes", EIGHT_NODES, 8), ("34 nodes", GPU_MACHINE, 32)] {
        let inventory = with_gpus(&Machine::new(description));
        let layout = topology(&inventory);
        assert_eq!(layout.devices.len(), 4);
        // From requests that fit on every node to those that fit on none.
        for (align, cores, fits) in [
            ("numa", cores, true),
            ("numa?", cores * 3, true),
            ("core?", cores, true),
            ("cache", cores * 9, false),
            ("socket", cores * 9, false),
        ] {
            let shape = all_kinds(cores, align);
            let mut fastest = Duration::MAX;
            for _ in 0..20 {
                let started_at = Instant::now();
                let found = fit_on(&shape, &inventory.total, Some(layout));
                fastest = fastest.min(started_at.elapsed());
                assert!(found.is_ok() || !fits, "{name}, {align}: {found:?}");
            }
            assert!(
                fastest < Duration::from_millis(50),
                "{name}, {align}: {fastest:?}"
            );
        }
    }
}

#[test]
fn task_aligns_all_resource_kinds() {
    let inventory = with_gpus(&Machine::new(EIGHT_NODES));
    let layout = topology(&inventory);
    let mut free = inventory.total.clone();
    let mut granted = Resources::default();
    // Only nodes 3 and 5 have a GPU and large pages.
    for node in [3, 5] {
        let task = fit_on(&all_kinds(8, "numa"), &free, Some(layout)).expect("room");
        assert!(task.local.iter().all(|(of, _)| of.node == node), "{task:?}");
        free.subtract(&task).expect("it was free");
        granted.add(&task);
    }
    assert_eq!((granted.cores.len(), granted.devices.len()), (16, 2));
    let miss = fit_on(&all_kinds(8, "numa"), &free, Some(layout)).expect_err("no third one");
    assert!(miss.to_string().starts_with("not in one numa: "), "{miss}");
    fit_on(&all_kinds(8, "numa?"), &free, Some(layout)).expect("apart, if it must be");
}

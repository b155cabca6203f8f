//! Tests topology-aware fitting with worked cases and properties.

mod charges;
mod counters;
mod layout;
mod links;
mod machine;
mod properties;

use mete_model::fit::{Miss, carve_on};
use mete_model::{Bytes, ClassPath, Code, MilliCpu, NodeMemory, Pages, Shape, fit_on};

use self::machine::{Machine, gpu, pinned};

#[test]
fn large_tasks_get_separate_numa_nodes() {
    // Two nodes of 32 threads. Each group needs 1 CPU at first and 26 then: 26 in all.
    let machine = Machine::new(2, 1, 16, 2);
    let shape = pinned(26, "numa");
    let mut free = machine.free.clone();
    let first = fit_on(&shape, &free, Some(&machine.topology)).expect("room");
    free.subtract(&first).expect("it was free");
    let second = fit_on(&shape, &free, Some(&machine.topology)).expect("room on the other node");
    assert_eq!(machine.nodes_of(&first.cores), [0]);
    assert_eq!(machine.nodes_of(&second.cores), [1]);
    free.subtract(&second).expect("it was free");
    let miss = fit_on(&pinned(8, "numa"), &free, Some(&machine.topology)).expect_err("6 and 6");
    assert_eq!(miss.code(), Code::NotAligned);
    assert_eq!(
        miss.to_string(),
        "not in one numa: want 8 exclusive cores, have 6"
    );
    assert!(fit_on(&pinned(8, "numa?"), &free, Some(&machine.topology)).is_ok());
}

#[test]
fn empty_shape_fits_any_alignment() {
    let machine = Machine::new(2, 1, 2, 2);
    for align in ["core", "cache", "numa", "socket"] {
        let shape = pinned(0, align);
        assert!(fit_on(&shape, &machine.free, Some(&machine.topology)).is_ok());
    }
}

#[test]
fn partly_reserved_core_is_not_whole() {
    // CPUs n and n + 4 share a core. CPU 0 is reserved for the host.
    let mut machine = Machine::new(1, 1, 4, 2);
    machine.set_free("1-7");
    let mut shape = pinned(7, "socket");
    assert!(fit_on(&shape, &machine.free, Some(&machine.topology)).is_ok());
    shape.layout.whole_cores = true;
    let miss =
        fit_on(&shape, &machine.free, Some(&machine.topology)).expect_err("6 in whole cores");
    assert_eq!(miss.code(), Code::CoresShort);
    assert_eq!(miss.to_string(), "want 7 CPUs of whole cores, have 6");
    shape.cores = 3;
    let miss = fit_on(&shape, &machine.free, Some(&machine.topology)).expect_err("an odd number");
    assert_eq!(miss.to_string(), "want 3 CPUs of whole cores, have 2 or 4");
}

#[test]
fn cores_are_compact_by_default() {
    // Two sockets of two caches with four cores.
    let mut machine = Machine::new(2, 2, 4, 1);
    machine.set_free("2-15");
    let pick = |count| {
        let shape = pinned(count, "");
        let task = fit_on(&shape, &machine.free, Some(&machine.topology)).expect("room");
        task.cores.to_string()
    };
    assert_eq!(
        pick(2),
        "2-3",
        "the cache with the least left that holds them"
    );
    assert_eq!(pick(3), "4-6", "one cache, not the first numbers");
    assert_eq!(pick(6), "2-7", "one socket");
    assert_eq!(pick(8), "8-15", "the socket that has so many");
}

#[test]
fn cores_are_near_devices() {
    let mut machine = Machine::new(4, 1, 4, 1);
    machine.device("a", 2);
    let shape = Shape {
        devices: vec![gpu(1)],
        ..pinned(2, "")
    };
    let task = fit_on(&shape, &machine.free, Some(&machine.topology)).expect("room");
    assert_eq!(machine.nodes_of(&task.cores), [2]);
    let alone = fit_on(&pinned(4, "numa"), &machine.free, Some(&machine.topology)).expect("room");
    assert_eq!(
        machine.nodes_of(&alone.cores),
        [0],
        "who wants no device leaves that node alone"
    );
    let wide = Shape {
        cores: 6,
        ..shape.clone()
    };
    let task = fit_on(&wide, &machine.free, Some(&machine.topology)).expect("apart, as it must");
    assert!(machine.nodes_of(&task.cores).contains(&2));
}

#[test]
fn huge_pages_follow_alignment() {
    let mut machine = Machine::new(2, 1, 4, 1);
    let size = Bytes(2 << 20);
    machine.pages(0, size, 4);
    machine.pages(1, size, 8);
    let with = |count, align| Shape {
        pages: [(size, count)].into_iter().collect::<Pages>(),
        ..pinned(2, align)
    };
    let pick = |count, align| fit_on(&with(count, align), &machine.free, Some(&machine.topology));
    let task = pick(6, "numa").expect("on node 1");
    assert_eq!(machine.nodes_of(&task.cores), [1]);
    assert_eq!(task.local.get(&NodeMemory::pages(1, size)), 6);
    let miss = pick(10, "numa").expect_err("8 on one node at the most");
    assert!(
        matches!(&miss, Miss::Apart { closest, .. }
        if matches!(**closest, Miss::Pages { want: 10, .. })),
        "{miss}"
    );
    let task = pick(10, "numa?").expect("of both");
    assert_eq!(task.local.iter().map(|(_, pages)| pages).sum::<u64>(), 10);
}

#[test]
fn shared_cpu_excludes_isolated_cores() {
    let mut machine = Machine::new(1, 1, 4, 1);
    machine.isolate("2-3");
    let shared = |cpu| Shape {
        cpu: MilliCpu(cpu),
        ..Shape::default()
    };
    let topology = Some(&machine.topology);
    let miss = fit_on(&shared(2500), &machine.free, topology).expect_err("2 of 4 are isolated");
    assert_eq!(miss.to_string(), "want 2.5 cpu, have 2");
    assert_eq!(carve_on(&shared(500), &machine.free, topology, 100).1, 4);
    let task = fit_on(&pinned(2, ""), &machine.free, topology).expect("room");
    assert_eq!(
        task.cores.to_string(),
        "2-3",
        "exclusive ones come from there first"
    );
    let both = |cores, cpu| {
        fit_on(
            &Shape {
                cores,
                ..shared(cpu)
            },
            &machine.free,
            topology,
        )
    };
    assert_eq!(both(3, 50).expect("room").cpu, MilliCpu(3050));
    both(1, 2500).expect_err("what it shares is not isolated either");
    // Shared tasks use all other CPUs, so no exclusive task may take those.
    let mut free = machine.free.clone();
    free.subtract(&fit_on(&shared(2000), &free, topology).expect("room"))
        .expect("it was free");
    assert!(fit_on(&pinned(2, ""), &free, topology).is_ok());
    free.cpu = MilliCpu(3000);
    assert!(fit_on(&pinned(4, ""), &free, topology).is_err());
}

#[test]
fn narrowest_class_picks_first() {
    let mut machine = Machine::new(1, 1, 2, 1);
    machine.device("a", 0);
    machine.device("b", 0);
    let plain = ClassPath::new("gpu/t4").expect("a class");
    machine.free.devices[1].class = plain;
    let mut one = gpu(1);
    one.class = ClassPath::new("gpu/a100").expect("a class");
    let shape = Shape {
        devices: vec![gpu(1), one],
        ..Shape::default()
    };
    let task = fit_on(&shape, &machine.free, None).expect("one for each");
    assert_eq!(task.devices.len(), 2);
}

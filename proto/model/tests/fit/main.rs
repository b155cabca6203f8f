//! Tests topology-aware fitting with worked cases and properties.

mod counters;
mod layout;
mod links;
mod machine;
mod properties;

use mete_model::fit::{Miss, carve_on};
use mete_model::{Bytes, ClassPath, Code, MilliCpu, NodeMemory, Pages, Shape, fit_on};

use self::machine::{Machine, gpu, pinned};

#[test]
fn the_second_of_two_big_tasks_lands_wholly_on_the_other_node() {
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
fn whoever_wants_nothing_is_never_refused_for_where_things_lie() {
    let machine = Machine::new(2, 1, 2, 2);
    for align in ["core", "cache", "numa", "socket"] {
        let shape = pinned(0, align);
        assert!(fit_on(&shape, &machine.free, Some(&machine.topology)).is_ok());
    }
}

#[test]
fn a_core_with_a_reserved_thread_is_no_whole_core() {
    // Two threads a core, n and n + 4; CPU 0 is kept for the host.
    let mut machine = Machine::new(1, 1, 4, 2);
    machine.keep("1-7");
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
fn cpus_by_name_lie_close_together_though_nobody_asked() {
    // Two sockets of two caches with four cores.
    let mut machine = Machine::new(2, 2, 4, 1);
    machine.keep("2-15");
    let got = |count| {
        let shape = pinned(count, "");
        let task = fit_on(&shape, &machine.free, Some(&machine.topology)).expect("room");
        task.cores.to_string()
    };
    assert_eq!(
        got(2),
        "2-3",
        "the cache with the least left that holds them"
    );
    assert_eq!(got(3), "4-6", "one cache, not the first numbers");
    assert_eq!(got(6), "2-7", "one socket");
    assert_eq!(got(8), "8-15", "the socket that has so many");
}

#[test]
fn cpus_lie_close_to_the_devices_that_come_with_them() {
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
fn huge_pages_come_from_the_node_of_the_cpus_and_from_others_only_if_permitted() {
    let mut machine = Machine::new(2, 1, 4, 1);
    let size = Bytes(2 << 20);
    machine.pages(0, size, 4);
    machine.pages(1, size, 8);
    let with = |count, align| Shape {
        pages: [(size, count)].into_iter().collect::<Pages>(),
        ..pinned(2, align)
    };
    let got = |count, align| fit_on(&with(count, align), &machine.free, Some(&machine.topology));
    let task = got(6, "numa").expect("on node 1");
    assert_eq!(machine.nodes_of(&task.cores), [1]);
    assert_eq!(task.local.get(&NodeMemory::pages(1, size)), 6);
    let miss = got(10, "numa").expect_err("8 on one node at the most");
    assert!(
        matches!(&miss, Miss::Apart { closest, .. }
        if matches!(**closest, Miss::Pages { want: 10, .. })),
        "{miss}"
    );
    let task = got(10, "numa?").expect("of both");
    assert_eq!(task.local.iter().map(|(_, pages)| pages).sum::<u64>(), 10);
}

#[test]
fn shared_work_gets_nothing_of_isolated_cpus() {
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
    // Shared work has all of the others: no exclusive task may take its CPUs away.
    let mut free = machine.free.clone();
    free.subtract(&fit_on(&shared(2000), &free, topology).expect("room"))
        .expect("it was free");
    assert!(fit_on(&pinned(2, ""), &free, topology).is_ok());
    free.cpu = MilliCpu(3000);
    assert!(fit_on(&pinned(4, ""), &free, topology).is_err());
}

#[test]
fn the_narrowest_class_has_the_first_choice_of_devices() {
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

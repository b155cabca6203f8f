//! NUMA placement in the files of both cgroup versions. `tests/e2e/numa.rs` uses a real kernel.

use mete_model::{Inventory, NodeMemory};

use super::*;

const MIB: u64 = 1 << 20;

/// An agent on a machine with two nodes of 100 MiB.
pub(super) fn two_nodes(version: u32) -> (Arc<Fake>, Isolation) {
    with_nodes(version, "0-1")
}

/// The same, where the kernel knows these nodes.
fn with_nodes(version: u32, all: &str) -> (Arc<Fake>, Isolation) {
    let (fake, found) = match version {
        1 => Fake::new(&["cpuset", "memory"], None),
        _ => Fake::new(&[], Some("cpuset memory")),
    };
    fake.put(Path::new("/cg/cpuset/cpuset.mems"), all);
    let isolation = Isolation::open(fake.clone(), found, "a", PartLimits::default());
    fake.put(Path::new("/cg/unified/mete/a/cpuset.mems.effective"), all);
    let mut inventory = Inventory::default();
    let nodes = [0, 1].map(|node| (NodeMemory::ordinary(node), 100 * MIB));
    inventory.total.local = nodes.into_iter().collect();
    isolation.set_numa_nodes(&inventory);
    (fake, isolation)
}

fn single_run(group: &str) -> CgroupName<'_> {
    let run = CgroupName::SINGLE_RUN;
    CgroupName { group, run }
}

pub(super) fn memory(mib: u64, mems: &[u32]) -> Limits {
    Limits {
        memory_bytes: (mib > 0).then_some(mib * MIB),
        mems: mems.to_vec(),
        ..Limits::default()
    }
}

fn mems(fake: &Fake, cgroup: &TaskCgroup) -> String {
    let at = cpuset::directory(cgroup).expect("a cpuset");
    fake.content(&format!("{}/cpuset.mems", at.display()))
}

#[test]
fn other_tasks_vacate_granted_node() {
    for version in [1, 2] {
        let (fake, isolation) = two_nodes(version);
        let create = |name, limits| isolation.create(single_run(name), &limits).expect("room");
        let before = create("before", memory(50, &[]));
        let aligned = create("aligned", memory(60, &[0]));
        assert_eq!([&before, &aligned].map(|it| mems(&fake, it)), ["1", "0"]);
        let (large, small) = (create("l", memory(45, &[])), create("s", memory(1, &[])));
        assert_eq!([&large, &small].map(|it| mems(&fake, it)), ["1", "0-1"]);

        let writes = fake.written().len();
        isolation.reconcile();
        assert_eq!(fake.written().len(), writes, "nothing moves by itself");
        isolation.remove(&aligned).expect("empty");
        isolation.reconcile();
        assert_eq!([&before, &large].map(|it| mems(&fake, it)), ["0-1", "0-1"]);
    }
}

#[test]
fn device_memory_stays_allowed() {
    for version in [1, 2] {
        let (fake, isolation) = with_nodes(version, "0-2");
        fake.put(Path::new("/sys/devices/system/node/has_cpu"), "0-1");
        let create = |name, limits| isolation.create(single_run(name), &limits).expect("room");
        let tasks = [
            create("any", memory(50, &[])),
            create("aligned", memory(60, &[0])),
        ];
        assert_eq!(tasks.map(|it| mems(&fake, &it)), ["1-2", "0,2"]);
        assert_eq!(isolation.faults().expect("idle"), Faults::default());
    }
}

#[test]
fn unlimited_task_counts_by_usage() {
    for version in [1, 2] {
        let (fake, isolation) = two_nodes(version);
        let create = |name, limits| isolation.create(single_run(name), &limits).expect("room");
        create("aligned", memory(60, &[0]));
        let unlimited = create("unlimited", memory(0, &[]));
        assert_eq!(mems(&fake, &unlimited), "0-1");

        let (bytes, page) = (50 * MIB, rustix::param::page_size() as u64);
        let (at, stat) = match &unlimited.v2 {
            Some(at) => (
                at,
                format!("anon N0={bytes} N1=0\nfile N0={} N1=0", 1 << 30),
            ),
            None => (
                &unlimited.v1[&Controller::Memory].directory,
                format!("hierarchical_anon={0} N0={0} N1=0", bytes / page),
            ),
        };
        fake.put(&at.join("memory.numa_stat"), &stat);
        isolation.reconcile();
        assert_eq!(mems(&fake, &unlimited), "1");
    }
}

#[test]
fn pod_resize_can_widen_binding() {
    for version in [1, 2] {
        let (fake, isolation) = two_nodes(version);
        let aligned = isolation.create(single_run("aligned"), &memory(60, &[0]));
        let aligned = aligned.expect("room");
        let granted = |mib| Limits {
            memory_request: Some(mib * MIB),
            ..memory(500, &[])
        };
        let pod = isolation.create_pod(NAME, &granted(50)).expect("room");
        assert_eq!(mems(&fake, &pod.cgroup), "1");
        assert_eq!(isolation.faults().expect("idle"), Faults::default());

        isolation.change(&pod.cgroup, &granted(120)).expect("room");
        assert_eq!(
            [&aligned, &pod.cgroup].map(|it| mems(&fake, it)),
            ["0-1"; 2]
        );
        let widened = [("aligned/main".to_owned(), [0, 1].into())].into();
        assert_eq!(isolation.faults().expect("idle").widened, widened);
    }
}

#[test]
fn single_node_needs_no_binding() {
    for version in [1, 2] {
        let (fake, isolation) = two_nodes(version);
        isolation.set_numa_nodes(&Inventory::default());
        let cgroup = isolation.create(single_run("pages"), &memory(60, &[0]));
        isolation.reconcile();
        assert_ne!(mems(&fake, &cgroup.expect("room")), "0");
    }
}

//! Tests spreading and compactness with SMT, against exhaustive search.

use std::collections::BTreeMap;

use mete_model::fit::Rules;
use mete_model::topology::CoreKind;
use mete_model::{CpuSet, Level, Shape, fit_on};
use proptest::prelude::*;

use super::machine::{Machine, pinned};
use super::properties::domain_id;

fn spread(count: u32, level: Level) -> Shape {
    let mut shape = pinned(count, "");
    shape.layout.spread = Some(level);
    shape
}

/// The CPUs at feature levels 2 and 3.
fn picks(machine: &Machine, shape: &Shape) -> [String; 2] {
    [2, 3].map(|level| {
        let task = Rules::at_level(level).fit_on(shape, &machine.free, Some(&machine.topology));
        task.expect("it fits").cores.to_string()
    })
}

#[test]
fn spreads_threads_from_feature_level_3() {
    let machine = Machine::new(2, 1, 2, 2);
    assert_eq!(picks(&machine, &spread(2, Level::Socket)), ["0,4", "0,2"]);
    assert_eq!(picks(&machine, &spread(4, Level::Socket)), ["0,2,4,6"; 2]);
}

#[test]
fn half_used_cores_keep_task_compact() {
    let mut machine = Machine::new(2, 1, 3, 2);
    machine.set_free("0-6,9-11");
    assert_eq!(picks(&machine, &pinned(4, "")), ["0,3,6,9", "3-4,9-10"]);
}

fn subset(cpus: &CpuSet, bits: u32) -> CpuSet {
    let chosen = cpus
        .iter()
        .enumerate()
        .filter(|(index, _)| bits & (1 << index) != 0);
    chosen.map(|(_, cpu)| cpu).collect()
}

/// Up to 12 CPUs, some of them taken, isolated, slow or needed by shared tasks.
fn machines() -> impl Strategy<Value = Machine> {
    let sizes = vec![
        (2, 1, 3, 2),
        (3, 2, 1, 2),
        (2, 2, 1, 3),
        (3, 1, 1, 4),
        (2, 2, 3, 1),
    ];
    let parts = (prop::sample::select(sizes), any::<[u32; 4]>(), 0_u32..4);
    parts.prop_map(|((sockets, caches, cores, threads), bits, busy)| {
        let mut machine = Machine::new(sockets, caches, cores, threads);
        machine.isolate(&subset(&machine.free.cores, bits[0]).to_string());
        machine.set_free(&subset(&machine.free.cores, bits[1] | bits[2]).to_string());
        for (index, core) in machine.topology.cores.iter_mut().enumerate() {
            if bits[3] & (1 << index) != 0 {
                core.kind = CoreKind::Efficient;
            }
        }
        let shared = machine.free.cores.difference(&machine.topology.isolated());
        machine.free.cpu.0 -= u64::from(busy.min(shared.len())) * 1000;
        machine
    })
}

/// The sum of squares of the CPUs per domain, or `None` if the task may not have these CPUs.
fn unevenness(machine: &Machine, shape: &Shape, cpus: &CpuSet) -> Option<u32> {
    let mut domains: BTreeMap<u32, u32> = BTreeMap::new();
    for core in &machine.topology.cores {
        let taken = core.threads.intersection(cpus);
        if shape.layout.whole_cores && !taken.is_empty() && taken != core.threads {
            return None;
        }
        *domains
            .entry(domain_id(core, shape.layout.spread?))
            .or_default() += taken.len();
    }
    let free = &machine.free;
    let busy = u64::from(free.cores.len()) - free.cpu.0 / 1000;
    let shared = free
        .cores
        .difference(cpus)
        .difference(&machine.topology.isolated());
    let is_valid =
        cpus.len() == shape.cores && free.cores.includes(cpus) && u64::from(shared.len()) >= busy;
    is_valid.then(|| domains.values().map(|count| count * count).sum())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn spread_is_optimal(
        machine in machines(),
        count in 1_u32..9,
        level in prop::sample::select(Level::ALL.to_vec()),
        whole_cores in any::<bool>(),
    ) {
        let mut shape = spread(count, level);
        shape.layout.whole_cores = whole_cores;
        let free = &machine.free.cores;
        let choices = (0_u32..1 << free.len()).filter(|bits| bits.count_ones() == count);
        let best = choices.filter_map(|bits| unevenness(&machine, &shape, &subset(free, bits)));
        let task = fit_on(&shape, &machine.free, Some(&machine.topology));
        let found = task.map(|task| unevenness(&machine, &shape, &task.cores).expect("valid"));
        prop_assert_eq!(found.ok(), best.min());
    }
}

//! Tests claims with topology requirements on their cores, memory and huge pages.

use std::sync::Arc;

use mete_allocator::{AgentView, Change, Site, View, explain, reference};
use mete_model::topology::{Core, Node};
use mete_model::{
    Align, Bytes, ClaimId, Code, CpuSet, Layout, Level, MilliCpu, NodeMemory, Resources, RolePath,
    Shape, Topology,
};

use crate::support::{claim_view, cpu_shape, framework_in, full_round, idle_agent};

const PAGE: Bytes = Bytes(2 << 20);

fn cpus(text: &str) -> CpuSet {
    text.parse().expect("a set")
}

/// Two NUMA nodes, 0-3 and 4-7, with 8 GiB and 100 huge pages each; cores of two threads.
fn topology() -> Topology {
    let core = |first: u32| Core {
        threads: [first, first.saturating_add(1)].into_iter().collect(),
        core: first / 2,
        node: Some(first / 4),
        cache: first / 4,
        socket: first / 4,
        ..Core::default()
    };
    let node = |id| Node {
        id,
        memory: Bytes(8 << 30),
        distances: if id == 0 { vec![10, 20] } else { vec![20, 10] },
    };
    Topology {
        cores: [0, 2, 4, 6].map(core).into(),
        nodes: [0, 1].map(node).into(),
        ..Topology::default()
    }
}

/// An agent's free resources when only these cores are free.
fn free(cores: &str) -> Resources {
    let cores = cpus(cores);
    let local = [0, 1].into_iter().flat_map(|node| {
        let pages = (NodeMemory::pages(node, PAGE), 100);
        [(NodeMemory::ordinary(node), 8 << 30), pages]
    });
    Resources {
        cpu: MilliCpu(u64::from(cores.len()).saturating_mul(1000)),
        memory: Bytes(16 << 30),
        local: local.collect(),
        cores,
        ..Resources::default()
    }
}

/// One agent on which these cores are free, and one claim.
fn world(cores: &str, shape: Shape) -> View {
    world_on(topology(), cores, shape)
}

fn world_on(topology: Topology, cores: &str, shape: Shape) -> View {
    let mut view = View::new();
    let (agent, role) = (reference::agent_id(0), RolePath::new("a").expect("a role"));
    let agent_view = AgentView {
        free: free(cores),
        ..idle_agent(free("0-7"))
    };
    view.patch(Change::Agent(agent, Some(agent_view)));
    let site = Site {
        topology: Some(Arc::new(topology)),
        ..Site::default()
    };
    view.patch(Change::Site(agent, Some(site)));
    let framework = framework_in(&role);
    let id = reference::framework_id(0);
    view.patch(Change::Framework(id, Some(framework)));
    let claim = claim_view(role, shape, 1);
    view.patch(Change::Claim(id, claim_id(), Some(claim)));
    view
}

fn claim_id() -> ClaimId {
    ClaimId::new("c").expect("an id")
}

/// The resources offered to the claim, or why it waits.
fn offered(cores: &str, shape: &Shape) -> Result<Resources, Code> {
    let round = full_round(&world(cores, shape.clone()));
    let placement = round.placements.into_iter().next();
    placement
        .map(|placement| placement.resources)
        .ok_or_else(|| round.waiting.first().expect("it waits").reason)
}

fn aligned(cores: u32, required: bool) -> Shape {
    let level = Level::Numa;
    Shape {
        cores,
        memory: Bytes(1 << 30),
        layout: Layout {
            align: Some(Align { level, required }),
            ..Layout::default()
        },
        ..Shape::default()
    }
}

#[test]
fn aligns_to_one_numa_node() {
    let task = offered("1-3,4-7", &aligned(3, true)).expect("node 0 has them");
    assert_eq!(task.cores, cpus("1-3"), "the node with the least left");
    assert_eq!(task.local.get(&NodeMemory::ordinary(0)), 1 << 30);
    assert_eq!(offered("2-5", &aligned(3, true)), Err(Code::NoShape));
    assert_eq!(offered("0-7", &aligned(5, true)), Err(Code::Infeasible));
    let unaligned = offered("2-5", &aligned(3, false)).expect("it rather runs apart");
    assert_eq!(unaligned.cores.len(), 3);
}

#[test]
fn whole_cores_are_not_shared() {
    let mut shape = aligned(2, false);
    shape.layout.whole_cores = true;
    assert_eq!(offered("1,2,5,6", &shape), Err(Code::NoShape));
    assert_eq!(
        offered("1,4-5", &shape).expect("4 and 5").cores,
        cpus("4-5")
    );
    shape.layout = Layout::default();
    shape.cores = 1;
    let single = offered("0-1,3", &shape).expect("any will do");
    assert_eq!(single.cores, cpus("3"), "its sibling is taken already");
}

#[test]
fn huge_pages_are_numa_local() {
    let shape = |count| Shape {
        cpu: MilliCpu(500),
        pages: [(PAGE, count)].into_iter().collect(),
        ..Shape::default()
    };
    let task = offered("0-7", &shape(80)).expect("each node has them");
    assert_eq!(task.local.iter().count(), 1);
    assert_eq!(offered("0-7", &shape(201)), Err(Code::Infeasible));
}

#[test]
fn page_shortage_names_nearest_agent() {
    let with = |pages: u64| {
        let mut resources = free("0-7");
        let local = [(NodeMemory::pages(0, PAGE), pages)];
        resources.local = local.into_iter().filter(|(_, pages)| *pages > 0).collect();
        resources
    };
    let short = |free_pages: u64, want: u64| {
        let shape = Shape {
            cpu: MilliCpu(500),
            pages: [(PAGE, want)].into_iter().collect(),
            ..Shape::default()
        };
        let mut view = world("0-7", shape);
        for (number, (total, free)) in (0..).zip([(0, 0), (200, free_pages), (100, 100)]) {
            let agent = AgentView {
                free: with(free),
                ..idle_agent(with(total))
            };
            view.patch(Change::Agent(reference::agent_id(number), Some(agent)));
        }
        let round = full_round(&view);
        let waiting = round.waiting.into_iter().next().expect("it waits");
        let short = waiting.short.expect("a number");
        (waiting.reason, short.want, short.have)
    };
    assert_eq!(short(200, 201), (Code::Infeasible, 201, 200));
    assert_eq!(short(150, 180), (Code::NoShape, 180, 150));
}

#[test]
fn shared_tasks_avoid_isolated_cpus() {
    let mut isolated = topology();
    for core in isolated.cores.iter_mut().skip(2) {
        core.isolated = true;
    }
    let tasks = |cpus: u64| {
        let shape = cpu_shape(cpus * 1000);
        let round = full_round(&world_on(isolated.clone(), "0-7", shape));
        round.placements.len()
    };
    assert_eq!((tasks(4), tasks(5)), (1, 0));
}

#[test]
fn explains_unaligned_free_cores() {
    let view = world("2-5", aligned(3, true));
    let explanation = explain(&view, reference::framework_id(0), &claim_id()).expect("a claim");
    let group = explanation.groups.first().expect("one agent");
    assert_eq!(group.code, Some(Code::NotAligned));
}

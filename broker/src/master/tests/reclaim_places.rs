//! Preemption frees resources only where the claim may run, and for a gang's whole minimum.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::RolePatch;
use mete_model::{RunId, Span, TaskPhase};
use mete_state::{State, Ticket};

use super::quota::cores;
use super::world::*;
use crate::request::FrameworkAction;

/// Role b owns half of what role a uses.
pub(super) fn own_half(world: &mut World, milli: u64) {
    let patch = RolePatch {
        guarantee: cores(milli),
        grace: Some(Span::seconds(10)),
        ..RolePatch::default()
    };
    world.change_role("b", patch);
}

fn labelled(world: &mut World, name: &str, milli: u64, labels: &[(&str, &str)]) -> Agent {
    let to_owned = |text: &&str| (*text).to_owned();
    let labels = labels
        .iter()
        .map(|(key, value)| (to_owned(key), to_owned(value)));
    world.labels = labels.collect();
    let agent = world.agent(name, milli);
    world.labels = BTreeMap::new();
    agent
}

/// Accepts role a's offers until it runs this number of tasks.
pub(super) fn borrow(world: &mut World, framework: &mut Framework, tasks: u32) {
    world.demand(framework, vec![claim("many", "a", 1000, tasks)]);
    while world.take(framework, "many") > 0 {
        world.pass(1000);
    }
    assert_eq!(world.used("a"), u64::from(tasks));
}

pub(super) fn tickets(world: &World) -> Vec<Ticket> {
    let open = |state: &State| state.open_tickets().cloned().collect();
    world.read(open)
}

/// The nodes that have victims.
fn victim_nodes(world: &World) -> BTreeSet<String> {
    let tickets = tickets(world);
    world.read(|state| {
        let places = tickets.iter().flat_map(|ticket| &ticket.places);
        let victim_nodes = places.filter(|place| !place.victims.is_empty());
        let agents = victim_nodes.filter_map(|place| state.agent(place.agent));
        agents.map(|agent| agent.node_name.clone()).collect()
    })
}

#[test]
fn tainted_idle_node_does_not_count() {
    let mut world = World::new();
    let mut agents = [
        labelled(&mut world, "n1", 4000, &[]),
        labelled(&mut world, "n2", 4000, &[("taint/gpu", "only")]),
    ];
    let mut borrower = world.framework("borrower", &["a"]);
    borrow(&mut world, &mut borrower, 4);
    own_half(&mut world, 2000);
    let mut owner = world.framework("owner", &["b"]);
    world.demand(&mut owner, vec![claim("back", "b", 1000, 2)]);
    let [first, second] = &mut agents;
    world.pass_alive(3000, &mut [first, second]);
    assert_eq!(victim_nodes(&world), ["n1".to_owned()].into());
}

#[test]
fn preempts_only_on_eligible_nodes() {
    let mut world = World::new();
    let mut agents = [
        labelled(&mut world, "n1", 4000, &[("zone", "a")]),
        labelled(&mut world, "n2", 4000, &[("zone", "b")]),
    ];
    let mut borrower = world.framework("borrower", &["a"]);
    borrow(&mut world, &mut borrower, 8);
    own_half(&mut world, 2000);
    let mut owner = world.framework("owner", &["b"]);
    let mut demand = claim("back", "b", 1000, 2);
    let mut terms = (*demand.terms).clone();
    terms.constraints.nodes = vec!["zone=b".parse().unwrap()];
    demand.terms = terms.into();
    world.demand(&mut owner, vec![demand]);
    let [first, second] = &mut agents;
    world.pass_alive(3000, &mut [first, second]);
    assert_eq!(victim_nodes(&world), ["n2".to_owned()].into());
}

/// One task of the owner gains less than the gang's small guarantee, but all of them gain more.
#[test]
fn small_guarantee_does_not_protect_large_gang() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 16_000);
    let small_guarantee = RolePatch {
        guarantee: cores(4000),
        ..RolePatch::default()
    };
    world.change_role("a", small_guarantee);
    let mut hog = world.framework("hog", &["a"]);
    let gang = gang_claim("gang", "a", 16);
    world.demand(&mut hog, vec![gang]);
    assert_eq!(world.take(&mut hog, "gang"), 16);
    own_half(&mut world, 12_000);
    let mut owner = world.framework("owner", &["b"]);
    world.demand(&mut owner, vec![claim("back", "b", 1000, 12)]);
    world.pass_alive(3000, &mut [&mut agent]);
    let tickets = tickets(&world);
    assert_eq!(tickets.len(), 1, "{tickets:?}");
    assert_eq!((tickets[0].slots(), tickets[0].live().count()), (12, 16));
}

#[test]
fn restarted_gang_preempts_for_all_members() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 8000);
    own_half(&mut world, 4000);
    let mut owner = world.framework("owner", &["b"]);
    let mut gang = gang_claim("gang", "b", 4);
    world.demand(&mut owner, vec![gang.clone()]);
    let offers = owner.offers();
    let launches = (0..4).map(|rank| launch(&format!("rank{rank}"), "gang", 1000));
    let verdicts = world.accept(&mut owner, &[offers[0].0], launches.collect());
    assert!(verdicts.iter().all(|it| it.grant.is_some()), "{verdicts:?}");

    // All its members end, and what it had is lent.
    for rank in 0..4 {
        world.report(&agent, owner.id, &format!("rank{rank}"), TaskPhase::Failed);
    }
    let mut borrower = world.framework("borrower", &["a"]);
    borrow(&mut world, &mut borrower, 7);
    gang.count = 8;
    world.demand(&mut owner, vec![gang]);
    world.pass_alive(3000, &mut [&mut agent]);
    let tickets = tickets(&world);
    assert_eq!(tickets.len(), 1, "{tickets:?}");
    assert_eq!((tickets[0].slots(), tickets[0].live().count()), (4, 3));
}

/// Their room becomes free bit by bit, and must not be lent meanwhile.
#[test]
fn stopping_tasks_are_kept_for_gang() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 8000);
    let mut borrower = world.framework("borrower", &["a"]);
    borrow(&mut world, &mut borrower, 8);
    own_half(&mut world, 4000);
    let of = borrower.id;
    let live = |state: &State| -> Vec<RunId> {
        let runs = state.runs(of).take(4);
        runs.map(|run| run.id.clone()).collect()
    };
    let ending = world.read(live);
    let kill = FrameworkAction::Kill {
        runs: ending.clone(),
        grace: None,
        reason: String::new(),
    };
    world.call(&mut borrower, kill).expect("a verdict");
    let mut owner = world.framework("owner", &["b"]);
    let gang = gang_claim("gang", "b", 4);
    world.demand(&mut owner, vec![gang]);
    world.demand(&mut borrower, vec![claim("more", "a", 1000, 4)]);
    for run in &ending {
        world.pass_alive(1000, &mut [&mut agent]);
        let victims = tickets(&world).iter().flat_map(Ticket::live).count();
        assert_eq!(victims, 0);
        assert_eq!(world.take(&mut borrower, "more"), 0);
        world.report(&agent, of, run.task.as_str(), TaskPhase::Killed);
    }
    world.pass_alive(1000, &mut [&mut agent]);
    assert_eq!(world.take(&mut owner, "gang"), 4);
}

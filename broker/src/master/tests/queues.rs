//! Claims that cannot be placed, and the claims queued after them.

use mete_model::quota::RolePatch;
use mete_model::{ClaimTerms, Code, Span, TaskPhase};
use mete_state::State;

use super::quota::cores;
use super::world::*;

#[test]
fn unservable_claim_blocks_and_logs_nothing() {
    let mut world = World::new();
    let [mut one, mut two] = ["n1", "n2"].map(|name| world.agent(name, 4000));
    for name in ["a", "b"] {
        let patch = RolePatch {
            guarantee: cores(4000),
            grace: Some(Span::seconds(5)),
            ..RolePatch::default()
        };
        world.change_role(name, patch);
    }
    let (mut owner, mut other) = (world.framework("f", &["a"]), world.framework("g", &["b"]));
    let mut launch_on = |world: &mut World, name: &str, node: &str| {
        let mut terms = ClaimTerms::default();
        terms.constraints.add(&format!("node={node}")).unwrap();
        let mut demand = claim(name, "b", 1000, 1);
        demand.terms = terms.into();
        world.demand(&mut other, vec![demand]);
        world.pass(100);
        assert_eq!(world.take(&mut other, name), 1, "{name}");
        // The task's mark is stored a moment later.
        world.pass(1500);
    };
    // The owner needs a whole node, and each has a task that is within its role's guarantee.
    launch_on(&mut world, "first", "n1");
    launch_on(&mut world, "second", "n2");
    world.demand(&mut owner, vec![claim("whole", "a", 4000, 1)]);
    for (name, node) in [("third", "n1"), ("fourth", "n2")] {
        let before = world.read(State::revision);
        world.pass_alive(15_000, &mut [&mut one, &mut two]);
        assert_eq!(world.read(State::revision), before);
        launch_on(&mut world, name, node);
    }
    assert!(owner.offers().is_empty());
    assert_eq!(world.used("b"), 4);
}

/// Each claim's constraints exclude most kinds of nodes.
#[test]
fn constrained_claims_are_all_served() {
    let mut world = World::new();
    let mut agents = ["spot", "wanted", "old"].map(|kind| {
        world.labels.insert("kind".to_owned(), kind.to_owned());
        world.agent(kind, 1000)
    });
    let mut framework = world.framework("f", &["a"]);
    let names = ["c1", "c2", "c3", "c4", "c5"];
    let claims = names.map(|name| {
        let mut terms = ClaimTerms::default();
        terms.constraints.add("kind=wanted").unwrap();
        let mut demand = claim(name, "a", 1000, 1);
        demand.terms = terms.into();
        demand
    });
    world.demand(&mut framework, claims.to_vec());
    for name in names {
        world.pass_alive(1000, &mut agents.each_mut());
        let offers = framework.offers();
        assert_eq!(offers.len(), 1, "{name}: {offers:?}");
        let verdicts = world.accept(
            &mut framework,
            &[offers[0].0],
            vec![launch(name, name, 1000)],
        );
        assert_eq!(verdicts[0].code, Code::Ok, "{verdicts:?}");
        assert_eq!(agents[1].starts(), [name]);
        world.report(&agents[1], framework.id, name, TaskPhase::Finished);
    }
}

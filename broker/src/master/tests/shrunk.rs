//! An agent whose resources have shrunk.

use mete_model::{Code, Inventory};

use super::world::*;
use crate::event::Event;

fn shrink(world: &mut World, agent: &Agent, milli: u64) {
    // The agent does not raise its topology epoch.
    let inventory = Inventory {
        total: cpu(milli),
        boot_id: "boot".to_owned(),
        ..Inventory::default()
    };
    world.step(vec![Event::AgentInventory {
        link: agent.link,
        inventory: Box::new(inventory),
    }]);
}

#[test]
fn excess_offers_are_rescinded() {
    let mut world = World::new();
    let agent = world.agent("n1", 16_000);
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 16_000, 1)]);
    let offer = framework.offers()[0].0;
    shrink(&mut world, &agent, 8_000);
    assert_eq!(rescinds_in(&framework.receive()), [(1, "AGENT".to_owned())]);
    let late = vec![launch("late", "c", 16_000)];
    let verdicts = world.accept(&mut framework, &[offer], late);
    assert_eq!(verdicts[0].code, Code::OfferRescinded);

    world.demand(&mut framework, vec![claim("d", "a", 8_000, 2)]);
    world.pass(100);
    let offers = framework.offers();
    assert_eq!(offers.len(), 1);
    let granted = vec![launch("t", "d", 8_000)];
    let verdicts = world.accept(&mut framework, &[offers[0].0], granted);
    assert_eq!(verdicts[0].code, Code::Ok);

    // Running tasks continue, and nothing is free until they fit again.
    shrink(&mut world, &agent, 4_000);
    world.demand(&mut framework, vec![claim("e", "a", 100, 1)]);
    world.pass(2000);
    assert!(framework.offers().is_empty());
    let broken = world.read(mete_state::invariants::check);
    assert!(broken.is_empty(), "{broken:?}");
    shrink(&mut world, &agent, 9_000);
    world.pass(2000);
    assert_eq!(framework.offers().len(), 1);
}

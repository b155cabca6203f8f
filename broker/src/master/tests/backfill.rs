//! Backfill reservations keep small tasks from starving a large one.

use std::collections::BTreeMap;

use mete_model::{ClaimTerms, Span, TaskPhase};

use super::world::*;

/// Fills eight cores with small tasks. Six of them end one by one while a six-core task and more
/// small ones wait. Returns the number of tasks offered to each claim meanwhile.
fn offered(reserve_after: Option<Span>) -> BTreeMap<String, u32> {
    let mut world = World::new();
    let mut agent = world.agent("n1", 8000);
    let mut framework = world.framework("f", &["a"]);
    let mut small = claim("small", "a", 1000, 100);
    small.expected_runtime = Some(Span::minutes(1));
    world.demand(&mut framework, vec![small]);
    let mut running: Vec<String> = Vec::new();
    while running.len() < 8 {
        let offers = framework.offers();
        assert!(
            !offers.is_empty(),
            "there is room for more than {running:?}"
        );
        for (id, offer) in offers {
            let names = (0..offer.slots).map(|slot| format!("s-{}-{slot}", id.number));
            let names: Vec<String> = names.collect();
            let launches = names.iter().map(|name| launch(name, "small", 1000));
            world.accept(&mut framework, &[id], launches.collect());
            running.extend(names);
        }
        world.pass_alive(1000, &mut [&mut agent]);
    }
    let mut large = claim("large", "a", 6000, 1);
    large.priority = 1;
    large.terms = ClaimTerms {
        reserve_after,
        ..ClaimTerms::default()
    }
    .into();
    world.demand(&mut framework, vec![large]);
    let mut offered: BTreeMap<String, u32> = BTreeMap::new();
    for name in running.iter().take(6) {
        world.report(&agent, framework.id, name, TaskPhase::Finished);
        world.pass_alive(1000, &mut [&mut agent]);
        for (_, offer) in framework.offers() {
            *offered.entry(offer.claim).or_default() += offer.slots;
        }
    }
    offered
}

#[test]
fn freed_cores_are_reserved_for_large_task() {
    let at_once = offered(Some(Span::ZERO));
    assert_eq!(at_once, BTreeMap::from([("large".to_owned(), 1)]));
    let later = offered(None);
    assert_eq!(later.get("large"), None, "{later:?}");
    assert!(later.contains_key("small"), "{later:?}");
}

#[test]
fn small_task_does_not_overtake_large() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    let mut framework = world.framework("f", &["a"]);
    let mut first = claim("first", "a", 3000, 1);
    first.expected_runtime = Some(Span::minutes(1));
    world.demand(&mut framework, vec![first]);
    let offer = framework.offers()[0].0;
    world.accept(&mut framework, &[offer], vec![launch("t", "first", 3000)]);
    world.pass_alive(1000, &mut [&mut agent]);
    // Computes the targets, so that their rate limit starts now.
    world.set_role("other");
    let mut large = claim("large", "a", 4000, 1);
    large.terms = ClaimTerms {
        reserve_after: Some(Span::ZERO),
        ..ClaimTerms::default()
    }
    .into();

    world.demand(&mut framework, vec![large]);
    world.demand(&mut framework, vec![claim("small", "a", 1000, 1)]);

    assert_eq!(framework.offers(), []);
}

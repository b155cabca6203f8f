//! Super-gangs: claims of different shapes that start in one bundle.

use std::collections::BTreeMap;

use mete_model::quota::RolePatch;
use mete_model::{Claim, ClaimTerms, Code, Sets, Span, TaskPhase};

use super::quota::cores;
use super::reclaim_places::{borrow, own_half, tickets};
use super::world::*;
use crate::request::AcceptLaunch;

/// The set `id` of the claims named by the letters of `of`, with `min` tasks of the given CPU.
fn set(id: &str, (of, needed): (&str, u32), min: u32, cpus: u64) -> Claim {
    let claims = of
        .chars()
        .map(|id| id.to_string().parse().unwrap())
        .collect();
    let terms = ClaimTerms {
        min,
        sets: Some(Sets { claims, needed }),
        reserve_after: Some(Span::ZERO),
        ..ClaimTerms::default()
    };
    Claim {
        terms: terms.into(),
        ..claim(id, "b", cpus * 1000, min)
    }
}

/// Accepts the only outstanding bundle for `claims`. Returns a letter per task, or the refusal.
fn take(world: &mut World, framework: &mut Framework, claims: &str) -> Result<String, Code> {
    let offers = framework.offers();
    let Some((first, _)) = offers.first() else {
        return Ok(String::new());
    };
    let mut launches = BTreeMap::new();
    for (id, offer) in offers.iter().filter(|it| claims.contains(&it.1.claim)) {
        assert_eq!(offer.bundle, offers[0].1.bundle, "{offers:?}");
        let milli = offer.resources.as_ref().unwrap().cpu_milli / u64::from(offer.slots);
        for slot in 0..offer.slots {
            let name = format!("{}-{}-{slot}", offer.claim, id.number);
            let launch = AcceptLaunch {
                agent: offer.agent_id.parse().ok(),
                ..launch(&name, &offer.claim, milli)
            };
            launches.insert(name, launch);
        }
    }
    let letters = launches
        .keys()
        .filter_map(|name| name.chars().next())
        .collect();
    let code = world.accept(framework, &[*first], launches.into_values().collect())[0].code;
    if code == Code::Ok {
        Ok(letters)
    } else {
        Err(code)
    }
}

/// One super-gang runs, and the other holds nothing.
#[test]
fn interleaved_super_gangs_do_not_deadlock() {
    let mut world = World::new();
    let agents = ["n1", "n2"].map(|name| world.agent(name, 3000));
    let mut framework = world.framework("f", &["b"]);
    for early in [set("a", ("ab", 2), 1, 2), set("c", ("cd", 2), 1, 2)] {
        world.demand(&mut framework, vec![early]);
        world.pass(100);
        assert!(framework.offers().is_empty());
    }
    let record = world
        .leader()
        .reasons()
        .get(framework.id, &"a".parse().unwrap());
    let short = record.unwrap().short.clone().unwrap();
    assert_eq!((&*short.kind, short.want, short.have), ("sets", 2, 1));
    world.demand(&mut framework, vec![set("b", ("ab", 2), 2, 1)]);
    world.demand(&mut framework, vec![set("d", ("cd", 2), 2, 1)]);
    assert_eq!(
        take(&mut world, &mut framework, "a"),
        Err(Code::GangBelowMinimum)
    );
    world.pass(1000);
    assert_eq!(take(&mut world, &mut framework, "abcd").unwrap(), "abb");
    world.pass(2000);
    assert!(world.leader().book().is_empty());
    for agent in &agents {
        for name in agent.starts() {
            world.report(agent, framework.id, &name, TaskPhase::Finished);
        }
    }
    world.pass(1000);
    assert_eq!(take(&mut world, &mut framework, "abcd").unwrap(), "cdd");
}

#[test]
fn infeasible_optional_set_does_not_block() {
    let mut world = World::new();
    let _agent = world.agent("n1", 2000);
    let mut framework = world.framework("f", &["b"]);
    let short = Claim {
        count: 1,
        ..set("a", ("ab", 1), 2, 1)
    };
    world.demand(&mut framework, vec![short, set("b", ("ab", 1), 1, 2)]);
    world.pass(1000);
    assert_eq!(take(&mut world, &mut framework, "ab").unwrap(), "b");
}

#[test]
fn jointly_infeasible_sets_reserve_nothing() {
    let mut world = World::new();
    let _agent = world.agent("n1", 4000);
    let mut framework = world.framework("f", &["b"]);
    let sets = vec![set("a", ("ab", 2), 1, 3), set("b", ("ab", 2), 2, 1)];
    world.demand(&mut framework, sets);
    world.pass(2000);
    world.demand(&mut framework, vec![claim("c", "b", 4000, 1)]);
    world.pass(1000);
    assert_eq!(take(&mut world, &mut framework, "abc").unwrap(), "c");
}

#[test]
fn reservation_covers_all_sets() {
    let mut world = World::new();
    let agent = world.agent("n1", 4000);
    let mut other = world.framework("other", &["a"]);
    borrow(&mut world, &mut other, 4);
    let mut framework = world.framework("f", &["b"]);
    let sets = vec![set("a", ("ab", 2), 1, 2), set("b", ("ab", 2), 2, 1)];
    world.demand(&mut framework, sets);
    world.pass(1500);
    world.demand(&mut framework, vec![claim("c", "b", 1000, 9)]);
    for name in agent.starts() {
        assert!(framework.offers().is_empty());
        world.report(&agent, other.id, &name, TaskPhase::Finished);
        world.pass(500);
    }
    assert_eq!(take(&mut world, &mut framework, "abc").unwrap(), "abb");
}

#[test]
fn owner_preempts_for_all_sets_or_none() {
    for borrowed in [6, 8] {
        let mut world = World::new();
        let mut agent = world.agent("n1", 8000);
        let mut borrower = world.framework("borrower", &["a"]);
        borrow(&mut world, &mut borrower, borrowed);
        own_half(&mut world, 4000);
        let mut owner = world.framework("owner", &["b"]);
        world.demand(&mut owner, vec![set("a", ("ab", 2), 1, 2)]);
        world.pass_alive(3000, &mut [&mut agent]);
        assert_eq!(tickets(&world), [], "nobody leaves for a half");
        world.demand(&mut owner, vec![set("b", ("ab", 2), 2, 1)]);
        world.pass_alive(3000, &mut [&mut agent]);
        let open = tickets(&world);
        assert_eq!(open.len(), 2, "{open:?}");
        // The next leader continues the tickets.
        let held = world.held_by("n1");
        let mut world = world.restart();
        let mut agent = world.reconnect_agent(agent, 8000, held);
        let mut owner = world.framework("owner", &["b"]);
        for (_, victim) in open.iter().flat_map(|ticket| ticket.live()) {
            assert!(owner.offers().is_empty());
            world.report(
                &agent,
                borrower.id,
                victim.run.task.as_str(),
                TaskPhase::Finished,
            );
            world.pass_alive(1000, &mut [&mut agent]);
        }
        assert_eq!(take(&mut world, &mut owner, "ab").unwrap(), "abb");
        assert_eq!((world.used("a"), tickets(&world)), (4, Vec::new()));
    }
}

#[test]
fn elastic_tasks_join_bundle() {
    let mut world = World::new();
    let _agent = world.agent("n1", 64_000);
    let mut framework = world.framework("f", &["b"]);
    let elastic = Claim {
        count: 4,
        ..set("b", ("ab", 2), 2, 1)
    };
    world.demand(&mut framework, vec![set("a", ("ab", 2), 1, 2), elastic]);
    world.pass(2000);
    assert_eq!(take(&mut world, &mut framework, "ab").unwrap(), "abbbb");
}

#[test]
fn sets_above_limit_reserve_nothing() {
    let mut world = World::new();
    let _agent = world.agent("n1", 8000);
    let limit = RolePatch {
        limit: cores(4000),
        ..RolePatch::default()
    };
    world.change_role("b", limit);
    let mut framework = world.framework("f", &["b"]);
    let sets = vec![set("a", ("ab", 2), 1, 3), set("b", ("ab", 2), 3, 1)];
    world.demand(&mut framework, sets);
    world.pass(3000);
    world.demand(&mut framework, vec![claim("c", "b", 4000, 1)]);
    world.pass(1000);
    assert_eq!(take(&mut world, &mut framework, "abc").unwrap(), "c");
}

#[test]
fn orphaned_set_preempts_nothing() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 8000);
    let mut borrower = world.framework("borrower", &["a"]);
    borrow(&mut world, &mut borrower, 8);
    own_half(&mut world, 4000);
    let mut owner = world.framework("owner", &["b"]);
    let sets = vec![set("a", ("ab", 2), 1, 2), set("b", ("ab", 2), 2, 1)];
    world.demand(&mut owner, sets);
    world.pass_alive(3000, &mut [&mut agent]);
    assert_eq!(tickets(&world).len(), 2);
    world.demand(&mut owner, vec![set("a", ("ac", 2), 1, 2)]);
    world.pass_alive(3000, &mut [&mut agent]);
    assert_eq!(tickets(&world), []);
    // It does not block another claim either.
    world.demand(&mut owner, vec![claim("d", "b", 4000, 1)]);
    world.pass_alive(3000, &mut [&mut agent]);
    assert_eq!(tickets(&world).len(), 1);
}

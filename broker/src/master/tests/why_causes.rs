//! `mete why` names the present cause where a similar one would mislead.

use mete_model::quota::{Kind, RolePatch};
use mete_model::{Bytes, Claim, ClaimTerms, Span, TaskPhase};
use mete_proto::explain::v1::Subject;
use mete_state::Command;

use super::quota::cores;
use super::why::explain_object;
use super::world::*;

/// A claim's dominant reason as `CODE: detail`, and all advice.
async fn why(world: &mut World, name: &str) -> (String, String) {
    let answer = explain_object(world, Subject::Claim, name).await;
    let first = &answer.reasons[0];
    let advice = answer.helps.iter().map(|it| it.text.as_str()).collect();
    (format!("{}: {}", first.code, first.detail), advice)
}

/// Claim "f/c" of role a has just filled the only node, and wants more.
fn full(cpus: u64) -> (World, Agent, Framework) {
    let mut world = World::new();
    let mut agent = world.agent("n1", cpus * 1000);
    let mut framework = world.framework("f", &["a"]);
    // The targets are due again, so they are computed after the first offer and then cached.
    world.pass_alive(2000, &mut [&mut agent]);
    world.demand(&mut framework, vec![claim("c", "a", 1000, 100)]);
    for _ in 0..cpus {
        world.take(&mut framework, "c");
        world.pass(20);
    }
    assert_eq!(world.used("a"), cpus);
    (world, agent, framework)
}

#[tokio::test(start_paused = true)]
async fn lone_role_lacks_capacity() {
    let (mut world, _agent, _framework) = full(4);
    let (reason, _) = why(&mut world, "f/c").await;
    assert_eq!(
        reason,
        "NO_CAPACITY: it needs 1 cpu at once; the cluster has 0 cpu free"
    );
}

#[tokio::test(start_paused = true)]
async fn claim_ahead_is_named() {
    let (mut world, mut agent, mut framework) = full(4);
    let terms = ClaimTerms {
        reserve_after: Some(Span::ZERO),
        ..ClaimTerms::default()
    };
    let late = Claim {
        terms: terms.into(),
        ..claim("late", "a", 1000, 1)
    };
    // This one is first in the queue, but can never start.
    let huge = Claim {
        priority: 5,
        ..claim("huge", "a", 99_000, 1)
    };
    world.demand(&mut framework, vec![late, huge]);
    world.pass_alive(4000, &mut [&mut agent]);

    let (reason, advice) = why(&mut world, "f/late").await;
    assert!(reason.contains("f/c is ahead in the queue"), "{reason}");
    assert!(
        !advice.contains("reserved") && !advice.contains("add nodes"),
        "{advice}"
    );
    let (reason, _) = why(&mut world, "f/c").await;
    assert!(!reason.contains("ahead"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn guarantee_exceeds_node_ratio() {
    let (mut world, mut agent, _borrower) = full(8);
    for (name, guarantee) in [
        ("b", cores(4000)),
        ("idle", [(Kind::Memory, Some(1 << 20))].into()),
    ] {
        let patch = RolePatch {
            guarantee,
            ..RolePatch::default()
        };
        world.change_role(name, patch);
    }
    let mut owner = world.framework("owner", &["b"]);
    let claims = ["one", "two"].map(|id| {
        let mut claim = claim(id, "b", 1000, 1);
        claim.shape.memory = Bytes(1500 << 20);
        claim
    });
    world.demand(&mut owner, claims.into());
    world.pass_alive(3000, &mut [&mut agent]);

    let (reason, _) = why(&mut world, "owner/two").await;
    assert!(reason.starts_with("RECLAIMING"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn gang_asks_for_too_few() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 3000);
    let mut framework = world.framework("f", &["a"]);
    let mut gang = gang_claim("c", "a", 3);
    world.demand(&mut framework, vec![gang.clone()]);
    world.pass(100);
    assert_eq!(world.take(&mut framework, "c"), 3);
    for name in agent.starts() {
        world.report(&agent, framework.id, &name, TaskPhase::Finished);
    }
    gang.count = 4;
    world.demand(&mut framework, vec![gang]);
    world.pass_alive(2000, &mut [&mut agent]);

    let (reason, advice) = why(&mut world, "f/c").await;
    assert!(
        reason.starts_with("GANG_BELOW_MINIMUM: 3 tasks"),
        "{reason}"
    );
    assert!(reason.ends_with("it asks for only 1"), "{reason}");
    assert!(!advice.contains("add nodes"), "{advice}");
}

#[tokio::test(start_paused = true)]
async fn gang_lacks_ready_node() {
    let mut world = World::new();
    let agents = ["n1", "n2", "n3"].map(|name| world.agent(name, 1000));
    let command = Command::DeactivateAgent {
        agent: world.id_of(&agents[2]),
        pause: None,
        reason: "repair".to_owned(),
        actor: actor(),
    };
    world.operate(command).unwrap();
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![gang_claim("c", "a", 3)]);
    world.pass(1000);

    let (reason, _) = why(&mut world, "f/c").await;
    assert_eq!(
        reason,
        "NO_AGENTS: 3 tasks must start together, but only 2 would fit on the ready nodes"
    );
}

#[tokio::test(start_paused = true)]
async fn no_reclaim_lacks_guarantee() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    let patch = RolePatch {
        guarantee: cores(1000),
        ..RolePatch::default()
    };
    world.change_role("b", patch);
    let mut framework = world.framework("f", &["a"]);
    let terms = ClaimTerms {
        no_reclaim: true,
        ..ClaimTerms::default()
    };
    let fixed = Claim {
        terms: terms.into(),
        ..claim("c", "a", 1000, 1)
    };
    world.demand(&mut framework, vec![fixed]);
    world.pass_alive(4000, &mut [&mut agent]);

    for (subject, name) in [
        (Subject::Claim, "f/c"),
        (Subject::Role, "a"),
        (Subject::Framework, "f"),
    ] {
        let answer = explain_object(&mut world, subject, name).await;
        let advice: String = answer.helps.iter().map(|it| it.text.as_str()).collect();
        assert!(advice.contains("without no_reclaim"), "{advice}");
        assert!(!advice.contains("fair share"), "{advice}");
    }
}

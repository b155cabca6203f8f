//! Tests spill: capacity that its entitled roles cannot use is lent to tasks that can return it in
//! time.

use std::collections::BTreeMap;

use mete_allocator::ClaimView;
use mete_model::quota::{Kind, RoleQuota};
use mete_model::{ClaimTerms, Code, Span};

use crate::rounds::world::{World, claim};

/// One role owns half of the cluster, but its task fits neither of two gaps. Another is at its
/// target and could fill them. Returns how many tasks that one gets, and its waiting reason.
fn lent(terms: ClaimTerms) -> (u32, Option<Code>) {
    let owner = |grace| RoleQuota {
        guarantee: BTreeMap::from([(Kind::Cpu, 10)]),
        grace: Span::seconds(grace),
        ..RoleQuota::default()
    };
    let mut world = World::new(&[10, 10], &[("a", owner(5)), ("b", owner(30))]);
    for agent in 0..2 {
        world.runs(agent, (0, "a"), 5, None);
    }
    world.declare(1, "large", claim("b", 10, 1));
    let small = ClaimView {
        terms: terms.into(),
        ..claim("a", 1, 20)
    };
    world.declare(0, "small", small);
    let started = world.settle().get("small").copied().unwrap_or(0);
    let waiting = world.round().waiting;
    let small = waiting.iter().find(|it| it.claim.as_str() == "small");
    (started, small.map(|it| it.reason))
}

#[test]
fn borrower_must_stop_within_grace() {
    let stopping = |seconds| ClaimTerms {
        stop_time: Some(Span::seconds(seconds)),
        ..ClaimTerms::default()
    };
    let held_back = Some(Code::QuotaBorrowExhausted);
    assert_eq!(lent(ClaimTerms::default()), (10, held_back));
    assert_eq!(lent(stopping(30)), (10, held_back), "b waits for 30 s");
    assert_eq!(lent(stopping(31)), (0, held_back));
}

#[test]
fn no_reclaim_tasks_never_borrow() {
    let protected = ClaimTerms {
        no_reclaim: true,
        ..ClaimTerms::default()
    };
    assert_eq!(lent(protected), (0, Some(Code::QuotaBorrowExhausted)));
}

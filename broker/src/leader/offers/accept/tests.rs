use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{Bytes, ClaimId, MilliCpu, RunId, Span, TaskId, TaskSpec, Timestamp};

use super::*;
use crate::event::Monotonic;
use crate::leader::offers::book::OfferSpec;

fn agent(number: u128) -> AgentId {
    AgentId(uuid::Uuid::from_u128(number))
}

fn framework(number: u128) -> FrameworkId {
    FrameworkId(uuid::Uuid::from_u128(number))
}

fn cpu(milli: u64) -> Resources {
    Resources {
        cpu: MilliCpu(milli),
        memory: Bytes(milli),
        ..Resources::default()
    }
}

fn make(book: &mut OfferBook, owner: u128, on: u128, role: &str) -> OfferId {
    let spec = OfferSpec {
        framework: framework(owner),
        role: RolePath::new(role).expect("a role"),
        claim: Some(ClaimId::new("c").expect("a claim")),
        slots: 2,
        agent: agent(on),
        topology_epoch: 1,
        resources: cpu(1000),
    };
    book.make(spec, Timestamp(1), Monotonic(0))
}

fn launch(name: &str, milli: u64) -> AcceptLaunch {
    AcceptLaunch {
        run: RunId::new(TaskId::new(name).expect("a task"), 1),
        claim: Some(ClaimId::new("c").expect("a claim")),
        agent: None,
        resources: cpu(milli),
        spec: Arc::new(TaskSpec::default()),
        environment: BTreeMap::new(),
        labels: BTreeMap::new(),
        replaces: None,
    }
}

fn accept(offers: &[OfferId], launches: Vec<AcceptLaunch>) -> Accept {
    Accept {
        offers: offers.to_vec(),
        launches,
        each_alone: false,
        unused_reason: String::new(),
        unused_refuse: None,
    }
}

fn codes(validated: Validated) -> Vec<Code> {
    match validated {
        Validated::Refused(verdicts) => verdicts.into_iter().map(|verdict| verdict.code).collect(),
        Validated::Passed(passed) => panic!("passed: {passed:?}"),
    }
}

fn validated(book: &OfferBook, accept: &Accept) -> Validated {
    validate(book, framework(1), accept, &|_| true)
}

#[test]
fn fitting_launches_pass() {
    let mut book = OfferBook::new(1, Span::seconds(10));
    let ids = [make(&mut book, 1, 1, "a"), make(&mut book, 1, 1, "a")];

    let Validated::Passed(passed) = validated(&book, &accept(&ids, vec![launch("t", 1500)])) else {
        panic!("it fits both together");
    };

    assert_eq!(passed.offered, BTreeMap::from([(agent(1), cpu(2000))]));
    assert_eq!(passed.parts.len(), 1);
    assert_eq!(passed.parts[0].tasks.len(), 1);
    assert_eq!(passed.refused, [None]);
}

#[test]
fn excess_launch_refuses_all_or_itself() {
    let mut book = OfferBook::new(1, Span::seconds(10));
    let ids = [make(&mut book, 1, 1, "a")];
    let launches = vec![launch("a", 600), launch("b", 600), launch("c", 400)];
    let mut request = accept(&ids, launches);

    let all = codes(validated(&book, &request));
    assert_eq!(all, [Code::NotAlone, Code::NotOffered, Code::NotAlone]);

    request.each_alone = true;
    let Validated::Passed(passed) = validated(&book, &request) else {
        panic!("two of three pass");
    };
    assert_eq!(passed.parts[0].tasks.len(), 2);
    let merged = merge(passed.refused, vec![ok(1), ok(2)]);
    let codes: Vec<Code> = merged.iter().map(|verdict| verdict.code).collect();
    assert_eq!(codes, [Code::Ok, Code::NotOffered, Code::Ok]);
}

fn ok(grant: u64) -> LaunchVerdict {
    LaunchVerdict {
        code: Code::Ok,
        detail: String::new(),
        grant: Some(mete_model::GrantId(grant)),
    }
}

#[test]
fn mixed_agents_or_roles_are_refused() {
    let mut book = OfferBook::new(1, Span::seconds(10));
    let agents = [make(&mut book, 1, 1, "a"), make(&mut book, 1, 2, "a")];
    let roles = [make(&mut book, 1, 3, "a"), make(&mut book, 1, 3, "b")];
    for ids in [agents, roles] {
        let split = codes(validated(&book, &accept(&ids, vec![launch("t", 1)])));
        assert_eq!(split, [Code::BundleSplit]);
    }
}

#[test]
fn bundle_accepts_launches_in_any_order() {
    let mut book = OfferBook::new(1, Span::seconds(10));
    let part = |on| OfferSpec {
        framework: framework(1),
        role: RolePath::new("a").expect("a role"),
        claim: Some(ClaimId::new("c").expect("a claim")),
        slots: 2,
        agent: agent(on),
        topology_epoch: 1,
        resources: cpu(1000),
    };
    let parts = vec![part(1), part(2), part(3)];
    let ids = book.make_bundle(parts, Timestamp(1), Monotonic(0));
    let other = make(&mut book, 1, 1, "a");
    assert_eq!(
        book.with_bundles(&[ids[1], ids[2], other]),
        [ids[0], ids[1], ids[2], other]
    );

    let on = |name: &str, on: u128| AcceptLaunch {
        agent: Some(agent(on)),
        ..launch(name, 500)
    };
    let launches = vec![on("t1", 1), on("t2", 2), on("t3", 2), on("t4", 1)];
    let Validated::Passed(passed) = validated(&book, &accept(&ids, launches.clone())) else {
        panic!("all of it was offered");
    };
    let sizes: Vec<(AgentId, usize)> = passed
        .parts
        .iter()
        .map(|part| (part.agent, part.tasks.len()))
        .collect();
    assert_eq!(sizes, [(agent(1), 1), (agent(2), 2), (agent(1), 1)]);

    let mut each = accept(&ids, launches);
    each.each_alone = true;
    assert_eq!(codes(validated(&book, &each)), [Code::BundleSplit; 4]);
    let nowhere = codes(validated(&book, &accept(&ids, vec![launch("t", 1)])));
    assert_eq!(nowhere, [Code::NotOffered]);
    let mixed = accept(&[ids[0], other], vec![on("t", 1)]);
    assert_eq!(codes(validated(&book, &mixed)), [Code::BundleSplit]);

    let rescinded = book.rescind(&ids[2..], RescindReason::Agent, Timestamp(2));
    assert_eq!(rescinded.len(), 3, "one agent is lost, and all of it falls");
}

#[test]
fn ended_offers_have_distinct_codes() {
    let mut book = OfferBook::new(4, Span::seconds(10));
    let ids: Vec<OfferId> = (1..=7).map(|on| make(&mut book, 1, on, "a")).collect();
    let others = make(&mut book, 2, 9, "a");
    book.accept(ids[0]);
    book.accept(ids[1]);
    book.settle(ids[1], true, Timestamp(2));
    book.decline(ids[2], "no", Timestamp(2));
    book.rescind(&ids[3..4], RescindReason::Suppressed, Timestamp(2));
    book.rescind(&ids[4..5], RescindReason::Agent, Timestamp(2));
    book.expire(Timestamp(2), Monotonic(60_000));

    let code = |id: OfferId| {
        let request = accept(&[id], vec![launch("t", 1)]);
        codes(validate(&book, framework(1), &request, &|agent_id| {
            agent_id != agent(5)
        }))[0]
    };

    assert_eq!(code(ids[0]), Code::OfferRescinded, "accepted, on its way");
    assert_eq!(code(ids[1]), Code::OfferRescinded, "accepted and applied");
    assert_eq!(code(ids[2]), Code::OfferRescinded, "declined");
    assert_eq!(code(ids[3]), Code::OfferRescinded, "taken back");
    assert_eq!(code(ids[4]), Code::AgentUnavailable, "its agent is away");
    assert_eq!(code(ids[5]), Code::OfferExpired);
    assert_eq!(
        code(others),
        Code::NotFound,
        "not even expired ones of others are known"
    );
    assert_eq!(code(OfferId { term: 3, number: 1 }), Code::OfferRescinded);
    assert_eq!(
        code(OfferId {
            term: 4,
            number: 99
        }),
        Code::NotFound
    );
}

#[test]
fn repeated_accept_recalls_verdicts() {
    let launches = [launch("a", 1), launch("b", 1), launch("c", 1)];
    let taken = refusal(Code::NamesTaken, "core 1".to_owned());
    let first = vec![ok(7), taken.clone()];
    let grant_of = |run: &RunId| (run.task.as_str() == "a").then_some(mete_model::GrantId(7));

    let recalled = recall(&launches, first, &grant_of);

    assert_eq!(recalled[0], ok(7));
    assert_eq!(recalled[1], taken);
    assert_eq!(recalled[2].code, Code::NotOffered);
}

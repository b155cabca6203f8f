//! The life cycle of one offer, and what survives a restart in the middle of it.

use mete_model::{Claim, ClaimTerms, Code, Span, TaskPhase};
use mete_proto::agent::v1::master_message::Message;
use mete_proto::framework::v1::event;
use tokio::sync::oneshot;

use super::world::*;
use crate::admin::Feed;
use crate::event::Event;
use crate::request::{FrameworkAction, Reply, Request};

#[test]
fn offer_becomes_running_task() {
    let (mut world, agent, mut framework) = World::with_claim(8000, 2);

    let events = framework.receive();
    assert!(matches!(events[0].event, Some(event::Event::Subscribed(_))));
    let offers = offers_in(&events);
    assert_eq!(offers.len(), 1, "both tasks fit one offer of the one agent");
    assert_eq!((offers[0].1.node.as_str(), offers[0].1.slots), ("n1", 2));

    let launches = vec![launch("t1", "c", 1000), launch("t2", "c", 1000)];
    let verdicts = world.accept(&mut framework, &[offers[0].0], launches);
    assert!(
        verdicts.iter().all(|verdict| verdict.code == Code::Ok),
        "{verdicts:?}"
    );

    let events = agent.receive();
    assert!(matches!(events[0], Message::Welcome(_)));
    let Some(Message::StartTasks(start)) = events.last() else {
        panic!("the agent is told to start: {events:?}");
    };
    assert_eq!(
        (start.tasks.len(), start.specs.len()),
        (2, 1),
        "one spec for both"
    );

    world.report(&agent, framework.id, "t1", TaskPhase::Running);
    assert_eq!(phases_in(&framework.receive()), [("t1".to_owned(), 1)]);
    assert!(matches!(
        agent.receive().last(),
        Some(Message::ForgetStatuses(_))
    ));

    let items = vec![(run("t1"), 1)];
    let acknowledged = world.call(&mut framework, FrameworkAction::Acknowledge { items });
    assert!(
        matches!(acknowledged, Ok(Reply::Applied { .. })),
        "{acknowledged:?}"
    );
    let sequence = world.read(|state| state.run(framework.id, &run("t1")).unwrap().acknowledged);
    assert_eq!(sequence, 1);
    assert_eq!(world.leader().counters().launches, 2);
}

#[test]
fn accept_is_idempotent() {
    let (mut world, agent, mut framework) = World::with_claim(8000, 1);
    let offers = framework.offers();
    let caller = framework.next_caller();
    let accept = accept_of(&[offers[0].0], vec![launch("t", "c", 1000)]);
    let request = Request::Framework {
        caller,
        action: FrameworkAction::Accept(accept),
    };

    let first = world.send_call(request.clone());
    let repeated = world.send_call(request);

    assert!(matches!(first, Ok(Reply::Applied { .. })));
    assert_eq!(first, repeated);
    assert_eq!(agent.starts(), ["t"]);
}

#[test]
fn satisfied_claim_releases_other_offers() {
    let mut world = World::new();
    // Offers are capped at a quarter of the cluster: two of eight.
    let _agents: Vec<Agent> = (1..=8)
        .map(|number| world.agent(&format!("n{number}"), 1000))
        .collect();
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 1000, 2)]);
    world.pass(1100);
    let offers = framework.offers();
    assert_eq!(offers.len(), 2, "one of each agent");
    // The claim is lowered while both offers are outstanding.
    world.demand(&mut framework, vec![claim("c", "a", 1000, 1)]);
    assert_eq!(
        rescinds_in(&framework.receive()),
        [(1, "CLAIM_WITHDRAWN".to_owned())]
    );
}

#[test]
fn changed_claim_gets_a_new_offer() {
    let changes: [fn(&mut Claim); 4] = [
        |it| *it = claim("c", "a", 4000, 1),
        |it| *it = claim("c", "a", 500, 1),
        |it| it.expected_runtime = Some(Span::minutes(5)),
        |it| {
            it.terms = ClaimTerms {
                band: mete_model::quota::Band::Spill,
                ..ClaimTerms::default()
            }
            .into();
        },
    ];
    for change in changes {
        let (mut world, agent, mut framework) = World::with_claim(8000, 1);
        let old = framework.offers()[0].0;
        let mut changed = claim("c", "a", 1000, 1);
        change(&mut changed);
        let milli = changed.shape.cpu.0;

        world.demand(&mut framework, vec![changed]);
        world.pass(100);

        let events = framework.receive();
        assert_eq!(rescinds_in(&events), [(1, "CLAIM_CHANGED".to_owned())]);
        let verdicts = world.accept(&mut framework, &[old], vec![launch("old", "c", 1000)]);
        assert_eq!(codes(&verdicts), [Code::OfferRescinded]);
        let new = offers_in(&events)[0].0;
        world.accept(&mut framework, &[new], vec![launch("new", "c", milli)]);
        assert_eq!(agent.starts(), ["new"]);
    }
}

#[test]
fn changed_claim_refuses_an_accept_before_it_applies() {
    let (mut world, agent, mut framework) = World::with_claim(8000, 1);
    let old = framework.offers()[0].0;
    let change = FrameworkAction::UpdateDemand {
        version: 2,
        upsert: vec![claim("c", "a", 4000, 1)],
        remove: Vec::new(),
    };
    let accept = FrameworkAction::Accept(accept_of(&[old], vec![launch("old", "c", 1000)]));
    let [(change, _changed), (accept, mut accepted)] = [change, accept].map(|action| {
        let (reply, answer) = oneshot::channel();
        // Neither call has been answered when the second is sent.
        let caller = mete_state::Caller {
            answered: 1,
            ..framework.next_caller()
        };
        let request = Request::Framework { caller, action };
        (Event::Call { request, reply }, answer)
    });

    world.step(vec![change, accept]);
    world.pass(100);

    let verdicts = launched(accepted.try_recv().unwrap());
    assert_eq!(codes(&verdicts), [Code::OfferRescinded]);
    assert!(agent.starts().is_empty());
    assert_eq!(framework.offers().len(), 1, "a new offer follows");
}

#[test]
fn changed_claim_keeps_an_offer_that_still_serves() {
    let (mut world, agent, mut framework) = World::with_claim(8000, 1);
    let offer = framework.offers()[0].0;
    let mut changed = claim("c", "a", 1000, 3);
    changed.priority = 7;
    changed.labels.insert("note".to_owned(), "new".to_owned());
    changed.terms = ClaimTerms {
        reserve_after: Some(Span::ZERO),
        ..ClaimTerms::default()
    }
    .into();

    world.demand(&mut framework, vec![changed]);

    assert!(rescinds_in(&framework.receive()).is_empty());
    world.accept(&mut framework, &[offer], vec![launch("t", "c", 1000)]);
    assert_eq!(agent.starts(), ["t"]);
}

#[test]
fn restart_resends_starts_and_statuses() {
    let (mut world, agent, mut framework) = World::with_claim(8000, 2);
    let offers = framework.offers();
    let launches = vec![launch("seen", "c", 1000), launch("unseen", "c", 1000)];
    world.accept(&mut framework, &[offers[0].0], launches);
    world.report(&agent, framework.id, "seen", TaskPhase::Running);

    let mut world = world.restart();

    let old = framework.offers();
    let held = vec![held_run(&framework, "seen")];
    let commits = world.master.counters().commits;
    let agent = world.reconnect_agent(agent, 8000, held);
    assert_eq!(agent.starts(), ["unseen"], "owed to the agent");
    assert_eq!(
        world.master.counters().commits,
        commits,
        "nothing new: nothing is logged"
    );

    let resumed = world
        .try_subscribe("f", &["a"], framework.incarnation)
        .unwrap();
    assert_eq!(resumed.id, framework.id);
    let events = resumed.receive();
    let Some(event::Event::Snapshot(page)) = &events[1].event else {
        panic!("the snapshot comes second: {events:?}");
    };
    let seen = page
        .runs
        .iter()
        .find(|run| run.unacknowledged.len() == 1)
        .unwrap();
    assert_eq!(seen.run.as_ref().unwrap().task, "seen");
    assert_eq!(page.runs.len(), 2);
    assert!(old.is_empty());
}

#[test]
fn offers_do_not_survive_failover() {
    let (world, agent, framework) = World::with_claim(8000, 1);
    let old = framework.offers();

    let mut world = world.restart();
    let _agent = world.reconnect_agent(agent, 8000, Vec::new());
    let calls = framework.calls;
    let mut framework = world
        .try_subscribe("f", &["a"], framework.incarnation)
        .unwrap();
    framework.calls = calls;
    let verdicts = world.accept(&mut framework, &[old[0].0], vec![launch("t", "c", 1000)]);
    assert_eq!(verdicts[0].code, Code::OfferRescinded);

    // Demand is replicated: a fresh offer is there already.
    let fresh = framework.offers();
    assert_eq!(fresh.len(), 1);
    let verdicts = world.accept(&mut framework, &[fresh[0].0], vec![launch("t", "c", 1000)]);
    assert_eq!(verdicts[0].code, Code::Ok);
}

#[test]
fn every_kill_gets_an_answer() {
    let (mut world, agent, mut framework) = World::with_claim(8000, 2);
    let offers = framework.offers();
    let launches = vec![launch("lives", "c", 1000), launch("over", "c", 1000)];
    world.accept(&mut framework, &[offers[0].0], launches);
    world.report(&agent, framework.id, "over", TaskPhase::Finished);
    agent.receive();

    let runs = vec![run("lives"), run("over"), run("never")];
    let action = FrameworkAction::Kill {
        runs,
        grace: None,
        reason: String::new(),
    };
    let Ok(Reply::Applied {
        verdict: mete_state::Verdict::Killed(items),
        ..
    }) = world.call(&mut framework, action)
    else {
        panic!("a kill has verdicts");
    };

    let codes: Vec<Code> = items.iter().map(|item| item.code).collect();
    assert_eq!(codes, [Code::Ok, Code::AlreadyTerminal, Code::NotFound]);
    assert!(
        matches!(agent.receive().last(), Some(Message::KillTasks(kills)) if kills.tasks.len() == 1)
    );
}

#[test]
fn watch_resumes_from_log_after_restart() {
    let mut world = World::new();
    world.set_role("early");
    let before = world.master.replica().applied_index();
    world.set_role("late");
    let mut world = world.restart();
    let (feed, follower) = Feed::new(Default::default());

    world.master.follow_with_log(Box::new(follower));

    let cursor = feed.events_after(before, false).expect("it is in the log");
    let batch = feed.events(cursor, 10, false).expect("held");
    let [(revision, happened)] = batch.entries.as_slice() else {
        panic!("{batch:?}");
    };
    assert_eq!(*revision, before + 1);
    assert!(
        format!("{:?}", happened.kind).contains("late"),
        "{happened:?}"
    );
    assert_eq!(feed.revision(), world.master.replica().applied_index());
}

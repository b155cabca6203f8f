//! Tests layer 1 against a scripted master: leader discovery, resuming, call numbers,
//! acknowledgements and closing.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test names what it expects"
)]

use std::time::Duration;

use crate::scripted::*;
use mete_proto::framework::v1::{self as fw, event::Event as Wire};
use mete_proto::types::v1::{self as pb, TaskPhase as Phase};
use mete_sdk::error::Error;
use mete_sdk::store::Write;
use mete_sdk::{Claim, Code, Connection, Event, Offers, Session, TaskPhase, TaskSpec};
use tonic::Code as Grpc;

fn demand_reply(revision: u64, version: u64) -> fw::UpdateDemandResponse {
    fw::UpdateDemandResponse { revision, version }
}

#[tokio::test]
async fn redirect_is_followed() {
    let mut follower = Broker::start().await;
    let mut leader = Broker::start().await;
    let (session, mut events) = Session::open(follower.config()).expect("good");

    follower.attempt().await.refuse(not_leader(&leader.address));
    let attempt = leader.attempt().await;
    assert_eq!(attempt.request.name, "hello");
    let _stream = attempt.serve(1).await;

    assert!(matches!(next(&mut events).await, Event::Connected(_)));
    let connection = session.connection().borrow().clone();
    assert_eq!(
        connection,
        Connection::Connected {
            address: leader.address
        }
    );
}

#[tokio::test]
async fn unreachable_master_is_skipped() {
    let mut broker = Broker::start().await;
    // Bound but not listening: connections are refused, and no other test can take the port.
    let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
    closed.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let unreachable = closed.local_addr().expect("bound").to_string();
    let mut config = broker.config();
    config.masters.insert(0, unreachable);
    let (_session, mut events) = Session::open(config).expect("good");

    let _stream = broker.attempt().await.serve(1).await;
    assert!(matches!(next(&mut events).await, Event::Connected(_)));
}

/// Only a teardown makes a client discard its identity.
#[tokio::test]
async fn reconnect_keeps_the_incarnation() {
    let mut broker = Broker::start().await;
    let (_session, mut events) = Session::open(broker.config()).expect("good");
    let first = broker.attempt().await;
    assert_eq!(first.request.incarnation, 0, "a new process");
    let mut stream = first.serve(4).await;
    assert!(matches!(next(&mut events).await, Event::Connected(_)));

    let ends = [
        refusal(Grpc::Unavailable, "NO_LEADER"),
        refusal(Grpc::ResourceExhausted, "BUSY"),
        refusal(Grpc::Unknown, "UNKNOWN"),
        tonic::Status::unavailable("transport"),
        tonic::Status::internal("a defect over there"),
    ];
    for end in ends {
        let what = end.to_string();
        stream.end_with(end).await;
        assert!(
            matches!(next(&mut events).await, Event::Disconnected(_)),
            "{what}"
        );
        let attempt = broker.attempt().await;
        assert_eq!(attempt.request.incarnation, 4, "after {what}");
        stream = attempt.serve(4).await;
        assert!(
            matches!(next(&mut events).await, Event::Connected(_)),
            "{what}"
        );
    }
}

/// The client detects an idle connection without an error from the transport.
#[tokio::test]
async fn heartbeat_timeout_reconnects() {
    let mut broker = Broker::start().await;
    let mut config = broker.config();
    config.silence = Duration::from_millis(200);
    let (_session, mut events) = Session::open(config).expect("good");
    let silent = broker.attempt().await.serve(1).await;
    assert!(matches!(next(&mut events).await, Event::Connected(_)));

    let again = broker.attempt().await;
    assert_eq!(again.request.incarnation, 1);
    silent.hung_up().await;
}

/// A frozen master accepts connections but never answers.
#[tokio::test]
async fn frozen_leader_is_tried_last() {
    let (mut frozen, mut other) = (Broker::start().await, Broker::start().await);
    let mut config = frozen.config();
    config.masters.push(other.address.clone());
    config.silence = Duration::from_secs(1);
    let (_session, mut events) = Session::open(config).expect("good");
    // Reached by way of the other one, as a leader usually is.
    frozen.attempt().await.refuse(not_leader(&other.address));
    other.attempt().await.refuse(not_leader(&frozen.address));
    let _silent = frozen.attempt().await.serve(1).await;
    assert!(matches!(next(&mut events).await, Event::Connected(_)));
    assert!(matches!(next(&mut events).await, Event::Disconnected(_)));

    let _stream = other.attempt().await.serve(1).await;
    assert!(matches!(next(&mut events).await, Event::Connected(_)));
    frozen.assert_no_subscription();
}

#[tokio::test]
async fn superseded_session_closes() {
    let mut broker = Broker::start().await;
    let (session, mut events, stream) = broker.connected().await;
    stream.moved("STALE_INCARNATION", "").await;

    let mut last = next(&mut events).await;
    if let Event::Disconnected(_) = last {
        last = next(&mut events).await;
    }
    assert!(matches!(last, Event::Closed(Error::Superseded)), "{last:?}");
    assert!(soon("the end", events.next()).await.is_none());
    let refused = session.want("c", Claim::cpus(1)).await.expect_err("over");
    assert!(matches!(refused, Error::Superseded), "{refused:?}");
    broker.assert_no_call();
}

#[tokio::test]
async fn fenced_call_reports_superseded() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let call = tokio::spawn(async move { session.revive(&[]).await });
    broker
        .call()
        .await
        .fail(refusal(Grpc::FailedPrecondition, "STALE_INCARNATION"));
    let answer = joined("the answer", call).await;
    assert!(matches!(answer, Err(Error::Superseded)), "{answer:?}");
}

/// After a lost reply, the call is resent with the same number.
#[tokio::test]
async fn retry_keeps_the_call_number() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let want = spawn_want(&session, "c", Claim::cpus(1));

    let lost = broker.call().await;
    assert_eq!((lost.name(), lost.header().call), ("UpdateDemand", 1));
    lost.fail(tonic::Status::unavailable("the reply is lost"));
    let again = broker.call().await;
    assert_eq!((again.header().call, again.header().answered), (1, 0));
    let Call::UpdateDemand(request, reply) = again else {
        panic!("the same call")
    };
    assert_eq!((request.version, request.upsert.len()), (1, 1));
    let _ = reply.send(Ok(demand_reply(5, 1)));
    joined("the answer", want).await.expect("declared");
    assert_eq!(session.wanted(), 1);

    let caller = session.clone();
    let second = tokio::spawn(async move { caller.suppress(&[]).await });
    let header = broker.call().await.header();
    assert_eq!((header.call, header.answered), (2, 1));
    second.abort();
}

#[tokio::test]
async fn cancelled_call_leaves_no_gap() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let caller = session.clone();
    let cancelled = tokio::spawn(async move { caller.suppress(&[]).await });
    let first = broker.call().await;
    cancelled.abort();
    assert!(cancelled.await.expect_err("aborted").is_cancelled());
    first.fail(tonic::Status::unavailable("lost"));

    let again = broker.call().await;
    assert_eq!((again.name(), again.header().call), ("Suppress", 1));
    again.pass();
    let caller = session.clone();
    let second = tokio::spawn(async move { caller.revive(&[]).await });
    let call = broker.call().await;
    assert_eq!(call.header().call, 2);
    call.pass();
    joined("the answer", second).await.expect("revived");
}

#[tokio::test]
async fn pending_calls_follow_the_leader() {
    let mut old = Broker::start().await;
    let mut new = Broker::start().await;
    let (session, mut events, stream) = old.connected().await;
    let want = spawn_want(&session, "c", Claim::cpus(1));
    let never_answered = old.call().await;

    stream.moved("NOT_LEADER", &new.address).await;
    let _stream = new.attempt().await.serve(1).await;
    let call = new.call().await;
    assert_eq!(call.header().call, never_answered.header().call);
    call.pass();
    joined("the answer", want).await.expect("declared");
    assert!(matches!(next(&mut events).await, Event::Disconnected(_)));
}

#[tokio::test]
async fn redirected_call_moves_the_stream() {
    let mut old = Broker::start().await;
    let mut new = Broker::start().await;
    let (session, _events, stream) = old.connected().await;
    let want = tokio::spawn(async move { session.want("c", Claim::cpus(1)).await });
    old.call().await.fail(not_leader(&new.address));

    let _stream = new.attempt().await.serve(1).await;
    new.call().await.pass();
    joined("the answer", want).await.expect("declared");
    stream.hung_up().await;
}

#[tokio::test]
async fn unchanged_demand_is_not_resent() {
    let mut broker = Broker::start().await;
    let snapshot = fw::Snapshot {
        claims: vec![claim("greetings", 3, 3)],
        demand_version: 9,
        ..fw::Snapshot::default()
    };
    let (session, _events, _stream) = broker.connected_with(snapshot).await;
    session
        .want("greetings", Claim::cpus(1).count(3))
        .await
        .expect("stands already");
    assert_eq!(session.wanted(), 0);
    broker.assert_no_call();

    let caller = session.clone();
    let more = tokio::spawn(async move { caller.want_more("greetings", 2).await });
    let (request, reply) = next_call!(broker, UpdateDemand);
    assert_eq!((request.version, request.upsert[0].count), (10, 5));
    let _ = reply.send(Ok(demand_reply(5, 10)));
    joined("the answer", more).await.expect("raised");
    assert_eq!(session.wanted(), 2);
}

/// A large bundle spans several events.
#[tokio::test]
async fn bundle_uses_one_accept() {
    let mut broker = Broker::start().await;
    let (session, mut events, stream) = broker.connected().await;
    let wanting = spawn_want(&session, "c", Claim::cpus(1).together(3));
    let (demand, declared) = next_call!(broker, UpdateDemand);
    let terms = demand.upsert[0].terms.clone().expect("terms");
    assert_eq!((terms.min, demand.upsert[0].count), (3, 3));
    let _ = declared.send(Ok(demand_reply(1, demand.version)));
    joined("the claim", wanting).await.expect("declared");

    let part = |number, agent, slots| fw::Offer {
        bundle: Some(pb::OfferId { term: 1, number: 1 }),
        bundle_offers: 2,
        ..offer(number, agent, "c", slots, 10_000)
    };
    for (number, agent, slots) in [(1, 1, 2), (2, 2, 1)] {
        let offers = vec![part(number, agent, slots)];
        stream.offers(offers).await;
    }
    let list = next_event!(events, Offers);
    let mut offers = Offers::new(&session, list);
    let slots = offers.take_gang("c");
    assert_eq!(slots.len(), 3, "both parts at once");
    for slot in slots {
        offers.launch(slot, TaskSpec::command("t", ["true"]));
    }
    let sent = offers.submit().await.expect("sent");
    assert_eq!(sent.accepting.len(), 1);
    let (accept, _reply) = next_call!(broker, Accept);
    assert_eq!(accept.mode(), fw::AcceptMode::All);
    let agents = accept
        .launches
        .iter()
        .map(|launch| launch.agent_id.as_str());
    let agents: Vec<&str> = agents.collect();
    assert_eq!(agents[0], agents[1]);
    assert!(
        !agents[2].is_empty() && agents[2] != agents[0],
        "{agents:?}"
    );
}

/// The broker makes offers as soon as it has a claim, and they have a queue of their own.
#[tokio::test]
async fn offer_may_overtake_claim_reply() {
    let mut broker = Broker::start().await;
    let (session, mut events, stream) = broker.connected().await;
    let wanting = spawn_want(&session, "c", Claim::cpus(1).count(2));
    let (demand, declared) = next_call!(broker, UpdateDemand);
    let offers = vec![offer(1, 1, "c", 1, 10_000)];
    stream.offers(offers).await;
    let list = next_event!(events, Offers);

    let mut offers = Offers::new(&session, list);
    let slot = offers
        .take("c")
        .expect("a slot for the claim that was sent");
    offers.launch(slot, TaskSpec::command("t", ["true"]));
    let mut sent = offers.submit().await.expect("sent");
    let (_, reply) = next_call!(broker, Accept);
    let _ = reply.send(Ok(accepted(2, 1, "OK")));
    let accepting = sent.accepting.remove(0);
    let verdicts = soon("the verdicts", accepting).await.expect("granted");
    assert!(verdicts[0].outcome.is_ok());

    let _ = declared.send(Ok(demand_reply(1, demand.version)));
    joined("the claim", wanting).await.expect("declared");
    assert_eq!(session.wanted(), 1, "one of two is launched");
}

#[tokio::test]
async fn merged_changes_get_separate_results() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let want = |id| spawn_want(&session, id, Claim::cpus(1));
    let first = want("first");
    let sent = broker.call().await;
    let (good, bad) = (want("good"), want("bad"));
    // The runtime has one thread, so both changes are queued behind the first after this.
    tokio::task::yield_now().await;
    sent.pass();

    let mut sizes = Vec::new();
    for _ in 0..3 {
        let (request, reply) = next_call!(broker, UpdateDemand);
        sizes.push(request.upsert.len());
        let answer = if request.upsert.iter().any(|claim| claim.id == "bad") {
            Err(refusal(Grpc::InvalidArgument, "INVALID"))
        } else {
            Ok(fw::UpdateDemandResponse::default())
        };
        let _ = reply.send(answer);
    }
    assert_eq!(sizes, [2, 1, 1], "together, then each alone");
    joined("first", first).await.expect("declared");
    joined("good", good).await.expect("declared");
    let refused = joined("bad", bad).await.expect_err("refused");
    assert!(matches!(refused, Error::Invalid(_)), "{refused:?}");
}

#[tokio::test]
async fn duplicates_are_dropped_and_reacknowledged() {
    let mut broker = Broker::start().await;
    let (session, mut events, stream) = broker.connected().await;
    stream.status("t#1", 1, Phase::Running).await;
    stream.status("t#1", 1, Phase::Running).await;
    stream.status("t#1", 2, Phase::Finished).await;
    let mut updates = Vec::new();
    for _ in 0..2 {
        let update = next_event!(events, Update);
        updates.push((update.sequence, update.phase));
    }
    assert_eq!(updates, [(1, TaskPhase::Running), (2, TaskPhase::Finished)]);

    session.acknowledge(&"t#1".parse().expect("a run"), 2);
    let (request, reply) = next_call!(broker, Acknowledge);
    assert_eq!(request.header.expect("a header").call, 0, "needs no order");
    assert_eq!(request.items[0].sequence, 2);
    let _ = reply.send(Ok(fw::AcknowledgeResponse::default()));

    // The master resends the update, as if the acknowledgement were lost.
    stream.status("t#1", 2, Phase::Finished).await;
    let (request, _) = next_call!(broker, Acknowledge);
    assert_eq!(request.items[0].sequence, 2);
    assert_eq!(session.live_tasks(), 0);
}

#[tokio::test]
async fn acknowledgements_are_batched() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let run = |number: u32| {
        format!("t{number}#1")
            .parse::<mete_sdk::RunId>()
            .expect("a run")
    };
    session.acknowledge(&run(0), 1);
    let first = broker.call().await;
    session.acknowledge_all((1..2_000).map(|number| (run(number), 1)));
    for sequence in 1..=5 {
        session.acknowledge(&run(7), sequence);
    }
    first.pass();
    let (request, _) = next_call!(broker, Acknowledge);
    assert_eq!(request.items.len(), 1_999);
    let seventh = request
        .items
        .iter()
        .find(|item| item.run.as_ref() == Some(&crate::scripted::run("t7#1")));
    assert_eq!(seventh.expect("there").sequence, 5, "cumulative");
}

/// A backlog of statuses does not make offers stale, and expired offers are not delivered.
#[tokio::test]
async fn valid_offers_overtake_statuses() {
    let mut broker = Broker::start().await;
    let (_session, mut events, stream) = broker.connected().await;
    for number in 0..5_000 {
        stream
            .status(&format!("t{number}#1"), 1, Phase::Running)
            .await;
    }
    let offers = vec![offer(1, 1, "c", 1, 0), offer(2, 1, "c", 1, 10_000)];
    stream.offers(offers).await;

    // Once the offer has arrived, it is the next event.
    let mut statuses = 0;
    let delivered = loop {
        match next(&mut events).await {
            Event::Update(_) => statuses += 1,
            Event::Offers(offers) => break offers,
            other => panic!("unexpected {other:?}"),
        }
    };
    let numbers: Vec<u64> = delivered.iter().map(|offer| offer.id.number).collect();
    assert_eq!(numbers, [2], "the lapsed one is dropped");
    while statuses < 5_000 {
        assert!(matches!(next(&mut events).await, Event::Update(_)));
        statuses += 1;
    }
}

#[tokio::test]
async fn snapshot_reports_missed_ends() {
    let mut broker = Broker::start().await;
    let snapshot = snapshot_of(
        vec![live("ended#1"), live("gone#1"), live("stays#1")],
        Vec::new(),
    );
    let (session, mut events, stream) = broker.connected_with(snapshot).await;
    assert_eq!(session.live_tasks(), 3);
    drop(stream);
    assert!(matches!(next(&mut events).await, Event::Disconnected(_)));

    let snapshot = snapshot_of(vec![finished("ended#1"), live("stays#1")], Vec::new());
    let _stream = broker.attempt().await.serve_with(1, snapshot, 60).await;
    let connected = next_event!(events, Connected);
    assert_eq!(connected.snapshot.revision, 60);

    let mut updates = Vec::new();
    for _ in 0..2 {
        let update = next_event!(events, Update);
        updates.push((update.task.to_string(), update.phase, update.reason));
    }
    updates.sort();
    assert_eq!(
        updates,
        [
            ("ended".to_owned(), TaskPhase::Finished, None),
            ("gone".to_owned(), TaskPhase::Lost, Some(Code::NotFound)),
        ]
    );
    assert_eq!(session.live_tasks(), 1);
}

#[tokio::test]
async fn unknown_values_are_tolerated() {
    let mut broker = Broker::start().await;
    let (_session, mut events, stream) = broker.connected().await;
    let mut unknown_phase = status("t#1", 1, Phase::Running);
    unknown_phase.phase = 99;
    stream.send(Wire::Status(unknown_phase)).await;
    let mut unknown_reason = status("t#1", 2, Phase::Failed);
    unknown_reason.reason = "A_REASON_OF_TOMORROW".to_owned();
    unknown_reason.source = 77;
    stream.send(Wire::Status(unknown_reason)).await;

    let update = next_event!(events, Update);
    assert_eq!(
        (update.sequence, update.phase, update.reason),
        (2, TaskPhase::Failed, None)
    );
}

#[tokio::test]
async fn teardown_survives_lost_reply() {
    let mut broker = Broker::start().await;
    let (session, mut events, _stream) = broker.connected().await;
    let caller = session.clone();
    let teardown = tokio::spawn(async move { caller.teardown().await });
    broker.call().await.fail(tonic::Status::unavailable("lost"));
    broker
        .call()
        .await
        .fail(refusal(Grpc::FailedPrecondition, "TORN_DOWN"));
    joined("the answer", teardown).await.expect("torn down");
    let last = next(&mut events).await;
    assert!(matches!(last, Event::Closed(Error::TornDown)), "{last:?}");
}

#[tokio::test]
async fn store_reports_conflicts_and_paginates() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let store = session.store();
    let writing = tokio::spawn(async move {
        store
            .write(Write::new().put_at("job/1", "spec", 0).delete("job/0"))
            .await
    });
    let (request, reply) = next_call!(broker, StoreWrite);
    assert_eq!(request.puts[0].expected, Some(0));
    assert_eq!(request.deletes[0].expected, None);
    let _ = reply.send(Ok(fw::StoreWriteResponse {
        revision: 8,
        verdict: Some(verdict("CONFLICT")),
        conflicts: vec![fw::StoreItem {
            key: "job/1".into(),
            revision: 7,
            ..fw::StoreItem::default()
        }],
    }));
    let conflict = joined("the answer", writing).await.expect_err("conflict");
    let Error::Conflict { keys, .. } = conflict else {
        panic!("{conflict:?}")
    };
    assert_eq!(
        (keys[0].key.as_slice(), keys[0].revision),
        (b"job/1".as_slice(), 7)
    );

    let store = session.store();
    let listing = tokio::spawn(async move { store.list("job/").await });
    for (token, next_token) in [("", "2"), ("2", "")] {
        let (request, reply) = next_call!(broker, StoreList);
        assert_eq!(request.page_token, token);
        let _ = reply.send(Ok(fw::StoreListResponse {
            items: vec![fw::StoreItem {
                found: true,
                ..fw::StoreItem::default()
            }],
            next_page_token: next_token.to_owned(),
            ..fw::StoreListResponse::default()
        }));
    }
    assert_eq!(joined("the list", listing).await.expect("listed").len(), 2);
}

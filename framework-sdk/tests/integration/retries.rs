//! Tests layer 1's retries, and how it resumes after a reconnection.

use std::time::Duration;

use crate::scripted::*;
use mete_proto::framework::v1::{self as fw, event::Event as Wire};
use mete_proto::types::v1::TaskPhase as Phase;
use mete_sdk::error::Error;
use mete_sdk::store::Write;
use mete_sdk::{Claim, Code, Event, Session, TaskPhase};
use tonic::Code as Grpc;

/// Acknowledgements are retried until the master accepts them, whatever the error.
#[tokio::test]
async fn refused_acknowledgements_are_retried() {
    let mut broker = Broker::start().await;
    let (session, mut events, stream) = broker.connected().await;
    stream.status("t#1", 1, Phase::Running).await;
    assert!(matches!(next(&mut events).await, Event::Update(_)));
    session.acknowledge(&"t#1".parse().expect("a run"), 1);
    let refusals = [
        refusal(Grpc::ResourceExhausted, "DISK_FULL"),
        refusal(Grpc::ResourceExhausted, "BUSY"),
        refusal(Grpc::Internal, "INTERNAL"),
        refusal(Grpc::FailedPrecondition, "OF_TOMORROW"),
        tonic::Status::resource_exhausted("a proxy's word"),
        tonic::Status::unavailable("transport"),
    ];
    for status in refusals {
        let what = status.to_string();
        let call = broker.call().await;
        assert_eq!(call.name(), "Acknowledge", "{what}");
        call.fail(status);
    }
    // They survive a reconnection, along with the updates handled meanwhile.
    let held = broker.call().await;
    stream.status("u#1", 1, Phase::Running).await;
    assert!(matches!(next(&mut events).await, Event::Update(_)));
    session.acknowledge(&"u#1".parse().expect("a run"), 1);
    held.fail(refusal(Grpc::Internal, "INTERNAL"));
    drop(stream);
    let _stream = broker.attempt().await.serve(1).await;
    let mut acknowledged = Vec::new();
    while acknowledged.len() < 2 {
        let (request, reply) = next_call!(broker, Acknowledge);
        let runs = request.items.iter().filter_map(|item| item.run.clone());
        acknowledged.extend(runs.map(|run| run.task));
        let _ = reply.send(Ok(fw::AcknowledgeResponse::default()));
    }
    acknowledged.sort();
    assert_eq!(acknowledged, ["t", "u"]);
    soon("the end", session.acknowledged(Duration::from_secs(9))).await;
}

#[tokio::test]
async fn invalid_acknowledgement_blocks_no_other() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let run = |name: &str| format!("{name}#1").parse().expect("a run");
    session.acknowledge_all(["a", "b", "wrong", "z"].map(|name| (run(name), 1)));
    let mut acknowledged = Vec::new();
    while acknowledged.len() < 3 {
        let (request, reply) = next_call!(broker, Acknowledge);
        let runs = request.items.iter().filter_map(|item| item.run.clone());
        let tasks: Vec<String> = runs.map(|run| run.task).collect();
        let answer = if tasks.iter().any(|task| task == "wrong") {
            Err(refusal(Grpc::InvalidArgument, "INVALID"))
        } else {
            acknowledged.extend(tasks);
            Ok(fw::AcknowledgeResponse::default())
        };
        let _ = reply.send(answer);
    }
    acknowledged.sort();
    assert_eq!(acknowledged, ["a", "b", "z"]);
}

/// A master may skip the number of a temporarily refused call, and would then apply later calls
/// first.
#[tokio::test]
async fn busy_call_keeps_its_order() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let caller = session.clone();
    let first = tokio::spawn(async move { caller.suppress(&[]).await });
    let refused = broker.call().await;
    assert_eq!((refused.name(), refused.header().call), ("Suppress", 1));
    refused.fail(refusal(Grpc::ResourceExhausted, "BUSY"));
    let again = broker.call().await;
    assert_eq!((again.name(), again.header().call), ("Suppress", 1));
    let caller = session.clone();
    let second = tokio::spawn(async move { caller.revive(&[]).await });
    tokio::task::yield_now().await;
    again.fail(refusal(Grpc::ResourceExhausted, "BUSY"));

    // The second call has its number, but is not sent until the first is answered.
    let again = broker.call().await;
    assert_eq!((again.name(), again.header().call), ("Suppress", 1));
    again.pass();
    let after = broker.call().await;
    assert_eq!((after.name(), after.header().call), ("Revive", 2));
    assert_eq!(after.header().answered, 1);
    after.pass();
    for call in [first, second] {
        joined("the answer", call).await.expect("done");
    }
}

#[tokio::test]
async fn timed_out_write_leaves_no_gap() {
    let mut broker = Broker::start().await;
    let (session, _events, _stream) = broker.connected().await;
    let writing = |session: &Session, timeout: u64| {
        let store = session.store();
        let timeout = Duration::from_millis(timeout);
        tokio::spawn(async move {
            store
                .write_within(Write::new().put("k", "v"), timeout)
                .await
        })
    };
    let write = writing(&session, 100);
    while !write.is_finished() {
        broker.refuse_for(Duration::from_millis(20)).await;
    }
    let refused = joined("the answer", write).await;
    let Err(Error::Unavailable(reason)) = refused else {
        panic!("{refused:?}")
    };
    assert!(reason.is(Code::Busy), "{reason}");

    // The number counts as answered, so that nothing waits for it.
    let write = writing(&session, 50);
    let call = broker.call().await;
    assert_eq!((call.header().call, call.header().answered), (2, 1));
    // This write's outcome is unknown, so it keeps being retried.
    let unknown = joined("the answer", write).await;
    let Err(Error::Unavailable(reason)) = unknown else {
        panic!("{unknown:?}")
    };
    assert!(reason.is(Code::Unknown), "{reason}");
    call.fail(tonic::Status::unavailable("the reply is lost"));
    let again = broker.call().await;
    assert_eq!(again.header().call, 2);
    again.pass();
}

#[tokio::test]
async fn kill_selects_runs_by_label() {
    let mut broker = Broker::start().await;
    let labelled = |id: &str, job: &str| fw::RunStatus {
        labels: [("job", job), ("kind", "test")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        ..live(id)
    };
    let snapshot = snapshot_of(
        vec![labelled("a#1", "x"), labelled("b#1", "y"), live("c#1")],
        Vec::new(),
    );
    let (session, _events, _stream) = broker.connected_with(snapshot).await;
    let nothing = session.kill_labelled(&[], None, "").await;
    assert!(matches!(nothing, Err(Error::Invalid(_))), "{nothing:?}");

    let killing = tokio::spawn(async move {
        let labels = [("kind", "test"), ("job", "y")];
        session.kill_labelled(&labels, None, "over").await
    });
    let (request, reply) = next_call!(broker, Kill);
    assert_eq!(request.runs, [run("b#1")]);
    let runs = vec![verdict("ALREADY_TERMINAL")];
    let _ = reply.send(Ok(fw::KillResponse { revision: 2, runs }));
    let killed = joined("the verdicts", killing).await;
    let killed = killed.expect("answered");
    assert_eq!(killed[0].0.to_string(), "b#1");
    let reason = killed[0].1.as_ref().expect_err("it was over");
    assert!(reason.is(Code::AlreadyTerminal), "{reason}");
}

/// `resume_revision` is the revision up to which every event was received.
#[tokio::test]
async fn reconnect_merges_incremental_snapshot() {
    let mut broker = Broker::start().await;
    let (session, mut events) = Session::open(broker.config()).expect("good");
    let first = broker.attempt().await;
    assert_eq!(first.request.resume_revision, 0, "a new process");
    let snapshot = snapshot_of(vec![live("a#1"), live("b#1")], vec![claim("c", 3, 2)]);
    let stream = first.serve_with(1, snapshot, 40).await;
    assert!(matches!(next(&mut events).await, Event::Connected(_)));
    stream
        .send_at(50, Wire::Status(status("a#1", 2, Phase::Finishing)))
        .await;
    assert!(matches!(next(&mut events).await, Event::Update(_)));
    drop(stream);
    assert!(matches!(next(&mut events).await, Event::Disconnected(_)));

    // There may be more of revision 50 that did not come through.
    let attempt = broker.attempt().await;
    assert_eq!(attempt.request.resume_revision, 49);
    // An incomplete snapshot does not advance the revision.
    let half = attempt.open();
    half.send_at(90, Wire::Subscribed(subscribed(1))).await;
    half.send_at(90, Wire::Snapshot(fw::Snapshot::default()))
        .await;
    drop(half);
    let attempt = broker.attempt().await;
    assert_eq!(attempt.request.resume_revision, 49);

    // Unchanged runs are omitted, but claims never are.
    let changes = snapshot_of(vec![finished("b#1")], vec![claim("c", 3, 2)]);
    let hello = fw::Subscribed {
        changes_only: true,
        ..subscribed(1)
    };
    let stream = attempt.open();
    stream.send_snapshot(hello, changes, 90).await;
    let connected = next_event!(events, Connected);
    // The framework still gets the full state.
    let snapshot = connected.snapshot;
    assert_eq!((snapshot.runs.len(), snapshot.claims.len()), (2, 1));
    assert_eq!(snapshot.revision, 90);
    let update = next_event!(events, Update);
    assert_eq!((update.task.as_str(), update.sequence), ("b", 2));
    assert_eq!(session.live_tasks(), 1);
}

/// A master may answer with a full snapshot. Runs that it omits are lost.
#[tokio::test]
async fn reconnect_accepts_full_snapshot() {
    let mut broker = Broker::start().await;
    let snapshot = snapshot_of(vec![live("a#1"), live("b#1")], Vec::new());
    let (_session, mut events, stream) = broker.connected_with(snapshot).await;
    drop(stream);
    assert!(matches!(next(&mut events).await, Event::Disconnected(_)));
    let attempt = broker.attempt().await;
    assert_eq!(attempt.request.resume_revision, 1);
    let everything = snapshot_of(vec![live("b#1")], Vec::new());
    let _stream = attempt.serve_with(1, everything, 95).await;
    assert!(matches!(next(&mut events).await, Event::Connected(_)));
    let update = next_event!(events, Update);
    assert_eq!((update.task.as_str(), update.phase), ("a", TaskPhase::Lost));
}

/// A handler that awaits a call while the event queue is full must not keep its session from
/// finding the new leader.
#[tokio::test]
async fn full_event_queue_allows_failover() {
    let mut old = Broker::start().await;
    let mut new = Broker::start().await;
    let (session, mut events, stream) = old.connected().await;
    let flood = tokio::spawn(async move {
        for number in 0..70_000 {
            let event = status(&format!("t{number}#1"), 1, Phase::Running);
            stream.send(Wire::Status(event)).await;
        }
        stream
    });
    let want = spawn_want(&session, "c", Claim::cpus(1));
    let call = old.call().await;
    // Wait until the driver stops reading.
    soon("the flood to stand", async {
        while session.live_tasks() < 65_536 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    call.fail(not_leader(&new.address));
    let _stream = new.attempt().await.serve(1).await;
    new.call().await.pass();
    joined("the answer", want).await.expect("declared");
    flood.abort();
    assert!(matches!(next(&mut events).await, Event::Update(_)));
}

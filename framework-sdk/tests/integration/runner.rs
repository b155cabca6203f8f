//! Tests layer 2 against a scripted master: handlers, offers, failures and shutdown.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test names what it expects"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::scripted::*;
use mete_proto::framework::v1 as fw;
use mete_proto::types::v1::TaskPhase as Phase;
use mete_sdk::{
    Connected, Error, Framework, LaunchVerdict, Offers, Refuse, Result, Runner, Session, TaskSpec,
    TaskUpdate,
};
use tokio::sync::{mpsc, oneshot};

/// What a handler was called with.
#[derive(Debug, PartialEq, Eq)]
enum Received {
    Connected,
    Offers(usize),
    Update(String, u64),
    Refused(String),
    Tick,
}

/// A framework that reports each handler call to the test and fails on demand.
struct Probe {
    sender: mpsc::Sender<Received>,
    /// A task, and how many of its updates are still to fail.
    fail: (String, Arc<AtomicU32>),
    panics: Arc<AtomicU32>,
    launch: bool,
}

impl Probe {
    fn new() -> (Self, mpsc::Receiver<Received>) {
        let (sender, received) = mpsc::channel(1_024);
        let probe = Self {
            sender,
            fail: (String::new(), Arc::default()),
            panics: Arc::default(),
            launch: false,
        };
        (probe, received)
    }

    async fn report(&self, event: Received) {
        self.sender.send(event).await.expect("the test listens");
    }
}

fn take_one(counter: &AtomicU32) -> bool {
    counter
        .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
            left.checked_sub(1)
        })
        .is_ok()
}

impl Framework for Probe {
    async fn connected(&mut self, _: &Session, _: Connected) -> Result<()> {
        self.report(Received::Connected).await;
        Ok(())
    }

    async fn offers(&mut self, _: &Session, offers: &mut Offers) -> Result<()> {
        self.report(Received::Offers(offers.iter().count())).await;
        while self.launch
            && let Some(slot) = offers.take("c")
        {
            offers.launch(slot, TaskSpec::command("t", ["true"]));
        }
        offers.decline("not today", Refuse::UntilDemandChanges);
        Ok(())
    }

    async fn update(&mut self, _: &Session, update: TaskUpdate) -> Result<()> {
        self.report(Received::Update(update.task.to_string(), update.sequence))
            .await;
        if take_one(&self.panics) {
            panic!("told to");
        }
        if update.task.as_str() == self.fail.0 && take_one(&self.fail.1) {
            return Err(Error::handler("told to"));
        }
        Ok(())
    }

    async fn refused(&mut self, _: &Session, launches: Vec<LaunchVerdict>) -> Result<()> {
        for verdict in launches {
            let reason = verdict.outcome.expect_err("refused");
            self.report(Received::Refused(reason.code)).await;
        }
        Ok(())
    }

    async fn tick(&mut self, _: &Session) -> Result<()> {
        self.report(Received::Tick).await;
        Ok(())
    }
}

struct Running {
    session: Session,
    received: mpsc::Receiver<Received>,
    stop: oneshot::Sender<()>,
    end: tokio::task::JoinHandle<Result<()>>,
    stream: Stream,
}

impl Running {
    async fn start(
        broker: &mut Broker,
        snapshot: fw::Snapshot,
        make: impl FnOnce(&mut Probe),
    ) -> Self {
        let (mut probe, received) = Probe::new();
        make(&mut probe);
        let (stop, stopped) = oneshot::channel::<()>();
        let runner = runner(broker, "hello");
        let stopping = async move {
            if stopped.await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let (session, end) = runner.spawn(probe, stopping).expect("good");
        let stream = broker.attempt().await.serve_with(1, snapshot, 1).await;
        let mut running = Self {
            session,
            received,
            stop,
            end,
            stream,
        };
        assert_eq!(running.next_received().await, Received::Connected);
        running
    }

    async fn next_received(&mut self) -> Received {
        soon("the framework", self.received.recv())
            .await
            .expect("it runs")
    }
}

fn runner(broker: &Broker, name: &str) -> Runner {
    let masters = vec![broker.address.clone()];
    Runner::new(masters).name(name).role("dev")
}

fn with_claim() -> fw::Snapshot {
    snapshot_of(Vec::new(), vec![claim("c", 9, 0)])
}

fn update(task: &str, sequence: u64) -> Received {
    Received::Update(task.to_owned(), sequence)
}

#[tokio::test]
async fn acknowledgement_follows_handler_success() {
    let mut broker = Broker::start().await;
    let fails = Arc::new(AtomicU32::new(2));
    let probe_fails = Arc::clone(&fails);
    let mut running = Running::start(&mut broker, fw::Snapshot::default(), |probe| {
        probe.fail = ("bad".to_owned(), probe_fails);
    })
    .await;
    running.stream.status("bad#1", 1, Phase::Running).await;
    running.stream.status("bad#1", 2, Phase::Finished).await;
    running.stream.status("good#1", 1, Phase::Running).await;

    let mut events = Vec::new();
    let mut acknowledged = Vec::new();
    while acknowledged.len() < 2 {
        let (request, reply) = next_call!(broker, Acknowledge);
        for item in &request.items {
            let task = item.run.as_ref().expect("a run").task.clone();
            if task == "bad" {
                assert_eq!(
                    fails.load(Ordering::SeqCst),
                    0,
                    "acknowledged before it was handled"
                );
            }
            if task == "good" || item.sequence == 2 {
                acknowledged.push((task, item.sequence));
            }
        }
        let _ = reply.send(Ok(fw::AcknowledgeResponse::default()));
    }
    while let Ok(event) = running.received.try_recv() {
        events.push(event);
    }
    // The good run did not wait for the bad one, and the bad one kept its order.
    assert_eq!(acknowledged[0], ("good".to_owned(), 1));
    let bad: Vec<&Received> = events
        .iter()
        .filter(|event| matches!(event, Received::Update(task, _) if task == "bad"))
        .collect();
    assert_eq!(
        bad,
        [
            &update("bad", 1),
            &update("bad", 1),
            &update("bad", 1),
            &update("bad", 2)
        ]
    );
}

#[tokio::test]
async fn panic_redelivers_the_snapshot() {
    let mut broker = Broker::start().await;
    let mut running = Running::start(&mut broker, fw::Snapshot::default(), |probe| {
        probe.panics = Arc::new(AtomicU32::new(1));
    })
    .await;
    running.stream.status("t#1", 1, Phase::Running).await;
    assert_eq!(running.next_received().await, update("t", 1));
    assert_eq!(running.next_received().await, Received::Connected);
    assert_eq!(running.next_received().await, update("t", 1));
    // The only call is the acknowledgement: no kill, no teardown.
    assert_eq!(broker.call().await.name(), "Acknowledge");
    assert!(!running.end.is_finished());
}

#[tokio::test]
async fn one_concurrent_accept_per_agent() {
    let mut broker = Broker::start().await;
    let mut running = Running::start(&mut broker, with_claim(), |probe| probe.launch = true).await;
    let offers = vec![
        offer(1, 1, "c", 2, 10_000),
        offer(2, 1, "c", 1, 10_000),
        offer(3, 2, "c", 1, 10_000),
        offer(4, 3, "other", 1, 10_000),
    ];
    running.stream.offers(offers).await;
    assert_eq!(running.next_received().await, Received::Offers(4));

    let mut accepts = Vec::new();
    let mut declined = Vec::new();
    let mut numbers = Vec::new();
    for _ in 0..3 {
        let call = broker.call().await;
        numbers.push(call.header().call);
        match call {
            Call::Accept(request, reply) => accepts.push((request, reply)),
            Call::Decline(request, reply) => {
                assert_eq!(request.reason, "not today");
                declined.extend(request.offers.iter().map(|offer| offer.number));
                let _ = reply.send(Ok(fw::DeclineResponse::default()));
            }
            other => panic!("unexpected {}", other.name()),
        }
    }
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 2, 3], "none waited for another one's answer");
    assert_eq!(declined, [4]);
    accepts.sort_by_key(|(request, _)| request.launches.len());
    let shape: Vec<(usize, usize, usize)> = accepts
        .iter()
        .map(|(request, _)| {
            (
                request.offers.len(),
                request.launches.len(),
                request.specs.len(),
            )
        })
        .collect();
    assert_eq!(shape, [(1, 1, 1), (2, 3, 1)]);
    assert_eq!(
        (running.session.live_tasks(), running.session.wanted()),
        (4, 5)
    );

    let mut ids: Vec<String> = accepts
        .iter()
        .flat_map(|(request, _)| &request.launches)
        .map(|launch| launch.run.as_ref().expect("a run").task.clone())
        .collect();
    ids.sort();
    assert_eq!(ids, ["t-1-1", "t-1-2", "t-1-3", "t-1-4"]);
    for (request, reply) in accepts {
        let count = request.launches.len();
        let code = if count == 1 { "NAMES_TAKEN" } else { "OK" };
        let _ = reply.send(Ok(accepted(9, count, code)));
    }
    assert_eq!(
        running.next_received().await,
        Received::Refused("NAMES_TAKEN".to_owned())
    );
    assert_eq!(
        (running.session.live_tasks(), running.session.wanted()),
        (3, 6)
    );
}

/// If the reply to an accept is lost, the same call is resent and launches nothing twice.
#[tokio::test]
async fn accept_is_resent_unchanged() {
    let mut broker = Broker::start().await;
    let mut running = Running::start(&mut broker, with_claim(), |probe| probe.launch = true).await;
    let offers = vec![offer(1, 1, "c", 1, 10_000)];
    running.stream.offers(offers).await;
    assert_eq!(running.next_received().await, Received::Offers(1));
    let (first, reply) = next_call!(broker, Accept);
    let _ = reply.send(Err(tonic::Status::unavailable("lost")));
    let (again, reply) = next_call!(broker, Accept);
    assert_eq!(
        first.header.expect("a header").call,
        again.header.expect("a header").call
    );
    assert_eq!(first.launches, again.launches);
    let _ = reply.send(Ok(accepted(9, 1, "OK")));
    running.stream.status("t-1-1#1", 1, Phase::Running).await;
    assert_eq!(running.next_received().await, update("t-1-1", 1));
    assert_eq!(running.session.live_tasks(), 1);
}

#[tokio::test]
async fn graceful_stop_only_acknowledges() {
    let mut broker = Broker::start().await;
    let mut running = Running::start(&mut broker, fw::Snapshot::default(), |_| {}).await;
    running.stream.status("t#1", 1, Phase::Running).await;
    assert_eq!(running.next_received().await, update("t", 1));
    running.stop.send(()).expect("it runs");
    let call = broker.call().await;
    assert_eq!(call.name(), "Acknowledge");
    call.pass();
    joined("the end", running.end).await.expect("a polite end");
    running.stream.hung_up().await;
    broker.assert_no_call();
}

#[tokio::test]
async fn stop_works_while_connected_fails() {
    struct NeverConnects;
    impl Framework for NeverConnects {
        async fn connected(&mut self, _: &Session, _: Connected) -> Result<()> {
            Err(Error::handler("never"))
        }
        async fn offers(&mut self, _: &Session, _: &mut Offers) -> Result<()> {
            Ok(())
        }
        async fn update(&mut self, _: &Session, _: TaskUpdate) -> Result<()> {
            Ok(())
        }
    }
    let mut broker = Broker::start().await;
    let (stop, stopped) = oneshot::channel::<()>();
    let runner = runner(&broker, "deaf");
    let stopping = async move { drop(stopped.await) };
    let (session, end) = runner.spawn(NeverConnects, stopping).expect("good");
    let _stream = broker.attempt().await.serve(1).await;
    soon("the session", session.ready()).await.expect("stands");
    stop.send(()).expect("it runs");
    joined("the end", end).await.expect("a polite end");
}

/// A framework that knows nothing of its tasks yet would start them a second time.
#[tokio::test]
async fn connected_precedes_other_handlers() {
    let mut broker = Broker::start().await;
    let (probe, mut received) = Probe::new();
    let runner = runner(&broker, "hello").tick(std::time::Duration::from_millis(1));
    let (session, _end) = runner.spawn(probe, std::future::pending()).expect("good");
    session.wake();
    // No handler runs while the subscription is pending.
    let attempt = broker.attempt().await;
    assert!(received.try_recv().is_err());
    let stream = attempt.open();
    // An offer sent right behind the snapshot must not overtake it.
    stream.send_snapshot(subscribed(2), with_claim(), 1).await;
    let offers = vec![offer(1, 1, "c", 1, 10_000)];
    stream.offers(offers).await;
    let first = soon("the framework", received.recv()).await;
    assert_eq!(first, Some(Received::Connected));
    let mut events = Vec::new();
    while !(events.contains(&Received::Tick) && events.contains(&Received::Offers(1))) {
        events.extend(soon("offers and ticks", received.recv()).await);
    }
}

#[tokio::test]
async fn waking_calls_tick() {
    let mut broker = Broker::start().await;
    let mut running = Running::start(&mut broker, fw::Snapshot::default(), |_| {}).await;
    running.session.wake();
    assert_eq!(running.next_received().await, Received::Tick);
}

#[tokio::test]
async fn external_teardown_is_an_error() {
    let mut broker = Broker::start().await;
    let running = Running::start(&mut broker, fw::Snapshot::default(), |_| {}).await;
    running.stream.moved("TORN_DOWN", "").await;
    let end = joined("the end", running.end).await;
    assert!(matches!(end, Err(Error::TornDown)), "{end:?}");
}

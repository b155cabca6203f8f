//! A scripted master, which hands every call to the test to answer.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mete_proto::call_stream::Answers;
use mete_proto::framework::v1::framework_service_server::{
    FrameworkService, FrameworkServiceServer,
};
use mete_proto::framework::v1::{self as fw, event::Event as Wire};
use mete_proto::types::v1 as pb;
use mete_sdk::{Claim, Event, Events, Session, SessionConfig};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

/// Longest wait for anything in these tests.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(DEADLINE, future).await {
        Ok(value) => value,
        Err(_) => panic!("waited too long for {what}"),
    }
}

/// Waits for a spawned task, which must not panic.
pub(crate) async fn joined<T>(what: &str, task: JoinHandle<T>) -> T {
    soon(what, task).await.expect("no panic")
}

/// Takes the broker's next call, which must be of this kind, as its request and its reply sender.
macro_rules! next_call {
    ($broker:expr, $kind:ident) => {{
        let call = $broker.call().await;
        let name = call.name();
        let Call::$kind(request, reply) = call else {
            panic!("expected {}, got {name}", stringify!($kind))
        };
        (request, reply)
    }};
}

/// Takes the session's next event, which must be of this kind, and returns its content.
macro_rules! next_event {
    ($events:expr, $kind:ident) => {{
        let event = next(&mut $events).await;
        let mete_sdk::Event::$kind(content) = event else {
            panic!("expected {}, got {event:?}", stringify!($kind))
        };
        content
    }};
}

pub(crate) use {next_call, next_event};

macro_rules! scripted {
    ($($method:ident $variant:ident $request:ident $answer:ident;)*) => {
        /// A call that waits for its answer.
        #[derive(Debug)]
        pub(crate) enum Call {$(
            $variant(fw::$request, oneshot::Sender<Result<fw::$answer, Status>>),
        )*}

        impl Call {
            pub(crate) fn name(&self) -> &'static str {
                match self {$(Self::$variant(..) => stringify!($variant),)*}
            }

            pub(crate) fn header(&self) -> fw::CallHeader {
                match self {$(
                    Self::$variant(request, _) => request.header.clone().expect("a header"),
                )*}
            }

            /// Ends the call with a status.
            pub(crate) fn fail(self, status: Status) {
                match self {$(
                    Self::$variant(_, reply) => drop(reply.send(Err(status))),
                )*}
            }

            /// Answers with the default response of its type.
            pub(crate) fn pass(self) {
                match self {$(
                    Self::$variant(_, reply) => drop(reply.send(Ok(fw::$answer::default()))),
                )*}
            }
        }

        #[tonic::async_trait]
        impl FrameworkService for Service {
            type SubscribeStream = ReceiverStream<Result<fw::Event, Status>>;
            type CallsStream = Answers<Self>;

            async fn calls(
                &self,
                request: Request<Streaming<fw::Call>>,
            ) -> Result<Response<Self::CallsStream>, Status> {
                let mut streams = self.streams.clone();
                if !*streams.borrow() {
                    return Err(Status::unimplemented("a release from before"));
                }
                let ended = async move { drop(streams.wait_for(|enabled| !enabled).await) };
                let answers = Answers::new(Arc::new(self.clone()), request.into_inner(), ended);
                Ok(Response::new(answers))
            }

            async fn subscribe(
                &self,
                request: Request<fw::SubscribeRequest>,
            ) -> Result<Response<Self::SubscribeStream>, Status> {
                let (reply, answer) = oneshot::channel();
                let attempt = Attempt { request: request.into_inner(), reply };
                self.attempts.send(attempt).await.expect("the test goes on");
                let stream = answer.await.unwrap_or(Err(Status::unavailable("dropped")))?;
                Ok(Response::new(ReceiverStream::new(stream)))
            }

            $(async fn $method(
                &self,
                request: Request<fw::$request>,
            ) -> Result<Response<fw::$answer>, Status> {
                // A call on the call stream has no metadata.
                if !request.metadata().is_empty() {
                    self.unary_calls.fetch_add(1, Ordering::Relaxed);
                }
                let (reply, answer) = oneshot::channel();
                let call = Call::$variant(request.into_inner(), reply);
                self.calls.send(call).await.expect("the test goes on");
                answer
                    .await
                    .unwrap_or(Err(Status::unavailable("dropped")))
                    .map(Response::new)
            })*
        }
    };
}

scripted! {
    update_demand UpdateDemand UpdateDemandRequest UpdateDemandResponse;
    accept Accept AcceptRequest AcceptResponse;
    grant Grant GrantRequest GrantResponse;
    view View ViewRequest ViewResponse;
    decline Decline DeclineRequest DeclineResponse;
    suppress Suppress SuppressRequest SuppressResponse;
    revive Revive ReviveRequest ReviveResponse;
    update_framework UpdateFramework UpdateFrameworkRequest UpdateFrameworkResponse;
    kill Kill KillRequest KillResponse;
    resize Resize ResizeRequest ResizeResponse;
    record_time_limit RecordTimeLimit RecordTimeLimitRequest RecordTimeLimitResponse;
    set_preemption_cost SetPreemptionCost SetPreemptionCostRequest SetPreemptionCostResponse;
    answer_reclaim AnswerReclaim AnswerReclaimRequest AnswerReclaimResponse;
    acknowledge Acknowledge AcknowledgeRequest AcknowledgeResponse;
    reconcile Reconcile ReconcileRequest ReconcileResponse;
    store_get StoreGet StoreGetRequest StoreGetResponse;
    store_list StoreList StoreListRequest StoreListResponse;
    store_write StoreWrite StoreWriteRequest StoreWriteResponse;
    teardown Teardown TeardownRequest TeardownResponse;
}

type EventSender = mpsc::Sender<Result<fw::Event, Status>>;

/// A subscription that waits for its answer.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) request: fw::SubscribeRequest,
    reply: oneshot::Sender<Result<mpsc::Receiver<Result<fw::Event, Status>>, Status>>,
}

impl Attempt {
    pub(crate) fn refuse(self, status: Status) {
        let _ = self.reply.send(Err(status));
    }

    /// Opens the stream without sending anything.
    pub(crate) fn open(self) -> Stream {
        let (sender, receiver) = mpsc::channel(16_384);
        let _ = self.reply.send(Ok(receiver));
        Stream { sender }
    }

    /// Opens the stream, empty snapshot included.
    pub(crate) async fn serve(self, incarnation: u64) -> Stream {
        self.serve_with(incarnation, fw::Snapshot::default(), 1)
            .await
    }

    pub(crate) async fn serve_with(
        self,
        incarnation: u64,
        snapshot: fw::Snapshot,
        revision: u64,
    ) -> Stream {
        let stream = self.open();
        stream
            .send_snapshot(subscribed(incarnation), snapshot, revision)
            .await;
        stream
    }
}

pub(crate) fn subscribed(incarnation: u64) -> fw::Subscribed {
    fw::Subscribed {
        framework_id: "f-1".to_owned(),
        incarnation,
        term: 1,
        heartbeat_ms: 3_000,
        known: incarnation > 1,
        max_message_bytes: 4 << 20,
        divides_offers: true,
        restored_ms: 0,
        now_ms: 0,
        held: false,
        changes_only: false,
        masters: Vec::new(),
    }
}

/// The broker's end of an event stream; dropping it ends the stream.
#[derive(Debug)]
pub(crate) struct Stream {
    sender: EventSender,
}

impl Stream {
    pub(crate) async fn send(&self, event: Wire) {
        self.send_at(0, event).await;
    }

    pub(crate) async fn send_at(&self, revision: u64, event: Wire) {
        let event = fw::Event {
            revision,
            waiting: Vec::new(),
            ownership: Vec::new(),
            event: Some(event),
        };
        // The test itself checks whether the client has disconnected.
        let _ = self.sender.send(Ok(event)).await;
    }

    /// Sends what every stream starts with.
    pub(crate) async fn send_snapshot(
        &self,
        hello: fw::Subscribed,
        snapshot: fw::Snapshot,
        revision: u64,
    ) {
        let end = fw::SnapshotEnd { revision };
        self.send(Wire::Subscribed(hello)).await;
        self.send(Wire::Snapshot(snapshot)).await;
        self.send(Wire::SnapshotEnd(end)).await;
    }

    pub(crate) async fn offers(&self, offers: Vec<fw::Offer>) {
        self.send(Wire::Offers(fw::Offers { offers })).await;
    }

    pub(crate) async fn moved(&self, code: &str, leader: &str) {
        let moved = fw::Moved {
            code: code.to_owned(),
            leader_address: leader.to_owned(),
            ..fw::Moved::default()
        };
        self.send(Wire::Moved(moved)).await;
    }

    pub(crate) async fn status(&self, run: &str, sequence: u64, phase: pb::TaskPhase) {
        self.send(Wire::Status(status(run, sequence, phase))).await;
    }

    pub(crate) async fn end_with(self, status: Status) {
        let _ = self.sender.send(Err(status)).await;
    }

    /// Waits until the client has hung up.
    pub(crate) async fn hung_up(&self) {
        soon("the client to hang up", self.sender.closed()).await;
    }
}

pub(crate) fn run(text: &str) -> pb::Run {
    let (task, attempt) = text.split_once('#').expect("task#attempt");
    pb::Run {
        task: task.to_owned(),
        attempt: attempt.parse().expect("a number"),
    }
}

pub(crate) fn status(id: &str, sequence: u64, phase: pb::TaskPhase) -> pb::Status {
    pb::Status {
        run: Some(pb::RunRef {
            framework_id: "f-1".to_owned(),
            run: Some(run(id)),
        }),
        sequence,
        phase: phase.into(),
        ..pb::Status::default()
    }
}

/// A running run whose only status is acknowledged.
pub(crate) fn live(id: &str) -> fw::RunStatus {
    fw::RunStatus {
        run: Some(run(id)),
        phase: pb::TaskPhase::Running.into(),
        last_sequence: 1,
        acknowledged_sequence: 1,
        ..fw::RunStatus::default()
    }
}

/// A run whose end is not acknowledged.
pub(crate) fn finished(id: &str) -> fw::RunStatus {
    fw::RunStatus {
        phase: pb::TaskPhase::Finished.into(),
        last_sequence: 2,
        unacknowledged: vec![status(id, 2, pb::TaskPhase::Finished)],
        ..live(id)
    }
}

pub(crate) fn snapshot_of(runs: Vec<fw::RunStatus>, claims: Vec<pb::ClaimStatus>) -> fw::Snapshot {
    fw::Snapshot {
        runs,
        claims,
        ..fw::Snapshot::default()
    }
}

pub(crate) fn verdict(code: &str) -> pb::Verdict {
    pb::Verdict {
        code: code.to_owned(),
        ..pb::Verdict::default()
    }
}

pub(crate) fn claim(id: &str, count: u32, launched: u32) -> pb::ClaimStatus {
    pb::ClaimStatus {
        claim: Some(pb::Claim {
            id: id.to_owned(),
            role: "dev".to_owned(),
            shape: Some(pb::Shape {
                cpu_milli: 1_000,
                ..pb::Shape::default()
            }),
            count,
            ..pb::Claim::default()
        }),
        launched,
        submitted_ms: 0,
    }
}

pub(crate) fn offer(
    number: u64,
    agent: u8,
    claim: &str,
    slots: u32,
    expires_in_ms: u64,
) -> fw::Offer {
    fw::Offer {
        id: Some(pb::OfferId { term: 1, number }),
        role: "dev".to_owned(),
        claim: claim.to_owned(),
        slots,
        agent_id: format!("00000000-0000-0000-0000-0000000000{agent:02x}"),
        node: format!("n{agent}"),
        resources: Some(pb::Resources {
            cpu_milli: 1_000 * u64::from(slots.max(1)),
            ..pb::Resources::default()
        }),
        expires_in_ms,
        ..fw::Offer::default()
    }
}

/// The reply to an accept, with one code for all of its launches.
pub(crate) fn accepted(revision: u64, count: usize, code: &str) -> fw::AcceptResponse {
    let launches = (1..).take(count).map(|grant_id| fw::LaunchVerdict {
        verdict: Some(verdict(code)),
        grant_id,
    });
    let launches = launches.collect();
    fw::AcceptResponse { revision, launches }
}

/// A refusal as the broker makes it.
pub(crate) fn refusal(grpc: tonic::Code, code: &str) -> Status {
    let details = ErrorDetails::with_error_info(code, "mete", HashMap::new());
    Status::with_error_details(grpc, "said so", details)
}

pub(crate) fn not_leader(leader: &str) -> Status {
    let metadata = HashMap::from([("leader_address".to_owned(), leader.to_owned())]);
    let details = ErrorDetails::with_error_info("NOT_LEADER", "mete", metadata);
    Status::with_error_details(tonic::Code::Unavailable, "said so", details)
}

#[derive(Clone)]
struct Service {
    attempts: mpsc::Sender<Attempt>,
    calls: mpsc::Sender<Call>,
    streams: watch::Receiver<bool>,
    unary_calls: Arc<AtomicU64>,
}

/// A listening broker, seen from the test.
#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) address: String,
    attempts: mpsc::Receiver<Attempt>,
    calls: mpsc::Receiver<Call>,
    /// Whether call streams are supported. Clearing it ends the open ones.
    pub(crate) streams: watch::Sender<bool>,
    unary_calls: Arc<AtomicU64>,
}

impl Broker {
    pub(crate) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (attempts, attempted) = mpsc::channel(64);
        let (calls, called) = mpsc::channel(64);
        let streams = watch::Sender::new(true);
        let unary_calls = Arc::<AtomicU64>::default();
        let service = Service {
            attempts,
            calls,
            streams: streams.subscribe(),
            unary_calls: Arc::clone(&unary_calls),
        };
        let service = FrameworkServiceServer::new(service).max_decoding_message_size(8 << 20);
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(TcpListenerStream::new(listener)),
        );
        Self {
            address,
            attempts: attempted,
            calls: called,
            streams,
            unary_calls,
        }
    }

    pub(crate) async fn attempt(&mut self) -> Attempt {
        soon("a subscription", self.attempts.recv())
            .await
            .expect("the server runs")
    }

    /// The number of calls that arrived as unary RPCs.
    pub(crate) fn unary_calls(&self) -> u64 {
        self.unary_calls.load(Ordering::Relaxed)
    }

    /// Asserts that no subscription is pending.
    pub(crate) fn assert_no_subscription(&mut self) {
        assert!(self.attempts.try_recv().is_err(), "unexpected subscription");
    }

    pub(crate) async fn call(&mut self) -> Call {
        soon("a call", self.calls.recv())
            .await
            .expect("the server runs")
    }

    /// Asserts that no call is pending.
    pub(crate) fn assert_no_call(&mut self) {
        if let Ok(call) = self.calls.try_recv() {
            panic!("unexpected call {}", call.name());
        }
    }

    /// Waits up to `time` for a call and refuses it with `BUSY`.
    pub(crate) async fn refuse_for(&mut self, time: Duration) {
        if let Ok(Some(call)) = tokio::time::timeout(time, self.calls.recv()).await {
            call.fail(refusal(tonic::Code::ResourceExhausted, "BUSY"));
        }
    }

    pub(crate) fn config(&self) -> SessionConfig {
        SessionConfig::new(vec![self.address.clone()], "hello", "dev")
    }

    /// Opens a session and waits until it is connected.
    pub(crate) async fn connected(&mut self) -> (Session, Events, Stream) {
        self.connected_with(fw::Snapshot::default()).await
    }

    pub(crate) async fn connected_with(
        &mut self,
        snapshot: fw::Snapshot,
    ) -> (Session, Events, Stream) {
        let (session, mut events) = Session::open(self.config()).expect("a good configuration");
        let stream = self.attempt().await.serve_with(1, snapshot, 1).await;
        let event = next(&mut events).await;
        assert!(matches!(event, Event::Connected(_)), "{event:?}");
        (session, events, stream)
    }
}

pub(crate) async fn next(events: &mut Events) -> Event {
    soon("an event", events.next())
        .await
        .expect("the session stands")
}

/// Declares a claim in the background, so that the test can answer the call.
pub(crate) fn spawn_want(
    session: &Session,
    id: &'static str,
    claim: Claim,
) -> JoinHandle<mete_sdk::Result<()>> {
    let session = session.clone();
    tokio::spawn(async move { session.want(id, claim).await })
}

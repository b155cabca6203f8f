//! A proxy between frameworks and the master that forwards all traffic and injects [`Faults`].

use std::future::Future;
use std::sync::Arc;

use mete_broker::rpc::status;
use mete_proto::call_stream::Answers;
use mete_proto::framework::v1::framework_service_client::FrameworkServiceClient;
use mete_proto::framework::v1::framework_service_server::FrameworkService;
use mete_proto::framework::v1::{self as fw, event::Event};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::faults::{Faults, Method, SnapshotFilter};

/// Maximum buffered events per framework.
const EVENT_BUFFER: usize = 1_024;

#[derive(Clone, Debug)]
pub(crate) struct Proxy {
    pub(crate) broker: FrameworkServiceClient<Channel>,
    pub(crate) faults: Faults,
}

impl Proxy {
    async fn forward_call<T, F>(
        &self,
        method: Method,
        send: impl Fn() -> F,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.faults.while_silent().await;
        let injected = self.faults.next_call_faults(method);
        if !injected.delay.is_zero() {
            tokio::time::sleep(injected.delay).await;
        }
        if let Some(code) = injected.refuse {
            return Err(status::refuse(code, "injected fault: call refused"));
        }
        if injected.lose_request {
            return Err(Status::unavailable("injected fault: request lost"));
        }
        let mut answer = send().await;
        if injected.twice {
            answer = send().await;
        }
        self.faults.while_silent().await;
        if injected.lose_reply {
            return Err(Status::unavailable("injected fault: reply lost"));
        }
        answer
    }
}

macro_rules! proxied {
    ($($method:ident $name:ident $request:ident $answer:ident $note:ident $($sent:ident)?;)*) => {
        #[tonic::async_trait]
        impl FrameworkService for Proxy {
            type SubscribeStream = ReceiverStream<Result<fw::Event, Status>>;
            type CallsStream = Answers<Self>;

            /// Forwards each call as a unary RPC, so that faults apply to it individually.
            async fn calls(
                &self,
                request: Request<Streaming<fw::Call>>,
            ) -> Result<Response<Self::CallsStream>, Status> {
                let service = Arc::new(self.clone());
                let answers = Answers::new(service, request.into_inner(), std::future::pending());
                Ok(Response::new(answers))
            }

            async fn subscribe(
                &self,
                request: Request<fw::SubscribeRequest>,
            ) -> Result<Response<Self::SubscribeStream>, Status> {
                self.faults.record_subscribe(request.get_ref());
                self.faults.while_silent().await;
                let mut broker = self.broker.clone();
                let mut request = request.into_inner();
                let resume = request.resume_revision;
                request.resume_revision = self.faults.resume_revision(resume);
                let stream = broker.subscribe(request).await?.into_inner();
                let (sender, receiver) = mpsc::channel(EVENT_BUFFER);
                let faults = self.faults.clone();
                mete_client::spawn(forward(stream, sender, faults, resume));
                Ok(Response::new(ReceiverStream::new(receiver)))
            }

            async fn record_time_limit(
                &self,
                request: Request<fw::RecordTimeLimitRequest>,
            ) -> Result<Response<fw::RecordTimeLimitResponse>, Status> {
                self.faults.while_silent().await;
                self.broker.clone().record_time_limit(request.into_inner()).await
            }

            async fn set_preemption_cost(
                &self,
                request: Request<fw::SetPreemptionCostRequest>,
            ) -> Result<Response<fw::SetPreemptionCostResponse>, Status> {
                self.faults.while_silent().await;
                self.broker.clone().set_preemption_cost(request.into_inner()).await
            }

            $(async fn $method(
                &self,
                request: Request<fw::$request>,
            ) -> Result<Response<fw::$answer>, Status> {
                let request = request.into_inner();
                let answer = self
                    .forward_call(Method::$name, || {
                        let mut broker = self.broker.clone();
                        $($sent(&request, &self.faults);)?
                        let request = request.clone();
                        async move { broker.$method(request).await }
                    })
                    .await;
                if let Ok(answer) = &answer {
                    $note(&request, answer.get_ref(), &self.faults);
                }
                answer
            })*
        }
    };
}

// The last columns record a call: when its reply is delivered, and optionally when it is forwarded.
proxied! {
    update_demand UpdateDemand UpdateDemandRequest UpdateDemandResponse nothing;
    accept Accept AcceptRequest AcceptResponse accepted;
    grant Grant GrantRequest GrantResponse granted;
    view View ViewRequest ViewResponse nothing;
    decline Decline DeclineRequest DeclineResponse nothing;
    suppress Suppress SuppressRequest SuppressResponse nothing;
    revive Revive ReviveRequest ReviveResponse nothing;
    update_framework UpdateFramework UpdateFrameworkRequest UpdateFrameworkResponse nothing;
    kill Kill KillRequest KillResponse nothing;
    resize Resize ResizeRequest ResizeResponse nothing;
    answer_reclaim AnswerReclaim AnswerReclaimRequest AnswerReclaimResponse nothing;
    acknowledge Acknowledge AcknowledgeRequest AcknowledgeResponse nothing acknowledged;
    reconcile Reconcile ReconcileRequest ReconcileResponse nothing;
    store_get StoreGet StoreGetRequest StoreGetResponse nothing;
    store_list StoreList StoreListRequest StoreListResponse nothing;
    store_write StoreWrite StoreWriteRequest StoreWriteResponse nothing;
    teardown Teardown TeardownRequest TeardownResponse nothing torn_down;
}

/// The recorder for calls that do not affect task states.
fn nothing<R, A>(_: &R, _: &A, _: &Faults) {}

fn accepted(request: &fw::AcceptRequest, answer: &fw::AcceptResponse, faults: &Faults) {
    record_launches(&request.header, &request.launches, &answer.launches, faults);
}

fn granted(request: &fw::GrantRequest, answer: &fw::GrantResponse, faults: &Faults) {
    record_launches(&request.header, &request.launches, &answer.launches, faults);
}

fn record_launches(
    header: &Option<fw::CallHeader>,
    launches: &[fw::Launch],
    verdicts: &[fw::LaunchVerdict],
    faults: &Faults,
) {
    let header = header.clone().unwrap_or_default();
    for (launch, verdict) in launches.iter().zip(verdicts) {
        let verdict = verdict.verdict.as_ref();
        if verdict.is_some_and(|verdict| verdict.code == "OK") {
            faults.record_grant(&header.framework_id, launch.run.as_ref());
        }
    }
}

fn torn_down(request: &fw::TeardownRequest, faults: &Faults) {
    faults.record_teardown(request.header.clone().unwrap_or_default().framework_id);
}

fn acknowledged(request: &fw::AcknowledgeRequest, faults: &Faults) {
    let header = request.header.clone().unwrap_or_default();
    faults.record_acknowledged(&header.framework_id, &request.items);
}

async fn forward(
    mut stream: Streaming<fw::Event>,
    sender: mpsc::Sender<Result<fw::Event, Status>>,
    faults: Faults,
    resume: u64,
) {
    let mut drops = faults.drops();
    let mut replays = faults.replays();
    let mut framework = String::new();
    let mut filter = SnapshotFilter::default();
    loop {
        let message = tokio::select! {
            message = stream.message() => message,
            dropped = drops.changed() => {
                if dropped.is_ok() {
                    let _ = sender.send(Err(Status::unavailable("injected disconnect"))).await;
                }
                return;
            }
            Ok(()) = replays.changed() => {
                for event in faults.statuses_to_replay(&framework) {
                    if sender.send(Ok(event)).await.is_err() {
                        return;
                    }
                }
                continue;
            }
            () = sender.closed() => return,
        };
        faults.while_silent().await;
        let mut event = match message {
            Ok(Some(event)) => event,
            Ok(None) => return,
            Err(status) => {
                let _ = sender.send(Err(status)).await;
                return;
            }
        };
        if let Some(Event::Subscribed(hello)) = &event.event {
            framework.clone_from(&hello.framework_id);
        }
        // Record the event before it is filtered.
        faults.record_event(&framework, &event);
        let is_status = matches!(event.event, Some(Event::Status(_)));
        filter.apply(&faults, &framework, &mut event, resume);
        if is_status {
            faults.save_for_replay(&framework, &event);
            let delay = faults.update_delay();
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
        }
        if is_status && faults.duplicates() && sender.send(Ok(event.clone())).await.is_err() {
            return;
        }
        if sender.send(Ok(event)).await.is_err() {
            return;
        }
    }
}

impl SnapshotFilter {
    /// Records and filters the events of a stream's initial snapshot.
    fn apply(&mut self, faults: &Faults, framework: &str, event: &mut fw::Event, resume: u64) {
        match &mut event.event {
            Some(Event::Subscribed(hello)) => {
                *self = faults.begin_snapshot(hello, resume);
            }
            Some(Event::Snapshot(page)) => self.filter_page(page),
            Some(Event::SnapshotEnd(end)) => {
                faults.end_snapshot(framework, std::mem::take(self), end.revision);
            }
            Some(
                Event::Status(_)
                | Event::Offers(_)
                | Event::Rescinded(_)
                | Event::AgentChanged(_)
                | Event::RunsReplaceable(_)
                | Event::Reclaim(_)
                | Event::Heartbeat(_)
                | Event::Moved(_),
            )
            | None => {}
        }
    }
}

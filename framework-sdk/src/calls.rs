//! Numbers calls in order and retries each with the same number until it is answered.
//!
//! A numbered call runs in its own task, so a cancelled caller leaves no gap in the sequence. A
//! temporarily refused call keeps its position: later calls that have not been sent wait for its
//! answer. Reads and acknowledgements need neither ordering nor deduplication and use number 0.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mete_model::Code;
use mete_proto::framework::v1::{self as fw, CallHeader, answer, call};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use crate::client::{Advice, advise};
use crate::core::{Core, Link, backoff};
use crate::error::{Error, Reason, Result};

/// The timeout before a call is resent. The master holds a call for at most 2 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a call that passed its deadline has to report it.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(50);

/// A request of the framework service that carries a header.
pub(crate) trait Call: Clone + Send + Sync + 'static {
    type Answer: Send + 'static;
    const NAME: &'static str;
    /// Takes part in the order of calls.
    const NUMBERED: bool;

    fn send(
        self,
        link: &Link,
        header: CallHeader,
    ) -> impl Future<Output = Result<Self::Answer, tonic::Status>> + Send;
}

macro_rules! calls {
    ($(
        $request:ident => $answer:ident, $method:ident, $numbered:literal $(, $stream:ident)?;
    )*) => {$(
        impl Call for fw::$request {
            type Answer = fw::$answer;
            const NAME: &'static str = stringify!($method);
            const NUMBERED: bool = $numbered;

            async fn send(
                mut self,
                link: &Link,
                header: CallHeader,
            ) -> Result<Self::Answer, tonic::Status> {
                self.header = Some(header);
                $(if let Some(calls) = link.calls.get()
                    && calls.accepts(self.encoded_len())
                {
                    let request = call::Request::$stream(self);
                    let answer::Response::$stream(answer) = calls.invoke(request).await? else {
                        return Err(tonic::Status::internal("the master's response type does not match the request type"));
                    };
                    return Ok(answer);
                })?
                let response = link.client.clone().$method(self).await;
                response.map(tonic::Response::into_inner)
            }
        }
    )*};
}

// The last column is the call's variant on the call stream. Reads use unary RPCs because their
// answers are large. So do two rare calls.
calls! {
    UpdateDemandRequest => UpdateDemandResponse, update_demand, true, UpdateDemand;
    AcceptRequest => AcceptResponse, accept, true, Accept;
    GrantRequest => GrantResponse, grant, true, Grant;
    DeclineRequest => DeclineResponse, decline, true, Decline;
    SuppressRequest => SuppressResponse, suppress, true, Suppress;
    ReviveRequest => ReviveResponse, revive, true, Revive;
    UpdateFrameworkRequest => UpdateFrameworkResponse, update_framework, true, UpdateFramework;
    KillRequest => KillResponse, kill, true, Kill;
    ResizeRequest => ResizeResponse, resize, true, Resize;
    RecordTimeLimitRequest => RecordTimeLimitResponse, record_time_limit, true;
    SetPreemptionCostRequest => SetPreemptionCostResponse, set_preemption_cost, true;
    AnswerReclaimRequest => AnswerReclaimResponse, answer_reclaim, true, AnswerReclaim;
    StoreWriteRequest => StoreWriteResponse, store_write, true, StoreWrite;
    TeardownRequest => TeardownResponse, teardown, true, Teardown;
    AcknowledgeRequest => AcknowledgeResponse, acknowledge, false, Acknowledge;
    ViewRequest => ViewResponse, view, false;
    ReconcileRequest => ReconcileResponse, reconcile, false;
    StoreGetRequest => StoreGetResponse, store_get, false;
    StoreListRequest => StoreListResponse, store_list, false;
}

/// A pending answer. Dropping it does not cancel the call.
#[derive(Debug)]
pub(crate) struct Pending<T>(oneshot::Receiver<Result<T>>);

impl<T> Future for Pending<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(cx)
            .map(|answer| answer.unwrap_or(Err(Error::Closed)))
    }
}

/// A slot in the window of unanswered calls.
#[derive(Debug)]
pub(crate) struct WindowPermit {
    _held: OwnedSemaphorePermit,
}

/// Waits while the window is full.
pub(crate) async fn acquire_permit(core: &Core) -> Result<WindowPermit> {
    let permit = Arc::clone(&core.window).acquire_owned().await;
    permit
        .map(|_held| WindowPermit { _held })
        .map_err(|_| Error::Closed)
}

/// Assigns the call its number and starts it.
pub(crate) fn start<C: Call>(
    core: &Arc<Core>,
    permit: WindowPermit,
    call: C,
) -> Pending<C::Answer> {
    start_until(core, permit, call, None)
}

fn start_until<C: Call>(
    core: &Arc<Core>,
    permit: WindowPermit,
    call: C,
    deadline: Option<Instant>,
) -> Pending<C::Answer> {
    let number = if C::NUMBERED {
        core.numbers().take()
    } else {
        0
    };
    let (sender, pending) = oneshot::channel();
    let core = Arc::clone(core);
    mete_client::spawn(async move {
        let answer = send_with_retries(&core, call, number, deadline).await;
        core.close_number(number);
        drop(permit);
        // The caller may have stopped waiting. The call has taken effect regardless.
        let _ = sender.send(answer);
    });
    Pending(pending)
}

/// Queues the call in order. Waits only while the window is full.
pub(crate) async fn submit<C: Call>(core: &Arc<Core>, call: C) -> Result<Pending<C::Answer>> {
    Ok(start(core, acquire_permit(core).await?, call))
}

/// Sends the call and waits for its answer.
pub(crate) async fn invoke<C: Call>(core: &Arc<Core>, call: C) -> Result<C::Answer> {
    if C::NUMBERED {
        submit(core, call).await?.await
    } else {
        send_with_retries(core, call, 0, None).await
    }
}

/// Like [`invoke`] for a numbered call, with a timeout. A call that certainly had no effect by then
/// is abandoned. One whose outcome is unknown keeps being retried.
pub(crate) async fn invoke_within<C: Call>(
    core: &Arc<Core>,
    call: C,
    timeout: Duration,
) -> Result<C::Answer> {
    let deadline = Instant::now() + timeout;
    let Ok(permit) = tokio::time::timeout_at(deadline, acquire_permit(core)).await else {
        let detail = "too many calls are waiting for answers";
        return Err(Error::Unavailable(Reason::new(Code::Busy, detail)));
    };
    let mut pending = start_until(core, permit?, call, Some(deadline));
    // Give the call time to report its own timeout. If it does not, its outcome is unknown.
    match tokio::time::timeout_at(deadline + CANCEL_TIMEOUT, &mut pending).await {
        Ok(answer) => answer,
        Err(_late) => {
            let detail = format!(
                "no answer within {timeout:?}; the call may have taken effect, or may still \
                     do so"
            );
            Err(Error::Unavailable(Reason::new(Code::Unknown, detail)))
        }
    }
}

/// The retry state of an unanswered call.
struct Attempts {
    deadline: Option<Instant>,
    /// An attempt may have had its effect although its answer is lost.
    may_have_applied: bool,
    last_reason: Reason,
}

impl Attempts {
    /// Awaits `future`. Fails at the deadline, unless an attempt may have taken effect.
    async fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        match self.deadline.filter(|_| !self.may_have_applied) {
            None => Ok(future.await),
            Some(deadline) => tokio::time::timeout_at(deadline, future)
                .await
                .map_err(|_late| Error::Unavailable(self.last_reason.clone())),
        }
    }
}

async fn send_with_retries<C: Call>(
    core: &Core,
    call: C,
    number: u64,
    deadline: Option<Instant>,
) -> Result<C::Answer> {
    let mut backoff = backoff();
    let mut newer_than = 0;
    let mut attempts = Attempts {
        deadline,
        may_have_applied: false,
        last_reason: Reason::new(Code::NoLeader, "no leading master could be reached"),
    };
    loop {
        if attempts.wait(core.wait_for_turn(number)).await.is_err() {
            // The call was never sent, so report why the earlier call blocks it.
            let why = core.blocking_reason().unwrap_or(attempts.last_reason);
            return Err(Error::Unavailable(why));
        }
        let link = attempts.wait(core.link_after(newer_than)).await??;
        let status = tokio::select! {
            answer = call.clone().send(&link, header(core, &link, number)) => {
                match answer {
                    Ok(answer) => return Ok(answer),
                    Err(status) => status,
                }
            }
            () = core.link_lost(link.generation) => {
                attempts.may_have_applied = true;
                newer_than = link.generation;
                continue;
            }
            () = tokio::time::sleep(ANSWER_TIMEOUT) => {
                tonic::Status::deadline_exceeded("the master did not answer in time")
            }
        };
        match advise(&status) {
            Advice::Elsewhere(leader) => {
                core.redirect(link.generation, leader);
                newer_than = link.generation;
            }
            Advice::Later { after, reason } => {
                tracing::debug!(call = C::NAME, number, %reason, "call will be sent again");
                attempts.may_have_applied |= !had_no_effect(&reason);
                core.refuse_number(number, &reason);
                core.report_failure(link.generation, &reason);
                attempts.last_reason = reason;
                let pause = backoff.next_delay().max(after);
                attempts
                    .wait(async {
                        tokio::select! {
                            () = tokio::time::sleep(pause) => {}
                            () = core.link_lost(link.generation) => backoff.reset(),
                        }
                    })
                    .await?;
            }
            Advice::No(error) => {
                if error.is_final() {
                    core.close(error.clone());
                }
                return Err(error);
            }
        }
    }
}

/// Whether a temporary refusal implies that the call had no effect.
fn had_no_effect(reason: &Reason) -> bool {
    matches!(
        reason.known_code(),
        Some(Code::Busy | Code::CallGap | Code::NoLeader | Code::NotLeader)
    )
}

/// Rebuilt for each attempt, because `answered` may have advanced and closed a gap.
fn header(core: &Core, link: &Link, number: u64) -> CallHeader {
    CallHeader {
        framework_id: link.identity.framework_id.clone(),
        incarnation: link.identity.incarnation,
        call: number,
        answered: core.numbers().answered(),
    }
}

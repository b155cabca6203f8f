//! The loop that calls a framework's handlers, one at a time.

use std::collections::HashSet;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use mete_common::Backoff;
use mete_model::RunId;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::redelivery::Held;
use crate::accept::LaunchVerdict;
use crate::core::backoff;
use crate::error::{Error, Result};
use crate::event::{Connected, Event};
use crate::event_stream::Events;
use crate::framework::Framework;
use crate::offer::Offer;
use crate::offers::Offers;
use crate::session::Session;
use crate::task::TaskUpdate;
use crate::warnings::print_without_logger;

const MAX_UPDATE_BATCH: usize = 4_096;

const MAX_QUEUED_REFUSALS: usize = 1_024;

/// How long a handler may keep running after a stop request.
const HANDLER_STOP_TIMEOUT: Duration = Duration::from_secs(5);

enum Outcome {
    Done,
    Failed,
    Panicked,
}

pub(super) struct Handlers<F> {
    framework: F,
    session: Session,
    events: Events,
    held: Held,
    refusals: mpsc::Receiver<Vec<LaunchVerdict>>,
    refused: mpsc::Sender<Vec<LaunchVerdict>>,
    tick: Option<Interval>,
    /// The snapshot to deliver and when to try. No other event is delivered before it.
    connecting: Option<(Connected, Instant)>,
    /// `connected` has succeeded. No other handler runs before that, since it might launch a task
    /// that already runs.
    has_connected: bool,
    /// The delay before `connected` is called again after an error or a panic.
    backoff: Backoff,
}

impl<F: Framework> Handlers<F> {
    pub(super) fn new(
        framework: F,
        session: Session,
        events: Events,
        tick: Option<Duration>,
    ) -> Self {
        let (refused, refusals) = mpsc::channel(MAX_QUEUED_REFUSALS);
        let tick = tick.map(|every| {
            let mut interval = tokio::time::interval_at(Instant::now() + every, every);
            interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
            interval
        });
        Self {
            framework,
            session,
            events,
            held: Held::default(),
            refusals,
            refused,
            tick,
            connecting: None,
            has_connected: false,
            backoff: backoff(),
        }
    }

    pub(super) async fn run(mut self, stop: impl Future<Output = ()> + Send) -> Result<()> {
        let mut stop = pin!(stop);
        let session = self.session.clone();
        // Dropping the runner must not leave an unread stream open.
        let _ended = SeverOnDrop(session.clone());
        let closed = loop {
            let step = tokio::select! {
                biased;
                () = &mut stop => {
                    session.disconnect().await;
                    return Ok(());
                }
                step = self.wait() => step,
            };
            let mut handling = pin!(self.handle(step));
            let outcome = tokio::select! {
                biased;
                outcome = &mut handling => outcome,
                () = &mut stop => {
                    // Let the handler finish, but do not let it block shutdown.
                    let _ = tokio::time::timeout(HANDLER_STOP_TIMEOUT, &mut handling).await;
                    session.disconnect().await;
                    return Ok(());
                }
            };
            if let Some(error) = outcome {
                break error;
            }
            let fatal = session.core.fatal.lock().take();
            if let Some(error) = fatal {
                session.disconnect().await;
                break error;
            }
        };
        let ended_by_us = session.core.teardown_requested() && matches!(closed, Error::TornDown);
        if ended_by_us || matches!(closed, Error::Closed) {
            Ok(())
        } else {
            Err(closed)
        }
    }

    /// Waits for the next step. Cancel safe.
    async fn wait(&mut self) -> Step {
        let due = self.held.next_due();
        let connect_due = self.connecting.as_ref().map(|(_, due)| *due);
        let core = std::sync::Arc::clone(&self.session.core);
        if connect_due.is_some() {
            return tokio::select! {
                () = until(connect_due) => Step::Connect,
                why = core.until_closed() => Step::Event(Some(Event::Closed(why))),
            };
        }
        tokio::select! {
            event = self.events.next() => Step::Event(event),
            Some(launches) = self.refusals.recv() => Step::Refused(launches),
            () = until(due) => Step::Due,
            () = next_tick(&mut self.tick), if self.has_connected => Step::Tick,
            () = core.wake.notified(), if self.has_connected => Step::Tick,
        }
    }

    /// Runs a step. Returns the error if the session has closed.
    async fn handle(&mut self, step: Step) -> Option<Error> {
        match step {
            Step::Event(None) => return Some(self.session.closed().unwrap_or(Error::Closed)),
            Step::Event(Some(Event::Closed(error))) => return Some(error),
            Step::Event(Some(event)) => self.event(event).await,
            Step::Connect => self.connect().await,
            Step::Refused(launches) => self.launches_refused(launches).await,
            Step::Due => {
                let due = self.held.due();
                self.updates(due, true).await;
            }
            Step::Tick => {
                let call = self.framework.tick(&self.session);
                let outcome = call_handler("tick", call).await;
                self.recover_from_panic(&outcome);
            }
        }
        None
    }

    async fn event(&mut self, event: Event) {
        let session = &self.session;
        let outcome = match event {
            Event::Connected(connected) => {
                self.connecting = Some((connected, Instant::now()));
                return self.connect().await;
            }
            Event::Offers(offers) => return self.offers(offers).await,
            Event::Update(update) => {
                let mut updates = vec![update];
                updates.append(&mut self.events.ready_updates(MAX_UPDATE_BATCH - 1));
                let ready = self.held.pass(updates);
                return self.updates(ready, false).await;
            }
            Event::Rescinded(rescinded) => {
                call_handler("rescinded", self.framework.rescinded(session, rescinded)).await
            }
            Event::AgentChanged(change) => {
                call_handler(
                    "agent_changed",
                    self.framework.agent_changed(session, change),
                )
                .await
            }
            Event::Replaceable(runs) => {
                call_handler("replaceable", self.framework.replaceable(session, runs)).await
            }
            Event::Reclaim(notice) => {
                call_handler("reclaim", self.framework.reclaim(session, notice)).await
            }
            Event::Waiting(waiting) => {
                call_handler("waiting", self.framework.waiting(session, waiting)).await
            }
            Event::Disconnected(why) => {
                tracing::info!(framework = session.name(), why, "stream lost; reconnecting");
                call_handler("disconnected", self.framework.disconnected(session, why)).await
            }
            Event::Ownership(_) | Event::Closed(_) => return,
        };
        self.recover_from_panic(&outcome);
    }

    /// Calls `connected` once, and schedules a retry if it fails.
    async fn connect(&mut self) {
        let Some((connected, _)) = self.connecting.take() else {
            return;
        };
        let call = self.framework.connected(&self.session, connected.clone());
        match call_handler("connected", call).await {
            Outcome::Done => {
                self.has_connected = true;
                self.backoff.reset();
            }
            Outcome::Failed | Outcome::Panicked => {
                self.connecting = Some((connected, Instant::now() + self.backoff.next_delay()));
            }
        }
    }

    async fn offers(&mut self, offers: Vec<Offer>) {
        let mut offers = Offers::new(&self.session, offers);
        let began = Instant::now();
        let outcome =
            call_handler("offers", self.framework.offers(&self.session, &mut offers)).await;
        warn_if_slow(&offers, began);
        match outcome {
            Outcome::Done => {}
            Outcome::Failed => offers.decline_briefly("the framework's handler failed"),
            Outcome::Panicked => {
                offers.forget_launches();
                offers.decline_briefly("the framework's handler panicked");
            }
        }
        self.recover_from_panic(&outcome);
        // A closed session is reported by its own event.
        let Ok(submitted) = offers.submit().await else {
            return;
        };
        if !submitted.unsent.is_empty() {
            self.launches_refused(submitted.unsent).await;
        }
        for accepting in submitted.accepting {
            let refused = self.refused.clone();
            mete_client::spawn(async move {
                let not_granted: Vec<LaunchVerdict> = accepting
                    .verdicts()
                    .await
                    .into_iter()
                    .filter(|verdict| verdict.outcome.is_err())
                    .collect();
                if !not_granted.is_empty() {
                    // The runner may have ended meanwhile.
                    let _ = refused.send(not_granted).await;
                }
            });
        }
    }

    async fn launches_refused(&mut self, launches: Vec<LaunchVerdict>) {
        for verdict in &launches {
            if let Err(reason) = &verdict.outcome {
                tracing::debug!(run = %verdict.run, %reason, "launch not granted");
            }
        }
        let call = self.framework.refused(&self.session, launches);
        let outcome = call_handler("refused", call).await;
        self.recover_from_panic(&outcome);
    }

    /// Delivers updates, acknowledges the handled ones and holds the rest for redelivery.
    async fn updates(&mut self, updates: Vec<TaskUpdate>, is_redelivery: bool) {
        if updates.is_empty() {
            return;
        }
        let runs: Vec<RunId> = distinct_runs(&updates);
        let call = self.framework.updates(&self.session, updates.clone());
        let outcome = call_handler("update", call).await;
        let failed = match outcome {
            Outcome::Done => {
                let done = updates.iter().map(|update| (update.run(), update.sequence));
                self.session.acknowledge_all(done);
                Vec::new()
            }
            Outcome::Failed | Outcome::Panicked => {
                let view = self.session.core.view();
                updates
                    .into_iter()
                    .filter(|update| !view.is_handled(&update.run(), update.sequence))
                    .collect()
            }
        };
        if is_redelivery {
            self.held.finish_retry(&runs, failed);
        } else {
            self.held.hold(failed);
        }
        self.recover_from_panic(&outcome);
    }

    fn recover_from_panic(&mut self, outcome: &Outcome) {
        if matches!(outcome, Outcome::Panicked) {
            // The framework's state may be inconsistent, so deliver a new snapshot.
            let connected = Connected {
                resumed: true,
                snapshot: self.session.snapshot(),
            };
            self.connecting = Some((connected, Instant::now() + self.backoff.next_delay()));
        }
    }
}

/// Closes the session however the runner ends. It has no effect after a graceful shutdown.
struct SeverOnDrop(Session);

impl Drop for SeverOnDrop {
    fn drop(&mut self) {
        self.0.sever();
    }
}

enum Step {
    Event(Option<Event>),
    Connect,
    Refused(Vec<LaunchVerdict>),
    Due,
    Tick,
}

fn distinct_runs(updates: &[TaskUpdate]) -> Vec<RunId> {
    let mut seen = HashSet::new();
    let runs = updates.iter().map(TaskUpdate::run);
    runs.filter(|run| seen.insert(run.clone())).collect()
}

async fn until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

async fn next_tick(tick: &mut Option<Interval>) {
    match tick {
        Some(tick) => {
            tick.tick().await;
        }
        None => std::future::pending().await,
    }
}

/// Awaits a handler, catching and logging an error or panic.
async fn call_handler(name: &str, call: impl Future<Output = Result<()>>) -> Outcome {
    let mut call = pin!(call);
    let outcome = std::future::poll_fn(|cx| {
        match std::panic::catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(cx))) {
            Ok(Poll::Ready(result)) => Poll::Ready(Ok(result)),
            Ok(Poll::Pending) => Poll::Pending,
            Err(panic) => Poll::Ready(Err(panic_text(&*panic))),
        }
    })
    .await;
    match outcome {
        Ok(Ok(())) => Outcome::Done,
        Ok(Err(error)) => {
            // A closed session fails every handler. The runner reports that once, on exit.
            if !error.is_final() {
                tracing::warn!(handler = name, %error, "handler failed");
                print_without_logger(&format!("the {name} handler failed: {error}"));
            }
            Outcome::Failed
        }
        Err(panic) => {
            tracing::error!(
                handler = name,
                panic,
                "handler panicked; tasks keep running"
            );
            Outcome::Panicked
        }
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "non-string panic payload".to_owned())
}

/// Warns when a handler has used most of its offers' lifetime.
fn warn_if_slow(offers: &Offers, began: Instant) {
    let Some(deadline) = offers.first_deadline() else {
        return;
    };
    let lifetime = deadline.saturating_duration_since(began);
    let took = began.elapsed();
    if took * 5 >= lifetime * 4 && !lifetime.is_zero() {
        tracing::warn!(
            took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            life_ms = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX),
            "the offers handler used most of the offers' lifetime"
        );
    }
}

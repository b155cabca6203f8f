//! The executor's gRPC stream to the batch framework, with reconnection and heartbeats.
//!
//! Results are numbered and kept until the framework acknowledges them. Each new stream starts with
//! the current task and all unacknowledged results, so delivery is at least once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mete_proto::batch::v1::attach_request::What as Up;
use mete_proto::batch::v1::attach_response::What as Down;
use mete_proto::batch::v1::executor_service_client::ExecutorServiceClient;
use mete_proto::batch::v1::{
    Assigned, AttachRequest, AttachResponse, Heartbeat, Ready, RunTask, SetTimeout, TaskResult,
};
use mete_sdk::client::reason_of;
use mete_sdk::model::Code;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::Connect;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// An idle executor exits after this long without contact with the framework.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(600);

/// An instruction from the framework.
#[derive(Debug)]
pub(super) enum Order {
    Run(RunTask),
    Abandon(Assigned),
    SetTimeout(SetTimeout),
    Leave,
}

#[derive(Debug, Default)]
struct Outbox {
    work: Option<Assigned>,
    work_since: Option<Instant>,
    /// The program is not ready.
    loading: bool,
    /// Results that the framework has not acknowledged.
    results: VecDeque<TaskResult>,
    last: u64,
}

impl Outbox {
    /// The messages that a stream has not sent yet, given the last result number and `loading` flag
    /// that it sent. The flag goes first, because the framework answers a result with the next
    /// task.
    fn unsent(&self, sent: &mut u64, loading: &mut bool) -> Vec<Up> {
        let has_changed = std::mem::replace(loading, self.loading) != self.loading;
        let beat = has_changed.then_some(Up::Heartbeat(Heartbeat { loading: *loading }));
        let before = std::mem::replace(sent, self.last);
        let new = self.results.iter().filter(|result| result.number > before);
        beat.into_iter()
            .chain(new.cloned().map(Up::Result))
            .collect()
    }
}

/// Handle to the background task that maintains the stream.
#[derive(Debug)]
pub(super) struct Connection {
    changed: Arc<watch::Sender<()>>,
    outbox: Arc<Mutex<Outbox>>,
    tasks: JoinSet<()>,
}

impl Connection {
    /// Starts connecting, and returns the receiver of the framework's orders.
    pub(super) fn open(
        connect: Connect,
        own: Assigned,
        has_program: bool,
    ) -> (Self, mpsc::Receiver<Order>) {
        let (orders, receiver) = mpsc::channel(16);
        let changed = Arc::new(watch::Sender::new(()));
        let outbox = Arc::new(Mutex::new(Outbox {
            loading: has_program,
            ..Outbox::default()
        }));
        let stream_task = StreamTask {
            connect,
            own,
            changed: Arc::clone(&changed),
            outbox: Arc::clone(&outbox),
            orders,
            last_contact: Instant::now(),
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(stream_task.run());
        let connection = Self {
            changed,
            outbox,
            tasks,
        };
        (connection, receiver)
    }

    /// Reports whether the program is still loading.
    pub(super) fn loading(&self, loading: bool) {
        change(&self.outbox, |outbox| outbox.loading = loading);
        self.changed.send_replace(());
    }

    /// Queues a task's result for delivery.
    pub(super) fn result(&self, mut result: TaskResult) {
        change(&self.outbox, |outbox| {
            outbox.last += 1;
            result.number = outbox.last;
            outbox.work = None;
            outbox.results.push_back(result);
        });
        self.changed.send_replace(());
    }

    /// Waits until all results are acknowledged, also through an outage of the framework.
    pub(super) async fn flush(mut self) {
        let mut changed = self.changed.subscribe();
        let taken = changed.wait_for(|()| change(&self.outbox, |outbox| outbox.results.is_empty()));
        tokio::select! {
            _late = tokio::time::timeout(ORPHAN_TIMEOUT, taken) => {}
            _given_up = self.tasks.join_next() => {}
        }
    }
}

fn change<T>(outbox: &Mutex<Outbox>, change: impl FnOnce(&mut Outbox) -> T) -> T {
    change(&mut outbox.lock())
}

/// Whether the framework has no further use for this executor.
fn is_over(status: &Status) -> bool {
    let code = reason_of(status).code.parse::<Code>();
    matches!(code, Ok(Code::NotFound | Code::AlreadyTerminal))
}

struct StreamTask {
    connect: Connect,
    own: Assigned,
    changed: Arc<watch::Sender<()>>,
    outbox: Arc<Mutex<Outbox>>,
    orders: mpsc::Sender<Order>,
    /// The last contact with the framework.
    last_contact: Instant,
}

impl StreamTask {
    async fn run(mut self) {
        loop {
            let ended = self.stream().await;
            if ended.is_ok() {
                self.last_contact = Instant::now();
            }
            let is_idle = change(&self.outbox, |outbox| outbox.work.is_none());
            let is_orphaned = is_idle && self.last_contact.elapsed() > ORPHAN_TIMEOUT;
            if is_orphaned || ended.as_ref().is_err_and(is_over) {
                // The receiver may be gone already.
                drop(self.orders.send(Order::Leave).await);
                return;
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Opens one stream and serves it until it ends.
    async fn stream(&mut self) -> Result<(), Status> {
        let channel = (self.connect)().await;
        let channel = channel.ok_or_else(|| Status::unavailable("batch framework unreachable"))?;
        let (up, requests) = mpsc::channel(64);
        let request = |what| AttachRequest { what: Some(what) };
        let mut changes = self.changed.subscribe();
        let ready = change(&self.outbox, |outbox| Ready {
            task: self.own.task.clone(),
            attempt: self.own.attempt,
            work: outbox.work.clone(),
            work_elapsed_ms: outbox
                .work_since
                .and_then(|at| u64::try_from(at.elapsed().as_millis()).ok())
                .unwrap_or(0),
            results: outbox.results.iter().cloned().collect(),
            loading: outbox.loading,
            sets_timeout: true,
        });
        let mut sent = ready.results.last().map_or(0, |result| result.number);
        let mut loading = ready.loading;
        // The channel is new, so it cannot be full.
        let _ = up.try_send(request(Up::Ready(ready)));
        let mut client = ExecutorServiceClient::new(channel);
        let attached = client.attach(ReceiverStream::new(requests)).await;
        let mut down = attached?.into_inner();
        self.last_contact = Instant::now();
        let mut beat = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                message = down.message() => match message {
                    Ok(Some(message)) => self.receive(message).await,
                    Ok(None) => return Ok(()),
                    Err(status) => {
                        self.last_contact = Instant::now();
                        return Err(status);
                    }
                },
                // The sender lives as long as this does.
                _ = changes.changed() => {
                    let new = change(&self.outbox, |outbox| outbox.unsent(&mut sent, &mut loading));
                    for message in new {
                        if up.send(request(message)).await.is_err() {
                            return Ok(());
                        }
                    }
                }
                _ = beat.tick() => {
                    if up.send(request(Up::Heartbeat(Heartbeat { loading }))).await.is_err() {
                        return Ok(());
                    }
                }
            }
        }
    }

    async fn receive(&mut self, message: AttachResponse) {
        self.last_contact = Instant::now();
        let order = match message.what {
            Some(Down::Run(task)) => Some(Order::Run(task)),
            Some(Down::Abandon(abandon)) => abandon.work.map(Order::Abandon),
            Some(Down::SetTimeout(set)) => Some(Order::SetTimeout(set)),
            Some(Down::Leave(_)) => Some(Order::Leave),
            None => None,
        };
        change(&self.outbox, |outbox| {
            outbox
                .results
                .retain(|result| result.number > message.taken);
            if let Some(Order::Run(task)) = &order {
                outbox.work.clone_from(&task.work);
                outbox.work_since = Some(Instant::now());
            }
        });
        self.changed.send_replace(());
        if let Some(order) = order {
            // The receiver may be gone already.
            drop(self.orders.send(order).await);
        }
    }
}

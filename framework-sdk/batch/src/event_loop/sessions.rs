//! Connects executor streams to the queue: applies their events, and sends orders and
//! acknowledgements.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use mete_proto::batch::v1 as wire;
use mete_proto::batch::v1::attach_response::What;
use mete_sdk::RunId;
use tokio::sync::mpsc;

use super::EventLoop;
use crate::job::run_id;
use crate::sessions::Order;
use crate::shared::ExecutorEvent;

/// Group commit does not wait for a task that has already run longer than this.
const SHORT_TASK: Duration = Duration::from_millis(100);

struct ExecutorStream {
    stream: u64,
    sender: mpsc::Sender<wire::AttachResponse>,
    /// The number of the last result received; `acknowledged` is the last one acknowledged.
    received: u64,
    acknowledged: u64,
    /// When its current task was sent.
    task_sent_at: Option<Instant>,
}

/// The open streams, by executor.
#[derive(Default)]
pub(super) struct ExecutorStreams(HashMap<RunId, ExecutorStream>);

impl ExecutorStreams {
    /// Whether results wait to be stored and even more are expected soon.
    pub(super) fn expect_more(&self) -> bool {
        let waiting = self
            .0
            .values()
            .filter(|it| it.acknowledged < it.received)
            .count();
        let now = Instant::now();
        let task_sent_at = self.0.values().filter_map(|it| it.task_sent_at);
        waiting > 0
            && task_sent_at
                .filter(|at| now.duration_since(*at) < SHORT_TASK)
                .count()
                > waiting
    }
}

fn assigned(run: &RunId) -> Option<wire::Assigned> {
    Some(wire::Assigned {
        task: run.task.to_string(),
        attempt: run.attempt,
    })
}

fn wire_order(order: &Order) -> What {
    match order {
        Order::Run(run, input, timeout_ms) => What::Run(wire::RunTask {
            work: assigned(run),
            input: input.clone(),
            timeout_ms: *timeout_ms,
        }),
        Order::Abandon(run) => What::Abandon(wire::Abandon {
            work: assigned(run),
        }),
        Order::SetTimeout(run, timeout_ms) => What::SetTimeout(wire::SetTimeout {
            work: assigned(run),
            timeout_ms: *timeout_ms,
        }),
        Order::Leave => What::Leave(wire::Leave {}),
    }
}

impl EventLoop {
    /// Applies an executor's event to the queue.
    pub(super) fn on_executor_event(&mut self, run: RunId, stream: u64, event: ExecutorEvent) {
        let now = self.shared.now();
        match event {
            ExecutorEvent::Attached { ready, line, reply } => {
                let work = ready.work.as_ref();
                let work = work.and_then(|work| run_id(&work.task, work.attempt));
                let received = ready.results.iter().map(|result| result.number).max();
                let answer = self.shared.change(|queue| {
                    for result in &ready.results {
                        queue.result(&run, result, now);
                    }
                    let attached = queue.attach(&run, work, ready.work_elapsed_ms, now);
                    if attached.is_ok() {
                        queue.resend_timeout(&run);
                    }
                    attached.map(|()| queue.set_loading(&run, ready.loading, now))
                });
                if answer.is_ok() {
                    let line = ExecutorStream {
                        stream,
                        sender: line,
                        received: received.unwrap_or(0),
                        acknowledged: 0,
                        task_sent_at: None,
                    };
                    self.streams.0.insert(run, line);
                }
                let _caller_gone = reply.send(answer);
            }
            ExecutorEvent::Result(result) => {
                let line = self.streams.0.get_mut(&run);
                if let Some(line) = line.filter(|line| line.stream == stream) {
                    line.received = line.received.max(result.number);
                    line.task_sent_at = None;
                    self.shared.change(|queue| queue.result(&run, &result, now));
                }
            }
            ExecutorEvent::Loading(loading) => {
                if self
                    .streams
                    .0
                    .get(&run)
                    .is_some_and(|it| it.stream == stream)
                {
                    self.shared
                        .change(|queue| queue.set_loading(&run, loading, now));
                }
            }
            ExecutorEvent::Detached => {
                if self
                    .streams
                    .0
                    .get(&run)
                    .is_some_and(|line| line.stream == stream)
                {
                    self.disconnect(&run);
                }
            }
        }
    }

    fn disconnect(&mut self, run: &RunId) {
        self.streams.0.remove(run);
        let now = self.shared.now();
        self.shared.change(|queue| queue.detach(run, now));
    }

    /// Acknowledges stored results and sends orders. An executor whose buffer is full is
    /// disconnected, and reports its work when it reconnects.
    pub(super) fn dispatch(&mut self) {
        if self.streams.0.is_empty() {
            return;
        }
        let now = self.shared.now();
        let unstored = &self.unstored;
        let orders = self
            .shared
            .change(|queue| queue.dispatch(|number| unstored.contains(&number), now));
        let mut stalled = Vec::new();
        for (run, order) in orders {
            if let Some(line) = self.streams.0.get_mut(&run)
                && !line.send(Some(wire_order(&order)))
            {
                stalled.push(run);
            }
        }
        for (run, line) in &mut self.streams.0 {
            if line.acknowledged < line.received && !line.send(None) {
                stalled.push(run.clone());
            }
        }
        stalled.iter().for_each(|run| self.disconnect(run));
    }
}

impl ExecutorStream {
    fn send(&mut self, what: Option<What>) -> bool {
        self.acknowledged = self.received;
        if matches!(what, Some(What::Run(_))) {
            self.task_sent_at = Some(Instant::now());
        }
        let response = wire::AttachResponse {
            taken: self.acknowledged,
            what,
        };
        self.sender.try_send(response).is_ok()
    }
}

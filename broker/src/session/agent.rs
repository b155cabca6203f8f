//! The queue of messages to one agent.
//!
//! Every message can be recomputed from the state (starts, kills) or is harmless to lose (forgets,
//! heartbeats, and discards if the stream ends with them). A full queue drops the message and
//! remembers that, so the event loop resends what is outstanding once the queue drains.

use std::collections::VecDeque;

use mete_proto::agent::v1::{MasterMessage, Redirect, master_message::Message};

use super::outbox::{Outbox, Popped, Queue};

/// The outbox of one agent's stream.
pub type AgentOutbox = Outbox<AgentQueue>;

/// Messages for one agent, in order, bounded by bytes.
#[derive(Debug)]
pub struct AgentQueue {
    waiting: VecDeque<(Message, usize)>,
    bytes: usize,
    max_bytes: usize,
    lagging: bool,
    drained: bool,
    ended: bool,
}

impl AgentQueue {
    /// An empty queue for at most `max_bytes`.
    #[must_use]
    pub fn new(max_bytes: usize) -> Self {
        Self {
            waiting: VecDeque::new(),
            bytes: 0,
            max_bytes,
            lagging: false,
            drained: false,
            ended: false,
        }
    }

    /// Queues the stream's first messages, ignoring the byte limit: they cannot be recomputed, and
    /// the agent's hello bounds them.
    pub fn open(&mut self, messages: impl IntoIterator<Item = Message>) {
        if self.ended {
            return;
        }
        for message in messages {
            let bytes = message.encoded_len();
            self.bytes = self.bytes.saturating_add(bytes);
            self.waiting.push_back((message, bytes));
        }
    }

    /// Queues a message; false if there was no space and it was dropped.
    pub fn push(&mut self, message: Message) -> bool {
        if self.ended {
            return false;
        }
        let bytes = message.encoded_len();
        // A message larger than the whole limit still goes into an empty queue.
        if !self.waiting.is_empty() && self.bytes.saturating_add(bytes) > self.max_bytes {
            self.lagging = true;
            return false;
        }
        self.bytes = self.bytes.saturating_add(bytes);
        self.waiting.push_back((message, bytes));
        true
    }

    /// Ends the stream with `last`. Queued messages are dropped; they are resent on the next
    /// stream.
    pub fn end(&mut self, last: Redirect) {
        if self.ended {
            return;
        }
        self.waiting.clear();
        self.waiting.push_back((Message::Redirect(last), 0));
        self.bytes = 0;
        self.ended = true;
    }

    /// The stream was ended from this side.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.ended
    }

    /// The queued bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Queue for AgentQueue {
    type Item = Result<MasterMessage, tonic::Status>;

    fn pop(&mut self) -> Popped<Self::Item> {
        match self.waiting.pop_front() {
            Some((message, bytes)) => {
                self.bytes = self.bytes.saturating_sub(bytes);
                if self.waiting.is_empty() {
                    // Most queues are empty most of the time, and a buffer takes over 1 KiB.
                    self.waiting.shrink_to_fit();
                    self.drained |= std::mem::take(&mut self.lagging);
                }
                Popped::Item(Ok(MasterMessage {
                    message: Some(message),
                }))
            }
            None if self.ended => Popped::End,
            None => Popped::Empty,
        }
    }

    fn take_drained(&mut self) -> bool {
        std::mem::take(&mut self.drained)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mete_proto::agent::v1::{KillTask, KillTasks, MasterBeacon};

    fn kills(count: usize) -> Message {
        let tasks = vec![
            KillTask {
                reason: "x".repeat(100),
                ..KillTask::default()
            };
            count
        ];
        Message::KillTasks(KillTasks { tasks })
    }

    #[test]
    fn full_queue_drops_then_reports_drain() {
        let mut queue = AgentQueue::new(1000);
        assert!(queue.push(kills(5)));
        assert!(!queue.push(kills(5)), "no room for the second");
        assert!(!queue.take_drained());

        assert!(matches!(queue.pop(), Popped::Item(_)));

        assert!(queue.take_drained());
        assert!(!queue.take_drained(), "only once");
        assert_eq!(queue.bytes(), 0);
        assert!(matches!(queue.pop(), Popped::Empty));
    }

    #[test]
    fn oversized_message_enters_empty_queue() {
        let mut queue = AgentQueue::new(100);
        assert!(queue.push(kills(50)));
        assert!(!queue.push(Message::Beacon(MasterBeacon {
            idle_gpu_warn_ms: None,
            term: 3,
            heard: None
        })));
    }

    #[test]
    fn end_is_last_message() {
        let mut queue = AgentQueue::new(1000);
        queue.push(kills(1));
        queue.end(Redirect {
            code: "NOT_LEADER".to_owned(),
            ..Redirect::default()
        });
        assert!(!queue.push(kills(1)));

        let Popped::Item(Ok(last)) = queue.pop() else {
            panic!("the redirect leaves");
        };
        assert!(matches!(last.message, Some(Message::Redirect(_))));
        assert!(matches!(queue.pop(), Popped::End));
    }
}

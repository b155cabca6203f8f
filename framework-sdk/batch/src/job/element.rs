//! One element of a job: its state, which is stored in four bytes, and its latest attempt.

use std::collections::BTreeSet;
use std::ops::Range;

use mete_proto::batch::v1::AllocatedNode;
use mete_sdk::model::quota::Ownership;
use mete_sdk::model::{StatusDetails, Timestamp, Usage};
use mete_sdk::{Code, Exit};

/// The state of an element. The order of the variants is part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// Waiting for its first or next launch.
    Pending,
    /// Launched and not ended.
    Running,
    /// A kill was requested; it may still be running.
    Cancelling,
    Completed,
    /// Non-zero exit code, killed by a signal, or could not be started.
    Failed,
    /// Exceeded its time limit.
    Timeout,
    /// Cancelled by a user or operator.
    Cancelled,
    /// Its node was lost too often.
    NodeFail,
    /// Exceeded its memory limit.
    OutOfMemory,
    /// Could not finish before the job's deadline.
    Deadline,
    /// Preempted and not requeued.
    Evicted,
}

impl State {
    pub(crate) const ALL: [Self; 11] = [
        Self::Pending,
        Self::Running,
        Self::Cancelling,
        Self::Completed,
        Self::Failed,
        Self::Timeout,
        Self::Cancelled,
        Self::NodeFail,
        Self::OutOfMemory,
        Self::Deadline,
        Self::Evicted,
    ];

    /// Whether the element has ended.
    pub(crate) fn is_final(self) -> bool {
        self >= Self::Completed
    }

    pub(crate) fn to_byte(self) -> u8 {
        self as u8
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

/// Bytes of one element in the store.
pub(crate) const STORED_BYTES: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Element {
    pub state: State,
    /// The number of attempts that have ended.
    pub attempts: u8,
    /// How many of those do not count against the user's retries.
    pub requeues: u8,
    /// How the last attempt ended.
    pub exit: Option<Exit>,
    /// The current or last attempt. After the element ends, it is kept within the bounds of
    /// [`crate::job::details`].
    pub current: Option<Box<Attempt>>,
}

/// An element's current or last attempt. It is stored once the element has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attempt {
    /// The attempt, from 1.
    pub attempt: u32,
    pub node: String,
    pub agent: String,
    /// The address of the agent's node API.
    pub node_address: String,
    /// When the command began.
    pub started: Timestamp,
    pub ended: Timestamp,
    /// The reason code of its end.
    pub reason: String,
    /// A description of its end.
    pub message: String,
    pub details: StatusDetails,
    pub usage: Option<Usage>,
    /// A `Running` status was received.
    pub running: bool,
    /// Its time limit in milliseconds, where that may differ from the job's; else 0.
    pub limit_ms: u64,
    /// All its nodes, if its layout was planned.
    pub nodes: Vec<AllocatedNode>,
    /// Its partition of the site policy, if it has one.
    pub partition: String,
    /// The guarantee that covers it, if any; `None` until the leader reports that. Not persisted.
    pub ownership: Option<Ownership>,
    /// The positions of its unreachable nodes; 0 is `node`. Not persisted.
    pub unreachable_ranks: BTreeSet<usize>,
}

impl Attempt {
    /// The first of its nodes that is unreachable.
    pub(crate) fn unreachable_node(&self) -> Option<&str> {
        let rank = *self.unreachable_ranks.first()?;
        Some(self.nodes.get(rank).map_or(&self.node, |it| &it.node))
    }
}

impl Default for Element {
    /// An element that has never been launched.
    fn default() -> Self {
        Self {
            state: State::Pending,
            attempts: 0,
            requeues: 0,
            exit: None,
            current: None,
        }
    }
}

/// The elements of a job, allocated lazily: those after the last modified one take no memory.
#[derive(Clone, Debug)]
pub(crate) struct Elements {
    touched: Vec<Element>,
    /// Stands for all later elements, none of which has ever been launched.
    rest: Element,
    len: usize,
}

impl Elements {
    pub(crate) fn new(len: usize) -> Self {
        Self {
            touched: Vec::new(),
            rest: Element::default(),
            len,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The state of the elements after [`Self::touched`], and their positions.
    pub(crate) fn rest(&self) -> (State, Range<usize>) {
        (self.rest.state, self.touched.len()..self.len)
    }

    pub(crate) fn set_rest(&mut self, state: State) {
        self.rest.state = state;
    }

    /// Like [`Self::iter`], but one element stands for the rest.
    pub(crate) fn distinct(&self) -> impl Iterator<Item = &Element> {
        self.iter().take(self.touched.len().saturating_add(1))
    }

    /// The allocated prefix.
    pub(crate) fn touched(&self) -> &[Element] {
        &self.touched
    }

    pub(crate) fn get(&self, at: usize) -> Option<&Element> {
        (at < self.len).then(|| self.touched.get(at).unwrap_or(&self.rest))
    }

    pub(crate) fn get_mut(&mut self, at: usize) -> Option<&mut Element> {
        if (self.touched.len()..self.len).contains(&at) {
            self.touched.resize(at.saturating_add(1), self.rest.clone());
        }
        self.touched.get_mut(at)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Element> + Clone {
        let others = self.len.saturating_sub(self.touched.len());
        self.touched
            .iter()
            .chain(std::iter::repeat_n(&self.rest, others))
    }
}

impl Element {
    /// The number of the present or next attempt.
    pub(crate) fn attempt(&self) -> u32 {
        u32::from(self.attempts).saturating_add(1)
    }

    /// The stored form: state, attempts, requeues with the kind of exit, and exit code or signal.
    ///
    /// `Running` is not stored: what runs is in the broker's own snapshot.
    pub(crate) fn to_bytes(&self) -> [u8; STORED_BYTES] {
        let state = if self.state == State::Running {
            State::Pending
        } else {
            self.state
        };
        let (signal, exit) = match self.exit {
            None => (0, 0),
            Some(Exit::Code(code)) => (1, code),
            Some(Exit::Signal(signal)) => (2, signal),
        };
        [
            state.to_byte(),
            self.attempts,
            (self.requeues.min(63) << 2) | signal,
            exit,
        ]
    }

    pub(crate) fn from_bytes(bytes: [u8; STORED_BYTES]) -> Option<Self> {
        let [state, attempts, requeues, exit] = bytes;
        Some(Self {
            state: State::from_byte(state)?,
            attempts,
            requeues: requeues >> 2,
            exit: match requeues & 3 {
                1 => Some(Exit::Code(exit)),
                2 => Some(Exit::Signal(exit)),
                _ => None,
            },
            current: None,
        })
    }

    /// Whether this attempt is the last one, and was given up with its unreachable node.
    pub(crate) fn was_given_up(&self, attempt: u32) -> bool {
        let is_it =
            |it: &Attempt| it.attempt == attempt && it.reason == Code::NodeUnreachable.as_str();
        matches!(self.state, State::Pending | State::NodeFail)
            && self.current.as_deref().is_some_and(is_it)
    }

    /// The present attempt, if it has not ended and its node is unreachable.
    pub(crate) fn unreachable(&self) -> Option<&Attempt> {
        let is_live = matches!(self.state, State::Running | State::Cancelling);
        let current = self.current.as_deref().filter(|_| is_live);
        current.filter(|current| current.reason == Code::NodeUnreachable.as_str())
    }
}

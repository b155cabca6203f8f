//! Tracks the leader's commands and reads until Raft returns their results, and collects the
//! replies for the event loop.

use std::collections::BTreeMap;

use mete_model::{AgentId, FrameworkId, RolePath};
use mete_state::{Caller, Command, Stamped};

use crate::event::{LinkId, ReplyTo, SubscribeTo};
use crate::leader::agents::lease::LeaseRound;
use crate::leader::clock::Now;
use crate::leader::frameworks::PendingSubscription;
use crate::leader::offers::launches::PendingLaunch;
use crate::output::Output;
use crate::request::{FrameworkAction, Refusal, Reply};

/// Identifies a proposed command or a read until its result arrives.
pub type Token = u64;

/// What the leader asks the event loop to pass to Raft.
#[derive(Debug, Default)]
pub struct Work {
    /// Commands to propose, in order.
    pub commands: Vec<(Token, Stamped)>,
    /// Linearizable reads (ReadIndex requests).
    pub reads: Vec<Token>,
}

/// What waits for the result of a command or a read.
#[derive(Debug)]
pub(crate) enum Waiting {
    /// A framework's call.
    Call(Box<Call>),
    /// An operator's call.
    Operator { reply: ReplyTo },
    /// A linearizable read, by a framework if `caller` is set.
    Read {
        caller: Option<Caller>,
        reply: ReplyTo,
    },
    /// An answer that needed no command. It is sent once a quorum confirms this leader.
    Answer(Box<UnloggedAnswer>),
    /// A refused subscription, held in the same way.
    NoStream(Box<(PendingSubscription, Refusal)>),
    /// An agent's registration.
    Admit { link: LinkId },
    /// A lease confirmation round.
    Lease(LeaseRound),
    /// A framework that subscribes.
    Subscribe(PendingSubscription),
    /// An agent's statuses.
    Statuses { link: LinkId, count: u64 },
    /// A time-driven command.
    Due,
    /// A command on the master's own initiative.
    Own,
    /// A command that opens or cancels a ticket.
    Preemption,
    /// The command that marks an agent unreachable.
    Lost(AgentId),
    /// The command that marks a framework disconnected, or connected again.
    Left(FrameworkId),
}

/// An answer computed from the state without logging a command.
#[derive(Debug)]
pub(crate) struct UnloggedAnswer {
    /// Set if the caller is a framework.
    pub(crate) caller: Option<Caller>,
    pub(crate) replies: Vec<ReplyTo>,
    pub(crate) answer: Result<Reply, Refusal>,
}

/// A framework's call in flight.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) caller: Caller,
    pub(crate) replies: Vec<ReplyTo>,
    pub(crate) kind: CallKind,
}

/// What a call requires besides its answer once it has applied.
#[derive(Debug)]
pub(crate) enum CallKind {
    Accept(Box<PendingLaunch>),
    /// A resize that grows a run. These book entries hold the additional resources.
    Growth(Vec<mete_model::OfferId>),
    /// Claims were declared or withdrawn.
    Demand,
    /// These roles were revived; empty = all.
    Revive {
        roles: Vec<RolePath>,
    },
    Acknowledge {
        items: u64,
    },
    Other,
}

impl CallKind {
    pub(crate) fn of(action: &FrameworkAction) -> Self {
        if let FrameworkAction::UpdateDemand { .. } = action {
            Self::Demand
        } else if let FrameworkAction::Suppress { roles, suppressed } = action
            && !suppressed
        {
            let roles = roles.clone();
            Self::Revive { roles }
        } else if let FrameworkAction::Acknowledge { items } = action {
            let items = u64::try_from(items.len()).unwrap_or(u64::MAX);
            Self::Acknowledge { items }
        } else {
            Self::Other
        }
    }
}

/// Commands and reads in flight, and replies that are ready.
#[derive(Debug)]
pub(crate) struct Pending {
    waiting: BTreeMap<Token, Waiting>,
    last_token: Token,
    work: Work,
    outputs: Vec<Output>,
    in_flight: InFlight,
    /// The `MoveClock` in flight. Later commands wait for it, because their times depend on it.
    clock_move: Option<Token>,
}

/// How many of the leader's own commands are in flight. It proposes no more of a kind until they
/// have applied, because the state would still call for the same ones.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct InFlight {
    pub(crate) due: usize,
    pub(crate) own: usize,
    pub(crate) preemption: usize,
}

impl InFlight {
    fn count_of(&mut self, waiting: &Waiting) -> Option<&mut usize> {
        if matches!(waiting, Waiting::Due) {
            Some(&mut self.due)
        } else if matches!(waiting, Waiting::Own) {
            Some(&mut self.own)
        } else {
            matches!(waiting, Waiting::Preemption).then_some(&mut self.preemption)
        }
    }
}

impl Pending {
    pub(crate) fn new(term: u64) -> Self {
        Self {
            waiting: BTreeMap::new(),
            // Results of an earlier term may still arrive, so tokens must not repeat.
            last_token: term << 32,
            work: Work::default(),
            outputs: Vec::new(),
            in_flight: InFlight::default(),
            clock_move: None,
        }
    }

    /// A token that is unique within this process.
    pub(crate) fn next_token(&mut self) -> Token {
        self.last_token = self.last_token.saturating_add(1);
        self.last_token
    }

    /// Proposes a command. `waiting` is resolved when its result arrives.
    pub(crate) fn propose(&mut self, command: Command, now: Now, waiting: Waiting) {
        let token = self.next_token();
        self.insert(token, waiting);
        if matches!(command, Command::MoveClock { .. }) {
            self.clock_move = Some(token);
        }
        self.work.commands.push((
            token,
            Stamped {
                at: now.at,
                command,
            },
        ));
    }

    /// Asks a quorum to confirm this leader. `waiting` is resolved when it has.
    pub(crate) fn confirm(&mut self, waiting: Waiting) {
        let token = self.next_token();
        self.insert(token, waiting);
        self.work.reads.push(token);
    }

    /// Registers what waits for a token.
    pub(crate) fn insert(&mut self, token: Token, waiting: Waiting) {
        if let Some(count) = self.in_flight.count_of(&waiting) {
            *count = count.saturating_add(1);
        }
        self.waiting.insert(token, waiting);
    }

    pub(crate) fn remove(&mut self, token: Token) -> Option<Waiting> {
        let waiting = self.waiting.remove(&token)?;
        self.clock_move.take_if(|it| *it == token);
        if let Some(count) = self.in_flight.count_of(&waiting) {
            *count = count.saturating_sub(1);
        }
        Some(waiting)
    }

    pub(crate) fn remove_oldest(&mut self) -> Option<Waiting> {
        let token = *self.waiting.first_key_value()?.0;
        self.remove(token)
    }

    pub(crate) fn in_flight(&self) -> InFlight {
        self.in_flight
    }

    pub(crate) fn answer_all(
        &mut self,
        replies: impl IntoIterator<Item = ReplyTo>,
        answer: &Result<Reply, Refusal>,
    ) {
        for to in replies {
            let answer = answer.clone();
            self.outputs.push(Output::Reply { to, answer });
        }
    }

    pub(crate) fn answer_subscription(
        &mut self,
        to: SubscribeTo,
        answer: Result<FrameworkId, Refusal>,
    ) {
        self.outputs.push(Output::Subscribed { to, answer });
    }

    pub(crate) fn has_work(&self) -> bool {
        self.ready_commands() > 0 || !self.work.reads.is_empty()
    }

    pub(crate) fn take_work(&mut self) -> Work {
        let commands = self.work.commands.split_off(self.ready_commands());
        let reads = Vec::new();
        std::mem::replace(&mut self.work, Work { commands, reads })
    }

    /// The number of commands that need not wait for the clock to move.
    fn ready_commands(&self) -> usize {
        let last = self.clock_move.unwrap_or(Token::MAX);
        self.work
            .commands
            .partition_point(|(token, _)| *token <= last)
    }

    pub(crate) fn is_moving_clock(&self) -> bool {
        self.clock_move.is_some()
    }

    /// Converts the waiting commands to the new time.
    pub(crate) fn clock_moved(&mut self, by: i64) {
        for (_, Stamped { at, command }) in &mut self.work.commands {
            at.0 = at.0.saturating_add_signed(by);
            if let Command::OpenTicket(open) = command {
                open.deadline.0 = open.deadline.0.saturating_add_signed(by);
            }
        }
    }

    pub(crate) fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    #[cfg(test)]
    pub(crate) fn size(&self) -> usize {
        self.waiting.len()
    }
}

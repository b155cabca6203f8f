//! A leader and its state without Raft. The test decides when commands commit and reads succeed.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{AgentId, Code, Inventory, NodeKey, Timestamp};
use mete_proto::agent::v1::master_message::Message;
use mete_state::command::{AdmitAgent, AgentCondition};
use mete_state::{Command, Stamped, State};
use uuid::Uuid;

use super::world::{cpu, queued};
use crate::config::Timing;
use crate::event::{Event, LinkId, Monotonic};
use crate::ids::SeededIds;
use crate::leader::{LeaderTerm, Now, Token};
use crate::machine::AppliedCommand;
use crate::request::Refusal;
use crate::session::OUTBOX_BYTES;
use crate::session::agent::{AgentOutbox, AgentQueue};
use crate::session::outbox::Outbox;

pub(super) fn at(milliseconds: u64) -> Now {
    Now {
        at: Timestamp(1_000_000 + milliseconds),
        monotonic: Monotonic(milliseconds),
    }
}

/// One stream of the one agent.
pub(super) struct Stream {
    link: LinkId,
    outbox: Arc<AgentOutbox>,
}

impl Stream {
    pub(super) fn new(link: u64) -> Self {
        Self {
            link: LinkId(link),
            outbox: Outbox::new(AgentQueue::new(OUTBOX_BYTES)),
        }
    }

    pub(super) fn hello(&self) -> Event {
        let hello = AdmitAgent {
            agent: AgentId(Uuid::from_u128(5)),
            node_key: NodeKey(Uuid::from_u128(6)),
            node_name: "n1".to_owned(),
            inventory: Inventory {
                total: cpu(8000),
                boot_id: "boot".to_owned(),
                ..Inventory::default()
            },
            held: Vec::new(),
        };
        Event::AgentHello {
            problems: Vec::new(),
            link: self.link,
            hello: Box::new(hello),
            outbox: self.outbox.clone(),
        }
    }

    pub(super) fn beacon(&self, progress: u64) -> Event {
        Event::AgentBeacon {
            link: self.link,
            progress,
        }
    }

    /// Takes the queued messages.
    pub(super) fn receive(&self) -> Vec<Message> {
        queued(&self.outbox)
    }
}

/// A leader and its state.
pub(super) struct Pair {
    state: State,
    leader: LeaderTerm,
    revision: u64,
    commands: Vec<(Token, Stamped)>,
    reads: Vec<Token>,
}

impl Pair {
    pub(super) fn new() -> Self {
        let state = State::founded(&BTreeMap::from([(1, "a:1".to_owned())]));
        Self {
            leader: term(3, &state, at(0)),
            state,
            revision: 0,
            commands: Vec::new(),
            reads: Vec::new(),
        }
    }

    /// Starts the next term, dropping everything in flight.
    pub(super) fn next_term(&mut self, now: Now) {
        self.leader = term(4, &self.state, now);
        self.commands.clear();
        self.reads.clear();
    }

    pub(super) fn take(&mut self, event: Event, now: Now) {
        self.leader.take(event, &self.state, now);
        self.take_work();
    }

    pub(super) fn pass(&mut self, now: Now) {
        self.leader.on_time(&self.state, now);
        self.take_work();
    }

    fn take_work(&mut self) {
        let work = self.leader.take_work();
        self.commands.extend(work.commands);
        self.reads.extend(work.reads);
    }

    /// Confirms the pending reads, as a quorum would.
    pub(super) fn confirm(&mut self, now: Now) {
        for token in std::mem::take(&mut self.reads) {
            self.leader.read_at(token, self.revision, &self.state, now);
        }
        self.take_work();
    }

    /// Fails the pending reads.
    pub(super) fn leave_unconfirmed(&mut self, now: Now) {
        let no_leader = Refusal::new(Code::NoLeader, "nobody answers");
        for token in std::mem::take(&mut self.reads) {
            self.leader.refused(token, &no_leader, &self.state, now);
        }
        self.take_work();
    }

    /// Commits the proposed commands and returns them.
    pub(super) fn commit(&mut self, now: Now) -> Vec<Command> {
        let commands = std::mem::take(&mut self.commands);
        let mut done = Vec::new();
        for (token, stamped) in &commands {
            self.revision += 1;
            let result = self.state.apply(self.revision, stamped);
            let done_now = AppliedCommand {
                revision: self.revision,
                at: stamped.at,
                command: stamped.command.clone(),
                result,
            };
            done.push((Some(*token), Box::new(done_now)));
        }
        self.leader.applied(done, &self.state, now);
        self.take_work();
        let commands = commands.into_iter();
        commands.map(|(_, stamped)| stamped.command).collect()
    }

    pub(super) fn condition(&self) -> AgentCondition {
        let mut agents = self.state.agents();
        agents.next().expect("it is known").condition
    }
}

fn term(number: u64, state: &State, now: Now) -> LeaderTerm {
    let mint = Box::new(SeededIds::new(7));
    LeaderTerm::begin(
        number,
        Timing::default(),
        mint,
        "a:1".to_owned(),
        state,
        now,
    )
}

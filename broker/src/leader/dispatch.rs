//! Converts the state machine's effects into wire messages: one batch per agent and an ordered list
//! of events per framework.
//!
//! Details are read from the current state, so obsolete effects produce no message. Nothing is
//! remembered, because a dropped message can be recomputed from the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::quota::TicketId;
use mete_model::{AgentId, FrameworkId, RunId, Status};
use mete_proto::agent::v1 as agent_wire;
use mete_proto::agent::v1::master_message::Message;
use mete_proto::convert::{write_resources, write_run, write_run_ref, write_size, write_spec};
use mete_proto::framework::v1 as framework_wire;
use mete_proto::types::v1::RunRef;
use mete_state::{AgentCondition, Effect, Run, State};

/// Keeps messages far below gRPC's size limit.
const MAX_TASKS_PER_MESSAGE: usize = 500;

/// Approximate limit for the specs and tasks in one message.
const MAX_BYTES_PER_MESSAGE: usize = 2 << 20;

/// The messages for one agent.
#[derive(Debug, Default)]
pub struct ToAgent {
    starts: Vec<agent_wire::StartTasks>,
    /// For the last message in `starts`: each spec's index by its address, and the size.
    specs: BTreeMap<usize, u32>,
    bytes: usize,
    gates: Vec<RunRef>,
    resizes: Vec<agent_wire::ResizeTask>,
    resumes: Vec<agent_wire::ResumeTask>,
    kills: Vec<agent_wire::KillTask>,
    discards: Vec<RunRef>,
    forgets: Vec<agent_wire::ForgetStatus>,
}

impl ToAgent {
    /// The messages, in the order in which an agent should take them.
    pub fn into_messages(self) -> impl Iterator<Item = Message> {
        let starts = self.starts.into_iter().map(Message::StartTasks);
        let gates =
            in_parts(self.gates).map(|runs| Message::OpenGates(agent_wire::OpenGates { runs }));
        let kills =
            in_parts(self.kills).map(|tasks| Message::KillTasks(agent_wire::KillTasks { tasks }));
        let discards = discards(self.discards);
        let forgets = in_parts(self.forgets)
            .map(|items| Message::ForgetStatuses(agent_wire::ForgetStatuses { items }));
        let resizes = self.resizes.into_iter().map(Message::ResizeTask);
        let resumes = self.resumes.into_iter().map(Message::ResumeTask);
        let starts = starts.chain(gates).chain(resizes).chain(resumes);
        starts.chain(kills).chain(discards).chain(forgets)
    }

    fn start(&mut self, state: &State, run: &Run) {
        // The state interns specs, so the address identifies one.
        let address = Arc::as_ptr(&run.spec).addr();
        let is_full = self.starts.last().is_none_or(|message| {
            message.tasks.len() >= MAX_TASKS_PER_MESSAGE || self.bytes >= MAX_BYTES_PER_MESSAGE
        });
        if is_full {
            self.starts.push(agent_wire::StartTasks::default());
            self.specs.clear();
            self.bytes = 0;
        }
        let Some(message) = self.starts.last_mut() else {
            return;
        };
        let spec = match self.specs.get(&address) {
            Some(spec) => *spec,
            None => {
                let at = u32::try_from(message.specs.len()).unwrap_or(u32::MAX);
                let written = write_spec(&run.spec);
                self.bytes = self
                    .bytes
                    .saturating_add(prost::Message::encoded_len(&written));
                message.specs.push(written);
                self.specs.insert(address, at);
                at
            }
        };
        let task = write_start(state, run, spec);
        self.bytes = self
            .bytes
            .saturating_add(prost::Message::encoded_len(&task));
        message.tasks.push(task);
    }
}

/// Builds the messages that tell an agent to kill and forget runs.
pub fn discards(runs: Vec<RunRef>) -> impl Iterator<Item = Message> {
    in_parts(runs).map(|runs| Message::DiscardRuns(agent_wire::DiscardRuns { runs }))
}

fn in_parts<T>(items: Vec<T>) -> impl Iterator<Item = Vec<T>> {
    let mut items = items.into_iter();
    std::iter::from_fn(move || {
        let part: Vec<T> = items.by_ref().take(MAX_TASKS_PER_MESSAGE).collect();
        (!part.is_empty()).then_some(part)
    })
}

fn write_start(state: &State, run: &Run, spec: u32) -> agent_wire::StartTask {
    let framework = state.framework(run.framework);
    let agent = state.agent(run.agent);
    agent_wire::StartTask {
        run: Some(write_run_ref(run.framework, &run.id)),
        grant_id: run.grant.0,
        resources: Some(write_resources(&run.resources)),
        spec,
        environment: run.environment.to_map(),
        labels: run.labels.to_map(),
        role: run.role.as_str().to_owned(),
        topology_epoch: agent.map_or(0, |agent| agent.inventory.topology_epoch),
        framework_name: framework.map_or_else(String::new, |framework| framework.name.clone()),
        held: run.terms.barrier,
    }
}

/// An event or instruction for one framework's stream.
#[derive(Debug)]
pub enum ToFramework {
    /// An event from the log. The run is set for a non-terminal status, which may be merged.
    Event(Box<framework_wire::Event>, Option<RunId>),
    /// Streams of incarnations below this one end.
    Fence(u64),
    /// All its streams end.
    End,
}

/// The messages for a batch of effects.
#[derive(Debug, Default)]
pub struct Dispatched {
    /// By agent.
    pub agents: BTreeMap<AgentId, ToAgent>,
    /// By framework, in order.
    pub frameworks: BTreeMap<FrameworkId, Vec<ToFramework>>,
}

impl Dispatched {
    fn to(&mut self, agent: AgentId) -> &mut ToAgent {
        self.agents.entry(agent).or_default()
    }

    /// Adds the messages for one effect of the command at `revision`.
    pub fn add(&mut self, state: &State, revision: u64, effect: &Effect) {
        match effect {
            Effect::StartTask {
                agent,
                framework,
                run,
            } => {
                let staged = state.run(*framework, run);
                if let Some(run) = staged.filter(|run| !run.phase.is_terminal()) {
                    self.to(*agent).start(state, run);
                }
            }
            Effect::OpenGate {
                agent,
                framework,
                run,
            } => self.to(*agent).gates.push(write_run_ref(*framework, run)),
            Effect::SuspendTask { framework, run, .. } => self.suspend(state.run(*framework, run)),
            Effect::ResizeTask { framework, run, .. } => self.resize(state.run(*framework, run)),
            Effect::KillTask {
                agent,
                framework,
                run,
            } => self.kill(state, *agent, *framework, run),
            Effect::DiscardTask {
                agent,
                framework,
                run,
            } => self
                .to(*agent)
                .discards
                .push(write_run_ref(*framework, run)),
            Effect::ForgetStatuses {
                agent,
                framework,
                run,
                sequence,
            } => self.to(*agent).forgets.push(agent_wire::ForgetStatus {
                run: Some(write_run_ref(*framework, run)),
                sequence: *sequence,
            }),
            Effect::NotifyStatus {
                framework,
                run,
                sequence,
            } => self.status(state, revision, *framework, run, *sequence),
            Effect::NotifyAgent {
                framework,
                agent,
                condition,
            } => self.agent_changed(state, revision, *framework, *agent, *condition),
            Effect::NotifyReplaceable {
                framework,
                agent,
                run,
            } => self.replaceable(state, revision, *framework, *agent, run),
            Effect::NotifyTicket { framework, ticket } => {
                self.reclaim(state, revision, *framework, *ticket);
            }
            Effect::Fence {
                framework,
                incarnation,
            } => self.push_to_framework(*framework, ToFramework::Fence(*incarnation)),
            Effect::EndStreams { framework } => {
                self.push_to_framework(*framework, ToFramework::End)
            }
        }
    }

    fn push_to_framework(&mut self, framework: FrameworkId, message: ToFramework) {
        self.frameworks.entry(framework).or_default().push(message);
    }

    fn resize(&mut self, run: Option<&Run>) {
        if let Some(run) = run
            && let Some((number, size)) = run.resizing.get()
        {
            self.to(run.agent).resizes.push(agent_wire::ResizeTask {
                run: Some(write_run_ref(run.framework, &run.id)),
                number: *number,
                size: Some(write_size(size)),
            });
        }
    }

    /// A suspension goes out as a kill, which is what an agent falls back to.
    fn suspend(&mut self, run: Option<&Run>) {
        let Some(run) = run.filter(|it| it.phase == mete_model::TaskPhase::Running) else {
            return;
        };
        let Some(pending) = run.suspension.as_ref().filter(|it| !it.is_confirmed) else {
            return;
        };
        let (name, number) = (
            Some(write_run_ref(run.framework, &run.id)),
            pending.times.number,
        );
        if pending.times.is_suspended() {
            self.to(run.agent).kills.push(agent_wire::KillTask {
                run: name,
                grace_ms: pending.eviction.grace.map(|it| it.0),
                reason: pending.eviction.by.as_str().to_owned(),
                suspension: number,
            });
        } else {
            self.to(run.agent)
                .resumes
                .push(agent_wire::ResumeTask { run: name, number });
        }
    }

    fn kill(&mut self, state: &State, agent: AgentId, framework: FrameworkId, run: &RunId) {
        let Some(record) = state.run(framework, run) else {
            return;
        };
        let Some(kill) = record.kill.as_ref().filter(|_| !record.phase.is_terminal()) else {
            return;
        };
        self.agents
            .entry(agent)
            .or_default()
            .kills
            .push(agent_wire::KillTask {
                run: Some(write_run_ref(framework, run)),
                grace_ms: kill.grace.map(|grace| grace.0),
                reason: kill.by.as_str().to_owned(),
                suspension: 0,
            });
    }

    fn status(
        &mut self,
        state: &State,
        revision: u64,
        framework: FrameworkId,
        run: &RunId,
        sequence: u64,
    ) {
        let Some(record) = state.run(framework, run) else {
            return;
        };
        let matches = |status: &&Status| status.sequence == sequence;
        if let Some(status) = record.unacknowledged().find(matches) {
            let mergeable = (!status.phase.is_terminal()).then(|| run.clone());
            let event = framework_wire::Event {
                revision,
                waiting: Vec::new(),
                ownership: Vec::new(),
                event: Some(framework_wire::event::Event::Status(
                    crate::preemption_text::status(state, record, status),
                )),
            };
            self.push_to_framework(framework, ToFramework::Event(Box::new(event), mergeable));
        }
    }

    fn replaceable(
        &mut self,
        state: &State,
        revision: u64,
        framework: FrameworkId,
        agent: AgentId,
        run: &RunId,
    ) {
        let record = state.run(framework, run);
        let Some(record) = record.filter(|run| state.is_replaceable(run)) else {
            return;
        };
        let since = record.replacement.places().replaceable;
        let mut notice = framework_wire::RunsReplaceable {
            agent_id: agent.to_string(),
            since_ms: since.map_or(0, |since| since.0),
            runs: vec![write_run(run)],
        };
        let queued = self.frameworks.entry(framework).or_default();
        if try_merge(queued.last_mut(), revision, &mut notice) {
            return;
        }
        let event = framework_wire::Event {
            revision,
            waiting: Vec::new(),
            ownership: Vec::new(),
            event: Some(framework_wire::event::Event::RunsReplaceable(notice)),
        };
        queued.push(ToFramework::Event(Box::new(event), None));
    }

    /// Adds a preemption notice that lists the framework's remaining victims.
    fn reclaim(&mut self, state: &State, revision: u64, framework: FrameworkId, id: TicketId) {
        let Some(ticket) = state.ticket(id) else {
            return;
        };
        let runs = state
            .notified_by(ticket)
            .filter(|victim| victim.framework == framework);
        let event = framework_wire::Event {
            revision,
            waiting: Vec::new(),
            ownership: Vec::new(),
            event: Some(framework_wire::event::Event::Reclaim(
                framework_wire::Reclaim {
                    ticket: id.to_string(),
                    cause: ticket.cause.to_string(),
                    within_ms: ticket.deadline.since(state.clock()).0,
                    runs: runs.map(|victim| write_run(&victim.run)).collect(),
                    because: crate::preemption_text::ticket(ticket),
                },
            )),
        };
        self.push_to_framework(framework, ToFramework::Event(Box::new(event), None));
    }

    fn agent_changed(
        &mut self,
        state: &State,
        revision: u64,
        framework: FrameworkId,
        agent: AgentId,
        condition: AgentCondition,
    ) {
        let record = state.agent(agent);
        let event = framework_wire::event::Event::AgentChanged(framework_wire::AgentChanged {
            agent_id: agent.to_string(),
            node: record.map_or_else(String::new, |agent| agent.node_name.clone()),
            condition: write_condition(condition).into(),
            since_ms: record.map_or(0, |agent| agent.since.0),
            topology_epoch: record.map_or(0, |agent| agent.inventory.topology_epoch),
            deactivated: record.is_some_and(|agent| agent.deactivation().is_some()),
        });
        let event = framework_wire::Event {
            revision,
            waiting: Vec::new(),
            ownership: Vec::new(),
            event: Some(event),
        };
        self.push_to_framework(framework, ToFramework::Event(Box::new(event), None));
    }
}

/// Appends the run to the last event, if that has the same kind, agent and time and is not full.
fn try_merge(
    last: Option<&mut ToFramework>,
    revision: u64,
    notice: &mut framework_wire::RunsReplaceable,
) -> bool {
    let Some(ToFramework::Event(event, _)) = last else {
        return false;
    };
    if event.revision != revision {
        return false;
    }
    match &mut event.event {
        Some(framework_wire::event::Event::RunsReplaceable(previous))
            if (&previous.agent_id, previous.since_ms) == (&notice.agent_id, notice.since_ms)
                && previous.runs.len() < MAX_TASKS_PER_MESSAGE =>
        {
            previous.runs.append(&mut notice.runs);
            true
        }
        Some(_) | None => false,
    }
}

/// Converts an agent's condition for the framework API.
#[must_use]
pub fn write_condition(condition: AgentCondition) -> framework_wire::AgentCondition {
    match condition {
        AgentCondition::Ready => framework_wire::AgentCondition::Ready,
        AgentCondition::Unreachable => framework_wire::AgentCondition::Unreachable,
        AgentCondition::Gone => framework_wire::AgentCondition::Gone,
    }
}

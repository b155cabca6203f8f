//! The agent's sans-I/O state machine: events go in and actions come out.
//!
//! The driver passes every event to [`AgentCore::step`] and carries out the returned actions. It
//! writes the records of a loop iteration first, so a crash cannot forget a start, a status or an
//! end. The core stores only grants and derives the free resources. It numbers each run's statuses
//! and keeps them until the masters acknowledge them.
//!
//! It knows nothing of paths, cgroups, processes or gRPC.

mod action;
mod adopt;
mod ending;
mod event;
mod health;
mod ledger;
mod resize;
mod suspend;
mod task;
#[cfg(test)]
mod tests;
mod updates;

use std::collections::BTreeMap;

use mete_common::clock::Step;
use mete_model::{AgentId, FrameworkId, Inventory, RunId, Span, Status, Timestamp};

pub use self::action::{Action, HeldRun, Record};
pub use self::adopt::{Found, FoundState, RecordedRun};
pub use self::ending::{Ending, RunEnd};
pub use self::event::{Event, KillTask, ReclaimNotice, StartTask};
pub use self::ledger::LedgerRow;
pub use self::resize::ResizeTask;
pub use self::suspend::{Pause, PauseStep};

use self::task::Task;

/// A run together with the framework that launched it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunKey {
    /// The framework.
    pub framework: FrameworkId,
    /// The run.
    pub run: RunId,
}

impl std::fmt::Display for RunKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.framework, self.run)
    }
}

/// A run that takes longer than this to start is reported as `Starting`.
const SLOW_START: Span = Span::seconds(1);

/// An unacknowledged status is resent after this long, because a full outbox may have dropped its
/// acknowledgement.
const RESEND_INTERVAL: Span = Span::seconds(30);

/// The state of one agent.
#[derive(Debug)]
pub struct AgentCore {
    inventory: Inventory,
    /// Known once a leader has welcomed this agent.
    agent: Option<AgentId>,
    tasks: BTreeMap<RunKey, Task>,
    /// The disk of state or logs is nearly full: no new launches.
    disk_pressure: Option<String>,
    /// A stream to the leader is open and has been welcomed.
    linked: bool,
    /// The inventory changed while the agent was disconnected, so the next stream's hello may carry
    /// an older one.
    inventory_unsent: bool,
    /// When unconfirmed statuses were last sent again.
    resent_at: Timestamp,
}

impl AgentCore {
    /// An agent without runs.
    #[must_use]
    pub fn new(inventory: Inventory) -> Self {
        Self {
            inventory,
            agent: None,
            tasks: BTreeMap::new(),
            disk_pressure: None,
            linked: false,
            inventory_unsent: false,
            resent_at: Timestamp(0),
        }
    }

    /// What the machine has.
    #[must_use]
    pub fn inventory(&self) -> &Inventory {
        &self.inventory
    }

    /// The id that a leader gave, once one has.
    #[must_use]
    pub fn agent(&self) -> Option<AgentId> {
        self.agent
    }

    /// Keeps the remaining time of every timeout after a step of the wall clock.
    pub fn clock_stepped(&mut self, step: Step) {
        self.resent_at = step.apply(self.resent_at);
        for task in self.tasks.values_mut() {
            task.since = step.apply(task.since);
            let paused = &mut task.start.pause.times.since;
            *paused = paused.map(|at| step.apply(at));
        }
    }

    /// Applies one event and returns the actions to carry out, in order.
    pub fn step(&mut self, event: Event, now: Timestamp) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Welcome { agent, discard } => self.welcome(agent, &discard, now, &mut actions),
            Event::Recall {
                key,
                sequence,
                status,
            } => self.recall(&key, sequence, status.map(|it| *it), now, &mut actions),
            Event::LinkLost => self.linked = false,
            Event::Start(start) => self.start(*start, now, &mut actions),
            Event::Kill(kill) => self.kill(kill, now, &mut actions),
            Event::Resize(resize) => self.resize(resize, &mut actions),
            Event::Resized { key, number } => self.resized(&key, number, now, &mut actions),
            Event::Suspend { kill, number } => self.suspend(kill, number, now, &mut actions),
            Event::Resume { key, number } => self.resume(&key, number, &mut actions),
            Event::Paused { key, result } => self.paused(&key, result, now, &mut actions),
            Event::Reclaims(notices) => actions.push(Action::Reclaims(notices)),
            Event::Discard(key) => self.discard(&key, now, &mut actions),
            Event::Forget { key, sequence } => self.forget(&key, sequence, now, &mut actions),
            Event::Prepared(key) => self.prepared(&key, now, &mut actions),
            Event::Open(key) => self.open(key, &mut actions),
            Event::Started { key, at } => self.started(&key, at, now, &mut actions),
            Event::DevicesFailed { key, devices } => {
                self.devices_failed(&key, devices, now, &mut actions);
            }
            Event::Stuck {
                key,
                message,
                starting,
            } => self.stuck(&key, message, starting, now, &mut actions),
            Event::Ended { key, end } if self.may_prepare_again(&key, &end) => {
                self.prepare_again(&key, &mut actions);
                self.retry_waiting(now, &mut actions);
            }
            Event::Ended { key, end } => self.ended(&key, &end, now, &mut actions),
            Event::DiskPressure(pressure) => self.disk_pressure = pressure,
            Event::Inventory(inventory) => {
                self.replace_inventory(*inventory, &mut actions);
                self.check_cores(now, &mut actions);
            }
            Event::BindingsWidened(widened) => self.bindings_widened(widened, now, &mut actions),
            Event::GpusIdle { key, time } => self.gpus_idle(&key, time, now, &mut actions),
            Event::Silent(silence) => self.end_silent(silence, now, &mut actions),
            Event::Tick => self.tick(now, &mut actions),
        }
        actions
    }

    /// All runs, for the hello that opens a stream.
    #[must_use]
    pub fn held(&self) -> Vec<HeldRun> {
        self.tasks
            .iter()
            .filter(|(_, task)| !task.discarded)
            .map(|(key, task)| HeldRun {
                key: key.clone(),
                phase: task.phase,
                last_sequence: task.updates.last_sequence(),
            })
            .collect()
    }

    /// A leader has welcomed the present stream.
    #[must_use]
    pub fn is_linked(&self) -> bool {
        self.linked
    }

    /// Runs that are not over.
    #[must_use]
    pub fn live_runs(&self) -> usize {
        self.tasks
            .values()
            .filter(|task| !task.phase.is_terminal())
            .count()
    }

    /// Whether any timer is pending: a slow start, a wait for cores or devices, or a status resend.
    /// If not, [`Event::Tick`] and [`Event::Silent`] change nothing, and an idle agent need not
    /// wake up for them.
    #[must_use]
    pub fn waits_on_time(&self) -> bool {
        self.tasks.values().any(Task::waits_on_time)
    }

    fn welcome(
        &mut self,
        agent: AgentId,
        discard: &[RunKey],
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        self.agent = Some(agent);
        self.linked = true;
        for key in discard {
            self.discard(key, now, actions);
        }
        if std::mem::take(&mut self.inventory_unsent) {
            actions.push(Action::SendInventory(Box::new(self.inventory.clone())));
        }
        // Resend what the last stream may have lost; the broker ignores duplicates.
        self.resend(|_| true, now, actions);
        self.report_suspended(now, actions);
    }

    /// Sends what the broker has not confirmed, in order per run.
    fn resend(
        &mut self,
        wanted: impl Fn(&Status) -> bool,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        self.resent_at = now;
        let statuses: Vec<_> = self
            .tasks
            .iter()
            .filter(|(_, task)| !task.discarded)
            .flat_map(|(key, task)| {
                let unconfirmed = task.updates.unconfirmed().filter(|status| wanted(status));
                unconfirmed.map(|status| (key.framework, status.clone()))
            })
            .collect();
        if !statuses.is_empty() {
            actions.push(Action::Send(statuses));
        }
    }

    fn replace_inventory(&mut self, inventory: Inventory, actions: &mut Vec<Action>) {
        if self.inventory != inventory {
            if self.inventory.topology_epoch != inventory.topology_epoch {
                actions.push(Action::Record(Record::Epoch(inventory.topology_epoch)));
            }
            self.inventory = inventory.clone();
            self.inventory_unsent = !self.linked;
            actions.push(Action::SendInventory(Box::new(inventory)));
        }
    }

    fn tick(&mut self, now: Timestamp, actions: &mut Vec<Action>) {
        let slow: Vec<RunKey> = self
            .tasks
            .iter()
            .filter(|(_, task)| task.is_slow_to_start(now, SLOW_START))
            .map(|(key, _)| key.clone())
            .collect();
        for key in slow {
            self.report_starting(&key, now, actions);
        }
        self.expire_waiting(now, actions);
        if self.linked && now.since(self.resent_at) >= RESEND_INTERVAL {
            self.resend(
                |status| now.0.abs_diff(status.at.0) >= RESEND_INTERVAL.0,
                now,
                actions,
            );
        }
    }
}

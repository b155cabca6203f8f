//! The state's timers: computes which commands are due at a given time.
//!
//! The leader polls with its own clock, which follows elapsed time. Outages extend every timer.

use mete_model::{AgentId, FrameworkId, Timestamp};

use crate::apply::{replace, tickets};
use crate::command::{AgentCondition, Command};
use crate::limits::{DUE_AT_ONCE, TOMBSTONE_AGE};
use crate::state::State;
pub use crate::timers::FAILOVER_TIMEOUT;
use crate::timers::{Timer, Timers};

impl State {
    /// The commands that are due at `now`, oldest first and bounded in number.
    #[must_use]
    pub fn due(&self, now: Timestamp) -> Vec<Command> {
        let mut due: Vec<Command> = Vec::new();
        let mut tick = self
            .history
            .next_due(&self.timeline)
            .is_some_and(|when| when <= now);
        tick |= self.next_date().is_some_and(|when| when <= now);
        for timer in self.timers.until(now).take(DUE_AT_ONCE) {
            match timer {
                Timer::Framework(framework) if self.never_expires(framework) => {}
                Timer::Framework(framework) => {
                    let known = self.frameworks.get(&framework);
                    due.extend(known.map(|known| Command::ExpireFramework {
                        framework,
                        incarnation: known.incarnation,
                    }));
                }
                Timer::Ticket(ticket) => {
                    let open = self.tickets.open.get(&ticket);
                    due.extend(open.map(|open| {
                        if tickets::awaits_eviction(open) {
                            Command::EvictTicket { ticket }
                        } else {
                            Command::ExpireTicket { ticket }
                        }
                    }));
                }
                Timer::Agent(_) | Timer::Tombstone(_) | Timer::Deactivation(_) | Timer::Runs(_) => {
                    tick = true
                }
            }
        }
        if tick {
            due.push(Command::Tick);
        }
        due
    }

    /// When [`State::due`] next returns a command, if nothing else changes.
    #[must_use]
    pub fn next_due(&self) -> Option<Timestamp> {
        let history = self.history.next_due(&self.timeline);
        self.timers
            .next()
            .into_iter()
            .chain(history)
            .chain(self.next_date())
            .min()
    }

    /// When the calendar next changes or a budget renews.
    #[must_use]
    pub fn next_date(&self) -> Option<Timestamp> {
        self.next_calendar_change()
            .into_iter()
            .chain(self.next_renewal())
            .min()
    }

    /// When a framework without a stream is torn down.
    #[must_use]
    pub fn failover_deadline(&self, framework: FrameworkId) -> Option<Timestamp> {
        self.timers.when.get(&Timer::Framework(framework)).copied()
    }

    /// Recomputes a timer. Call it after any change that the timer depends on.
    pub(crate) fn refresh_timer(&mut self, timer: Timer) {
        if let Timer::Tombstone(id) = timer {
            self.settle(id);
        }
        let when = self.deadline_of(timer);
        self.timers.set(timer, when);
    }

    pub(crate) fn refresh_agent(&mut self, id: AgentId) {
        self.refresh_timer(Timer::Agent(id));
        self.refresh_timer(Timer::Runs(id));
        self.refresh_timer(Timer::Deactivation(id));
    }

    /// A torn-down framework is settled when its last run has ended.
    fn settle(&mut self, id: FrameworkId) {
        let (clock, has_runs) = (self.meta.clock, self.runs.contains_key(&id));
        if let Some(tombstone) = self.tombstones.get_mut(&id)
            && tombstone.settled.is_none()
            && !has_runs
        {
            tombstone.settled = Some(clock);
        }
    }

    fn deadline_of(&self, timer: Timer) -> Option<Timestamp> {
        match timer {
            Timer::Agent(id) => {
                let agent = self.agents.get(&id)?;
                let holds = self.ledger.holdings(id);
                let idle = holds.is_none_or(|holdings| holdings.runs.is_empty());
                let expires = match agent.condition {
                    AgentCondition::Ready => false,
                    AgentCondition::Unreachable => idle,
                    AgentCondition::Gone => true,
                };
                expires.then(|| self.timeline.after(agent.since, TOMBSTONE_AGE))
            }
            Timer::Framework(id) => {
                let framework = self.frameworks.get(&id)?;
                let timeout = framework.settings.failover_timeout?;
                Some(self.timeline.after(framework.away?, timeout))
            }
            Timer::Runs(id) => {
                let agent = self.agents.get(&id)?;
                if agent.condition != AgentCondition::Unreachable {
                    return None;
                }
                let runs = self.runs_on(id);
                runs.filter_map(|run| replace::when(self, run, agent.since))
                    .min()
            }
            Timer::Deactivation(id) => {
                let agent = self.agents.get(&id)?;
                let may_return = agent.condition != AgentCondition::Gone;
                agent.deactivation().filter(|_| may_return)?.until
            }
            Timer::Ticket(id) => {
                let ticket = self.tickets.open.get(&id)?;
                if tickets::awaits_eviction(ticket) {
                    Some(ticket.deadline)
                } else {
                    ticket.earmarked_until
                }
            }
            Timer::Tombstone(id) => {
                let settled = self.tombstones.get(&id)?.settled?;
                Some(self.timeline.after(settled, TOMBSTONE_AGE))
            }
        }
    }

    pub(crate) fn rebuilt_timers(&self) -> Timers {
        let mut timers = Timers::default();
        let agents = self.agents.keys().copied().map(Timer::Agent);
        let frameworks = self.frameworks.keys().copied().map(Timer::Framework);
        let tombstones = self.tombstones.keys().copied().map(Timer::Tombstone);
        let runs = self.agents.keys().copied().map(Timer::Runs);
        let pauses = self.agents.keys().copied().map(Timer::Deactivation);
        let tickets = self.tickets.open.keys().copied().map(Timer::Ticket);
        let of_agents = agents.chain(runs).chain(pauses).chain(tickets);
        for timer in of_agents.chain(frameworks).chain(tombstones) {
            timers.set(timer, self.deadline_of(timer));
        }
        timers
    }
}

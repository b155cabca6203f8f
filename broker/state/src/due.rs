//! The state's timers: computes which commands are due at a given time.
//!
//! The leader polls with its own clock, which resumes from `State::clock` when its term begins. A
//! failover can therefore extend a deadline but never shorten it.

use mete_model::quota::TicketId;
use mete_model::{AgentId, FrameworkId, Timestamp};

use crate::apply::{replace, tickets};
use crate::command::{AgentCondition, Command};
use crate::cow_map::CowMap;
use crate::limits::{DUE_AT_ONCE, TOMBSTONE_AGE};
use crate::state::State;

/// The actor recorded when the failover timeout tears a framework down.
pub const FAILOVER_TIMEOUT: &str = "failover timeout";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// An agent that is gone, or unreachable and without runs, is forgotten.
    Agent(AgentId),
    /// A framework without a stream is torn down.
    Framework(FrameworkId),
    /// A torn-down framework without runs is forgotten.
    Tombstone(FrameworkId),
    /// An agent that was deactivated for a while gets new work again.
    Deactivation(AgentId),
    /// A ticket's victims are evicted, or the capacity that it holds is released.
    Ticket(TicketId),
    /// Runs of an unreachable agent become replaceable. These timers have their own queue, because
    /// the leader paces or suspends them and they must not block the others.
    Runs(AgentId),
}

/// All timers, ordered by deadline.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Timers {
    when: CowMap<Timer, Timestamp>,
    order: CowMap<(Timestamp, Timer), ()>,
    replaceable: CowMap<(Timestamp, AgentId), ()>,
}

impl Timers {
    fn set(&mut self, timer: Timer, when: Option<Timestamp>) {
        if let Some(before) = self.when.remove(&timer) {
            match timer {
                Timer::Runs(agent) => self.replaceable.remove(&(before, agent)),
                Timer::Agent(_)
                | Timer::Framework(_)
                | Timer::Tombstone(_)
                | Timer::Deactivation(_)
                | Timer::Ticket(_) => self.order.remove(&(before, timer)),
            };
        }
        if let Some(when) = when {
            self.when.insert(timer, when);
            match timer {
                Timer::Runs(agent) => self.replaceable.insert((when, agent), ()),
                Timer::Agent(_)
                | Timer::Framework(_)
                | Timer::Tombstone(_)
                | Timer::Deactivation(_)
                | Timer::Ticket(_) => self.order.insert((when, timer), ()),
            };
        }
    }

    /// Those that have lapsed, in order of time.
    pub(crate) fn until(&self, now: Timestamp) -> impl Iterator<Item = Timer> {
        let lapsed = self.order.keys().take_while(move |(when, _)| *when <= now);
        lapsed.map(|(_, timer)| *timer)
    }

    pub(crate) fn first(&self, kind: impl Fn(&Timer) -> bool) -> Option<Timer> {
        let mut timers = self.order.keys().map(|(_, timer)| *timer);
        timers.find(kind)
    }

    /// The agents whose runs may be replaced; the longest wait first.
    pub(crate) fn replaceable(&self, now: Timestamp) -> impl Iterator<Item = AgentId> {
        let due = self.replaceable.keys();
        let due = due.take_while(move |(when, _)| *when <= now);
        due.map(|(_, agent)| *agent)
    }

    fn next(&self) -> Option<Timestamp> {
        self.order.keys().next().map(|(when, _)| *when)
    }
}

impl State {
    /// Commands that are necessary at `now`, oldest first; a bounded number at once.
    #[must_use]
    pub fn due(&self, now: Timestamp) -> Vec<Command> {
        let mut due: Vec<Command> = Vec::new();
        let mut tick = self.history.next_due().is_some_and(|when| when <= now);
        for timer in self.timers.until(now).take(DUE_AT_ONCE) {
            match timer {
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
                        if tickets::is_to_evict(open) {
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

    /// When [`State::due`] next gives something, if nothing else happens.
    #[must_use]
    pub fn next_due(&self) -> Option<Timestamp> {
        let history = self.history.next_due();
        self.timers.next().into_iter().chain(history).min()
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
        let (clock, left) = (self.meta.clock, self.runs.contains_key(&id));
        if let Some(tombstone) = self.tombstones.get_mut(&id)
            && tombstone.settled.is_none()
            && !left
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
                expires.then(|| agent.since.after(TOMBSTONE_AGE))
            }
            Timer::Framework(id) => {
                let framework = self.frameworks.get(&id)?;
                let timeout = framework.settings.failover_timeout?;
                Some(framework.away?.after(timeout))
            }
            Timer::Runs(id) => {
                let agent = self.agents.get(&id)?;
                if agent.condition != AgentCondition::Unreachable {
                    return None;
                }
                let runs = self.runs_on(id);
                runs.filter_map(|run| replace::when(run, agent.since)).min()
            }
            Timer::Deactivation(id) => {
                let agent = self.agents.get(&id)?;
                let may_come_back = agent.condition != AgentCondition::Gone;
                agent.deactivation().filter(|_| may_come_back)?.until
            }
            Timer::Ticket(id) => {
                let ticket = self.tickets.open.get(&id)?;
                if tickets::is_to_evict(ticket) {
                    Some(ticket.deadline)
                } else {
                    ticket.kept_until
                }
            }
            Timer::Tombstone(id) => {
                let settled = self.tombstones.get(&id)?.settled?;
                Some(settled.after(TOMBSTONE_AGE))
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

//! Failure detector for agents: tracks connections and heartbeat timeouts, and rate-limits
//! registrations with a token bucket.
//!
//! After a failover, an agent that is ready in the state is *awaited* until it connects to this
//! leader, and its resources are not offered. Nothing here is replicated; the leader logs the
//! agents that [`Presence::overdue`] returns. The caller supplies the time.

use std::collections::BTreeMap;

use mete_model::AgentId;

use crate::event::{LinkId, Monotonic};

/// Upper bound of the reconnection window after a failover, in milliseconds.
const MAX_RECONNECT_WINDOW: u64 = 120_000;

/// Upper bound of the retry delay for a rate-limited agent, in milliseconds.
const MAX_RETRY_DELAY: u64 = 60_000;

/// Settings of the failure detector.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The heartbeat timeout in milliseconds.
    pub silence: u64,
    /// Admissions of streams per second.
    pub admissions_per_second: u64,
}

impl crate::config::Timing {
    /// The settings for tracking agent presence.
    #[must_use]
    pub fn presence(&self) -> Timing {
        Timing {
            silence: self.silence.0,
            admissions_per_second: self.admissions_per_second,
        }
    }
}

/// The connection state of an agent that is not unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Connection {
    /// Ready in the state, but not yet connected to this leader.
    Awaited,
    /// Its stream is open.
    Connected {
        link: LinkId,
        /// The last heartbeat that showed progress.
        last_heartbeat: Monotonic,
    },
    /// Its stream has closed; it may come back.
    Disconnected {
        /// The last heartbeat that showed progress.
        last_heartbeat: Monotonic,
    },
}

/// The connection state of all agents.
#[derive(Debug)]
pub struct Presence {
    timing: Timing,
    term_start: Monotonic,
    agents: BTreeMap<AgentId, Connection>,
    by_link: BTreeMap<LinkId, AgentId>,
    /// The token bucket, in thousandths of a registration.
    tokens: u64,
    tokens_at: Monotonic,
    last_refusal: Option<Monotonic>,
    /// The last retry slot given to a rate-limited agent, in microseconds.
    last_retry_slot: u64,
    /// Milliseconds for which the leader was unresponsive.
    paused: u64,
}

impl Presence {
    /// At the start of a term: all of `known` are awaited.
    #[must_use]
    pub fn new(
        timing: Timing,
        term_start: Monotonic,
        known: impl Iterator<Item = AgentId>,
    ) -> Self {
        Self {
            timing,
            term_start,
            agents: known.map(|agent| (agent, Connection::Awaited)).collect(),
            by_link: BTreeMap::new(),
            tokens: Self::burst(timing),
            tokens_at: term_start,
            last_refusal: None,
            last_retry_slot: 0,
            paused: 0,
        }
    }

    /// Extends every running timeout.
    pub fn pause(&mut self, milliseconds: u64) {
        self.paused = self.paused.saturating_add(milliseconds);
    }

    /// The clock of all timeouts, which stands still while the leader is unresponsive.
    fn clock(&self, now: Monotonic) -> Monotonic {
        Monotonic(now.0.saturating_sub(self.paused))
    }

    /// Takes a token for one registration.
    ///
    /// # Errors
    /// The retry delay in milliseconds. Each refused agent gets its own slot at the admission rate,
    /// so that the retries do not all arrive at once.
    pub fn admit(&mut self, now: Monotonic) -> Result<(), u64> {
        let rate = self.timing.admissions_per_second.max(1);
        let earned = now.since(self.tokens_at).saturating_mul(rate);
        self.tokens = self
            .tokens
            .saturating_add(earned)
            .min(Self::burst(self.timing));
        self.tokens_at = now;
        if self.tokens >= 1000 {
            self.tokens = self.tokens.saturating_sub(1000);
            return Ok(());
        }
        self.last_refusal = Some(self.clock(now));
        let slot = 1_000_000_u64.div_ceil(rate);
        let now = now.0.saturating_mul(1000);
        self.last_retry_slot = self.last_retry_slot.max(now).saturating_add(slot);
        let wait = self.last_retry_slot.saturating_sub(now).div_ceil(1000);
        Err(wait.min(MAX_RETRY_DELAY))
    }

    fn burst(timing: Timing) -> u64 {
        // The burst is one second's worth: refusing an agent costs as much as admitting it.
        timing.admissions_per_second.max(1).saturating_mul(1000)
    }

    /// The agent's stream is open and admitted. Returns the older stream it replaces.
    pub fn connect(&mut self, agent: AgentId, link: LinkId, now: Monotonic) -> Option<LinkId> {
        let older = self.link(agent);
        if let Some(older) = older {
            self.by_link.remove(&older);
        }
        self.agents.insert(
            agent,
            Connection::Connected {
                link,
                last_heartbeat: self.clock(now),
            },
        );
        self.by_link.insert(link, agent);
        older
    }

    /// Records a heartbeat.
    pub fn record_heartbeat(&mut self, link: LinkId, now: Monotonic) {
        if let Some(agent) = self.by_link.get(&link) {
            self.agents.insert(
                *agent,
                Connection::Connected {
                    link,
                    last_heartbeat: self.clock(now),
                },
            );
        }
    }

    /// Records a closed link. Returns its agent, unless a newer link has replaced it.
    pub fn closed(&mut self, link: LinkId) -> Option<AgentId> {
        let agent = self.by_link.remove(&link)?;
        if let Some(Connection::Connected { last_heartbeat, .. }) = self.agents.get(&agent).copied()
        {
            self.agents
                .insert(agent, Connection::Disconnected { last_heartbeat });
        }
        Some(agent)
    }

    /// Detaches and returns the link of an agent that timed out. The agent stays overdue until its
    /// loss is logged.
    pub fn silent(&mut self, agent: AgentId) -> Option<LinkId> {
        let link = self.link(agent)?;
        self.closed(link);
        Some(link)
    }

    /// Forgets an agent that the log marks unreachable, unless it has reconnected meanwhile.
    pub fn lost(&mut self, agent: AgentId) {
        if self.link(agent).is_none() {
            self.agents.remove(&agent);
        }
    }

    /// Stops tracking an agent. Returns its link, if it has one.
    pub fn forget(&mut self, agent: AgentId) -> Option<LinkId> {
        let link = self.link(agent);
        if let Some(link) = link {
            self.by_link.remove(&link);
        }
        self.agents.remove(&agent);
        link
    }

    /// The agent on this link.
    #[must_use]
    pub fn agent(&self, link: LinkId) -> Option<AgentId> {
        self.by_link.get(&link).copied()
    }

    /// The agent's open stream.
    #[must_use]
    pub fn link(&self, agent: AgentId) -> Option<LinkId> {
        match self.agents.get(&agent) {
            Some(Connection::Connected { link, .. }) => Some(*link),
            Some(Connection::Awaited | Connection::Disconnected { .. }) | None => None,
        }
    }

    /// Agents whose stream is open.
    pub fn connected_agents(&self) -> impl Iterator<Item = AgentId> {
        self.by_link.values().copied()
    }

    /// Whether the agent has yet to connect to this leader.
    #[must_use]
    pub fn is_awaited(&self, agent: AgentId) -> bool {
        matches!(self.agents.get(&agent), Some(Connection::Awaited))
    }

    /// Agents that have yet to connect to this leader.
    pub fn awaited(&self) -> impl Iterator<Item = AgentId> {
        let awaited = |(agent, seen): (&AgentId, &Connection)| match seen {
            Connection::Awaited => Some(*agent),
            Connection::Connected { .. } | Connection::Disconnected { .. } => None,
        };
        self.agents.iter().filter_map(awaited)
    }

    /// Starts the timeout for untracked agents among `ready`, which is sorted by id. An agent is
    /// untracked if its link closed while its admission was in flight, for example.
    pub fn await_others(&mut self, ready: impl Iterator<Item = AgentId>, now: Monotonic) {
        let mut known = self.agents.keys().copied().peekable();
        let mut others = Vec::new();
        for agent in ready {
            while known.next_if(|known| *known < agent).is_some() {}
            if known.peek() != Some(&agent) {
                others.push(agent);
            }
        }
        let disconnected = Connection::Disconnected {
            last_heartbeat: self.clock(now),
        };
        self.agents
            .extend(others.into_iter().map(|agent| (agent, disconnected)));
    }

    /// Milliseconds until the agent times out: 0 if it is overdue, `None` if it is not tracked.
    #[must_use]
    pub fn time_left(&self, agent: AgentId, now: Monotonic) -> Option<u64> {
        let end = match self.agents.get(&agent)? {
            Connection::Awaited => self.window_end(),
            Connection::Connected { last_heartbeat, .. }
            | Connection::Disconnected { last_heartbeat } => {
                last_heartbeat.after(self.timing.silence)
            }
        };
        Some(end.since(self.clock(now)))
    }

    /// The end of the reconnection window after a failover.
    fn window_end(&self) -> Monotonic {
        let silence = self.timing.silence;
        // The window is extended while the rate limit still refuses agents.
        match self.last_refusal {
            Some(refused_at) => refused_at
                .after(silence)
                .min(self.term_start.after(MAX_RECONNECT_WINDOW))
                .max(self.term_start.after(silence)),
            None => self.term_start.after(silence),
        }
    }

    /// Agents that have timed out and are to be marked unreachable.
    #[must_use]
    pub fn overdue(&self, now: Monotonic) -> Vec<AgentId> {
        let now = self.clock(now);
        let (silence, window_end) = (self.timing.silence, self.window_end());
        let overdue = self.agents.iter().filter_map(|(agent, seen)| {
            let late = match seen {
                Connection::Awaited => now >= window_end,
                Connection::Connected { last_heartbeat, .. }
                | Connection::Disconnected { last_heartbeat } => {
                    now.since(*last_heartbeat) >= silence
                }
            };
            late.then_some(*agent)
        });
        overdue.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: Timing = Timing {
        silence: 15_000,
        admissions_per_second: 5000,
    };

    fn agent(number: u128) -> AgentId {
        AgentId(uuid::Uuid::from_u128(number))
    }

    #[test]
    fn timeout_counts_from_last_heartbeat() {
        let mut presence = Presence::new(TIMING, Monotonic(0), std::iter::empty());
        presence.connect(agent(1), LinkId(1), Monotonic(1000));
        presence.record_heartbeat(LinkId(1), Monotonic(4000));

        assert!(presence.overdue(Monotonic(18_999)).is_empty());
        assert_eq!(presence.overdue(Monotonic(19_000)), [agent(1)]);
        assert_eq!(presence.closed(LinkId(1)), Some(agent(1)));
        assert_eq!(presence.overdue(Monotonic(19_000)), [agent(1)]);
        assert!(presence.link(agent(1)).is_none());
    }

    #[test]
    fn replaced_stream_close_is_ignored() {
        let mut presence = Presence::new(TIMING, Monotonic(0), std::iter::empty());
        presence.connect(agent(1), LinkId(1), Monotonic(0));

        assert_eq!(
            presence.connect(agent(1), LinkId(2), Monotonic(5)),
            Some(LinkId(1))
        );
        assert_eq!(presence.closed(LinkId(1)), None);
        assert_eq!(presence.link(agent(1)), Some(LinkId(2)));
    }

    #[test]
    fn known_agents_get_reconnect_window() {
        let known = [agent(1), agent(2)];
        let mut presence = Presence::new(TIMING, Monotonic(500), known.into_iter());
        presence.connect(agent(1), LinkId(1), Monotonic(14_000));

        assert!(presence.is_awaited(agent(2)));
        assert!(presence.overdue(Monotonic(15_499)).is_empty());
        assert_eq!(presence.overdue(Monotonic(15_500)), [agent(2)]);
    }

    #[test]
    fn retry_delays_match_admission_rate() {
        const AGENTS: u64 = 50_000;
        let mut presence = Presence::new(TIMING, Monotonic(0), std::iter::empty());
        let mut retries: std::collections::BTreeMap<u64, u64> =
            std::collections::BTreeMap::from([(0, AGENTS)]);
        let (mut attempts, mut last) = (0, 0);
        while let Some((now, count)) = retries.pop_first() {
            for _ in 0..count {
                attempts += 1;
                last = now;
                if let Err(wait) = presence.admit(Monotonic(now)) {
                    *retries.entry(now + wait).or_default() += 1;
                }
            }
        }
        let min = AGENTS * 1000 / TIMING.admissions_per_second;
        assert!(last <= min + min / 10, "the last is in after {last} ms");
        assert!(
            attempts <= 3 * AGENTS,
            "{attempts} hellos for {AGENTS} agents"
        );
    }

    #[test]
    fn rate_limit_extends_window_up_to_cap() {
        let mut presence = Presence::new(TIMING, Monotonic(0), [agent(9)].into_iter());
        let mut admitted = 0;
        for millisecond in 0..1000 {
            for _ in 0..20 {
                if presence.admit(Monotonic(millisecond)).is_ok() {
                    admitted += 1;
                }
            }
        }
        // A second's worth, and the burst at its start.
        assert!((9900..=10_000).contains(&admitted), "{admitted} admitted");

        assert!(presence.overdue(Monotonic(15_500)).is_empty());
        assert_eq!(presence.overdue(Monotonic(15_999)), [agent(9)]);
        for second in 1..200 {
            for _ in 0..6000 {
                let _ = presence.admit(Monotonic(second * 1000));
            }
        }
        assert_eq!(presence.overdue(Monotonic(120_000)), [agent(9)]);
    }
}

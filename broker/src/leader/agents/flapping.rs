//! Flap damping: an agent that disconnects repeatedly is deactivated for a while, with exponential
//! backoff.
//!
//! A loss is the end of an admitted stream or a heartbeat timeout. Streams that this leader closes
//! for its own reasons do not count. Only the deactivation is logged; the counts are in memory and
//! restart with each leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mete_model::{AgentId, Span};
use mete_state::deactivation::FLAPPING;
use mete_state::{Command, State};

use super::replacements::is_mass_outage;
use crate::config::FlapPolicy;
use crate::event::Monotonic;
use crate::leader::clock::Now;

const MAX_PAUSE: Span = Span::minutes(60);

impl FlapPolicy {
    /// The pause for an agent that was already deactivated `times` times in a row.
    pub(super) fn pause_after(&self, times: u32) -> Span {
        let longest = MAX_PAUSE.0.max(self.pause.0);
        let factor = 1_u64.checked_shl(times).unwrap_or(u64::MAX);
        Span(self.pause.0.saturating_mul(factor).min(longest))
    }
}

/// Recent losses of agents.
#[derive(Debug)]
pub(super) struct Flapping {
    flaps: FlapPolicy,
    /// Each agent's latest losses, at most `flaps.losses` of them.
    losses: BTreeMap<AgentId, VecDeque<Monotonic>>,
    /// Agents that have reached the threshold and are not deactivated yet.
    over_threshold: BTreeSet<AgentId>,
    next_expiry: Monotonic,
    /// Losses before this time may be the leader's fault.
    pub(super) excused_until: Monotonic,
}

impl Flapping {
    pub(super) fn begin(flaps: FlapPolicy, now: Now) -> Self {
        Self {
            flaps,
            losses: BTreeMap::new(),
            over_threshold: BTreeSet::new(),
            excused_until: now.monotonic,
            next_expiry: now.monotonic.after(flaps.within.0),
        }
    }

    /// Records a loss.
    pub(super) fn lost(&mut self, agent: AgentId, now: Now) {
        let Some(threshold) = usize::try_from(self.flaps.losses)
            .ok()
            .filter(|threshold| *threshold > 0 && now.monotonic >= self.excused_until)
        else {
            return;
        };
        let losses = self.losses.entry(agent).or_default();
        losses.push_back(now.monotonic);
        if losses.len() > threshold {
            losses.pop_front();
        }
        if count(losses, &self.flaps, now) >= threshold {
            self.over_threshold.insert(agent);
        }
    }

    /// Forgets the losses of a reactivated or removed agent.
    pub(super) fn forget(&mut self, agent: AgentId) {
        self.losses.remove(&agent);
        self.over_threshold.remove(&agent);
    }

    /// The command that deactivates one flapping agent. It is returned again until it has applied.
    pub(super) fn next_deactivation(&mut self, state: &State, now: Now) -> Option<Command> {
        self.age(now);
        let agent = self.over_threshold.first().copied()?;
        let record = state.agent(agent);
        let Some(record) = record.filter(|record| record.deactivation().is_none()) else {
            self.over_threshold.remove(&agent);
            return None;
        };
        let (near_threshold, (_, agents)) = (self.near_threshold(now), state.unreachable_agents());
        if is_mass_outage(near_threshold, agents) {
            tracing::warn!(
                shaky = near_threshold,
                agents,
                "too many agents are flapping, which suggests a network fault; none is \
                 deactivated"
            );
            self.over_threshold.clear();
            return None;
        }
        let flaps = self.flaps;
        let pause = flaps.pause_after(record.activity.times(state.clock()));
        Some(Command::DeactivateAgent {
            agent,
            pause: Some(pause),
            reason: format!("lost {} times within {}", flaps.losses, flaps.within),
            actor: FLAPPING.to_owned(),
        })
    }

    /// The number of agents that are at most one loss below the threshold.
    fn near_threshold(&self, now: Now) -> usize {
        let nearly = usize::try_from(self.flaps.losses).unwrap_or(usize::MAX);
        let nearly = nearly.saturating_sub(1).max(1);
        let losses = self.losses.values();
        losses
            .filter(|losses| count(losses, &self.flaps, now) >= nearly)
            .count()
    }

    /// Forgets agents whose losses have all left the window.
    fn age(&mut self, now: Now) {
        if now.monotonic >= self.next_expiry {
            self.next_expiry = now.monotonic.after(self.flaps.within.0);
            let flaps = self.flaps;
            self.losses
                .retain(|_, losses| count(losses, &flaps, now) > 0);
        }
    }
}

fn count(losses: &VecDeque<Monotonic>, flaps: &FlapPolicy, now: Now) -> usize {
    let counts = |at: &&Monotonic| now.monotonic.since(**at) < flaps.within.0;
    losses.iter().filter(counts).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_up_to_an_hour() {
        let flaps = FlapPolicy::default();
        let pauses = [0, 1, 2, 5, 6, 64, u32::MAX].map(|times| flaps.pause_after(times));
        let minutes = pauses.map(|pause| pause.0 / 60_000);
        assert_eq!(minutes, [1, 2, 4, 32, 60, 60, 60]);
    }
}

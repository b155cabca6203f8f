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
    fn pause_after(&self, times: u32) -> Span {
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
    unsteady: BTreeSet<AgentId>,
    forget_again: Monotonic,
}

impl Flapping {
    pub(super) fn begin(flaps: FlapPolicy, now: Now) -> Self {
        Self {
            flaps,
            losses: BTreeMap::new(),
            unsteady: BTreeSet::new(),
            forget_again: now.monotonic.after(flaps.within.0),
        }
    }

    /// Records a loss.
    pub(super) fn lost(&mut self, agent: AgentId, now: Now) {
        let Some(most) = usize::try_from(self.flaps.losses)
            .ok()
            .filter(|most| *most > 0)
        else {
            return;
        };
        let losses = self.losses.entry(agent).or_default();
        losses.push_back(now.monotonic);
        if losses.len() > most {
            losses.pop_front();
        }
        if count(losses, &self.flaps, now) >= most {
            self.unsteady.insert(agent);
        }
    }

    /// Forgets the losses of a reactivated or removed agent.
    pub(super) fn forget(&mut self, agent: AgentId) {
        self.losses.remove(&agent);
        self.unsteady.remove(&agent);
    }

    /// The command that deactivates one flapping agent. It is returned again until it has applied.
    pub(super) fn next_deactivation(&mut self, state: &State, now: Now) -> Option<Command> {
        self.age(now);
        let agent = self.unsteady.first().copied()?;
        let known = state.agent(agent);
        let Some(known) = known.filter(|known| known.deactivation().is_none()) else {
            self.unsteady.remove(&agent);
            return None;
        };
        let (shaky, (_, agents)) = (self.shaky(now), state.unreachable_agents());
        if is_mass_outage(shaky, agents) {
            tracing::warn!(
                shaky,
                agents,
                "too many agents are flapping, which suggests a network fault; none is \
                 deactivated"
            );
            self.unsteady.clear();
            return None;
        }
        let flaps = self.flaps;
        let pause = flaps.pause_after(known.activity.times(state.clock()));
        Some(Command::DeactivateAgent {
            agent,
            pause: Some(pause),
            reason: format!("lost {} times within {}", flaps.losses, flaps.within),
            actor: FLAPPING.to_owned(),
        })
    }

    /// The number of agents that are at most one loss below the threshold.
    fn shaky(&self, now: Now) -> usize {
        let nearly = usize::try_from(self.flaps.losses).unwrap_or(usize::MAX);
        let nearly = nearly.saturating_sub(1).max(1);
        let losses = self.losses.values();
        losses
            .filter(|losses| count(losses, &self.flaps, now) >= nearly)
            .count()
    }

    /// Forgets agents whose losses have all left the window.
    fn age(&mut self, now: Now) {
        if now.monotonic >= self.forget_again {
            self.forget_again = now.monotonic.after(self.flaps.within.0);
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
    fn each_pause_is_twice_the_one_before_up_to_an_hour() {
        let flaps = FlapPolicy::default();
        let pauses = [0, 1, 2, 5, 6, 64, u32::MAX].map(|times| flaps.pause_after(times));
        let minutes = pauses.map(|pause| pause.0 / 60_000);
        assert_eq!(minutes, [1, 2, 4, 32, 60, 60, 60]);
    }
}

//! Supplies the expected end times of runs and offers, from which the allocator computes backfill
//! reservations (its "shadows").

use std::cell::{Cell, LazyCell};
use std::collections::BTreeMap;

use mete_allocator::reservation::{End, NEVER, ReservationInput};
use mete_model::{AgentId, FrameworkId, Offer, RolePath, Timestamp};
use mete_state::{Run, State};

use super::Offers;
use crate::leader::clock::Now;

/// The maximum number of runs examined per round to predict when roles have free quota. Large roles
/// free quota all the time, so only small ones need the prediction.
const MAX_RUNS_EXAMINED: usize = 16_384;

impl Offers {
    /// Updates the backfill reservations before a round.
    pub(super) fn update_reservations(&mut self, state: &State, now: Now) {
        if self.cache.note_ahead_of(&self.published.targets) {
            self.renew_targets(state, now);
        }
        // Offered tasks count as running, so reservations are planned after them.
        let book = &self.book;
        let offered = LazyCell::new(|| {
            let mut by_agent: BTreeMap<AgentId, Vec<End<'_>>> = BTreeMap::new();
            let mut by_role: BTreeMap<&RolePath, Vec<End<'_>>> = BTreeMap::new();
            for offer in book.iter().map(|booked| &booked.offer) {
                let end = end_of_offer(offer, state, now.at);
                by_agent.entry(offer.agent).or_default().push(end);
                by_role.entry(&offer.role).or_default().push(end);
            }
            (by_agent, by_role)
        });
        let ends = |agent: AgentId| -> Vec<End<'_>> {
            let runs = state.runs_on(agent);
            let end = |run| end_of(run, state, now.at);
            let offered = offered.0.get(&agent).into_iter().flatten().copied();
            runs.map(end).chain(offered).collect()
        };
        let left = Cell::new(MAX_RUNS_EXAMINED);
        let of_role = |role: &RolePath| -> Option<Vec<End<'_>>> {
            let holders = state.frameworks().filter(|it| {
                let mut used = state.used_by_framework(it.id);
                used.any(|(path, _)| path.is_within(role))
            });
            let holders: Vec<FrameworkId> = holders.map(|it| it.id).collect();
            let counts = holders.iter().map(|id| state.run_count(*id));
            left.set(left.get().checked_sub(counts.sum::<usize>())?);
            let runs = holders.into_iter().flat_map(|id| state.runs(id));
            let runs = runs.filter(|run| run.role.is_within(role));
            let offered = offered.1.iter().filter(|(path, _)| path.is_within(role));
            let offered = offered.flat_map(|(_, ends)| ends).copied();
            Some(
                runs.map(|run| end_of(run, state, now.at))
                    .chain(offered)
                    .collect(),
            )
        };
        self.cache.update_reservations(ReservationInput {
            targets: self.published.for_rounds(),
            ends: &ends,
            of_role: &of_role,
        });
    }
}

/// A run's expected end, from its kill, its time limit or its claim's expected runtime.
fn end_of<'a>(run: &'a Run, state: &State, now: Timestamp) -> End<'a> {
    // Nobody knows when a suspended run goes on.
    let running = run.running_since();
    let started = running.unwrap_or(run.launched);
    let killed = run.kill.as_ref().map(|kill| kill.since);
    let limit = running
        .and(run.spec.time_limit)
        .map(|limit| started.after(limit));
    let stopped = killed.into_iter().chain(limit);
    let stopped = stopped.map(|since| since.after(run.kill_grace()));
    let claim = run.claim.as_ref();
    let claim = claim.and_then(|claim| state.claim(run.framework, claim));
    let expected = claim.and_then(|record| record.claim.expected_runtime);
    let expected = running.and(expected).map(|runtime| started.after(runtime));
    // A run in a backfill window has a shorter limit than its claim's expected runtime.
    let hole = limit.filter(|_| run.terms.shortest.is_some());
    let expected = hole.or(expected).map(|end| not_before(now, end));
    End {
        at: stopped.chain(expected).min().unwrap_or(NEVER),
        started,
        band: run.terms.band,
        role: &run.role,
        resources: &run.resources,
    }
}

/// When the tasks of an offer would have ended if they began now.
fn end_of_offer<'a>(offer: &'a Offer, state: &State, now: Timestamp) -> End<'a> {
    let claim = offer.claim.as_ref();
    let claim = claim.and_then(|claim| state.claim(offer.framework, claim));
    let runtime = claim.and_then(|it| it.claim.terms.shortest.or(it.claim.expected_runtime));
    End {
        at: runtime.map_or(NEVER, |runtime| now.after(runtime)),
        started: now,
        band: claim
            .map(|it| state.terms_of(it.framework, &it.claim).band)
            .unwrap_or_default(),
        role: &offer.role,
        resources: &offer.resources,
    }
}

/// An overdue run is expected to overrun by as much again.
fn not_before(now: Timestamp, end: Timestamp) -> Timestamp {
    end.max(now.after(now.since(end)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_run_doubles_its_overrun() {
        let now = Timestamp(1000);
        assert_eq!(not_before(now, Timestamp(1200)), Timestamp(1200));
        assert_eq!(not_before(now, Timestamp(900)), Timestamp(1100));
    }
}

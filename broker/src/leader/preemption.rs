//! Preemption policy: decides which waiting claims may preempt, and plans their tickets.
//!
//! Planning runs after each full allocation round, on one working copy of the cluster. The
//! allocator's planner chooses the victims. The state validates each ticket again when it applies,
//! and carries it out.

mod audit;
mod candidates;
mod compact;
mod compare;
mod cycles;
mod displacement;
mod domains;
mod excess;
mod exemptions;
mod fair_share;
mod history;
mod idle_gpus;
mod input;
mod lapses;
mod lookahead;
pub(crate) mod marks;
mod overcommit;
mod overdue;
mod passes;
mod planning;
mod recheck;
mod review;
mod roles;
mod scheduler;
mod snapshot;
mod super_gangs;
mod verdicts;

use std::collections::BTreeMap;

use mete_allocator::Placement;
use mete_allocator::reclaim::Rules;
use mete_model::{FrameworkId, RolePath, Span, Timestamp};
use mete_state::{Command, Effect, SHARING_LEVEL, State};

use crate::leader::clock::Now;
use crate::leader::offers::Offers;
use crate::leader::offers::balance::above_limit;
use candidates::{Candidate, Class};
use fair_share::{BelowTarget, ROUND_INTERVAL};
use history::History;
use passes::Passes;
use planning::Planning;
use snapshot::Sources;
use verdicts::Verdict;

pub(crate) use excess::excess;
pub(crate) use fair_share::MOVE_AFTER;
pub(crate) use lapses::cancel_declined;

/// Classes of equal claims that one round plans, least recently examined first.
const MAX_CLASSES: usize = 128;

/// Agents examined in one round, over all classes. This bounds the delay of heartbeats.
const MAX_AGENTS: usize = 500_000;

/// The head start, in rounds, of a claim for resources that its role owns.
const OWNER_HEAD_START: u64 = 16;

/// The leader's in-memory preemption state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Preemption {
    /// The result of each class's last plan.
    verdicts: BTreeMap<Class, Verdict>,
    /// The time for which those classes were formed.
    classified_at: Timestamp,
    /// Roles that hold more than their limit, and since when.
    over_limit: BTreeMap<RolePath, Timestamp>,
    /// The number of planning rounds so far.
    rounds: u64,
    /// The state's revision when the open tickets were last reviewed.
    reviewed: u64,
    /// Roles that wait below their targets.
    lacking: BelowTarget,
    /// Recent preemptions.
    past: History,
    pub(crate) idle_gpus: idle_gpus::IdleGpus,
    /// Set in a simulated master that skips idle time.
    forecast: Option<Forecast>,
    /// The round's plan waits for cancellations to apply.
    pub(crate) is_deferred: bool,
    /// The held placements whose tasks would be preempted at once.
    pub(crate) futile: Vec<Placement>,
    pub(crate) marks: marks::Marks,
    spending: scheduler::Spending,
    /// Victims are about to be signalled, so the round plans whatever that costs.
    pub(crate) is_evicting: bool,
}

/// When planning could next open a ticket, if the cluster does not change.
#[derive(Clone, Copy, Debug)]
enum Forecast {
    NextRound,
    /// In the first fair-share round that comes this long after the given one.
    FairShare {
        round: u64,
        after: Span,
    },
}

/// How long after its end a ticket still affects planning. A simulated master that skips idle time
/// wakes when one of these windows closes.
pub(crate) const TICKET_WINDOWS: [Span; 7] = [
    fair_share::WINDOW,
    fair_share::MOVE_WINDOW,
    history::MEMORY,
    history::THRASH_WINDOW,
    lapses::MEMORY,
    cycles::MEMORY,
    cycles::MIN_PAUSE,
];

type ClaimKey = (FrameworkId, mete_model::ClaimId);

impl Preemption {
    /// Limits preemption to guarantees, bands and limits.
    pub(crate) fn disable_fair_share(&mut self) {
        self.lacking.leave_out();
    }

    pub(crate) fn enable_skipping(&mut self) {
        self.forecast = Some(Forecast::NextRound);
    }

    /// Passes over up to `max` rounds in an unchanged cluster. Returns how many.
    pub(crate) fn skip_rounds(&mut self, max: u64, interval: Span) -> u64 {
        let Some(Forecast::FairShare { round, after }) = self.forecast else {
            return 0;
        };
        let next = self.rounds.saturating_add(1);
        let due = round.saturating_add(after.0 / interval.0).max(next);
        let due = due
            .checked_next_multiple_of(ROUND_INTERVAL)
            .unwrap_or(u64::MAX);
        let skipped = max.min(due - next);
        self.rounds += skipped;
        skipped
    }

    /// Notes a run's end, if that is what an effect reports.
    pub(crate) fn note_effect(&mut self, effect: &Effect, offers: &Offers, state: &State) {
        if let Effect::NotifyStatus {
            framework,
            run,
            sequence,
        } = effect
            && !self.lacking.is_empty()
            && let Some(run) = state.run(*framework, run)
            && run.sequence == *sequence
            && run.kill.as_ref().is_none_or(|it| it.reclaimed.is_none())
        {
            self.lacking.note_finished(run, &offers.published().targets);
        }
    }

    /// Starts a planning round: reads the tickets that have ended, and wakes the open ones.
    pub(crate) fn begin_round(&mut self, offers: &mut Offers, state: &State, now: Now) {
        self.rounds = self.rounds.saturating_add(1);
        offers.penalise(self.past.read(state, now.at), state);
        self.past
            .cycles
            .expire(state, offers.published().revision, now.at);
        for ticket in state.open_tickets().filter(|it| it.claimant.is_some()) {
            offers.wake_ticket(ticket.id);
        }
    }

    /// Plans tickets for entitled claims, for overcommitted nodes, and for roles that have exceeded
    /// their limit for too long.
    pub(crate) fn plan_round(&mut self, offers: &Offers, state: &State, now: Now) -> Vec<Command> {
        self.plan(
            offers,
            state,
            now,
            self.rounds.is_multiple_of(ROUND_INTERVAL),
        )
    }

    /// The same without fair share. Surplus tickets shrink first, or the plan would share their victims.
    pub(crate) fn plan_between_rounds(
        &mut self,
        offers: &Offers,
        state: &State,
        now: Now,
    ) -> Vec<Command> {
        let forecast = self.forecast.take().and(Some(Forecast::NextRound));
        let mut commands = excess(state, offers);
        if commands.is_empty() {
            commands = self.plan(offers, state, now, false);
        }
        self.forecast = forecast;
        commands
    }

    fn plan(
        &mut self,
        offers: &Offers,
        state: &State,
        now: Now,
        is_fair_round: bool,
    ) -> Vec<Command> {
        let limits = self.limits_passed(state, now);
        let overcommitted = overcommit::unresolved(offers, state, now.at);
        let needs_review = std::mem::replace(&mut self.reviewed, state.revision())
            != state.revision()
            && state.open_tickets().any(review::is_revisable);
        let mut candidates = self.candidates(offers, state, now.at);
        let round = self.rounds;
        let soon = candidates
            .iter()
            .map(|it| it.grace)
            .min()
            .unwrap_or_default();
        let (max, is_complete) = self.select(&mut candidates, offers, is_fair_round);
        let mut forecast = Forecast::FairShare {
            round,
            after: Span(u64::MAX),
        };
        let (mut commands, mut futile) = (Vec::new(), Vec::new());
        if needs_review || !(candidates.is_empty() && limits.is_empty() && overcommitted.is_empty())
        {
            let verdicts = std::mem::take(&mut self.verdicts);
            let sources = Sources {
                state,
                offers,
                preemption: self,
                now: now.at,
                soon,
                assumed: &[],
            };
            let mut planning = Planning::of(sources);
            let assumed = offers.held();
            let rivals =
                (!assumed.is_empty() && state.level() >= SHARING_LEVEL).then(|| candidates.clone());
            if needs_review {
                planning.recheck();
            }
            overcommitted.iter().for_each(|it| planning.relieve(it));
            limits.iter().for_each(|role| planning.enforce_limit(role));
            let mut passes = Passes::new(planning, verdicts, max);
            passes.run(candidates, is_fair_round);
            passes.planning.review(needs_review);
            commands = passes.planning.commands();
            if let Some(rivals) = rivals.filter(|_| commands.is_empty()) {
                (commands, futile) = lookahead::plan(Sources { assumed, ..sources }, rivals, max);
            }
            let (spent, displaced) = (passes.planning.spent(), passes.planning.displaced());
            if self.forecast.is_some() {
                let after = (is_complete && commands.is_empty())
                    .then(|| passes.fair_share_wait(is_fair_round));
                forecast =
                    after
                        .flatten()
                        .map_or(Forecast::NextRound, |after| Forecast::FairShare {
                            round,
                            after,
                        });
            }
            self.verdicts = passes.verdicts;
            self.lacking.spend(spent);
            self.past
                .displaced
                .extend(displaced.into_iter().map(|it| (it, now.at)));
        }
        self.forecast = self.forecast.and(Some(forecast));
        self.futile = futile;
        commands
    }

    /// Keeps the candidates of the classes whose turn it is, and the verdicts of all. Returns the
    /// bound on classes, and whether all had their turn.
    fn select(
        &mut self,
        candidates: &mut Vec<Candidate<'_>>,
        offers: &Offers,
        is_fair_round: bool,
    ) -> (usize, bool) {
        let mut old = std::mem::take(&mut self.verdicts);
        for it in candidates.iter() {
            let verdict = self
                .verdicts
                .entry(it.class)
                .or_insert_with(|| old.remove(&it.class).unwrap_or_default());
            verdict.keep(it.is_owned, it.outranks, it.rules != Rules::Guarantee);
        }
        candidates.retain(|it| it.is_urgent() || is_fair_round || self.forecast.is_some());
        let turns = candidates.iter().map(|it| {
            let head_start = if it.is_owned { OWNER_HEAD_START } else { 0 };
            (
                self.verdicts[&it.class].round.saturating_sub(head_start),
                it.class,
            )
        });
        let mut turns: Vec<(u64, Class)> = turns.collect();
        turns.sort_by_key(|(position, _)| *position);
        let max = MAX_AGENTS.checked_div(offers.view().agents().count());
        let max = max.unwrap_or(MAX_CLASSES).clamp(1, MAX_CLASSES);
        let mut selected = std::collections::BTreeSet::new();
        for (_, class) in turns {
            if selected.len() < max && selected.insert(class) {
                self.verdicts.entry(class).or_default().round = self.rounds;
            }
        }
        let all = candidates.len();
        candidates.retain(|it| selected.contains(&it.class) || it.is_set);
        (max, candidates.len() == all)
    }

    /// Roles that have exceeded their limit for longer than their `limit_delay`.
    fn limits_passed(&mut self, state: &State, now: Now) -> Vec<RolePath> {
        let mut since = std::mem::take(&mut self.over_limit);
        let mut due = Vec::new();
        for role in above_limit(state) {
            let started = since.remove(&role.path).unwrap_or(now.at);
            if started.after(role.quota.limit_delay) <= now.at {
                due.push(role.path.clone());
            }
            self.over_limit.insert(role.path.clone(), started);
        }
        due
    }
}

/// Cancels tickets whose node has room again, or whose victim does not end.
pub(crate) fn cancel_pointless(state: &State, now: Timestamp) -> impl Iterator<Item = Command> {
    overcommit::cancel_resolved(state).chain(overdue::cancel_waiting(state, now))
}

/// Cancels those, and tickets that can no longer start their gang or super-gang.
pub(crate) fn cancel_useless(state: &State, now: Timestamp) -> impl Iterator<Item = Command> {
    super_gangs::cancel_incomplete(state)
        .chain(lapses::cancel_too_small(state))
        .chain(cancel_pointless(state, now))
}

//! Lets a simulated leader skip the time in which it would decide nothing.
//!
//! A full round that changes none of its own inputs would repeat until a command applies or a rule
//! that depends on time takes effect. [`next_threshold`] lists those rules, and a new one must be
//! added there. Heartbeats and failures are not covered, and a search for victims that has failed
//! is assumed to fail again when they are only older.

use std::collections::BTreeSet;

use mete_allocator::View;
use mete_allocator::reservation::idle::{Fingerprint, thresholds};
use mete_model::{Span, Timestamp};
use mete_state::limits::TICKETS_IN_HISTORY;
use mete_state::{Run, State};

use super::LeaderTerm;
use crate::event::Monotonic;
use crate::leader::clock::Now;
use crate::leader::offers::starts::SETTLE_TIME;
use crate::leader::preemption::LAPSE_MEMORY;

#[derive(Debug, Default)]
pub(super) struct Idle {
    /// Full rounds before this time repeat the last one, while the revision and the number of
    /// allocation rounds are these.
    until: Option<(Timestamp, (u64, u64))>,
    /// The number of rounds skipped since the leader ran, and the last one.
    skipped: Option<(u64, Now)>,
}

impl LeaderTerm {
    /// See [`crate::master::Master::skip_idle`].
    pub(crate) fn skip_idle(
        &mut self,
        state: &State,
        now: Now,
        until: Monotonic,
    ) -> Option<Monotonic> {
        let Some(idle) = &mut self.idle else {
            self.idle = Some(Idle::default());
            return Some(now.monotonic);
        };
        if self.offers.is_busy(state) || state.next_due().is_some_and(|due| due <= now.at) {
            return Some(now.monotonic);
        }
        let monotonic = |at: Timestamp| now.monotonic.after(at.since(now.at).0);
        // The state's other timers only prune its history, which can wait.
        let deadlines = state
            .open_tickets()
            .flat_map(|it| [Some(it.deadline), it.earmarked_until]);
        let deadline = deadlines
            .chain([state.next_date(), self.preemption.restarts.next])
            .flatten()
            .filter(|at| *at > now.at)
            .min()
            .map(monotonic);
        if let Some(first) = self.offers.next_full_round()
            && let Some((threshold, version)) = idle.until
            && version == (state.revision(), self.counters.rounds)
        {
            let end = monotonic(threshold).min(until.after(1));
            let end = deadline.map_or(end, |deadline| deadline.min(end));
            let interval = self.timing.full_round.0;
            let rounds = self
                .preemption
                .skip_rounds(end.since(first).div_ceil(interval));
            if let Some(further) = rounds.checked_sub(1) {
                let last = first.after(further.saturating_mul(interval));
                self.offers.skip_full_rounds(last);
                let at = now.at.after(Span(last.since(now.monotonic)));
                let rounds = rounds + idle.skipped.map_or(0, |(earlier, _)| earlier);
                idle.skipped = Some((
                    rounds,
                    Now {
                        at,
                        monotonic: last,
                    },
                ));
            }
        }
        let next = deadline.into_iter().chain(self.offers.next_full_round());
        next.min().filter(|next| *next <= until)
    }

    /// Catches up with skipped rounds, before any command applies.
    pub(super) fn wake(&mut self, state: &State) {
        if let Some((rounds, last)) = self.idle.as_mut().and_then(|idle| idle.skipped.take()) {
            self.offers.catch_up(state, rounds, last);
        }
    }

    fn is_full_round_due(&self, now: Now) -> bool {
        self.offers
            .next_full_round()
            .is_some_and(|next| next <= now.monotonic)
    }

    /// The reservations before a full round; `None` if they are still changing.
    pub(super) fn begin_idle_check(&self, state: &State, now: Now) -> Option<Fingerprint> {
        (self.idle.is_some() && self.is_full_round_due(now) && !self.offers.is_busy(state))
            .then(|| Fingerprint::of(self.view()))
    }

    /// Records until when the full round that has just run would repeat.
    pub(super) fn end_idle_check(&mut self, before: Option<Fingerprint>, state: &State, now: Now) {
        if before.is_some_and(|before| before == Fingerprint::of(self.view()))
            && !self.offers.is_busy(state)
            && let Some(idle) = &mut self.idle
        {
            let threshold = next_threshold(self.offers.view(), state, now.at);
            let threshold = self
                .offers
                .usage_expires()
                .map_or(threshold, |at| at.min(threshold));
            idle.until = Some((threshold, (state.revision(), self.counters.rounds)));
        }
    }
}

/// The first time after `now` at which a rule of allocation or preemption may answer differently.
fn next_threshold(view: &View, state: &State, now: Timestamp) -> Timestamp {
    let mut next = Timestamp(u64::MAX);
    let mut add = |at: Timestamp| {
        if now < at && at < next {
            next = at;
        }
    };
    let before = |at: Timestamp, span: Span| Timestamp(at.0.saturating_sub(span.0));
    let quotas = || state.roles().map(|role| &role.quota);
    let graces = distinct(quotas().map(|it| it.grace));
    let min_runtimes = distinct(quotas().map(|it| it.min_runtime).chain(state.protect_for()));
    let waits = distinct(quotas().map(|it| it.starve_after));
    let windows = state.calendar(now).map(|it| it.1.start);
    let starts: Vec<Timestamp> = view
        .reservations()
        .filter_map(|(.., it)| it.start)
        .chain(windows)
        .collect();

    // A claim that a cap holds back has no tasks in the view, but can become overdue.
    for (.., claim) in view.claims() {
        let switch_wait = claim.terms.switches().map(|it| it.wait);
        for wait in waits
            .iter()
            .chain(&claim.terms.reserve_after)
            .chain(&switch_wait)
        {
            add(Timestamp(claim.submitted).after(*wait));
        }
        // A backfill window becomes too short.
        if let Some(runtime) = claim.terms.shortest.or(claim.lasts) {
            starts
                .iter()
                .for_each(|start| add(before(*start, runtime).after(Span(1))));
        }
    }
    let (mut ends, mut unlimited) = (starts, Vec::new());
    for run in state.all_runs() {
        // Nothing about a suspended run changes with time, apart from its restart.
        let Some(started) = run.running_since() else {
            continue;
        };
        min_runtimes.iter().for_each(|it| add(started.after(*it)));
        add(run.launched.after(SETTLE_TIME));
        match stop_time(run, started) {
            Some(at) => ends.extend([at, at.after(run.kill_grace())]),
            None => unlimited.push(started),
        }
    }
    thresholds(view, &unlimited, &mut add);
    // An end comes within a grace period.
    for end in ends {
        add(end);
        graces.iter().for_each(|grace| add(before(end, *grace)));
    }
    let windows = distinct(graces.into_iter().chain([LAPSE_MEMORY]));
    let longest = windows.last().copied().unwrap_or_default();
    let closed = state
        .closed_tickets()
        .rev()
        .filter_map(|ticket| ticket.ended);
    for (count, ended) in (1..).zip(closed.take_while(|ended| ended.after(longest) > now)) {
        if count == TICKETS_IN_HISTORY {
            // The state has dropped tickets whose windows may still be open.
            return now;
        }
        windows.iter().for_each(|window| add(ended.after(*window)));
    }
    next
}

/// When a run gets SIGTERM, if that is known.
fn stop_time(run: &Run, started: Timestamp) -> Option<Timestamp> {
    let killed = run.kill.as_ref().map(|kill| kill.since);
    killed.or(run.spec.time_limit.map(|limit| started.after(limit)))
}

/// In ascending order.
fn distinct(spans: impl Iterator<Item = Span>) -> Vec<Span> {
    spans.collect::<BTreeSet<_>>().into_iter().collect()
}

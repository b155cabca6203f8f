//! Passes over planning rounds that would open no ticket, for a simulated master.
//!
//! While the cluster does not change, the same candidates take turns from round to round, and equal
//! claims get equal plans. The planner is therefore asked once for each class of claims. The turns
//! are still counted, because they decide who is planned first after the next change.

use std::collections::BTreeMap;

use mete_allocator::reclaim::Rules;
use mete_model::quota::Band;
use mete_model::{Code, Span, Timestamp};
use mete_state::State;

use super::planning::Planning;
use super::{
    Candidate, ClaimKey, MOVE_AFTER, Preemption, Verdict, domains, has_turn, max_claims, plan_all,
    queue_position,
};
use crate::leader::clock::Now;
use crate::leader::offers::Offers;

/// The candidates of the last full round.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    /// The first round that must run, whatever the plans say.
    end: u64,
    now: Timestamp,
    max_claims: usize,
    classes: Vec<Class>,
    /// In the order in which they are planned.
    turns: Vec<Turn>,
    /// By urgency.
    claims: Vec<ClaimKey>,
    verdicts: Vec<Verdict>,
}

/// Candidates that the planner cannot tell apart.
#[derive(Debug)]
struct Class {
    sample: ClaimKey,
    tasks: u32,
    together: u32,
    grace: Span,
    rules: Rules,
    band: Band,
    is_owned: bool,
    is_owed: bool,
    /// Under a limit, a claim's last verdict decides whether it is a candidate.
    is_limited: bool,
    outcomes: Vec<(Conditions, Outcome)>,
}

/// What a plan depends on besides the cluster and the claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Conditions {
    /// The shortest grace in the round.
    soon: Span,
    is_fairness_stopped: bool,
}

/// A plan without a ticket.
#[derive(Clone, Copy, Debug)]
struct Outcome {
    /// An index into the verdicts.
    verdict: usize,
    code: Option<(Code, bool)>,
    /// The claim waits for the fair-share budget, and keeps its place.
    is_later: bool,
    /// The claim is planned after all others of its round.
    goes_last: bool,
}

/// A candidate.
#[derive(Clone, Copy, Debug)]
struct Turn {
    position: u64,
    claim: usize,
    class: usize,
    last_planned: u64,
    code: Option<(Code, bool)>,
    /// Set once it has had a turn.
    verdict: Option<usize>,
}

/// Asks the planner, on a snapshot that is thrown away.
struct Probe<'a> {
    preemption: &'a Preemption,
    cluster: (&'a Offers, &'a State),
    planning: Option<(Conditions, Planning<'a>)>,
}

impl Preemption {
    pub(crate) fn enable_skipping(&mut self) {
        self.rotation = Some(Rotation::default());
    }

    /// Ends the rotation and records its turns.
    pub(super) fn store_skipped_verdicts(&mut self) {
        let Some(rotation) = self.rotation.as_mut().map(std::mem::take) else {
            return;
        };
        for turn in &rotation.turns {
            if let Some(index) = turn.verdict {
                let verdict = Verdict {
                    round: turn.last_planned,
                    ..rotation.verdicts[index].clone()
                };
                self.verdicts
                    .insert(rotation.claims[turn.claim].clone(), verdict);
            }
        }
    }

    /// Starts a rotation with the current round. Returns false if that round must be planned.
    pub(super) fn begin_rotation(
        &mut self,
        candidates: &[Candidate<'_>],
        cluster: (&Offers, &State),
        now: Now,
    ) -> bool {
        if self.rotation.is_none() {
            return false;
        }
        let Some(mut rotation) = Rotation::of(self, candidates, cluster, now.at) else {
            return false;
        };
        let is_idle = rotation.pass(self, cluster, self.rounds, 1) == 1;
        if is_idle {
            self.rotation = Some(rotation);
        }
        is_idle
    }

    /// Passes over up to `max` rounds in an unchanged cluster. Returns how many.
    pub(crate) fn skip_rounds(&mut self, cluster: (&Offers, &State), max: u64) -> u64 {
        let Some(mut rotation) = self.rotation.take() else {
            return 0;
        };
        let skipped = rotation.pass(self, cluster, self.rounds.saturating_add(1), max);
        self.rounds = self.rounds.saturating_add(skipped);
        self.rotation = Some(rotation);
        skipped
    }

    /// The number of verdicts that can change which claims are candidates.
    pub(crate) fn verdicts_under_limits(&self, state: &State) -> usize {
        if state.roles().all(|role| role.quota.limit.is_empty()) {
            return 0;
        }
        let explained = self.verdicts.iter().filter(|(_, it)| it.why.is_some());
        let claims = explained.filter_map(|((framework, id), _)| state.claim(*framework, id));
        claims
            .filter_map(|it| state.limited_roles(&it.claim.role).next())
            .count()
    }
}

impl Rotation {
    /// `None` for super-gangs, whose sets are planned together.
    fn of(
        preemption: &Preemption,
        candidates: &[Candidate<'_>],
        (offers, state): (&Offers, &State),
        now: Timestamp,
    ) -> Option<Self> {
        let mut rotation = Self {
            end: preemption
                .lacking
                .next_settled(preemption.rounds)
                .unwrap_or(u64::MAX),
            now,
            max_claims: max_claims(offers),
            ..Self::default()
        };
        let mut candidates: Vec<&Candidate<'_>> = candidates.iter().collect();
        candidates.sort_by_cached_key(|it| it.urgency());
        let mut classes = BTreeMap::new();
        for it in candidates {
            let (key, claim) = (it.key(), &it.record.claim);
            let verdict = preemption.verdicts.get(&key);
            let is_forgotten = verdict.is_none() && it.last_planned > 0;
            if claim.terms.sets.is_some() {
                return None;
            }
            if is_forgotten {
                rotation.end = preemption.rounds.saturating_add(1);
            }
            // Tasks that have a place restrict where the others may go.
            let has_members =
                it.tasks != it.record.remaining() || offers.view().members(key.0, &key.1).is_some();
            let class = (
                (
                    it.tasks,
                    it.together,
                    it.rules,
                    it.band,
                    it.is_owned,
                    it.is_owed,
                ),
                it.record.submitted.after(MOVE_AFTER) <= now,
                has_members.then_some(&claim.id),
                (key.0, &claim.role, &claim.shape, &claim.terms),
            );
            let class = *classes.entry(class).or_insert_with(|| {
                rotation.classes.push(Class::of(it, state));
                rotation.classes.len() - 1
            });
            rotation.turns.push(Turn {
                position: queue_position(it.is_owned, it.last_planned),
                claim: rotation.claims.len(),
                class,
                last_planned: it.last_planned,
                code: verdict.and_then(code_of),
                verdict: None,
            });
            rotation.claims.push(key);
        }
        rotation.sort();
        Some(rotation)
    }

    fn sort(&mut self) {
        self.turns.sort_by_key(|turn| (turn.position, turn.claim));
    }

    /// Passes over up to `max` rounds from `first` on. Returns how many.
    fn pass(
        &mut self,
        preemption: &Preemption,
        cluster: (&Offers, &State),
        first: u64,
        max: u64,
    ) -> u64 {
        let max = max.min(self.end.saturating_sub(first));
        if self.turns.is_empty() {
            return max;
        }
        let mut probe = Probe {
            preemption,
            cluster,
            planning: None,
        };
        let is_owed = self.classes.iter().any(|class| class.is_owed);
        let must_run = |skipped: &u64| {
            let round = first.saturating_add(*skipped);
            has_turn(is_owed, 0, round) && self.pass_round(&mut probe, round).is_none()
        };
        (0..max).find(must_run).unwrap_or(max)
    }

    /// Gives the claims of one round their turn; `None` if that round must run.
    fn pass_round(&mut self, probe: &mut Probe<'_>, round: u64) -> Option<()> {
        let mut queue = Vec::with_capacity(self.max_claims);
        let mut conditions = Conditions {
            soon: Span(u64::MAX),
            is_fairness_stopped: false,
        };
        for (index, turn) in self.turns.iter().enumerate() {
            let class = &self.classes[turn.class];
            if queue.len() == self.max_claims {
                break;
            } else if has_turn(class.is_owed, turn.last_planned, round) {
                conditions.soon = conditions.soon.min(class.grace);
                queue.push(index);
            }
        }
        let (selected, mut next) = (queue.len(), 0);
        let mut planned = Vec::with_capacity(selected);
        while let Some(&index) = queue.get(next) {
            next += 1;
            let turn = self.turns[index];
            let outcome = self.outcome(probe, turn.class, conditions)?;
            if outcome.goes_last && next <= selected {
                queue.push(index);
            } else if self.classes[turn.class].is_limited && outcome.code != turn.code {
                return None;
            } else {
                conditions.is_fairness_stopped |= outcome.is_later;
                planned.push((index, outcome));
            }
        }
        let mut has_moved = false;
        for (index, outcome) in planned {
            let turn = &mut self.turns[index];
            turn.verdict = Some(outcome.verdict);
            if !outcome.is_later {
                turn.last_planned = round;
                turn.position = queue_position(self.classes[turn.class].is_owned, round);
                has_moved = true;
            }
        }
        if has_moved {
            self.sort();
        }
        Some(())
    }

    /// What planning for a class gives; `None` if it may give a ticket.
    fn outcome(
        &mut self,
        probe: &mut Probe<'_>,
        class: usize,
        conditions: Conditions,
    ) -> Option<Outcome> {
        let class = &mut self.classes[class];
        if let Some((_, outcome)) = class.outcomes.iter().find(|it| it.0 == conditions) {
            return Some(*outcome);
        }
        let (verdict, goes_last) = probe.plan(class, conditions, self.now)?;
        let outcome = Outcome {
            verdict: self.verdicts.len(),
            code: code_of(&verdict),
            is_later: verdict.round == 0,
            goes_last,
        };
        self.verdicts.push(verdict);
        class.outcomes.push((conditions, outcome));
        Some(outcome)
    }
}

/// The parts of a verdict that decide whether it replaces a waiting reason.
fn code_of(verdict: &Verdict) -> Option<(Code, bool)> {
    verdict
        .why
        .as_ref()
        .map(|(code, _)| (*code, verdict.is_deferred))
}

impl Class {
    fn of(candidate: &Candidate<'_>, state: &State) -> Self {
        Self {
            sample: candidate.key(),
            tasks: candidate.tasks,
            together: candidate.together,
            grace: candidate.grace,
            rules: candidate.rules,
            band: candidate.band,
            is_owned: candidate.is_owned,
            is_owed: candidate.is_owed,
            is_limited: state
                .limited_roles(&candidate.record.claim.role)
                .next()
                .is_some(),
            outcomes: Vec::new(),
        }
    }
}

impl Probe<'_> {
    /// Plans for a class as for a new claim in round 1. Returns the verdict, and whether the claim
    /// goes last; `None` if it may get a ticket.
    fn plan(
        &mut self,
        class: &Class,
        mut conditions: Conditions,
        now: Timestamp,
    ) -> Option<(Verdict, bool)> {
        let (offers, state) = self.cluster;
        let record = state.claim(class.sample.0, &class.sample.1)?;
        if domains::take_turns(offers.view(), record) {
            return None;
        }
        let candidate = Candidate {
            record,
            tasks: class.tasks,
            together: class.together,
            grace: class.grace,
            rules: class.rules,
            band: class.band,
            last_planned: 0,
            is_owned: class.is_owned,
            is_owed: class.is_owed,
        };
        let mut planning = match self.planning.take() {
            Some((before, planning)) if before == conditions => planning,
            Some(_) | None => self.preemption.planning(self.cluster, now, conditions.soon),
        };
        if conditions.is_fairness_stopped {
            planning.stop_fairness();
        }
        let goes_last = planning
            .first_part(&candidate)
            .is_some_and(|part| part < class.together.max(1));
        let (mut verdicts, tickets) = plan_all(&mut planning, vec![candidate], (state, 1));
        let (_, verdict) = verdicts.pop().filter(|_| tickets.is_empty())?;
        conditions.is_fairness_stopped |= verdict.round == 0;
        self.planning = Some((conditions, planning));
        Some((verdict, goes_last))
    }
}

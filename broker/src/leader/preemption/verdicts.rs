//! Refines the allocator's waiting reasons with tickets and with the results of planning.

use std::collections::BTreeSet;

use mete_allocator::reclaim::NoPlan;
use mete_allocator::schedule::wants_room;
use mete_allocator::{Pass, Short, Targets, View, Waiting};
use mete_model::quota::Charge;
use mete_model::{ClaimId, Code};
use mete_state::{State, TicketPhase};

use super::Preemption;
use super::candidates::Class;
use super::fair_share::fair_wait;

/// Why a class of claims got no ticket under each rule.
#[derive(Clone, Debug, Default)]
pub(super) struct Verdict {
    /// The round of its last turn.
    pub(super) round: u64,
    pub(super) as_owner: Outcome,
    pub(super) by_band: Outcome,
    pub(super) by_fair_share: Outcome,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Outcome {
    /// Claims for which runs that end anyway make room.
    pub(super) ending: BTreeSet<ClaimId>,
    /// Why the others have no plan.
    pub(super) obstacle: Option<NoPlan>,
}

impl Verdict {
    /// Forgets the outcomes of the rules that no longer apply.
    pub(super) fn keep(&mut self, as_owner: bool, by_band: bool, by_fair_share: bool) {
        let outcomes = [
            (&mut self.as_owner, as_owner),
            (&mut self.by_band, by_band),
            (&mut self.by_fair_share, by_fair_share),
        ];
        for (outcome, _) in outcomes.into_iter().filter(|(_, applies)| !applies) {
            *outcome = Outcome::default();
        }
    }

    /// The planner's reason, if it is more informative than the allocator's.
    fn instead_of(&self, waiting: &Waiting) -> Option<(Code, Option<Short>)> {
        let outcomes = [&self.as_owner, &self.by_fair_share, &self.by_band];
        if outcomes.iter().any(|it| it.ending.contains(&waiting.claim)) {
            return Some((Code::Ending, None));
        }
        let found = outcomes.iter().find_map(|it| reason(it.obstacle.as_ref()?));
        // In these cases the allocator's names the bound.
        found.filter(|(code, _)| {
            !matches!(
                (waiting.reason, code),
                (Code::QuotaLimit, Code::NoShape)
                    | (Code::FairWait | Code::QuotaBorrowExhausted, Code::FairWait)
            )
        })
    }
}

impl Preemption {
    /// Refines a claim's waiting reason with its tickets and its last plan.
    pub(crate) fn explained(
        &self,
        waiting: Waiting,
        state: &State,
        cluster: (&Targets, &View, &Charge),
        one_scheduler: bool,
    ) -> Waiting {
        let with = |waiting, reason, short, bound| Waiting {
            reason,
            short,
            bound,
            behind: None,
            ..waiting
        };
        let ticket = state
            .tickets_of_claim(waiting.framework, &waiting.claim)
            .next();
        match ticket.map(|ticket| ticket.phase) {
            Some(TicketPhase::Earmarked) => return with(waiting, Code::Earmarked, None, None),
            Some(_) => return with(waiting, Code::Reclaiming, None, None),
            None => {}
        }
        let record = state.claim(waiting.framework, &waiting.claim);
        let Some(record) = record.filter(|_| wants_room(waiting.reason)) else {
            return waiting;
        };
        let together = state.start_together(record);
        if record.remaining() < together && waiting.reason != Code::QuotaLimit {
            let short = Short {
                kind: "tasks".to_owned(),
                want: together.into(),
                have: record.remaining().into(),
            };
            with(waiting, Code::GangBelowMinimum, Some(short), None)
        } else if !self.verdicts.is_empty()
            && let Some(verdict) = self
                .verdicts
                .get(&Class::of(record, state, self.classified_at))
            && let Some((code, short)) = verdict.instead_of(&waiting)
        {
            // The planner has no numbers for a gang that fits only in part.
            let of_gang = waiting
                .short
                .clone()
                .filter(|it| code == Code::NoShape && it.kind == "tasks");
            with(waiting, code, short.or(of_gang), None)
        } else if matches!(waiting.reason, Code::NoCapacity | Code::NoShape)
            && !(one_scheduler && waiting.pass == Pass::Owned)
            && let Some(bound) = fair_wait(record, together, cluster)
        {
            with(waiting, Code::FairWait, None, Some(bound))
        } else {
            waiting
        }
    }
}

/// The reason to show for a claim that gets no ticket; `None` = the allocator's own.
fn reason(why: &NoPlan) -> Option<(Code, Option<Short>)> {
    let short = |(kind, want, have)| Short { kind, want, have };
    match why {
        NoPlan::Indivisible(it) => Some((
            Code::LumpBlocked,
            Some(short((it.kind.to_string(), it.loss, it.gain))),
        )),
        NoPlan::NoShape { closest, .. } => Some((
            Code::NoShape,
            closest.as_ref().map(|it| short(it.amounts())),
        )),
        NoPlan::Later | NoPlan::NoCredit(_) => Some((Code::FairWait, None)),
        NoPlan::Invalid(_) | NoPlan::Limit | NoPlan::NotEntitled => None,
    }
}

//! Judges the victims of drafts again after a displacement or a review.
//!
//! The planner's choice holds for one claim, on its nodes, after the bookings before it. A step that
//! changes any of these stands only if the drafts could still choose their victims.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::reclaim::{Booking, Claimant, IDLE_GPUS};
use mete_model::quota::{Cause, Charge};

use super::planning::{Planning, is_for_guarantee};

impl Planning<'_> {
    /// Whether the drafts among these bookings may take the victims that they name first, in booking
    /// order. If so, records the rules that allow it.
    pub(super) fn audit(&mut self, changed: impl IntoIterator<Item = usize>) -> bool {
        let bookings = self.schedule.bookings();
        let changed: BTreeSet<usize> = changed
            .into_iter()
            .filter(|it| self.drafts.contains_key(it) && !bookings[*it].victims.is_empty())
            .collect();
        let Some(&first) = changed.first() else {
            return true;
        };
        let gains = self.gains();
        let (drafts, others): (Vec<_>, Vec<_>) = (self.open.len()..bookings.len())
            .filter(|it| *it >= first || !self.drafts.contains_key(it))
            .map(|it| (it, self.schedule.replace(it, Booking::default())))
            .partition(|it| self.drafts.contains_key(&it.0));
        let (mut rules, mut stands) = (Vec::new(), true);
        for (at, (index, booking)) in drafts.iter().enumerate() {
            if stands && changed.contains(index) {
                let found = self.justify(&drafts[at..], &gains);
                stands = found.is_some();
                rules.extend(found.into_iter().flatten());
            }
            self.schedule.replace(*index, booking.clone());
        }
        for (index, booking) in others {
            self.schedule.replace(index, booking);
        }
        if stands {
            self.rules.extend(rules);
        }
        stands
    }

    /// By role: what its bookings for a guarantee start.
    fn gains(&self) -> BTreeMap<usize, Charge> {
        let mut gains: BTreeMap<usize, Charge> = BTreeMap::new();
        for (index, booking) in self.schedule.bookings().iter().enumerate() {
            if self.cause(index).is_some_and(is_for_guarantee) {
                gains
                    .entry(booking.role)
                    .or_default()
                    .add(&booking.charge());
            }
        }
        gains
    }

    /// A rule for each new victim of the first draft: its own, or that of a draft that shares the victim.
    fn justify(
        &self,
        drafts: &[(usize, Booking)],
        gains: &BTreeMap<usize, Charge>,
    ) -> Option<Vec<(usize, Cause)>> {
        let first = drafts.first()?;
        let (mut left, mut rules) = (first.1.victims.clone(), Vec::new());
        left.retain(|it| self.schedule.bookings_of(*it).next().is_none());
        for (index, booking) in drafts.iter().chain([first]) {
            if left.is_empty() {
                break;
            }
            let (named, rest): (Vec<usize>, _) =
                left.iter().partition(|it| booking.victims.contains(it));
            if !named.is_empty()
                && let Some(rule) = self.rule_for(*index, booking, &named, gains.get(&booking.role))
            {
                rules.extend(named.into_iter().map(|it| (it, rule)));
                left = rest;
            }
        }
        left.is_empty().then_some(rules)
    }

    /// The rule by which a draft that is not entered may take some of its victims.
    fn rule_for(
        &self,
        index: usize,
        booking: &Booking,
        victims: &[usize],
        gain: Option<&Charge>,
    ) -> Option<Cause> {
        let (state, runs, draft) = (
            self.sources.state,
            &self.snapshot.runs,
            self.drafts.get(&index)?,
        );
        let Some(record) = draft
            .record
            .filter(|_| !matches!(draft.cause, Cause::Move | IDLE_GPUS))
        else {
            return Some(draft.cause);
        };
        let tasks = u32::try_from(booking.slots.len()).ok()?;
        let claimant = Claimant {
            role: booking.role,
            shape: record.claim.shape.clone(),
            band: state.terms_of(record.framework, &record.claim).band,
            count: tasks,
            min: tasks,
            insists: state.insists(&record.claim.role),
            other_demand: gain.cloned().unwrap_or_default(),
            ..Claimant::default()
        };
        let mut part = Booking {
            victims: victims.to_vec(),
            ..booking.clone()
        };
        part.victims.retain(|it| {
            !(is_for_guarantee(draft.cause)
                && runs[*it].role == record.claim.role
                && self.taken_over.contains(it))
        });
        let by = |cause| {
            self.planner().rule_for(
                &claimant,
                &part,
                cause,
                &self.schedule.bookings()[..self.open.len()],
            )
        };
        let outranks = booking
            .victims
            .iter()
            .all(|it| runs[*it].terms.band < claimant.band);
        by(draft.cause).or_else(|| {
            (draft.cause == Cause::R1 && outranks)
                .then_some(Cause::R0)
                .and_then(by)
        })
    }
}

//! Backfill order: among claims of equal priority behind a reservation, those that end before it
//! starts go first.

use std::collections::BTreeMap;
use std::ops::Bound::Excluded;

use mete_model::{ClaimId, FrameworkId, Span};

use super::Fill;
use crate::contend::{Contender, Next};
use crate::view::{ClaimView, QueueKey, Requester, View};

/// The number of claims that are sorted at a time.
const WINDOW: usize = 256;

/// The contender's first claim with a requested reservation, and the time until that starts.
pub(super) fn first_reservation(
    view: &View,
    contender: &Contender<'_>,
) -> Option<(QueueKey, Span)> {
    let own = view.reservations_of(&contender.queue.path);
    let own = own.filter(|(framework, _)| *framework == contender.framework);
    let windows = own.filter_map(|(framework, id)| {
        let claim = view.claim(*framework, id)?;
        claim.terms.reserve_after?;
        let start = view.reservation(*framework, id)?.start?;
        Some((QueueKey::of(id, claim), start.since(view.now)))
    });
    windows.min().filter(|(_, window)| *window > Span::ZERO)
}

impl<'a> Contender<'a> {
    /// Takes the next claim. Behind a reservation, claims that end before it starts go before
    /// others of their priority.
    pub(super) fn take_for_backfill(
        &mut self,
        view: &View,
        open: &[Option<usize>],
    ) -> Option<Next<'a>> {
        if let Some(next) = self.window.pop() {
            return Some(next);
        }
        let next = self.take(open)?;
        let gap = self
            .reservation
            .as_ref()
            .filter(|(first, _)| first < next.key);
        let Some(gap) = gap.filter(|_| self.front.is_none()).map(|it| it.1) else {
            return Some(next);
        };
        let framework = self.framework;
        let later = std::iter::from_fn(|| self.take(open)).take(WINDOW);
        let window = std::iter::once(next).chain(later).map(|next| {
            let claim = view.claim(framework, &next.key.claim);
            let rank = claim.map(|it| {
                (
                    it.terms.band,
                    it.rank.precedence(),
                    it.rank.usage,
                    it.priority,
                )
            });
            let runtime = claim.and_then(ClaimView::min_runtime);
            (rank, runtime.is_none_or(|it| it > gap), next)
        });
        let mut window: Vec<_> = window.collect();
        for equals in window.chunk_by_mut(|one, other| one.0 == other.0) {
            equals.sort_by_key(|(_, is_too_long, _)| *is_too_long);
        }
        self.window = window.into_iter().rev().map(|(.., next)| next).collect();
        self.window.pop()
    }
}

impl Fill<'_> {
    /// The backfill window of each claim that was placed on reserved capacity.
    pub(crate) fn backfill_windows(&self) -> BTreeMap<(FrameworkId, ClaimId), Span> {
        let mut backfill_windows = BTreeMap::new();
        let drafts = self
            .scratch
            .drafts
            .iter()
            .take_while(|_| self.view.has_reservations());
        let found = drafts.filter_map(|draft| {
            let examined = self
                .examined
                .get(draft.to)
                .filter(|it| it.claim.terms.shortest.is_some())?;
            let requester = examined.exclusions(self.view, self.pass).requester?;
            let left = self
                .scratch
                .resources(&self.scratch.find(draft.agent)?.entry)?;
            let (_, role) = self.view.role_entries.find(requester.role)?;
            let task = (
                role,
                self.shapes.get(examined.shape)?.entry.charge.as_slice(),
            );
            let lacks_quota = |whole: &Requester<'_>| {
                let counted = self.view.tasks_beside_counted(
                    (whole, &self.served),
                    task.1,
                    &self.scratch.taken,
                );
                matches!(counted, Some((0, _)))
                    || self.role_table.iter().any(|it| {
                        it.after_reservations(self.view, (whole, &self.served), task) == 0
                    })
            };
            Some((
                examined,
                self.view
                    .backfill_window(&requester, (draft.agent, &left), lacks_quota)?,
            ))
        });
        for (examined, window) in found {
            let shortest = backfill_windows
                .entry((examined.framework, examined.id.clone()))
                .or_insert(window);
            *shortest = window.min(*shortest);
        }
        backfill_windows
    }

    /// Tracks a contender's last fully served claim, starting from one that had a reservation.
    pub(super) fn move_front(&mut self, index: usize, examined: usize) {
        let both = self
            .contenders
            .get_mut(index)
            .zip(self.examined.get(examined));
        let Some((contender, examined)) = both else {
            return;
        };
        let was_first = examined.claim.terms.reserve_after.is_some()
            && self
                .view
                .reservation(examined.framework, examined.id)
                .is_some();
        if examined.placed >= examined.claim.remaining && (was_first || contender.front.is_some()) {
            contender.front = contender.front.max(contender.head.map(|head| head.key));
        }
    }

    /// Whether a claim would overtake one that reached the front in this round and has no
    /// reservation yet. It is retried once this round's offers are answered.
    pub(super) fn would_overtake(&self, contender: &Contender<'_>) -> bool {
        let between = contender.front.zip(contender.head.map(|head| head.key));
        let Some((front, own)) = between.filter(|(front, own)| front < own) else {
            return false;
        };
        contender.queue.sources.iter().any(|source| {
            let mut passed = source
                .keys
                .range::<QueueKey, _>((Excluded(front), Excluded(own)));
            let passed = passed.next();
            let passed = passed.and_then(|it| self.view.claim(contender.framework, &it.claim));
            passed.is_some_and(|claim| self.view.is_due(claim))
        })
    }

    /// Whether a claim restores a running gang to its minimum.
    pub(super) fn is_repair(view: &View, contender: &Contender<'_>, key: &QueueKey) -> bool {
        let Some(members) = view.members(contender.framework, &key.claim) else {
            return false;
        };
        let live = members.values().copied().fold(0, u32::saturating_add);
        let claim = view.claim(contender.framework, &key.claim);
        claim.is_some_and(|claim| (1..claim.terms.min).contains(&live))
    }
}

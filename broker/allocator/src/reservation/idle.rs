//! How reservations change with time alone, for a simulation that skips idle rounds.

use mete_model::{AgentId, Span, Timestamp};

use super::{Key, drain, starvation};
use crate::quota::Targets;
use crate::view::{Binds, Change, View, Yields};

/// What one computation of the reservations passes on to the next, apart from times.
#[derive(Debug, PartialEq, Eq)]
pub struct Fingerprint {
    reservations: Vec<(Key, Binds, Option<Yields>, bool)>,
    places: Vec<(AgentId, u32)>,
    waits: Vec<(Key, [bool; 3])>,
    cooldowns: usize,
    started: usize,
}

impl Fingerprint {
    /// That of the view's reservations.
    #[must_use]
    pub fn of(view: &View) -> Self {
        let places = view.reservations().flat_map(|(.., it)| &it.places);
        let waits = view.waits.claims.iter().map(|(key, it)| {
            (
                key.clone(),
                [it.is_owned, it.starving_since.is_some(), it.width.is_some()],
            )
        });
        Self {
            reservations: view
                .reservations()
                .map(|(framework, id, it)| {
                    ((framework, id.clone()), it.binds, it.yields, it.is_paused)
                })
                .collect(),
            places: places.map(|(agent, slots)| (*agent, slots.tasks)).collect(),
            waits: waits.collect(),
            cooldowns: view.waits.cooldowns.len(),
            started: view.waits.started.len(),
        }
    }
}

/// The reservations of a view and the waits behind them, with which a simulation continues.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    reservations: Vec<Change>,
    waits: crate::view::Waits,
}

impl Checkpoint {
    /// Copies them.
    #[must_use]
    pub fn of(view: &View) -> Self {
        let reservations = view.reservations().map(|(framework, id, it)| {
            Change::Reservation(framework, id.clone(), Some(it.clone()))
        });
        Self {
            reservations: reservations.collect(),
            waits: view.waits.clone(),
        }
    }

    /// Puts them into a view of the same cluster.
    pub fn restore(self, view: &mut View) {
        self.reservations.into_iter().for_each(|it| view.patch(it));
        view.waits = self.waits;
    }
}

/// Reports the times at which a rule against starvation may answer differently. `unlimited` has
/// the start of each run without a known end.
pub fn thresholds(view: &View, unlimited: &[Timestamp], add: &mut dyn FnMut(Timestamp)) {
    view.waits
        .cooldowns
        .values()
        .for_each(|it| add(it.until.max(view.now.after(Span(1)))));
    for (framework, id, _) in view.reservations().filter(|it| it.2.start.is_none()) {
        if let Some(claim) = view.claim(framework, id) {
            add(drain::phase(Timestamp(claim.submitted), view.now).1);
        }
    }
    for ((framework, id), wait) in &view.waits.claims {
        let Some((claim, role)) = view.claim(*framework, id).zip(view.role(&wait.role)) else {
            continue;
        };
        let starve_after = role.quota.starve_after;
        add(wait.first_seen.after(starve_after));
        let yields = view
            .reservation(*framework, id)
            .is_some_and(|it| it.yields.is_some());
        // From this age on, the claim takes a run for permanent.
        for started in unlimited
            .iter()
            .take_while(|_| wait.width.is_some() || yields)
        {
            let max_age = starve_after.max(started.since(Timestamp(claim.submitted)));
            add(started.after(max_age).after(Span(1)));
        }
    }
}

/// Advances the cooldowns as rounds at these times would.
pub fn charge_rounds(view: &mut View, targets: &Targets, rounds: impl Iterator<Item = Timestamp>) {
    if view.waits.cooldowns.values().any(|it| it.running.is_some()) {
        for now in rounds {
            view.patch(Change::Clock(now));
            starvation::advance(view, targets);
        }
    }
}

/// Postpones all reservations. Their times are relative to the present if no task declares an end.
pub fn postpone(view: &mut View, by: Span) {
    let later = view.reservations().map(|(framework, id, it)| {
        let mut it = it.clone();
        (it.until, it.due) = (it.until.after(by), it.due.after(by));
        it.start = it.start.map(|start| start.after(by));
        Change::Reservation(framework, id.clone(), Some(it))
    });
    for change in later.collect::<Vec<_>>() {
        view.patch(change);
    }
}

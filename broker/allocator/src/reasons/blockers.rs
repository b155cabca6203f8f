//! Finds the reservation that keeps a claim off free capacity. Equal claims of one queue share the search.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mete_model::{AgentId, ClaimId, FrameworkId, Resources, RolePath, fit_on};

use crate::fill::ExaminedClaim;
use crate::scratch::{Exclusions, Scratch, ShapeState};

type Key = (FrameworkId, ClaimId);

/// Where a task would go if nothing were reserved.
struct Fit {
    agent: AgentId,
    /// What stays free there.
    left: Resources,
    /// The delayed reservation, by how a claim relates to each one on the agent.
    delayed: BTreeMap<Vec<[bool; 2]>, Option<Key>>,
}

/// By shape and queue.
#[derive(Default)]
pub(super) struct Blockers<'a>(BTreeMap<(usize, FrameworkId, &'a RolePath), Option<Fit>>);

impl<'a> Blockers<'a> {
    /// The claim that has reserved the capacity on which this one would fit.
    pub(super) fn find(
        &mut self,
        scratch: &mut Scratch<'_>,
        shape: &ShapeState<'_>,
        (examined, fits): (&ExaminedClaim<'a>, bool),
        mut exclusions: Exclusions<'_>,
    ) -> Option<Key> {
        let (view, requester) = (scratch.view, exclusions.requester.take()?);
        if examined.blocked_by_reservation {
            return view.any_delayed_reservation(&requester).cloned();
        }
        let queue = fits.then_some((examined.shape, examined.framework, &examined.claim.role))?;
        let fit = self.0.entry(queue).or_insert_with(|| {
            let found = scratch.search(shape, exclusions)?;
            let (agent, mut left) = (
                found.entry.agent,
                scratch.resources(&found.entry)?.into_owned(),
            );
            let suitable = view.usable(shape.want, agent, Cow::Borrowed(&left));
            let task = fit_on(shape.shape, &suitable, view.topology(agent)).ok()?;
            left.saturating_subtract(&task);
            Some(Fit {
                agent,
                left,
                delayed: BTreeMap::new(),
            })
        });
        let Fit {
            agent,
            left,
            delayed,
        } = fit.as_mut()?;
        let relations = view.relations(&requester, view.reservations_on(*agent));
        delayed
            .entry(relations)
            .or_insert_with(|| view.delayed_reservation(&requester, *agent, left).cloned())
            .clone()
    }
}

//! Forecasts what new claims would get, by running rounds on a copy of the view and accepting every
//! offer.

use std::collections::BTreeMap;

use mete_model::quota::Charge;
use mete_model::{AgentId, ClaimId, FrameworkId};

use crate::explain::{Explanation, explain};
use crate::round::{Dirty, Limits, Placement, Waiting};
use crate::view::{Change, ClaimView, View};
use crate::{allocate, unavailable};

/// Maximum rounds. The offer cap splits a large claim over several.
const ROUNDS: usize = 64;

/// What one claim would get.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    /// Tasks by agent.
    pub placed: BTreeMap<AgentId, u32>,
    /// Why the others would wait; `None` when none would.
    pub waiting: Option<Waiting>,
    /// What each agent lacks for those that would wait.
    pub explanation: Option<Explanation>,
}

/// Adds one framework's claims to a copy of the view and serves them. Returns a preview for each,
/// in the given order. A claim replaces an existing one with the same id.
///
/// The result is only a forecast: later claims and declined offers change it.
#[must_use]
pub fn preview(
    mut view: View,
    framework: FrameworkId,
    claims: Vec<(ClaimId, ClaimView)>,
) -> Vec<Preview> {
    let ids: Vec<ClaimId> = claims.iter().map(|(id, _)| id.clone()).collect();
    for (id, claim) in claims {
        view.patch(Change::Claim(framework, id, Some(claim)));
    }
    let mut previews: BTreeMap<ClaimId, Preview> = BTreeMap::new();
    let dirty = Dirty {
        claims: ids.iter().map(|id| (framework, id.clone())).collect(),
        ..Dirty::default()
    };
    for _ in 0..ROUNDS {
        let round = allocate(&view, &dirty, Limits::NONE);
        for waiting in round.waiting {
            let preview = previews.entry(waiting.claim.clone()).or_default();
            preview.waiting = Some(waiting);
        }
        let mut served = false;
        for placement in round.placements {
            if let Some(claim) = placement.claim.clone() {
                served = true;
                let preview = previews.entry(claim).or_default();
                let tasks = preview.placed.entry(placement.agent).or_default();
                *tasks = tasks.saturating_add(placement.slots);
                accept(&mut view, &placement);
            }
        }
        if !served {
            break;
        }
    }
    let waits = |id: &ClaimId| view.claim(framework, id).is_some_and(|it| it.remaining > 0);
    ids.iter()
        .map(|id| {
            let mut preview = previews.remove(id).unwrap_or_default();
            preview.waiting = preview.waiting.filter(|_| waits(id));
            unavailable::refine(&view, preview.waiting.as_mut_slice());
            let waiting = preview.waiting.as_ref();
            preview.explanation = waiting.and_then(|_| explain(&view, framework, id));
            preview
        })
        .collect()
}

/// Books a placement as a grant.
fn accept(view: &mut View, placement: &Placement) {
    let framework = placement.framework;
    view.add_tenant(placement);
    view.take_counted(&placement.resources.counted);
    if let Some(mut agent) = view.agent(placement.agent).cloned() {
        agent.free.saturating_subtract(&placement.resources);
        view.patch(Change::Agent(placement.agent, Some(agent)));
    }
    if let Some(mut known) = view.framework(framework).cloned() {
        let held = known.held.entry(placement.role.clone()).or_default();
        held.add(&Charge::of(&placement.resources));
        view.patch(Change::Framework(framework, Some(known)));
    }
    if let Some(id) = &placement.claim
        && let Some(mut claim) = view.claim(framework, id).cloned()
    {
        claim.remaining = claim.remaining.saturating_sub(placement.slots);
        view.patch(Change::Claim(framework, id.clone(), Some(claim)));
        view.join(placement);
    }
}

//! Runs one allocation round: selects the claims and agents to examine, fills them, makes plain
//! offers and computes the waiting reasons.

use mete_model::{Bytes, MilliCpu, Resources, Shape};

use crate::caps::{Caps, Uncapped};
use crate::fill::{Fill, Scope};
use crate::plain_offers::Takers;
use crate::round::{Dirty, Limits, Placement, Round};
use crate::view::{QueueKey, View};

/// With more dirty agents than this, a full search is faster than checking each one.
const MAX_DIRTY_AGENTS: usize = 64;

/// Computes one round of placements. The crate documentation lists its promises.
///
/// It keeps no state: the caller must patch the offers that it makes into the view before the next
/// round.
#[must_use]
pub fn allocate(view: &View, dirty: &Dirty, limits: Limits) -> Round {
    allocate_under(view, dirty, limits, &Uncapped)
}

/// Like [`allocate`], within bounds that claims share. A claim that they stop gets no reason.
#[must_use]
pub fn allocate_under(view: &View, dirty: &Dirty, limits: Limits, caps: &dyn Caps) -> Round {
    let scope = scope(view, dirty);
    let mut fill = Fill::new(view, &scope, limits);
    fill.caps = caps;
    fill.run();
    let mut takers = Takers::default();
    let base = fill.examined.len();
    if !fill.unfinished {
        takers = Takers::of(view, dirty);
        fill.make_plain_offers(&mut takers, dirty, base);
    }
    let waiting = fill.reasons();
    let bundles = fill.examined.iter().filter(|examined| examined.bundle);
    let bundles = bundles.map(|examined| (examined.framework, examined.id.clone()));
    let bundles = bundles.collect();
    let backfill_windows = fill.backfill_windows();
    let placements = placements(&mut fill, &takers, base);
    Round {
        placements,
        bundles,
        backfill_windows,
        waiting,
        unfinished: fill.unfinished,
        agents_examined: fill.scratch.agents_examined,
    }
}

/// The claims and agents that this round must examine.
fn scope(view: &View, dirty: &Dirty) -> Scope {
    let mut scope = Scope {
        all: dirty.all,
        ..Scope::default()
    };
    if dirty.all {
        return scope;
    }
    for agent in &dirty.agents {
        if view.agent(*agent).is_some_and(|agent| agent.schedulable) {
            scope.agents.push(*agent);
        }
    }
    scope.agents.sort_unstable();
    scope.agents.dedup();
    if scope.agents.len() > MAX_DIRTY_AGENTS {
        scope.all = true;
        return scope;
    }
    let of_frameworks = dirty.frameworks.iter().filter_map(|framework| {
        let claims = view.claims.get(framework)?;
        Some(claims.keys().map(|claim| (*framework, claim)))
    });
    let of_claims = dirty
        .claims
        .iter()
        .map(|(framework, claim)| (*framework, claim));
    for (framework, id) in of_frameworks.flatten().chain(of_claims) {
        let Some(claim) = view
            .claim(framework, id)
            .filter(|claim| claim.remaining > 0)
        else {
            continue;
        };
        scope
            .touched
            .entry((claim.role.clone(), framework))
            .or_default()
            .insert(QueueKey::of(id, claim));
    }
    scope
}

fn placements(fill: &mut Fill<'_>, takers: &Takers<'_>, base: usize) -> Vec<Placement> {
    let drafts = std::mem::take(&mut fill.scratch.drafts);
    let mut placements = Vec::with_capacity(drafts.len());
    for draft in drafts {
        if let Some(examined) = fill.examined.get(draft.to).filter(|_| draft.to < base) {
            placements.push(Placement {
                framework: examined.framework,
                role: examined.claim.role.clone(),
                claim: Some(examined.id.clone()),
                agent: draft.agent,
                resources: draft
                    .resources
                    .map(|resources| *resources)
                    .unwrap_or_else(|| times(&examined.claim.shape, draft.slots)),
                slots: draft.slots,
            });
        } else if let Some(taker) = draft
            .to
            .checked_sub(base)
            .and_then(|at| takers.list.get(at))
        {
            placements.push(Placement {
                framework: taker.framework,
                role: taker.role.clone(),
                claim: None,
                agent: draft.agent,
                resources: draft
                    .resources
                    .map(|resources| *resources)
                    .unwrap_or_default(),
                slots: 0,
            });
        }
    }
    placements
}

/// The resources of `slots` tasks of a shape that needs no named resources.
fn times(shape: &Shape, slots: u32) -> Resources {
    let times = |amount: u64| amount.saturating_mul(u64::from(slots));
    Resources {
        cpu: MilliCpu(times(shape.cpu.0)),
        memory: Bytes(times(shape.memory.0)),
        disk: Bytes(times(shape.disk.0)),
        counted: shape.counted.times(slots),
        ..Resources::default()
    }
}

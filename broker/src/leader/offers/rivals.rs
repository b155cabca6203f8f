//! Holds back offers whose tasks a waiting owner or higher band could preempt, until the planner has
//! seen that room. Otherwise they would start and get their notice a second later.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::Placement;
use mete_model::quota::{Band, Charge, ReclaimPolicy};
use mete_model::{Claim, Code, RolePath};
use mete_state::State;

use super::{Context, Offers};
use crate::leader::guarantees::Guarantees;

/// Extra plans in the interval of one full round.
const MAX_PLANS: usize = 16;

/// The agents, runs and claims that those plans may visit together. A larger cluster gets none.
const MAX_VISITS: usize = 20_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Hold {
    #[default]
    None,
    /// The last round has held back offers.
    Active,
    /// The planner does not need their room, so the next round makes them.
    Released,
}

/// The extra plans of one interval.
#[derive(Debug, Default)]
pub(super) struct PlanBudget {
    interval: u64,
    pub(super) used: usize,
}

/// The claims that still wait after some placements, and that may preempt.
struct Rivals<'a> {
    guarantees: Guarantees<'a>,
    owners: BTreeSet<&'a RolePath>,
    /// The owners for which the planner has found no victims.
    blocked: BTreeSet<&'a RolePath>,
    band: Option<Band>,
}

impl<'a> Rivals<'a> {
    fn of(offers: &'a Offers, state: &'a State, placements: &[Placement]) -> Self {
        let mut guarantees = Guarantees::of(state, &offers.published.targets, false);
        let mut placed = BTreeMap::<_, u64>::new();
        for (it, claim) in with_claims(state, placements) {
            *placed
                .entry((it.framework, &it.role, &claim.shape))
                .or_default() += u64::from(it.slots);
            if state.node_owner(it.agent).is_none() {
                guarantees.change(&it.role, &Charge::of(&it.resources), Charge::add);
            }
        }
        let (mut owners, mut blocked, mut band) = (BTreeSet::new(), BTreeSet::new(), None);
        for (framework, id, claim, tasks) in offers.view().first_claims() {
            let (role, reason) = (&claim.role, offers.reasons.get(framework, id));
            if placed.get(&(framework, role, &claim.shape)) >= Some(&tasks)
                || reason.is_some_and(|it| it.reason == Code::Infeasible)
                // An early ticket would let it take the quota that its role has reserved.
                || !offers.view().reserved_before(framework, id).is_zero()
                || state
                    .role(role)
                    .is_some_and(|it| it.quota.reclaim == ReclaimPolicy::Never)
            {
                continue;
            }
            band = band.max(Some(claim.terms.band));
            let task = Charge::of_shape(&claim.shape);
            if guarantees.has_room(role, &task) || guarantees.has_node_room(role, &task) {
                owners.insert(role);
                if reason.is_some_and(|it| matches!(it.reason, Code::NoShape | Code::LumpBlocked)) {
                    blocked.insert(role);
                }
            }
        }
        Self {
            guarantees,
            owners,
            blocked,
            band,
        }
    }

    fn could_preempt(&mut self, state: &State, placement: &Placement, claim: &Claim) -> bool {
        let role = &claim.role;
        Some(state.terms_of(claim).band) < self.band
            || self.owners.iter().any(|owner| *owner != role)
                && match state.node_owner(placement.agent) {
                    Some(owner) => owner != role,
                    None => !self
                        .guarantees
                        .owns(role.clone(), &Charge::of_shape(&claim.shape)),
                }
    }
}

fn with_claims<'a>(
    state: &'a State,
    placements: &'a [Placement],
) -> impl Iterator<Item = (&'a Placement, &'a Claim)> {
    placements
        .iter()
        .filter_map(|it| Some((it, &state.claim(it.framework, it.claim.as_ref()?)?.claim)))
}

impl Offers {
    /// Whether the last round has held back offers.
    pub(crate) fn is_holding(&self) -> bool {
        self.hold == Hold::Active
    }

    /// Lets the next round make the offers that were held back.
    pub(crate) fn release_hold(&mut self) {
        self.hold = Hold::Released;
    }

    /// Removes the contested placements. Those of one role and band go together, so bundles stay whole.
    pub(super) fn hold_contested(&mut self, placements: &mut Vec<Placement>, cx: Context<'_>) {
        if placements.is_empty() || self.hold == Hold::Released || !self.can_afford_plan(cx) {
            return;
        }
        let (state, mut rivals) = (cx.state, Rivals::of(self, cx.state, placements));
        let contested: BTreeSet<(RolePath, Band)> = with_claims(state, placements)
            .filter(|(it, claim)| rivals.could_preempt(state, it, claim))
            .map(|(_, claim)| (claim.role.clone(), claim.terms.band))
            .collect();
        if !contested.is_empty() {
            self.hold = Hold::Active;
            placements.retain(|it| {
                with_claims(state, std::slice::from_ref(it))
                    .all(|(_, claim)| !contested.contains(&(claim.role.clone(), claim.terms.band)))
            });
        }
    }

    /// Leaves the placements that follow a role's first borrowed one to a later round. Once the role
    /// borrows, a blocked owner may take one of its tasks, and would need the room beside that.
    pub(super) fn defer_borrowing(&self, placements: &mut Vec<Placement>, state: &State) {
        if self.hold != Hold::Released || placements.len() < 2 {
            return;
        }
        let Rivals {
            mut guarantees,
            blocked,
            ..
        } = Rivals::of(self, state, &[]);
        let mut borrowers = BTreeSet::new();
        placements.retain(|it| {
            with_claims(state, std::slice::from_ref(it)).all(|(_, claim)| {
                let (role, terms) = (&claim.role, &claim.terms);
                if blocked.iter().all(|owner| *owner == role)
                    || state.node_owner(it.agent).is_some()
                {
                    return true;
                }
                let task = Charge::of_shape(&claim.shape);
                let was_owned = guarantees.owns(role.clone(), &task);
                guarantees.change(role, &Charge::of(&it.resources), Charge::add);
                let is_owned = guarantees.owns(role.clone(), &task);
                let is_deferred = !is_owned && borrowers.contains(role);
                if was_owned && !is_owned {
                    borrowers.insert(role.clone());
                }
                !is_deferred || terms.is_gang() || terms.sets.is_some()
            })
        });
    }

    fn can_afford_plan(&mut self, Context { state, now, .. }: Context<'_>) -> bool {
        let interval = now.monotonic.0 / self.timing.full_round.0.max(1);
        if self.extra_plans.interval != interval {
            self.extra_plans = PlanBudget { interval, used: 0 };
        }
        let runs: usize = state.frameworks().map(|it| state.run_count(it.id)).sum();
        let visits = runs + self.reasons.waiting() + self.view().agents().size_hint().0;
        self.extra_plans.used < MAX_PLANS.min(MAX_VISITS / visits.max(1))
    }
}

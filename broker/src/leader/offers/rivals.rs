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

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Hold {
    #[default]
    None,
    /// The last round has held back offers: these placements, and possibly earmarks.
    Active(Vec<Placement>),
    /// The planner does not need their room, so the next round makes them. These go last.
    Released(Vec<Placement>),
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
    band: Option<Band>,
}

impl<'a> Rivals<'a> {
    fn of(offers: &'a Offers, state: &'a State, placements: &[Placement]) -> Self {
        let mut guarantees = Guarantees::of(state, &offers.published.targets, false);
        let open = offers.book.iter().map(|it| &it.offer);
        for it in open.filter(|it| it.claim.is_some() && state.node_owner(it.agent).is_none()) {
            guarantees.change(&it.role, &Charge::of(&it.resources), Charge::add);
        }
        let mut placed = BTreeMap::<_, u64>::new();
        for (it, claim) in with_claims(state, placements) {
            *placed
                .entry((it.framework, &it.role, &claim.shape))
                .or_default() += u64::from(it.slots);
            if state.node_owner(it.agent).is_none() {
                guarantees.change(&it.role, &Charge::of(&it.resources), Charge::add);
            }
        }
        let (mut owners, mut band) = (BTreeSet::new(), None);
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
            }
        }
        Self {
            guarantees,
            owners,
            band,
        }
    }

    fn could_preempt(&mut self, state: &State, placement: &Placement, claim: &Claim) -> bool {
        let role = &claim.role;
        Some(state.terms_of(placement.framework, claim).band) < self.band
            || self.owners.iter().any(|owner| *owner != role)
                && match state.node_owner(placement.agent) {
                    Some(owner) => owner != role,
                    None => {
                        let task = Charge::of_shape(&claim.shape);
                        !self.guarantees.owns(role.clone(), &task) || self.could_yield(role, &task)
                    }
                }
    }

    /// Whether a task holds a kind that its role borrows and a waiting owner lacks.
    fn could_yield(&mut self, role: &RolePath, task: &Charge) -> bool {
        task.iter().any(|(kind, amount)| {
            let part: Charge = std::iter::once((kind.clone(), amount)).collect();
            let min: Charge = std::iter::once((kind.clone(), 1)).collect();
            !self.guarantees.owns(role.clone(), &part)
                && self
                    .owners
                    .iter()
                    .any(|it| *it != role && self.guarantees.has_room(it, &min))
        })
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
        matches!(self.hold, Hold::Active(_))
    }

    /// The allocator's placements that the last round has held back.
    pub(crate) fn held(&self) -> &[Placement] {
        match &self.hold {
            Hold::Active(held) => held,
            Hold::None | Hold::Released(_) => &[],
        }
    }

    pub(crate) fn lowest_held_band(&self, state: &State) -> Option<Band> {
        with_claims(state, self.held())
            .map(|(it, claim)| state.terms_of(it.framework, claim).band)
            .min()
    }

    /// Lets the next round make the offers that were held back.
    pub(crate) fn release_hold(&mut self, futile: Vec<Placement>) {
        self.hold = Hold::Released(futile);
    }

    /// Removes the contested placements. Those of one role and band go together, so bundles stay whole.
    pub(super) fn hold_contested(
        &mut self,
        placements: &mut Vec<Placement>,
        cx: Context<'_>,
    ) -> Vec<Placement> {
        if placements.is_empty()
            || self.timing.one_scheduler
            || matches!(self.hold, Hold::Released(_))
            || !self.can_afford_plan(cx)
        {
            return Vec::new();
        }
        let (state, mut rivals) = (cx.state, Rivals::of(self, cx.state, placements));
        let contested: BTreeSet<(RolePath, Band)> = with_claims(state, placements)
            .filter(|(it, claim)| rivals.could_preempt(state, it, claim))
            .map(|(_, claim)| (claim.role.clone(), claim.terms.band))
            .collect();
        if !contested.is_empty() {
            self.hold = Hold::Active(Vec::new());
        }
        let held;
        (held, *placements) = std::mem::take(placements).into_iter().partition(|it| {
            with_claims(state, std::slice::from_ref(it))
                .any(|(_, claim)| contested.contains(&(claim.role.clone(), claim.terms.band)))
        });
        held
    }

    /// Holds back a round's contested placements. After a release, the futile ones wait for a later round
    /// if there are others, whose start can entitle a rival to that room.
    pub(super) fn hold_round(&mut self, placements: &mut Vec<Placement>, cx: Context<'_>) {
        let contested = self.hold_contested(placements, cx);
        match &mut self.hold {
            Hold::None => {}
            Hold::Active(held) => *held = contested,
            Hold::Released(futile) => {
                let futile: BTreeSet<_> = with_claims(cx.state, futile)
                    .filter(|(_, claim)| !claim.terms.mind_others() && claim.terms.sets.is_none())
                    .map(|(it, _)| (it.framework, &it.claim, it.agent))
                    .collect();
                let lasts = |it: &Placement| !futile.contains(&(it.framework, &it.claim, it.agent));
                if placements.iter().any(lasts) {
                    placements.retain(lasts);
                }
            }
        }
    }

    fn can_afford_plan(&mut self, Context { state, now, .. }: Context<'_>) -> bool {
        let interval = now.monotonic.0 / self.timing.full_round.0.max(1);
        if self.extra_plans.interval != interval {
            self.extra_plans = PlanBudget { interval, used: 0 };
        }
        let runs: usize = state.frameworks().map(|it| state.run_count(it.id)).sum();
        let visits = runs + self.reasons.waiting() + self.view().agents().size_hint().0;
        // With its lookahead, a plan visits everything twice.
        self.extra_plans.used < MAX_PLANS.min((MAX_VISITS / visits.max(1)).div_ceil(2))
    }
}

//! Accounts for open tickets against limits and reserves while their victims still run.
//!
//! Under a limit, a ticket that needs more than its victims hold counts on the remaining quota, so
//! no other claim may use that. A ticket that frees more than it needs does so only at its
//! deadline, so no other plan may count on the surplus.

use std::collections::BTreeMap;

use mete_allocator::Promised;
use mete_model::quota::Charge;
use mete_model::{AgentId, Counts, Resources, RolePath};
use mete_state::{Role, Run, State, Ticket};

/// What a ticket needs, and what its live victims hold, by role.
#[derive(Debug)]
pub(crate) struct Balance<'a> {
    role: Option<&'a RolePath>,
    need: Charge,
    victims: BTreeMap<&'a RolePath, Charge>,
    /// The part of the need that no victim on the same agent holds.
    idle: Charge,
}

impl<'a> Balance<'a> {
    pub(crate) fn new<'s>(
        role: Option<&'a RolePath>,
        needs: impl Iterator<Item = (AgentId, &'s [Resources])>,
        runs: impl Iterator<Item = &'a Run>,
    ) -> Self {
        let (mut need, mut victims) = (Charge::default(), BTreeMap::<_, Charge>::new());
        let mut by_agent = BTreeMap::<_, Charge>::new();
        for (agent, slots) in needs {
            for slot in slots {
                need.add(&Charge::of(slot));
                // Licences belong to no agent.
                let counted = Counts::NONE;
                let local = Resources {
                    counted,
                    ..slot.clone()
                };
                by_agent.entry(agent).or_default().add(&Charge::of(&local));
            }
        }
        for run in runs {
            let charge = Charge::of(&run.resources);
            victims.entry(&run.role).or_default().add(&charge);
            by_agent.entry(run.agent).or_default().subtract(&charge);
        }
        let mut idle = Charge::default();
        by_agent.values().for_each(|rest| idle.add(rest));
        Self {
            role,
            need,
            victims,
            idle,
        }
    }

    pub(crate) fn of(ticket: &'a Ticket, state: &'a State) -> Self {
        let needs = ticket.places.iter().map(|it| (it.agent, &it.slots[..]));
        let runs = ticket
            .live()
            .filter_map(|(_, it)| state.run(it.framework, &it.run));
        Self::new(ticket.role.as_ref(), needs, runs)
    }

    /// Need and victims at or below a role; `None` is the cluster.
    pub(crate) fn under(&self, top: Option<&RolePath>) -> (Charge, Charge) {
        let is_under = |role: &RolePath| top.is_none_or(|top| role.is_within(top));
        let mut freed = Charge::default();
        let victims = self.victims.iter().filter(|(role, _)| is_under(role));
        victims.for_each(|(_, held)| freed.add(held));
        let need = self.role.is_some_and(is_under).then(|| self.need.clone());
        (need.unwrap_or_default(), freed)
    }

    /// What the victims hold beyond the need, under each of their limits and in the cluster.
    pub(crate) fn surplus(&self, state: &'a State) -> BTreeMap<Option<&'a RolePath>, Charge> {
        let limited = self
            .victims
            .keys()
            .flat_map(|role| state.limited_roles(role));
        let surplus = limited.map(Some).chain([None]).map(|top| {
            let (mut need, mut freed) = self.under(top);
            if top.is_none() {
                // Idle resources that a ticket earmarks cannot hold another role's reserve
                // meanwhile.
                need.subtract(&self.idle);
            }
            need.subtract(&self.idle_reserve(top, state));
            freed.subtract(&need);
            (top, freed)
        });
        surplus.collect()
    }

    /// The idle reserve below `top` that only the claimant fills. It is counted against `top`
    /// already, so that part of the need offsets nothing that the victims hold.
    fn idle_reserve(&self, top: Option<&RolePath>, state: &State) -> Charge {
        let mut largest = Charge::default();
        for role in self.role.iter().flat_map(|role| state.roles_above(role)) {
            let is_below = top.is_none_or(|top| role.path != *top && role.path.is_within(top));
            let has_all_victims = self.victims.keys().all(|it| it.is_within(&role.path));
            if role.quota.reserve.is_empty() || !is_below || has_all_victims {
                continue;
            }
            let reserve = role.quota.reserve.iter();
            let mut more: Charge = reserve.map(|(kind, it)| (kind.clone(), *it)).collect();
            more.subtract(&state.used_by_role(&role.path));
            more.subtract(&largest);
            largest.add(&more);
        }
        largest
    }
}

/// What open tickets count on under limits, and which reserves they will leave idle or use.
pub(super) fn promised(state: &State) -> Promised {
    let mut promised = Promised::default();
    for ticket in state.open_tickets() {
        let balance = Balance::of(ticket, state);
        for top in ticket
            .role
            .iter()
            .flat_map(|role| state.limited_roles(role))
        {
            let (mut need, freed) = balance.under(Some(top));
            need.subtract(&freed);
            promised
                .under_limits
                .entry(top.clone())
                .or_default()
                .add(&need);
        }
        for (role, held) in &balance.victims {
            add_to_reserving(state, &mut promised.leaving, role, held);
        }
        if let Some(role) = ticket.role.as_ref().filter(|_| ticket.slots() > 0) {
            add_to_reserving(state, &mut promised.arriving, role, &balance.need);
        }
    }
    promised
}

/// Adds an amount for a role and its ancestors, if one of them has a reserve.
fn add_to_reserving(
    state: &State,
    sums: &mut BTreeMap<RolePath, Charge>,
    role: &RolePath,
    amount: &Charge,
) {
    if (state.roles_above(role)).any(|it| !it.quota.reserve.is_empty()) {
        // A parent reserves at least what its children do.
        let path = role
            .with_ancestors()
            .filter_map(|it| RolePath::new(it).ok());
        path.for_each(|it| sums.entry(it).or_default().add(amount));
    }
}

/// Roles that hold more than their limit.
pub(crate) fn above_limit(state: &State) -> impl Iterator<Item = &Role> {
    state.roles().filter(|role| {
        let mut limits = role.quota.limit.iter().peekable();
        limits.peek().is_some() && {
            let used = state.used_by_role(&role.path);
            limits.any(|(kind, limit)| used.get(kind) > *limit)
        }
    })
}

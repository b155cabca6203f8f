//! Checks the slots of tickets against the idle reserves. The allocator does so for all other offers.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Charge, Kind};
use mete_model::{AgentId, Resources, RolePath, Timestamp};
use mete_state::{State, Ticket};

use super::Offers;

/// The key of the whole cluster, above all roles.
const CLUSTER: &str = "";

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or(CLUSTER, |it| it.0)
}

/// What each role's subtree and the cluster hold.
#[derive(Clone, Debug)]
struct Usage<'a>(BTreeMap<&'a str, Charge>);

impl Usage<'_> {
    fn get(&self, path: &str, kind: &Kind) -> u64 {
        self.0.get(path).map_or(0, |it| it.get(kind))
    }

    fn change(&mut self, role: &RolePath, amounts: &Charge, apply: fn(&mut Charge, &Charge)) {
        for path in role.with_ancestors().chain([CLUSTER]) {
            if let Some(held) = self.0.get_mut(path) {
                apply(held, amounts);
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct Reserves<'a> {
    state: &'a State,
    capacity: Charge,
    /// Children come before their parents.
    reserves: Vec<(&'a str, &'a Charge)>,
    running: Usage<'a>,
    held: Usage<'a>,
    /// The usage when a ticket opened. If a reserve was not full then, tasks may still replace victims.
    earlier: Usage<'a>,
}

impl<'a> Reserves<'a> {
    /// Starts from the running tasks; `None` if no role has a reserve.
    pub(crate) fn of(state: &'a State, offers: &'a Offers) -> Option<Self> {
        let targets = &offers.published().targets;
        let roles = targets.roles.iter().rev();
        let reserves: Vec<_> = roles
            .filter(|(_, it)| !it.reserve.is_zero())
            .map(|(path, it)| (path.as_str(), &it.reserve))
            .collect();
        if reserves.is_empty() {
            return None;
        }
        let (mut held, mut all) = (BTreeMap::new(), Charge::default());
        for path in targets.roles.keys() {
            let used = state.used_by_role(path);
            if parent(path.as_str()) == CLUSTER {
                all.add(&used);
            }
            held.insert(path.as_str(), used);
        }
        held.insert(CLUSTER, all);
        let mut capacity = targets.capacity.clone();
        let is_away = |agent| offers.view().agent(agent).is_none_or(|it| !it.schedulable);
        for agent in state.agents().filter(|it| is_away(it.id)) {
            for run in state.runs_on(agent.id) {
                capacity.add(&Charge::of(&run.resources));
            }
        }
        let running = Usage(held);
        Some(Self {
            state,
            capacity,
            reserves,
            held: running.clone(),
            earlier: running.clone(),
            running,
        })
    }

    pub(crate) fn change(
        &mut self,
        role: &RolePath,
        amounts: &Charge,
        apply: fn(&mut Charge, &Charge),
    ) {
        self.held.change(role, amounts, apply);
    }

    /// Charges resources to a ticket's role, unless that would use the reserve of another.
    pub(crate) fn take(&mut self, ticket: &Ticket, agent: AgentId, resources: &Resources) -> bool {
        let (Some(role), need) = (&ticket.role, Charge::of(resources)) else {
            return true;
        };
        let fits = self.fits(role, agent, &need) || {
            self.earlier = self.usage_at(ticket.opened);
            self.fits(role, agent, &need)
        };
        if fits {
            self.change(role, &need, Charge::add);
        }
        fits
    }

    /// Charges resources to a role, unless that would use the reserve of another.
    pub(super) fn take_for(&mut self, role: &RolePath, agent: AgentId, need: &Charge) -> bool {
        let fits = self.fits(role, agent, need);
        if fits {
            self.change(role, need, Charge::add);
        }
        fits
    }

    /// The usage at an earlier time, without the tasks that have since ended outside tickets.
    fn usage_at(&self, at: Timestamp) -> Usage<'a> {
        let (state, mut usage) = (self.state, self.running.clone());
        let closed = state
            .closed_tickets()
            .rev()
            .take_while(|it| it.ended >= Some(at));
        let victims: BTreeSet<_> = closed
            .chain(state.open_tickets())
            .flat_map(Ticket::victims)
            .map(|(_, it)| (it.framework, &it.run))
            .collect();
        let victims = victims
            .into_iter()
            .filter_map(|(of, id)| state.run(of, id).or_else(|| state.past_run(of, id)));
        for run in victims.filter(|it| it.launched <= at && it.ended > Some(at)) {
            usage.change(&run.role, &Charge::of(&run.resources), Charge::add);
        }
        for run in state
            .all_runs()
            .filter(|it| !it.phase.is_terminal() && it.launched > at)
        {
            usage.change(&run.role, &Charge::of(&run.resources), Charge::subtract);
        }
        usage
    }

    fn fits(&self, role: &RolePath, agent: AgentId, need: &Charge) -> bool {
        let state = self.state;
        let is_own_node = state.node_owner(agent).is_some_and(|it| role.is_within(it));
        need.iter().all(|(kind, need)| {
            let limits = state
                .roles_above(role)
                .filter_map(|it| Some((it.path.as_str(), *it.quota.limit.get(kind)?)));
            let counted = state.root_quota().counted.get(kind).copied();
            let capacity = counted.or_else(|| (!is_own_node).then(|| self.capacity.get(kind)));
            let cases = [(&self.earlier, 0), (&self.held, 0), (&self.held, need)]
                .map(|(usage, more)| (usage, self.idle(usage, role, kind, more)));
            limits
                .chain(capacity.map(|it| (CLUSTER, it)))
                .all(|(top, bound)| {
                    let [earlier, before, after] = cases.each_ref().map(|(usage, idle)| {
                        usage
                            .get(top, kind)
                            .saturating_add(idle.get(top).copied().unwrap_or(0))
                    });
                    let has_idle = after > self.held.get(top, kind);
                    !has_idle || after.saturating_add(need) <= bound.max(before).max(earlier)
                })
        })
    }

    /// The idle reserves below each role, once `role` holds `more`.
    fn idle(
        &self,
        usage: &Usage<'_>,
        role: &RolePath,
        kind: &Kind,
        more: u64,
    ) -> BTreeMap<&'a str, u64> {
        let mut below = BTreeMap::<&str, u64>::new();
        for &(mut path, reserve) in &self.reserves {
            let is_own = role.with_ancestors().any(|it| it == path);
            let unused = reserve
                .get(kind)
                .saturating_sub(usage.get(path, kind))
                .saturating_sub(if is_own { more } else { 0 })
                .saturating_sub(below.get(path).copied().unwrap_or(0));
            while unused > 0 && path != CLUSTER {
                path = parent(path);
                let sum = below.entry(path).or_default();
                *sum = sum.saturating_add(unused);
            }
        }
        below
    }
}

//! The [`Planner`]: indexes that all plans of a round share, and the booking of finished plans.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use mete_model::fit::carve_on;
use mete_model::quota::{Amounts, Band, Cause, Charge, Kind};
use mete_model::{Resources, Shape};

use super::outcome::{NoPlan, Plan};
use super::problem::{Claimant, Cluster, Pace, Role, Unit};

/// Plans preemptions for successive claims on one cluster.
///
/// Building it visits every unit once. A plan then costs only the agents and units that it
/// examines. Book each plan, so that the next one does not count on the same victims.
#[derive(Debug, Default)]
pub struct Planner<'a> {
    cluster: Cluster<'a>,
    /// By agent, by role and by gang: the places of their units, those that leave included.
    pub(super) on_agent: Vec<Vec<usize>>,
    pub(super) of_role: Vec<Vec<usize>>,
    pub(super) of_gang: Vec<Vec<usize>>,
    /// By gang, units that run and stay.
    pub(super) running: Vec<u32>,
    /// By role, without what leaves anyway.
    used: Vec<Charge>,
    /// Free on all agents.
    idle: Charge,
    lowest: Option<Band>,
    /// By unit and by role, worked out when first asked for.
    charges: Vec<OnceCell<Charge>>,
    edges: Vec<OnceCell<Edges>>,
    totals: Vec<OnceCell<Charge>>,
    /// By role: room under its limit that tickets free beyond their need, and only at their
    /// deadline.
    deferred: BTreeMap<usize, Charge>,
    has_reserves: bool,
    /// Index of the role above all, where there is one.
    root: Option<usize>,
}

/// Index of a unit in its role: what stands first is owned first.
type Rank = (Reverse<(bool, Band, i32, u64)>, usize);

/// By kind: the first unit of a role beyond its guarantee, and the first beyond its target.
type Edges = BTreeMap<Kind, [Option<Rank>; 2]>;

/// How firmly a role holds a unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ownership {
    /// Beyond the target.
    #[default]
    Spill,
    /// Within the target.
    Shared,
    /// Within the guarantee.
    Owned,
}

impl<'a> Planner<'a> {
    /// Looks a cluster through.
    ///
    /// # Errors
    /// [`NoPlan::Invalid`] if something names a place that is not there.
    pub fn new(mut cluster: Cluster<'a>) -> Result<Self, NoPlan> {
        check(&cluster)?;
        let root = add_root(&mut cluster);
        let (units, roles) = (cluster.units.len(), cluster.roles.len());
        let mut planner = Self {
            on_agent: vec![Vec::new(); cluster.agents.len()],
            of_role: vec![Vec::new(); roles],
            of_gang: vec![Vec::new(); cluster.gangs.len()],
            running: vec![0; cluster.gangs.len()],
            used: cluster.roles.iter().map(|role| role.used.clone()).collect(),
            idle: Charge::default(),
            lowest: cluster.units.iter().map(|unit| unit.band).min(),
            charges: vec![OnceCell::new(); units],
            edges: vec![OnceCell::new(); roles],
            totals: vec![OnceCell::new(); cluster.totals.len()],
            deferred: BTreeMap::new(),
            has_reserves: cluster.roles.iter().any(|role| !role.reserve.is_zero()),
            root,
            cluster,
        };
        for place in 0..units {
            planner.enter(place);
        }
        let agents = planner.cluster.agents.iter();
        let mut idle = Charge::default();
        for agent in agents.filter(|agent| !agent.away && !agent.free.is_zero()) {
            idle.add(&Charge::of(&agent.free));
        }
        planner.idle = idle;
        Ok(planner)
    }

    fn enter(&mut self, place: usize) {
        let unit = &self.cluster.units[place];
        let (role, leaving) = (unit.role, unit.leaving);
        self.on_agent[unit.agent].push(place);
        self.of_role[role].push(place);
        if let Some(gang) = unit.gang {
            self.of_gang[gang].push(place);
            self.running[gang] = self.running[gang].saturating_add(u32::from(!leaving));
        }
        if leaving {
            self.take_off(place);
        }
    }

    /// Takes a unit that leaves off what its role and all above it use.
    fn take_off(&mut self, place: usize) {
        let charge = self.charge(place).clone();
        let path: Vec<usize> = self.up(self.cluster.units[place].role).collect();
        for role in path {
            self.used[role].subtract(&charge);
        }
    }

    /// The cluster, with all that was booked.
    #[must_use]
    pub fn cluster(&self) -> &Cluster<'a> {
        &self.cluster
    }

    /// Books a plan: its victims leave, and what its places take is on its way to the role.
    ///
    /// Leave out of `plan.places` what is not kept for the claim. What victims free beyond its need
    /// is free only when they have left.
    pub fn book(&mut self, role: usize, plan: &Plan) {
        let mut freed: BTreeMap<usize, Resources> = BTreeMap::new();
        for &place in &plan.victims {
            let Some(unit) = self.cluster.units.get(place).filter(|unit| !unit.leaving) else {
                continue;
            };
            let (owner, gang) = (unit.role, unit.gang);
            freed.entry(unit.agent).or_default().add(&unit.resources);
            if let Some(gang) = gang {
                self.running[gang] = self.running[gang].saturating_sub(1);
            }
            self.take_off(place);
            self.cluster.units[place].leaving = true;
            self.edges[owner].take();
        }
        if plan.rule.is_some_and(Cause::is_fair) {
            self.slow_down(&plan.victims);
        }
        let path: Vec<usize> = match self.cluster.roles.get(role) {
            Some(_) => self.up(role).collect(),
            None => Vec::new(),
        };
        for place in &plan.places {
            let charge = Charge::of(&place.resources);
            for &role in &path {
                self.cluster.roles[role].promised.add(&charge);
            }
            let mut taken = place.resources.clone();
            if let Some(freed) = freed.get(&place.agent) {
                taken.saturating_subtract(freed);
            }
            if place.agent < self.cluster.agents.len() {
                let agent = &mut self.cluster.agents[place.agent];
                agent.free.saturating_subtract(&taken);
                self.idle.subtract(&Charge::of(&taken));
            }
        }
    }

    /// Charges fair-share victims to the rate limit.
    fn slow_down(&mut self, victims: &[usize]) {
        let Some(mut pace) = self.cluster.pace.take() else {
            return;
        };
        let there = victims.iter().filter(|unit| **unit < self.charges.len());
        there.for_each(|unit| pace.left.subtract(self.charge(*unit)));
        pace.is_rested = false;
        self.cluster.pace = Some(pace);
    }

    /// Stops fair-share preemption for this round. This saves the budget for a large claim, which
    /// small ones would otherwise overtake forever.
    pub fn stop_fairness(&mut self) {
        self.cluster.pace = Some(Pace::default());
    }

    /// Keeps later plans from counting on room under a role's limit, or in the cluster, that the
    /// victims of a ticket still hold.
    pub fn defer(&mut self, role: Option<usize>, amounts: &Charge) {
        if let Some(role) = role.or(self.root) {
            self.deferred.entry(role).or_default().add(amounts);
        }
    }

    /// The limit that plans count on; the largest number if there is none.
    pub(super) fn limit(&self, role: usize, kind: &Kind) -> u64 {
        let limit = self.cluster.roles[role].limit.get(kind);
        limit.map_or(u64::MAX, |limit| {
            limit.saturating_sub(self.deferred.get(&role).map_or(0, |it| it.get(kind)))
        })
    }

    pub(super) fn has_reserves(&self) -> bool {
        self.has_reserves
    }

    /// What an agent has in all, if that is known.
    pub(super) fn total(&self, agent: usize) -> Option<&Charge> {
        let total = self.cluster.totals.get(agent)?;
        Some(self.totals[agent].get_or_init(|| Charge::of(total)))
    }

    /// Whether a role is the one above all: it is entitled to everything.
    pub(super) fn is_root(&self, role: usize) -> bool {
        self.root == Some(role)
    }

    /// The role and all above it.
    pub(super) fn up(&self, role: usize) -> impl Iterator<Item = usize> {
        let roles = &self.cluster.roles;
        std::iter::successors(Some(role), |role| roles[*role].parent)
    }

    pub(super) fn unit(&self, place: usize) -> &Unit<'a> {
        &self.cluster.units[place]
    }

    pub(super) fn charge(&self, unit: usize) -> &Charge {
        self.charges[unit].get_or_init(|| Charge::of(&self.cluster.units[unit].resources))
    }

    /// What a role and all below it use, without what leaves anyway.
    pub(super) fn used(&self, role: usize) -> &Charge {
        &self.used[role]
    }

    /// Free on all agents together.
    pub(super) fn idle(&self, kind: &Kind) -> u64 {
        self.idle.get(kind)
    }

    /// Free now or certainly within the grace.
    pub(super) fn free(&self, agent: usize, grace: u64) -> Cow<'_, Resources> {
        let agent = &self.cluster.agents[agent];
        let mut free = Cow::Borrowed(&agent.free);
        for ending in agent.ending.iter().filter(|ending| ending.within <= grace) {
            free.to_mut().add(&ending.resources);
        }
        free
    }

    /// Up to `most` tasks of a shape out of what is free on an agent: their names, and how many.
    pub(super) fn carve(
        &self,
        agent: usize,
        (shape, free): (&Shape, &Resources),
        most: u32,
    ) -> (Resources, u32) {
        let topology = self.cluster.agents[agent].topology.as_deref();
        carve_on(shape, free, topology, most)
    }

    fn rank(&self, place: usize) -> Rank {
        let unit = self.unit(place);
        let rank = (unit.no_reclaim, unit.band, unit.preference, unit.age);
        (Reverse(rank), place)
    }

    /// Ownership is positional: what fits the guarantee is owned, up to the target shared.
    pub(super) fn ownership(&self, place: usize, kind: &Kind) -> Ownership {
        let role = self.unit(place).role;
        let edges = self.edges[role].get_or_init(|| self.find_edges(role));
        let rank = self.rank(place);
        let within = |edge: &Option<Rank>| edge.as_ref().is_none_or(|edge| rank < *edge);
        match edges.get(kind) {
            Some([owned, _]) if within(owned) => Ownership::Owned,
            Some([_, shared]) if within(shared) => Ownership::Shared,
            _ => Ownership::Spill,
        }
    }

    fn find_edges(&self, role: usize) -> Edges {
        let stays = |place: &&usize| !self.unit(**place).leaving;
        let mut order: Vec<Rank> = self.of_role[role]
            .iter()
            .filter(stays)
            .map(|place| self.rank(*place))
            .collect();
        order.sort_unstable();
        let numbers = &self.cluster.roles[role];
        let edge = |kind: &Kind, bound: u64| {
            let mut sum = 0_u64;
            let beyond = order.iter().find(|(_, place)| {
                sum = sum.saturating_add(self.charge(*place).get(kind));
                sum > bound
            });
            beyond.copied()
        };
        let managed = self.cluster.managed.iter();
        managed
            .map(|kind| {
                let guarantee = numbers.guarantee.get(kind);
                let target = numbers.target.get(kind).max(guarantee);
                (kind.clone(), [edge(kind, guarantee), edge(kind, target)])
            })
            .collect()
    }

    /// Whether a plan could find a victim at all; a glance at the roles, never wrongly false.
    #[must_use]
    pub fn may_reclaim(&self, claim: &Claimant) -> bool {
        let shape = Charge::of_shape(&claim.shape);
        let kinds: Vec<&Kind> = shape.iter().map(|(kind, _)| kind).collect();
        let roles = self.cluster.roles.iter().enumerate();
        let mut roles = roles.filter(|(place, _)| !self.of_role[*place].is_empty());
        self.lowest.is_some_and(|lowest| lowest < claim.band)
            || roles.any(|(place, role)| {
                let used = &self.used[place];
                let is_over = |kind: &&Kind| used.get(kind) > role.guarantee.get(kind);
                place != claim.role && kinds.iter().any(is_over)
            })
    }
}

/// Bounds counted resources and reserved kinds cluster-wide, as the limit of a synthetic root role.
fn add_root(cluster: &mut Cluster<'_>) -> Option<usize> {
    let reserved = cluster.roles.iter().flat_map(|role| role.reserve.iter());
    let reserved = reserved.map(|(kind, _)| (kind.clone(), cluster.capacity.get(kind)));
    let limit: Amounts = reserved.chain(cluster.counted.clone()).collect();
    if limit.is_empty() {
        return None;
    }
    let root = cluster.roles.len();
    let mut all = Role {
        limit,
        ..Role::default()
    };
    for role in cluster
        .roles
        .iter_mut()
        .filter(|role| role.parent.is_none())
    {
        all.used.add(&role.used);
        all.offered.add(&role.offered);
        all.promised.add(&role.promised);
        role.parent = Some(root);
    }
    cluster.roles.push(all);
    Some(root)
}

/// Every place that is named must be there.
fn check(cluster: &Cluster<'_>) -> Result<(), NoPlan> {
    let roles = cluster.roles.len();
    let mut parents = cluster.roles.iter().enumerate();
    if parents.any(|(place, role)| role.parent.is_some_and(|parent| parent >= place)) {
        return Err(NoPlan::Invalid("a role is listed before its parent"));
    }
    let there = |unit: &Unit<'_>| {
        let gang = unit.gang.is_none_or(|gang| gang < cluster.gangs.len());
        unit.role < roles && unit.agent < cluster.agents.len() && gang
    };
    if !cluster.units.iter().all(there) {
        return Err(NoPlan::Invalid(
            "a unit refers to a missing role, agent or gang",
        ));
    }
    Ok(())
}

//! The [`Planner`]: the cluster with the indexes that all plans of a round share.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::device::WHOLE;
use mete_model::fit::carve_on;
use mete_model::quota::{Amounts, Band, Charge, Kind};
use mete_model::{DeviceId, DeviceShare, Resources, Shape};

use super::outcome::NoPlan;
use super::problem::{Claimant, Cluster, Ending, Pace, Role, Unit};
use crate::quota::ownership::{is_gpu, owned_tasks};

/// Plans preemptions on one cluster.
///
/// Building it visits every unit once. A plan then costs only the agents and units that it
/// examines.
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
    exempt: Vec<OnceCell<BTreeSet<usize>>>,
    totals: Vec<OnceCell<Charge>>,
    /// The kinds of which some role has a guarantee.
    pub(super) guaranteed: BTreeSet<Kind>,
    /// The roles that own agents.
    pub(super) hosts: BTreeSet<usize>,
    tenures: Vec<Tenure>,
    /// By role: what its units and its slots hold without counting against its guarantee.
    uncounted: BTreeMap<usize, [Charge; 2]>,
    /// By agent and device: the fractions that count against guarantees.
    pub(super) fractions: BTreeMap<(usize, DeviceId), Vec<Sharer>>,
    has_reserves: bool,
    /// Index of the role above all, where there is one.
    root: Option<usize>,
}

/// What decides whether a unit is owned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tenure {
    /// The guaranteed amounts of its role and its ancestors.
    Counted,
    /// It runs on a node of this role, which contains it.
    Resident(usize),
    /// It is borrowed: it depends on another role's node, or is unreachable.
    Guest,
}

/// A unit or a promised slot that has a fraction of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sharer {
    pub(super) role: usize,
    pub(super) unit: Option<usize>,
    pub(super) share: DeviceShare,
}

fn add_or_subtract(sum: &mut Charge, amounts: &Charge, is_added: bool) {
    if is_added {
        sum.add(amounts);
    } else {
        sum.subtract(amounts);
    }
}

impl<'a> Planner<'a> {
    /// Indexes a cluster.
    ///
    /// # Errors
    /// [`NoPlan::Invalid`] if an index is out of range.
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
            exempt: vec![OnceCell::new(); roles],
            totals: vec![OnceCell::new(); cluster.totals.len()],
            guaranteed: cluster
                .roles
                .iter()
                .flat_map(|role| role.guarantee.iter())
                .map(|(kind, _)| kind.clone())
                .collect(),
            hosts: cluster
                .agents
                .iter()
                .filter_map(|agent| agent.owner)
                .collect(),
            tenures: Vec::new(),
            uncounted: BTreeMap::new(),
            fractions: BTreeMap::new(),
            has_reserves: cluster.roles.iter().any(|role| !role.reserve.is_zero()),
            root,
            cluster,
        };
        planner.tenures = planner.find_tenures();
        for index in 0..units {
            planner.enter(index);
        }
        let agents = planner.cluster.agents.iter();
        let mut idle = Charge::default();
        for agent in agents.filter(|agent| !agent.away && !agent.free.is_zero()) {
            idle.add(&Charge::of(&agent.free));
        }
        planner.idle = idle;
        Ok(planner)
    }

    /// A gang that needs a guest for its minimum is a guest as a whole.
    fn find_tenures(&self) -> Vec<Tenure> {
        let (units, mut missing) = (&self.cluster.units, self.cluster.gangs.clone());
        let mut has_guest = vec![false; missing.len()];
        let is_guest = |unit: &Unit<'_>| {
            unit.host
                .is_some_and(|host| !self.is_below(unit.role, host))
        };
        for unit in units {
            match unit.gang {
                Some(gang) if is_guest(unit) => has_guest[gang] = true,
                Some(gang) => missing[gang] = missing[gang].saturating_sub(1),
                None => {}
            }
        }
        let tenures = units.iter().map(|unit| {
            if unit.is_lost
                || is_guest(unit)
                || unit.gang.is_some_and(|it| has_guest[it] && missing[it] > 0)
            {
                return Tenure::Guest;
            }
            unit.host.map_or(Tenure::Counted, Tenure::Resident)
        });
        tenures.collect()
    }

    fn enter(&mut self, index: usize) {
        let unit = &mut self.cluster.units[index];
        let (role, is_leaving) = (unit.role, std::mem::take(&mut unit.leaving));
        self.on_agent[unit.agent].push(index);
        self.of_role[role].push(index);
        if let Some(gang) = unit.gang {
            self.of_gang[gang].push(index);
            self.running[gang] = self.running[gang].saturating_add(1);
        }
        if self.tenures[index] == Tenure::Counted {
            for share in unit.resources.devices.iter().filter(|it| it.milli < WHOLE) {
                let sharers = self
                    .fractions
                    .entry((unit.agent, share.id.clone()))
                    .or_default();
                sharers.push(Sharer {
                    role,
                    unit: Some(index),
                    share: share.clone(),
                });
            }
        } else {
            let charge = self.charge(index).clone();
            for role in self.path(role) {
                self.uncounted.entry(role).or_default()[0].add(&charge);
            }
        }
        self.set_leaving(index, is_leaving);
    }

    /// Takes a unit off the usage of its role, or puts it back.
    pub(super) fn set_leaving(&mut self, index: usize, is_leaving: bool) {
        let unit = &mut self.cluster.units[index];
        if std::mem::replace(&mut unit.leaving, is_leaving) == is_leaving {
            return;
        }
        if let Some(gang) = unit.gang {
            self.running[gang] =
                self.running[gang].saturating_add_signed(if is_leaving { -1 } else { 1 });
        }
        let charge = self.charge(index).clone();
        for role in self.path(self.unit(index).role) {
            add_or_subtract(&mut self.used[role], &charge, !is_leaving);
            if self.tenures[index] != Tenure::Counted {
                add_or_subtract(
                    &mut self.uncounted.entry(role).or_default()[0],
                    &charge,
                    !is_leaving,
                );
            }
        }
    }

    /// Promises a slot to a role, or takes the promise back.
    pub(super) fn promise(
        &mut self,
        role: usize,
        (agent, slot): (usize, &Resources),
        is_added: bool,
    ) {
        let (charge, is_counted) = (Charge::of(slot), self.owner(agent).is_none());
        for role in self.path(role) {
            add_or_subtract(&mut self.cluster.roles[role].promised, &charge, is_added);
            if !is_counted {
                add_or_subtract(
                    &mut self.uncounted.entry(role).or_default()[1],
                    &charge,
                    is_added,
                );
            }
        }
        for share in slot
            .devices
            .iter()
            .filter(|it| is_counted && it.milli < WHOLE)
        {
            let sharers = self.fractions.entry((agent, share.id.clone())).or_default();
            let sharer = Sharer {
                role,
                unit: None,
                share: share.clone(),
            };
            if is_added {
                sharers.push(sharer);
            } else if let Some(at) = sharers.iter().position(|it| *it == sharer) {
                sharers.remove(at);
            }
        }
    }

    pub(super) fn set_free(&mut self, agent: usize, free: Resources, ending: Vec<Ending>) {
        let agent = &mut self.cluster.agents[agent];
        if !agent.away && agent.free != free {
            self.idle.subtract(&Charge::of(&agent.free));
            self.idle.add(&Charge::of(&free));
        }
        (agent.free, agent.ending) = (free, ending);
    }

    /// The cluster, with all that was booked.
    #[must_use]
    pub fn cluster(&self) -> &Cluster<'a> {
        &self.cluster
    }

    /// Charges fair-share victims to a role's credit and to the rate limit.
    pub(super) fn pay(&mut self, role: usize, victims: &[usize]) {
        let price = self.price(victims.iter().copied());
        let credit = &mut self.cluster.roles[role].credit;
        credit.balance = credit.balance.saturating_sub(price.balance);
        let Some(mut pace) = self.cluster.pace.take() else {
            return;
        };
        let there = victims.iter().filter(|unit| **unit < self.charges.len());
        there.for_each(|unit| pace.left.subtract(self.charge(*unit)));
        pace.is_rested = false;
        self.cluster.pace = Some(pace);
    }

    pub(super) fn stop_fair_share(&mut self) {
        self.cluster.pace = Some(Pace::default());
    }

    /// The limit that plans count on; the largest number if there is none.
    pub(super) fn limit(&self, role: usize, kind: &Kind) -> u64 {
        let limit = self.cluster.roles[role].limit.get(kind);
        limit.copied().unwrap_or(u64::MAX)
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
    pub fn up(&self, role: usize) -> impl Iterator<Item = usize> {
        let roles = &self.cluster.roles;
        std::iter::successors(Some(role), |role| roles[*role].parent)
    }

    pub(super) fn unit(&self, index: usize) -> &Unit<'a> {
        &self.cluster.units[index]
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
    pub(super) fn free(&self, agent: usize, claim: &Claimant) -> Cow<'_, Resources> {
        let agent = &self.cluster.agents[agent];
        let mut free = Cow::Borrowed(&agent.free);
        for ending in agent
            .ending
            .iter()
            .filter(|it| claim.counts_on(it.within, it.is_victim))
        {
            free.to_mut().add(&ending.resources);
        }
        free
    }

    /// Up to `max` tasks of a shape out of what is free on an agent: their names, and how many.
    pub(super) fn carve(
        &self,
        agent: usize,
        (shape, free): (&Shape, &Resources),
        max: u32,
    ) -> (Resources, u32) {
        let topology = self.cluster.agents[agent].topology.as_deref();
        carve_on(shape, free, topology, max)
    }

    fn path(&self, role: usize) -> Vec<usize> {
        self.up(role).collect()
    }

    /// Whether a role is `top` or one of its descendants.
    pub(super) fn is_below(&self, role: usize, top: usize) -> bool {
        self.up(role).any(|above| above == top)
    }

    pub(super) fn owner(&self, agent: usize) -> Option<usize> {
        self.cluster.agents[agent].owner
    }

    pub(super) fn tenure(&self, unit: usize) -> Tenure {
        self.tenures[unit]
    }

    pub(super) fn runs_below(&self, band: Band) -> bool {
        self.lowest.is_some_and(|lowest| lowest < band)
    }

    /// What a role holds, and optionally is promised, that does not count against its guarantee.
    pub(super) fn uncounted(&self, role: usize, kind: &Kind, with_slots: bool) -> u64 {
        self.uncounted.get(&role).map_or(0, |[units, slots]| {
            units
                .get(kind)
                .saturating_add(if with_slots { slots.get(kind) } else { 0 })
        })
    }

    /// Those who will have a fraction of a device.
    pub(super) fn sharers(&self, agent: usize, device: &DeviceId) -> impl Iterator<Item = &Sharer> {
        let sharers = self
            .fractions
            .get(&(agent, device.clone()))
            .into_iter()
            .flatten();
        sharers.filter(|it| it.unit.is_none_or(|unit| !self.unit(unit).leaving))
    }

    /// Whether `no_reclaim` holds for a unit. It does for the oldest that fit their role's guarantee,
    /// and for all in a cluster without guarantees.
    pub(super) fn is_exempt(&self, index: usize) -> bool {
        let role = self.unit(index).role;
        let find = || {
            let mut units = self.of_role[role].clone();
            units.retain(|it| self.unit(*it).no_reclaim && self.tenure(*it) == Tenure::Counted);
            units.sort_by_key(|it| Reverse(self.unit(*it).age));
            let (guarantee, mut sum) = (&self.cluster.roles[role].guarantee, Charge::default());
            units.retain(|unit| {
                sum.add(self.charge(*unit));
                // Where nobody owns GPUs, a task may have been admitted on its other kinds.
                let held = || self.charge(*unit).iter().map(|(kind, _)| kind);
                let gpus = held().find(|kind| is_gpu(kind) && self.guaranteed.contains(kind));
                held().any(|kind| {
                    gpus.is_none_or(|it| it == kind) && sum.get(kind) <= guarantee.get(kind)
                })
            });
            units.into_iter().collect()
        };
        self.unit(index).no_reclaim
            && (matches!(self.tenure(index), Tenure::Resident(_))
                || self.guaranteed.is_empty() && self.hosts.is_empty()
                || self.exempt[role].get_or_init(find).contains(&index))
    }

    /// An upper bound on the further tasks that a role owns itself, with `more` added to its guarantee.
    #[must_use]
    pub fn owned_tasks(&self, index: usize, task: &Charge, more: &Charge) -> u32 {
        if self.hosts.contains(&index) {
            return u32::MAX;
        }
        let mut guarantee = self.cluster.roles[index].guarantee.clone();
        guarantee.add(more);
        owned_tasks(&guarantee, task, &|kind| self.counted(index, kind))
    }

    /// Whether a role's guarantee covers amounts that it was promised.
    pub(super) fn owns_promised(&self, index: usize, amounts: &Charge) -> bool {
        let before = |kind: &Kind| self.counted(index, kind).saturating_sub(amounts.get(kind));
        owned_tasks(&self.cluster.roles[index].guarantee, amounts, &before) > 0
    }

    /// What counts against a role's guarantee, with its offers and slots.
    pub(super) fn counted(&self, index: usize, kind: &Kind) -> u64 {
        let role = &self.cluster.roles[index];
        let held = [self.used(index), &role.offered, &role.promised].map(|it| it.get(kind));
        held.into_iter()
            .fold(0, u64::saturating_add)
            .saturating_sub(self.uncounted(index, kind, true))
    }

    /// The idle reserves below `top` that a role may not use, optionally once the slots are filled.
    pub(super) fn reserved_by_others(
        &self,
        (role, top): (usize, usize),
        kind: &Kind,
        with_slots: bool,
    ) -> u64 {
        if !self.has_reserves {
            return 0;
        }
        let (roles, path) = (&self.cluster.roles, self.path(role));
        let mut below = vec![0_u64; roles.len()];
        for (index, other) in roles.iter().enumerate().rev() {
            if let Some(parent) = other.parent.filter(|_| !path.contains(&index)) {
                let held = self
                    .used(index)
                    .get(kind)
                    .saturating_add(other.offered.get(kind))
                    .saturating_add(if with_slots {
                        other.promised.get(kind)
                    } else {
                        0
                    });
                let idle = other
                    .reserve
                    .get(kind)
                    .saturating_sub(held)
                    .max(below[index]);
                below[parent] = below[parent].saturating_add(idle);
            }
        }
        path.into_iter()
            .filter(|it| self.is_below(*it, top))
            .map(|it| below[it])
            .sum()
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

/// Checks that all indexes are in range.
fn check(cluster: &Cluster<'_>) -> Result<(), NoPlan> {
    let roles = cluster.roles.len();
    let mut parents = cluster.roles.iter().enumerate();
    if parents.any(|(index, role)| role.parent.is_some_and(|parent| parent >= index)) {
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

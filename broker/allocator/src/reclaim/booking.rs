//! Turns a plan into bookings, each with the victims that its own tasks count on.

use std::collections::BTreeMap;

use mete_model::Resources;
use mete_model::fit::fit_on;
use mete_model::quota::{Cause, Charge, Kind};

use super::outcome::Plan;
use super::problem::Claimant;
use super::schedule::{Booking, Schedule};

impl Schedule<'_> {
    /// Books a plan for equal claims that want `counts` tasks each. Returns one booking for each
    /// claim that gets any, in order.
    pub fn book(
        &mut self,
        claim: &Claimant,
        plan: &Plan,
        counts: impl IntoIterator<Item = u32>,
    ) -> Vec<usize> {
        if plan.rule.is_some_and(Cause::is_fair) {
            self.planner.pay(claim.role, &plan.victims);
        }
        let victims = plan.victims.clone();
        let all = self.add(Booking {
            within: claim.grace,
            victims,
            ..Booking::default()
        });
        let (mut slots, mut indexes) = (self.slots(claim, plan).into_iter(), Vec::new());
        for count in counts {
            if slots.len() == 0 {
                break;
            }
            let mut booking =
                self.supply(claim, plan, slots.by_ref().take(count as usize).collect());
            if slots.len() == 0 {
                // The rest keeps a reserve or a target.
                let is_left = |unit: &usize| {
                    self.bookings_of(*unit).eq([all]) && !booking.victims.contains(unit)
                };
                let rest: Vec<usize> = plan.victims.iter().copied().filter(is_left).collect();
                booking.victims.extend(rest);
            }
            indexes.push(self.add(booking));
        }
        self.replace(all, Booking::default());
        indexes
    }

    /// The booking that a plan without victims of its own would get.
    #[must_use]
    pub fn booking_for(&self, claim: &Claimant, plan: &Plan) -> Booking {
        self.supply(claim, plan, self.slots(claim, plan))
    }

    /// Stops fair-share preemption. This saves the rate limit for a large claim, which small ones
    /// would otherwise overtake forever.
    pub fn stop_fair_share(&mut self) {
        self.planner.stop_fair_share();
    }

    /// Splits a plan's resources into those of each task.
    fn slots(&self, claim: &Claimant, plan: &Plan) -> Vec<(usize, Resources)> {
        let slots = plan.places.iter().flat_map(|place| {
            let topology = self.planner.cluster().agents[place.agent]
                .topology
                .as_deref();
            let mut rest = place.resources.clone();
            (0..place.tasks).map_while(move |_| {
                let slot = fit_on(&claim.shape, &rest, topology).ok()?;
                rest.saturating_subtract(&slot);
                Some((place.agent, slot))
            })
        });
        slots.collect()
    }

    fn supply(&self, claim: &Claimant, plan: &Plan, slots: Vec<(usize, Resources)>) -> Booking {
        let mut booking = Booking {
            role: claim.role,
            within: claim.grace,
            slots,
            victims: Vec::new(),
            frees_quota: plan.frees_quota.clone(),
        };
        let mut agents: Vec<usize> = booking.slots.iter().map(|(agent, _)| *agent).collect();
        agents.dedup();
        for agent in agents {
            booking
                .victims
                .extend(self.for_room(claim, plan, agent, &booking.need_on(agent)));
        }
        for (kind, need) in booking.charge().iter() {
            for top in self.planner.up(claim.role) {
                self.for_quota(&mut booking, plan, top, (kind, need));
            }
        }
        let gangs = booking
            .victims
            .iter()
            .filter_map(|unit| self.planner.unit(*unit).gang);
        let mut gangs: Vec<usize> = gangs
            .filter(|gang| self.planner.running[*gang] == 0)
            .collect();
        gangs.dedup();
        for &unit in gangs.iter().flat_map(|gang| &self.planner.of_gang[*gang]) {
            if self.planner.unit(unit).ends.is_none()
                && self.may_name(plan, unit)
                && !booking.victims.contains(&unit)
            {
                booking.victims.push(unit);
            }
        }
        if !claim.shortens_notices {
            let ends = booking
                .victims
                .iter()
                .filter_map(|unit| self.leaves_within(*unit));
            booking.within = ends.fold(booking.within, u64::max);
        }
        booking
    }

    /// Whether a unit that leaves may become a booking's victim. One that only reaches its time limit
    /// gets no notice.
    fn may_name(&self, plan: &Plan, unit: usize) -> bool {
        if self.is_victim(unit) {
            return self.shares_victims || plan.victims.contains(&unit);
        }
        self.planner.unit(unit).is_stopping
    }

    /// The fewest and earliest units whose leftovers make room on an agent.
    fn for_room(
        &self,
        claim: &Claimant,
        plan: &Plan,
        agent: usize,
        need: &Resources,
    ) -> Vec<usize> {
        let (mut room, mut units) = (
            self.planner.cluster().agents[agent].free.clone(),
            Vec::new(),
        );
        for &unit in &self.planner.on_agent[agent] {
            let (is_victim, may_name) = (self.is_victim(unit), self.may_name(plan, unit));
            if let Some((left, within)) = self.leftovers.get(&unit).zip(self.leaves_within(unit))
                && claim.counts_on(within, is_victim)
                && (may_name || !is_victim)
            {
                room.add(left);
                units.extend(may_name.then_some((within, unit, left)));
            }
        }
        units.sort_by_key(|(within, unit, left)| {
            std::cmp::Reverse((
                *within,
                **left == *self.planner.unit(*unit).resources,
                *unit,
            ))
        });
        // A gang that ends is named whole. The state would spare a victim that its other members make
        // redundant, although a later booking counts on what they leave over.
        let ending_gang = |unit: usize| {
            let gang = self.planner.unit(unit).gang;
            gang.filter(|it| self.planner.running[*it] == 0).ok_or(unit)
        };
        let mut sets = BTreeMap::<_, Resources>::new();
        for (_, unit, left) in &units {
            sets.entry(ending_gang(*unit)).or_default().add(left);
        }
        units.retain(|(_, unit, _)| {
            let set = ending_gang(*unit);
            if let Some(left) = sets.get(&set) {
                let mut without = room.clone();
                without.saturating_subtract(left);
                if without.contains(need) {
                    room = without;
                    sets.remove(&set);
                }
            }
            sets.contains_key(&set)
        });
        units.into_iter().rev().map(|(_, unit, _)| unit).collect()
    }

    /// Adds the victims that a booking needs to stay within one limit.
    fn for_quota(
        &self,
        booking: &mut Booking,
        plan: &Plan,
        top: usize,
        (kind, need): (&Kind, u64),
    ) {
        let (planner, role) = (&self.planner, &self.planner.cluster().roles[top]);
        let Some(limit) = role.limit.get(kind) else {
            return;
        };
        let reserved = planner.reserved_by_others((booking.role, top), kind, false);
        let held = [
            role.used.get(kind),
            role.offered.get(kind),
            role.promised.get(kind),
            reserved,
        ];
        let mut excess = held
            .into_iter()
            .fold(need, u64::saturating_add)
            .saturating_sub(*limit);
        if excess == 0 {
            return;
        }
        let below = self
            .leftovers
            .keys()
            .filter(|unit| planner.is_below(planner.unit(**unit).role, top));
        let mut left: BTreeMap<usize, u64> = below
            .map(|unit| (*unit, planner.charge(*unit).get(kind)))
            .collect();
        // The idle room that a booking earmarks is lost to the cluster's reserves, whatever its victims on
        // other agents will leave over.
        let is_by_agent = planner.is_root(top) && !matches!(kind, Kind::Counted(_));
        let pool = |agent: usize| is_by_agent.then_some(agent);
        for other in self
            .bookings
            .iter()
            .filter(|it| !it.slots.is_empty() && planner.is_below(it.role, top))
        {
            let mut needs = BTreeMap::<_, u64>::new();
            for (agent, slot) in &other.slots {
                let need = needs.entry(pool(*agent)).or_default();
                *need = need.saturating_add(Charge::of(slot).get(kind));
            }
            for unit in &other.victims {
                let need = needs.entry(pool(planner.unit(*unit).agent)).or_default();
                let left = left.entry(*unit).or_default();
                let drawn = (*need).min(*left);
                for amount in [need, left, &mut excess] {
                    *amount = amount.saturating_sub(drawn);
                }
            }
        }
        // The state accounts for the cluster's licences itself.
        let is_licence = planner.is_root(top) && reserved == 0;
        if excess > 0
            && !is_licence
            && let Err(at) = booking.frees_quota.binary_search(kind)
        {
            booking.frees_quota.insert(at, kind.clone());
        }
        let mut left: Vec<(usize, u64)> = left.into_iter().filter(|(_, left)| *left > 0).collect();
        left.sort_by_cached_key(|(unit, _)| {
            (!booking.victims.contains(unit), self.leaves_within(*unit))
        });
        for (unit, left) in left {
            if excess > 0 && self.may_name(plan, unit) && !booking.victims.contains(&unit) {
                booking.victims.push(unit);
            }
            excess = excess.saturating_sub(left);
        }
    }
}

//! The working copy on which claims are planned one after another: the cluster as it will be once
//! all bookings are carried out.
//!
//! Bookings draw on their victims in order, and then on idle resources. What a victim has left is
//! open to later bookings, which name it as their victim too. The state accounts for tickets in the
//! same way.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::Resources;
use mete_model::quota::{Charge, Kind};

use super::planner::Planner;
use super::problem::Ending;
use super::surplus::Surplus;
use crate::quota::ownership::parent_class;

/// An open or planned ticket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Booking {
    /// The role that gets the slots.
    pub role: usize,
    /// ms until its deadline.
    pub within: u64,
    /// Each task's agent and resources.
    pub slots: Vec<(usize, Resources)>,
    /// The units that it counts on.
    pub victims: Vec<usize>,
    /// Kinds in which they must leave even if there is room without them.
    pub frees_quota: Vec<Kind>,
}

impl Booking {
    /// The sum of the slots on an agent.
    pub(super) fn need_on(&self, agent: usize) -> Resources {
        let mut need = Resources::default();
        self.slots
            .iter()
            .filter(|it| it.0 == agent)
            .for_each(|it| need.add(&it.1));
        need
    }

    /// What all slots count for quota.
    #[must_use]
    pub fn charge(&self) -> Charge {
        let mut charge = Charge::default();
        self.slots
            .iter()
            .for_each(|it| charge.add(&Charge::of(&it.1)));
        charge
    }
}

/// One agent's part in the bookings.
#[derive(Debug, Default)]
struct Account {
    /// Idle before any booking.
    idle: Resources,
    bookings: BTreeSet<usize>,
    is_overbooked: bool,
}

/// A planner with the bookings that its plans must respect.
#[derive(Debug, Default)]
pub struct Schedule<'a> {
    pub(super) planner: Planner<'a>,
    pub(super) bookings: Vec<Booking>,
    accounts: BTreeMap<usize, Account>,
    /// By unit: the deadlines and indexes of the bookings that name it.
    notices: BTreeMap<usize, BTreeSet<(u64, usize)>>,
    /// By unit that leaves: what no booking draws on.
    pub(super) leftovers: BTreeMap<usize, Resources>,
    /// Whether a unit may be the victim of several bookings.
    pub(super) shares_victims: bool,
}

/// Takes from `supply` what it has of `need`.
fn draw(need: &mut Resources, supply: &mut Resources) {
    let wanted = need.clone();
    need.saturating_subtract(supply);
    supply.saturating_subtract(&wanted);
}

impl<'a> Schedule<'a> {
    /// Enters the open tickets. The agents' free resources must include what those have earmarked.
    #[must_use]
    pub fn new(planner: Planner<'a>, open: Vec<Booking>, shares_victims: bool) -> Self {
        let ending = planner
            .cluster()
            .units
            .iter()
            .filter(|unit| unit.ends.is_some());
        let mut agents: BTreeSet<usize> = ending.map(|unit| unit.agent).collect();
        let mut schedule = Self {
            planner,
            shares_victims,
            ..Self::default()
        };
        for (index, booking) in open.iter().enumerate() {
            schedule.enter(index, booking, true, &mut agents);
        }
        schedule.bookings = open;
        agents.into_iter().for_each(|agent| schedule.balance(agent));
        schedule
    }

    /// The planner for the next claim.
    #[must_use]
    pub fn planner(&self) -> &Planner<'a> {
        &self.planner
    }

    /// All bookings, by index. A withdrawn one is empty.
    #[must_use]
    pub fn bookings(&self) -> &[Booking] {
        &self.bookings
    }

    /// The bookings that name a unit, earliest first.
    pub fn bookings_of(&self, unit: usize) -> impl Iterator<Item = usize> {
        self.notices
            .get(&unit)
            .into_iter()
            .flatten()
            .map(|(_, index)| *index)
    }

    /// Adds a booking and returns its index.
    pub fn add(&mut self, booking: Booking) -> usize {
        let index = self.bookings.len();
        self.bookings.push(Booking::default());
        self.replace(index, booking);
        index
    }

    /// Replaces a booking and returns the old one.
    pub fn replace(&mut self, index: usize, booking: Booking) -> Booking {
        let (old, mut agents) = (std::mem::take(&mut self.bookings[index]), BTreeSet::new());
        self.enter(index, &old, false, &mut agents);
        self.enter(index, &booking, true, &mut agents);
        self.bookings[index] = booking;
        agents.into_iter().for_each(|agent| self.balance(agent));
        old
    }

    /// Changes what is idle on an agent before any booking.
    pub fn change_idle(&mut self, agent: usize, change: impl FnOnce(&mut Resources)) {
        change(&mut self.account(agent).idle);
        self.balance(agent);
    }

    /// Whether a booking's agents and limits have room for all that is booked there, beside the
    /// reserves of other roles.
    #[must_use]
    pub fn fits(&self, index: usize) -> bool {
        self.fits_without(index, &Surplus::default())
    }

    /// The same without the surplus of victims that the booking does not name.
    #[must_use]
    pub fn fits_without(&self, index: usize, surplus: &Surplus) -> bool {
        let booking = &self.bookings[index];
        let has_room =
            |it: &(usize, _)| self.accounts.get(&it.0).is_none_or(|it| !it.is_overbooked);
        let charge = booking.charge();
        booking.slots.iter().all(has_room)
            && self.planner.up(booking.role).all(|role| {
                let promised = &self.planner.cluster().roles[role].promised;
                charge.iter().all(|(kind, _)| {
                    let limit = self.planner.limit(role, kind);
                    let held = self
                        .planner
                        .used(role)
                        .get(kind)
                        .saturating_add(promised.get(kind));
                    let reserved = || {
                        self.planner
                            .reserved_by_others((booking.role, role), kind, true)
                            .saturating_add(self.withheld(surplus, index, role, kind))
                    };
                    limit == u64::MAX || held.saturating_add(reserved()) <= limit
                })
            })
    }

    /// Whether a booking's role, or an ancestor that does not contain `rival`, stays within its guarantee
    /// with all its bookings.
    #[must_use]
    pub fn is_owned(&self, index: usize, rival: usize) -> bool {
        let (planner, booking) = (&self.planner, &self.bookings[index]);
        let charge = booking.charge();
        planner
            .up(booking.role)
            .take_while(|it| *it == booking.role || !planner.is_below(rival, *it))
            .any(|it| planner.owns_promised(it, &charge))
    }

    /// The victims that could perhaps stay, because as much as they hold is idle or left over. Each
    /// set stays together, and the most valuable comes first.
    #[must_use]
    pub fn dispensable(&self) -> Vec<Vec<usize>> {
        let (planner, mut left) = (&self.planner, Charge::default());
        self.leftovers
            .values()
            .for_each(|it| left.add(&Charge::of(it)));
        let mut sets: BTreeMap<Result<usize, usize>, Vec<usize>> = BTreeMap::new();
        for &unit in self
            .notices
            .keys()
            .filter(|it| planner.unit(**it).ends.is_none())
        {
            let gang = planner
                .unit(unit)
                .gang
                .filter(|gang| planner.running[*gang] == 0);
            let set = sets.entry(gang.ok_or(unit)).or_default();
            if gang.is_none_or(|gang| set.len() < planner.cluster().gangs[gang] as usize) {
                set.push(unit);
            }
        }
        let is_viable = |units: &Vec<usize>| {
            let (mut held, gang) = (Charge::default(), planner.unit(units[0]).gang);
            units
                .iter()
                .for_each(|unit| held.add(planner.charge(*unit)));
            let is_covered = |(kind, amount): (&Kind, u64)| {
                matches!(kind, Kind::Counted(_))
                    || parent_class(kind).is_some()
                    || amount <= left.get(kind).saturating_add(planner.idle(kind))
            };
            let has_minimum = |gang: usize| {
                planner.running[gang] > 0 || units.len() >= planner.cluster().gangs[gang] as usize
            };
            gang.is_none_or(has_minimum) && held.iter().all(is_covered)
        };
        let mut sets: Vec<Vec<usize>> = sets.into_values().filter(is_viable).collect();
        sets.sort_by_key(|units| {
            let unit = planner.unit(units[0]);
            std::cmp::Reverse((unit.band, unit.protected, unit.unsaved))
        });
        sets
    }

    /// ms until a unit is signalled or has ended.
    pub(super) fn leaves_within(&self, unit: usize) -> Option<u64> {
        let deadline = self
            .notices
            .get(&unit)
            .and_then(BTreeSet::first)
            .map(|(within, _)| *within);
        deadline
            .into_iter()
            .chain(self.planner.unit(unit).ends)
            .min()
    }

    pub(super) fn is_victim(&self, unit: usize) -> bool {
        self.notices.contains_key(&unit)
    }

    fn account(&mut self, agent: usize) -> &mut Account {
        self.accounts.entry(agent).or_insert_with(|| Account {
            idle: self.planner.cluster().agents[agent].free.clone(),
            ..Account::default()
        })
    }

    /// Adds a booking to the indexes, or removes it, and collects the agents that this changes.
    fn enter(
        &mut self,
        index: usize,
        booking: &Booking,
        is_added: bool,
        agents: &mut BTreeSet<usize>,
    ) {
        fn set<T: Ord>(set: &mut BTreeSet<T>, item: T, is_added: bool) {
            if is_added {
                set.insert(item);
            } else {
                set.remove(&item);
            }
        }
        for (agent, slot) in &booking.slots {
            set(&mut self.account(*agent).bookings, index, is_added);
            self.planner.promise(booking.role, (*agent, slot), is_added);
            agents.insert(*agent);
        }
        for &unit in &booking.victims {
            let notices = self.notices.entry(unit).or_default();
            set(notices, (booking.within, index), is_added);
            if notices.is_empty() {
                self.notices.remove(&unit);
            }
            agents.insert(self.planner.unit(unit).agent);
        }
    }

    /// Works out what the bookings leave of an agent, and gives that to the planner.
    fn balance(&mut self, agent: usize) {
        let mut left: BTreeMap<usize, Resources> = BTreeMap::new();
        for unit in self.planner.on_agent[agent].clone() {
            let is_leaving = self.leaves_within(unit).is_some();
            self.planner.set_leaving(unit, is_leaving);
            self.leftovers.remove(&unit);
            left.extend(
                is_leaving.then(|| (unit, self.planner.unit(unit).resources.clone().into_owned())),
            );
        }
        let (mut idle, mut is_overbooked) = (self.account(agent).idle.clone(), false);
        for booking in self.accounts[&agent]
            .bookings
            .iter()
            .map(|it| &self.bookings[*it])
        {
            let mut need = booking.need_on(agent);
            for unit in &booking.victims {
                if let Some(supply) = left.get_mut(unit) {
                    draw(&mut need, supply);
                }
            }
            draw(&mut need, &mut idle);
            for (_, supply) in left.iter_mut().filter(|it| !self.is_victim(*it.0)) {
                draw(&mut need, supply);
            }
            is_overbooked |= !Resources::default().contains(&need);
        }
        self.account(agent).is_overbooked = is_overbooked;
        let open = left
            .iter()
            .filter(|(unit, it)| !it.is_zero() && (self.shares_victims || !self.is_victim(**unit)));
        let ending = open.map(|(unit, resources)| Ending {
            within: self.leaves_within(*unit).unwrap_or(0),
            is_victim: self.is_victim(*unit),
            resources: resources.clone(),
        });
        let ending = ending.collect();
        self.planner.set_free(agent, idle, ending);
        self.leftovers.extend(left);
    }
}

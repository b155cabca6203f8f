//! Finds the cheapest way to fit one task on one node.
//!
//! It is a branch-and-bound search over the node's tasks. Its first descent is greedy, so a node with
//! many tasks gets a good answer within the bound on steps, and one with few gets the best.

use std::borrow::Cow;
use std::collections::BTreeSet;

use mete_model::quota::{Charge, Kind};
use mete_model::{Resources, fit_on};

use super::cluster::{Booking, Cluster, Origin, Task, Tenure};
use super::input::Rule;
use super::ledger::{ROOT, share};
use super::price::Price;
use crate::view::free::Free;

/// The steps that a search may take beyond its first descent.
const EXTRA_STEPS: usize = 96;

/// The same over all nodes, so that a large cluster settles for the greedy answer. It takes none if that
/// answer meets the lower bound.
const EXTRA_STEPS_IN_ALL: usize = 20_000;

/// What a slot on a node costs, compared field by field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Quote {
    is_off_own_nodes: bool,
    /// It gets a device model that a limit or reserve withholds.
    needs_quota: bool,
    price: Price,
    /// The share of the cluster that stays unused there. The tightest fit wins.
    left: u128,
}

/// Room for one task on a node.
#[derive(Clone, Debug)]
pub(super) struct Opening {
    pub(super) quote: Quote,
    pub(super) victims: Vec<usize>,
}

/// What a search is for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Goal {
    pub(super) booking: usize,
    /// How many such tasks the claim's role could use. They share the price of a large victim.
    pub(super) wanted: u32,
    pub(super) victims: Victims,
}

/// Which of the tasks that its rule allows a search may end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victims {
    Any,
    /// No running task or slot.
    Offers,
}

impl Goal {
    pub(super) fn reaches(self, task: &Task<'_>) -> bool {
        match self.victims {
            Victims::Any => true,
            Victims::Offers => matches!(task.origin, Origin::Offer | Origin::Placement(_)),
        }
    }
}

struct Search {
    goal: Goal,
    node: usize,
    /// What the node lacks before any running victim ends.
    short: Charge,
    /// Each with what it holds that is of use, and its price before any other ends.
    candidates: Vec<(usize, Charge, Price)>,
    /// For each candidate: what it and the later ones hold together.
    rest: Vec<Charge>,
    chosen: Vec<usize>,
    steps: usize,
    least: Price,
    best: Option<Opening>,
}

impl<'a> Cluster<'a> {
    /// A slot of a booking, with the mark that it would get by itself.
    pub(super) fn slot(&self, booking: usize, node: usize, resources: Resources) -> Task<'a> {
        let by = &self.bookings[booking];
        let place = (by.request.role, node);
        let mut task = self.task(Origin::Slot(booking), place, Cow::Owned(resources));
        task.claim = Some(by.request.key);
        (task.band, task.gang, task.starts) = (by.request.claim.terms.band, by.gang, by.deadline);
        self.weigh(&mut task);
        task.cover = match task.tenure {
            Tenure::Resident(owner) => owner,
            Tenure::Guest => ROOT,
            Tenure::Counted => {
                let mut path = self.ledger.path(task.role);
                path.find(|it| self.has_room_in_guarantee(*it, &task))
                    .unwrap_or(ROOT)
            }
        };
        task
    }

    /// An ancestor's guarantee must also hold the reserves beside the task's role.
    fn has_room_in_guarantee(&self, role: usize, task: &Task<'_>) -> bool {
        let reserved = task.charge.iter().map(|(kind, _)| {
            (
                kind.clone(),
                self.ledger.reserved_beside(task.role, role, kind),
            )
        });
        let mut weight: Charge = reserved.collect();
        weight.add(task.weight());
        self.ledger.roles[role].fits(&task.charge, &weight)
            && self.leaves_headroom(role, std::iter::once(task))
    }

    /// Whether a slot is what its booking's rule promises. An owner's must be owned.
    pub(super) fn is_entitled(&self, booking: usize, slot: &Task<'_>) -> bool {
        let by = &self.bookings[booking];
        match by.rule {
            Rule::Guarantee => self.ledger.is_within(slot.cover, by.scope),
            Rule::FairShare => self.ledger.roles[slot.role].is_due(&by.request.charge, 1),
            Rule::Band | Rule::IdleGpus | Rule::IdleRoom | Rule::Limit => true,
        }
    }

    /// Whether a slot gets a model that its claim did not name, and that a limit or reserve withholds.
    fn needs_quota(&self, booking: usize, slot: &Task<'_>) -> bool {
        let asked = &self.bookings[booking].request.charge;
        let mut models = slot.charge.iter().filter(|(kind, _)| asked.get(kind) == 0);
        models.any(|it| {
            self.ledger
                .exceeded_by(slot.role, it, slot.bounds())
                .is_some()
        })
    }

    /// One slot out of `room`. If the quota depends on its devices, each model is tried alone.
    pub(super) fn fit(&self, booking: usize, node: usize, room: &Resources) -> Option<Task<'a>> {
        let (request, agent) = (&self.bookings[booking].request, self.nodes[node].agent);
        let unkept = match self.gpu_room(&request.want, node, self.bookings[booking].deadline) {
            Some(kept) => kept.limit(&request.claim.shape, Cow::Borrowed(room)),
            None => Cow::Borrowed(room),
        };
        let claim = (&request.claim.shape, &*request.claim.terms);
        let usable = self.view.suitable(claim, agent, unkept);
        let carve = |room: &Resources| {
            let resources = fit_on(&request.claim.shape, room, self.view.topology(agent)).ok()?;
            Some(self.slot(booking, node, resources))
        };
        let any = carve(&usable)?;
        if self.is_entitled(booking, &any) && !self.needs_quota(booking, &any) {
            return Some(any);
        }
        let models: BTreeSet<_> = usable.devices.iter().map(|it| &it.class).collect();
        let by_model = models
            .iter()
            .filter(|_| models.len() > 1)
            .filter_map(|model| {
                let top = |class: &'_ str| class.split('/').next().map(str::to_owned);
                let mut room = usable.clone().into_owned();
                room.devices.retain(|it| {
                    it.class == **model || top(it.class.as_str()) != top(model.as_str())
                });
                carve(&room)
            });
        let entitled = by_model
            .chain([any])
            .filter(|it| self.is_entitled(booking, it));
        entitled.min_by_key(|it| self.needs_quota(booking, it))
    }

    /// The tasks on a node that are in a booking's way, and that it may end.
    pub(super) fn candidates(&self, goal: Goal, node: usize) -> Vec<usize> {
        let deadline = self.bookings[goal.booking].deadline;
        let tasks = self.nodes[node].tasks.iter().copied();
        let candidates = tasks.filter(|index| {
            let task = &self.tasks[*index];
            goal.reaches(task) && task.is_in_way(deadline) && self.may_take(goal.booking, *index)
        });
        candidates.collect()
    }

    /// The cheapest of some candidates on a node that make room for one task. `least` is their lower bound.
    pub(super) fn cheapest_on(
        &mut self,
        goal: Goal,
        node: usize,
        (candidates, least): (Vec<usize>, Quote),
    ) -> Option<Opening> {
        let by = &self.bookings[goal.booking];
        let room = self.room(node, by.deadline);
        let mut most = room.clone();
        candidates
            .iter()
            .for_each(|it| most.add(&self.tasks[*it].resources));
        self.fit(goal.booking, node, &most)?;

        // Devices that the claim's constraints rule out are of no use.
        let of_use = |resources: &Resources| {
            let agent = self.nodes[node].agent;
            Charge::of(&self.view.suitable(
                (&by.request.claim.shape, &by.request.claim.terms),
                agent,
                Cow::Borrowed(resources),
            ))
        };
        // If no amount is missing, only names or layout are wrong, and any kind may be to blame.
        let short = Some(missing(&by.request.charge, &of_use(&room))).filter(|it| !it.is_zero());
        let short = short.unwrap_or_else(|| by.request.charge.clone());
        // No running task gives up a kind that is short only because of one that has not started.
        let mut contested = short.clone();
        for task in candidates.iter().map(|it| &self.tasks[*it]) {
            if task.running().is_none() {
                contested.subtract(&of_use(&task.resources));
            }
        }
        let mut candidates: Vec<_> = candidates
            .into_iter()
            .map(|it| {
                let price = self.price_for(goal, &self.ending_with(it));
                (it, of_use(&self.tasks[it].resources), price)
            })
            .collect();
        candidates.sort_by_cached_key(|(_, held, price)| {
            let use_of = usefulness(held, &short);
            (
                price.severity,
                price.loss.checked_div(use_of.max(1)),
                *price,
            )
        });
        let mut rest = vec![Charge::default(); candidates.len()];
        let mut sum = Charge::default();
        for ((_, held, _), rest) in candidates.iter().zip(&mut rest).rev() {
            sum.add(held);
            rest.clone_from(&sum);
        }
        let mut search = Search {
            goal,
            node,
            short: if contested.is_zero() {
                short
            } else {
                contested
            },
            steps: candidates.len().saturating_add(EXTRA_STEPS),
            least: least.price,
            candidates,
            rest,
            chosen: Vec::new(),
            best: None,
        };
        self.descend(&mut search, 0, Price::default());
        search.best
    }

    /// A lower bound on a node's quote, from the sums of devices and of CPUs. `None` if they fall short.
    /// Most nodes are thus never searched.
    pub(super) fn least_quote(
        &self,
        goal: Goal,
        node: usize,
        candidates: &[usize],
    ) -> Option<Quote> {
        let by = &self.bookings[goal.booking];
        let need = Free::need(&by.request.claim.shape);
        let least = |need: u64, amount: fn(&Resources) -> u64| {
            let (mut free, mut taken) = (amount(self.nodes[node].free), need);
            let tasks = self.nodes[node].tasks.iter().take_while(|_| need > 0);
            for task in tasks.map(|it| &self.tasks[*it]) {
                if task.running().is_some() && !task.is_in_way(by.deadline) {
                    free = free.saturating_add(amount(&task.resources));
                } else if task.running().is_none() && task.stays() && task.starts <= by.deadline {
                    taken = taken.saturating_add(amount(&task.resources));
                }
            }
            let victims = candidates.iter().map(|&index| {
                let (task, mut price) = (&self.tasks[index], self.price_for(goal, &[index]));
                // One member may pay for the whole gang.
                price.loss = task.gang.map_or(price.loss, |_| 0);
                (amount(&task.resources), price)
            });
            Price::at_least(taken.saturating_sub(free), victims)
        };
        let devices = |it: &Resources| it.devices.iter().map(|it| u64::from(it.milli)).sum();
        Some(Quote {
            is_off_own_nodes: !matches!(self.tenure(by.request.role, node), Tenure::Resident(_)),
            price: least(need.devices, devices)?.max(least(need.cpu, |it| it.cpu.0)?),
            ..Quote::default()
        })
    }

    /// The price of tasks that end together, for one of the tasks that they make room for.
    fn price_for(&self, goal: Goal, unit: &[usize]) -> Price {
        let by = &self.bookings[goal.booking];
        let tasks = self.yield_of(unit, &by.request.charge).min(goal.wanted);
        let price = self.price(unit, by.scope).per_task(tasks);
        match unit {
            [victim] if self.tasks[*victim].outranks_unsuspendable => price,
            [victim] if self.is_suspended_for(by, &self.tasks[*victim]) => price.of_suspension(),
            _ => price,
        }
    }

    /// Whether a victim would be suspended: one more task of the booking fits beside its memory.
    fn is_suspended_for(&self, by: &Booking<'_>, victim: &Task<'_>) -> bool {
        victim.running().is_some_and(|it| it.suspends) && {
            let node = &self.nodes[victim.node];
            let tasks = node.tasks.iter().map(|it| &self.tasks[*it]);
            let starting = tasks.filter(|it| it.stays() && it.running().is_none());
            let taken: u64 = starting.map(|it| it.resources.memory.0).sum();
            taken.saturating_add(by.request.claim.shape.memory.0) <= node.free.memory.0
        }
    }

    /// Tries the chosen victims, and then adds each candidate from `first` on.
    fn descend(&mut self, search: &mut Search, first: usize, price: Price) {
        let (booking, node) = (search.goal.booking, search.node);
        let deadline = self.bookings[booking].deadline;
        let room = self.room(node, deadline);
        if let Some(slot) = self.fit(booking, node, &room) {
            let mut left = Charge::of(&room);
            left.subtract(&slot.charge);
            let quote = Quote {
                is_off_own_nodes: !matches!(slot.tenure, Tenure::Resident(_)),
                needs_quota: self.needs_quota(booking, &slot),
                price,
                left: share(&left, self.capacity),
            };
            let victims = search.chosen.clone();
            search.best = Some(Opening { quote, victims });
            let share = EXTRA_STEPS_IN_ALL.checked_div(self.nodes.len());
            if let Some(share) = share.filter(|it| *it < EXTRA_STEPS) {
                let can_gain = !price.is_about(search.least);
                search.steps = search.steps.min(if can_gain { share } else { 0 });
            }
            return;
        }
        let request = &self.bookings[booking].request;
        let room = self.view.suitable(
            (&request.claim.shape, &request.claim.terms),
            self.nodes[node].agent,
            Cow::Owned(room),
        );
        let missing = missing(&request.charge, &Charge::of(&room));
        for at in first..search.candidates.len() {
            let is_enough = missing
                .iter()
                .all(|(kind, it)| search.rest[at].get(kind) >= it);
            if search.steps == 0 || !is_enough {
                return;
            }
            let (index, ref held, alone) = search.candidates[at];
            let task = &self.tasks[index];
            // A gang's last members beyond its minimum may have gone since.
            let price = price.plus(match task.gang {
                Some(_) => self.price_for(search.goal, &self.ending_with(index)),
                None => alone,
            });
            let mut best = search.best.iter();
            if best.any(|it| it.quote.price <= price)
                || !task.is_in_way(deadline)
                || !missing.is_zero() && usefulness(held, &missing) == 0
            {
                continue;
            }
            let unit = self.ending_with(index);
            if !self.may_take_all(booking, &unit) {
                continue;
            }
            search.steps = search.steps.saturating_sub(1);
            self.effort = self.effort.saturating_sub(1);
            let (start, before) = (self.checkpoint(), search.chosen.len());
            self.end(&unit, deadline, Some(booking));
            search.chosen.extend(unit);
            if self.is_lawful(booking, &search.chosen, &search.short) {
                self.descend(search, at.saturating_add(1), price);
            }
            search.chosen.truncate(before);
            self.roll_back(start);
        }
    }
}

/// What a node's room lacks for `need`, by amounts.
fn missing(need: &Charge, room: &Charge) -> Charge {
    let on_nodes = need
        .iter()
        .filter(|(kind, _)| !matches!(kind, Kind::Counted(_)));
    on_nodes
        .map(|(kind, need)| (kind.clone(), need.saturating_sub(room.get(kind))))
        .collect()
}

/// How much of what is missing a task holds: 1,024 for all of one kind.
fn usefulness(task: &Charge, missing: &Charge) -> u128 {
    let parts = missing.iter().map(|(kind, missing)| {
        let held = u128::from(task.get(kind).min(missing));
        held.saturating_mul(1024).div_ceil(missing.into())
    });
    parts.fold(0, u128::saturating_add)
}

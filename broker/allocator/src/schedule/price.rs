//! The price of victims, by which the scheduler chooses among those that the rules allow.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Band, Charge};

use super::cluster::{Cluster, Loss, Origin, Standing, Task};
use super::input::Running;
use super::ledger::share;

/// The work that a task is assumed to lose if its framework states no cost: an hour, in ms.
const UNSTATED_LOSS: u64 = 3_600_000;

/// What protection adds to the time that a task loses: a day, in ms.
const PROTECTION: u64 = 86_400_000;

/// A victim that is suspended counts with this fraction of its loss, since it may have to restart after all.
const SUSPENSION_DIVISOR: u128 = 64;

/// What no saved work outweighs: a victim's standing, its band, and whether it is an owner's ticket.
pub(super) type Severity = (Standing, Option<Band>, bool);

/// The price of a set of victims, compared field by field. It never falls as the set grows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Price {
    /// That of its dearest victim.
    pub(super) severity: Severity,
    /// Share of the cluster × ms.
    pub(super) loss: u128,
    /// Share of the cluster.
    size: u128,
    age: u64,
    /// Lower for a role that borrows more.
    thrift: u128,
    serial: usize,
    /// Offers and slots that give way.
    displaced: usize,
}

impl Price {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            severity: self.severity.max(other.severity),
            loss: self.loss.saturating_add(other.loss),
            size: self.size.saturating_add(other.size),
            age: self.age.saturating_add(other.age),
            thrift: self.thrift.saturating_add(other.thrift),
            serial: self.serial.saturating_add(other.serial),
            displaced: self.displaced.saturating_add(other.displaced),
        }
    }

    /// The part of the price that falls on each of the tasks that the victims make room for.
    pub(super) fn per_task(self, tasks: u32) -> Self {
        if tasks <= 1 {
            return self;
        }
        let part = |all: u128| all.div_ceil(tasks.into());
        Self {
            loss: part(self.loss),
            size: part(self.size),
            ..self
        }
    }

    pub(super) fn of_suspension(self) -> Self {
        Self {
            loss: self.loss / SUSPENSION_DIVISOR,
            ..self
        }
    }

    /// A lower bound on the price of victims that hold `need`, as if a part of one could be taken. Each
    /// comes with the amount that it holds. `None` if all together hold less.
    pub(super) fn at_least(need: u64, victims: impl Iterator<Item = (u64, Self)>) -> Option<Self> {
        let mut least = Self::default();
        if need == 0 {
            return Some(least);
        }
        let victims = victims.filter_map(|(amount, it)| {
            Some((it.severity, it.loss.checked_div(amount.into())?, amount))
        });
        let (mut victims, mut missing) = (Vec::from_iter(victims), need);
        victims.sort_unstable_by_key(|(severity, ..)| *severity);
        least.severity = victims.iter().find_map(|(severity, _, amount)| {
            missing = missing.saturating_sub(*amount);
            (missing == 0).then_some(*severity)
        })?;
        victims.retain(|(severity, ..)| *severity <= least.severity);
        victims.sort_unstable_by_key(|(_, rate, _)| *rate);
        missing = need;
        for (_, rate, amount) in victims {
            let loss = rate.saturating_mul(amount.min(missing).into());
            least.loss = least.loss.saturating_add(loss);
            missing = missing.saturating_sub(amount);
        }
        Some(least)
    }

    /// Whether it exceeds a lower bound by little more than that bound's rounding.
    pub(super) fn is_about(self, least: Self) -> bool {
        self.severity <= least.severity && self.loss.saturating_sub(least.loss) <= self.loss / 1024
    }

    /// Whether a more compact placement justifies these victims instead of the `cheapest`.
    pub(super) fn is_close_to(self, cheapest: Self) -> bool {
        self.severity <= cheapest.severity
            && self.size <= cheapest.size
            && self.loss / 2 <= cheapest.loss
    }
}

/// The time that a task counts as losing, in ms.
fn lost_time(running: &Running<'_>) -> u64 {
    match running.cost {
        _ if running.has_idle_gpus => 0,
        Some(cost) if cost.protected => running.unsaved.0.saturating_add(PROTECTION),
        Some(_) => running.unsaved.0,
        None => UNSTATED_LOSS,
    }
}

impl<'a> Cluster<'a> {
    /// Sets what each running task would lose.
    ///
    /// A priority orders only the tasks of one role. So a role's losses are dealt out again, the
    /// smallest to its lowest priority, and no role becomes dearer than another by raising its own.
    pub(super) fn state_losses(&self, tasks: &mut [Task<'a>]) {
        let mut priorities = Vec::new();
        for (index, task) in tasks.iter_mut().enumerate() {
            let Some(running) = task.running() else {
                continue;
            };
            let time = lost_time(running);
            task.loss = (task.size.saturating_mul(time.into()), running.age.0, index);
            let priority = running.cost.map_or(0, |it| it.priority);
            let priority = if running.has_idle_gpus {
                i32::MIN
            } else {
                priority
            };
            priorities.push((running, priority, index));
        }
        if priorities.is_sorted_by(|a, b| a.1 == b.1) {
            return;
        }
        let mut peers = BTreeMap::<_, Vec<(i32, Loss)>>::new();
        for (running, priority, index) in priorities {
            let task = &tasks[index];
            let key = (task.role, task.band, running.mark);
            peers.entry(key).or_default().push((priority, task.loss));
        }
        for mut peers in peers.into_values() {
            let mut losses: Vec<Loss> = peers.iter().map(|(_, loss)| *loss).collect();
            losses.sort_unstable();
            peers.sort_unstable();
            let ends = |it: &&(i32, Loss)| tasks[it.1.2].running().is_some_and(|it| !it.suspends);
            let lowest = peers.iter().find(ends).map_or(i32::MAX, |it| it.0);
            for ((priority, (.., index)), loss) in peers.into_iter().zip(losses) {
                tasks[index].loss = loss;
                tasks[index].outranks_unsuspendable = priority > lowest;
            }
        }
    }

    pub(super) fn price(&self, victims: &[usize], scope: usize) -> Price {
        let prices = victims.iter().map(|index| {
            let task = &self.tasks[*index];
            let (loss, age, serial) = task.loss;
            let displaced = Price {
                displaced: 1,
                ..Price::default()
            };
            match task.origin {
                Origin::Offer | Origin::Placement(_) => displaced,
                // A ticket that gives way loses its deadline, so an owner's goes after the running tasks
                // that an ancestor covers. One that a nearer role covers would in turn displace one
                // that a farther role does, so the latter goes first.
                Origin::Slot(booking) => Price {
                    severity: match (self.standing(task, scope), &self.bookings[booking]) {
                        (Standing::Shared, by) if by.is_owner() && by.ticket.is_some() => {
                            (Standing::Shared, Some(Band::Production), true)
                        }
                        (standing, _) => (standing, Some(task.band), false),
                    },
                    age: self.ledger.path(task.cover).count() as u64,
                    ..displaced
                },
                Origin::Running(it) if it.is_stopping || it.notice.is_some() => Price {
                    age: self.standing(task, scope) as u64,
                    serial,
                    ..Price::default()
                },
                Origin::Running(_) => Price {
                    severity: (self.standing(task, scope), Some(task.band), false),
                    loss,
                    size: task.size,
                    age,
                    thrift: (1_u128 << 64).saturating_sub(self.borrowed_share(task.role)),
                    serial,
                    displaced: 0,
                },
            }
        });
        prices.fold(Price::default(), Price::plus)
    }

    /// The share of the cluster by which a role's usage exceeds what it covers.
    fn borrowed_share(&self, role: usize) -> u128 {
        let role = &self.ledger.roles[role];
        share(&role.used, self.capacity).saturating_sub(share(&role.covered, self.capacity))
    }

    /// How many tasks that each take `task` the victims make room for, by amounts.
    pub(super) fn yield_of(&self, victims: &[usize], task: &Charge) -> u32 {
        let holds = victims.iter().map(|it| {
            let held = &self.tasks[*it].charge;
            let tasks = task
                .iter()
                .filter_map(|(kind, need)| held.get(kind).checked_div(need));
            tasks.min().unwrap_or(0)
        });
        let nodes = match victims {
            [_] => 1,
            _ => BTreeSet::from_iter(victims.iter().map(|it| self.tasks[*it].node)).len(),
        };
        let tasks = holds.fold(0, u64::saturating_add).max(nodes as u64);
        u32::try_from(tasks).unwrap_or(u32::MAX)
    }
}

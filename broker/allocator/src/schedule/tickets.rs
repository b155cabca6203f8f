//! Turns the bookings into the tickets that should exist: which victims each names, and its deadline.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Charge, Kind, TicketId};
use mete_model::{Code, Resources, Timestamp};

use super::cluster::{ClaimKey, Cluster, Fate, Standing, Task};
use super::input::{Progress, RunKey, Ticket};
use super::ledger::{Bounds, Ledger};
use crate::round::Round;

/// The room that no ticket has drawn on so far.
#[derive(Default)]
struct Leftovers {
    /// By victim.
    victims: BTreeMap<usize, Resources>,
    /// By node.
    idle: BTreeMap<usize, Resources>,
    /// By victim, and by the role and kind of a limit.
    quota: BTreeMap<(usize, usize, Kind), u64>,
}

/// Moves as much as possible out of both. Returns whether that was anything.
fn draw(need: &mut Resources, left: &mut Resources) -> bool {
    let wanted = need.clone();
    need.saturating_subtract(left);
    left.saturating_subtract(&wanted);
    *need != wanted
}

impl<'a> Cluster<'a> {
    pub(super) fn keys(&self, tasks: impl IntoIterator<Item = usize>) -> Vec<RunKey> {
        let running = tasks.into_iter().filter_map(|it| self.tasks[it].running());
        running.map(|it| (it.key.0, it.key.1.clone())).collect()
    }

    /// The bookings that have slots, in the order in which the state will have their tickets.
    fn live_bookings(&self) -> Vec<usize> {
        let mut live = Vec::from_iter(0..self.bookings.len());
        live.retain(|it| self.slots(*it).next().is_some());
        live.sort_by_key(|it| {
            (
                self.bookings[*it].ticket.is_none(),
                self.bookings[*it].ticket,
            )
        });
        live
    }

    /// Starts each booking's slots as early as their room is free, so that it waits for no victim that
    /// it does not need, and inherits the deadline of victims that are under notice.
    fn hasten(&mut self, booking: usize, own_victims: Option<Timestamp>) {
        let slots: Vec<usize> = self.slots(booking).collect();
        let nodes: BTreeSet<usize> = slots.iter().map(|it| self.tasks[*it].node).collect();
        let (first, deadline) = (
            own_victims.unwrap_or_default(),
            self.bookings[booking].deadline,
        );
        let ends = nodes
            .iter()
            .flat_map(|it| &self.nodes[*it].tasks)
            .filter_map(|it| self.tasks[*it].leaves());
        let times: BTreeSet<Timestamp> = ends
            .filter(|it| (first..deadline).contains(it))
            .chain([first, deadline])
            .collect();
        for at in times {
            slots.iter().for_each(|it| self.tasks[*it].starts = at);
            if at >= deadline || nodes.iter().all(|it| self.is_feasible(*it)) {
                return;
            }
        }
    }

    /// The tickets for claims that should exist.
    pub(super) fn tickets(&mut self, round: &Round) -> Vec<Ticket> {
        let bookings = self.live_bookings();
        let mut victims_of = BTreeMap::<usize, Vec<usize>>::new();
        for (index, task) in self.tasks.iter().enumerate() {
            if let Some(booking) = task.ends_for() {
                victims_of.entry(booking).or_default().push(index);
            }
        }
        for &booking in &bookings {
            // A ticket that can no longer be revised waits for its victims even if room is idle.
            let by = &self.bookings[booking];
            let awaited = (by.named.iter()).filter(|_| by.progress == Progress::Committed);
            let victims = victims_of
                .get(&booking)
                .into_iter()
                .flatten()
                .chain(awaited);
            self.hasten(
                booking,
                victims.filter_map(|it| self.tasks[*it].leaves()).max(),
            );
        }

        // The ledger as it is before any victim ends and any slot starts.
        let mut ledger = self.ledger.clone();
        for task in &self.tasks {
            if matches!(task.fate, Fate::Ends(..)) || task.stays() && task.booking().is_some() {
                ledger.change(task.role, |it| &mut it.used, (&task.charge, !task.stays()));
            }
        }
        let mut leftovers = Leftovers::default();
        let mut drawn: Vec<_> = (bookings.into_iter())
            .map(|it| (it, self.draw_room(it, &mut leftovers), Vec::new()))
            .collect();
        // Quota is drawn in the order of time. A ticket that can no longer name further victims goes first.
        let mut in_turn = Vec::from_iter(&mut drawn);
        in_turn.sort_by_key(|it| {
            let starts = self.slots(it.0).map(|it| self.tasks[it].starts).max();
            let by = &self.bookings[it.0];
            (by.progress != Progress::Committed, starts, by.deadline)
        });
        for (booking, victims, frees_quota) in in_turn {
            let own = victims_of.remove(booking).unwrap_or_default();
            *frees_quota = self.draw_quota(*booking, (&mut ledger, &mut leftovers), &own, victims);
        }
        let drafts = drawn.into_iter().map(|(booking, victims, frees_quota)| {
            (booking, self.draft(booking, victims, frees_quota))
        });
        let drafts = drafts.collect();
        self.with_victims(drafts, round)
    }

    /// The victims whose room a booking's slots use. Like the state, it draws on victims before idle
    /// room. The latest go first, which leaves the rest to tickets with earlier deadlines, but those that
    /// another booking has only just chosen go last. A ticket that will not be revised keeps its order.
    fn draw_room(&self, booking: usize, leftovers: &mut Leftovers) -> Vec<usize> {
        let mut needs = BTreeMap::<usize, (Resources, Timestamp)>::new();
        for slot in self.slots(booking).map(|it| &self.tasks[it]) {
            let (need, starts) = needs.entry(slot.node).or_default();
            need.add(&slot.resources);
            *starts = slot.starts;
        }
        // Only the booking that has chosen a victim may be allowed to, so it names it in any case.
        // That right passes to a booking that displaces one of its slots.
        let names_own = !self.has_given_way(booking);
        let mut drawn = Vec::new();
        for (node, (mut need, starts)) in needs {
            need.counted.clear();
            let mut victims = self.nodes[node].tasks.clone();
            victims.retain(|it| is_named(&self.tasks[*it]) && !self.tasks[*it].is_in_way(starts));
            victims.sort_by_cached_key(|index| {
                let (task, named) = (&self.tasks[*index], &self.bookings[booking].named);
                let position = named
                    .iter()
                    .position(|it| it == index)
                    .unwrap_or(usize::MAX);
                let is_fixed = self.bookings[booking].progress > Progress::Planned;
                let is_own = task.ends_for() == Some(booking);
                (
                    is_fixed.then_some(position),
                    !is_own && task.running().is_some_and(|it| it.notice.is_none()),
                    Reverse((is_own, task.leaves())),
                    position,
                )
            });
            // An open ticket keeps the idle room that it holds. It could not name a victim whose
            // notice another ticket has yet to give. It adds one only if its rule allows that, and an
            // earlier slot may need the idle room.
            let (by, is_own) = (&self.bookings[booking], |it: usize| {
                self.tasks[it].ends_for() == Some(booking)
            });
            let (last, first): (Vec<usize>, Vec<usize>) = victims.into_iter().partition(|it| {
                let is_new = self.tasks[*it]
                    .running()
                    .is_some_and(|it| it.notice.is_none());
                let mut starts = self.slots_on(node).map(|it| self.tasks[it].starts);
                let mut may_add = || {
                    starts.any(|at| self.tasks[*it].is_in_way(at)) && self.may_take(booking, *it)
                };
                by.ticket.is_some()
                    && !is_own(*it)
                    && (is_new || !by.named.contains(it) && !may_add())
            });
            for victims in [first, last] {
                for index in victims {
                    let left = leftovers.victims.entry(index);
                    let left =
                        left.or_insert_with(|| self.tasks[index].resources.clone().into_owned());
                    if draw(&mut need, left) || names_own && is_own(index) {
                        drawn.push(index);
                    }
                }
                let idle = leftovers.idle.entry(node);
                draw(&mut need, idle.or_insert_with(|| self.idle(node)));
            }
        }
        drawn
    }

    /// Whether another booking has displaced one of this one's slots.
    fn has_given_way(&self, booking: usize) -> bool {
        let mut slots = self.bookings[booking].slots.iter();
        slots.any(|it| matches!(self.tasks[*it].fate, Fate::Dropped(Some(_))))
    }

    /// What is free on a node now, and not offered.
    fn idle(&self, node: usize) -> Resources {
        let mut idle = self.nodes[node].free.clone();
        let tasks = self.nodes[node].tasks.iter().map(|it| &self.tasks[*it]);
        for offer in
            tasks.filter(|it| it.stays() && it.running().is_none() && it.booking().is_none())
        {
            idle.saturating_subtract(&offer.resources);
        }
        idle
    }

    /// Adds the victims whose quota a booking's slots use, and returns the kinds.
    fn draw_quota(
        &self,
        booking: usize,
        (ledger, leftovers): (&mut Ledger<'a>, &mut Leftovers),
        own: &[usize],
        victims: &mut Vec<usize>,
    ) -> Vec<Kind> {
        let (role, mut need) = (self.bookings[booking].request.role, Charge::default());
        self.slots(booking)
            .for_each(|it| need.add(&self.tasks[it].charge));
        ledger.change(role, |it| &mut it.used, (&need, true));
        let mut kinds = BTreeSet::new();
        // In this ledger the victims still fill their roles' reserves.
        let fills_reserve = |task: &Task<'_>| {
            let mut path = self.ledger.path(task.role);
            path.any(|it| self.ledger.roles[it].has_idle_reserve_for(&task.charge))
        };
        let bounds = if own.iter().any(|it| fills_reserve(&self.tasks[*it])) {
            Bounds::OpeningReserve
        } else {
            Bounds::All
        };
        for (top, kind) in ledger.overruns(role, &need, bounds) {
            let mut wanted = need.get(kind).min(ledger.overrun(top, kind, bounds));
            // Naming a victim that ends after this deadline cuts its notice short, so another booking's
            // is left alone. Of the rest the latest go first, as for room.
            let (by, mut others) = (&self.bookings[booking], Vec::from_iter(0..self.tasks.len()));
            let deadline = by.deadline;
            others.retain(|index| {
                let task = &self.tasks[*index];
                is_named(task)
                    && !(task.ends_for().is_some() && task.is_in_way(deadline))
                    && (by.progress != Progress::Committed
                        || by.named.contains(index)
                        || task.running().is_some_and(|it| it.is_stopping))
            });
            others.sort_by_key(|it| {
                let task = &self.tasks[*it];
                (task.is_in_way(deadline), Reverse(task.leaves()))
            });
            for index in [victims.as_slice(), own].concat().into_iter().chain(others) {
                let task = &self.tasks[index];
                let (held, is_own) = (task.charge.get(kind), task.ends_for() == Some(booking));
                if held == 0 || wanted == 0 && !is_own || !ledger.is_within(task.role, top) {
                    continue;
                }
                let left = leftovers.quota.entry((index, top, kind.clone()));
                let left = left.or_insert(held);
                let drawn = wanted.min(*left);
                (wanted, *left) = (wanted.saturating_sub(drawn), left.saturating_sub(drawn));
                if (drawn > 0 || is_own) && !victims.contains(&index) {
                    victims.push(index);
                }
            }
            kinds.insert(kind.clone());
        }
        // The booking may also have chosen a victim so that a later ticket keeps its quota, or for a
        // reserve. The state spares a victim once enough is idle, even if that room is reserved, unless
        // the ticket names kinds. A gang's other members are named in the draft.
        let gangs = BTreeSet::from_iter(victims.iter().filter_map(|it| self.tasks[*it].gang));
        let mut further = own.to_vec();
        further.retain(|index| {
            let task = &self.tasks[*index];
            is_named(task)
                && !victims.contains(index)
                && task.gang.is_none_or(|it| !gangs.contains(&it))
        });
        if !own.is_empty()
            && ledger.is_bounded(role)
            && !self.has_given_way(booking)
            && (!further.is_empty() || ledger.has_reserves())
        {
            victims.extend(further);
            kinds.extend(need.iter().map(|(kind, _)| kind.clone()));
        }
        kinds.into_iter().collect()
    }

    fn draft(&self, booking: usize, mut victims: Vec<usize>, mut frees_quota: Vec<Kind>) -> Ticket {
        let by = &self.bookings[booking];
        // A gang that falls below its minimum gets notice on all its nodes.
        let gangs: BTreeSet<usize> = victims
            .iter()
            .filter_map(|it| self.tasks[*it].gang)
            .collect();
        for gang in gangs.into_iter().map(|it| &self.gangs[it]) {
            if gang
                .members
                .iter()
                .filter(|it| self.tasks[**it].stays())
                .count()
                < gang.min
            {
                let is_due = |it: &Task<'_>| is_named(it) && !it.is_in_way(by.deadline);
                let others = gang.members.iter().filter(|it| is_due(&self.tasks[**it]));
                let others: Vec<usize> =
                    others.filter(|it| !victims.contains(it)).copied().collect();
                victims.extend(others);
            }
        }
        let slots = || self.slots(booking).map(|it| &self.tasks[it]);
        let nodes: BTreeSet<usize> = slots().map(|it| it.node).collect();
        let is_owner = by.is_owner();
        let has_own_tasks = |node: &usize| {
            let mut tasks = self.nodes[*node].tasks.iter().map(|it| &self.tasks[*it]);
            tasks.any(|it| it.role == by.request.role && it.booking().is_none())
        };
        // The state holds the idle room of several nodes only for a ticket that frees quota. It would
        // also spare a victim whenever an owner's own task ends beside it, which gains the owner nothing.
        if is_owner && nodes.iter().any(has_own_tasks) || !is_owner && nodes.len() > 1 {
            frees_quota = by
                .request
                .charge
                .iter()
                .map(|(kind, _)| kind.clone())
                .collect();
        }
        let tasks = || victims.iter().map(|it| &self.tasks[*it]);
        // Another booking has yet to give its notice, and may never do so. Its grace does not pass on.
        let leaves = |task: &Task<'_>| match task.ends_for().zip(task.running()) {
            Some((other, it)) if other != booking && it.notice.is_none() => Some(by.deadline),
            Some(_) | None => task.leaves(),
        };
        let ends = tasks()
            .filter_map(leaves)
            .chain(slots().map(|it| it.starts));
        // A victim whose quota it needs may have a later deadline from another ticket.
        let deadline = ends
            .max()
            .unwrap_or_default()
            .min(by.deadline)
            .max(self.view.now());
        let is_borrowed = |it: &&Task<'_>| self.standing(it, by.request.role) != Standing::Owned;
        Ticket {
            id: by.ticket,
            claim: Some((by.request.key.0, by.request.key.1.clone())),
            role: Some(by.request.claim.role.clone()),
            slots: slots()
                .map(|it| (self.nodes[it.node].agent, it.resources.clone().into_owned()))
                .collect(),
            takes_partly_owned: is_owner
                && tasks()
                    .filter(is_borrowed)
                    .any(|it| !self.keeps_guarantee(by, it)),
            frees_quota: if victims.is_empty() {
                Vec::new()
            } else {
                frees_quota
            },
            progress: by.progress,
            victims: self.keys(victims),
            ..Ticket::new(by.rule, deadline)
        }
    }

    /// The drafts that need a ticket. The others only wait for an offer, or for tasks to end by themselves.
    fn with_victims(&self, drafts: Vec<(usize, Ticket)>, round: &Round) -> Vec<Ticket> {
        let displacing: BTreeSet<usize> = (self.tasks.iter())
            .filter_map(|it| match it.fate {
                Fate::Dropped(by) => by,
                Fate::Stays | Fate::Ends(..) => None,
            })
            .collect();
        // The offer round judges ownership by a role's usage, not by marks. So it can keep an owned task
        // off a node that holds a reserve, and only a ticket gets that task its idle room.
        let as_borrowers = round.waiting.iter().filter(|it| {
            self.ledger.has_reserves()
                && matches!(it.reason, Code::FairWait | Code::QuotaBorrowExhausted)
        });
        let as_borrowers = BTreeSet::from_iter(as_borrowers.map(|it| (it.framework, &it.claim)));
        let needs_ticket = |(booking, it): &(usize, Ticket)| {
            let by = &self.bookings[*booking];
            let is_idle = |it: usize| self.tasks[it].starts == Timestamp::default();
            it.id.is_some()
                || !it.victims.is_empty()
                || displacing.contains(booking)
                || by.is_owner()
                    && (self.is_steering || as_borrowers.contains(&by.request.key))
                    && self.slots(*booking).all(is_idle)
        };
        // A gang's minimum gets a ticket if its growth does, and all sets of a super-gang if one does.
        let family = |booking: usize| {
            let request = &self.bookings[booking].request;
            let sets = request.claim.terms.sets.as_ref();
            let first = sets.and_then(|it| it.claims.first());
            (request.key.0, first.unwrap_or(request.key.1))
        };
        let needed = drafts.iter().filter(|it| needs_ticket(it));
        let needed = BTreeSet::from_iter(needed.map(|it| family(it.0)));
        let needed = drafts.into_iter().filter(|it| {
            let by = &self.bookings[it.0];
            let follows = by.gang.is_some() || by.request.claim.terms.sets.is_some();
            needs_ticket(it) || follows && needed.contains(&family(it.0))
        });
        needed.map(|(_, ticket)| ticket).collect()
    }

    /// The claims with slots that start only once tasks have ended.
    pub(super) fn awaiting_ends(&self) -> BTreeSet<ClaimKey<'a>> {
        let slots = self
            .tasks
            .iter()
            .filter(|it| it.stays() && it.booking().is_some());
        slots
            .filter(|it| it.starts > Timestamp::default())
            .filter_map(|it| it.claim)
            .collect()
    }

    /// The open tickets that have lost all their slots to other bookings.
    pub(super) fn displaced_tickets(&self) -> Vec<TicketId> {
        let displaced = self.bookings.iter().enumerate().filter(|(index, by)| {
            let mut slots = by.slots.iter().map(|it| self.tasks[*it].fate);
            self.slots(*index).next().is_none()
                && slots.any(|it| matches!(it, Fate::Dropped(Some(_))))
        });
        displaced.filter_map(|(_, by)| by.ticket).collect()
    }
}

/// Whether a task ends by a ticket. One that counts on its room must name it too.
fn is_named(task: &Task<'_>) -> bool {
    matches!(task.fate, Fate::Ends(..))
        && task
            .running()
            .is_some_and(|it| it.notice.is_some() || !it.is_stopping)
}

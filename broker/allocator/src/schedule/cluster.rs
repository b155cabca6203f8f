//! The working copy: nodes, tasks and bookings, with the room that they leave over time.
//!
//! Running tasks, offers and the slots of bookings are all *tasks*. Every change goes through a
//! journal, so a search tries a victim by ending it and rolling back.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use mete_model::device::WHOLE;
use mete_model::quota::{Band, Charge, TicketId};
use mete_model::{AgentId, ClaimId, DeviceId, FrameworkId, Resources, RunId, Timestamp};

use super::input::{Progress, Rights, Rule, Running, Work};
use super::ledger::{Bounds, Ledger, ROOT, share};
use crate::caps::{Caps, NodeCap};
use crate::gpu_room::{GpuRoom, Room};
use crate::view::{ClaimView, View, Want};

pub(super) type ClaimKey<'a> = (FrameworkId, &'a ClaimId);

#[derive(Debug)]
pub(super) struct Node<'a> {
    pub(super) agent: AgentId,
    /// What no running task holds.
    pub(super) free: &'a Resources,
    /// Slots may be placed on it.
    pub(super) is_open: bool,
    /// No waiting claim tolerates it, so it is capacity only as far as tasks use it.
    pub(super) is_shunned: bool,
    pub(super) owner: Option<usize>,
    pub(super) tasks: Vec<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Origin<'a> {
    Running(&'a Running<'a>),
    /// An unanswered offer.
    Offer,
    /// A part of this round's placement with this index.
    Placement(usize),
    /// A slot of this booking.
    Slot(usize),
}

/// How a task's node bears on its ownership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tenure {
    /// It counts against guaranteed amounts.
    Counted,
    /// This role owns the node, and the task is in its subtree.
    Resident(usize),
    /// It borrows another role's node, or has been killed on an unreachable one.
    Guest,
}

/// How a victim stands to a claimant, cheapest first. It is borrowed unless it is `Owned`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// No guarantee covers it.
    #[default]
    Uncovered,
    /// An ancestor of both covers it.
    Shared,
    /// A role below their common ancestor covers it.
    Owned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Stays,
    /// It is signalled at this time, for a booking or for a reason of its own.
    Ends(Timestamp, Option<usize>),
    /// It does not start. A booking that needs its room is named.
    Dropped(Option<usize>),
}

/// What a victim loses, with what breaks ties: the work lost, its age, and a serial number.
pub(super) type Loss = (u128, u64, usize);

#[derive(Clone, Debug)]
pub(super) struct Task<'a> {
    pub(super) origin: Origin<'a>,
    pub(super) claim: Option<ClaimKey<'a>>,
    pub(super) role: usize,
    pub(super) node: usize,
    pub(super) resources: Cow<'a, Resources>,
    pub(super) charge: Charge,
    /// Its share of the cluster.
    pub(super) size: u128,
    /// What it uses of a guarantee, if that is not its charge.
    pub(super) weight: Option<Charge>,
    pub(super) band: Band,
    pub(super) gang: Option<usize>,
    pub(super) tenure: Tenure,
    /// Its mark: the role that covers it, or [`ROOT`] if no guarantee does.
    pub(super) cover: usize,
    /// When it takes its room, unless it runs.
    pub(super) starts: Timestamp,
    pub(super) fate: Fate,
    pub(super) loss: Loss,
    /// Its role has a task of lower priority that cannot be suspended, and must still go first.
    pub(super) outranks_unsuspendable: bool,
    /// It is an offer that stands for room held for a suspended task.
    pub(super) is_held: bool,
}

impl<'a> Task<'a> {
    pub(super) fn running(&self) -> Option<&'a Running<'a>> {
        match self.origin {
            Origin::Running(running) => Some(running),
            Origin::Offer | Origin::Placement(_) | Origin::Slot(_) => None,
        }
    }

    pub(super) fn booking(&self) -> Option<usize> {
        match self.origin {
            Origin::Slot(booking) => Some(booking),
            Origin::Running(_) | Origin::Offer | Origin::Placement(_) => None,
        }
    }

    pub(super) fn weight(&self) -> &Charge {
        self.weight.as_ref().unwrap_or(&self.charge)
    }

    /// The device whose weight a running task shares with its role's other fractions.
    pub(super) fn shared_device(&self) -> Option<&DeviceId> {
        self.running().and(self.weight.as_ref())?;
        let mut shares = self.resources.devices.iter();
        shares.find(|it| it.milli < WHOLE).map(|it| &it.id)
    }

    /// Whether it is assumed to run on an unreachable node. It keeps its mark, and cannot be ended.
    pub(super) fn is_lost(&self) -> bool {
        self.running().is_some_and(|it| it.is_lost)
    }

    pub(super) fn stays(&self) -> bool {
        self.fate == Fate::Stays
    }

    pub(super) fn bounds(&self) -> Bounds {
        match self.tenure {
            Tenure::Resident(_) => Bounds::OnOwnNode,
            Tenure::Counted | Tenure::Guest => Bounds::All,
        }
    }

    /// The booking for which a running task ends.
    pub(super) fn ends_for(&self) -> Option<usize> {
        match self.fate {
            Fate::Ends(_, booking) => booking,
            Fate::Stays | Fate::Dropped(_) => None,
        }
    }

    /// When a running task gives up its room, as a victim or by itself.
    pub(super) fn leaves(&self) -> Option<Timestamp> {
        let running = self.running().filter(|it| !it.is_lost)?;
        match self.fate {
            Fate::Ends(at, _) => Some(running.ends.map_or(at, |own| own.min(at))),
            Fate::Stays | Fate::Dropped(_) => running.ends,
        }
    }

    /// Whether it would hold its room at this time or later.
    pub(super) fn is_in_way(&self, at: Timestamp) -> bool {
        !matches!(self.fate, Fate::Dropped(_)) && self.leaves().is_none_or(|leaves| leaves > at)
    }
}

/// Tasks that end together once no more than `min` are left.
#[derive(Debug)]
pub(super) struct Gang {
    pub(super) members: Vec<usize>,
    pub(super) min: usize,
}

/// A claim as the rules see it.
#[derive(Debug)]
pub(super) struct Request<'a> {
    pub(super) key: ClaimKey<'a>,
    pub(super) claim: &'a ClaimView,
    pub(super) want: Want,
    pub(super) role: usize,
    /// Of one task.
    pub(super) charge: Charge,
    pub(super) rights: Rights,
    /// They do not count the plan's new slots.
    pub(super) node_caps: Vec<NodeCap>,
}

/// Room for tasks of one claim under one rule. It becomes a ticket if it has victims.
#[derive(Clone, Debug)]
pub(super) struct Booking<'a> {
    pub(super) request: Rc<Request<'a>>,
    pub(super) rule: Rule,
    /// The role whose guarantee it invokes, or else the claim's own.
    pub(super) scope: usize,
    pub(super) deadline: Timestamp,
    pub(super) ticket: Option<TicketId>,
    pub(super) progress: Progress,
    /// The slots that are offered already.
    pub(super) offered: u32,
    /// The gang of its slots.
    pub(super) gang: Option<usize>,
    /// The victims that its open ticket names.
    pub(super) named: Vec<usize>,
    /// Nodes on which an owner would at once preempt its tasks.
    pub(super) avoided: Vec<usize>,
    /// Its slots, including dropped ones.
    pub(super) slots: Vec<usize>,
}

impl Booking<'_> {
    /// Whether it invokes a guarantee.
    pub(super) fn is_owner(&self) -> bool {
        self.rule == Rule::Guarantee
    }
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    Added,
    Fate(usize, Fate),
    Cover(usize, usize),
}

/// A state of the working copy to return to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Checkpoint(usize);

#[derive(Debug)]
pub(super) struct Cluster<'a> {
    pub(super) view: &'a View,
    pub(super) work: &'a Work<'a>,
    pub(super) caps: &'a dyn Caps,
    /// What shares are relative to.
    pub(super) capacity: &'a Charge,
    pub(super) ledger: Ledger<'a>,
    /// By agent.
    pub(super) nodes: Vec<Node<'a>>,
    /// The running tasks come first.
    pub(super) tasks: Vec<Task<'a>>,
    pub(super) gangs: Vec<Gang>,
    pub(super) bookings: Vec<Booking<'a>>,
    /// The running tasks that are under notice.
    pub(super) noticed: BTreeMap<(FrameworkId, &'a RunId), usize>,
    /// The victims of the tickets for claims whose choice stands.
    pub(super) doomed: BTreeSet<usize>,
    /// The victims that count as ending until an open ticket shows its right to them.
    pub(super) assumed: BTreeSet<usize>,
    /// The victims that a trial takes to have left, so that their claims may replace them.
    pub(super) gone: Vec<usize>,
    /// Some running tasks have yet to get back their marks.
    pub(super) is_marking: bool,
    /// A placement was dropped because its task would have borrowed there. Only tickets get idle room to
    /// the owners then.
    pub(super) is_steering: bool,
    /// The nodes and tasks that searches may still examine. This bounds the time of a round.
    pub(super) effort: usize,
    /// Each claim's placements and slots, including dropped ones.
    of_claim: BTreeMap<ClaimKey<'a>, Vec<usize>>,
    journal: Vec<Edit>,
}

const MAX_EFFORT: usize = 500_000;

impl<'a> Cluster<'a> {
    pub(super) fn new(
        (view, work, caps): (&'a View, &'a Work<'a>, &'a dyn Caps),
        capacity: &'a Charge,
        ledger: Ledger<'a>,
        nodes: Vec<Node<'a>>,
    ) -> Self {
        Self {
            view,
            work,
            caps,
            capacity,
            ledger,
            nodes,
            tasks: Vec::new(),
            gangs: Vec::new(),
            bookings: Vec::new(),
            noticed: BTreeMap::new(),
            doomed: BTreeSet::new(),
            assumed: BTreeSet::new(),
            gone: Vec::new(),
            is_marking: true,
            is_steering: false,
            effort: MAX_EFFORT,
            of_claim: BTreeMap::new(),
            journal: Vec::new(),
        }
    }

    pub(super) fn node_of(&self, agent: AgentId) -> Option<usize> {
        self.nodes.binary_search_by_key(&agent, |it| it.agent).ok()
    }

    pub(super) fn tenure(&self, role: usize, node: usize) -> Tenure {
        match self.nodes[node].owner {
            None => Tenure::Counted,
            Some(owner) if self.ledger.is_within(role, owner) => Tenure::Resident(owner),
            Some(_) => Tenure::Guest,
        }
    }

    /// How a task stands to a claimant that invokes the guarantee of `scope`.
    pub(super) fn standing(&self, task: &Task<'_>, scope: usize) -> Standing {
        if task.cover == ROOT {
            Standing::Uncovered
        } else if self.ledger.is_above(task.cover, scope) {
            Standing::Shared
        } else {
            Standing::Owned
        }
    }

    /// A task that is not added yet, and that nobody covers.
    pub(super) fn task(
        &self,
        origin: Origin<'a>,
        (role, node): (usize, usize),
        resources: Cow<'a, Resources>,
    ) -> Task<'a> {
        let charge = Charge::of(&resources);
        Task {
            origin,
            claim: None,
            role,
            node,
            size: share(&charge, self.capacity),
            charge,
            resources,
            weight: None,
            band: Band::default(),
            gang: None,
            tenure: self.tenure(role, node),
            cover: ROOT,
            starts: Timestamp::default(),
            fate: Fate::Stays,
            loss: Loss::default(),
            outranks_unsuspendable: false,
            is_held: false,
        }
    }

    pub(super) fn new_gang(&mut self, min: usize) -> usize {
        let index = self.gangs.len();
        let members = Vec::new();
        self.gangs.push(Gang { members, min });
        index
    }

    /// The lists that name a task.
    fn lists(&mut self, index: usize) -> impl Iterator<Item = &mut Vec<usize>> {
        let task = &self.tasks[index];
        let of_gang = task.gang.map(|it| &mut self.gangs[it].members);
        let of_booking = task.booking().map(|it| &mut self.bookings[it].slots);
        let of_claim = task.claim.map(|it| self.of_claim.entry(it).or_default());
        let of_node = &mut self.nodes[task.node].tasks;
        [of_gang, of_booking, of_claim, Some(of_node)]
            .into_iter()
            .flatten()
    }

    pub(super) fn add(&mut self, task: Task<'a>) -> usize {
        let index = self.tasks.len();
        self.tasks.push(task);
        self.enter(index);
        self.journal.push(Edit::Added);
        index
    }

    /// Enters a new task in its lists and in the ledger.
    pub(super) fn enter(&mut self, index: usize) {
        self.lists(index).for_each(|list| list.push(index));
        self.charge(index, true);
    }

    /// Enters a task in the ledger or takes it out. Only tasks that stay count.
    fn charge(&mut self, index: usize, is_added: bool) {
        let (task, ledger) = (&self.tasks[index], &mut self.ledger);
        if !task.stays() {
            return;
        }
        ledger.change(task.role, |it| &mut it.used, (&task.charge, is_added));
        if self.nodes[task.node].is_shunned {
            ledger.change_capacity(&task.charge, is_added);
        }
        if task.booking().is_some() {
            ledger.change(task.role, |it| &mut it.promised, (&task.charge, is_added));
        }
        if task.tenure == Tenure::Counted {
            ledger.change(task.role, |it| &mut it.counted, (task.weight(), is_added));
            if task.running().is_some() {
                ledger.change(task.role, |it| &mut it.running, (task.weight(), is_added));
            }
        }
        self.charge_cover(index, is_added);
    }

    fn charge_cover(&mut self, index: usize, is_added: bool) {
        let task = &self.tasks[index];
        if task.stays() && task.tenure == Tenure::Counted && task.cover != ROOT {
            let weight = (task.weight(), is_added);
            self.ledger.cover(task.role, task.cover, weight);
        }
    }

    fn write_fate(&mut self, index: usize, fate: Fate) -> Fate {
        self.charge(index, false);
        let before = std::mem::replace(&mut self.tasks[index].fate, fate);
        self.charge(index, true);
        before
    }

    fn write_cover(&mut self, index: usize, cover: usize) -> usize {
        self.charge_cover(index, false);
        let before = std::mem::replace(&mut self.tasks[index].cover, cover);
        self.charge_cover(index, true);
        before
    }

    pub(super) fn set_fate(&mut self, index: usize, fate: Fate) {
        let before = self.write_fate(index, fate);
        self.journal.push(Edit::Fate(index, before));
    }

    pub(super) fn set_cover(&mut self, index: usize, cover: usize) {
        if self.tasks[index].cover != cover {
            let before = self.write_cover(index, cover);
            self.journal.push(Edit::Cover(index, before));
        }
    }

    /// Ends tasks by a deadline. One that is under notice keeps its own, if that is earlier.
    pub(super) fn end(&mut self, victims: &[usize], deadline: Timestamp, booking: Option<usize>) {
        for &index in victims {
            let fate = match self.tasks[index].running() {
                Some(it) => Fate::Ends(it.notice.map_or(deadline, |at| at.min(deadline)), booking),
                None => Fate::Dropped(booking),
            };
            self.set_fate(index, fate);
        }
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        Checkpoint(self.journal.len())
    }

    pub(super) fn roll_back(&mut self, Checkpoint(length): Checkpoint) {
        while self.journal.len() > length {
            match self.journal.pop() {
                Some(Edit::Added) => {
                    let index = self.tasks.len().saturating_sub(1);
                    self.charge(index, false);
                    self.lists(index).for_each(|list| _ = list.pop());
                    self.tasks.pop();
                }
                Some(Edit::Fate(index, fate)) => _ = self.write_fate(index, fate),
                Some(Edit::Cover(index, cover)) => _ = self.write_cover(index, cover),
                None => {}
            }
        }
    }

    /// Makes a change, and undoes it unless it returns true.
    pub(super) fn attempt(&mut self, change: impl FnOnce(&mut Self) -> bool) -> bool {
        let start = self.checkpoint();
        let has_succeeded = change(self);
        if !has_succeeded {
            self.roll_back(start);
        }
        has_succeeded
    }

    /// Reads the ledger as it will be at a time. Otherwise it shows the end of all tickets, and would let a
    /// slot count on a victim with a later deadline.
    pub(super) fn as_of<T>(&mut self, at: Timestamp, read: impl FnOnce(&Self) -> T) -> T {
        let is_later = |it: &Booking<'_>| it.deadline > at && !it.slots.is_empty();
        if !self.bookings.iter().any(is_later) {
            return read(self);
        }
        let (start, mut held) = (self.checkpoint(), Charge::default());
        // The slots come last, and are visited while the victims still end.
        for index in (0..self.tasks.len()).rev() {
            let task = &self.tasks[index];
            if task.ends_for().is_some() && task.is_in_way(at) {
                self.set_fate(index, Fate::Stays);
            } else if task.stays() && task.booking().is_some() && task.starts > at {
                // The idle room that it holds meanwhile serves no other role's reserve.
                let mut beside = self.nodes[task.node].tasks.iter();
                let fills = |it: usize| self.ledger.roles[it].has_idle_reserve_for(&task.charge);
                if !self.ledger.path(task.role).any(fills)
                    && beside.all(|it| self.tasks[*it].ends_for().is_none())
                {
                    held.add(&task.charge);
                }
                self.set_fate(index, Fate::Dropped(None));
            }
        }
        self.ledger.change_capacity(&held, false);
        let result = read(self);
        self.ledger.change_capacity(&held, true);
        self.roll_back(start);
        result
    }

    /// The tasks that have been ended or dropped since a checkpoint.
    pub(super) fn victims_since(&self, Checkpoint(length): Checkpoint) -> Vec<usize> {
        let edited = self.journal[length..].iter().filter_map(|edit| match edit {
            Edit::Fate(index, _) => Some(*index),
            Edit::Added | Edit::Cover(..) => None,
        });
        let victims: BTreeSet<usize> = edited.filter(|it| !self.tasks[*it].stays()).collect();
        victims.into_iter().collect()
    }

    fn staying<'s>(&'s self, tasks: &'s [usize]) -> impl Iterator<Item = usize> + Clone {
        tasks.iter().copied().filter(|it| self.tasks[*it].stays())
    }

    /// A booking's slots that will start.
    pub(super) fn slots(&self, booking: usize) -> impl Iterator<Item = usize> + Clone {
        self.staying(&self.bookings[booking].slots)
    }

    /// A claim's placements and slots that will start.
    pub(super) fn starting(&self, claim: ClaimKey<'a>) -> impl Iterator<Item = usize> + Clone {
        self.staying(self.of_claim.get(&claim).map_or(&[], Vec::as_slice))
    }

    /// The tasks that end with this one, itself included: all of a gang that is at its minimum.
    pub(super) fn ending_with(&self, index: usize) -> Vec<usize> {
        let Some(gang) = self.tasks[index].gang.map(|it| &self.gangs[it]) else {
            return vec![index];
        };
        let others = self.staying(&gang.members).filter(|it| *it != index);
        if others.clone().count() >= gang.min {
            return vec![index];
        }
        // Members on unreachable nodes keep a gang at its minimum, but nothing can wait for their end.
        let reachable = others.filter(|it| !self.tasks[*it].is_lost());
        std::iter::once(index).chain(reachable).collect()
    }

    /// What is free on a node at a time, and what the tasks that start by then take of it.
    fn balance(&self, node: usize, at: Timestamp) -> (Resources, Resources) {
        let (mut free, mut taken) = (self.nodes[node].free.clone(), Resources::default());
        for task in self.nodes[node].tasks.iter().map(|it| &self.tasks[*it]) {
            if task.running().is_none() {
                if task.stays() && task.starts <= at {
                    taken.add(&task.resources);
                }
            } else if !task.is_in_way(at) {
                free.add(&task.resources);
            }
        }
        (free, taken)
    }

    /// The times at which tasks start on a node.
    fn start_times(&self, node: usize) -> BTreeSet<Timestamp> {
        let tasks = self
            .staying(&self.nodes[node].tasks)
            .map(|it| &self.tasks[it]);
        let unstarted = tasks.filter(|it| it.running().is_none());
        unstarted.map(|it| it.starts).collect()
    }

    /// What a task may take on a node at a time, and keep without being in the way of later ones.
    pub(super) fn room(&self, node: usize, at: Timestamp) -> Resources {
        let left = |at| {
            let (mut free, taken) = self.balance(node, at);
            free.saturating_subtract(&taken);
            free
        };
        let mut room = left(at);
        for later in self.start_times(node).into_iter().filter(|it| *it > at) {
            let mut needed = room.clone();
            needed.saturating_subtract(&left(later));
            room.saturating_subtract(&needed);
        }
        room
    }

    /// Whether every task on a node has its room when it starts.
    pub(super) fn is_feasible(&self, node: usize) -> bool {
        self.start_times(node).into_iter().all(|at| {
            let (free, taken) = self.balance(node, at);
            free.contains(&taken) && self.leaves_gpu_room(node, at)
        })
    }

    /// The room that a node keeps for its GPUs at a time, if that binds a claim.
    pub(super) fn gpu_room(&self, want: &Want, node: usize, at: Timestamp) -> Option<GpuRoom<'a>> {
        let room = self.view.gpu_room(self.nodes[node].agent, want.yields)?;
        let tasks = self.nodes[node].tasks.iter().map(|it| &self.tasks[*it]);
        let yielding = tasks.filter(|it| {
            it.band == Band::Spill
                && it.is_in_way(at)
                && !it.running().is_some_and(|it| it.no_reclaim)
        });
        let lent = Room::sum(yielding.map(|it| &*it.resources));
        Some(GpuRoom { lent, ..room })
    }

    fn leaves_gpu_room(&self, node: usize, at: Timestamp) -> bool {
        let tasks = self.staying(&self.nodes[node].tasks);
        let mut due = tasks.map(|it| &self.tasks[it]).filter(|it| it.starts <= at);
        due.all(|slot| {
            let want = slot.booking().map(|it| &self.bookings[it].request.want);
            want.and_then(|it| self.gpu_room(it, node, at))
                .is_none_or(|room| {
                    let (mut left, taken) = self.balance(node, at);
                    left.saturating_subtract(&taken);
                    room.admits(&slot.charge, &left)
                })
        })
    }
}

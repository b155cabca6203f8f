//! A round's copy-on-write view of free resources. It scores agents for a task and records
//! tentative placements, and is discarded afterwards.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use mete_model::device::WHOLE;
use mete_model::fit::fit_on;
use mete_model::{AgentId, ClassPath, Resources, Shape};

use crate::caps::NodeCap;
use crate::exhausted::Exhausted;
use crate::quota::{Access, Budget, Classes};
use crate::slot_map::SlotMap;
use crate::view::agent_tree::{Entry, Key, Tree};
use crate::view::free::Free;
use crate::view::kinds::Sums;
use crate::view::scarcity::{ALL_MODELS, Scarcity};
use crate::view::{
    AgentEntry, ImageId, RefusalView, Requester, ShapeEntry, View, Want, has_classes,
};

/// Thousandths of a device in a tenth of one.
const TENTH: i64 = 100;

/// A framework's declines in one role.
pub(crate) type Refused<'a> = Option<&'a BTreeMap<AgentId, RefusalView>>;

/// What excludes a claim from agents where it fits: declines, backfill reservations, the quota
/// of device subclasses, owned nodes, reserves and caps on nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Exclusions<'a> {
    pub(crate) refused: Refused<'a>,
    /// Set if the view has reservations.
    pub(crate) requester: Option<Requester<'a>>,
    pub(crate) budget: Option<&'a Budget>,
    pub(crate) access: Option<&'a Access<'a>>,
    pub(crate) node_caps: &'a [NodeCap],
}

impl Exclusions<'_> {
    pub(crate) const NOTHING: Exclusions<'static> = Exclusions {
        refused: None,
        requester: None,
        budget: None,
        access: None,
        node_caps: &[],
    };

    pub(crate) fn is_nothing(&self) -> bool {
        self.refused.is_none()
            && self.requester.is_none()
            && self.budget.is_none()
            && self.access.is_none()
            && self.node_caps.is_empty()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ShapeState<'a> {
    pub(crate) shape: &'a Shape,
    /// The shape with its placement constraints.
    pub(crate) want: &'a Want,
    pub(crate) entry: &'a ShapeEntry,
    /// Groups with devices of every wanted class; all groups when none is wanted.
    pub(crate) groups: Rc<[usize]>,
    /// See [`Scarcity::steps`].
    pub(crate) steps: Vec<u8>,
    /// The image of the claim whose turn it is.
    pub(crate) image: Option<ImageId>,
    /// Fits nowhere any more.
    pub(crate) dead: bool,
    /// Fits on none of the dirty agents any more.
    pub(crate) dead_dirty: bool,
    /// The fit depends on the topology, on ports, on the counters of devices or on the GPUs' room.
    needs_exact_fit: bool,
}

impl ShapeState<'_> {
    /// Whether its tasks take named resources, such as cores or devices.
    pub(crate) fn has_names(&self) -> bool {
        self.shape.cores > 0 || !self.is_numbers()
    }

    /// Whether amounts alone decide if a task fits.
    pub(crate) fn is_numbers(&self) -> bool {
        self.shape.devices.is_empty() && !self.needs_exact_fit
    }

    /// Whether amounts alone decide the fit on an agent with these device classes, one of which is
    /// requested. That needs a single class, and a single request for one device or for whole ones.
    fn is_simple(&self, classes: &[ClassPath]) -> bool {
        match self.shape.devices.as_slice() {
            _ if !self.want.terms.constraints.devices.is_empty() => false,
            _ if self.needs_exact_fit => false,
            [want] => classes.len() == 1 && (want.milli == WHOLE || want.count == 1),
            _ => false,
        }
    }
}

/// An agent with bookings in this round.
#[derive(Clone, Debug)]
pub(crate) struct Touched {
    group: usize,
    free: Free,
    /// Its free resources; `None` if it has no named ones.
    names: Option<Box<Resources>>,
    /// The last draft on it.
    last: Option<usize>,
}

#[derive(Clone, Debug)]
pub(crate) struct Draft {
    /// The index of the examined claim, or of the taker of a plain offer.
    pub(crate) to: usize,
    pub(crate) agent: AgentId,
    /// 0 for a plain offer.
    pub(crate) slots: u32,
    /// The named resources taken. For other shapes, the amounts are multiplied at the end.
    pub(crate) resources: Option<Box<Resources>>,
    /// The draft before it on the same agent.
    before: Option<usize>,
}

/// An agent with its group and current free amounts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found {
    pub(crate) entry: Entry,
    pub(crate) group: usize,
}

/// Lower is better: the scarcity of the task's GPUs, then how well it packs.
pub(crate) type Score = (u8, Packing);

/// In order: tenths of devices stranded without CPU (negative if stranded ones are taken),
/// thousandths of devices left unused, and leftover CPU, memory and disk.
type Packing = (i64, u64, u64);

/// A booking that is not yet applied to the agent's tree.
#[derive(Clone, Debug)]
struct Move {
    group: usize,
    before: Entry,
    after: Free,
}

/// A round's working copy of the free resources.
#[derive(Clone, Debug)]
pub(crate) struct Scratch<'a> {
    pub(crate) view: &'a View,
    pub(crate) groups: Vec<(&'a [ClassPath], Cow<'a, Tree>)>,
    pub(crate) scarcity: Scarcity<'a>,
    /// Agents that are in no tree any more.
    pub(crate) exhausted: Exhausted,
    touched: Vec<Touched>,
    /// Pending updates of the trees.
    moves: Vec<Move>,
    /// A buffer for the keys of moving agents, reused to avoid allocations.
    keys: Vec<Key>,
    touched_by_slot: SlotMap,
    pub(crate) drafts: Vec<Draft>,
    pub(crate) taken: Sums,
    pub(crate) taken_cores: u64,
    pub(crate) agents_examined: usize,
    /// Indexes from this one on are takers of plain offers, not claims.
    pub(crate) plain_from: usize,
    /// 2^52 divided by what an agent has on average.
    scale_cpu: u64,
    scale_memory: u64,
    scale_disk: u64,
    /// Milli-CPU that go with a whole device.
    cpu_of_device: Option<u64>,
}

impl<'a> Scratch<'a> {
    pub(crate) fn new(view: &'a View) -> Self {
        let groups = view
            .groups
            .iter()
            .map(|(classes, group)| (classes.as_slice(), Cow::Borrowed(&group.free)))
            .collect();
        let agents = u64::try_from(view.agents.len()).unwrap_or(u64::MAX);
        let scale = |kind| {
            let sum = view
                .number(&kind)
                .map_or(0, |number| view.capacity.get(number));
            let average = sum.checked_div(agents).unwrap_or(0).max(1);
            (1_u64 << 52).checked_div(average).unwrap_or(0)
        };
        Self {
            view,
            groups,
            scarcity: view.scarcity(),
            exhausted: Exhausted::default(),
            touched: Vec::new(),
            moves: Vec::new(),
            keys: Vec::new(),
            touched_by_slot: SlotMap::new(view.slots_end()),
            drafts: Vec::new(),
            taken: Sums::default(),
            taken_cores: 0,
            agents_examined: 0,
            plain_from: usize::MAX,
            scale_cpu: scale(mete_model::quota::Kind::Cpu),
            scale_memory: scale(mete_model::quota::Kind::Memory),
            scale_disk: scale(mete_model::quota::Kind::Disk),
            cpu_of_device: view.cpu_per_device.cpu_of_device(),
        }
    }

    pub(crate) fn shape(&self, want: &'a Want, entry: &'a ShapeEntry) -> ShapeState<'a> {
        let shape = &want.shape;
        let groups = self
            .groups
            .iter()
            .enumerate()
            .filter(|(_, (classes, _))| has_classes(classes, shape))
            .map(|(at, _)| at)
            .collect();
        ShapeState {
            shape,
            want,
            entry,
            groups,
            steps: self
                .scarcity
                .steps(shape, self.groups.iter().flat_map(|it| it.0)),
            image: None,
            dead: false,
            dead_dirty: false,
            needs_exact_fit: !shape.is_anywhere()
                || !shape.ports().is_empty()
                || self.view.has_isolated()
                || self.view.keeps_room_from(want.yields)
                || self.view.depends_on_counters(shape),
        }
    }

    /// Scores an agent whose amounts cover the need; `None` if the task does not fit or is
    /// excluded.
    pub(crate) fn score(
        &self,
        (shape, classes): (&ShapeState<'_>, &[ClassPath]),
        entry: &Entry,
        exclusions: Exclusions<'_>,
    ) -> Option<Score> {
        if self.is_excluded(shape, entry, exclusions)? {
            return None;
        }
        self.rate((shape, classes), entry)
    }

    /// Like [`Self::score`], without checking exclusions.
    pub(crate) fn rate(
        &self,
        (shape, classes): (&ShapeState<'_>, &[ClassPath]),
        entry: &Entry,
    ) -> Option<Score> {
        let packing = self.packing((shape, classes), entry)?;
        let step = match classes {
            _ if shape.steps.is_empty() => 0,
            [class] => self.scarcity.of(class),
            _ => self.lowest_step(shape, entry, 1..=1, None).0,
        };
        Some((step, packing))
    }

    /// The lowest step of scarcity at which an agent holds some number of `tasks`, and that number.
    pub(crate) fn lowest_step(
        &self,
        shape: &ShapeState<'_>,
        entry: &Entry,
        tasks: std::ops::RangeInclusive<u32>,
        budget: Option<&Budget>,
    ) -> (u8, u32) {
        let found = shape.steps.iter().find_map(|&step| {
            let free = self.suitable(shape, entry)?;
            let topology = self.view.topology_to_count(shape.shape, entry.agent);
            let (mut budget, free) = (
                budget.cloned().unwrap_or_default(),
                self.scarcity.up_to(step, &free),
            );
            let (_, count) = budget.carve(shape.shape, (&free, topology), *tasks.end());
            tasks.contains(&count).then_some((step, count))
        });
        found.unwrap_or((ALL_MODELS, *tasks.end()))
    }

    /// Whether some agents have GPUs of different scarcity for the shape, so that they are not filled
    /// at once.
    pub(crate) fn has_mixed_agents(&self, shape: &ShapeState<'_>) -> bool {
        !shape.steps.is_empty() && self.trees_of(shape).any(|it| self.is_mixed(shape, it.1))
    }

    pub(crate) fn is_mixed(&self, shape: &ShapeState<'_>, classes: &[ClassPath]) -> bool {
        classes.len() > 1 && !self.scarcity.steps(shape.shape, classes.iter()).is_empty()
    }

    fn packing(
        &self,
        (shape, classes): (&ShapeState<'_>, &[ClassPath]),
        entry: &Entry,
    ) -> Option<Packing> {
        let free = &entry.free;
        let need = &shape.entry.need;
        // Normalize by the average agent, so that the kinds can be added.
        let part = |have: u64, want: u64, scale: u64| {
            let left = u128::from(have.saturating_sub(want));
            u64::try_from(left.saturating_mul(u128::from(scale)) >> 40).unwrap_or(u64::MAX)
        };
        let left = part(free.cpu, need.cpu, self.scale_cpu)
            .saturating_add(part(free.memory, need.memory, self.scale_memory))
            .saturating_add(part(free.disk, need.disk, self.scale_disk));
        let stranded = self.stranded(free, need);
        if shape.is_numbers() {
            return Some((stranded, free.devices, left));
        }
        let is_simple = shape.is_simple(classes) && !self.view.has_restricted_devices(entry.agent);
        if need.whole > 0 && is_simple {
            return Some((stranded, free.devices.saturating_sub(need.devices), left));
        }
        if let [want] = shape.shape.devices.as_slice()
            && is_simple
        {
            let whole = u64::from(free.whole).saturating_mul(u64::from(WHOLE));
            if free.devices == whole {
                // All devices are unused, so they are equivalent.
                return Some((stranded, u64::from(WHOLE.saturating_sub(want.milli)), left));
            }
            let current = self.resources(entry)?;
            // Like `fit`, pick the fullest device that fits.
            let free_milli = current.devices.iter().map(|device| device.milli);
            let fullest = free_milli.filter(|milli| *milli >= want.milli).min()?;
            let unused = u64::from(fullest.saturating_sub(want.milli));
            return Some((stranded, unused, left));
        }
        let current = self.suitable(shape, entry)?;
        let topology = self.view.topology_to_count(shape.shape, entry.agent);
        let task = fit_on(shape.shape, &current, topology).ok()?;
        if shape.shape.devices.is_empty() {
            return Some((stranded, free.devices, left));
        }
        if need.whole > 0 {
            return Some((stranded, free.devices.saturating_sub(need.devices), left));
        }
        let unused = task.devices.iter().fold(0_u64, |sum, share| {
            let device = current.devices.iter().find(|device| device.id == share.id);
            let have = device.map_or(0, |device| device.milli);
            sum.saturating_add(u64::from(have.saturating_sub(share.milli)))
        });
        Some((stranded, unused, left))
    }

    /// The tenths of devices that a task would leave without enough CPU. Smaller amounts do not
    /// justify breaking up an empty agent.
    fn stranded(&self, free: &Free, need: &Free) -> i64 {
        let Some(cpu_of_device) = self.cpu_of_device.filter(|_| free.devices > 0) else {
            return 0;
        };
        let idle = |devices: u64, cpu: u64| {
            let served = cpu.saturating_mul(u64::from(WHOLE));
            let served = served.checked_div(cpu_of_device).unwrap_or(u64::MAX);
            i64::try_from(devices.saturating_sub(served)).unwrap_or(i64::MAX)
        };
        let devices = free.devices.saturating_sub(need.devices);
        let after = idle(devices, free.cpu.saturating_sub(need.cpu));
        after.saturating_sub(idle(free.devices, free.cpu)) / TENTH
    }

    /// Whether declines, node constraints or reservations exclude the shape from an agent.
    pub(crate) fn is_excluded(
        &self,
        shape: &ShapeState<'_>,
        entry: &Entry,
        exclusions: Exclusions<'_>,
    ) -> Option<bool> {
        if !self.view.admits(&shape.want.terms, entry.agent) {
            return Some(true);
        }
        if self.tasks_admitted(shape, entry, exclusions, 1) == 0 {
            return Some(true);
        }
        let Some(refusal) = exclusions
            .refused
            .and_then(|refused| refused.get(&entry.agent))
        else {
            return Some(false);
        };
        let current = self.resources(entry)?;
        let topology = self.view.topology(entry.agent);
        Some(refusal.hides(Some(shape.shape), current.as_ref(), topology))
    }

    /// How many tasks, up to `max_tasks`, fit on an agent within the access and the budget, and
    /// without delaying its reservations. Returns `max_tasks` if there are none of these.
    pub(crate) fn tasks_admitted(
        &self,
        shape: &ShapeState<'_>,
        entry: &Entry,
        exclusions: Exclusions<'_>,
        max_tasks: u32,
    ) -> u32 {
        if !exclusions
            .node_caps
            .iter()
            .all(|it| it.allows([entry.agent]))
        {
            return 0;
        }
        let max_tasks = exclusions.access.map_or(max_tasks, |it| {
            max_tasks.min(it.tasks_on(self.view, entry.agent))
        });
        let has_reservation_on = |_: &Requester<'_>| self.view.has_reservation_on(entry.agent);
        let requester = exclusions.requester.filter(has_reservation_on);
        if max_tasks == 0 || requester.is_none() && exclusions.budget.is_none() {
            return max_tasks;
        }
        let Some(current) = self.resources(entry) else {
            return 0;
        };
        let free = Cow::Borrowed(&*current);
        let free = self.view.usable(shape.want, entry.agent, free);
        let topology = self.view.topology(entry.agent);
        let carve = |tasks| {
            let mut budget = exclusions.budget.cloned().unwrap_or_default();
            budget.carve(shape.shape, (&free, topology), tasks)
        };
        let (_, all) = carve(max_tasks);
        let Some(requester) = requester else {
            return all;
        };
        let delays_nothing = |tasks: u32| {
            let taken = carve(tasks).0;
            let mut left = Resources::clone(&current);
            left.saturating_subtract(&taken);
            let other = self
                .view
                .delayed_reservation(&requester, entry.agent, &left);
            other.is_none()
        };
        // Binary search for the largest number that delays no reservation.
        let (mut admitted, mut too_many) = (0, all.saturating_add(1));
        let mut next = all;
        while next > admitted {
            if delays_nothing(next) {
                admitted = next;
            } else {
                too_many = next;
            }
            next = admitted.saturating_add(too_many.saturating_sub(admitted) / 2);
        }
        admitted
    }

    /// The agents on which an examined claim has tasks in this round.
    pub(crate) fn agents_of(&self, claim: usize) -> impl Iterator<Item = AgentId> {
        self.drafts
            .iter()
            .filter(move |it| it.to == claim)
            .map(|it| it.agent)
    }

    /// An agent's current free resources that the shape may use.
    pub(crate) fn suitable(
        &self,
        shape: &ShapeState<'_>,
        entry: &Entry,
    ) -> Option<Cow<'_, Resources>> {
        let current = self.resources(entry)?;
        Some(self.view.usable(shape.want, entry.agent, current))
    }

    /// The free-resource trees in which a shape may fit, with their device classes.
    pub(crate) fn trees_of<'b>(
        &'b self,
        shape: &'b ShapeState<'_>,
    ) -> impl Iterator<Item = (usize, &'b [ClassPath], &'b Tree)> {
        let groups = shape.groups.iter();
        groups.filter_map(|at| {
            let (classes, tree) = self.groups.get(*at)?;
            Some((*at, *classes, tree.as_ref()))
        })
    }

    fn touched(&self, slot: usize) -> Option<&Touched> {
        self.touched.get(self.touched_by_slot.get(slot)?)
    }

    /// Updates an earlier search result with the agent's current free amounts.
    pub(crate) fn now(&self, found: &Found) -> Found {
        let mut current = *found;
        if let Some(touched) = self.touched(found.entry.slot) {
            current.entry.free = touched.free;
        }
        current
    }

    /// An agent's current free resources.
    pub(crate) fn resources(&self, entry: &Entry) -> Option<Cow<'_, Resources>> {
        let Some(touched) = self.touched(entry.slot) else {
            let base = &self.view.agents.get(&entry.agent)?.view.free;
            return Some(Cow::Borrowed(base));
        };
        if let Some(names) = touched.names.as_deref() {
            return Some(Cow::Borrowed(names));
        }
        // No names, but it may have memory by NUMA node.
        let mut current = self.view.agents.get(&entry.agent)?.view.free.clone();
        set_amounts(&mut current, &touched.free);
        Some(Cow::Owned(current))
    }

    /// A schedulable agent with its group and current free amounts.
    pub(crate) fn find(&self, agent: AgentId) -> Option<Found> {
        let AgentEntry { slot, view } = self.view.agents.get(&agent)?;
        let slot = *slot;
        if let Some(touched) = self.touched(slot) {
            let free = touched.free;
            let entry = Entry { agent, slot, free };
            return Some(Found {
                entry,
                group: touched.group,
            });
        }
        if !view.schedulable {
            return None;
        }
        let classes = crate::view::classes_of(&view.total);
        let group = self
            .groups
            .binary_search_by(|(group, _)| (*group).cmp(classes.as_slice()))
            .ok()?;
        let free = Free::of(&view.free);
        let entry = Entry { agent, slot, free };
        Some(Found { entry, group })
    }

    /// Books up to `max_tasks` tasks for the claim with index `to`. Returns their number and, for
    /// named resources, their charge. Otherwise the caller must add the charge to `taken`.
    /// `classes` orders the device subclasses. [`Self::move_agents`] must follow.
    pub(crate) fn book(
        &mut self,
        found: Found,
        shape: &ShapeState<'_>,
        (to, max_tasks): (usize, u32),
        (classes, budget): (Option<Classes>, Option<Budget>),
    ) -> (u32, Option<Vec<(usize, u64)>>) {
        if !shape.has_names() {
            let mut after = found.entry.free;
            let count = after.how_many(&shape.entry.need, max_tasks);
            after.take(&shape.entry.need, count);
            self.record_booking(found, after, None, (to, count, None));
            return (count, None);
        }
        let Some(current) = self.resources(&found.entry) else {
            return (0, None);
        };
        let suitable = self
            .view
            .usable(shape.want, found.entry.agent, Cow::Borrowed(&*current));
        let (step, _) =
            self.lowest_step(shape, &found.entry, max_tasks..=max_tasks, budget.as_ref());
        let suitable = self.scarcity.up_to(step, &suitable);
        let topology = self.view.topology(found.entry.agent);
        let mut budget = budget.unwrap_or_default();
        let (sum, count) = match classes {
            Some(classes) => {
                classes.carve(shape.shape, (&suitable, topology), (max_tasks, &mut budget))
            }
            None => budget.carve(shape.shape, (&suitable, topology), max_tasks),
        };
        let mut left = current.into_owned();
        if count == 0 || left.subtract(&sum).is_err() {
            return (0, None);
        }
        let charge = self.take_named(found, left, (to, count, sum));
        (count, Some(charge))
    }

    /// Books resources by name, with `left` free after it. [`Self::move_agents`] has to follow.
    pub(crate) fn take_named(
        &mut self,
        found: Found,
        left: Resources,
        (to, count, sum): (usize, u32, Resources),
    ) -> Vec<(usize, u64)> {
        let charge = self.view.charge_of_named(&sum);
        self.taken.add(&charge);
        self.taken_cores = self.taken_cores.saturating_add(u64::from(sum.cores.len()));
        let after = Free::of(&left);
        let sum = Some(Box::new(sum));
        self.record_booking(found, after, Some(Box::new(left)), (to, count, sum));
        charge
    }

    /// Applies the bookings to the trees. They stay unchanged until then, so that a search can
    /// resume.
    pub(crate) fn move_agents(&mut self) {
        let mut moves = std::mem::take(&mut self.moves);
        for of_group in moves.chunk_by(|one, next| one.group == next.group) {
            let group = of_group.first().map_or(0, |moved| moved.group);
            let Some((_, tree)) = self.groups.get_mut(group) else {
                continue;
            };
            let tree = tree.to_mut();
            self.keys.clear();
            self.keys
                .extend(of_group.iter().map(|moved| moved.before.key()));
            self.keys.sort_unstable();
            tree.remove_all(&self.keys);
            for Move { before, after, .. } in of_group {
                let left = Entry {
                    free: *after,
                    ..*before
                };
                if !self.exhausted.try_add(group, &left) {
                    tree.insert(left);
                }
            }
        }
        moves.clear();
        self.moves = moves;
    }

    /// Whether the trees are up to date.
    pub(crate) fn is_settled(&self) -> bool {
        self.moves.is_empty()
    }

    /// Records an agent's remaining resources and the draft.
    fn record_booking(
        &mut self,
        found: Found,
        after: Free,
        names: Option<Box<Resources>>,
        (to, slots, resources): (usize, u32, Option<Box<Resources>>),
    ) {
        let entry = found.entry;
        self.moves.push(Move {
            group: found.group,
            before: entry,
            after,
        });
        let next = self.drafts.len();
        let Some(touched) = self.touch(&found) else {
            return;
        };
        touched.free = after;
        if names.is_some() {
            touched.names = names;
        } else if let Some(names) = &mut touched.names {
            set_amounts(names, &after);
        }
        let last = touched.last;
        if let Some(draft) = self.draft_of(last, to) {
            draft.slots = draft.slots.saturating_add(slots);
            match (&mut draft.resources, resources) {
                (Some(sum), Some(more)) => sum.add(&more),
                (sum @ None, more) => *sum = more,
                (Some(_), None) => {}
            }
            return;
        }
        if let Some(touched) = self.touch(&found) {
            touched.last = Some(next);
        }
        self.drafts.push(Draft {
            to,
            agent: entry.agent,
            slots,
            resources,
            before: last,
        });
    }

    /// The round's record of an agent, created on first use.
    fn touch(&mut self, found: &Found) -> Option<&mut Touched> {
        let slot = found.entry.slot;
        if let Some(index) = self.touched_by_slot.get(slot) {
            return self.touched.get_mut(index);
        }
        let free = &found.entry.free;
        let group = self.groups.get(found.group);
        let has_devices = group.is_some_and(|(classes, _)| !classes.is_empty());
        let names = if has_devices || free.devices > 0 || free.cores > 0 {
            let agent = self.view.agents.get(&found.entry.agent)?;
            Some(Box::new(agent.view.free.clone()))
        } else {
            None
        };
        self.touched_by_slot.set(slot, self.touched.len());
        self.touched.push(Touched {
            group: found.group,
            free: found.entry.free,
            names,
            last: None,
        });
        self.touched.last_mut()
    }

    /// The draft for a claim on the agent whose last draft is `last`.
    fn draft_of(&mut self, mut last: Option<usize>, to: usize) -> Option<&mut Draft> {
        while let Some(at) = last {
            let draft = self.drafts.get(at)?;
            if draft.to == to {
                return self.drafts.get_mut(at);
            }
            last = draft.before;
        }
        None
    }

    /// The indexes of the claims booked on an agent in this round, latest first.
    pub(crate) fn bookers(&self, slot: usize) -> impl Iterator<Item = usize> {
        let last = self.touched(slot).and_then(|touched| touched.last);
        let draft = |at: usize| self.drafts.get(at);
        std::iter::successors(last.and_then(draft), move |last| {
            last.before.and_then(draft)
        })
        .map(|draft| draft.to)
        .filter(|to| *to < self.plain_from)
    }
}

fn set_amounts(names: &mut Resources, free: &Free) {
    names.cpu.0 = free.cpu;
    names.memory.0 = free.memory;
    names.disk.0 = free.disk;
}

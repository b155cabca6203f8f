//! Fills the working copy with the running tasks and the offers.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use mete_model::device::WHOLE;
use mete_model::quota::{Charge, Kind};
use mete_model::{AgentId, ClaimId, DeviceShare, FrameworkId, Resources, fit_on};

use super::cluster::{Cluster, Fate, Node, Origin, Request, Task, Tenure};
use super::input::{Group, Rights, Running, Work};
use super::ledger::{Ledger, ROOT};
use crate::caps::Caps;
use crate::place::min_tasks;
use crate::quota::Targets;
use crate::round::{Placement, Round};
use crate::view::{View, Want};

/// Room for the offers and slots of most plans, so that the running tasks are not copied.
const SPARE_TASKS: usize = 256;

impl<'a> Cluster<'a> {
    pub(super) fn load(
        view: &'a View,
        targets: &'a Targets,
        work: &'a Work<'a>,
        caps: &'a dyn Caps,
        round: &Round,
    ) -> Self {
        let ledger = Ledger::new(view, targets, &work.counted);
        let nodes = work.free.iter().map(|(&agent, &free)| Node {
            agent,
            free,
            is_open: view.agent(agent).is_some_and(|it| it.schedulable),
            is_shunned: false,
            owner: view.owner(agent).and_then(|it| ledger.row(it)),
            tasks: Vec::new(),
        });
        let nodes = nodes.collect();
        let mut cluster = Self::new((view, work, caps), &targets.capacity, ledger, nodes);

        let mut gangs = BTreeMap::new();
        let mut tasks = Vec::with_capacity(work.tasks.len().saturating_add(SPARE_TASKS));
        tasks.extend((work.tasks.iter()).filter_map(|it| cluster.running(it, &mut gangs)));
        cluster.weigh_fractions(&mut tasks);
        cluster.state_losses(&mut tasks);
        cluster.tasks = tasks;
        (0..cluster.tasks.len()).for_each(|it| cluster.enter(it));

        cluster.open_ledger(round);
        for index in 0..cluster.tasks.len() {
            let running = cluster.tasks[index].running();
            let noticed = running.filter(|it| it.notice.is_some());
            cluster.noticed.extend(noticed.map(|it| (it.key, index)));
            // A signalled task keeps its room and quota while its node is unreachable, or its kubelet
            // stops no pods.
            if let Some(it) = running.filter(|it| it.is_stopping && !it.is_lost && !it.is_fixed) {
                cluster.set_fate(index, Fate::Ends(it.ends.unwrap_or_default(), None));
            }
        }
        let settled = work.tickets.iter().filter(|it| it.is_settled());
        cluster.doomed = settled.flat_map(|it| cluster.victims_of(it)).collect();
        cluster
    }

    /// Enters the free room that could fill a reserve. On a tainted node, that takes a claim that
    /// tolerates it and will still wait after this round.
    fn open_ledger(&mut self, round: &Round) {
        let (view, mut room) = (self.view, Charge::default());
        let waiting = LazyCell::new(|| {
            let mut placed = BTreeMap::<_, u64>::new();
            for it in &round.placements {
                let claim = it
                    .claim
                    .as_ref()
                    .and_then(|id| view.claim(it.framework, id));
                let tasks = placed
                    .entry((it.framework, &it.role, claim.map(Want::of)))
                    .or_default();
                *tasks = tasks.saturating_add(it.slots.into());
            }
            let waiting = view.first_claims().filter(|(framework, _, claim, tasks)| {
                placed.get(&(*framework, &claim.role, Some(Want::of(claim)))) < Some(tasks)
            });
            Vec::from_iter(waiting.map(|(_, _, claim, _)| &claim.terms))
        });
        for node in self.nodes.iter_mut().filter(|it| it.is_open) {
            node.is_shunned = view.is_tainted(node.agent)
                && !waiting.iter().any(|it| view.admits(it, node.agent));
            if !node.is_shunned {
                room.add(&Charge::of(node.free));
            }
        }
        self.ledger.open(&room);
    }

    fn running(
        &mut self,
        running: &'a Running<'a>,
        gangs: &mut BTreeMap<(FrameworkId, Group<'a>), usize>,
    ) -> Option<Task<'a>> {
        let place = (
            self.ledger.leaf(running.role)?,
            self.node_of(running.agent)?,
        );
        let resources = Cow::Borrowed(&*running.resources);
        let mut task = self.task(Origin::Running(running), place, resources);
        task.band = running.band;
        if running.is_lost && running.is_stopping {
            task.tenure = Tenure::Guest;
        } else if running.predates_owner {
            task.tenure = Tenure::Counted;
        }
        if let Some(group) = running.group.filter(|_| !running.is_stopping) {
            let min = match group {
                Group::Named(..) => usize::MAX,
                Group::Gang(_, min) => min as usize,
            };
            let gang = gangs.entry((running.key.0, group));
            task.gang = Some(*gang.or_insert_with(|| self.new_gang(min)));
        }
        Some(task)
    }

    /// Whether a role's fractions count as the devices that they occupy. They do unless a guarantee on
    /// its path is itself fractional.
    fn counts_devices(&self, role: usize) -> bool {
        let rows = self.ledger.path(role).map(|it| &self.ledger.roles[it]);
        rows.flat_map(|it| it.guarantee.iter())
            .all(|(kind, amount)| {
                !matches!(kind, Kind::Device(_)) || amount.is_multiple_of(WHOLE.into())
            })
    }

    /// Charges a whole device to the fractions of a role that occupies it alone. Otherwise a role
    /// could own more devices than it was promised, by spreading small tasks.
    fn weigh_fractions(&self, tasks: &mut [Task<'a>]) {
        // By device: the role on it unless there are several, and the sum of the fractions.
        let mut devices = BTreeMap::new();
        for task in &*tasks {
            for share in fractions(&task.resources) {
                let device = devices.entry((task.node, share.id.clone()));
                let (role, sum) = device.or_insert((Some(task.role), 0_u32));
                *role = role.filter(|it| *it == task.role);
                *sum = sum.saturating_add(share.milli);
            }
        }
        for task in tasks {
            if fractions(&task.resources).next().is_some() && self.counts_devices(task.role) {
                task.weight = Some(weighed(&task.resources, |share| {
                    match devices.get(&(task.node, share.id.clone())) {
                        Some((Some(_), sum)) => share.milli.saturating_mul(WHOLE).checked_div(*sum),
                        Some((None, _)) | None => None,
                    }
                }));
            }
        }
    }

    /// The same for a task that would join the others on its node.
    pub(super) fn weigh(&self, task: &mut Task<'a>) {
        if fractions(&task.resources).next().is_none() || !self.counts_devices(task.role) {
            return;
        }
        task.weight = Some(weighed(&task.resources, |share| {
            let on_node = self.nodes[task.node]
                .tasks
                .iter()
                .map(|it| &self.tasks[*it]);
            let on_device = on_node
                .filter(|it| it.stays() && it.resources.devices.iter().any(|it| it.id == share.id));
            let neighbours: Vec<&Task<'_>> = on_device.collect();
            let is_paid = |it: &&Task<'_>| it.role == task.role && it.cover != ROOT;
            match neighbours.as_slice() {
                [] => Some(WHOLE),
                all => all.iter().all(is_paid).then_some(0),
            }
        }));
    }

    pub(super) fn request(
        &self,
        framework: FrameworkId,
        id: &'a ClaimId,
        rights: Rights,
    ) -> Option<Rc<Request<'a>>> {
        let claim = self.view.claim(framework, id)?;
        Some(Rc::new(Request {
            node_caps: self.caps.nodes(framework, id),
            key: (framework, id),
            claim,
            want: Want::of(claim),
            role: self.ledger.leaf(&claim.role)?,
            charge: Charge::of_shape(&claim.shape),
            rights,
        }))
    }

    /// Adds the unanswered offers and this round's placements, with the marks that they would get.
    pub(super) fn add_offers(&mut self, placements: &[Placement]) {
        let (first, mut gangs) = (self.tasks.len(), BTreeMap::new());
        let offers = self.work.offers.iter().map(|it| (it, Origin::Offer));
        let placements = placements.iter().enumerate();
        for (offer, origin) in offers.chain(placements.map(|(at, it)| (it, Origin::Placement(at))))
        {
            let place = self.ledger.leaf(&offer.role).zip(self.node_of(offer.agent));
            let Some(place) = place else { continue };
            let claims = self.view.claims.get(&offer.framework);
            let claim = claims.and_then(|it| it.get_key_value(offer.claim.as_ref()?));
            let gang = claim.and_then(|(id, claim)| {
                // The sets of a super-gang are offered as one bundle.
                let (id, min) = match claim.terms.sets.as_ref().and_then(|it| it.claims.first()) {
                    Some(first) => (first, usize::MAX),
                    None if matches!(origin, Origin::Offer) => (id, claim.terms.min as usize),
                    None => (
                        id,
                        min_tasks(claim, self.view.members(offer.framework, id)) as usize,
                    ),
                };
                let gang = gangs.entry((offer.framework, id, matches!(origin, Origin::Offer)));
                (min > 1).then(|| *gang.or_insert_with(|| self.new_gang(min)))
            });
            for resources in self.divide(offer) {
                let mut task = self.task(origin, place, Cow::Owned(resources));
                task.band = claim.map(|(_, it)| it.terms.band).unwrap_or_default();
                task.gang = gang;
                // The view has already taken unanswered offers off their claims.
                if !matches!(origin, Origin::Offer) {
                    task.claim = claim.map(|(id, _)| (offer.framework, id));
                }
                self.weigh(&mut task);
                self.add(task);
            }
        }
        self.mark_unstarted((first..self.tasks.len()).collect());
    }

    /// Adds the room that is held for suspended tasks, as far as no open ticket uses it.
    pub(super) fn add_held(&mut self) {
        let first = self.tasks.len();
        for held in &self.work.held {
            let Some(place) = self.ledger.leaf(held.role).zip(self.node_of(held.agent)) else {
                continue;
            };
            let (mut resources, mut taken) = (held.resources.clone(), held.resources.clone());
            taken.saturating_subtract(&self.room(place.1, self.view.now()));
            resources.saturating_subtract(&taken);
            let mut task = self.task(Origin::Offer, place, Cow::Owned(resources));
            (task.band, task.is_held) = (held.band, true);
            self.add(task);
        }
        self.mark_unstarted((first..self.tasks.len()).collect());
    }

    /// The tasks of an offer.
    fn divide(&self, offer: &Placement) -> Vec<Resources> {
        let claim = offer.claim.as_ref();
        let claim = claim.and_then(|it| self.view.claim(offer.framework, it));
        let (mut left, mut tasks) = (offer.resources.clone(), Vec::new());
        for _ in 1..offer.slots {
            let topology = self.view.topology(offer.agent);
            let Some(task) = claim.and_then(|it| fit_on(&it.shape, &left, topology).ok()) else {
                break;
            };
            left.saturating_subtract(&task);
            tasks.push(task);
        }
        tasks.push(left);
        tasks
    }

    /// Takes the tasks that a booking has displaced out of the round's placements. Returns their agents.
    pub(super) fn withhold_displaced(&self, round: &mut Round) -> Vec<AgentId> {
        let mut agents = Vec::new();
        let mut emptied = vec![false; round.placements.len()];
        for task in self.tasks.iter().filter(|it| !it.stays()) {
            if let Origin::Placement(index) = task.origin {
                let placement = &mut round.placements[index];
                placement.resources.saturating_subtract(&task.resources);
                placement.slots = placement.slots.saturating_sub(1);
                emptied[index] = placement.slots == 0;
                agents.push(placement.agent);
            }
        }
        let mut emptied = emptied.into_iter();
        round.placements.retain(|_| emptied.next() != Some(true));
        agents
    }
}

fn fractions(resources: &Resources) -> impl Iterator<Item = &DeviceShare> {
    resources.devices.iter().filter(|it| it.milli < WHOLE)
}

/// The charge of some resources, with other amounts for the fractions that `milli` names.
fn weighed(resources: &Resources, milli: impl Fn(&DeviceShare) -> Option<u32>) -> Charge {
    let mut resources = resources.clone();
    for share in resources.devices.iter_mut().filter(|it| it.milli < WHOLE) {
        share.milli = milli(share).unwrap_or(share.milli);
    }
    Charge::of(&resources)
}

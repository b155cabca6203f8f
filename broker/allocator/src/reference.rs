//! A brute-force reference allocator and synthetic clusters, for tests and `mete bench allocator`.
//! The master uses none of it.
//!
//! [`naive`] places one task at a time and scans every claim and agent for each, in the same fair
//! order but without indexes or batching. It makes no plain offers and gives no reasons.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{
    AgentId, Bytes, ClaimId, ClassPath, DeviceId, DeviceShare, DeviceWant, FrameworkId, MilliCpu,
    Resources, RolePath, Shape, fit,
};

use crate::round::{Dirty, Limits, Placement, Round};
use crate::share::Share;
use crate::view::{AgentView, Change, ClaimView, FrameworkView, RoleView, View, urgency};

/// Computes a full round by brute force, with one placement per task. It obeys `limits.placements`
/// but not `limits.agents`.
#[must_use]
pub fn naive(view: &View, limits: Limits) -> Round {
    let capacity = view.capacity();
    let mut free: BTreeMap<AgentId, Resources> = view
        .agents()
        .filter(|(_, agent)| agent.schedulable)
        .map(|(id, agent)| (id, agent.free.clone()))
        .collect();
    let mut claims: Vec<Open<'_>> = view
        .claims()
        .filter(|(framework, _, claim)| {
            claim.remaining > 0 && view.is_served(*framework, &claim.role)
        })
        // A claim that fits nowhere stays out of the order.
        .filter(|(_, _, claim)| free.values().any(|free| fit(&claim.shape, free).is_ok()))
        .map(|(framework, id, claim)| Open::new(framework, id, claim))
        .collect();
    let mut roles: BTreeMap<RolePath, Charge> = BTreeMap::new();
    let mut held: BTreeMap<(RolePath, FrameworkId), Charge> = BTreeMap::new();
    let mut offered: BTreeMap<FrameworkId, Charge> = BTreeMap::new();
    for claim in &claims {
        let role = &claim.claim.role;
        roles.insert(role.clone(), view.held(role));
        if let Some(framework) = view.framework(claim.framework) {
            let own = framework.held.get(role).cloned().unwrap_or_default();
            held.insert((role.clone(), claim.framework), own);
            offered.insert(claim.framework, framework.offered.clone());
        }
    }
    let mut counted = view.counted().free.clone();
    let mut round = Round::default();
    while round.placements.len() < limits.placements {
        let Some(at) = first(view, &claims, (&roles, &held, &capacity)) else {
            return round;
        };
        let Some(open) = claims.get_mut(at) else {
            return round;
        };
        let key = (open.claim.role.clone(), open.framework);
        let outstanding = offered.entry(open.framework).or_default();
        let has_counted = counted.shortage(&open.claim.shape.counted).is_none();
        let chosen = best(view, &free, open)
            .filter(|_| has_counted && is_under_cap(view, &capacity, outstanding, open));
        round.agents_examined = round.agents_examined.saturating_add(free.len());
        let Some((agent, task)) = chosen else {
            open.remaining = 0;
            continue;
        };
        if let Some(free) = free.get_mut(&agent) {
            free.saturating_subtract(&task);
        }
        counted.subtract(&task.counted);
        let charge = Charge::of(&task);
        outstanding.add(&charge);
        held.entry(key.clone()).or_default().add(&charge);
        roles.entry(key.0.clone()).or_default().add(&charge);
        open.remaining = open.remaining.saturating_sub(1);
        round.placements.push(Placement {
            framework: open.framework,
            role: key.0,
            claim: Some(open.id.clone()),
            agent,
            resources: task,
            slots: 1,
        });
    }
    round.unfinished = true;
    round
}

struct Open<'a> {
    framework: FrameworkId,
    id: &'a ClaimId,
    claim: &'a ClaimView,
    charge: Charge,
    remaining: u32,
}

impl<'a> Open<'a> {
    fn new(framework: FrameworkId, id: &'a ClaimId, claim: &'a ClaimView) -> Self {
        Self {
            framework,
            id,
            claim,
            charge: Charge::of_shape(&claim.shape),
            remaining: claim.remaining,
        }
    }
}

type Held<'a> = (
    &'a BTreeMap<RolePath, Charge>,
    &'a BTreeMap<(RolePath, FrameworkId), Charge>,
    &'a Charge,
);

/// The first claim of the first framework of the first role in the fair order.
fn first(view: &View, claims: &[Open<'_>], (roles, held, capacity): Held<'_>) -> Option<usize> {
    let with = |held: Option<&Charge>, claim: &Open<'_>, weight: u32| {
        let mut sum = held.cloned().unwrap_or_default();
        sum.add(&claim.charge);
        weighted(&sum, capacity, weight)
    };
    let mut heads: BTreeMap<(&RolePath, FrameworkId), usize> = BTreeMap::new();
    for (at, claim) in claims
        .iter()
        .enumerate()
        .filter(|(_, claim)| claim.remaining > 0)
    {
        let head = heads
            .entry((&claim.claim.role, claim.framework))
            .or_insert(at);
        let sort_key = |claim: &Open<'_>| {
            (
                urgency(claim.claim),
                claim.claim.submitted,
                claim.id.clone(),
            )
        };
        if claims
            .get(*head)
            .is_some_and(|best| sort_key(claim) < sort_key(best))
        {
            *head = at;
        }
    }
    let mut of_roles: BTreeMap<&RolePath, (Share, usize)> = BTreeMap::new();
    for ((role, framework), at) in heads {
        let Some(claim) = claims.get(at) else {
            continue;
        };
        let share = with(held.get(&(role.clone(), framework)), claim, 1000);
        let best = of_roles.entry(role).or_insert((share, at));
        if share < best.0 {
            *best = (share, at);
        }
    }
    of_roles
        .into_iter()
        .filter_map(|(role, (_, at))| {
            let weight = view.weight_milli(role);
            let share = with(roles.get(role), claims.get(at)?, weight);
            Some(((weight == 0, share, role), at))
        })
        .min_by(|(left, _), (right, _)| left.cmp(right))
        .map(|(_, at)| at)
}

fn weighted(charge: &Charge, capacity: &Charge, weight_milli: u32) -> Share {
    charge
        .iter()
        .map(|(kind, amount)| Share::new(amount, capacity.get(kind), weight_milli))
        .max()
        .unwrap_or(Share::ZERO)
}

fn best(
    view: &View,
    free: &BTreeMap<AgentId, Resources>,
    open: &Open<'_>,
) -> Option<(AgentId, Resources)> {
    let role = &open.claim.role;
    free.iter()
        .filter_map(|(agent, free)| Some((*agent, free, fit(&open.claim.shape, free).ok()?)))
        .filter(|(agent, free, _)| {
            let shape = Some(&open.claim.shape);
            !view.is_refused((open.framework, role), *agent, shape, free)
        })
        .min_by_key(|(_, free, _)| {
            let devices = free.devices.iter().map(|device| u64::from(device.milli));
            (devices.sum::<u64>(), free.cpu, free.memory)
        })
        .map(|(agent, _, task)| (agent, task))
}

fn is_under_cap(view: &View, capacity: &Charge, outstanding: &Charge, open: &Open<'_>) -> bool {
    let halvings = view
        .framework(open.framework)
        .map_or(0, |framework| framework.cap_halvings);
    open.charge.iter().all(|(kind, want)| {
        let quarter = (capacity.get(kind) >> 2).checked_shr(halvings).unwrap_or(0);
        outstanding.get(kind).saturating_add(want) <= quarter.max(want)
    })
}

/// Patches a round's placements into the view as outstanding offers.
pub fn book(view: &mut View, round: &Round) {
    for placement in &round.placements {
        view.take_counted(&placement.resources.counted);
        if let Some(mut agent) = view.agent(placement.agent).cloned() {
            agent.free.saturating_subtract(&placement.resources);
            view.patch(Change::Agent(placement.agent, Some(agent)));
        }
        if let Some(mut framework) = view.framework(placement.framework).cloned() {
            let charge = Charge::of(&placement.resources);
            framework.offered.add(&charge);
            framework
                .held
                .entry(placement.role.clone())
                .or_default()
                .add(&charge);
            view.patch(Change::Framework(placement.framework, Some(framework)));
        }
        let Some(id) = &placement.claim else {
            continue;
        };
        if let Some(mut claim) = view.claim(placement.framework, id).cloned() {
            claim.remaining = claim.remaining.saturating_sub(placement.slots);
            view.patch(Change::Claim(placement.framework, id.clone(), Some(claim)));
            view.join(placement);
        }
    }
}

/// Patches the view as if all outstanding offers had been accepted.
pub fn accept_all(view: &mut View) {
    let frameworks: Vec<(FrameworkId, FrameworkView)> = view
        .frameworks()
        .map(|(id, framework)| (id, framework.clone()))
        .collect();
    for (id, mut framework) in frameworks {
        framework.offered = Charge::default();
        view.patch(Change::Framework(id, Some(framework)));
    }
}

/// A xorshift generator, so that a seed gives the same cluster everywhere.
#[derive(Clone, Copy, Debug)]
pub struct XorShift(u64);

impl XorShift {
    /// A generator with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    /// The next number below `limit`.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11).checked_rem(limit).unwrap_or(0)
    }
}

const GIB: u64 = 1 << 30;

/// The id of the scenario's agent with this number.
#[must_use]
pub fn agent_id(number: u32) -> AgentId {
    let text = format!("00000000-0000-4000-a000-{number:012x}");
    text.parse().expect("the text has the form of a uuid")
}

/// The id of the scenario's framework with this number.
#[must_use]
pub fn framework_id(number: u32) -> FrameworkId {
    let text = format!("00000000-0000-4000-f000-{number:012x}");
    text.parse().expect("the text has the form of a uuid")
}

/// A synthetic, partly used cluster with at least one role. It has four machine sizes, and one
/// machine in sixteen has eight devices. Roles have weights of 1 to 4. The frameworks are spread
/// over the roles and want more than is free, in a dozen shapes.
#[must_use]
pub fn scenario(agents: u32, roles: u32, frameworks: u32, seed: u64) -> View {
    scenario_in_tree(agents, (roles, 1), frameworks, seed)
}

/// Children of each inner role of [`scenario_in_tree`].
const CHILDREN: u32 = 6;

/// Like [`scenario`], with the roles as the leaves of a tree that is `depth` levels deep.
#[must_use]
pub fn scenario_in_tree(
    agents: u32,
    (roles, depth): (u32, u32),
    frameworks: u32,
    seed: u64,
) -> View {
    let mut rng = XorShift::new(seed);
    let mut view = View::new();
    for number in 0..agents {
        let agent = machine(&mut rng);
        view.patch(Change::Agent(agent_id(number), Some(agent)));
    }
    let role = |number: u32| {
        let number = number.checked_rem(roles.max(1)).unwrap_or(0);
        let group = |level| {
            number
                .checked_div(CHILDREN.saturating_pow(level))
                .unwrap_or(0)
        };
        let groups = (1..depth)
            .rev()
            .map(|level| format!("group-{}/", group(level)));
        let path = format!("{}role-{number}", groups.collect::<String>());
        RolePath::new(&path).expect("a role path")
    };
    for number in 0..roles.max(1) {
        let weight_milli = u32::try_from(rng.below(4)).unwrap_or(0);
        let weight_milli = weight_milli.saturating_add(1).saturating_mul(1000);
        let weight = RoleView::with_weight(weight_milli);
        view.patch(Change::Role(role(number), Some(weight)));
    }
    let tasks = u64::from(agents).saturating_mul(4);
    let each = tasks.checked_div(u64::from(frameworks.max(1))).unwrap_or(0);
    let each = u32::try_from(each).unwrap_or(u32::MAX).max(2);
    for number in 0..frameworks {
        let id = framework_id(number);
        let role = role(number);
        let framework = framework_in(&role);
        view.patch(Change::Framework(id, Some(framework)));
        for (name, part) in [("main", 2), ("side", 1)] {
            let claim = ClaimView {
                role: role.clone(),
                shape: random_shape(&mut rng),
                remaining: each.saturating_mul(part),
                priority: i32::try_from(rng.below(3)).unwrap_or(0),
                rank: Default::default(),
                submitted: rng.below(1_000_000),
                lasts: None,
                terms: mete_model::Terms::default(),
            };
            let name = ClaimId::new(name).expect("a word is a claim id");
            view.patch(Change::Claim(id, name, Some(claim)));
        }
    }
    view
}

/// Guarantees every role of a scenario half of an equal part of the CPU and memory, and limits it
/// to a quarter of the cluster. Each ancestor owns a sixteenth more than its children, and is
/// limited to half of the cluster.
pub fn promise(view: &mut View) {
    let capacity = view.capacity();
    let paths: Vec<RolePath> = view.roles.keys().cloned().collect();
    let parts = u64::try_from(paths.len()).unwrap_or(1).saturating_mul(2);
    for path in paths {
        let mut quota = view
            .roles
            .get(&path)
            .map_or_else(RoleQuota::default, |role| role.quota.clone());
        for kind in [Kind::Cpu, Kind::Memory] {
            let all = capacity.get(&kind);
            let part = all.checked_div(parts).unwrap_or(0);
            quota.guarantee.insert(kind.clone(), part);
            quota.limit.insert(kind, all >> 2);
        }
        let mut more = quota.guarantee.clone();
        for ancestor in path
            .with_ancestors()
            .filter(|ancestor| *ancestor != path.as_str())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .rev()
        {
            let ancestor = RolePath::new(ancestor).expect("a role path");
            let mut parent = view.roles.get(&ancestor).cloned().unwrap_or_default();
            for (kind, more) in &mut more {
                *more = more.saturating_add(*more >> 4);
                let sum = parent.quota.guarantee.entry(kind.clone()).or_default();
                *sum = sum.saturating_add(*more);
                parent
                    .quota
                    .limit
                    .insert(kind.clone(), capacity.get(kind) >> 1);
            }
            view.patch(Change::Role(ancestor, Some(parent)));
        }
        view.patch(Change::Role(path, Some(RoleView { quota })));
    }
}

/// A cluster whose roles have guarantees of ten kinds, and together want more than its capacity.
#[must_use]
pub fn contested_kinds(roles: u32, seed: u64) -> View {
    let mut rng = XorShift::new(seed);
    let mut view = View::new();
    let mut total = Resources {
        cpu: MilliCpu(1_000_000),
        memory: Bytes(1_000_000),
        ..Resources::default()
    };
    let mut shape = Shape {
        cpu: MilliCpu(1),
        memory: Bytes(1),
        ..Shape::default()
    };
    for number in 0..CLASSES {
        total.devices.push(DeviceShare {
            id: DeviceId::new(&format!("D-{number}")).expect("a word is a device id"),
            class: class(number),
            milli: 1_000_000,
        });
        shape.devices.push(DeviceWant {
            class: class(number),
            count: 1,
            milli: 1,
        });
    }
    let agent = AgentView {
        overhead: Default::default(),
        free: total.clone(),
        total,
        schedulable: true,
        active: true,
    };
    view.patch(Change::Agent(agent_id(0), Some(agent)));
    let part = 1_000_000_u64
        .checked_div(u64::from(roles.max(1)))
        .unwrap_or(0);
    for number in 0..roles {
        let path = RolePath::new(&format!("role-{number}")).expect("a word is a role path");
        let classes = (0..CLASSES).map(|number| Kind::Device(class(number)));
        let kinds = [Kind::Cpu, Kind::Memory].into_iter().chain(classes);
        let quota = RoleQuota {
            guarantee: kinds.map(|kind| (kind, rng.below(part.max(1)))).collect(),
            ..RoleQuota::default()
        };
        view.patch(Change::Role(path.clone(), Some(RoleView { quota })));
        let framework = framework_in(&path);
        let id = framework_id(number);
        view.patch(Change::Framework(id, Some(framework)));
        let waiting = rng.below(part.saturating_mul(4).max(1));
        let claim = ClaimView {
            role: path,
            shape: shape.clone(),
            remaining: u32::try_from(waiting).unwrap_or(u32::MAX),
            priority: 0,
            rank: Default::default(),
            submitted: 0,
            lasts: None,
            terms: mete_model::Terms::default(),
        };
        let name = ClaimId::new("claim").expect("a word is a claim id");
        view.patch(Change::Claim(id, name, Some(claim)));
    }
    view
}

/// A connected framework in one role, which holds nothing.
#[must_use]
pub fn framework_in(role: &RolePath) -> FrameworkView {
    FrameworkView {
        connected: true,
        plain_offers: false,
        roles: BTreeMap::from([(role.clone(), false)]),
        held: BTreeMap::new(),
        offered: Charge::default(),
        cap_halvings: 0,
        penalties: 0,
    }
}

/// The number of device classes.
const CLASSES: u32 = 8;

fn class(number: u32) -> ClassPath {
    ClassPath::new(&format!("kind-{number}")).expect("a class")
}

fn machine(rng: &mut XorShift) -> AgentView {
    let sizes: [(u64, u64); 4] = [(16, 64), (32, 128), (64, 256), (96, 384)];
    let pick = usize::try_from(rng.below(4)).unwrap_or(0);
    let (cores, memory) = sizes.get(pick).copied().unwrap_or((16, 64));
    let devices = if rng.below(16) == 0 { 8 } else { 0 };
    let total = Resources {
        cpu: MilliCpu(cores.saturating_mul(1000)),
        memory: Bytes(memory.saturating_mul(GIB)),
        disk: Bytes(GIB.saturating_mul(500)),
        devices: (0..devices).map(device).collect(),
        ..Resources::default()
    };
    let mut free = total.clone();
    let part = rng.below(8);
    let share = |amount: u64| amount.saturating_mul(part) >> 3;
    free.cpu.0 = share(total.cpu.0).saturating_add(rng.below(8).saturating_mul(125));
    free.memory.0 = share(total.memory.0).saturating_add(rng.below(64) << 24);
    AgentView {
        overhead: Default::default(),
        total,
        free,
        schedulable: true,
        active: true,
    }
}

fn device(number: u32) -> DeviceShare {
    DeviceShare {
        id: DeviceId::new(&format!("GPU-{number}")).expect("a word is a device id"),
        class: ClassPath::new("gpu/a100").expect("a class"),
        milli: 1000,
    }
}

fn random_shape(rng: &mut XorShift) -> Shape {
    let cpu = [500, 1000, 2000, 4000, 8000];
    let pick = usize::try_from(rng.below(5)).unwrap_or(0);
    let cpu = cpu.get(pick).copied().unwrap_or(500);
    let memory = if rng.below(2) == 0 { 2 } else { 4 };
    let mut shape = Shape {
        cpu: MilliCpu(cpu),
        memory: Bytes(GIB.saturating_mul(memory).saturating_mul(cpu) >> 10),
        ..Shape::default()
    };
    if rng.below(16) == 0 {
        let milli = if rng.below(2) == 0 { 1000 } else { 250 };
        shape.devices.push(DeviceWant {
            class: ClassPath::new("gpu").expect("a class"),
            count: 1,
            milli,
        });
    }
    shape
}

/// Frees half of a random agent, and returns the dirty set.
pub fn one_change(view: &mut View, seed: u64) -> Dirty {
    let agents = u64::try_from(view.agents.len()).unwrap_or(0);
    let number = u32::try_from(XorShift::new(seed).below(agents)).unwrap_or(0);
    let id = agent_id(number);
    let Some(mut agent) = view.agent(id).cloned() else {
        return Dirty::default();
    };
    let half = |amount: u64| amount >> 1;
    agent.free.cpu.0 = agent.free.cpu.0.max(half(agent.total.cpu.0));
    agent.free.memory.0 = agent.free.memory.0.max(half(agent.total.memory.0));
    view.patch(Change::Agent(id, Some(agent)));
    Dirty {
        agents: vec![id],
        ..Dirty::default()
    }
}

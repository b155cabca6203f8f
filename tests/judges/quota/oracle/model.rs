//! A small cluster in the oracle's own terms, and its translation for the master.

use std::collections::BTreeMap;

use mete_model::constraints::{Spread, Together};
use mete_model::quota::{Band, Kind, ReclaimPolicy, RolePatch, RootPatch};
use mete_model::{
    Bytes, Claim, ClaimId, ClaimTerms, Constraints, Device, DeviceShare, DeviceWant, Inventory,
    MilliCpu, Resources, RolePath, Shape, Span,
};

use mete_simulator::scenario::{ScenarioAction, Work};

/// GPUs, CPUs and GiB of memory. A reserve of one kind keeps a share of those after it.
pub(super) type Amounts = [u64; 3];

pub(super) const GPU: usize = 0;
pub(super) const CPU: usize = 1;
pub(super) const MEMORY: usize = 2;

pub(super) fn all_kinds() -> std::ops::Range<usize> {
    0..3
}

/// One whole GPU, CPU and GiB in the master's units.
const UNITS: Amounts = [1000, 1000, 1 << 30];

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) capacity: Amounts,
    pub(super) rack: usize,
    pub(super) tainted: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Role {
    pub(super) path: String,
    pub(super) parent: Option<usize>,
    pub(super) guarantee: [Option<u64>; 3],
    pub(super) limit: [Option<u64>; 3],
    pub(super) reserve: Amounts,
    pub(super) weight: u32,
    pub(super) grace: Span,
    pub(super) strict_owner: bool,
    pub(super) max_band: Band,
}

/// How the tasks of a job lie relative to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Anywhere,
    OneRack,
    PerNode(u32),
    PerRack(u32),
}

#[derive(Clone, Debug)]
pub(super) struct Job {
    pub(super) role: usize,
    pub(super) task: Amounts,
    pub(super) count: u32,
    /// Above one: a gang.
    pub(super) min: u32,
    pub(super) band: Band,
    pub(super) rack: Option<usize>,
    pub(super) tolerates: bool,
    pub(super) layout: Layout,
    pub(super) stops: Span,
    pub(super) hands_back: Option<Span>,
}

/// A change of demand, by job, or of a node's connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Submit(usize),
    FinishOne(usize),
    Cancel(usize),
    Lose(usize),
    Return(usize),
}

#[derive(Clone, Debug)]
pub(super) struct World {
    pub(super) nodes: Vec<Node>,
    /// Parents before their children.
    pub(super) roles: Vec<Role>,
    pub(super) jobs: Vec<Job>,
    pub(super) events: Vec<(Span, Event)>,
    pub(super) reclaim: ReclaimPolicy,
    /// A cluster without a ticket for this long has settled.
    pub(super) quiet: Span,
}

impl World {
    /// A role and its ancestors.
    pub(super) fn path(&self, role: usize) -> impl Iterator<Item = usize> + Clone + '_ {
        std::iter::successors(Some(role), |role| self.roles[*role].parent)
    }

    /// Whether `role` is `top` or below it.
    pub(super) fn is_under(&self, role: usize, top: usize) -> bool {
        self.path(role).any(|role| role == top)
    }

    /// The children of a role, or the roles at the top.
    pub(super) fn children(&self, role: Option<usize>) -> impl Iterator<Item = usize> + '_ {
        (0..self.roles.len()).filter(move |child| self.roles[*child].parent == role)
    }

    /// The configured guarantee, or the children's sum.
    pub(super) fn guarantee(&self, role: usize, kind: usize) -> u64 {
        let sum = || {
            self.children(Some(role))
                .map(|it| self.guarantee(it, kind))
                .sum()
        };
        self.roles[role].guarantee[kind].unwrap_or_else(sum)
    }

    /// The kind by which a role's guarantee can own a job's tasks.
    pub(super) fn lead(&self, role: usize, job: &Job) -> Option<usize> {
        let mut kinds = if job.task[GPU] > 0 {
            GPU..=GPU
        } else {
            CPU..=MEMORY
        };
        kinds.find(|kind| job.task[*kind] > 0 && self.guarantee(role, *kind) > 0)
    }

    /// The roles that protect a task of `victim` against `claimant`: those that do not contain it.
    pub(super) fn branch(
        &self,
        victim: usize,
        claimant: usize,
    ) -> impl Iterator<Item = usize> + Clone + '_ {
        self.path(victim)
            .take_while(move |role| !self.is_under(claimant, *role))
    }

    /// The nodes and roles.
    pub(super) fn setup(&self) -> Vec<ScenarioAction> {
        let mut actions: Vec<ScenarioAction> = self.nodes.iter().enumerate().map(join).collect();
        let roles = self.roles.iter();
        let patches = roles
            .clone()
            .map(|it| (name(&it.path), Some(it.patch(self.reclaim))));
        actions.push(ScenarioAction::Roles {
            roles: patches.collect(),
            root: RootPatch::default(),
            calendar: Default::default(),
        });
        actions
    }

    /// Guarantees all CPUs to one top-level role, and none to the others.
    pub(super) fn give_cpus_to(&self, owner: usize) -> ScenarioAction {
        let cpus: u64 = self.nodes.iter().map(|it| it.capacity[CPU]).sum();
        let roles = self.children(None).map(|role| {
            let amount = (role == owner).then_some(cpus * UNITS[CPU]);
            let patch = RolePatch {
                guarantee: [(Kind::Cpu, amount)].into(),
                ..RolePatch::default()
            };
            (name(&self.roles[role].path), Some(patch))
        });
        ScenarioAction::Roles {
            roles: roles.collect(),
            root: RootPatch::default(),
            calendar: Default::default(),
        }
    }

    pub(super) fn action(&self, event: &Event) -> ScenarioAction {
        match *event {
            Event::Submit(job) => ScenarioAction::Claim(Box::new(self.work(job))),
            Event::FinishOne(job) => ScenarioAction::Finish(claim_id(job), 1),
            Event::Cancel(job) => ScenarioAction::Stop(claim_id(job)),
            Event::Lose(node) => ScenarioAction::Lose(format!("n{node}")),
            Event::Return(node) => ScenarioAction::Return(format!("n{node}")),
        }
    }

    fn work(&self, number: usize) -> Work {
        let job = &self.jobs[number];
        let gpus = DeviceWant {
            class: name("gpu"),
            count: u32::try_from(job.task[GPU]).unwrap_or(0),
            milli: 1000,
        };
        let terms = ClaimTerms {
            min: job.min,
            band: job.band,
            constraints: job.constraints(),
            ..ClaimTerms::default()
        };
        let claim = Claim {
            id: claim_id(number),
            role: name::<RolePath>(&self.roles[job.role].path),
            shape: Shape {
                cpu: MilliCpu(job.task[CPU] * UNITS[CPU]),
                memory: Bytes(job.task[MEMORY] * UNITS[MEMORY]),
                devices: (gpus.count > 0).then_some(gpus).into_iter().collect(),
                ..Shape::default()
            },
            count: job.count,
            priority: 0,
            labels: BTreeMap::new(),
            expected_runtime: None,
            terms: terms.into(),
        };
        Work {
            claim,
            runs: Span::ZERO,
            time_limit: None,
            stops: job.stops,
            hands_back: job.hands_back,
            cost: None,
        }
    }
}

impl Role {
    fn patch(&self, reclaim: ReclaimPolicy) -> RolePatch {
        let kinds = [Kind::Device(name("gpu")), Kind::Cpu, Kind::Memory];
        let patch = |amounts: [Option<u64>; 3]| {
            let set =
                all_kinds().filter_map(|k| Some((kinds[k].clone(), Some(amounts[k]? * UNITS[k]))));
            set.collect()
        };
        RolePatch {
            guarantee: patch(self.guarantee),
            limit: patch(self.limit),
            reserve: patch(self.reserve.map(|amount| (amount > 0).then_some(amount))),
            weight_milli: Some(self.weight * 1000),
            grace: Some(self.grace),
            strict_owner: Some(self.strict_owner),
            reclaim: Some(reclaim),
            max_band: Some(self.max_band),
            // Backfill reservations hold idle capacity back, and have their own tests.
            starve_after: Some(Span::days(1)),
            ..RolePatch::default()
        }
    }
}

impl Job {
    fn constraints(&self) -> Constraints {
        let spread = |label: &str, max| {
            let label = label.to_owned();
            Some(Spread { label, most: max })
        };
        let together = (self.layout == Layout::OneRack).then(|| name::<Together>("rack"));
        Constraints {
            nodes: self
                .rack
                .iter()
                .map(|rack| name(&format!("rack={rack}")))
                .collect(),
            tolerates: self
                .tolerates
                .then(|| name("special"))
                .into_iter()
                .collect(),
            together: together.into_iter().collect(),
            spread: match self.layout {
                Layout::PerNode(max) => spread("node", max),
                Layout::PerRack(max) => spread("rack", max),
                Layout::Anywhere | Layout::OneRack => None,
            },
            ..Constraints::default()
        }
    }
}

fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a generated name is valid")
}

fn claim_id(job: usize) -> ClaimId {
    name(&format!("j{job}"))
}

/// The index in the name of a job or node.
pub(super) fn index(name: &str) -> usize {
    name[1..]
        .parse()
        .expect("a generated name ends in its index")
}

fn join((number, node): (usize, &Node)) -> ScenarioAction {
    let devices: Vec<Device> = (0..node.capacity[GPU])
        .map(|gpu| Device {
            id: name(&format!("gpu-{gpu}")),
            class: name("gpu"),
            attributes: BTreeMap::new(),
            healthy: true,
        })
        .collect();
    let shares = devices.iter().map(|device| DeviceShare {
        id: device.id.clone(),
        class: device.class.clone(),
        milli: 1000,
    });
    let mut labels = BTreeMap::from([("rack".to_owned(), node.rack.to_string())]);
    labels.extend(
        node.tainted
            .then(|| ("taint/special".to_owned(), String::new())),
    );
    let inventory = Inventory {
        total: Resources {
            cpu: MilliCpu(node.capacity[CPU] * UNITS[CPU]),
            memory: Bytes(node.capacity[MEMORY] * UNITS[MEMORY]),
            devices: shares.collect(),
            ..Resources::default()
        },
        devices,
        labels,
        ..Inventory::default()
    };
    ScenarioAction::Join {
        node: format!("n{number}"),
        inventory: Box::new(inventory),
    }
}

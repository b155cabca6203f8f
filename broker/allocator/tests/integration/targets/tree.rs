//! Builders for a role tree on one large agent.

use std::collections::BTreeMap;

use mete_allocator::reference::{agent_id, framework_id};
use mete_allocator::{Change, FrameworkView, RoleView, Targets, View, targets};
use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{
    Bytes, ClaimId, ClassPath, DeviceId, DeviceShare, DeviceWant, MilliCpu, Resources, RolePath,
    Shape,
};

use crate::support::{claim_view, cpu_shape, framework_in, idle_agent};

/// One role's quota, usage and waiting demand, in units of one kind.
#[derive(Clone, Debug)]
pub(crate) struct Role {
    pub(crate) path: String,
    pub(crate) quota: RoleQuota,
    pub(crate) held: u64,
    pub(crate) waiting: u32,
    pub(crate) kind: Kind,
    pub(crate) penalties: u32,
}

pub(crate) fn role(path: &str, waiting: u32) -> Role {
    Role {
        path: path.to_owned(),
        quota: RoleQuota::default(),
        held: 0,
        waiting,
        kind: Kind::Cpu,
        penalties: 0,
    }
}

impl Role {
    pub(crate) fn of(mut self, kind: &str) -> Self {
        self.kind = kind.parse().unwrap();
        self
    }

    pub(crate) fn holds(mut self, held: u64) -> Self {
        self.held = held;
        self
    }

    pub(crate) fn owns(self, guarantee: u64) -> Self {
        let kind = self.kind.clone();
        self.owns_of(&kind, guarantee)
    }

    pub(crate) fn owns_of(mut self, kind: &Kind, guarantee: u64) -> Self {
        self.quota.guarantee.insert(kind.clone(), guarantee);
        self
    }

    pub(crate) fn reserves(mut self, reserve: u64) -> Self {
        self.quota.reserve.insert(self.kind.clone(), reserve);
        self
    }

    pub(crate) fn limited(mut self, limit: u64) -> Self {
        self.quota.limit.insert(self.kind.clone(), limit);
        self
    }

    pub(crate) fn weighs(mut self, milli: u32) -> Self {
        self.quota.weight_milli = milli;
        self
    }

    pub(crate) fn penalized(mut self, penalties: u32) -> Self {
        self.penalties = penalties;
        self
    }

    pub(crate) fn tier(mut self, tier: i32) -> Self {
        self.quota.tier = tier;
        self
    }
}

/// One unit of a kind; devices are counted in thousandths, so that a unit is one of them.
fn unit(kind: &Kind) -> Shape {
    match kind {
        Kind::Cpu => cpu_shape(1),
        Kind::Memory => Shape {
            memory: Bytes(1),
            ..Shape::default()
        },
        Kind::Device(class) => Shape {
            devices: vec![DeviceWant {
                class: class.clone(),
                count: 1,
                milli: 1,
            }],
            ..Shape::default()
        },
        Kind::Disk | Kind::PinnedCpu | Kind::Counted(_) => panic!("no unit of {kind}"),
    }
}

pub(crate) fn charge(kind: &Kind, amount: u64) -> Charge {
    let unit = Charge::of_shape(&unit(kind));
    unit.iter()
        .map(|(kind, one)| (kind.clone(), one * amount))
        .collect()
}

/// One agent with `amount` of CPU and memory, and these thousandths of devices by class.
pub(crate) fn cluster(amount: u64, classes: &[(&str, u32)], roles: &[Role]) -> View {
    let mut view = View::new();
    let mut total = Resources {
        cpu: MilliCpu(amount),
        memory: Bytes(amount),
        ..Resources::default()
    };
    for (class, milli) in classes {
        total.devices.push(DeviceShare {
            id: DeviceId::new(&class.replace('/', "-")).unwrap(),
            class: ClassPath::new(class).unwrap(),
            milli: *milli,
        });
    }
    let agent = idle_agent(total);
    view.patch(Change::Agent(agent_id(0), Some(agent)));
    for (at, role) in (0..).zip(roles) {
        let path = RolePath::new(&role.path).unwrap();
        let quota = role.quota.clone();
        view.patch(Change::Role(path.clone(), Some(RoleView { quota })));
        let framework = FrameworkView {
            held: BTreeMap::from([(path.clone(), charge(&role.kind, role.held))]),
            penalties: role.penalties,
            ..framework_in(&path)
        };
        view.patch(Change::Framework(framework_id(at), Some(framework)));
        let claim = claim_view(path, unit(&role.kind), role.waiting);
        let id = ClaimId::new("claim").unwrap();
        view.patch(Change::Claim(framework_id(at), id, Some(claim)));
    }
    view
}

pub(crate) fn target(targets: &Targets, path: &str, kind: &str) -> u64 {
    let role = &targets.roles[&RolePath::new(path).unwrap()];
    role.target.get(&kind.parse().unwrap())
}

pub(crate) fn owned(targets: &Targets, path: &str, kind: &str) -> u64 {
    let role = &targets.roles[&RolePath::new(path).unwrap()];
    role.owned.get(&kind.parse().unwrap())
}

/// The targets of these roles, in order, on `amount` of CPU.
pub(crate) fn divided(amount: u64, roles: &[Role]) -> Vec<u64> {
    let targets = targets(&cluster(amount, &[], roles));
    let of = |role: &Role| target(&targets, &role.path, "cpu");
    roles.iter().map(of).collect()
}

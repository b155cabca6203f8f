//! Tests of the site policy. This file has what they share.

use std::sync::Arc;

use mete_sdk::model::{Bytes, ClassPath, DeviceId, DeviceShare, MilliCpu};

use super::*;
use crate::admission::{Admission, Waived};
use crate::allocation::inventory::Node;
use crate::job::input::Input;
use crate::queue::{Alteration, Requester};
use crate::refused::Refused;

mod admission;
mod changes;
mod claims;
mod components;
mod layouts;
mod pauses;
mod queued;
mod roles;

const HOUR: u64 = 3_600_000;
const GIB: u64 = 1 << 30;

/// A queue under a policy, with the nodes `s1` to `s4` (4 CPUs), `b1`, `b2` (16) and `g1` (8, and
/// 2 GPUs). Each has 4 GiB per CPU.
struct Site {
    queue: Queue,
    nodes: Vec<Node>,
    groups: Vec<String>,
    notes: Vec<String>,
}

fn node(name: &str, cpus: u64, gpus: u32) -> Node {
    let devices = (0..gpus).map(|index| DeviceShare {
        id: DeviceId::new(&format!("gpu{index}")).expect("an id"),
        class: ClassPath::new("gpu/a100").expect("a class"),
        milli: 1000,
    });
    let total = Resources {
        cpu: MilliCpu(cpus * 1000),
        memory: Bytes(cpus * 4 * GIB),
        devices: devices.collect(),
        ..Resources::default()
    };
    Node {
        name: name.to_owned(),
        labels: [("node".to_owned(), name.to_owned())].into(),
        free: total.clone(),
        total,
        is_ready: true,
        ..Node::default()
    }
}

/// A job of `u1` with one CPU.
fn own(partition: &str) -> wire::JobSpec {
    wire::JobSpec {
        user: "u1".to_owned(),
        partition: partition.to_owned(),
        shape: cpu_shape(1000),
        ..spec("", 0)
    }
}

/// [`own`] with some fields changed.
macro_rules! job {
    ($partition:literal $(, $field:ident: $value:expr)*) => {
        wire::JobSpec { $($field: $value,)* ..own($partition) }
    };
}

/// A job as `sbatch` submits it.
macro_rules! sbatch {
    ($partition:literal $(, $field:ident: $value:expr)*) => {
        wire::JobSpec {
            slurm: Some(wire::SlurmRequest {
                partition: $partition.to_owned(),
                $($field: $value,)*
                ..wire::SlurmRequest::default()
            }),
            shape: None,
            ..own("")
        }
    };
}

use {job, sbatch};

/// The facts of a refusal by the policy, or else its message, or `ok`.
fn outcome<T>(result: Result<T, Refused>) -> String {
    match result {
        Ok(_) => "ok".to_owned(),
        Err(refused) if refused.code != Code::Policy => refused.detail,
        Err(refused) => {
            let facts = refused.facts.into_iter().map(|it| it.1);
            facts
                .filter(|it| !it.is_empty())
                .collect::<Vec<_>>()
                .join(" ")
        }
    }
}

impl Site {
    fn new(policy: &str) -> Self {
        let small = (1..=4).map(|it| node(&format!("s{it}"), 4, 0));
        let others = [node("b1", 16, 0), node("b2", 16, 0), node("g1", 8, 2)];
        let mut site = Self {
            queue: Queue::new(),
            nodes: others.into_iter().chain(small).collect(),
            groups: Vec::new(),
            notes: Vec::new(),
        };
        site.apply(policy);
        site
    }

    fn apply(&mut self, policy: &str) {
        let policy = mete_client::policy::parse(policy).expect("a policy").policy;
        self.queue.set_policy(Arc::new(policy));
        self.queue.tick(NOW);
    }

    fn submit_with(&mut self, mut spec: wire::JobSpec, input: Input) -> Result<String, Refused> {
        self.queue.join_session(&mut spec, &input)?;
        let admission = Admission {
            policy: self.queue.policy.current(),
            groups: &self.groups,
            nodes: &self.nodes,
            waived: Waived::default(),
            check_queued: &|rules, spec, elements| {
                self.queue.policy.check_queued(rules, spec, elements)
            },
        };
        self.notes = admission.admit(&mut spec)?;
        let submitted = self.queue.submit_with(spec, input, String::new(), NOW)?;
        Ok(submitted.name)
    }

    fn submit(&mut self, spec: wire::JobSpec) -> String {
        self.submit_with(spec, Input::default()).expect("a job")
    }

    fn outcome(&mut self, spec: wire::JobSpec) -> String {
        outcome(self.submit_with(spec, Input::default()))
    }

    /// The spec of a job as it is stored.
    fn admitted(&mut self, spec: wire::JobSpec) -> wire::JobSpec {
        let name = self.submit(spec);
        self.job(&name).spec.clone()
    }

    fn job(&self, name: &str) -> &Job {
        self.queue.find(name).expect("the job")
    }

    fn start_in(&mut self, name: &str, partition: &str) -> crate::launch::Start {
        let attempt = Attempt {
            partition: partition.to_owned(),
            ..Attempt::default()
        };
        self.queue.start_next(name, attempt).expect("an element")
    }

    fn alter(&mut self, caller: &mete_client::Caller, job: &str, what: &Alteration) -> String {
        let requester = Requester {
            caller: caller.clone(),
            groups: [("u1".to_owned(), self.groups.clone())].into(),
            nodes: self.nodes.clone().into(),
            ..Requester::default()
        };
        let dry = outcome(self.queue.alter_as(&requester, job, what, true, NOW));
        let real = outcome(self.queue.alter_as(&requester, job, what, false, NOW));
        assert_eq!(dry, real, "a dry run agrees");
        self.queue.tick(NOW);
        real
    }
}

fn shape(cpus: u64, gib: u64, gpus: u32) -> Option<types::Shape> {
    let gpu = types::DeviceWant {
        class: "gpu".to_owned(),
        count: gpus,
        milli: 1000,
    };
    Some(types::Shape {
        cpu_milli: cpus * 1000,
        memory_bytes: gib * GIB,
        devices: (gpus > 0).then_some(gpu).into_iter().collect(),
        ..types::Shape::default()
    })
}

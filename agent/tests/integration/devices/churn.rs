//! Checks that no device is given to two runs while agents crash and devices come and go.

use std::collections::{BTreeMap, BTreeSet};

use mete_agent::checkpoint;
use mete_agent::checkpoint::records::{Folded, allocations_entry, to_entry};
use mete_agent::core::{
    Action, AgentCore, Ending, Event, Found, FoundState, KillTask, RunEnd, RunKey, StartTask,
};
use mete_model::{
    AgentId, Code, Device, FrameworkId, Inventory, Resources, RunId, TaskId, Timestamp,
};
use mete_proto::internal::v1::DeviceAllocation;
use proptest::prelude::*;

use super::shares;

const DEVICES: [&str; 3] = ["a.com/gpu/0", "a.com/gpu/1", "a.com/gpu/2"];

#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// A run with these devices, whether they are free or not.
    Start(u8, Vec<usize>),
    Kill(u8),
    /// The master has forgotten it: its devices may be granted again at once.
    Discard(u8),
    /// The n-th run that lives ends.
    End(usize),
    /// Only these are offered now; the others are removed or their plugin is disconnected.
    Offer(Vec<usize>, bool),
    /// The agent dies and comes back.
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let some = || proptest::sample::subsequence(vec![0, 1, 2], 0..=3);
    let step = prop_oneof![
        4 => (0..12_u8, some()).prop_map(|(run, devices)| Step::Start(run, devices)),
        1 => (0..12_u8).prop_map(Step::Kill),
        2 => (0..12_u8).prop_map(Step::Discard),
        4 => (0..6_usize).prop_map(Step::End),
        1 => (some(), any::<bool>()).prop_map(|(devices, removed)| Step::Offer(devices, removed)),
        1 => Just(Step::Restart),
    ];
    proptest::collection::vec(step, 1..80)
}

fn inventory(offered: &[usize], others_removed: bool) -> Inventory {
    let offered: Vec<&str> = offered
        .iter()
        .filter_map(|at| DEVICES.get(*at).copied())
        .collect();
    let listed = if others_removed {
        offered.clone()
    } else {
        DEVICES.to_vec()
    };
    let device = |share: mete_model::DeviceShare| Device {
        healthy: offered.contains(&share.id.as_str()),
        id: share.id,
        class: share.class,
        attributes: [("resource".to_owned(), "a.com/gpu".to_owned())].into(),
    };
    Inventory {
        total: Resources {
            devices: shares(&offered),
            ..Resources::default()
        },
        devices: shares(&listed).into_iter().map(device).collect(),
        ..Inventory::default()
    }
}

fn key(run: u8) -> RunKey {
    let task = TaskId::new(&format!("t{run}")).expect("a name");
    RunKey {
        framework: FrameworkId(uuid(7)),
        run: RunId::new(task, 1),
    }
}

fn uuid(number: u128) -> uuid::Uuid {
    uuid::Uuid::from_u128(number)
}

fn start(run: u8, devices: &[usize]) -> StartTask {
    let ids: Vec<&str> = devices
        .iter()
        .filter_map(|at| DEVICES.get(*at).copied())
        .collect();
    StartTask {
        resources: Resources {
            devices: shares(&ids),
            ..Resources::default()
        },
        ..StartTask::bare(key(run))
    }
}

/// A host that executes an agent's actions and outlives it.
pub(crate) struct World {
    pub(crate) core: AgentCore,
    disk: Vec<checkpoint::Record>,
    /// The live runs and their devices.
    live: BTreeMap<RunKey, StartTask>,
    now: u64,
}

impl World {
    pub(crate) fn begin() -> Self {
        let mut world = Self {
            core: AgentCore::new(inventory(&[0, 1, 2], false)),
            disk: Vec::new(),
            live: BTreeMap::new(),
            now: 1,
        };
        world.welcome();
        world
    }

    fn welcome(&mut self) {
        let agent = AgentId(uuid(3));
        let discard = Vec::new();
        self.event(Event::Welcome { agent, discard });
    }

    fn event(&mut self, event: Event) {
        self.now += 1;
        let actions = self.core.step(event, Timestamp(self.now));
        self.execute(actions);
    }

    fn execute(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Record(record) => self.disk.push(to_entry(&record).to_record()),
                Action::Prepare(start) => {
                    let before = self.live.insert(start.key.clone(), *start);
                    assert!(before.is_none(), "it runs already: {before:?}");
                }
                Action::Adopt(key) => assert!(self.live.contains_key(&key), "{key} is not there"),
                Action::Open(_)
                | Action::Resize { .. }
                | Action::Pause(..)
                | Action::Reclaims(_)
                | Action::Stop { .. }
                | Action::Release(_)
                | Action::Send(_)
                | Action::SendInventory(_) => {}
            }
            self.check();
        }
    }

    /// Compares the live runs with the ledger and the checkpoint.
    fn check(&self) {
        let mut used = BTreeSet::new();
        for share in self
            .live
            .values()
            .flat_map(|start| &start.resources.devices)
        {
            assert!(used.insert(&share.id), "{} has two runs", share.id);
        }
        let rows = self.core.ledger();
        let started = rows
            .iter()
            .filter(|row| !row.waits && !row.phase.is_terminal());
        let mut granted = BTreeSet::new();
        for share in started.flat_map(|row| &row.resources.devices) {
            assert!(granted.insert(&share.id), "{} has two grants", share.id);
        }
    }

    fn restart(&mut self) {
        let offered = self.core.inventory().clone();
        self.core = AgentCore::new(offered);
        let found = self.live.values().map(|start| Found {
            key: start.key.clone(),
            start: Some(start.clone()),
            state: FoundState::Adoptable,
        });
        let recorded = Folded::of(&self.disk).runs();
        let actions = self
            .core
            .restore(recorded, found.collect(), false, Timestamp(self.now));
        self.execute(actions);
        self.welcome();
    }

    pub(crate) fn step(&mut self, step: Step) {
        match step {
            Step::Start(run, devices) => self.event(Event::Start(Box::new(start(run, &devices)))),
            Step::Kill(run) => self.event(Event::Kill(KillTask {
                key: key(run),
                grace: None,
                reason: Code::KilledByOperator,
            })),
            Step::Discard(run) => self.event(Event::Discard(key(run))),
            Step::End(which) => {
                let Some(key) = self.live.keys().nth(which).cloned() else {
                    return;
                };
                self.live.remove(&key);
                let end = RunEnd::bare(Ending::Code(0));
                self.event(Event::Ended { key, end });
            }
            Step::Offer(devices, removed) => {
                self.event(Event::Inventory(Box::new(inventory(&devices, removed))));
            }
            Step::Restart => self.restart(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn device_has_at_most_one_holder(steps in steps()) {
        let mut world = World::begin();
        for step in steps {
            world.step(step);
        }
    }
}

#[test]
fn allocations_survive_compaction() {
    let allocation = DeviceAllocation {
        resource: "a.com/gpu".to_owned(),
        ids: vec!["0".to_owned()],
        reply: vec![1, 2, 3].into(),
    };
    let mut world = World::begin();
    world.step(Step::Start(1, vec![0]));
    let keep = |key: &RunKey| allocations_entry(key, vec![allocation.clone()]).to_record();
    world.disk.extend([keep(&key(1)), keep(&key(2))]);
    let folded = Folded::of(&world.disk);
    let folded = Folded::of(&folded.live_records());
    assert_eq!(
        folded.allocations(&key(1)),
        std::slice::from_ref(&allocation)
    );
    assert!(
        folded.allocations(&key(2)).is_empty(),
        "there is no such run"
    );
    world.step(Step::End(0));
    let folded = Folded::of(&world.disk);
    assert!(folded.allocations(&key(1)).is_empty(), "it is over");
}

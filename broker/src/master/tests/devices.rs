//! Contended devices: with grants in flight on three masters, across a failover, and in a gang.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::device::WHOLE;
use mete_model::{ClaimTerms, Code, Device, DeviceShare, DeviceWant, NodeKey, OfferId, Resources};
use mete_proto::framework::v1 as wire;
use mete_state::command::HeldRun;
use mete_state::{Caller, State};
use tokio::sync::oneshot;

use super::trio::{NODES, Trio};
use super::world::*;
use crate::event::Event;
use crate::request::{AcceptLaunch, FrameworkAction, Grant, Refusal, Reply, Request};

type Answer = oneshot::Receiver<Result<Reply, Refusal>>;

fn gpu(number: usize) -> DeviceShare {
    DeviceShare {
        id: format!("gpu-{number:03}").parse().unwrap(),
        class: "gpu".parse().unwrap(),
        milli: WHOLE,
    }
}

fn with(devices: impl IntoIterator<Item = usize>) -> Resources {
    Resources {
        devices: devices.into_iter().map(gpu).collect(),
        ..cpu(10)
    }
}

/// Gives an agent this number of devices.
fn add_devices(inventory: &mut mete_model::Inventory, count: usize) {
    inventory.total.devices = (0..count).map(gpu).collect();
    let described = (0..count).map(gpu).map(|share| Device {
        id: share.id,
        class: share.class,
        attributes: BTreeMap::new(),
        healthy: true,
    });
    inventory.devices = described.collect();
}

/// Three masters, one agent with a hundred devices, and frameworks that take them by name.
struct Race {
    trio: Trio,
    /// Only makes hellos and subscriptions.
    factory: World,
    leader: u64,
    callers: Vec<Caller>,
    /// By task: its device, and the answer.
    requests: BTreeMap<String, (usize, Answer)>,
}

impl Race {
    fn new(frameworks: usize) -> Self {
        let mut trio = Trio::new();
        trio.write_for(300);
        let mut race = Self {
            leader: trio.leader().unwrap(),
            trio,
            factory: World::new(),
            callers: Vec::new(),
            requests: BTreeMap::new(),
        };
        race.call(Request::operator(set_role("a", None)));
        race.connect(frameworks);
        race
    }

    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.trio.master(self.leader).read_state(read)
    }

    fn call(&mut self, request: Request) -> Answer {
        let (reply, answer) = oneshot::channel();
        self.trio
            .deliver(self.leader, Event::Call { request, reply });
        answer
    }

    fn settle(&mut self) {
        (0..20).for_each(|_| self.trio.turn());
    }

    /// Connects the agent and the frameworks to the leader.
    fn connect(&mut self, frameworks: usize) {
        self.settle();
        let held = self.read(|state| {
            let runs = state.agents().flat_map(|agent| state.runs_on(agent.id));
            let held = runs.map(|run| HeldRun {
                framework: run.framework,
                run: run.id.clone(),
                phase: run.phase,
                last_sequence: run.sequence,
            });
            held.collect()
        });
        let key = NodeKey(uuid::Uuid::from_u128(7));
        let mut event = self.factory.hello(key, "n1", 64_000, held).event;
        if let Event::AgentHello { hello, .. } = &mut event {
            add_devices(&mut hello.inventory, 100);
        }
        self.trio.deliver(self.leader, event);
        let answers = (0..frameworks).map(|number| {
            let (reply, answer) = oneshot::channel();
            let subscription = self.factory.subscription(&format!("f{number}"), &["a"], 0);
            self.trio.deliver(self.leader, subscription.event(reply));
            answer
        });
        let answers: Vec<_> = answers.collect();
        self.settle();
        let callers = answers.into_iter().map(|mut answer| {
            let framework = answer.try_recv().unwrap().unwrap();
            let incarnation = self.read(|state| state.framework(framework).unwrap().incarnation);
            Caller {
                framework,
                incarnation,
                call: 0,
                answered: 0,
            }
        });
        self.callers = callers.collect();
    }

    fn send_call(&mut self, framework: usize, device: usize) {
        let task = format!("t{}", self.requests.len());
        let action = FrameworkAction::Grant(Grant {
            role: role("a"),
            launches: vec![AcceptLaunch {
                claim: None,
                agent: self.read(|state| state.agents().next().map(|agent| agent.id)),
                resources: with([device]),
                ..launch(&task, "none", 0)
            }],
            each_alone: false,
            topology_epochs: BTreeMap::new(),
        });
        self.callers[framework].call += 1;
        let caller = self.callers[framework];
        let answer = self.call(Request::Framework { caller, action });
        self.requests.insert(task, (device, answer));
    }

    /// Isolates the leader, with its commands in flight, until another one is elected.
    fn change_leader(&mut self) {
        let old = self.leader;
        self.trio.cut_off(old);
        let is_leader = |trio: &Trio, node| trio.master(node).leader().is_some();
        self.trio.until("another leads", |trio| {
            !is_leader(trio, old) && trio.leader().is_some()
        });
        self.trio.join_all();
        self.leader = self.trio.leader().unwrap();
        self.connect(self.callers.len());
    }

    /// Checks that each requested device has one holder on all masters, that only the holder's
    /// grant succeeded, and that each refusal names the device. Returns the reply codes.
    fn check_holders(mut self) -> BTreeSet<Option<Code>> {
        self.settle();
        let holders = |state: &State| {
            let mut holders = BTreeMap::new();
            for run in state.agents().flat_map(|agent| state.runs_on(agent.id)) {
                let device = run.resources.devices[0].id.clone();
                assert_eq!(holders.insert(device, run.id.task.to_string()), None);
            }
            holders
        };
        let [holders, others @ ..] = NODES.map(|node| self.trio.master(node).read_state(holders));
        assert!(others.iter().all(|other| *other == holders));
        let codes = self
            .requests
            .into_iter()
            .map(|(task, (device, mut answer))| {
                let id = gpu(device).id;
                let has_it = holders[&id] == task;
                // An isolated leader does not know the outcome.
                let verdict = launched(Ok(answer.try_recv().unwrap().ok()?)).remove(0);
                assert_eq!(verdict.code == Code::Ok, has_it, "{task}: {verdict:?}");
                assert!(
                    has_it || verdict.detail.contains(id.as_str()),
                    "{verdict:?}"
                );
                Some(verdict.code)
            });
        codes.collect()
    }
}

/// Granted, refused because of a grant in flight, refused by the ledger, and lost with a leader.
fn every_outcome() -> BTreeSet<Option<Code>> {
    let expected = [Code::Ok, Code::NamesOffered, Code::NamesTaken];
    expected.into_iter().map(Some).chain([None]).collect()
}

/// Eight frameworks make two thousand grants while the leader changes.
#[test]
fn contended_devices_are_granted_once() {
    let mut race = Race::new(8);
    for turn in 0..250 {
        // Ten devices are contended at a time, so that some are free under every leader.
        for framework in 0..8 {
            race.send_call(framework, turn / 25 * 10 + (turn + framework / 2) % 10);
        }
        race.trio.turn();
        if [25, 76, 127, 178].contains(&turn) {
            race.change_leader();
        }
    }
    assert_eq!(race.check_holders(), every_outcome());
}

/// Interleaves two grants with the loss of the leader.
#[test]
fn device_has_one_holder_across_failover() {
    let mut seen = BTreeSet::new();
    for (second, cut) in (0..5).flat_map(|second| (0..8).map(move |cut| (second, cut))) {
        let mut race = Race::new(3);
        race.send_call(0, 0);
        for turn in 0..8 {
            if turn == second {
                race.send_call(1, 0);
            }
            if turn == cut {
                race.trio.cut_off(race.leader);
            }
            race.trio.turn();
        }
        race.change_leader();
        race.send_call(2, 0);
        seen.extend(race.check_holders());
    }
    assert_eq!(seen, every_outcome());
}

#[test]
fn failed_gang_attempts_leak_no_devices() {
    let mut world = World::new();
    world.pass(1000);
    let mut agents: Vec<Agent> = (0..16)
        .map(|it| world.agent(&format!("n{it}"), 1000))
        .collect();
    for agent in &agents {
        let mut inventory = Box::new(mete_model::Inventory {
            total: cpu(1000),
            boot_id: "boot".to_owned(),
            ..mete_model::Inventory::default()
        });
        add_devices(&mut inventory, 4);
        let link = agent.link;
        world.step(vec![Event::AgentInventory { link, inventory }]);
    }
    let mut agents: Vec<&mut Agent> = agents.iter_mut().collect();
    let mut framework = world.framework("f", &["a"]);
    let mut gang = claim("c", "a", 10, 16);
    let (class, count, milli) = (gpu(0).class, 4, WHOLE);
    gang.shape.devices = vec![DeviceWant {
        class,
        count,
        milli,
    }];
    gang.terms = ClaimTerms {
        min: 16,
        ..ClaimTerms::default()
    }
    .into();
    world.demand(&mut framework, vec![gang]);
    let on = |(id, offer): &(OfferId, wire::Offer)| AcceptLaunch {
        agent: offer.agent_id.parse().ok(),
        resources: with(0..4),
        ..launch(&format!("t{}", id.number), "c", 0)
    };
    for attempt in 0..=30 {
        // It needs every device: no bundle comes while anything of an earlier one is held.
        let offers = (0..300).find_map(|_| {
            world.second(&mut agents);
            Some(framework.offers()).filter(|offers| !offers.is_empty())
        });
        let offers = offers.unwrap_or_else(|| panic!("no offer for attempt {attempt}"));
        let mut launches: Vec<AcceptLaunch> = offers.iter().map(on).collect();
        assert_eq!(launches.len(), 16);
        match attempt % 3 {
            _ if attempt == 30 => {}
            0 => launches.truncate(15),
            1 => launches[15].resources = with(1..5),
            // The offers lapse.
            _ => continue,
        }
        let verdicts = world.accept(&mut framework, &[offers[0].0], launches);
        let granted = verdicts.iter().filter(|it| it.code == Code::Ok).count();
        assert_eq!(granted, if attempt == 30 { 16 } else { 0 }, "{verdicts:?}");
    }
    assert!(world.leader().book().is_empty());
}

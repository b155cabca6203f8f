//! On any input, the loop continues, every call is answered, and all invariants hold.
//!
//! `METE_LONG=1` makes ten million calls; `METE_SEED=n` repeats a flood.

use mete_model::{Code, FrameworkId, NodeKey, OfferId, Resources, Span, TaskPhase};
use mete_state::command::{FrameworkSettings, HeldRun, StoreDelete, StorePut};
use mete_state::{Caller, Command};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use tokio::sync::oneshot;

use super::world::*;
use crate::event::{Event, LinkId, PeerEvent, PeerHealth, StreamId};
use crate::request::{Accept, FrameworkAction, Refusal, Refuse, Reply, Request};

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..5_u64, Just(u64::MAX), Just(u64::MAX - 1), any::<u64>()]
}

fn framework_id() -> impl Strategy<Value = FrameworkId> {
    any::<u128>().prop_map(|bits| FrameworkId(uuid::Uuid::from_u128(bits)))
}

fn odd_offer() -> impl Strategy<Value = OfferId> {
    (number(), number()).prop_map(|(term, number)| OfferId { term, number })
}

fn odd_resources() -> impl Strategy<Value = Resources> {
    (number(), number()).prop_map(|(cpu_milli, memory)| Resources {
        cpu: mete_model::MilliCpu(cpu_milli),
        memory: mete_model::Bytes(memory),
        ..Resources::default()
    })
}

fn action() -> impl Strategy<Value = FrameworkAction> {
    let run_name = prop_oneof![Just("t1"), Just("t2"), Just("never")];
    let runs = prop::collection::vec(run_name, 0..3)
        .prop_map(|names| names.into_iter().map(run).collect::<Vec<_>>());
    let offers = || prop::collection::vec(odd_offer(), 0..4);
    prop_oneof![
        (number(), 0..3_u32, number()).prop_map(|(version, count, milli)| {
            FrameworkAction::UpdateDemand {
                version,
                upsert: vec![claim("c", "a", milli.min(1 << 52), count)],
                remove: Vec::new(),
            }
        }),
        (offers(), odd_resources(), any::<bool>()).prop_map(|(offers, resources, each)| {
            let mut one = launch("t1", "c", 1);
            one.resources = resources;
            FrameworkAction::Accept(Accept {
                offers,
                launches: vec![one],
                each_alone: each,
                unused_reason: "odd".to_owned(),
                unused_refuse: Some(Refuse::UntilDemandChanges),
            })
        }),
        (offers(), number()).prop_map(|(offers, milliseconds)| FrameworkAction::Decline {
            offers,
            reason: String::new(),
            refuse: Refuse::from_milliseconds(milliseconds),
        }),
        any::<bool>().prop_map(|suppressed| FrameworkAction::Suppress {
            roles: vec![role("nowhere")],
            suppressed,
        }),
        Just(FrameworkAction::UpdateFramework {
            settings: FrameworkSettings::default(),
        }),
        (runs, number()).prop_map(|(runs, grace)| FrameworkAction::Kill {
            runs,
            grace: Some(Span(grace)),
            reason: String::new(),
        }),
        number().prop_map(|sequence| FrameworkAction::Acknowledge {
            items: vec![(run("t1"), sequence)],
        }),
        (number(), 0..3_usize).prop_map(|(expected, size)| FrameworkAction::WriteStore {
            puts: vec![StorePut {
                key: vec![1; size],
                value: Vec::new(),
                expected: Some(expected),
            }],
            deletes: vec![StoreDelete {
                key: vec![2],
                expected: None,
            }],
        }),
        Just(FrameworkAction::Read),
    ]
}

fn operator_request() -> impl Strategy<Value = Request> {
    let remove_role = |name: &str| {
        let (path, actor) = (role(name), actor());
        Request::operator(Command::RemoveRole { path, actor })
    };
    prop_oneof![
        Just(remove_role("a")),
        Just(remove_role("none")),
        any::<u32>().prop_map(|weight| Request::operator(set_role("a", Some(weight)))),
        framework_id().prop_map(|framework| {
            let actor = actor();
            Request::operator(Command::RemoveFramework { framework, actor })
        }),
        (framework_id(), number()).prop_map(|(framework, grace)| {
            Request::operator(Command::KillByOperator {
                runs: vec![(framework, run("t1"))],
                grace: Some(Span(grace)),
                reason: String::new(),
                actor: actor(),
            })
        }),
        odd_offer().prop_map(|offer| Request::RescindOffers {
            offers: vec![offer],
            dry_run: false,
        }),
        any::<u128>().prop_map(|bits| {
            let (agent, actor) = (mete_model::AgentId(uuid::Uuid::from_u128(bits)), actor());
            Request::operator(Command::RemoveAgent { agent, actor })
        }),
    ]
}

fn assert_sound_and_working(world: &mut World) {
    let broken = world.read(mete_state::invariants::check);
    assert!(broken.is_empty(), "{broken:?}");
    assert_eq!(world.leader().counters().quarantined, 0);
    world.set_role("after");
    let after = world
        .try_subscribe("after", &["after"], 0)
        .map(|framework| framework.id);
    assert!(after.is_ok(), "{after:?}");
}

/// The number of calls in one flood, and the maximum in flight.
const CALLS: (u64, usize) = (12_000, 2_000);

/// Inputs other than calls: invalid agent reports, unknown framework processes, and frames from
/// unknown masters.
#[derive(Clone, Debug)]
enum Odd {
    Hello(u128, u64, Vec<(FrameworkId, TaskPhase, u64)>),
    Subscribe(&'static str, u64, u64),
    Inventory(LinkId, u64),
    Frames(u64, Vec<u8>),
    Health(u64, bool),
    Sent(u64, u64),
}

fn odd() -> impl Strategy<Value = Odd> {
    let phase = prop_oneof![Just(TaskPhase::Running), Just(TaskPhase::Lost)];
    let held = prop::collection::vec((framework_id(), phase, number()), 0..3);
    let name = prop_oneof![Just("f"), Just("g"), Just("")];
    let bytes = prop::collection::vec(any::<u8>(), 0..60);
    prop_oneof![
        (0..5_u128, number(), held).prop_map(|(key, milli, held)| Odd::Hello(key, milli, held)),
        (name, number(), number()).prop_map(|(name, incarnation, seen)| Odd::Subscribe(
            name,
            incarnation,
            seen
        )),
        (number(), number()).prop_map(|(link, milli)| Odd::Inventory(LinkId(link), milli)),
        (number(), bytes).prop_map(|(from, bytes)| Odd::Frames(from, bytes)),
        (number(), any::<bool>()).prop_map(|(from, low)| Odd::Health(from, low)),
        (number(), number()).prop_map(|(to, index)| Odd::Sent(to, index)),
    ]
}

fn odd_event(world: &mut World, odd: Odd) -> Event {
    match odd {
        Odd::Hello(key, milli, held) => {
            let held = held
                .into_iter()
                .map(|(framework, phase, last_sequence)| HeldRun {
                    framework,
                    run: run("t1"),
                    phase,
                    last_sequence,
                });
            let (held, key) = (held.collect(), NodeKey(uuid::Uuid::from_u128(0xdd00 + key)));
            world.hello(key, "odd", milli, held).event
        }
        Odd::Subscribe(name, incarnation, seen) => {
            // "f" under its own incarnation would be a second stream of the process that is there.
            let incarnation = if name == "f" {
                incarnation.max(2)
            } else {
                incarnation
            };
            world.subscribe(name, &["b"], incarnation, seen).0
        }
        Odd::Inventory(link, milli) => Event::AgentInventory {
            link,
            inventory: Box::new(mete_model::Inventory {
                total: cpu(milli),
                ..mete_model::Inventory::default()
            }),
        },
        Odd::Frames(from, bytes) => Event::Peer(PeerEvent::Frames {
            from,
            frames: vec![bytes],
        }),
        Odd::Health(from, space_low) => Event::Peer(PeerEvent::Health {
            from,
            health: PeerHealth {
                space_low,
                ..PeerHealth::default()
            },
        }),
        Odd::Sent(to, index) => Event::Peer(PeerEvent::SnapshotSent {
            to,
            index,
            finished: index.is_multiple_of(2),
        }),
    }
}

#[test]
fn random_calls_preserve_invariants() {
    let seeds = [2, mete_test_support::seed()];
    let long = mete_test_support::env_number("METE_LONG").is_some_and(|value| value != 0);
    let calls = if long { 10_000_000 } else { CALLS.0 } / seeds.len() as u64;
    for seed in seeds {
        flood(seed, calls);
    }
}

type Answer = oneshot::Receiver<Result<Reply, Refusal>>;

fn all_answered(world: &mut World, pending: &mut Vec<Answer>) {
    world.pass(3000);
    let silent = pending
        .iter_mut()
        .filter_map(|answer| answer.try_recv().err());
    assert_eq!(silent.count(), 0, "calls without an answer");
    pending.clear();
    let broken = world.read(mete_state::invariants::check);
    assert!(broken.is_empty(), "{broken:?}");
}

fn runner(seed: u64) -> TestRunner {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_be_bytes());
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    TestRunner::new_with_rng(ProptestConfig::default(), rng)
}

fn flood(seed: u64, max: u64) {
    let (mut world, agent, mut framework) = World::with_claim(4000, 2);
    let offers = framework.offers();
    let tasks = vec![launch("t1", "c", 1000)];
    world.accept(&mut framework, &[offers[0].0], tasks);
    let mut runner = runner(seed);
    let calls = (
        action(),
        operator_request(),
        prop_oneof![Just(framework.id), framework_id()],
        number(),
        number(),
        number(),
    );
    let mut pending = Vec::new();
    for at in 0..max {
        let (action, mut operator, id, incarnation, call, answered) =
            calls.new_tree(&mut runner).unwrap().current();
        let (reply, answer) = oneshot::channel();
        let request = if at % 5 == 0 {
            if let Request::Operator { dry_run, .. } | Request::RescindOffers { dry_run, .. } =
                &mut operator
            {
                *dry_run = at % 10 == 0;
            }
            operator
        } else {
            let caller = Caller {
                framework: id,
                incarnation: if at % 2 == 0 { 1 } else { incarnation },
                call,
                answered,
            };
            Request::Framework { caller, action }
        };
        let odd_status = status("t1", call, TaskPhase::Running);
        if at % 3 == 0 {
            let odd = odd().new_tree(&mut runner).unwrap().current();
            let event = vec![odd_event(&mut world, odd)];
            world.step(event);
        }
        world.step(vec![
            Event::Call { request, reply },
            Event::AgentStatuses {
                link: LinkId(incarnation),
                statuses: vec![(id, odd_status.clone())],
            },
            Event::AgentStatuses {
                link: agent.link,
                statuses: vec![(id, odd_status)],
            },
            Event::AgentClosed {
                link: LinkId(1000 + at),
            },
            Event::StreamDrained {
                stream: StreamId(answered),
            },
        ]);
        pending.push(answer);
        if pending.len() == CALLS.1 {
            all_answered(&mut world, &mut pending);
        }
    }
    all_answered(&mut world, &mut pending);
    assert_sound_and_working(&mut world);
}

#[test]
fn unknown_role_is_denied() {
    let mut world = World::new();
    let refused = world.try_subscribe("f", &["nowhere"], 0).err().unwrap();
    assert_eq!(refused.code(), Code::Denied);
    assert!(refused.to_string().contains("nowhere"), "{refused}");
}

#[test]
fn unissued_incarnation_is_invalid() {
    let mut world = World::new();
    assert!(
        world.master.replica().status().ready,
        "a master that is alone leads at once"
    );
    let framework = world.framework("f", &["a"]);
    let request = Request::Framework {
        caller: Caller {
            framework: framework.id,
            incarnation: 7,
            call: 1,
            answered: 0,
        },
        action: FrameworkAction::Read,
    };
    let refused = world.send_call(request).unwrap_err();
    assert_eq!(refused.code(), Code::Invalid);
}

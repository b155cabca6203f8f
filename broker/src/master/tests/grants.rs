//! Direct grants: conflicts between two frameworks, and the limits set by quota and reservations.

use std::collections::BTreeMap;

use mete_model::quota::{Kind, RolePatch};
use mete_model::{AgentId, Claim, ClaimTerms, Code, Span, TaskPhase};
use mete_proto::agent::v1::master_message::Message;
use tokio::sync::oneshot;

use super::world::*;
use crate::event::Event;
use crate::leader::offers::free::{Page, PageRequest};
use crate::leader::offers::grants::LaunchCounts;
use crate::request::{AcceptLaunch, FrameworkAction, Grant, Request};

fn page_request() -> PageRequest {
    PageRequest {
        since: None,
        next: None,
        size: 500,
    }
}

fn view(world: &World, request: PageRequest) -> Page {
    let leader = world.leader();
    world
        .read(|state| leader.free_page(state, request))
        .unwrap()
}

/// The agents of a view with their free CPU.
fn free(world: &World) -> Vec<(AgentId, u64)> {
    let agents = view(world, page_request()).agents.into_iter();
    let free = agents.map(|(agent, free)| (agent, free.unwrap().cpu.0));
    free.collect()
}

pub(super) fn grant(in_role: &str, at: AgentId, launches: Vec<AcceptLaunch>) -> FrameworkAction {
    let placed = launches.into_iter().map(|launch| AcceptLaunch {
        agent: Some(at),
        ..launch
    });
    FrameworkAction::Grant(Grant {
        role: role(in_role),
        launches: placed.collect(),
        each_alone: false,
        topology_epochs: BTreeMap::new(),
    })
}

/// A claim of one task that gets a backfill reservation immediately.
fn reserving_claim(name: &str, in_role: &str, milli: u64) -> Claim {
    let terms = ClaimTerms {
        reserve_after: Some(Span::ZERO),
        ..ClaimTerms::default()
    };
    Claim {
        terms: terms.into(),
        ..claim(name, in_role, milli, 1)
    }
}

/// A task without a claim.
pub(super) fn task(name: &str, milli: u64) -> AcceptLaunch {
    AcceptLaunch {
        claim: None,
        ..launch(name, "none", milli)
    }
}

#[test]
fn second_grant_counts_as_conflict() {
    let mut world = World::new();
    let agent = world.agent("n1", 4000);
    let mut first = world.framework("first", &["a"]);
    let mut second = world.framework("second", &["b"]);
    let seen = free(&world);
    assert_eq!(seen.len(), 1);
    let (at, milli) = seen[0];
    assert_eq!(milli, 4000);

    // Both have seen the same four CPUs, and decide in the same moment.
    let calls = [(&mut first, "a", "t1"), (&mut second, "b", "t2")];
    let (events, answers): (Vec<Event>, Vec<_>) = calls
        .map(|(framework, in_role, name)| {
            let (reply, answer) = oneshot::channel();
            let caller = framework.next_caller();
            let action = grant(in_role, at, vec![task(name, 3000)]);
            let request = Request::Framework { caller, action };
            (Event::Call { request, reply }, answer)
        })
        .into_iter()
        .unzip();
    world.step(events);
    let mut answers = answers.into_iter();
    let mut verdicts = || launched(answers.next().unwrap().try_recv().unwrap());
    assert_eq!(codes(&verdicts()), [Code::Ok]);
    assert_eq!(codes(&verdicts()), [Code::NamesOffered]);
    assert_eq!(agent.starts(), ["t1"]);

    // The ledger refuses a grant from a stale view, and reports what is left.
    let late = grant("b", at, vec![task("t2", 3000)]);
    let verdicts = launched(world.call(&mut second, late));
    assert_eq!(codes(&verdicts), [Code::NotEnough]);
    let detail = &verdicts[0].detail;
    assert!(detail.ends_with("read the view again"), "{detail}");

    // With a fresh view it gets the rest, under the same task id.
    assert_eq!(free(&world), [(at, 1000)]);
    let retry = grant("b", at, vec![task("t2", 1000)]);
    assert_eq!(codes(&launched(world.call(&mut second, retry))), [Code::Ok]);
    let leader = world.leader();
    let counted = |granted, conflicts| LaunchCounts {
        granted,
        conflicts,
        refused: 0,
    };
    assert_eq!(leader.launches_of(first.id).direct, counted(1, 0));
    assert_eq!(leader.launches_of(second.id).direct, counted(1, 2));
    assert_eq!(leader.counters().conflicts, 2);
    assert!(leader.book().is_empty(), "nothing is held back");
}

#[test]
fn grant_overrides_only_own_offers() {
    let mut world = World::new();
    world.agent("n1", 4000);
    let mut offered = world.framework("offered", &["a"]);
    let mut direct = world.framework("direct", &["b"]);
    world.demand(&mut offered, vec![claim("c", "a", 1000, 1)]);
    assert_eq!(offered.offers().len(), 1);
    let (at, milli) = free(&world)[0];
    assert_eq!(milli, 3000);

    let all = grant("b", at, vec![task("t", 4000)]);
    assert_eq!(
        codes(&launched(world.call(&mut direct, all))),
        [Code::NamesOffered]
    );

    // The offer's recipient may take it with everything else, which rescinds the offer.
    let all = grant("a", at, vec![task("t", 4000)]);
    assert_eq!(codes(&launched(world.call(&mut offered, all))), [Code::Ok]);
    assert_eq!(rescinds_in(&offered.receive()), [(1, "GRANTED".to_owned())]);
    assert!(world.leader().book().is_empty());
}

#[test]
fn grants_respect_reserves_and_limits() {
    let mut world = World::new();
    world.agent("n1", 10_000);
    let cpu = |milli| BTreeMap::from([(Kind::Cpu, Some(milli))]);
    let owner = RolePatch {
        guarantee: cpu(4000),
        reserve: cpu(4000),
        ..RolePatch::default()
    };
    world.change_role("b", owner);
    let mut borrower = world.framework("guest", &["a"]);
    let mut owner = world.framework("owner", &["b"]);
    let (at, _) = free(&world)[0];

    let too_much = grant("a", at, vec![task("t1", 7000)]);
    let verdicts = launched(world.call(&mut borrower, too_much));
    assert_eq!(codes(&verdicts), [Code::QuotaBorrowExhausted]);
    let idle = grant("a", at, vec![task("t1", 6000)]);
    assert_eq!(
        codes(&launched(world.call(&mut borrower, idle))),
        [Code::Ok]
    );

    let reserved = grant("a", at, vec![task("t2", 1000)]);
    let verdicts = launched(world.call(&mut borrower, reserved));
    assert_eq!(codes(&verdicts), [Code::QuotaBorrowExhausted]);
    // A role may use its own reserve without a claim.
    let unclaimed = grant("b", at, vec![task("t1", 500)]);
    let verdicts = launched(world.call(&mut owner, unclaimed));
    assert_eq!(codes(&verdicts), [Code::Ok]);
    world.demand(&mut owner, vec![claim("c", "b", 1000, 4)]);
    let claimed = vec![launch("t2", "c", 1000), launch("t3", "c", 1000)];
    let verdicts = launched(world.call(&mut owner, grant("b", at, claimed)));
    assert_eq!(codes(&verdicts), [Code::Ok; 2]);

    let limit = RolePatch {
        limit: cpu(2500),
        guarantee: BTreeMap::from([(Kind::Cpu, None)]),
        reserve: BTreeMap::from([(Kind::Cpu, None)]),
        ..RolePatch::default()
    };
    world.change_role("b", limit);
    let over_limit = grant("b", at, vec![task("t4", 1000)]);
    let verdicts = launched(world.call(&mut owner, over_limit));
    assert_eq!(codes(&verdicts), [Code::QuotaLimit]);
}

#[test]
fn reservation_admits_only_short_tasks() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    let mut waiter = world.framework("patient", &["a"]);
    let mut direct = world.framework("direct", &["b"]);
    let timed_claim = |name: &str, role: &str, milli, runtime| Claim {
        expected_runtime: Some(runtime),
        ..claim(name, role, milli, 1)
    };
    world.demand(
        &mut waiter,
        vec![timed_claim("first", "a", 3000, Span::minutes(1))],
    );
    let (offer, _) = waiter.offers().remove(0);
    world.accept(&mut waiter, &[offer], vec![launch("t1", "first", 3000)]);
    assert_eq!(agent.starts(), ["t1"]);
    world.demand(&mut waiter, vec![reserving_claim("large", "a", 4000)]);
    world.pass_alive(1000, &mut [&mut agent]);
    let (at, milli) = free(&world)[0];
    assert_eq!(milli, 1000);

    // Its end time is unknown.
    let open_end = grant("b", at, vec![task("t2", 1000)]);
    let verdicts = launched(world.call(&mut direct, open_end));
    assert_eq!(codes(&verdicts), [Code::Order]);
    assert!(verdicts[0].detail.contains("'large'"), "{verdicts:?}");
    let short = timed_claim("short", "b", 1000, Span::seconds(10));
    world.demand(&mut direct, vec![short]);
    let backfill = grant("b", at, vec![launch("t2", "short", 1000)]);
    let verdicts = launched(world.call(&mut direct, backfill));
    assert_eq!(codes(&verdicts), [Code::Ok], "{verdicts:?}");
}

#[test]
fn remaining_limit_is_reserved_for_waiting_claim() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 8000);
    let limit = RolePatch {
        limit: BTreeMap::from([(Kind::Cpu, Some(4000))]),
        ..RolePatch::default()
    };
    world.change_role("a", limit);
    let mut waiter = world.framework("patient", &["a"]);
    let mut direct = world.framework("direct", &["a"]);
    let first = Claim {
        expected_runtime: Some(Span::seconds(10)),
        ..claim("first", "a", 2000, 1)
    };
    world.demand(&mut waiter, vec![first]);
    let (offer, _) = waiter.offers().remove(0);
    world.accept(&mut waiter, &[offer], vec![launch("t1", "first", 2000)]);
    world.demand(&mut waiter, vec![reserving_claim("large", "a", 4000)]);
    world.pass_alive(1000, &mut [&mut agent]);

    // Both fit the node, but not the role's limit.
    let (at, milli) = free(&world)[0];
    assert_eq!(milli, 6000);
    let more = grant("a", at, vec![task("t2", 1000)]);
    let verdicts = launched(world.call(&mut direct, more));
    assert_eq!(codes(&verdicts), [Code::Order], "{verdicts:?}");
}

#[test]
fn view_lists_changes() {
    let mut world = World::new();
    let agents = ["n1", "n2", "n3"].map(|name| world.agent(name, 1000));
    let mut framework = world.framework("f", &["a"]);
    let full = view(
        &world,
        PageRequest {
            size: 2,
            ..page_request()
        },
    );
    assert_eq!((full.whole, full.agents.len()), (true, 2));
    let next = PageRequest {
        next: full.next,
        ..page_request()
    };
    let rest = view(&world, next);
    assert_eq!((rest.agents.len(), rest.next), (1, None));
    assert_eq!(rest.basis, full.basis);

    let since = |basis| PageRequest {
        since: Some(basis),
        ..page_request()
    };
    let (at, _) = rest.agents[0];
    let some = grant("a", at, vec![task("t", 400)]);
    assert_eq!(
        codes(&launched(world.call(&mut framework, some))),
        [Code::Ok]
    );
    let changed = view(&world, since(full.basis));
    assert!(!changed.whole);
    let seen: Vec<(AgentId, u64)> = changed
        .agents
        .iter()
        .map(|(agent, free)| (*agent, free.as_ref().unwrap().cpu.0))
        .collect();
    assert_eq!(seen, [(at, 600)]);

    // One is lost: nothing can be started there any more.
    world.close_link(agents[0].link);
    let changed = view(&world, since(changed.basis));
    let lost = changed.agents.iter().filter(|(_, free)| free.is_none());
    assert_eq!(lost.count(), 1);

    // A new leader restarts the change counter.
    let mut world = world.restart();
    world.pass(5000);
    assert!(view(&world, since(changed.basis)).whole);
}

#[test]
fn resize_respects_offers_and_reaches_agent() {
    use mete_model::{Container, ContainerGroup, GroupSize, Size, TaskPhase};
    let mut world = World::new();
    world.set_role("a");
    world.set_role("b");
    let agent = world.agent("n1", 4000);
    let (mut owner, mut other) = (
        world.framework("ours", &["a"]),
        world.framework("other", &["b"]),
    );
    let at = free(&world)[0].0;
    let group = ContainerGroup::single(Container {
        name: "main".to_owned(),
        image: "image".to_owned(),
        ..Container::default()
    });
    let mut pod = task("pod", 1000);
    let spec = std::sync::Arc::make_mut(&mut pod.spec);
    (spec.command, spec.containers) = (Vec::new(), Some(Box::new(group.clone())));
    assert_eq!(
        codes(&launched(world.call(&mut owner, grant("a", at, vec![pod])))),
        [Code::Ok]
    );
    world.report(&agent, owner.id, "pod", TaskPhase::Running);
    world.demand(&mut other, vec![claim("c", "b", 2000, 1)]);
    world.pass(100);
    assert_eq!(other.offers().len(), 1);

    let to = |milli| FrameworkAction::Resize {
        run: run("pod"),
        size: Box::new(Size {
            resources: cpu(milli),
            group: GroupSize::of(&group),
            ..Size::default()
        }),
    };
    assert_eq!(
        world.call(&mut owner, to(2500)).unwrap_err().code(),
        Code::NamesOffered
    );
    assert_eq!(free(&world), [(at, 1000)]);
    world.call(&mut owner, to(1500)).unwrap();
    assert_eq!(free(&world), [(at, 500)]);
    let messages = format!("{:?}", agent.receive());
    assert_eq!(messages.matches("ResizeTask(").count(), 1, "{messages}");
}

/// The master sees an executor's tasks only as the grant of the executor's run.
#[test]
fn unconfirmed_grant_ends_with_its_framework() {
    let mut world = World::new();
    let agent = world.agent("n1", 4000);
    let mut owner = world.framework("owner", &["a"]);
    let at = free(&world)[0].0;
    let mut try_grant = |world: &mut World, name| {
        codes(&launched(
            world.call(&mut owner, grant("a", at, vec![task(name, 1000)])),
        ))
    };
    // The agent sends nothing from here on.
    assert_eq!(try_grant(&mut world, "early"), [Code::Ok]);
    world.pass(120_000);
    assert_eq!(try_grant(&mut world, "late"), [Code::AgentUnavailable]);
    let held = world.held_by("n1");
    assert_eq!(
        held.iter().map(|run| run.phase).collect::<Vec<_>>(),
        [TaskPhase::Staging]
    );

    world.call(&mut owner, FrameworkAction::Teardown).unwrap();
    assert_eq!(world.used("a"), 1, "it may have begun");
    let agent = world.reconnect_agent(agent, 4000, held);
    let messages = agent.receive();
    assert!(
        messages
            .iter()
            .any(|it| matches!(it, Message::KillTasks(_))),
        "{messages:?}"
    );
    world.report(&agent, owner.id, "early", TaskPhase::Killed);
    assert_eq!(free(&world), [(at, 4000)]);
}

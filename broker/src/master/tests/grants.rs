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

fn asked() -> PageRequest {
    PageRequest {
        since: None,
        next: None,
        size: 500,
    }
}

fn view(world: &World, asked: PageRequest) -> Page {
    let leader = world.leader();
    world.read(|state| leader.free_page(state, asked)).unwrap()
}

/// The agents of a view with their free CPU.
fn free(world: &World) -> Vec<(AgentId, u64)> {
    let agents = view(world, asked()).agents.into_iter();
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

/// A claim of one task, for which room is kept from its first moment on.
fn kept_for(name: &str, in_role: &str, milli: u64) -> Claim {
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
fn who_comes_second_is_refused_and_the_conflict_is_counted_for_him() {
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

    // An old view is refused by the ledger, with what is left.
    let late = grant("b", at, vec![task("t2", 3000)]);
    let verdicts = launched(world.call(&mut second, late));
    assert_eq!(codes(&verdicts), [Code::NotEnough]);
    let detail = &verdicts[0].detail;
    assert!(detail.ends_with("read the view again"), "{detail}");

    // From a new one it gets what is left, and the same task id as before.
    assert_eq!(free(&world), [(at, 1000)]);
    let again = grant("b", at, vec![task("t2", 1000)]);
    assert_eq!(codes(&launched(world.call(&mut second, again))), [Code::Ok]);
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
fn what_is_on_offer_to_another_is_not_free_and_own_offers_make_room() {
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

    // The one to whom it is offered may take it with everything else; the offer is void then.
    let all = grant("a", at, vec![task("t", 4000)]);
    assert_eq!(codes(&launched(world.call(&mut offered, all))), [Code::Ok]);
    assert_eq!(rescinds_in(&offered.hears()), [(1, "GRANTED".to_owned())]);
    assert!(world.leader().book().is_empty());
}

#[test]
fn reserves_and_limits_hold_back_direct_grants_and_a_claim_gets_what_it_is_entitled_to() {
    let mut world = World::new();
    world.agent("n1", 10_000);
    let cpu = |milli| BTreeMap::from([(Kind::Cpu, Some(milli))]);
    let owner = RolePatch {
        guarantee: cpu(4000),
        reserve: cpu(4000),
        ..RolePatch::default()
    };
    world.change_role("b", owner);
    let mut guest = world.framework("guest", &["a"]);
    let mut owner = world.framework("owner", &["b"]);
    let (at, _) = free(&world)[0];

    let too_much = grant("a", at, vec![task("t1", 7000)]);
    let verdicts = launched(world.call(&mut guest, too_much));
    assert_eq!(codes(&verdicts), [Code::QuotaBorrowExhausted]);
    let idle = grant("a", at, vec![task("t1", 6000)]);
    assert_eq!(codes(&launched(world.call(&mut guest, idle))), [Code::Ok]);

    let reserved = grant("a", at, vec![task("t2", 1000)]);
    let verdicts = launched(world.call(&mut guest, reserved));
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
    let beyond = grant("b", at, vec![task("t4", 1000)]);
    let verdicts = launched(world.call(&mut owner, beyond));
    assert_eq!(codes(&verdicts), [Code::QuotaLimit]);
}

#[test]
fn room_that_is_kept_for_a_claim_is_taken_only_by_what_is_gone_in_time() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    let mut patient = world.framework("patient", &["a"]);
    let mut direct = world.framework("direct", &["b"]);
    let lasting = |name: &str, role: &str, milli, lasts| Claim {
        expected_runtime: Some(lasts),
        ..claim(name, role, milli, 1)
    };
    world.demand(
        &mut patient,
        vec![lasting("first", "a", 3000, Span::minutes(1))],
    );
    let (offer, _) = patient.offers().remove(0);
    world.accept(&mut patient, &[offer], vec![launch("t1", "first", 3000)]);
    assert_eq!(agent.starts(), ["t1"]);
    world.demand(&mut patient, vec![kept_for("large", "a", 4000)]);
    world.pass_alive(1000, &mut [&mut agent]);
    let (at, milli) = free(&world)[0];
    assert_eq!(milli, 1000);

    // Nobody knows when it will end.
    let open_end = grant("b", at, vec![task("t2", 1000)]);
    let verdicts = launched(world.call(&mut direct, open_end));
    assert_eq!(codes(&verdicts), [Code::Order]);
    assert!(verdicts[0].detail.contains("'large'"), "{verdicts:?}");
    let short = lasting("short", "b", 1000, Span::seconds(10));
    world.demand(&mut direct, vec![short]);
    let gone_in_time = grant("b", at, vec![launch("t2", "short", 1000)]);
    let verdicts = launched(world.call(&mut direct, gone_in_time));
    assert_eq!(codes(&verdicts), [Code::Ok], "{verdicts:?}");
}

#[test]
fn the_last_of_a_roles_limit_is_kept_for_its_claim_that_has_waited() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 8000);
    let limit = RolePatch {
        limit: BTreeMap::from([(Kind::Cpu, Some(4000))]),
        ..RolePatch::default()
    };
    world.change_role("a", limit);
    let mut patient = world.framework("patient", &["a"]);
    let mut direct = world.framework("direct", &["a"]);
    let first = Claim {
        expected_runtime: Some(Span::seconds(10)),
        ..claim("first", "a", 2000, 1)
    };
    world.demand(&mut patient, vec![first]);
    let (offer, _) = patient.offers().remove(0);
    world.accept(&mut patient, &[offer], vec![launch("t1", "first", 2000)]);
    world.demand(&mut patient, vec![kept_for("large", "a", 4000)]);
    world.pass_alive(1000, &mut [&mut agent]);

    // The node has room for both, and the role's limit has not.
    let (at, milli) = free(&world)[0];
    assert_eq!(milli, 6000);
    let more = grant("a", at, vec![task("t2", 1000)]);
    let verdicts = launched(world.call(&mut direct, more));
    assert_eq!(codes(&verdicts), [Code::Order], "{verdicts:?}");
}

#[test]
fn a_view_is_brought_up_to_date_by_what_has_changed() {
    let mut world = World::new();
    let agents = ["n1", "n2", "n3"].map(|name| world.agent(name, 1000));
    let mut framework = world.framework("f", &["a"]);
    let whole = view(&world, PageRequest { size: 2, ..asked() });
    assert_eq!((whole.whole, whole.agents.len()), (true, 2));
    let next = PageRequest {
        next: whole.next,
        ..asked()
    };
    let rest = view(&world, next);
    assert_eq!((rest.agents.len(), rest.next), (1, None));
    assert_eq!(rest.basis, whole.basis);

    let since = |basis| PageRequest {
        since: Some(basis),
        ..asked()
    };
    let (at, _) = rest.agents[0];
    let some = grant("a", at, vec![task("t", 400)]);
    assert_eq!(
        codes(&launched(world.call(&mut framework, some))),
        [Code::Ok]
    );
    let changed = view(&world, since(whole.basis));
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

    // Another leader counts anew.
    let mut world = world.restart();
    world.pass(5000);
    assert!(view(&world, since(changed.basis)).whole);
}

#[test]
fn a_run_grows_into_nothing_that_is_on_offer_to_another_and_its_agent_is_told() {
    use mete_model::{Container, ContainerGroup, GroupSize, Size, TaskPhase};
    let mut world = World::new();
    world.set_role("a");
    world.set_role("b");
    let agent = world.agent("n1", 4000);
    let (mut ours, mut other) = (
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
        codes(&launched(world.call(&mut ours, grant("a", at, vec![pod])))),
        [Code::Ok]
    );
    world.report(&agent, ours.id, "pod", TaskPhase::Running);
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
        world.call(&mut ours, to(2500)).unwrap_err().code(),
        Code::NamesOffered
    );
    assert_eq!(free(&world), [(at, 1000)]);
    world.call(&mut ours, to(1500)).unwrap();
    assert_eq!(free(&world), [(at, 500)]);
    let heard = format!("{:?}", agent.hears());
    assert_eq!(heard.matches("ResizeTask(").count(), 1, "{heard}");
}

/// Case 129. What stands for the tasks of a session is the grant of a run, its executor.
#[test]
fn a_grant_on_an_agent_that_is_cut_off_is_unconfirmed_and_goes_with_its_owner() {
    let mut world = World::new();
    let agent = world.agent("n1", 4000);
    let mut owner = world.framework("owner", &["a"]);
    let at = free(&world)[0].0;
    let mut ask = |world: &mut World, name| {
        codes(&launched(
            world.call(&mut owner, grant("a", at, vec![task(name, 1000)])),
        ))
    };
    // The agent says nothing from here on.
    assert_eq!(ask(&mut world, "early"), [Code::Ok]);
    world.pass(120_000);
    assert_eq!(ask(&mut world, "late"), [Code::AgentUnavailable]);
    let held = world.held_by("n1");
    assert_eq!(
        held.iter().map(|run| run.phase).collect::<Vec<_>>(),
        [TaskPhase::Staging]
    );

    world.call(&mut owner, FrameworkAction::Teardown).unwrap();
    assert_eq!(world.used("a"), 1, "it may have begun");
    let agent = world.agent_back(agent, 4000, held);
    let heard = agent.hears();
    assert!(
        heard.iter().any(|it| matches!(it, Message::KillTasks(_))),
        "{heard:?}"
    );
    world.report(&agent, owner.id, "early", TaskPhase::Killed);
    assert_eq!(free(&world), [(at, 4000)]);
}

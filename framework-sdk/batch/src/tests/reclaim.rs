//! Tests of victim selection after a preemption notice.

use super::*;
use crate::queue::ReclaimAnswer;

const LATER: Timestamp = Timestamp(NOW.0 + 60_000);

fn put(queue: &mut Queue, name: &str, change: impl FnOnce(&mut wire::JobSpec)) -> String {
    let mut spec = wire::JobSpec {
        name: name.to_owned(),
        shape: cpu_shape(1000),
        ..spec("0-1", 0)
    };
    change(&mut spec);
    add_job(queue, spec)
}

fn on(agent: &str) -> Attempt {
    Attempt {
        agent: agent.to_owned(),
        ..Attempt::default()
    }
}

/// Starts the next element there, at work since this moment.
fn run(queue: &mut Queue, name: &str, agent: &str, since: Timestamp) -> RunId {
    let run = queue.start_next(name, on(agent)).expect("it waits").run;
    let mut update = began(&run);
    update.at = since;
    queue.update(&update, since);
    run
}

#[test]
fn the_least_urgent_and_youngest_of_the_same_node_goes() {
    let mut queue = Queue::new();
    let urgent = put(&mut queue, "urgent", |spec| spec.priority = 5);
    let usual = put(&mut queue, "usual", |_| ());
    let first = run(&mut queue, &urgent, "n1", LATER);
    let old = run(&mut queue, &usual, "n1", NOW);
    let now = Timestamp(LATER.0 + 1000);
    assert_eq!(
        queue.answer(std::slice::from_ref(&first), now),
        ReclaimAnswer::Others(vec![old.clone()])
    );
    assert_eq!(
        queue.answer(std::slice::from_ref(&old), now),
        ReclaimAnswer::Accept
    );

    let young = run(&mut queue, &usual, "n1", LATER);
    assert_eq!(
        queue.answer(std::slice::from_ref(&old), now),
        ReclaimAnswer::Others(vec![young.clone()])
    );
    assert_eq!(queue.answer(&[old, young], now), ReclaimAnswer::Accept);
}

#[test]
fn what_runs_together_is_kept_as_long_as_anything_else_can_go() {
    let mut queue = Queue::new();
    let gang = put(&mut queue, "gang", |spec| spec.gang = true);
    let single = put(&mut queue, "single", |spec| spec.priority = 9);
    let members = queue.start_gang(&gang, vec![on("n1"), on("n2")]);
    let asked = [members[0].run.clone()];
    assert_eq!(
        queue.answer(&asked, NOW),
        ReclaimAnswer::Decline("2 gang members would have to restart".to_owned())
    );

    run(&mut queue, &single, "n3", NOW);
    assert_eq!(
        queue.answer(&asked, NOW),
        ReclaimAnswer::Elsewhere(vec!["n3".to_owned()])
    );

    let beside = run(&mut queue, &single, "n1", NOW);
    assert_eq!(
        queue.answer(&asked, NOW),
        ReclaimAnswer::Others(vec![beside])
    );
}

#[test]
fn enough_is_given_up_and_nothing_of_other_roles() {
    let mut queue = Queue::new();
    let large = put(&mut queue, "large", |spec| {
        spec.priority = 5;
        spec.shape = cpu_shape(2000);
    });
    let small = put(&mut queue, "small", |_| ());
    let other = put(&mut queue, "other", |spec| {
        "elsewhere".clone_into(&mut spec.role)
    });
    let asked = run(&mut queue, &large, "n1", NOW);
    let one = run(&mut queue, &small, "n1", NOW);
    run(&mut queue, &other, "n1", NOW);
    assert_eq!(
        queue.answer(std::slice::from_ref(&asked), NOW),
        ReclaimAnswer::Accept,
        "one is too little"
    );
    let two = run(&mut queue, &small, "n1", NOW);
    assert_eq!(
        queue.answer(&[asked], NOW),
        ReclaimAnswer::Others(vec![one, two])
    );
}

/// A warm executor with nothing to do is the first to go, however long it has been there.
#[test]
fn an_idle_executor_goes_before_one_at_work_and_before_a_young_element() {
    let mut queue = Queue::new();
    let session = put(&mut queue, "session", |spec| {
        spec.session = Some(wire::Session {
            min: 2,
            max: 2,
            ..wire::Session::default()
        });
    });
    let single = put(&mut queue, "single", |_| {});
    let executors = [0, 1].map(|_| run(&mut queue, &session, "a", NOW));
    let young = run(&mut queue, &single, "a", Timestamp(LATER.0 - 1_000));
    let input = crate::input::Input::read(b"1\n").expect("a line");
    let tasks = wire::JobSpec {
        name: "tasks".to_owned(),
        in_session: session,
        ..wire::JobSpec::default()
    };
    queue
        .submit_with(tasks, input, String::new(), NOW)
        .expect("a job");
    for executor in &executors {
        queue.attach(executor, None, NOW).expect("it is one");
    }
    let orders = queue.dispatch(|_| false, NOW);
    let [(busy, _)] = orders.as_slice() else {
        panic!("one task: {orders:?}");
    };
    let idle = executors
        .iter()
        .find(|run| *run != busy)
        .expect("one of two");
    for asked in [busy, &young] {
        let answer = queue.answer(std::slice::from_ref(asked), LATER);
        assert_eq!(answer, ReclaimAnswer::Others(vec![idle.clone()]));
    }
}

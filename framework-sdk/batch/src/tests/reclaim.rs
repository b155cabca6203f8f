//! Tests of victim selection after a preemption notice.

use super::*;
use crate::queue::ReclaimAnswer;

const LATER: Timestamp = Timestamp(NOW.0 + 60_000);

fn submit(queue: &mut Queue, name: &str, change: impl FnOnce(&mut wire::JobSpec)) -> String {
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

/// Starts the next element on `agent`, running from `since`.
fn run(queue: &mut Queue, name: &str, agent: &str, since: Timestamp) -> RunId {
    let run = queue.start_next(name, on(agent)).expect("it waits").run;
    let mut update = began(&run);
    update.at = since;
    queue.update(&update, since);
    run
}

#[test]
fn prefers_low_priority_then_youngest() {
    let mut queue = Queue::new();
    let urgent = submit(&mut queue, "urgent", |spec| spec.priority = 5);
    let usual = submit(&mut queue, "usual", |_| ());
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
fn gangs_are_preempted_last() {
    let mut queue = Queue::new();
    let gang = submit(&mut queue, "gang", |spec| spec.gang = true);
    let single = submit(&mut queue, "single", |spec| spec.priority = 9);
    let members = queue.start_gang(&gang, vec![on("n1"), on("n2")]);
    let suggested = [members[0].run.clone()];
    assert_eq!(
        queue.answer(&suggested, NOW),
        ReclaimAnswer::Decline("2 gang members would have to restart".to_owned())
    );

    run(&mut queue, &single, "n3", NOW);
    assert_eq!(
        queue.answer(&suggested, NOW),
        ReclaimAnswer::Elsewhere(vec!["n3".to_owned()])
    );

    let same_node = run(&mut queue, &single, "n1", NOW);
    assert_eq!(
        queue.answer(&suggested, NOW),
        ReclaimAnswer::Others(vec![same_node])
    );
}

#[test]
fn victims_cover_need_within_role() {
    let mut queue = Queue::new();
    let large = submit(&mut queue, "large", |spec| {
        spec.priority = 5;
        spec.shape = cpu_shape(2000);
    });
    let small = submit(&mut queue, "small", |_| ());
    let other = submit(&mut queue, "other", |spec| {
        "elsewhere".clone_into(&mut spec.role)
    });
    let suggested = run(&mut queue, &large, "n1", NOW);
    let one = run(&mut queue, &small, "n1", NOW);
    run(&mut queue, &other, "n1", NOW);
    assert_eq!(
        queue.answer(std::slice::from_ref(&suggested), NOW),
        ReclaimAnswer::Accept,
        "one is too little"
    );
    let two = run(&mut queue, &small, "n1", NOW);
    assert_eq!(
        queue.answer(&[suggested], NOW),
        ReclaimAnswer::Others(vec![one, two])
    );
}

/// An idle executor is the cheapest victim, regardless of its age.
#[test]
fn idle_executor_is_preempted_first() {
    let mut queue = Queue::new();
    let session = submit(&mut queue, "session", |spec| {
        spec.session = Some(wire::Session {
            min: 2,
            max: 2,
            ..wire::Session::default()
        });
    });
    let single = submit(&mut queue, "single", |_| {});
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
    for suggested in [busy, &young] {
        let answer = queue.answer(std::slice::from_ref(suggested), LATER);
        assert_eq!(answer, ReclaimAnswer::Others(vec![idle.clone()]));
    }
}

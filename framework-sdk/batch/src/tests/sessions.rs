//! Tests of sessions: executors get one task at a time, and two attempts of a task never overlap.

use super::*;
use crate::job::input::Input;
use crate::queue::{Alteration, unreachable_node};
use crate::records::task_records;
use crate::sessions::Order;

fn queue(settings: wire::Session) -> (Queue, String) {
    queue_for(wire::JobSpec {
        name: "price".to_owned(),
        session: Some(settings),
        ..spec("0-99", 0)
    })
}

fn submit(queue: &mut Queue, session: &str, tasks: usize, retries: u32) -> String {
    let input = Input::read("{}\n".repeat(tasks).as_bytes()).expect("lines");
    let spec = wire::JobSpec {
        name: "trades".to_owned(),
        in_session: session.to_owned(),
        retries,
        ..wire::JobSpec::default()
    };
    let job = queue.submit_with(spec, input, String::new(), NOW);
    job.expect("a job").name
}

/// Starts and attaches `count` executors.
fn executors(queue: &mut Queue, session: &str, count: usize) -> Vec<RunId> {
    let runs = (0..count).map(|_| start(queue, session).expect("it is wanted"));
    let runs: Vec<RunId> = runs.collect();
    for run in &runs {
        queue.attach(run, None, 0, NOW).expect("it is one");
    }
    runs
}

fn dispatch(queue: &mut Queue) -> Vec<(RunId, Order)> {
    queue.dispatch(|_| false, NOW)
}

/// The only task that an executor gets.
fn dispatch_one(queue: &mut Queue) -> (RunId, RunId) {
    match dispatch(queue).as_slice() {
        [(executor, Order::Run(task, _, _))] => (executor.clone(), task.clone()),
        other => panic!("one task is given: {other:?}"),
    }
}

fn result(task: &RunId, outcome: wire::Outcome) -> wire::TaskResult {
    wire::TaskResult {
        out_of_memory: false,
        not_started: false,
        exit: 0,
        number: 1,
        work: Some(wire::Assigned {
            task: task.task.to_string(),
            attempt: task.attempt,
        }),
        outcome: outcome.into(),
        output: "7".to_owned(),
        started_ms: NOW.0,
        ended_ms: NOW.0,
    }
}

fn max(max: u32) -> wire::Session {
    wire::Session {
        max,
        ..wire::Session::default()
    }
}

fn wanted(queue: &mut Queue, name: &str) -> u32 {
    let demand: BTreeMap<String, u32> = queue.take_demand().into_iter().collect();
    demand.get(name).copied().unwrap_or(0)
}

#[test]
fn one_task_per_executor() {
    let (mut queue, session) = queue(max(2));
    assert_eq!(wanted(&mut queue, &session), 0);
    let job = submit(&mut queue, &session, 3, 0);
    assert_eq!(wanted(&mut queue, &session), 2);
    let executors = executors(&mut queue, &session, 2);
    let orders = dispatch(&mut queue);
    assert_eq!(orders.len(), 2);
    assert_eq!(dispatch(&mut queue), [], "both are at work");
    for (executor, order) in orders {
        let Order::Run(task, input, _) = order else {
            panic!("a task");
        };
        assert_eq!(input, "{}");
        queue.result(&executor, &result(&task, wire::Outcome::Ok), NOW);
        // A duplicate result counts once.
        queue.result(&executor, &result(&task, wire::Outcome::Ok), NOW);
    }
    let (executor, task) = dispatch_one(&mut queue);
    assert!(executors.contains(&executor));
    queue.result(&executor, &result(&task, wire::Outcome::Failed), NOW);
    let job = queue.find(&job).expect("it is there");
    assert_eq!((job.counts().completed, job.counts().failed), (2, 1));
    assert!(job.is_over());
    assert_eq!(dispatch(&mut queue), []);
}

#[test]
fn disconnected_executor_blocks_requeue() {
    let (mut queue, session) = queue(max(1));
    let job = submit(&mut queue, &session, 1, 0);
    executors(&mut queue, &session, 1);
    let (executor, _) = dispatch_one(&mut queue);
    queue.detach(&executor, NOW);
    let refused = queue.alter(&job, &Alteration::Requeue, false, NOW);
    assert_eq!(refused.expect_err("it is away").code, Code::NotReady);
    queue.set_unreachable(&executor, true);
    assert!(unreachable_node(queue.table(), &job).is_some());
    queue.set_unreachable(&executor, false);
    assert_eq!(unreachable_node(queue.table(), &job), None);
}

#[test]
fn task_moves_after_executor_ends() {
    let (mut queue, session) = queue(max(2));
    let job = submit(&mut queue, &session, 1, 0);
    let first = executors(&mut queue, &session, 1);
    let (executor, task) = dispatch_one(&mut queue);
    assert_eq!(executor, first[0]);
    queue.detach(&executor, NOW);
    submit(&mut queue, &session, 1, 0);
    let second = executors(&mut queue, &session, 1);
    let (other, next) = dispatch_one(&mut queue);
    assert_eq!(other, second[0]);
    assert_ne!(next.task, task.task, "it may still be in work");
    queue.result(&other, &result(&next, wire::Outcome::Ok), NOW);

    queue.update(&ended(&executor, TaskPhase::Lost, None, None), NOW);
    let later = Timestamp(NOW.0 + 60_000);
    queue.tick(later);
    let (_, again) = dispatch_one(&mut queue);
    assert_eq!((again.task, again.attempt), (task.task, 2));
    let job = queue.find(&job).expect("it is there");
    let element = &job.elements.touched()[0];
    assert_eq!(
        (element.requeues, element.attempts),
        (1, 1),
        "it cost no retry"
    );
}

#[test]
fn recovery_awaits_all_executors() {
    let (mut queue, session) = queue(max(2));
    let job = submit(&mut queue, &session, 3, 0);
    let executors = executors(&mut queue, &session, 2);
    let orders = dispatch(&mut queue);
    let tasks: Vec<RunId> = orders
        .into_iter()
        .filter_map(|(_, order)| match order {
            Order::Run(task, _, _) => Some(task),
            Order::Abandon(_) | Order::SetTimeout(..) | Order::Leave => None,
        })
        .collect();
    queue.result(&executors[0], &result(&tasks[0], wire::Outcome::Ok), NOW);
    let mut stored = BTreeMap::new();
    store(&mut stored, &mut queue);

    let list: Vec<_> = stored.into_iter().collect();
    let mut jobs = records::read(&list_of(&list, "job/")).expect("our own records");
    let answers = list_of(&list, task_records::ANSWERS);
    let keys = answers.into_iter().map(|(key, _)| key).collect();
    let unusable = task_records::read(&mut jobs, list_of(&list, task_records::INPUT), keys);
    assert_eq!(unusable, Ok(Vec::new()));
    let mut queue = restored(jobs);
    let runs: Vec<_> = executors.iter().map(running).collect();
    assert_eq!(queue.recover(&runs, |_| None, NOW), []);

    queue
        .attach(&executors[0], None, 0, NOW)
        .expect("it is back");
    assert_eq!(dispatch(&mut queue), [], "the other one may be at any task");
    let work = Some(tasks[1].clone());
    queue
        .attach(&executors[1], work, 0, NOW)
        .expect("it is back");
    let (executor, task) = dispatch_one(&mut queue);
    assert_eq!(executor, executors[0]);
    assert!(!tasks.contains(&task));
    queue.result(&executors[1], &result(&tasks[1], wire::Outcome::Ok), NOW);
    queue.result(&executor, &result(&task, wire::Outcome::Ok), NOW);
    let job = queue.find(&job).expect("it is there");
    assert_eq!(job.counts().completed, 3);
    assert_eq!(job.answers.len(), 1, "of the time before");
}

#[test]
fn cancel_abandons_and_lost_order_retries() {
    let (mut queue, session) = queue(max(1));
    let job = submit(&mut queue, &session, 2, 0);
    let executors = executors(&mut queue, &session, 1);
    let (executor, task) = dispatch_one(&mut queue);
    let kills = queue
        .cancel(&format!("{job}/0"), false, NOW)
        .expect("it runs");
    assert_eq!(queue.abandon(kills), [], "the broker has no such run");
    let abandoned = (executor.clone(), Order::Abandon(task.clone()));
    assert_eq!(dispatch(&mut queue), [abandoned]);
    queue.result(&executor, &result(&task, wire::Outcome::Abandoned), NOW);
    let element = queue.find(&job).expect("it is there").elements.touched()[0].clone();
    assert_eq!(element.state, State::Cancelled);

    let (_, task) = dispatch_one(&mut queue);
    // The stream broke before the order arrived.
    queue.detach(&executor, NOW);
    queue
        .attach(&executors[0], None, 0, NOW)
        .expect("it is back");
    queue.tick(Timestamp(NOW.0 + 60_000));
    assert_eq!(dispatch_one(&mut queue).1, RunId::new(task.task, 2));
}

#[test]
fn idle_and_drained_executors_exit() {
    let settings = wire::Session {
        min: 1,
        idle_ms: 1_000,
        ..max(3)
    };
    let (mut queue, session) = queue(settings);
    assert_eq!(wanted(&mut queue, &session), 1);
    submit(&mut queue, &session, 3, 0);
    let executors = executors(&mut queue, &session, 3);
    for (executor, order) in dispatch(&mut queue) {
        let Order::Run(task, _, _) = order else {
            panic!("a task");
        };
        queue.result(&executor, &result(&task, wire::Outcome::Ok), NOW);
    }
    queue.tick(Timestamp(NOW.0 + 1_000));
    let retired = dispatch(&mut queue);
    assert_eq!(retired.len(), 2, "one stays: {retired:?}");
    assert!(retired.iter().all(|(_, order)| *order == Order::Leave));
    for (executor, _) in &retired {
        queue.update(&finished(executor), NOW);
    }

    let closing = wire::Changes {
        closing: Some(true),
        ..wire::Changes::default()
    };
    let closing = Alteration::Change(closing);
    queue
        .alter(&session, &closing, false, NOW)
        .expect("it is open");
    queue.tick(Timestamp(NOW.0 + 1));
    let last = executors
        .iter()
        .find(|run| retired.iter().all(|(retired, _)| retired != *run));
    let last = last.expect("one stays");
    assert_eq!(dispatch(&mut queue), [(last.clone(), Order::Leave)]);
    queue.update(&finished(last), NOW);
    queue.tick(NOW);
    let row = queue.find(&session).expect("it is known").row();
    assert_eq!((row.state(), row.cancelled), (wire::JobState::Completed, 0));
}

#[test]
fn failing_executors_end_session() {
    let (mut queue, session) = queue(max(1));
    let job = submit(&mut queue, &session, 1, 0);
    for _ in 0..5 {
        let run = start(&mut queue, &session).expect("another one");
        queue.update(&exited(&run, 1), NOW);
    }
    queue.tick(NOW);
    queue.tick(NOW);
    let job = queue.find(&job).expect("it is there");
    let current = job.elements.touched()[0].current.as_ref().expect("why");
    assert!(
        current
            .message
            .contains("the executors of price-1 keep failing"),
        "{current:?}"
    );
    assert_eq!(start(&mut queue, &session), None);
}

#[test]
fn abort_on_failure_stops_dispatch() {
    for aborts in [true, false] {
        let settings = wire::Session {
            abort_on_failure: aborts,
            ..max(1)
        };
        let (mut queue, session) = queue(settings);
        submit(&mut queue, &session, 2, 0);
        let executors = executors(&mut queue, &session, 1);
        let (executor, task) = dispatch_one(&mut queue);
        queue.result(&executor, &result(&task, wire::Outcome::Failed), NOW);
        assert_eq!(dispatch(&mut queue).is_empty(), aborts);
        let ended = if aborts { executors } else { Vec::new() };
        assert_eq!(queue.take_kills(), ended);
    }
}

#[test]
fn lists_only_launched_executors() {
    let (mut queue, session) = queue(wire::Session {
        min: 2,
        max: 2,
        ..wire::Session::default()
    });
    executors(&mut queue, &session, 2);
    let job = queue.find(&session).expect("it is open");
    assert_eq!((0..100).filter(|at| job.is_listed(*at)).count(), 2);
}

#[test]
fn loading_executor_gets_no_task() {
    let (mut queue, session) = queue(max(2));
    submit(&mut queue, &session, 2, 0);
    let both = executors(&mut queue, &session, 2);
    queue.set_loading(&both[0], true, NOW);

    let (executor, task) = dispatch_one(&mut queue);
    queue.result(&executor, &result(&task, wire::Outcome::Ok), NOW);

    assert_eq!(executor, both[1]);
    assert_eq!(dispatch_one(&mut queue).0, both[1]);
}

#[test]
fn crashing_tasks_keep_session_open() {
    let (mut queue, session) = queue(max(1));
    submit(&mut queue, &session, 8, 0);
    for _ in 0..8 {
        executors(&mut queue, &session, 1);
        let (executor, task) = dispatch_one(&mut queue);
        queue.result(&executor, &result(&task, wire::Outcome::Crashed), NOW);
        queue.update(&exited(&executor, 1), NOW);
        queue.tick(NOW);
    }
    submit(&mut queue, &session, 1, 0);
}

#[test]
fn late_result_of_task_counts() {
    let (mut queue, job) = queue_for(wire::JobSpec {
        reuse: 1,
        time_limit_ms: 60_000,
        ..spec("0", 0)
    });
    let session = queue.find(&job).expect("the job").spec.in_session.clone();
    executors(&mut queue, &session, 1);
    let (executor, task) = dispatch_one(&mut queue);
    queue.set_unreachable(&executor, true);
    let late = Timestamp(NOW.0 + 3_600_000);
    queue.tick(NOW);
    queue.tick(late);
    queue.result(&executor, &result(&task, wire::Outcome::Ok), late);
    assert_eq!(state(&queue, &job), wire::JobState::Completed);
}

#[test]
fn adopted_task_keeps_start() {
    let [freed, restart] = [60_000, 200_000].map(Timestamp);
    for (elapsed_ms, expected) in [(0, restart.0), (130_000, 70_000)] {
        let (mut queue, job) = queue_for(wire::JobSpec {
            reuse: 1,
            ..spec("0-1", 0)
        });
        let session = queue.find(&job).expect("the job").spec.in_session.clone();
        executors(&mut queue, &session, 1);
        let (executor, first) = dispatch_one(&mut queue);
        let mut end = result(&first, wire::Outcome::Ok);
        end.ended_ms = freed.0;
        queue.result(&executor, &end, freed);
        let (_, second) = dispatch_one(&mut queue);

        let mut queue = reloaded(&mut BTreeMap::new(), &mut queue);
        queue.recover(&[running(&executor)], |_| Some(NOW), restart);
        queue
            .attach(&executor, Some(second.clone()), elapsed_ms, restart)
            .expect("it is back");
        assert_eq!(
            queue
                .table()
                .live_attempt(&second)
                .expect("it runs")
                .started
                .0,
            expected
        );
    }
}

//! Tests of dependencies, holds, deadlines, end rules and warning signals.

use super::*;
use crate::queue::{Alteration, Signal};

/// Submits a job with this name and the other fields of `more`.
fn submit(queue: &mut Queue, name: &str, more: wire::JobSpec) -> String {
    let spec = wire::JobSpec {
        name: name.to_owned(),
        role: "batch".to_owned(),
        command: vec!["true".to_owned()],
        ..more
    };
    let job = queue.submit(spec, String::new(), NOW).expect("a job");
    queue.tick(NOW);
    job.name
}

fn after(dependency: &str) -> wire::JobSpec {
    wire::JobSpec {
        conditions: Some(wire::Conditions {
            dependency: dependency.to_owned(),
            ..wire::Conditions::default()
        }),
        ..wire::JobSpec::default()
    }
}

fn array(array: &str, more: wire::JobSpec) -> wire::JobSpec {
    wire::JobSpec {
        array: array.to_owned(),
        ..more
    }
}

/// Runs all of a job's ready elements, which exit with `code`.
fn run_all(queue: &mut Queue, name: &str, code: u8) {
    while let Some(run) = start(queue, name) {
        queue.launched(&run, NOW);
        queue.update(&exited(&run, code), NOW);
        queue.tick(NOW);
    }
}

/// A job that gets signal 10 two seconds before it must end.
fn warned_job(time_limit_ms: u64) -> (Queue, String) {
    let mut queue = Queue::new();
    let spec = wire::JobSpec {
        warning: Some(wire::Warning {
            signal: 10,
            before_ms: 2_000,
            steps: false,
        }),
        time_limit_ms,
        ..wire::JobSpec::default()
    };
    let name = submit(&mut queue, "x", spec);
    (queue, name)
}

fn waits(queue: &Queue, name: &str) -> String {
    queue.find(name).expect("the job").row().waits
}

#[test]
fn dependency_follows_parent_outcome() {
    use wire::JobState::{Cancelled, Pending};
    // The dependency, the first job's exit code, and the expected state of the second.
    for (condition, code, expected) in [
        ("afterok:1", 0, Pending),
        ("afterok:1", 3, Cancelled),
        ("afternotok:1", 3, Pending),
        ("afternotok:1", 0, Cancelled),
        ("afterany:1", 3, Pending),
        ("afterok:1?afternotok:1", 3, Pending),
        ("after:1", 3, Pending),
    ] {
        let mut queue = Queue::new();
        let first = submit(&mut queue, "first", wire::JobSpec::default());
        let second = submit(&mut queue, "second", after(condition));
        assert_eq!(waits(&queue, &second), "DEPENDENCY", "{condition}");
        assert_eq!(start(&mut queue, &second), None, "{condition}");
        run_all(&mut queue, &first, code);
        assert_eq!(state(&queue, &second), expected, "{condition} after {code}");
        assert_eq!(start(&mut queue, &second).is_some(), expected == Pending);
    }
}

/// An element that is evicted and then succeeds counts as successful.
#[test]
fn dependency_uses_final_attempt() {
    let mut queue = Queue::new();
    let first = submit(&mut queue, "first", array("0-1", wire::JobSpec::default()));
    let second = submit(&mut queue, "second", after("afterok:first"));
    let run = start(&mut queue, &first).expect("an element");
    queue.update(&began(&run), NOW);
    queue.update(&evicted(&run), NOW);
    queue.tick(NOW);
    let job = queue.find(&first).expect("the job");
    assert_eq!(job.state(), wire::JobState::Pending);
    let past = job
        .attempts
        .past
        .first()
        .expect("the attempt is remembered");
    assert_eq!((past.state(), past.attempt), (wire::JobState::Evicted, 1));
    assert_eq!(waits(&queue, &second), "DEPENDENCY");
    run_all(&mut queue, &first, 0);
    assert!(start(&mut queue, &second).is_some());
}

/// A launch that was refused must not appear as an earlier attempt.
#[test]
fn unstarted_attempt_is_not_recorded() {
    let mut queue = Queue::new();
    let name = submit(&mut queue, "x", wire::JobSpec::default());
    let run = start(&mut queue, &name).expect("a run");
    queue.refused(&run, NOW);
    queue.tick(Timestamp(NOW.0 + 1_000));
    let run = start(&mut queue, &name).expect("the same again");
    assert_eq!(run.attempt, 1);
    let never = ended(&run, TaskPhase::Refused, Some(Code::NamesTaken), None);
    queue.update(&never, NOW);
    assert_eq!(queue.find(&name).expect("the job").attempts.past, []);
}

/// A failed element cancels only the dependent element with its index.
#[test]
fn aftercorr_waits_per_element() {
    let mut queue = Queue::new();
    let first = submit(&mut queue, "a", array("0-3", wire::JobSpec::default()));
    let second = submit(&mut queue, "b", array("0-3", after("aftercorr:a-1")));
    for code in [0, 1, 0, 0] {
        let run = start(&mut queue, &first).expect("an element");
        queue.update(&exited(&run, code), NOW);
        queue.tick(NOW);
    }
    let mut stored = BTreeMap::new();
    let mut again = reloaded(&mut stored, &mut queue);
    again.tick(NOW);
    for queue in [&mut queue, &mut again] {
        let runs = std::iter::from_fn(|| start(queue, &second));
        let tasks: Vec<String> = runs.map(|run| run.task.to_string()).collect();
        assert_eq!(tasks, ["b-2/0", "b-2/2", "b-2/3"]);
        let lost = queue.find(&second).expect("the job").element(1, "f");
        let lost = lost.expect("the element");
        assert_eq!(lost.state(), wire::JobState::Cancelled);
        assert_eq!(lost.reason, "DEPENDENCY");
    }
}

#[test]
fn singletons_run_in_order() {
    let mut queue = Queue::new();
    let names = ["x", "x", "x"].map(|name| submit(&mut queue, name, after("singleton")));
    let free = |queue: &Queue| {
        names
            .iter()
            .filter(|name| waits(queue, name).is_empty())
            .count()
    };
    assert_eq!(free(&queue), 1);
    run_all(&mut queue, &names[0], 1);
    assert_eq!(
        (free(&queue), waits(&queue, &names[2]).as_str()),
        (2, "DEPENDENCY")
    );
    queue.cancel(&names[1], false, NOW).expect("it waits");
    queue.tick(NOW);
    assert_eq!(free(&queue), 3);
}

#[test]
fn invalid_dependency_is_rejected() {
    let mut queue = Queue::new();
    submit(&mut queue, "a", array("0-3", wire::JobSpec::default()));
    for (dependency, code) in [
        ("afterok:9", Code::NotFound),
        ("afterok:a/7", Code::Invalid),
        ("later:a", Code::Invalid),
    ] {
        let spec = wire::JobSpec {
            name: "b".to_owned(),
            command: vec!["true".to_owned()],
            ..after(dependency)
        };
        let refused = queue
            .submit(spec, String::new(), NOW)
            .expect_err(dependency);
        assert_eq!(refused.code, code, "{dependency}: {}", refused.detail);
    }
    let second = submit(&mut queue, "b", after("afterany:a"));
    let changes = wire::Changes {
        dependency: Some(format!("afterok:{second}")),
        ..wire::Changes::default()
    };
    let refused = queue.alter("a", &Alteration::Change(changes), false, NOW);
    let refused = refused.expect_err("a circle");
    assert!(
        refused.detail.contains("wait for itself"),
        "{}",
        refused.detail
    );
}

#[test]
fn hold_begin_and_deadline_apply() {
    let mut queue = Queue::new();
    let conditions = wire::Conditions {
        held: true,
        begin_ms: 5_000,
        deadline_ms: 20_000,
        ..wire::Conditions::default()
    };
    let spec = wire::JobSpec {
        conditions: Some(conditions),
        time_limit_ms: 10_000,
        ..wire::JobSpec::default()
    };
    let name = submit(&mut queue, "x", array("0-1", spec));
    assert_eq!(waits(&queue, &name), "HELD");
    let release = wire::Changes {
        held: Some(false),
        throttle: Some(1),
        ..wire::Changes::default()
    };
    let release = Alteration::Change(release);
    queue.alter(&name, &release, false, NOW).expect("released");
    assert_eq!(queue.tick(NOW), Some(Timestamp(5_000)));
    assert_eq!(waits(&queue, &name), "BEGIN_TIME");
    assert_eq!(queue.tick(Timestamp(5_000)), Some(Timestamp(10_000)));
    let run = start(&mut queue, &name).expect("the first");
    assert_eq!(start(&mut queue, &name), None, "one at a time");
    // The second element can no longer finish in time; the first is killed at the deadline.
    assert_eq!(queue.tick(Timestamp(10_001)), Some(Timestamp(20_000)));
    queue.tick(Timestamp(20_000));
    assert_eq!(queue.take_kills(), std::slice::from_ref(&run));
    queue.update(&killed(&run), Timestamp(20_001));
    assert_eq!(state(&queue, &name), wire::JobState::Deadline);
}

#[test]
fn requeue_keeps_job_id() {
    let mut queue = Queue::new();
    let name = submit(&mut queue, "x", wire::JobSpec::default());
    run_all(&mut queue, &name, 1);
    assert_eq!(state(&queue, &name), wire::JobState::Failed);
    let kills = queue.alter("1", &Alteration::Requeue, false, NOW);
    assert_eq!(kills.expect("it is over"), []);
    queue.tick(NOW);
    let run = start(&mut queue, &name).expect("again");
    assert_eq!(run.attempt, 2);
    let kills = queue.alter(&name, &Alteration::Requeue, false, NOW);
    assert_eq!(kills.expect("it runs"), std::slice::from_ref(&run));
    queue.update(&killed(&run), NOW);
    assert_eq!(state(&queue, &name), wire::JobState::Pending);
}

#[test]
fn requeue_overrides_attempt_outcome() {
    for (phase, reason) in [
        (TaskPhase::Finished, None),
        (TaskPhase::Failed, Some(Code::TimeLimit)),
    ] {
        let mut queue = Queue::new();
        let name = submit(&mut queue, "x", wire::JobSpec::default());
        let run = start(&mut queue, &name).expect("a run");
        let kills = queue.alter(&name, &Alteration::Requeue, false, NOW);
        kills.expect("it runs");
        queue.update(&ended(&run, phase, reason, None), NOW);
        assert_eq!(state(&queue, &name), wire::JobState::Pending);
        queue.tick(Timestamp(NOW.0 + 60_000));
        let run = start(&mut queue, &name).expect("a second run");
        queue.update(&finished(&run), NOW);
        assert_eq!(state(&queue, &name), wire::JobState::Completed);
    }
}

#[test]
fn end_rules_classify_exit_codes() {
    use wire::JobState::{Completed, Failed, Pending};
    for (code, expected) in [(0, Completed), (3, Completed), (75, Pending), (1, Failed)] {
        let mut queue = Queue::new();
        let ends = wire::Ends {
            success_codes: vec![3],
            retry_on: vec!["75".to_owned(), "SIGKILL".to_owned()],
            no_requeue: true,
            ..wire::Ends::default()
        };
        let spec = wire::JobSpec {
            ends: Some(ends),
            retries: 1,
            ..wire::JobSpec::default()
        };
        let name = submit(&mut queue, "x", spec);
        let run = start(&mut queue, &name).expect("a run");
        queue.update(&exited(&run, code), NOW);
        assert_eq!(state(&queue, &name), expected, "{code}");
        let row = queue.find(&name).expect("the job").row();
        assert_eq!(
            row.exit_code,
            u32::from(code) * u32::from(expected == Failed),
            "{code}"
        );
    }
}

#[test]
fn warns_before_limit_and_eviction() {
    let (mut queue, name) = warned_job(60_000);
    let run = start(&mut queue, &name).expect("a run");
    queue.update(&began(&run), NOW);
    let limit = Timestamp(NOW.0 + 58_000);
    assert_eq!(queue.tick(NOW), Some(limit));
    queue.evicted_at(
        std::slice::from_ref(&run),
        Timestamp(10_000),
        "ticket t-1",
        NOW,
    );
    assert_eq!(queue.tick(NOW), Some(Timestamp(8_000)));
    let signal = Signal {
        run,
        node_address: String::new(),
        number: 10,
        target: mete_jobs::step_helper::Target::Main,
        notice: None,
    };
    for (moment, notice) in [
        (Timestamp(8_000), Some(mete_sdk::model::Span(2_000))),
        (limit, None),
    ] {
        queue.tick(moment);
        assert_eq!(
            queue.take_signals(),
            [Signal {
                notice,
                ..signal.clone()
            }]
        );
    }
}

#[test]
fn sparing_cancels_warning() {
    let (mut queue, name) = warned_job(60_000);
    let runs = [start(&mut queue, &name).expect("a run")];
    let ticket = "t-1".parse().expect("an id");
    queue.update(&began(&runs[0]), NOW);
    queue.evicted_at(&runs, Timestamp(10_000), "ticket t-1", NOW);
    queue.spare_others(ticket, &runs);
    assert_eq!(queue.tick(NOW), Some(Timestamp(8_000)));
    queue.spare_others(ticket, &[]);
    queue.tick(Timestamp(9_000));
    assert_eq!(queue.take_signals(), []);
}

#[test]
fn new_limit_keeps_eviction_warning() {
    let (mut queue, name) = warned_job(60_000);
    let runs = [start(&mut queue, &name).expect("a run")];
    queue.update(&began(&runs[0]), NOW);
    queue.evicted_at(&runs, Timestamp(10_000), "ticket t-1", NOW);
    queue.time_limit_changed(&runs, 62_000);
    assert_eq!(queue.tick(NOW), Some(Timestamp(8_000)));
    let next = queue.tick(Timestamp(8_000));
    assert_eq!(next, Some(Timestamp(NOW.0 + 60_000)));
}

#[test]
fn exit_after_eviction_warning_requeues() {
    // The last one has outlived a notice that was withdrawn.
    for (ends, is_over) in [(7_000, true), (9_000, false), (11_000, true)] {
        let (mut queue, name) = warned_job(0);
        let run = start(&mut queue, &name).expect("a run");
        queue.update(&began(&run), NOW);
        queue.evicted_at(
            std::slice::from_ref(&run),
            Timestamp(10_000),
            "ticket t-1",
            NOW,
        );
        let mut end = ended(&run, TaskPhase::Finished, None, None);
        end.at = Timestamp(ends);
        queue.tick(end.at);
        queue.update(&end, end.at);
        let job = queue.find(&name).expect("the job");
        assert_eq!(job.is_over(), is_over);
        let named = |past: &wire::PastAttempt| past.message.starts_with("preempted by ticket t-1");
        assert_eq!(job.attempts.past.iter().any(named), !is_over);
    }
}

#[test]
fn warning_follows_a_new_ticket() {
    // The run passes to the second ticket before its warning, or after it.
    for (passes, next) in [(7_000, Some(Timestamp(18_000))), (9_000, None)] {
        let (mut queue, name) = warned_job(0);
        let runs = [start(&mut queue, &name).expect("a run")];
        queue.update(&began(&runs[0]), NOW);
        queue.evicted_at(&runs, Timestamp(10_000), "ticket t-1", NOW);
        let now = Timestamp(passes);
        queue.tick(now);
        queue.evicted_at(&runs, Timestamp(20_000), "ticket t-2", now);
        assert_eq!(queue.tick(now), next);
        let mut end = finished(&runs[0]);
        end.at = Timestamp(19_000);
        queue.tick(end.at);
        assert_eq!(queue.take_signals().len(), 1);
        queue.update(&end, end.at);
        let job = queue.find(&name).expect("the job");
        assert!(
            job.attempts.past[0]
                .message
                .starts_with("preempted by ticket t-2")
        );
    }
}

#[test]
fn long_past_messages() {
    let (mut queue, name) = queue_with("", 0);
    let run = start(&mut queue, &name).expect("a run");
    queue.update(&began(&run), NOW);
    let mut end = ended(&run, TaskPhase::Killed, Some(Code::Evicted), None);
    end.message = "x".repeat(512);
    queue.update(&end, NOW);
    let mut job = queue.find(&name).expect("the job").clone();
    assert_eq!(job.attempts.past[0].message, end.message);

    // The largest job still fits the store.
    job.key = "k".repeat(crate::records::MAX_JOB_BYTES);
    job.attempts.past = vec![job.attempts.past[0].clone(); 40];
    assert!(crate::records::job(&job).1.len() <= 256 << 10);
}

#[test]
fn row_reports_unsatisfiable_dependency() {
    let mut queue = Queue::new();
    let first = submit(&mut queue, "first", wire::JobSpec::default());
    let mut spec = after("afterok:1");
    spec.conditions.get_or_insert_default().keep_unmet = true;
    let second = submit(&mut queue, "second", spec);
    let row = |queue: &Queue| queue.find(&second).expect("the job").row();
    assert_eq!(row(&queue).dependency_never_met, Some(false));
    run_all(&mut queue, &first, 1);
    assert_eq!(row(&queue).dependency_never_met, Some(true));
}

//! Tests of timers and history under wrong clocks.

use mete_common::clock::Step;
use mete_sdk::model::Span;

use super::*;

const MONTH_LATER: Timestamp = Timestamp(NOW.0 + Span::days(30).0);

fn step(queue: &mut Queue) {
    queue.clock_stepped(
        Step::between(NOW, MONTH_LATER).expect("a step"),
        MONTH_LATER,
    );
}

#[test]
fn step_keeps_warning_time() {
    let (mut queue, name) = queue_for(wire::JobSpec {
        time_limit_ms: 600_000,
        warning: Some(wire::Warning {
            signal: 10,
            before_ms: 60_000,
            ..Default::default()
        }),
        ..spec("", 0)
    });
    let run = start(&mut queue, &name).expect("a run");
    queue.update(&began(&run), NOW);
    step(&mut queue);
    for (minutes, signals) in [(8, 0), (9, 1)] {
        queue.tick(MONTH_LATER.after(Span::minutes(minutes)));
        assert_eq!(queue.take_signals().len(), signals);
    }
}

#[test]
fn jumps_keep_history() {
    let restart = |queue: &mut Queue| drop(queue.recover(&[], |_| None, MONTH_LATER));
    for jump in [step, restart] {
        let (mut queue, name) = queue_with("", 0);
        let run = start(&mut queue, &name).expect("a run");
        queue.update(&finished(&run), NOW);
        jump(&mut queue);
        for (days, is_kept) in [(0, true), (8, false)] {
            let now = MONTH_LATER.after(Span::days(days));
            queue.prune(now);
            assert_eq!(queue.find(&name).is_ok(), is_kept);
        }
    }
}

#[test]
fn implausible_times_are_replaced() {
    let mut queue = Queue::new();
    let job = queue
        .submit(spec("", 0), String::new(), MONTH_LATER)
        .expect("a job");
    let mut update = began(&start(&mut queue, &job.name).expect("a run"));
    let [earlier, now, future] = [1, 2, 3].map(|it| MONTH_LATER.after(Span::minutes(it)));
    for (reported, expected) in [(NOW, now), (earlier, earlier), (future, now)] {
        update.at = reported;
        assert_eq!(queue.table().local_time(&update, now), expected);
    }
}

#[test]
fn step_moves_stored_warning() {
    let (mut queue, name) = queue_for(wire::JobSpec {
        warning: Some(wire::Warning {
            signal: 10,
            before_ms: 60_000,
            ..Default::default()
        }),
        ..spec("", 0)
    });
    let run = start(&mut queue, &name).expect("a run");
    queue.update(&began(&run), NOW);
    queue.evicted_at(
        std::slice::from_ref(&run),
        NOW.after(Span::minutes(1)),
        "",
        NOW,
    );
    queue.tick(NOW);
    step(&mut queue);

    let mut queue = reloaded(&mut BTreeMap::new(), &mut queue);
    queue.recover(&[running(&run)], |_| Some(MONTH_LATER), MONTH_LATER);
    let mut end = finished(&run);
    end.at = MONTH_LATER;
    queue.update(&end, MONTH_LATER);
    assert_eq!(state(&queue, &name), wire::JobState::Pending);
}

#[test]
fn correction_keeps_true_start() {
    // The job started either before the clock went wrong, or after.
    for started in [NOW, MONTH_LATER] {
        let (mut queue, name) = queue_with("", 0);
        let run = start(&mut queue, &name).expect("a run");
        let [wrong, right] = [MONTH_LATER, NOW].map(|it| it.after(Span::minutes(8)));
        queue.recover(&[running(&run)], |_| Some(started), wrong);
        queue.clock_stepped(Step::between(wrong, right).expect("a step"), right);
        let job = queue.find(&name).expect("the job");
        let attempt = job.elements.get(0).and_then(|it| it.current.as_deref());
        assert_eq!(attempt.map(|it| it.started), Some(NOW));
    }
}

#[test]
fn begin_reason_names_date() {
    let (mut queue, name) = queue_for(wire::JobSpec {
        conditions: Some(wire::Conditions {
            begin_ms: 4_102_444_800_000,
            ..Default::default()
        }),
        ..spec("", 0)
    });
    queue.tick(NOW);
    let row = queue.find(&name).expect("the job").row();
    assert!(
        row.waits_detail.ends_with("2100-01-01T00:00:00Z"),
        "{row:?}"
    );
}

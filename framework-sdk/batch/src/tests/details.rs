//! Tests of the details of ended elements: retention, write order and eviction.

use mete_sdk::model::{Bytes, Usage};

use super::*;
use crate::job::details::{MAX_PER_KIND, PAGE};

fn attempt_on(node: &str) -> Attempt {
    Attempt {
        node: node.to_owned(),
        agent: "8d0e3f0c-0000-4000-8000-000000000001".to_owned(),
        node_address: format!("{node}:7444"),
        ..Attempt::default()
    }
}

#[test]
fn details_survive_restart() {
    let (mut queue, name) = queue_with("0-3", 0);
    let ends = [
        (TaskPhase::Finished, None, Some(Exit::Code(0)), ""),
        (
            TaskPhase::Failed,
            Some(Code::ExitCode),
            Some(Exit::Code(7)),
            "exit code 7",
        ),
        (
            TaskPhase::Failed,
            Some(Code::OutOfMemory),
            Some(Exit::Signal(9)),
            "512 MiB passed",
        ),
    ];
    for (at, (phase, reason, exit, message)) in ends.into_iter().enumerate() {
        let node = ["n1", "n2", "n1"][at];
        let run = queue
            .start_next(&name, attempt_on(node))
            .expect("a start")
            .run;
        let update = TaskUpdate {
            at: Timestamp(2_000),
            ..began(&run)
        };
        queue.update(&update, NOW);
        let update = TaskUpdate {
            message: message.to_owned(),
            at: Timestamp(61_000),
            usage: Some(Usage {
                cpu_ms: 900,
                memory_peak: Bytes(1 << 30),
                wall_ms: 59_000,
            }),
            ..ended(&run, phase, reason, exit)
        };
        queue.update(&update, NOW);
    }
    let seen = ended_elements(&queue, &name);
    let last = seen.last().expect("three");
    assert_eq!(
        (last.node.as_str(), last.reason.as_str()),
        ("n1", "OUT_OF_MEMORY")
    );
    assert_eq!((last.started_ms, last.ended_ms), (2_000, 61_000));

    let again = reloaded(&mut BTreeMap::new(), &mut queue);
    assert_eq!(ended_elements(&again, &name), seen);
    let reason = again.find(&name).expect("the job").row().reason;
    assert_eq!(reason, queue.find(&name).expect("the job").row().reason);
}

#[test]
fn start_is_derived_from_runtime() {
    let (mut queue, name) = queue_with("", 0);
    let run = start(&mut queue, &name).expect("a run");
    let usage = Usage {
        wall_ms: 12_000,
        ..Usage::default()
    };
    let update = TaskUpdate {
        at: Timestamp(61_000),
        usage: Some(usage),
        ..finished(&run)
    };
    queue.update(&update, NOW);
    let seen = ended_elements(&queue, &name);
    assert_eq!((seen[0].started_ms, seen[0].ended_ms), (49_000, 61_000));
}

#[test]
fn end_time_ignores_delivery_delay() {
    let (mut queue, name) = queue_with("0-1", 0);
    let runs = [(); 2].map(|()| start(&mut queue, &name).expect("a run"));
    for (run, at) in runs.iter().zip([21_000, 20_000]) {
        queue.launched(run, NOW);
        let update = TaskUpdate {
            at: Timestamp(at),
            ..finished(run)
        };
        queue.update(&update, Timestamp(124_000));
    }
    let row = queue.find(&name).expect("the job").row();
    assert_eq!((row.started_ms, row.ended_ms), (1_000, 21_000));
}

#[test]
fn details_are_bounded_per_job() {
    let (mut queue, name) = queue_with("0-39999", 0);
    let mut stored = BTreeMap::new();
    for at in 0..40_000 {
        let run = queue
            .start_next(&name, attempt_on("n1"))
            .expect("a start")
            .run;
        // One failure, at the very beginning: the many that completed do not push it out.
        queue.update(&exited(&run, if at == 0 { 7 } else { 0 }), NOW);
        if at % 1_000 == 0 {
            store(&mut stored, &mut queue);
        }
    }
    let again = reloaded(&mut stored, &mut queue);
    for queue in [&queue, &again] {
        let elements = ended_elements(queue, &name);
        let (dropped, retained): (Vec<_>, Vec<_>) = elements
            .into_iter()
            .partition(|element| element.details_dropped);
        assert!(retained.len() > MAX_PER_KIND && retained.len() <= MAX_PER_KIND + 64 + 1);
        assert_eq!(
            (retained[0].index, retained[0].reason.as_str()),
            (0, "EXIT_CODE")
        );
        assert_eq!(retained.last().map(|element| element.index), Some(39_999));
        assert!(
            dropped
                .iter()
                .all(|element| element.node.is_empty() && element.exit.is_some())
        );
    }
    let pages = stored
        .keys()
        .filter(|key| key.starts_with(b"ended/"))
        .count();
    assert!(pages <= MAX_PER_KIND / PAGE + 2, "{pages}");
}

#[test]
fn budget_evicts_oldest_jobs_first() {
    let mut queue = Queue::new();
    let mut names = Vec::new();
    let mut stored = BTreeMap::new();
    for _ in 0..3 {
        let name = add_job(&mut queue, spec("0-15999", 0));
        for _ in 0..16_000 {
            let run = queue
                .start_next(&name, attempt_on("n1"))
                .expect("a start")
                .run;
            let update = TaskUpdate {
                message: "m".repeat(600),
                ..exited(&run, 1)
            };
            queue.update(&update, NOW);
        }
        names.push(name);
    }
    store(&mut stored, &mut queue);
    let retained = |name: &String| {
        let elements = ended_elements(&queue, name);
        elements
            .iter()
            .filter(|element| !element.details_dropped)
            .count()
    };
    let retained: Vec<usize> = names.iter().map(retained).collect();
    assert_eq!((retained[0], retained[2]), (0, 16_000), "{retained:?}");
    let bytes: usize = stored
        .iter()
        .filter(|(key, _)| key.starts_with(b"ended/"))
        .map(|(_, value)| value.len())
        .sum();
    assert!(bytes <= crate::job::details::MAX_BYTES, "{bytes}");

    queue.forget_oldest();
    store(&mut stored, &mut queue);
    assert!(
        !stored
            .keys()
            .any(|key| key.starts_with(b"ended/0000000000000001"))
    );
}

#[test]
fn details_are_written_before_states() {
    let (mut queue, name) = queue_with("0-3", 0);
    let mut unwritten = queue.take_writes();
    for _ in 0..4 {
        let run = start(&mut queue, &name).expect("a run");
        queue.update(&finished(&run), NOW);
        unwritten.merge(queue.take_writes());
    }
    let mut order = Vec::new();
    while !unwritten.is_empty() {
        let (part, _) = unwritten.part(1);
        let (key, _) = unwritten.puts.first().expect("one for each write");
        order.push(String::from_utf8_lossy(key).into_owned());
        unwritten.written(part);
    }
    let states = order.iter().position(|key| key.starts_with("job/"));
    let details = order.iter().rposition(|key| key.starts_with("ended/"));
    assert!(details.is_some() && details < states, "{order:?}");
}

#[test]
fn withdrawn_job_leaves_no_writes() {
    let (mut queue, name) = queue_with("", 0);
    let number = queue.find(&name).expect("the job").number;
    let run = start(&mut queue, &name).expect("a run");
    queue.update(&finished(&run), NOW);
    let mut unwritten = queue.take_writes();
    assert!(!unwritten.is_empty());
    unwritten.withdraw(number);
    assert!(unwritten.is_empty(), "{:?}", unwritten.puts);
}

#[test]
fn partly_stored_end_is_reapplied() {
    let (mut queue, name) = queue_with("0-1", 0);
    let run = start(&mut queue, &name).expect("a run");
    let mut stored = BTreeMap::new();
    store(&mut stored, &mut queue);
    queue.update(&finished(&run), NOW);
    let writes = queue.take_writes();
    let (first, _) = writes.puts.first().expect("its details");
    assert!(
        first.starts_with(b"ended/"),
        "the piece without its details would lose them"
    );
    // The process was killed between the two.
    stored.extend(writes.puts.into_iter().take(1));

    let list: Vec<_> = stored.clone().into_iter().collect();
    let mut jobs = records::read(&list_of(&list, "job/")).expect("our own records");
    let unusable = records::read_ended(&mut jobs, &list_of(&list, "ended/"));
    assert_eq!(unusable.len(), 1, "nothing has ended as far as is stored");
    let mut again = restored(jobs);
    again.recover(&[running(&run)], |_| None, NOW);
    again.update(&finished(&run), NOW);
    let seen = ended_elements(&again, &name);
    let last = reloaded(&mut stored, &mut again);
    assert_eq!(ended_elements(&last, &name), seen);
}

#[test]
fn corrupt_details_are_not_fatal() {
    let (mut queue, name) = queue_with("", 0);
    let run = start(&mut queue, &name).expect("a run");
    queue.update(&finished(&run), NOW);
    let list: Vec<_> = queue.take_writes().puts;
    let mut jobs = records::read(&list_of(&list, "job/")).expect("our own records");
    let good = list_of(&list, "ended/").swap_remove(0).0;
    let other = b"ended/0000000000000009/o/00000000".to_vec();
    let damaged = [
        (good.clone(), vec![0xff, 0xff]),
        (other.clone(), Vec::new()),
        (b"ended/x".to_vec(), Vec::new()),
    ];
    let unusable: Vec<_> = records::read_ended(&mut jobs, &damaged)
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    assert_eq!(unusable, [good, b"ended/x".to_vec(), other]);
    let again = restored(jobs);
    let element = again.find(&name).expect("the job").element(0, "f");
    assert!(element.expect("the element").details_dropped);
}

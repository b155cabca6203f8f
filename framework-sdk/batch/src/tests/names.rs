//! Tests how a name resolves to a job and its elements.

use super::*;

/// Submits jobs numbered from 1, each with its name and array.
fn queue_of(jobs: &[(&str, &str)]) -> Queue {
    let mut queue = Queue::new();
    for (name, array) in jobs {
        let mut spec = spec(array, 0);
        (*name).clone_into(&mut spec.name);
        queue.submit(spec, String::new(), NOW).expect("a job");
    }
    queue
}

fn cancelled(queue: &Queue) -> Vec<u32> {
    queue.jobs().map(|job| job.counts().cancelled).collect()
}

#[test]
fn cancel_matches_selector_exactly() {
    let jobs = [
        ("sweep", "0-9"),
        ("1_1", ""),
        ("01_align", ""),
        ("1", ""),
        ("1_align", ""),
        ("01_3", ""),
    ];
    for (selector, expected) in [
        ("1_1-2", [0, 1, 0, 0, 0, 0]),
        ("01_align-3", [0, 0, 1, 0, 0, 0]),
        ("1_align", [0, 0, 0, 0, 1, 0]),
        ("01_3", [0, 0, 0, 0, 0, 1]),
        ("1", [10, 0, 0, 0, 0, 0]),
        ("1_3", [1, 0, 0, 0, 0, 0]),
        ("sweep-1_3", [1, 0, 0, 0, 0, 0]),
        ("1_3-5", [3, 0, 0, 0, 0, 0]),
        ("1/1-2", [2, 0, 0, 0, 0, 0]),
    ] {
        let mut queue = queue_of(&jobs);
        queue.cancel(selector, false, NOW).expect(selector);
        assert_eq!(cancelled(&queue), expected, "{selector}");
    }
}

#[test]
fn purged_id_matches_nothing() {
    let mut queue = queue_of(&[("sweep", "0-9"), ("1_1", ""), ("1_1-2b", ""), ("2nd", "")]);
    queue.cancel("2", false, NOW).expect("it waits");
    queue.forget_oldest();

    for name in ["1_1-2", "2"] {
        let code = queue.find(name).map(|job| &job.name).map_err(|it| it.code);
        assert_eq!(code, Err(Code::NotFound), "{name}");
        assert!(queue.cancel(name, false, NOW).is_err(), "{name}");
    }
    assert_eq!(cancelled(&queue), [0, 0, 0]);
    assert_eq!(queue.find("2n").expect("a unique prefix").name, "2nd-4");
}

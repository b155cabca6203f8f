//! Where and how often an element is tried after it has failed.

use mete_sdk::model::MilliCpu;
use mete_sdk::model::task::ExecFailure;

use super::*;
use crate::allocation::inventory::Node;

/// A node for each letter.
pub(super) fn nodes(names: &str) -> Vec<Node> {
    let node = |name: char| Node {
        name: name.into(),
        total: Resources {
            cpu: MilliCpu(1000),
            ..Resources::default()
        },
        ..Node::default()
    };
    names.chars().map(node).collect()
}

/// A queue with one job and these nodes.
fn cluster(names: &str, spec: wire::JobSpec) -> (Queue, String) {
    let (mut queue, name) = queue_for(wire::JobSpec {
        shape: cpu_shape(1000),
        ..spec
    });
    queue.set_nodes(nodes(names));
    (queue, name)
}

pub(super) fn not_started(run: &RunId, cause: ExecFailure) -> TaskUpdate {
    let mut update = ended(run, TaskPhase::Failed, Some(Code::ExecFailed), None);
    update.details.exec_failure = Some(cause);
    update
}

/// Offers the idle nodes each second for 100 s. Returns the node of each attempt.
fn attempts(
    (queue, name): &mut (Queue, String),
    idle: &str,
    end: impl Fn(&RunId, char) -> TaskUpdate,
) -> String {
    let mut nodes = String::new();
    for now in (1..=100).map(|it| Timestamp(it * 1000)) {
        queue.tick(now);
        for node in idle.chars() {
            let placement = || Attempt {
                node: node.into(),
                ..Attempt::default()
            };
            while let Some(start) = queue.start_next(name, placement()) {
                nodes.push(node);
                queue.update(&end(&start.run, node), now);
            }
        }
    }
    nodes
}

#[test]
fn attempts_are_bounded() {
    use ExecFailure::{NotFound, Setup, UnknownUser};
    use wire::JobState::{Failed, Pending};
    for (nodes, idle, cause, expected, end) in [
        ("a", "a", Setup, "a", Failed),
        ("abcde", "abcde", Setup, "abc", Failed),
        ("a", "a", UnknownUser, "aaaaaaaaaaaaaaa", Pending),
        ("ab", "a", NotFound, "aa", Failed),
        ("ab", "a", Setup, "aa", Pending),
    ] {
        let mut job = cluster(nodes, spec("", 0));
        let tried = attempts(&mut job, idle, |run, _| not_started(run, cause));
        assert_eq!(
            (tried.as_str(), state(&job.0, &job.1)),
            (expected, end),
            "{nodes} {cause:?}"
        );
    }
}

#[test]
fn hopeless_array_fails() {
    let mut job = cluster("abc", spec("1-2000", 0));
    let tried = attempts(&mut job, "abc", |run, _| {
        not_started(run, ExecFailure::Setup)
    });
    assert_eq!(state(&job.0, &job.1), wire::JobState::Failed);
    assert!(tried.len() <= 6_000, "{}", tried.len());
}

#[test]
fn array_awaits_busy_nodes() {
    let mut job = cluster("ab", spec("1-3", 0));
    attempts(&mut job, "a", |run, _| {
        not_started(run, ExecFailure::NotFound)
    });
    assert_eq!(job.0.find(&job.1).expect("the job").counts().pending, 3);
}

#[test]
fn no_requeue_moves_too() {
    let ends = Some(wire::Ends {
        no_requeue: true,
        ..wire::Ends::default()
    });
    let mut job = cluster(
        "ab",
        wire::JobSpec {
            ends,
            ..spec("1-3", 0)
        },
    );
    let tried = attempts(&mut job, "ab", |run, node| match node {
        'a' => not_started(run, ExecFailure::Setup),
        _ => finished(run),
    });
    assert_eq!(tried, "abbb");
    assert_eq!(state(&job.0, &job.1), wire::JobState::Completed);
}

#[test]
fn retries_prefer_new_nodes() {
    for (nodes, expected) in [("abc", "abca"), ("a", "aaaa")] {
        let mut job = cluster(nodes, spec("", 3));
        assert_eq!(attempts(&mut job, nodes, |run, _| exited(run, 1)), expected);
    }
}

#[test]
fn unmounted_program_waits() {
    let command = vec!["/apps/solver".to_owned()];
    let mut job = cluster(
        "ab",
        wire::JobSpec {
            command,
            ..spec("", 0)
        },
    );
    attempts(&mut job, "a", |run, _| {
        not_started(run, ExecFailure::NotFound)
    });
    assert_eq!(state(&job.0, &job.1), wire::JobState::Pending);
}

#[test]
fn evictions_use_no_attempts() {
    let mut job = cluster("ab", spec("", 0));
    attempts(&mut job, "ab", |run, node| match node {
        _ if run.attempt <= 12 => evicted(run),
        'a' => not_started(run, ExecFailure::Setup),
        _ => finished(run),
    });
    assert_eq!(state(&job.0, &job.1), wire::JobState::Completed);
}

#[test]
fn failed_prologs_hold_job() {
    for (nodes, expected) in [("abc", "ab"), ("a", "a")] {
        let mut job = cluster(nodes, spec("", 0));
        let tried = attempts(&mut job, nodes, |run, _| {
            let mut update = not_started(run, ExecFailure::Prolog);
            update.reason = Some(Code::PrepareFailed);
            update.message.push_str("no scratch");
            update
        });
        assert_eq!(tried, expected);
        let mut queue = reloaded(&mut BTreeMap::new(), &mut job.0);
        queue.tick(NOW);
        let row = queue.find(&job.1).expect("the job").row();
        assert_eq!(row.waits, "HELD");
        assert!(row.waits_detail.contains("no scratch"), "{row:?}");
    }
}

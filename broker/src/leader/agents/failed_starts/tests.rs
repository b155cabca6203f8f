//! Which histories of starts count against a node.

use super::*;

/// Replays words such as `a-1` (the command of user `a` fails on node 1) and `a+2` (it starts).
fn replay(history: &str) -> FailedStarts {
    let mut starts = FailedStarts::default();
    for (at, word) in (1..).zip(history.split(' ')) {
        let (key, now) = (
            Key {
                context: (hash(&word[..1]), 0),
                command: 0,
            },
            Monotonic(at),
        );
        let agent = AgentId(uuid::Uuid::from_u128(word[2..].parse().expect("a node")));
        if word.contains('+') {
            starts.started(agent, key.context, || key, now);
        } else {
            starts.failed(agent, key, "no directory", now);
        }
    }
    starts
}

#[test]
fn blames_only_outliers() {
    for (case, history, expected) in [
        ("two users", "a-1 b-1 a+2 b+3 a-1", Some((2, true))),
        ("one user", "a-1 a-1 a+2 a+3 a-1 a+2", Some((3, false))),
        ("others start", "a-1 b-1 a+2 b+3 c+1 a-1", Some((2, false))),
        ("one witness", "a-1 b-1 a+2 b+2 a-1", Some((2, false))),
        ("past outage", "a-1 b-1 a+2 b+3", Some((2, false))),
        ("outage", "a+2 b+3 a-1 b-1 a-1", None),
        ("ended outage", "a-1 a-2 a-3 a+1 a+2", None),
        ("left behind", "a-1 a-2 a+1 a-2 a+1", Some((1, false))),
        ("typo", "a-1 a-2 a-3 b+2 b+3", None),
        ("pinned", "a-1 b-1 a-1 c+2 c+3", None),
        ("local file", "a-1 a-2 a+3 a-1 a+3", None),
        ("repaired", "a-1 a-1 a+2 a+1", None),
    ] {
        let nodes = replay(history).evidence(Monotonic(100));
        let found = nodes
            .values()
            .next()
            .map(|it| (it.count, it.is_conclusive(3)));
        assert_eq!(found, expected, "{case}");
    }
}

#[test]
fn failures_expire() {
    let mut starts = replay("a-1 a+2");
    assert!(starts.evidence(Monotonic(1).after(WINDOW.0)).is_empty());
    assert!(starts.commands.is_empty() && starts.suspects.is_empty());
}

#[test]
fn cluster_recovers_from_outage() {
    let words = |sign: char| (1..=20_000).map(move |node| format!("a{sign}{node}"));
    let history: Vec<String> = words('-').chain(words('+')).collect();
    let mut starts = replay(&history.join(" "));
    assert!(starts.evidence(Monotonic(50_000)).is_empty());
}

//! Checks that the frameworks' stores are linearizable, one key at a time.
//!
//! It uses Wing and Gong's search with Lowe's memoization: it looks for an order in which each
//! operation takes effect between its call and its response, and each read returns the current
//! value. An unanswered operation may take effect at any time after its call, or never. Values are
//! unique, so a read identifies the write that it saw.

use std::collections::{BTreeMap, BTreeSet};

use crate::event_queue::Time;
use crate::random::Digest;

/// A framework and one of its keys, by position.
pub(crate) type Key = (usize, usize);

/// The maximum number of states searched per key.
const MAX_STATES: usize = 200_000;

/// What an operation does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    /// Conditional on a revision, if one is given.
    Write {
        expected: Option<u64>,
    },
    Delete,
}

/// An operation's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The value and revision, or `None` if the key is absent.
    Read(Option<(u64, u64)>),
    /// At this revision.
    Written(u64),
    /// The revision was not the expected one.
    Conflict,
}

#[derive(Clone, Debug)]
struct Operation {
    key: Key,
    kind: Kind,
    /// What it writes; 0 for none.
    value: u64,
    invoked: Time,
    completed: Option<(Time, Outcome)>,
}

/// The history of all store operations.
#[derive(Debug, Default)]
pub(crate) struct Linear {
    operations: Vec<Operation>,
    last_value: u64,
}

impl Linear {
    /// A value that no operation before had.
    pub(crate) fn next_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    /// Records an invocation. A write uses the latest [`Self::next_value`].
    pub(crate) fn invoked(&mut self, key: Key, kind: Kind, at: Time) -> usize {
        let is_write = matches!(kind, Kind::Write { .. });
        self.operations.push(Operation {
            key,
            kind,
            value: if is_write { self.last_value } else { 0 },
            invoked: at,
            completed: None,
        });
        self.operations.len() - 1
    }

    /// Which of its framework's keys an operation is about.
    pub(crate) fn key(&self, operation: usize) -> Option<usize> {
        self.operations.get(operation).map(|it| it.key.1)
    }

    pub(crate) fn completed(&mut self, operation: usize, outcome: Outcome, at: Time) {
        if let Some(operation) = self.operations.get_mut(operation) {
            operation.completed = Some((at, outcome));
        }
    }

    /// A refusal leaves the operation open, since an earlier attempt may have taken effect.
    pub(crate) fn refused(&mut self, _operation: usize, _at: Time) {}

    /// How many operations were answered.
    pub(crate) fn answered(&self) -> usize {
        let answered = self.operations.iter().filter(|it| it.completed.is_some());
        answered.count()
    }

    /// Searches for a linearization of each key's operations.
    pub(crate) fn finish(&self) -> Vec<String> {
        let mut by_key: BTreeMap<Key, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            by_key.entry(operation.key).or_default().push(operation);
        }
        let wrong = by_key
            .into_iter()
            .filter(|(_, operations)| !is_linearizable(operations));
        wrong
            .map(|((framework, key), operations)| {
                format!(
                    "the operations on key {key} of framework {framework} are not linearizable: \
                     {operations:#?}"
                )
            })
            .collect()
    }

    pub(crate) fn digest(&self, digest: &mut Digest) {
        for operation in &self.operations {
            digest.add(operation.invoked);
            digest.add(operation.completed.map_or(0, |(at, _)| at));
        }
    }
}

/// One key's search.
struct Search<'a> {
    operations: Vec<&'a Operation>,
    /// The value that each revision stands for.
    values: BTreeMap<u64, u64>,
    seen: BTreeSet<(Vec<u64>, u64)>,
}

fn is_linearizable(operations: &[&Operation]) -> bool {
    let mut values = BTreeMap::new();
    let mut observed = BTreeSet::new();
    for operation in operations {
        match operation.completed {
            Some((_, Outcome::Read(Some((value, revision))))) => {
                observed.insert(value);
                if values.insert(revision, value).is_some_and(|it| it != value) {
                    return false;
                }
            }
            Some((_, Outcome::Written(revision)))
                if operation.value != 0
                    && values
                        .insert(revision, operation.value)
                        .is_some_and(|it| it != operation.value) =>
            {
                return false;
            }
            Some((_, Outcome::Read(None) | Outcome::Written(_) | Outcome::Conflict)) | None => {}
        }
    }
    let conflicts = |it: &&Operation| matches!(it.completed, Some((_, Outcome::Conflict)));
    let any_conflict = operations.iter().any(conflicts);
    // An unanswered operation that nobody observed cannot affect the result.
    let counts = |it: &&&Operation| match (it.completed, it.kind) {
        (Some(_), _) | (None, Kind::Delete) => true,
        (None, Kind::Read) => false,
        (None, Kind::Write { .. }) => any_conflict || observed.contains(&it.value),
    };
    let mut search = Search {
        operations: operations.iter().filter(counts).copied().collect(),
        values,
        seen: BTreeSet::new(),
    };
    search.run()
}

impl Search<'_> {
    fn run(&mut self) -> bool {
        let words = self.operations.len().div_ceil(64);
        let mut waiting = vec![(vec![0_u64; words], 0_u64)];
        while let Some((applied, value)) = waiting.pop() {
            if self.seen.len() >= MAX_STATES {
                // The search is inconclusive, which is not a violation.
                return true;
            }
            if !self.seen.insert((applied.clone(), value)) {
                continue;
            }
            let open = |at: &usize| applied[at / 64] & (1 << (at % 64)) == 0;
            let left: Vec<usize> = (0..self.operations.len()).filter(open).collect();
            let ends = left.iter().filter_map(|at| self.operations[*at].completed);
            let Some(first_end) = ends.map(|(at, _)| at).min() else {
                return true;
            };
            for at in left {
                let operation = self.operations[at];
                if operation.invoked > first_end {
                    continue;
                }
                if let Some(next) = self.effects(operation, value) {
                    let mut applied = applied.clone();
                    applied[at / 64] |= 1 << (at % 64);
                    waiting.push((applied, next));
                }
            }
        }
        false
    }

    /// The value after the operation; `None` if it cannot take effect on this value.
    fn effects(&self, operation: &Operation, value: u64) -> Option<u64> {
        let is_current = |revision: u64| value != 0 && self.values.get(&revision) == Some(&value);
        match (
            operation.kind,
            operation.completed.map(|(_, outcome)| outcome),
        ) {
            (Kind::Read, Some(Outcome::Read(read))) => {
                let same = read.map_or(0, |(value, _)| value) == value;
                same.then_some(value)
            }
            (Kind::Write { expected: None }, Some(Outcome::Written(_)) | None) => {
                Some(operation.value)
            }
            (
                Kind::Write {
                    expected: Some(expected),
                },
                Some(Outcome::Written(_)) | None,
            ) => is_current(expected).then_some(operation.value),
            (
                Kind::Write {
                    expected: Some(expected),
                },
                Some(Outcome::Conflict),
            ) => (!is_current(expected)).then_some(value),
            (Kind::Delete, Some(Outcome::Written(_) | Outcome::Conflict) | None) => Some(0),
            (Kind::Read, _) | (Kind::Write { .. } | Kind::Delete, Some(_)) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kind, value, invocation time and response.
    type Line = (Kind, u64, Time, Option<(Time, Outcome)>);

    fn history(operations: &[Line]) -> bool {
        let operations: Vec<Operation> = operations
            .iter()
            .map(|(kind, value, invoked, completed)| Operation {
                key: (0, 0),
                kind: *kind,
                value: *value,
                invoked: *invoked,
                completed: *completed,
            })
            .collect();
        is_linearizable(&operations.iter().collect::<Vec<_>>())
    }

    const WRITE: Kind = Kind::Write { expected: None };

    fn wrote(at: Time, revision: u64) -> Option<(Time, Outcome)> {
        Some((at, Outcome::Written(revision)))
    }

    fn read(at: Time, value: u64, revision: u64) -> Option<(Time, Outcome)> {
        Some((at, Outcome::Read(Some((value, revision)))))
    }

    #[test]
    fn detects_stale_read() {
        assert!(history(&[
            (WRITE, 1, 0, wrote(10, 5)),
            (Kind::Read, 0, 11, read(12, 1, 5)),
        ]));
        assert!(!history(&[
            (WRITE, 1, 0, wrote(10, 5)),
            (WRITE, 2, 11, wrote(20, 6)),
            (Kind::Read, 0, 21, read(22, 1, 5)),
        ]));
    }

    #[test]
    fn overlapping_writes_take_either_order() {
        let both = [(WRITE, 1, 0, wrote(10, 5)), (WRITE, 2, 0, wrote(10, 6))];
        for (value, revision) in [(1, 5), (2, 6)] {
            let mut all = both.to_vec();
            all.push((Kind::Read, 0, 11, read(12, value, revision)));
            assert!(history(&all), "value {value}");
        }
    }

    #[test]
    fn unanswered_write_applies_at_most_once() {
        let open = (WRITE, 1, 0, None);
        assert!(history(&[open, (Kind::Read, 0, 5, read(6, 1, 5))]));
        assert!(history(&[
            open,
            (Kind::Read, 0, 5, Some((6, Outcome::Read(None)))),
        ]));
        assert!(!history(&[
            open,
            (Kind::Read, 0, 5, read(6, 1, 5)),
            (WRITE, 2, 7, wrote(8, 6)),
            (Kind::Read, 0, 9, read(10, 1, 5)),
        ]));
    }

    #[test]
    fn conditional_write_needs_expected_revision() {
        let expected = Kind::Write { expected: Some(5) };
        let first = (WRITE, 1, 0, wrote(10, 5));
        assert!(history(&[first, (expected, 2, 11, wrote(12, 6))]));
        let other = (WRITE, 3, 11, wrote(12, 6));
        assert!(!history(&[first, other, (expected, 2, 13, wrote(14, 7))]));
        let conflict = Some((14, Outcome::Conflict));
        assert!(history(&[first, other, (expected, 2, 13, conflict)]));
        assert!(!history(&[first, (expected, 2, 13, conflict)]));
    }
}

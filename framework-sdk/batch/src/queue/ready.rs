//! The set of a job's launchable elements, kept as a range plus exceptions so that a large array
//! takes constant space.

use std::collections::BTreeSet;
use std::ops::Range;

/// A set of positions.
#[derive(Debug, Default)]
pub(super) struct Ready {
    /// All of them lie before `rest`, unless that is empty.
    single: BTreeSet<usize>,
    /// Up to the job's last element.
    rest: Range<usize>,
}

impl Ready {
    pub(super) fn new(single: BTreeSet<usize>, rest: Range<usize>) -> Self {
        Self { single, rest }
    }

    pub(super) fn len(&self) -> usize {
        self.single.len().saturating_add(self.rest.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn pop_first(&mut self) -> Option<usize> {
        self.single.pop_first().or_else(|| self.rest.next())
    }

    pub(super) fn insert(&mut self, at: usize) {
        if !self.rest.contains(&at) {
            self.single.insert(at);
        }
    }

    pub(super) fn remove(&mut self, at: usize) {
        if self.rest.contains(&at) {
            self.single.extend(self.rest.start..at);
            self.rest.start = at.saturating_add(1);
        }
        self.single.remove(&at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn it_is_a_set(steps in proptest::collection::vec((0..3, 0_usize..12), 0..40)) {
            let mut ready = Ready::new(BTreeSet::new(), 3..12);
            let mut plain: BTreeSet<usize> = (3..12).collect();
            for (step, at) in steps {
                if step == 0 {
                    ready.insert(at);
                    plain.insert(at);
                } else if step == 1 {
                    ready.remove(at);
                    plain.remove(&at);
                } else {
                    assert_eq!(ready.pop_first(), plain.pop_first());
                }
                assert_eq!(ready.len(), plain.len());
            }
        }
    }
}

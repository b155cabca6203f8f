//! The pending elements of all jobs: those ready for launch, and those waiting out a backoff.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mete_common::clock::Step;
use mete_sdk::model::Timestamp;

use crate::job::Job;
use crate::job::element::State;
use crate::job::outbox::Outbox;

/// How many of a job's ready elements are considered for a slot.
pub(crate) const LOOKAHEAD: usize = 32;

/// Elements that wait for another job's elements (`aftercorr`) are in neither set.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    ready: BTreeMap<u64, Ready>,
    /// When each element's backoff expires, with its job and position.
    delayed: BTreeSet<(Timestamp, u64, usize)>,
    /// The positions of a job that stay in `ready` but are not launched, ascending.
    held: BTreeMap<u64, Vec<Range<usize>>>,
}

impl Pending {
    pub(crate) fn clock_stepped(&mut self, step: Step) {
        let delayed = self.delayed.iter();
        self.delayed = delayed
            .map(|&(when, job, at)| (step.apply(when), job, at))
            .collect();
    }

    pub(crate) fn add_job(&mut self, job: &Job) {
        self.ready.insert(job.number, ready(job));
        self.set_holds(job);
    }

    pub(crate) fn set_holds(&mut self, job: &Job) {
        if job.holds.is_empty() {
            self.held.remove(&job.number);
        } else {
            let positions = job.holds.positions(&job.indices);
            self.held.insert(job.number, positions);
        }
    }

    fn held(&self, number: u64) -> &[Range<usize>] {
        self.held.get(&number).map_or(&[], Vec::as_slice)
    }

    /// Recomputes a job's ready elements after its dependencies or many elements have changed.
    pub(crate) fn reset_job(&mut self, job: &Job) {
        let waits = |at| {
            job.elements
                .get(at)
                .is_some_and(|it| it.state == State::Pending)
        };
        self.delayed.retain(|it| it.1 != job.number || waits(it.2));
        let mut ready = ready(job);
        let delayed = self.delayed.iter().filter(|it| it.1 == job.number);
        delayed.for_each(|(_, _, at)| ready.remove(*at));
        self.ready.insert(job.number, ready);
    }

    /// Drops an ended job, which has no delayed elements.
    pub(crate) fn forget_job(&mut self, number: u64) {
        self.ready.remove(&number);
        self.held.remove(&number);
    }

    /// Drops a job in any state.
    pub(crate) fn withdraw_job(&mut self, number: u64) {
        self.forget_job(number);
        self.delayed.retain(|(_, job, _)| *job != number);
    }

    pub(crate) fn ready_count(&self, number: u64) -> usize {
        self.ready.get(&number).map_or(0, |ready| {
            let held = self.held(number).iter().map(|it| ready.count_in(it));
            ready.len().saturating_sub(held.sum())
        })
    }

    /// A job's ready elements, in order.
    pub(crate) fn ready(&self, number: u64) -> impl Iterator<Item = usize> {
        let held = self.held(number);
        let ready = self.ready.get(&number).into_iter().flat_map(Ready::iter);
        ready.filter(move |at| {
            let next = held.get(held.partition_point(|it| it.end <= *at));
            !next.is_some_and(|it| it.contains(at))
        })
    }

    pub(crate) fn first_ready(&self, number: u64) -> Option<usize> {
        self.ready(number).next()
    }

    pub(crate) fn remove_ready(&mut self, number: u64, at: usize) {
        if let Some(ready) = self.ready.get_mut(&number) {
            ready.remove(at);
        }
    }

    pub(crate) fn make_ready(&mut self, number: u64, at: usize) {
        self.ready.entry(number).or_default().insert(at);
    }

    pub(crate) fn delay(&mut self, number: u64, at: usize, until: Timestamp) {
        self.delayed.insert((until, number, at));
    }

    pub(crate) fn remove(&mut self, number: u64, at: usize) {
        self.remove_ready(number, at);
        self.delayed
            .retain(|(_, job, element)| (*job, *element) != (number, at));
    }

    /// Makes the elements whose backoff has expired ready. Returns the next timer.
    pub(crate) fn release(&mut self, outbox: &mut Outbox, now: Timestamp) -> Option<Timestamp> {
        while let Some((when, number, at)) = self.delayed.first().copied() {
            if when > now {
                return Some(when);
            }
            self.delayed.pop_first();
            self.make_ready(number, at);
            outbox.touch(number);
        }
        None
    }
}

/// The job's initially ready elements. With `aftercorr` there are none: they are released one by
/// one.
fn ready(job: &Job) -> Ready {
    if job.depends.is_per_element() {
        return Ready::default();
    }
    let touched = job.elements.touched();
    let elements = touched.iter().enumerate();
    let pending = elements.filter(|(_, element)| element.state == State::Pending);
    let (state, mut rest) = job.elements.rest();
    if state != State::Pending {
        rest.start = rest.end;
    }
    Ready::new(pending.map(|(at, _)| at).collect(), rest)
}

/// A set of positions, kept as a range plus exceptions so that a large array takes constant space.
#[derive(Debug, Default)]
struct Ready {
    /// All of them lie before `rest`, unless that is empty.
    single: BTreeSet<usize>,
    /// Up to the job's last element.
    rest: Range<usize>,
}

impl Ready {
    fn new(single: BTreeSet<usize>, rest: Range<usize>) -> Self {
        Self { single, rest }
    }

    fn len(&self) -> usize {
        self.single.len().saturating_add(self.rest.len())
    }

    fn count_in(&self, range: &Range<usize>) -> usize {
        let common = range.start.max(self.rest.start)..range.end.min(self.rest.end);
        self.single.range(range.clone()).count() + common.len()
    }

    fn iter(&self) -> impl Iterator<Item = usize> {
        self.single.iter().copied().chain(self.rest.clone())
    }

    fn insert(&mut self, at: usize) {
        if !self.rest.contains(&at) {
            self.single.insert(at);
        }
    }

    fn remove(&mut self, at: usize) {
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
        fn ready_behaves_as_set(steps in proptest::collection::vec((0..3, 0_usize..12), 0..40)) {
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
                    assert!(ready.iter().eq(plain.iter().copied()));
                }
                assert_eq!(ready.len(), plain.len());
            }
        }
    }
}

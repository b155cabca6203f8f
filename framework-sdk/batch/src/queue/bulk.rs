//! Ends or requeues many elements of one array at once, so that its size does not stall the queue.
//!
//! A limited number of them take the ordinary path, which gives each its reason and its mail, and
//! has all the effects on the job. The others only change their state, and those that take no memory
//! yet do so in a single step.

use mete_sdk::Code;
use mete_sdk::model::Timestamp;

use super::Queue;
use crate::job::element::State;

/// How many elements of one request take the ordinary path.
const ONE_BY_ONE: usize = 1_000;

impl Queue {
    /// Ends pending elements, given in ascending order.
    pub(super) fn end_pending(
        &mut self,
        (number, mut positions): (u64, Vec<usize>),
        state: State,
        why: Option<(Code, &str)>,
        now: Timestamp,
    ) {
        let Some(job) = self.jobs.get(&number) else {
            return;
        };
        let mut others = positions.split_off(positions.len().min(ONE_BY_ONE));
        // One that waits for a retry has the details of its last attempt, which must be kept.
        let touched = job.elements.touched();
        let allocated = others.partition_point(|at| *at < touched.len());
        positions.extend(others.extract_if(..allocated, |at| {
            touched.get(*at).is_some_and(|it| it.current.is_some())
        }));
        if !others.is_empty() && job.spec.session.is_none() {
            *self
                .ended
                .entry((job.spec.role.clone(), state))
                .or_default() += others.len() as u64;
        }
        self.set_states(number, (&positions, &others), state);
        if self.conditions.is_awaited(number) {
            others
                .into_iter()
                .for_each(|at| self.conditions.element_ended(number, at));
        }
        for at in positions {
            let element = self
                .jobs
                .get_mut(&number)
                .and_then(|it| it.elements.get_mut(at));
            if let Some((element, (code, text))) = element.zip(why) {
                let current = element.current.get_or_insert_default();
                (current.reason, current.message) = (code.to_string(), text.to_owned());
            }
            self.end(number, at, state, now);
        }
    }

    /// Ends all pending elements of a job.
    pub(super) fn end_waiting(
        &mut self,
        number: u64,
        state: State,
        why: (Code, &str),
        now: Timestamp,
    ) {
        let positions = self
            .jobs
            .get(&number)
            .map(|job| job.positions(State::Pending));
        self.end_pending(
            (number, positions.unwrap_or_default()),
            state,
            Some(why),
            now,
        );
    }

    /// Makes ended elements pending again, given in ascending order.
    pub(super) fn requeue_ended(&mut self, number: u64, positions: &[usize], now: Timestamp) {
        let (first, others) = positions.split_at(positions.len().min(ONE_BY_ONE));
        self.set_states(number, (first, others), State::Pending);
        for at in first {
            self.wait_again(number, *at, now);
        }
    }

    /// Sets only the state of `others`. The caller goes on with the `ordinary` ones.
    fn set_states(
        &mut self,
        number: u64,
        (ordinary, mut others): (&[usize], &[usize]),
        state: State,
    ) {
        let Some(job) = self.jobs.get_mut(&number).filter(|_| !others.is_empty()) else {
            return;
        };
        // This takes them out of the rest.
        ordinary.last().and_then(|at| job.elements.get_mut(*at));
        let (_, rest) = job.elements.rest();
        let (allocated, later) = others.split_at(others.partition_point(|at| *at < rest.start));
        if later.len() == rest.len() {
            job.elements.set_rest(state);
            others = allocated;
        }
        for at in others {
            if let Some(element) = job.elements.get_mut(*at) {
                element.state = state;
            }
        }
        job.recount();
        // An element without a stored piece has the state of the rest, so all pieces are written.
        self.dirty.mark_elements(job);
        self.pending.reset_job(job);
        self.conditions.replay_parents(&self.jobs, number);
    }
}

//! The history of ended and acknowledged runs: first full records, later only ids.
//!
//! It is bounded per framework, in total and by age. The ids keep a late duplicate of a launch from
//! starting the run again, and let a kill of it be answered.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use mete_model::{FrameworkId, RunId, Timestamp};

use crate::cow_map::CowMap;
use crate::limits::{ENDED_AGE, ENDED_IN_ALL, HISTORY_AGE, HISTORY_IN_ALL, HISTORY_OF_A_FRAMEWORK};
use crate::record::{EndedRun, Run};
use crate::timeline::Timeline;

/// Numbers grow with each entry; the lowest is the oldest.
type Number = u64;

#[derive(Clone, Debug)]
struct RunLog<T> {
    next: Number,
    entries: CowMap<Number, T>,
    numbers: BTreeMap<FrameworkId, CowMap<RunId, Number>>,
}

impl<T> Default for RunLog<T> {
    fn default() -> Self {
        Self {
            next: 0,
            entries: CowMap::default(),
            numbers: BTreeMap::new(),
        }
    }
}

impl<T: Clone> RunLog<T> {
    fn get(&self, framework: FrameworkId, run: &RunId) -> Option<&T> {
        let number = self.numbers.get(&framework)?.get(run)?;
        self.entries.get(number)
    }

    fn put(&mut self, framework: FrameworkId, run: RunId, entry: T) -> Number {
        let number = self.next;
        self.next = self.next.saturating_add(1);
        self.entries.insert(number, entry);
        self.numbers
            .entry(framework)
            .or_default()
            .insert(run, number);
        number
    }

    fn take(&mut self, number: Number, key: impl Fn(&T) -> (FrameworkId, RunId)) -> Option<T> {
        let entry = self.entries.remove(&number)?;
        let (framework, run) = key(&entry);
        if let Some(runs) = self.numbers.get_mut(&framework) {
            runs.remove(&run);
            if runs.is_empty() {
                self.numbers.remove(&framework);
            }
        }
        Some(entry)
    }
}

/// Ended runs, as full records and as ids.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    full: RunLog<Arc<Run>>,
    order: BTreeMap<FrameworkId, CowMap<Number, ()>>,
    names: RunLog<EndedRun>,
}

impl History {
    /// Adds an ended, acknowledged run. Returns the runs that this reduces to their ids.
    pub(crate) fn put(&mut self, run: Arc<Run>) -> Vec<(FrameworkId, RunId)> {
        let framework = run.framework;
        let number = self.full.put(framework, run.id.clone(), run);
        let order = self.order.entry(framework).or_default();
        order.insert(number, ());
        let oldest = order.keys().next().copied();
        let oldest = oldest.filter(|_| order.len() > HISTORY_OF_A_FRAMEWORK);
        let mut shortened = Vec::new();
        if let Some(oldest) = oldest {
            shortened.extend(self.shorten(oldest));
        }
        if self.full.entries.len() > HISTORY_IN_ALL
            && let Some(oldest) = self.full.entries.first().map(|(number, _)| *number)
        {
            shortened.extend(self.shorten(oldest));
        }
        shortened
    }

    /// Adds an id, and drops the oldest if there are too many.
    pub(crate) fn put_name(&mut self, ended: EndedRun) {
        self.names.put(ended.framework, ended.run.clone(), ended);
        if self.names.entries.len() > ENDED_IN_ALL {
            self.forget_oldest_name();
        }
    }

    /// Reduces a full record to its id.
    fn shorten(&mut self, number: Number) -> Option<(FrameworkId, RunId)> {
        let run = self
            .full
            .take(number, |run| (run.framework, run.id.clone()))?;
        if let Some(order) = self.order.get_mut(&run.framework) {
            order.remove(&number);
            if order.is_empty() {
                self.order.remove(&run.framework);
            }
        }
        let key = (run.framework, run.id.clone());
        self.put_name(EndedRun {
            framework: run.framework,
            agent: run.agent,
            grant: run.grant,
            phase: run.phase,
            ended: run.ended.unwrap_or(run.launched),
            run: run.id.clone(),
        });
        Some(key)
    }

    fn forget_oldest_name(&mut self) {
        if let Some(oldest) = self.names.entries.first().map(|(number, _)| *number) {
            self.names
                .take(oldest, |ended| (ended.framework, ended.run.clone()));
        }
    }

    /// Drops expired entries. Returns the runs that this reduces to their ids.
    pub(crate) fn age(&mut self, now: Timestamp, timeline: &Timeline) -> Vec<(FrameworkId, RunId)> {
        let mut shortened = Vec::new();
        while let Some((number, run)) = self.full.entries.first()
            && full_until(run, timeline) <= now
        {
            let number = *number;
            shortened.extend(self.shorten(number));
        }
        while let Some((_, ended)) = self.names.entries.first()
            && timeline.after(ended.ended, ENDED_AGE) <= now
        {
            self.forget_oldest_name();
        }
        shortened
    }

    /// When [`History::age`] next drops something.
    pub(crate) fn next_due(&self, timeline: &Timeline) -> Option<Timestamp> {
        let full = self.full.entries.values().next();
        let name = self.names.entries.values().next();
        let full = full.map(|run| full_until(run, timeline));
        let name = name.map(|ended| timeline.after(ended.ended, ENDED_AGE));
        full.into_iter().chain(name).min()
    }

    pub(crate) fn get(&self, framework: FrameworkId, run: &RunId) -> Option<&Run> {
        self.full.get(framework, run).map(|run| &**run)
    }

    pub(crate) fn name(&self, framework: FrameworkId, run: &RunId) -> Option<&EndedRun> {
        self.names.get(framework, run)
    }

    /// The full records and the ids, for changing their times.
    pub(crate) fn records_mut(
        &mut self,
    ) -> (
        impl Iterator<Item = &mut Arc<Run>>,
        impl Iterator<Item = &mut EndedRun>,
    ) {
        (
            self.full.entries.values_mut(),
            self.names.entries.values_mut(),
        )
    }

    /// Full records, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Run> {
        self.full.entries.values().map(|run| &**run)
    }

    /// Full records of one framework, oldest first.
    pub(crate) fn of(&self, framework: FrameworkId) -> impl Iterator<Item = &Run> {
        let numbers = self.order.get(&framework).into_iter();
        let numbers = numbers.flat_map(|numbers| numbers.keys());
        numbers.filter_map(|number| self.full.entries.get(number).map(|run| &**run))
    }

    /// Full records of one framework by run id, starting at `from`.
    pub(crate) fn of_from(
        &self,
        framework: FrameworkId,
        from: Bound<RunId>,
    ) -> impl Iterator<Item = &Run> {
        let numbers = self.full.numbers.get(&framework).into_iter();
        numbers
            .flat_map(move |numbers| numbers.range_from(from.as_ref()))
            .filter_map(|(_, number)| self.full.entries.get(number).map(|run| &**run))
    }

    /// Frameworks that have full records.
    pub(crate) fn frameworks(&self) -> impl Iterator<Item = FrameworkId> {
        self.full.numbers.keys().copied()
    }

    /// The runs of which only the id remains, oldest first.
    pub(crate) fn names(&self) -> impl Iterator<Item = &EndedRun> {
        self.names.entries.values()
    }
}

fn full_until(run: &Run, timeline: &Timeline) -> Timestamp {
    timeline.after(run.ended.unwrap_or(run.launched), HISTORY_AGE)
}

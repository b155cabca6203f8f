//! Counts the jobs that have not ended, for the `queued` caps of the site policy.

use std::collections::{BTreeMap, BTreeSet};

use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::policy::{Cap, CapExcess, JobRules, Measure, Violation};

use crate::job::Job;

#[derive(Debug, Default)]
pub(super) struct Queued {
    counts: BTreeMap<Cap, u64>,
    /// For each job that has not ended, its caps and what it adds to each.
    jobs: BTreeMap<u64, (BTreeSet<Cap>, u64)>,
}

/// How many jobs so many elements count as. The executors of `--reuse` only carry its elements.
fn amount(spec: &JobSpec, elements: u64) -> u64 {
    match spec.session {
        Some(session) if session.spawns && session.closing => 0,
        Some(session) => elements.min(session.max.into()),
        None if spec.gang => elements.min(1),
        None => elements,
    }
}

/// The elements that have not ended.
pub(super) fn live(job: &Job) -> u64 {
    u64::from(job.counts().pending) + u64::from(job.counts().running)
}

fn limits(rules: &JobRules<'_>) -> impl Iterator<Item = (Cap, u64)> + use<> {
    let caps = rules.caps().into_iter();
    caps.filter_map(|(cap, limits)| Some((cap, *limits.get(&Measure::Queued)?)))
}

impl Queued {
    /// Counts a job again after its elements have changed.
    pub(super) fn update(&mut self, job: &Job) {
        let counts = !job.is_over() && !job.policy.is_empty();
        let amount = amount(&job.spec, live(job));
        if counts && self.jobs.get(&job.number).is_some_and(|it| it.1 == amount) {
            return;
        }
        let caps = self.remove(job.number);
        if !counts {
            return;
        }
        let caps = caps.unwrap_or_else(|| {
            let rules = job.partitions().filter_map(|it| job.rules(it));
            rules.flat_map(|it| limits(&it)).map(|it| it.0).collect()
        });
        for cap in &caps {
            *self.counts.entry(cap.clone()).or_default() += amount;
        }
        self.jobs.insert(job.number, (caps, amount));
    }

    /// Counts a job again after its rules have changed.
    pub(super) fn reset(&mut self, job: &Job) {
        self.remove(job.number);
        self.update(job);
    }

    /// Returns the caps that counted the job.
    pub(super) fn remove(&mut self, number: u64) -> Option<BTreeSet<Cap>> {
        let (caps, amount) = self.jobs.remove(&number)?;
        for cap in &caps {
            if let Some(count) = self.counts.get_mut(cap) {
                *count = count.saturating_sub(amount);
                if *count == 0 {
                    self.counts.remove(cap);
                }
            }
        }
        Some(caps)
    }

    /// Checks that a job may have so many elements. If it is in the queue, under `number`, it may
    /// keep what it has.
    pub(super) fn check(
        &self,
        rules: &JobRules<'_>,
        spec: &JobSpec,
        elements: u64,
        number: Option<u64>,
    ) -> Result<(), Violation> {
        let (wanted, own) = (
            amount(spec, elements),
            number.and_then(|it| self.jobs.get(&it)),
        );
        for (cap, limit) in limits(rules) {
            let own = own.filter(|it| it.0.contains(&cap)).map_or(0, |it| it.1);
            let used = self.counts.get(&cap).map_or(0, |it| it.saturating_sub(own));
            if wanted > own && used.saturating_add(wanted) > limit {
                return Err(Violation::from(CapExcess {
                    cap,
                    measure: Measure::Queued,
                    limit,
                    used,
                    wanted,
                }));
            }
        }
        Ok(())
    }

    /// Like [`Self::check`], in each of a job's partitions.
    pub(super) fn check_job(&self, job: &Job, elements: u64) -> Result<(), Violation> {
        let mut rules = job.partitions().filter_map(|it| job.rules(it));
        rules.try_for_each(|it| self.check(&it, &job.spec, elements, Some(job.number)))
    }
}

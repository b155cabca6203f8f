//! Fair-share priority among the users of a role, based on decayed CPU usage as in Slurm.
//!
//! Usage has a half-life of one day. The recorded user with the least usage in a role keeps its
//! priority; the others lose up to [`MAX_PENALTY`] points. A point is worth ten minutes of waiting,
//! so no job starves.

use std::collections::BTreeMap;

use mete_common::clock::Step;
use mete_proto::batch::v1::{AllocatedNode, FairRecord, FairUser, JobSpec};
use mete_sdk::model::{Span, Timestamp};
use prost::Message;

use super::outbox::Outbox;
use super::table::JobTable;
use crate::job::Job;

/// The largest penalty, equal to six hours of waiting.
const MAX_PENALTY: u64 = 36;

/// How often penalties are recomputed, in milliseconds.
const UPDATE_INTERVAL: u64 = 60_000;

/// The half-life of usage, in milliseconds.
const HALF_LIFE: u64 = 86_400_000;

/// Beyond this many users, those with the least usage are forgotten.
const MAX_USERS: usize = 1_000;

/// The store key of the usage record.
pub(crate) const KEY: &str = "fair";

/// Usage by role and user, in milli-CPU seconds.
#[derive(Debug, Default)]
pub(super) struct FairShare {
    used: BTreeMap<(String, String), u64>,
    /// The priority penalty of each user.
    penalty: BTreeMap<(String, String), i32>,
    /// When penalties were last computed; `None` if there is no usage.
    updated: Option<Timestamp>,
    changed: bool,
}

fn usage_key(spec: &JobSpec) -> (String, String) {
    (spec.role.clone(), spec.user.clone())
}

impl FairShare {
    pub(super) fn clock_stepped(&mut self, step: Step) {
        self.updated = self.updated.map(|at| step.apply(at));
    }

    /// Charges an attempt that ran for `runtime` milliseconds.
    pub(super) fn charge(
        &mut self,
        spec: &JobSpec,
        nodes: &[AllocatedNode],
        runtime: u64,
        now: Timestamp,
    ) {
        let shape = spec.shape.as_ref();
        let milli = shape.map_or(0, |shape| {
            shape
                .cpu_milli
                .max(u64::from(shape.cores).saturating_mul(1000))
        });
        let planned = nodes
            .iter()
            .map(|it| u64::from(it.cpus) * 1000)
            .reduce(u64::saturating_add);
        let more = planned.unwrap_or(milli).saturating_mul(runtime) / 1000;
        if more == 0 {
            return;
        }
        let used = self.used.entry(usage_key(spec)).or_default();
        *used = used.saturating_add(more);
        // Stored at the next update, so a crash may lose up to a minute of usage.
        self.updated.get_or_insert(now);
    }

    /// The penalty of a job's user.
    pub(super) fn penalty(&self, job: &Job) -> i32 {
        if self.penalty.is_empty() {
            return 0;
        }
        self.penalty
            .get(&usage_key(&job.spec))
            .copied()
            .unwrap_or(0)
    }

    /// Decays all usage by `elapsed` milliseconds.
    fn decay(&mut self, elapsed: u64) {
        // Linear interpolation between half-lives is close enough.
        let halves = u32::try_from(elapsed / HALF_LIFE).unwrap_or(u32::MAX);
        let rest = elapsed % HALF_LIFE;
        for used in self.used.values_mut() {
            let whole = used.checked_shr(halves).unwrap_or(0);
            let lost = u128::from(whole).saturating_mul(rest.into()) / u128::from(2 * HALF_LIFE);
            *used = whole.saturating_sub(u64::try_from(lost).unwrap_or(0));
        }
        self.used.retain(|_, used| *used > 0);
        while self.used.len() > MAX_USERS {
            let min = self.used.iter().min_by_key(|(_, used)| **used);
            let Some(min) = min.map(|(usage_key, _)| usage_key.clone()) else {
                return;
            };
            self.used.remove(&min);
        }
    }

    /// Computes each user's penalty.
    fn shares(&self) -> BTreeMap<(String, String), i32> {
        let mut roles: BTreeMap<&str, (u64, u64, usize)> = BTreeMap::new();
        for ((role, _), used) in &self.used {
            let (sum, min, users) = roles.entry(role).or_insert((0, u64::MAX, 0));
            *sum = sum.saturating_add(*used);
            *min = (*min).min(*used);
            *users = users.saturating_add(1);
        }
        let penalty = self.used.iter().filter_map(|((role, user), used)| {
            let (sum, min, users) = roles.get(role.as_str())?;
            let above = if *users > 1 {
                used.saturating_sub(*min)
            } else {
                0
            };
            let points =
                u128::from(above).saturating_mul(MAX_PENALTY.into()) / u128::from(*sum).max(1);
            let points = i32::try_from(points).ok().filter(|points| *points > 0)?;
            Some(((role.clone(), user.clone()), points))
        });
        penalty.collect()
    }

    /// Recomputes the penalties once a minute. Returns the next timer.
    pub(super) fn update(
        &mut self,
        jobs: &JobTable,
        outbox: &mut Outbox,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let updated = self.updated?;
        let next = updated.after(Span(UPDATE_INTERVAL));
        if now < next {
            return Some(next);
        }
        self.decay(now.since(updated).0);
        let penalty = self.shares();
        self.updated = (!self.used.is_empty()).then_some(now);
        self.changed = true;
        if penalty != self.penalty {
            let old = std::mem::replace(&mut self.penalty, penalty);
            let waiting = jobs.values().filter(|job| job.counts().pending > 0);
            let moved = waiting.filter(|job| {
                let before = old.get(&usage_key(&job.spec)).copied().unwrap_or(0);
                before != self.penalty(job)
            });
            moved.for_each(|job| outbox.spec_changed(job));
        }
        self.updated.map(|at| at.after(Span(UPDATE_INTERVAL)))
    }

    /// The usage record, if it has changed.
    pub(super) fn take_record(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        if !std::mem::take(&mut self.changed) {
            return None;
        }
        let users = self.used.iter().map(|((role, user), used)| FairUser {
            role: role.clone(),
            user: user.clone(),
            used: *used,
        });
        let record = FairRecord {
            users: users.collect(),
            looked_ms: self.updated.map_or(0, |at| at.0),
        };
        Some((KEY.as_bytes().to_vec(), record.encode_to_vec()))
    }

    /// Restores the usage record. An unreadable one counts as empty.
    pub(super) fn restore(&mut self, record: &[u8]) {
        let record = FairRecord::decode(record).unwrap_or_default();
        let users = record.users.into_iter();
        self.used = users.map(|it| ((it.role, it.user), it.used)).collect();
        self.updated = (!self.used.is_empty()).then_some(Timestamp(record.looked_ms));
    }
}

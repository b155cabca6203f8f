//! Moves environments and scripts out of new jobs, and counts the jobs that share each.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use mete_proto::batch::v1::JobSpec;
use prost::Message as _;

use crate::job::Job;
use crate::job::payload::{Hash, Payload};

/// Anything smaller costs less inside the job's record.
const MIN_BYTES: usize = 160;

/// A longer script is split, because a record of the store has at most 256 KiB.
const MAX_SCRIPT_PART: usize = crate::records::MAX_JOB_BYTES;

/// An environment is stored as its difference from another if that is so many times smaller.
const MIN_SAVING: usize = 4;

type Environment = BTreeMap<String, String>;

#[derive(Debug, Default)]
pub(super) struct Payloads {
    /// Each payload, and the number of its jobs.
    by_hash: BTreeMap<Hash, (Arc<Payload>, usize)>,
    /// The whole environment that each user has submitted last.
    last_environment: BTreeMap<String, Hash>,
    bytes: u64,
}

fn encoded(environment: Environment) -> (Environment, Vec<u8>) {
    let part = JobSpec {
        environment,
        ..JobSpec::default()
    };
    let bytes = part.encode_to_vec();
    (part.environment, bytes)
}

/// The variables to set in `base`, unless it has one too many.
fn difference(base: &Environment, wanted: &Environment) -> Option<Environment> {
    let changed = wanted.iter().filter(|it| base.get(it.0) != Some(it.1));
    let changed = changed.map(|(name, value)| (name.clone(), value.clone()));
    let is_subset = base.keys().all(|name| wanted.contains_key(name));
    is_subset.then(|| changed.collect())
}

impl Payloads {
    /// Replaces a new job's script and environment with payloads.
    pub(super) fn share(&mut self, job: &mut Job) {
        if job.spec.script.len() >= MIN_BYTES {
            job.shared.has_split_script = job.spec.script.len() > MAX_SCRIPT_PART;
            for part in take(&mut job.spec.script).chunks(MAX_SCRIPT_PART) {
                let part = JobSpec {
                    script: part.to_vec().into(),
                    ..JobSpec::default()
                };
                job.shared.payloads.push(self.find(&part.encode_to_vec()));
            }
        }
        let (environment, bytes) = encoded(take(&mut job.spec.environment));
        if bytes.len() < MIN_BYTES {
            job.spec.environment = environment;
            return;
        }
        let whole = self.find(&bytes);
        // Jobs from one shell often differ only in `PWD` or a loop variable.
        if !self.by_hash.contains_key(&whole.hash)
            && let Some(last) = self.last_environment.get(&job.spec.user)
            && let Some((base, _)) = self.by_hash.get(last)
            && let Some(changed) = difference(&base.spec().environment, &environment)
            && let (changed, delta) = encoded(changed)
            && delta.len() * MIN_SAVING <= bytes.len()
        {
            job.shared.payloads.push(Arc::clone(base));
            if delta.len() < MIN_BYTES {
                job.spec.environment = changed;
            } else {
                job.shared.payloads.push(self.find(&delta));
            }
            return;
        }
        self.last_environment
            .insert(job.spec.user.clone(), whole.hash);
        job.shared.payloads.push(whole);
    }

    fn find(&self, bytes: &[u8]) -> Arc<Payload> {
        let payload = Payload::new(bytes);
        let known = self.by_hash.get(&payload.hash);
        known.map_or_else(|| Arc::new(payload), |it| Arc::clone(&it.0))
    }

    /// The job's payloads that no job in the queue has.
    pub(super) fn unknown<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Arc<Payload>> {
        let payloads = job.shared.payloads.iter();
        payloads.filter(|it| !self.by_hash.contains_key(&it.hash))
    }

    pub(super) fn add_job(&mut self, job: &Job) {
        for payload in &job.shared.payloads {
            let (_, jobs) = self.by_hash.entry(payload.hash).or_insert_with(|| {
                self.bytes += payload.stored_bytes();
                (Arc::clone(payload), 0)
            });
            *jobs += 1;
        }
    }

    pub(super) fn remove_job(&mut self, job: &Job) {
        for payload in &job.shared.payloads {
            match self.by_hash.get_mut(&payload.hash) {
                Some((_, 1)) => {
                    self.by_hash.remove(&payload.hash);
                    self.bytes -= payload.stored_bytes();
                }
                Some((_, jobs)) => *jobs -= 1,
                None => {}
            }
        }
    }

    /// Their total size in the store.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

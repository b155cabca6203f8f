//! Gives running elements of an array a time limit of their own. It ends with their attempts.

use mete_client::Caller;
use mete_proto::batch::v1::Changes;
use mete_sdk::Code;

use super::changed;
use crate::job::Job;
use crate::job::element::State;
use crate::queue::suspensions::STORED_BYTES;
use crate::queue::{Queue, decisions};
use crate::records;
use crate::refused::Refused;

/// Whether the change is a time limit alone, for some elements.
pub(super) fn applies(selector: &str, changes: &Changes) -> bool {
    let alone = Changes {
        time_limit_ms: changes.time_limit_ms,
        ..Changes::default()
    };
    selector.contains('/') && *changes == alone
}

impl Queue {
    /// Checks the limit like one for the whole job. The caller then sends it to the agents.
    pub(super) fn limit_elements(
        &mut self,
        caller: &Caller,
        selector: &str,
        changes: &Changes,
        dry_run: bool,
    ) -> Result<(), Refused> {
        let (number, mut positions) = self.jobs.select(selector)?;
        let Some(job) = self.jobs.get_mut(&number) else {
            return Ok(());
        };
        let mut states = positions
            .iter()
            .filter_map(|at| Some(job.elements.get(*at)?.state));
        // To an attempt, 0 means the job's limit.
        let lifts_limit =
            changes.time_limit_ms() == 0 && positions.iter().any(|at| job.time_limit_at(*at) > 0);
        let are_bound = job.spec.gang || job.is_in_session();
        if are_bound || lifts_limit || states.any(|it| it == State::Pending) {
            let detail = format!(
                "cannot change '{selector}' alone: only running elements of a plain array take a \
                 limit of their own, and it must be finite; change the whole job instead"
            );
            return Err(Refused::new(Code::Invalid, detail));
        }
        positions.retain(|at| {
            job.elements
                .get(*at)
                .is_some_and(|it| it.state == State::Running)
        });
        if records::job_bytes(job) + positions.len() * STORED_BYTES > records::MAX_JOB_BYTES {
            let detail = "too many elements would have their own limit; change the whole job";
            return Err(Refused::field("jobs", detail));
        }
        if positions.is_empty() {
            let detail = format!("'{selector}' has already ended");
            return Err(Refused::new(Code::AlreadyTerminal, detail));
        }
        let spec = changed(&job.spec, changes);
        let fresh = Job::new(number, spec, job.key.clone(), job.submitted);
        let mut fresh = fresh.map_err(|bad| Refused::field("changes", bad.fault))?;
        fresh.admit_under(self.policy.current());
        fresh.admitted = job.admitted;
        decisions::review(caller, job, &mut fresh, changes)?;
        if dry_run {
            return Ok(());
        }
        job.spec.decisions = fresh.spec.decisions;
        job.spec.cluster_decisions = fresh.spec.cluster_decisions;
        for at in positions {
            job.store_time_limit(at, changes.time_limit_ms());
        }
        self.dirty.mark_job(number);
        self.outbox.bump_revision();
        Ok(())
    }
}

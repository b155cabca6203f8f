//! Holds and releases single elements of an array.

use mete_proto::batch::v1::Changes;
use mete_sdk::Code;

use super::{Queue, Requester};
use crate::job::holds::Holds;
use crate::refused::Refused;

/// The ranges are part of the job's record, and of its row in every list.
const MAX_RANGES: usize = 500;

/// Whether these changes only hold or release.
pub(super) fn is_hold(changes: &Changes) -> bool {
    let only_hold = Changes {
        held: changes.held,
        owner_may_release: changes.owner_may_release,
        ..Changes::default()
    };
    changes.held.is_some() && *changes == only_hold
}

impl Queue {
    /// Holds or releases elements. The rules for doing so with the whole job apply.
    pub(super) fn hold_elements(
        &mut self,
        requester: &Requester,
        selector: &str,
        changes: &Changes,
        dry_run: bool,
    ) -> Result<(), Refused> {
        let (number, selected) = self.jobs.select(selector)?;
        let Some(job) = self.jobs.get(&number) else {
            return Ok(());
        };
        if job.spec.gang || job.spec.session.is_some() || job.is_in_session() {
            let detail = format!("cannot change '{selector}': only the whole job can be held");
            return Err(Refused::field("jobs", detail));
        }
        let has_ended = |at: &usize| job.elements.get(*at).is_none_or(|it| it.state.is_final());
        if selected.iter().all(has_ended) {
            let detail = format!("'{selector}' has already ended");
            return Err(Refused::new(Code::AlreadyTerminal, detail));
        }
        let is_job_held = job.spec.conditions.as_ref().is_some_and(|it| it.held);
        let holds = Holds::of(&job.indices, |at| match selected.binary_search(&at) {
            Ok(_) => changes.held(),
            Err(_) => is_job_held || job.is_element_held(at),
        });
        if holds.range_count() > MAX_RANGES {
            let detail = format!("at most {MAX_RANGES} ranges of a job's elements can be held");
            return Err(Refused::field("jobs", detail));
        }
        let (name, earlier) = (
            job.name.clone(),
            [job.spec.decisions, job.spec.cluster_decisions],
        );
        self.change(requester, &name, changes, dry_run)?;
        let job = self.jobs.get_mut(&number);
        if let Some(job) = job.filter(|_| !(dry_run || (is_job_held && changes.held()))) {
            let decisions = [&mut job.spec.decisions, &mut job.spec.cluster_decisions];
            for (decisions, earlier) in decisions.into_iter().zip(earlier) {
                if earlier.is_some_and(|it| it.held) && !holds.is_empty() {
                    decisions.get_or_insert_default().held = true;
                }
            }
            job.spec
                .conditions
                .iter_mut()
                .for_each(|it| it.held = false);
            job.holds = holds;
            self.pending.set_holds(job);
        }
        Ok(())
    }
}

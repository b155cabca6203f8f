//! Finds the job for which the masters reject a whole accept, so that other users' jobs go on.
//!
//! Each job of a rejected accept gets accepts of its own until one succeeds.

use std::collections::{BTreeMap, HashMap};

use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Code, LaunchVerdict, Offer};

use crate::allocation;

/// A job fails if its launches are still rejected after this long.
const GIVE_UP_AFTER: Span = Span(2_000);

/// The jobs of rejected accepts, with the time of the first rejection.
#[derive(Debug, Default)]
pub(super) struct Suspects(HashMap<String, Timestamp>);

pub(super) fn job_of(verdict: &LaunchVerdict) -> &str {
    allocation::job_of(verdict.run.task.as_str())
}

fn rejection(verdict: &LaunchVerdict) -> Option<(Code, &str)> {
    let reason = verdict.outcome.as_ref().err()?;
    let code = reason.known_code()?;
    matches!(code, Code::Denied | Code::Invalid).then_some((code, reason.detail.as_str()))
}

impl Suspects {
    /// Splits offers into one batch for each suspect and one for all other jobs.
    pub(super) fn isolate(&self, offers: Vec<Offer>) -> Vec<Vec<Offer>> {
        if self.0.is_empty() {
            return vec![offers];
        }
        let mut batches: BTreeMap<_, Vec<Offer>> = BTreeMap::new();
        for offer in offers {
            let claim = offer
                .claim
                .as_ref()
                .map(|it| allocation::job_of(it.as_str()));
            let suspect = claim
                .filter(|it| self.0.contains_key(*it))
                .map(str::to_owned);
            batches.entry(suspect).or_default().push(offer);
        }
        batches.into_values().collect()
    }

    /// Records the verdicts of one accept. Returns a job that must fail, and why.
    pub(super) fn judge<'a>(
        &mut self,
        verdicts: &'a [LaunchVerdict],
        now: Timestamp,
    ) -> Option<(&'a str, (Code, &'a str))> {
        for verdict in verdicts {
            if verdict.outcome.is_ok() {
                self.forget(job_of(verdict));
            } else if rejection(verdict).is_some() {
                self.0.entry(job_of(verdict).to_owned()).or_insert(now);
            }
        }
        let first = verdicts.first()?;
        let (job, why) = (job_of(first), rejection(first)?);
        let is_alone = verdicts.iter().all(|it| job_of(it) == job);
        (is_alone && now.since(*self.0.get(job)?) >= GIVE_UP_AFTER).then_some((job, why))
    }

    pub(super) fn forget(&mut self, job: &str) {
        self.0.remove(job);
    }
}

#[cfg(test)]
mod tests {
    use mete_sdk::Reason;

    use super::*;
    use crate::job::run_id;

    #[test]
    fn only_isolated_rejection_fails_job() {
        let both = ["a-1/0", "b-2"].map(|task| LaunchVerdict {
            run: run_id(task, 1).expect("a run"),
            outcome: Err(Reason::new(Code::Denied, "no")),
        });
        let mut suspects = Suspects::default();
        assert_eq!(suspects.judge(&both[..1], Timestamp(0)), None);
        assert_eq!(suspects.judge(&both, Timestamp(5_000)), None);
        let failed = suspects.judge(&both[..1], Timestamp(5_000));
        assert_eq!(failed, Some(("a-1", (Code::Denied, "no"))));
    }
}

//! Confirms the owners of jobs that were submitted before the cluster was secured.
//!
//! A verified owner never changes, and a verified job runs only in a session of the same owner.

use mete_proto::batch::v1 as wire;
use mete_sdk::Code;

use super::Queue;
use crate::job::Ownership;
use crate::job::table::JobTable;
use crate::refused::Refused;

/// Variables that describe the submitter's account.
const ACCOUNT_VARIABLES: [&str; 3] = ["USER", "LOGNAME", "HOME"];

/// The jobs that a change confirms: none, or the named one with its `--reuse` session.
pub(super) fn jobs_to_confirm(
    jobs: &JobTable,
    selector: &str,
    changes: &wire::Changes,
) -> Result<Vec<u64>, Refused> {
    // The change itself reports an unknown job.
    let Ok(job) = jobs.named(selector) else {
        return Ok(Vec::new());
    };
    let (id, owner) = (&job.name, changes.owner.as_ref().unwrap_or(&job.spec.user));
    if !job.is_confirmed_by(changes) {
        if *owner == job.spec.user {
            return Ok(Vec::new());
        }
        let detail = "the owner can be set only when releasing a job that was submitted \
                      before the cluster was secured";
        return Err(Refused::field("changes.owner", detail));
    }
    // Anybody could have submitted a job under a name that its claimed user often uses.
    if selector != id.as_str() && selector.parse::<u64>() != Ok(job.number) {
        let detail = format!("confirming a job needs its full id; see mete batch show {id}");
        return Err(Refused::new(Code::Ambiguous, detail));
    }
    let session = jobs.session_of(job.number);
    let Some(session) = session.and_then(|it| jobs.get(&it)) else {
        return Ok(vec![job.number]);
    };
    let name = &session.name;
    match session.ownership {
        Ownership::Claimed if job.spec.reuse > 0 => Ok(vec![session.number, job.number]),
        Ownership::Verified if session.spec.user == *owner => Ok(vec![job.number]),
        Ownership::Verified => {
            let detail = format!("{id} runs in session {name}, which is another user's");
            Err(Refused::field("jobs", detail))
        }
        Ownership::Claimed | Ownership::Open => {
            let detail = format!("confirm its session first: mete batch release {name}");
            Err(Refused::new(Code::NotReady, detail))
        }
    }
}

impl Queue {
    /// Marks a job as verified, for `owner` or else for its claimed user.
    pub(super) fn confirm(&mut self, number: u64, owner: Option<&str>) {
        // The table indexes idempotency keys by owner.
        let Some(mut job) = self.jobs.remove(number) else {
            return;
        };
        self.capacity.release(&mut job);
        if let Some(owner) = owner.filter(|owner| *owner != job.spec.user) {
            owner.clone_into(&mut job.spec.user);
            job.key.clear();
            self.conditions.owner_changed();
            for name in ACCOUNT_VARIABLES {
                job.unset(name);
            }
        }
        job.verify();
        self.policy.queued.reset(&job);
        self.conditions.add(&job);
        self.outbox.spec_changed(&job);
        self.dirty.mark_job(number);
        self.jobs.insert(job);
        self.track(number);
    }
}

//! Keeps the broker's claims in sync with the jobs' demand.

use std::time::Duration;

use mete_sdk::model::quota::Band;
use mete_sdk::model::{Claim, Timestamp};
use mete_sdk::{Code, Error, Reason, Result, Waiting};

use super::{ANSWER_TIMEOUT, EventLoop, RETRY_INTERVAL};
use crate::allocation::job_of;
use crate::job::Job;
use crate::job::partitions::Target;
use crate::launch::demand;
use crate::queue::{Outlook, Queue};

/// Retry delay after the broker rejects a claim. It is long because only an outside change helps.
const REJECTED_CLAIM_RETRY: Duration = Duration::from_secs(30);

/// A claim's count is cumulative. After this many launches the claim is recreated.
const RECREATE_AFTER: u32 = 90_000;

/// The largest count of one claim. Further elements wait until the claim is recreated.
const MAX_CLAIMED: u32 = 100_000;

/// The approximate size of one call. A partition's list of nodes makes each of its claims large.
const MAX_CALL_BYTES: usize = 2 << 20;

/// Changes of the broker's claims.
#[derive(Default)]
struct Changes {
    /// The claims of one job are adjacent.
    upsert: Vec<Claim>,
    remove: Vec<String>,
}

/// Splits claims into calls. Those of one job stay together.
fn calls(claims: &[Claim]) -> impl Iterator<Item = &[Claim]> {
    let mut bytes = 0;
    claims.chunk_by(move |last, next| {
        bytes += 256
            + last
                .terms
                .constraints
                .texts()
                .map(|it| it.len())
                .sum::<usize>();
        let goes_on =
            bytes < MAX_CALL_BYTES || job_of(last.id.as_str()) == job_of(next.id.as_str());
        if !goes_on {
            bytes = 0;
        }
        goes_on
    })
}

impl EventLoop {
    pub(super) fn retry_demand_in(&mut self, time: Duration) {
        let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let at = Timestamp(self.shared.now().0.saturating_add(millis));
        self.demand_retry_at = Some(self.demand_retry_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Updates the claims of the jobs whose demand has changed.
    pub(super) async fn update_claims(&mut self) -> Result<()> {
        if self
            .demand_retry_at
            .is_some_and(|at| at <= self.shared.now())
        {
            self.demand_retry_at = None;
        }
        let changed_specs = self.shared.change(Queue::take_changed_specs);
        changed_specs
            .iter()
            .for_each(|name| drop(self.plans.remove(name)));
        let wanted = self.shared.change(Queue::take_demand);
        let mut changes = Changes::default();
        let shared = std::sync::Arc::clone(&self.shared);
        for (name, wanted) in wanted {
            let number = shared.read(|queue| queue.find(&name).map(|job| job.number));
            if number.is_ok_and(|number| self.unstored.contains(&number)) {
                shared.change(|queue| queue.touch_demand(&name));
                self.retry_demand_in(RETRY_INTERVAL);
                continue;
            }
            let (claims, stale) = self.allocation_claims(&name);
            changes.upsert.extend(claims);
            changes.remove.extend(stale);
            let is_changed = changed_specs.contains(&name);
            shared.read(|queue| {
                let job = queue.find(&name).ok().filter(|it| !it.is_over());
                self.job_claims(&name, job, (wanted, is_changed), &mut changes);
            });
        }
        let Ok(changed) = tokio::time::timeout(ANSWER_TIMEOUT, self.change_demand(&changes)).await
        else {
            let upserted = changes.upsert.iter().map(|it| it.id.to_string());
            let ids: Vec<String> = upserted.chain(changes.remove).collect();
            self.retry_claims(&ids, RETRY_INTERVAL);
            return Ok(());
        };
        changed
    }

    /// Passes on what the masters say about a claim.
    pub(super) fn on_waiting(&self, waiting: &Waiting) {
        let job = job_of(waiting.claim.as_str());
        let outlook = match waiting.reason.as_ref().map(Reason::known_code) {
            // The claim was served or withdrawn.
            None => return,
            Some(_) if waiting.infeasible => Outlook::Infeasible,
            Some(Some(Code::Reclaiming | Code::Earmarked | Code::Ending)) => Outlook::Reclaiming,
            Some(_) => Outlook::Waiting,
        };
        self.shared.change(|queue| {
            if waiting.infeasible {
                queue.claim_is_infeasible(job);
            }
            queue.set_outlook(job, outlook);
        });
    }

    /// Updates the claims of a job whose layout is not planned, one for each of its partitions.
    /// `job` is `None` once it has ended.
    fn job_claims(
        &mut self,
        name: &str,
        job: Option<&Job>,
        (wanted, is_changed): (u32, bool),
        changes: &mut Changes,
    ) {
        if job.is_none() {
            self.plans.remove(name);
            self.suspects.forget(name);
        }
        let mut kept = Vec::new();
        if let Some(job) = job.filter(|it| !it.is_planned()) {
            for target in job.targets() {
                let id = target.claim_id(name);
                self.outdated.extend(is_changed.then(|| id.clone()));
                let wanted = if target.is_open { wanted } else { 0 };
                if self.partition_claim(job, &target, wanted, changes) {
                    kept.push(id);
                } else {
                    self.outdated.remove(&id);
                }
            }
        }
        // Withdraw the others, or the broker would keep sending offers for them.
        let own = self.session.claim(name).map(|_| name.to_owned());
        let declared = self.allocations.further_claims(name).cloned().chain(own);
        changes
            .remove
            .extend(declared.filter(|id| !kept.contains(id)));
    }

    /// Returns whether the job needs the claim. Each asks for all elements that may start, and the
    /// queue hands an element out only once.
    fn partition_claim(
        &self,
        job: &Job,
        target: &Target,
        wanted: u32,
        changes: &mut Changes,
    ) -> bool {
        let id = target.claim_id(&job.name);
        let in_flight = self.in_flight.get(&job.name).filter(|_| target.is_open);
        let in_flight = in_flight.copied().unwrap_or(0);
        let known = self.session.claim(&id);
        let launched = known.as_ref().map_or(0, |info| info.launched);
        let is_recreated = launched > RECREATE_AFTER && !self.in_flight.contains_key(&job.name);
        let base = if is_recreated { 0 } else { launched };
        let count = base
            .saturating_add(in_flight)
            .saturating_add(wanted)
            .min(MAX_CLAIMED);
        if count == 0 {
            return false;
        }
        let is_same = known.is_some_and(|it| {
            let terms = &it.claim.terms;
            it.claim.count == count
                && terms.reserve_after.is_some() == demand::reserves(job)
                && terms
                    .job()
                    .is_none_or(|it| it.alternative == target.is_alternative)
        });
        if !is_same || is_recreated || self.outdated.contains(&id) {
            let claim = demand::claim_in(job, target, count);
            changes.upsert.extend(demand::checked(claim));
            changes.remove.extend(is_recreated.then_some(id));
        }
        true
    }

    async fn change_demand(&mut self, Changes { upsert, remove }: &Changes) -> Result<()> {
        if !remove.is_empty() {
            remove.iter().for_each(|id| drop(self.outdated.take(id)));
            let withdrawn = self
                .session
                .withdraw(remove.iter().map(String::as_str))
                .await;
            if self.was_accepted(withdrawn)? {
                self.forget_claims(remove);
            } else {
                self.retry_claims(remove, REJECTED_CLAIM_RETRY);
            }
        }
        for claims in calls(upsert).collect::<Vec<_>>() {
            for claim in claims {
                self.allocations.declare(claim.id.as_str());
            }
            let all = claims.iter().map(|it| (it.id.as_str(), it.into()));
            let all = self.session.want_all(all.collect::<Vec<_>>()).await;
            let is_accepted = self.was_accepted(all)?;
            // Retry one by one, so that one invalid claim, such as one for a role that is not
            // served any more, does not block the others.
            for claim in claims {
                if is_accepted || self.declare_alone(claim).await? {
                    self.outdated.remove(claim.id.as_str());
                } else {
                    self.retry_claims(&[claim.id.to_string()], REJECTED_CLAIM_RETRY);
                }
            }
        }
        Ok(())
    }

    async fn declare_alone(&mut self, claim: &Claim) -> Result<bool> {
        let (id, claim) = (claim.id.as_str(), mete_sdk::Claim::from(claim));
        let mut result = self.session.want(id, claim.clone()).await;
        // The role's max_band may be below the band of the job or of its partition.
        for band in [Band::Production, Band::Batch] {
            if result.as_ref().is_err_and(Error::is_band_refused) {
                result = self.session.want(id, claim.clone().band(band)).await;
            }
        }
        self.was_accepted(result)
    }

    /// Schedules a retry of these jobs' claims.
    fn retry_claims(&mut self, names: &[String], delay: Duration) {
        self.shared.change(|queue| {
            for name in names {
                queue.resend_demand(job_of(name));
            }
        });
        self.retry_demand_in(delay);
    }

    /// Whether the broker accepted a change of demand. Only the end of the session is an error.
    fn was_accepted(&self, result: Result<()>) -> Result<bool> {
        match result {
            Ok(()) => Ok(true),
            Err(error) if error.is_final() => Err(error),
            Err(error) => {
                tracing::warn!(%error, "cannot update claims; will retry");
                Ok(false)
            }
        }
    }
}

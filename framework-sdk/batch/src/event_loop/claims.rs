//! Keeps the broker's claims in sync with the jobs' demand.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_sdk::model::Timestamp;
use mete_sdk::model::quota::Band;
use mete_sdk::{Claim, Error, Result};

use super::allocations::job_of;
use super::{EventLoop, RETRY_INTERVAL};
use crate::demand;
use crate::job::Job;
use crate::queue::Queue;

/// Retry delay after the broker rejects a claim. It is long because only an outside change helps.
const REJECTED_CLAIM_RETRY: Duration = Duration::from_secs(30);

/// A claim's count is cumulative. After this many launches the claim is recreated.
const RECREATE_AFTER: u32 = 90_000;

/// The largest count of one claim. Further elements wait until the claim is recreated.
const MAX_CLAIMED: u32 = 100_000;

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
        let mut upsert: BTreeMap<String, Claim> = BTreeMap::new();
        let mut remove = Vec::new();
        for (name, wanted) in wanted {
            let number = self
                .shared
                .read(|queue| queue.find(&name).map(|job| job.number));
            if number.is_ok_and(|number| self.unstored.contains(&number)) {
                self.shared.change(|queue| queue.touch_demand(&name));
                self.retry_demand_in(RETRY_INTERVAL);
                continue;
            }
            let is_planned = self
                .shared
                .read(|queue| queue.find(&name).is_ok_and(Job::is_planned));
            if is_planned {
                let (claims, stale) = self.allocation_claims(&name);
                upsert.extend(claims);
                remove.extend(stale);
            }
            let in_flight_count = self.in_flight.get(&name).copied().unwrap_or(0);
            let known = self.session.claim(&name);
            let launched = known.as_ref().map_or(0, |info| info.launched);
            let over = self
                .shared
                .read(|queue| queue.find(&name).map_or(true, Job::is_over));
            if over || (launched > RECREATE_AFTER && in_flight_count == 0) {
                self.plans.remove(&name);
                if known.is_some() {
                    remove.push(name.clone());
                }
                if over {
                    self.suspects.forget(&name);
                    continue;
                }
            }
            if is_planned {
                continue;
            }
            let base = if remove.last() == Some(&name) {
                0
            } else {
                launched
            };
            let count = base
                .saturating_add(in_flight_count)
                .saturating_add(wanted)
                .min(MAX_CLAIMED);
            if count == 0 {
                // Withdraw the claim, or the broker would keep sending offers for it.
                if known.is_some() && remove.last() != Some(&name) {
                    remove.push(name);
                }
                continue;
            }
            let reserves = |queue: &Queue| queue.find(&name).is_ok_and(demand::reserves);
            let declared = known.map(|it| (it.claim.count, it.claim.terms.reserve_after.is_some()));
            let same = declared == Some((count, self.shared.read(reserves)));
            if same && base == launched && !changed_specs.contains(&name) {
                continue;
            }
            let claim = self.shared.read(|queue| {
                let job = queue.find(&name).ok()?;
                demand::claim(job, count, queue.priority(job), self.has_old_agents).ok()
            });
            if let Some(claim) = claim {
                upsert.insert(name, Claim::from(&claim));
            }
        }
        self.change_demand(remove, upsert).await
    }

    async fn change_demand(
        &mut self,
        remove: Vec<String>,
        upsert: BTreeMap<String, Claim>,
    ) -> Result<()> {
        if !remove.is_empty() {
            let withdrawn = self
                .session
                .withdraw(remove.iter().map(String::as_str))
                .await;
            if self.was_accepted(withdrawn)? {
                self.forget_claims(&remove);
            } else {
                self.schedule_retry(&remove);
            }
        }
        if upsert.is_empty() {
            return Ok(());
        }
        let claims = upsert
            .iter()
            .map(|(name, claim)| (name.as_str(), claim.clone()));
        let all = self.session.want_all(claims).await;
        if self.was_accepted(all)? {
            return Ok(());
        }
        // Retry one by one, so that one invalid claim, such as one for a role that is not served
        // any more, does not block the others.
        for (name, claim) in upsert {
            let mut result = self.session.want(&name, claim.clone()).await;
            // The role's max_band may have been lowered since the job was submitted.
            for band in [Band::Production, Band::Batch] {
                if result.as_ref().is_err_and(Error::is_band_refused) {
                    result = self.session.want(&name, claim.clone().band(band)).await;
                }
            }
            if !self.was_accepted(result)? {
                self.schedule_retry(&[name]);
            }
        }
        Ok(())
    }

    /// Schedules a retry of these jobs' claims.
    fn schedule_retry(&mut self, names: &[String]) {
        self.shared.change(|queue| {
            for name in names {
                queue.touch_demand(job_of(name));
            }
        });
        self.retry_demand_in(REJECTED_CLAIM_RETRY);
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

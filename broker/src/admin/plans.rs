//! Quota plans: dry runs of a change to the role tree that can be applied later.
//!
//! Plans are computed one at a time, off the event loop, and kept in the leader's memory. If the
//! state has changed when a plan is applied, the plan is computed again and refused if it would
//! preempt more from any role than it announced.

mod render;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mete_model::quota::Charge;
use mete_model::{Code, RolePath, Span};
use mete_proto::admin::v1 as wire;
use mete_state::{ChangeRoles, Rejection};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ReadError, list};
use crate::guard::run_guarded_here;
use crate::handle::Handle;
use crate::leader::dry_run::{DryRunInput, ForecastVictim, QuotaForecast, forecast_quota_change};
use crate::request::Refusal;

/// Maximum number of stored plans.
const MAX_PLANS: usize = 100;

/// How long a plan is stored.
const LIFETIME: Duration = Duration::from_secs(3600);

/// How long a request waits for other plans to finish.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// The retry delay suggested after that.
const RETRY_DELAY: Span = Span(1_000);

/// A plan id such as `p-41-7`. It includes the term, so two leaders never share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Id {
    term: u64,
    number: u64,
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p-{}-{}", self.term, self.number)
    }
}

/// A plan that may be carried out.
#[derive(Clone, Debug)]
struct Plan {
    id: Id,
    made: Instant,
    revision: u64,
    change: ChangeRoles,
    edits: Vec<wire::RoleEdit>,
    takes: PreemptedByRole,
}

/// The resources preempted from each role.
type PreemptedByRole = BTreeMap<RolePath, Charge>;

#[derive(Debug, Default)]
struct StoredPlans {
    last: u64,
    plans: VecDeque<Plan>,
}

/// Computes and stores plans.
#[derive(Clone, Debug)]
pub struct Plans {
    handle: Handle,
    /// Held while a plan is computed.
    turn: Arc<tokio::sync::Mutex<()>>,
    kept: Arc<Mutex<StoredPlans>>,
}

impl Plans {
    /// Creates an empty plan store.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            turn: Arc::default(),
            kept: Arc::default(),
        }
    }

    /// Computes the effect of a change and stores it as a plan. Changes nothing.
    ///
    /// # Errors
    /// What the change itself would be refused with; `BUSY`; `NOT_LEADER` with where to go.
    pub async fn plan(&self, change: ChangeRoles) -> Result<wire::RolePlan, ReadError> {
        let (term, outlook) = self.work_out(change.clone()).await?;
        let mut told = render::plan(&self.handle.state(), &outlook);
        let mut kept = self.kept.lock();
        kept.last = kept.last.saturating_add(1);
        let plan = Plan {
            id: Id {
                term,
                number: kept.last,
            },
            made: Instant::now(),
            revision: outlook.revision,
            change,
            edits: told.edits.clone(),
            takes: takes(&outlook.leaves),
        };
        told.id = plan.id.to_string();
        kept.plans.push_back(plan);
        if kept.plans.len() > MAX_PLANS {
            kept.plans.pop_front();
        }
        Ok(told)
    }

    /// Plans the changes of an earlier plan again.
    ///
    /// # Errors
    /// `NOT_FOUND`, or as [`Plans::plan`].
    pub async fn again(&self, id: &str) -> Result<wire::RolePlan, ReadError> {
        let mut change = self.find(id)?.change;
        change.basis = None;
        self.plan(change).await
    }

    /// The change that applies a plan, and the edits that it makes.
    ///
    /// # Errors
    /// `NOT_FOUND`; `CONFLICT` if the plan is outdated; otherwise as [`Plans::plan`].
    pub async fn to_apply(
        &self,
        id: &str,
    ) -> Result<(ChangeRoles, Vec<wire::RoleEdit>), ReadError> {
        // Only the leader stores plans, so redirect first.
        list::read_barrier(&self.handle).await?;
        let mut plan = self.find(id)?;
        plan.change.basis = Some(plan.revision);
        let is_current = self.handle.state().revision() == plan.revision;
        if !is_current {
            let (_, outlook) = self.work_out(plan.change.clone()).await?;
            more(&plan.takes, &takes(&outlook.leaves))?;
        }
        Ok((plan.change, plan.edits))
    }

    fn find(&self, id: &str) -> Result<Plan, ReadError> {
        let mut kept = self.kept.lock();
        kept.plans.retain(|plan| plan.made.elapsed() < LIFETIME);
        let mut plans = kept.plans.iter();
        let found = plans.find(|plan| plan.id.to_string() == id);
        found.cloned().ok_or_else(|| {
            let detail = format!(
                "plan '{id}' not found: only the leader that made a plan keeps it, for one hour; \
                 plan again"
            );
            ReadError::refused(Code::NotFound, detail)
        })
    }

    async fn work_out(&self, change: ChangeRoles) -> Result<(u64, QuotaForecast), ReadError> {
        list::read_barrier(&self.handle).await?;
        let turn = tokio::time::timeout(QUEUE_TIMEOUT, self.turn.lock());
        let Ok(_turn) = turn.await else {
            let detail = "the leader is computing other quota plans; try again";
            return Err(Refusal::busy(detail, RETRY_DELAY).into());
        };
        let cast = self.handle.read(|master| {
            let leader = master.leader()?;
            Some((
                leader.term(),
                master.read_state(|state| leader.dry_run_input(state)),
            ))
        });
        let Some((term, cast)) = cast.await? else {
            let detail = "the leader changed during the request; try again";
            return Err(ReadError::refused(Code::NoLeader, detail));
        };
        let worked_out = tokio::task::spawn_blocking(move || rehearsed(cast, change));
        let failed = |_| Refusal::new(Code::Internal, "computing the quota plan failed");
        let outlook = worked_out.await.map_err(failed)?;
        Ok((term, outlook.map_err(Refusal::from)?))
    }
}

/// Runs the dry run under a panic guard, so that a bug fails the plan and not the master.
fn rehearsed(cast: DryRunInput, change: ChangeRoles) -> Result<QuotaForecast, Rejection> {
    run_guarded_here(|| forecast_quota_change(cast, change)).unwrap_or_else(|panic| {
        tracing::error!(%panic, "the dry run of a quota plan panicked");
        let detail = format!(
            "internal error: computing the quota plan panicked ({panic}); please report it"
        );
        Err(Rejection::new(Code::Internal, detail))
    })
}

fn takes(leaves: &[ForecastVictim]) -> PreemptedByRole {
    let mut takes = PreemptedByRole::new();
    for leaving in leaves {
        let role = takes.entry(leaving.role.clone()).or_default();
        role.add(&Charge::of(&leaving.resources));
    }
    takes
}

/// Refuses if any role would lose more than planned.
fn more(planned: &PreemptedByRole, now: &PreemptedByRole) -> Result<(), ReadError> {
    for (role, charge) in now {
        for (kind, amount) in charge.iter() {
            let was = planned.get(role).map_or(0, |planned| planned.get(kind));
            if amount > was {
                let (amount, was) = (kind.amount(amount), kind.amount(was));
                let detail = format!(
                    "the plan is outdated: it would preempt {amount} from role '{role}' instead \
                     of {was}; plan again"
                );
                return Err(ReadError::refused(Code::Conflict, detail));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mete_model::quota::Kind;

    use super::*;

    fn takes_of(role: &str, cpu: u64) -> PreemptedByRole {
        let charge: Charge = [(Kind::Cpu, cpu)].into_iter().collect();
        [(RolePath::new(role).expect("a role"), charge)].into()
    }

    #[test]
    fn a_plan_holds_as_long_as_nobody_has_to_give_more_than_it_says() {
        let planned = takes_of("a", 3000);
        assert_eq!(more(&planned, &takes_of("a", 3000)), Ok(()));
        assert_eq!(more(&planned, &takes_of("a", 1000)), Ok(()));
        assert_eq!(more(&planned, &PreemptedByRole::new()), Ok(()));
        for (role, cpu) in [("a", 4000), ("b", 1000)] {
            let refused = more(&planned, &takes_of(role, cpu)).expect_err(role);
            let ReadError::Refused(refusal) = refused else {
                panic!("another problem");
            };
            assert_eq!(refusal.code(), Code::Conflict);
            assert!(refusal.to_string().contains(role), "{refusal}");
        }
    }
}

//! Previews what new claims would get, by running allocator rounds on a copy of the leader's view.
//!
//! The event loop only makes the copy; previews run off the loop, one at a time. They share a copy
//! until it expires, which bounds the loop's cost. With 10,000 agents a copy takes 20 to 30 ms in a
//! release build and is reused for 2 to 3 s.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_allocator::preview::{Preview, preview};
use mete_allocator::{ClaimView, View};
use mete_model::quota::Band;
use mete_model::{Claim, ClaimId, Code, FrameworkId, Span};
use mete_proto::convert::{At, read_claims, whole};
use mete_proto::explain::v1 as wire;
use mete_state::State;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::why::constraints;
use super::why::preemption::{self, Finding};
use super::{ReadError, admission, find, list, why};
use crate::guard::run_guarded_inline;
use crate::handle::Handle;
use crate::leader::dry_run::forecast;
use crate::master::Master;
use crate::request::Refusal;

/// Maximum claims in one preview.
const MAX_CLAIMS: usize = 100;

/// Nodes named for one claim.
const MAX_NODES: usize = 100;

/// How long a request waits for other previews to finish.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// The retry delay suggested after that.
const RETRY_DELAY: Span = Span(1_000);

/// A copy is reused for this many times the time it took to make. The loop thus spends at most
/// about 1% of its time on copies, and previews of a small cluster are always current.
const REUSE_FACTOR: u32 = 100;

/// Maximum lifetime of a copy.
const MAX_COPY_AGE: Duration = Duration::from_secs(20);

/// An answer goes out without a preemption forecast that takes longer than this.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(2);

/// The leader's view at some moment.
#[derive(Debug)]
struct CachedView {
    view: View,
    revision: u64,
    until: Instant,
}

impl CachedView {
    fn of(master: &Master) -> Option<Self> {
        let started = Instant::now();
        let view = master.leader()?.view().clone();
        Some(Self {
            view,
            revision: master.read_state(State::revision),
            until: serves_until(started, Instant::now()),
        })
    }

    /// A framework that registered after the copy was made needs a new one.
    fn serves(&self, framework: FrameworkId, now: Instant) -> bool {
        now < self.until && self.view.framework(framework).is_some()
    }
}

fn serves_until(started: Instant, ended: Instant) -> Instant {
    let copy_time = ended.saturating_duration_since(started);
    ended + copy_time.saturating_mul(REUSE_FACTOR).min(MAX_COPY_AGE)
}

/// Answers what-if questions.
#[derive(Clone, Debug)]
pub struct WhatIf {
    handle: Handle,
    /// Locked while a preview runs.
    copied: Arc<Mutex<Option<CachedView>>>,
    /// Held by the one preemption forecast that runs.
    forecasting: Arc<Mutex<()>>,
}

impl WhatIf {
    /// Creates the service without a cached view.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            copied: Arc::default(),
            forecasting: Arc::default(),
        }
    }

    /// Forecasts the preemptions that the leader would begin for these claims.
    async fn preemptions(
        &self,
        framework: FrameworkId,
        claims: Vec<Claim>,
    ) -> BTreeMap<ClaimId, Finding> {
        let work = async {
            let turn = Arc::clone(&self.forecasting).lock_owned().await;
            let cast = self.handle.read(|master| {
                let leader = master.leader()?;
                Some(master.read_state(|state| (leader.dry_run_input(state), state.revision())))
            });
            let (cast, revision) = cast.await.ok()??;
            let findings = move || {
                let _turn = turn;
                let state = run_guarded_inline(|| forecast(cast, framework, claims.clone()))
                    .inspect_err(|panic| tracing::error!(%panic, "a preemption forecast panicked"))
                    .ok()??;
                let findings = claims.into_iter().filter_map(|claim| {
                    let finding = preemption::forecast((&state, revision), framework, &claim.id)?;
                    Some((claim.id, finding))
                });
                Some(findings.collect())
            };
            tokio::task::spawn_blocking(findings).await.ok()?
        };
        let findings = tokio::time::timeout(FORECAST_TIMEOUT, work).await;
        findings.ok().flatten().unwrap_or_default()
    }

    /// Forecasts the preemption for a declared claim that has no ticket yet.
    pub(super) async fn next_preemption(
        &self,
        framework: FrameworkId,
        id: &ClaimId,
    ) -> Option<Finding> {
        let claim = {
            let state = self.handle.state();
            if state.tickets_of_claim(framework, id).next().is_some() {
                return None;
            }
            state.claim(framework, id)?.claim.clone()
        };
        self.preemptions(framework, vec![claim]).await.remove(id)
    }

    /// Replaces the copy if it has expired or lacks the framework.
    async fn renew(
        &self,
        copied: &mut Option<CachedView>,
        framework: FrameworkId,
    ) -> Result<(), ReadError> {
        let now = Instant::now();
        if copied.as_ref().is_some_and(|it| it.serves(framework, now)) {
            return Ok(());
        }
        *copied = self.handle.read(CachedView::of).await?;
        let Some(CachedView { until, .. }) = copied else {
            let detail = "the leader changed during the request; try again";
            return Err(ReadError::refused(Code::NoLeader, detail));
        };
        // The copy may be large, so free it on expiry even if no other request comes.
        let (until, copied) = (*until, Arc::clone(&self.copied));
        mete_client::spawn(async move {
            tokio::time::sleep_until(until).await;
            let mut copied = copied.lock().await;
            copied.take_if(|it| it.until <= until);
        });
        Ok(())
    }

    /// Forecasts the outcome of declaring these claims now. Changes nothing.
    ///
    /// # Errors
    /// `INVALID` with the fields, `NOT_FOUND`, `AMBIGUOUS`; `BUSY`; `NOT_LEADER` with a redirect.
    pub async fn preview(
        &self,
        request: wire::PreviewRequest,
    ) -> Result<wire::PreviewResponse, ReadError> {
        if request.claims.is_empty() || request.claims.len() > MAX_CLAIMS {
            return Err(ReadError::field(
                "claims",
                format!("must hold 1 to {MAX_CLAIMS} claims"),
            ));
        }
        let claims = whole(|faults| read_claims(request.claims, At::root("claims"), faults))?;
        // Only the leader has the allocator's view, so redirect first.
        list::read_barrier(&self.handle).await?;
        let framework = {
            let state = self.handle.state();
            let framework = find::framework(&state, &request.framework)?;
            check_roles(&state, framework, &claims)?;
            framework
        };
        let turn = tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(&self.copied).lock_owned());
        let Ok(mut copied) = turn.await else {
            let detail = "the leader is computing other previews; try again";
            return Err(Refusal::busy(detail, RETRY_DELAY).into());
        };
        self.renew(&mut copied, framework).await?;
        let (views, capped) = self.forecasts(framework, claims.clone()).await?;
        let previews = tokio::task::spawn_blocking(move || {
            let copied = copied.as_ref()?;
            let previews = preview(copied.view.clone(), framework, views);
            Some((copied.revision, previews))
        });
        let failed = || Refusal::new(Code::Internal, "computing the preview failed");
        let previews = previews.await.map_err(|_panicked| failed())?;
        let (revision, previews) = previews.ok_or_else(failed)?;
        let mut waiting = previews.iter().filter_map(|it| it.waiting.as_ref());
        let mut preemptions =
            if !request.skip_preemption && waiting.any(|it| preemption::may_resolve(it.reason)) {
                self.preemptions(framework, claims.clone()).await
            } else {
                BTreeMap::new()
            };
        let state = self.handle.state();
        Ok(wire::PreviewResponse {
            revision,
            claims: claims
                .iter()
                .zip(previews)
                .zip(capped)
                .map(|((claim, preview), capped)| {
                    let preemption = preemptions.remove(&claim.id);
                    let mut answer = to_wire(&state, framework, claim, &preview, preemption);
                    // A cap on nodes also holds back the tasks that find no room on its nodes.
                    let waits = preview.placed.values().sum::<u32>() < claim.count;
                    if let Some(excess) = capped.filter(|it| {
                        waits && (preview.waiting.is_none() || state.is_distinct(&it.measure))
                    }) {
                        let (reason, helps) = why::of_cap(&excess);
                        (answer.reason, answer.helps) = (Some(reason), helps);
                    }
                    answer
                })
                .collect(),
        })
    }
}

/// New claims as the allocator would see them, and the cap that would hold back each.
type Forecasts = (
    Vec<(mete_model::ClaimId, ClaimView)>,
    Vec<Option<mete_model::policy::CapExcess>>,
);

impl WhatIf {
    async fn forecasts(
        &self,
        framework: FrameworkId,
        claims: Vec<Claim>,
    ) -> Result<Forecasts, ReadError> {
        let forecasts = self.handle.read(move |master| {
            let jobs = master.leader()?.job_order();
            Some(master.read_state(|state| {
                let forecasts = (state.clock().0..).zip(&claims).map(|(at, claim)| {
                    let (view, excess) = jobs.forecast(
                        state,
                        (framework, claim),
                        (mete_model::Timestamp(at), master.now().at),
                    );
                    ((claim.id.clone(), view), excess)
                });
                forecasts.unzip()
            }))
        });
        Ok(forecasts
            .await?
            .ok_or_else(|| Refusal::busy("the leader has changed; try again", RETRY_DELAY))?)
    }
}

/// Checks roles and bands as declaring the claims would.
fn check_roles(state: &State, id: FrameworkId, claims: &[Claim]) -> Result<(), ReadError> {
    let Some(framework) = state.framework(id) else {
        return Err(ReadError::not_found("framework", &id.to_string()));
    };
    for (at, claim) in claims.iter().enumerate() {
        if !framework.settings.roles.contains(&claim.role) {
            let fault = format!(
                "framework '{}' is not subscribed to role '{}'",
                framework.name, claim.role
            );
            return Err(ReadError::field(&format!("claims[{at}].role"), fault));
        }
        if claim.terms.band > Band::default() {
            admission::check_band(state, &claim.role, claim.terms.band)?;
        }
    }
    Ok(())
}

fn to_wire(
    state: &State,
    framework: FrameworkId,
    claim: &Claim,
    preview: &Preview,
    preemption: Option<Finding>,
) -> wire::ClaimPreview {
    let starting = preview
        .placed
        .values()
        .copied()
        .fold(0, u32::saturating_add);
    let never = preview
        .waiting
        .as_ref()
        .is_some_and(|waiting| waiting.reason == Code::Infeasible);
    let forecast = if never {
        wire::Outlook::Never
    } else if starting > 0 {
        wire::Outlook::Starts
    } else {
        wire::Outlook::Waits
    };
    let mut nodes: Vec<wire::NodeTasks> = preview
        .placed
        .iter()
        .map(|(agent, tasks)| wire::NodeTasks {
            node: state
                .agent(*agent)
                .map_or_else(|| agent.to_string(), |agent| agent.node_name.clone()),
            tasks: *tasks,
        })
        .collect();
    nodes.sort_by(|a, b| (b.tasks, &a.node).cmp(&(a.tasks, &b.node)));
    let nodes_total = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
    nodes.truncate(MAX_NODES);
    let (reason, helps) = preview
        .waiting
        .as_ref()
        .map(|waiting| {
            let is_relevant = constraints::may_cause(waiting.reason, waiting.short.as_ref());
            let explanation = preview.explanation.as_ref().filter(|_| is_relevant);
            preemption
                .unwrap_or_else(|| why::of_waiting(state, framework, claim, (waiting, explanation)))
        })
        .unzip();
    wire::ClaimPreview {
        claim: claim.id.to_string(),
        outlook: forecast.into(),
        count: claim.count,
        starting,
        nodes,
        nodes_total,
        reason,
        helps: helps.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use mete_allocator::{Change, FrameworkView};
    use mete_model::quota::Charge;

    use super::*;

    #[test]
    fn copy_lifetime_scales_with_cost() {
        let started = Instant::now();
        let serves = |copy_time: Duration| {
            let ended = started + copy_time;
            serves_until(started, ended) - ended
        };
        assert_eq!(serves(Duration::from_micros(20)), Duration::from_millis(2));
        assert_eq!(serves(Duration::from_millis(10)), Duration::from_secs(1));
        assert_eq!(serves(Duration::from_secs(1)), MAX_COPY_AGE);
    }

    #[test]
    fn copy_serves_known_frameworks_until_expiry() {
        let [known, new] = [1, 2].map(|id| FrameworkId(uuid::Uuid::from_u128(id)));
        let framework = FrameworkView {
            connected: true,
            plain_offers: false,
            roles: BTreeMap::new(),
            held: BTreeMap::new(),
            offered: Charge::default(),
            cap_halvings: 0,
            penalties: 0,
        };
        let mut view = View::new();
        view.patch(Change::Framework(known, Some(framework)));
        let now = Instant::now();
        let until = now + Duration::from_secs(1);
        let copied = CachedView {
            view,
            revision: 1,
            until,
        };

        assert!(copied.serves(known, now));
        assert!(!copied.serves(new, now));
        assert!(!copied.serves(known, until));
    }
}

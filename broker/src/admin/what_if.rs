//! Previews what new claims would get, by a dry run. Dry runs take turns, off the event loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_allocator::unavailable::tasks_when_empty;
use mete_model::quota::Band;
use mete_model::{AgentId, Claim, ClaimId, Code, FrameworkId, Span};
use mete_proto::convert::{At, read_claims, whole};
use mete_proto::explain::v1 as wire;
use mete_state::State;
use tokio::sync::Mutex;

use super::why::claim::ClaimDetails;
use super::why::preemption::{self, Finding};
use super::{ReadError, admission, find, list};
use crate::guard::run_guarded_inline;
use crate::handle::Handle;
use crate::leader::LeaderTerm;
use crate::leader::dry_run::ClaimForecast;
use crate::request::Refusal;

/// Maximum claims in one preview.
const MAX_CLAIMS: usize = 100;

/// Nodes named for one claim.
const MAX_NODES: usize = 100;

/// How long a request waits for other previews to finish.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// `why` answers without a preemption forecast that takes longer than this.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers what-if questions.
#[derive(Clone, Debug)]
pub struct WhatIf {
    handle: Handle,
    /// Held by the one dry run that runs.
    turn: Arc<Mutex<()>>,
}

impl WhatIf {
    /// Creates the service.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            turn: Arc::default(),
        }
    }

    /// Declares the claims on a copy of the cluster. `read` also gets the revision that was copied.
    async fn dry_run<T: Send + 'static>(
        &self,
        framework: FrameworkId,
        claims: Vec<Claim>,
        read: impl FnOnce(ClaimForecast, u64) -> T + Send + 'static,
    ) -> Result<T, ReadError> {
        let busy = |detail: &str| Refusal::busy(detail, Span::seconds(1));
        let turn = tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(&self.turn).lock_owned()).await;
        let turn = turn.map_err(|_| busy("the leader is computing other previews; try again"))?;
        let input = self
            .handle
            .read(|master| master.read_state(|state| Some(master.leader()?.dry_run_input(state))));
        let input = input
            .await?
            .ok_or_else(|| busy("the leader has changed; try again"))?;
        let work = tokio::task::spawn_blocking(move || {
            let (_turn, revision) = (turn, input.state.revision());
            run_guarded_inline(|| {
                ClaimForecast::begin(input, framework, &claims).map(|it| read(it, revision))
            })
            .inspect_err(|panic| tracing::error!(%panic, "a preview panicked"))
        });
        let Ok(Ok(result)) = work.await else {
            return Err(Refusal::new(Code::Internal, "computing the preview failed").into());
        };
        Ok(result.map_err(Refusal::from)?)
    }

    /// Forecasts the preemption for a declared claim that has no ticket yet.
    pub(super) async fn next_preemption(
        &self,
        framework: FrameworkId,
        id: &ClaimId,
    ) -> Option<Finding> {
        if (self.handle.state().tickets_of_claim(framework, id).next()).is_some() {
            return None;
        }
        let id = id.clone();
        let finding = self.dry_run(framework, Vec::new(), move |mut forecast, revision| {
            forecast.plan_preemption();
            preemption::forecast((forecast.state(), revision), framework, &id)
        });
        let finding = tokio::time::timeout(FORECAST_TIMEOUT, finding).await;
        finding.ok()?.ok()?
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
        if request.only_if_doubtful {
            let claims = claims.clone();
            let fit = self.handle.read(move |master| {
                let fits = |claim| {
                    let leader = master.leader();
                    leader.is_some_and(|it| {
                        master.read_state(|state| plainly_fits(it, state, framework, claim))
                    })
                };
                claims.iter().all(fits)
            });
            if fit.await? {
                return Ok(wire::PreviewResponse::default());
            }
        }
        self.dry_run(framework, claims.clone(), move |mut forecast, revision| {
            let (state, leader) = (forecast.state().clone(), forecast.leader());
            let details = |claim: &Claim| {
                ClaimDetails::of(leader, (&state, state.clock()), framework, &claim.id, false)
            };
            let details: Vec<ClaimDetails> = claims.iter().map(details).collect();
            if !request.skip_preemption && details.iter().any(ClaimDetails::may_preempt) {
                forecast.plan_preemption();
            }
            let claims = claims.iter().zip(details).map(|(claim, mut details)| {
                details.forecast =
                    preemption::forecast((forecast.state(), revision), framework, &claim.id);
                to_wire((&state, revision), framework, claim, details)
            });
            wire::PreviewResponse {
                revision,
                claims: claims.collect(),
            }
        })
        .await
    }
}

/// Whether one node, when empty, has all that a task needs.
fn plainly_fits(leader: &LeaderTerm, state: &State, framework: FrameworkId, claim: &Claim) -> bool {
    let (view, terms) = (leader.view(), state.terms_of(framework, claim));
    let mut agents = view.agents();
    claim.shape.counted.is_empty()
        && !terms.mind_others()
        && agents.any(|(id, _)| tasks_when_empty(view, &claim.shape, &terms, id) > 0)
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

/// The tasks that a dry run has started after `revision`, and why the claim's others wait.
fn to_wire(
    (state, revision): (&State, u64),
    framework: FrameworkId,
    claim: &Claim,
    details: ClaimDetails,
) -> wire::ClaimPreview {
    let mut placed: BTreeMap<AgentId, u32> = BTreeMap::new();
    for run in state.runs(framework) {
        if run.launched_at > revision && run.claim.as_ref() == Some(&claim.id) {
            *placed.entry(run.agent).or_default() += 1;
        }
    }
    let starting = placed.values().sum();
    let mut nodes: Vec<wire::NodeTasks> = (placed.into_iter())
        .filter_map(|(agent, tasks)| {
            let node = state.agent(agent)?.node_name.clone();
            Some(wire::NodeTasks { node, tasks })
        })
        .collect();
    nodes.sort_by(|a, b| (b.tasks, &a.node).cmp(&(a.tasks, &b.node)));
    let nodes_total = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
    nodes.truncate(MAX_NODES);
    let record = state.claim(framework, &claim.id);
    let (reason, helps) = (record.filter(|it| it.remaining() > 0))
        .map(|it| details.main_reason(state, it))
        .unzip();
    let outlook = match &reason {
        Some(it) if it.code == Code::Infeasible.as_str() => wire::Outlook::Never,
        _ if starting > 0 => wire::Outlook::Starts,
        _ => wire::Outlook::Waits,
    };
    wire::ClaimPreview {
        claim: claim.id.to_string(),
        outlook: outlook.into(),
        count: claim.count,
        starting,
        nodes,
        nodes_total,
        reason,
        helps: helps.unwrap_or_default(),
    }
}

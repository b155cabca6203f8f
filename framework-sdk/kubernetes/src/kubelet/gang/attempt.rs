//! One attempt to start a gang on chosen nodes: a single grant, then a barrier before the Bindings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::model::ClaimId;
use mete_sdk::{Code, Grant, RunId, RunInfo, TaskPhase};

use super::gate::Verdict;
use super::sets::Member;
use crate::bind::release;
use crate::capacity::node_of_run;
use crate::dra::{chosen, has_claims};
use crate::error::Refusal;
use crate::kubelet::KubeletBackend;
use crate::kubelet::bind::{assume, build_launch};
use crate::pod::fields::{namespace_and_name, node_of, uid_of};
use crate::shared::Shared;

/// How long a gang keeps its grant while no further member reaches the barrier.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

struct Assignment {
    node: String,
    claim: Option<ClaimId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Planned,
    Granted,
    Binding,
}

pub(super) struct Attempt {
    /// By pod UID.
    assignments: BTreeMap<String, Assignment>,
    phase: Phase,
    /// The highest number of members at the barrier, and when it was reached.
    progress: (usize, Instant),
}

fn live_run(shared: &Shared, uid: &str) -> Option<RunInfo> {
    let (run, info) = shared.runs.run_of(uid).ok()?;
    info.filter(|it| it.phase != TaskPhase::Finishing && !shared.runs.is_released(&run))
}

impl Attempt {
    pub(super) fn new(members: &[Member], nodes: Vec<String>) -> Self {
        let assignments = members.iter().zip(nodes).map(|(member, node)| {
            (
                uid_of(&member.pod).to_owned(),
                Assignment {
                    node,
                    claim: ClaimId::new(&member.claim).ok(),
                },
            )
        });
        Self {
            assignments: assignments.collect(),
            phase: Phase::Planned,
            progress: (0, Instant::now()),
        }
    }

    /// The attempt of an earlier process, if pending pods have grants.
    pub(super) fn recover(shared: &Shared, pending: &[Arc<Pod>]) -> Option<Self> {
        let assignments = pending.iter().filter_map(|pod| {
            let info = live_run(shared, uid_of(pod))?;
            Some((
                uid_of(pod).to_owned(),
                Assignment {
                    node: node_of_run(&info)?,
                    claim: info.claim,
                },
            ))
        });
        let assignments: BTreeMap<_, _> = assignments.collect();
        (!assignments.is_empty()).then(|| Self {
            assignments,
            phase: Phase::Granted,
            progress: (0, Instant::now()),
        })
    }

    pub(super) fn claims(&self) -> impl Iterator<Item = String> {
        self.assignments
            .values()
            .flat_map(|it| &it.claim)
            .map(ToString::to_string)
    }

    pub(super) fn verdict(&self, uid: &str) -> Option<Verdict> {
        let node = self.assignments.get(uid)?.node.clone();
        Some(if self.phase == Phase::Binding {
            Verdict::Bind(node)
        } else {
            Verdict::Assemble(node)
        })
    }

    /// Takes the next steps for a gang that lacks `missing` members.
    ///
    /// # Errors
    /// The attempt must be aborted.
    pub(super) async fn advance(
        &mut self,
        backend: &KubeletBackend,
        pending: &[Arc<Pod>],
        missing: usize,
    ) -> Result<(), Refusal> {
        let shared = &backend.shared;
        let members = pending
            .iter()
            .filter_map(|pod| Some((&**pod, self.assignments.get(uid_of(pod))?)));
        let members: Vec<(&Pod, &Assignment)> = members.collect();
        let has_lost_its_grant =
            |pod| self.phase != Phase::Planned && live_run(shared, uid_of(pod)).is_none();
        // Once Bindings are under way, the rest follow, and a lost member is replaced later.
        let is_short = members.len()
            < if self.phase == Phase::Binding {
                1
            } else {
                missing
            };
        if is_short {
            return Err(Refusal::new(
                Code::GangBelowMinimum,
                "one of its pods is gone",
            ));
        }
        if let Some((pod, assignment)) = members.iter().find(|(pod, _)| has_lost_its_grant(pod)) {
            let why = format!(
                "pod {} lost its grant on {}",
                namespace_and_name(pod).1,
                assignment.node
            );
            return Err(Refusal::new(Code::AlreadyTerminal, why));
        }
        let is_at_barrier = |pod: &Pod| backend.gangs.is_at_barrier(uid_of(pod));
        let arrived = members.iter().filter(|(pod, _)| is_at_barrier(pod)).count();
        if arrived > self.progress.0 {
            self.progress = (arrived, Instant::now());
        }
        // The scheduler chooses the devices of ResourceClaims just before it binds.
        if self.phase == Phase::Planned
            && (arrived == members.len() || !members.iter().any(|(pod, _)| has_claims(shared, pod)))
        {
            grant(shared, &members).await?;
            self.phase = Phase::Granted;
        }
        let obstacle = |(pod, assignment): &(&Pod, &Assignment)| {
            let why = if self.phase == Phase::Binding {
                "its Binding failed".to_owned()
            } else if !is_at_barrier(pod) {
                "the scheduler did not bind it".to_owned()
            } else if arrived < members.len() {
                return None;
            } else if live_run(shared, uid_of(pod)).is_none_or(|it| it.phase != TaskPhase::Running)
            {
                "the agent did not confirm its grant".to_owned()
            } else {
                let admitted = assume(backend, pod, &assignment.node);
                backend.pending.release(uid_of(pod));
                admitted.err()?.message
            };
            Some(format!(
                "pod {} on {}: {why}",
                namespace_and_name(pod).1,
                assignment.node
            ))
        };
        match members.iter().find_map(obstacle) {
            None if arrived == members.len() => {
                (self.phase, self.progress.1) = (Phase::Binding, Instant::now())
            }
            Some(why) if self.progress.1.elapsed() > PROGRESS_TIMEOUT => {
                return Err(Refusal::new(Code::TimedOut, why));
            }
            None | Some(_) => {}
        }
        Ok(())
    }

    /// Releases the grants of the members that are not bound.
    pub(super) async fn abort(self, backend: &KubeletBackend) {
        let shared = &backend.shared;
        for uid in self.assignments.keys() {
            let _guard = shared.grants.lock(uid).await;
            backend.usage.lock().remove_unbound(uid);
            let is_bound = shared
                .pods
                .get(uid)
                .is_some_and(|pod| node_of(&pod).is_some());
            if let Some(info) = live_run(shared, uid).filter(|_| !is_bound) {
                release(shared, &info.run, "its gang could not start").await;
            }
        }
    }
}

/// Commits the grants of all members, or of none.
async fn grant(shared: &Shared, members: &[(&Pod, &Assignment)]) -> Result<(), Refusal> {
    let mut runs = Vec::new();
    let granted = send_grant(shared, members, &mut runs).await;
    for run in &runs {
        match granted {
            Ok(()) => shared.capacity.lock().granted(run),
            // The attempt number stays used, in case the masters know it.
            Err(_) => shared.capacity.lock().unreserve(run),
        }
    }
    shared.capacity.request_refresh();
    granted
}

async fn send_grant(
    shared: &Shared,
    members: &[(&Pod, &Assignment)],
    reserved: &mut Vec<RunId>,
) -> Result<(), Refusal> {
    let mut grant = Grant::new(members.first().map_or("", |(pod, _)| shared.role_for(pod)))?;
    for (pod, Assignment { node, claim }) in members {
        let (mut run, ending) = shared.runs.run_of(uid_of(pod))?;
        run.attempt = run.attempt.saturating_add(ending.is_some().into());
        let chosen = chosen(shared, pod, node).await?;
        let mut launch = build_launch(shared, pod, &run, node).await?;
        Arc::make_mut(&mut launch.spec).preemption_cost = Some(shared.cost_of(pod, claim.as_ref()));
        let spot = shared
            .capacity
            .lock()
            .take(claim.as_ref(), &run, node, &chosen)?;
        shared.runs.attempted(&run);
        reserved.push(run);
        grant = grant.launch(spot, claim.clone(), launch);
    }
    let refusals = shared
        .session
        .grant(grant)
        .await?
        .into_iter()
        .filter_map(|it| it.outcome.err());
    refusals
        .min_by_key(|why| why.is(Code::NotAlone))
        .map_or(Ok(()), |why| Err(why.into()))
}

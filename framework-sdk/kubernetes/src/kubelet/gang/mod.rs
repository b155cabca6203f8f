//! Gang scheduling: the pods that bring a group to its minimum are bound together or not at all.
//!
//! The filter refuses them until the masters offer room for their gang claim. The controller then
//! commits one grant for all, the filter passes each pod's node, and the binds wait for each other.
//! A waiting gang holds nothing, so gangs cannot deadlock. A new process finds an unfinished attempt
//! by the grants of pending pods.

mod attempt;
mod gate;
mod layout;
mod sets;
mod topology;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use mete_sdk::{Code, Refuse, RunInfo};

use self::attempt::Attempt;
pub(crate) use self::gate::Gate;
use self::gate::Verdict;
pub(super) use self::sets::Member;
pub(super) use self::topology::domain_of;
use super::KubeletBackend;
use super::assumed::with_cluster;
use super::retry::request_retry;
use crate::backend::Backend as _;
use crate::error::Refusal;
use crate::pod::fields::uid_of;
use crate::pod_group::{self, CLAIM_PREFIX, Group, Minimums};
use crate::shared::Shared;

/// Minimum and maximum time between two passes.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// How long others get the resources that a gang could not use.
const BACKOFF: Duration = Duration::from_secs(30);

/// How long a workload's pods wait for the next of them to be created.
const CREATION_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_CONCURRENT: usize = 16;

/// Whether a run was granted as part of a gang's minimum.
pub(crate) fn is_gang_run(info: &RunInfo) -> bool {
    info.claim
        .as_ref()
        .is_some_and(|it| it.as_str().starts_with(CLAIM_PREFIX))
}

/// Whether another attempt would probably fail in the same way.
fn needs_backoff(why: &Refusal) -> bool {
    why.is_permanent() || matches!(why.code, Some(Code::TimedOut | Code::AlreadyTerminal))
}

/// The state of a gang that is below its minimum.
#[derive(Default)]
struct Gang {
    attempt: Option<Attempt>,
    /// The minimum that was last read.
    min: usize,
    /// Why and when the last attempt failed.
    failure: Option<(Refusal, Instant)>,
    /// The claims that it needs.
    claims: Vec<String>,
    /// The members for which it has no room.
    waiting: Option<Arc<[Member]>>,
    /// The number of its pending pods, and since when it is that.
    arrived: Option<(usize, Instant)>,
}

impl Gang {
    /// The part of a workload's minimum to wait for. Its controller may create no more pods until some
    /// run, or because the others have completed.
    fn reachable(&mut self, min: usize, started: usize, pending: usize) -> usize {
        self.arrived.take_if(|(count, _)| *count != pending);
        let (_, since) = self.arrived.get_or_insert((pending, Instant::now()));
        match started > 0 || since.elapsed() > CREATION_TIMEOUT {
            true => min.min(started + pending),
            false => min,
        }
    }

    /// Starts or continues an attempt.
    ///
    /// # Errors
    /// Why the gang waits.
    async fn step(
        &mut self,
        backend: &KubeletBackend,
        group: &Group,
        pending: &[Arc<Pod>],
        missing: usize,
    ) -> Result<(), Refusal> {
        self.claims.clear();
        self.waiting = None;
        self.failure.take_if(|(_, at)| at.elapsed() > BACKOFF);
        if let Some((why, _)) = self.failure.as_ref().filter(|(why, _)| needs_backoff(why)) {
            return Err(why.clone());
        }
        let mut attempt = match self
            .attempt
            .take()
            .or_else(|| Attempt::recover(&backend.shared, pending))
        {
            Some(attempt) => attempt,
            None => self.claim(backend, group, pending, missing).await?,
        };
        self.claims = attempt.claims().collect();
        if let Err(why) = attempt.advance(backend, pending, missing).await {
            attempt.abort(backend).await;
            let why = group.refusal(
                why.code.unwrap_or(Code::Unknown),
                format!("could not start and will try again ({why})"),
            );
            if needs_backoff(&why) {
                self.failure = Some((why.clone(), Instant::now()));
            }
            return Err(why);
        }
        self.attempt = Some(attempt);
        Ok(())
    }

    /// Declares the gang's claims, and plans an attempt once all of them have offers.
    async fn claim(
        &mut self,
        backend: &KubeletBackend,
        group: &Group,
        pending: &[Arc<Pod>],
        missing: usize,
    ) -> Result<Attempt, Refusal> {
        let shared = &backend.shared;
        if pending.len() < missing {
            let text = format!(
                "waits for {} more of its pods to be created or ungated",
                missing - pending.len()
            );
            return Err(group.refusal(Code::GangBelowMinimum, text));
        }
        let members = with_cluster(shared, &[], |cluster| {
            sets::choose(backend, cluster, group, pending, missing)
        })?;
        if !members
            .iter()
            .map(|it| shared.role_for(&it.pod))
            .is_sorted_by(|a, b| a == b)
        {
            return Err(group.refusal(Code::Invalid, "mixes node overhead with other pods"));
        }
        let no_layout = |nodes: &str| {
            let rules = "affinity, spread constraints, host ports or extended resources";
            group.refusal(
                Code::Constrained,
                format!("cannot place {missing} pods on {nodes}, because of their {rules}"),
            )
        };
        let densest =
            layout::densest(shared, &members).ok_or_else(|| no_layout("the cluster's nodes"))?;
        sets::declare(backend, &members, &densest).await?;
        let sizes = sets::sizes(&members);
        self.claims = sizes.keys().map(|id| (*id).to_owned()).collect();
        // An offer can arrive before its node is in the view, or among the members' nodes.
        let offered = |id: &str| {
            let capacity = shared.capacity.lock();
            let own = members.iter().filter(|it| it.claim == id);
            let nodes = capacity.nodes().iter();
            let nodes =
                nodes.filter(|(name, _)| own.clone().any(|it| it.nodes.contains_key(*name)));
            let agents: BTreeSet<_> = nodes.map(|(_, it)| it.agent.agent).collect();
            let offers = capacity.offers().filter(|it| agents.contains(&it.agent));
            offers
                .filter(|it| it.claim.iter().any(|claim| claim.as_str() == id))
                .map(|it| it.slots)
                .sum::<u32>()
        };
        if sizes.iter().any(|(id, size)| offered(id) < *size) {
            let text =
                format!("waits for room for {missing} of its pods at once; see `mete why pod`");
            self.waiting = Some(members.into());
            let earlier = self.failure.as_ref().map(|(why, _)| why.clone());
            return Err(earlier.unwrap_or_else(|| group.refusal(Code::GangBelowMinimum, text)));
        }
        if let Some(nodes) = layout::on_offers(backend, &members) {
            return Ok(Attempt::new(&members, nodes));
        }
        let why = no_layout("the nodes that have room");
        self.failure = Some((why.clone(), Instant::now()));
        self.decline(shared, &why.message).await;
        Err(why)
    }

    async fn decline(&self, shared: &Shared, why: &str) {
        let is_own = |claim: &str| self.claims.iter().any(|it| it == claim);
        let offers: Vec<_> = shared
            .capacity
            .lock()
            .offers()
            .filter(|it| it.claim.iter().any(|id| is_own(id.as_str())))
            .map(|it| it.id)
            .collect();
        shared.capacity.lock().withdraw(&offers);
        if let Err(error) = shared
            .session
            .decline(&offers, why, Refuse::For(BACKOFF))
            .await
        {
            tracing::debug!(%error, "cannot decline a gang's offers; they will expire");
        }
    }
}

#[derive(Default)]
struct Controller {
    gangs: BTreeMap<Group, Gang>,
    minimums: Minimums,
}

impl Controller {
    /// Advances all gangs, and returns the verdicts on their pending pods.
    async fn pass(&mut self, backend: &KubeletBackend) -> Vec<(String, Verdict)> {
        let shared = &backend.shared;
        let mut groups: BTreeMap<Group, Vec<Arc<Pod>>> = BTreeMap::new();
        for pod in shared.pods.lock().pods().values() {
            if let Some(group) = Group::of(pod) {
                groups.entry(group).or_default().push(Arc::clone(pod));
            }
        }
        let (mut before, mut verdicts) = (std::mem::take(&mut self.gangs), Vec::new());
        for (group, mut pods) in groups {
            let started = pod_group::started(&pods);
            pods.retain(|pod| shared.is_ours(pod));
            if pods.is_empty() {
                continue;
            }
            pods.sort_by_cached_key(|pod| {
                (
                    Reverse(pod.spec.as_ref().and_then(|it| it.priority)),
                    pod.creation_timestamp(),
                    pod.name_any(),
                )
            });
            let min = self.minimums.get(&shared.client, &group, &pods).await;
            // A failed read must not abort an attempt, since some members may be bound already.
            let starting = before.get(&group).filter(|it| it.attempt.is_some());
            let min = min.or_else(|why| starting.map(|it| it.min).ok_or(why));
            let common = match min {
                Err(why) => Verdict::Wait(why),
                Ok(min) if min <= started.max(1) => Verdict::Alone,
                Ok(min) => {
                    let mut gang = before.remove(&group).unwrap_or_default();
                    let min = if group.is_implied() {
                        gang.reachable(min, started, pods.len())
                    } else {
                        min
                    };
                    gang.min = min;
                    let why = Box::pin(gang.step(backend, &group, &pods, min - started))
                        .await
                        .err();
                    self.gangs.insert(group.clone(), gang);
                    Verdict::Wait(why.unwrap_or_else(|| {
                        group.refusal(Code::GangBelowMinimum, "starts its minimum before this pod")
                    }))
                }
            };
            let attempt = self.gangs.get(&group).and_then(|it| it.attempt.as_ref());
            verdicts.extend(pods.iter().map(|pod| {
                let own = attempt.and_then(|it| it.verdict(uid_of(pod)));
                (
                    uid_of(pod).to_owned(),
                    own.unwrap_or_else(|| common.clone()),
                )
            }));
        }
        for gang in before.into_values() {
            if let Some(attempt) = gang.attempt {
                attempt.abort(backend).await;
            }
        }
        verdicts
    }
}

/// Runs the gang controller.
pub(super) async fn run(backend: &Arc<KubeletBackend>) {
    let shared = &backend.shared;
    shared.until_ready().await;
    let (gate, mut controller) = (&backend.gangs, Controller::default());
    loop {
        // Until the pods' nodes are known again, keep an earlier process's claims in the queue.
        let has_recovered = backend.has_recovered();
        let started_at = Instant::now();
        let uids = gate.publish(controller.pass(backend).await);
        *gate.waiting.lock() = controller
            .gangs
            .values()
            .filter_map(|it| it.waiting.clone())
            .collect();
        let elapsed = started_at.elapsed();
        if !uids.is_empty() {
            shared.requests.notify();
            mete_client::spawn(retry(Arc::clone(backend), uids));
        }
        let wanted: BTreeSet<String> = controller
            .gangs
            .values()
            .flat_map(|it| it.claims.clone())
            .collect();
        if has_recovered && let Err(error) = sets::retire(shared, &wanted).await {
            tracing::warn!(%error, "cannot withdraw a gang's claim; retrying");
        }
        tokio::time::sleep(elapsed.clamp(INTERVAL.0, INTERVAL.1)).await;
        let _or_periodic = tokio::time::timeout(INTERVAL.1, gate.changed.notified()).await;
    }
}

async fn retry(backend: Arc<KubeletBackend>, uids: Vec<String>) {
    let (shared, gate) = (&backend.shared, &backend.gangs);
    let one = |uid: String| async move {
        if let Some(pod) = shared.pods.get(&uid)
            && !request_retry(shared, &pod).await
        {
            gate.retry_failed(&uid);
        }
    };
    stream::iter(uids)
        .for_each_concurrent(MAX_CONCURRENT, one)
        .await;
}

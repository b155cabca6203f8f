//! Sends accepts: calls that launch tasks on one agent's offers or on a bundle. Direct grants use
//! the same path.
//!
//! Each distinct spec is sent once, and launches refer to it. A launch counts as live from the
//! moment it is sent, unless it is refused.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mete_model::{AgentId, ClaimId, Code, GrantId, OfferId, Resources, RolePath, RunId, TaskSpec};
use mete_proto::convert::{write_offer_id, write_resources, write_run, write_spec};
use mete_proto::framework::v1 as fw;
use tokio::sync::oneshot;

use crate::calls::{Call, acquire_permit, start};
use crate::core::Core;
use crate::error::{Error, Reason, Result};
use crate::task::{Launch, RunInfo};
use crate::wire;

/// Whether the launches of an accept are atomic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// If one launch is refused, all are.
    All,
    /// Each launch succeeds or fails independently.
    #[default]
    Each,
}

impl Mode {
    pub(crate) fn to_wire(self) -> fw::AcceptMode {
        match self {
            Self::All => fw::AcceptMode::All,
            Self::Each => fw::AcceptMode::Each,
        }
    }
}

/// A decline filter: how long unused resources are withheld from this framework.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Refuse {
    /// Until the framework's demand changes.
    #[default]
    UntilDemandChanges,
    /// For this duration, at most 7 days.
    For(Duration),
}

impl Refuse {
    pub(crate) fn to_wire(self) -> fw::Refuse {
        let duration_ms = match self {
            Self::UntilDemandChanges => 0,
            // On the wire, zero means "until demand changes".
            Self::For(duration) => crate::util::span(duration).0.max(1),
        };
        fw::Refuse { duration_ms }
    }
}

/// One launch of an accept, with the offered resources that it uses.
#[derive(Clone, Debug)]
pub struct Placed {
    /// The task to launch.
    pub launch: Launch,
    /// The claim that it counts against; `None` only for plain offers.
    pub claim: Option<ClaimId>,
    /// Its location within a bundle; `None` means the accept's location.
    pub place: Option<Place>,
    /// The exact resources that it gets, with cores and devices identified by name.
    pub resources: Resources,
}

/// A request to launch tasks on one agent's offers or on a bundle.
#[derive(Clone, Debug)]
pub struct Accept {
    /// Offers of one agent, or any one offer of a bundle, which selects the whole bundle.
    pub offers: Vec<OfferId>,
    /// The launches.
    pub launches: Vec<Placed>,
    /// Whether the launches are atomic.
    pub mode: Mode,
    /// The reason for leaving resources unused, shown by `mete why`.
    pub unused_reason: String,
    /// How long unused resources are withheld; with `None` they may be offered again immediately.
    pub unused_refuse: Option<Refuse>,
    /// The location of the offers, for the session's local state. It is not sent.
    pub place: Place,
}

/// The location and role of an accept's offers.
#[derive(Clone, Debug, Default)]
pub struct Place {
    /// The agent.
    pub agent: Option<AgentId>,
    /// Its node's name.
    pub node: String,
    /// The address of its node API.
    pub node_address: String,
    /// The role that is charged.
    pub role: Option<RolePath>,
}

/// The outcome of one launch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaunchVerdict {
    /// The run.
    pub run: RunId,
    /// The id of the grant, or the reason for the refusal.
    pub outcome: Result<GrantId, Reason>,
}

/// A future for the verdicts of an accept. Dropping it does not cancel the accept.
#[derive(Debug)]
pub struct Accepting {
    runs: Vec<RunId>,
    answer: oneshot::Receiver<Result<Vec<LaunchVerdict>>>,
}

impl Accepting {
    /// The runs that the accept launches, in order.
    #[must_use]
    pub fn runs(&self) -> &[RunId] {
        &self.runs
    }

    /// Waits for the verdict of every launch. If the call fails as a whole, nothing was launched
    /// and each launch is reported as refused with the error's code.
    pub async fn verdicts(self) -> Vec<LaunchVerdict> {
        let runs = self.runs.clone();
        self.await.unwrap_or_else(|error| {
            let is_overtaken = matches!(&error, Error::Invalid(faults)
                if faults.fields.iter().any(|it| it.field == "header.call"));
            // The launches of a call that a later one has overtaken are not at fault.
            let code = if is_overtaken {
                Code::CallGap
            } else {
                error.code().unwrap_or(Code::Unknown)
            };
            let reason = Reason::new(code, error.to_string());
            let refused = |run| LaunchVerdict {
                run,
                outcome: Err(reason.clone()),
            };
            runs.into_iter().map(refused).collect()
        })
    }
}

impl Future for Accepting {
    type Output = Result<Vec<LaunchVerdict>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.answer)
            .poll(cx)
            .map(|answer| answer.unwrap_or(Err(Error::Closed)))
    }
}

/// A call that launches.
pub(crate) trait Launching: Call {
    /// The revision, and a verdict for each launch.
    fn verdicts(answer: Self::Answer) -> (u64, Vec<fw::LaunchVerdict>);
}

impl Launching for fw::AcceptRequest {
    fn verdicts(answer: fw::AcceptResponse) -> (u64, Vec<fw::LaunchVerdict>) {
        (answer.revision, answer.launches)
    }
}

impl Launching for fw::GrantRequest {
    fn verdicts(answer: fw::GrantResponse) -> (u64, Vec<fw::LaunchVerdict>) {
        (answer.revision, answer.launches)
    }
}

/// Sends a launching call. `location` applies to the launches that do not name their own.
pub(crate) async fn begin<C: Launching>(
    core: &Arc<Core>,
    call: C,
    launches: &[Placed],
    location: &Place,
) -> Result<Accepting> {
    let runs = launches.iter().map(|placed| placed.launch.run.clone());
    let runs: Vec<RunId> = runs.collect();
    let permit = acquire_permit(core).await?;
    // No await follows, so a cancelled caller cannot leave a launch half recorded.
    record_launching(core, launches, location);
    let pending = start(core, permit, call);
    let (sender, answer) = oneshot::channel();
    let accepting = Accepting {
        runs: runs.clone(),
        answer,
    };
    let core = Arc::clone(core);
    // A separate task keeps the view correct even if the caller drops the verdicts.
    mete_client::spawn(async move {
        let answer = pending.await.map(C::verdicts);
        let answer = answer.map(|answer| record_verdicts(&core, runs.clone(), answer));
        if answer.is_err() {
            record_refused(&core, &runs);
        }
        let _ = sender.send(answer);
    });
    Ok(accepting)
}

fn record_launching(core: &Core, launches: &[Placed], location: &Place) {
    let mut view = core.view();
    view.launching(run_infos(launches, location));
    for Placed { launch, .. } in launches {
        if let Some(cost) = &launch.spec.preemption_cost {
            view.set_launch_cost(&launch.run, Some(cost));
        }
    }
}

fn run_infos(launches: &[Placed], location: &Place) -> impl Iterator<Item = RunInfo> {
    launches.iter().map(move |placed| {
        let mut labels = placed.launch.spec.labels.clone();
        labels.extend(placed.launch.labels.clone());
        let location = placed.place.as_ref().unwrap_or(location);
        RunInfo {
            role: location.role.clone(),
            claim: placed.claim.clone(),
            agent: location.agent,
            node: location.node.clone(),
            node_address: location.node_address.clone(),
            resources: placed.resources.clone(),
            labels,
            replaces: placed.launch.replaces.clone(),
            ..RunInfo::unknown(placed.launch.run.clone())
        }
    })
}

fn record_verdicts(
    core: &Core,
    runs: Vec<RunId>,
    (revision, verdicts): (u64, Vec<fw::LaunchVerdict>),
) -> Vec<LaunchVerdict> {
    let mut view = core.view();
    let mut verdicts = verdicts.into_iter();
    runs.into_iter()
        .map(|run| {
            let (verdict, grant) = match verdicts.next() {
                Some(verdict) => (verdict.verdict, GrantId(verdict.grant_id)),
                None => (None, GrantId::default()),
            };
            if let Some(verdict) = &verdict {
                warn(core, &run, verdict);
            }
            let outcome = wire::verdict_from(verdict).map(|()| grant);
            match &outcome {
                Ok(_) => view.launched(&run, revision),
                Err(reason) => {
                    let old = view.run(&run).and_then(|info| info.replaces.clone());
                    if let Some(old) = old
                        && reason.code == Code::NotReplaceable.as_str()
                    {
                        view.not_replaceable(&old);
                    }
                    view.refused(&run);
                }
            }
            LaunchVerdict { run, outcome }
        })
        .collect()
}

/// Passes on the master's warning about a granted launch.
fn warn(core: &Core, run: &RunId, verdict: &mete_proto::types::v1::Verdict) {
    if verdict.code == Code::Ok.as_str() && !verdict.detail.is_empty() {
        core.warnings
            .warn(&verdict.detail, &format!("{run}: {}", verdict.detail));
    }
}

fn record_refused(core: &Core, runs: &[RunId]) {
    let mut view = core.view();
    for run in runs {
        view.refused(run);
    }
}

/// Launches with the distinct specs that they refer to.
pub(crate) fn launches_to_wire(
    launches: &[Placed],
) -> (Vec<fw::Launch>, Vec<mete_proto::types::v1::TaskSpec>) {
    let mut specs = Specs::default();
    let launches = launches
        .iter()
        .map(|placed| fw::Launch {
            run: Some(write_run(&placed.launch.run)),
            claim: placed
                .claim
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            resources: Some(write_resources(&placed.resources)),
            spec: specs.position(&placed.launch.spec),
            environment: placed.launch.environment.clone(),
            labels: placed.launch.labels.clone(),
            replaces: placed.launch.replaces.as_ref().map(write_run),
            agent_id: placed
                .place
                .as_ref()
                .and_then(|location| location.agent)
                .map(|agent| agent.to_string())
                .unwrap_or_default(),
        })
        .collect();
    (launches, specs.list)
}

pub(crate) fn to_wire(accept: &Accept) -> fw::AcceptRequest {
    let (launches, specs) = launches_to_wire(&accept.launches);
    fw::AcceptRequest {
        header: None,
        offers: accept.offers.iter().copied().map(write_offer_id).collect(),
        launches,
        mode: accept.mode.to_wire().into(),
        specs,
        unused_reason: accept.unused_reason.clone(),
        unused_refuse: accept.unused_refuse.map(Refuse::to_wire),
    }
}

/// Deduplicates the specs of one call.
#[derive(Default)]
struct Specs {
    list: Vec<mete_proto::types::v1::TaskSpec>,
    by_pointer: HashMap<*const TaskSpec, u32>,
    by_value: HashMap<Arc<TaskSpec>, u32>,
}

impl Specs {
    fn position(&mut self, spec: &Arc<TaskSpec>) -> u32 {
        // The launches hold their specs, so an address means one spec throughout.
        if let Some(at) = self.by_pointer.get(&Arc::as_ptr(spec)) {
            return *at;
        }
        let next = u32::try_from(self.list.len()).unwrap_or(u32::MAX);
        let at = *self.by_value.entry(Arc::clone(spec)).or_insert(next);
        if at == next {
            self.list.push(write_spec(spec));
        }
        self.by_pointer.insert(Arc::as_ptr(spec), at);
        at
    }
}

/// The verdict of a launch that was not sent.
pub(crate) fn not_sent(run: RunId, code: Code, detail: &str) -> LaunchVerdict {
    LaunchVerdict {
        run,
        outcome: Err(Reason::new(code, detail)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_spec_is_sent_once() {
        let spec = |word: &str| mete_model::TaskSpec {
            command: vec![word.to_owned()],
            ..mete_model::TaskSpec::default()
        };
        let (one, same, other) = (
            Arc::new(spec("a")),
            Arc::new(spec("a")),
            Arc::new(spec("b")),
        );
        let mut specs = Specs::default();
        let positions: Vec<u32> = [&one, &one, &same, &other, &one]
            .into_iter()
            .map(|spec| specs.position(spec))
            .collect();
        assert_eq!(positions, [0, 0, 0, 1, 0]);
        assert_eq!(specs.list.len(), 2);
    }

    #[test]
    fn zero_refusal_is_not_indefinite() {
        assert_eq!(Refuse::For(Duration::ZERO).to_wire().duration_ms, 1);
        assert_eq!(Refuse::UntilDemandChanges.to_wire().duration_ms, 0);
    }
}

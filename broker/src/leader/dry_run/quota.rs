//! The result of a quota dry run: the tasks that start, the runs that are preempted and the claims
//! that wait as a consequence.

use std::collections::BTreeMap;

use mete_model::quota::{Cause, RoleQuota, RootQuota};
use mete_model::{AgentId, ClaimId, FrameworkId, Resources, RolePath, RunId, Span};
use mete_state::{Claimant, Run};

use super::DryRun;
use crate::leader::numbers::{ByRole, numbers};
use crate::leader::offers::reasons::Record;

type ClaimKey = (FrameworkId, ClaimId);

/// A role's settings before and after a change; `None` if the role does not exist.
pub type Edit = (Option<RoleQuota>, Option<RoleQuota>);

/// The forecast effect of a quota change.
#[derive(Clone, Debug, Default)]
pub struct QuotaForecast {
    /// The log index of the state that the forecast started from.
    pub revision: u64,
    /// The roles that change.
    pub edits: BTreeMap<RolePath, Edit>,
    /// The root's settings before and after, if they change.
    pub root: Option<(RootQuota, RootQuota)>,
    /// Tasks that start because of the change, by claim and agent.
    pub starts: BTreeMap<ClaimKey, BTreeMap<AgentId, u32>>,
    /// Runs that are preempted because of the change.
    pub victims: Vec<ForecastVictim>,
    /// Claims with more waiting tasks than before, with their reasons.
    pub waits: Vec<Record>,
    /// The roles' figures before the change.
    pub before: ByRole,
    /// The roles' figures once the cluster has settled again.
    pub after: ByRole,
    /// The cluster settled. Otherwise the forecast shows only the first effects.
    pub is_complete: bool,
    /// The calendar entries that change.
    pub calendar: mete_model::calendar::CalendarPatch,
    /// When the first of them begins, if that is later.
    pub calendar_start: Option<mete_model::Timestamp>,
}

/// A run that the change would preempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForecastVictim {
    /// Its framework.
    pub framework: FrameworkId,
    /// The run.
    pub run: RunId,
    /// The role that it is charged to.
    pub role: RolePath,
    /// Its claim.
    pub claim: Option<ClaimId>,
    /// Where it runs.
    pub agent: AgentId,
    /// The resources that it frees.
    pub resources: Resources,
    /// The preemption rule.
    pub cause: Cause,
    /// The beneficiary; `None` if a lowered limit is enforced.
    pub claimant: Option<Claimant>,
    /// From the notice to its eviction.
    pub grace: Span,
}

/// The state just before the change.
#[derive(Debug)]
pub(super) struct Baseline {
    index: u64,
    roles: BTreeMap<RolePath, RoleQuota>,
    root: RootQuota,
    waiting: BTreeMap<ClaimKey, u32>,
    numbers: ByRole,
}

impl DryRun {
    pub(super) fn baseline(&self) -> Baseline {
        let waiting = self.term.reasons().iter();
        let waiting = waiting.map(|it| ((it.framework, it.claim.clone()), it.remaining));
        Baseline {
            index: self.index,
            roles: self.quotas(),
            root: self.state.root_quota().clone(),
            waiting: waiting.collect(),
            numbers: numbers(&self.state, self.term.view()),
        }
    }

    fn quotas(&self) -> BTreeMap<RolePath, RoleQuota> {
        let roles = self.state.roles();
        let roles = roles.map(|role| (role.path.clone(), role.quota.clone()));
        roles.collect()
    }

    /// Compares the current state with the baseline.
    pub(super) fn since(&self, baseline: Baseline, is_complete: bool) -> QuotaForecast {
        let root = self.state.root_quota().clone();
        let root = (root != baseline.root).then_some((baseline.root, root));
        let mut forecast = QuotaForecast {
            revision: self.start_index,
            edits: edits(baseline.roles, self.quotas()),
            root,
            before: baseline.numbers,
            after: numbers(&self.state, self.term.view()),
            is_complete,
            ..QuotaForecast::default()
        };
        for run in self.state.all_runs() {
            let is_new = run.launched_at > baseline.index;
            let is_over = run.phase.is_terminal();
            if is_new && !is_over {
                forecast.record_start(run);
            } else if is_over
                && run.revision > baseline.index
                && run.launched_at <= self.start_index
            {
                forecast.victims.extend(self.victim(run));
            }
        }
        let more = self.term.reasons().iter().filter(|it| {
            let key = (it.framework, it.claim.clone());
            let before = baseline.waiting.get(&key).copied();
            it.remaining > before.unwrap_or(0)
        });
        forecast.waits = more.cloned().collect();
        forecast
    }

    /// Describes the run as a victim, if it was preempted.
    fn victim(&self, run: &Run) -> Option<ForecastVictim> {
        let reclaimed = run.kill.as_ref()?.reclaimed?;
        let ticket = self.state.ticket(reclaimed.ticket);
        Some(ForecastVictim {
            framework: run.framework,
            run: run.id.clone(),
            role: run.role.clone(),
            claim: run.claim.clone(),
            agent: run.agent,
            resources: run.resources.clone(),
            cause: reclaimed.cause,
            claimant: ticket.and_then(|ticket| ticket.claimant.clone()),
            grace: ticket.map_or(Span::ZERO, |it| it.deadline.since(it.opened)),
        })
    }
}

/// The roles whose settings differ.
fn edits(
    before: BTreeMap<RolePath, RoleQuota>,
    mut after: BTreeMap<RolePath, RoleQuota>,
) -> BTreeMap<RolePath, Edit> {
    let mut edits: BTreeMap<RolePath, Edit> = BTreeMap::new();
    for (path, before) in before {
        let after = after.remove(&path);
        if after.as_ref() != Some(&before) {
            edits.insert(path, (Some(before), after));
        }
    }
    let created = after.into_iter();
    edits.extend(created.map(|(path, after)| (path, (None, Some(after)))));
    edits
}

impl QuotaForecast {
    fn record_start(&mut self, run: &Run) {
        let Some(claim) = run.claim.clone() else {
            return;
        };
        let tasks_by_agent = self.starts.entry((run.framework, claim)).or_default();
        let tasks = tasks_by_agent.entry(run.agent).or_default();
        *tasks = tasks.saturating_add(1);
    }
}

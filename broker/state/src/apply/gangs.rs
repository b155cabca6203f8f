//! Enforces gang scheduling: refuses any launch that would leave a gang below its minimum, and
//! finds the members that a preemption would strand.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::TicketId;
use mete_model::{ClaimId, Code, FrameworkId, RunId};

use super::launch::refused;
use crate::command::{LaunchTask, LaunchTogether};
use crate::effect::LaunchVerdict;
use crate::record::{ClaimRecord, Run};
use crate::rejection::Rejection;
use crate::state::State;
use crate::ticket::Claimant;

/// Refuses tasks that pass but would leave their gang below its minimum.
pub(crate) fn enforce_minimum<'a>(
    state: &State,
    framework: FrameworkId,
    tasks: impl Iterator<Item = &'a LaunchTask> + Clone,
    verdicts: &mut [LaunchVerdict],
) {
    let mut new: BTreeMap<&ClaimId, u32> = BTreeMap::new();
    for (task, verdict) in tasks.clone().zip(verdicts.iter()) {
        if let Some(claim) = &task.claim {
            let count = new.entry(claim).or_default();
            *count = count.saturating_add(u32::from(verdict.code == Code::Ok));
        }
    }
    new.retain(|_, count| *count > 0);
    let records = new.keys().filter_map(|id| state.claim(framework, id));
    let gangs = records.filter(|record| record.claim.terms.is_gang());
    let short = gangs.filter_map(|it| Some((&it.claim.id, shortfall(state, it, &new)?)));
    let short: BTreeMap<&ClaimId, String> = short.collect();
    if short.is_empty() {
        return;
    }
    for (task, verdict) in tasks.zip(verdicts) {
        let detail = task.claim.as_ref().and_then(|claim| short.get(claim));
        if let (Some(detail), Code::Ok) = (detail, verdict.code) {
            *verdict = refused(Code::GangBelowMinimum, detail.clone());
        }
    }
}

/// Why a gang would be incomplete after a launch with these task counts per claim.
fn shortfall(state: &State, record: &ClaimRecord, new: &BTreeMap<&ClaimId, u32>) -> Option<String> {
    let launched = |of: &ClaimRecord| new.get(&of.claim.id).copied().unwrap_or(0);
    let is_whole = |of: &&ClaimRecord| launched(of) >= state.start_together(of);
    let (claim, min) = (&record.claim.id, record.claim.terms.min);
    if !is_whole(&record) {
        let (live, count) = (state.members(record.framework, claim), launched(record));
        return Some(format!(
            "claim '{claim}' starts with {min} tasks together or not at all: {live} are live, and \
             this launch brings {count}"
        ));
    }
    let missing = state.missing_sets(record);
    let whole = state.waiting_sets(record).filter(is_whole).count();
    (whole < missing).then(|| {
        format!("claim '{claim}' starts with {missing} sets together: this launch brings {whole}")
    })
}

impl State {
    /// How many sets of its super-gang must start together for a claim to start; 0 if it has live
    /// tasks or no super-gang.
    #[must_use]
    pub fn missing_sets(&self, record: &ClaimRecord) -> usize {
        let has_members = |id: &ClaimId| self.members(record.framework, id) > 0;
        let sets = record
            .claim
            .terms
            .sets
            .as_ref()
            .filter(|_| !has_members(&record.claim.id));
        sets.map_or(0, |sets| sets.missing(has_members))
    }

    /// The sets of a claim's super-gang that are declared and have no live task.
    pub fn waiting_sets<'a>(
        &'a self,
        record: &'a ClaimRecord,
    ) -> impl Iterator<Item = &'a ClaimRecord> {
        let (framework, own) = (record.framework, &record.claim);
        let ids = own.terms.sets.iter().flat_map(|sets| &sets.claims);
        ids.filter(move |id| self.members(framework, id) == 0)
            .filter_map(move |id| self.claim(framework, id))
            .filter(|it| it.claim.role == own.role && it.claim.terms.sets == own.terms.sets)
    }

    /// The ticket is for a set that cannot start without others.
    pub(crate) fn is_for_a_set(&self, claimant: Option<&Claimant>) -> bool {
        let record = claimant.and_then(|it| self.claim(it.framework, &it.claim));
        record.is_some_and(|record| self.missing_sets(record) > 1)
    }
}

/// For each gang that drops below its minimum when these runs end, its remaining members. This can
/// exceed the plan, because another ticket may have taken members since.
pub(crate) fn stranded_members(
    state: &State,
    ending: &[(FrameworkId, RunId)],
) -> Vec<Vec<(FrameworkId, RunId)>> {
    let broken = ending.iter().filter_map(|(framework, id)| {
        let run = state.run(*framework, id)?;
        let claim = run.claim.as_ref().filter(|_| run.terms.min > 1)?;
        Some(((*framework, claim), run.terms.min))
    });
    let broken: BTreeMap<(FrameworkId, &ClaimId), u32> = broken.collect();
    let mut left = Vec::new();
    for ((framework, claim), min) in broken {
        let stay = members(state, framework, claim)
            .filter(|run| run.kill.is_none() && !ending.contains(&(framework, run.id.clone())));
        let stay: Vec<_> = stay.map(|run| (framework, run.id.clone())).collect();
        if u32::try_from(stay.len()).is_ok_and(|stay| stay < min) {
            left.push(stay);
        }
    }
    left
}

fn members<'a>(
    state: &'a State,
    framework: FrameworkId,
    claim: &'a ClaimId,
) -> impl Iterator<Item = &'a Run> {
    let agents = state.members_by_agent(framework, claim);
    let runs = (agents.into_iter().flatten()).flat_map(|(agent, _)| state.runs_on(*agent));
    runs.filter(move |run| run.framework == framework && run.claim.as_ref() == Some(claim))
}

/// Whether the master is evicting other members of this run's gang.
fn is_beside_eviction(state: &State, (framework, id): &(FrameworkId, RunId)) -> bool {
    let claim = state.run(*framework, id).and_then(|it| it.claim.as_ref());
    let mut runs = (claim.into_iter()).flat_map(|it| members(state, *framework, it));
    runs.any(|it| it.kill.as_ref().is_some_and(|it| it.by == Code::Evicted))
}

/// Like [`stranded_members`] for victims that a framework kills. Returns a gang's remaining members
/// only if all are victims of other tickets, since they do no useful work until then. If some are
/// in the same ticket, the framework is still stopping them in its own order, unless it has counted
/// on members that are being evicted. No ticket names those on unreachable nodes, so they end too.
pub(crate) fn stranded_victims(
    state: &State,
    ending: &[(FrameworkId, &RunId)],
) -> Vec<(FrameworkId, RunId)> {
    let ticket_of =
        |framework: FrameworkId, run: &RunId| state.ticket_of_run(framework, run).map(|it| it.id);
    let handed_back = ending.iter().filter_map(|(of, run)| ticket_of(*of, run));
    let handed_back: BTreeSet<TicketId> = handed_back.collect();
    if handed_back.is_empty() {
        return Vec::new();
    }
    let ending: Vec<_> = ending
        .iter()
        .map(|(of, run)| (*of, (*run).clone()))
        .collect();
    let is_unreachable = |framework: FrameworkId, run: &RunId| {
        let agent = state
            .run(framework, run)
            .and_then(|it| state.agent(it.agent));
        agent.is_some_and(|it| it.condition == crate::AgentCondition::Unreachable)
    };
    let mut left = stranded_members(state, &ending);
    left.retain(|gang| {
        let has_miscounted = state.level() >= crate::SHARING_LEVEL
            && gang.first().is_some_and(|it| is_beside_eviction(state, it));
        gang.iter().all(|(of, run)| match ticket_of(*of, run) {
            Some(it) => has_miscounted || !handed_back.contains(&it),
            None => state.level() >= crate::SAFE_SHARING_LEVEL && is_unreachable(*of, run),
        })
    });
    left.into_iter().flatten().collect()
}

/// Checks that the parts of a multi-agent launch are consistent with each other.
pub(crate) fn validate(together: &LaunchTogether) -> Result<(), Rejection> {
    let first = &together.first;
    for (at, part) in (1_usize..).zip(&together.others) {
        let same = part.caller == first.caller && part.role == first.role;
        if !same || part.each_alone || first.each_alone {
            let fault = "all parts must have the same caller and role, and be all-or-nothing";
            return Err(Rejection::field(format!("parts[{at}]"), fault));
        }
    }
    Ok(())
}

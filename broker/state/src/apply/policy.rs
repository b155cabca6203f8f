//! Replaces the site policy, and applies it to launches.

use std::sync::Arc;

use mete_model::policy::{Cap, Key, Limits, Measure, Policy};
use mete_model::quota::Charge;
use mete_model::{Code, FrameworkId, RolePath, TaskSpec, Terms};

use super::billing::{Quote, cost_of_growth};
use super::launch::refused;
use super::validate::Faults;
use super::{ApplyContext, Plan, masters, preview_of};
use crate::POLICY_LEVEL;
use crate::cap_ledger::CapLedger;
use crate::caps::{CapCharge, LaunchCaps};
use crate::command::{Launch, LaunchTask};
use crate::effect::{LaunchVerdict, Verdict};
use crate::limits::{POLICY_CHANGES, POLICY_EDITS};
use crate::policy::PolicyEdit;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// The keys that need [`crate::SITE_LEVEL`].
const SITE_KEYS: [Key; 16] = [
    Key::Description,
    Key::Organization,
    Key::Members,
    Key::Name,
    Key::State,
    Key::NeedsBooking,
    Key::Requeue,
    Key::AppendOutput,
    Key::KillOnBadExit,
    Key::Billing,
    Key::BillingMax,
    Key::BillingFactor,
    Key::Budget,
    Key::BudgetPeriod,
    Key::BudgetSince,
    Key::OverBudget,
];

#[derive(Debug)]
pub(crate) struct SetPolicy<'a> {
    policy: &'a Arc<Policy>,
    actor: &'a str,
    is_whole: bool,
    changes: bool,
}

/// A repeated call finds its policy in place, and passes whatever revision it expected.
pub(crate) fn set<'a>(
    state: &State,
    policy: &'a Arc<Policy>,
    expected_revision: Option<u64>,
    is_whole: bool,
    actor: &'a str,
) -> Result<SetPolicy<'a>, Rejection> {
    masters::require_level(state, POLICY_LEVEL, "a site policy")?;
    if policy.tables.values().any(|it| it.has(Key::Tier)) {
        masters::require_level(state, crate::SCHEDULER_LEVEL, "tiers of partitions and QOS")?;
    }
    if policy.tables.values().any(|it| it.has(Key::Suspend)) {
        masters::require_level(state, crate::SUSPENSION_LEVEL, "suspension")?;
    }
    let is_used = |key: &Key| policy.tables.values().any(|it| it.has(*key));
    if let Some(key) = SITE_KEYS.into_iter().find(is_used) {
        let what = format!("the policy key {}", key.name());
        masters::require_level(state, crate::SITE_LEVEL, &what)?;
    }
    if is_used(&Key::FirstJobId) {
        masters::require_level(state, crate::FIRST_JOB_LEVEL, "the policy key first_job_id")?;
    }
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    for (field, fault) in policy.validate() {
        faults.add(field, fault);
    }
    faults.result()?;
    let (changes, revision) = (policy != state.policy(), state.policy_revision());
    if changes && expected_revision.is_some_and(|it| it != revision) {
        let detail =
            format!("the policy has changed meanwhile, in revision {revision}; plan again");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    Ok(SetPolicy {
        policy,
        actor,
        is_whole: is_whole && state.level() >= crate::POLICY_FILE_LEVEL,
        changes,
    })
}

impl Plan for SetPolicy<'_> {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        if !self.changes {
            return Verdict::Done;
        }
        let mut changes = state.policy().changes_to(self.policy);
        let omitted = changes.len().saturating_sub(POLICY_CHANGES);
        changes.truncate(POLICY_CHANGES);
        if state.policy.edits.len() >= POLICY_EDITS {
            state.policy.edits.pop_front();
        }
        state.policy.edits.push_back(Arc::new(PolicyEdit {
            revision: ctx.revision,
            at: ctx.at,
            actor: self.actor.to_owned(),
            changes,
            omitted: u32::try_from(omitted).unwrap_or(u32::MAX),
            is_whole: self.is_whole,
        }));
        state.policy.current = Arc::clone(self.policy);
        state.renew_budgets();
        state.ledger.caps = CapLedger::of(state.policy(), state.all_runs());
        Verdict::Done
    }
}

/// The effective terms of a task. One without a claim has those of its framework.
pub(super) fn terms_of(state: &State, launch: &Launch, task: &LaunchTask) -> Terms {
    let framework = launch.caller.framework;
    match task
        .claim
        .as_ref()
        .and_then(|id| state.claim(framework, id))
    {
        Some(record) => state.terms_of(framework, &record.claim),
        None => state.terms_under_policy(framework, &launch.role, &Terms::default()),
    }
}

/// The task's spec, with the policy's time limit if a person's framework states none.
pub(super) fn spec_of(
    state: &State,
    (framework, role, terms): (FrameworkId, &RolePath, &Terms),
    spec: &Arc<TaskSpec>,
) -> Arc<TaskSpec> {
    let mut spec = Arc::clone(spec);
    if spec.time_limit.is_none()
        && let Some(limit) = state.imposed_time(framework, role, terms)
    {
        Arc::make_mut(&mut spec).time_limit = Some(limit);
    }
    spec
}

/// A task that the policy admits, and its caps.
pub(super) type Admitted = (Vec<(Cap, Limits)>, CapCharge);

/// Checks a task against the policy; `None` if there is none.
pub(super) fn admit(
    state: &State,
    (launch, task): (&Launch, &LaunchTask),
    quote: &Quote,
    earlier: &LaunchCaps,
) -> Result<Option<Admitted>, LaunchVerdict> {
    let is_overhead = || task.labels.contains_key(mete_model::task::NODE_OVERHEAD);
    if !state.calendar.in_effect.is_empty() && !is_overhead() {
        super::calendar::admit(state, (launch, task), || quote.terms.clone())?;
    }
    if state.policy().is_empty() {
        return Ok(None);
    }
    let (framework, terms) = (launch.caller.framework, quote.terms.clone());
    let resources = Charge::of(&task.resources);
    if let Some((_, agent)) = state.person_of(framework).zip(state.agent(launch.agent)) {
        let record = task
            .claim
            .as_ref()
            .and_then(|id| state.claim(framework, id));
        let tasks = record.map_or(1, |it| {
            it.remaining()
                .saturating_add(state.members(framework, &it.claim.id))
        });
        state
            .check_personal_launch(
                (&launch.role, &terms),
                (agent, &resources, tasks),
                task.spec.time_limit,
            )
            .map_err(|violation| refused(Code::Policy, violation.detail))?;
    } else if is_overhead() {
        return Ok(None);
    }
    let is_pod = task.spec.pod.name.is_some();
    let mut charge = CapCharge::new((framework, task.claim.as_ref()), &terms, &resources, is_pod)
        .on(launch.agent);
    if state.has_budgets() {
        charge.task.insert(Measure::Billing, quote.cost());
    }
    let caps = state.caps_of(&launch.role, &terms);
    // Released frameworks know how to wait after this code.
    earlier
        .check(state, &caps, &charge)
        .map_err(|excess| refused(Code::QuotaLimit, excess.to_string()))?;
    Ok(Some((caps, charge)))
}

/// Checks that a run may grow by `more`.
pub(super) fn admit_growth(
    state: &State,
    run: &crate::record::Run,
    more: &Charge,
) -> Result<(), LaunchVerdict> {
    if state.policy().is_empty() || run.is_overhead() {
        return Ok(());
    }
    if state.person_of(run.framework).is_some() {
        let mut all = Charge::of(&run.resources);
        all.add(more);
        state
            .check_personal_task((&run.role, &run.terms), (&all, 1))
            .map_err(|violation| refused(Code::Policy, violation.detail))?;
    }
    let mut charge = CapCharge::new((run.framework, None), &Terms::default(), more, false);
    if state.has_budgets() {
        charge
            .task
            .insert(Measure::Billing, cost_of_growth(state, run, more));
    }
    LaunchCaps::default()
        .check(state, &state.caps_of(&run.role, &run.terms), &charge)
        .map_err(|excess| refused(Code::QuotaLimit, excess.to_string()))
}

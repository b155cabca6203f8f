//! Checks the calls of a person's own framework against the site policy's access rules, which
//! depend on the person's groups. The state machine applies all other rules at each launch.

use mete_client::security::wire::Rights;
use mete_model::policy::Violation;
use mete_model::quota::Charge;
use mete_model::{Code, FrameworkId, RolePath, Terms};
use mete_state::State;

use crate::request::{Accept, FrameworkAction, Grant, Refusal};

/// Gives each claim the person's group that its booking names, in place of any that it states.
pub(crate) fn set_groups(state: &State, rights: &Rights, action: &mut FrameworkAction) {
    let FrameworkAction::UpdateDemand { upsert, .. } = action else {
        return;
    };
    for claim in upsert {
        if let Some(mut job) = claim.terms.job().cloned() {
            let entry = state.calendar_entry(&job.reservation);
            job.reservation_group = entry
                .map(|it| it.group_among(&rights.groups))
                .unwrap_or_default();
            claim.terms = claim.terms.with_job(Some(job));
        }
    }
}

pub(crate) fn check_action(
    state: &State,
    rights: &Rights,
    framework: FrameworkId,
    action: &FrameworkAction,
) -> Result<(), Refusal> {
    if state.policy().is_empty() {
        return Ok(());
    }
    let check = |role: &RolePath, terms: &Terms| -> Result<Terms, Violation> {
        let terms = state.personal_terms(&rights.user, role, terms);
        let rules = state.rules_of(role, &terms);
        rules.check_access(&rights.groups)?;
        if terms.no_reclaim {
            rules.check_no_reclaim()?;
        }
        Ok(terms)
    };
    let checked = if let FrameworkAction::UpdateDemand { upsert, .. } = action {
        upsert.iter().try_for_each(|claim| {
            let terms = check(&claim.role, &claim.terms)?;
            state.check_personal_task((&claim.role, &terms), (&Charge::of_shape(&claim.shape), 1))
        })
    } else if let FrameworkAction::Accept(Accept { launches, .. })
    | FrameworkAction::Grant(Grant { launches, .. }) = action
    {
        launches.iter().try_for_each(|launch| {
            let claim = launch.claim.as_ref();
            if let Some(id) = claim {
                // A claim that is not applied yet has just been checked.
                let record = state.claim(framework, id);
                return record.map_or(Ok(()), |it| {
                    check(&it.claim.role, &it.claim.terms).map(drop)
                });
            }
            // Only the leader's loop knows the role of a plain offer, so all must be permitted.
            let roles = state.framework(framework).map(|it| &it.settings.roles[..]);
            let roles = if let FrameworkAction::Grant(grant) = action {
                std::slice::from_ref(&grant.role)
            } else {
                roles.unwrap_or_default()
            };
            roles
                .iter()
                .try_for_each(|role| check(role, &Terms::default()).map(drop))
        })
    } else {
        Ok(())
    };
    checked.map_err(|violation| Refusal::new(Code::Policy, violation.detail))
}

//! The rules of the site policy that an operator may set aside.

use mete_client::Caller;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::Rank;
use mete_sdk::model::policy::{JobRules, Violation};

/// Whose say-so lets a job pass a rule.
#[derive(Clone, Copy, Default)]
pub(crate) enum Waiver<'a> {
    #[default]
    None,
    /// The caller's, for the rules that the caller could change.
    By(&'a Caller),
    /// An operator has already made this exception.
    Granted,
}

/// The waivers for the two kinds of rules that can be waived.
#[derive(Clone, Copy, Default)]
pub(crate) struct Waived<'a> {
    pub access: Waiver<'a>,
    pub max_time: Waiver<'a>,
}

impl<'a> Waiver<'a> {
    /// An open cluster has no operators.
    pub(crate) fn of(caller: &'a Caller) -> Self {
        caller.rights().map_or(Self::None, |_| Self::By(caller))
    }

    /// Runs a check, and if that fails, runs it again on the rules that are not waived. Leaving
    /// them out at once could refuse more, because a role's table may widen its parent's.
    pub(crate) fn check(
        self,
        rules: &JobRules<'_>,
        check: impl Fn(&JobRules<'_>) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        check(rules).or_else(|violation| match self {
            Self::None => Err(violation),
            Self::By(caller) => {
                let rights = caller.rights().unwrap_or_default();
                let operates = |role: &str| rights.holds(Rank::Operator, role);
                if operates("") {
                    return Ok(());
                }
                rules.without(|scope, key| scope.may_waive(key, &operates), &check)
            }
            Self::Granted => Ok(()),
        })
    }
}

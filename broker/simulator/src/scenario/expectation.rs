//! Checks a scenario's expectations against the steps of its run. They make a scenario a regression
//! test for changes to the quota or to mete.

use mete_model::quota::{Cause, Kind};
use mete_model::{ClaimId, Code, RolePath, Span};

use super::Step;

/// One expectation.
#[derive(Debug)]
pub struct Expectation {
    /// Its line in the file.
    pub line: usize,
    /// What must hold.
    pub what: Condition,
}

/// A statement about one step.
#[derive(Debug)]
pub enum Condition {
    /// An amount of one kind in a role.
    Number(RoleMetric, RolePath, Kind, u64),
    /// The number of a claim's live tasks.
    Running(ClaimId, u32),
    /// Why a claim waits; `None` = it does not.
    Waiting(ClaimId, Option<Code>),
    /// Tasks of a claim that have a preemption notice.
    UnderNotice(ClaimId, u32),
    /// Tasks preempted since the start, by one rule or by any.
    Reclaimed(Option<Cause>, u32),
    /// Something was refused with this code.
    Refused(Code),
}

/// One of the numbers of a role.
#[derive(Clone, Copy, Debug)]
pub enum RoleMetric {
    /// What the role is entitled to.
    Target,
    /// What it holds.
    Used,
    /// What it holds above its guarantee.
    Borrowed,
    /// The part of its guarantee that others hold.
    Lent,
}

impl RoleMetric {
    fn text(self) -> &'static str {
        match self {
            Self::Target => "target",
            Self::Used => "used",
            Self::Borrowed => "borrowed",
            Self::Lent => "lent",
        }
    }
}

/// Describes each unmet expectation, with its line, and each unexpected refusal.
#[must_use]
pub fn unmet(expected: &[Expectation], step: &Step) -> Vec<String> {
    let unmet = expected.iter().filter_map(|expected| {
        let fault = expected.what.fault(step)?;
        Some(format!(
            "line {}: at {} {fault}",
            expected.line,
            when(step.at)
        ))
    });
    let expects = |code: Code| {
        let mut expected = expected.iter();
        expected.any(|expected| matches!(expected.what, Condition::Refused(other) if other == code))
    };
    let refused = step.refused.iter().filter(|refused| !expects(refused.code));
    let refused = refused.map(|refused| {
        format!(
            "at {} a change was refused: {}",
            when(step.at),
            refused.detail
        )
    });
    unmet.chain(refused).collect()
}

impl Condition {
    fn fault(&self, step: &Step) -> Option<String> {
        match self {
            Self::Number(metric, role, kind, expected) => {
                let numbers = step.roles.get(role).and_then(|kinds| kinds.get(kind));
                let numbers = numbers.copied().unwrap_or_default();
                let found = match metric {
                    RoleMetric::Target => numbers.target,
                    RoleMetric::Used => numbers.used,
                    RoleMetric::Borrowed => numbers.borrowed,
                    RoleMetric::Lent => numbers.lent,
                };
                let amount = |amount| kind.amount(amount);
                (found != *expected).then(|| {
                    let (metric, found, expected) =
                        (metric.text(), amount(found), amount(*expected));
                    format!("{role} has {metric} {found}, not {expected}")
                })
            }
            Self::Running(claim, expected) => {
                let found = step.running.get(claim).copied().unwrap_or(0);
                (found != *expected)
                    .then(|| format!("{found} tasks of '{claim}' run, not {expected}"))
            }
            Self::Waiting(claim, expected) => {
                let waiting = step
                    .waiting
                    .iter()
                    .find(|waiting| waiting.tasks.claim == *claim);
                let found = waiting.map(|waiting| waiting.reason);
                let describe = |reason: Option<Code>| match reason {
                    Some(reason) => format!("waits for {reason}"),
                    None => "does not wait".to_owned(),
                };
                let (is, should) = (describe(found), describe(*expected));
                (found != *expected).then(|| format!("'{claim}' {is}; expected: it {should}"))
            }
            Self::UnderNotice(claim, expected) => {
                let found = step.under_notice.get(claim).copied().unwrap_or(0);
                (found != *expected).then(|| {
                    format!("{found} tasks of '{claim}' have a preemption notice, not {expected}")
                })
            }
            Self::Reclaimed(rule, expected) => {
                let by_rule = step.reclaimed_so_far.iter();
                let counted = by_rule.filter(|(by, _)| rule.is_none_or(|rule| rule == **by));
                let found: u32 = counted.map(|(_, tasks)| *tasks).sum();
                let by = rule.map_or_else(String::new, |rule| format!(" by {rule}"));
                (found != *expected)
                    .then(|| format!("{found} tasks were preempted{by}, not {expected}"))
            }
            Self::Refused(code) => {
                let mut refused = step.refused.iter();
                let is_refused = refused.any(|refused| refused.code == *code);
                (!is_refused).then(|| format!("nothing was refused with {code}"))
            }
        }
    }
}

/// Formats a time since the start.
#[must_use]
pub fn when(at: Span) -> String {
    if at == Span::ZERO {
        return "0s".to_owned();
    }
    at.to_string()
}

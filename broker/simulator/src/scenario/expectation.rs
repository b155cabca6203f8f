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
    /// Tasks of a claim that live.
    Running(ClaimId, u32),
    /// Why a claim waits; `None` = it does not.
    Waiting(ClaimId, Option<Code>),
    /// Tasks of a claim that have a preemption notice.
    Asked(ClaimId, u32),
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
pub fn unmet(wanted: &[Expectation], step: &Step) -> Vec<String> {
    let unmet = wanted.iter().filter_map(|wanted| {
        let fault = wanted.what.fault(step)?;
        Some(format!(
            "line {}: at {} {fault}",
            wanted.line,
            when(step.at)
        ))
    });
    let expects = |code: Code| {
        let mut wanted = wanted.iter();
        wanted.any(|wanted| matches!(wanted.what, Condition::Refused(other) if other == code))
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
            Self::Number(word, role, kind, wanted) => {
                let numbers = step.roles.get(role).and_then(|kinds| kinds.get(kind));
                let numbers = numbers.copied().unwrap_or_default();
                let found = match word {
                    RoleMetric::Target => numbers.target,
                    RoleMetric::Used => numbers.used,
                    RoleMetric::Borrowed => numbers.borrowed,
                    RoleMetric::Lent => numbers.lent,
                };
                let amount = |amount| kind.amount(amount);
                (found != *wanted).then(|| {
                    let (word, found, wanted) = (word.text(), amount(found), amount(*wanted));
                    format!("{role} has {word} {found}, not {wanted}")
                })
            }
            Self::Running(claim, wanted) => {
                let found = step.running.get(claim).copied().unwrap_or(0);
                (found != *wanted).then(|| format!("{found} tasks of '{claim}' run, not {wanted}"))
            }
            Self::Waiting(claim, wanted) => {
                let waits = step
                    .waiting
                    .iter()
                    .find(|waits| waits.tasks.claim == *claim);
                let found = waits.map(|waits| waits.reason);
                let said = |reason: Option<Code>| match reason {
                    Some(reason) => format!("waits for {reason}"),
                    None => "does not wait".to_owned(),
                };
                let (is, should) = (said(found), said(*wanted));
                (found != *wanted).then(|| format!("'{claim}' {is}; expected: it {should}"))
            }
            Self::Asked(claim, wanted) => {
                let found = step.asked.get(claim).copied().unwrap_or(0);
                (found != *wanted).then(|| {
                    format!("{found} tasks of '{claim}' have a preemption notice, not {wanted}")
                })
            }
            Self::Reclaimed(rule, wanted) => {
                let by_rule = step.reclaimed_so_far.iter();
                let counted = by_rule.filter(|(by, _)| rule.is_none_or(|rule| rule == **by));
                let found: u32 = counted.map(|(_, tasks)| *tasks).sum();
                let by = rule.map_or_else(String::new, |rule| format!(" by {rule}"));
                (found != *wanted)
                    .then(|| format!("{found} tasks were preempted{by}, not {wanted}"))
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

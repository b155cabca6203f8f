//! Parses and checks a scenario's expectations: `[expect]` for the initial state and
//! `[then.expect]` for later steps.
//!
//! They make a scenario a regression test for changes to the quota or to mete.

use mete_model::quota::{Cause, Kind};
use mete_model::{ClaimId, Code, RolePath};
use mete_simulator::scenario::Step;

use super::file::{Reader, Value, amounts, in_order, named};
use super::render::when;
use crate::text_file::plain;

const KEYS: [&str; 9] = [
    "target",
    "used",
    "borrowed",
    "lent",
    "running",
    "waiting",
    "notices",
    "reclaimed",
    "refused",
];

/// One expectation.
#[derive(Debug)]
pub(super) struct Expectation {
    /// Its line in the file.
    line: usize,
    what: Condition,
}

#[derive(Debug)]
enum Condition {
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
enum RoleMetric {
    Target,
    Used,
    Borrowed,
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

/// Reads an `expect` table.
///
/// # Errors
/// The value is not a table.
pub(super) fn read_all(
    reader: &mut Reader<'_>,
    value: &Value<'_>,
    wanted: &mut Vec<Expectation>,
) -> Result<(), String> {
    let table = value.get_ref().as_table();
    let table = table.ok_or("expected a table, such as [expect]")?;
    reader.keys(table, &KEYS, |reader, key, value| {
        let word = match key {
            "target" => RoleMetric::Target,
            "used" => RoleMetric::Used,
            "borrowed" => RoleMetric::Borrowed,
            "lent" => RoleMetric::Lent,
            "refused" => {
                let what = Condition::Refused(code(value)?);
                wanted.push(reader.wanted(value, what));
                return Ok(true);
            }
            "reclaimed" => {
                for (rule, tasks) in reclaimed(value)? {
                    wanted.push(reader.wanted(value, Condition::Reclaimed(rule, tasks)));
                }
                return Ok(true);
            }
            "running" | "waiting" | "notices" => {
                for (name, value) in in_order(named(value, key)?) {
                    let claim = reader.known_claim(name)?;
                    let what = match key {
                        "running" => Condition::Running(claim, tasks(value)?),
                        "notices" => Condition::Asked(claim, tasks(value)?),
                        _ => Condition::Waiting(claim, reason(value)?),
                    };
                    wanted.push(reader.wanted(value, what));
                }
                return Ok(true);
            }
            _ => return Ok(false),
        };
        let form = "expected a table by role, such as { ml = { cpu = 8 } }";
        for (name, value) in in_order(value.get_ref().as_table().ok_or(form)?) {
            let role = reader.known_role(name)?;
            for (kind, amount) in amounts(value)? {
                let amount = amount.unwrap_or(0);
                let what = Condition::Number(word, role.clone(), kind, amount);
                wanted.push(reader.wanted(value, what));
            }
        }
        Ok(true)
    });
    Ok(())
}

fn tasks(value: &Value<'_>) -> Result<u32, String> {
    let tasks = plain(value.get_ref())?.parse();
    tasks.map_err(|_| "expected a number of tasks".to_owned())
}

/// `30`, or by rule: `{ R1 = 29, R1L = 1 }`.
fn reclaimed(value: &Value<'_>) -> Result<Vec<(Option<Cause>, u32)>, String> {
    let Some(table) = value.get_ref().as_table() else {
        return Ok(vec![(None, tasks(value)?)]);
    };
    let rules = in_order(table).into_iter().map(|(name, value)| {
        let mut rules = Cause::ALL.into_iter();
        let rule = rules.find(|rule| rule.as_str() == name);
        let known = Cause::ALL.map(Cause::as_str).join(", ");
        let rule = rule.ok_or_else(|| format!("unknown rule '{name}'; the rules are {known}"))?;
        Ok((Some(rule), tasks(value)?))
    });
    rules.collect()
}

fn code(value: &Value<'_>) -> Result<Code, String> {
    plain(value.get_ref())?
        .parse()
        .map_err(|bad| format!("{bad}"))
}

/// `false` for a claim that does not wait.
fn reason(value: &Value<'_>) -> Result<Option<Code>, String> {
    if value.get_ref().as_bool() == Some(false) {
        return Ok(None);
    }
    code(value).map(Some)
}

impl Reader<'_> {
    fn wanted(&self, value: &Value<'_>, what: Condition) -> Expectation {
        let line = self.mistakes.line(value.span().start);
        Expectation { line, what }
    }
}

/// Describes each unmet expectation, with its line, and each unexpected refusal.
#[must_use]
pub(super) fn unmet(wanted: &[Expectation], step: &Step) -> Vec<String> {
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

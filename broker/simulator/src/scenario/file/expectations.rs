//! Parses a scenario's expectations: `[expect]` for the initial state and `[then.expect]` for later
//! steps.

use mete_client::quota::file::amounts;
use mete_common::text_file::{Parser, Value, in_order, named, plain};
use mete_model::Code;
use mete_model::quota::Cause;

use super::Reader;
use crate::scenario::expectation::{Condition, Expectation, RoleMetric};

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

/// Reads an `expect` table.
///
/// # Errors
/// The value is not a table.
pub(super) fn read_all(
    reader: &mut Reader<'_>,
    value: &Value<'_>,
    expectations: &mut Vec<Expectation>,
) -> Result<(), String> {
    let table = value.get_ref().as_table();
    let table = table.ok_or("expected a table, such as [expect]")?;
    reader.keys(table, &KEYS, |reader, key, value| {
        let metric = match key {
            "target" => RoleMetric::Target,
            "used" => RoleMetric::Used,
            "borrowed" => RoleMetric::Borrowed,
            "lent" => RoleMetric::Lent,
            "refused" => {
                let condition = Condition::Refused(code(value)?);
                expectations.push(reader.expectation(value, condition));
                return Ok(true);
            }
            "reclaimed" => {
                for (rule, tasks) in reclaimed(value)? {
                    expectations.push(reader.expectation(value, Condition::Reclaimed(rule, tasks)));
                }
                return Ok(true);
            }
            "running" | "waiting" | "notices" => {
                for (name, value) in in_order(named(value, key)?) {
                    let claim = reader.known_claim(name)?;
                    let condition = match key {
                        "running" => Condition::Running(claim, tasks(value)?),
                        "notices" => Condition::UnderNotice(claim, tasks(value)?),
                        _ => Condition::Waiting(claim, reason(value)?),
                    };
                    expectations.push(reader.expectation(value, condition));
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
                let condition = Condition::Number(metric, role.clone(), kind, amount);
                expectations.push(reader.expectation(value, condition));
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
    fn expectation(&self, value: &Value<'_>, condition: Condition) -> Expectation {
        let line = self.mistakes.line(value.span().start);
        Expectation {
            line,
            what: condition,
        }
    }
}

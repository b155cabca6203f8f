//! Preflight checks and their table. Each check passes, warns or fails, and may suggest a fix.

use super::{Listing, Table, view};

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// Passed.
    Ok,
    /// A problem that does not block.
    Warn,
    /// A blocking problem.
    Fail,
}

/// One completed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// What was checked, in a word or two.
    pub name: String,
    /// The result.
    pub found: Found,
    /// What was observed.
    pub fact: String,
    /// What to do; empty when nothing is to be done.
    pub fix: String,
}

impl Check {
    /// A check with its result.
    #[must_use]
    pub fn new(
        name: impl Into<String>,
        found: Found,
        fact: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            name: name.into(),
            found,
            fact: fact.into(),
            fix: fix.into(),
        }
    }

    fn result(&self) -> &'static str {
        match self.found {
            Found::Ok => "ok",
            Found::Warn => "warn",
            Found::Fail => "fail",
        }
    }
}

view! {
    struct CheckView(check: &Check) as "AgentCheck" | "KubeCheck" | "UpgradeCheck" {
        name: String,
        result: String = check.result().to_uppercase(),
        fact: String,
        fix: String,
    }
}

/// Returns whether any check failed.
#[must_use]
pub fn any_fails(checks: &[Check]) -> bool {
    checks.iter().any(|check| check.found == Found::Fail)
}

/// The checks as a listing of the output kind `kind`.
#[must_use]
pub fn listing(kind: &'static str, checks: &[Check]) -> Listing {
    Table::new(kind, checks, CheckView::new)
        .column("CHECK", |check| &check.name)
        .column("RESULT", Check::result)
        .column("FOUND", |check| &check.fact)
        .column("FIX", |check| &check.fix)
        .problem(|check| match check.found {
            Found::Fail => check.fact.as_str(),
            Found::Ok | Found::Warn => "",
        })
        .finish(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Style;

    #[test]
    fn only_failures_are_problems() {
        let checks = [
            Check::new("leader", Found::Ok, "m1 leads", ""),
            Check::new("nodes", Found::Warn, "one is away", "see why"),
            Check::new("disks", Found::Fail, "m2 is full", "free space"),
        ];
        assert!(any_fails(&checks) && !any_fails(&checks[..2]));

        let listing = listing("UpgradeCheck", &checks);

        let problem: Vec<&str> = listing
            .rows
            .iter()
            .map(|row| row.problem.as_str())
            .collect();
        assert_eq!(problem, ["", "", "m2 is full"]);
        assert_eq!(listing.rows[1].facts["result"], "WARN");
        let text = listing.text(&Style::default()).expect("a table");
        let last = text.lines().last().expect("a row");
        let cells: Vec<&str> = last.split("  ").filter(|cell| !cell.is_empty()).collect();
        assert_eq!(cells.len(), 4, "{last}");
        assert!(last.ends_with("free space"), "{last}");
    }
}

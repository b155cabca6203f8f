//! Decides for each suite and step whether it runs, and says why.

use std::collections::BTreeMap;
use std::fmt;

use super::rules::{STEPS, matches_any};
use super::suites::{Kind, Role, Suite, Suites};
use crate::steps::{gate_steps, long_steps};

const WIDTH: usize = 110;

/// How much of the long suite runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    Gate,
    /// The tests and steps that are about the changed code.
    Subjects,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Unaffected,
    /// A step that the change can affect, but that does not run.
    Deferred,
    /// Of a suite, only the gate's tests run.
    Runs,
    RunsLong,
}

impl Verdict {
    fn heading(self) -> &'static str {
        match self {
            Self::RunsLong => "Run, with their long tests",
            Self::Runs => "Run (of a suite, only the gate's tests)",
            Self::Deferred => "Left out, although the changes can affect them (--all runs them)",
            Self::Unaffected => "Left out, since they use none of the changed files",
        }
    }
}

#[derive(Clone, Debug)]
struct Decision {
    verdict: Verdict,
    /// A changed file that leads to it.
    cause: Option<String>,
}

impl Decision {
    /// The first verdict that has a cause.
    fn first<'a>(candidates: impl IntoIterator<Item = (Verdict, Option<&'a String>)>) -> Self {
        let found = candidates.into_iter().find(|it| it.1.is_some());
        let (verdict, cause) = found.unwrap_or((Verdict::Unaffected, None));
        let cause = cause.cloned();
        Self { verdict, cause }
    }
}

#[derive(Debug)]
pub(super) struct Plan<'a> {
    suites: Vec<(&'a Suite, Decision)>,
    steps: Vec<(&'static str, Decision)>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(suites: &'a Suites, files: &[String], depth: Depth) -> Self {
        let roles: Vec<_> = files.iter().map(|it| (it, suites.role(it))).collect();
        let find = |test: &dyn Fn(&str, Role<'_>) -> bool| {
            let found = roles.iter().find(|(file, role)| test(file, *role));
            found.map(|it| it.0)
        };
        let decide = |suite: &'a Suite| {
            let subject = find(&|file, role| depth != Depth::Gate && suite.is_about(file, role));
            let used = find(&|file, role| suite.is_affected_by(file, role));
            let candidates = [(Verdict::RunsLong, subject), (Verdict::Runs, used)];
            (suite, Decision::first(candidates))
        };
        let mut plan = Self {
            suites: suites.all.iter().map(decide).collect(),
            steps: Vec::new(),
        };
        let unknown = find(&|_, role| role == Role::Unknown);
        for (step, _) in gate_steps().chain(long_steps()) {
            let decision = plan.decide_step(step, files, unknown, depth);
            plan.steps.push((step, decision));
        }
        plan
    }

    fn decide_step(
        &self,
        step: &str,
        files: &[String],
        unknown: Option<&String>,
        depth: Depth,
    ) -> Decision {
        let through = |test: &dyn Fn(&Suite) -> bool| {
            let mut suites = self.suites.iter().filter(|it| test(it.0));
            suites.find_map(|it| it.1.cause.as_ref())
        };
        let (direct, indirect) = match STEPS.iter().find(|it| it.step == step) {
            Some(rule) => (
                files.iter().find(|it| matches_any(it, rule.inputs)),
                through(&|suite| matches_any(&suite.path, rule.suites)),
            ),
            None if self.suites.iter().any(|it| it.0.is_in_step(step)) => {
                (through(&|suite| suite.is_in_step(step)), None)
            }
            None => (files.first(), None),
        };
        let affected = direct.or(unknown).or(indirect);
        let is_gate = gate_steps().any(|it| it.0 == step);
        let needed = match depth {
            Depth::All => affected,
            Depth::Gate | Depth::Subjects if is_gate => direct.or(unknown),
            Depth::Subjects => direct,
            Depth::Gate => None,
        };
        Decision::first([(Verdict::Runs, needed), (Verdict::Deferred, affected)])
    }

    /// The suites with this verdict or one that runs more.
    pub(super) fn suites(&self, least: Verdict) -> impl Iterator<Item = &'a Suite> {
        let suites = self.suites.iter().filter(move |it| it.1.verdict >= least);
        suites.map(|it| it.0)
    }

    pub(super) fn suites_below(&self, least: Verdict) -> impl Iterator<Item = &'a Suite> {
        let suites = self.suites.iter().filter(move |it| it.1.verdict < least);
        suites.map(|it| it.0)
    }

    pub(super) fn runs(&self, step: &str) -> bool {
        (self.steps.iter()).any(|it| it.0 == step && it.1.verdict == Verdict::Runs)
    }

    pub(super) fn deferred_steps(&self) -> Vec<&'static str> {
        let steps = self.steps.iter();
        let deferred = steps.filter(|it| it.1.verdict == Verdict::Deferred);
        deferred.map(|it| it.0).collect()
    }

    /// The names of the steps and suites with a verdict, by cause and then by group.
    fn names(&self, verdict: Verdict) -> BTreeMap<Option<&String>, BTreeMap<&str, Vec<&str>>> {
        let steps = self.steps.iter().map(|(name, it)| ("steps", *name, it));
        let suites = self.suites.iter().map(|(suite, decision)| {
            let group = match suite.kind {
                Kind::Crate { .. } => "crates",
                Kind::EndToEnd | Kind::Python => suite.path.rsplit_once('/').unwrap_or_default().0,
            };
            (group, suite.name.as_str(), decision)
        });
        let mut names: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
        for (group, name, decision) in steps.chain(suites) {
            if decision.verdict == verdict {
                let groups = names.entry(decision.cause.as_ref()).or_default();
                groups.entry(group).or_default().push(name);
            }
        }
        names
    }
}

impl fmt::Display for Plan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Verdict::{Deferred, Runs, RunsLong, Unaffected};
        for verdict in [RunsLong, Runs, Deferred, Unaffected] {
            let names = self.names(verdict);
            if !names.is_empty() {
                writeln!(f, "\n{}", verdict.heading())?;
            }
            for (cause, groups) in names {
                if let Some(file) = cause {
                    writeln!(f, "  because of {file}")?;
                }
                for (group, names) in groups {
                    write_wrapped(f, format!("    {group}:"), &names)?;
                }
            }
        }
        Ok(())
    }
}

fn write_wrapped(f: &mut fmt::Formatter<'_>, mut line: String, words: &[&str]) -> fmt::Result {
    for word in words {
        if line.len() + word.len() >= WIDTH {
            writeln!(f, "{line}")?;
            line = " ".repeat(7);
        }
        line = format!("{line} {word}");
    }
    writeln!(f, "{line}")
}

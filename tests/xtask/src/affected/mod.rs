//! `cargo xtask check`: runs what a change can affect, and lists the rest.
//!
//! Nearly every crate ends in the one binary, so dependencies alone would select everything. A
//! change therefore gets the gate's tests that it can affect, but only the long tests and steps
//! that are about the changed code. The plan names the others.

mod changes;
mod plan;
mod rules;
mod source;
mod suites;
#[cfg(test)]
mod tests;

use anyhow::Result;

use self::changes::Changes;
use self::plan::{Depth, Plan, Verdict};
use self::suites::{Kind, Suite, Suites};
use crate::checks::test_names;
use crate::nextest::{self, E2E};
use crate::steps::{self, Step, gate_steps, long_steps};
use crate::tally::Tally;
use crate::{long, python};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Check what has changed since the merge base with this commit [default: the upstream branch,
    /// or else main]
    #[arg(long, value_name = "COMMIT")]
    base: Option<String>,
    /// Run nothing; show the plan
    #[arg(long)]
    pub(crate) list: bool,
    /// Run every step that the changes can affect, however long it takes
    #[arg(long)]
    all: bool,
    /// Run nothing of the long suite
    #[arg(long, conflicts_with = "all")]
    no_long: bool,
}

fn announce<'a>(args: &Args, suites: &'a Suites) -> Result<Plan<'a>> {
    let changes = Changes::since(args.base.as_deref())?;
    let depth = match (args.all, args.no_long) {
        (true, _) => Depth::All,
        (_, true) => Depth::Gate,
        _ => Depth::Subjects,
    };
    let plan = Plan::new(suites, &changes.files, depth);
    println!("{changes}");
    if !changes.files.is_empty() {
        print!("{plan}");
    }
    Ok(plan)
}

pub(crate) fn list(args: &Args) -> Result<()> {
    announce(args, &Suites::find()?).map(drop)
}

pub(crate) fn run(args: &Args) -> Result<Tally> {
    let suites = Suites::find()?;
    let plan = &announce(args, &suites)?;
    let gate = gate_steps().filter(|it| plan.runs(it.0));
    let gate: Vec<_> = gate.map(|it| (it.0, move || narrowed(it, plan))).collect();
    let mut tally = steps::run(&gate, false);
    tally.add(long::run_only(long_steps().filter(|it| plan.runs(it.0)))?);
    let deferred = plan.deferred_steps();
    if !deferred.is_empty() {
        let steps = deferred.join(",");
        println!("affected, but not run in full: cargo xtask ci --only {steps}");
    }
    Ok(tally)
}

/// Runs a step, on only the plan's suites if it is one that [`Suite::is_in_step`] knows.
fn narrowed((name, whole): &Step, plan: &Plan<'_>) -> Result<Tally> {
    let suites = |least| plan.suites(least).filter(|it| it.is_in_step(name));
    let packages = packages(suites(Verdict::Runs));
    match *name {
        "tests" => {
            let [gate, whole] = [Verdict::Runs, Verdict::RunsLong].map(|it| filter(suites(it)));
            nextest::run_part(&packages, &gate, &whole)
        }
        "doctests" => steps::doctests(&packages),
        "test-names" => test_names::run(&packages),
        "python" => {
            let others = |least| {
                let others = plan.suites_below(least).filter(|it| it.is_in_step(name));
                Vec::from_iter(others.map(|it| format!("{}.py", it.path)))
            };
            let mut tally = python::run_gate_without(&others(Verdict::Runs))?;
            if suites(Verdict::RunsLong).next().is_some() {
                tally.add(python::run_long_without(&others(Verdict::RunsLong))?);
            }
            Ok(tally)
        }
        _ => whole(),
    }
}

/// Cargo's options for these suites. With the two binaries among them, the end-to-end tests find
/// both, and every dependency has the features with which it is already built.
fn packages<'a>(suites: impl Iterator<Item = &'a Suite>) -> Vec<String> {
    let crates = suites.filter(|it| matches!(it.kind, Kind::Crate { .. }));
    let names = crates
        .map(|it| it.name.as_str())
        .chain([suites::BINARY, "mete-bench"]);
    names.map(|name| format!("--package={name}")).collect()
}

/// nextest's filter for these suites.
fn filter<'a>(suites: impl Iterator<Item = &'a Suite>) -> String {
    let filters = suites.map(|Suite { name, kind, .. }| match kind {
        Kind::Crate { .. } => format!("(package(={name}) & not {E2E})"),
        Kind::EndToEnd | Kind::Python => format!("({E2E} & test(/^{name}::/))"),
    });
    filters.fold("none()".to_owned(), |all, it| format!("{all} | {it}"))
}

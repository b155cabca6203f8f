//! `cargo xtask long`: runs the long suite's stalest steps first, within a time budget.

mod deadline;
mod record;

use std::cmp::Reverse;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::builder::PossibleValuesParser;

use self::record::{Entry, Record};
use crate::process::{command, output};
use crate::setup;
use crate::steps::{LONG_WITH_TOOLS, Step, Summary, long_steps};
use crate::tally::Tally;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Stop after this time, such as 45m or 2h, and leave out steps that are known to take longer
    #[arg(long, value_name = "TIME", value_parser = parse_budget)]
    budget: Option<Duration>,
    /// Run nothing; show when each step last passed and how long it takes
    #[arg(long, conflicts_with = "budget")]
    pub(crate) list: bool,
    /// Consider only these steps
    #[arg(value_name = "STEP", value_parser = PossibleValuesParser::new(long_steps().map(|it| it.0)))]
    steps: Vec<String>,
}

fn parse_budget(text: &str) -> Result<Duration> {
    let units = [("s", 1), ("m", 60), ("h", 3600)];
    let seconds = units.iter().find_map(|(unit, seconds)| {
        let count: u32 = text.strip_suffix(unit)?.parse().ok()?;
        Some(u64::from(count) * seconds)
    });
    let seconds = seconds.context("write a whole number and s, m or h, such as 45m")?;
    Ok(Duration::from_secs(seconds))
}

/// A step with its history.
struct Candidate {
    step: &'static Step,
    entry: Entry,
    /// The commits in which this checkout differs from the one where it passed; `None` if it
    /// never did, or at a commit that is unknown here.
    distance: Option<u64>,
}

impl Candidate {
    fn describe(&self) -> String {
        let passed = match (&self.entry.commit, self.distance) {
            (None, _) => "never passed".to_owned(),
            (Some(commit), None) => format!("passed at {commit:.8}, which is unknown here"),
            (Some(commit), Some(distance)) => {
                let skipped = self.entry.skipped;
                format!("passed at {commit:.8}, {distance} commits away, with {skipped} skipped")
            }
        };
        let time = match self.entry.seconds {
            0 => "?".to_owned(),
            seconds => seconds.div_ceil(60).to_string(),
        };
        format!("{:<16} {time:>4} min  {passed}", self.step.0)
    }
}

fn stalest_first(
    record: &Record,
    names: &[String],
    distance: impl Fn(&str) -> Option<u64>,
) -> Result<Vec<Candidate>> {
    let mut candidates = Vec::new();
    for step in long_steps().filter(|it| names.is_empty() || names.iter().any(|name| name == it.0))
    {
        let entry = record.get(step.0)?;
        let distance = entry.commit.as_deref().and_then(&distance);
        candidates.push(Candidate {
            step,
            entry,
            distance,
        });
    }
    candidates.sort_by_key(|it| Reverse(it.distance.unwrap_or(u64::MAX)));
    Ok(candidates)
}

fn distance_from_head(commit: &str) -> Option<u64> {
    let mut git = command("git");
    git.args(["rev-list", "--count", &format!("{commit}...HEAD"), "--"]);
    let count = git.stderr(Stdio::null()).output().ok()?.stdout;
    String::from_utf8(count).ok()?.trim().parse().ok()
}

/// The commit that is checked out, unless files differ from it.
fn clean_head() -> Option<String> {
    let git = |args: [&str; 2]| output(command("git").args(args)).ok();
    git(["status", "--porcelain"]).filter(String::is_empty)?;
    Some(git(["rev-parse", "HEAD"])?.trim().to_owned())
}

pub(crate) fn list(args: &Args) -> Result<()> {
    let record = Record::of_user()?;
    println!("{}", record.path.display());
    for candidate in stalest_first(&record, &args.steps, distance_from_head)? {
        println!("{}", candidate.describe());
    }
    Ok(())
}

/// Runs these steps, if there are any, without a budget.
pub(crate) fn run_only(steps: impl Iterator<Item = &'static Step>) -> Result<Tally> {
    let args = Args {
        budget: None,
        list: false,
        steps: steps.map(|it| it.0.to_owned()).collect(),
    };
    match args.steps.is_empty() {
        true => Ok(Tally::default()),
        false => run(&args),
    }
}

pub(crate) fn run(args: &Args) -> Result<Tally> {
    let record = Record::of_user()?;
    let candidates = stalest_first(&record, &args.steps, distance_from_head)?;
    let head = clean_head();
    if head.is_none() {
        println!("the checkout has uncommitted changes, so no step is recorded as passed");
    }
    let deadline = args.budget.map(|budget| Instant::now() + budget);
    let (mut summary, mut rest) = (Summary::new(), Vec::new());
    let mut has_tools = false;
    for Candidate { step, entry, .. } in candidates {
        let name = step.0;
        let end = || Instant::now() + Duration::from_secs(entry.seconds);
        let fits = || deadline.is_none_or(|deadline| end() < deadline);
        if fits() && !has_tools && LONG_WITH_TOOLS.iter().any(|it| it.0 == name) {
            has_tools = true;
            let start = Summary::begin("setup-long");
            if let Some(result) = deadline::run_until(deadline, || setup::run(true)) {
                summary.add("setup-long", start, setup::outcome("setup-long", result));
            }
        }
        if !fits() {
            rest.push(name.to_owned());
            continue;
        }
        let start = Summary::begin(name);
        let tally = deadline::run_until(deadline, || setup::outcome(name, step.1()));
        // Files that changed meanwhile may have been compiled into the step.
        let commit = head.clone().filter(|_| clean_head() == head);
        let seconds = start.elapsed().as_secs() + 1;
        record.update(name, |it| update(it, tally.as_ref(), commit, seconds))?;
        match tally {
            Some(tally) => summary.add(name, start, tally),
            None => rest.push(name.to_owned()),
        }
    }
    let tally = summary.finish();
    if !rest.is_empty() {
        println!("did not fit the budget:");
        let rest = stalest_first(&record, &rest, distance_from_head)?;
        rest.iter().for_each(|it| println!("{}", it.describe()));
    }
    Ok(tally)
}

/// Records a run of a step. One that was stopped has no `tally`.
fn update(entry: &mut Entry, tally: Option<&Tally>, commit: Option<String>, seconds: u64) {
    let passed = tally.filter(|it| it.failed.is_empty() && it.passed > 0);
    // Only a run that passed is known to have done all the work.
    entry.seconds = match passed {
        Some(_) => seconds,
        None => seconds.max(entry.seconds),
    };
    if let (Some(tally), Some(_)) = (passed, &commit) {
        entry.commit = commit;
        entry.skipped = tally.skipped.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_that_never_passed_come_first() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("record.json");
        let record = Record { path };
        for (step, commit) in [("rustdoc", "2"), ("oracle", "30"), ("arm", "unknown")] {
            let commit = Some(commit.to_owned());
            record
                .update(step, |it| it.commit = commit)
                .expect("written");
        }
        let names = ["rustdoc", "oracle", "arm", "vm"].map(str::to_owned);
        let order = stalest_first(&record, &names, |commit| commit.parse().ok()).expect("read");
        let order: Vec<_> = order.iter().map(|it| it.step.0).collect();
        assert_eq!(order, ["vm", "arm", "oracle", "rustdoc"]);
    }

    #[test]
    fn only_a_pass_of_committed_files_counts() {
        let after = |tally: Option<Tally>, commit: Option<&str>| {
            let mut entry = Entry {
                commit: Some("old".to_owned()),
                skipped: 0,
                seconds: 100,
            };
            update(&mut entry, tally.as_ref(), commit.map(str::to_owned), 10);
            (entry.commit.unwrap_or_default(), entry.seconds)
        };
        let failed = Tally::from_failures(vec!["a test".to_owned()]);
        assert_eq!(
            after(Some(Tally::passed()), Some("new")),
            ("new".into(), 10)
        );
        assert_eq!(after(Some(Tally::passed()), None), ("old".into(), 10));
        for tally in [None, Some(failed), Some(Tally::skipped("no network"))] {
            assert_eq!(after(tally, Some("new")), ("old".into(), 100));
        }
    }

    #[test]
    fn budget_needs_a_unit() {
        assert_eq!(parse_budget("45m").ok(), Some(Duration::from_secs(2700)));
        for bad in ["45", "", "m", "-1h", "1.5h"] {
            parse_budget(bad).expect_err(bad);
        }
    }
}

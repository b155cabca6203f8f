//! `cargo xtask conformance`: runs Kubernetes' own end-to-end suite on a mete node and on a
//! kubelet, each in a new cluster, and compares the results with `docs/kubernetes-conformance.tsv`.
//!
//! The cluster is started by the end-to-end test `conformance`, in a network namespace of its own.

mod table;

use std::path::Path;

use anyhow::{Result, ensure};

use self::table::{Outcome, Side, Table};
use crate::process::{self, command, is_installed, is_root, read, root};
use crate::setup::Tool;
use crate::tally::Tally;
use crate::{junit, nextest};

/// The known result of each spec.
const TABLE: &str = "docs/kubernetes-conformance.tsv";
/// The specs of the long suite, one per line.
const SUBSET: &str = "tests/conformance/subset";
/// The groups that involve a node, including the API machinery specs that run pods.
const FOCUS: &str = "\\[sig-(node|storage|auth|apps|cli|scheduling)\\]|\\[sig-api-machinery\\] \
    (.*Webhook|Aggregator|Garbage collector|.*Namespace|ResourceQuota)|HostPort";
const REPORTS: &str = "target/conformance-reports";
/// Specs mostly wait, so many can run at once.
const PROCS: u32 = 8;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only the specs that match this regular expression
    #[arg(long, value_name = "PATTERN")]
    focus: Option<String>,
    /// Run only the specs in tests/conformance/subset
    #[arg(long, conflicts_with = "focus")]
    subset: bool,
    /// Specs to run at once
    #[arg(long, default_value_t = PROCS, value_parser = clap::value_parser!(u32).range(1..=64))]
    procs: u32,
    /// Run only on a mete node
    #[arg(long)]
    mete: bool,
    /// Run only on a kubelet
    #[arg(long, conflicts_with = "mete")]
    kubelet: bool,
}

pub(crate) fn run_subset() -> Result<Tally> {
    if !is_root() || !is_installed("go") {
        return Ok(Tally::skipped("the conformance suite needs root and Go"));
    }
    run_on(Side::Mete, &names(&read(&root().join(SUBSET))?), PROCS)
}

pub(crate) fn run(args: &Args) -> Result<Tally> {
    let focus = match (&args.focus, args.subset) {
        (Some(focus), _) => focus.clone(),
        (None, true) => names(&read(&root().join(SUBSET))?),
        (None, false) => FOCUS.to_owned(),
    };
    let mut tally = Tally::default();
    for (side, is_excluded) in [(Side::Mete, args.kubelet), (Side::Kubelet, args.mete)] {
        if !is_excluded {
            tally.add(run_on(side, &focus, args.procs)?);
        }
    }
    Ok(tally)
}

/// A spec counts as failed if it fails on mete but passed there before or passes on a kubelet.
fn run_on(side: Side, focus: &str, procs: u32) -> Result<Tally> {
    Tool::Go("kubernetes").install()?;
    let programs = Tool::Go("conformance").install()?;
    let reports = root().join(REPORTS).join(side.name());
    let _absent = std::fs::remove_dir_all(&reports);
    process::run(
        command("unshare")
            .arg("--net")
            .arg(nextest::test_binary("mete::e2e")?)
            .args(["--ignored", "--nocapture", "conformance::"])
            .env("METE_CONFORMANCE", script(&reports, focus, procs))
            .env("METE_CONFORMANCE_BIN", programs)
            .env("METE_CONFORMANCE_NODE", side.name()),
    )?;
    let results = read_reports(&reports)?;
    ensure!(!results.is_empty(), "no conformance spec matches {focus}");
    let mut table = Table::read(&read(&root().join(TABLE))?)?;
    let failed = table.take(side, &results);
    std::fs::write(root().join(TABLE), table.to_string())?;
    for result in results.iter().filter(|result| !result.passed) {
        println!(
            "failed on {}: {}\n  {}",
            side.name(),
            result.spec,
            result.why
        );
    }
    Ok(Tally {
        passed: results.iter().filter(|result| result.passed).count(),
        failed,
        skipped: Vec::new(),
    })
}

fn read_reports(reports: &Path) -> Result<Vec<Outcome>> {
    let mut cases = Vec::new();
    for pass in std::fs::read_dir(reports)? {
        for file in std::fs::read_dir(pass?.path())? {
            let path = file?.path();
            if path.extension().is_some_and(|it| it == "xml") {
                cases.extend(junit::parse(&read(&path)?)?);
            }
        }
    }
    // The other cases are the suite's own setup and teardown.
    let spec = |case: junit::Case| {
        Some(Outcome {
            spec: case.name.strip_prefix("[It] ")?.trim().to_owned(),
            passed: case.failure.is_none(),
            why: case.failure.unwrap_or_default(),
        })
    };
    Ok(cases.into_iter().filter_map(spec).collect())
}

/// The script to run in the cluster: first the parallel specs, then the serial ones.
fn script(reports: &Path, focus: &str, procs: u32) -> String {
    let quoted = focus.replace('\'', r"'\''");
    let pass = |name: &str, labels: &str, procs: u32| {
        let reports = reports.join(name);
        let reports = reports.display();
        // Its own cluster: there is no cloud, and nobody collects logs.
        format!(
            "mkdir -p '{reports}'
\"$METE_CONFORMANCE_BIN\"/ginkgo --procs={procs} --timeout=6h --no-color --silence-skips \
--label-filter='{labels}' --focus='{quoted}' \"$METE_CONFORMANCE_BIN\"/e2e.test -- \
--provider=skeleton --kubeconfig=\"$KUBECONFIG\" --report-dir='{reports}' \
--kubectl-path=\"$PWD\"/target/tools/kubernetes/kubectl \
--allowed-not-ready-nodes=0 --minStartupPods=0 --disable-log-dump \
> '{reports}/log' 2>&1 || echo 'not all have passed: {reports}/log'
"
        )
    };
    pass("together", "Conformance && !Serial", procs) + &pass("alone", "Conformance && Serial", 1)
}

/// A pattern for exactly these specs.
fn names(list: &str) -> String {
    let escaped = list.lines().filter(|line| !line.is_empty()).map(|name| {
        let special = |letter: char| "\\.+*?()|[]{}^$".contains(letter);
        let letters = name.chars().flat_map(|letter| {
            let before = special(letter).then_some('\\');
            before.into_iter().chain([letter])
        });
        letters.collect::<String>()
    });
    escaped.collect::<Vec<_>>().join("|")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_ran_together_and_what_ran_alone_report_side_by_side() {
        let script = script(Path::new("/r"), "it's", 4);
        let places = script
            .lines()
            .filter_map(|line| line.strip_prefix("mkdir -p "));
        assert_eq!(places.collect::<Vec<_>>(), ["'/r/together'", "'/r/alone'"]);
        assert!(script.contains(r"--focus='it'\''s'"), "{script}");
    }

    #[test]
    fn names_are_matched_as_they_are_written() {
        let pattern = names("[sig-node] Pods (all) [Conformance]\n\nb*\n");
        assert_eq!(pattern, r"\[sig-node\] Pods \(all\) \[Conformance\]|b\*");
    }
}

//! `cargo xtask conformance`: the end-to-end suite of Kubernetes itself, at a node of mete and
//! then at a kubelet, each in a new cluster.
//!
//! The suite, what starts it, and the programs of its images are built from `tests/conformance`,
//! outside the checkout, as the control plane is. A test of the binary makes the cluster and runs
//! the suite there; here its reports are read and held against `docs/kubernetes-conformance.tsv`.

mod report;
mod table;

use std::path::Path;
use std::process::Command;

use crate::args::{ConformanceOptions, Side};
use crate::kubernetes::{self, folder_of, text, whole};
use crate::{cargo, shell, tools};

/// What became of each spec, as it is known.
const TABLE: &str = "docs/kubernetes-conformance.tsv";
/// Specs that are quick and say the most, one a line.
const SUBSET: &str = "tests/conformance/subset";
/// The groups that say something about a node. Of the API server's own: those with pods in them.
const FOCUS: &str = "\\[sig-(node|storage|auth|apps|cli|scheduling)\\]|\\[sig-api-machinery\\] \
    (.*Webhook|Aggregator|Garbage collector|.*Namespace|ResourceQuota)|HostPort";

/// Where the suite leaves its reports.
const REPORTS: &str = "target/conformance-reports";

/// Runs the specs that are asked for; `false` = one fails at mete that has passed there before, or
/// that passes at the kubelet.
///
/// # Errors
/// The suite cannot be built or run.
pub(crate) fn run(root: &Path, options: &ConformanceOptions) -> Result<bool, String> {
    if !kubernetes::build(root)? {
        return Err("there is no control plane of Kubernetes; cargo xtask setup".to_owned());
    }
    let programs = build(root)?;
    let reports = root.join(REPORTS);
    let focus = match (&options.focus, options.subset) {
        (Some(focus), _) => focus.clone(),
        (None, true) => names(&text(&root.join(SUBSET))?),
        (None, false) => FOCUS.to_owned(),
    };
    let test = cargo::test_program(root, "tests/conformance.rs")?;
    let mut is_well = true;
    for &side in options.sides {
        let reports = reports.join(side.name());
        let _none = std::fs::remove_dir_all(&reports);
        let mut cluster = Command::new("unshare");
        cluster
            .arg("--net")
            .arg(&test)
            .args(["--ignored", "--nocapture"])
            .env("METE_CONFORMANCE", script(&reports, &focus, options.procs))
            .env("METE_CONFORMANCE_BIN", &programs)
            .env("METE_CONFORMANCE_NODE", side.name())
            .current_dir(root);
        if !shell::stream(cluster)?.success {
            return Err("there was no cluster for the suite".to_owned());
        }
        let results = report::read_all(&reports)?;
        if results.is_empty() {
            return Err(format!("no spec of conformance matches {focus}"));
        }
        is_well &= record(&root.join(TABLE), side, &results)?;
    }
    Ok(is_well)
}

/// Enters results into the table and tells them; `false` = mete has fallen behind.
fn record(path: &Path, side: Side, results: &[report::Outcome]) -> Result<bool, String> {
    let mut table = table::Table::read(&text(path)?)?;
    let lost = table.take(side, results);
    std::fs::write(path, table.to_string()).map_err(|error| format!("{TABLE}: {error}"))?;
    println!();
    for failed in results.iter().filter(|result| !result.passed) {
        println!("failed: {}\n        {}", failed.spec, failed.why);
    }
    for spec in &lost {
        println!("LOST, it has passed before or passes at a kubelet: {spec}");
    }
    let passed = results.iter().filter(|result| result.passed).count();
    println!(
        "conformance at {}: {passed} of {} specs passed, {} lost",
        side.name(),
        results.len(),
        lost.len()
    );
    Ok(lost.is_empty())
}

/// What is run in the cluster: first what may run side by side, then what may not.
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
--kubectl-path=\"$PWD\"/target/kubernetes/kubectl \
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

/// Builds the suite unless it is there; gives the folder of its programs.
fn build(root: &Path) -> Result<std::path::PathBuf, String> {
    let module = root.join("tests/conformance");
    let folder = folder_of(&module)?;
    if folder.is_dir() {
        return Ok(folder);
    }
    if !tools::has_go() {
        return Err("the suite is built with Go, which is not there".to_owned());
    }
    println!(
        "conformance: building the suite in {}: some ten minutes, once",
        folder.display()
    );
    let what = text(&module.join("build"))?;
    let (flags, packages): (Vec<&str>, Vec<&str>) =
        what.lines().partition(|line| line.starts_with('-'));
    whole(&folder, |part| {
        let go = |command: &[&str], to: &Path, packages: &[&str]| {
            let mut go = Command::new("go");
            go.args(command).arg("-o").arg(to);
            go.args(&flags).args(packages);
            go.env("CGO_ENABLED", "0").current_dir(&module);
            shell::stream(go).map(|ran| ran.success)
        };
        let suite = ["k8s.io/kubernetes/test/e2e"];
        Ok(
            go(&["build"], part, &packages)?
                && go(&["test", "-c"], &part.join("e2e.test"), &suite)?,
        )
    })?;
    if folder.is_dir() {
        Ok(folder)
    } else {
        Err("the suite could not be built".to_owned())
    }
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

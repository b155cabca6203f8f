//! `cargo xtask conformance`: runs Kubernetes' conformance suite on kubelets without and with mete,
//! and on a virtual node, and compares the results with `docs/kubernetes-conformance.tsv`.
//!
//! An ignored end-to-end test starts each cluster, and runs `tests/conformance/run` in it.

mod reports;
mod table;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use self::table::{Cluster, Table};
use crate::nextest;
use crate::process::{self, command, is_installed, is_root, read, root};
use crate::setup::Tool;
use crate::tally::Tally;

/// The known result of each spec.
const TABLE: &str = "docs/kubernetes-conformance.tsv";
/// The specs that involve a virtual node, including the API machinery specs that run pods.
const VIRTUAL_FOCUS: &str = "\\[sig-(node|storage|auth|apps|cli|scheduling)\\]|\
    \\[sig-api-machinery\\] (.*Webhook|Aggregator|Garbage collector|.*Namespace|ResourceQuota)|\
    HostPort";
/// Has a directory for each cluster, and in it a numbered one for each attempt.
const REPORTS: &str = "target/conformance-reports";
/// Specs mostly wait, so many can run at once.
const PROCS: u32 = 8;

#[derive(Debug, Default, clap::Args)]
pub(crate) struct Args {
    /// The clusters to run on
    #[arg(value_enum, default_values_t = Cluster::ALL)]
    clusters: Vec<Cluster>,
    /// Run only the specs that match this regular expression
    #[arg(long, value_name = "PATTERN")]
    focus: Option<String>,
    /// Run only the specs of the long suite
    #[arg(long, conflicts_with = "focus")]
    subset: bool,
    /// Keep the earlier reports, and skip the specs that passed in them
    #[arg(long)]
    resume: bool,
    /// Specs to run at once
    #[arg(long, default_value_t = PROCS, value_parser = clap::value_parser!(u32).range(1..=64))]
    procs: u32,
    /// Use this copy of the end-to-end test binary, and build nothing
    #[arg(long, value_name = "FILE")]
    test_binary: Option<PathBuf>,
}

pub(crate) fn run_subset() -> Result<Tally> {
    if !is_root() || !is_installed("go") {
        return Ok(Tally::skipped("the conformance suite needs root and Go"));
    }
    let args = Args {
        subset: true,
        procs: PROCS,
        ..Args::default()
    };
    let mut tally = run_on(Cluster::Virtual, &args)?;
    tally.add(match is_installed(Tool::COREDNS.installer()) {
        true => run_on(Cluster::Shared, &args)?,
        false => Tally::skipped("conformance with kubelets needs micromamba, for CoreDNS"),
    });
    Ok(tally)
}

pub(crate) fn run(args: &Args) -> Result<Tally> {
    let mut tally = Tally::default();
    for &cluster in &args.clusters {
        tally.add(run_on(cluster, args)?);
    }
    Ok(tally)
}

fn run_on(cluster: Cluster, args: &Args) -> Result<Tally> {
    Tool::Go("kubernetes").install()?;
    let specs = list_specs(&Tool::Go("conformance").install()?)?;
    let directory = root().join(REPORTS).join(cluster.name());
    if !args.resume {
        let _absent = fs::remove_dir_all(&directory);
    }
    fs::create_dir_all(&directory)?;
    let attempt = directory.join(format!("{:03}", fs::read_dir(&directory)?.count() + 1));
    fs::create_dir(&attempt)?;
    let earlier = reports::outcomes(&directory)?;
    let passed = earlier.iter().filter(|(_, failure)| failure.is_none());
    fs::write(
        attempt.join("skip"),
        pattern(passed.map(|(spec, _)| spec.as_str())),
    )?;
    fs::write(attempt.join("focus"), focus(cluster, args)?)?;
    run_suite(cluster, args, &attempt)?;

    let outcomes = reports::outcomes(&directory)?;
    ensure!(
        !outcomes.is_empty(),
        "no spec ran; see {}",
        attempt.display()
    );
    let mut tally = Tally::default();
    for (spec, failure) in &outcomes {
        match failure {
            Some(failure) => println!("failed on {}: {spec}\n  {failure}", cluster.name()),
            None => tally.passed += 1,
        }
    }
    if cluster == Cluster::Shared {
        let count = reports::count_granted_pods(&directory)?;
        println!("mete scheduled {count} pods");
    }
    let mut table = Table::read(&read(&root().join(TABLE))?)?;
    table.set_specs(specs);
    tally.failed = table.record(cluster, &outcomes);
    fs::write(root().join(TABLE), table.to_string())?;
    Ok(tally)
}

fn run_suite(cluster: Cluster, args: &Args, reports: &Path) -> Result<()> {
    let script = r#""$ROOT/tests/conformance/run" "$ROOT/target/tools" "$REPORTS" "$PROCS""#;
    let binary = args.test_binary.clone();
    let mut test = command("unshare");
    test.arg("--net")
        .arg(binary.map_or_else(|| nextest::test_binary("mete::e2e"), Ok)?)
        .args(["--ignored", "--nocapture"])
        .env("ROOT", root())
        .env("REPORTS", reports)
        .env("PROCS", args.procs.to_string());
    let options = match cluster {
        Cluster::Kubelet => "suite-images no-mete",
        Cluster::Shared => "suite-images --namespace=*=conformance",
        Cluster::Virtual => {
            return process::run(test.arg("conformance::").env("METE_CONFORMANCE", script));
        }
    };
    Tool::Go("containerd").install()?;
    Tool::COREDNS.install()?;
    test.arg("kubelet::bed::command::run");
    process::run(
        test.env("METE_BED_COMMAND", script)
            .env("METE_BED_OPTIONS", options),
    )
}

/// The names of all conformance specs.
fn list_specs(programs: &Path) -> Result<Vec<String>> {
    let list = process::output(command(programs.join("e2e.test")).arg("--list-tests"))?;
    let lines = list.lines().filter(|line| line.contains("[Conformance]"));
    // Each name follows its source location.
    let names = lines.filter_map(|line| Some(line.split_once(": ")?.1.trim().to_owned()));
    Ok(names.collect())
}

fn focus(cluster: Cluster, args: &Args) -> Result<String> {
    let (subset, all) = match cluster {
        Cluster::Virtual => ("tests/conformance/subset", VIRTUAL_FOCUS),
        Cluster::Kubelet | Cluster::Shared => ("tests/conformance/subset-kubelet", ""),
    };
    if args.subset {
        return Ok(pattern(read(&root().join(subset))?.lines()));
    }
    Ok(args.focus.as_deref().unwrap_or(all).to_owned())
}

/// A regular expression for exactly these specs.
fn pattern<'a>(specs: impl Iterator<Item = &'a str>) -> String {
    let escaped = specs.filter(|name| !name.is_empty()).map(|name| {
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
    fn matches_names_literally() {
        let pattern = pattern("[sig-node] Pods (all) [Conformance]\n\nb*\n".lines());
        assert_eq!(pattern, r"\[sig-node\] Pods \(all\) \[Conformance\]|b\*");
    }
}

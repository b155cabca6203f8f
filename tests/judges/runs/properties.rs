//! Runs the property judges on the scenarios in `scenarios` and on random ones.
//!
//! `METE_SCENARIOS` sets the number of seeds, and `METE_SCENARIO` runs only that one.
//! The timeline of a failure is written to `target/tmp`.

use std::fs;
use std::path::{Path, PathBuf};

use crate::properties::{Property, Workload, check, generate, trace};
use mete_simulator::scenario::file;
use mete_test_support::env_number;

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")
}

fn judge(files: impl Iterator<Item = PathBuf>, properties: &[Property]) {
    let mut violations = Vec::new();
    for path in files {
        let text = fs::read_to_string(&path).expect("a file");
        let scenario = file::read(&text).expect("a valid scenario").scenario;
        let findings = check(&scenario, properties).expect("the cluster runs");
        for (property, why) in findings {
            let name = format!(
                "{} {property:?}",
                path.file_stem().expect("a name").display()
            );
            let timeline = trace(&scenario).expect("the cluster runs");
            fs::write(
                Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.txt")),
                timeline,
            )
            .expect("a writable directory");
            violations.push(format!("{name}: {why}, in {path:?}"));
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

fn judge_seeds(workload: Workload, count: u64, known: &[u64]) {
    let count = env_number("METE_SCENARIOS").unwrap_or(count);
    let seeds = (0..count).chain(known.iter().copied().filter(|it| *it >= count));
    let seeds: Vec<u64> = env_number("METE_SCENARIO").map_or(seeds.collect(), |it| vec![it]);
    let files = seeds.into_iter().map(|seed| {
        let name = format!("{workload:?}-{seed}.toml").to_lowercase();
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        fs::write(&path, generate(workload, seed)).expect("a writable directory");
        path
    });
    judge(files, workload.properties());
}

#[test]
fn written_scenarios() {
    let entries = fs::read_dir(directory()).expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let files = paths.filter(|path| path.extension().is_some_and(|it| it == "toml"));
    judge(files, &Property::ALL);
}

#[test]
fn calendar_scenarios() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../e2e/scenarios/calendar");
    let files =
        ["booking.toml", "summer-time.toml", "maintenance.toml"].map(|it| directory.join(it));
    judge(files.into_iter(), &Property::ALL);
}

#[test]
fn owners() {
    // Seeds that once violated a property.
    let known = [
        77, 107, 112, 119, 120, 132, 158, 165, 207, 224, 231, 234, 247, 271, 280, 294, 305, 346,
        360, 394, 395, 532, 538, 550, 558, 572, 594, 599, 619, 621, 670, 793, 826, 839, 841, 859,
        874, 875, 879, 883, 898, 951, 952, 954, 991, 992,
    ];
    judge_seeds(Workload::Owners, 60, &known);
}

#[test]
fn suspensions() {
    judge_seeds(Workload::Suspensions, 25, &[45, 70, 95]);
}

#[test]
fn large_clusters() {
    judge_seeds(Workload::Large, 4, &[]);
}

#[test]
fn backlogs() {
    judge_seeds(Workload::Backlogs, 12, &[]);
}

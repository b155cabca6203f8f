//! Plays the written scenarios on the one scheduler, and checks what they expect.

use std::fs;
use std::path::{Path, PathBuf};

use mete_broker::config::Timing;
use mete_simulator::scenario::expectation::unmet;
use mete_simulator::scenario::{Cluster, file, play_on};

/// Scenarios that expect what only the planner does, each with the rule that changes the result.
const CHANGED: &[(&str, &str)] = &[
    ("insist-is-off", BORROWED_WHOLE),
    ("joint-gain-cancelled", BORROWED_WHOLE),
    ("joint-gain-shapes", BORROWED_WHOLE),
    ("ticket-passes-to-smaller-job", BORROWED_WHOLE),
    ("w18", BORROWED_WHOLE),
    (
        "w19",
        "`R1L` is reported for each victim that only partly fitted",
    ),
    (
        "displaced-ticket-keeps-rest",
        "a task under notice keeps its deadline when it passes to another ticket",
    ),
    ("credit-keeps-work", KEEPS_TARGET),
    ("w20b", KEEPS_TARGET),
];

const BORROWED_WHOLE: &str =
    "a task or gang that does not fit its guarantee is borrowed as a whole";
const KEEPS_TARGET: &str = "fair share never takes a role below its target";

/// The scenario files in and below a directory of the checkout.
fn files(directory: &Path) -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(directory);
    let entries = fs::read_dir(directory).expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let mut all: Vec<PathBuf> = paths
        .flat_map(|it| if it.is_dir() { files(&it) } else { vec![it] })
        .collect();
    all.sort();
    all
}

/// What a scenario expects and does not get.
fn faults(path: &Path, one_scheduler: bool) -> Vec<String> {
    let text = fs::read_to_string(path).expect("a file");
    let file = file::read(&text).expect("a valid scenario");
    let timing = Timing {
        one_scheduler,
        ..Timing::default()
    };
    let cluster = Cluster::with_timing(timing, file.scenario.start).expect("a cluster");
    let mut faults = Vec::new();
    let played = play_on(cluster, &file.scenario, |step| {
        let wanted = step.moment.and_then(|it| file.wanted.get(it));
        faults.extend(wanted.map(|it| unmet(it, &step)).unwrap_or_default());
    });
    faults.extend(played.err().map(|it| it.to_string()));
    faults
}

fn check(directory: &str) {
    let mut wrong = Vec::new();
    for path in files(directory.as_ref()) {
        let name = path.file_stem().expect("a name").to_string_lossy();
        let faults = faults(&path, true);
        match (CHANGED.iter().find(|it| it.0 == name), faults.first()) {
            (None, Some(fault)) => wrong.push(format!("{name}: {fault}")),
            (Some(_), None) => wrong.push(format!("{name} no longer changes")),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn manual_scenarios() {
    check("docs/operate/scenarios");
}

#[test]
fn planner_scenarios() {
    check("tests/e2e/scenarios");
}

/// The planner fails each of these.
#[test]
fn corrected_results() {
    for path in files("tests/judges/scenarios/corrected".as_ref()) {
        assert_eq!(faults(&path, true), [""; 0], "{path:?}");
        assert_ne!(faults(&path, false), [""; 0], "{path:?}");
    }
}

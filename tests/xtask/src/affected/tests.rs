//! Plans for changes to this checkout, and guards for the rules.

use super::plan::Depth::{All, Gate, Subjects};
use super::plan::Verdict::{Runs, RunsLong};
use super::plan::{Depth, Plan};
use super::rules::{HARNESSES, PARTS, STEPS, SUBJECTS, matches};
use super::suites::{Role, Suites};
use crate::process::source_files;
use crate::steps::{gate_steps, long_steps};

const BATCH: &str = "framework-sdk/batch/src/lib.rs";

fn suites() -> Suites {
    Suites::find().expect("the checkout")
}

/// Each word of `expected` is a step or a suite's name. `+` says that it runs with its long tests,
/// and `-` that it does not run.
#[track_caller]
fn assert_plan(suites: &Suites, file: &str, depth: Depth, expected: &str) {
    let plan = Plan::new(suites, &[file.to_owned()], depth);
    let outcome = |word: &str| {
        let name = word.trim_start_matches(['+', '-']);
        let is_step = gate_steps().chain(long_steps()).any(|it| it.0 == name);
        assert!(
            is_step || suites.all.iter().any(|it| it.name == name),
            "{name}"
        );
        let reaches = |verdict| plan.suites(verdict).any(|it| it.name == name);
        match (reaches(RunsLong), reaches(Runs) || plan.runs(name)) {
            (true, _) => format!("+{name}"),
            (_, true) => name.to_owned(),
            _ => format!("-{name}"),
        }
    };
    let words: Vec<_> = expected.split_whitespace().collect();
    let outcomes: Vec<_> = words.iter().copied().map(outcome).collect();
    assert_eq!(outcomes, words, "{file}\n{plan}");
}

#[test]
fn a_crate_affects_the_suites_that_run_it() {
    let suites = suites();
    let batch = "+mete-batch +jobs mete-replay mete failover test_mail test_batch clippy
        -mete-broker -mete-judges -test_connection -book -slurm -oracle";
    assert_plan(&suites, BATCH, Subjects, batch);
    let allocator =
        "+mete-allocator mete-judges mete-batch test_connection oracle -mete-agent -arm";
    assert_plan(&suites, "broker/allocator/src/lib.rs", Subjects, allocator);
    let page = "+test_ui_jobs test_first_hour manual -test_mail -durability -mete-batch";
    assert_plan(&suites, "broker/ui/src/assets/page.js", Subjects, page);
    let python = "+test_batch test_mail -mete-sdk -clippy";
    assert_plan(
        &suites,
        "framework-sdk/python/src/mete/new.py",
        Subjects,
        python,
    );
}

#[test]
fn depth_chooses_among_affected_steps() {
    let suites = suites();
    assert_plan(&suites, BATCH, All, "slurm matrix e2e demo-build -api");
    assert_plan(
        &suites,
        "broker/allocator/src/lib.rs",
        Gate,
        "mete-allocator -oracle",
    );
    let deferred = Plan::new(&suites, &[BATCH.to_owned()], Subjects).deferred_steps();
    assert!(deferred.contains(&"slurm") && !deferred.contains(&"api"));
}

#[test]
fn a_page_affects_only_its_readers() {
    let suites = suites();
    let page = "book links manual test_first_hour -test_mail -jobs -mete-batch -clippy -doctests";
    assert_plan(&suites, "docs/few-machines.md", Subjects, page);
    assert_plan(
        &suites,
        "docs/operate/submit-hook.md",
        Subjects,
        "mete-batch",
    );
    assert_plan(&suites, "docs/errors/BUSY.md", Subjects, "+mete reference");
    assert_plan(
        &suites,
        "CONTRIBUTING.md",
        Subjects,
        "links -python -manual",
    );
}

#[test]
fn a_test_affects_those_that_import_it() {
    let suites = suites();
    for (file, expected) in [
        (
            "tests/slurm/test_status.py",
            "+test_status test_mail -test_batch -manual",
        ),
        (
            "tests/e2e/chaos/machines.rs",
            "+chaos security -manual -python",
        ),
        ("tests/e2e/support/mod.rs", "chaos manual -python"),
        ("tests/matrix/lab.py", "+test_logins test_matrix -test_mail"),
        (
            "agent/tests/integration/scripted.rs",
            "+mete-agent devices -mete-testing",
        ),
    ] {
        assert_plan(&suites, file, Subjects, expected);
    }
}

#[test]
fn an_unknown_file_runs_the_whole_gate() {
    let suites = suites();
    for file in ["new/file", "Cargo.lock", "tests/xtask/src/steps.rs"] {
        let plan = Plan::new(&suites, &[file.to_owned()], Subjects);
        assert_eq!(plan.suites_below(Runs).count(), 0, "{file}");
        assert!(gate_steps().all(|it| plan.runs(it.0)), "{file}");
    }
}

#[test]
fn rules_name_what_exists() {
    let files = source_files().expect("a checkout");
    let subjects = SUBJECTS.iter().flat_map(|it| [it.suites, it.code]);
    let steps = STEPS.iter().flat_map(|it| [it.inputs, it.suites]);
    let folders = HARNESSES.iter().map(|it| &it.folder);
    for pattern in subjects.chain(steps).flatten().chain(folders) {
        let exists = files
            .iter()
            .any(|it| matches(&it.to_string_lossy(), pattern));
        assert!(exists, "no file matches {pattern}");
    }
    for rule in STEPS {
        let exists = gate_steps().chain(long_steps()).any(|it| it.0 == rule.step);
        assert!(exists, "no step {}", rule.step);
    }
}

/// Otherwise it is misspelt, or a crate that every command runs has come to depend on it.
#[test]
fn each_part_affects_some_suites() {
    let suites = suites();
    for part in PARTS {
        let is_used = |uses| {
            let mut python = suites.all.iter().filter(|it| it.is_in_step("python"));
            python.any(|it| it.crates.contains(part.name) == uses)
        };
        assert!(is_used(true) && is_used(false), "{}", part.name);
    }
}

/// Otherwise a change to one of its files would not run its long tests.
#[test]
fn each_test_file_is_in_a_suite() {
    let suites = suites();
    for file in source_files().expect("a checkout") {
        let path = file.to_string_lossy();
        if path.contains("/test_") && path.ends_with(".py") && !path.contains("/examples/") {
            assert!(matches!(suites.role(&path), Role::Tests(_)), "{path}");
        }
    }
}

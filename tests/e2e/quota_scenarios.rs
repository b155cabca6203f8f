//! Runs the example quota scenarios, and tests the scenario file format.
//!
//! Each file states its expectations, and `mete quota simulate` fails if one is not met.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::support::Site;
use crate::support::command::Answer;

#[test]
fn examples_meet_expectations() {
    simulate_all("docs/operate/scenarios", 35);
}

#[test]
fn every_key_is_accepted() {
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/e2e/scenarios/every_key.toml"
    );
    let answer = Site::new().mete(&["quota", "simulate", file]);
    assert_eq!(answer.code, 0, "{answer}");
}

/// Trees and workloads in which an owner could miss its guarantee.
#[test]
fn guarantees_hold_in_every_tree() {
    simulate_all("tests/e2e/scenarios/trees", 15);
}

/// Failures that users of other schedulers have reported.
#[test]
fn preemption_is_minimal() {
    simulate_all("tests/e2e/scenarios/preemption", 20);
}

#[test]
fn gpu_alternatives_respect_quotas() {
    simulate_all("tests/e2e/scenarios/models", 10);
}

#[test]
fn owners_get_their_room() {
    simulate_all("tests/e2e/scenarios/owners", 15);
}

#[test]
fn no_job_starves() {
    simulate_all("tests/e2e/scenarios/progress", 6);
}

#[test]
fn usage_ranks_roles() {
    simulate_all("tests/e2e/scenarios/usage", 6);
}

#[test]
fn calendar_is_kept() {
    simulate_all("tests/e2e/scenarios/calendar", 5);
}

fn simulate_all(directory: &str, min_files: usize) {
    let site = Site::new();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let files = std::fs::read_dir(directory).expect("the scenarios");
    let files: BTreeSet<PathBuf> = files.flatten().map(|file| file.path()).collect();
    assert!(
        files.len() >= min_files,
        "there are {} scenarios",
        files.len()
    );
    let mut failures = Vec::new();
    for path in files {
        let answer = site.mete(&["quota", "simulate", &path.to_string_lossy()]);
        if answer.code != 0 {
            failures.push(format!("{}: {}", path.display(), answer.stderr));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn errors_have_location_and_suggestion() {
    let site = Site::new();
    let path = site.path("wrong.toml");
    let text = "[nodes.n]\ncpu = 4\n[roles.ml]\nguarantee = { cpu = \"many\" }\n\
                [claims.train]\nrole = \"lm\"\ncpus = 1\n[[then]]\nat = \"soon\"\n\
                finish = { trian = 1 }\n[then.expect]\ntarget = { ml = 3 }\n";
    std::fs::write(&path, text).expect("written");

    let refused = site.mete(&["quota", "simulate", &path.to_string_lossy()]);

    refused.refused(2, "USAGE").stderr_has("6 errors");
    refused.stderr_has("line 2, column 1: unknown key 'cpu'; did you mean 'cpus'?");
    refused.stderr_has(
        "line 4, column 13: guarantee: cpu=many is not a valid amount: expected KIND=AMOUNT",
    );
    refused.stderr_has("line 6, column 8: role: there is no role 'lm'; did you mean 'ml'?");
    refused.stderr_has("line 9, column 6: at: ");
    refused
        .stderr_has("line 10, column 10: finish: there is no claim 'trian'; did you mean 'train'?");
    refused.stderr_has("line 12, column 10: target: expected a table of amounts");
}

fn simulate(text: &str, flags: &[&str]) -> Answer {
    let site = Site::new();
    let path = site.arg("scenario.toml");
    std::fs::write(&path, text).expect("written");
    site.mete(&[&["quota", "simulate", &path], flags].concat())
}

#[test]
fn percentages_and_kind_aliases() {
    let answer = simulate(
        r#"
        nodes.n = { cpus = 16 }
        roles.a = { limit = { cpus = 4 } }
        roles.b = { limit = { CPU = "25%", cpuz = 1 } }
        claims.a = { role = "a", count = 10, cpus = 1 }
        claims.b = { role = "b", count = 10, cpus = 1 }
        expect = { running = { a = 4, b = 4 } }
        [[then]]
        at = "5s"
        nodes.more = { cpus = 16 }
        [[then]]
        at = "10s"
        expect = { running = { a = 4, b = 8 } }
        "#,
        &[],
    );
    answer.stderr_has("role b: the limit of dev/cpuz").done();
}

#[test]
fn claims_honor_taints_constraints_and_spread() {
    let text = r#"
        nodes.a = { count = 2, cpus = 8, labels = { rack = "a" } }
        nodes.b = { cpus = 8, labels = { rack = "b" } }
        nodes.t = { cpus = 8, labels = { rack = "t" }, taints = ["owner=x"] }
        roles.r = {}
        claims.spread = { role = "r", count = 4, cpus = 1, spread = "rack:1" }
        claims.barred = { role = "r", cpus = 1, constraint = "rack=t" }
        claims.let_in = { role = "r", cpus = 1, constraint = ["rack=t"], tolerate = "owner" }
        claims.apart = { role = "r", count = 3, min = 3, cpus = 5, together = "rack" }
        [[then]]
        at = "5s"
        expect = { running = { spread = 2, barred = 0, let_in = 1, apart = 0 } }
    "#;
    simulate(text, &[]).done();
    let refused = simulate(&text.replace("rack:1", "rack:0"), &[]);
    refused.refused(2, "USAGE").stderr_has("spread");
}

#[test]
fn oversized_clusters_are_refused() {
    for (node, limit) in [
        ("gpus = 1000000000", "per node exceed the limit of 4096"),
        ("gpus = 4000, count = 9999", "exceed the limit of 500000"),
    ] {
        let refused = simulate(&format!("nodes.n = {{ {node} }}"), &[]);
        refused.refused(2, "USAGE").stderr_has(limit);
    }
}

#[test]
fn many_roles_need_little_memory() {
    let roles: String = (0..2000).map(|it| format!("[roles.r{it}]\n")).collect();
    let site = Site::new();
    let path = site.arg("roles.toml");
    std::fs::write(&path, roles + "[[then]]\nat = \"1s\"\n").expect("written");
    let output = std::process::Command::new("sh")
        .args(["-c", "ulimit -d 2000000 && exec \"$@\"", "sh"])
        .args([env!("CARGO_BIN_EXE_mete"), "quota", "simulate", &path])
        .args(["--filter", "t=1"])
        .output()
        .expect("sh runs");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout).lines().count(),
        2001
    );
}

//! Invalid values and settings that could not start a daemon are rejected before anything changes.

use std::path::Path;

use crate::support::{Site, command};

#[test]
fn excessive_reservations_are_refused() {
    let mut site = Site::new();
    site.set_address("127.0.0.1:1");
    let (state, run) = (site.arg("n1"), site.arg("run"));
    let flags = [
        "--state-dir",
        &state,
        "--run-dir",
        &run,
        "--listen",
        "127.0.0.1:0",
    ];
    for (variable, value, message) in [
        ("METE_NODE__RESERVED_MEMORY", "8PiB", "reserves 8 PiB of"),
        ("METE_NODE__RESERVED_CPUS", "9000", "names the CPUs 9000"),
        ("METE_NODE__RESERVED_CPUS", "0-8999", "names the CPUs"),
    ] {
        let environment = [(variable, value)];
        let started = command::run(
            &site,
            &[&["agent", "start"], &flags[..]].concat(),
            &environment,
        );
        started.refused(2, "USAGE").stderr_has(message);
        let checked = command::run(
            &site,
            &[&["agent", "check"], &flags[..]].concat(),
            &environment,
        );
        assert!(
            checked.code == 1 && checked.stdout.contains(message),
            "{checked}"
        );
    }
}

#[test]
fn agent_check_predicts_start_errors() {
    let mut site = Site::with_master();
    site.start_agent("n1", &["--share", "500m,1GiB"]);
    let (name, run) = (site.node("n1"), site.arg("run"));
    let (own, other) = (site.arg("n1"), site.arg("second"));
    let share = ["--share", "500m,1GiB"];
    let (third, elsewhere) = (site.arg("third"), site.arg("run-of-third"));
    let beyond = ["--cpus", "9000", "--memory", "1GiB"];
    let cases: [(&str, &str, &str, &[&str], &str); 5] = [
        (&own, &run, &name, &share, "STATE_LOCKED"),
        (&other, &run, "other", &[], "PART_TAKEN"),
        (
            &other,
            &run,
            "other",
            &["--share", "1000,1GiB"],
            "PART_TAKEN",
        ),
        (&other, &run, "other", &beyond, "PART_TAKEN"),
        // The agents share nothing on the host, so only the master sees the duplicate name.
        (&third, &elsewhere, &name, &share, "IN_USE"),
    ];
    for (state, run, name, part, code) in cases {
        let flags = ["--state-dir", state, "--run-dir", run, "--name", name];
        let flags = [&flags[..], &["--listen", "127.0.0.1:0"], part].concat();
        let checked = site.mete(&[&["agent", "check"], &flags[..]].concat());
        if state == own {
            assert!(checked.done().contains("in use by a running"), "{checked}");
        } else {
            assert_eq!(checked.code, 1, "{checked}");
            assert!(checked.stdout.contains(&format!("{code}: ")), "{checked}");
        }
        assert!(!Path::new(&other).exists(), "a check makes nothing");
        // That case retries for 25 seconds, and another test covers it.
        if code != "IN_USE" {
            let started = site.mete(&[&["agent", "start"], &flags[..]].concat());
            started.refused(1, code);
        }
        let _refused = std::fs::remove_dir_all(&other);
    }
    site.wait_for_node("n1", "ready");
}

#[test]
fn duplicate_keys_are_refused() {
    let mut site = Site::new();
    site.set_address("127.0.0.1:1");
    let twice = "'a' is given twice, as '1' and as '2'";
    for args in [
        ["submit", "--env=a=1", "--env", "a=2", "--", "true"],
        ["task", "list", "--label", "a=1", "--label", "a=2"],
        ["task", "kill", "--label", "a=1", "--label", "a=2"],
        ["node", "list", "--label", "a=1", "--label", "a=2"],
        ["agent", "start", "--label", "a=1", "--label", "a=2"],
    ] {
        site.mete(&args).refused(2, "USAGE").stderr_has(twice);
    }
    let environment = [("METE_NODE__LABELS", "a=1,a=2")];
    command::run(&site, &["agent", "start"], &environment)
        .refused(2, "USAGE")
        .stderr_has("METE_NODE__LABELS")
        .stderr_has(twice);
}

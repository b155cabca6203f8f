//! `mete usage` agrees with the tasks' own records, outlives the masters, and writes safe CSV.

use std::process::Command;

use serde_json::Value;

use crate::support::trio::{MASTERS, Trio};
use crate::support::{Site, command, holds, until};

fn run_as(site: &Site, user: &str) {
    let args = [
        "run",
        "--cpus=0.25",
        "--memory=128MiB",
        "--",
        "sleep",
        "0.05",
    ];
    command::run(site, &args, &[("USER", user)]).done();
}

fn report(site: &Site, flags: &[&str]) -> command::Envelope {
    site.json(&[&["usage", "report"], flags].concat())
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("a number")
}

/// Checks that `hours` is `amount` held from one time to another, to the millisecond.
fn assert_held(hours: &Value, amount: f64, times: [&Value; 2]) {
    let [from, to] = times.map(|time| {
        let time: jiff::Timestamp = time.as_str().expect("a time").parse().expect("RFC 3339");
        time.as_millisecond()
    });
    assert_eq!((number(hours) / amount * 3.6e6).round(), (to - from) as f64);
}

#[test]
fn usage_survives_failover_restart_and_restore() {
    let mut trio = Trio::start(false);
    trio.site.start_agent("n1", &[]);
    trio.site.start_batch();
    run_as(&trio.site, "ada");
    let ended = trio
        .site
        .json(&["task", "list", "--state=finished"])
        .one()
        .clone();
    let service = "service start --name web --count 1 --cpus 0.1 -- sleep 1000";
    trio.site
        .spawn("web", &service.split(' ').collect::<Vec<_>>());
    let live = until("the service to run", || {
        let tasks = trio.site.json(&["task", "list", "--state", "running"]);
        tasks.find("role", "service").cloned()
    });
    trio.site.cli("usage retention 30d --yes").done();
    let check = |site: &Site| {
        site.until_done(&["usage", "retention"]);
        assert_eq!(site.cli("usage retention -q").done(), "30d");
        let (ada, times) = (
            report(site, &["--user=ada"]),
            [&ended["launched"], &ended["ended"]],
        );
        assert_held(&ada.one()["cpu_hours"], 0.25, times);
        assert_held(&ada.one()["memory_gib_hours"], 0.125, times);
        let web = report(site, &["--role=service"]);
        assert_held(
            &web.one()["cpu_hours"],
            0.1,
            [&live["launched"], &web.one()["until"]],
        );
    };
    check(&trio.site);

    let leader = trio.wait_for_leader();
    trio.kill(leader);
    check(&trio.site);
    trio.restart(leader);
    MASTERS.into_iter().for_each(|master| trio.kill(master));
    MASTERS.into_iter().for_each(|master| trio.restart(master));
    check(&trio.site);

    let (file, state) = (trio.site.arg("backup"), trio.site.arg("restored"));
    trio.site.mete(&["admin", "snapshot", "save", &file]).done();
    MASTERS.into_iter().for_each(|master| trio.kill(master));
    let (site, address) = (&mut trio.site, &trio.listens[&1]);
    site.mete(&["admin", "snapshot", "restore", &file, "--state-dir", &state])
        .done();
    site.spawn(
        "m4",
        &[
            "master",
            "start",
            "--state-dir",
            &state,
            "--listen",
            address,
        ],
    );
    site.until_done(&["node", "list"]);
    site.wait_for_node("n1", "ready");
    check(site);
    site.cli("usage report")
        .stderr_has("restored from a backup");
}

#[test]
fn csv_escapes_formulas_and_controls() {
    let site = Site::cluster();
    let header = site.cli("usage report -o csv").done();
    // In the report's order.
    let users = [
        ("\t=1\r\n", "\\u0009'=1\\u000d\\u000a"),
        ("\u{1b}[2J\u{9b}", "\\u001b[2J\\u009b"),
        (" +1", " '+1"),
        ("-1", "'-1"),
        ("=SUM(1,\"2\")", "'=SUM(1,\"2\")"),
        ("@a;=1", "'@a;'=1"),
        ("zoë-b@lab", "zoë-b@lab"),
    ];
    for (user, _) in users {
        run_as(&site, user);
    }
    let csv = site.cli("usage report -o csv").done();
    assert_eq!(csv.lines().next(), Some(header.as_str()));
    assert!(!csv.contains(|letter: char| letter.is_control() && letter != '\n'));
    let script = "import csv, io, json, sys; print(json.dumps(list(csv.DictReader(\
                  io.StringIO(sys.argv[1]), strict=True, quoting=csv.QUOTE_NONNUMERIC))))";
    let python = Command::new("python3").args(["-c", script, &csv]).output();
    let rows: Vec<Value> = serde_json::from_slice(&python.expect("python3").stdout).expect(&csv);
    let json = report(&site, &[]);
    assert_eq!((rows.len(), json.items().len()), (users.len(), users.len()));
    for ((row, item), (user, cell)) in rows.iter().zip(json.items()).zip(users) {
        assert_eq!(
            [&item["user"], &row["user"], &row["role"]],
            [user, cell, "batch"]
        );
        assert!((number(&row["cpu_hours"]) - number(&item["cpu_hours"])).abs() < 1e-12);
    }

    let sorted = report(&site, &["--by=user", "--sort=cpu_hours"]);
    let hours = sorted.items().iter().map(|it| number(&it["cpu_hours"]));
    assert!(hours.clone().is_sorted());
    let of_role = number(&report(&site, &["--by=role"]).one()["cpu_hours"]);
    assert!((hours.sum::<f64>() - of_role).abs() < 1e-12);
}

#[test]
fn gaps_warn_and_bad_input_fails() {
    let site = Site::with_master();
    until("recording to begin", || {
        let answer = site.cli("usage report");
        holds(answer.code == 0 && answer.stderr.is_empty(), || {
            answer.to_string()
        })
    });
    for flag in [
        "--since=7d",
        "--since=2020-01-01",
        "--until=2020-01-01T08:00Z",
    ] {
        let warnings = report(&site, &[flag]).0["warnings"].to_string();
        assert!(
            warnings.contains("no usage is kept from before"),
            "{warnings}"
        );
    }
    for line in [
        "usage report --since 2020-02-30",
        "usage report --since 1d --until 2d",
        "usage retention 30d",
        "usage retention -o csv",
    ] {
        site.cli(line).refused(2, "USAGE");
    }
    site.cli("usage retention 1h").refused(2, "INVALID");
    site.cli("usage retention 30d --dry-run").done();
    assert_eq!(site.cli("usage retention -q").done(), "400d");
}

//! `submit --dry-run` and the waiting reasons in `ps`, both of which come from the leader.

use serde_json::Value;

use crate::support::command::Answer;
use crate::support::{Site, holds, until};

/// Runs `submit --dry-run`, and returns its text output and its JSON item.
fn dry_run(site: &Site, flags: &[&str]) -> (Answer, Value) {
    let args = [&["submit", "--dry-run"], flags, &["--", "sleep", "1000"]].concat();
    let output = site.mete(&args);
    let answer = site.mete(&[&["-o", "json"], &args[..]].concat());
    assert_eq!(output.code, answer.code, "{output}");
    let envelope: Value = serde_json::from_str(&answer.stdout).expect("JSON");
    (output, envelope["items"][0].clone())
}

#[test]
fn forecasts_start_wait_or_never() {
    let site = Site::dev(&["--nodes", "1"]);
    let node = site.json(&["node", "show", "n1"]);
    let total = &node.one()["total"]["cpu_milli"];
    let total = total.as_u64().expect("a number");
    let cpus = |milli: u64| format!("{}.{:03}", milli / 1000, milli % 1000);
    let (half, whole) = (cpus(total / 2), cpus(total));

    let (output, item) = dry_run(&site, &["--cpus", &half, "--array", "0-4"]);
    assert_eq!((output.code, item["outlook"].as_str()), (0, Some("STARTS")));
    assert_eq!(
        (&item["starting"], &item["elements"]),
        (&2.into(), &5.into())
    );
    assert_eq!(item["nodes"][0]["node"], "n1");
    assert_eq!(item["reasons"][0]["code"], "NO_CAPACITY", "of the others");

    let (output, item) = dry_run(&site, &["--cpus", "5000"]);
    assert_eq!((output.code, item["outlook"].as_str()), (8, Some("NEVER")));
    let amount = &item["reasons"][0]["amounts"][0];
    assert_eq!(amount["want"], 5_000_000);
    assert_eq!(amount["have"], total);
    let file = site.arg("huge.toml");
    let text = "name = \"huge\"\n[run]\ncommand = [\"true\"]\n[task]\ngpus = 1000\n";
    std::fs::write(&file, text).expect("a file");
    let output = site.mete(&["submit", "--dry-run", &file]);
    assert_eq!(output.code, 8, "a job file too: {output}");

    let full = site
        .cli(&format!("submit --name full --cpus {whole} -- sleep 1000"))
        .done();
    until("the node to be full", || {
        let (output, item) = dry_run(&site, &["--cpus", &half]);
        assert_eq!(output.code, 0, "{output}");
        holds(item["outlook"] == "WAITS", || output.to_string())
    });
    let jobs = site.json(&["ps"]);
    assert_eq!(jobs.texts("job"), [full.as_str()], "a trial leaves no job");

    let next = site
        .cli(&format!("submit --name next --cpus {half} -- sleep 1000"))
        .done();
    until("the list to say why the next one waits", || {
        let jobs = site.json(&["ps"]);
        let waits = jobs.find("job", &next)?["waits"].to_string();
        holds(waits.contains("NO_CAPACITY: it needs"), || waits)
    });
    let list = site.mete(&["ps"]).done();
    let line = list.lines().find(|line| line.starts_with(&next));
    assert!(
        line.is_some_and(|line| line.split_whitespace().nth(8) == Some("NO_CAPACITY")),
        "{list}"
    );
}

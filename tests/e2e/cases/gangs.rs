//! A gang's tasks start together on several nodes, or all wait without holding resources.

use std::collections::BTreeSet;

use crate::support::{Site, holds, until};

/// Two nodes of half a CPU each.
fn two_nodes() -> Site {
    Site::with_agents(&["n1", "n2"], &["--share", "500m,512MiB"])
}

/// Each rank's report: its rank, the gang's size and the nodes.
fn reports(site: &Site, ranks: u32) -> Vec<String> {
    until("all ranks to say where they are", || {
        let texts = (0..ranks).map(|rank| {
            let path = site.path(&format!("work/rank.{rank}"));
            let text = std::fs::read_to_string(path).unwrap_or_default();
            holds(text.ends_with('\n'), || format!("{rank}: '{text}'"))?;
            Ok(text.trim().to_owned())
        });
        texts.collect()
    })
}

#[test]
fn starts_whole_or_holds_nothing() {
    let site = two_nodes();
    let script = "echo $METE_RANK $METE_SIZE $METE_HOSTS > rank.$METE_RANK; exec sleep 1000";
    let gang = |name: &str, script: &str| {
        let flags = ["submit", "--name", name, "--gang", "4", "--cpus", "150m"];
        let rest = ["--memory", "16MiB", "--", "sh", "-c", script];
        site.mete(&[&flags[..], &rest[..]].concat()).done()
    };
    let first = gang("first", script);
    let ranks = reports(&site, 4);
    let mut hosts = BTreeSet::new();
    for (rank, report) in ranks.iter().enumerate() {
        let words: Vec<&str> = report.split(' ').collect();
        assert_eq!(words[..2], [rank.to_string().as_str(), "4"], "{report}");
        hosts.insert(words[2].to_owned());
        let nodes: BTreeSet<&str> = words[2].split(',').collect();
        assert_eq!(nodes.len(), 2, "no node has room for all of them: {report}");
    }
    assert_eq!(hosts.len(), 1, "all ranks know the same nodes: {hosts:?}");

    // Two more tasks would fit, but not four, so the whole gang waits.
    let second = gang("second", "echo second >> ran; exec sleep 1000");
    until("the second gang to know why it waits", || {
        let why = site.mete(&["why", "job", &second]);
        holds(
            why.to_string().contains("4 tasks must start together"),
            || why.to_string(),
        )
    });
    let row = site.job(&second);
    assert_eq!((&row["running"], &row["pending"]), (&0.into(), &4.into()));
    assert!(!site.path("work/ran").exists(), "a part of it ran");

    site.mete(&["batch", "cancel", &first, "--yes"]).done();
    site.wait_for_job(&second, "running", 4);
}

#[test]
fn one_failure_fails_gang() {
    let site = two_nodes();
    let script = "test $METE_RANK = 2 && exit 3; exec sleep 1000";
    let submit = "submit --name torn --gang 4 --cpus 150m --memory 16MiB";
    let job = site.sh(submit, script).done();
    let waited = site.mete(&["batch", "wait", &job, "--timeout", "60s"]);
    assert_eq!(waited.code, 3, "{waited}");
    let row = site.job(&job);
    assert_eq!(row["state"], "FAILED", "{row}");
    assert_eq!((&row["failed"], &row["cancelled"]), (&1.into(), &3.into()));
}

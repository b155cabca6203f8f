//! Jobs on different nodes share cluster-wide licences and wait when none is free.

use crate::support::{Site, holds, until};

#[test]
fn job_waits_for_licences() {
    let site = Site::with_agents(&["n1", "n2"], &["--share", "500m,512MiB"]);
    site.mete(&["quota", "set", "/", "--count", "matlab=3"])
        .done();
    let submit = |name: &str, more: &[&str]| {
        let flags = [
            "submit", "--name", name, "--cpus", "100m", "--memory", "16MiB",
        ];
        let command = ["--", "sleep", "1000"];
        site.mete(&[&flags[..], more, &command].concat()).done()
    };
    let first = submit("first", &["--array", "0-1", "--licence", "matlab"]);
    site.wait_for_job(&first, "running", 2);

    let path = site.path("second.toml");
    let file = "[task]\nlicences = { matlab = 2 }\n";
    std::fs::write(&path, file).expect("written");
    let second = submit("second", &["--file", &path.to_string_lossy()]);
    until("the second job to know what it waits for", || {
        let why = site.mete(&["why", "job", &second]).to_string();
        let expected = "needs 2 matlab at once; 1 are free in the cluster";
        holds(
            why.contains(expected) && why.contains("NO_CAPACITY"),
            || why,
        )
    });
    let tree = site.mete(&["quota", "tree", "--resource", "count/matlab"]);
    let root = tree.stdout.lines().find(|line| line.starts_with("root"));
    let root: Vec<&str> = root.expect("the root").split_whitespace().collect();
    // Guarantee, used, borrowed, lent, limit.
    assert_eq!(root[1..6], ["0", "2", "-", "-", "3"], "{tree}");
    let tasks = site.json(&["task", "list", "--state", "running"]);
    let tasks = tasks.items();
    assert_eq!(tasks.len(), 2, "{tasks:?}");
    for task in tasks {
        assert_eq!(task["resources"]["counted"]["count/matlab"], 1, "{task}");
    }

    site.mete(&["batch", "cancel", &first, "--yes"]).done();
    site.wait_for_job(&second, "running", 1);
    // A request for more than the cluster has is explained at once.
    let never = submit("never", &["--licence", "matlab=4"]);
    until("the third job to know that it never runs", || {
        let why = site.mete(&["why", "job", &never]).to_string();
        let expected = "needs 4 matlab at once, and the whole cluster has 3";
        holds(
            why.contains(expected) && why.contains("--count matlab=4"),
            || why,
        )
    });
}

//! Tasks on an unreachable node stop themselves or are replaced according to their policy, and only
//! one of two copies survives when the node returns.
//!
//! The daemons are separate processes. The agent is killed and stays down for half a minute, which
//! is longer than the heartbeat timeout.

use std::time::{Duration, Instant};

use crate::support::reap::alive_since;
use crate::support::{Site, holds, until};
use serde_json::Value;

/// The minimum of `--stop-if-silent`.
const SILENCE: Duration = Duration::from_secs(10);

/// Starts a service with one task, which appends its PID to the file `name`.
fn serve(site: &mut Site, name: &str, policy: &[&str]) {
    let script = format!(
        "cd {}; echo $$ >> {name}; exec sleep 1000",
        site.arg("work")
    );
    let flags = [
        "service", "start", "--name", name, "--cpus", "0.1", "--memory", "32MiB",
    ];
    let command = ["--", "sh", "-c", &script];
    site.spawn(name, &[&flags[..], policy, &command[..]].concat());
}

/// All PIDs of a service, oldest first, with the start time of those that are alive.
fn processes(site: &Site, name: &str) -> Vec<(u32, Option<u64>)> {
    let text = std::fs::read_to_string(site.path(&format!("work/{name}"))).unwrap_or_default();
    let ids = text.lines().filter_map(|line| line.parse().ok());
    ids.map(|pid| (pid, alive_since(pid))).collect()
}

/// The tasks of a service, oldest first.
fn tasks(site: &Site, name: &str) -> Vec<Value> {
    let list = site.json(&["task", "list", "--framework", name]);
    let mut rows = list.items().to_vec();
    rows.sort_by_key(|row| row["launched"].as_str().map(str::to_owned));
    rows
}

fn wait_for_one(site: &Site, name: &str) -> (u32, u64) {
    until("the service's task to run", || {
        let rows = tasks(site, name);
        holds(rows.iter().any(|row| row["phase"] == "RUNNING"), || {
            format!("{rows:?}")
        })?;
        match processes(site, name)[..] {
            [(pid, Some(at))] => Ok((pid, at)),
            ref other => Err(format!("{other:?}")),
        }
    })
}

fn wait_for_replacement(site: &Site, name: &str) -> (u32, u64) {
    until("another task to take the place", || {
        match processes(site, name)[..] {
            [_, (pid, Some(at))] => Ok((pid, at)),
            ref other => Err(format!("{other:?}")),
        }
    })
}

#[test]
fn lost_node_policies_leave_one_copy() {
    let mut site = Site::with_master();
    site.start_agent("n1", &["--share", "500m,512MiB"]);
    let strict = ["--replace-after", "11s", "--stop-if-silent", "10s"];
    serve(&mut site, "strict", &strict);
    serve(&mut site, "newest", &["--replace-after", "1s"]);
    let oldest = ["--replace-after", "1s", "--keep", "oldest"];
    serve(&mut site, "oldest", &oldest);
    serve(&mut site, "patient", &[]);
    let names = ["strict", "newest", "oldest", "patient"];
    let old = names.map(|name| wait_for_one(&site, name));
    let shown = site
        .mete(&["task", "show", &name_of(&site, "strict", 0)])
        .done();
    assert!(
        shown.contains("replaced after 11s, keeps the newest"),
        "{shown}"
    );
    assert!(shown.contains("stops after 10s without contact"), "{shown}");
    site.start_agent("n2", &["--share", "500m,512MiB"]);

    // While the leader is reachable, no task stops, even after the silence limit.
    let start = Instant::now();
    until("time to pass", || {
        assert_eq!(alive_since(old[0].0), Some(old[0].1), "it ended by itself");
        let passed = start.elapsed();
        holds(passed > SILENCE + Duration::from_secs(2), || {
            format!("{passed:?}")
        })
    });

    site.kill("n1");
    let killed = Instant::now();
    until("the strict one to end itself", || {
        holds(alive_since(old[0].0) != Some(old[0].1), || {
            "lives".to_owned()
        })
    });
    // The lease runs from the agent's heartbeat that the leader last confirmed. Both sides send one
    // every 3 s, in any phase, and a confirmation waits 0.5 s at most for the leader's quorum check.
    let after = killed.elapsed();
    assert!(after >= SILENCE - Duration::from_secs(7), "after {after:?}");
    let before = processes(&site, "strict");
    assert_eq!(before.len(), 1, "nobody took its place while it could live");

    let new = ["strict", "newest", "oldest"].map(|name| wait_for_replacement(&site, name));
    for (pid, at) in &old[1..] {
        assert_eq!(alive_since(*pid), Some(*at), "the others go on");
    }
    let row = &tasks(&site, "newest")[0];
    assert_eq!(row["agent_state"], "unreachable", "{row}");
    assert_ne!(row["replaced_by"], Value::Null, "{row}");
    let events = site.mete(&["events", "--since", "10m"]).done();
    assert!(events.contains("may be replaced"), "{events}");

    site.restart("n1");
    site.wait_for_agent("n1");
    until("one of each pair to be gone", || {
        let gone = |(pid, at): (u32, u64)| alive_since(pid) != Some(at);
        holds(gone(old[1]) && gone(new[2]), || "both live".to_owned())
    });
    let survivors = [new[0], new[1], old[2], old[3]];
    until("the ends to be told", || {
        let reason = |name: &str, at: usize| tasks(&site, name)[at]["reason"].clone();
        let reasons = [
            reason("strict", 0),
            reason("newest", 0),
            reason("oldest", 1),
        ];
        holds(
            reasons == ["OUT_OF_CONTACT", "REPLACED", "REPLACED"],
            || format!("{reasons:?}"),
        )
    });
    // Each service has exactly one survivor, which is not restarted.
    let start = Instant::now();
    until("nothing more to happen", || {
        for (name, (pid, at)) in names.iter().zip(survivors) {
            assert_eq!(alive_since(pid), Some(at), "{name} stays");
            let alive = processes(&site, name);
            let alive = alive.iter().filter(|(_, since)| since.is_some()).count();
            assert_eq!(alive, 1, "{name} is there once");
        }
        let passed = start.elapsed();
        holds(passed > Duration::from_secs(3), || format!("{passed:?}"))
    });
    let counts = names.map(|name| processes(&site, name).len());
    assert_eq!(counts, [2, 2, 2, 1]);
}

fn name_of(site: &Site, service: &str, at: usize) -> String {
    let name = tasks(site, service)[at]["name"].as_str().map(str::to_owned);
    name.expect("a task's name")
}

//! Operator mistakes and host failures must not lose, repeat or misreport work.

mod accounting;
mod clones;
mod failed_starts;
mod hooks;
mod logging;
mod lost_nodes;
mod maintenance;
mod monitoring;
mod names;
mod node_health;
mod node_stop;
mod output;
mod queue_lifetime;
mod restarts;
pub(crate) mod restore;
mod rolling_upgrade;
mod stuck;

use serde_json::Value;

use crate::support::{Site, holds, until};

/// Lets several agents share this machine.
const SHARE: &[&str] = &["--share", "500m,512MiB"];

/// Appends a line to `starts` for each attempt, and to `overlaps` if another attempt is alive. It
/// ends when the file `end` appears.
const SCRIPT: &str = "exec 9>>lock; flock -n 9 || echo >> overlaps; echo $$ >> starts; \
                      until [ -e end ]; do sleep 0.1; done; echo done";

/// Submits [`SCRIPT`] and waits until it runs.
fn start_job(site: &Site, flags: &[&str]) -> String {
    let args = [
        &["submit", "--cpus=0.1"],
        flags,
        &["--", "sh", "-c", SCRIPT],
    ]
    .concat();
    let job = site.mete(&args).done();
    wait_for_starts(site, 1);
    until("the start to be recorded", || {
        let shown = show(site, &job);
        let is_recorded = !shown["elements_list"][0]["started"].is_null();
        holds(is_recorded, || shown.to_string())
    });
    job
}

/// The process id of each attempt.
fn starts(site: &Site) -> Vec<u32> {
    let text = std::fs::read_to_string(site.path("work/starts")).unwrap_or_default();
    text.lines().filter_map(|pid| pid.parse().ok()).collect()
}

fn wait_for_starts(site: &Site, count: usize) {
    until("the job to start", || {
        let starts = starts(site);
        holds(starts.len() == count, || format!("{starts:?}"))
    });
}

/// Lets [`SCRIPT`] end, and checks that the job completes after `attempts` attempts, one at a time.
fn finish_job(site: &Site, job: &str, attempts: usize) {
    std::fs::write(site.path("work/end"), "").expect("a file");
    site.mete(&["batch", "wait", job]).done();
    assert_eq!(starts(site).len(), attempts);
    assert!(!site.path("work/overlaps").exists());
}

fn show(site: &Site, job: &str) -> Value {
    site.json(&["batch", "show", job]).one().clone()
}

//! What the history says of jobs that were lost with a node or in a restore.

use super::cluster::{self, sacct};
use super::database::Database;
use crate::operations::restore::restore;
use crate::support::{Site, wait_for_file};

on_each_database!(late_result, unknown_outcome);

const STATES: &str = "SELECT state FROM jobs";

/// Starts a job that ends once the file `end` exists.
fn start_job(site: &Site) {
    site.sh(
        "submit",
        "touch started; until [ -e end ]; do sleep 0.1; done",
    )
    .done();
    wait_for_file(&site.path("work/started"));
}

fn late_result(database: Database) {
    let policy = [
        "METE_LOST_NODES__TIMEOUT=15s",
        "METE_LOST_NODES__ACTION=fail",
    ];
    let mut site = cluster::start(&[policy[0], policy[1], &database.setting()]);
    start_job(&site);
    site.kill("n1");
    std::fs::write(site.path("work/end"), "").expect("a file");
    database.wait_for_rows(STATES, &["NODE_FAIL"]);
    site.restart("n1");
    database.wait_for_rows(STATES, &["COMPLETED"]);
}

fn unknown_outcome(database: Database) {
    let mut site = cluster::start(&[database.setting()]);
    site.cli("admin snapshot save backup").done();
    start_job(&site);
    database.wait_for_rows("SELECT number FROM unfinished_jobs", &["1"]);
    restore(&mut site, &["--hold=false"]);
    database.wait_for_rows(STATES, &["NODE_FAIL"]);
    assert_eq!(sacct(&site, "state").done(), "NODE_FAIL");
    let shown = site.cli("show 1").done();
    assert!(shown.contains("it is unknown whether it ran"), "{shown}");
}

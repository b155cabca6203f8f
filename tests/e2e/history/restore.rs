//! A database that has lost rows gets the recent jobs again, and reports name the lost period.

use super::cluster::{self, keeping, restart, run, sacct, wait_for_status, wait_for_stored};
use super::database::Database;
use crate::support::Site;

on_each_database!(emptied, older_backup);

/// A cluster whose store has only `d-4` and `e-5`, and a backup that has only `a-1`.
fn with_backup(database: &Database) -> (Site, String) {
    let site = cluster::start(&keeping(2, database));
    run(&site, &["a"]);
    database.wait_for(&["a"]);
    let backup = database.back_up();
    run(&site, &["b", "c", "d", "e"]);
    wait_for_status(&site, "all jobs to be written", |it| it.unarchived == 0);
    wait_for_stored(&site, &["d-4", "e-5"]);
    (site, backup)
}

/// Asserts that reports have these jobs and warn of one period, also after a restart.
fn assert_gap(site: &mut Site, database: &Database, names: &[&str]) {
    database.wait_for(names);
    let before = sacct(site, "jobname");
    assert_eq!(before.stderr_has("missing").done(), names.join("\n"));
    site.cli("batch history").stderr_has("missing").done();
    site.cli("slurm sacct -j 3").stderr_has("missing").done();
    assert_eq!(site.cli("slurm sacct -j 4").stderr, "");

    restart(site);
    wait_for_status(site, "all jobs to be written", |it| it.unarchived == 0);
    assert_eq!(sacct(site, "jobname").to_string(), before.to_string());
}

fn end_of(database: &Database, name: &str) -> String {
    database.sql(&format!("SELECT ended_ms FROM jobs WHERE name = '{name}'"))
}

/// The framework keeps running.
fn emptied(database: Database) {
    let (mut site, _) = with_backup(&database);
    let lost = format!("0|{}", end_of(&database, "c"));
    database.clear();
    run(&site, &["f"]);
    assert_gap(&mut site, &database, &["d", "e", "f"]);
    assert_eq!(database.sql("SELECT from_ms, until_ms FROM gaps"), lost);
}

fn older_backup(database: Database) {
    let (mut site, backup) = with_backup(&database);
    let lost = format!("{}|{}", end_of(&database, "a"), end_of(&database, "c"));
    site.daemon("batch").stop();
    database.restore(&backup);
    restart(&mut site);
    assert_gap(&mut site, &database, &["a", "d", "e"]);
    assert_eq!(database.sql("SELECT from_ms, until_ms FROM gaps"), lost);
}

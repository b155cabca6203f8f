//! Jobs run and stay in the store while the database cannot be written, and arrive afterwards.

use rustix::process::Signal;

use super::cluster::{
    self, assert_complete, configure, keeping, restart, run, sacct, wait_for_status,
    wait_for_stored,
};
use super::database::Database;
use crate::support::Site;
use crate::support::postgres::{PASSWORD, Postgres};

on_each_database!(newer_schema);

/// A cluster in which the job `old-1` has left the store.
fn with_old_job(database: &Database) -> Site {
    let site = cluster::start(&keeping(0, database));
    run(&site, &["old"]);
    wait_for_stored(&site, &[]);
    site
}

/// Runs two jobs, and checks that the commands report the outage.
fn run_without_database(site: &Site, cause: &str) {
    run(site, &["a", "b"]);
    wait_for_status(site, "a write to fail", |it| {
        it.unarchived == 2 && !it.history_error.is_empty() && it.history_error.contains(cause)
    });
    wait_for_stored(site, &["a-2", "b-3"]);

    let partial = sacct(site, "jobname");
    assert_eq!((partial.code, &*partial.stdout), (1, "a\nb\n"), "{partial}");
    partial.stderr_has("missing").stderr_has(cause);
    let history = site.cli("batch history -o name");
    assert_eq!((history.code, &*history.stdout), (1, "b-3\na-2\n"));
    history.stderr_has("missing");
    let recent = site.cli("slurm sacct -nPX -j 2 -o jobname");
    assert_eq!((&*recent.done(), &*recent.stderr), ("a", ""));
    for line in ["batch show old-1", "submit -d afterok:old-1 -- true"] {
        site.cli(line).stderr_has("error[HISTORY_UNAVAILABLE]");
    }
    let status = site.cli("status").done();
    assert!(status.contains("history database have failed"), "{status}");
    site.cli("framework rm batch --yes")
        .stderr_has("error[HISTORY_UNAVAILABLE]");
}

fn assert_all_arrive(site: &Site, database: &Database) {
    wait_for_stored(site, &[]);
    database.wait_for(&["old", "a", "b"]);
    assert_complete(site, &["old", "a", "b"]);
    let status = site.cli("status --check").done();
    assert!(!status.contains("history"), "{status}");
}

fn survives(stop: fn(&mut Postgres), resume: fn(&mut Postgres)) {
    let Some(mut database) = Database::postgres() else {
        return;
    };
    let mut site = with_old_job(&database);
    stop(database.server());
    run_without_database(&site, "");
    let log = site.daemon("batch").log();
    let (_, secret) = PASSWORD.split_once('@').expect("two parts");
    assert!(
        log.contains("postgresql://") && !log.contains(secret),
        "{log}"
    );

    restart(&mut site);
    wait_for_stored(&site, &["a-2", "b-3"]);
    resume(database.server());
    assert_all_arrive(&site, &database);
}

#[test]
fn killed_server() {
    survives(Postgres::kill, Postgres::start);
}

#[test]
fn paused_server() {
    survives(|it| it.signal(Signal::STOP), |it| it.signal(Signal::CONT));
}

fn newer_schema(database: Database) {
    let site = with_old_job(&database);
    database.sql("UPDATE schema_version SET version = 99");
    wait_for_status(&site, "the version to be seen", |it| {
        it.history_error.contains("version 99")
    });
    let before = database.dump();
    run_without_database(&site, "version 99");
    assert_eq!(database.dump(), before);
    database.sql("UPDATE schema_version SET version = 1");
    assert_all_arrive(&site, &database);
}

#[test]
fn standby_continues_history() {
    let Some(database) = Database::postgres() else {
        return;
    };
    let mut site = with_old_job(&database);
    configure(&mut site, "standby", &keeping(0, &database));
    site.spawn("standby", &["batch", "start", "--role=batch", "--standby"]);
    run(&site, &["a"]);
    site.kill("batch");
    site.wait_for_log("standby", "loaded the job queue");
    site.cli("submit --wait --name b -d afterok:old-1 -- true")
        .done();
    assert_all_arrive(&site, &database);
    assert_eq!(database.sql("SELECT COUNT(*) FROM queues"), "1");
}

#[test]
fn unwritable_state_directory() {
    let mut site = cluster::start(&["METE_HISTORY__RECENT_JOBS=1", "XDG_STATE_HOME=/dev/null"]);
    site.wait_for_log("batch", "unless you set history.database");
    run(&site, &["a", "b"]);
    wait_for_stored(&site, &["b-2"]);
    let report = sacct(&site, "jobname");
    assert_eq!(report.stderr_has("has no history database").done(), "b");
    site.cli("status --check").done();
}

//! Opens the job history that a release wrote, in SQLite and in PostgreSQL.
//!
//! The oldest jobs of a recorded cluster have left its queue, so only the database has them.

use super::cluster::{site_archives, start_batch, start_master, unpack};
use super::read;
use super::stored::{DERIVED, assert_answers};
use crate::support::postgres::Postgres;
use crate::support::{Site, holds, until};

/// Checks that a batch framework with these variables reads the old jobs and can add another.
fn check(mut site: Site, variables: &[&str]) {
    let prefix = [&["env"], variables].concat();
    let mut prefix = Vec::from_iter(prefix.into_iter().map(str::to_owned));
    site.set_prefix("batch", prefix.clone());
    start_master(&mut site, "master");
    start_batch(&mut site);
    assert_answers(&site, "batch.json", DERIVED);
    let sacct = "slurm sacct -anP -S 2089-01-01 -E 2091-01-01 --name=archived";
    let fields = "JobName,State,ExitCode,Account,Partition,QOS,Timelimit,NodeList,Comment";
    let rows = site.cli(&format!("{sacct} --format={fields}")).done();
    let expected = [
        "archived|COMPLETED|0:0|physics|short|debug|00:10:00|n3|note",
        "batch|COMPLETED|0:0|physics||||n3|",
        "first|COMPLETED|0:0|physics||||n3|",
        "second|FAILED|1:0|physics||||n3|",
    ];
    assert_eq!(Vec::from_iter(rows.lines()), expected);

    site.daemon("batch").stop();
    prefix.push("METE_HISTORY__RECENT_JOBS=0".to_owned());
    site.set_prefix("batch", prefix);
    start_batch(&mut site);
    let shown = site.json(&["batch", "show", "sbatch-held"]);
    let job = shown.texts("job")[0];
    site.mete(&["batch", "cancel", job]).done();
    until("the job to leave the queue", || {
        let queue = site.json(&["batch", "list", "-A"]);
        holds(queue.find("job", job).is_err(), || queue.0.to_string())
    });
    let archived = site.json(&["batch", "show", job]);
    assert_eq!(archived.one()["state"], "CANCELLED");
}

#[test]
fn sqlite_opens_and_grows() {
    for archive in site_archives() {
        check(unpack(&archive), &[]);
    }
}

#[test]
fn postgres_opens_and_grows() {
    for archive in site_archives() {
        let Some(server) = Postgres::new() else {
            return;
        };
        let site = unpack(&archive);
        let restored = server.psql("mete", &read(&site.path("work/history.sql")));
        restored.expect("the dump is restored");
        check(site, &[&format!("METE_HISTORY__DATABASE={}", server.url())]);
    }
}

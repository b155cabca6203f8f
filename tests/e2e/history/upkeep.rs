//! `mete admin history`.

use super::cluster::{
    self, assert_complete, configure, keeping, restart, run, sacct, wait_for_stored,
};
use super::database::Database;

on_each_database!(prune, answers_last_until_pruned);

fn answers_last_until_pruned(database: Database) {
    let site = cluster::start(&keeping(0, &database));
    let program =
        r#"echo '{"ready":true}'; while read -r _; do echo '{"ok":true,"output":42}'; done"#;
    site.sh("batch session start answer --cpus=0.1", program)
        .done();
    std::fs::write(site.path("work/inputs"), "1\n2\n3\n").expect("writable");
    let job = site.cli("submit --session answer --wait inputs").done();
    site.cli("batch session stop answer --drain").done();
    wait_for_stored(&site, &[]);

    let answers = site.mete(&["logs", &job]).done();
    assert_eq!(answers.matches(r#""output":42"#).count(), 3, "{answers}");

    database.sql("UPDATE jobs SET ended_ms = ended_ms - 1800000");
    let location = database.location();
    site.cli(&format!(
        "admin history prune {location} --before 10m --yes"
    ))
    .done();
    assert_eq!(database.sql("SELECT COUNT(*) FROM answers").trim(), "0");
}

fn prune(database: Database) {
    let site = cluster::start(&keeping(0, &database));
    run(&site, &["old", "new"]);
    wait_for_stored(&site, &[]);
    database.sql("UPDATE jobs SET ended_ms = ended_ms - 1800000 WHERE name = 'old'");
    let prune = |flags: &str| {
        site.cli(&format!(
            "admin history prune {} {flags}",
            database.location()
        ))
    };
    prune("--before 10m").refused(2, "USAGE");
    prune("--before 2999-01-01 --yes").refused(2, "USAGE");
    assert!(
        prune("--before 10m --dry-run")
            .done()
            .starts_with("would delete 1 job")
    );
    database.wait_for(&["old", "new"]);
    assert!(
        prune("--before 10m --yes")
            .done()
            .starts_with("deleted 1 job")
    );
    assert_eq!(sacct(&site, "jobname").stderr_has("missing").done(), "new");
}

#[test]
fn copy_to_postgres() {
    let Some(to) = Database::postgres() else {
        return;
    };
    let from = Database::sqlite();
    let mut site = cluster::start(&keeping(0, &from));
    run(&site, &["a", "b"]);
    wait_for_stored(&site, &[]);
    site.daemon("batch").stop();
    let copy = format!("admin history copy {} {}", from.location(), to.location());
    let copied = site.cli(&copy).done();
    assert!(
        copied.starts_with("copied 2 jobs") && copied.contains(":***@"),
        "{copied}"
    );
    site.cli(&copy).refused(1, "FILE");
    configure(&mut site, "batch", &keeping(0, &to));
    restart(&mut site);
    run(&site, &["c"]);
    assert_complete(&site, &["a", "b", "c"]);
}

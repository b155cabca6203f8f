//! A job that has left the store looks as it did before, and other jobs can depend on it.

use super::cluster::{self, cli_as, configure, keeping, restart, wait_for_stored};
use super::database::Database;
use crate::support::Site;

on_each_database!(are_unchanged, find_rare_jobs, warn_of_later_gap);

const VARIABLE: &str = "variable-81c4e2";
const SCRIPT: &str = "script-3b9f60";
const ARGUMENT: &str = "argument-d27a55";

/// The jobs `good-1`, `array-2` with the element ids 3 to 5, `bad-6` of another user, and
/// `cancelled-7`.
fn run_jobs(site: &Site) {
    let good = format!("submit --wait --name good --env TOKEN={VARIABLE} -- true {ARGUMENT}");
    site.cli(&good).done();
    let script = format!("#!/bin/sh\n# {SCRIPT}\nexit $SLURM_ARRAY_TASK_ID\n");
    std::fs::write(site.path("work/job.sh"), script).expect("a script");
    let array = format!("slurm sbatch -J array -a 0-2 --mem 64M --export=TOKEN={VARIABLE} job.sh");
    site.cli(&array).done();
    cli_as(site, "other", "submit --name bad --retries 1 -- false").done();
    site.cli("submit --name cancelled --hold -- true").done();
    site.cli("batch cancel --yes cancelled-7").done();
    for (job, code) in [("array-2", 2), ("bad-6", 1)] {
        assert_eq!(site.mete(&["batch", "wait", job]).code, code);
    }
}

/// The exit code and output of each command that reads those jobs.
fn reports(site: &Site) -> Vec<String> {
    let lines = [
        "slurm sacct -P -o ALL -j 1,2,6,7",
        "slurm sacct -P -o ALL -j 2_1",
        "slurm sacct -P -o ALL -j 5",
        "slurm sacct -P -o ALL -u other -S now-1hour",
        "slurm sacct -aP -o ALL -S now-1hour -E now+1hour",
        "slurm sacct -aP -S now-1hour -E now+1hour --state FAILED",
        "slurm sacct -aP -S now-1hour --name good",
        "slurm sacct -aP -S now-2hours -E now-1hour",
        "batch history -o json",
        "batch history -A -o json",
        "batch history --user other --state failed -o json",
        "batch show array-2",
        "batch show array-2/1",
        "batch show 7",
        "batch wait good-1",
        "batch wait 2",
        "batch wait bad-6 cancelled-7",
    ];
    let report = |line: &str| {
        let answer = site.cli(line);
        assert!(answer.code == 0 || line.contains("wait"), "{answer}");
        answer.to_string()
    };
    let mut reports = lines.map(report).to_vec();
    for job in ["good-1", "array-2", "bad-6", "cancelled-7"] {
        let mut shown = site.json(&["batch", "show", job]).one().clone();
        shown["spec"]["environment"].take();
        reports.push(format!("{shown:#}"));
    }
    reports
}

fn assert_reports(site: &Site, expected: &[String]) {
    for (report, expected) in reports(site).iter().zip(expected) {
        assert!(report == expected, "{report}\nwas\n{expected}");
    }
}

fn assert_no_secrets(database: &Database) {
    let dump = database.dump().to_lowercase();
    let hex = |text: &str| {
        text.bytes()
            .map(|it| format!("{it:02x}"))
            .collect::<String>()
    };
    let has = |text| dump.contains(text) || dump.contains(&hex(text));
    assert_eq!([ARGUMENT, VARIABLE, SCRIPT].map(has), [true, false, false]);
}

fn check_dependencies(site: &Site) {
    for (dependency, state) in [
        ("afterok:good-1", "COMPLETED"),
        ("afternotok:6", "COMPLETED"),
        ("afterok:array-2/0", "COMPLETED"),
        ("afterok:bad-6", "CANCELLED"),
        ("afternotok:1", "CANCELLED"),
    ] {
        let job = site.cli(&format!("submit -d {dependency} -- true")).done();
        let ended = site.mete(&["batch", "wait", &job]);
        assert!(ended.stdout.contains(state), "{dependency}: {ended}");
    }
    site.cli("slurm sbatch --wait --mem 64M -d afternotok:2_1,afterok:3 --wrap true")
        .done();
}

fn are_unchanged(database: Database) {
    let mut site = cluster::start(&keeping(100, &database));
    run_jobs(&site);
    let before = reports(&site);

    configure(&mut site, "batch", &keeping(0, &database));
    restart(&mut site);
    wait_for_stored(&site, &[]);
    assert_reports(&site, &before);
    database.wait_for(&["good", "array", "bad", "cancelled"]);
    assert_no_secrets(&database);

    restart(&mut site);
    assert_reports(&site, &before);
    let failed = site.cli("slurm sacct -nPX -j 2_2,6 -o jobid,user,state,exitcode,nodelist");
    let node = site.node("n1");
    let expected = format!("2_2|tester|FAILED|2:0|{node}\n6|other|FAILED|1:0|{node}");
    assert_eq!(failed.done(), expected);

    site.cli("batch requeue bad-6")
        .stderr_has("have ended and left");

    // A dependency brings its job back into the store for a while.
    let rows = || database.sql("SELECT * FROM jobs WHERE number <= 7 ORDER BY number");
    let before = rows();
    check_dependencies(&site);
    wait_for_stored(&site, &[]);
    assert_eq!(rows(), before);
}

/// More rows lie between the two jobs than one page searches.
fn find_rare_jobs(database: Database) {
    let site = cluster::start(&keeping(0, &database));
    site.cli("submit --wait --name rare -- false");
    site.cli("slurm sbatch -H -a 1-60000 --mem 64M --wrap true")
        .done();
    site.cli("slurm scancel 2").done();
    site.cli("submit --wait --name rare -- false");
    wait_for_stored(&site, &[]);
    database.sql(
        "WITH RECURSIVE copies(n) AS (SELECT 3 UNION ALL SELECT n + 1 FROM copies WHERE n < 60000) \
         INSERT INTO jobs SELECT queue, n, name, full_name, user_name, role, partition_name, qos, state, \
         exit_code, elements, submitted_ms, started_ms, ended_ms, '' FROM copies, jobs WHERE number = 2",
    );
    let failed = site.cli("batch history --state failed -o name");
    assert_eq!(failed.done(), "rare-60003\nrare-1");
    let named = site.cli("slurm sacct -nPX -S now-1hour --name rare -o jobid");
    assert_eq!(named.done(), "1\n60003");
}

fn warn_of_later_gap(database: Database) {
    let site = cluster::start(&keeping(0, &database));
    cluster::run(&site, &["a"]);
    wait_for_stored(&site, &[]);
    database
        .sql("INSERT INTO gaps SELECT queue, archived_until_ms, archived_until_ms + 1 FROM queues");
    site.cli("slurm sacct -S now-2hours -E now-1hour")
        .stderr_has("may be missing");
}

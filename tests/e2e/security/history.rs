//! A job in the history database is as private as one in the queue.

use super::fixture::{Cluster, U1, U2};

const MARKER: &str = "private-4e08b7";

/// Everything that a user can read about the jobs 1 and 2.
const REPORTS: &str = "exec 2>&1
    mete batch history -A -o json
    mete slurm sacct -aP -o ALL -S now-1hour
    for job in 1 2; do
        mete slurm sacct -P -o ALL -j $job
        mete batch show $job
        mete batch wait $job -o json || echo exit $?
    done";

#[test]
fn archived_job_is_redacted() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    cluster.agent_flags = "--share 1,2GiB".to_owned();
    cluster.bootstrap(&["n1", "login"]);
    cluster.enrol("batch", "framework --name batch --run-as '*'");
    let database = cluster.site.arg("batch/history.db");
    let start = format!("batch start --history-database {database}");
    cluster.spawn("batch", "root@login", &start);
    cluster.wait_for("batch");

    // A failure's message quotes the command.
    cluster.submit(U1, &format!("--name missing -- /{MARKER}"));
    let sbatch = format!("-J script --mem 256M --comment {MARKER} -o {MARKER} --wrap true");
    cluster
        .sh(U1, &format!("mete slurm sbatch --wait {sbatch}"))
        .done();
    cluster.fails(U1, "mete batch wait 1", "FAILED");
    let reports = |cluster: &Cluster| {
        let shown = cluster.sh(U2, "mete batch show 1 -o json; mete batch show 2 -o json");
        [cluster.sh(U1, REPORTS), cluster.sh(U2, REPORTS), shown].map(|it| it.done())
    };
    let recent = reports(&cluster);
    assert_eq!(
        recent.each_ref().map(|it| it.contains(MARKER)),
        [true, false, false]
    );

    let mut prefix = vec!["env".to_owned(), "METE_HISTORY__RECENT_JOBS=0".to_owned()];
    prefix.extend_from_slice(cluster.site.machine("batch"));
    cluster.site.set_prefix("batch", prefix);
    cluster.site.restart("batch");
    cluster.until_admin("jobs=$(mete batch list -A -o name --timeout 5s); test -z \"$jobs\"");
    for (archived, recent) in reports(&cluster).iter().zip(&recent) {
        assert!(archived == recent, "{archived}\nwas\n{recent}");
    }
    assert_eq!(cluster.admin(&format!("stat -c %a {database}")), "600");
}

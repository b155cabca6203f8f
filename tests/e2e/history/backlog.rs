//! Jobs beyond the queue's depth keep their order, and hide no job that could start.

use super::cluster::{self, cli_as, read, wait_for_status};
use crate::support::{Site, holds, until, wait_for_file};

const JOBS: usize = 12;

/// A queue of depth 4, whose jobs need the whole node and wait for the file `go`.
fn blocked_queue() -> (Site, Vec<String>) {
    let site = cluster::start(&["METE_QUEUE__DEPTH=4"]);
    let script = "touch ready; until [ -e go ]; do sleep 0.05; done";
    site.sh("submit --cpus 0.6", script).done();
    wait_for_file(&site.path("work/ready"));
    let submit = |serial| site.sh("submit --cpus 1", &format!("echo {serial} >> order"));
    let jobs = (0..JOBS).map(|serial| submit(serial).done()).collect();
    wait_for_status(&site, "the backlog", |it| it.backlog == JOBS as u64 - 4);
    (site, jobs)
}

fn finish(site: &Site, jobs: &[String]) {
    std::fs::write(site.path("work/go"), "").expect("a file");
    site.cli(&format!("batch wait {}", jobs.join(" "))).done();
    let order: String = (0..JOBS).map(|it| format!("{it}\n")).collect();
    assert_eq!(read(site, "order"), order);
    assert_eq!(cluster::status(site).backlog, 0);
}

#[test]
fn runs_in_order() {
    let (mut site, jobs) = blocked_queue();
    cluster::restart(&mut site);
    until("squeue to give the reasons", || {
        let reasons = site.cli("slurm squeue -h -t PD -S i -o %r").done();
        let backlog = reasons.lines().skip(4);
        holds(backlog.eq(["Priority"; JOBS - 4]), || reasons.clone())
    });
    finish(&site, &jobs);
}

#[test]
fn hides_no_job() {
    let (site, jobs) = blocked_queue();
    site.cli("submit --wait --cpus 0.1 -- true").done();
    cli_as(&site, "other", "submit --wait --cpus 0.3 -- true").done();

    let other = cli_as(&site, "other", "submit --cpus 1 -- true").done();
    for (job, code) in [(&other, "NO_CAPACITY"), (&jobs[JOBS - 1], "ORDER")] {
        until(&format!("{job} to wait with {code}"), || {
            let waits = site.job(job)["waits"].to_string();
            holds(waits.contains(code), || waits)
        });
    }
    finish(&site, &jobs);
    site.mete(&["batch", "wait", &other]).done();
}

/// All jobs are of similar size, and the oldest, which keep their places, never fit.
#[test]
fn infeasible_jobs_are_reconsidered() {
    let mut site = cluster::start(&["METE_QUEUE__DEPTH=2"]);
    let jobs = [1900, 1900, 1900, 1400, 1900];
    let jobs = jobs.map(|it| {
        site.cli(&format!("submit --cpus 0.5 --memory {it}MiB -- true"))
            .done()
    });
    let all_infeasible = |site: &Site, count| {
        until("all jobs to be infeasible", || {
            let reasons = site.cli("slurm squeue -h -o %r").done();
            let expected = std::iter::repeat_n("BadConstraints", count);
            holds(reasons.lines().eq(expected), || reasons.clone())
        });
    };
    all_infeasible(&site, 5);
    assert_eq!(cluster::status(&site).backlog, 3);
    assert!(site.cli("why job true-5").stdout.contains("INFEASIBLE"));
    site.start_agent("n2", &["--share=0.5,1500MiB"]);
    site.mete(&["batch", "wait", &jobs[3]]).done();
    all_infeasible(&site, 4);
}

/// Backfill tries the short job first, and the long one's reservation is in its way.
#[test]
fn reservation_holder_starts() {
    let mut site = cluster::start(&["METE_QUEUE__DEPTH=10"]);
    let occupy = |site: &Site, cpus: &str| {
        let script = format!("touch {cpus}; sleep 3600");
        let job = site
            .sh(&format!("submit --cpus {cpus} --time 1h"), &script)
            .done();
        wait_for_file(&site.path("work").join(cpus));
        job
    };
    let large = occupy(&site, "1");
    site.start_agent("n2", &["--share=0.5,1GiB"]);
    let small = occupy(&site, "0.5");
    let jobs = ["1 --time 1h", "0.5 --time 5h", "0.5 --time 50m"];
    let [_, long, short] = jobs.map(|it| site.cli(&format!("submit --cpus {it} -- true")).done());
    until("the short job to have a claim", || {
        let waits = site.job(&short)["waits"].to_string();
        holds(waits.contains("NO_CAPACITY"), || waits)
    });
    site.mete(&["batch", "cancel", "--yes", &small]).done();
    site.mete(&["batch", "wait", &long, &short]).done();
    site.mete(&["batch", "cancel", "--yes", &large]).done();
}

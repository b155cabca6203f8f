//! Lending the GPU of a suspended job, with stand-ins for the site's programs.

use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::support::wait_for_file;
use crate::suspension::{lend_to_batch, read, touch};

/// Holds the GPU, which is a lock here, apart from the time between the two programs. A second holder
/// leaves the file `clash`.
const BORROWER: &str = r#"echo $METE_ATTEMPT >> starts; echo $$ > pid
take() { exec 9> gpu; flock -n 9 || touch clash; }
trap 'exec 9>&-; touch released' USR1
trap 'take; touch restored' USR2
take; touch started; until [ -e end ]; do sleep 0.05 9>&-; done"#;

const OWNER: &str = "flock -n gpu sh -c 'touch owned; until [ -e leave ]; do sleep 0.05; done' || touch clash owned";

const RELEASE: &str = r#"echo "$CUDA_VISIBLE_DEVICES $METE_PIDS " > variables
kill -USR1 $(cat pid); until [ -e released ]; do sleep 0.05; done"#;

const RESTORE: &str = "kill -USR2 $(cat pid); until [ -e restored ]; do sleep 0.05; done";

/// Returns the borrower's job once the owner has its GPU.
fn lend(release: &str, restore: &str, timeout: &str) -> Option<(Site, GpuNode, String)> {
    let (mut site, node) = cluster()?;
    site.kill("batch");
    let [release, restore] = [("release", release), ("restore", restore)].map(|(name, script)| {
        let text = format!("#!/bin/sh\ncd {}\n{script}\n", site.arg("work"));
        std::fs::write(site.path(name), text).expect("a file");
        std::fs::set_permissions(site.path(name), PermissionsExt::from_mode(0o755))
            .expect("a mode");
        format!("--{name}-gpus={}", site.arg(name))
    });
    site.start_agent(
        "n1",
        &["--gpus=1", &release, &restore, "--release-timeout", timeout],
    );
    let job = borrow_and_reclaim(&mut site);
    Some((site, node, job))
}

fn borrow_and_reclaim(site: &mut Site) -> String {
    lend_to_batch(site, "gpu=1");
    let job = site
        .sh("submit --cpus=0.1 --memory=64MiB --gpus=1", BORROWER)
        .done();
    wait_for_file(&site.path("work/started"));
    site.sh(
        "submit --role=service --cpus=0.1 --memory=64MiB --gpus=1",
        OWNER,
    )
    .done();
    wait_for_file(&site.path("work/owned"));
    job
}

/// Lets the owner and then the borrower end, which must have had these attempts.
fn finish_both(site: &Site, job: &str, starts: &str) {
    touch(site, "leave");
    until("the borrower to have the GPU again", || {
        let is_back = starts != "1\n" || site.job(job)["suspended"] == 0;
        holds(is_back && read(site, "starts") == starts, || {
            read(site, "starts")
        })
    });
    finish(site, job);
    assert!(!site.path("work/clash").exists(), "the GPU had two holders");
}

#[test]
fn gpu_goes_to_owner_and_comes_back() {
    let Some((mut site, _node, job)) = lend(RELEASE, RESTORE, "1m") else {
        return;
    };
    site.wait_for_job(&job, "suspended", 1);
    let (variables, pid) = (read(&site, "variables"), read(&site, "pid"));
    assert!(
        variables.starts_with("1 ") && variables.contains(&format!(" {} ", pid.trim())),
        "{variables}"
    );
    restart(&mut site);
    finish_both(&site, &job, "1\n");
    assert!(site.path("work/restored").exists());
}

#[test]
fn failed_release_requeues() {
    for (release, timeout, why) in [
        ("echo no room; exit 3", "1m", "no room"),
        ("sleep 1000", "1s", "timed out"),
    ] {
        let Some((mut site, _node, job)) = lend(release, RESTORE, timeout) else {
            return;
        };
        site.wait_for_log("n1", why);
        site.wait_for_job(&job, "state", "PENDING");
        finish_both(&site, &job, "1\n2\n");
    }
}

#[test]
fn node_without_programs_requeues_at_once() {
    let Some((mut site, _node)) = cluster() else {
        return;
    };
    site.kill("batch");
    site.start_agent("n1", &["--gpus=1"]);
    let job = borrow_and_reclaim(&mut site);
    site.wait_for_job(&job, "state", "PENDING");
    let shown = site.cli(&format!("task show {job}")).done();
    assert!(!shown.contains("could not be suspended"), "{shown}");
    finish_both(&site, &job, "1\n2\n");
}

#[test]
fn failed_restore_requeues() {
    if let Some((site, _node, job)) = lend(RELEASE, "exit 1", "1m") {
        finish_both(&site, &job, "1\n2\n");
    }
}

//! A second agent with a node's identity or name neither kills nor repeats its tasks.

use std::process::Command;

use super::{finish_job, start_job};
use crate::support::{Site, holds, until};

/// Starts the daemon `second` as if on another host, with its own boot id and run directory.
fn start_second_host(site: &mut Site, name: &str) {
    let boot = site.arg("boot_id");
    std::fs::write(&boot, "99999999-8888-4777-8666-555555555555\n").expect("a file");
    let script = "mount --bind \"$0\" /proc/sys/kernel/random/boot_id && exec \"$@\"";
    let prefix = ["unshare", "--mount", "sh", "-c", script, &boot];
    site.set_prefix("second", prefix.map(Into::into).into());
    let (state, run) = (site.arg("second"), site.arg("second-run"));
    let agent = ["agent", "start", "--listen", "127.0.0.1:0", "--name", name];
    let directories = ["--state-dir", &state, "--run-dir", &run];
    site.spawn("second", &[&agent[..], &directories].concat());
}

/// A cluster with one running job, or `None` if no second host can be imitated.
fn cluster_with_job() -> Option<(Site, String)> {
    let site = Site::cluster();
    if !site.may_mount() {
        mete_test_support::skip("another boot id needs root and a mount namespace");
        return None;
    }
    let job = start_job(&site, &[]);
    Some((site, job))
}

fn copy_state(site: &Site) {
    let mut copy = Command::new("cp");
    copy.args(["-a", &site.arg("n1"), &site.arg("second")]);
    assert!(copy.status().expect("cp starts").success());
}

fn assert_clone_is_refused(site: &mut Site) {
    let name = site.node("clone");
    start_second_host(site, &name);
    let log = site.daemon("second").exits(6);
    assert!(log.contains("error[DUPLICATE_AGENT]"), "{log}");
}

#[test]
fn copied_state_directory_is_refused() {
    let Some((mut site, job)) = cluster_with_job() else {
        return;
    };
    site.daemon("n1").stop();
    copy_state(&site);
    assert_clone_is_refused(&mut site);
    site.restart("n1");
    finish_job(&site, &job, 1);
}

#[test]
fn master_refuses_undetected_clone() {
    let Some((mut site, job)) = cluster_with_job() else {
        return;
    };
    copy_state(&site);
    let _absent_in_older_releases = std::fs::remove_file(site.path("second/host"));
    assert_clone_is_refused(&mut site);

    // The clone remembers, so it cannot slip in while the original is down.
    site.daemon("n1").stop();
    assert_clone_is_refused(&mut site);
    site.restart("n1");
    finish_job(&site, &job, 1);
}

#[test]
fn stopped_agent_keeps_its_name() {
    let Some((mut site, job)) = cluster_with_job() else {
        return;
    };
    site.daemon("n1").stop();
    site.wait_for_node("n1", "unreachable");

    let name = site.node("n1");
    start_second_host(&mut site, &name);
    until("the second host to be refused", || {
        let log = site.daemon("second").log();
        assert!(!log.contains("is registered"), "{log}");
        holds(log.contains("mete node rm"), || log)
    });

    site.restart("n1");
    finish_job(&site, &job, 1);
}

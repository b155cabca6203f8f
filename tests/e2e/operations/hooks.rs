//! The prolog and epilog run around each task, and take their node out when they fail.

use std::os::unix::fs::PermissionsExt;

use mete_test_support::containers::{IMAGE, Release};

use super::node_health::{agent_check, assert_fails};
use super::{SHARE, finish_job, show, start_job};
use crate::support::reap::alive_since;
use crate::support::{Site, command, holds, until};

/// Both hooks. The files `HOOK.hang` and `HOOK.fail` control it.
const HOOK: &str = r#"#!/bin/sh
cd "${0%/*}/work" || exit 9
hook=${SLURM_SCRIPT_CONTEXT%_slurmd}
env > $hook.env
echo $$ > $hook.pid
echo $hook $SLURM_JOB_ID $SLURM_JOB_EXIT_CODE2 >> calls
while [ -e $hook.hang ]; do sleep 0.1; done
[ ! -e $hook.fail ] || { echo no scratch; exit 4; }
"#;

fn start_agent(site: &mut Site, flags: &[&str]) {
    let hook = site.arg("hook");
    std::fs::write(&hook, HOOK).expect("a script");
    std::fs::set_permissions(&hook, PermissionsExt::from_mode(0o755)).expect("executable");
    site.start_agent(
        "n1",
        &[&["--prolog", &hook, "--epilog", &hook], flags].concat(),
    );
}

fn cluster(flags: &[&str]) -> Site {
    let mut site = Site::with_master();
    start_agent(&mut site, &[SHARE, flags].concat());
    site.start_batch();
    site
}

fn create(site: &Site, file: &str) {
    std::fs::write(site.path("work").join(file), "").expect("a file");
}

fn remove(site: &Site, file: &str) {
    std::fs::remove_file(site.path("work").join(file)).expect("a file");
}

fn read(site: &Site, file: &str) -> String {
    std::fs::read_to_string(site.path("work").join(file)).unwrap_or_default()
}

fn wait_for_calls(site: &Site, expected: &[&str]) {
    until(&format!("{expected:?}"), || {
        let calls = read(site, "calls");
        holds(calls.lines().eq(expected.iter().copied()), || calls)
    });
}

fn wait_for_exit(pid: &str) {
    let pid = pid.trim().parse().expect("a pid");
    until("the hook to exit", || {
        holds(alive_since(pid).is_none(), String::new)
    });
}

fn wait_for_deactivation(site: &Site, reason: &str) {
    until(reason, || {
        let why = site.mete(&["why", "node", &site.node("n1")]).stdout;
        let is_confirmed = why.contains("deactivated by agent") && !why.contains("unhealthy");
        holds(is_confirmed && why.contains(reason), || why)
    });
}

fn submit(site: &Site, flags: &str) -> String {
    site.sh(
        format!("submit --cpus=0.1 {flags}").trim(),
        "echo task >> calls",
    )
    .done()
}

#[test]
fn environment_excludes_user_input() {
    let site = cluster(&["--device=gpu=g0"]);
    let run = "run --cpus=0.1 --gpus=1 --env SLURM_JOB_ID=77 --env SLURM_JOB_USER=mine --env BASH_ENV=mine";
    assert_eq!(site.sh(run, "echo task >> calls; exit 3").code, 3);
    wait_for_calls(&site, &["prolog 1", "task", "epilog 1 3:0"]);
    let all = read(&site, "epilog.env");
    let uid = format!("SLURM_JOB_UID={}", rustix::process::geteuid().as_raw());
    for line in ["SLURM_JOB_GPUS=g0", "SLURM_JOB_EXIT_CODE=768", &uid] {
        assert!(all.lines().any(|it| it == line), "{all}");
    }
    assert!(!all.contains("=mine"), "{all}");
}

#[test]
fn containers_have_hooks() {
    let mut site = Site::new();
    let Some(containerd) = site.start_with_containers(Release::Packaged) else {
        return;
    };
    site.daemon("n1").stop();
    start_agent(
        &mut site,
        &["--containers", &containerd.socket().display().to_string()],
    );
    assert_eq!(
        site.sh(&format!("run --cpus=0.1 --image {IMAGE}"), "exit 3")
            .code,
        3
    );
    wait_for_calls(&site, &["prolog 1", "epilog 1 3:0"]);
}

#[test]
fn prolog_blames_job_first() {
    let mut site = cluster(&[]);
    create(&site, "prolog.fail");
    let job = submit(&site, "");
    site.wait_for_reason(&job, "the job is held");
    site.wait_for_reason(&job, "for job 1 failed (exit status: 4): no scratch");
    site.wait_for_node("n1", "ready");

    let other = ["submit", "--cpus=0.1", "--", "true"];
    command::run(&site, &other, &[("USER", "other")]).done();
    let reason = "for job 2 failed (exit status: 4): no scratch";
    wait_for_deactivation(&site, reason);
    site.start_agent("n2", SHARE);
    site.mete(&["batch", "release", &job]).done();
    site.wait_for_job(&job, "state", "COMPLETED");
    assert!(read(&site, "calls").starts_with("prolog 1\nepilog 1\n"));
    assert!(show(&site, &job).to_string().contains("PREPARE_FAILED"));

    site.daemon("n2").stop();
    site.restart("n1");
    wait_for_deactivation(&site, reason);
    remove(&site, "prolog.fail");
    site.mete(&["node", "reactivate", &site.node("n1")]).done();
    site.cli("run --cpus=0.1 -- true").done();
}

#[test]
fn epilog_timeout_keeps_result() {
    let site = cluster(&["--hook-timeout=3s"]);
    create(&site, "epilog.hang");
    site.wait_for_job(&submit(&site, ""), "state", "COMPLETED");
    wait_for_deactivation(&site, "timed out after 3s");
    wait_for_exit(&read(&site, "epilog.pid"));
    assert_eq!(site.cli("status --check").code, 9);
}

#[test]
fn unreported_failure_survives_restart() {
    let mut site = cluster(&[]);
    let job = start_job(&site, &[]);
    site.kill("master");
    create(&site, "epilog.fail");
    create(&site, "end");
    until("only the failure to remain", || {
        let files = std::fs::read_dir(site.path("n1/hooks")).expect("a directory");
        let names: Vec<_> = files.flatten().map(|it| it.file_name()).collect();
        holds(names == ["failure"], || format!("{names:?}"))
    });
    site.restart("n1");
    site.restart("master");
    wait_for_deactivation(&site, "no scratch");
    site.wait_for_job(&job, "state", "COMPLETED");
}

#[test]
fn epilog_holds_resources() {
    let site = cluster(&["--device=gpu=g0"]);
    create(&site, "epilog.hang");
    submit(&site, "--gpus=1");
    wait_for_calls(&site, &["prolog 1", "task", "epilog 1 0:0"]);
    let next = submit(&site, "--gpus=1");
    site.wait_for_reason(&next, "NO_CAPACITY");
    remove(&site, "epilog.hang");
    site.wait_for_job(&next, "state", "COMPLETED");
}

#[test]
fn epilog_survives_agent_crashes() {
    let mut site = cluster(&[]);
    let job = start_job(&site, &[]);
    site.kill("n1");
    create(&site, "epilog.hang");
    create(&site, "end");
    let lock = std::fs::File::open(site.path("work/lock")).expect("the job's lock");
    until("the task to end", || {
        lock.try_lock().map_err(|it| it.to_string())
    });
    site.restart("n1");
    wait_for_calls(&site, &["prolog 1", "epilog 1 0:0"]);

    let orphan = read(&site, "epilog.pid");
    site.kill("n1");
    site.restart("n1");
    wait_for_calls(&site, &["prolog 1", "epilog 1 0:0", "epilog 1 0:0"]);
    wait_for_exit(&orphan);
    remove(&site, "epilog.hang");
    finish_job(&site, &job, 1);
}

#[test]
fn interrupted_prolog_gets_epilog() {
    let mut site = cluster(&[]);
    create(&site, "prolog.hang");
    let job = submit(&site, "");
    wait_for_calls(&site, &["prolog 1"]);
    site.restart("n1");
    wait_for_calls(&site, &["prolog 1", "epilog 1", "prolog 1"]);

    site.mete(&["batch", "cancel", &job]).done();
    // The master shows this phase before the agent has received the kill.
    until("the agent to stop the run", || {
        let ledger = site.cli("agent show n1");
        holds(ledger.stdout.to_lowercase().contains("finishing"), || {
            ledger.to_string()
        })
    });
    remove(&site, "prolog.hang");
    site.wait_for_job(&job, "state", "CANCELLED");
    wait_for_calls(&site, &["prolog 1", "epilog 1", "prolog 1", "epilog 1"]);
}

#[test]
fn check_finds_missing_hook() {
    let site = Site::with_master();
    let check = agent_check(&site, &["--containers=off", "--epilog", &site.arg("none")]);
    assert_fails(&check, "epilog", "not an executable file");
}

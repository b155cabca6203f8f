//! How running jobs end: signals, out-of-memory kills and changed time limits, for processes,
//! reused executors and containers.

use mete_test_support::containers::{IMAGE, Release};

use crate::support::{Site, holds, until, wait_for_file};

/// The flags of each way to run a job.
type Modes = Vec<Vec<String>>;

fn modes(flags: &[&str]) -> Modes {
    let words = |line: &&str| line.split_whitespace().map(str::to_owned).collect();
    flags.iter().map(words).collect()
}

/// Runs a test with containers that see the directory `work` where processes do.
fn with_containers(test: fn(&Site, Modes)) {
    let mut site = Site::new();
    let Some(_containerd) = site.start_with_containers(Release::Packaged) else {
        return;
    };
    let work = site.arg("work");
    let flags = format!("--image={IMAGE} --mount={work} --chdir={work}");
    test(&site, modes(&[&flags]));
}

fn submit(site: &Site, mode: &[String], flag: &str, script: &str) -> String {
    let mut args = vec!["submit", "--cpus=0.1", flag];
    args.extend(mode.iter().map(String::as_str));
    args.extend(["--", "sh", "-c", script]);
    site.mete(&args).done()
}

/// Waits for a job to end, and returns its state and the output of `show`.
fn wait_for_end(site: &Site, job: &str) -> (String, String) {
    until("the job to end", || {
        let shown = site.json(&["batch", "show", job]);
        let state = shown.texts("state").concat();
        holds(!matches!(&*state, "PENDING" | "RUNNING"), || state.clone())?;
        Ok((state, shown.0.to_string()))
    })
}

/// The child needs more time than leftover processes get, and its parent shell has no trap.
fn check_child_grace(site: &Site, modes: Modes) {
    for (number, mode) in modes.iter().enumerate() {
        let script = format!(
            "sh -c 'trap \"sleep 3; : > saved{number}; exit\" TERM; : > ready{number}
                while :; do sleep 0.05; done'; exit"
        );
        let job = submit(site, mode, "--time=1h", &script);
        wait_for_file(&site.path(&format!("work/ready{number}")));
        site.mete(&["batch", "cancel", &job, "--yes"]).done();
        assert_eq!(wait_for_end(site, &job).0, "CANCELLED");
        assert!(
            site.path(&format!("work/saved{number}")).exists(),
            "{mode:?}"
        );
    }
}

#[test]
fn process_child_gets_full_grace() {
    check_child_grace(&Site::cluster(), modes(&["", "--reuse=1"]));
}

#[test]
fn container_child_gets_full_grace() {
    with_containers(check_child_grace);
}

#[test]
fn stopped_executor_requeues_element() {
    let site = Site::cluster();
    let script = "[ -e saved ] && exec touch resumed
        trap 'touch saved; exit 0' TERM; touch ready; while :; do sleep 0.05; done";
    let job = submit(&site, &[], "--reuse=1", script);
    wait_for_file(&site.path("work/ready"));
    let tasks = site.json(&["task", "list"]);
    site.mete(&["task", "kill", &tasks.texts("name").concat(), "--yes"])
        .done();
    assert_eq!(wait_for_end(&site, &job).0, "COMPLETED");
    assert!(site.path("work/resumed").exists());
}

#[test]
fn session_cancel_signals_other_process_groups() {
    let site = Site::cluster();
    let program = r#"echo '{"ready":true}'; read task
        setsid sh -c 'trap "touch saved; exit" TERM; touch ready; while :; do sleep 0.05; done' &
        wait"#;
    let start = ["batch", "session", "start", "s", "--max=1", "--cpus=0.1"];
    let session = site.mete(&[&start[..], &["--", "sh", "-c", program]].concat());
    std::fs::write(site.path("work/tasks.jsonl"), "1\n").expect("a file");
    let job = site.mete(&["submit", "--session", &session.done(), "tasks.jsonl"]);
    let job = job.done();
    wait_for_file(&site.path("work/ready"));
    site.mete(&["batch", "cancel", &job, "--yes"]).done();
    assert_eq!(wait_for_end(&site, &job).0, "CANCELLED");
    assert!(site.path("work/saved").exists());
}

#[test]
fn requeue_from_trap_survives_restart() {
    let mut site = Site::cluster();
    let script = "[ -e requeued ] && exit 0
        trap '$METE_PROGRAM batch requeue $METE_JOB && touch requeued; sleep 5; exit' TERM
        while :; do sleep 0.05; done";
    let job = submit(&site, &[], "--time=5s", script);
    wait_for_file(&site.path("work/requeued"));
    site.restart("batch");
    site.wait_for_batch();
    assert_eq!(wait_for_end(&site, &job).0, "COMPLETED");
}

/// `tail` keeps its endless line in memory. The shell exits 0 a little later, as after more work.
const OUT_OF_MEMORY: &str = "tail /dev/zero | cat; sleep 1; exit 0";

fn check_child_oom(site: &Site, modes: Modes) {
    for mode in &modes {
        let job = submit(site, mode, "--memory=32MiB", OUT_OF_MEMORY);
        let (state, shown) = wait_for_end(site, &job);
        assert_eq!(state, "OUT_OF_MEMORY", "{mode:?}: {shown}");
        assert_ne!(site.mete(&["batch", "wait", &job]).code, 0);
    }
}

#[test]
fn process_child_oom_fails_job() {
    if !rustix::process::geteuid().is_root() {
        return mete_test_support::skip("memory limits need root");
    }
    let site = Site::cluster();
    check_child_oom(&site, modes(&["", "--gang=2 --launcher"]));

    // Only the element that lost a process fails, though all share a cgroup.
    let script = format!("[ $METE_INDEX = 1 ] || exit 0; {OUT_OF_MEMORY}");
    let reuse = modes(&["--reuse=1 --array=0-2"]).concat();
    let job = submit(&site, &reuse, "--memory=32MiB", &script);
    let (state, shown) = wait_for_end(&site, &job);
    assert_eq!(state, "OUT_OF_MEMORY", "{shown}");
    assert!(shown.contains("\"completed\":2"), "{shown}");
}

#[test]
fn container_child_oom_fails_job() {
    with_containers(check_child_oom);
}

/// A job holds 600 MiB of the node's 1,024, and one without a request takes the rest. Returns the
/// number of the first one's attempts and the exit codes of its `dd`.
fn run_beside_hog(site: &Site, mode: &[String], first: &str) -> (usize, String) {
    let script = format!(
        "echo >> attempts; {first}
        {{ dd if=/dev/zero bs=600M count=1; echo $? >> codes; }} | {{
            dd bs=1 count=1; : > ready; until [ -e end ]; do sleep 0.05; done; cat; }} > /dev/null"
    );
    let careful = submit(site, mode, "--memory=800MiB", &script);
    wait_for_file(&site.path("work/ready"));
    let hog = "exec dd if=/dev/zero of=/dev/null bs=1100M count=1";
    // Some hosts limit an agent's containers and processes separately.
    let mut hog_mode = mode.to_vec();
    hog_mode.retain(|flag| !flag.starts_with("--reuse"));
    let (state, shown) = wait_for_end(site, &submit(site, &hog_mode, "--name=hog", hog));
    let is_blamed = state == "FAILED" && shown.contains("NODE_OUT_OF_MEMORY");
    assert!(is_blamed, "{mode:?}: {shown}");
    std::fs::write(site.path("work/end"), "").expect("a file");
    let (state, shown) = wait_for_end(site, &careful);
    assert_eq!(state, "COMPLETED", "{mode:?}: {shown}");
    let [attempts, codes, ..] = ["attempts", "codes", "ready", "end"].map(|name| {
        let path = site.path(&format!("work/{name}"));
        let text = std::fs::read_to_string(&path).expect("a file");
        std::fs::remove_file(path).expect("ours");
        text
    });
    (attempts.len(), codes)
}

#[test]
fn job_within_its_request_is_killed_last() {
    with_containers(|site, containers| {
        for mode in [modes(&[""]), containers].concat() {
            let (_, codes) = run_beside_hog(site, &mode, "");
            assert!(codes.starts_with("0\n"), "{mode:?}: {codes}");
        }
    });
}

#[test]
fn job_killed_for_anothers_memory_is_requeued() {
    with_containers(|site, containers| {
        for mode in [modes(&["", "--reuse=1"]), containers].concat() {
            let volunteer = "echo 1000 > /proc/self/oom_score_adj";
            let (attempts, _) = run_beside_hog(site, &mode, volunteer);
            assert!(attempts > 1, "{mode:?}");
        }
    });
}

fn check_limit_change(site: &Site, modes: Modes) {
    let mut jobs = Vec::new();
    for (number, mode) in modes.iter().enumerate() {
        let script = format!(": > ready{number}; exec sleep 1000");
        let job = submit(site, mode, "--time=15s", &script);
        wait_for_file(&site.path(&format!("work/ready{number}")));
        site.mete(&["batch", "set", &job, "--time=1h"]).done();
        jobs.push(job);
    }
    // It starts last and has the old limit, so afterwards that has passed for all.
    let clock = submit(site, &[], "--time=17s", "exec sleep 1000");
    assert_eq!(wait_for_end(site, &clock).0, "TIMEOUT");
    for job in &jobs {
        let shown = site.json(&["batch", "show", job]);
        assert_eq!(shown.texts("state"), ["RUNNING"], "{}", shown.0);
        assert!(!shown.0.to_string().contains("TIME_LIMIT"), "{}", shown.0);
        site.mete(&["batch", "set", job, "--time=2s"]).done();
    }
    for job in &jobs {
        let (state, shown) = wait_for_end(site, job);
        assert_eq!(state, "TIMEOUT", "{shown}");
        assert!(shown.contains("limit of 2s"), "{shown}");
    }
}

#[test]
fn new_time_limit_reaches_processes() {
    check_limit_change(&Site::cluster(), modes(&["", "--reuse=1", "--gang=2"]));
}

#[test]
fn new_time_limit_reaches_containers() {
    with_containers(check_limit_change);
}

/// The job and the test take turns, through the files that the job creates.
fn check_notices(site: &Site, modes: Modes) {
    let script = r#"left() { read at cause <"$1" && echo $(((at - $(date +%s) + 600) / 3600)) $cause; }
        await() { until [ "$(left "$1")" = "$2" ]; do sleep 0.1; done; }
        [ "$(left $METE_DEADLINE_FILE)" = 1 ] || exit 1; : > started
        await $METE_DEADLINE_FILE 3; await $METE_RECLAIM_FILE '2 DRAIN'; : > notified
        await $METE_RECLAIM_FILE ''"#;
    let job = submit(site, &modes.concat(), "--time=1h", script);
    wait_for_file(&site.path("work/started"));
    let node = site.json(&["node", "list"]).texts("name").concat();
    site.mete(&["batch", "set", &job, "--time=3h"]).done();
    site.mete(&["node", "drain", &node, "--deadline=2h"]).done();
    wait_for_file(&site.path("work/notified"));
    site.mete(&["node", "drain", &node, "--cancel"]).done();
    assert_eq!(wait_for_end(site, &job).0, "COMPLETED");
}

#[test]
fn notices_reach_containers() {
    with_containers(check_notices);
}

#[test]
fn forecast_uses_new_time_limit() {
    let site = Site::with_agents(&["n1"], &["--share=100m,512MiB"]);
    let job = submit(&site, &[], "--time=10m", "touch ready; exec sleep 1000");
    wait_for_file(&site.path("work/ready"));
    site.mete(&["batch", "set", &job, "--time=50m"]).done();
    let next = submit(&site, &[], "--time=10m", "true");
    site.wait_for_reason(&next, "expected start in 49m");
}

#[test]
fn undeliverable_time_limit_fails() {
    let mut site = Site::cluster();
    let job = submit(&site, &[], "--time=1h", "touch ready; exec sleep 1000");
    wait_for_file(&site.path("work/ready"));
    site.kill("n1");
    let output = site.mete(&["batch", "set", &job, "--time=2h"]);
    assert_ne!(output.code, 0, "{output}");
    output.stderr_has("not confirmed for 1 of the running elements");
}

#[test]
fn commands_follow_agent_port_change() {
    let mut site = Site::cluster();
    let script = "trap 'exit 0' USR1; touch ready; while :; do sleep 0.05; done";
    let job = submit(&site, &[], "--time=1h", script);
    wait_for_file(&site.path("work/ready"));
    site.restart("n1");
    site.wait_for_agent("n1");
    site.mete(&["batch", "set", &job, "--time=2h"]).done();
    site.mete(&["batch", "exec", &job, "--", "true"]).done();
    site.mete(&["batch", "signal", "USR1", &job]).done();
    assert_eq!(wait_for_end(&site, &job).0, "COMPLETED");
}

#[test]
fn warning_signal_follows_new_time_limit() {
    let mut site = Site::cluster();
    let script = "trap 'exit 0' USR1; touch ready; while :; do sleep 0.05; done";
    let warned = modes(&["--signal=USR1@1h"]).concat();
    let job = submit(&site, &warned, "--time=5h", script);
    wait_for_file(&site.path("work/ready"));
    site.mete(&["batch", "set", &job, "--time=1h10s"]).done();
    site.restart("batch");
    site.wait_for_batch();
    assert_eq!(wait_for_end(&site, &job).0, "COMPLETED");
}

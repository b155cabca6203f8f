//! Suspension as a way to preempt, on real daemons.

use crate::support::trio::Trio;
use crate::support::{Site, holds, until, wait_for_file};

/// Sums squares until `end` exists, and writes how far it has come.
const COMPUTATION: &str = r#"echo $METE_ATTEMPT >> starts; ln -s "$METE_DEADLINE_FILE" deadline
i=0 sum=0
until [ -e end ]; do i=$((i + 1)); sum=$((sum + i * i)); echo $i >> progress; sleep 0.02; done
echo $i $sum > result"#;

/// Fails if the computation goes on while it runs.
const OWNER: &str = r#"before=$(wc -l < progress); touch "begun$1"
until [ -e "leave$1" ]; do sleep 0.05; done; [ "$before" = "$(wc -l < progress)" ]"#;

/// Gives `service` a guarantee, which the jobs of `batch` borrow.
pub(crate) fn lend_to_batch(site: &mut Site, guarantee: &str) {
    site.cli(&format!(
        "quota set service --guarantee={guarantee} --grace=1s"
    ))
    .done();
    site.spawn(
        "batch",
        &["batch", "start", "--role=batch", "--role=service"],
    );
    site.wait_for_batch();
}

pub(crate) fn read(site: &Site, name: &str) -> String {
    std::fs::read_to_string(site.path("work").join(name)).unwrap_or_default()
}

pub(crate) fn touch(site: &Site, name: &str) {
    std::fs::write(site.path("work").join(name), "").expect("a file");
}

fn compute(site: &mut Site) -> String {
    site.start_agent("n1", &["--share", "1,512MiB"]);
    lend_to_batch(site, "cpu=1");
    let job = site
        .sh("submit --cpus=1 --memory=256MiB --time=1h", COMPUTATION)
        .done();
    site.wait_for_job(&job, "running", 1);
    wait_for_progress(site);
    job
}

fn wait_for_progress(site: &Site) {
    let before = read(site, "progress").len();
    until("the computation to go on", || {
        holds(read(site, "progress").len() > before + 20, String::new)
    });
}

fn start_owner(site: &Site, turn: u32, memory: &str) -> String {
    let script = OWNER.replace("$1", &turn.to_string());
    let job = site
        .sh(
            &format!("submit --role=service --cpus=0.5 --memory={memory}"),
            &script,
        )
        .done();
    wait_for_file(&site.path(&format!("work/begun{turn}")));
    job
}

#[test]
fn computation_survives_three_suspensions() {
    let mut trio = Trio::start(false);
    let job = compute(&mut trio.site);
    let deadline = |site: &Site| {
        read(site, "deadline")
            .trim()
            .parse::<u64>()
            .expect("a time")
    };
    let end_time = |site: &Site| site.cli("slurm squeue -h -O endtime").done();
    let (first_deadline, first_end) = (deadline(&trio.site), end_time(&trio.site));
    for turn in 0..3 {
        let owner = start_owner(&trio.site, turn, "64MiB");
        match turn {
            0 => {
                trio.site.restart("n1");
                trio.site.wait_for_agent("n1");
            }
            1 => {
                let leader = trio.wait_for_leader();
                trio.kill(leader);
                trio.wait_for_leader_but(leader);
                trio.restart(leader);
            }
            _ => trio.site.restart("batch"),
        }
        trio.site.wait_for_batch();
        let site = &trio.site;
        site.wait_for_job(&job, "suspended", 1);
        site.wait_for_reason(&job, "SUSPENDED");
        for line in [
            "ps --state=suspended",
            "task list --state=suspended",
            "slurm squeue -O state",
        ] {
            assert!(site.cli(line).done().contains("SUSPENDED"), "{line}");
        }
        assert_eq!(site.json(&["ps", "--state=suspended"]).one()["job"], *job);
        let status = site.json(&["status"]);
        let tasks = &status.one()["tasks"];
        assert!(tasks["suspended"] == 1 && tasks["running"] == 1, "{tasks}");
        let record = site.cli("slurm scontrol show job 1").done();
        assert!(record.contains("SuspendTime=2"), "{record}");
        let held = &site.json(&["task", "show", &job]).one()["resources"].clone();
        assert!(
            held["cpu_milli"] == 0 && held["memory_bytes"] == 256 << 20,
            "{held}"
        );
        site.mete(&["batch", "exec", &job, "--", "true"])
            .stderr_has("suspended");
        touch(site, &format!("leave{turn}"));
        site.mete(&["batch", "wait", &owner]).done();
        site.wait_for_job(&job, "suspended", 0);
        wait_for_progress(site);
    }
    let site = &trio.site;
    let paused = site.json(&["task", "show", &job]).one()["earlier_suspended_ms"].as_u64();
    let (paused, gained) = (
        paused.expect("a length") / 1000,
        deadline(site) - first_deadline,
    );
    assert!(
        gained > 0 && gained <= paused + 2,
        "{gained} s for {paused} s"
    );
    assert!(end_time(site) > first_end, "{first_end}");
    touch(site, "end");
    site.mete(&["batch", "wait", &job]).done();
    let steps = read(site, "progress").lines().count();
    let sum = steps * (steps + 1) * (2 * steps + 1) / 6;
    assert_eq!(read(site, "result"), format!("{steps} {sum}\n"));
    assert_eq!(read(site, "starts"), "1\n");
}

#[test]
fn victim_is_requeued_for_its_memory() {
    let mut site = Site::with_master();
    let job = compute(&mut site);
    start_owner(&site, 0, "400MiB");
    site.wait_for_job(&job, "state", "PENDING");
    touch(&site, "leave0");
    until("a second attempt", || {
        holds(read(&site, "starts") == "1\n2\n", String::new)
    });
}

#[test]
fn suspended_job_can_be_cancelled() {
    let mut site = Site::with_master();
    let job = compute(&mut site);
    start_owner(&site, 0, "64MiB");
    site.mete(&["batch", "cancel", &job]).done();
    site.wait_for_job(&job, "state", "CANCELLED");
    assert_eq!(site.json(&["task", "show", &job]).one()["exit_signal"], 15);
}

#[test]
fn job_of_an_attached_client_is_ended() {
    let mut site = Site::with_master();
    site.start_agent("n1", &["--share", "1,512MiB"]);
    lend_to_batch(&mut site, "cpu=1");
    std::thread::scope(|scope| {
        let run = scope.spawn(|| site.sh("run --cpus=1", "touch progress; sleep 1000"));
        wait_for_file(&site.path("work/progress"));
        start_owner(&site, 0, "64MiB");
        run.join().expect("an answer").stderr_has("was preempted");
    });
}

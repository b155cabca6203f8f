//! `run` and `logs` deliver a job's output, or say that it is missing and fail.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use mete_test_support::wait::{holds, until};
use mete_test_support::{SmallDisk, skip};
use rustix::process::Signal;

use crate::support::daemon::program_of;
use crate::support::reap::entries;
use crate::support::{CLIENT, Site};

#[test]
fn only_the_attached_client_waits_for_an_agent() {
    let mut site = Site::with_master();
    site.start_batch();
    site.spawn("client", &["run", "--cpus=0.1", "--", "echo", "hello"]);
    site.wait_for_log("client", "waits");
    // The client sees the end only when the agent's port is closed.
    site.signal("client", Signal::STOP);
    site.start_agent("n1", &[]);
    site.mete(&["batch", "wait", "1"]).done();
    site.kill("n1");
    site.signal("client", Signal::CONT);

    site.wait_for_log("client", "its node is unreachable");
    for command in [&["logs", "1"][..], &["logs", "-f", "1"]] {
        site.mete(command).refused(4, "UNREACHABLE");
    }

    site.restart("n1");
    site.wait_for_agent("n1");
    assert!(site.daemon("client").exits(0).ends_with("hello\n"));
    assert_eq!(site.mete(&["logs", "1"]).done(), "hello");
}

/// The files of this name anywhere below `directory`.
fn find(directory: PathBuf, name: &str) -> Vec<PathBuf> {
    if directory.ends_with(name) && directory.is_file() {
        return vec![directory];
    }
    let below = entries(&directory).into_iter();
    below.flat_map(|entry| find(entry, name)).collect()
}

#[test]
fn truncated_log_is_an_error() {
    let site = Site::cluster();
    let run = |command: &[&str]| {
        let job = site
            .mete(&[&["submit", "--cpus=0.1", "--"], command].concat())
            .done();
        site.mete(&["batch", "wait", &job]).done();
        job
    };
    let (verbose, quiet) = (run(&["echo", "hello"]), run(&["true"]));
    // Data that was never synced is gone after a power cut, but its files usually remain.
    let lose = |name: &str| {
        let files = find(site.path("n1/tasks"), name);
        assert_eq!(files.len(), 2, "{files:?}");
        files
            .iter()
            .for_each(|file| std::fs::write(file, "").expect("it is writable"));
    };

    lose("log");
    site.mete(&["logs", &verbose]).refused(1, "LOG_INCOMPLETE");
    assert_eq!(site.mete(&["logs", &quiet]).done(), "");
    lose("end");
    site.mete(&["logs", &verbose]).refused(1, "LOG_INCOMPLETE");
}

/// `mete run` of a script, with stdout in a pipe that only the test reads.
fn run_into_pipe(site: &Site, script: &str) -> Child {
    let mut command = program_of(site, CLIENT);
    command.args(["run", "--cpus=0.1", "--", "sh", "-c", script]);
    let stderr = File::create(site.path("client.err")).expect("a file");
    let command = command.stdout(Stdio::piped()).stderr(stderr);
    command.spawn().expect("it starts")
}

/// Waits until the only log on the node has grown past a size, and returns its size.
fn wait_for_output(site: &Site, beyond: u64) -> u64 {
    until("output on the node", || {
        let logs = find(site.path("n1/tasks"), "log");
        let size = logs.first().and_then(|it| it.metadata().ok());
        let size = size.map_or(0, |it| it.len());
        holds(size > beyond, || size.to_string()).map(|()| size)
    })
}

#[test]
fn slow_reader_gets_every_byte() {
    let mut site = Site::with_master();
    // The output is twice the size of the node's disk.
    let Some(_disk) = SmallDisk::mount(&site.path("n1"), 100 << 10) else {
        return;
    };
    site.start_agent("n1", &["--containers=off"]);
    site.start_batch();
    let mut client = run_into_pipe(&site, "seq -f %09999.0f 20000");
    let stdout = BufReader::new(client.stdout.take().expect("a pipe"));
    let mut lines = stdout.lines().map(|line| line.expect("text"));
    let mut read = |numbers: RangeInclusive<u32>| {
        for number in numbers {
            assert!(lines.next() == Some(format!("{number:09999}")), "{number}");
        }
    };

    wait_for_output(&site, 16 << 20);
    for (daemon, part) in [("n1", 1..=5000), ("master", 5001..=10_000)] {
        site.kill(daemon);
        site.restart(daemon);
        read(part);
    }
    site.wait_for_job("sh-1", "state", "RUNNING");
    assert!(wait_for_output(&site, 0) < 130_000_000, "the job waits");
    read(10_001..=20_000);

    assert_eq!(lines.next(), None);
    let errors = std::fs::read_to_string(site.path("client.err"));
    assert!(client.wait().expect("it ends").success(), "{errors:?}");
    site.mete(&["logs", "1"])
        .refused(1, "LOG_INCOMPLETE")
        .stderr_has("output is missing here");
    let last = site.mete(&["logs", "--tail=1", "1"]).done();
    assert_eq!(last.parse(), Ok(20_000));
}

#[test]
fn attached_job_outlasts_a_full_disk() {
    let mut site = Site::with_master();
    let Some(disk) = SmallDisk::mount(&site.path("n1"), 100 << 10) else {
        return;
    };
    site.start_agent("n1", &["--containers=off"]);
    site.start_batch();
    let script = "echo 0; until [ -e go ]; do sleep 0.1; done; seq 5000; echo $$ >pid";
    let client = run_into_pipe(&site, script);
    wait_for_output(&site, 0);
    let filler = disk.path().join("filler");
    std::fs::write(&filler, vec![0; 101 << 20]).expect_err("less room than that");
    std::fs::write(site.path("work/go"), "").expect("writable");
    until("the command to end", || {
        let pid = std::fs::read_to_string(site.path("work/pid")).unwrap_or_default();
        let is_gone = !Path::new("/proc").join(pid.trim()).exists();
        holds(pid.ends_with('\n') && is_gone, || pid)
    });

    std::fs::remove_file(filler).expect("there");

    let output = client.wait_with_output().expect("it ends");
    assert!(output.status.success());
    assert_eq!(output.stdout.lines().count(), 5001);
}

#[test]
fn node_keeps_all_output() {
    let site = Site::cluster();
    site.sh("submit --cpus=0.1 --wait", "seq -f %09999.0f 8000")
        .done();
    assert_eq!(site.mete(&["logs", "1"]).done().len(), 80_000_000 - 1);
}

#[test]
fn closed_pipe_cancels_the_job() {
    let site = Site::cluster();
    let mut client = run_into_pipe(&site, "while echo y; do sleep 0.1; done");
    drop(client.stdout.take());
    site.wait_for_job("sh-1", "state", "CANCELLED");
    assert_eq!(client.wait().expect("it ends").code(), Some(143));
}

#[test]
fn long_lines_of_elements_stay_whole() {
    let site = Site::cluster();
    let output = site
        .sh("run --cpus=0.1 --array=0-1", "seq -f %0299999.0f 3")
        .done();
    assert_eq!(output.lines().count(), 6);
}

/// Prints its attempt, and ends only in a later one.
const ATTEMPTS: &str = "echo attempt $METE_ATTEMPT; [ $METE_ATTEMPT -gt 1 ] || sleep 600";

/// Evicts the job of a new client once it has printed something. Returns what the client printed.
fn evict_client(site: &mut Site, flags: &[&str], code: i32) -> String {
    let args = [&["run", "--cpus=0.1"], flags, &["--", "sh", "-c", ATTEMPTS]];
    site.spawn("client", &args.concat());
    site.wait_for_log("client", "attempt 1");
    let drain = format!("node drain {}", site.node("n1"));
    site.cli(&format!("{drain} --deadline 1s --wait")).done();
    site.cli(&format!("{drain} --cancel")).done();
    site.daemon("client").exits(code)
}

#[test]
fn attached_job_runs_once() {
    let log = evict_client(&mut Site::cluster(), &[], 143);
    assert!(
        log.contains("EVICTED") && !log.contains("attempt 2"),
        "{log}"
    );
}

#[test]
fn attached_job_runs_again_on_request() {
    let log = evict_client(&mut Site::cluster(), &["--requeue"], 0);
    assert!(
        log.ends_with("runs again: attempt 2 --\nattempt 2\n"),
        "{log}"
    );
}

#[test]
fn requeue_by_hand_fails_the_client() {
    let mut site = Site::cluster();
    site.spawn("client", &["run", "--cpus=0.1", "--", "sh", "-c", ATTEMPTS]);
    site.wait_for_log("client", "attempt 1");
    site.cli("requeue 1").done();
    let log = site.daemon("client").exits(125);
    assert!(
        log.contains("was requeued") && !log.contains("attempt 2"),
        "{log}"
    );
}

#[test]
fn only_the_first_attempt_empties_a_file() {
    let site = Site::cluster();
    let script = "echo $METE_INDEX.$METE_ATTEMPT; [ $METE_ATTEMPT = 2 ]";
    for (flags, file, expected) in [
        ("--out=one", "one", ".1 .2"),
        ("--array=0-1 --out=own%a", "own1", "1.1 1.2"),
        ("--array=0-1 --reuse=1 --out=reused%a", "reused1", "1.1 1.2"),
        ("--array=0-1 --out=all", "all", "0.1 0.2 1.1 1.2 old"),
    ] {
        let path = site.path("work").join(file);
        std::fs::write(&path, "old\n").expect("writable");
        let submit = format!("submit --cpus=0.1 --retries=1 --wait {flags}");
        site.sh(&submit, script).done();
        let text = std::fs::read_to_string(path).expect("output");
        let mut lines = Vec::from_iter(text.lines());
        lines.sort_unstable();
        assert_eq!(lines.join(" "), expected, "{flags}");
    }
}

#[test]
fn private_tmp_is_kept() {
    let site = Site::dev(&[]);
    if !site.may_mount() {
        return skip("a private /tmp needs root");
    }
    for (job, script, is_kept) in [("1", "true", false), ("2", "echo 42 >/tmp/result", true)] {
        site.sh("run --cpus=0.1", script).done();
        let shown = site.mete(&["show", job]).done();
        assert_eq!(shown.contains("its /tmp was moved to"), is_kept, "{shown}");
    }
    let [result] = &find(site.root().to_owned(), "result")[..] else {
        panic!("one result");
    };
    assert_eq!(std::fs::read_to_string(result).expect("readable"), "42\n");
    let directory = result.parent().expect("a directory").to_string_lossy();
    assert!(site.mete(&["show", "2"]).done().contains(&*directory));
}

#[test]
fn own_failures_differ_from_the_jobs_codes() {
    let site = Site::cluster();
    assert_eq!(site.sh("submit --cpus=0.1 --wait", "exit 3").code, 3);
    assert_eq!(site.cli("wait 1").code, 3);
    for line in [
        "wait 9",
        "logs -f --exit-code 9",
        "submit --wait --after 9 true",
    ] {
        assert_eq!(site.cli(line).code, 125, "{line}");
    }
    site.cli("submit --hold true").done();
    site.cli("wait 2 --timeout 1s").refused(7, "TIMED_OUT");
}

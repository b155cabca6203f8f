//! Invalid input gives a clear error with a next step, and never a panic or data loss.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::{Site, holds, until, within};
use mete_test_support::SmallDisk;

#[test]
fn typos_get_suggestions() {
    let site = Site::new();
    let cases: [(&[&str], &str); 9] = [
        (&["node", "list", "--stat", "ready"], "--state"),
        (&["node", "list", "--state", "redy"], "ready"),
        (&["task", "list", "--state", "runing"], "running"),
        (&["noed", "list"], "node"),
        (&["node", "lst"], "list"),
        (&["node", "list", "-o", "jsn"], "json"),
        (&["submit", "--cpu", "1", "--", "true"], "--cpus"),
        (&["run", "--memry", "1MiB", "--", "true"], "--memory"),
        (&["batch", "submt", "--", "true"], "submit"),
    ];
    for (args, word) in cases {
        let answer = site.mete(args);
        answer.refused(2, "USAGE").stderr_has(word);
        assert!(
            answer.stdout.is_empty(),
            "an error goes to stderr: {answer}"
        );
    }
}

#[test]
fn invalid_quantities_are_refused_locally() {
    let mut site = Site::new();
    // Nothing listens there, so sending a request would fail with another code.
    site.set_address("127.0.0.1:1");
    let refused: [(&[&str], &str); 18] = [
        (&["--cpus", "-1"], "such as 2, 0.5 or 500m"),
        (&["--memory", "-1GiB"], "at most 8PiB"),
        (&["--memory", "9PiB"], "at most 8PiB"),
        (&["--retries", "-1"], "-1"),
        (&["--time", "0s"], "at least 1ms"),
        (&["--timeout", "0s"], "at least 1ms"),
        (&["--timeout", "-5s"], "30s"),
        (&["--watch=0.01"], "0.1 seconds"),
        (&["--cpus", "0.0001"], "below 0.001"),
        (&["--cpus", "99999999999999999999"], "cpus"),
        (&["--cpus=-1"], "cpus"),
        (&["--cpus", "nan"], "cpus"),
        (&["--memory", "12XB"], "memory"),
        (&["--memory", "100000EiB"], "memory"),
        (&["--memory", "64"], "memory"),
        (&["--gpus", "1.5"], "gpus"),
        (&["--time", "soon"], "time"),
        (&["--env", "NOVALUE"], "NAME=VALUE"),
    ];
    for (flags, text) in refused {
        let answer = site.mete(&[&["submit"], flags, &["--", "true"]].concat());
        answer.refused(2, "USAGE").stderr_has(text);
    }
}

#[test]
fn job_file_errors_name_line() {
    let mut site = Site::new();
    site.set_address("127.0.0.1:1");
    let file = site.arg("work/job.toml");
    let write = |text: &str| std::fs::write(&file, text).expect("a file");
    write("name = \"train\"\n[run]\ncommand = [\"true\"]\n[task]\ncpuss = 2\n");
    let unknown = site.mete(&["submit", &file]);
    unknown
        .refused(2, "USAGE")
        .stderr_has("job.toml, line 5")
        .stderr_has("did you mean 'cpus'");
    write("name = \"train\"\n[run]\ncommand = [\"true\"\n");
    site.mete(&["submit", &file])
        .refused(2, "USAGE")
        .stderr_has("job.toml, line");
    write("[run]\ncommand = [\"true\"]\n[task]\ncpus = 0.0001\n");
    site.mete(&["submit", &file])
        .refused(2, "USAGE")
        .stderr_has("line 4")
        .stderr_has("below 0.001");
    write("[run]\ncommand = \"true\"\n");
    site.mete(&["submit", &file])
        .refused(2, "USAGE")
        .stderr_has("line 2");
    let missing = site.arg("work/none.toml");
    let answer = site.mete(&["submit", &missing]);
    assert!(
        answer.stderr.contains("none.toml") && answer.code != 0,
        "{answer}"
    );
}

#[test]
fn config_errors_name_line() {
    let site = Site::new();
    let text = "current = \"a\"\n[contexts.a]\nmaster = [\"127.0.0.1:1\"]\n";
    std::fs::write(site.path("config.toml"), text).expect("a file");
    for args in [["node", "list"], ["config", "validate"]] {
        site.mete(&args)
            .refused(2, "USAGE")
            .stderr_has("line 3")
            .stderr_has("did you mean 'masters'");
    }
}

#[test]
fn missing_cluster_is_explained() {
    let mut site = Site::new();
    site.mete(&["node", "list"])
        .refused(4, "NO_CONTEXT")
        .stderr_has("METE_MASTER")
        .stderr_has("mete dev");
    site.mete(&["--context", "prod", "node", "list"])
        .refused(4, "NO_CONTEXT")
        .stderr_has("prod");
    site.mete(&["--master", "nonsense", "node", "list"])
        .refused(2, "USAGE")
        .stderr_has("HOST:PORT");
    let closed = format!("127.0.0.1:{}", crate::support::free_port());
    site.set_address(&closed);
    site.mete(&["node", "list"])
        .refused(4, "UNREACHABLE")
        .stderr_has(&closed);
    let answer = site.mete(&["node", "list", "-o", "json"]);
    assert_eq!(answer.code, 4, "{answer}");
    let text = format!("{}{}", answer.stdout, answer.stderr);
    let error: serde_json::Value = serde_json::from_str(&text).expect("an error in JSON alone");
    assert_eq!(error["kind"], "Error", "{answer}");
    assert_eq!(error["error"]["code"], "UNREACHABLE", "{answer}");
    // Long-running commands wait for the masters instead. A failure of mete itself exits with 125.
    let answer = site.mete(&["run", "--timeout", "5s", "--", "true"]);
    assert_eq!(answer.code, 125, "{answer}");
}

#[test]
fn bad_listen_addresses_are_refused() {
    let mut site = Site::new();
    site.init_master();
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken
        .local_addr()
        .map(|address| (taken, address.to_string()));
    let (_held, taken) = taken.expect("its address");
    let (master, agent) = (site.arg("master"), site.arg("n1"));
    let daemons: [&[&str]; 4] = [
        &["dev", "--headless"],
        &["master", "start", "--state-dir", &master],
        &["agent", "start", "--state-dir", &agent],
        &["batch", "start"],
    ];
    for daemon in daemons {
        let answer = site.mete(&[daemon, &["--listen", &taken]].concat());
        answer.refused(1, "ADDRESS_IN_USE").stderr_has(&taken);
        let serves = ["listens on", "serves its node API"];
        assert!(
            !serves.iter().any(|text| answer.stderr.contains(text)),
            "{answer}"
        );
        if daemon[0] == "master" {
            // Its first start makes the cluster open; on that address it would become secure.
            site.start_initialized_master();
            site.until_done(&["quota", "set", "batch"]);
            site.daemon("master").stop();
        }
        let answer = site.mete(&[daemon, &["--listen", "0.0.0.0:0"]].concat());
        answer.refused(1, "NOT_LOOPBACK").stderr_has("--insecure");
        let answer = site.mete(&[daemon, &["--listen", "nowhere"]].concat());
        answer.refused(2, "USAGE").stderr_has("nowhere");
    }
}

#[test]
fn missing_or_foreign_state_is_refused() {
    let mut site = Site::new();
    site.set_address("127.0.0.1:1");
    let none = site.arg("none");
    let start = |directory: &str| site.mete(&["master", "start", "--state-dir", directory]);
    let refused = start(&none);
    refused.refused(1, "STATE_DIRECTORY").stderr_has(&none);
    assert!(!refused.stderr.contains("listens on"), "{refused}");
    assert!(!Path::new(&none).exists(), "starting makes no directory");
    let foreign = site.arg("foreign");
    std::fs::create_dir(&foreign).expect("a directory");
    std::fs::write(site.path("foreign/thesis.tex"), "years of work").expect("a file");
    start(&foreign)
        .refused(1, "STATE_DIRECTORY")
        .stderr_has("thesis.tex");
    let init = site.mete(&["master", "init", "--state-dir", &foreign]);
    init.refused(1, "STATE_DIRECTORY").stderr_has("thesis.tex");
    let dev = ["dev", "--headless", "--listen", "127.0.0.1:0"];
    let dev = site.mete(&[&dev[..], &["--state-dir", &foreign]].concat());
    dev.refused(1, "STATE_DIRECTORY").stderr_has("thesis.tex");
    let entries = std::fs::read_dir(&foreign).expect("there").count();
    assert_eq!(entries, 1, "nothing was made beside it");
    let content = std::fs::read_to_string(site.path("foreign/thesis.tex"));
    assert_eq!(content.expect("still there"), "years of work");
    let file = site.arg("foreign/thesis.tex");
    start(&file).refused(1, "STATE_DIRECTORY");
    let agent = site.cli(&format!(
        "agent start --state-dir {file} --listen 127.0.0.1:0"
    ));
    agent.refused(1, "STATE_DIRECTORY").stderr_has("thesis.tex");
}

#[test]
fn locked_state_is_refused() {
    let mut site = Site::with_master();
    let master = site.arg("master");
    let init = site.mete(&["master", "init", "--state-dir", &master]);
    init.refused(1, "STATE_LOCKED").stderr_has(&master);
    let refused = site.cli(&format!(
        "master start --state-dir {master} --listen 127.0.0.1:0"
    ));
    refused.refused(1, "STATE_LOCKED").stderr_has(&master);
    assert!(!refused.stderr.contains("listens on"), "{refused}");
    site.start_agent("n1", &["--share", "500m,1GiB"]);
    let (state, run) = (site.arg("n1"), site.arg("run"));
    let other = format!("--run-dir {run} --name other --listen 127.0.0.1:0");
    let second = site.cli(&format!("agent start --state-dir {state} {other}"));
    second.refused(1, "STATE_LOCKED").stderr_has(&state);
    assert!(!second.stderr.contains("serves its node API"), "{second}");
    // The running daemons are unaffected.
    site.wait_for_node("n1", "ready");
    let start = format!("agent start --state-dir {master} {other} --share 1,1GiB");
    let agent = site.cli(&start);
    agent.refused(1, "STATE_DIRECTORY").stderr_has(&master);
    site.daemon("master").stop();
    let init = site.mete(&["master", "init", "--state-dir", &master]);
    init.refused(1, "STATE_DIRECTORY").stderr_has(&master);
}

#[test]
fn bad_agent_names_are_refused() {
    let mut site = Site::with_master();
    site.start_agent("n1", &["--share", "500m,1GiB"]);
    let taken = site.node("n1");
    let (state, run) = (site.arg("second"), site.arg("run-of-second"));
    let start = |name: &str| {
        let flags = [
            "--listen",
            "127.0.0.1:0",
            "--share",
            "500m,1GiB",
            "--name",
            name,
        ];
        let args = ["agent", "start", "--state-dir", &state, "--run-dir", &run];
        site.mete(&[&args[..], &flags].concat())
    };
    for (name, rule) in [
        ("a b", "white space"),
        ("rack/1", "no '/'"),
        ("", "1 to 253"),
        (&"n".repeat(254), "1 to 253"),
    ] {
        start(name)
            .refused(2, "USAGE")
            .stderr_has("--name")
            .stderr_has(rule);
    }
    assert!(!site.path("second").exists(), "nothing was made for it");

    let answer = start(&taken);
    answer
        .refused(6, "IN_USE")
        .stderr_has(&format!("'{taken}'"));
    answer.stderr_has("give this node another name with --name");
    assert!(answer.stderr.contains("rejected this agent"), "{answer}");
    // The first agent is unaffected.
    site.wait_for_node("n1", "ready");
    assert!(site.path("n1").join("registered").exists());
    assert!(!site.path("second").join("registered").exists());
}

#[test]
fn share_cannot_exceed_machine() {
    let mut site = Site::new();
    site.set_address("127.0.0.1:1");
    let (state, run) = (site.arg("n1"), site.arg("run"));
    let start = ["agent", "start", "--state-dir", &state, "--run-dir", &run];
    for (flags, word) in [
        (["--share", "100000,1GiB"], "milli-CPUs"),
        (["--share", "1,100000GiB"], "memory"),
    ] {
        let answer = site.mete(&[&start[..], &["--listen", "127.0.0.1:0"], &flags].concat());
        answer.refused(1, "PART_TAKEN").stderr_has(word);
    }
    let answer = site.mete(&[&start[..], &["--cpus", "9000", "--memory", "1GiB"]].concat());
    assert!(
        answer.code != 0 && answer.stderr.contains("9000"),
        "{answer}"
    );
    let answer = site.mete(&[&start[..], &["--cpus", "0"]].concat());
    answer.refused(2, "USAGE").stderr_has("--memory");
    let answer = site.mete(&[&start[..], &["--share", "0,0"]].concat());
    answer.refused(2, "USAGE").stderr_has("10m,64MiB");
}

#[test]
fn unknown_and_ambiguous_names_differ() {
    let site = Site::dev(&["--nodes", "0", "--fake", "2"]);
    for args in [
        ["batch", "show", "nope-1"],
        ["node", "show", "nope"],
        ["framework", "show", "nope"],
        ["task", "show", "nope"],
        ["why", "job", "nope-1"],
        ["why", "node", "nope"],
        ["batch", "cancel", "nope-1"],
        ["task", "kill", "nope"],
        ["quota", "rm", "nope"],
        ["offer", "rescind", "o-1-99"],
    ] {
        let answer = site.mete(&[&args[..], &["--yes"]].concat());
        answer.refused(3, "NOT_FOUND").stderr_has(args[2]);
    }
    let answer = site.mete(&["node", "show", "f0000"]);
    answer
        .refused(2, "AMBIGUOUS")
        .stderr_has("f00001")
        .stderr_has("f00002");
    let answer = site.mete(&["submit", "--role", "nope", "--", "true"]);
    answer
        .refused(2, "INVALID")
        .stderr_has("nope")
        .stderr_has("batch");
    for array in ["9-0", "0-99999999999", "a", "0-4:0", "0-99999999"] {
        let answer = site.mete(&["submit", "--array", array, "--", "true"]);
        answer.refused(2, "INVALID").stderr_has(array);
    }
    site.mete(&["quota", "rm", "batch", "--yes"])
        .refused(6, "IN_USE");
    // A job that fits no node either waits with a reason or is refused at once.
    let huge = site.mete(&["submit", "--cpus", "5000", "--name", "huge", "--", "true"]);
    if huge.code == 0 {
        let why = until("huge to be judged", || {
            let why = site.mete(&["why", "job", huge.stdout.trim()]).done();
            holds(!why.contains("NOT_DECIDED"), || why.clone()).map(|()| why)
        });
        assert!(why.contains("INFEASIBLE"), "{why}");
    } else {
        huge.refused(8, "INFEASIBLE");
    }
}

/// The contents of all files in a tree, except locks.
fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(folder).expect("a directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            all.extend(files(&path));
        } else if entry.file_name() != "lock" {
            all.insert(path.clone(), std::fs::read(&path).expect("a file"));
        }
    }
    all
}

#[test]
fn stdout_failure_reports_outcome() {
    let site = Site::dev(&["--nodes", "1"]);
    let full = |args: &[&str]| {
        let full = std::fs::OpenOptions::new().write(true).open("/dev/full");
        crate::support::command::run_to(&site, args, &[], Some(full.expect("the kernel has it")))
    };
    full(&["submit", "--name", "kept", "--cpus", "0.1", "--", "true"])
        .refused(1, "FILE")
        .stderr_has("job kept-1 was submitted anyway");
    site.mete(&["batch", "wait", "kept-1"]).done();
    full(&["run", "--cpus", "0.1", "--", "echo", "hi"])
        .refused(125, "FILE")
        .stderr_has("is COMPLETED");
    let failed = full(&["run", "--cpus", "0.1", "--", "sh", "-c", "echo hi; exit 9"]);
    assert_eq!(failed.code, 9, "{failed}");
}

#[test]
fn damaged_store_is_left_untouched() {
    let mut site = Site::with_master();
    for number in 0..40 {
        site.mete(&["quota", "set", &format!("team{number}"), "--weight", "2"])
            .done();
    }
    site.daemon("master").stop();
    let good = files(&site.path("master"));
    // Corrupt every copy, since the store could recover from an intact one.
    let mut touched = 0;
    for (path, bytes) in &good {
        let mut damaged = bytes.clone();
        for offset in 0..bytes.len().saturating_sub(5) {
            if bytes[offset..].starts_with(b"team7") {
                damaged[offset] ^= 0x5a;
                touched += 1;
            }
        }
        if damaged != *bytes {
            std::fs::write(path, &damaged).expect("written");
        }
    }
    assert!(touched > 0, "what was set is in no file");
    let before = files(&site.path("master"));
    let (state, listen) = (site.arg("master"), site.address().to_owned());
    let answer = site.cli(&format!(
        "master start --state-dir {state} --listen {listen}"
    ));
    answer.refused(1, "STORE_DAMAGED").stderr_has(&state);
    for (path, bytes) in files(&site.path("master")) {
        if let Some(before) = before.get(&path) {
            assert!(*before == bytes, "{} was changed", path.display());
        }
    }
    // Restoring the bytes restores the state.
    for (path, bytes) in &good {
        std::fs::write(path, bytes).expect("written");
    }
    site.restart("master");
    site.wait_for_master();
    let tree = site.json(&["quota", "tree"]);
    assert!(tree.0.to_string().contains("team39"), "{}", tree.0);
}

#[test]
fn agent_starts_with_damaged_checkpoint() {
    let mut site = Site::with_master();
    site.start_agent("n1", &[]);
    site.daemon("n1").stop();
    for (path, mut bytes) in files(&site.path("n1")) {
        let is_log = path.to_string_lossy().contains("checkpoint") && bytes.len() > 16;
        if is_log {
            let end = bytes.len();
            bytes.truncate(end - 7);
            std::fs::write(&path, bytes).expect("written");
        }
    }
    site.restart("n1");
    site.wait_for_agent("n1");
    site.wait_for_node("n1", "ready");
}

/// Moves a state directory to a small disk. `None` if the test is skipped.
fn small_disk(site: &Site, name: &str, mib: u32) -> Option<SmallDisk> {
    let path = site.path("disk");
    let disk = SmallDisk::mount(&path, mib << 10)?;
    let state = path.join("state");
    std::fs::create_dir(&state).expect("a directory");
    std::os::unix::fs::symlink(state, site.path(name)).expect("a link");
    Some(disk)
}

#[test]
fn master_survives_full_disk() {
    let mut site = Site::new();
    let Some(disk) = small_disk(&site, "master", 220) else {
        return;
    };
    site.start_master();
    disk.take_all_but(0, "filler");
    let refused = within(Duration::from_secs(20), "a change to be refused", || {
        let answer = site.mete(&["quota", "set", "later"]);
        holds(answer.code != 0, || answer.to_string()).map(|()| answer)
    });
    refused.refused(1, "DISK_FULL");
    site.daemon("master").alive().expect("it goes on");
    let roles = site.json(&["quota", "tree"]).0.to_string();
    assert!(roles.contains("batch"), "reading goes on: {roles}");
    // A start on a full disk frees the reserve, or at worst fails with `DISK_FULL`.
    site.kill("master");
    let state = site.arg("master");
    site.restart("master");
    let end = until("it to lead or to say why not", || {
        let daemon = site.daemon("master");
        if let Some(status) = daemon.status() {
            return Ok(Some((status, daemon.log())));
        }
        let answer = site.mete(&["status", "--timeout", "2s"]);
        holds(answer.code == 0, || answer.to_string()).map(|()| None)
    });
    if let Some((status, log)) = end {
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(
            log.contains("error[DISK_FULL]") && !log.contains("panicked"),
            "{log}"
        );
        assert!(log.contains(&state), "{log}");
    }
    disk.give_back("filler");
    if site.daemon("master").status().is_some() {
        site.restart("master");
    }
    site.wait_for_master();
    site.until_done(&["quota", "set", "later"]);
}

#[test]
fn agent_survives_full_disk() {
    let mut site = Site::new();
    let Some(disk) = small_disk(&site, "n1", 160) else {
        return;
    };
    site.start_master();
    site.start_agent("n1", &[]);
    site.start_batch();
    let old = site
        .cli("submit --name old --cpus 0.1 -- sleep 1000")
        .done();
    site.wait_for_job(&old, "state", "RUNNING");
    disk.take_all_but(0, "filler");
    site.wait_for_node("n1", "unhealthy");
    let waiting = site.cli("submit --name no --cpus 0.1 -- true").done();
    site.wait_for_reason(&waiting, "is full");
    assert_eq!(site.job(&old)["state"], "RUNNING", "it is untouched");
    site.daemon("n1").alive().expect("the agent goes on");
    disk.give_back("filler");
    let answer = site.until_done(&["run", "--cpus", "0.1", "--", "echo", "again"]);
    assert_eq!(answer.done(), "again");
    assert_eq!(site.job(&old)["state"], "RUNNING", "it is untouched");
}

#[test]
fn submit_on_full_disk_is_refused() {
    let mut site = Site::new();
    let Some(disk) = small_disk(&site, "master", 220) else {
        return;
    };
    site.start_master();
    site.start_agent("n1", &[]);
    site.start_batch();
    let submit = |site: &Site, name: &str| {
        site.mete(&["submit", "--name", name, "--cpus", "0.1", "--", "true"])
    };
    let first = submit(&site, "before").done();
    site.wait_for_job(&first, "state", "COMPLETED");
    disk.take_all_but(0, "filler");
    let started = Instant::now();
    let refused = submit(&site, "full");
    refused
        .refused(1, "DISK_FULL")
        .stderr_has("free space there");
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(25), "told after {elapsed:?}");
    let jobs = |site: &Site| {
        let list = site.json(&["batch", "list", "-A"]);
        let names = list.texts("job").into_iter().map(str::to_owned);
        names.collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(jobs(&site), [first.clone()].into());
    disk.give_back("filler");
    let second = until("a job to be taken again", || {
        let answer = submit(&site, "after");
        holds(answer.code == 0, || answer.to_string()).map(|()| answer.done())
    });
    site.wait_for_job(&second, "state", "COMPLETED");
    // A restarted framework finds no other jobs either.
    site.kill("batch");
    site.restart("batch");
    site.wait_for_batch();
    assert_eq!(jobs(&site), [first, second].into());
}

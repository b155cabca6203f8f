//! A new user's first steps: `mete dev`, `mete run`, listings, help and `mete demo`.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::support::reap::{alive_since, entries, processes_of};
use crate::support::{Site, holds, until};
use mete_sdk::Code;
use rustix::process::Signal;
use serde_json::Value;

/// Runs a command with `mete run` and small resources.
fn run(site: &Site, command: &[&str]) -> crate::support::command::Answer {
    site.mete(
        &[
            &["run", "--cpus", "0.1", "--memory", "32MiB", "--"],
            command,
        ]
        .concat(),
    )
}

fn plain_outputs(site: &Site) {
    let hello = run(site, &["sh", "-c", "echo hello; exit 7"]);
    assert_eq!(
        (hello.code, hello.stdout.as_str()),
        (7, "hello\n"),
        "{hello}"
    );
    let script = "echo out; echo err >&2; echo more; printf 'no newline'";
    let apart = run(site, &["sh", "-c", script]);
    assert_eq!(
        (apart.code, apart.stdout.as_str()),
        (0, "out\nmore\nno newline"),
        "{apart}"
    );
    assert!(apart.stderr.lines().any(|line| line == "err"), "{apart}");
    // Arguments pass unchanged, stdin is empty, and `METE_TASK` is set.
    let script = "cat; for word in \"$@\"; do echo \"<$word>\"; done; echo $METE_TASK";
    let words = run(
        site,
        &[
            "sh",
            "-c",
            script,
            "sh",
            "--cpus",
            "two words",
            "$HOME",
            "*",
            "",
        ],
    );
    assert_eq!(words.code, 0, "{words}");
    let lines: Vec<&str> = words.stdout.lines().collect();
    assert_eq!(
        lines[..5],
        ["<--cpus>", "<two words>", "<$HOME>", "<*>", "<>"],
        "{words}"
    );
    assert!(!lines[5].is_empty(), "{words}");
    let script = "i=0; while [ $i -lt 5000 ]; do echo line $i; i=$((i+1)); done";
    let many = run(site, &["sh", "-c", script]);
    assert_eq!(many.code, 0, "{many}");
    let wanted: String = (0..5_000)
        .map(|number| format!("line {number}\n"))
        .collect();
    assert!(
        many.stdout == wanted,
        "{} bytes of {}",
        many.stdout.len(),
        wanted.len()
    );
}

fn exit_codes(site: &Site) {
    let plain = site.arg("work/plain");
    std::fs::write(&plain, "#!/bin/sh\necho never\n").expect("a file");
    std::fs::set_permissions(&plain, PermissionsExt::from_mode(0o644)).expect("a mode");
    let exit_codes: [(&[&str], i32); 5] = [
        (&["false"], 1),
        (&[&plain], 126),
        (&["no-such-command-anywhere"], 127),
        (&["sh", "-c", "kill -9 $$"], 128 + 9),
        (&["sh", "-c", "kill -15 $$"], 128 + 15),
    ];
    for (command, code) in exit_codes {
        let answer = run(site, command);
        assert_eq!(answer.code, code, "{answer}");
        assert!(answer.stdout.is_empty(), "{answer}");
    }
    for (program, code) in [(plain.as_str(), 126), ("no-such-command-anywhere", 127)] {
        let job = site
            .cli(&format!("submit -q --cpus 0.1 -- {program}"))
            .done();
        for line in [
            format!("wait {job}"),
            format!("submit --wait --cpus 0.1 -- {program}"),
            format!("run --array 0-1 --cpus 0.1 -- {program}"),
        ] {
            let answer = site.cli(&line);
            assert_eq!(answer.code, code, "{line}: {answer}");
        }
    }
    let json = site.sh("run -o json --cpus 0.1", "echo hi; exit 3");
    assert_eq!(json.code, 3, "{json}");
    let end = crate::support::command::Envelope::read(&json).one().clone();
    assert_eq!(
        (&end["exit_code"], &end["exit_by"]),
        (&Value::from(3), &Value::from("COMMAND"))
    );
    assert!(json.stderr.lines().any(|line| line == "hi"), "{json}");
}

/// The retry must follow after a second, not after an idle framework's one-minute poll.
fn retries(site: &Site) {
    let started = std::time::Instant::now();
    let run = "run --retries 1 --cpus 0.1 --memory 32MiB";
    let answer = site.sh(run, "echo once; exit 5");
    assert_eq!(answer.code, 5, "{answer}");
    assert_eq!(answer.stdout.matches("once").count(), 2, "{answer}");
    let elapsed = started.elapsed();
    let limit = std::time::Duration::from_secs(30);
    assert!(elapsed < limit, "the second try ended after {elapsed:?}");
}

#[test]
fn run_returns_output_and_exit_code() {
    let mut site = Site::dev(&[]);
    let log = site.daemon("dev").log();
    let line = log
        .lines()
        .find(|line| line.contains("DevReady"))
        .expect("one line of JSON");
    let ready: Value = serde_json::from_str(line).expect("JSON");
    assert!(
        ready["ready_ms"].as_u64().is_some_and(|ms| ms > 0),
        "{ready}"
    );
    assert!(
        !site.path("config.toml").exists(),
        "--headless leaves the contexts alone"
    );
    plain_outputs(&site);
    exit_codes(&site);
    retries(&site);
}

#[test]
fn dev_cluster_runs_without_root() {
    if !rustix::process::geteuid().is_root() {
        return mete_test_support::skip("an ordinary user beside root; all else is without root");
    }
    // Both use the same node names, so root's files and cgroups must not conflict.
    let of_root = Site::dev(&[]);
    let site = Site::dev_as_nobody();
    let answer = run(&site, &["sh", "-c", "id -u; echo hello; exit 7"]);
    assert_eq!(
        (answer.code, answer.stdout.as_str()),
        (7, "65534\nhello\n"),
        "{answer}"
    );
    let level =
        |site: &Site| site.json(&["node", "show", "n1"]).one()["enforcement"]["cpu"].clone();
    assert_eq!(
        level(&site),
        "ACCOUNTED_ONLY",
        "what cannot be enforced is said"
    );
    let hog = "dd if=/dev/zero bs=200M count=1 | sleep 1000";
    let answer = site.sh("run --memory 50MiB", hog);
    let is_ended = answer.code == 137 && answer.stderr.contains("OUT_OF_MEMORY");
    assert!(is_ended, "{answer}");
    assert_eq!(run(&of_root, &["id", "-u"]).done(), "0");
}

/// One listing in every format: the same rows, the same names.
fn listing(site: &Site, args: &[&str], kind: &str, field: &str, names: &[&str]) {
    let json = site.json(args);
    assert_eq!(json.kind(), kind, "{args:?}");
    for name in names {
        json.find(field, name)
            .unwrap_or_else(|why| panic!("{args:?}: {why}"));
    }
    let lines = |format: &str| site.mete(&[args, &["-o", format]].concat()).done();
    let (table, wide) = (lines("table"), lines("wide"));
    assert!(!table.contains('\u{1b}'), "no colour in a pipe: {table}");
    let yaml = lines("yaml");
    assert!(yaml.contains("schema: mete.cli/v1"), "{yaml}");
    let picked = site.json(&[args, &["--fields", field]].concat());
    for item in picked.items() {
        assert!(
            item.as_object().is_some_and(|item| item.len() == 1),
            "only {field}: {item}"
        );
    }
    // Offers change between two queries.
    if names.is_empty() {
        return;
    }
    for item in json.items() {
        let name = item[field].as_str().expect("a name");
        let shown = name.rsplit('/').next().unwrap_or(name);
        assert!(
            table.contains(shown) && wide.contains(shown),
            "{name} in {table} {wide}"
        );
    }
    let quiet = site.mete(&[args, &["-q"]].concat()).done();
    assert_eq!(
        quiet.lines().count(),
        json.items().len(),
        "{args:?} -q: {quiet}"
    );
    let one_each = lines("jsonl");
    assert_eq!(
        one_each.lines().count(),
        json.items().len(),
        "{args:?} -o jsonl"
    );
    for line in one_each.lines() {
        let _item: Value = serde_json::from_str(line).expect("JSON on each line");
    }
}

fn sums(site: &Site) {
    let status = site.json(&["status"]).one().clone();
    let nodes = site.json(&["node", "list"]);
    assert_eq!(
        status["nodes"]["ready"].as_u64(),
        u64::try_from(nodes.items().len()).ok()
    );
    let each = nodes
        .items()
        .iter()
        .filter_map(|node| node["total"]["cpu_milli"].as_u64());
    assert_eq!(status["total"]["cpu_milli"], each.sum::<u64>(), "{status}");
    let screen = site.mete(&["status"]).done();
    assert!(
        screen.contains(status["cluster_id"].as_str().expect("an id")),
        "{screen}"
    );
    assert!(screen.contains("3 ready"), "{screen}");
    assert!(screen.contains("open: nothing is encrypted"), "{screen}");
    assert_eq!(status["secure"], false, "{status}");
}

fn reasons(site: &Site, subjects: &[(&str, &str)]) {
    for (kind, name) in subjects {
        let why = site.json(&["why", kind, name]).one().clone();
        let first = why["reasons"][0]["code"].as_str();
        let first = first.unwrap_or_else(|| panic!("no reason: {why}"));
        assert!(first.parse::<Code>().is_ok(), "{first} is a code: {why}");
        let text = site.mete(&["why", kind, name]).done();
        let title = why["title"].as_str().expect("a title");
        let begins = title.split_whitespace().next().expect("a word");
        assert!(
            text.contains(begins) && text.contains("LAYER"),
            "{begins} in {text}"
        );
    }
}

fn events(site: &Site) {
    let events = site.json(&["events", "--since", "1h"]);
    assert!(!events.items().is_empty(), "something happened");
    let text = site.mete(&["events", "--since", "1h"]).done();
    assert!(text.lines().count() >= events.items().len(), "{text}");
    let revisions: Vec<u64> = events
        .items()
        .iter()
        .filter_map(|event| event["revision"].as_u64())
        .collect();
    assert_eq!(
        revisions.len(),
        events.items().len(),
        "every event has its revision"
    );
    assert!(revisions.is_sorted(), "in order: {revisions:?}");
}

#[test]
fn listings_agree_across_formats() {
    let site = Site::dev(&["--nodes", "1", "--fake", "2", "--role", "render"]);
    let running = site
        .cli("submit --name calm --cpus 0.1 -- sleep 1000")
        .done();
    let huge = site
        .cli("submit --name huge --cpus 15 --array 0-9 -- sleep 1000")
        .done();
    until("one to run and one to wait", || {
        let jobs = site.json(&["batch", "list", "-A"]);
        let (running, huge) = (jobs.find("job", &running)?, jobs.find("job", &huge)?);
        let ok = running["state"] == "RUNNING" && huge["pending"] != 0;
        holds(ok, || jobs.0.to_string())
    });
    // Arguments, envelope kind, the field that names a row, and the expected names.
    let listings: [(&[&str], &str, &str, &[&str]); 7] = [
        (
            &["node", "list"],
            "NodeList",
            "name",
            &["n1", "f00001", "f00002"],
        ),
        (&["framework", "list"], "FrameworkList", "name", &["batch"]),
        (&["task", "list"], "TaskList", "task", &[&running]),
        (&["batch", "list"], "JobList", "job", &[&running, &huge]),
        (&["ps", "-A"], "JobList", "job", &[&running, &huge]),
        (
            &["quota", "tree"],
            "RoleList",
            "path",
            &["batch", "service", "dev", "render"],
        ),
        (&["offer", "list"], "OfferList", "id", &[]),
    ];
    for (args, kind, field, names) in listings {
        listing(&site, args, kind, field, names);
    }
    sums(&site);
    reasons(
        &site,
        &[
            ("job", &huge),
            ("job", &running),
            ("node", "n1"),
            ("framework", "batch"),
            ("role", "batch"),
            ("task", &running),
        ],
    );
    events(&site);
}

#[test]
fn fake_nodes_take_labels() {
    let flags = [
        "--nodes=0",
        "--fake=3",
        "--fake-label=zone=a",
        "--fake-rack-size=2",
    ];
    let site = Site::dev(&flags);
    let nodes = site.json(&["node", "list"]);
    for (name, rack) in [("f00001", "r1"), ("f00002", "r1"), ("f00003", "r2")] {
        let labels = &nodes.find("name", name).expect("a node")["labels"];
        assert_eq!(labels["zone"], "a");
        assert_eq!(labels["rack"], rack);
    }
}

#[test]
fn unique_prefix_selects_object() {
    let site = Site::dev(&["--nodes", "1", "--fake", "1"]);
    let job = site
        .cli("submit --name prefixed --cpus 0.1 -- sleep 1000")
        .done();
    until("it to run", || {
        let tasks = site.json(&["task", "list", "--state", "running"]);
        holds(tasks.items().len() == 1, || tasks.0.to_string())
    });
    assert_eq!(
        site.json(&["batch", "show", "pref"]).one()["job"],
        job.as_str()
    );
    assert_eq!(
        site.json(&["task", "show", "pref"]).one()["task"],
        job.as_str()
    );
    // Long enough not to match the other node's random id by chance.
    assert_eq!(
        site.json(&["node", "show", "f0000"]).one()["name"],
        "f00001"
    );
    assert_eq!(
        site.json(&["framework", "show", "bat"]).one()["name"],
        "batch"
    );
    let id = site.json(&["framework", "list"]).items()[0]["id"]
        .as_str()
        .expect("id")
        .to_owned();
    assert_eq!(
        site.json(&["framework", "show", &id[..8]]).one()["id"],
        id.as_str()
    );
    site.mete(&["task", "kill", "pref", "--yes"]).done();
    let waited = site.mete(&["wait-is-no-command"]);
    waited.refused(2, "USAGE");
    let ended = site.mete(&["batch", "wait", "pref", "--timeout", "60s"]);
    assert_ne!(ended.code, 0, "it was killed: {ended}");
    assert_ne!(ended.code, 7, "it is over: {ended}");
}

#[test]
fn help_covers_codes_and_commands() {
    let site = Site::new();
    for code in Code::ALL {
        let page = site.mete(&["help", code.as_str()]).done();
        assert!(
            page.contains(code.as_str()) && page.lines().count() >= 3,
            "{code}: {page}"
        );
    }
    let codes = site.mete(&["help", "codes"]).done();
    let missing: Vec<_> = Code::ALL
        .iter()
        .filter(|code| !codes.contains(code.as_str()))
        .collect();
    assert!(missing.is_empty(), "{missing:?} in {codes}");
    assert!(
        site.mete(&["help", "batch", "run"])
            .done()
            .contains("METE_INDEX")
    );
    assert!(
        site.mete(&["--help"])
            .done()
            .contains("mete run echo hello")
    );
    let version = site.mete(&["version"]).done();
    assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");
    for shell in ["bash", "zsh", "fish"] {
        let script = site.mete(&["completion", shell]).done();
        assert!(
            script.contains("mete") && script.len() > 100,
            "{shell}: {script}"
        );
    }
    let man = site.arg("man");
    site.mete(&["man", &man]).done();
    let pages = std::fs::read_dir(&man)
        .expect("a directory")
        .flatten()
        .count();
    assert!(pages > 40, "{pages} pages");
    let page = std::fs::read_to_string(site.path("man/mete-batch-run.1")).expect("a page");
    assert!(page.contains(".TH"), "{page}");
}

/// Asserts that no process of the demo is left, and none of its files.
fn assert_demo_left_nothing(site: &Site) {
    let processes = processes_of(site.root());
    assert!(processes.is_empty(), "still running: {processes:?}");
    for directory in ["work", "tmp"] {
        let entries = std::fs::read_dir(site.path(directory)).expect("a directory");
        let files: Vec<PathBuf> = entries.flatten().map(|it| it.path()).collect();
        assert!(files.is_empty(), "left behind: {files:?}");
    }
}

#[test]
fn demo_succeeds() {
    let site = Site::new();
    std::fs::write(site.path("config.toml"), "not a configuration").expect("a file");
    let own_settings = [
        ("METE_CONTEXT", "absent"),
        ("METE_TASKS__VIEW", "invalid"),
        ("SBATCH_PARTITION", "absent"),
        ("SLURM_JOB_ID", "77"),
        ("SQUEUE_FORMAT", "%u"),
        ("TMPDIR", "../tmp"),
    ];
    let answer = crate::support::command::run(&site, &["demo"], &own_settings);

    let output = answer.done();
    let words: Vec<&str> = output.split_whitespace().collect();
    let text = words.join(" ");
    let mut rest = text.as_str();
    for part in [
        "$ mete quota set research --guarantee gpu=4",
        "$ sbatch --account=research --array=1-8 train.sh warning: the guarantee of role",
        "Submitted batch job 1",
        "research 4 8 4 0 - 0 borrows from product",
        "$ mete service start",
        "product 4 4 0 0 - 0 |- research 4 4 0 0 - 4",
        "$ squeue JOBID PARTITION",
        "$ mete why job 1 4 of 8 elements of train-1 wait",
        "QUOTA_BORROW_EXHAUSTED",
        "4 tasks preempted",
        "$ sacct",
        "restarts: 1 finished",
        "All checks passed",
    ] {
        let found = rest.split_once(part);
        rest = found.unwrap_or_else(|| panic!("no {part} in {answer}")).1;
    }
    assert_eq!(output.matches("COMPLETED").count(), 8, "{answer}");
    assert!(!answer.stderr.contains("error["), "{answer}");
    assert_demo_left_nothing(&site);
}

#[test]
fn interrupted_demo_can_run_again() {
    let mut site = Site::new();
    let state = site.arg("state");
    let kept = ["demo", "--nodes=1", "--state-dir", &state];
    // The tests may run under `nohup`.
    let prefix = ["env", "--default-signal=HUP"];
    site.set_prefix("demo", prefix.map(str::to_owned).into());
    for (command, signal) in [
        (&kept[..2], Signal::HUP),
        (&kept[..], Signal::INT),
        (&kept[..], Signal::KILL),
    ] {
        site.spawn("demo", &[command, &["--seconds=3600"]].concat());
        until("the demo to pause", || {
            let log = site.daemon("demo").alive()?;
            holds(log.contains("Pausing for 3600s"), || log.clone())
        });
        site.signal("demo", signal);
        let status = site.daemon("demo").wait();
        if signal != Signal::KILL {
            assert_eq!(status.code(), Some(130));
            assert_demo_left_nothing(&site);
        }
    }

    let answer = site.mete(&kept);
    assert!(answer.done().contains("All checks passed"), "{answer}");
    assert_demo_left_nothing(&site);
}

/// Starts and stops a dev cluster, and returns its state directory.
fn stopped_dev_cluster(site: &mut Site) -> String {
    let state = site.arg("state");
    let flags = ["--listen=127.0.0.1:0", "--headless", "--ready-json"];
    site.spawn(
        "dev",
        &[&["dev", "--nodes=0", "--state-dir", &state], &flags[..]].concat(),
    );
    until("the cluster to be ready", || {
        let log = site.daemon("dev").alive()?;
        holds(log.contains("DevReady"), || log.clone())
    });
    site.daemon("dev").stop();
    state
}

#[test]
fn demo_leaves_a_users_cluster_closed() {
    let mut site = Site::new();
    // A user may go on with the demo's cluster.
    std::fs::create_dir(site.path("state")).expect("a directory");
    std::fs::write(site.path("state/demo"), "").expect("a file");
    let state = stopped_dev_cluster(&mut site);
    let before = entries(&site.path("state/master"));

    let answer = site.mete(&["demo", "--state-dir", &state]);

    answer.stderr_has("holds another cluster");
    assert_eq!(answer.code, 0, "{answer}");
    assert!(site.path("state/demo-cluster/master").exists());
    assert_eq!(entries(&site.path("state/master")), before);
}

#[test]
fn dev_leaves_a_foreign_cluster_closed() {
    let mut site = Site::new();
    let state = stopped_dev_cluster(&mut site);
    let run = site.path("state/run");
    mete_agent::discover::separate::remove_runtime_directory_of(&site.path("state"))
        .expect("removed");
    let _may_be_absent = std::fs::remove_file(&run);
    std::os::unix::fs::symlink(site.path("work"), run).expect("a link");
    let before = entries(&site.path("state/master"));

    let answer = site.mete(&["dev", "--listen=127.0.0.1:0", "--state-dir", &state]);

    answer.stderr_has("not one of this user's runtime directories");
    assert_eq!(entries(&site.path("state/master")), before);
}

#[test]
fn dev_clusters_are_isolated() {
    let mut one = Site::dev(&["--nodes", "2"]);
    let other = Site::dev(&["--nodes", "2"]);
    let submit = |site: &Site| {
        let script = "echo $$ > pid; exec sleep 1000";
        site.sh("submit --name calm --cpus 0.1", script).done()
    };

    submit(&one);
    submit(&other);
    let (first, second) = (one.process("pid"), other.process("pid"));
    // Agents with the same name must not share cgroups, or they would overwrite each other's
    // limits.
    let (theirs, ours) = (cgroups(first.0), cgroups(second.0));
    if theirs.is_empty() || ours.is_empty() {
        mete_test_support::skip("control groups of two clusters: none can be written");
    }
    assert!(theirs.is_disjoint(&ours), "{theirs:?} {ours:?}");
    one.daemon("dev").stop();
    let leftover: Vec<_> = theirs.iter().filter(|path| path.exists()).collect();
    assert!(
        leftover.is_empty(),
        "groups of the stopped cluster: {leftover:?}"
    );
    assert_eq!(cgroups(second.0), ours, "those of the other are as before");
    // Without a state directory, no later cluster could adopt the task.
    until("the stopped cluster's task to be gone", || {
        holds(alive_since(first.0) != Some(first.1), || {
            format!("{} lives", first.0)
        })
    });
    assert_eq!(
        other.process("pid"),
        second,
        "the other cluster's task is untouched"
    );
    let answer = run(&other, &["echo", "fine"]);
    assert_eq!(answer.done(), "fine");
}

/// The cgroups `mete/<agent>` that contain a task's process, in all hierarchies.
fn cgroups(pid: u32) -> BTreeSet<PathBuf> {
    let own = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let agents: BTreeSet<&str> = own
        .lines()
        .filter_map(|line| line.split_once("/mete/")?.1.split('/').next())
        .collect();
    let hierarchies = std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten();
    let folders = hierarchies.flatten().map(|entry| entry.path());
    folders
        .chain([PathBuf::from("/sys/fs/cgroup")])
        .flat_map(|folder| {
            agents
                .iter()
                .map(move |agent| folder.join("mete").join(agent))
        })
        .filter(|path| path.is_dir())
        .collect()
}

/// A cluster's paths outside its directory: the tmpfs directory for run records, and its agents'
/// cgroups.
fn outside(home: &Path, tasks: &[(u32, u64)]) -> BTreeSet<PathBuf> {
    let records = std::fs::read_link(home.join("run"));
    assert!(
        records.iter().all(|records| records.is_dir()),
        "{records:?}"
    );
    let cgroups = tasks.iter().flat_map(|(pid, _)| cgroups(*pid));
    records.into_iter().chain(cgroups).collect()
}

/// The directories of dev clusters that keep no state.
fn homes(site: &Site) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(site.path("tmp")).expect("a directory");
    let entries = entries.flatten().map(|entry| entry.path());
    let named = |path: &PathBuf| path.to_string_lossy().contains("mete-dev-");
    entries.filter(named).collect()
}

#[test]
fn dev_cleans_up_only_dead_clusters() {
    let mut site = Site::dev(&["--nodes", "2"]);
    let script = "echo $$ >> pids; exec sleep 1000";
    let flags = [
        "submit", "--cpus", "0.1", "--array", "0-1", "--", "sh", "-c", script,
    ];
    let started = |site: &Site, count: usize| -> Vec<(u32, u64)> {
        until("the tasks to say their process ids", || {
            let text = std::fs::read_to_string(site.path("work/pids")).unwrap_or_default();
            let pids = text.lines().filter_map(|line| line.parse::<u32>().ok());
            let alive: Vec<_> = pids
                .map(|pid| site.host_pid(pid))
                .filter_map(|pid| alive_since(pid).map(|start_time| (pid, start_time)))
                .collect();
            holds(alive.len() == count, || text.clone()).map(|()| alive)
        })
    };
    site.mete(&flags).done();
    let dead = started(&site, 2);
    let [leftover] = homes(&site).try_into().expect("one directory");
    let outside = outside(&leftover, &dead);
    site.kill("dev");
    assert_eq!(started(&site, 2), dead, "tasks outlive a killed cluster");
    // Without a lock file, nothing proves that a directory's cluster is dead.
    let foreign = site.path("tmp/mete-dev-without-lock");
    std::fs::create_dir(&foreign).expect("a directory");
    site.spawn("second", &["dev", "--listen", "127.0.0.1:0", "--temporary"]);
    site.wait_for_log("second", "try: mete run");
    let log = site.daemon("second").log();
    let path = leftover.display().to_string();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains(&path)).collect();
    assert_eq!(lines.len(), 1, "said in one line: {log}");
    assert!(lines[0].contains("2 tasks ended"), "{log}");
    for (pid, start_time) in dead {
        assert_ne!(alive_since(pid), Some(start_time), "{pid} still runs");
    }
    assert!(!leftover.exists() && foreign.exists(), "{log}");
    let still: Vec<_> = outside.iter().filter(|path| path.exists()).collect();
    assert!(still.is_empty(), "{still:?}");
    // The second cluster is running, so a third has nothing to clean up.
    let [live] = {
        let mut all = homes(&site);
        all.retain(|path| *path != foreign);
        all.try_into().expect("one directory")
    };
    site.spawn(
        "third",
        &[
            "dev",
            "--listen",
            "127.0.0.1:0",
            "--nodes",
            "0",
            "--fake",
            "1",
        ],
    );
    site.wait_for_log("third", "frameworks batch");
    let log = site.daemon("third").log();
    assert!(!log.contains("cleaned up"), "{log}");
    assert!(live.exists(), "the second one's directory");
    site.daemon("second")
        .alive()
        .expect("the second one goes on");
}

#[test]
fn dev_state_survives_restart() {
    let mut site = Site::new();
    let state = site.arg("state");
    let listen = format!("127.0.0.1:{}", crate::support::free_port());
    let flags = [
        "dev",
        "--headless",
        "--ready-json",
        "--listen",
        &listen,
        "--state-dir",
        &state,
    ];
    site.spawn("dev", &flags);
    site.set_address(&listen);

    site.wait_for_log("dev", "DevReady");
    let script = "echo $$ > pid; exec sleep 1000";
    let job = site.sh("submit --name kept --cpus 0.1", script).done();
    let (pid, _) = site.process("pid");
    let before = alive_since(pid);
    assert!(before.is_some(), "it lives");
    for graceful in [true, false] {
        if graceful {
            site.daemon("dev").stop();
        } else {
            site.kill("dev");
        }
        site.restart("dev");
        site.wait_for_log("dev", "DevReady");
        assert_eq!(
            alive_since(pid),
            before,
            "the same process, stopped politely: {graceful}"
        );
        until("the job to run as before", || {
            let jobs = site.json(&["batch", "list", "-A"]);
            let row = jobs.find("job", &job)?;
            holds(row["state"] == "RUNNING" && row["running"] == 1, || {
                row.to_string()
            })
        });
    }
    site.mete(&["batch", "cancel", &job, "--yes"]).done();
    until("the task to be gone", || {
        holds(alive_since(pid) != before, || format!("{pid} lives"))
    });
}

#[test]
fn node_benchmark_reports_figures() {
    let site = Site::new();
    let flags = ["bench", "node", "--starts", "5", "--at-once", "8"];
    let table = site.mete(&flags);
    assert!(table.done().contains("durable_start_p99_ms  "), "{table}");

    let shown = site.json(&flags);

    let figures = shown.one();
    assert_eq!(
        (&figures["starts"], &figures["at_once"]),
        (&5.into(), &8.into())
    );
    let number = |name: &str| {
        let value = figures[name].as_f64();
        value.unwrap_or_else(|| panic!("{name} is a number: {figures}"))
    };
    for name in ["start_p50_ms", "tasks_per_s", "fit_us", "ratio_p50"] {
        assert!(number(name) > 0.0, "{name}: {figures}");
    }
    let overhead = number("start_p50_ms") - number("bare_fork_p50_ms");
    assert!((overhead - number("over_p50_ms")).abs() < 0.02, "{figures}");
    let durable = number("durable_start_p99_ms");
    assert!(durable >= number("start_p50_ms"), "{figures}");
    // Without runc, these fields hold the reason instead.
    for name in ["oci_p50_ms", "oci_tasks_per_s"] {
        let why = figures[name].as_str();
        assert!(
            why.is_some_and(|why| why.starts_with("not measured: ")) || number(name) > 0.0,
            "{name}: {figures}"
        );
    }

    let refused = site.mete(&["bench", "node", "--starts", "0"]);
    assert_eq!(refused.code, 2, "{refused}");
    refused.stderr_has("--starts");
}

#[test]
fn bench_is_found_on_the_path() {
    let site = Site::new();
    let built = std::path::Path::new(env!("CARGO_BIN_EXE_mete"));
    std::fs::copy(built, site.path("mete")).expect("a copy");
    let run = |path: &std::path::Path| {
        let mut command = std::process::Command::new(site.path("mete"));
        command.args(["bench", "allocator", "--agents=10"]);
        command.env("PATH", path).output().expect("it starts")
    };

    let missing = run(site.root());
    let error = String::from_utf8_lossy(&missing.stderr);
    assert!(!missing.status.success() && error.contains("cargo install"));
    assert!(run(&built.with_file_name("")).status.success());
}

#[test]
fn comparison_continues_after_failed_run() {
    let answer = Site::new().cli("bench compare /bin/false");
    assert_ne!(answer.code, 0, "{answer}");
    answer.stderr_has("printed no figures");
    assert!(answer.stdout.contains("agent_mib"), "{answer}");
}

#[test]
fn policy_benchmark_runs_beyond_default_queue_depth() {
    let report = Site::new().json(&["bench", "policy", "--users", "510", "--pairs", "1"]);
    assert_eq!(report.one()["jobs"], 1020);
}

#[test]
fn launch_benchmark_polls_web_page() {
    let line = "bench launches --agents 10 --tasks 100 --masters 1 --tabs 4";
    let report = Site::new().json(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(report.one()["tabs"], 4);
}

#[test]
fn interrupted_benchmark_stops_its_daemons() {
    let mut site = Site::new();
    site.spawn("bench", &["bench", "commit", "--seconds", "60"]);
    let wait_for_processes = |count: fn(usize) -> bool| {
        until("the benchmark's processes", || {
            let processes = processes_of(site.root());
            holds(count(processes.len()), || format!("{processes:?}"))
        });
    };
    // The benchmark and its three masters.
    wait_for_processes(|count| count >= 4);
    site.signal("bench", Signal::TERM);
    wait_for_processes(|count| count == 0);
    assert_eq!(site.daemon("bench").wait().code(), Some(1));
}

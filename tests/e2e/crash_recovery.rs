//! Crash recovery: after SIGKILL and a restart of any daemon, nothing is lost and nothing runs
//! twice.
//!
//! The master, the agent and the batch framework are separate processes. An array of 1,000 real
//! processes survives a crash of each, and long-running tasks keep their processes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::support::framework::{Raw, run, runtime};
use crate::support::reap::alive_since;
use crate::support::{Site, holds, until, wait_for_file};
use mete_sdk::{Claim, TaskPhase, TaskSpec};
use serde_json::Value;

const ELEMENTS: usize = 1_000;

/// Submits the array. Each element appends a line to one file and sleeps briefly.
fn submit_array(site: &Site) -> String {
    let script = "echo \"$METE_INDEX $METE_ATTEMPT $$\" >> lines; sleep 0.1; echo >> ended";
    let last = format!("0-{}", ELEMENTS - 1);
    let submit = format!("submit --name many --array {last} --cpus 0.02 --memory 16MiB");
    site.sh(&submit, script).done()
}

fn lines(site: &Site) -> Vec<String> {
    let text = std::fs::read_to_string(site.path("work/lines")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Waits until part of the array has run, and asserts that much of it remains.
fn wait_for_progress(site: &Site) {
    let done = until("some elements to be over", || {
        let done = lines(site).len();
        holds(done >= ELEMENTS / 5, || format!("{done} lines")).map(|()| done)
    });
    assert!(
        done < ELEMENTS * 4 / 5,
        "{done} of {ELEMENTS} are over: this is not the middle"
    );
}

/// Waits until every element that has started has also ended.
fn wait_for_started_elements(site: &Site) {
    until("the running elements to end", || {
        let ended = std::fs::read(site.path("work/ended"))
            .unwrap_or_default()
            .len();
        holds(ended == lines(site).len(), || format!("{ended} have ended"))
    });
}

/// Every element ran once, has one result, and nothing is left on the node.
fn check_results(site: &Site, array: &str) {
    let waited = site.mete(&["batch", "wait", array, "--timeout", "90s"]);
    assert_eq!(waited.code, 0, "{waited}");
    let row = site.job(array);
    assert_eq!(row["state"], "COMPLETED", "{row}");
    for (field, count) in [
        ("elements", ELEMENTS),
        ("completed", ELEMENTS),
        ("failed", 0),
    ] {
        assert_eq!(
            row[field].as_u64(),
            u64::try_from(count).ok(),
            "{field} of {row}"
        );
    }
    let mut seen: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for line in lines(site) {
        let index = line.split(' ').next().and_then(|index| index.parse().ok());
        seen.entry(index.unwrap_or_else(|| panic!("no index in '{line}'")))
            .or_default()
            .push(line);
    }
    let doubled: Vec<_> = seen.values().filter(|lines| lines.len() > 1).collect();
    assert!(
        doubled.is_empty(),
        "elements that ran more than once: {doubled:?}"
    );
    let lost: Vec<usize> = (0..ELEMENTS)
        .filter(|index| !seen.contains_key(index))
        .collect();
    assert!(lost.is_empty(), "elements that never ran: {lost:?}");
    until("the node to hold nothing", || {
        let nodes = site.json(&["node", "list"]);
        let node = nodes.find("name", &site.node("n1"))?;
        holds(
            node["granted"]["cpu_milli"] == 0 && node["tasks"] == 0,
            || node.to_string(),
        )
    });
}

#[test]
fn array_completes() {
    let site = Site::cluster();
    let array = submit_array(&site);
    check_results(&site, &array);
}

#[test]
fn array_survives_agent_crash() {
    let mut site = Site::cluster();
    let array = submit_array(&site);
    wait_for_progress(&site);
    site.kill("n1");
    wait_for_started_elements(&site);
    site.restart("n1");
    site.wait_for_agent("n1");
    check_results(&site, &array);
}

#[test]
fn array_survives_master_crash() {
    let mut site = Site::cluster();
    let array = submit_array(&site);
    wait_for_progress(&site);
    site.kill("master");
    wait_for_started_elements(&site);
    site.restart("master");
    site.wait_for_master();
    check_results(&site, &array);
}

#[test]
fn array_survives_framework_crash() {
    let mut site = Site::cluster();
    let array = submit_array(&site);
    wait_for_progress(&site);
    site.kill("batch");
    site.restart("batch");
    site.wait_for_batch();
    check_results(&site, &array);
}

#[test]
fn run_returns_code_after_framework_crash() {
    let mut site = Site::cluster();
    let script = format!("cd {}; touch begun; sleep 3; exit 9", site.arg("work"));
    site.spawn("run", &["run", "--cpus", "0.1", "--", "sh", "-c", &script]);
    wait_for_file(&site.path("work/begun"));
    site.kill("batch");
    site.restart("batch");
    let log = site.daemon("run").exits(9);
    assert!(!log.contains("error["), "{log}");
}

#[test]
fn logs_survive_agent_address_change() {
    let mut site = Site::cluster();
    let job = site
        .mete(&["submit", "--cpus", "0.1", "--", "echo", "kept"])
        .done();
    site.mete(&["batch", "wait", &job]).done();
    let address =
        |site: &Site| site.json(&["node", "show", "n1"]).one()["node_address"].to_string();
    let before = address(&site);
    site.kill("n1");
    site.restart("n1");
    site.wait_for_agent("n1");
    assert_ne!(address(&site), before, "it takes any free port");
    assert_eq!(site.mete(&["logs", &job]).done(), "kept");
}

fn element(site: &Site, name: &str) -> Value {
    site.json(&["batch", "show", name]).one()["elements_list"][0].clone()
}

#[test]
fn tasks_survive_agent_crash() {
    tasks_outlive_their_agent(|_site| ());
}

#[test]
fn tasks_survive_lost_checkpoint() {
    tasks_outlive_their_agent(|site| {
        let files = std::fs::read_dir(site.path("n1")).expect("readable");
        let files = files.flatten().map(|file| file.path());
        let is_checkpoint =
            |path: &std::path::Path| path.display().to_string().contains("/checkpoint");
        let lost: Vec<_> = files.filter(|path| is_checkpoint(path)).collect();
        assert!(!lost.is_empty(), "there is one");
        for file in lost {
            std::fs::remove_file(file).expect("ours");
        }
    });
}

fn tasks_outlive_their_agent(meanwhile: impl FnOnce(&Site)) {
    let mut site = Site::cluster();
    let script = "echo $$ > pid.$METE_INDEX; \
                  if [ $METE_INDEX = 1 ]; then while [ ! -e go ]; do sleep 0.05; done; exit 7; fi; \
                  exec sleep 1000";
    let flags = [
        "submit", "--name", "long", "--array", "0-4", "--cpus", "0.1", "--", "sh", "-c",
    ];
    let long = site.mete(&[&flags[..], &[script]].concat()).done();
    let before = site.processes(5);
    site.wait_for_job(&long, "running", 5);

    site.kill("n1");
    assert_eq!(
        site.processes(5),
        before,
        "the agent's death touches no task"
    );
    // While the agent is down, one task exits and one is killed.
    std::fs::write(site.path("work/go"), "").expect("a file");
    let (killed, _) = before[2];
    let pid = i32::try_from(killed)
        .ok()
        .and_then(rustix::process::Pid::from_raw);
    let kill = rustix::process::kill_process(pid.expect("a pid"), rustix::process::Signal::KILL);
    kill.expect("ours to kill");
    until("two of them to be gone", || {
        let gone = |index: usize| alive_since(before[index].0) != Some(before[index].1);
        holds(gone(1) && gone(2), || "still there".to_owned())
    });
    meanwhile(&site);
    site.restart("n1");
    site.wait_for_agent("n1");

    until("both ends to be known", || {
        let (ended, killed) = (
            element(&site, &format!("{long}/1")),
            element(&site, &format!("{long}/2")),
        );
        let known = ended["exit_code"] == 7 && killed["exit_signal"] == 9;
        holds(known, || format!("{ended} {killed}"))
    });
    for index in [0, 3, 4] {
        let element = element(&site, &format!("{long}/{index}"));
        assert_eq!(element["state"], "RUNNING", "{element}");
        assert_eq!(element["attempt"], 1, "{element}");
        let (pid, start_time) = before[index];
        assert_eq!(
            alive_since(pid),
            Some(start_time),
            "element {index} is the same process"
        );
    }
    site.mete(&["batch", "cancel", &long, "--yes"]).done();
    until("the cancelled tasks to be gone", || {
        let remaining: Vec<_> = before
            .iter()
            .filter(|(pid, start_time)| alive_since(*pid) == Some(*start_time))
            .collect();
        holds(remaining.is_empty(), || format!("{remaining:?}"))
    });
}

#[test]
fn second_attempt_survives_agent_restart() {
    let mut site = Site::with_master();
    site.start_agent("n1", &[]);
    runtime().block_on(async {
        let mut raw = Raw::open(&site, "again", "dev").await;
        let claim = Claim::cpu_milli(100).memory_mib(16).count(2);
        raw.session.want("one", claim).await.expect("declared");
        let first = run("t", 1);
        let offer = raw.offer("one").await;
        // One task's worth of an offer that may carry two.
        let spec = TaskSpec::command("t", ["true"]);
        let verdict = raw.launch_one(&offer, &first, &spec).await;
        assert!(verdict.outcome.is_ok(), "{verdict:?}");
        raw.reaches(&first, TaskPhase::Finished).await;

        let second = run("t", 2);
        let offer = raw.offer("one").await;
        let script = "echo $$ > pid.0; exec sleep 1000";
        let spec = TaskSpec::command("t", ["sh", "-c", script]);
        let spec = spec.working_directory(&site.arg("work"));
        let verdict = raw.launch_one(&offer, &second, &spec).await;
        assert!(verdict.outcome.is_ok(), "{verdict:?}");
        raw.reaches(&second, TaskPhase::Running).await;
        let before = site.processes(1);

        site.kill("n1");
        site.restart("n1");
        site.wait_for_agent("n1");
        raw.listen(Duration::from_secs(1)).await;
        assert_eq!(
            site.processes(1),
            before,
            "the second run is the same process"
        );
        let ended: Vec<_> = raw
            .updates
            .iter()
            .filter(|update| update.is_terminal())
            .collect();
        assert!(
            ended.iter().all(|update| update.run() == first),
            "{ended:?}"
        );
        let known = raw.session.run(&second).expect("the run is known");
        assert_eq!(known.phase, TaskPhase::Running);

        let killed = raw
            .session
            .kill(std::slice::from_ref(&second), None, "over")
            .await;
        assert_eq!(killed.expect("answered").len(), 1);
        raw.reaches(&second, TaskPhase::Killed).await;
        raw.session.teardown().await.expect("torn down");
    });
}

/// The names of the running tasks of a framework.
fn running(site: &Site, framework: &str) -> BTreeSet<String> {
    let tasks = site.json(&["task", "list", "--framework", framework, "--state=running"]);
    tasks.texts("task").into_iter().map(str::to_owned).collect()
}

#[test]
fn service_keeps_replica_count() {
    let mut site = Site::with_master();
    site.start_agent("n1", &[]);
    let flags = [
        "service", "start", "--name", "web", "--count", "3", "--cpus", "0.1", "--",
    ];
    let script = "echo $$ >> lines; exec sleep 1000";
    let work = format!("cd {}; {script}", site.arg("work"));
    site.spawn("web", &[&flags[..], &["sh", "-c", &work]].concat());
    let three = |site: &Site| {
        until("three tasks to run", || {
            let names = running(site, "web");
            holds(names.len() == 3, || format!("{names:?}")).map(|()| names)
        })
    };
    let first = three(&site);
    let victim = first.iter().next().expect("one of three").clone();
    site.mete(&["task", "kill", &victim, "--yes"]).done();
    until("the killed one to be replaced", || {
        let names = running(&site, "web");
        holds(names.len() == 3 && !names.contains(&victim), || {
            format!("{names:?}")
        })
    });
    let before = three(&site);
    site.kill("web");
    site.restart("web");
    until("the new process to be connected", || {
        let list = site.json(&["framework", "list"]);
        let row = list.find("name", "web")?;
        holds(
            row["incarnation"] == 2 && row["state"] == "connected",
            || row.to_string(),
        )
    });
    let connected = Instant::now();
    while connected.elapsed() < Duration::from_secs(2) {
        assert_eq!(
            running(&site, "web"),
            before,
            "the same tasks, no more and no others"
        );
    }
    assert_eq!(
        lines(&site).len(),
        4,
        "three at first and one replaced: {:?}",
        lines(&site)
    );
}

#[test]
fn second_agent_leaves_tasks_alone() {
    let mut site = Site::cluster();
    let script = "echo $$ > pid.0; exec sleep 1000";
    let job = site.sh("submit --name calm --cpus 0.1", script).done();
    let before = site.processes(1);
    let (state, run, node) = (site.arg("n2"), site.arg("run"), site.node("n2"));
    let start = format!("agent start --state-dir {state} --run-dir {run} --name {node}");
    let start = format!("{start} --listen 127.0.0.1:0");
    let second = site.cli(&start);
    second.refused(1, "PART_TAKEN").stderr_has(&site.node("n1"));
    // Its tasks hold the machine even while the agent is down.
    site.kill("n1");
    let second = site.cli(&start);
    second.refused(1, "PART_TAKEN").stderr_has("or its tasks");
    site.restart("n1");
    site.wait_for_agent("n1");
    assert_eq!(site.processes(1), before);
    let row = site.job(&job);
    assert_eq!(row["running"], 1, "{row}");
    site.mete(&["batch", "cancel", &job, "--yes"]).done();
}

#[test]
fn reboot_keeps_id_and_ends_tasks() {
    let mut site = Site::with_master();
    if !site.may_mount() {
        return mete_test_support::skip("another boot id needs root and a mount namespace");
    }
    site.start_agent("n1", &[]);
    site.start_batch();
    let old = site
        .cli("submit --name old --cpus 0.1 -- sleep 1000")
        .done();
    site.wait_for_job(&old, "running", 1);
    let id = |site: &Site| {
        let nodes = site.json(&["node", "list"]);
        let node = nodes
            .find("name", &site.node("n1"))
            .expect("the node")
            .clone();
        node["agent_id"].as_str().expect("an id").to_owned()
    };
    let before = id(&site);
    site.kill("n1");
    std::fs::write(site.path("boot"), "99999999-8888-4777-8666-555555555555\n").expect("a file");
    site.restart_under(
        "n1",
        "mount --bind \"$0\"/boot /proc/sys/kernel/random/boot_id",
    );
    site.wait_for_agent("n1");
    assert_eq!(id(&site), before, "the same agent id");
    until("the old run to be ended by the reboot", || {
        let events = site.mete(&["events", "--since", "10m"]).done();
        holds(events.contains("NODE_REBOOTED"), || events)
    });
}

/// Upgrades from `METE_EARLIER`, or else from a copy of this build.
#[test]
fn agent_upgrade_keeps_tasks_and_cores() {
    let mut site = Site::new();
    site.install_earlier(&["master", "n1", "batch"]);
    site.start_master();
    site.start_agent("n1", &[]);
    site.start_batch();
    let script = "echo $$ > pid.0; until [ -e end ]; do sleep 0.1; done; echo last; exit 7";
    let pinned = site
        .mete(&["submit", "--cores=1", "--", "sh", "-c", script])
        .done();
    let before = site.processes(1);
    let run_script = |site: &Site, script| {
        site.mete(&["run", "--cpus=0.1", "--", "sh", "-c", script])
            .done()
    };

    site.install(crate::support::METE);
    assert_eq!(
        run_script(&site, "ulimit -n"),
        "1024",
        "it works on without its file"
    );
    site.upgrade(&["master", "batch"]);
    site.kill("n1");
    // An agent with `--share` has no exclusive cores, but must adopt the pinned task.
    site.start_agent("n1", &["--share=1.5,1GiB", "--ulimit=nofile=200:300"]);
    assert_eq!(
        run_script(&site, "echo $(ulimit -Sn; ulimit -Hn)"),
        "200 300"
    );
    assert_eq!(site.processes(1), before);
    std::fs::write(site.path("work/end"), "").expect("a file");
    assert_eq!(
        site.mete(&["batch", "wait", &pinned, "--timeout=60s"]).code,
        7
    );
    assert_eq!(site.mete(&["logs", &pinned]).done(), "last");

    site.kill("n1");
    site.start_agent("n1", &[]);
    let node = site.json(&["node", "topo", &site.node("n1")]);
    let all: mete_sdk::model::CpuSet = node.one()["shared"]
        .as_str()
        .and_then(|all| all.parse().ok())
        .expect("CPUs");
    assert!(all.len() >= 2, "{}", node.0);
    site.mete(&["run", &format!("--cores={}", all.len()), "--", "true"])
        .done();
}

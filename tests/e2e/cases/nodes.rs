//! Edge cases on nodes: commands that exit immediately, adoption of running tasks, frozen agents
//! and leaked file descriptors.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mete_sdk::{Claim, Code, RunId, TaskPhase, TaskSpec};
use rustix::process::Signal;

use crate::support::framework::{Raw, run, runtime};
use crate::support::reap::alive_since;
use crate::support::{Site, holds, until};

#[test]
fn immediate_exit_code_is_reported() {
    const COUNT: usize = 300;
    let site = Site::cluster();
    let submit = "submit --name seven --array 0-299 --cpus 0.02 --memory 8MiB";
    let seven = site.sh(submit, "exit 7").done();
    let waited = site.mete(&["batch", "wait", &seven, "--timeout", "90s"]);
    assert_eq!(waited.code, 7, "{waited}");
    let shown = site.json(&["batch", "show", &seven]);
    let elements = shown.one()["elements_list"].as_array().expect("elements");
    assert_eq!(elements.len(), COUNT, "every element is shown");
    for element in elements {
        assert_eq!(element["exit_code"], 7, "{element}");
        assert_eq!(element["state"], "FAILED", "{element}");
    }
}

#[test]
fn restarted_framework_adopts_elements() {
    const COUNT: u32 = 200;
    let mut site = Site::cluster();
    let script = "echo $$ > pid.$METE_INDEX; exec sleep 1000";
    let submit = "submit --name wide --array 0-199 --cpus 0.01 --memory 8MiB";
    let wide = site.sh(submit, script).done();
    let all_run = |site: &Site| {
        until("all elements to run", || {
            let row = site.job(&wide);
            holds(row["running"] == COUNT && row["pending"] == 0, || {
                row.to_string()
            })
        });
    };
    all_run(&site);
    let processes = |site: &Site| BTreeMap::from_iter(site.processes(COUNT));
    let before = processes(&site);
    site.kill("batch");
    site.restart("batch");
    site.wait_for_batch();
    all_run(&site);
    assert_eq!(
        processes(&site),
        before,
        "all elements are the same processes"
    );
    let shown = site.json(&["batch", "show", &wide]);
    let elements = shown.one()["elements_list"]
        .as_array()
        .expect("elements")
        .clone();
    assert!(
        elements.iter().all(|element| element["attempt"] == 1),
        "{elements:?}"
    );
    let live = site.json(&["task", "list", "--state", "staging,starting,running"]);
    assert_eq!(
        live.items().len(),
        before.len(),
        "one live task for each element"
    );
    site.mete(&["batch", "cancel", &wide, "--yes"]).done();
    until("all processes to be gone", || {
        let remaining = before
            .iter()
            .filter(|(pid, start_time)| alive_since(**pid) == Some(**start_time))
            .count();
        holds(remaining == 0, || format!("{remaining} are left"))
    });
}

/// A run that has ended, one that is running, and one that never existed.
struct Runs {
    gone: RunId,
    live: RunId,
    never: RunId,
}

fn shape() -> Claim {
    Claim::cpu_milli(100).memory_mib(16).count(1)
}

fn spec(argv: &[&str]) -> TaskSpec {
    TaskSpec::command("t", argv.iter().copied())
}

async fn launch_runs(raw: &mut Raw) -> Runs {
    raw.session
        .want_all([("a", shape()), ("b", shape())])
        .await
        .expect("declared");
    let (gone, live, never) = (run("gone", 1), run("live", 1), run("never", 1));
    let offer = raw.offer("a").await;
    let verdict = raw.launch_one(&offer, &gone, &spec(&["true"])).await;
    assert!(verdict.outcome.is_ok(), "{verdict:?}");
    let offer = raw.offer("b").await;
    let verdict = raw
        .launch_one(&offer, &live, &spec(&["sleep", "1000"]))
        .await;
    assert!(verdict.outcome.is_ok(), "{verdict:?}");
    raw.update(&gone, "over", |update| update.is_terminal())
        .await;
    raw.reaches(&live, TaskPhase::Running).await;
    Runs { gone, live, never }
}

fn freeze(site: &mut Site) {
    site.daemon("n1").signal(Signal::STOP);
    let frozen = Instant::now();
    site.wait_for_node("n1", "unreachable");
    let elapsed = frozen.elapsed();
    assert!(
        elapsed >= Duration::from_secs(10),
        "unreachable after {elapsed:?}: too early"
    );
    assert!(
        elapsed < Duration::from_secs(30),
        "unreachable after {elapsed:?}: too late"
    );
}

/// A kill that cannot be delivered yet succeeds, and the broker records it as pending.
async fn kill_while_frozen(site: &Site, raw: &mut Raw, runs: &Runs) {
    let wanted = [runs.never.clone(), runs.gone.clone(), runs.live.clone()];
    let verdicts = raw
        .session
        .kill(&wanted, None, "asked")
        .await
        .expect("answered");
    let codes: Vec<String> = verdicts
        .iter()
        .map(|verdict| match verdict {
            Ok(()) => "OK".to_owned(),
            Err(reason) => reason.code.clone(),
        })
        .collect();
    assert_eq!(codes, ["NOT_FOUND", "ALREADY_TERMINAL", "OK"]);
    let tasks = site.json(&["task", "list"]);
    let task = tasks.find("task", "live").expect("it is listed");
    assert_eq!(
        task["kill_owed"], true,
        "not shown as killed before it is: {task}"
    );
}

#[test]
fn frozen_agent_keeps_names_and_kills() {
    let mut site = Site::with_master();
    site.start_agent("n1", &["--share", "1,1GiB"]);
    runtime().block_on(async {
        let mut raw = Raw::open(&site, "killer", "dev").await;
        let runs = launch_runs(&mut raw).await;
        freeze(&mut site);
        // A run on an unreachable agent keeps its name.
        site.start_agent("n2", &["--share", "500m,1GiB"]);
        raw.session.want("c", shape()).await.expect("declared");
        let offer = raw.offer("c").await;
        let verdict = raw.launch_one(&offer, &runs.live, &spec(&["true"])).await;
        let refused = verdict.outcome.expect_err("the name is taken");
        assert!(refused.is(Code::AlreadyExists), "{refused:?}");

        kill_while_frozen(&site, &mut raw, &runs).await;
        site.daemon("n1").signal(Signal::CONT);
        site.wait_for_node("n1", "ready");
        raw.reaches(&runs.live, TaskPhase::Killed).await;
        let again = raw
            .session
            .kill(&[runs.live], None, "again")
            .await
            .expect("answered");
        let reason = again[0].clone().expect_err("it is over");
        assert!(reason.is(Code::AlreadyTerminal), "{reason:?}");
    });
}

#[test]
fn descriptors_do_not_leak() {
    let mut site = Site::cluster();
    let descriptors = |site: &mut Site| {
        let pid = site.daemon("n1").pid();
        std::fs::read_dir(format!("/proc/{pid}/fd"))
            .expect("the agent's table")
            .count()
    };
    let mut max = 59;
    for round in 0..2 {
        let script = format!("(ls /proc/$$/fd > fds.{round}.$METE_INDEX); true");
        let submit = "submit --name fds --array 0-199 --cpus 0.01 --memory 8MiB";
        let fds = site.sh(submit, &script).done();
        let waited = site.mete(&["batch", "wait", &fds, "--timeout", "90s"]);
        assert_eq!(waited.code, 0, "{waited}");
        for index in 0..200 {
            let path = site.path(&format!("work/fds.{round}.{index}"));
            let text = std::fs::read_to_string(path).expect("every element wrote its table");
            let table: Vec<&str> = text.split_whitespace().collect();
            assert_eq!(table, ["0", "1", "2"], "element {index} of round {round}");
        }
        // Idle shims keep two descriptors each until they expire.
        let settled = until(
            &format!("the agent to have at most {max} descriptors"),
            || {
                let count = descriptors(&mut site);
                holds(count <= max, || format!("{count} descriptors")).map(|()| count)
            },
        );
        max = max.min(settled + 5);
    }
}

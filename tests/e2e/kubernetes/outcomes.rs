//! A Job's command runs once and its exit code is reported, whenever the framework is down.

use std::time::Duration;

use mete_test_support::containers::IMAGE;
use serde_json::{Value, json};

use crate::kubernetes::get;
use crate::kubernetes::stage::{Stage, TIMEOUT, first};
use crate::support::{Rng, holds, within};

/// Jobs by name, with their exit codes.
type Jobs = Vec<(String, u64)>;

/// Creates Jobs that log their start and exit when the file `gate` appears.
fn create(stage: &Stage, gate: &str, codes: &[u64]) -> Jobs {
    let names = (0..).map(|index| format!("{gate}-{index}"));
    let jobs: Jobs = names.zip(codes.iter().copied()).collect();
    let job = |(name, code): &(String, u64)| {
        let script = format!(
            "echo {name} >>/host/starts; until [ -e /host/{gate} ]; do sleep 0.1; done; \
             printf {name} >/dev/termination-log; exit {code}"
        );
        let host = json!({ "path": stage.site.path("host"), "type": "DirectoryOrCreate" });
        let pod = json!({
            "restartPolicy": "Never",
            "volumes": [{ "name": "host", "hostPath": host }],
            "containers": [{
                "name": "main", "image": IMAGE, "imagePullPolicy": "Never",
                "command": ["sh", "-c", script],
                "volumeMounts": [{ "name": "host", "mountPath": "/host" }],
            }],
        });
        // A success that is reported as a failure runs again.
        let retries = u8::from(*code == 0);
        json!({
            "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": name },
            "spec": { "backoffLimit": retries, "template": { "spec": pod } },
        })
    };
    let items: Vec<Value> = jobs.iter().map(job).collect();
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    stage.plane.apply(&list.to_string());
    jobs
}

fn starts(stage: &Stage, job: &str) -> usize {
    let log = std::fs::read_to_string(stage.site.path("host/starts")).unwrap_or_default();
    log.lines().filter(|line| *line == job).count()
}

fn await_start(stage: &Stage, jobs: &Jobs) {
    within(TIMEOUT, "the Jobs to start", || {
        let late = jobs.iter().find(|(name, _)| starts(stage, name) == 0);
        holds(late.is_none(), || format!("{late:?}"))
    });
}

fn open(stage: &Stage, gate: &str) {
    std::fs::write(stage.site.path("host").join(gate), "").expect("a file");
}

/// Lets Jobs finish while the framework is down.
fn finish_unseen(stage: &mut Stage, gate: &str) -> Jobs {
    let jobs = create(stage, gate, &[0, 0, 0, 42]);
    await_start(stage, &jobs);
    stage.site.kill("kube");
    open(stage, gate);
    within(TIMEOUT, "the master to know of their ends", || {
        let live = "--state=staging,starting,running,finishing";
        let live = stage.site.json(&["task", "list", live]);
        holds(live.items().is_empty(), || live.0.to_string())
    });
    jobs
}

/// Waits for the Jobs' pods to end, and checks how. Only the agent knows termination messages.
fn check(stage: &Stage, jobs: &Jobs, has_agent: bool) {
    let pods = within(TIMEOUT * 2, "all pods to end", || {
        let pods = get(&stage.plane, &["pods"])?["items"].take();
        let pods = pods.as_array().cloned().unwrap_or_default();
        let has_ended = |pod: &&Value| {
            ["Succeeded", "Failed"]
                .map(Value::from)
                .contains(&pod["status"]["phase"])
        };
        let live = pods
            .iter()
            .find(|pod| !has_ended(pod))
            .map(Value::to_string);
        live.map_or(Ok(pods), Err)
    });
    for (name, code) in jobs {
        let is_own = |pod: &&Value| pod["metadata"]["labels"]["job-name"] == **name;
        let own: Vec<&Value> = pods.iter().filter(is_own).collect();
        assert_eq!((own.len(), starts(stage, name)), (1, 1), "{name}: {own:?}");
        let (status, end) = (&own[0]["status"], &first(own[0])["state"]["terminated"]);
        let phase = if *code == 0 { "Succeeded" } else { "Failed" };
        assert!(
            status["phase"] == phase && end["exitCode"] == *code,
            "{name}: {status}"
        );
        assert_eq!(end["message"] == **name, has_agent, "{name}: {status}");
    }
}

#[test]
fn outcome_survives_framework_outage() {
    let Some(mut stage) = Stage::new() else {
        return;
    };
    // The agent restarts too, so it has only its checkpoint.
    let jobs = finish_unseen(&mut stage, "upgrade");
    stage.site.restart("n1");
    stage.site.wait_for_agent("n1");
    stage.site.restart("kube");
    check(&stage, &jobs, true);

    // The framework receives the terminal statuses before it knows any pod or node.
    let jobs = finish_unseen(&mut stage, "frozen");
    stage.plane.freeze(true);
    stage.site.restart("kube");
    stage.wait_for_log("kube", "the API server does not answer");
    stage.plane.freeze(false);
    check(&stage, &jobs, true);

    // The agent never comes back.
    let jobs = finish_unseen(&mut stage, "alone");
    stage.site.kill("n1");
    stage.site.restart("kube");
    check(&stage, &jobs, false);
}

#[test]
fn jobs_run_once_across_crashes() {
    let Some(mut stage) = Stage::new() else {
        return;
    };
    let mut rng = Rng::from_env();
    let mut jobs = create(&stage, "round0", &[0, 0, 1]);
    for round in 0..25 {
        await_start(&stage, &jobs);
        let codes = [0, 0, 1 + rng.below(125)];
        jobs.extend(create(&stage, &format!("round{}", round + 1), &codes));
        open(&stage, &format!("round{round}"));
        // The first kill falls while one round's pods end and the next round's are bound, and the
        // second while the framework recovers from that.
        for _ in 0..2 {
            std::thread::sleep(Duration::from_millis(rng.below(1500)));
            stage.site.restart("kube");
        }
    }
    await_start(&stage, &jobs);
    open(&stage, "round25");
    check(&stage, &jobs, true);
}

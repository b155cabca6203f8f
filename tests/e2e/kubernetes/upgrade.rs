//! Upgrades the agent and the Kubernetes framework while pods run.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::kubernetes::stage::{Stage, TIMEOUT, condition, first};
use crate::kubernetes::{SETTINGS, deployment, done, is_running, name_of, pods, tasks};
use crate::support::{Site, holds, within};

const PODS: u32 = 50;

/// Waits until `count` pods are ready. Returns, for each, the fields that a restart or a lapse in
/// readiness would change.
fn fingerprints(stage: &Stage, count: u32) -> BTreeMap<String, [Value; 3]> {
    let all = within(TIMEOUT, &format!("{count} pods to be ready"), || {
        let all = pods(&stage.plane, "web")?;
        let ready = all.iter().filter(|pod| is_running(pod)).count();
        let all_ready = u32::try_from(all.len()) == Ok(count) && ready == all.len();
        holds(all_ready, || format!("{ready} of {}", all.len())).map(|()| all)
    });
    let fingerprint = |pod: &Value| {
        let ready = &condition(pod, "Ready")["lastTransitionTime"];
        let fingerprint = [&first(pod)["containerID"], &pod["status"]["podIP"], ready];
        (name_of(pod), fingerprint.map(Value::clone))
    };
    all.iter().map(fingerprint).collect()
}

/// Upgrades from `METE_EARLIER`, or else from a copy of this build.
#[test]
fn pods_are_unaffected() {
    let (mut site, daemons) = (Site::new(), ["master", "n1", "kube"]);
    site.install_earlier(&daemons);
    let Some(mut stage) = Stage::at(site, &["--cpus=0-1", "--memory=4GiB"]) else {
        return;
    };
    let mut web: Value = serde_json::from_str(&deployment("web", PODS, "30m")).expect("JSON");
    // On a busy machine, a probe can time out regardless of the upgrade.
    web["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] =
        json!({ "tcpSocket": { "port": 8080 }, "periodSeconds": 3, "timeoutSeconds": 30 });
    stage.plane.apply(SETTINGS);
    stage.plane.apply(&web.to_string());
    let before = fingerprints(&stage, PODS);
    let containers = |stage: &Stage| stage.containerd().containers();
    let running = containers(&stage);

    stage.site.upgrade(&daemons);

    // Starting one more pod proves that the daemons work again.
    let one_more = format!("--replicas={}", PODS + 1);
    done(&stage.plane, &["scale", "deployment/web", &one_more]);
    let mut after = fingerprints(&stage, PODS + 1);
    assert_eq!(tasks(&stage.site), after.len());
    after.retain(|name, _| before.contains_key(name));
    assert_eq!(after, before);
    // A pod's status can be stale, so check the runtime too.
    let still = containers(&stage);
    assert!(running.len() >= before.len() && running.iter().all(|id| still.contains(id)));
    let old = before.keys().next().expect("a pod");
    assert_eq!(stage.exec(old, "main", "cat /settings/color"), "blue");
    assert_eq!(done(&stage.plane, &["logs", old]).trim(), "up");

    // The new daemons can stop what the old ones started.
    done(&stage.plane, &["scale", "deployment/web", "--replicas=0"]);
    fingerprints(&stage, 0);
    within(TIMEOUT, "no container to be left", || {
        let remaining = containers(&stage);
        holds(remaining.is_empty(), || format!("{remaining:?}"))
    });
}

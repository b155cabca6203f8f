//! Upgrades the agent and the Kubernetes framework while pods run.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::kubernetes::stage::{Stage, TIMEOUT, condition, first};
use crate::kubernetes::{SETTINGS, deployment, done, is_running, name_of, pods, tasks};
use crate::support::{METE, Site, holds, within};

const PODS: u32 = 50;

/// Waits until so many are ready. Gives of each what would be different had it begun anew, or had
/// it not been ready for a moment.
fn lives(stage: &Stage, count: u32) -> BTreeMap<String, [Value; 3]> {
    let all = within(TIMEOUT, &format!("{count} pods to be ready"), || {
        let all = pods(&stage.plane, "web")?;
        let ready = all.iter().filter(|pod| is_running(pod)).count();
        let is_so = u32::try_from(all.len()) == Ok(count) && ready == all.len();
        holds(is_so, || format!("{ready} of {}", all.len())).map(|()| all)
    });
    let life = |pod: &Value| {
        let ready = &condition(pod, "Ready")["lastTransitionTime"];
        let life = [&first(pod)["containerID"], &pod["status"]["podIP"], ready];
        (name_of(pod), life.map(Value::clone))
    };
    all.iter().map(life).collect()
}

/// `METE_EARLIER` may name the program of an earlier release; else it is this one in another file.
#[test]
fn fifty_pods_notice_no_upgrade_of_agent_and_framework() {
    let (mut site, daemons) = (Site::new(), ["n1", "kube"]);
    site.install_earlier(&daemons);
    let Some(mut stage) = Stage::at(site, &["--cpus=0-1", "--memory=4GiB"]) else {
        return;
    };
    let mut web: Value = serde_json::from_str(&deployment("web", PODS, "30m")).expect("JSON");
    // On a crowded machine a probe may be late, and that is nobody's upgrade.
    web["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] =
        json!({ "tcpSocket": { "port": 8080 }, "periodSeconds": 3, "timeoutSeconds": 30 });
    stage.plane.apply(SETTINGS);
    stage.plane.apply(&web.to_string());
    let before = lives(&stage, PODS);
    let containers = |stage: &Stage| stage.containerd().containers();
    let running = containers(&stage);

    stage.site.install(METE);
    for name in daemons {
        stage.site.daemon(name).stop();
        stage.site.restart(name);
    }

    // Both are at work again when one more pod has come through them.
    let one_more = format!("--replicas={}", PODS + 1);
    done(&stage.plane, &["scale", "deployment/web", &one_more]);
    let mut after = lives(&stage, PODS + 1);
    assert_eq!(tasks(&stage.site), after.len());
    after.retain(|name, _| before.contains_key(name));
    assert_eq!(after, before);
    // A status may be old; the runtime's word is not.
    let still = containers(&stage);
    assert!(running.len() >= before.len() && running.iter().all(|id| still.contains(id)));
    let old = before.keys().next().expect("a pod");
    assert_eq!(stage.exec(old, "main", "cat /settings/color"), "blue");
    assert_eq!(done(&stage.plane, &["logs", old]).trim(), "up");

    // What the earlier ones have begun, these can end.
    done(&stage.plane, &["scale", "deployment/web", "--replicas=0"]);
    lives(&stage, 0);
    within(TIMEOUT, "no container to be left", || {
        let left = containers(&stage);
        holds(left.is_empty(), || format!("{left:?}"))
    });
}

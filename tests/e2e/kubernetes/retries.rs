//! Pods outlast a failing network plugin and the loss of one of their sources.

use std::collections::BTreeMap;
use std::time::Instant;

use mete_kubernetes::Config;
use mete_kubernetes::pod::Gatherer;
use serde_json::{Value, json};

use crate::kubernetes::stage::{Stage, TIMEOUT, container, first, pod};
use crate::kubernetes::{SETTINGS, get, is_running};
use crate::support::{holds, within};

#[test]
fn pod_waits_while_cni_fails() {
    let Some(mut stage) = Stage::new() else {
        return;
    };

    stage.containerd().break_network(true);
    let mut once = pod("once", &[container("main", "exit", json!({}))]);
    once["spec"]["restartPolicy"] = "Never".into();
    stage.plane.apply(&once.to_string());
    within(TIMEOUT, "five attempts and a warning", || {
        let pod = get(&stage.plane, &["pod/once"])?;
        assert_eq!(pod["status"]["phase"], "Pending", "{pod}");
        let events = stage.kubectl("events --for=pod/once --types=Warning");
        let is_shown = events.contains("FailedCreatePodSandBox") && events.contains("network");
        let attempts = stage.site.daemon("n1").log().matches("backing off").count();
        holds(is_shown && attempts >= 5, || events)
    });
    stage.containerd().break_network(false);
    stage.until_phase("pod/once", "Succeeded");
}

/// A pod that ignores SIGTERM, with a variable from the Secret `keys`, the ConfigMap `settings` in
/// `/settings`, and its token, its label `step` and the ConfigMap `gone` together in `/mixed`.
fn pod_with_sources() -> Value {
    let script = "trap '' TERM; until [ -e /tmp/exit ]; do sleep 0.2; done; exit 1";
    let mut main = container("main", script, json!({}));
    main["envFrom"] = json!([{ "secretRef": { "name": "keys" } }]);
    main["volumeMounts"] = json!([
        { "name": "mixed", "mountPath": "/mixed" },
        { "name": "settings", "mountPath": "/settings" },
    ]);
    let label = json!({ "path": "step", "fieldRef": { "fieldPath": "metadata.labels['step']" } });
    let sources = json!([
        { "configMap": { "name": "gone", "items": [{ "key": "old", "path": "deep/old" }] } },
        { "serviceAccountToken": { "path": "token", "expirationSeconds": 86_400 } },
        { "downwardAPI": { "items": [label] } },
    ]);
    let mut user = pod("user", &[main]);
    user["spec"]["terminationGracePeriodSeconds"] = 600.into();
    user["spec"]["volumes"] = json!([
        { "name": "mixed", "projected": { "sources": sources } },
        { "name": "settings", "configMap": { "name": "settings" } },
    ]);
    user
}

#[test]
fn sources_refresh_independently() {
    let Some(mut stage) = Stage::new() else {
        return;
    };

    let read = |stage: &Stage, script: &str, matches: &dyn Fn(&str) -> bool| {
        within(TIMEOUT, script, || {
            let output = stage
                .plane
                .kubectl(&["exec", "user", "--", "sh", "-c", script]);
            let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            holds(output.status.success() && matches(&text), || {
                format!("{output:?}")
            })
            .map(|()| text)
        })
    };
    let all = "cat /mixed/step /mixed/deep/old /settings/color; echo $door";
    stage.plane.apply(SETTINGS);
    stage.kubectl("create configmap gone --from-literal=old=-kept-");
    stage.run(&pod_with_sources());
    let token = read(&stage, "cat /mixed/token", &|it| !it.is_empty());

    stage.kubectl("delete configmap/gone secret/keys");
    stage
        .plane
        .apply(&SETTINGS.replace("blue", "red-").replace("keys", "other"));
    // A change of the pod spares the wait for the periodic refresh.
    stage.kubectl("label pod/user step=1");
    read(&stage, all, &|it| it == "1-kept-red-s3cret");

    // A new process has nothing cached, and renews all tokens.
    stage.site.restart("kube");
    read(&stage, "cat /mixed/token", &|it| it != token);
    // The container may end before the command does.
    let _ended = (stage.plane).kubectl(&["exec", "user", "--", "sh", "-c", ": >/tmp/exit"]);
    stage.until("pod/user", "to restart", |pod| {
        is_running(pod) && first(pod)["restartCount"] == 1
    });
    read(&stage, all, &|it| it == "1-kept-red-s3cret");

    stage.kubectl("delete pod/user --wait=false");
    stage.kubectl("label pod/user step=2 --overwrite");
    read(&stage, all, &|it| it == "2-kept-red-s3cret");
    renewal_uses_granted_lifetime(&stage);
    stage.kubectl("delete pod/user --grace-period=1");
}

/// The pod asks for a day, and the API server grants two hours.
fn renewal_uses_granted_lifetime(stage: &Stage) {
    let pod = get(&stage.plane, &["pod/user"]).expect("the pod");
    let pod = serde_json::from_value(pod).expect("a pod");
    let mut config = Config::new(Vec::new(), "kubernetes");
    config.kubeconfig = Some(stage.plane.kubeconfig());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let objects = runtime.block_on(Box::pin(async {
        let gatherer = Gatherer::new(config.client().await.expect("a client"));
        gatherer.gather(&pod, &BTreeMap::new()).await
    }));
    let long = objects
        .tokens
        .iter()
        .find(|it| it.0.lifetime_seconds == 86_400);
    let left = long.expect("a token").1.renew_at - Instant::now();
    assert!((90..=96).contains(&(left.as_secs() / 60)), "{left:?}");
}

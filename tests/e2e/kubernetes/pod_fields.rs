//! A virtual node treats pod fields as a kubelet does, or refuses them by name.

use std::os::unix::fs::{PermissionsExt as _, symlink};

use serde_json::{Value, json};

use crate::kubernetes::stage::{Stage, TIMEOUT, condition, container, first, pod};
use crate::kubernetes::{get, is_running};
use crate::support::{Site, holds, within};

/// A pod with these fields in its spec.
pub(super) fn pod_with(name: &str, fields: &Value) -> Value {
    let mut pod = pod(name, &[container("main", "", json!({}))]);
    for (field, value) in fields.as_object().expect("an object") {
        pod["spec"][field] = value.clone();
    }
    pod
}

fn cni_gets_pod_identity(stage: &mut Stage) {
    let (plugins, calls) = (stage.site.path("cni"), stage.site.arg("calls"));
    std::fs::create_dir(&plugins).expect("writable");
    for name in ["loopback", "host-local"] {
        symlink(format!("/usr/lib/cni/{name}"), plugins.join(name)).expect("writable");
    }
    let spy =
        format!("#!/bin/sh\necho \"$CNI_ARGS\" >>{calls}\ntee -a {calls} | /usr/lib/cni/ptp\n");
    std::fs::write(plugins.join("ptp"), spy).expect("writable");
    std::fs::set_permissions(plugins.join("ptp"), std::fs::Permissions::from_mode(0o755))
        .expect("ours");
    for (file, old, new) in [
        ("config.toml", "/usr/lib/cni", &*stage.site.arg("cni")),
        (
            "cni/network.conflist",
            r#""ptp""#,
            r#""ptp","capabilities":{"bandwidth":true}"#,
        ),
    ] {
        let file = stage.site.path("containerd").join(file);
        let text = std::fs::read_to_string(&file).expect("readable");
        std::fs::write(file, text.replace(old, new)).expect("writable");
    }
    let containerd = stage.containerd.as_mut().expect("it runs");
    containerd.kill();
    containerd.begin();

    let mut web = pod_with(
        "web",
        &json!({ "initContainers": [container("setup", "exit", json!({}))] }),
    );
    web["metadata"]["annotations"] = json!({ "kubernetes.io/ingress-bandwidth": "1M" });
    let web = stage.run(&web);
    let uid = format!(
        "K8S_POD_UID={}",
        web["metadata"]["uid"].as_str().expect("a UID")
    );
    let calls = std::fs::read_to_string(calls).expect("a call");
    for part in [
        "K8S_POD_NAME=web",
        "K8S_POD_NAMESPACE=default",
        &uid,
        "ngressRate\":1000000",
    ] {
        assert!(calls.contains(part), "{part}: {calls}");
    }
}

fn finished_containers_have_no_metrics(stage: &Stage) {
    for page in ["metrics/resource", "metrics/cadvisor", "stats/summary"] {
        let text = stage.kubectl(&format!(
            "get --raw /api/v1/nodes/{}/proxy/{page}",
            stage.site.node("n1")
        ));
        assert!(
            text.contains("\"main\"") && !text.contains("\"setup\""),
            "{text}"
        );
    }
}

fn pod_is_recreated_from_yaml(stage: &Stage) {
    let mut saved = get(&stage.plane, &["pod/web"]).expect("the pod");
    saved["metadata"]["annotations"]["mete/restarts"] = r#"{"main":3}"#.into();
    stage.delete("web");
    assert_eq!(first(&stage.run(&saved))["restartCount"], 0);
}

fn dns_settings_are_merged(stage: &mut Stage) {
    stage.kubectl(
        "-n kube-system create service clusterip kube-dns --tcp=53 --clusterip=10.96.0.10",
    );
    stage.wait_for_log("kube", "10.96.0.10");
    let cluster = "default.svc.cluster.local svc.cluster.local cluster.local lab.test own.test";
    let own = json!({
        "nameservers": ["192.0.2.2"], "searches": ["own.test", "lab.test"],
        "options": [{ "name": "ndots", "value": "2" }],
    });
    for (policy, searches, server, options) in [
        (
            "Default",
            "lab.test own.test",
            "nameserver 192.0.2.1\n",
            "rotate ndots:2",
        ),
        (
            "ClusterFirst",
            cluster,
            "nameserver 10.96.0.10\n",
            "ndots:2",
        ),
        ("None", "own.test lab.test", "", "ndots:2"),
    ] {
        let name = policy.to_lowercase();
        stage.run(&pod_with(
            &name,
            &json!({ "dnsPolicy": policy, "dnsConfig": own }),
        ));
        let expected =
            format!("search {searches}\n{server}nameserver 192.0.2.2\noptions {options}");
        assert_eq!(stage.exec(&name, "main", "cat /etc/resolv.conf"), expected);
    }
}

fn pod_level_limits_apply(stage: &Stage) {
    let resources =
        json!({ "limits": { "cpu": "300m", "memory": "64Mi" }, "requests": { "cpu": "10m" } });
    let limited = stage.run(&pod_with("limited", &json!({ "resources": resources })));
    assert!(
        condition(&limited, "PodResizePending").is_null(),
        "{limited}"
    );
    let script = "cd /sys/fs/cgroup; cat memory.max cpu.max || cat memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us";
    let limits = stage.exec("limited", "main", script);
    assert!(limits.starts_with("67108864\n30000"), "{limits}");
}

fn unsupported_fields_are_named(stage: &mut Stage) {
    let sysctls = json!({ "sysctls": [
        { "name": "kernel/shm_rmid_forced", "value": "1" },
        { "name": "net.core.somaxconn", "value": "777" },
    ]});
    let volumes = json!([{ "name": "host", "hostPath": { "path": stage.site.arg("cni") } }]);
    let mut refused = pod_with("refused", &json!({ "volumes": volumes }));
    refused["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "host", "mountPath": "/host", "readOnly": true, "recursiveReadOnly": "Enabled" }]);
    let bound = json!({ "securityContext": sysctls, "nodeName": stage.site.node("n1") });
    let mut member = pod_with("member", &json!({}));
    member["metadata"]["labels"] = json!({ "mete/gang": "a", "mete/gang-size": "2" });
    for (pod, field) in [
        (member, "UNSUPPORTED: label mete/gang"),
        (refused, "volumeMounts[0].recursiveReadOnly"),
        (
            pod_with("unbound", &json!({ "securityContext": sysctls })),
            "UNSUPPORTED: spec.securityContext.sysctls[1]",
        ),
        (
            pod_with("bound", &bound),
            "UNSUPPORTED: spec.securityContext.sysctls[1]",
        ),
    ] {
        stage.plane.apply(&pod.to_string());
        within(TIMEOUT, field, || {
            let status = get(&stage.plane, &["pod", &super::name_of(&pod)])?["status"].take();
            assert_eq!(status["phase"], "Pending", "{status}");
            holds(status.to_string().contains(field), || status.to_string())
        });
    }
    stage
        .site
        .daemon("kube")
        .args
        .push("--allow-sysctl=net.core.*".to_owned());
    stage.site.restart("kube");
    assert!(stage.until("pod/bound", "to run", is_running)["status"]["reason"].is_null());
    let script = "cd /proc/sys; cat kernel/shm_rmid_forced net/core/somaxconn";
    assert_eq!(stage.exec("bound", "main", script), "1\n777");
}

#[test]
fn fields_work_or_are_refused() {
    let site = Site::new();
    let file = site.arg("resolv.conf");
    std::fs::write(
        &file,
        "nameserver 192.0.2.1\nsearch lab.test\noptions ndots:1 rotate\n",
    )
    .expect("writable");
    let Some(mut stage) = Stage::at(
        site,
        &["--cpus=0-1", "--memory=1GiB", "--resolv-conf", &file],
    ) else {
        return;
    };
    cni_gets_pod_identity(&mut stage);
    finished_containers_have_no_metrics(&stage);
    pod_is_recreated_from_yaml(&stage);
    dns_settings_are_merged(&mut stage);
    pod_level_limits_apply(&stage);
    unsupported_fields_are_named(&mut stage);
}

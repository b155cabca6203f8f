//! Tests the translation of pod manifests into shapes, tasks and secrets, and of task states into
//! pod statuses.

use std::collections::BTreeMap;
use std::time::Instant;

use k8s_openapi::api::core::v1::{ConfigMap, ContainerState, Pod, PodStatus, Secret, Service};
use mete_kubernetes::pod::{
    NodeInfo, Objects, Qos, Source as Fetched, StatusInputs, Token, events_of, payload_of, qos_of,
    references_of, shape_of, status_of, task_of,
};
use mete_sdk::model::container::{GroupNetwork, Restart, Source};
use mete_sdk::model::{Bytes, ContainerGroup, MilliCpu, Span, StatusSource, Timestamp};
use mete_sdk::node::groups::{ContainerPhase, ContainerState as AgentState, GroupState};
use mete_sdk::{Exit, TaskId, TaskPhase, TaskUpdate};

fn pod(text: &str) -> Pod {
    serde_saphyr::from_str(text).expect("a pod")
}

/// A pod with this specification.
fn with_spec(spec: &str) -> Pod {
    let spec = spec.replace('\n', "\n  ");
    pod(&format!(
        "metadata: {{name: web-0, namespace: shop, uid: u-1}}\nspec:\n  {spec}"
    ))
}

fn node() -> NodeInfo {
    NodeInfo {
        name: "n1".to_owned(),
        addresses: vec!["10.0.0.1".to_owned()],
        cpu_milli: 4000,
        memory_bytes: 8 << 30,
        disk_bytes: 100 << 30,
        cluster_dns: vec!["10.96.0.10".to_owned()],
        ..NodeInfo::default()
    }
}

fn group(pod: &Pod) -> ContainerGroup {
    let task = task_of(pod, &node()).expect("nothing is in its way");
    let group = *task.run.containers.expect("containers");
    assert_eq!(group.faults(), [], "an agent takes it");
    group
}

#[test]
fn sums_requests_like_the_scheduler() {
    let cases = [
        // Only the largest init container counts, but a sidecar adds to all later ones.
        (
            "containers: [{name: a, resources: {requests: {cpu: 500m, memory: 1Gi}}},
              {name: b, resources: {requests: {cpu: 1.5}}}]
initContainers: [{name: big, resources: {requests: {cpu: 1, memory: 3Gi}}},
  {name: side, restartPolicy: Always, resources: {requests: {cpu: 100m}}},
  {name: late, resources: {requests: {cpu: 3}}}]",
            (3100, 3_u64 << 30, 0),
        ),
        (
            "containers: [{name: a, resources: {limits: {cpu: 2, memory: 1Gi}}},
              {name: b, resources: {limits: {cpu: 500m, memory: 1Gi}}}]",
            (500, 2 << 30, 2),
        ),
        (
            "containers: [{name: a, resources: {requests: {cpu: 2}, limits: {cpu: 4}}}]
overhead: {cpu: 250m}",
            (2250, 0, 0),
        ),
        ("containers: [{name: a}]", (1, 0, 0)),
    ];
    for (spec, (cpu, memory, cores)) in cases {
        let shape = shape_of(&with_spec(spec)).expect("a shape");
        assert_eq!(
            (shape.cpu, shape.memory, shape.cores),
            (MilliCpu(cpu), Bytes(memory), cores),
            "{spec}"
        );
    }
    let shape = shape_of(&with_spec(
        "containers: [{name: a, resources: {limits: {example.com/gpu: 2, hugepages-2Mi: 4Mi}}}]",
    ));
    let shape = shape.expect("a shape");
    let device = &shape.devices[0];
    assert_eq!(
        (device.class.as_str(), device.count),
        ("gpu/example.com", 2)
    );
    assert_eq!(shape.pages.get(&Bytes(2 << 20)), 2);
}

#[test]
fn guaranteed_whole_cpus_are_exclusive() {
    let pod = with_spec(
        "containers: [{name: a, image: x, resources: {limits: {cpu: 2, memory: 1Gi}}},
  {name: b, image: x, resources: {limits: {cpu: 500m, memory: 1Gi}}}]",
    );
    assert_eq!(qos_of(&pod), Qos::Guaranteed);
    let cores: Vec<u32> = group(&pod).containers.iter().map(|it| it.cores).collect();
    assert_eq!(cores, [2, 0]);
}

#[test]
fn parses_pinning_annotations() {
    let shape = |annotations: &[(&str, &str)]| {
        let mut pod =
            with_spec("containers: [{name: a, resources: {requests: {cpu: 2}}}, {name: b}]");
        let annotations = annotations
            .iter()
            .map(|(key, value)| (format!("mete/{key}"), (*value).to_owned()));
        pod.metadata.annotations = Some(annotations.collect());
        shape_of(&pod)
    };
    assert_eq!(shape(&[]).expect("a shape").cores, 0);
    let pinned = shape(&[
        ("exclusive-cores", "a"),
        ("smt", "whole"),
        ("align", "numa"),
    ])
    .expect("a shape");
    assert_eq!((pinned.cores, pinned.cpu), (2, MilliCpu(1)));
    assert!(pinned.layout.whole_cores && pinned.layout.align.is_some_and(|it| it.required));
    for invalid in [
        ("exclusive-cores", "b"),
        ("exclusive-cores", "c"),
        ("smt", "whole"),
        ("align", "rack"),
    ] {
        let obstacle = shape(&[invalid]).expect_err("it cannot be");
        assert!(obstacle.field.contains(invalid.0), "{obstacle}");
    }
}

/// A controller's pod, with the fields that the API server adds.
const TYPICAL: &str = r#"
metadata:
  name: web-5d8c-x2x
  namespace: shop
  uid: 2a5e
  annotations: {team: blue}
spec:
  restartPolicy: Always
  terminationGracePeriodSeconds: 45
  serviceAccountName: web
  subdomain: front
  hostAliases: [{ip: 10.1.1.1, hostnames: [db, db.local]}]
  securityContext: {runAsUser: 1000, fsGroup: 2000, supplementalGroups: [7]}
  initContainers:
  - name: migrate
    image: reg.example/migrate:3
    args: [--to, $(TARGET)]
    env: [{name: TARGET, value: "9"}]
  - {name: proxy, image: proxy, restartPolicy: Always}
  containers:
  - name: web
    image: reg.example/web:1.2
    command: [serve, --name=$(POD), --key=$(KEY), --cost=$$(X)]
    ports: [{name: http, containerPort: 8080}]
    env:
    - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: TEAM, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['team']"}}}
    - {name: KEY, valueFrom: {secretKeyRef: {name: keys, key: api}}}
    - {name: URL, value: "http://$(DB_SERVICE_HOST):$(DB_SERVICE_PORT)/$(NOBODY)"}
    - {name: MEM, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}
    envFrom: [{prefix: CFG_, configMapRef: {name: settings}}]
    resources: {requests: {memory: 64Mi}, limits: {memory: 128Mi}}
    readinessProbe: {httpGet: {path: /ready, port: http}, periodSeconds: 3}
    lifecycle: {preStop: {sleep: {seconds: 5}}}
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    volumeMounts:
    - {name: kube-api-access, mountPath: /var/run/secrets/token, readOnly: true}
    - {name: data, mountPath: /data, subPathExpr: $(POD)/data}
  volumes:
  - name: kube-api-access
    projected:
      defaultMode: 420
      sources:
      - serviceAccountToken: {expirationSeconds: 3607, path: token}
      - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
      - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
  - {name: data, emptyDir: {}}
"#;

fn objects(pod: &Pod) -> Objects {
    let map = |text: &str| -> ConfigMap { serde_saphyr::from_str(text).expect("a map") };
    let secret: Secret = serde_saphyr::from_str("data: {api: czNjcmV0}").expect("a secret");
    let db: Service = serde_saphyr::from_str(
        "metadata: {name: db, namespace: shop}
spec: {clusterIP: 10.96.1.1, ports: [{port: 5432}]}",
    )
    .expect("a service");
    let tokens = references_of(pod).tokens.into_iter();
    let token = Token {
        text: "a.b.c".to_owned(),
        renew_at: Instant::now(),
    };
    Objects {
        failed: BTreeMap::new(),
        certificates: Vec::new(),
        config_maps: BTreeMap::from([
            ("settings".to_owned(), map("data: {color: red}")),
            ("kube-root-ca.crt".to_owned(), map("data: {ca.crt: PEM}")),
        ]),
        secrets: [("keys".to_owned(), secret)].into(),
        tokens: tokens.map(|wanted| (wanted, token.clone())).collect(),
        services: vec![db],
        trust: Vec::new(),
    }
}

#[test]
fn typical_pod_translates_without_secrets() {
    let pod = pod(TYPICAL);
    let task = task_of(&pod, &node()).expect("nothing is in its way");
    assert_eq!(task.run.kill_grace, Some(Span::seconds(45)));
    let group = group(&pod);
    assert_eq!(group.network, GroupNetwork::Own);
    let restarts: Vec<Restart> = group.all().map(|it| it.restart).collect();
    assert_eq!(
        restarts,
        [Restart::OnFailure, Restart::Always, Restart::Always]
    );
    let web = &group.containers[0];
    assert_eq!((web.user.as_str(), web.memory), ("1000", Bytes(128 << 20)));
    assert!(web.security.no_new_privileges && web.security.drop_capabilities == ["ALL"]);
    assert_eq!(group.files_group, Some(2000));
    assert_eq!(
        group.volume("kube-api-access").map(|it| &it.source),
        Some(&Source::Supplied)
    );
    assert_eq!(
        group.memory_limit,
        Some(Bytes::ZERO),
        "the proxy has no limit"
    );
    let name = "{address}\tweb-5d8c-x2x.front.shop.svc.cluster.local\tweb-5d8c-x2x\n";
    assert!(group.hosts.contains(name), "{}", group.hosts);
    assert!(group.hosts.ends_with("10.1.1.1\tdb\tdb.local\n"));
    let resolver = group.resolver.as_ref().expect("the cluster's");
    assert_eq!(resolver.searches[0], "shop.svc.cluster.local");
    let text = format!("{group:?}");
    assert!(!text.contains("s3cret") && text.contains("$(KEY)"));
}

#[test]
fn payload_has_variables_and_files() {
    let pod = pod(TYPICAL);
    let objects = objects(&pod);
    let (payload, missing) = payload_of(&pod, &node(), &objects, &[]);
    assert_eq!(missing, []);
    let web = &payload.containers["web"];
    for (name, value) in [
        ("POD", "web-5d8c-x2x"),
        ("TEAM", "blue"),
        ("KEY", "s3cret"),
        ("URL", "http://10.96.1.1:5432/$(NOBODY)"),
        ("MEM", "128"),
        ("CFG_color", "red"),
        ("DB_PORT_5432_TCP_ADDR", "10.96.1.1"),
    ] {
        assert_eq!(
            web.environment.get(name).map(String::as_str),
            Some(value),
            "{name}"
        );
    }
    let command = [
        "serve",
        "--name=web-5d8c-x2x",
        "--key=s3cret",
        "--cost=$(X)",
    ];
    assert_eq!(web.command, command);
    assert_eq!(web.paths["/data"], "web-5d8c-x2x/data");
    assert_eq!(payload.containers["migrate"].arguments, ["--to", "9"]);
    let files = &payload.volumes[0].files;
    let files: Vec<(&str, &[u8], u32)> = files
        .iter()
        .map(|file| (&*file.path, &*file.content, file.mode))
        .collect();
    let wanted: [(&str, &[u8], u32); 3] = [
        ("ca.crt", b"PEM", 0o644),
        ("namespace", b"shop", 0o644),
        // Its two other containers run as the same user.
        ("token", b"a.b.c", 0o600),
    ];
    assert_eq!(files, wanted);

    let mut without = objects;
    without.secrets.clear();
    let (payload, missing) = payload_of(&pod, &node(), &without, &[]);
    assert_eq!(missing[0].why, "secret \"keys\" not found");
    assert_eq!(missing[0].container.as_deref(), Some("web"));
    assert!(payload.containers["web"].unchanged && !payload.containers["migrate"].unchanged);
}

#[test]
fn failed_fetch_preserves_optional_source() {
    let pod = with_spec(
        "containers: [{name: a}]
volumes: [{name: v, projected: {sources: [
  {configMap: {name: extra, optional: true}}, {serviceAccountToken: {path: token}}]}}]",
    );
    let mut objects = objects(&pod);
    for partial in [false, true] {
        let (payload, missing) = payload_of(&pod, &node(), &objects, &[]);
        let volume = &payload.volumes[0];
        assert_eq!((volume.partial, missing.len()), (partial, partial.into()));
        assert_eq!(volume.files[0].path, "token");
        let extra = Fetched::ConfigMap("extra".to_owned());
        objects.failed.insert(extra, "timeout".to_owned());
    }
}

#[test]
fn lists_every_unsupported_field() {
    let pod = with_spec(
        "hostUsers: false
containers: [{name: a, livenessProbe: {tcpSocket: {port: web}}}]
volumes: [{name: a, persistentVolumeClaim: {claimName: x}},
  {name: b, hostPath: {path: /x, type: Odd}}]",
    );
    let obstacles = task_of(&pod, &node()).expect_err("much is in its way");
    let fields: Vec<&str> = obstacles.iter().map(|it| it.field.as_str()).collect();
    assert_eq!(
        fields,
        [
            "spec.hostUsers",
            "spec.containers[0].livenessProbe",
            "spec.volumes[0].persistentVolumeClaim",
            "spec.volumes[1].hostPath.type",
        ]
    );
}

#[test]
fn ephemeral_container_gets_variables_and_status() {
    let pod = with_spec(
        "containers: [{name: a}]
activeDeadlineSeconds: 60
ephemeralContainers:
- {name: look, image: tools, targetContainerName: a, stdin: true,
   env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]}
- {name: waits, image: tools, envFrom: [{secretRef: {name: gone}}]}",
    );
    let (payload, missing) = payload_of(&pod, &node(), &Objects::default(), &[]);
    assert_eq!(missing, []);
    assert_eq!(payload.time_limit, Some(Span::seconds(60)));
    let ephemeral: Vec<_> = payload.guests.iter().collect();
    let [added] = ephemeral[..] else {
        panic!("one lacks a secret: {ephemeral:?}");
    };
    assert_eq!((&*added.container.image, &*added.beside), ("tools", "a"));
    assert!(added.container.stdin);
    assert_eq!(payload.containers["look"].environment["POD"], "web-0");

    let running = |name| reported(name, ContainerPhase::Running, 0);
    let status = status(&pod, vec![running("a"), running("look")], false, 2_000_000);
    assert_eq!(status.container_statuses.map(|all| all.len()), Some(1));
    let ephemeral = status.ephemeral_container_statuses.expect("both");
    let runs = |at: usize| {
        ephemeral[at]
            .state
            .as_ref()
            .is_some_and(|it| it.running.is_some())
    };
    assert!(runs(0) && !runs(1), "{ephemeral:?}");
}

fn reported(name: &str, phase: ContainerPhase, exit_code: i32) -> AgentState {
    AgentState {
        name: name.to_owned(),
        phase: phase.into(),
        exit_code,
        started: phase == ContainerPhase::Running,
        ready: phase == ContainerPhase::Running,
        started_ms: 1_000_000,
        id: "c1".to_owned(),
        ..AgentState::default()
    }
}

fn status(pod: &Pod, containers: Vec<AgentState>, over: bool, now_ms: u64) -> PodStatus {
    let group = GroupState {
        addresses: vec!["10.9.0.2".to_owned()],
        containers,
        ready_ms: 1_000_000,
        over,
        ..GroupState::default()
    };
    let inputs = StatusInputs {
        group: Some(&group),
        update: None,
        missing: None,
        node: &node(),
        now_ms,
    };
    status_of(pod, &inputs)
}

/// Parses `w` (waiting), `aCODE` (waiting to restart), `r` (running) or `eCODE` (exited).
fn parse_state(name: &str, text: &str) -> AgentState {
    let code = |text: &str| text.parse().expect("a code");
    match text.split_at(1) {
        ("w", _) => reported(name, ContainerPhase::Waiting, 0),
        ("a", exit) => AgentState {
            before: Some(Box::new(reported("", ContainerPhase::Ended, code(exit)))),
            ..reported(name, ContainerPhase::Waiting, 0)
        },
        ("r", _) => reported(name, ContainerPhase::Running, 0),
        (_, exit) => reported(name, ContainerPhase::Ended, code(exit)),
    }
}

#[test]
fn container_events_are_emitted_once() {
    let pod = with_spec("containers: [{name: a}]");
    let at = |reported: AgentState| status(&pod, vec![reported], false, 2_000_000);
    let crashed = AgentState {
        reason: "CrashLoopBackOff".to_owned(),
        ..parse_state("a", "a1")
    };
    let reasons = |before: &PodStatus, now: &PodStatus| -> Vec<&str> {
        let events = events_of(Some(before), now);
        events.iter().map(|events| events.reason).collect()
    };
    let uncreated = AgentState {
        id: String::new(),
        ..parse_state("a", "w")
    };
    let (new, runs, crashed) = (at(uncreated), at(parse_state("a", "r")), at(crashed));
    assert_eq!(events_of(None, &new), []);
    assert_eq!(reasons(&new, &runs), ["Started"]);
    assert_eq!(reasons(&runs, &runs), [""; 0]);
    assert_eq!(reasons(&runs, &crashed), ["BackOff"]);
    assert_eq!(reasons(&crashed, &crashed), [""; 0]);
}

#[test]
fn phase_follows_containers() {
    // The states of one init container and two main containers.
    for (policy, containers, over, phase) in [
        ("Always", ["r", "w", "w"], false, "Pending"),
        ("Always", ["e0", "r", "w"], false, "Pending"),
        ("Always", ["e0", "r", "r"], false, "Running"),
        ("Always", ["e0", "r", "a1"], false, "Running"),
        ("Always", ["e0", "e0", "e1"], false, "Running"),
        ("Never", ["e0", "e0", "r"], false, "Running"),
        ("Never", ["e1", "w", "w"], false, "Failed"),
        ("Never", ["e0", "e0", "e0"], true, "Succeeded"),
        ("OnFailure", ["e0", "e0", "e143"], true, "Failed"),
    ] {
        let pod = with_spec(&format!(
            "restartPolicy: {policy}
initContainers: [{{name: step}}]
containers: [{{name: a}}, {{name: b}}]"
        ));
        let [init_container, a, b] = containers;
        let reported = vec![
            parse_state("step", init_container),
            parse_state("a", a),
            parse_state("b", b),
        ];
        let found = status(&pod, reported, over, 2_000_000).phase;
        assert_eq!(found.as_deref(), Some(phase), "{policy}: {containers:?}");
    }
}

#[test]
fn preserves_foreign_fields_and_terminal_phase() {
    let mut pod =
        with_spec("containers: [{name: a}]\nreadinessGates: [{conditionType: example.com/open}]");
    let condition = |status: &PodStatus, kind: &str| {
        let all = status.conditions.clone().expect("some");
        all.into_iter()
            .find(|it| it.type_ == kind)
            .expect("it is there")
    };
    pod.status = Some(
        serde_saphyr::from_str(
            "qosClass: BestEffort\nconditions: [{type: PodScheduled, status: \"True\"}]",
        )
        .expect("a status"),
    );
    let running = || vec![reported("a", ContainerPhase::Running, 0)];
    let first = status(&pod, running(), false, 2_000_000);
    assert_eq!(first.qos_class.as_deref(), Some("BestEffort"));
    assert_eq!(first.pod_ip.as_deref(), Some("10.9.0.2"));
    assert_eq!(condition(&first, "PodScheduled").status, "True");
    assert_eq!(condition(&first, "ContainersReady").status, "True");
    assert_eq!(
        condition(&first, "Ready").reason.as_deref(),
        Some("ReadinessGatesNotReady")
    );

    // Without a change, the transition times stay the same.
    pod.status = Some(first.clone());
    assert_eq!(status(&pod, running(), false, 9_000_000), first);

    let mut open = condition(&first, "Ready");
    "example.com/open".clone_into(&mut open.type_);
    "True".clone_into(&mut open.status);
    let conditions = pod
        .status
        .as_mut()
        .and_then(|status| status.conditions.as_mut());
    conditions.expect("some").push(open);
    let ready = status(&pod, running(), false, 9_000_000);
    let condition_now = condition(&ready, "Ready");
    assert_eq!(condition_now.status, "True");
    assert_ne!(
        condition_now.last_transition_time,
        condition(&first, "Ready").last_transition_time
    );

    pod.status = Some(ready);
    let failed = status(
        &pod,
        vec![reported("a", ContainerPhase::Ended, 137)],
        true,
        9_000_000,
    );
    assert_eq!(failed.phase.as_deref(), Some("Failed"));
    let state: ContainerState = failed.container_statuses.clone().expect("one")[0]
        .state
        .clone()
        .expect("an end");
    assert_eq!(state.terminated.and_then(|end| end.signal), Some(9));
    pod.status = Some(failed);
    let later = status(&pod, running(), false, 9_000_000);
    assert_eq!(later.phase.as_deref(), Some("Failed"), "an end stays");
}

#[test]
fn sidecar_failure_is_ignored() {
    let pod = with_spec(
        "restartPolicy: Never
initContainers: [{name: side, restartPolicy: Always}]
containers: [{name: a}]",
    );
    for (over, phase) in [(false, "Running"), (true, "Succeeded")] {
        let reported = vec![parse_state("side", "e143"), parse_state("a", "e0")];
        let found = status(&pod, reported, over, 2_000_000).phase;
        assert_eq!(found.as_deref(), Some(phase));
    }
}

#[test]
fn infers_exit_codes_without_the_agent() {
    use TaskPhase::{Failed, Finished, Lost};
    // The containers as last reported, the end of the run, and the pod's phase and exit codes.
    for (states, (phase, exit), expected) in [
        (&["r"][..], (Finished, Some(0)), "Succeeded 0"),
        (&["w", "e1"], (Finished, Some(0)), "Succeeded 0 0"),
        (&["r"], (Failed, Some(42)), "Failed 42"),
        (&["r", "e0"], (Failed, Some(42)), "Failed unknown 0"),
        (&["r"], (Lost, None), "Failed unknown"),
    ] {
        let names = &["a", "b"][..states.len()];
        let containers = names.join("}, {name: ");
        let mut pod = with_spec(&format!("containers: [{{name: {containers}}}]"));
        let reported = names
            .iter()
            .zip(states)
            .map(|(name, it)| parse_state(name, it));
        pod.status = Some(status(&pod, reported.collect(), false, 2_000_000));
        let update = TaskUpdate {
            task: TaskId::new("u-1").expect("a name"),
            attempt: 1,
            sequence: 3,
            phase,
            reason: None,
            message: String::new(),
            source: StatusSource::Agent,
            at: Timestamp(3_000_000),
            exit: exit.map(Exit::Code),
            usage: None,
            coalesced: false,
            agent: None,
            claim: None,
            details: Default::default(),
        };
        let inputs = StatusInputs {
            group: None,
            update: Some(&update),
            missing: None,
            node: &node(),
            now_ms: 4_000_000,
        };
        let status = status_of(&pod, &inputs);
        let ends = status.container_statuses.into_iter().flatten();
        let codes = ends.map(|it| it.state.and_then(|it| it.terminated).expect("an end"));
        let codes = codes.map(|end| match end.reason.as_deref() {
            Some("ContainerStatusUnknown") => "unknown".to_owned(),
            Some(_) | None => end.exit_code.to_string(),
        });
        let found: Vec<String> = status.phase.into_iter().chain(codes).collect();
        assert_eq!(found.join(" "), expected);
    }
}

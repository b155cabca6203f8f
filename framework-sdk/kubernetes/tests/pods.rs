//! Tests the translation of pod manifests into shapes, tasks and secrets, and of task states into
//! pod statuses.

use std::collections::BTreeMap;
use std::time::Instant;

use k8s_openapi::api::core::v1::{ConfigMap, ContainerState, Pod, PodStatus, Secret, Service};
use mete_kubernetes::pod::{
    NodeInfo, Objects, Qos, Source as Fetched, StatusInputs, Token, events_of, qos_of, shape_of,
    status_of, supplies_of, task_of, wants_of,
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
fn requests_are_summed_as_the_stock_scheduler_does() {
    let cases = [
        // Steps one after another need no more than the largest; one that stays counts with all.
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
fn whole_cores_go_to_the_containers_that_are_promised_them() {
    let pod = with_spec(
        "containers: [{name: a, image: x, resources: {limits: {cpu: 2, memory: 1Gi}}},
  {name: b, image: x, resources: {limits: {cpu: 500m, memory: 1Gi}}}]",
    );
    assert_eq!(qos_of(&pod), Qos::Guaranteed);
    let cores: Vec<u32> = group(&pod).containers.iter().map(|it| it.cores).collect();
    assert_eq!(cores, [2, 0]);
}

#[test]
fn annotations_say_who_is_pinned_and_how_and_wrong_ones_are_named() {
    let shape = |notes: &[(&str, &str)]| {
        let mut pod =
            with_spec("containers: [{name: a, resources: {requests: {cpu: 2}}}, {name: b}]");
        let notes = notes
            .iter()
            .map(|(key, value)| (format!("mete/{key}"), (*value).to_owned()));
        pod.metadata.annotations = Some(notes.collect());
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
    for wrong in [
        ("exclusive-cores", "b"),
        ("exclusive-cores", "c"),
        ("smt", "whole"),
        ("align", "rack"),
    ] {
        let obstacle = shape(&[wrong]).expect_err("it cannot be");
        assert!(obstacle.field.contains(wrong.0), "{obstacle}");
    }
}

/// As a controller makes it, with what the API server adds by itself.
const USUAL: &str = r#"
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
    let tokens = wants_of(pod).tokens.into_iter();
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
fn a_usual_pod_becomes_a_group_that_holds_no_secret() {
    let pod = pod(USUAL);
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
fn what_is_sent_has_all_variables_and_files() {
    let pod = pod(USUAL);
    let objects = objects(&pod);
    let (supplies, missing) = supplies_of(&pod, &node(), &objects, &[]);
    assert_eq!(missing, []);
    let web = &supplies.containers["web"];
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
    assert_eq!(supplies.containers["migrate"].arguments, ["--to", "9"]);
    let files = &supplies.volumes[0].files;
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
    let (supplies, missing) = supplies_of(&pod, &node(), &without, &[]);
    assert_eq!(missing[0].why, "secret \"keys\" not found");
    assert_eq!(missing[0].container.as_deref(), Some("web"));
    assert!(supplies.containers["web"].unchanged && !supplies.containers["migrate"].unchanged);
}

#[test]
fn an_optional_source_is_emptied_when_deleted_but_not_when_its_fetch_fails() {
    let pod = with_spec(
        "containers: [{name: a}]
volumes: [{name: v, projected: {sources: [
  {configMap: {name: extra, optional: true}}, {serviceAccountToken: {path: token}}]}}]",
    );
    let mut objects = objects(&pod);
    for partial in [false, true] {
        let (supplies, missing) = supplies_of(&pod, &node(), &objects, &[]);
        let volume = &supplies.volumes[0];
        assert_eq!((volume.partial, missing.len()), (partial, partial.into()));
        assert_eq!(volume.files[0].path, "token");
        let extra = Fetched::ConfigMap("extra".to_owned());
        objects.failed.insert(extra, "timeout".to_owned());
    }
}

#[test]
fn every_obstacle_is_named_with_its_field() {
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
fn who_joins_a_pod_is_sent_with_what_he_needs_and_has_a_status_of_his_own() {
    let pod = with_spec(
        "containers: [{name: a}]
activeDeadlineSeconds: 60
ephemeralContainers:
- {name: look, image: tools, targetContainerName: a, stdin: true,
   env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]}
- {name: waits, image: tools, envFrom: [{secretRef: {name: gone}}]}",
    );
    let (supplies, missing) = supplies_of(&pod, &node(), &Objects::default(), &[]);
    assert_eq!(missing, []);
    assert_eq!(supplies.time_limit, Some(Span::seconds(60)));
    let guests: Vec<_> = supplies.guests.iter().collect();
    let [guest] = guests[..] else {
        panic!("one lacks a secret: {guests:?}");
    };
    assert_eq!((&*guest.container.image, &*guest.beside), ("tools", "a"));
    assert!(guest.container.stdin);
    assert_eq!(supplies.containers["look"].environment["POD"], "web-0");

    let running = |name| heard(name, ContainerPhase::Running, 0);
    let status = status(&pod, vec![running("a"), running("look")], false, 2_000_000);
    assert_eq!(status.container_statuses.map(|all| all.len()), Some(1));
    let guests = status.ephemeral_container_statuses.expect("both");
    let runs = |at: usize| {
        guests[at]
            .state
            .as_ref()
            .is_some_and(|it| it.running.is_some())
    };
    assert!(runs(0) && !runs(1), "{guests:?}");
}

fn heard(name: &str, phase: ContainerPhase, exit_code: i32) -> AgentState {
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
    let told = StatusInputs {
        group: Some(&group),
        update: None,
        lacks: None,
        node: &node(),
        now_ms,
    };
    status_of(pod, &told)
}

/// A container in short: it waits, waits to begin anew, runs or has ended; and with which code.
fn short(name: &str, text: &str) -> AgentState {
    let code = |text: &str| text.parse().expect("a code");
    match text.split_at(1) {
        ("w", _) => heard(name, ContainerPhase::Waiting, 0),
        ("a", exit) => AgentState {
            before: Some(Box::new(heard("", ContainerPhase::Ended, code(exit)))),
            ..heard(name, ContainerPhase::Waiting, 0)
        },
        ("r", _) => heard(name, ContainerPhase::Running, 0),
        (_, exit) => heard(name, ContainerPhase::Ended, code(exit)),
    }
}

#[test]
fn what_happens_to_containers_is_told_once() {
    let pod = with_spec("containers: [{name: a}]");
    let at = |heard: AgentState| status(&pod, vec![heard], false, 2_000_000);
    let crashed = AgentState {
        reason: "CrashLoopBackOff".to_owned(),
        ..short("a", "a1")
    };
    let told = |before: &PodStatus, now: &PodStatus| -> Vec<&str> {
        let news = events_of(Some(before), now);
        news.iter().map(|news| news.reason).collect()
    };
    let unmade = AgentState {
        id: String::new(),
        ..short("a", "w")
    };
    let (new, runs, crashed) = (at(unmade), at(short("a", "r")), at(crashed));
    assert_eq!(events_of(None, &new), []);
    assert_eq!(told(&new, &runs), ["Started"]);
    assert_eq!(told(&runs, &runs), [""; 0]);
    assert_eq!(told(&runs, &crashed), ["BackOff"]);
    assert_eq!(told(&crashed, &crashed), [""; 0]);
}

#[test]
fn the_phase_follows_the_containers() {
    // Of a step before the start and two containers.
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
        let [step, a, b] = containers;
        let heard = vec![short("step", step), short("a", a), short("b", b)];
        let found = status(&pod, heard, over, 2_000_000).phase;
        assert_eq!(found.as_deref(), Some(phase), "{policy}: {containers:?}");
    }
}

#[test]
fn a_status_keeps_what_is_not_its_own_and_an_end_for_ever() {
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
    let running = || vec![heard("a", ContainerPhase::Running, 0)];
    let first = status(&pod, running(), false, 2_000_000);
    assert_eq!(first.qos_class.as_deref(), Some("BestEffort"));
    assert_eq!(first.pod_ip.as_deref(), Some("10.9.0.2"));
    assert_eq!(condition(&first, "PodScheduled").status, "True");
    assert_eq!(condition(&first, "ContainersReady").status, "True");
    assert_eq!(
        condition(&first, "Ready").reason.as_deref(),
        Some("ReadinessGatesNotReady")
    );

    // Nothing has changed, and so has no time.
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
        vec![heard("a", ContainerPhase::Ended, 137)],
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
fn a_failed_sidecar_does_not_fail_its_pod() {
    let pod = with_spec(
        "restartPolicy: Never
initContainers: [{name: side, restartPolicy: Always}]
containers: [{name: a}]",
    );
    for (over, phase) in [(false, "Running"), (true, "Succeeded")] {
        let heard = vec![short("side", "e143"), short("a", "e0")];
        let found = status(&pod, heard, over, 2_000_000).phase;
        assert_eq!(found.as_deref(), Some(phase));
    }
}

#[test]
fn without_the_agent_only_exit_codes_that_follow_from_the_end_are_reported() {
    use TaskPhase::{Failed, Finished, Lost};
    // The containers as last reported, the end of the run, and the pod's phase and exit codes.
    for (known, (phase, exit), expected) in [
        (&["r"][..], (Finished, Some(0)), "Succeeded 0"),
        (&["w", "e1"], (Finished, Some(0)), "Succeeded 0 0"),
        (&["r"], (Failed, Some(42)), "Failed 42"),
        (&["r", "e0"], (Failed, Some(42)), "Failed unknown 0"),
        (&["r"], (Lost, None), "Failed unknown"),
    ] {
        let names = &["a", "b"][..known.len()];
        let containers = names.join("}, {name: ");
        let mut pod = with_spec(&format!("containers: [{{name: {containers}}}]"));
        let heard = names.iter().zip(known).map(|(name, it)| short(name, it));
        pod.status = Some(status(&pod, heard.collect(), false, 2_000_000));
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
        };
        let told = StatusInputs {
            group: None,
            update: Some(&update),
            lacks: None,
            node: &node(),
            now_ms: 4_000_000,
        };
        let status = status_of(&pod, &told);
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

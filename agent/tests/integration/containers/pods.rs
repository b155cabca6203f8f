//! Tests pods, which run until all containers have exited: supplied files, sidecars, probes and
//! hooks.

use std::time::Duration;

use mete_agent::cri::last_state;
use mete_agent::runtime::{Ending, Runtime};
use mete_model::container::{
    Action, GroupEnd, GroupNetwork, LastWord, Mount, Probe, PullImage, Restart, Source, Volume,
};
use mete_model::{Bytes, Container, ContainerGroup, Span};
use mete_proto::convert::write_container;
use mete_proto::internal::v1::ContainerProgress;
use mete_proto::node::v1::{
    ContainerSupplies, GroupState, Guest, SuppliedFile, SupplyRequest, VolumeFiles,
};
use mete_proto::types::v1::{ContainerPhase, ContainerState};
use mete_test_support::containers::Release;
use prost::Message;

use crate::containers::node::{Node, TIMEOUT, both, container, wait_for};

/// The published state of a task's group.
fn group(node: &Node, task: &str) -> GroupState {
    let all = node.runtime.status_cache().since(0).0.into_iter();
    let mut found = all.filter(|entry| *entry.reference == *task.as_bytes());
    found
        .next()
        .map(|entry| (*entry.state).clone())
        .unwrap_or_default()
}

fn state(group: &GroupState, name: &str) -> ContainerState {
    let found = group.containers.iter().find(|state| state.name == name);
    found.cloned().unwrap_or_default()
}

fn volume(name: &str, source: Source) -> Volume {
    let name = name.to_owned();
    Volume { name, source }
}

fn seen(volume: &str, path: &str, target: &str) -> Mount {
    Mount {
        volume: volume.to_owned(),
        path: path.to_owned(),
        target: target.to_owned(),
        ..Mount::default()
    }
}

const MEMORY: Source = Source::Empty {
    memory: true,
    size: Bytes(1 << 20),
    page: Bytes::ZERO,
};

fn keys(secret: &str) -> SupplyRequest {
    let file = SuppliedFile {
        path: "secret".to_owned(),
        content: secret.as_bytes().to_vec().into(),
        ..SuppliedFile::default()
    };
    let main = ContainerSupplies {
        environment: [("SECRET".to_owned(), secret.to_owned())].into(),
        ..ContainerSupplies::default()
    };
    SupplyRequest {
        volumes: vec![VolumeFiles {
            volume: "keys".to_owned(),
            files: vec![file],
            partial: false,
        }],
        containers: [("main".to_owned(), main)].into(),
        ..SupplyRequest::default()
    }
}

/// An init container, a sidecar, and a container that fails the first time.
fn pod() -> ContainerGroup {
    let with = |container: Container, mounts: Vec<Mount>| Container {
        mounts,
        ..container
    };
    let sidecar_script = "trap 'echo told; exit 0' TERM; echo up; while true; do sleep 0.05; done";
    let main = "echo $SECRET $(cat /scratch/seen) $(cat /one); cat /etc/hosts; echo why > /word; \
                if test -f /scratch/again; then exit 0; fi; echo > /scratch/again; exit 3";
    let first = "if echo x 2>/dev/null > /keys/new; then exit 9; fi; \
                 cat /keys/secret > /scratch/seen";
    let first = with(
        container("first", first),
        vec![seen("keys", "", "/keys"), seen("scratch", "", "/scratch")],
    );
    let mut side = container("side", sidecar_script);
    side.restart = Restart::Always;
    let mut main = with(
        container("main", main),
        vec![
            seen("keys", "secret", "/one"),
            seen("scratch", "", "/scratch"),
            seen("disk", "made/for/it", "/disk"),
        ],
    );
    main.restart = Restart::OnFailure;
    main.last_word = LastWord {
        path: "/word".to_owned(),
        or_output: false,
    };
    let disk = Source::Empty {
        memory: false,
        size: Bytes::ZERO,
        page: Bytes::ZERO,
    };
    ContainerGroup {
        init: vec![first, side],
        containers: vec![main],
        network: GroupNetwork::Own,
        end: GroupEnd::All,
        volumes: vec![
            volume("keys", Source::Supplied),
            volume("scratch", MEMORY),
            volume("disk", disk),
        ],
        hostname: "web-0".to_owned(),
        hosts: "{address} web-0\n".to_owned(),
        awaits_supplies: true,
        ..ContainerGroup::default()
    }
}

#[test]
fn pod_lifecycle() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let launch = node.launch("pod", pod());
        let (run, logs) = (launch.run.clone(), launch.log_directory.clone());
        node.runtime.prepare(launch);
        wait_for("it waits", || group(&node, "pod").awaits_supplies).await;
        wait_for("it has an address", || {
            !group(&node, "pod").addresses.is_empty()
        })
        .await;
        assert_eq!(node.output("pod", "first"), "", "nothing has run");
        let foreign = SupplyRequest {
            volumes: vec![VolumeFiles {
                volume: "disk".to_owned(),
                ..VolumeFiles::default()
            }],
            ..SupplyRequest::default()
        };
        let refused = node.runtime.supply(&run, foreign).await;
        assert!(refused.is_err_and(|no| no.detail.contains("disk")));

        let sent = node.runtime.supply(&run, keys("s3cret")).await;
        sent.expect("it takes them");
        let ended = node.end_of(&run).await;

        assert_eq!(ended.ending, Ending::Code(0), "{ended:?}");
        let group = group(&node, "pod");
        let expected = format!("s3cret s3cret s3cret\n{} web-0\n", group.addresses[0]);
        assert_eq!(node.output("pod", "main"), expected.repeat(2));
        assert_eq!(node.output("pod", "side"), "up\ntold\n");
        let main = state(&group, "main");
        assert_eq!((main.restarts, main.exit_code), (1, 0), "{main:?}");
        let before = main.before.expect("it has failed");
        assert_eq!((before.exit_code, before.message.as_str()), (3, "why\n"));
        assert_eq!(state(&group, "first").reason, "Completed");
        // The secret is removed, and the final state is stored with the logs.
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("procfs");
        assert!(!mounts.contains(run.as_str()), "{mounts}");
        let last = std::fs::read(last_state(&logs)).expect("it is there");
        assert_eq!(GroupState::decode(last.as_slice()).expect("whole"), group);
    });
}

/// A container whose probes check files, and a second one that makes it ready.
fn probed() -> ContainerGroup {
    let action = |script: &str| Action::Exec(["sh", "-c", script].map(str::to_owned).to_vec());
    let frequent_probe = |script: &str| Probe {
        period: Span(100),
        timeout: Span::seconds(5),
        failures: 1,
        ..Probe::new(action(script))
    };
    let script = "trap 'exit 0' TERM; while true; do sleep 0.05; done";
    let mut web = container("web", script);
    web.restart = Restart::Always;
    web.mounts = vec![seen("scratch", "", "/scratch")];
    web.hooks.post_start = Some(action("echo > /scratch/up"));
    web.hooks.pre_stop = Some(action("echo stops >> /scratch/stops"));
    web.probes.startup = Some(frequent_probe("test -f /scratch/up"));
    web.probes.readiness = Some(frequent_probe("test -f /scratch/ready"));
    web.probes.liveness = Some(frequent_probe("! test -f /scratch/dead"));
    let mut helper = container("beside", "echo > /scratch/ready; sleep 1000");
    helper.mounts.clone_from(&web.mounts);
    ContainerGroup {
        containers: vec![web, helper],
        end: GroupEnd::All,
        volumes: vec![volume("scratch", MEMORY)],
        ..ContainerGroup::default()
    }
}

#[test]
fn probe_results_survive_restart() {
    both(async |containerd, directory| {
        let (node, background) = Node::killable(directory, containerd);
        let run = node.prepare(node.launch("probed", probed()));
        let web = |node: &Node| state(&group(node, "probed"), "web");
        wait_for("it is ready", || web(&node).ready).await;
        let first = web(&node);
        drop(node);
        drop(background);

        let mut node = Node::open(directory, containerd);
        node.runtime.list().expect("readable");
        node.runtime.adopt(&run);
        wait_for("it is known again", || !web(&node).id.is_empty()).await;
        let until = tokio::time::Instant::now() + Duration::from_millis(500);
        while tokio::time::Instant::now() < until {
            assert_eq!(web(&node), first);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let scratch = directory
            .join("runs")
            .join(run.as_str())
            .join("memory/scratch");
        std::fs::write(scratch.join("dead"), "").expect("a mount of ours");
        wait_for("it ends", || {
            web(&node).before.is_some() || web(&node).ended_ms > 0
        })
        .await;
        std::fs::remove_file(scratch.join("dead")).expect("there");
        wait_for("it is there again", || {
            web(&node).restarts > 0 && web(&node).ready
        })
        .await;
        let stops = std::fs::read_to_string(scratch.join("stops")).expect("the hook has run");
        assert!(stops.starts_with("stops\n"), "{stops:?}");
        assert_eq!(
            state(&group(&node, "probed"), "beside").phase(),
            ContainerPhase::Running
        );
        let ended = node.end(&run, 300).await;
        assert!(ended.stop_asked, "{ended:?}");
    });
}

/// A restarted agent continues from the record, so it would take back whatever is not in there.
#[test]
fn states_are_recorded_before_published() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let names = ["a", "b", "c", "d", "e"];
        let pod = ContainerGroup {
            containers: names.map(|name| container(name, "true")).into(),
            end: GroupEnd::All,
            ..ContainerGroup::default()
        };
        let mut changes = node.runtime.status_cache().changes();
        let run = node.prepare(node.launch("pod", pod));
        let record = directory.join("runs").join(run.as_str()).join("progress");
        let mut published = GroupState::default();
        while !published.over {
            let change = tokio::time::timeout(TIMEOUT, changes.changed()).await;
            change.expect("a change in time").expect("a live cache");
            published = group(&node, "pod");
            let record = std::fs::read(&record).unwrap_or_default();
            let recorded = ContainerProgress::decode(&*record).expect("a whole record");
            for state in published.containers.iter().filter(|it| !it.id.is_empty()) {
                // Without restarts a phase only advances, and the record may be ahead.
                let covers = |it: &ContainerState| it.id == state.id && it.phase >= state.phase;
                assert!(recorded.states.iter().any(covers), "{state:?}");
            }
        }
        assert_eq!(node.end_of(&run).await.ending, Ending::Code(0));
    });
}

#[test]
fn slow_ephemeral_pull_blocks_nothing() {
    both(async |containerd, directory| {
        if containerd.release() != Release::Packaged {
            // Later ones ask a registry for a certificate, and this one has none.
            return;
        }
        let image = containerd.serve_image("guest");
        let mut node = Node::open(directory, containerd);
        let mut main = container("main", "sleep 1; exit 3");
        main.restart = Restart::OnFailure;
        let pod = ContainerGroup {
            end: GroupEnd::All,
            ..ContainerGroup::single(main)
        };
        let run = node.prepare(node.launch("visited", pod));
        let now = |node: &Node, name: &str| state(&group(node, "visited"), name);
        let runs = ContainerPhase::Running;
        wait_for("it runs", || now(&node, "main").phase() == runs).await;
        let mut ephemeral = container("look", "exit 4");
        (ephemeral.image, ephemeral.pull) = (image, PullImage::Missing);
        let sent = SupplyRequest {
            guests: vec![Guest {
                container: Some(write_container(&ephemeral)),
                beside: String::new(),
            }],
            ..SupplyRequest::default()
        };
        node.runtime.supply(&run, sent).await.expect("it may join");
        // The pull takes a few seconds.
        wait_for("it begins anew", || now(&node, "main").restarts > 0).await;
        assert_eq!(now(&node, "look").started_ms, 0, "its image is there");
        let over = ContainerPhase::Ended;
        wait_for("it has looked", || now(&node, "look").phase() == over).await;
        assert_eq!(now(&node, "look").exit_code, 4);
        let sent = SupplyRequest {
            time_limit_ms: Some(1),
            ..SupplyRequest::default()
        };
        node.runtime.supply(&run, sent).await.expect("it is there");
        assert!(node.end_of(&run).await.time_limit);
    });
}

#[test]
fn ephemeral_container_shares_pid_namespace() {
    both(async |containerd, directory| {
        let node = Node::open(directory, containerd);
        let main = container(
            "main",
            "trap 'exit 0' TERM; while true; do sleep 0.05; done",
        );
        let run = node.prepare(node.launch("looked-at", ContainerGroup::single(main)));
        let phase = |node: &Node, name: &str| {
            let all = group(node, "looked-at").containers;
            let found = all.iter().find(|it| it.name == name);
            found.map(ContainerState::phase)
        };
        let runs = Some(ContainerPhase::Running);
        wait_for("it runs", || phase(&node, "main") == runs).await;
        let guest = |name: &str, script: &str| Guest {
            container: Some(write_container(&container(name, script))),
            beside: "main".to_owned(),
        };
        let sent = SupplyRequest {
            guests: vec![guest("look", "cat /proc/1/cmdline; exit 4")],
            ..SupplyRequest::default()
        };
        node.runtime.supply(&run, sent).await.expect("it may join");
        let over = Some(ContainerPhase::Ended);
        wait_for("it has looked", || phase(&node, "look") == over).await;
        assert_eq!(state(&group(&node, "looked-at"), "look").exit_code, 4);
        let seen = node.output("looked-at", "look");
        assert!(seen.contains("while true"), "{seen:?}");
        assert_eq!(phase(&node, "main"), runs);

        // The container is removed externally and the agent restarts; the others keep running.
        let ephemeral = state(&group(&node, "looked-at"), "look");
        drop(node);
        containerd.ctr(&["containers", "rm", &ephemeral.id]);
        // containerd notices only after a restart.
        containerd.kill();
        containerd.begin();
        let mut node = Node::open(directory, containerd);
        assert_eq!(node.runtime.list().expect("readable").len(), 1);
        node.runtime.adopt(&run);
        wait_for("it runs still", || phase(&node, "main") == runs).await;
        let next = guest(
            "next",
            "trap 'exit 0' TERM; while true; do sleep 0.05; done",
        );
        let sent = SupplyRequest {
            guests: vec![guest("look", "exit 5"), next],
            ..SupplyRequest::default()
        };
        node.runtime.supply(&run, sent).await.expect("it may join");
        wait_for("another one joins", || phase(&node, "next") == runs).await;
        assert_eq!(state(&group(&node, "looked-at"), "look").exit_code, 4);
        assert_eq!(phase(&node, "main"), runs);

        // From now on it may take no time at all.
        let sent = SupplyRequest {
            time_limit_ms: Some(1),
            ..SupplyRequest::default()
        };
        node.runtime.supply(&run, sent).await.expect("it is there");
        assert!(node.end_of(&run).await.time_limit);
    });
}

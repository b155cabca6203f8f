//! Tests container groups: init containers, sidecars, start gates and stops.

use std::time::Duration;

use mete_agent::cgroup::Controller;
use mete_agent::runtime::{Ending, Gate, Runtime, RuntimeEvent};
use mete_model::ContainerGroup;
use mete_model::container::{Mount, PullImage, Restart};

use crate::containers::node::{Node, both, container, single, wait_for};

#[test]
fn init_containers_run_in_order() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let shared = directory.join("shared");
        std::fs::create_dir_all(&shared).expect("writable");
        let with_mount = |name: &str, script: &str| {
            let mut container = container(name, script);
            container.mounts = vec![Mount {
                source: shared.to_string_lossy().into_owned(),
                target: "/shared".to_owned(),
                read_only: false,
                ..Mount::default()
            }];
            container
        };
        let group = ContainerGroup {
            init: vec![
                with_mount("first", "sleep 0.2; echo 1 >> /shared/order"),
                with_mount("second", "echo 2 >> /shared/order; echo said"),
            ],
            containers: vec![with_mount("main", "echo 3 >> /shared/order")],
            ..ContainerGroup::default()
        };
        let mut failing = group.clone();
        assert_eq!(node.run("order", group).await.ending, Ending::Code(0));
        let order = std::fs::read_to_string(shared.join("order")).expect("written");
        assert_eq!(order, "1\n2\n3\n");
        assert_eq!(node.output("order", "second"), "said\n");

        failing.init[1].command = ["sh", "-c", "exit 5"].map(str::to_owned).to_vec();
        let ended = node.run("failing", failing).await;
        let Ending::ExecFailed { stage, text, .. } = &ended.ending else {
            panic!("{ended:?}")
        };
        assert_eq!(
            (stage.as_str(), text.as_str()),
            ("init container second", "exit code 5")
        );
        let order = std::fs::read_to_string(shared.join("order")).expect("written");
        assert_eq!(order, "1\n2\n3\n1\n", "the container never began");
    });
}

#[test]
fn shared_sandbox_process_has_seccomp() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let script = "awk '/Seccomp_filters/ { print $2 }' /proc/1/status /proc/self/status";
        let mut group = ContainerGroup {
            containers: vec![container("main", script)],
            ..ContainerGroup::default()
        };
        group.shared.group_processes = true;

        assert_eq!(node.run("sees", group).await.ending, Ending::Code(0));

        // The machine may have filters of its own, which both inherit.
        let output = node.output("sees", "main");
        let filters: Vec<u32> = output.lines().flat_map(str::parse).collect();
        assert!(
            matches!(filters[..], [sandbox_filters, own] if sandbox_filters == own + 1),
            "{output}"
        );
    });
}

#[test]
fn group_ends_with_first_container() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        // The shell reports on stderr that its `sleep` got the signal too.
        let sidecar = "exec 2>/dev/null
            trap 'echo told; exit 0' TERM; echo up; while true; do sleep 0.05; done";
        let mut once = container("once", "echo ran; exit 3");
        once.restart = Restart::Never;
        let group = ContainerGroup {
            // Both see each other's ports: the network is the group's.
            containers: vec![
                container("main", "sleep 1; exit 4"),
                container("beside", sidecar),
                once,
            ],
            ..ContainerGroup::default()
        };

        let ended = node.run("group", group).await;

        assert_eq!(ended.ending, Ending::Code(4), "{ended:?}");
        assert!(!ended.stop_asked && !ended.forced, "{ended:?}");
        assert_eq!(node.output("group", "beside"), "up\ntold\n");
        assert_eq!(
            node.output("group", "once"),
            "ran\n",
            "it did not begin anew"
        );
    });
}

#[test]
fn nothing_runs_before_gate() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let held = |node: &Node, task: &str| {
            let mut launch = node.launch(task, single("echo $GIVEN"));
            launch.gate = Gate::Wait;
            launch
        };
        let (open, stopped) = (held(&node, "open"), held(&node, "stopped"));
        let (one, other) = (open.run.clone(), stopped.run.clone());
        node.runtime.prepare(open);
        node.runtime.prepare(stopped);
        for _ in 0..2 {
            let event = node.event().await;
            assert!(matches!(event, RuntimeEvent::Prepared { .. }), "{event:?}");
        }

        let variables = [("GIVEN".to_owned(), "with the start".to_owned())].into();
        node.runtime.start(&one, variables);
        let ended = node.end(&other, 10_000).await;
        assert_eq!(ended.ending, Ending::NeverStarted, "{ended:?}");
        assert_eq!((ended.started_ms, ended.stop_asked), (0, true), "{ended:?}");
        assert_eq!(node.end_of(&one).await.ending, Ending::Code(0));
        assert_eq!(node.output("open", "main"), "with the start\n");
    });
}

#[test]
fn stop_escalates_to_kill() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let graceful = "trap 'exit 6' TERM; echo up; while true; do sleep 0.05; done";
        let ignores_term = "trap '' TERM; echo up; while true; do sleep 0.05; done";
        for (task, script, grace_ms, ending, forced) in [
            ("polite", graceful, 20_000, Ending::Code(6), false),
            ("deaf", ignores_term, 500, Ending::Code(137), true),
        ] {
            let run = node.start(node.launch(task, single(script))).await;
            wait_for("its trap is set", || node.output(task, "main") == "up\n").await;
            let ended = node.end(&run, grace_ms).await;
            assert_eq!(ended.ending, ending, "{task}: {ended:?}");
            assert_eq!(
                (ended.stop_asked, ended.forced),
                (true, forced),
                "{task}: {ended:?}"
            );
        }
    });
}

#[test]
fn task_and_node_faults_differ() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let with = |change: fn(&mut mete_model::Container)| {
            let mut container = container("main", "true");
            change(&mut container);
            ContainerGroup::single(container)
        };
        for (task, group, expected) in [
            (
                "program",
                with(|it| it.command = vec!["/no/such".to_owned()]),
                "/no/such",
            ),
            (
                "user",
                with(|it| "nobody-here".clone_into(&mut it.user)),
                "nobody-here",
            ),
            ("cores", with(|it| it.cores = 2), "the grant has 0"),
        ] {
            let ended = node.run(task, group).await;
            let Ending::ExecFailed { text, .. } = &ended.ending else {
                panic!("{task}: {ended:?}")
            };
            assert!(text.contains(expected), "{task}: {text}");
            assert_eq!(ended.started_ms, 0);
        }
        let absent = with(|it| "mete.test/absent:1".clone_into(&mut it.image));
        let ended = node.run("image", absent).await;
        let Ending::PrepareFailed { stage, text } = &ended.ending else {
            panic!("{ended:?}")
        };
        assert!(
            stage.as_str().contains("mete.test/absent:1") && text.contains("pull policy is never")
        );
    });
}

#[test]
fn hanging_pull_times_out() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        // The kernel accepts connections, but nothing answers.
        let registry = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = registry.local_addr().expect("it listens").port();
        let mut absent = container("main", "true");
        absent.image = format!("127.0.0.1:{port}/never:1");
        absent.pull = PullImage::Missing;
        let mut late = node.launch("late", ContainerGroup::single(absent.clone()));
        late.prepare_timeout_ms = 2_000;
        let stopped = node.launch("stopped", ContainerGroup::single(absent));
        let (one, other) = (late.run.clone(), stopped.run.clone());
        node.runtime.prepare(late);
        node.runtime.prepare(stopped);

        let ended = node.end_of(&one).await;
        let Ending::PrepareTimeout { stage } = &ended.ending else {
            panic!("{ended:?}")
        };
        assert!(
            stage.as_str().contains("pull the image 127.0.0.1"),
            "{stage}"
        );
        assert!(!node.ended.contains_key(&other));
        let ended = node.end(&other, 10_000).await;
        assert_eq!(ended.ending, Ending::NeverStarted, "{ended:?}");
    });
}

#[test]
fn failed_container_restarts_with_backoff() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let mut flaky = container("flaky", "grep Cpus_allowed_list /proc/self/status; exit 1");
        flaky.restart = Restart::OnFailure;
        let source = directory.join("folder");
        std::fs::create_dir_all(source.join("inside")).expect("writable");
        let mut broken = container("broken", "echo once; exit 1");
        broken.restart = Restart::Always;
        broken.mounts = vec![Mount {
            source: source.join("inside").to_string_lossy().into_owned(),
            target: "/inside".to_owned(),
            read_only: false,
            ..Mount::default()
        }];
        let group = ContainerGroup {
            containers: vec![container("main", "sleep 1000"), broken, flaky],
            ..ContainerGroup::default()
        };
        let mut launch = node.launch("anew", group);
        // Each time it has the cores of its group.
        let has_own = std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() > 1)
            && node.isolation.serves(Controller::Cpuset).is_some();
        if has_own {
            launch.cores = vec![1];
            launch.limits.cores = vec![1];
        }
        let run = node.start(launch).await;
        wait_for("it has run", || {
            node.output("anew", "broken").starts_with("once\n")
        })
        .await;
        // Its mount source is no longer a directory.
        std::fs::remove_dir_all(&source).expect("writable");
        std::fs::write(&source, "").expect("writable");
        wait_for("it begins a second time", || {
            node.output("anew", "flaky").lines().count() == 2
        })
        .await;
        let output = node.output("anew", "flaky");
        let is_pinned = |line: &str| line == "Cpus_allowed_list:\t1";
        assert!(!has_own || output.lines().all(is_pinned), "{output}");
        let log = directory.join("containerd/containerd.log");
        wait_for("the other one cannot", || {
            let log = std::fs::read_to_string(&log).expect("readable");
            log.contains("not a directory")
        })
        .await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let ended = node.end(&run, 0).await;
        assert!(ended.stop_asked, "it went on until then: {ended:?}");
    });
}

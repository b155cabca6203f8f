//! Tests that each container keeps its share of the grant across kills, outside writes to its
//! cgroup, and resizes during agent crashes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mete_agent::cgroup::{Controller, DiskLimit};
use mete_agent::device::NodeEdit;
use mete_agent::runtime::{Ending, Launch, Resize, Runtime, RuntimeEvent};
use mete_model::container::{GroupEnd, Mount, Restart, Source, Volume};
use mete_model::{Bytes, ContainerGroup};
use mete_test_support::containers::Release;
use mete_test_support::{QuotaDisk, skip};
use rustix::process::{Pid, Signal, kill_process};

use crate::containers::node::{Node, both, container, single, wait_for};
use crate::node::short_or_long;

/// Prints its CPUs if its device opens, and exits with 0 some time after SIGTERM.
const REPORT_CPUS: &str = "trap 'echo ending; sleep 2; exit 0' TERM; head -c 0 /dev/granted && \
                     awk '/Cpus_allowed_list/ { print $2 }' /proc/1/status; sleep 1000 & wait";

/// A file of the control group of the container of this name, in whichever hierarchy has it.
fn control_file(node: &Node, launch: &Launch, name: &str, file: &str) -> Option<PathBuf> {
    let (groups, _) = node.runtime.status_cache().since(0);
    let id = &groups
        .first()?
        .state
        .containers
        .iter()
        .find(|it| it.name == name)?
        .id;
    let path = format!("*/{}/containers/{id}/{file}", launch.run.as_str());
    let found = std::process::Command::new("find")
        .args(["/sys/fs/cgroup", "-path", &path])
        .output();
    let found = String::from_utf8(found.expect("find").stdout).expect("paths");
    found.lines().next().map(PathBuf::from)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path)
        .expect("it is there")
        .trim()
        .to_owned()
}

/// Kills all processes in the control group of a file.
fn kill_cgroup_of(file: &Path) {
    let pids = read(&file.with_file_name("cgroup.procs"));
    for pid in pids
        .lines()
        .filter_map(|pid| Pid::from_raw(pid.parse().ok()?))
    {
        let _already_exited = kill_process(pid, Signal::KILL);
    }
}

/// Repeated 200 times with `METE_LONG`. Only a container's first restart is immediate, so each kill
/// gets its own run.
#[test]
fn killed_container_restarts_on_its_core() {
    let rounds = short_or_long(1, 100);
    both(async |containerd, directory| {
        for round in 0..rounds {
            let (mut node, _background) = Node::killable(directory, containerd);
            if node.isolation.serves(Controller::Cpuset).is_none() {
                return skip("cores of containers: cpusets");
            }
            let report_cpus = "awk '/Cpus_allowed_list/ { print $2 }' /proc/1/status; sleep 1000";
            let mut group = single(report_cpus);
            (group.end, group.containers[0].restart) = (GroupEnd::All, Restart::Always);
            let task = format!("t{round}");
            let mut launch = node.launch(&task, group);
            (launch.cores, launch.limits.cores) = (vec![0], vec![0]);
            node.runtime.prepare(launch.clone());
            let file = || control_file(&node, &launch, "main", "cpuset.cpus");
            wait_for("it runs", || {
                node.output(&task, "main") == "0\n" && file().is_some()
            })
            .await;
            kill_cgroup_of(&file().expect("its cpuset"));
            wait_for("it runs again", || node.output(&task, "main") == "0\n0\n").await;
            node.end(&launch.run, 0).await;
        }
    });
}

#[test]
fn device_hooks_need_cdi_runtime() {
    both(async |containerd, directory| {
        let (specs, mark) = (
            containerd.socket().with_file_name("cdi"),
            directory.join("hooked"),
        );
        let spec = format!(
            r#"{{"cdiVersion":"0.5.0","kind":"a.com/gpu","devices":[{{"name":"one",
"containerEdits":{{"hooks":[{{"hookName":"createRuntime","path":"/bin/touch",
"args":["touch",{mark:?}]}}]}}}}]}}"#
        );
        std::fs::create_dir_all(&specs).expect("writable");
        std::fs::write(specs.join("a.json"), spec).expect("writable");
        let mut node = Node::open(directory, containerd);
        let mut launch = node.launch("t", single("true"));
        launch.edits.for_runtime = vec!["a.com/gpu=one".to_owned()];
        node.runtime.prepare(launch.clone());
        let ending = node.end_of(&launch.run).await.ending;
        match containerd.release() {
            Release::Built => assert_eq!((ending, mark.exists()), (Ending::Code(0), true)),
            Release::Packaged => assert!(format!("{ending:?}").contains("no CDI"), "{ending:?}"),
        }
    });
}

/// The container is killed, its cpuset is overwritten, and the agent dies during a resize.
#[test]
fn core_and_device_survive_disruptions() {
    both(async |containerd, directory| {
        let (node, background) = Node::killable(directory, containerd);
        let has_two = std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() > 1);
        if !has_two
            || node.isolation.serves(Controller::Cpuset).is_none()
            || !Path::new("/dev/fuse").exists()
        {
            return skip("parts of containers: two CPUs, cpusets and /dev/fuse");
        }
        let mut group = single(REPORT_CPUS);
        group.end = GroupEnd::All;
        (group.containers[0].cores, group.containers[0].restart) = (1, Restart::OnFailure);
        let mut launch = node.launch("t", group.clone());
        (launch.cores, launch.limits.cores, launch.limits.cpu_milli) = (vec![1], vec![1], 1100);
        launch.kill_grace_ms = 30_000;
        launch.edits.nodes.push(NodeEdit {
            host: "/dev/fuse".into(),
            task: "/dev/granted".into(),
            access: "rw".to_owned(),
        });
        node.runtime.prepare(launch.clone());
        let file = |name| control_file(&node, &launch, "main", name);
        wait_for("it runs", || {
            node.output("t", "main") == "1\n" && file("cpuset.cpus").is_some()
        })
        .await;

        let cpus = file("cpuset.cpus").expect("its cpuset");
        std::fs::write(&cpus, "0").expect("root may");
        assert!(!node.isolation.reconcile().repaired.is_empty());
        assert_eq!(read(&cpus), "1");
        kill_cgroup_of(&cpus);
        wait_for("it runs again", || node.output("t", "main") == "1\n1\n").await;

        group.containers[0].memory = Bytes(64 << 20);
        launch.containers = Some(Arc::new(group));
        let run = launch.run.clone();
        let resize = Resize {
            number: 7,
            launch,
            restart: ["main".to_owned()].into(),
        };
        node.runtime.resize(resize.clone());
        wait_for("it is being stopped", || {
            node.output("t", "main").contains("ending")
        })
        .await;
        drop((node, background));
        let mut node = Node::open(directory, containerd);
        node.runtime.list().expect("its records");
        node.runtime.adopt(&run);
        // Its exit code 0 is not the end of its work.
        wait_for("it begins anew", || {
            node.output("t", "main") == "1\n1\nending\n1\n"
        })
        .await;
        node.runtime.resize(resize);
        node.until(|event| matches!(event, RuntimeEvent::Resized { number: 7, .. }))
            .await;
        node.end(&run, 0).await;
    });
}

/// Huge pages are limited per container, and disk space for the whole group.
#[test]
fn page_and_disk_limits_apply() {
    both(async |containerd, directory| {
        let Some(_disk) = QuotaDisk::mount(&directory.join("disk"), 64) else {
            return;
        };
        let mut node = Node::open(directory, containerd);
        if node.isolation.serves(Controller::Hugetlb).is_none() {
            return skip("pages of containers: no hugetlb controller here");
        }
        let mut main = container(
            "main",
            "dd if=/dev/zero of=/v/big bs=1M count=8; sleep 1000",
        );
        main.pages = [(Bytes(2 << 20), 3)].into_iter().collect();
        main.mounts = vec![Mount {
            volume: "v".to_owned(),
            target: "/v".to_owned(),
            ..Mount::default()
        }];
        let group = ContainerGroup {
            containers: vec![main, container("other", "sleep 1000")],
            volumes: vec![Volume {
                name: "v".to_owned(),
                source: Source::Empty {
                    memory: false,
                    size: Bytes::ZERO,
                    page: Bytes::ZERO,
                },
            }],
            ..ContainerGroup::default()
        };
        let mut launch = node.launch("t", group);
        launch.limits.pages = [(2 << 20, 4)].into();
        launch.volumes = directory.join("disk/t/volumes");
        launch.limits.disk = Some(DiskLimit {
            directory: directory.join("disk/t"),
            bytes: 2 << 20,
        });
        node.runtime.prepare(launch.clone());
        wait_for("it has written", || {
            node.output("t", "main").contains("records out")
        })
        .await;
        assert!(node.output("t", "main").contains("quota"));
        for (name, bytes) in [("main", 6 << 20), ("other", 0)] {
            let limit = || {
                ["hugetlb.2MB.max", "hugetlb.2MB.limit_in_bytes"]
                    .iter()
                    .find_map(|file| control_file(&node, &launch, name, file))
            };
            wait_for("it runs", || limit().is_some()).await;
            let limit = limit().expect("it runs");
            assert_eq!(read(&limit), bytes.to_string());
            assert_ne!(read(&limit.with_file_name("cgroup.procs")), "");
        }
        node.end(&launch.run, 0).await;
    });
}

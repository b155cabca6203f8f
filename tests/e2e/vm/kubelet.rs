//! A real kubelet with cgroup v2, the systemd driver and two NUMA nodes. It runs static pods, and
//! the test takes the framework's part, because a control plane is too slow under emulation.

use std::process::{Child, Command};

use mete_model::{Container, ContainerGroup, Level};
use mete_sdk::{Claim, TaskPhase, TaskSpec};
use mete_test_support::containers::{Containerd, IMAGE, Release};
use mete_test_support::tool;
use rustix::process::Signal;
use serde_json::json;

use super::systemd::{sh, sh_until, try_sh};
use super::{AGENT, Cluster};
use crate::kubernetes::stage::{container, pod};
use crate::support::framework::{Raw, run, runtime};

const HOME: &str = "/tmp/kubelet";

struct Kubelet(Child);

impl Kubelet {
    fn start(containerd: &Containerd) -> Option<Self> {
        let program = tool("kubernetes/kubelet")?;
        let settings = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
            "authentication": { "webhook": { "enabled": false } }, "authorization": { "mode": "AlwaysAllow" },
            "enableServer": false, "cgroupDriver": "systemd", "localStorageCapacityIsolation": false,
            "containerRuntimeEndpoint": format!("unix://{}", containerd.socket().display()),
            "makeIPTablesUtilChains": false, "resolvConf": "", "evictionHard": { "memory.available": "1Mi" },
            "staticPodPath": format!("{HOME}/manifests"), "podLogsDir": format!("{HOME}/logs"),
        });
        sh(&format!(
            "mkdir -p {HOME}/manifests; echo '{settings}' > {HOME}/config"
        ));
        let script =
            r#"exec "$0" --config config --root-dir "$PWD" --hostname-override guest 2> log"#;
        let child = Command::new("sh")
            .args(["-c", script])
            .arg(program)
            .current_dir(HOME)
            .spawn();
        Some(Self(child.expect("the kubelet starts")))
    }

    /// Runs a Guaranteed pod whose UID is its name. Returns the CPUs and nodes that it started on.
    fn run(&self, name: &str) -> String {
        let limits = json!({ "limits": { "cpu": "1", "memory": "64Mi" } });
        let script = "echo $(grep _allowed_list /proc/self/status | cut -f2)";
        let mut pod = pod(name, &[container("main", script, limits)]);
        pod["metadata"]["uid"] = name.into();
        pod["spec"]["hostNetwork"] = true.into();
        std::fs::write(format!("{HOME}/manifests/{name}"), pod.to_string()).expect("writable");
        sh_until(&format!(
            "cat {HOME}/logs/*_{name}/main/*.log | cut -d' ' -f4- | grep ."
        ))
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        let _gone = (self.0.kill(), self.0.wait());
        if std::thread::panicking() {
            eprintln!(
                "{}",
                try_sh(&format!("tail -n 30 {HOME}/log")).unwrap_or_default()
            );
        }
        let _best_effort = try_sh(
            "set +e; echo 0 > /proc/sys/vm/overcommit_memory; rm -rf /var/lib/kubelet
            systemctl kill -s KILL kubepods.slice; systemctl stop kubepods.slice",
        );
    }
}

/// A script that prints the distinct CPU lists of a pod's processes.
fn cpus_of(name: &str) -> String {
    let processes = format!("/sys/fs/cgroup/kubepods.slice/*-pod{name}.slice/*/cgroup.procs");
    format!(
        "for p in $(cat {processes}); do grep Cpus_allowed_list /proc/$p/status; done | cut -f2 | sort -u"
    )
}

#[test]
#[ignore = "needs the virtual machine"]
fn cores_stay_exclusive_under_systemd() {
    let site = Cluster::site();
    let Some(mut containerd) = Containerd::start(Release::Built, &site.path("containerd")) else {
        return;
    };
    sh(&format!(
        "sed -i '/^disable = true/d' {}",
        site.arg("containerd/config.toml")
    ));
    containerd.use_systemd_cgroups();
    let mut cluster = Cluster::start(
        site,
        &[
            "--kubelet=on",
            "--kubelet-root-dir",
            HOME,
            "--containers=off",
        ],
        Some(containerd),
    );
    let Some(kubelet) = cluster._containerd.as_ref().and_then(Kubelet::start) else {
        return;
    };
    assert_eq!(kubelet.run("shared"), "0-7 0-1");
    cluster
        .site
        .wait_for_log(AGENT, "registered as an NRI plugin");

    let main = Container {
        name: "main".into(),
        image: IMAGE.into(),
        cores: 4,
        ..Container::default()
    };
    let group = ContainerGroup {
        handler: mete_proto::kubelet::HANDLER.into(),
        ..ContainerGroup::single(main)
    };
    let (threads, run) = (runtime(), run("pinned", 1));
    let mut framework = threads.block_on(async {
        let mut raw = Raw::open(&cluster.site, "pods", "batch").await;
        let claim = Claim::new()
            .cores(4)
            .memory_mib(64)
            .aligned(Level::Numa)
            .count(1);
        raw.session.want("pod", claim).await.expect("a valid claim");
        let offer = raw.offer("pod").await;
        raw.launch_one(&offer, &run, &TaskSpec::containers("pod", group))
            .await;
        raw.reaches(&run, TaskPhase::Running).await;
        raw
    });
    assert_eq!(kubelet.run("pinned"), "4-7 1");
    let task = cluster.idle("--cores 2 --memory 64MiB");
    assert_eq!(task.status("Cpus_allowed_list"), "2-3");
    let seen = || ["shared", "pinned"].map(|name| sh(&cpus_of(name)));
    assert_eq!(seen(), ["0-1", "4-7"]);

    // The cpusets must hold without the agent's repairs.
    cluster.site.signal(AGENT, Signal::STOP);
    sh("systemctl daemon-reload");
    assert_eq!(seen(), ["0-1", "4-7"]);
    cluster.site.restart(AGENT);
    cluster.site.wait_for_agent(AGENT);

    sh(&format!("rm {HOME}/manifests/pinned"));
    threads.block_on(framework.reaches(&run, TaskPhase::Finished));
    cluster.cancel(&[&task]);
    sh("systemctl daemon-reload");
    assert_eq!(sh(&cpus_of("shared")), "0-7");
}

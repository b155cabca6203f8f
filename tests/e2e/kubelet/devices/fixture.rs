//! A kubelet's node with simulated GPUs, and workloads that report which of them they got.

use std::time::Duration;

use mete_test_support::{tool, tool_path};
use serde_json::{Value, json};

use crate::kubelet::bed::{Bed, Options, TIMEOUT, container, pod};
use crate::support::gpus::{GpuNode, MINORS, uuid};
use crate::support::{Site, holds, within};

pub(super) const GPU: &str = "nvidia.com/gpu";
pub(super) const PLUGIN: &str = "nvidia/nvidia-device-plugin";
const REPORTS: &str = "/var/lib/reports";

pub(super) struct Fixture {
    pub(super) bed: Bed,
    pub(super) gpus: GpuNode,
    _site: Site,
}

/// Locks each usable GPU until the workload's end, by listening on a port of the node. The report
/// has each GPU's minor number, after an error message if the GPU was locked already.
fn script(name: &str) -> String {
    format!(
        "cd {REPORTS}; for gpu in /dev/nvidia[0-9]; do n=${{gpu#/dev/nvidia}}
         cat $gpu 2>&1 | grep -q 'not permitted' && continue
         busybox httpd -p 127.0.0.1:700$n; echo $n; done > {name}.new 2>&1; mv {name}.new {name}"
    )
}

/// A pod that uses its whole grace period. `scheduler` is `mete` or `default-scheduler`.
pub(super) fn gpu_pod(name: &str, scheduler: &str, resources: Value) -> Value {
    let mut main = container("main", &format!("{}; sleep 10000", script(name)), resources);
    main["volumeMounts"] = json!([{ "name": "reports", "mountPath": REPORTS }]);
    let mut pod = pod(name, &[main]);
    pod["spec"]["volumes"] = json!([{ "name": "reports", "hostPath": { "path": REPORTS } }]);
    pod["spec"]["hostNetwork"] = true.into();
    pod["spec"]["schedulerName"] = scheduler.into();
    pod
}

/// Polls slowly enough to leave the cluster its CPU time.
pub(super) fn poll<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    within(TIMEOUT, what, || {
        check().inspect_err(|_| std::thread::sleep(Duration::from_millis(500)))
    })
}

impl Fixture {
    pub(super) fn start(agent_settings: &str) -> Option<Self> {
        Self::start_with(Options {
            agent_settings,
            kubelet_settings: "nodeStatusUpdateFrequency: 2s",
            ..Options::default()
        })
    }

    pub(super) fn start_with(options: Options<'_>) -> Option<Self> {
        tool(PLUGIN)?;
        let site = Site::new();
        let gpus = GpuNode::new(&site)?;
        gpus.enter();
        let bed = Bed::start(Options {
            nodes: 1,
            ..options
        })?;
        let libraries = "/etc/ld.so.cache";
        std::fs::copy(libraries, bed.node_path("n1", libraries)).expect("writable");
        bed.sh("n1", &format!("mkdir -m 777 {REPORTS}")).done();
        Some(Self {
            bed,
            gpus,
            _site: site,
        })
    }

    /// Starts NVIDIA's plugin with a directory below `/var/lib/kubelet` as its plugin directory.
    pub(super) fn start_plugin(&mut self, name: &str, directory: &str) {
        let script = format!(
            "cd /var/lib/kubelet; mount --bind {directory} device-plugins
             exec {} --driver-root-ctr-path=/ --pass-device-specs",
            tool_path(PLUGIN).display()
        );
        self.bed
            .spawn("n1", name, &["unshare", "--mount", "sh", "-ec", &script]);
    }

    /// Returns the job's id.
    pub(super) fn submit(&self, name: &str, gpus: usize) -> String {
        let submit = format!("submit --name={name} --cpus=0.1 --memory=32MiB --gpus={gpus}");
        self.bed
            .site
            .sh(&submit, &format!("{}; sleep 10000", script(name)))
            .done()
            .to_string()
    }

    /// The UUIDs of a started workload's GPUs. Panics if another workload had one of them.
    pub(super) fn report(&self, name: &str) -> Option<Vec<String>> {
        let text = std::fs::read_to_string(self.bed.node_path("n1", REPORTS).join(name)).ok()?;
        let index = |line: &str| MINORS.iter().position(|minor| line.parse() == Ok(*minor));
        let uuids: Option<_> = text.lines().map(|line| index(line).map(uuid)).collect();
        assert!(
            uuids.is_some() && !text.is_empty(),
            "{name} has no GPU of its own: {text}"
        );
        uuids
    }

    pub(super) fn started(&self, name: &str) -> Vec<String> {
        poll(&format!("{name} to start"), || {
            self.report(name).ok_or_else(String::new)
        })
    }

    /// Waits for a pod to start, and checks that its task in the ledger has the GPU that it sees.
    pub(super) fn assert_granted(&self, name: &str) {
        let seen = self.started(name);
        let uid = self
            .bed
            .kubectl(&format!("get pod {name} -o jsonpath={{.metadata.uid}}"));
        let task = self
            .bed
            .site
            .json(&["task", "show", &uid])
            .one()
            .to_string();
        assert!(
            seen.len() == 1 && task.contains(&seen[0]),
            "{name} sees {seen:?}: {task}"
        );
    }

    /// Waits until this many of the agent's devices whose id starts with `text` are healthy.
    pub(super) fn wait_for_devices(&self, text: &str, count: usize) {
        poll(&format!("{count} devices with {text}"), || {
            let node = self
                .bed
                .site
                .json(&["node", "show", &self.bed.site.node("n1")]);
            let all = &node.one()["devices"];
            let found = all.as_array().into_iter().flatten();
            let found = found.filter(|it| {
                it["healthy"] == true && it["id"].as_str().is_some_and(|id| id.starts_with(text))
            });
            holds(found.count() == count, || all.to_string())
        });
    }

    pub(super) fn wait_for_allocatable(&self, count: &str) {
        let has = |node: &Value| node["status"]["allocatable"][GPU] == count;
        self.bed
            .until("node/n1", &format!("to have {count} GPUs"), has);
    }
}

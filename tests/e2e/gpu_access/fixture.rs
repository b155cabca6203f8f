//! A cluster on a simulated GPU node, and the probe that its tasks run.

use std::collections::BTreeSet;

use mete_test_support::containers::{Containerd, Image, Release};

use crate::support::command::Answer;
use crate::support::gpus::GpuNode;
use crate::support::{COVER, Site, free_port, holds, until};

/// Has glibc and the probe, but no driver.
const IMAGE: &str = "mete.test/probe:1";
/// The flags of a process task and of a container task.
pub(super) const KINDS: [&str; 2] = ["--cpus=0.1", "--cpus=0.1 --image=mete.test/probe:1"];
pub(super) const PROCESS: &str = KINDS[0];

pub(super) struct Fixture {
    containerd: Option<Containerd>,
    pub(super) site: Site,
    pub(super) node: GpuNode,
}

impl Fixture {
    /// Moves the test's thread onto the node, with an empty `/run` and `/var/lib`. `None` if the
    /// test is skipped.
    pub(super) fn new(containers: Option<Release>) -> Option<Self> {
        let site = Site::new();
        let node = GpuNode::new(&site)?;
        node.enter();
        std::fs::write(site.path("probe.c"), include_str!("probe.c")).expect("a file");
        node.sh(&format!(
            "cd {}; for at in /run /var/lib; do {COVER} -t tmpfs -o mode=755 own $at; done
             mkdir -p containerd/cdi /run/cdi; mount --bind containerd/cdi /run/cdi
             cc -o /run/probe probe.c -ldl",
            site.arg("")
        ));
        let containerd = match containers {
            Some(release) => Some(start_containerd(&site, &node, release)?),
            None => None,
        };
        Some(Self {
            containerd,
            site,
            node,
        })
    }

    /// Starts the cluster. Unlike in most tests, tasks get their own namespaces by default.
    pub(super) fn start(&mut self, settings: &str) {
        let site = &mut self.site;
        site.start_master();
        let file = site.arg("agent.toml");
        std::fs::write(&file, settings).expect("a file");
        let socket = self
            .containerd
            .as_ref()
            .map_or("off".into(), Containerd::socket);
        let (state, run, name) = (site.arg("n1"), site.arg("run"), site.node("n1"));
        let line = format!(
            "agent start --state-dir={state} --run-dir={run} --name={name} --listen=127.0.0.1:{} \
             --config={file} --containers={}",
            free_port(),
            socket.display()
        );
        site.spawn("n1", &line.split(' ').collect::<Vec<_>>());
        site.wait_for_agent("n1");
        site.start_batch();
    }

    /// Replaces NVIDIA's GPUs. Those with the indexes 1 and 2 have render nodes.
    pub(super) fn add_amd_gpus(&self) {
        let (source, sysfs) = (env!("CARGO_MANIFEST_DIR"), self.site.arg("sysfs"));
        self.node.set("init", 9);
        self.node.sh(&format!(
            "'{source}/tests/gpu/amd-sysfs' {sysfs}
             for name in class bus; do mount --bind {sysfs}/$name /sys/$name; done
             rm -rf /dev/kfd /dev/dri; mkdir /dev/dri; mknod -m 660 /dev/kfd c 511 0
             for minor in 129 130; do mknod -m 660 /dev/dri/renderD$minor c 226 $minor; done
             chgrp 993 /dev/kfd /dev/dri/*"
        ));
    }

    /// Builds `mete.test/NAME:1` by running a script in a copy of the probe's image. Returns the
    /// flags of its tasks.
    pub(super) fn image(&self, name: &str, script: &str) -> String {
        let (base, root) = (self.site.arg("image"), self.site.path(name));
        let directory = root.display();
        self.node.sh(&format!(
            "cp -a {base} {directory}; cd {directory}; {script}"
        ));
        let name = format!("mete.test/{name}:1");
        let flags = format!("{PROCESS} --image={name}");
        let (entry, command) = (Vec::new(), Vec::new());
        let containerd = self.containerd.as_ref().expect("a container runtime");
        containerd.import(&[Image {
            name,
            root,
            entry,
            command,
        }]);
        flags
    }

    pub(super) fn run(&self, kind: &str, flags: &str, script: &str) -> Answer {
        self.site
            .sh(format!("run {kind} {flags}").trim_end(), script)
    }

    pub(super) fn probe(&self, kind: &str, flags: &str) -> Report {
        Report::parse(&self.run(kind, flags, "/run/probe").done())
    }

    /// A task with a GPU ends for this reason without running.
    pub(super) fn assert_launch_fails(&self, kind: &str, reason: &str) {
        let site = &self.site;
        let job = site
            .sh(&format!("submit {kind} --gpus=1"), "echo started")
            .done();
        until("the launch to fail", || {
            let shown = site.mete(&["task", "show", &format!("{job}#1"), "-o", "json"]);
            holds(shown.stdout.contains(reason), || shown.to_string())
        });
        assert_eq!(site.mete(&["logs", &job]).stdout, "");
        site.mete(&["batch", "cancel", &job]);
    }

    /// Those of these paths that a task may open. No driver is behind the simulated nodes.
    pub(super) fn opens(&self, kind: &str, flags: &str, paths: &str) -> String {
        let script = format!(
            "for at in {paths}; do case $( (: <>$at) 2>&1) in \
             ''|*'No such device'*) [ -c $at ] && all=\"$all $at\";; esac; done; echo $all"
        );
        self.run(kind, flags, &script).done()
    }
}

fn start_containerd(site: &Site, node: &GpuNode, release: Release) -> Option<Containerd> {
    let containerd = Containerd::start(release, &site.path("containerd"))?;
    node.sh(&format!(
        "mkdir -p {0}/etc; cd {0}
         cp -L --parents /run/probe /bin/busybox $(ldd /run/probe | grep -o '/[^ ]*') .
         for tool in sh sleep cat; do ln -s busybox bin/$tool; done",
        site.arg("image")
    ));
    containerd.import(&[Image {
        name: IMAGE.to_owned(),
        root: site.path("image"),
        entry: Vec::new(),
        command: Vec::new(),
    }]);
    Some(containerd)
}

/// The probe's output.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Report {
    /// The UUIDs that NVML lists.
    pub(super) visible: BTreeSet<String>,
    /// The granted ids, without a plugin's prefix and replica number.
    pub(super) granted: BTreeSet<String>,
    /// `CUDA_VISIBLE_DEVICES`.
    pub(super) cuda: String,
}

pub(super) fn uuids(list: &str) -> BTreeSet<String> {
    let ids = list.split_terminator(',');
    ids.filter_map(|id| id.rsplit('/').next()?.split("::").next())
        .map(str::to_owned)
        .collect()
}

impl Report {
    pub(super) fn parse(line: &str) -> Self {
        let [visible, granted, cuda] = line.split(';').collect::<Vec<_>>()[..] else {
            panic!("not the probe's output: {line}");
        };
        Self {
            visible: uuids(visible),
            granted: uuids(granted),
            cuda: cuda.to_owned(),
        }
    }

    /// The task sees exactly its `count` GPUs, numbered from zero.
    #[track_caller]
    pub(super) fn assert_isolated(&self, count: usize) {
        let numbers: Vec<String> = (0..count).map(|it| it.to_string()).collect();
        assert_eq!(self.visible, self.granted);
        assert_eq!(
            (self.visible.len(), &self.cuda),
            (count, &numbers.join(","))
        );
    }
}

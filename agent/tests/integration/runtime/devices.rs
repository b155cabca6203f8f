//! Tests on the real kernel that a task can use only its granted devices and huge pages.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mete_agent::cgroup::{
    Controller, EnforcementLevel, Hierarchies, Isolation, KernelFiles, PartLimits,
};
use mete_agent::device::NodeEdit;
use mete_agent::runtime::records::{cgroup_from_wire, limits_from_wire};
use mete_agent::runtime::{Ending, Runtime};
use mete_test_support::pages::Pages;
use mete_test_support::skip;

use crate::node::{BOOT, SHIM, agent_name, prepare_failure};
use crate::runtime::node::{Groups, Node, both, records_of, wait_for};

/// A device that needs a grant and is harmless to open.
pub(super) fn device() -> Option<PathBuf> {
    let candidates = [
        "/dev/fuse",
        "/dev/net/tun",
        "/dev/loop-control",
        "/dev/kmsg",
    ];
    let is_usable = |path: &&str| std::fs::File::open(path).is_ok();
    let found = candidates.into_iter().find(is_usable).map(PathBuf::from);
    if found.is_none() {
        skip(format_args!("any of the devices {candidates:?}"));
    }
    found
}

/// The host's cgroups without the v1 devices controller, so that BPF is used.
fn with_bpf(directory: &Path) -> Isolation {
    let mut found = Hierarchies::read("/proc".as_ref(), None).expect("procfs");
    found.v1.remove(&Controller::Devices);
    let (files, agent) = (Arc::new(KernelFiles), agent_name(directory));
    Isolation::open(files, found, &agent, PartLimits::default())
}

fn are_enforced(isolation: &Isolation, kind: &str) -> bool {
    let rows = isolation.enforcement();
    let row = rows
        .into_iter()
        .find(|row| row.kind == kind)
        .expect("a row");
    if row.level != EnforcementLevel::Enforced {
        skip(format_args!("{kind}: {}", row.fact));
    }
    row.level == EnforcementLevel::Enforced
}

#[test]
fn only_grantee_opens_device() {
    both(async |groups, directory| {
        let Some(device) = device() else { return };
        // Without cgroups nothing is enforced, so test BPF instead.
        let mut node = match groups {
            Groups::Without => Node::open_on(&directory, with_bpf(&directory), BOOT, false),
            Groups::With | Groups::OnlyV1 => Node::open(&directory, groups),
        };
        if !are_enforced(&node.isolation, "devices") {
            return;
        }
        let script = format!("( : < {} ) && echo open; : < /dev/zero", device.display());
        assert_eq!(node.run("plain", &script).await.ending, Ending::Code(0));
        let output = node.output("plain");
        assert!(!output.contains("open\n"), "{groups:?}: {output}");

        let path = device.display();
        let script =
            format!("while [ ! -e stop ]; do : < {path} || exit 9; echo . >> opened; done; exit 4");
        let mut launch = node.launch("granted", &script);
        launch.edits.nodes.push(NodeEdit {
            host: device.clone(),
            task: device.clone(),
            access: "rw".to_owned(),
        });
        let run = launch.run.clone();
        let work = launch.working_directory.clone();
        node.runtime.prepare(launch);
        node.started(&run).await;
        let spec = records_of(&directory, &run).spec();
        let spec = spec.expect("written");
        let cgroup = cgroup_from_wire(&spec.cgroups.unwrap_or_default());
        let mut held = limits_from_wire(&spec.held.expect("written"));
        let opened = || std::fs::metadata(work.join("opened")).map_or(0, |found| found.len());
        for round in 0..100 {
            held.cores = if round % 2 == 0 { vec![0] } else { Vec::new() };
            held.pids = Some(1000 + round);
            let before = opened();
            node.isolation.change(&cgroup, &held).expect("changed");
            if round % 20 == 0 {
                wait_for("it goes on opening", || opened() > before + 2).await;
            }
        }
        std::fs::write(work.join("stop"), "").expect("writable");
        assert_eq!(
            node.end_of(&run).await.ending,
            Ending::Code(4),
            "{groups:?}"
        );
        if groups == Groups::Without {
            wait_for("its groups go", || node.isolation.remove_top()).await;
        }
    });
}

#[test]
fn huge_page_limit_is_enforced() {
    let Some(_pages) = Pages::more(8) else {
        return skip("huge pages of 2 MiB that can be set aside");
    };
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !are_enforced(&node.isolation, "pages") {
            return;
        }
        for (task, granted, touched, ending) in [
            ("within", 2, 2, Ending::Code(0)),
            ("beyond", 2, 3, Ending::Signal(7)),
            ("without", 0, 1, Ending::Signal(7)),
        ] {
            let mut launch = node.launch(task, "");
            launch.command = vec![
                SHIM.to_owned(),
                "touch-pages".to_owned(),
                touched.to_string(),
            ];
            if granted > 0 {
                launch.limits.pages.insert(2 << 20, granted);
            }
            let ended = node.finish(launch).await;
            assert_eq!(ended.ending, ending, "{task}: {ended:?}");
            let is_refused = ended.stats.pages_limit_hits > 0;
            assert_eq!(is_refused, ending != Ending::Code(0), "{task}: {ended:?}");
        }
    });
}

#[test]
fn missing_device_fails_launch() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("absent", "exit 0");
        launch.edits.nodes.push(NodeEdit {
            host: "/dev/no-such-device".into(),
            task: "/dev/no-such-device".into(),
            access: "rw".to_owned(),
        });
        let run = node.prepare(launch);
        let text = prepare_failure(node.end_of(&run).await);
        assert!(text.contains("/dev/no-such-device"), "{text}");
        // A stop of a run that is over does nothing.
        node.stop(&run, 0);
    });
}

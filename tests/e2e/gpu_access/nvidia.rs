//! NVIDIA's own device plugin and CDI generator, unmodified, on the simulated GPUs.

use std::fs::File;
use std::process::{Child, Command};

use mete_test_support::containers::Release;
use mete_test_support::{tool, tool_path};

use super::fixture::{Fixture, KINDS, Report, uuids};
use crate::support::gpus::uuid;
use crate::support::{holds, until};

const HOOK: &str = "nvidia/nvidia-cdi-hook";

struct Plugin(Child);

impl Drop for Plugin {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

fn fixture(release: Release) -> Option<Fixture> {
    tool(HOOK)?;
    let fixture = Fixture::new(Some(release))?;
    // The plugin checks the MPS daemon through its control program.
    fixture.node.sh(
        "mkdir -p /var/lib/kubelet/device-plugins /run/bin /run/mps/shm /run/mps/nvidia.com/gpu/pipe
         ln -s /bin/cat /run/bin/nvidia-cuda-mps-control
         mkdir -p /run/share/vulkan/icd.d; echo icd > /run/share/vulkan/icd.d/nvidia_icd.json
         mount -t overlay -o lowerdir=/run/share:/usr/share share /usr/share",
    );
    Some(fixture)
}

/// Starts the plugin, and waits until the node offers its `count` devices and no others.
fn start_plugin(fixture: &Fixture, flags: &str, count: usize) -> Plugin {
    let site = &fixture.site;
    let started = Command::new(tool_path("nvidia/nvidia-device-plugin"))
        .args(flags.split_whitespace())
        .args(["--driver-root-ctr-path=/", "--nvidia-cdi-hook-path"])
        .arg(tool_path(HOOK))
        .env("PATH", "/run/bin:/usr/bin:/usr/sbin")
        .stderr(File::create(site.path("logs/plugin")).expect("a log"))
        .spawn();
    let plugin = Plugin(started.expect("the plugin starts"));
    wait_for_devices(fixture, count);
    plugin
}

fn wait_for_devices(Fixture { site, .. }: &Fixture, count: usize) {
    until("the plugin's devices", || {
        let node = site.json(&["node", "show", &site.node("n1")]);
        let all = node.one()["devices"].as_array().into_iter().flatten();
        let healthy = all.filter(|it| it["healthy"] == true);
        let ids: Vec<_> = healthy.filter_map(|it| it["id"].as_str()).collect();
        let are_plugins = ids.iter().all(|id| id.starts_with("nvidia.com/"));
        holds(are_plugins && ids.len() == count, || format!("{ids:?}"))
    });
}

fn every_list_strategy(release: Release, ids: &str) {
    let Some(mut fixture) = fixture(release) else {
        return;
    };
    fixture.start("");
    for list in [
        "envvar",
        "envvar --pass-device-specs",
        "volume-mounts",
        "cdi-annotations",
        "cdi-cri",
    ] {
        let flags = format!("--device-id-strategy={ids} --device-list-strategy={list}");
        let plugin = start_plugin(&fixture, &flags, 8);
        for kind in KINDS {
            eprintln!("{flags}: {kind}");
            fixture.probe(kind, "--gpus=2").assert_isolated(2);
        }
        drop(plugin);
        // A new agent process reports the plugin's absence without backing off.
        fixture.site.restart("n1");
        fixture.site.wait_for_agent("n1");
        wait_for_devices(&fixture, 0);
    }
}

#[test]
fn every_list_strategy_works_with_uuids() {
    every_list_strategy(Release::Built, "uuid");
}

#[test]
fn every_list_strategy_works_with_indexes() {
    every_list_strategy(Release::Packaged, "index");
}

fn shared(strategy: &str) -> Option<(Plugin, Fixture)> {
    let mut fixture = fixture(Release::Built)?;
    fixture.start("");
    let resources = "{resources: [{name: nvidia.com/gpu, replicas: 2}]}";
    let settings = format!("version: v1\nsharing: {{{strategy}: {resources}}}");
    std::fs::write("/run/plugin.yaml", settings).expect("a file");
    let flags = "--config-file=/run/plugin.yaml --mps-root=/run/mps";
    Some((start_plugin(&fixture, flags, 16), fixture))
}

#[test]
fn time_sliced_replicas_count_once() {
    let Some((_plugin, fixture)) = shared("timeSlicing") else {
        return;
    };
    for kind in KINDS {
        fixture.probe(kind, "--gpus=1").assert_isolated(1);
        fixture.probe(kind, "--gpus=16").assert_isolated(8);
    }
}

#[test]
fn mps_files_are_mounted() {
    let Some((_plugin, fixture)) = shared("mps") else {
        return;
    };
    fixture
        .node
        .sh("cd /run/mps; echo pipe > nvidia.com/gpu/pipe/control; echo shm > shm/mps");
    for kind in KINDS {
        let report = fixture.probe(kind, "--gpus=1");
        assert_eq!(
            (&report.visible, &uuids(&report.cuda)),
            (&report.granted, &report.granted)
        );
        let script = "cat $CUDA_MPS_PIPE_DIRECTORY/control /dev/shm/mps";
        assert_eq!(fixture.run(kind, "--gpus=1", script).done(), "pipe\nshm");
    }
}

#[test]
fn plugin_mig_instance_is_usable() {
    let Some(mut fixture) = fixture(Release::Built) else {
        return;
    };
    fixture.node.set("7.mig", 2);
    fixture.start("");
    let _plugin = start_plugin(
        &fixture,
        "--mig-strategy=mixed --device-id-strategy=index",
        9,
    );
    for kind in KINDS {
        let report = fixture.probe(kind, "--device=mig-1g.10gb=1");
        assert_eq!(report.visible, [uuid(7)].into());
        assert_eq!(uuids(&report.cuda), report.granted);
    }
}

fn start_without_nvml(fixture: &mut Fixture) {
    // Only the agent gets a library that is not NVML.
    fixture
        .node
        .sh("mkdir /run/lib; cc -shared -o /run/lib/libnvidia-ml.so.1 -x c /dev/null");
    let prefix = ["env", "LD_LIBRARY_PATH=/run/lib"].map(str::to_owned);
    fixture.site.set_prefix("n1", prefix.into());
    fixture.start("");
}

/// The GPU Operator's defaults: the host has no driver libraries, and the plugin returns nodes.
#[test]
fn containerized_driver_uses_nvidia_runtime() {
    let Some(mut fixture) = fixture(Release::Built) else {
        return;
    };
    start_without_nvml(&mut fixture);
    let _plugin = start_plugin(&fixture, "--pass-device-specs", 8);
    fixture.node.sh("mount --bind /dev/null /etc/ld.so.cache
         install -D /dev/null /run/local/nvidia/toolkit/nvidia-container-runtime
         mount -t overlay -o lowerdir=/run/local:/usr/local local /usr/local");
    let script = r#"echo "$NVIDIA_VISIBLE_DEVICES;$METE_DEVICES;$CUDA_VISIBLE_DEVICES""#;
    Report::parse(&fixture.run(KINDS[1], "--gpus=2", script).done()).assert_isolated(2);
}

#[test]
fn unresolved_gpu_fails_launch() {
    let Some(mut fixture) = fixture(Release::Built) else {
        return;
    };
    start_without_nvml(&mut fixture);
    let _plugin = start_plugin(&fixture, "", 8);
    for kind in KINDS {
        fixture.assert_launch_fails(kind, "NVML does not list it");
    }
}

#[test]
fn generated_cdi_spec_works() {
    let Some(mut fixture) = fixture(Release::Built) else {
        return;
    };
    fixture.node.sh(&format!(
        "{} cdi generate --output=/run/cdi/nvidia.yaml --nvidia-cdi-hook-path={}",
        tool_path("nvidia/nvidia-ctk").display(),
        tool_path(HOOK).display()
    ));
    fixture.start("node.devices = ['card=x']\ndevices.parts = ['x=nvidia.com/gpu=3']");
    for kind in KINDS {
        let report = fixture.probe(kind, "--device=card=1");
        assert_eq!((report.visible, &*report.cuda), ([uuid(3)].into(), "0"));
        let script = "cat /etc/vulkan/icd.d/nvidia_icd.json";
        assert_eq!(fixture.run(kind, "--device=card=1", script).done(), "icd");
    }

    // Without a mount namespace, the Vulkan file stays where the host has it.
    let prefix = ["env", "METE_TASKS__VIEW=host"].map(str::to_owned);
    fixture.site.set_prefix("n1", prefix.into());
    fixture.site.restart("n1");
    fixture.site.wait_for_agent("n1");
    let script = "[ ! -e /etc/vulkan/icd.d/nvidia_icd.json ] && echo $CUDA_VISIBLE_DEVICES";
    assert_eq!(fixture.run(KINDS[0], "--device=card=1", script).done(), "0");
}

//! GPU discovery end to end: real agents on a simulated node.

mod health;
mod idle;
mod profiles;
mod suspension;

use std::collections::{BTreeMap, BTreeSet};

use mete_agent::kubelet::deviceplugin::DevicePluginOptions;
use mete_agent::kubelet::pluginregistration::PluginInfo;
use serde_json::{Value, json};

use crate::scripted::{Found, Plugin, device};
use crate::support::gpus::{GpuNode, MINORS, uuid};
use crate::support::{COVER, METE, Site, command, holds, until};

/// A cluster without agents. Those named `n1` and `n2` will run on the simulated node.
fn cluster() -> Option<(Site, GpuNode)> {
    cluster_of(GpuNode::new)
}

fn cluster_of(node: impl FnOnce(&Site) -> Option<GpuNode>) -> Option<(Site, GpuNode)> {
    let mut site = Site::new();
    let node = node(&site)?;
    // Hides the host's kubelet directory.
    node.sh(&format!("{COVER} -t tmpfs empty /var/lib"));
    site.set_prefix("n1", node.prefix());
    site.set_prefix("n2", node.prefix());
    site.start_master();
    site.start_batch();
    Some((site, node))
}

fn start_with(site: &mut Site, settings: &str) {
    let file = site.arg("agent.toml");
    std::fs::write(&file, settings).expect("a file");
    site.start_agent(
        "n1",
        &["--config", &file, "--device-plugins", &site.arg("plugins")],
    );
}

fn restart(site: &mut Site) {
    site.restart("n1");
    site.wait_for_agent("n1");
}

/// Waits until exactly these devices are healthy, and returns all devices by id.
#[track_caller]
fn offers(
    site: &Site,
    agent: &str,
    ids: impl IntoIterator<Item = String>,
) -> BTreeMap<String, Value> {
    let expected: BTreeSet<String> = ids.into_iter().collect();
    until(&format!("{agent} to offer {expected:?}"), || {
        let node = site.json(&["node", "show", &site.node(agent)]);
        let all = node.one()["devices"].as_array().into_iter().flatten();
        let all: BTreeMap<String, Value> = all
            .map(|it| (it["id"].as_str().expect("an id").to_owned(), it.clone()))
            .collect();
        let healthy: Vec<_> = all
            .keys()
            .filter(|id| all[*id]["healthy"] == true)
            .collect();
        holds(healthy.iter().copied().eq(&expected), || {
            format!("{healthy:?}")
        })?;
        Ok(all)
    })
}

/// Starts a job on the GPUs with these indexes. It runs until [`finish`].
fn hold(site: &Site, indexes: &str) -> String {
    let count = indexes.split('|').count();
    run(
        site,
        &format!("--gpus={count} --constraint=dev/gpu:index={indexes}"),
    )
}

fn run(site: &Site, flags: &str) -> String {
    let job = site
        .sh(
            &format!("submit --cpus=0.1 --memory=64MiB {flags}"),
            "touch started; until [ -e end ]; do sleep 0.1; done",
        )
        .done();
    until("the job to start", || {
        holds(site.path("work/started").exists(), String::new)
    });
    job
}

fn finish(site: &Site, job: &str) {
    std::fs::write(site.path("work/end"), "").expect("a file");
    site.mete(&["batch", "wait", job]).done();
}

fn check(site: &Site, flags: &[&str], expected: &str) {
    let (state, run) = (site.arg("n1"), site.arg("run"));
    let args = [
        &["agent", "check", "--state-dir", &state, "--run-dir", &run],
        flags,
    ]
    .concat();
    let answer = command::run_on(site, "n1", &args).to_string();
    assert!(answer.contains(expected), "{answer}");
}

fn plugin(site: &Site, ids: &[String]) -> Plugin {
    let devices = ids.iter().map(|id| device(id, true, &[])).collect();
    let plugin = Plugin::begin(
        site.path("plugins/gpu"),
        devices,
        DevicePluginOptions::default(),
    );
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime
        .block_on(plugin.register("nvidia.com/gpu"))
        .expect("it registers");
    plugin
}

fn of_plugin(id: impl AsRef<str>) -> String {
    format!("nvidia.com/gpu/{}", id.as_ref())
}

fn wait_for_sample(site: &Site) {
    until("a saved sample", || {
        let mut tasks = std::fs::read_dir(site.path("n1/tasks"))
            .expect("tasks")
            .flatten();
        holds(
            tasks.any(|it| {
                it.path()
                    .join("gpu-usage")
                    .metadata()
                    .is_ok_and(|it| it.len() > 0)
            }),
            String::new,
        )
    });
}

/// The requested, peak and mean values of a row of `batch stats`.
fn stat(site: &Site, job: &str, what: &str) -> [u64; 3] {
    let stats = site.json(&["batch", "stats", job]);
    let mut rows = stats.one()["rows"].as_array().into_iter().flatten();
    let row = rows.find(|it| it["what"] == what).expect(what);
    ["asked", "peak", "mean"].map(|key| row[key].as_u64().expect(key))
}

#[test]
fn nvidia_needs_no_configuration() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    node.sh("mount -t tmpfs pci /sys/bus; mkdir -p /sys/bus/pci/devices/0000:0f:00.0; echo 0 >/sys/bus/pci/devices/0000:0f:00.0/numa_node");
    site.start_agent("n1", &[]);
    let all = offers(&site, "n1", (0..8).map(uuid));
    assert_eq!(all[&uuid(1)]["class"], "gpu/a100");
    let expected = json!({
        "vendor": "nvidia", "model": "a100", "product": "NVIDIA A100-SXM4-80GB",
        "memory_mib": "81920", "index": "1", "pci": "0000:0f:00.0", "numa_node": "0",
        "links": "NV12+PXB X NV12+NODE NV12+NODE NV12+SYS NV12+SYS NV12+SYS NV12+SYS",
    });
    assert_eq!(all[&uuid(1)]["attributes"], expected);
    check(&site, &[], "8 x NVIDIA A100-SXM4-80GB");
    check(&site, &["--gpus=off"], "discovery is off");
    check(&site, &["--gpus=0,9"], "GPU 9, which was not found");
    check(&site, &["--gpus=a100"], "USAGE");
}

#[test]
fn mig_instances_replace_their_gpu() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    node.set("bridges", 1);
    node.set("0.mig", 2);
    site.start_agent("n1", &[]);
    let instances = ["MIG-01", "MIG-02"].map(|it| uuid(0).replace("GPU-00", it));
    let all = offers(&site, "n1", (1..8).map(uuid).chain(instances.clone()));
    assert_eq!(all[&instances[1]]["class"], "gpu/a100-1g-10gb");
    assert_eq!(all[&instances[1]]["attributes"]["memory_mib"], "9728");
    assert_eq!(
        all[&uuid(2)]["attributes"]["links"],
        "NODE NODE X NV12+PXB SYS SYS SYS SYS"
    );
    let devices = |count| {
        site.cli(&format!("run --gpus={count} -- printenv METE_DEVICES"))
            .done()
    };
    assert!(!devices(1).contains("MIG"));
    // Not even if the whole GPUs must be borrowed.
    site.cli("quota set vision --guarantee gpu/a100=7").done();
    assert!(!devices(2).contains("MIG"));
    assert!(!devices(1).contains("MIG"));
    let forecast = site.cli("submit --gpus=8 --dry-run -- true").to_string();
    assert!(forecast.contains("whole GPUs"), "{forecast}");
    for flag in ["--gpus=1:a100-1g-10gb", "--gpu-model=t4,a100-1g-10gb"] {
        let named = site.cli(&format!("run {flag} -- printenv METE_DEVICES"));
        assert!(named.done().contains("MIG"), "{flag}");
    }
    node.set("0.mig", 0);
    assert_eq!(offers(&site, "n1", (0..8).map(uuid)).len(), 8);
}

#[test]
fn failed_gpus_are_withdrawn() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    site.start_agent("n1", &[]);
    hold(&site, "2");
    // Xid 31 is a page fault of an application.
    for (name, value) in [("3.xid", 31), ("1.lost", 1), ("2.remap", 1), ("0.xid", 48)] {
        node.set(name, value);
    }
    let all = offers(&site, "n1", (3..8).map(uuid));
    assert_eq!(all[&uuid(0)]["attributes"]["fault"], "Xid 48");
    assert_eq!(
        all[&uuid(1)]["attributes"]["fault"],
        "the driver has lost it"
    );
    until("the task's status", || {
        site.json(&["task", "list"])
            .find("reason", "DEVICE_GONE")
            .map(drop)
    });
    for check in ["status --check", "node list --check"] {
        assert_ne!(site.cli(check).stderr_has("has 3 failed devices").code, 0);
    }
    node.set("1.lost", 0);
    offers(&site, "n1", (3..8).chain([1]).map(uuid));
}

#[test]
fn executors_and_replicas_leave_failed_gpu() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    site.start_agent("n1", &[]);
    let script = format!("echo $METE_DEVICES >> {}; sleep 1000", site.arg("used"));
    site.sh("submit --array=0-3 --reuse=1 --cpus=0.1 --gpus=1", &script)
        .done();
    site.cli("quota set service --weight 1").done();
    let start = "service start --cpus=0.1 --gpus=1 -- sh -c".split(' ');
    site.spawn("service", &Vec::from_iter(start.chain([script.as_str()])));
    let used = |count: usize| {
        until("tasks to start on different GPUs", || {
            let text = std::fs::read_to_string(site.path("used")).unwrap_or_default();
            let used = Vec::from_iter((0..8).filter(|it| text.contains(&uuid(*it))));
            holds(used.len() >= count, || text).map(|()| used)
        })
    };
    for index in used(2) {
        node.set(&format!("{index}.xid"), 79);
    }
    used(4);
}

#[test]
fn driver_errors_are_retried() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    node.set("init", 9);
    site.start_agent("n1", &[]);
    check(&site, &[], "driver is not loaded");
    node.set("init", 0);
    let job = run(&site, "--gpus=1 --end-with-device --no-requeue");
    node.set("init", 18);
    restart(&mut site);
    site.wait_for_log("n1", "version mismatch");
    offers(&site, "n1", []);
    node.set("init", 0);
    offers(&site, "n1", (0..8).map(uuid));
    finish(&site, &job);
}

#[test]
fn hung_driver_blocks_only_gpu_launches() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    site.start_agent("n1", &[]);
    let job = run(&site, "--gpus=1 --end-with-device --no-requeue");
    node.set("hang", 1);
    check(&site, &[], "still starting");
    health::warns(&site, "does not respond");
    site.daemon("n1").stop();
    restart(&mut site);
    site.cli("run --cpus=0.1 -- true").done();
    node.set("hang", 0);
    offers(&site, "n1", (0..8).map(uuid));
    finish(&site, &job);
}

#[test]
fn late_plugin_takes_over_free_gpus() {
    let Some((mut site, _node)) = cluster() else {
        return;
    };
    start_with(&mut site, "");
    let job = hold(&site, "0");
    restart(&mut site);
    let ids = [uuid(0), "1".to_owned(), uuid(2) + "::0", uuid(2) + "::1"];
    let _plugin = plugin(&site, &ids);
    let all = offers(
        &site,
        "n1",
        (3..8)
            .chain([0])
            .map(uuid)
            .chain(ids[1..].iter().map(of_plugin)),
    );
    assert_eq!(all[&of_plugin("1")]["class"], "gpu/nvidia.com");
    assert_eq!(all[&of_plugin("1")]["attributes"]["model"], "a100");
    finish(&site, &job);
    offers(
        &site,
        "n1",
        (3..8).map(uuid).chain(ids.iter().map(of_plugin)),
    );
}

#[test]
fn granted_gpu_stays_allocated_after_upgrade() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    site.install_earlier(&["n1"]);
    site.set_prefix("n1", [&node.prefix(), site.machine("n1")].concat());
    start_with(&mut site, "");
    let plugin = plugin(&site, &[uuid(0)]);
    let job = run(&site, "--device=gpu/nvidia.com=1");
    drop(plugin);
    site.kill("n1");
    site.install(METE);
    site.start_agent("n1", &["--device-plugins=off"]);
    offers(&site, "n1", (1..8).map(uuid));
    finish(&site, &job);
    offers(&site, "n1", (0..8).map(uuid));
}

#[test]
fn static_and_excluded_gpus_override_discovery() {
    let Some((mut site, _node)) = cluster() else {
        return;
    };
    let settings = format!(
        r#"node.devices = ["gpu/mine={}", "gpu/mine=left", "gpu/mine=right", "fpga=7"]
[devices]
parts = ["left=/dev/nvidia{}", "right=nvidia.com/gpu=2"]
exclude_gpus = ["3", "00000000:87:00.0", "{}"]
attributes = ["{}=owner:lab"]"#,
        uuid(0),
        MINORS[1],
        uuid(5),
        uuid(6)
    );
    start_with(&mut site, &settings);
    let all = offers(
        &site,
        "n1",
        [
            [0, 6, 7].map(uuid),
            ["left", "right", "7"].map(str::to_owned),
        ]
        .concat(),
    );
    assert_eq!(all[&uuid(0)]["class"], "gpu/mine");
    assert_eq!(all["left"]["attributes"]["index"], "1");
    assert_eq!(all[&uuid(6)]["attributes"]["owner"], "lab");
    check(
        &site,
        &["--device=gpu=card"],
        "8 not offered: the device card",
    );
}

#[test]
fn agents_never_share_gpu() {
    let Some((mut site, _node)) = cluster() else {
        return;
    };
    check(&site, &["--share=0.5,256MiB"], "8 not offered");
    site.start_agent("n1", &["--share=0.5,256MiB", "--gpus=0,1"]);
    hold(&site, "0");
    site.start_agent("n2", &["--share=0.5,256MiB", "--gpus=0,1,2"]);
    offers(&site, "n2", [uuid(2)]);
    site.kill("n1");
    site.kill("n2");
    site.start_agent("n2", &["--share=0.5,256MiB", "--gpus=all"]);
    offers(&site, "n2", (2..8).map(uuid));
    std::fs::write(site.path("work/end"), "").expect("a file");
    offers(&site, "n2", (0..8).map(uuid));
}

#[test]
fn defers_to_kubelet_and_dra_driver() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    node.sh("mkdir -p /var/lib/kubelet/device-plugins; touch /var/lib/kubelet/device-plugins/kubelet_internal_checkpoint");
    start_with(&mut site, "");
    health::warns(&site, "8 GPUs are not offered: a kubelet uses this machine");
    offers(&site, "n1", []);
    node.sh("rm /var/lib/kubelet/device-plugins/kubelet_internal_checkpoint");
    offers(&site, "n1", (0..8).map(uuid));

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _entered = runtime.enter();
    let info = PluginInfo {
        r#type: "DRAPlugin".to_owned(),
        name: "gpu.nvidia.com".to_owned(),
        endpoint: String::new(),
        supported_versions: vec!["v1.DRAPlugin".to_owned()],
    };
    std::fs::create_dir_all(site.path("plugins_registry")).expect("a directory");
    let _driver = Found::with_info(&site.path("plugins_registry/gpu.sock"), info);
    offers(&site, "n1", []);
}

#[test]
fn web_page_shows_gpu_load() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    for (name, value) in [
        ("0.util", 90),
        ("1.util", 70),
        ("1.used", 2048),
        ("2.util", 5),
    ] {
        node.set(name, value);
    }
    site.start_agent("n1", &[]);
    hold(&site, "2");
    let job = hold(&site, "0|1");
    site.spawn("ui", &["ui"]);
    let link = until("the link", || {
        let output = site.daemon("ui").alive()?;
        let link = output.split_whitespace().find(|it| it.contains("?secret="));
        link.map(str::to_owned).ok_or(output)
    });
    let cookies = site.arg("cookies");
    let get = |url: &str| {
        let args = ["-s", "--noproxy", "*", "-b", &cookies, "-c", &cookies, url];
        let output = std::process::Command::new("curl").args(args).output();
        String::from_utf8(output.expect("curl runs").stdout).expect("UTF-8")
    };
    get(&link);
    let (base, _) = link.split_once('?').expect("a query");
    for (view, name, gpus) in [
        ("node", site.node("n1"), 3),
        ("job", job, 2),
        ("gpus", String::new(), 3),
    ] {
        until("the load of the GPUs", || {
            let page = get(&format!("{base}{view}?name={name}"));
            let is_shown = page.contains("90% busy") && page.contains("70% busy, 2");
            holds(is_shown && page.matches("% busy, ").count() == gpus, || {
                page.clone()
            })
        });
    }
}

#[test]
fn usage_survives_restart() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    for (name, value) in [
        ("0.util", 90),
        ("1.util", 70),
        ("2.util", 5),
        ("1.used", 2048),
        ("2.used", 9999),
    ] {
        node.set(name, value);
    }
    site.start_agent("n1", &[]);
    let job = hold(&site, "0|1");
    wait_for_sample(&site);
    site.kill("n1");
    node.set("1.used", 1024);
    restart(&mut site);
    finish(&site, &job);
    assert_eq!(stat(&site, &job, "gpu"), [100, 80, 80]);
    assert_eq!(stat(&site, &job, "gpu_mem")[..2], [80 << 30, 2 << 30]);
    let tasks = site.json(&["task", "list", "--state=finished"]);
    assert_eq!(tasks.items()[0]["gpu_usage"]["mean_percent"], 80);
}

#[test]
fn amd_is_discovered_through_sysfs() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    let (source, sysfs) = (env!("CARGO_MANIFEST_DIR"), site.arg("sysfs"));
    node.set("init", 9);
    node.sh(&format!(
        "'{source}/tests/gpu/amd-sysfs' {sysfs}
         mkdir -p {sysfs}/class/kfd/kfd/proc/4001; echo $((3 << 30)) >{sysfs}/class/kfd/kfd/proc/4001/vram_5009
         for name in class bus; do mount --bind {sysfs}/$name /sys/$name; done
         rm -rf /dev/kfd /dev/dri; mkdir /dev/dri; mknod /dev/kfd c 511 0
         mknod /dev/dri/renderD129 c 226 129; mknod /dev/dri/card9 c 226 9"
    ));
    site.start_agent("n1", &[]);
    let ids = [
        "00000000000000ab",
        "0000-c6-00-0",
        "fedcba9876543210",
        "fedcba9876543210-1",
    ]
    .map(|it| format!("GPU-{it}"));
    let all = offers(&site, "n1", ids.clone());
    let expected = json!({
        "vendor": "amd", "model": "mi250x", "product": "AMD Instinct MI250X",
        "memory_mib": "65520", "index": "1", "pci": "0000:c1:00.0", "numa_node": "1",
        "links": "SYS X XGMI4+PHB SYS SYS", "outside_gib": "3",
    });
    assert_eq!(all[&ids[0]]["attributes"], expected);
    assert_eq!(all[&ids[3]]["class"], "gpu/mi300x-cpx");
    let job = hold(&site, "1");
    wait_for_sample(&site);
    finish(&site, &job);
    assert_eq!(stat(&site, &job, "gpu"), [100, 35, 35]);
    let errors = site.path("sysfs/bus/pci/devices/0000:05:00.0/ras/umc_err_count");
    std::fs::write(errors, "ue: 1\nce: 3\n").expect("a file");
    offers(&site, "n1", ids[..2].to_vec());

    // Newer drivers number partitions in the high bits, and have another file for memory errors.
    node.sh(&format!(
        "cd {sysfs}; sed -i 's/^location_id .*/location_id {}/' class/kfd/kfd/topology/nodes/12/properties
         cd bus/pci/devices; rm 0000:05:00.0/ras/* 0000:c6:00.0/ras/*; echo 'ue: 4' >0000:c6:00.0/ras/aca_umc",
        0x1000_0500
    ));
    offers(&site, "n1", [0, 2, 3].map(|it| ids[it].clone()));
}

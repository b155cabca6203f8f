//! Devices end to end: an unmodified Kubernetes device plugin registers with a real agent, and real
//! tasks get its devices. Monitoring tools get the same answers as from a kubelet.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::scripted::{Plugin, device};
use crate::support::reap::alive_since;
use crate::support::{Site, holds, until};
use mete_agent::kubelet::deviceplugin::DevicePluginOptions;
use serde_json::Value;

/// Where plugins expect a kubelet. A directory of the site is mounted there.
const KUBELET: &str = "/var/lib/kubelet";
/// The directory of CDI specs.
const CDI: &str = "/run/cdi";
/// The nodes of the plugin's devices.
const NODES: [&str; 2] = ["/tmp/CDI-Dev-1", "/tmp/CDI-Dev-2"];
/// The ids of those devices in mete.
const DEVICES: [&str; 2] = ["example.com/resource/Dev-1", "example.com/resource/Dev-2"];

/// A cluster whose agent has private kubelet directories, and a plugin that uses them.
struct Fixture {
    site: Site,
    program: PathBuf,
    prefix: Vec<String>,
    plugin: Option<Child>,
}

impl Fixture {
    /// `None` if the test is skipped.
    fn start() -> Option<Self> {
        let program = mete_test_support::tool("go/sample-device-plugin")?;
        let mut site = Site::new();
        if !site.may_mount() {
            mete_test_support::skip(
                "a device plugin: its directories need root and mount namespaces",
            );
            return None;
        }
        let mut mounts = String::from("set -e; ");
        for (name, mount_point) in [("kubelet", KUBELET), ("cdi", CDI)] {
            std::fs::create_dir_all(mount_point).expect("a place to mount at");
            let own = site.path(name);
            std::fs::create_dir_all(own.join("device-plugins")).expect("a directory of the site");
            mounts += &format!("mount --bind {} {mount_point}; ", own.display());
        }
        mounts += "exec \"$@\"";
        let prefix = ["unshare", "--mount", "sh", "-c", &mounts, "sh"];
        let prefix: Vec<String> = prefix.map(str::to_owned).to_vec();
        site.start_master();
        site.set_prefix("n1", prefix.clone());
        site.start_agent("n1", &[]);
        site.start_batch();
        let mut fixture = Self {
            site,
            program,
            prefix,
            plugin: None,
        };
        fixture.start_plugin();
        Some(fixture)
    }

    fn start_plugin(&mut self) {
        let log = self.site.path("logs/plugin");
        let log = File::options().create(true).append(true).open(log);
        for node in NODES {
            // A driver would create these nodes; the plugin only describes them.
            let output = Command::new("mknod").args([node, "c", "1", "3"]).output();
            assert!(output.is_ok() && Path::new(node).exists(), "{output:?}");
        }
        let (first, rest) = self.prefix.split_first().expect("a command");
        let started = Command::new(first)
            .args(rest)
            .arg(&self.program)
            .env("CDI_ENABLED", "1")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.expect("a log"))
            .spawn();
        self.plugin = Some(started.expect("the plugin starts"));
    }

    fn stop_plugin(&mut self) {
        if let Some(mut plugin) = self.plugin.take() {
            plugin.kill().expect("it is ours");
            plugin.wait().expect("it ends");
        }
    }

    /// Queries the pod resources API.
    fn resources(&self, client: &Path) -> Value {
        let socket = self.site.path("kubelet/pod-resources/kubelet.sock");
        let output = Command::new(client).arg(socket).output().expect("it runs");
        let error = String::from_utf8_lossy(&output.stderr);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{error}"))
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.stop_plugin();
        for path in ["/tmp/Dev-1", "/tmp/Dev-2"].iter().chain(&NODES) {
            drop(std::fs::remove_file(path));
        }
        // This removes only empty directories, which this test has created.
        for mount_point in [CDI, KUBELET] {
            drop(std::fs::remove_dir(mount_point));
        }
    }
}

/// Starts a cluster whose agent has this settings file and these flags.
fn start_with(site: &mut Site, settings: &str, flags: &[&str]) {
    let file = site.arg("agent.toml");
    std::fs::write(&file, settings).expect("a file");
    site.start_master();
    site.start_agent("n1", &[&["--config", file.as_str()], flags].concat());
    site.start_batch();
}

/// Waits until the node offers `count` healthy devices.
fn wait_for_devices(site: &Site, count: usize) {
    until("the plugin's devices", || {
        let node = site.json(&["node", "show", &site.node("n1")]);
        let devices = node.one()["devices"].as_array();
        let devices = devices.cloned().unwrap_or_default();
        let good = devices.iter().filter(|device| device["healthy"] == true);
        holds(good.count() == count, || format!("{devices:?}"))
    });
}

/// Submits a task that reports its one device and runs until [`end`].
fn submit(site: &Site, name: &str, class: &str) {
    let script = format!(
        "echo $$ $METE_DEVICES $CDI_DEVICE$CARDS > {name}.new; mv {name}.new {name}; \
         while [ ! -e {name}.end ]; do sleep 0.1; done"
    );
    let device = format!("{class}=1");
    site.sh(&format!("submit --cpus 0.1 --device {device}"), &script)
        .done();
}

/// Returns the task's PID, its device, and the variable that the plugin set.
fn task(site: &Site, name: &str) -> (u32, String, String) {
    let text = until("the task to say what it has", || {
        let text = std::fs::read_to_string(site.path("work").join(name));
        text.map_err(|_| site.mete(&["batch", "list", "-A"]).to_string())
    });
    let words: Vec<&str> = text.split_whitespace().collect();
    let [pid, device, variable] = words[..] else {
        panic!("three words: {text}");
    };
    (
        pid.parse().expect("a process"),
        device.to_owned(),
        variable.to_owned(),
    )
}

/// Ends a task from [`submit`].
fn end(site: &Site, name: &str) {
    let path = site.path("work").join(format!("{name}.end"));
    std::fs::write(path, "").expect("a file");
}

fn ids(devices: &Value) -> Vec<&str> {
    let all = devices.as_array().into_iter().flatten();
    let mut ids: Vec<&str> = all
        .flat_map(|entry| entry["device_ids"].as_array().into_iter().flatten())
        .filter_map(Value::as_str)
        .collect();
    ids.sort_unstable();
    ids
}

#[test]
fn tasks_outlive_plugin_and_agent() {
    let Some(mut fixture) = Fixture::start() else {
        return;
    };
    wait_for_devices(&fixture.site, 2);
    submit(&fixture.site, "one", "resource");
    let (pid, device, variable) = task(&fixture.site, "one");
    let since = alive_since(pid).expect("it lives");
    assert!(DEVICES.contains(&device.as_str()), "{device}");
    let name = device.rsplit('/').next().expect("a name");
    assert_eq!(variable, format!("CDI-{name}"), "by the spec of its driver");

    if let Some(client) = mete_test_support::tool("go/podresources") {
        let output = fixture.resources(&client);
        let pods = output["pods"].as_array().expect("a list");
        assert_eq!(pods.len(), 1, "{output}");
        assert_eq!(
            ids(&pods[0]["containers"][0]["devices"]),
            [name],
            "{output}"
        );
        let all = ids(&output["allocatable"]["devices"]);
        assert_eq!(all, ["Dev-1", "Dev-2"], "{output}");
    }

    fixture.site.kill("n1");
    fixture.site.restart("n1");
    fixture.site.wait_for_agent("n1");
    // The plugin sees the new socket and registers again by itself.
    wait_for_devices(&fixture.site, 2);
    fixture.stop_plugin();
    wait_for_devices(&fixture.site, 0);
    submit(&fixture.site, "two", "resource");
    fixture.start_plugin();
    let (_, other, _) = task(&fixture.site, "two");
    assert_ne!(device, other, "each has its own");
    assert_eq!(alive_since(pid), Some(since), "it is the same process");
    end(&fixture.site, "one");
    end(&fixture.site, "two");
    until("the node to hold nothing", || {
        let nodes = fixture.site.json(&["node", "list"]);
        let node = nodes.find("name", &fixture.site.node("n1"))?;
        holds(node["tasks"] == 0, || node.to_string())
    });
}

#[test]
fn task_keeps_device_until_it_fails() {
    let mut site = Site::new();
    let directory = site.path("plugins");
    let settings = format!(
        "[devices]\nplugins = \"{}\"\nend_with = [\"gpu\"]\n",
        directory.display()
    );
    start_with(&mut site, &settings, &[]);
    let both = || ["0", "1"].map(|id| device(id, true, &[])).to_vec();
    let begin = |name| {
        let plugin = Plugin::begin(directory.join(name), both(), DevicePluginOptions::default());
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let registered = runtime.block_on(plugin.register("a.com/gpu"));
        registered.expect("it is taken in");
        plugin
    };
    let plugin = begin("first");
    wait_for_devices(&site, 2);
    submit(&site, "one", "gpu");
    let (pid, name, variable) = task(&site, "one");
    let since = alive_since(pid);
    assert_eq!(plugin.asked(), [format!("allocate {variable}")]);

    drop(plugin);
    site.kill("n1");
    site.restart("n1");
    site.wait_for_agent("n1");
    let plugin = begin("second");
    wait_for_devices(&site, 2);
    assert_eq!(alive_since(pid), since, "nothing has stopped");
    assert!(plugin.asked().is_empty(), "and nobody was asked");

    std::fs::remove_file(site.path("work/one")).expect("it is there");
    let others = both().into_iter().filter(|device| device.id != variable);
    let failed = device(&variable, false, &[]);
    plugin.has(others.chain([failed]).collect());
    let (next, other, _) = task(&site, "one");
    assert_ne!((pid, &name), (next, &other), "it was begun anew, elsewhere");
    assert_eq!(alive_since(pid), None);
    end(&site, "one");
}

#[test]
fn device_failure_is_reported_to_framework() {
    let mut site = Site::new();
    let directory = site.path("plugins");
    let settings = format!("[devices]\nplugins = \"{}\"\n", directory.display());
    start_with(&mut site, &settings, &[]);
    let options = DevicePluginOptions::default();
    let plugin = Plugin::begin(directory.join("gpu"), vec![device("0", true, &[])], options);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let registered = runtime.block_on(plugin.register("a.com/gpu"));
    registered.expect("it is taken in");
    wait_for_devices(&site, 1);
    submit(&site, "one", "gpu");
    let (pid, name, _) = task(&site, "one");
    let since = alive_since(pid);

    plugin.has(vec![device("0", false, &[])]);
    until("word of the device", || {
        let tasks = site.json(&["task", "list", "--state", "running"]);
        let task = tasks.find("reason", "DEVICE_GONE")?;
        let message = task["message"].as_str().unwrap_or_default();
        holds(message.contains(&name), || task.to_string())
    });
    plugin.has(vec![device("0", true, &[])]);
    wait_for_devices(&site, 1);
    until("nothing to be wrong any more", || {
        let tasks = site.json(&["task", "list", "--state", "running"]);
        let is_cleared = tasks.find("reason", "DEVICE_GONE").is_err();
        holds(is_cleared, || "DEVICE_GONE is still said".to_owned())
    });

    assert_eq!(alive_since(pid), since, "it has gone on");
    end(&site, "one");
}

/// A device is identified by its serial, and its number is resolved at each launch.
#[test]
fn renumbered_device_keeps_identity() {
    let mut site = Site::new();
    let link = site.arg("by-serial");
    let settings = format!("[devices]\nparts = [\"SN-7={link}\"]\n");
    start_with(&mut site, &settings, &["--device=card=SN-7"]);
    // Neither opens for a task that was not granted it.
    for node in ["/dev/net/tun", "/dev/loop-control"] {
        if File::open(node).is_err() {
            return mete_test_support::skip(format!("a device that moves: {node} does not open"));
        }
        drop(std::fs::remove_file(&link));
        std::os::unix::fs::symlink(node, &link).expect("writable");
        let script = format!("head -c 0 {node} && echo $METE_DEVICES");
        assert_eq!(
            site.sh("run --cpus=0.1 --device=card=1", &script).done(),
            "SN-7"
        );
    }
}

#[test]
fn classes_pairs_and_end_with_device() {
    let mut site = Site::new();
    let directory = site.arg("plugins");
    let settings = format!(
        r#"[devices]
plugins = "{directory}"
attributes = ["a.com/gpu=memory_gib:16", "a.com/gpu/c3=memory_gib:80"]
rules = ["gpu/large:memory_gib>=40"]"#
    );
    start_with(&mut site, &settings, &[]);
    // The plugin prefers to allocate devices with the same digit together.
    let all = |failed| {
        ["a1", "a2", "b1", "b2", "c3"]
            .map(|id| device(id, id != failed, &[]))
            .to_vec()
    };
    let options = DevicePluginOptions {
        get_preferred_allocation_available: true,
        ..DevicePluginOptions::default()
    };
    let plugin = Plugin::begin(site.path("plugins/gpu"), all(""), options);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime
        .block_on(plugin.register("a.com/gpu"))
        .expect("it is taken in");
    wait_for_devices(&site, 5);
    let cards = |flags: &[&str]| {
        site.mete(&[&["run"], flags, &["--", "printenv", "CARDS"]].concat())
            .done()
    };
    assert_eq!(cards(&["--device=gpu=2"]), "a1,b1");
    assert_eq!(cards(&["--device=gpu=1"]), "c3", "no pair is split");
    assert_eq!(cards(&["--device=gpu/large=1"]), "c3");
    let plain = cards(&["--device=gpu=1"]);
    assert_eq!(plain, "a1", "a model that is in demand is left free");
    assert_eq!(
        cards(&["--device=gpu=1", "--constraint=dev/gpu:memory_gib<40"]),
        "a1"
    );

    site.mete(&["quota", "set", "batch", "--limit=gpu/large=0"])
        .done();
    let job = "submit --device=gpu/large=1 --end-with-device --no-requeue -- sleep 1000";
    let job = site.cli(job).done();
    let wait_for_output = |command: &[&str], word: &str| {
        until(word, || {
            let output = site.mete(&[command, &[&job]].concat()).to_string();
            holds(output.contains(word), || output)
        })
    };
    wait_for_output(&["why", "job", "-o=json"], "QUOTA_LIMIT");
    site.mete(&["quota", "set", "batch", "--limit=gpu/large=1"])
        .done();
    site.mete(&["batch", "wait", "--for=running", &job]).done();
    plugin.has(all("c3"));
    wait_for_output(&["batch", "show"], "NODE_FAIL");
}

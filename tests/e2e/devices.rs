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

/// Where plugins expect a kubelet; the site has a directory of its own there.
const KUBELET: &str = "/var/lib/kubelet";
/// Where drivers say what comes with their devices.
const CDI: &str = "/run/cdi";
/// The nodes of the plugin's devices.
const NODES: [&str; 2] = ["/tmp/CDI-Dev-1", "/tmp/CDI-Dev-2"];
/// The same by their names here.
const DEVICES: [&str; 2] = ["example.com/resource/Dev-1", "example.com/resource/Dev-2"];

/// A cluster whose agent sees directories of its own where a kubelet's would be, and a plugin
/// there.
struct Fixture {
    site: Site,
    program: PathBuf,
    way: Vec<String>,
    plugin: Option<Child>,
}

impl Fixture {
    /// `None`: this machine cannot; that is said.
    fn begin() -> Option<Self> {
        let program = mete_test_support::tool("go/sample-device-plugin")?;
        let mut site = Site::new();
        if !site.may_mount() {
            mete_test_support::skip(
                "a device plugin: its directories need root and mount namespaces",
            );
            return None;
        }
        let mut mounts = String::from("set -e; ");
        for (name, place) in [("kubelet", KUBELET), ("cdi", CDI)] {
            std::fs::create_dir_all(place).expect("a place to mount at");
            let own = site.path(name);
            std::fs::create_dir_all(own.join("device-plugins")).expect("a directory of the site");
            mounts += &format!("mount --bind {} {place}; ", own.display());
        }
        mounts += "exec \"$@\"";
        let way = ["unshare", "--mount", "sh", "-c", &mounts, "sh"];
        let way: Vec<String> = way.map(str::to_owned).to_vec();
        site.start_master();
        site.place("n1", way.clone());
        site.start_agent("n1", &[]);
        site.start_batch();
        let mut story = Self {
            site,
            program,
            way,
            plugin: None,
        };
        story.start_plugin();
        Some(story)
    }

    fn start_plugin(&mut self) {
        let log = self.site.path("logs/plugin");
        let log = File::options().create(true).append(true).open(log);
        for at in NODES {
            // As a driver makes them; the plugin only describes them.
            let made = Command::new("mknod").args([at, "c", "1", "3"]).output();
            assert!(made.is_ok() && Path::new(at).exists(), "{made:?}");
        }
        let (first, rest) = self.way.split_first().expect("a command");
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

    /// What a monitoring agent hears.
    fn resources(&self, client: &Path) -> Value {
        let socket = self.site.path("kubelet/pod-resources/kubelet.sock");
        let said = Command::new(client).arg(socket).output().expect("it runs");
        let error = String::from_utf8_lossy(&said.stderr);
        serde_json::from_slice(&said.stdout).unwrap_or_else(|_| panic!("{error}"))
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.stop_plugin();
        for path in ["/tmp/Dev-1", "/tmp/Dev-2"].iter().chain(&NODES) {
            drop(std::fs::remove_file(path));
        }
        // Only if they are empty: then they are this story's.
        for place in [CDI, KUBELET] {
            drop(std::fs::remove_dir(place));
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

/// Waits until the node offers so many devices.
fn wait_for_devices(site: &Site, count: usize) {
    until("the plugin's devices", || {
        let node = site.json(&["node", "show", &site.node("n1")]);
        let devices = node.one()["devices"].as_array();
        let devices = devices.cloned().unwrap_or_default();
        let good = devices.iter().filter(|device| device["healthy"] == true);
        holds(good.count() == count, || format!("{devices:?}"))
    });
}

/// Submits a task with one device, which says what it has and goes on until it is told to end.
fn submit(site: &Site, name: &str, class: &str) {
    let script = format!(
        "echo $$ $METE_DEVICES $CDI_DEVICE$CARDS > {name}.new; mv {name}.new {name}; \
         while [ ! -e {name}.end ]; do sleep 0.1; done"
    );
    let device = format!("{class}=1");
    site.sh(&format!("submit --cpus 0.1 --device {device}"), &script)
        .done();
}

/// Of such a task its process, its device, and what the plugin gave as a variable.
fn task(site: &Site, name: &str) -> (u32, String, String) {
    let text = until("the task to say what it has", || {
        let text = std::fs::read_to_string(site.path("work").join(name));
        text.map_err(|_| site.mete(&["batch", "list", "-A"]).to_string())
    });
    let words: Vec<&str> = text.split_whitespace().collect();
    let [pid, device, given] = words[..] else {
        panic!("three words: {text}");
    };
    (
        pid.parse().expect("a process"),
        device.to_owned(),
        given.to_owned(),
    )
}

/// Ends such a task.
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
fn a_published_plugin_gives_devices_to_tasks_that_outlive_it_and_the_agent() {
    let Some(mut story) = Fixture::begin() else {
        return;
    };
    wait_for_devices(&story.site, 2);
    submit(&story.site, "one", "resource");
    let (pid, device, given) = task(&story.site, "one");
    let since = alive_since(pid).expect("it lives");
    assert!(DEVICES.contains(&device.as_str()), "{device}");
    let name = device.rsplit('/').next().expect("a name");
    assert_eq!(given, format!("CDI-{name}"), "by the spec of its driver");

    if let Some(client) = mete_test_support::tool("go/podresources") {
        let said = story.resources(&client);
        let pods = said["pods"].as_array().expect("a list");
        assert_eq!(pods.len(), 1, "{said}");
        assert_eq!(ids(&pods[0]["containers"][0]["devices"]), [name], "{said}");
        let all = ids(&said["allocatable"]["devices"]);
        assert_eq!(all, ["Dev-1", "Dev-2"], "{said}");
    }

    story.site.kill("n1");
    story.site.restart("n1");
    story.site.wait_for_agent("n1");
    // The plugin sees the new socket and registers again by itself.
    wait_for_devices(&story.site, 2);
    story.stop_plugin();
    wait_for_devices(&story.site, 0);
    submit(&story.site, "two", "resource");
    story.start_plugin();
    let (_, other, _) = task(&story.site, "two");
    assert_ne!(device, other, "each has its own");
    assert_eq!(alive_since(pid), Some(since), "it is the same process");
    end(&story.site, "one");
    end(&story.site, "two");
    until("the node to hold nothing", || {
        let nodes = story.site.json(&["node", "list"]);
        let node = nodes.find("name", &story.site.node("n1"))?;
        holds(node["tasks"] == 0, || node.to_string())
    });
}

#[test]
fn a_task_keeps_its_device_over_a_restart_and_gets_another_when_it_fails() {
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
    let (pid, name, given) = task(&site, "one");
    let since = alive_since(pid);
    assert_eq!(plugin.asked(), [format!("allocate {given}")]);

    drop(plugin);
    site.kill("n1");
    site.restart("n1");
    site.wait_for_agent("n1");
    let plugin = begin("second");
    wait_for_devices(&site, 2);
    assert_eq!(alive_since(pid), since, "nothing has stopped");
    assert!(plugin.asked().is_empty(), "and nobody was asked");

    std::fs::remove_file(site.path("work/one")).expect("it is there");
    let left = both().into_iter().filter(|device| device.id != given);
    let failed = device(&given, false, &[]);
    plugin.has(left.chain([failed]).collect());
    let (next, other, _) = task(&site, "one");
    assert_ne!((pid, &name), (next, &other), "it was begun anew, elsewhere");
    assert_eq!(alive_since(pid), None);
    end(&site, "one");
}

#[test]
fn a_framework_is_told_of_a_device_that_fails_under_a_task_which_goes_on() {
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
        let is_well = tasks.find("reason", "DEVICE_GONE").is_err();
        holds(is_well, || "DEVICE_GONE is still said".to_owned())
    });

    assert_eq!(alive_since(pid), since, "it has gone on");
    end(&site, "one");
}

/// Case C19: a device is known by its serial, and its number is looked up for each start.
#[test]
fn a_device_that_has_moved_to_another_number_is_the_same_one() {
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
fn classes_follow_from_attributes_pairs_stay_together_and_an_owner_may_end_with_a_device() {
    let mut site = Site::new();
    let directory = site.arg("plugins");
    let settings = format!(
        r#"[devices]
plugins = "{directory}"
attributes = ["a.com/gpu=memory_gib:16", "a.com/gpu/c3=memory_gib:80"]
rules = ["gpu/large:memory_gib>=40"]"#
    );
    start_with(&mut site, &settings, &[]);
    // By the plugin's advice those with the same digit belong together.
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
    assert_eq!(cards(&["--device=gpu/large=1"]), "c3");
    assert_eq!(cards(&["--device=gpu=2"]), "a1,b1");
    assert_eq!(cards(&["--device=gpu=1"]), "c3", "no pair is split");
    assert_eq!(
        cards(&["--device=gpu=1", "--constraint=dev/gpu:memory_gib<40"]),
        "a1"
    );

    site.mete(&["quota", "set", "batch", "--limit=gpu/large=0"])
        .done();
    let job = "submit --device=gpu/large=1 --end-with-device --no-requeue -- sleep 1000";
    let job = site.cli(job).done();
    let until_said = |command: &[&str], word: &str| {
        until(word, || {
            let said = site.mete(&[command, &[&job]].concat()).to_string();
            holds(said.contains(word), || said)
        })
    };
    until_said(&["why", "job", "-o=json"], "QUOTA_LIMIT");
    site.mete(&["quota", "set", "batch", "--limit=gpu/large=1"])
        .done();
    site.mete(&["batch", "wait", "--for=running", &job]).done();
    plugin.has(all("c3"));
    until_said(&["batch", "show"], "NODE_FAIL");
}

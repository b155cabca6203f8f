//! Tests of the device manager against a scripted plugin.

mod authority;
mod churn;
mod resources;

use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_agent::device::{Classes, Devices, Listed, NotReady, Settings, with_numa_nodes};
use mete_agent::kubelet::deviceplugin::{Device, DevicePluginOptions, RegisterRequest};
use mete_model::{ClassPath, DeviceId, DeviceShare};
use mete_proto::internal::v1::{DeviceAllocation, KnownDevice};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::scripted::{Allocates, Found, Plugin, device, register};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A node that serves plugins in a directory of its own.
struct Node {
    devices: Devices,
    directory: PathBuf,
    serving: JoinHandle<()>,
    _home: TempDir,
}

impl Node {
    async fn begin(settings: Settings, known: &[KnownDevice]) -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let devices = Devices::new(settings, Vec::new(), known);
        let directory = home.path().join("device-plugins");
        let mut node = Self {
            serving: tokio::spawn(std::future::ready(())),
            directory,
            devices,
            _home: home,
        };
        node.serve().await;
        node
    }

    async fn serve(&mut self) {
        let (devices, directory) = (self.devices.clone(), self.directory.clone());
        self.serving = tokio::spawn(async move { devices.serve(directory).await });
        let socket = self.directory.join("kubelet.sock");
        until("the socket", || socket.exists().then_some(())).await;
    }

    fn plugin(&self, name: &str, devices: Vec<Device>) -> Plugin {
        let socket = self.directory.join(name);
        Plugin::begin(socket, devices, DevicePluginOptions::default())
    }

    /// Waits until the list has this form: ids with a `!` before those that are not offered.
    async fn lists(&self, wanted: &str) -> Vec<Listed> {
        let mut changes = self.devices.changes();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let list = self.devices.list();
            let formatted = list.iter().map(|Listed { device, .. }| {
                format!("{}{}", if device.healthy { "" } else { "!" }, device.id)
            });
            let formatted = formatted.collect::<Vec<_>>().join(" ");
            if formatted == wanted {
                return list;
            }
            let changed = tokio::time::timeout_at(deadline, changes.changed()).await;
            assert!(changed.is_ok(), "wanted '{wanted}', there is '{formatted}'");
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

async fn until<T>(what: &str, poll: impl Fn() -> Option<T>) -> T {
    mete_test_support::wait::eventually(TIMEOUT, what, || async { poll() }).await
}

fn shares(ids: &[&str]) -> Vec<DeviceShare> {
    let share = |id: &&str| DeviceShare {
        id: DeviceId::new(id).expect("an id"),
        class: ClassPath::new("gpu").expect("a class"),
        milli: 1000,
    };
    ids.iter().map(share).collect()
}

async fn allocate(devices: &Devices, id: &str) -> Result<Vec<DeviceAllocation>, NotReady> {
    devices.allocate(&shares(&[id]), Vec::new(), soon()).await
}

fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

#[tokio::test]
async fn lists_class_health_and_numa_node() {
    let gpu = ClassPath::new("gpu/a100").expect("a class");
    let settings = Settings {
        classes: Classes::new([("a.com/gpu".to_owned(), gpu)].into()),
        ..Settings::default()
    };
    let node = Node::begin(settings, &[]).await;
    let plugin = node.plugin(
        "gpu.sock",
        vec![device("0", true, &[1]), device("1", false, &[])],
    );
    plugin.register("a.com/gpu").await.expect("it is taken in");
    let other = node.plugin("nic.sock", vec![device("0", true, &[])]);
    other.register("b.com/nic").await.expect("it is taken in");

    let list = node.lists("a.com/gpu/0 !a.com/gpu/1 b.com/nic/0").await;
    let listed: Vec<_> = list
        .iter()
        .map(|it| (it.device.class.as_str(), &*it.nodes))
        .collect();
    assert_eq!(
        listed,
        [
            ("gpu/a100", &[1][..]),
            ("gpu/a100", &[]),
            ("nic/b.com", &[])
        ]
    );
}

#[tokio::test]
async fn list_follows_plugin_changes() {
    let node = Node::begin(Settings::default(), &[]).await;
    let plugin = node.plugin("p", vec![device("a", true, &[0]), device("b", true, &[0])]);
    plugin.register("a.com/gpu").await.expect("it is taken in");
    node.lists("a.com/gpu/a a.com/gpu/b").await;
    for _ in 0..20 {
        plugin.has(vec![device("a", false, &[0]), device("b", true, &[0])]);
        plugin.has(vec![device("a", true, &[0]), device("b", true, &[0])]);
    }
    plugin.has(vec![device("b", true, &[1])]);
    let list = node.lists("a.com/gpu/b").await;
    let nodes = list.iter().flat_map(|listed| &listed.nodes);
    assert_eq!(nodes.collect::<Vec<_>>(), [&1], "it has moved");
}

#[tokio::test]
async fn allocates_once_and_announces_each_start() {
    let node = Node::begin(Settings::default(), &[]).await;
    let options = DevicePluginOptions {
        pre_start_required: true,
        get_preferred_allocation_available: false,
    };
    let socket = node.directory.join("p");
    let plugin = Plugin::begin(
        socket,
        vec![device("a", true, &[]), device("b", true, &[])],
        options,
    );
    plugin.register("a.com/gpu").await.expect("it is taken in");
    let wanted = shares(&["a.com/gpu/a", "a.com/gpu/b"]);

    let allocations = node
        .devices
        .allocate(&wanted, Vec::new(), soon())
        .await
        .expect("it gives");
    let edits = node
        .devices
        .edits(&wanted, &allocations, soon())
        .await
        .expect("it may start");
    let again = node
        .devices
        .allocate(&wanted, allocations.clone(), soon())
        .await;
    node.devices
        .edits(&wanted, &allocations, soon())
        .await
        .expect("it may start again");

    assert_eq!(
        edits.environment.get("CARDS").map(String::as_str),
        Some("a,b")
    );
    assert_eq!(again.as_ref(), Ok(&allocations));
    assert_eq!(plugin.asked(), ["allocate a b", "start a b", "start a b"]);
}

#[tokio::test]
async fn hanging_plugin_blocks_no_other() {
    let settings = Settings {
        answer: Duration::from_millis(300),
        ..Settings::default()
    };
    let node = Node::begin(settings, &[]).await;
    let (stuck, good) = (
        node.plugin("stuck", vec![device("0", true, &[])]),
        node.plugin("good", vec![device("0", true, &[])]),
    );
    stuck.allocates(Allocates::Hangs);
    stuck.register("a.com/stuck").await.expect("it is taken in");
    good.register("a.com/good").await.expect("it is taken in");
    node.lists("a.com/good/0 a.com/stuck/0").await;

    let devices = node.devices.clone();
    let waiting = tokio::spawn(async move { allocate(&devices, "a.com/stuck/0").await });
    until("it to be asked", || stuck.asked().first().cloned()).await;
    let allocations = allocate(&node.devices, "a.com/good/0").await;
    assert!(
        allocations.is_ok() && !waiting.is_finished(),
        "{allocations:?}"
    );
    let why = waiting
        .await
        .expect("no panic")
        .expect_err("it never answers");
    assert!(
        matches!(&why, NotReady::Late(text) if text.contains("a.com/stuck")),
        "{why}"
    );
    good.allocates(Allocates::Refuses);
    let why = allocate(&node.devices, "a.com/good/0").await;
    let why = why.expect_err("it refuses").to_string();
    assert!(why.contains("the card is on fire"), "{why}");
}

#[tokio::test]
async fn launch_waits_for_dead_plugin() {
    let node = Node::begin(Settings::default(), &[]).await;
    let plugin = node.plugin("first", vec![device("a", true, &[])]);
    plugin.register("a.com/gpu").await.expect("it is taken in");
    node.lists("a.com/gpu/a").await;
    plugin.die();
    node.lists("!a.com/gpu/a").await;

    let wanted = shares(&["a.com/gpu/a"]);
    let short = Instant::now() + Duration::from_millis(50);
    let why = node.devices.allocate(&wanted, Vec::new(), short).await;
    let why = why.expect_err("nobody is there").to_string();
    assert_eq!(why, "awaiting devices: a.com/gpu/a has no connected plugin");
    let devices = node.devices.clone();
    let waiting = tokio::spawn(async move { devices.allocate(&wanted, Vec::new(), soon()).await });
    let plugin = node.plugin("second", vec![device("a", true, &[])]);
    plugin.register("a.com/gpu").await.expect("it is taken in");
    waiting.await.expect("no panic").expect("it is back");
    assert_eq!(plugin.asked(), ["allocate a"]);
}

#[tokio::test]
async fn known_devices_expire_after_grace() {
    let settings = Settings {
        grace: Duration::from_millis(400),
        ..Settings::default()
    };
    let known = KnownDevice {
        resource: "a.com/gpu".to_owned(),
        id: "a".to_owned(),
        nodes: vec![1],
    };
    let node = Node::begin(settings, &[known]).await;
    let list = node.devices.list();
    assert!(
        list.iter()
            .all(|listed| !listed.device.healthy && listed.nodes == [1])
    );
    assert_eq!(list.len(), 1, "it is known from before");
    node.lists("").await;
}

#[tokio::test]
async fn class_decides_if_failure_ends_task() {
    let settings = Settings {
        end_with: vec![ClassPath::new("gpu").expect("a class")],
        ..Settings::default()
    };
    let node = Node::begin(settings, &[]).await;
    let plugins = ["gpu", "nic"].map(|name| node.plugin(name, vec![device("0", true, &[])]));
    for plugin in &plugins {
        let name = plugin.socket.file_name().expect("a name").to_string_lossy();
        plugin
            .register(&format!("a.com/{name}"))
            .await
            .expect("it is taken in");
    }
    node.lists("a.com/gpu/0 a.com/nic/0").await;
    let ids = ["a.com/nic/0", "a.com/gpu/0"].map(|id| DeviceId::new(id).expect("an id"));
    assert_eq!(node.devices.failed(ids.iter()), [], "all is well");
    plugins
        .iter()
        .for_each(|plugin| plugin.has(vec![device("0", false, &[])]));
    node.lists("!a.com/gpu/0 !a.com/nic/0").await;
    assert_eq!(node.devices.failed(ids.iter()), ids);
    let ends = ["nic/a.com", "gpu/a.com"].map(|it| {
        node.devices
            .ends_task(&ClassPath::new(it).expect("a class"))
    });
    assert_eq!(ends, [false, true]);
    for plugin in plugins {
        plugin.die();
    }
    let none_failed = || node.devices.failed(ids.iter()).is_empty().then_some(());
    until("it to be away", none_failed).await;
}

#[tokio::test]
async fn static_device_has_edits_and_locality() {
    let home = tempfile::tempdir().expect("a directory");
    let sysfs = home.path().join("dev/char/1:3/device");
    std::fs::create_dir_all(&sysfs).expect("a tree");
    std::fs::write(sysfs.join("numa_node"), "1\n").expect("a file");
    let shares = shares(&["GPU-7f3a"]);
    let share = shares.first().expect("one");
    let own = mete_model::Device {
        id: share.id.clone(),
        class: share.class.clone(),
        attributes: std::collections::BTreeMap::new(),
        healthy: true,
    };
    let with = |parts: &[&str]| {
        let parts = parts.iter().map(|part| part.parse().expect("a part"));
        let settings = Settings {
            parts: [(share.id.clone(), parts.collect())].into(),
            ..Settings::default()
        };
        let fixed = with_numa_nodes(std::slice::from_ref(&own), &settings.parts, home.path());
        Devices::new(settings, fixed, &[])
    };
    let devices = with(&["/dev/null", "/etc:ro", "/tmp:rw"]);
    assert_eq!(devices.list().first().map(|it| &*it.nodes), Some(&[1][..]));
    let allocations = devices.allocate(&shares, Vec::new(), soon()).await;
    assert_eq!(allocations, Ok(Vec::new()), "nobody is asked");
    let edits = devices
        .edits(&shares, &[], soon())
        .await
        .expect("all is there");
    let nodes = edits
        .nodes
        .iter()
        .map(|it| (it.host.as_path(), it.access.as_str()));
    assert_eq!(nodes.collect::<Vec<_>>(), [(Path::new("/dev/null"), "rw")]);
    let mounts = edits
        .mounts
        .iter()
        .map(|it| (it.host.as_path(), it.read_only));
    let wanted = [(Path::new("/etc"), true), (Path::new("/tmp"), false)];
    assert_eq!(mounts.collect::<Vec<_>>(), wanted);

    assert!(devices.list().iter().all(|it| it.device.healthy));
    let missing = with(&["/dev/no-such"]);
    assert!(!missing.list().iter().all(|it| it.device.healthy));
    let why = missing.edits(&shares, &[], soon()).await;
    let why = why.expect_err("it is not there").to_string();
    assert!(why.contains("/dev/no-such"), "{why}");
}

#[tokio::test]
async fn adjacent_devices_share_link_group() {
    let node = Node::begin(Settings::default(), &[]).await;
    let options = DevicePluginOptions {
        pre_start_required: false,
        get_preferred_allocation_available: true,
    };
    let all = ["0x", "1y", "2x", "3y", "4z"].map(|id| device(id, true, &[]));
    let plugin = Plugin::begin(node.directory.join("p"), all.to_vec(), options);
    plugin.register("a.com/gpu").await.expect("it is taken in");
    let ids = ["0x", "1y", "2x", "3y", "4z"].map(|id| format!("a.com/gpu/{id}"));
    let list = node.lists(&ids.join(" ")).await;
    let groups = list
        .iter()
        .map(|it| it.device.attributes.get("link_group").map(String::as_str));
    let groups: Vec<_> = groups.collect();
    assert_eq!(
        groups,
        [Some("0x"), Some("1y"), Some("0x"), Some("1y"), None]
    );
}

#[tokio::test]
async fn invalid_registration_is_refused() {
    let node = Node::begin(Settings::default(), &[]).await;
    let good = RegisterRequest {
        version: "v1beta1".to_owned(),
        endpoint: "p".to_owned(),
        resource_name: "a.com/gpu".to_owned(),
        options: None,
    };
    let with = |change: fn(&mut RegisterRequest)| {
        let mut request = good.clone();
        change(&mut request);
        request
    };
    for (request, expected) in [
        (
            with(|it| it.version = "v1alpha".to_owned()),
            "register with v1beta1",
        ),
        (
            with(|it| it.endpoint = "../p".to_owned()),
            "not the name of a socket",
        ),
        (
            with(|it| it.endpoint = String::new()),
            "not the name of a socket",
        ),
        (
            with(|it| it.resource_name = "gpu".to_owned()),
            "VENDOR/NAME",
        ),
    ] {
        let refused = register(&node.directory, request).await;
        let refused = refused.expect_err(expected);
        assert!(refused.message().contains(expected), "{refused}");
    }
}

#[tokio::test]
async fn watcher_registers_only_known_plugin_types() {
    let node = Node::begin(Settings::default(), &[]).await;
    let registry = node.directory.with_file_name("plugins_registry");
    std::fs::create_dir(&registry).expect("a directory");
    let plugin = node.plugin("p", vec![device("a", true, &[])]);
    let endpoint = plugin.socket.display().to_string();
    let found = Found::begin(&registry.join("gpu"), "DevicePlugin", &endpoint);
    let other = Found::begin(&registry.join("net"), "CSIPlugin", "");
    node.lists("a.com/gpu/a").await;
    assert_eq!(until("a word", || found.registration_error()).await, "");
    assert_eq!(other.registration_error(), None, "a refusal would end it");
}

#[tokio::test]
async fn existing_server_is_not_displaced() {
    let first = Node::begin(Settings::default(), &[]).await;
    let plugin = first.plugin("p", vec![device("a", true, &[])]);
    plugin.register("a.com/gpu").await.expect("it is taken in");
    first.lists("a.com/gpu/a").await;
    let second = Devices::new(Settings::default(), Vec::new(), &[]);
    let serving = second.serve(first.directory.clone());
    let served = tokio::time::timeout(Duration::from_millis(300), serving).await;
    assert!(
        served.is_err() && plugin.socket.exists(),
        "its sockets stay"
    );
    first.lists("a.com/gpu/a").await;
}

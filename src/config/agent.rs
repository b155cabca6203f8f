//! The agent's settings.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use mete_agent::config::{Config, permitted};
use mete_agent::device::{self, Classes, Part as DevicePart, check_resource};
use mete_agent::discover::part::Part;
use mete_cli::error::{CliError, Outcome};
use mete_client::security::Credentials;
use mete_model::quota::CountedName;
use mete_model::{Bytes, ClassPath, Code, Counters, Counts, Device, DeviceId};

use super::kinds::{
    ATTRIBUTE, BYTES, CLASS, CLASS_RULE, COUNT, COUNT_U32, COUNTER, CPU_SET, DEVICE, DEVICE_PART,
    DIRECTORY, DRAW, GPU, GPUS, KUBELET, KUBELET_NODE, Kind, NODE, PAGES, PLUGINS, PORTS, PRIVATE,
    PROGRAM, SETUID, SHARE, SIZE, SOCKET, TEXT, TIME, ULIMIT, VIEW,
};
use super::{Daemon, common};
use crate::values::Share;

type Setting = super::Setting<Agent>;

/// The settings of `agent start` and `agent check`.
#[derive(Clone, Debug)]
pub struct Agent {
    /// Where it serves metrics and health checks.
    pub metrics: Option<String>,
    /// Where its node API listens.
    pub listen: String,
    /// The address that clients should dial, if it differs from `listen`.
    pub advertise: Option<String>,
    /// Permits addresses that are not loopback.
    pub insecure: bool,
    /// Only this part of the machine.
    pub share: Option<Share>,
    /// Restricts the agent to these CPUs.
    pub cpus: Option<BTreeSet<u32>>,
    /// The memory that goes with `cpus`.
    pub memory: Option<Bytes>,
    /// Statically declared devices, as class and id.
    pub devices: Vec<(String, String)>,
    /// Paths and CDI names that a task receives with each device.
    pub device_parts: Vec<(DeviceId, DevicePart)>,
    /// Counters that devices share, with their capacities.
    pub device_counters: Vec<(CountedName, u64)>,
    /// How much of a counter each device consumes.
    pub device_draws: Vec<(DeviceId, CountedName, u64)>,
    /// Device class for each device plugin resource name.
    pub device_classes: BTreeMap<String, String>,
    /// Programs that clean devices up, by class.
    pub device_clean_up: BTreeMap<String, String>,
    /// Huge pages that are kept for the host, by size.
    pub reserved_pages: Vec<(Bytes, u64)>,
    /// Everything else; [`Agent::config`] completes it.
    pub agent: Config,
}

impl Default for Agent {
    fn default() -> Self {
        let dial = mete_client::dialer();
        let directory = PathBuf::from("/var/lib/mete/agent");
        Self {
            metrics: None,
            listen: "127.0.0.1:7444".to_owned(),
            advertise: None,
            insecure: false,
            share: None,
            cpus: None,
            memory: None,
            devices: Vec::new(),
            device_parts: Vec::new(),
            device_counters: Vec::new(),
            device_draws: Vec::new(),
            device_classes: BTreeMap::new(),
            device_clean_up: BTreeMap::new(),
            reserved_pages: Vec::new(),
            agent: Config::new(Vec::new(), dial, directory),
        }
    }
}

impl Agent {
    /// Builds the agent's configuration.
    ///
    /// # Errors
    /// `USAGE` for invalid device settings.
    pub fn config(&self) -> Outcome<Config> {
        let credentials = Credentials::of_process().or_else(|| self.credentials(&[]));
        let enrolled = || Some(credentials.as_ref()?.subject().ok()?.name);
        Ok(Config {
            node_name: self.agent.node_name.clone().or_else(enrolled),
            dial: mete_client::Dialer::new(credentials.clone()).shared(),
            credentials,
            part: self.part(),
            devices: self.devices()?,
            device_settings: self
                .device_settings()
                .map_err(|(_, fault)| CliError::new(Code::Usage, fault))?,
            reserved_pages: self.reserved_pages.iter().copied().collect(),
            ..self.agent.clone()
        })
    }

    fn part(&self) -> Part {
        if let Some(share) = &self.share {
            let (cpu_milli, memory_bytes) = (share.cpu.0, share.memory.0);
            return Part::Share {
                cpu_milli,
                memory_bytes,
            };
        }
        let (Some(cpus), Some(memory)) = (&self.cpus, self.memory) else {
            return Part::Whole;
        };
        Part::Set {
            cpus: cpus.clone(),
            memory_bytes: memory.0,
        }
    }

    /// Builds the device settings, or returns the invalid key and its error.
    fn device_settings(&self) -> Result<device::Settings, (&'static str, String)> {
        let class = |text: &String| ClassPath::new(text).map_err(|bad| bad.to_string());
        let mut classes = BTreeMap::new();
        for (resource, text) in &self.device_classes {
            let checked = check_resource(resource).map_err(|bad| bad.to_string());
            let class = checked.and_then(|()| class(text));
            classes.insert(
                resource.clone(),
                class.map_err(|bad| ("devices.classes", bad))?,
            );
        }
        let mut clean_up = BTreeMap::new();
        for (text, program) in &self.device_clean_up {
            let class = class(text).map_err(|bad| ("devices.clean_up", bad))?;
            clean_up.insert(class, PathBuf::from(program));
        }
        let mut parts: BTreeMap<DeviceId, Vec<DevicePart>> = BTreeMap::new();
        for (id, part) in &self.device_parts {
            self.named(id).map_err(|fault| ("devices.parts", fault))?;
            parts.entry(id.clone()).or_default().push(part.clone());
        }
        let settings = device::Settings {
            classes: Classes::new(classes),
            parts,
            counters: self.counters()?,
            clean_up,
            ..self.agent.device_settings.clone()
        };
        for id in settings.described() {
            self.named(id)
                .map_err(|fault| ("devices.attributes", fault))?;
        }
        settings
            .fault()
            .map_or(Ok(settings), |fault| Err(("devices.rules", fault)))
    }

    fn named(&self, id: &DeviceId) -> Result<(), String> {
        let mut devices = self.devices.iter();
        let is_named = devices.any(|(_, known)| known == id.as_str());
        is_named
            .then_some(())
            .ok_or_else(|| format!("'{id}' is not listed in node.devices"))
    }

    /// Builds the shared counters, or returns the invalid key and its error.
    fn counters(&self) -> Result<Counters, (&'static str, String)> {
        let mut capacities: BTreeMap<&CountedName, u64> = BTreeMap::new();
        for (counter, amount) in &self.device_counters {
            if capacities.insert(counter, *amount).is_some() {
                let fault = format!("counter '{}' is listed twice", counter.as_str());
                return Err(("devices.counters", fault));
            }
        }
        let mut draws: BTreeMap<DeviceId, BTreeMap<CountedName, u64>> = BTreeMap::new();
        for (id, counter, amount) in &self.device_draws {
            let bad = |fault: String| ("devices.draws", fault);
            let name = counter.as_str();
            self.named(id).map_err(bad)?;
            match capacities.get(counter) {
                None => return Err(bad(format!("'{name}' is not listed in devices.counters"))),
                Some(has) if has < amount => {
                    let fault = format!(
                        "device '{id}' consumes {amount} of counter '{name}', which has only {has}"
                    );
                    return Err(bad(fault));
                }
                Some(_) => {}
            }
            let draw = draws.entry(id.clone()).or_default();
            if draw.insert(counter.clone(), *amount).is_some() {
                let fault = format!("counter '{name}' of device '{id}' is listed twice");
                return Err(bad(fault));
            }
        }
        let capacities: Counts = capacities
            .into_iter()
            .map(|(name, has)| (name.clone(), has))
            .collect();
        let draws = draws.into_iter();
        let draws = draws.map(|(id, draw)| (id, draw.into_iter().collect()));
        Ok(Counters::of_total(capacities, draws.collect()))
    }

    fn devices(&self) -> Outcome<Vec<Device>> {
        let bad = |error: mete_model::text::BadText| CliError::new(Code::Usage, error.to_string());
        for (at, (_, id)) in self.devices.iter().enumerate() {
            if self
                .devices
                .iter()
                .skip(at + 1)
                .any(|(_, other)| other == id)
            {
                let message = format!("device id '{id}' is listed twice; ids must be unique");
                return Err(CliError::new(Code::Usage, message));
            }
        }
        let devices = self.devices.iter().map(|(class, id)| {
            Ok(Device {
                id: DeviceId::new(id).map_err(bad)?,
                class: ClassPath::new(class).map_err(bad)?,
                attributes: BTreeMap::new(),
                healthy: true,
            })
        });
        devices.collect()
    }
}

impl Daemon for Agent {
    const NAME: &'static str = "agent";

    fn settings() -> Vec<Setting> {
        let mut all = process();
        all.extend(node());
        all.extend(reserved());
        all.extend(devices());
        all.extend(classes());
        all.extend(view());
        all.extend(tasks());
        all.extend(kubelet());
        all.extend(health());
        all.extend(hooks());
        all
    }

    fn listens(&self) -> Option<(&str, bool)> {
        Some((&self.listen, self.insecure))
    }

    fn credentials(&self, _: &[String]) -> Option<Credentials> {
        Credentials::of_daemon(&self.agent.state_directory)
    }

    fn state_directory(&mut self) -> Option<&mut PathBuf> {
        Some(&mut self.agent.state_directory)
    }

    fn public_listener(&mut self) -> Option<&mut String> {
        Some(&mut self.listen)
    }

    fn faults(&self) -> Vec<(&'static str, String)> {
        let (share, cpus, memory) = (&self.share, &self.cpus, self.memory);
        let part = match (share, cpus, memory) {
            (Some(_), Some(_), _) | (Some(_), None, Some(_)) => {
                let fault = "cannot be combined with node.cpus or node.memory";
                Some(("node.share", fault.to_owned()))
            }
            (None, Some(_), None) => {
                Some(("node.cpus", "also needs node.memory (--memory)".to_owned()))
            }
            (None, None, Some(_)) => {
                Some(("node.memory", "also needs node.cpus (--cpus)".to_owned()))
            }
            (_, None, None) | (None, Some(_), Some(_)) => None,
        };
        let devices = self.devices().err();
        let devices = devices.map(|error| ("node.devices", error.message));
        let settings = self.device_settings().err();
        let disk = self.agent.disk.collect_below.zip(self.agent.disk.min_free);
        let disk = disk.filter(|(collect_below, min_free)| (1..*min_free).contains(collect_below));
        let disk = disk.map(|_| {
            (
                "disk.collect_below",
                "must be 0 or at least disk.min_free".to_owned(),
            )
        });
        part.into_iter()
            .chain(devices)
            .chain(settings)
            .chain(disk)
            .collect()
    }

    fn warnings(&self) -> Vec<String> {
        let rows = mete_agent::host::check::unusable_hooks(&self.agent);
        rows.map(|row| format!("{} on this machine", row.fact))
            .collect()
    }

    fn masters(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.agent.masters)
    }
}

fn process() -> Vec<Setting> {
    vec![
        common::masters(|agent| &mut agent.agent.masters),
        Setting::one(
            "state_dir",
            "Directory for the checkpoint, task directories and logs; created if missing. Without \
             root, the default is ~/.local/state/mete/agent/HOST",
            DIRECTORY,
            |agent| &mut agent.agent.state_directory,
        )
        .flag("state-dir", "DIR"),
        Setting::maybe(
            "run_dir",
            "Directory for run records, which must not survive a reboot; by default a directory on tmpfs",
            DIRECTORY,
            "/run/mete",
            |agent| &mut agent.agent.run_directory,
        )
        .flag("run-dir", "DIR"),
        Setting::maybe(
            "cgroup_root",
            "Parent cgroup of all tasks, as a path within each hierarchy; detected by default",
            TEXT,
            "/mete",
            |agent| &mut agent.agent.cgroup_root,
        )
        .flag("cgroup-root", "PATH"),
        common::listen(
            "Listen address of the node API; port 0 picks a free port",
            |agent| &mut agent.listen,
        ),
        common::advertise("n1.example:7444", |agent| &mut agent.advertise),
        common::insecure(|agent| &mut agent.insecure),
        common::metrics("0.0.0.0:7454", |agent| &mut agent.metrics),
    ]
}

fn node() -> Vec<Setting> {
    vec![
        Setting::maybe(
            "node.name",
            "Name of the node, unique in the cluster; the host name by default",
            NODE,
            "rack3-n7",
            |agent| &mut agent.agent.node_name,
        )
        .flag("name", "NAME"),
        Setting::pairs(
            "node.labels",
            "Labels of the node",
            &["rack=r3", "zone=a"],
            |agent| &mut agent.agent.labels,
        )
        .flag("label", "NAME=VALUE"),
        Setting::many(
            "node.devices",
            "Declare a device of this node",
            DEVICE,
            &["gpu/a100=GPU-7f3a"],
            |agent| &mut agent.devices,
        )
        .flag("device", "CLASS=ID"),
        Setting::maybe(
            "node.share",
            "Offer only this share of the machine, so that several agents can divide it",
            SHARE,
            "0.5,1GiB",
            |agent| &mut agent.share,
        )
        .flag("share", "CPUS,MEMORY"),
        Setting::maybe(
            "node.cpus",
            "Offer only these logical CPUs, such as 2-3",
            CPU_SET,
            "2-3",
            |agent| &mut agent.cpus,
        )
        .flag("cpus", "SET"),
        Setting::maybe(
            "node.memory",
            "Memory to offer together with --cpus",
            BYTES,
            "8GiB",
            |agent| &mut agent.memory,
        )
        .flag("memory", "SIZE"),
    ]
}

/// Divides resources between the host and tasks.
fn reserved() -> Vec<Setting> {
    vec![
        Setting::maybe(
            "node.reserved_cpus",
            "CPUs reserved for the host when the agent has the whole machine; by default the \
             first core, or none on a machine with up to two CPUs",
            CPU_SET,
            "0-1",
            |agent| &mut agent.agent.reserved_cpus,
        ),
        Setting::maybe(
            "node.reserved_memory",
            "Memory reserved for the host when the agent has the whole machine; by default a \
             sixteenth, at most 1GiB",
            SIZE,
            "8GiB",
            |agent| &mut agent.agent.reserved_memory,
        ),
        Setting::many(
            "node.reserved_pages",
            "Huge pages reserved for the host when the agent has the whole machine",
            PAGES,
            &["2MiB=512"],
            |agent| &mut agent.reserved_pages,
        ),
        Setting::maybe(
            "node.ports",
            "Network ports that tasks can request; by default 61000-65535, or 64 of those when \
             the agent has part of the machine",
            PORTS,
            "8080,61000-65535",
            |agent| &mut agent.agent.ports,
        ),
    ]
}

const DEVICE_NODES: Kind<PathBuf> = Kind {
    read: |text| {
        let stem = text.strip_suffix('*').unwrap_or(text);
        if stem.starts_with("/dev/") && !stem.contains(['*', '?', '[']) && !stem.contains("..") {
            return Ok(text.into());
        }
        Err("expected a path below /dev, optionally ending in *".to_owned())
    },
    show: |path| path.display().to_string(),
};

fn devices() -> Vec<Setting> {
    vec![
        Setting::one(
            "devices.gpus",
            "Discovered GPUs to offer: all, off, or a list of indexes, UUIDs or PCI addresses such \
             as 0,1; auto offers all if the agent has the whole machine and there is no kubelet",
            GPUS,
            |agent| &mut agent.agent.device_settings.gpus.offer,
        )
        .flag("gpus", "WHICH"),
        Setting::many(
            "devices.exclude_gpus",
            "GPUs that are never offered, by index, UUID or PCI address",
            GPU,
            &["0000:07:00.0"],
            |agent| &mut agent.agent.device_settings.gpus.exclude,
        ),
        Setting::many(
            "devices.ignore_xids",
            "Xid errors that leave a GPU healthy, in addition to those for which NVIDIA's catalog \
             needs no reset",
            COUNT,
            &["109"],
            |agent| &mut agent.agent.device_settings.gpus.ignored_xids,
        ),
        Setting::many(
            "devices.fatal_xids",
            "Xid errors that make a GPU unhealthy, whatever the catalog and devices.ignore_xids say",
            COUNT,
            &["63", "94"],
            |agent| &mut agent.agent.device_settings.gpus.fatal_xids,
        ),
        Setting::one(
            "devices.plugins",
            "Directory where Kubernetes device plugins register, created if missing; off disables \
             plugins, and auto uses the kubelet's directory if it exists and the agent is root",
            PLUGINS,
            |agent| &mut agent.agent.device_settings.plugins,
        )
        .flag("device-plugins", "DIR"),
        Setting::pairs(
            "devices.classes",
            "Device class for each plugin resource; by default VENDOR/NAME gets the class \
             NAME/VENDOR",
            &["nvidia.com/gpu=gpu/a100"],
            |agent| &mut agent.device_classes,
        ),
        Setting::many(
            "devices.parts",
            "Paths (optionally with :ro or :rw) and CDI names that a task receives with a device \
             from node.devices",
            DEVICE_PART,
            &["GPU-7f3a=/dev/nvidia0", "GPU-7f3a=nvidia.com/gpu=0"],
            |agent| &mut agent.device_parts,
        ),
        Setting::many(
            "devices.common",
            "Device nodes that every task except a pod gets without a grant, if they exist; a \
             directory or a trailing * names several",
            DEVICE_NODES,
            &["/dev/fuse", "/dev/kvm"],
            |agent| &mut agent.agent.device_settings.common,
        ),
        Setting::many(
            "devices.with_gpus",
            "Device nodes that every task with a GPU gets, if they exist; written as in devices.common",
            DEVICE_NODES,
            &["/dev/gdrdrv", "/dev/nvidia-caps-imex-channels/channel0"],
            |agent| &mut agent.agent.device_settings.with_gpus,
        ),
        Setting::many(
            "devices.counters",
            "Counters that devices from node.devices share, such as the slices of one GPU, with \
             their capacities",
            COUNTER,
            &["gpu0=7"],
            |agent| &mut agent.device_counters,
        ),
        Setting::many(
            "devices.draws",
            "How much of a counter a device consumes while granted; this keeps a whole device and \
             its partitions from being granted together",
            DRAW,
            &["GPU-7f3a=gpu0:7", "MIG-1=gpu0:1"],
            |agent| &mut agent.device_draws,
        ),
        Setting::many(
            "devices.end_with",
            "Device classes whose failure stops the task that uses the device; with other classes \
             the task keeps running",
            CLASS,
            &["gpu"],
            |agent| &mut agent.agent.device_settings.end_with,
        ),
        Setting::pairs(
            "devices.clean_up",
            "Cleanup program for each device class; it runs with the device ids after a task ends \
             and before the devices are reused",
            &["gpu=/usr/local/bin/reset-gpu"],
            |agent| &mut agent.device_clean_up,
        ),
    ]
}

fn classes() -> Vec<Setting> {
    vec![
        Setting::many(
            "devices.attributes",
            "Attributes of a device, or of all devices of a plugin resource",
            ATTRIBUTE,
            &["GPU-7f3a=memory_gib:80", "nvidia.com/gpu=model:a100"],
            |agent| &mut agent.agent.device_settings.attributes,
        ),
        Setting::many(
            "devices.rules",
            "Rules that assign subclasses by attribute; a device of the parent class gets the \
             first subclass that matches",
            CLASS_RULE,
            &["gpu/large:memory_gib>=40"],
            |agent| &mut agent.agent.device_settings.rules,
        ),
    ]
}

fn hooks() -> Vec<Setting> {
    vec![
        Setting::maybe(
            "hooks.prolog",
            "Program that runs before each task; if it fails, the task does not start",
            PROGRAM,
            "/etc/mete/prolog",
            |agent| &mut agent.agent.hooks.prolog,
        )
        .flag("prolog", "PROGRAM"),
        Setting::maybe(
            "hooks.epilog",
            "Program that runs after each task; if it fails, the node is deactivated",
            PROGRAM,
            "/etc/mete/epilog",
            |agent| &mut agent.agent.hooks.epilog,
        )
        .flag("epilog", "PROGRAM"),
Setting::maybe("hooks.release_gpus", "Program that makes a task give up its GPUs, so that it can be suspended", PROGRAM, "/etc/mete/release-gpus", |agent| &mut agent.agent.hooks.release_gpus).flag("release-gpus", "PROGRAM"),
Setting::maybe("hooks.restore_gpus", "Program that gives a resumed task its GPUs back", PROGRAM, "/etc/mete/restore-gpus", |agent| &mut agent.agent.hooks.restore_gpus).flag("restore-gpus", "PROGRAM"),
Setting::within("hooks.release_timeout", "Time after which a task that has not released its GPUs is evicted", TIME, permitted::HOOK_TIMEOUT, |agent| &mut agent.agent.hooks.release_timeout).flag("release-timeout", "TIME"),
        Setting::within(
            "hooks.timeout",
            "Time after which a prolog, an epilog or a restore of GPUs is killed and counts as failed",
            TIME,
            permitted::HOOK_TIMEOUT,
            |agent| &mut agent.agent.hooks.timeout,
        )
        .flag("hook-timeout", "TIME"),
    ]
}

fn health() -> Vec<Setting> {
    vec![
        Setting::maybe(
            "disk.collect_below",
            "Delete finished tasks' files and unused images while less than this is free, and output \
             from halfway to min_free; 0 never does. By default half of the disk, at most 2GiB, or twice min_free if that is more",
            SIZE,
            "20GiB",
            |agent| &mut agent.agent.disk.collect_below,
        ),
        Setting::maybe(
            "disk.min_free",
            "The node is unhealthy while less than this is free; by default a tenth of the disk, \
             at most 64MiB",
            SIZE,
            "1GiB",
            |agent| &mut agent.agent.disk.min_free,
        ),
        Setting::maybe(
            "health.program",
            "Program that checks the node; while it fails, the node gets no new tasks",
            DIRECTORY,
            "/etc/mete/health-check",
            |agent| &mut agent.agent.health_check.program,
        )
        .flag("health-check", "PROGRAM"),
        Setting::within(
            "health.interval",
            "Time between two runs of the health check",
            TIME,
            permitted::HEALTH_CHECK_TIME,
            |agent| &mut agent.agent.health_check.interval,
        )
        .flag("health-interval", "TIME"),
        Setting::within(
            "health.timeout",
            "Time after which the health check is killed and counts as failed",
            TIME,
            permitted::HEALTH_CHECK_TIME,
            |agent| &mut agent.agent.health_check.timeout,
        )
        .flag("health-timeout", "TIME"),
    ]
}

fn tasks() -> Vec<Setting> {
    vec![
        Setting::within(
            "tasks.keep",
            "The longest that the directories and logs of ended tasks are kept",
            TIME,
            permitted::KEEP_TASKS,
            |agent| &mut agent.agent.keep_tasks,
        ),
        Setting::within(
            "tasks.log_file",
            "The unit of log_files, unless the task sets its own",
            SIZE,
            permitted::LOG_FILE_BYTES,
            |agent| &mut agent.agent.log_file_bytes,
        ),
        Setting::within(
            "tasks.log_files",
            "Keep only the newest log_files times log_file of a task's output, unless the task sets \
             its own limit; 0 keeps all",
            COUNT_U32,
            permitted::LOG_FILES,
            |agent| &mut agent.agent.log_files,
        ),
        Setting::within(
            "tasks.pids_limit",
            "Maximum number of processes and threads per task; 0 means half of the kernel's limit",
            COUNT_U32,
            permitted::PIDS_LIMIT,
            |agent| &mut agent.agent.pids_limit,
        ),
        Setting::within(
            "tasks.rest_grace",
            "How long leftover processes may run after a task's command exits before they are \
             killed",
            TIME,
            permitted::REST_GRACE,
            |agent| &mut agent.agent.rest_grace,
        ),
        Setting::many(
            "tasks.ulimits",
            "Resource limit for process tasks; a task may raise it up to the hard limit",
            ULIMIT,
            &["memlock=unlimited:unlimited", "core=0:unlimited"],
            |agent| &mut agent.agent.ulimits,
        )
        .flag("ulimit", "NAME=SOFT:HARD"),
        Setting::switch(
            "tasks.quiet_cores",
            "Keep device interrupts off exclusive cores; needs root",
            |agent| &mut agent.agent.quiet_cores,
        ),
        Setting::switch(
            "tasks.fair_io",
            "Enable the kernel's iocost controller on local disks that have neither it nor BFQ \
             configured, so that tasks share them by weight; needs root, cgroup v2 and the whole machine",
            |agent| &mut agent.agent.fair_io,
        ),
        Setting::one(
            "tasks.containers",
            "Socket of the container runtime; off disables containers, and auto uses containerd's \
             socket if it exists and the agent is root",
            SOCKET,
            |agent| &mut agent.agent.containers,
        )
        .flag("containers", "SOCKET"),
        Setting::one(
            "tasks.registry_auth",
            "File with registry logins for all users of this node, in the format of Docker's config.json",
            DIRECTORY,
            |agent| &mut agent.agent.registry_auth,
        )
        .flag("registry-auth", "FILE"),
        Setting::maybe(
            "tasks.resolv_conf",
            "File with the DNS settings of containers; by default the node's, without servers that they cannot reach",
            DIRECTORY,
            "/etc/mete/resolv.conf",
            |agent| &mut agent.agent.resolv_conf,
        )
        .flag("resolv-conf", "FILE"),
        Setting::switch(
            "security.allow_privileged",
            "In a secure cluster, let privileged frameworks run tasks as root and unconfined containers",
            |agent| &mut agent.agent.allow_privileged,
        )
        .flag("allow-privileged", ""),
        Setting::switch(
            "security.allow_credential_helpers",
            "In a secure cluster, run users' registry credential helpers; they run outside the task's limits and can open other tasks' GPUs",
            |agent| &mut agent.agent.allow_credential_helpers,
        )
        .flag("allow-credential-helpers", ""),
        Setting::switch(
            "security.shared",
            "In a secure cluster, let an agent that is not root run every user's tasks as itself; they can then read each other's files and the agent's key",
            |agent| &mut agent.agent.shared,
        )
        .flag("shared", ""),
        Setting::many(
            "security.container_mounts",
            "In a secure cluster, a host directory whose contents users' containers may mount; ~ is the user's home",
            Kind { read: |text| if text.starts_with('~') { Ok(text.into()) } else { (DIRECTORY.read)(text) }, ..DIRECTORY },
            &["~", "/scratch"],
            |agent| &mut agent.agent.container_mounts,
        )
        .flag("container-mount", "DIR"),
    ]
}

fn view() -> Vec<Setting> {
    vec![
        Setting::one(
            "tasks.view",
            "Whether tasks may get their own process list, /dev and /tmp, or all see the host's; \
             always host without root",
            VIEW,
            |agent| &mut agent.agent.view,
        )
        .flag("view", "own|host"),
        Setting::one(
            "tasks.private",
            "What is private to a task that is not a Slurm job: none, or any of pids, tmp and shm",
            PRIVATE,
            |agent| &mut agent.agent.view_settings.private,
        ),
        Setting::one(
            "tasks.slurm_private",
            "What is private to a Slurm job: none, or any of pids, tmp and shm",
            PRIVATE,
            |agent| &mut agent.agent.view_settings.slurm_private,
        ),
        Setting::switch(
            "tasks.tmp_output",
            "Give a task the node's /tmp or /dev/shm if its output goes there; otherwise it fails",
            |agent| &mut agent.agent.view_settings.tmp_output,
        ),
        Setting::switch(
            "tasks.ensure_tmpdir",
            "Create a task's TMPDIR, and set it to /tmp if it is unset or unusable",
            |agent| &mut agent.agent.view_settings.ensure_tmpdir,
        ),
        Setting::one(
            "tasks.setuid",
            "When process tasks can use set-uid programs: never, always, or submitter for those \
             that run under their submitter's account",
            SETUID,
            |agent| &mut agent.agent.view_settings.setuid,
        ),
    ]
}

fn kubelet() -> Vec<Setting> {
    vec![
        Setting::one(
            "kubelet.share",
            "Share the machine with its kubelet; auto does so if the agent is root, has the whole \
             machine and uses the default run directory",
            KUBELET,
            |agent| &mut agent.agent.kubelet.share,
        )
        .flag("kubelet", "auto|on|off"),
        Setting::one("kubelet.root_dir", "The kubelet's --root-dir", DIRECTORY, |agent| &mut agent.agent.kubelet.root_dir)
            .flag("kubelet-root-dir", "DIR"),
        Setting::maybe(
            "kubelet.node_name",
            "Name of the kubelet's Node; by default from its certificate, its flags or the host name",
            KUBELET_NODE,
            "worker-1",
            |agent| &mut agent.agent.kubelet.node_name,
        )
        .flag("kubelet-node-name", "NAME"),
        Setting::one(
            "kubelet.nri_socket",
            "NRI socket of the kubelet's container runtime, which pods need for exclusive cores",
            DIRECTORY,
            |agent| &mut agent.agent.kubelet.nri_socket,
        )
        .flag("nri-socket", "SOCKET"),
    ]
}

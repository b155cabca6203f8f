//! The configuration of a Linux agent.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use mete_client::security::Credentials;
pub use mete_common::values::check_node_name;
use mete_model::{Device, MilliCpu, Pages, PortSet, Span};
use mete_proto::dial::SharedDial;

use crate::cri;
use crate::device;
use crate::discover::Roots;
use crate::discover::part::Part;
use crate::kubelet::Share;
use crate::runtime::view::{self, View};

/// The valid ranges of numeric settings.
pub mod permitted {
    use std::ops::RangeInclusive;

    use mete_model::Span;

    /// [`super::Config::keep_tasks`].
    pub const KEEP_TASKS: RangeInclusive<Span> = Span::ZERO..=Span::days(3650);
    /// [`super::HealthCheck::interval`] and [`super::HealthCheck::timeout`].
    pub const HEALTH_CHECK_TIME: RangeInclusive<Span> = Span(100)..=Span::days(1);
    /// [`super::Hooks::timeout`].
    pub const HOOK_TIMEOUT: RangeInclusive<Span> = Span(100)..=Span::days(1);
    /// [`super::Config::log_file_bytes`].
    pub const LOG_FILE_BYTES: RangeInclusive<u64> = 64 << 10..=1 << 40;
    /// [`super::Config::log_files`].
    pub const LOG_FILES: RangeInclusive<u32> = 0..=100;
    /// [`super::Config::pids_limit`], up to the kernel's maximum.
    pub const PIDS_LIMIT: RangeInclusive<u32> = 0..=1 << 22;
    /// [`super::Config::rest_grace`].
    pub const REST_GRACE: RangeInclusive<Span> = Span(1)..=Span::minutes(10);
}

/// Thresholds of free disk space, in bytes. `None` = derived from the disk's size.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskThresholds {
    /// Below this, finished tasks' data and unused images are collected.
    pub collect_below: Option<u64>,
    /// Below this, the node is unhealthy.
    pub min_free: Option<u64>,
}

/// The operator's health check.
#[derive(Clone, Debug)]
pub struct HealthCheck {
    /// Exits with 0 if the node is healthy.
    pub program: Option<PathBuf>,
    /// The time between two runs.
    pub interval: Span,
    /// A run that takes longer is killed and counts as failed.
    pub timeout: Span,
}

/// The operator's programs around each task.
#[derive(Clone, Debug)]
pub struct Hooks {
    /// Runs before a task starts.
    pub prolog: Option<PathBuf>,
    /// Runs after a task has ended.
    pub epilog: Option<PathBuf>,
    /// Makes a task give up its GPUs before it is suspended.
    pub release_gpus: Option<PathBuf>,
    /// Gives a resumed task its GPUs back.
    pub restore_gpus: Option<PathBuf>,
    /// The timeout of `release_gpus`, for which a claimant waits.
    pub release_timeout: Span,
    /// A hook that takes longer is killed and counts as failed.
    pub timeout: Span,
}

/// Everything an agent needs to know before it starts.
#[derive(Clone, Debug)]
pub struct Config {
    /// The masters' addresses as `host:port`, tried in order.
    pub masters: Vec<String>,
    /// Opens connections to the masters.
    pub dial: SharedDial,
    /// Unique among the nodes of a cluster; `None` = the host's name.
    pub node_name: Option<String>,
    /// Checkpoint, task directories and logs. Made when absent.
    pub state_directory: PathBuf,
    /// Holds run records, which must not survive a reboot. `None` = below the user's runtime
    /// directory.
    pub run_directory: Option<PathBuf>,
    /// This agent's share of the machine.
    pub part: Part,
    /// For a demonstration: the CPUs that a [`Part::Share`] offers instead of those that it has.
    pub simulated_cpus: Option<MilliCpu>,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
    /// Statically configured devices, in addition to those of plugins.
    pub devices: Vec<Device>,
    /// Device classes, what tasks get with devices, and the plugin directory.
    pub device_settings: device::Settings,
    /// The mount points of sysfs and procfs.
    pub roots: Roots,
    /// A path inside every cgroup hierarchy; `None` = detected.
    pub cgroup_root: Option<String>,
    /// The program that shims are started from, and its first arguments; `None` = this very
    /// program as `mete __shim`.
    pub shim: Option<(PathBuf, Vec<OsString>)>,
    /// The advertised `host:port` of the node API; empty if there is none.
    pub node_address: String,
    /// The heartbeat interval.
    pub beacon: Duration,
    /// How long the directories of finished tasks are kept.
    pub keep_tasks: Span,
    /// When a disk is under pressure or full.
    pub disk: DiskThresholds,
    /// The operator's health check.
    pub health_check: HealthCheck,
    /// The prolog and the epilog.
    pub hooks: Hooks,
    /// CPUs of a whole machine that are never offered; `None` = the first core, unless there are
    /// at most two CPUs.
    pub reserved_cpus: Option<BTreeSet<u32>>,
    /// Memory that is never offered, in bytes; `None` = a sixteenth, at most 1 GiB.
    pub reserved_memory: Option<u64>,
    /// Huge pages by size that are never offered: programs of the host use them.
    pub reserved_pages: Pages,
    /// The network ports to offer; `None` = the default range, or a block of it for a part.
    pub ports: Option<PortSet>,
    /// The unit of `log_files`, unless a task's spec sets one.
    pub log_file_bytes: u64,
    /// How many such units of output a task keeps, unless its spec says; 0 = all.
    pub log_files: u32,
    /// The maximum processes and threads per task; 0 = half of the kernel's limit.
    pub pids_limit: u32,
    /// The time from SIGTERM to SIGKILL for processes left after a task's command exits.
    pub rest_grace: Span,
    /// Overrides of the default resource limits of process tasks.
    pub ulimits: Vec<crate::runtime::ResourceLimit>,
    /// Whether tasks get their own namespaces.
    pub view: View,
    /// What process tasks see and may do.
    pub view_settings: view::Settings,
    /// Whether device interrupts are moved off exclusive cores.
    pub quiet_cores: bool,
    /// Whether iocost is enabled on the local disks that nobody has configured.
    pub fair_io: bool,
    /// Default environment variables of every task.
    pub variables: BTreeMap<String, String>,
    /// The container runtime's socket.
    pub containers: cri::Socket,
    /// Sharing the machine with a kubelet.
    pub kubelet: crate::kubelet::Settings,
    /// Registry logins for all users, in Docker's format. The file may be missing.
    pub registry_auth: PathBuf,
    /// Whether users' credential helpers run in a secure cluster.
    pub allow_credential_helpers: bool,
    /// The DNS settings of containers; `None` = derived from the node's.
    pub resolv_conf: Option<PathBuf>,
    /// The agent's credentials in a secure cluster, which `dial` must present too. The fields below
    /// apply only with them.
    pub credentials: Option<Credentials>,
    /// An agent that is not root runs every user's tasks, as its own user.
    pub shared: bool,
    /// Privileged frameworks may run tasks as root, and privileged containers.
    pub allow_privileged: bool,
    /// The absolute host paths below which unprivileged containers may mount; `~` is the user's home.
    /// Empty by default: with some runtimes, an image's `/etc/group` can add groups to its user.
    pub container_mounts: Vec<PathBuf>,
}

impl Config {
    /// The settings of GPU discovery.
    #[must_use]
    pub fn gpu_setup(&self) -> device::gpu::Setup<'_> {
        device::gpu::Setup {
            selection: &self.device_settings.gpus,
            roots: &self.roots,
            state_directory: &self.state_directory,
            shim: self.shim.as_ref(),
            has_whole_machine: self.part == Part::Whole,
        }
    }

    /// The default configuration.
    #[must_use]
    pub fn new(masters: Vec<String>, dial: SharedDial, state_directory: PathBuf) -> Self {
        Self {
            masters,
            dial,
            node_name: None,
            state_directory,
            run_directory: None,
            part: Part::Whole,
            simulated_cpus: None,
            labels: BTreeMap::new(),
            devices: Vec::new(),
            device_settings: device::Settings::default(),
            roots: Roots::default(),
            cgroup_root: None,
            shim: None,
            node_address: String::new(),
            beacon: Duration::from_secs(3),
            keep_tasks: *permitted::KEEP_TASKS.end(),
            disk: DiskThresholds::default(),
            health_check: HealthCheck {
                program: None,
                interval: Span::minutes(1),
                timeout: Span::seconds(30),
            },
            hooks: Hooks {
                prolog: None,
                epilog: None,
                release_gpus: None,
                restore_gpus: None,
                release_timeout: Span::seconds(10),
                timeout: Span::minutes(5),
            },
            reserved_cpus: None,
            reserved_memory: None,
            reserved_pages: Pages::NONE,
            ports: None,
            log_file_bytes: 10 << 20,
            log_files: 0,
            pids_limit: 0,
            rest_grace: Span::seconds(2),
            ulimits: Vec::new(),
            view: View::Own,
            view_settings: view::Settings::default(),
            quiet_cores: false,
            fair_io: false,
            variables: BTreeMap::new(),
            containers: cri::Socket::Usual,
            kubelet: crate::kubelet::Settings::default(),
            registry_auth: "/etc/mete/registry-auth.json".into(),
            allow_credential_helpers: false,
            resolv_conf: None,
            credentials: None,
            shared: false,
            allow_privileged: false,
            container_mounts: Vec::new(),
        }
    }

    /// Whether this agent pairs with a kubelet that it finds.
    pub(crate) fn pairs_with_kubelet(&self) -> bool {
        match self.kubelet.share {
            Share::On => true,
            Share::Off => false,
            Share::Auto => {
                rustix::process::geteuid().is_root()
                    && self.part == Part::Whole
                    && self.run_directory.is_none()
            }
        }
    }

    /// Whether it may set the disks' I/O policy, which affects the whole machine.
    pub(crate) fn manages_disks(&self) -> bool {
        self.fair_io && self.part == Part::Whole
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_node_name_cites_rule() {
        let long = "n".repeat(254);
        for (name, rule) in [
            ("", "1 to 253"),
            ("a b", "white space"),
            ("a\u{7}", "printable"),
            (long.as_str(), "1 to 253"),
            ("a/b", "no '/'"),
            ("..", "begin with '.'"),
        ] {
            let bad = check_node_name(name).expect_err(name).to_string();
            assert!(bad.contains(rule), "{bad}");
        }
        let longest = "n".repeat(253);
        for name in ["n1", "rack-3.node_7", "größe", longest.as_str()] {
            check_node_name(name).expect(name);
        }
    }
}

//! One typed configuration of a real agent, checked once.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use mete_model::text::BadText;
use mete_model::{Device, Pages, Span};
use mete_proto::dial::SharedDial;

use crate::cri;
use crate::device;
use crate::discover::Roots;
use crate::discover::part::Part;
use crate::runtime::view::View;

/// What each number may be, for whoever reads them from people.
pub mod permitted {
    use std::ops::RangeInclusive;

    use mete_model::Span;

    /// [`super::Config::keep_tasks`].
    pub const KEEP_TASKS: RangeInclusive<Span> = Span::ZERO..=Span::days(3650);
    /// [`super::Config::log_file_bytes`].
    pub const LOG_FILE_BYTES: RangeInclusive<u64> = 64 << 10..=1 << 40;
    /// [`super::Config::log_files`].
    pub const LOG_FILES: RangeInclusive<u32> = 1..=100;
    /// [`super::Config::pids_limit`]: no kernel has more.
    pub const PIDS_LIMIT: RangeInclusive<u32> = 0..=1 << 22;
    /// [`super::Config::rest_grace`].
    pub const REST_GRACE: RangeInclusive<Span> = Span(1)..=Span::minutes(10);
}

/// Everything an agent needs to know before it starts.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where masters may be, `host:port` each, tried in turn.
    pub masters: Vec<String>,
    /// How to reach them.
    pub dial: SharedDial,
    /// Unique among the nodes of a cluster; `None` = the host's name.
    pub node_name: Option<String>,
    /// Checkpoint, task directories and logs. Made when absent.
    pub state_directory: PathBuf,
    /// Records of runs; must not outlive a boot. `None` = below the user's runtime directory.
    pub run_directory: Option<PathBuf>,
    /// What of the machine is this agent's.
    pub part: Part,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
    /// Devices that are simply there, beside what plugins will tell.
    pub devices: Vec<Device>,
    /// What tasks get with them, and where plugins are served.
    pub device_settings: device::Settings,
    /// Where the kernel's files are.
    pub roots: Roots,
    /// A path inside every cgroup hierarchy; `None` = found out.
    pub cgroup_root: Option<String>,
    /// The program that shims are started from, and its first arguments; `None` = this very
    /// program as `mete __shim`.
    pub shim: Option<(PathBuf, Vec<OsString>)>,
    /// Where the node API is reached from outside, `host:port`; empty = there is none.
    pub node_address: String,
    /// Between beacons.
    pub beacon: Duration,
    /// Task directories older than this, of runs that are forgotten, are removed.
    pub keep_tasks: Span,
    /// CPUs of a whole machine that are never offered; `None` = the first core, unless there are
    /// at most two CPUs.
    pub reserved_cpus: Option<BTreeSet<u32>>,
    /// Memory that is never offered, in bytes; `None` = a sixteenth, at most 1 GiB.
    pub reserved_memory: Option<u64>,
    /// Huge pages by size that are never offered: programs of the host use them.
    pub reserved_pages: Pages,
    /// Size at which a task's log begins a new file, if its spec does not say.
    pub log_file_bytes: u64,
    /// Log files of a task that are kept, if its spec does not say.
    pub log_files: u32,
    /// Most processes and threads of one task; 0 = half of what the kernel can have.
    pub pids_limit: u32,
    /// SIGTERM to SIGKILL for what is left of a task when its command has ended.
    pub rest_grace: Span,
    /// Resource limits of tasks that are processes, in place of the usual ones of their names.
    pub ulimits: Vec<crate::runtime::ResourceLimit>,
    /// What tasks see of the machine.
    pub view: View,
    /// Interrupts of devices keep off cores that tasks have for themselves.
    pub quiet_cores: bool,
    /// What every task finds in its environment, unless its spec says otherwise.
    pub variables: BTreeMap<String, String>,
    /// What runs tasks that are containers.
    pub containers: cri::Socket,
}

/// Checks the name of a node before anything is started under it: the rule of the masters, and that
/// it is the name of one file, for an agent's files bear it.
///
/// # Errors
/// The name and the rule that it broke.
pub fn check_node_name(name: &str) -> Result<(), BadText> {
    mete_model::text::check_node_name(name)?;
    crate::isolate::check_name(name).map_err(|_not_one_file| {
        let rule = "it names files too, so it has no '/' and does not begin with '.'";
        BadText::new("node name", name, rule)
    })
}

impl Config {
    /// The usual settings for masters, a way to reach them, and a state directory.
    #[must_use]
    pub fn new(masters: Vec<String>, dial: SharedDial, state_directory: PathBuf) -> Self {
        Self {
            masters,
            dial,
            node_name: None,
            state_directory,
            run_directory: None,
            part: Part::Whole,
            labels: BTreeMap::new(),
            devices: Vec::new(),
            device_settings: device::Settings::default(),
            roots: Roots::default(),
            cgroup_root: None,
            shim: None,
            node_address: String::new(),
            beacon: Duration::from_secs(3),
            keep_tasks: Span::days(7),
            reserved_cpus: None,
            reserved_memory: None,
            reserved_pages: Pages::NONE,
            log_file_bytes: 10 << 20,
            log_files: 5,
            pids_limit: 0,
            rest_grace: Span::seconds(2),
            ulimits: Vec::new(),
            view: View::Own,
            quiet_cores: false,
            variables: BTreeMap::new(),
            containers: cri::Socket::Usual,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_no_master_and_no_file_system_takes_is_refused_with_its_rule() {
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

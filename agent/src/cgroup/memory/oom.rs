//! Finds out whether the OOM killer hit a run, and whose memory had run out, where the cgroup's
//! counters do not say.
//!
//! Those of cgroup v2 are exact. On v1, page cache causes limit hits too, and a container's kills
//! are counted only in its own cgroup, which is gone once it has exited. Without a memory
//! controller, there is only the machine's count of kills.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, eventfd};

use crate::cgroup::{CgroupStats, Controller, Isolation, TaskCgroup, files};

/// A kill on the machine explains a SIGKILL for this long. A large process takes a while to exit.
const KILL_WINDOW: Duration = Duration::from_secs(5);

/// What is known about a run's end, apart from its cgroup's counters.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OomClues {
    /// It died of a SIGKILL that nobody had asked for.
    pub(crate) was_killed: bool,
    /// The container runtime reports an OOM kill.
    pub(crate) is_reported: bool,
}

#[derive(Debug, Default)]
pub(super) struct OomWatch {
    /// The run's memory controller is that of v1. Known from the first sample on.
    is_v1: bool,
    events: Option<LimitEvents>,
    /// The events of the cgroups above the run, up to the last sample.
    sampled_events_above: u64,
    /// The kills that samples found in the v1 cgroups of containers.
    container_kills: u64,
    machine: Option<MachineKills>,
}

impl OomWatch {
    pub(super) fn sample(&mut self, isolation: &Isolation, cgroup: &TaskCgroup, is_counted: bool) {
        if let Some(v1) = cgroup.v1.get(&Controller::Memory) {
            let kills = || kills_in_tree(isolation, &v1.directory);
            if !std::mem::replace(&mut self.is_v1, true) {
                // An earlier kill would lack its event, and so pass for the node's.
                self.events = LimitEvents::open(&v1.directory).filter(|_| kills() == 0);
            }
            if cgroup.is_pod {
                self.sampled_events_above = self.events.as_mut().map_or(0, |it| it.read().above);
                self.container_kills = self.container_kills.max(kills());
            }
        }
        if !is_counted || (self.is_v1 && cgroup.is_pod) {
            self.machine = MachineKills::read(self.machine, self.is_v1);
        }
    }

    /// Corrects the counts of kills and limit hits.
    pub(super) fn attribute(&mut self, stats: &mut CgroupStats, clues: OomClues) {
        let events = self.events.as_mut().map(LimitEvents::read);
        if let Some(events) = events {
            stats.memory_limit_hits = events.own;
        }
        let is_killed = match events {
            // When a cgroup above runs out, the runtime reports a kill for every container in it.
            Some(EventCounts { own: 0, above }) if clues.is_reported && above > 0 => {
                clues.was_killed || above > self.sampled_events_above
            }
            // Otherwise the run's limit or that of a container was the cause.
            _ if clues.is_reported && (self.is_v1 || stats.oom_kills == 0) => {
                stats.memory_limit_hits = stats.memory_limit_hits.max(1);
                true
            }
            _ => clues.was_killed && self.has_machine_killed(),
        };
        stats.oom_kills = (stats.oom_kills.max(self.container_kills)).max(is_killed.into());
    }

    fn has_machine_killed(&self) -> bool {
        let now = (self.machine).and_then(|last| MachineKills::read(Some(last), self.is_v1));
        now.and_then(|it| it.killed_at)
            .is_some_and(|at| at.elapsed() < KILL_WINDOW)
    }
}

/// The kills in a v1 cgroup and its children.
fn kills_in_tree(isolation: &Isolation, directory: &Path) -> u64 {
    let kills = |at: &Path| {
        let text = isolation.files.read(&at.join("memory.oom_control")).ok()?;
        files::keyed(&text, "oom_kill")
    };
    let children = isolation.files.names(directory).unwrap_or_default();
    let below = (children.directories.iter()).filter_map(|name| kills(&directory.join(name)));
    below.chain(kills(directory)).sum()
}

/// How often a v1 cgroup, and those above it, ran out of memory.
#[derive(Debug, Clone, Copy)]
struct EventCounts {
    own: u64,
    above: u64,
}

/// The OOM notifications of a v1 cgroup. It also gets those of its ancestors, so its own are the
/// ones that its parent does not get.
#[derive(Debug)]
struct LimitEvents {
    parent: Notifications,
    run: Notifications,
}

impl LimitEvents {
    fn open(directory: &Path) -> Option<Self> {
        Some(Self {
            parent: Notifications::open(directory.parent()?)?,
            run: Notifications::open(directory)?,
        })
    }

    fn read(&mut self) -> EventCounts {
        // The kernel notifies the parent first, so this order never finds an event too many.
        let all = self.run.count();
        let above = self.parent.count();
        let own = all.saturating_sub(above);
        EventCounts { own, above }
    }
}

#[derive(Debug)]
struct Notifications {
    eventfd: OwnedFd,
    count: u64,
}

impl Notifications {
    fn open(directory: &Path) -> Option<Self> {
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).ok()?;
        let subject = File::open(directory.join("memory.oom_control")).ok()?;
        let request = format!("{} {}", eventfd.as_raw_fd(), subject.as_raw_fd());
        std::fs::write(directory.join("cgroup.event_control"), request).ok()?;
        Some(Self { eventfd, count: 0 })
    }

    fn count(&mut self) -> u64 {
        let mut news = [0; 8];
        let _none = rustix::io::read(&self.eventfd, &mut news);
        self.count += u64::from_ne_bytes(news);
        self.count
    }
}

/// The machine's counters in `/proc/vmstat`.
#[derive(Debug, Clone, Copy)]
struct MachineKills {
    kills: u64,
    /// Allocations that had to reclaim because the machine, and not just a cgroup, was full.
    stalls: u64,
    /// When a new kill was last noticed.
    killed_at: Option<Instant>,
}

impl MachineKills {
    /// With `needs_stalls`, kills at the limits of cgroups are ignored.
    fn read(last: Option<Self>, needs_stalls: bool) -> Option<Self> {
        let text = std::fs::read_to_string("/proc/vmstat").ok()?;
        let kills = files::keyed(&text, "oom_kill")?;
        let zones = text.lines().filter(|line| line.starts_with("allocstall"));
        let stalls = zones
            .filter_map(|line| line.split_once(' ')?.1.parse::<u64>().ok())
            .sum();
        let is_new = |last: Self| kills > last.kills && (!needs_stalls || stalls > last.stalls);
        let killed_at = last.is_some_and(is_new).then(Instant::now);
        Some(Self {
            kills,
            stalls,
            killed_at: killed_at.or(last.and_then(|it| it.killed_at)),
        })
    }
}

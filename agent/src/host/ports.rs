//! Decides which network ports the agent offers: its range, without those that other programs
//! listen on.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mete_model::PortSet;
use mete_model::ports::DEFAULT_RANGE;
use uuid::Uuid;

use crate::config::Config;
use crate::core::{RecordedRun, RunKey, StartTask};
use crate::discover::part::Part;

/// The default number of ports of an agent that has part of a machine.
const BLOCK_LEN: u16 = 64;

const SCAN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Ports {
    range: PortSet,
    /// The ports of the range that other programs listen on.
    foreign: PortSet,
    /// Ports whose new listeners are found only when a task starts. Clients' sockets come and go
    /// there, and each change of the inventory is logged and rescinds the node's offers.
    ephemeral: PortSet,
    granted: BTreeMap<RunKey, PortSet>,
    procfs: PathBuf,
    scanned: Option<Instant>,
    _block_lock: Option<UnixDatagram>,
}

impl Ports {
    pub(super) fn new(config: &Config, agent: Uuid, runs: &[RecordedRun]) -> Self {
        let (range, lock) = match &config.ports {
            Some(range) => (range.clone(), None),
            None if config.part == Part::Whole => (DEFAULT_RANGE.into(), None),
            None => lock_block(agent),
        };
        let granted = runs
            .iter()
            .map(|run| (run.start.key.clone(), run.start.resources.ports().clone()));
        let mut ports = Self {
            range,
            granted: granted.collect(),
            procfs: config.roots.procfs.clone(),
            _block_lock: lock,
            ..Self::default()
        };
        ports.scan();
        if config.ports.is_none() {
            ports.ephemeral = ephemeral(&ports.procfs).unwrap_or_default();
        }
        ports
    }

    pub(super) fn offered(&self) -> PortSet {
        self.range.difference(&self.foreign)
    }

    /// Notes a starting run's ports. Fails if one is in use, which is then no longer offered.
    pub(super) fn acquire(&mut self, start: &StartTask) -> Result<(), String> {
        let wanted = start.resources.ports();
        if wanted.is_empty() {
            return Ok(());
        }
        let taken = wanted.intersection(&listening(&self.procfs));
        if let Some(port) = taken.first() {
            self.set_foreign(self.foreign.union(&taken));
            return Err(format!("another program listens on port {port}"));
        }
        self.granted.insert(start.key.clone(), wanted.clone());
        Ok(())
    }

    pub(super) fn release(&mut self, run: &RunKey) {
        self.granted.remove(run);
    }

    /// Looks for other programs' listeners, unless it did so recently.
    pub(super) fn scan(&mut self) {
        if self.range.is_empty() || self.scanned.is_some_and(|at| at.elapsed() < SCAN_INTERVAL) {
            return;
        }
        self.scanned = Some(Instant::now());
        let granted = self.granted.values().flat_map(PortSet::iter).collect();
        let ignored = self.ephemeral.difference(&self.foreign).union(&granted);
        self.set_foreign(
            self.range
                .difference(&ignored)
                .intersection(&listening(&self.procfs)),
        );
    }

    fn set_foreign(&mut self, foreign: PortSet) {
        let ports = foreign.difference(&self.foreign);
        if !ports.is_empty() {
            tracing::warn!(%ports, "other programs listen on these ports; they are not offered");
        }
        self.foreign = foreign;
    }
}

/// Takes a block of the default range, if possible the same at each start. The lock is an abstract
/// socket, which like a port spans all users and clusters in the network namespace.
fn lock_block(agent: Uuid) -> (PortSet, Option<UnixDatagram>) {
    let starts = DEFAULT_RANGE.step_by(BLOCK_LEN.into());
    let count = starts.len();
    for first in starts
        .cycle()
        .skip(usize::from(agent.as_fields().1) % count)
        .take(count)
    {
        let name = SocketAddr::from_abstract_name(format!("mete/ports/{first}"));
        if let Ok(lock) = name.and_then(|name| UnixDatagram::bind_addr(&name)) {
            return (
                (first..=first.saturating_add(BLOCK_LEN - 1)).into(),
                Some(lock),
            );
        }
    }
    tracing::warn!("other agents on this machine have all default ports; set node.ports");
    (PortSet::default(), None)
}

/// The range from which the kernel picks ports.
fn ephemeral(procfs: &Path) -> Option<PortSet> {
    let text = std::fs::read_to_string(procfs.join("sys/net/ipv4/ip_local_port_range")).ok()?;
    text.split_whitespace()
        .collect::<Vec<_>>()
        .join("-")
        .parse()
        .ok()
}

/// The ports of TCP listeners and unconnected UDP sockets.
fn listening(procfs: &Path) -> PortSet {
    const LISTEN: &str = "0A";
    const UNCONNECTED: &str = "07";
    let mut ports = Vec::new();
    for (table, state) in [
        ("tcp", LISTEN),
        ("tcp6", LISTEN),
        ("udp", UNCONNECTED),
        ("udp6", UNCONNECTED),
    ] {
        let Ok(file) = File::open(procfs.join("net").join(table)) else {
            continue;
        };
        for line in BufReader::new(file).lines().skip(1).map_while(Result::ok) {
            let mut columns = line.split_whitespace();
            let local = columns
                .nth(1)
                .and_then(|address| address.rsplit(':').next());
            if columns.nth(1) == Some(state) {
                ports.extend(local.and_then(|port| u16::from_str_radix(port, 16).ok()));
            } else if state == LISTEN {
                // The kernel lists listeners before connections, of which there may be many.
                break;
            }
        }
    }
    ports.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_ignores_ephemeral_range() {
        let procfs = tempfile::tempdir().expect("valid");
        let write = |name: &str, text: &str| {
            let path = procfs.path().join(name);
            std::fs::create_dir_all(path.parent().expect("valid")).expect("valid");
            std::fs::write(path, text).expect("valid");
        };
        write("sys/net/ipv4/ip_local_port_range", "1024\t65000\n");
        let mut config = Config::new(Vec::new(), mete_client::dialer(), PathBuf::new());
        config.roots.procfs = procfs.path().to_owned();
        let mut ports = Ports::new(&config, Uuid::nil(), &[]);

        write("net/udp", "header\n0: 0:F000 0:0 07\n1: 0:FFFF 0:0 07\n");
        ports.scanned = None;
        ports.scan();
        assert_eq!(ports.offered().to_string(), "61000-65534");
    }
}

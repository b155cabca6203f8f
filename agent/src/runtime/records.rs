//! The per-run directory through which agent and shim exchange state. It lasts for one boot, and
//! records are replaced atomically by rename.
//!
//! ```text
//! <run directory>/<run name>/
//!     spec      the shim's instructions (written by the agent before the shim starts)
//!     alive     locked while the shim is alive
//!     control   the shim's socket
//!     run       the run record (written by the shim before the gate opens)
//!     exit      the exit record (written by the shim when no process is left)
//!     errors    the shim's stderr; normally empty
//! ```

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use mete_common::fs;
use mete_proto::convert::{read_disk_io, read_stalls, read_steps, write_disk_io, write_stalls};
use mete_proto::internal::v1::{
    ExitRecord, LeafFacts, RunRecord, ShimCgroupV1, ShimCgroups, ShimDevice, ShimHeld, ShimSpec,
    exit_record,
};
use prost::Message;
use rustix::fs::{FlockOperation, flock};

use super::{Ended, Ending, RunName, stage};
use crate::cgroup::{CgroupStats, CgroupV1, Controller, DeviceRule, Limits, TaskCgroup};
use crate::not_found::if_found;
use crate::removal;

/// The maximum size of a record, for reading and writing.
pub(crate) const MAX_BYTES: u64 = 4 << 20;

/// One run's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunDirectory {
    path: PathBuf,
}

impl RunDirectory {
    /// The directory at `path`, whether it exists or not.
    #[must_use]
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// The directory of `run` below the agent's.
    #[must_use]
    pub fn of(below: &Path, run: &RunName) -> Self {
        Self::at(below.join(run.as_str()))
    }

    /// Creates the directory. Its existence keeps a run from starting twice.
    ///
    /// # Errors
    /// `AlreadyExists`: the run was prepared before.
    pub fn create(&self) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(&self.path)
    }

    /// The path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the shim's spec.
    ///
    /// # Errors
    /// Unreadable or damaged; `NotFound` when it was never written.
    pub fn spec(&self) -> io::Result<ShimSpec> {
        self.read("spec")
    }

    /// The run record, if the shim has written it.
    ///
    /// # Errors
    /// Unreadable or damaged.
    pub fn run_record(&self) -> io::Result<Option<RunRecord>> {
        if_found(self.read("run"))
    }

    /// The exit record, if the run is over.
    ///
    /// # Errors
    /// Unreadable or damaged.
    pub fn exit_record(&self) -> io::Result<Option<ExitRecord>> {
        if_found(self.read("exit"))
    }

    pub(crate) fn read<M: Message + Default>(&self, name: &str) -> io::Result<M> {
        let mut bytes = Vec::with_capacity(8 << 10);
        File::open(self.path.join(name))?
            .take(MAX_BYTES)
            .read_to_end(&mut bytes)?;
        M::decode(bytes.as_slice())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Writes a record atomically.
    ///
    /// # Errors
    /// The disk is full, or the record is too large.
    pub fn write<M: Message>(&self, name: &str, record: &M) -> io::Result<()> {
        let size = u64::try_from(record.encoded_len()).unwrap_or(u64::MAX);
        if size > MAX_BYTES {
            let text = format!("the record has {size} bytes; the maximum is {MAX_BYTES}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        // No fsync: these records are meaningless after a reboot.
        fs::replace(
            &self.path.join(name),
            &record.encode_to_vec(),
            0o600,
            fs::Sync::No,
        )
    }

    /// Takes the shim's liveness lock; the shim inherits the descriptor.
    ///
    /// # Errors
    /// `WouldBlock` when a shim lives.
    pub fn lock_alive(&self) -> io::Result<File> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.path.join("alive"))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(file)
    }

    /// Whether a shim lives: it holds the lock from before its first instruction to its last.
    ///
    /// # Errors
    /// The lock file exists but cannot be opened.
    pub fn is_shim_alive(&self) -> io::Result<bool> {
        let file = match File::open(self.path.join("alive")) {
            // The agent keeps plain files beside its runs' directories.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => None,
            opened => if_found(opened)?,
        };
        let Some(file) = file else {
            return Ok(false);
        };
        match flock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => Ok(false),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(true),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Opens the file for the shim's stderr.
    pub fn errors_file(&self) -> io::Result<File> {
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(self.path.join("errors"))
    }

    /// The shim's stderr, truncated.
    #[must_use]
    pub fn errors(&self) -> String {
        let mut text = Vec::new();
        let file = File::open(self.path.join("errors"));
        let _nothing = file.and_then(|file| file.take(2000).read_to_end(&mut text));
        String::from_utf8_lossy(&text).trim().to_owned()
    }

    /// The shim's end of its socket. The path of a socket is limited to 107 bytes, so it is named
    /// through an open directory.
    pub fn listen(&self) -> io::Result<UnixListener> {
        let directory = File::open(&self.path)?;
        UnixListener::bind(format!("/proc/self/fd/{}/control", directory.as_raw_fd()))
    }

    /// The agent's end.
    ///
    /// # Errors
    /// `NotFound` before the shim listens, `ConnectionRefused` after it is gone.
    pub fn connect(&self) -> io::Result<UnixStream> {
        let directory = File::open(&self.path)?;
        UnixStream::connect(format!("/proc/self/fd/{}/control", directory.as_raw_fd()))
    }

    /// Removes everything. Harmless when repeated.
    pub fn remove(&self) -> io::Result<()> {
        if_found(removal::remove_all(&self.path)).map(drop)
    }
}

/// Encodes a task cgroup for a shim's spec.
#[must_use]
pub fn cgroup_to_wire(cgroup: &TaskCgroup) -> ShimCgroups {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    ShimCgroups {
        v2_directory: cgroup.v2.as_deref().map(text).unwrap_or_default(),
        v1: cgroup
            .v1
            .iter()
            .map(|(controller, at)| ShimCgroupV1 {
                controller: controller.name().to_owned(),
                directory: text(&at.directory),
                owned: at.owned,
            })
            .collect(),
    }
}

/// Decodes a task cgroup, ignoring unknown controllers.
#[must_use]
pub fn cgroup_from_wire(wire: &ShimCgroups) -> TaskCgroup {
    TaskCgroup {
        v2: (!wire.v2_directory.is_empty()).then(|| PathBuf::from(&wire.v2_directory)),
        v1: wire
            .v1
            .iter()
            .filter_map(|at| {
                let controller = Controller::named(&at.controller)?;
                Some((
                    controller,
                    CgroupV1 {
                        directory: (&at.directory).into(),
                        owned: at.owned,
                    },
                ))
            })
            .collect(),
        is_pod: false,
    }
}

/// Encodes a task's limits, for a restarted agent.
#[must_use]
pub fn limits_to_wire(limits: &Limits) -> ShimHeld {
    let access = |rule: &DeviceRule| {
        let letters = [(rule.read, 'r'), (rule.write, 'w'), (rule.make, 'm')];
        let allowed = letters.into_iter().filter(|(allowed, _)| *allowed);
        allowed.map(|(_, letter)| letter).collect()
    };
    ShimHeld {
        cpu_milli: limits.cpu_milli,
        cpu_limit_milli: limits.cpu_limit_milli,
        memory_bytes: limits.memory_bytes,
        memory_request: limits.memory_request,
        pids: limits.pids,
        cores: limits.cores.clone(),
        also_shares: limits.also_shares,
        has_steps: limits.has_steps,
        io: write_disk_io(&limits.io),
        mems: limits.mems.clone(),
        pages: limits.pages.clone(),
        devices: limits
            .devices
            .iter()
            .map(|rule| ShimDevice {
                block: rule.block,
                major: rule.major,
                minor: rule.minor,
                access: access(rule),
            })
            .collect(),
    }
}

/// Decodes a task's limits.
#[must_use]
pub fn limits_from_wire(wire: &ShimHeld) -> Limits {
    Limits {
        cpu_milli: wire.cpu_milli,
        cpu_limit_milli: wire.cpu_limit_milli,
        memory_bytes: wire.memory_bytes,
        memory_request: wire.memory_request,
        pids: wire.pids,
        cores: wire.cores.clone(),
        also_shares: wire.also_shares,
        has_steps: wire.has_steps,
        io: read_disk_io(wire.io.as_ref()),
        mems: wire.mems.clone(),
        pages: wire.pages.clone(),
        devices: wire
            .devices
            .iter()
            .map(|rule| DeviceRule {
                block: rule.block,
                major: rule.major,
                minor: rule.minor,
                read: rule.access.contains('r'),
                write: rule.access.contains('w'),
                make: rule.access.contains('m'),
            })
            .collect(),
        // Held by the file system, and never compared.
        disk: None,
    }
}

/// Encodes cgroup counters for an exit record.
#[must_use]
pub fn stats_to_wire(stats: &CgroupStats) -> LeafFacts {
    LeafFacts {
        cpu_ns: stats.cpu_ns,
        memory_peak_bytes: stats.memory_peak_bytes,
        throttled_ns: stats.throttled_ns,
        oom_kills: stats.oom_kills,
        memory_limit_hits: stats.memory_limit_hits,
        group_limit_hits: stats.group_limit_hits,
        pids_limit_hits: stats.pids_limit_hits,
        pages_limit_hits: stats.pages_limit_hits,
        stalls: stats.stalls.map(write_stalls),
    }
}

fn stats_from_wire(wire: &LeafFacts) -> CgroupStats {
    CgroupStats {
        cpu_ns: wire.cpu_ns,
        memory_peak_bytes: wire.memory_peak_bytes,
        throttled_ns: wire.throttled_ns,
        oom_kills: wire.oom_kills,
        memory_limit_hits: wire.memory_limit_hits,
        group_limit_hits: wire.group_limit_hits,
        pids_limit_hits: wire.pids_limit_hits,
        pages_limit_hits: wire.pages_limit_hits,
        stalls: wire.stalls.map(read_stalls),
    }
}

/// Decodes an exit record.
#[must_use]
pub fn ended_from_wire(record: &ExitRecord) -> Ended {
    let ending = match &record.how {
        Some(exit_record::How::Code(code)) => {
            u8::try_from(*code).map_or(Ending::Unknown, Ending::Code)
        }
        Some(exit_record::How::Signal(signal)) => Ending::Signal(*signal),
        Some(exit_record::How::Failure(failure)) => {
            let (stage, text) = (failure.stage.as_str().into(), failure.text.clone());
            if matches!(
                failure.stage.as_str(),
                stage::EXECVE | stage::CHDIR | stage::OPEN_OUTPUT
            ) {
                Ending::ExecFailed {
                    stage,
                    errno: failure.errno,
                    text,
                }
            } else {
                Ending::PrepareFailed { stage, text }
            }
        }
        Some(exit_record::How::NeverStarted(_)) => Ending::NeverStarted,
        None => Ending::Unknown,
    };
    Ended {
        started_ms: record.started_ms,
        ended_ms: record.ended_ms,
        stats: record
            .facts
            .as_ref()
            .map(stats_from_wire)
            .unwrap_or_default(),
        stop_asked: record.stop_asked,
        time_limit: record.time_limit,
        time_limit_ms: record.time_limit_ms,
        out_of_contact: record.out_of_contact,
        node_stopped: record.node_stopped,
        steps: record.steps.as_ref().map(|it| Box::new(read_steps(it))),
        step_lost: record.step_lost,
        forced: record.forced,
        log_bytes_dropped: record.log_bytes_dropped,
        ..Ended::bare(ending)
    }
}

/// Now, in Unix milliseconds.
#[must_use]
pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_file_is_not_a_run() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        assert!(!RunDirectory::at(file.path().to_owned()).is_shim_alive()?);
        Ok(())
    }
}

//! Divides one machine among several agents, whose shares must not overlap.
//!
//! Each agent writes its share to a text file and locks the file while it runs. The share stays
//! taken while the agent's tasks outlive it. Another lock serializes checks and updates. Agents of
//! different users do not see each other's shares.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use super::Inventory;
use super::lock::is_held;
use crate::cpu_list::{format_list, parse_list};
use crate::private_dir::{check_private, private_directory};

/// The smallest part of a machine: milli-CPUs.
pub const MIN_CPU_MILLI: u64 = 10;
/// The smallest part of a machine: bytes.
pub const MIN_MEMORY_BYTES: u64 = 64 << 20;

/// The lock file that serializes access to the shares.
const LOCK_FILE: &str = "parts.lock";

/// An agent's share of its machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// The whole machine except what is reserved. No other agent may run.
    Whole,
    /// This amount of the shared CPUs and memory (`--share 500m,1GiB`).
    Share {
        /// Milli-CPUs.
        cpu_milli: u64,
        /// Bytes.
        memory_bytes: u64,
    },
    /// Exactly these CPUs (`--cpus 2-3 --memory 4GiB`).
    Set {
        /// Logical CPUs.
        cpus: BTreeSet<u32>,
        /// Bytes.
        memory_bytes: u64,
    },
}

impl Part {
    fn cpu_milli(&self, machine: u64) -> u64 {
        match self {
            Self::Whole => machine,
            Self::Share { cpu_milli, .. } => *cpu_milli,
            Self::Set { cpus, .. } => u64::try_from(cpus.len())
                .unwrap_or(u64::MAX)
                .saturating_mul(1000),
        }
    }

    fn memory_bytes(&self, machine: u64) -> u64 {
        match self {
            Self::Whole => machine,
            Self::Share { memory_bytes, .. } | Self::Set { memory_bytes, .. } => *memory_bytes,
        }
    }

    fn encode(&self, agent: &str) -> String {
        let pid = std::process::id();
        let part = match self {
            Self::Whole => "whole".to_owned(),
            Self::Share {
                cpu_milli,
                memory_bytes,
            } => {
                format!("share cpu_milli={cpu_milli} memory_bytes={memory_bytes}")
            }
            Self::Set { cpus, memory_bytes } => {
                format!("set cpus={} memory_bytes={memory_bytes}", format_list(cpus))
            }
        };
        format!("1 agent={agent} pid={pid} {part}\n")
    }

    fn decode(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        if words.next()? != "1" {
            return None;
        }
        let rest: Vec<&str> = words.collect();
        let value = |key: &str| {
            rest.iter()
                .find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
        };
        if rest.contains(&"whole") {
            Some(Self::Whole)
        } else if rest.contains(&"share") {
            Some(Self::Share {
                cpu_milli: value("cpu_milli")?.parse().ok()?,
                memory_bytes: value("memory_bytes")?.parse().ok()?,
            })
        } else if rest.contains(&"set") {
            Some(Self::Set {
                cpus: parse_list(value("cpus")?).ok()?,
                memory_bytes: value("memory_bytes")?.parse().ok()?,
            })
        } else {
            None
        }
    }
}

/// Why an agent cannot have its share.
#[derive(Debug, thiserror::Error)]
pub enum PartError {
    /// Another agent has the whole machine, or this one wants it while others run.
    #[error(
        "agent {other} or its tasks run on this machine, and {reason}; give each agent a share \
         with --share CPUS,MEMORY or --cpus SET --memory N"
    )]
    NotAlone {
        /// The other agent.
        other: String,
        /// Which of the two wants all.
        reason: &'static str,
    },
    /// The agent's name is not a valid file name.
    #[error("the agent name {agent:?} is not a valid file name; choose another --name")]
    Name {
        /// The name.
        agent: String,
    },
    /// The same name twice.
    #[error("an agent named {agent} already runs on this machine; choose another --name")]
    SameName {
        /// The name.
        agent: String,
    },
    /// Two CPU sets overlap.
    #[error("cpus {cpus} were already given to agent {other}; choose others")]
    Overlap {
        /// The overlap.
        cpus: String,
        /// The other agent.
        other: String,
    },
    /// The sum is above the machine.
    #[error(
        "the agents on this machine would have {requested} {kind}, but it has only {machine} and \
         other agents use {others}; ask for at most {left}"
    )]
    Above {
        /// "milli-CPUs" or "bytes of memory".
        kind: &'static str,
        /// All parts together.
        requested: u64,
        /// The machine's total.
        machine: u64,
        /// Given to others.
        others: u64,
        /// The amount that is still available.
        left: u64,
    },
    /// The share is too small or names CPUs that are not online.
    #[error("{what}; a share needs at least 10m CPU and 64 MiB, and the online CPUs are {online}")]
    Invalid {
        /// What is wrong.
        what: String,
        /// The CPUs there are.
        online: String,
    },
    /// The registry cannot be used.
    #[error("cannot {what} {path}: {source}; give another directory with --run-dir")]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
}

/// Holds an agent's share. Dropping it releases the share once the agent's tasks have ended. The
/// next agent to claim a share deletes the file.
#[derive(Debug)]
pub struct PartClaim {
    _file: File,
}

/// Whether tasks of an agent run, by its name.
pub type HasTasks<'a> = &'a dyn Fn(&str) -> bool;

/// The per-boot directory that this user's agents share: `/run/mete` for root, else below
/// `XDG_RUNTIME_DIR`, else in `/tmp`.
#[must_use]
pub fn runtime_directory() -> PathBuf {
    let uid = rustix::process::geteuid().as_raw();
    if uid == 0 {
        return PathBuf::from("/run/mete");
    }
    match std::env::var_os("XDG_RUNTIME_DIR").filter(|path| !path.is_empty()) {
        Some(path) => PathBuf::from(path).join("mete"),
        None => PathBuf::from(format!("/tmp/mete-{uid}")),
    }
}

/// Where one agent keeps the records of its runs below a [`runtime_directory`], apart from the
/// parts.
#[must_use]
pub fn run_directory(runtime_directory: &Path, agent: &str) -> PathBuf {
    runtime_directory.join("agents").join(agent)
}

/// Like [`run_directory`], but uses `/dev/shm` if the runtime directory is on a disk, as in many
/// containers.
///
/// Each run creates and deletes half a dozen small files there, which on ext4 took longer than the
/// rest of a start. A directory that an earlier agent process has used is always kept.
#[must_use]
pub fn run_directory_in_memory(runtime_directory: &Path, agent: &str) -> PathBuf {
    let default = run_directory(runtime_directory, agent);
    let used = std::fs::read_dir(&default).is_ok_and(|mut entries| entries.next().is_some());
    if used || is_in_memory(runtime_directory) {
        return default;
    }
    private_memory().map_or(default, |private| run_directory(&private, agent))
}

/// The run directories, as of [`run_directory`], that are below a runtime directory.
///
/// # Errors
/// The directory exists but cannot be read.
pub fn run_directories(runtime_directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(runtime_directory.join("agents")) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.push(entry.path());
        }
    }
    Ok(found)
}

const SHARED_MEMORY: &str = "/dev/shm";

/// A tmpfs directory that is private to this user, if the host has one.
pub(super) fn private_memory() -> Option<PathBuf> {
    let shared = Path::new(SHARED_MEMORY);
    let uid = rustix::process::geteuid().as_raw();
    let private = shared.join(format!("mete-{uid}"));
    (is_in_memory(shared) && private_directory(&private).is_ok()).then_some(private)
}

/// Whether `path`, or the nearest directory above it that exists, is on a tmpfs.
#[must_use]
pub fn is_in_memory(path: &Path) -> bool {
    /// As in statfs(2).
    const TMPFS: u64 = 0x0102_1994;
    let existing = path.ancestors().find(|above| above.is_dir());
    existing
        .and_then(|above| rustix::fs::statfs(above).ok())
        .is_some_and(|found| u64::try_from(found.f_type) == Ok(TMPFS))
}

fn io<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> PartError + 'a {
    move |source| PartError::Io {
        what,
        path: path.to_owned(),
        source,
    }
}

/// Claims `part` of the machine for `agent`.
///
/// # Errors
/// The share is too small, is not on this machine, or overlaps another agent's.
pub fn claim(
    directory: &Path,
    agent: &str,
    part: &Part,
    machine: &Inventory,
    has_tasks: HasTasks<'_>,
) -> Result<PartClaim, PartError> {
    check(agent, part, machine)?;
    let parts = directory.join("parts");
    private_directory(directory).map_err(io("use", directory))?;
    private_directory(&parts).map_err(io("use", &parts))?;
    let order = directory.join(LOCK_FILE);
    let gate = open(&order).map_err(io("open", &order))?;
    let left_over = fits(&gate, directory, (agent, part), machine, has_tasks)?;
    for path in &left_over {
        std::fs::remove_file(path).map_err(io("remove", path))?;
    }
    let path = parts.join(agent);
    let mut file = open(&path).map_err(io("open", &path))?;
    flock(&file, FlockOperation::NonBlockingLockExclusive)
        .map_err(|errno| io("lock", &path)(errno.into()))?;
    file.set_len(0)
        .and_then(|()| file.rewind())
        .and_then(|()| file.write_all(part.encode(agent).as_bytes()))
        .map_err(io("write", &path))?;
    Ok(PartClaim { _file: file })
}

/// Checks whether [`claim`] would succeed, without side effects.
///
/// # Errors
/// The same as for [`claim`].
pub fn check_claim(
    directory: &Path,
    agent: &str,
    part: &Part,
    machine: &Inventory,
    has_tasks: HasTasks<'_>,
) -> Result<(), PartError> {
    check(agent, part, machine)?;
    check_private(directory).map_err(io("use", directory))?;
    let order = directory.join(LOCK_FILE);
    match File::open(&order) {
        Ok(gate) => fits(&gate, directory, (agent, part), machine, has_tasks).map(drop),
        // No agent has run on this machine.
        Err(error) if error.kind() == ErrorKind::NotFound => compare(part, &[], machine),
        Err(error) => Err(io("open", &order)(error)),
    }
}

/// Checks a share against those of the other agents, and returns the stale files. Locks `gate`,
/// which excludes other agents until it is closed.
fn fits(
    gate: &File,
    directory: &Path,
    (agent, part): (&str, &Part),
    machine: &Inventory,
    has_tasks: HasTasks<'_>,
) -> Result<Vec<PathBuf>, PartError> {
    let (order, parts) = (directory.join(LOCK_FILE), directory.join("parts"));
    flock(gate, FlockOperation::LockExclusive).map_err(|errno| io("lock", &order)(errno.into()))?;
    let (mut others, mut left_over) = (Vec::new(), Vec::new());
    for entry in std::fs::read_dir(&parts).map_err(io("read", &parts))? {
        let entry = entry.map_err(io("read", &parts))?;
        let (path, name) = (entry.path(), entry.file_name());
        let name = name.to_string_lossy().into_owned();
        let has_live_tasks = name != agent && has_tasks(&name);
        match live_part(&path, has_live_tasks).map_err(io("read", &path))? {
            None => left_over.push(path),
            Some(_) if name == agent => return Err(PartError::SameName { agent: name }),
            Some(other) => others.push((name, other)),
        }
    }
    compare(part, &others, machine)?;
    Ok(left_over)
}

fn open(path: &Path) -> std::io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

/// The share in a file, or `None` if the file is unlocked and its agent has no tasks left.
fn live_part(path: &Path, has_live_tasks: bool) -> std::io::Result<Option<Part>> {
    let file = File::open(path)?;
    if !is_held(&file)? && !has_live_tasks {
        return Ok(None);
    }
    let mut text = String::new();
    (&file).take(100_000).read_to_string(&mut text)?;
    // Treat a newer, unreadable format as the whole machine.
    Ok(Some(Part::decode(&text).unwrap_or(Part::Whole)))
}

/// The checks that do not depend on other agents.
fn check(agent: &str, part: &Part, machine: &Inventory) -> Result<(), PartError> {
    if crate::cgroup::check_name(agent).is_err() {
        return Err(PartError::Name {
            agent: agent.to_owned(),
        });
    }
    let online: BTreeSet<u32> = machine.cores.iter().map(|core| core.cpu).collect();
    let invalid = |what: String| PartError::Invalid {
        what,
        online: format_list(&online),
    };
    match part {
        Part::Whole => return Ok(()),
        Part::Share { cpu_milli, .. } => {
            if *cpu_milli < MIN_CPU_MILLI {
                return Err(invalid(format!("a share of {cpu_milli}m CPU is too small")));
            }
        }
        Part::Set { cpus, .. } => {
            let offline: BTreeSet<u32> = cpus.difference(&online).copied().collect();
            if !offline.is_empty() {
                return Err(invalid(format!(
                    "cpus {} are not online",
                    format_list(&offline)
                )));
            }
            if cpus.is_empty() {
                return Err(invalid("the set of CPUs is empty".to_owned()));
            }
        }
    }
    let memory = part.memory_bytes(0);
    if memory < MIN_MEMORY_BYTES {
        return Err(invalid(format!(
            "a share of {memory} bytes of memory is too small"
        )));
    }
    Ok(())
}

fn compare(part: &Part, others: &[(String, Part)], machine: &Inventory) -> Result<(), PartError> {
    for (other, other_part) in others {
        if *other_part == Part::Whole || *part == Part::Whole {
            let reason = if *other_part == Part::Whole {
                "it offers the whole machine"
            } else {
                "this agent would offer the whole machine"
            };
            return Err(PartError::NotAlone {
                other: other.clone(),
                reason,
            });
        }
        if let (
            Part::Set { cpus, .. },
            Part::Set {
                cpus: other_part, ..
            },
        ) = (part, other_part)
        {
            let both: BTreeSet<u32> = cpus.intersection(other_part).copied().collect();
            if !both.is_empty() {
                let cpus = format_list(&both);
                return Err(PartError::Overlap {
                    cpus,
                    other: other.clone(),
                });
            }
        }
    }
    let cpus = u64::try_from(machine.cores.len())
        .unwrap_or(u64::MAX)
        .saturating_mul(1000);
    let memory = machine.memory.usable_bytes();
    let sum_of_others = |of: &dyn Fn(&Part) -> u64| {
        others
            .iter()
            .fold(0_u64, |sum, (_, part)| sum.saturating_add(of(part)))
    };
    for (kind, machine, own, others) in [
        (
            "milli-CPUs",
            cpus,
            part.cpu_milli(cpus),
            sum_of_others(&|part| part.cpu_milli(cpus)),
        ),
        (
            "bytes of memory",
            memory,
            part.memory_bytes(memory),
            sum_of_others(&|part| part.memory_bytes(memory)),
        ),
    ] {
        let requested = own.saturating_add(others);
        if requested > machine {
            let left = machine.saturating_sub(others);
            return Err(PartError::Above {
                kind,
                requested,
                machine,
                others,
                left,
            });
        }
    }
    Ok(())
}

//! The running steps of a job, as files in the run on its first node.
//!
//! Step N has a record `N.step` and a FIFO `N.fifo` that its helper reads signal numbers from. The
//! step runs as long as the FIFO has a reader, so even a killed helper frees its resources. The
//! length of the file `count` is the next id, and its lock serializes all access.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_proto::exec::STEPS;
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe;

use super::absence::Absence;
use super::now_ms;
use super::placement::{Demand, Node, Share};

const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StepInfo {
    /// Its number within the job, from 0.
    pub id: u32,
    /// The value of `--job-name`, or the program's name.
    pub name: String,
    /// Milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The number of tasks.
    pub tasks: u32,
    /// The names of its nodes.
    pub nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    info: StepInfo,
    reserved: Vec<Share>,
}

/// A step's resources, which are free again when `signals` is dropped.
pub(super) struct Reservation {
    pub id: u32,
    pub shares: Vec<Share>,
    pub signals: pipe::Receiver,
}

#[derive(Clone)]
pub(super) struct Registry(PathBuf);

impl Registry {
    pub(super) fn of_run() -> io::Result<Self> {
        let directory = std::env::var_os(STEPS)
            .filter(|it| !it.is_empty())
            .map(|path| Self(path.into()));
        directory.ok_or_else(|| io::Error::other("not inside a Slurm job"))
    }

    /// A path in the directory that is short enough for a socket, while the file is open.
    pub(super) fn short_path(&self, name: &str) -> io::Result<(File, PathBuf)> {
        let directory = File::open(&self.0)?;
        let path = format!("/proc/self/fd/{}/{name}", directory.as_raw_fd());
        Ok((directory, path.into()))
    }

    /// Takes an id for a step that reserves nothing.
    pub(super) fn next_id(&self) -> io::Result<u32> {
        take_id(&self.lock()?)
    }

    fn lock(&self) -> io::Result<File> {
        let file = File::options()
            .append(true)
            .create(true)
            .open(self.0.join("count"))?;
        file.lock()?;
        Ok(file)
    }

    /// Reads the records of running steps and removes the others. Needs the lock.
    fn running(&self) -> io::Result<Vec<Record>> {
        let mut records: Vec<Record> = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let path = entry?.path();
            if path.extension().is_none_or(|it| it != "step") {
                continue;
            }
            let fifo = path.with_extension("fifo");
            if writer(&fifo)?.is_some() {
                records.push(serde_json::from_slice(&fs::read(path)?)?);
            } else {
                fs::remove_file(path)?;
                drop(fs::remove_file(fifo));
            }
        }
        records.sort_by_key(|record| record.info.id);
        Ok(records)
    }

    /// `None` while other steps hold the resources.
    pub(super) fn reserve(
        &self,
        name: &str,
        demands: &[Demand],
        nodes: &[Node],
    ) -> io::Result<Option<Reservation>> {
        let count = self.lock()?;
        let used: Vec<Share> = self
            .running()?
            .into_iter()
            .flat_map(|it| it.reserved)
            .collect();
        let (mut shares, mut reserved, mut tasks) = (Vec::new(), Vec::new(), 0);
        for demand in demands {
            let Some(mut own) = demand.place(nodes, &used) else {
                return Ok(None);
            };
            own.iter_mut()
                .flat_map(|it| &mut it.ranks)
                .for_each(|rank| *rank += tasks);
            tasks += u32::try_from(demand.tasks).map_err(io::Error::other)?;
            reserved.extend(own.iter().filter(|_| !demand.overlap).cloned());
            shares.extend(own);
        }
        let id = take_id(&count)?;
        let own = shares.iter().filter_map(|share| nodes.get(share.node));
        let record = Record {
            info: StepInfo {
                id,
                name: name.to_owned(),
                started_ms: now_ms(),
                tasks,
                nodes: own.map(|node| node.name.clone()).collect(),
            },
            reserved,
        };
        fs::write(
            self.0.join(format!("{id}.step")),
            serde_json::to_vec(&record)?,
        )?;
        let signals = reader(&self.fifo(id))?;
        Ok(Some(Reservation {
            id,
            shares,
            signals,
        }))
    }

    fn fifo(&self, id: u32) -> PathBuf {
        self.0.join(format!("{id}.fifo"))
    }

    pub(super) fn list(&self) -> io::Result<Vec<StepInfo>> {
        let _lock = self.lock()?;
        Ok(self.running()?.into_iter().map(|it| it.info).collect())
    }

    /// Returns whether the step still ran.
    pub(super) fn signal(&self, id: u32, signal: u8) -> bool {
        let fifo = writer(&self.fifo(id)).ok().flatten();
        fifo.is_some_and(|mut fifo| fifo.write_all(&[signal]).is_ok())
    }

    /// Marks the client of an interactive job as connected, until the result is dropped.
    pub(super) fn hold(&self) -> io::Result<pipe::Receiver> {
        reader(&self.0.join("client"))
    }

    pub(super) fn release(&self, code: u8) -> io::Result<()> {
        fs::write(self.0.join("released"), [code])
    }

    /// Blocks until [`Registry::release`], and returns its exit code.
    pub(super) fn wait_for_release(&self) -> io::Result<u8> {
        let mut absence = Absence::begin();
        loop {
            if let Ok(&[code]) = fs::read(self.0.join("released")).as_deref() {
                return Ok(code);
            }
            if writer(&self.0.join("client"))?.is_some() {
                absence = Absence::begin();
            } else if absence.is_too_long() {
                return Err(io::Error::other(
                    "the job's salloc or srun has disconnected",
                ));
            }
            std::thread::sleep(RELEASE_POLL_INTERVAL);
        }
    }
}

fn take_id(count: &File) -> io::Result<u32> {
    let id = u32::try_from(count.metadata()?.len()).map_err(io::Error::other)?;
    count.set_len(u64::from(id) + 1)?;
    Ok(id)
}

fn reader(fifo: &Path) -> io::Result<pipe::Receiver> {
    match mkfifoat(CWD, fifo, Mode::RUSR | Mode::WUSR) {
        Ok(()) | Err(Errno::EXIST) => pipe::OpenOptions::new()
            .read_write(true)
            .open_receiver(fifo),
        Err(error) => Err(error.into()),
    }
}

/// `None` if the FIFO has no reader.
fn writer(fifo: &Path) -> io::Result<Option<File>> {
    match rustix::fs::open(
        fifo,
        OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        Ok(fd) => Ok(Some(fd.into())),
        Err(Errno::NXIO | Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

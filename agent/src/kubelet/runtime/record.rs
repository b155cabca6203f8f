//! The record of a pod's run: one file in the run directory, valid for one boot.

use std::io;
use std::path::PathBuf;

use mete_common::fs;
use mete_model::container::Restart;
use mete_proto::internal::v1::{CheckpointRun, ShimHeld};
use mete_proto::types::v1::Stalls;
use prost::Message;

use crate::cgroup::{Limits, PodGrant};
use crate::checkpoint::records::read_description;
use crate::cpu_list::{format_list, parse_list};
use crate::private_dir::private_directory;
use crate::runtime::records::{limits_from_wire, limits_to_wire};
use crate::runtime::{Launch, RunName, cores};

#[derive(Clone, Message)]
pub(super) struct Record {
    /// [`Launch::reference`].
    #[prost(bytes = "vec", tag = "1")]
    pub(super) reference: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(super) uid: String,
    #[prost(message, required, tag = "3")]
    limits: ShimHeld,
    /// CPU lists by container name.
    #[prost(btree_map = "string, string", tag = "4")]
    cores: std::collections::BTreeMap<String, String>,
    /// 0 while the run waits for its gang.
    #[prost(uint64, tag = "5")]
    pub(super) started_ms: u64,
    /// The pod has had a cgroup.
    #[prost(bool, tag = "6")]
    pub(super) was_seen: bool,
    /// The pod's CPU time before the run began.
    #[prost(uint64, tag = "7")]
    pub(super) earlier_cpu_ns: u64,
    #[prost(uint64, tag = "8")]
    pub(super) cpu_ns: u64,
    #[prost(uint64, tag = "9")]
    pub(super) memory_peak_bytes: u64,
    /// The containers that decide the pod's result, which sidecars do not.
    #[prost(string, repeated, tag = "10")]
    pub(super) containers: Vec<String>,
    #[prost(message, optional, tag = "11")]
    pub(super) stalls: Option<Stalls>,
    /// The pod's stall times before the run began.
    #[prost(message, optional, tag = "12")]
    pub(super) earlier_stalls: Option<Stalls>,
}

/// The kubelet's UID of a launch's pod; `None` if it cannot be part of a cgroup's name.
pub(super) fn pod_uid(launch: &Launch) -> Option<String> {
    let start = read_description(CheckpointRun::decode(&*launch.reference).ok()?).ok()?;
    let pod = &start.spec.pod;
    let uid = pod.uid.as_deref().unwrap_or(start.key.run.task.as_str());
    crate::cgroup::check_name(uid)
        .is_ok()
        .then(|| uid.to_owned())
}

impl Record {
    /// This record with the size of `launch`. Containers keep their cores where possible.
    pub(super) fn sized(&self, launch: &Launch) -> Result<Self, String> {
        let group = launch.containers.clone().unwrap_or_default();
        let cpu = launch.limits.cpu_milli;
        let divided = cores::divide(&launch.cores, cpu, &group, &self.grant().cores)?;
        let limits = Limits {
            also_shares: cores::also_shares(&launch.cores, cpu, &group),
            cores: launch.cores.clone(),
            ..launch.limits.clone()
        };
        let init = group.init.iter().filter(|it| it.restart != Restart::Always);
        Ok(Self {
            containers: Vec::from_iter(init.chain(&group.containers).map(|it| it.name.clone())),
            reference: launch.reference.clone(),
            uid: pod_uid(launch).ok_or("the pod's UID is not valid")?,
            limits: limits_to_wire(&limits),
            cores: divided
                .into_iter()
                .map(|(name, cores)| (name, format_list(&cores)))
                .collect(),
            ..*self
        })
    }

    pub(super) fn is_pinned(&self) -> bool {
        !self.limits.cores.is_empty()
    }

    pub(super) fn grant(&self) -> PodGrant {
        let cores = self
            .cores
            .iter()
            .map(|(name, list)| (name.clone(), parse_list(list).unwrap_or_default()));
        PodGrant {
            uid: self.uid.clone(),
            limits: limits_from_wire(&self.limits),
            cores: cores.collect(),
        }
    }
}

/// The files, which hold the boot id followed by the [`Record`].
#[derive(Debug)]
pub(super) struct Records {
    pub(super) directory: PathBuf,
    pub(super) boot_id: String,
}

impl Records {
    fn path(&self, run: &RunName) -> PathBuf {
        self.directory.join(format!("{run}.pod"))
    }

    pub(super) fn write(&self, run: &RunName, record: &Record) -> io::Result<()> {
        private_directory(&self.directory)?;
        let bytes = [self.boot_id.as_bytes(), &record.encode_to_vec()].concat();
        fs::replace(&self.path(run), &bytes, 0o600, fs::Sync::No)
    }

    pub(super) fn remove(&self, run: &RunName) {
        let _never_written = std::fs::remove_file(self.path(run));
    }

    /// Reads the records of this boot, and removes all other files.
    pub(super) fn read_all(&self) -> io::Result<Vec<(RunName, Record)>> {
        let mut found = Vec::new();
        if !self.directory.exists() {
            return Ok(found);
        }
        for entry in std::fs::read_dir(&self.directory)? {
            let path = entry?.path();
            let read = || {
                let run = RunName::parse(path.file_name()?.to_str()?.strip_suffix(".pod")?)?;
                let bytes = std::fs::read(&path).ok()?;
                Some((
                    run,
                    Record::decode(bytes.strip_prefix(self.boot_id.as_bytes())?).ok()?,
                ))
            };
            match read() {
                Some(record) => found.push(record),
                None => drop(std::fs::remove_file(&path)),
            }
        }
        Ok(found)
    }
}

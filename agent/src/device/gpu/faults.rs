//! Adds to the driver's state the faults that it reports only once, and keeps them across restarts of
//! the agent.
//!
//! A fatal Xid lasts until a reboot or `mete agent clear-gpu`. If the driver's state has confirmed it, it
//! also ends with that state, as after a reset.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::last_scan::LastScan;
use super::xid::{CONTAINED_ERROR, UNCONTAINED_ERRORS, Xid, is_fatal};
use super::{Gpu, Selection, Vendor};
use crate::boot_file::BootFile;

const FILE: &str = "gpu-faults";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// The first fatal Xid.
    xid: Option<u64>,
    /// The driver's state has shown a fault since.
    is_confirmed: bool,
    /// The uncorrectable memory errors that were contained or cleared.
    accepted_errors: u64,
    /// The GPU is lost, and the agent is to forget it.
    is_removed: bool,
}

impl Record {
    /// The fault of a GPU whose own `fault` is the driver's state.
    fn judge(&mut self, gpu: &Gpu) -> Option<String> {
        self.accepted_errors = self.accepted_errors.min(gpu.memory_errors);
        let has_errors = gpu.memory_errors > self.accepted_errors;
        let errors = has_errors.then(|| "uncorrectable memory errors".to_owned());
        let state = gpu.fault.clone().or(errors);
        self.xid.take_if(|_| self.is_confirmed && state.is_none());
        self.is_confirmed = self.xid.is_some() && state.is_some();
        self.xid.map(|code| format!("Xid {code}")).or(state)
    }

    fn is_corrupt(&self, gpu: &Gpu) -> bool {
        gpu.memory_errors > self.accepted_errors
            || self.xid.is_some_and(|it| UNCONTAINED_ERRORS.contains(&it))
    }
}

pub(super) struct Faults {
    settings: Selection,
    directory: PathBuf,
    boot_id: String,
    /// Whether changes are saved. A check leaves the files to the agent.
    saves: bool,
    file: BootFile,
    /// By UUID.
    records: BTreeMap<String, Record>,
    scan: LastScan,
    judged: Vec<Gpu>,
}

fn parse(file: &BootFile) -> BTreeMap<String, Record> {
    let lines = file.lines().iter();
    lines
        .filter_map(|it| serde_json::from_str(it).ok())
        .collect()
}

impl Faults {
    pub(super) fn load(settings: Selection, directory: &Path, boot_id: &str, saves: bool) -> Self {
        let file = BootFile::read(directory, FILE, boot_id);
        let mut faults = Self {
            settings,
            directory: directory.to_owned(),
            boot_id: boot_id.to_owned(),
            saves,
            records: parse(&file),
            file,
            scan: LastScan::load(directory, boot_id),
            judged: Vec::new(),
        };
        faults.judge();
        faults
    }

    /// The GPUs of the last scan, with all their faults.
    pub(super) fn gpus(&self) -> &[Gpu] {
        &self.judged
    }

    /// Takes in a new scan of one vendor's GPUs, if there is one, and the events up to it.
    pub(super) fn update(&mut self, scan: Option<(Vendor, Vec<Gpu>)>, xids: &BTreeSet<Xid>) {
        let on_disk = self.read();
        if on_disk.lines() != self.file.lines() {
            // An operator has cleared a fault.
            (self.records, self.file) = (parse(&on_disk), on_disk);
        }
        if let Some((vendor, gpus)) = scan {
            self.scan.set(vendor, gpus);
        }
        for xid in xids {
            self.record(xid);
        }
        self.judge();
        if self.saves {
            self.scan.save();
            self.records.retain(|_, it| !it.is_removed);
            self.file.set(self.lines());
        }
    }

    /// Forgets the past errors of these GPUs, and those that are lost. Returns `false` if that could not be saved.
    pub(super) fn clear(&mut self, is_named: impl Fn(&Gpu) -> bool) -> bool {
        for gpu in self.scan.gpus().iter().filter(|it| is_named(it)) {
            let record = Record {
                accepted_errors: gpu.memory_errors,
                is_removed: gpu.is_lost,
                ..Record::default()
            };
            self.records.insert(gpu.uuid.clone(), record);
        }
        self.judge();
        self.file.set(self.lines());
        self.read().lines() == self.lines()
    }

    fn read(&self) -> BootFile {
        BootFile::read(&self.directory, FILE, &self.boot_id)
    }

    fn lines(&self) -> Vec<String> {
        let records = self.records.iter().filter(|it| *it.1 != Record::default());
        Vec::from_iter(records.filter_map(|it| serde_json::to_string(&it).ok()))
    }

    fn record(&mut self, xid: &Xid) {
        let (gpus, is_fatal) = (self.scan.gpus(), is_fatal(xid.code, &self.settings));
        tracing::warn!(
            gpu = xid.gpu,
            xid = xid.code,
            is_fatal,
            "the driver reports an Xid error"
        );
        let named = gpus.iter().filter(|it| xid.names(it));
        let mut affected = Vec::from_iter(named.map(|it| &it.uuid));
        if xid.code == CONTAINED_ERROR || is_fatal && !affected.is_empty() {
            let whole = gpus.iter().find(|it| it.uuid == xid.gpu);
            let record = self.records.entry(xid.gpu.clone()).or_default();
            record.accepted_errors = whole.map_or(0, |it| it.memory_errors);
        }
        if affected.is_empty() {
            affected.push(&xid.gpu);
        }
        for uuid in affected.into_iter().filter(|_| is_fatal) {
            let record = self.records.entry(uuid.clone()).or_default();
            record.xid.get_or_insert(xid.code);
        }
    }

    /// A scan lists the MIG instances after their GPUs.
    fn judge(&mut self) {
        for (uuid, _) in self.records.iter().filter(|it| it.1.is_removed) {
            self.scan.forget(uuid);
        }
        self.judged.clear();
        for gpu in self.scan.gpus() {
            let record = self.records.entry(gpu.uuid.clone()).or_default();
            let own = record.judge(gpu);
            let parent = (self.judged.iter()).find(|it| gpu.parent.as_ref() == Some(&it.uuid));
            self.judged.push(Gpu {
                fault: parent.and_then(|it| it.fault.clone()).or(own),
                is_corrupt: parent.is_some_and(|it| it.is_corrupt) || record.is_corrupt(gpu),
                ..gpu.clone()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A GPU and its two MIG instances.
    fn scan(memory_errors: u64) -> Option<(Vendor, Vec<Gpu>)> {
        let instance = |id: u32| Gpu {
            uuid: format!("MIG-{id}"),
            parent: Some("GPU-0".to_owned()),
            instance: Some((id, 0)),
            ..Gpu::default()
        };
        let whole = Gpu {
            uuid: "GPU-0".to_owned(),
            memory_errors,
            ..Gpu::default()
        };
        Some((Vendor::Nvidia, vec![whole, instance(1), instance(2)]))
    }

    fn xid(code: u64, instance: Option<u32>) -> BTreeSet<Xid> {
        let (gpu, instance) = ("GPU-0".to_owned(), (instance, None));
        [Xid {
            gpu,
            code,
            instance,
        }]
        .into()
    }

    fn failed(faults: &Faults) -> Vec<bool> {
        faults.gpus().iter().map(|it| it.fault.is_some()).collect()
    }

    fn load(directory: &tempfile::TempDir, boot_id: &str) -> Faults {
        let directory = directory.path().join("state");
        std::fs::create_dir_all(&directory).expect("a directory");
        Faults::load(Selection::default(), &directory, boot_id, true)
    }

    #[test]
    fn contained_errors_spare_the_rest() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut faults = load(&directory, "a");
        faults.update(scan(1), &xid(94, None));
        assert_eq!(failed(&faults), [false; 3]);
        faults.update(scan(2), &xid(48, Some(2)));
        assert_eq!(failed(&faults), [false, false, true]);
        faults.update(scan(3), &BTreeSet::new());
        assert_eq!(failed(&faults), [true; 3]);
    }

    #[test]
    fn missing_gpu_outlasts_reboot_until_forgotten() {
        let cards = |cards: &[(&str, &str)]| {
            let card = |(uuid, pci): &(&str, &str)| Gpu {
                uuid: (*uuid).to_owned(),
                pci: (*pci).to_owned(),
                ..Gpu::default()
            };
            Some((Vendor::Nvidia, cards.iter().map(card).collect()))
        };
        let lost = |faults: &Faults| {
            let lost = faults.gpus().iter().filter(|it| it.fault.is_some());
            Vec::from_iter(lost.map(|it| it.uuid.clone()))
        };
        let (directory, none) = (tempfile::tempdir().expect("a directory"), BTreeSet::new());
        load(&directory, "1").update(cards(&[("old", "9"), ("older", "8")]), &none);
        let mut replaced = load(&directory, "2");
        replaced.update(cards(&[("a", "1"), ("b", "2")]), &none);
        assert_eq!(failed(&replaced), [false; 2]);

        let mut agent = load(&directory, "3");
        for _ in 0..2 {
            agent.update(cards(&[("b", "1")]), &none);
            assert_eq!(lost(&agent), ["a"]);
        }
        assert!(load(&directory, "3").clear(|it| it.uuid == "a"));
        agent.update(cards(&[("b", "1")]), &none);
        assert_eq!(failed(&agent), [false]);
    }

    #[test]
    fn xid_ends_with_reset_or_reboot() {
        for (errors, boot_id, is_failed) in [(0, "a", true), (1, "a", false), (0, "b", false)] {
            let directory = tempfile::tempdir().expect("a directory");
            load(&directory, "a").update(scan(errors), &xid(95, None));
            let mut faults = load(&directory, boot_id);
            faults.update(scan(0), &BTreeSet::new());
            assert_eq!(failed(&faults), [is_failed; 3]);
        }
    }
}

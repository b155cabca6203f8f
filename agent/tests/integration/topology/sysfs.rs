//! Tests discovery on unusual and incomplete sysfs trees.

use std::path::{Path, PathBuf};

use mete_model::topology::CoreKind;
use mete_model::{Align, Inventory, Level, Shape, fit_on};

use super::{Machine, TWO_SOCKETS, topology};

fn files_below(path: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .flat_map(|entry| files_below(&entry.path()))
            .collect(),
        Err(_) => vec![path.to_owned()],
    }
}

impl Machine {
    /// Removes the files whose path in sysfs contains one of these parts.
    fn without(self, parts: &[&str]) -> Self {
        let sysfs = self.roots().sysfs;
        for file in files_below(&sysfs) {
            let name = file
                .strip_prefix(&sysfs)
                .expect("in sysfs")
                .to_string_lossy();
            if parts.iter().any(|part| name.contains(part)) {
                std::fs::remove_file(&file).expect("writable");
            }
        }
        self
    }

    /// Writes one word to this file of each CPU.
    fn set_per_cpu(&self, file: &str, words: &str) {
        for (cpu, word) in words.split(' ').enumerate() {
            let path = self
                .roots()
                .sysfs
                .join(format!("devices/system/cpu/cpu{cpu}/{file}"));
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
            std::fs::write(path, word).expect("writable");
        }
    }
}

/// The levels at which a required alignment is refused. A preference must always fit.
pub(super) fn refused_levels(inventory: &Inventory) -> String {
    let fit = |level, required| {
        let mut shape = Shape::default();
        shape.layout.align = Some(Align { level, required });
        fit_on(&shape, &inventory.total, Some(topology(inventory)))
    };
    let refused = Level::ALL.into_iter().filter_map(|level| {
        fit(level, false).expect("only a preference");
        let reason = fit(level, true).err()?.to_string();
        assert!(
            reason.ends_with(&format!("{level} topology is unknown")),
            "{reason}"
        );
        Some(level.word())
    });
    refused.collect::<Vec<_>>().join(" ")
}

#[test]
fn ignores_text_after_nul() {
    let machine = Machine::new("sockets 2\ncores 2x2\npages 2MiB 8\nisolated 3");
    let expected = machine.discover();
    for file in files_below(machine.0.path()) {
        let mut bytes = std::fs::read(&file).expect("readable");
        bytes.extend(b"\0\xff7\n");
        std::fs::write(file, bytes).expect("writable");
    }
    assert_eq!(machine.discover(), expected);
}

#[test]
fn falls_back_to_masks_and_directories() {
    let machine = Machine::new("sockets 2\ncaches 2\ncores 5x2\nids 0,8\noffline 3\npages 2MiB 8");
    let expected = machine.discover();
    let machine = machine.without(&["list", "cpu/online", "node/online"]);
    assert_eq!(machine.discover(), expected);
    let polled = mete_agent::discover::Fingerprint::read(&machine.roots());
    assert_eq!(polled, expected.fingerprint());
}

#[test]
fn groups_sockets_without_ids() {
    let machine = Machine::new("sockets 2\ncores 2x1");
    machine.set_per_cpu("topology/physical_package_id", "-1 -1 -1 -1");
    let sockets = machine
        .discover()
        .cores
        .into_iter()
        .map(|core| core.package);
    assert_eq!(Vec::from_iter(sockets), [0, 0, 2, 2]);
}

#[test]
fn refuses_alignment_to_unknown_levels() {
    for (description, missing, refused) in [
        (TWO_SOCKETS, &[][..], ""),
        ("nodes 0\ncores 2x2", &[], ""),
        ("nodes 0\nsockets 2", &[], "numa"),
        (TWO_SOCKETS, &["cache/"], "cache"),
        (TWO_SOCKETS, &["topology/"], "socket"),
        (TWO_SOCKETS, &["node1/cpu"], "core cache numa socket"),
    ] {
        let inventory = Machine::new(description).without(missing).offered();
        assert_eq!(
            refused_levels(&inventory),
            refused,
            "{description} without {missing:?}"
        );
    }
}

#[test]
fn distinguishes_big_and_little_cores() {
    let (capacity, midr) = ("cpu_capacity", "regs/identification/midr_el1");
    let (base, max) = ("cpufreq/base_frequency", "cpufreq/cpuinfo_max_freq");
    let one_design = (midr, "0x410fd0c0 0x410fd0c0 0x413fd0c1 0x413fd0c1");
    let two_designs = (midr, "0x410fd0b0 0x410fd0b0 0x410fd440 0x410fd440");
    for (files, expected) in [
        (&[(capacity, "400 1024 410 870")][..], "EPEP"),
        (&[(capacity, "800 800 1024 1024"), one_design], "...."),
        (&[(capacity, "950 990 1000 1024"), two_designs], "EEPP"),
        (
            &[
                (capacity, "1024 1024 1024 1024"),
                (base, "2100 2100 1500 1500"),
            ],
            "PPEE",
        ),
        (&[(max, "5100 4900 3300 3300")], "PPEE"),
        (&[(max, "5100 4900 4900 4700")], "...."),
        (&[(max, "5100 3300")], "...."),
        (&[(max, "0 3300 3300 3300")], "...."),
    ] {
        let machine = Machine::new("cores 4x1");
        for (file, words) in files {
            machine.set_per_cpu(file, words);
        }
        let kinds = machine
            .discover()
            .cores
            .into_iter()
            .map(|core| match core.kind {
                CoreKind::Plain => '.',
                CoreKind::Performance => 'P',
                CoreKind::Efficient => 'E',
            });
        assert_eq!(String::from_iter(kinds), expected, "{files:?}");
    }
}

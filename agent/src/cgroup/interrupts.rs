//! Moves device interrupts off exclusive cores through `/proc/irq/*/smp_affinity_list`.
//!
//! The original affinity is saved, so that it can be restored when the cores are released, even by
//! a restarted agent. Interrupts that their driver pins to a core are left alone and counted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::boot_file::BootFile;
use crate::cpu_list::{format_list, parse_list};

const NAME: &str = "interrupts";
const FILE: &str = "smp_affinity_list";

type Cpus = BTreeSet<u32>;

#[derive(Debug, PartialEq, Eq)]
struct Moved {
    before: Cpus,
    now: Cpus,
}

/// The IRQ affinities that the agent manages.
#[derive(Debug)]
pub struct Interrupts {
    directory: PathBuf,
    /// If false, only restores the interrupts that an earlier agent moved.
    is_enabled: bool,
    /// By IRQ number.
    moved: BTreeMap<u32, Moved>,
    /// Interrupts that the kernel refused to move off the current `cores`.
    bound: BTreeSet<u32>,
    cores: Cpus,
    saved: BootFile,
}

impl Interrupts {
    /// Loads the changes that an earlier agent process made in this boot. Moves nothing yet.
    #[must_use]
    pub fn of(procfs: &Path, runs: &Path, boot_id: &str, is_enabled: bool) -> Self {
        let saved = BootFile::read(runs, NAME, boot_id);
        let moved = |line: &String| {
            let mut words = line.split(' ');
            let number = words.next()?.parse().ok()?;
            let mut cpus = || parse_list(words.next()?).ok();
            let (before, now) = (cpus()?, cpus()?);
            Some((number, Moved { before, now }))
        };
        Self {
            directory: procfs.join("irq"),
            is_enabled,
            moved: saved.lines().iter().filter_map(moved).collect(),
            bound: BTreeSet::new(),
            cores: Cpus::new(),
            saved,
        }
    }

    /// Moves interrupts off `cores`, onto the rest of `all` if need be.
    pub(super) fn avoid(&mut self, cores: Cpus, all: &Cpus) {
        let cores = if self.is_enabled { cores } else { Cpus::new() };
        if cores.is_empty() && self.moved.is_empty() {
            return;
        }
        let has_changed = cores != self.cores;
        if has_changed {
            self.bound.clear();
            self.cores = cores;
        }
        let numbers = self.numbers();
        for number in &numbers {
            self.update_affinity(*number, all);
        }
        self.moved.retain(|number, _| numbers.contains(number));
        let lines = self.moved.iter().map(|(number, Moved { before, now })| {
            format!("{number} {} {}", format_list(before), format_list(now))
        });
        self.saved.set(lines.collect());
        if has_changed && !self.bound.is_empty() {
            tracing::info!(
                cores = %format_list(&self.cores),
                bound = self.bound.len(),
                "some interrupts stay on exclusive cores because their drivers pin them"
            );
        }
    }

    fn numbers(&self) -> BTreeSet<u32> {
        let entries = std::fs::read_dir(&self.directory).into_iter().flatten();
        let names = entries.flatten().map(|entry| entry.file_name());
        names
            .filter_map(|name| name.to_str()?.parse().ok())
            .collect()
    }

    fn update_affinity(&mut self, number: u32, all: &Cpus) {
        let file = self.directory.join(number.to_string()).join(FILE);
        let current = std::fs::read_to_string(&file).ok();
        let current = current.and_then(|text| parse_list(&text).ok());
        let Some(current) = current.filter(|_| !self.bound.contains(&number)) else {
            return;
        };
        let moved = self.moved.remove(&number);
        // If another program changed the affinity meanwhile, that is the value to restore.
        let before = match moved {
            Some(moved) if moved.now == current => moved.before,
            Some(_) | None => current.clone(),
        };
        let left = |of: &Cpus| of.difference(&self.cores).copied().collect::<Cpus>();
        let mut now = left(&before);
        if now.is_empty() {
            now = left(all);
        }
        if now.is_empty() {
            return;
        }
        if now != current && std::fs::write(&file, format_list(&now)).is_err() {
            self.bound.insert(number);
            return;
        }
        if now != before {
            self.moved.insert(number, Moved { before, now });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Host(tempfile::TempDir);

    impl Host {
        fn new(interrupts: &[(u32, &str)]) -> Self {
            let host = Self(tempfile::tempdir().expect("a directory"));
            for (number, cpus) in interrupts {
                let directory = host.0.path().join("irq").join(number.to_string());
                std::fs::create_dir_all(&directory).expect("room");
                std::fs::write(directory.join(FILE), format!("{cpus}\n")).expect("room");
            }
            host
        }

        fn agent(&self, is_enabled: bool) -> Interrupts {
            let at = self.0.path();
            Interrupts::of(at, &at.join("runs"), "b1", is_enabled)
        }

        fn file(&self, number: u32) -> PathBuf {
            self.0.path().join(format!("irq/{number}/{FILE}"))
        }

        fn affinities(&self) -> Vec<String> {
            let read = |number| std::fs::read_to_string(self.file(number)).expect("there");
            [24, 25, 26]
                .map(|number| read(number).trim().to_owned())
                .into()
        }
    }

    #[test]
    fn interrupts_avoid_exclusive_cores() {
        let host = Host::new(&[(24, "0-3"), (25, "2"), (26, "0")]);
        let all: Cpus = (0..4).collect();
        let mut first = host.agent(true);
        first.avoid(Cpus::new(), &all);
        assert_eq!(host.affinities(), ["0-3", "2", "0"], "nobody has a core");
        first.avoid([2, 3].into(), &all);
        assert_eq!(host.affinities(), ["0-1", "0-1", "0"]);
        first.avoid([3].into(), &all);
        assert_eq!(host.affinities(), ["0-2", "2", "0"]);
        first.avoid([2, 3].into(), &all);

        // Another program rebalances the interrupts, and the agent restarts.
        std::fs::write(host.file(26), "1-2").expect("there");
        let mut second = host.agent(true);
        second.avoid([2, 3].into(), &all);
        assert_eq!(host.affinities(), ["0-1", "0-1", "1"]);
        // With the feature off, an agent restores what its predecessor moved.
        host.agent(false).avoid([2, 3].into(), &all);
        assert_eq!(host.affinities(), ["0-3", "2", "1-2"]);
    }

    #[test]
    fn unmovable_interrupts_stay() {
        let host = Host::new(&[(24, "0"), (25, "1"), (26, "nonsense")]);
        let all: Cpus = [0].into();
        let mut agent = host.agent(true);
        agent.avoid([0].into(), &all);
        assert_eq!(
            host.affinities(),
            ["0", "1", "nonsense"],
            "nothing would be left"
        );
    }
}

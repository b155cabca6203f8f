//! Repairs drift: compares the desired limits with the kernel's files and rewrites those that
//! differ.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::book::Book;
use super::{Difference, IsolateError, Isolation, Leaf, V1, cpuset, numa};
use crate::discover::cpu::parse_list;

/// The result of one reconciliation.
#[derive(Debug, Default)]
pub struct Reconciled {
    /// The differences that were repaired.
    pub repaired: Vec<Difference>,
    /// What could not be repaired.
    pub refused: Vec<IsolateError>,
    /// Task cgroups that belong to no known run. They are left alone and keep their cores.
    pub strangers: Vec<PathBuf>,
}

/// Grants that cannot be enforced, by the name of the task cgroup: `GROUP/RUN`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// Pinned runs whose cores are offline while every other CPU is exclusive.
    pub without_cpu: Vec<String>,
    /// Runs that may allocate beyond the NUMA nodes of their grant, with the nodes they may use.
    pub widened: BTreeMap<String, BTreeSet<u32>>,
}

impl Reconciled {
    fn add(&mut self, held: Result<Vec<Difference>, IsolateError>) {
        match held {
            Ok(found) => self.repaired.extend(found),
            // A run that ends meanwhile.
            Err(error) if error.is_missing() => {}
            Err(error) => self.refused.push(error),
        }
    }
}

impl Isolation {
    /// Compares every task cgroup with its desired limits and writes what differs.
    pub fn reconcile(&self) -> Reconciled {
        let mut done = Reconciled::default();
        if let Some(v1) = &self.v1 {
            done.add(V1::take_back_cpus(v1, &self.part));
        }
        let all = self.cpus();
        let names = self.book().names();
        let mut without_cpu = Vec::new();
        for name in &names {
            // Held while one task cgroup is looked at: it is not changed or removed in between.
            let book = self.book();
            let Some((leaf, limits)) = book.get(name) else {
                continue;
            };
            if let Some(all) = all.as_ref().filter(|_| !limits.cores.is_empty()) {
                let common = book.common(all);
                done.add(self.pin(&book, name, &common));
                if !all.is_empty() && common.usable_by(&limits.cores).is_empty() {
                    without_cpu.push(name.clone());
                }
            }
            for version in self.versions() {
                done.add(version.hold(&leaf, &limits.without_cpuset()));
            }
        }
        let mut book = self.book();
        book.without_cpu = without_cpu;
        done.strangers = self.set_aside(&mut book);
        let shared = self.share(&mut book);
        done.add(shared);
        drop(book);
        if let Some(v1) = &self.v1 {
            let leaves = names.iter().filter_map(|name| self.book().get(name));
            (done.repaired).extend(leaves.flat_map(|(leaf, _)| v1.reattach(&leaf)));
        }
        for (_, error) in self.place_memory(|cache| *cache = numa::Cache::default()) {
            done.add(Err(error));
        }
        done
    }

    /// The grants that cannot be enforced now.
    #[must_use]
    pub fn faults(&self) -> Faults {
        let book = self.book();
        Faults {
            without_cpu: book.without_cpu.clone(),
            widened: book.numa.widened.clone(),
        }
    }

    /// Removes the empty cgroups that a killed agent left behind. Call it after all runs are
    /// registered.
    pub fn clear_strangers(&self) {
        for (name, leaf) in self.leaves() {
            if !self.book().knows(&name) {
                // This fails for a cgroup with processes, which keeps its resources.
                let _populated = self
                    .versions()
                    .try_for_each(|version| version.remove(&leaf));
            }
        }
        self.set_aside(&mut self.book());
    }

    fn leaves(&self) -> BTreeMap<String, Leaf> {
        let mut found = BTreeMap::new();
        self.versions()
            .for_each(|version| version.find_leaves(&mut found));
        found
    }

    /// Whether a task cgroup had directories of its own, and none of them is there.
    fn is_gone(&self, leaf: &Leaf) -> bool {
        let own = leaf.owned_v1().into_iter().chain(leaf.v2.as_deref());
        let is_missing = |at: &Path| {
            let read = self.files.read(&at.join("cgroup.procs"));
            read.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        };
        leaf.tracks() && own.into_iter().all(is_missing)
    }

    fn set_aside(&self, book: &mut Book) -> Vec<PathBuf> {
        let mut strangers = self.leaves();
        // A cgroup that the agent failed to remove may have been removed externally since.
        book.leave_gone(|name, leaf| !strangers.contains_key(name) && self.is_gone(leaf));
        strangers.retain(|name, _| !book.knows(name));
        let cores = strangers
            .iter()
            .map(|(name, leaf)| (name.clone(), self.cores_of(leaf)));
        book.set_aside(cores.collect());
        let v1 = |leaf: &Leaf| leaf.owned_v1().first().map(|at| at.to_path_buf());
        let at = |leaf: &Leaf| leaf.v2.clone().or_else(|| v1(leaf));
        strangers.values().filter_map(at).collect()
    }

    /// The cores that a task cgroup has for itself, as its own file says.
    fn cores_of(&self, leaf: &Leaf) -> Vec<u32> {
        let directory = cpuset::directory(leaf);
        let text = directory.and_then(|at| self.files.read(&at.join("cpuset.cpus")).ok());
        let cores = text.and_then(|text| parse_list(&text).ok());
        // A cpuset with all CPUs is not exclusive.
        let own = cores.filter(|cores| self.cpus().as_ref() != Some(cores));
        own.into_iter().flatten().collect()
    }
}

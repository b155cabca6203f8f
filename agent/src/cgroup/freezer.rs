//! Freezes a task's cgroup for a suspension, and lends its cores meanwhile.

use std::path::PathBuf;

use super::{Controller, IsolateError, Isolation, TaskCgroup, files};

impl Isolation {
    /// Freezes or thaws a task cgroup. Returns false if it has no freezer.
    pub(crate) fn freeze(
        &self,
        cgroup: &TaskCgroup,
        is_frozen: bool,
    ) -> Result<bool, IsolateError> {
        let Some((path, [thawed, frozen])) = self.freezer(cgroup) else {
            return Ok(false);
        };
        files::write(&*self.files, &path, if is_frozen { frozen } else { thawed }).map(|()| true)
    }

    pub(crate) fn is_frozen(&self, cgroup: &TaskCgroup) -> bool {
        self.freezer(cgroup).is_some_and(|(path, [thawed, _])| {
            self.files.read(&path).is_ok_and(|it| it.trim() != thawed)
        })
    }

    /// The file that freezes a cgroup, with its values for thawed and frozen.
    fn freezer(&self, cgroup: &TaskCgroup) -> Option<(PathBuf, [&'static str; 2])> {
        let v2 = cgroup
            .v2
            .as_ref()
            .map(|it| (it.join("cgroup.freeze"), ["0", "1"]));
        let v1 = cgroup.v1.get(&Controller::Freezer).filter(|it| it.owned);
        let v1 = v1.map(|it| (it.directory.join("freezer.state"), ["THAWED", "FROZEN"]));
        // Kernels before 5.2 lack the file in v2.
        v2.or(v1).filter(|it| self.files.read(&it.0).is_ok())
    }

    /// Sets whether a task counts as having no CPUs. Its own cpuset stays as it is.
    pub(crate) fn lend_cores(&self, cgroup: &TaskCgroup, is_lent: bool) {
        let mut registry = self.registry.lock();
        let Some(name) = cgroup.name().filter(|it| registry.contains(it)) else {
            return;
        };
        if is_lent {
            registry.suspended.insert(name);
        } else {
            registry.suspended.remove(&name);
        }
        // The next reconciliation retries a failure.
        let _later = self.share_with_pods(&mut registry);
    }
}

//! The names of a kubelet's cgroups, under its two drivers.
//!
//! ```text
//! cgroupfs:  ROOT/kubepods/[QOS/]podUID/ID
//! systemd:   ROOT.slice/ROOT-kubepods.slice/[…-QOS.slice/]…-podUID.slice/RUNTIME-ID.scope
//! ```

use std::path::{Path, PathBuf};

use crate::cgroup::{CgroupFiles, CgroupV1, Hierarchies, KernelFiles, TaskCgroup, cpuset};

/// The cgroups in which a kubelet runs its pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodTree {
    hierarchies: Hierarchies,
    /// The path of `kubepods` in every hierarchy.
    top: PathBuf,
    pub(super) is_systemd: bool,
}

impl PodTree {
    /// The tree below the kubelet's `cgroupRoot`, if it exists. The runtime chooses the driver, and
    /// an earlier choice may have left an empty tree.
    pub(crate) fn find(hierarchies: Hierarchies, root: &str) -> Option<Self> {
        let trees =
            [false, true].map(|is_systemd| Self::new(hierarchies.clone(), root, is_systemd));
        let existing = trees
            .into_iter()
            .filter(|it| it.cpuset(&it.top).join(cpuset::CPUS).exists());
        existing.max_by_key(|it| {
            it.classes()
                .iter()
                .map(|class| cpuset::children(&KernelFiles, &it.cpuset(class)).len())
                .sum::<usize>()
        })
    }

    pub(in crate::cgroup) fn new(hierarchies: Hierarchies, root: &str, is_systemd: bool) -> Self {
        let mut tree = Self {
            hierarchies,
            top: PathBuf::new(),
            is_systemd,
        };
        for name in root
            .split('/')
            .filter(|it| !it.is_empty())
            .chain(["kubepods"])
        {
            tree.top = tree.child(&tree.top, name);
        }
        tree
    }

    fn child(&self, parent: &Path, name: &str) -> PathBuf {
        if !self.is_systemd {
            return parent.join(name);
        }
        let prefix = parent.file_stem().map(|it| format!("{}-", it.display()));
        parent.join(format!(
            "{}{}.slice",
            prefix.unwrap_or_default(),
            name.replace('-', "_")
        ))
    }

    /// The parents of Guaranteed, Burstable and BestEffort pods. The first contains the others.
    pub(super) fn classes(&self) -> [PathBuf; 3] {
        [
            self.top.clone(),
            self.child(&self.top, "burstable"),
            self.child(&self.top, "besteffort"),
        ]
    }

    /// The directories of `kubepods`.
    pub(super) fn top(&self) -> TaskCgroup {
        self.cgroup(&self.top)
    }

    /// A pod's directories, if the kubelet has created them.
    pub(crate) fn pod(&self, files: &dyn CgroupFiles, uid: &str) -> Option<TaskCgroup> {
        let mut paths = self
            .classes()
            .into_iter()
            .map(|class| self.child(&class, &format!("pod{uid}")));
        // Only a cgroup that is certainly gone may end a run.
        let exists = |path: &PathBuf| {
            let read = files.read(&self.cpuset(path).join("cgroup.procs"));
            !read.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        };
        paths.find(exists).map(|path| self.cgroup(&path))
    }

    /// The directories that a pod would get in the Guaranteed class.
    pub(super) fn future_pod(&self, uid: &str) -> TaskCgroup {
        self.cgroup(&self.child(&self.top, &format!("pod{uid}")))
    }

    /// A path's directory in the cpuset hierarchy.
    pub(super) fn cpuset(&self, path: &Path) -> PathBuf {
        let home = self
            .hierarchies
            .v1
            .get(&crate::cgroup::Controller::Cpuset)
            .or(self.hierarchies.v2.as_ref());
        home.map(|home| home.mount.join(path)).unwrap_or_default()
    }

    /// On a hybrid host the kubelet uses v1.
    pub(super) fn is_v2(&self) -> bool {
        self.hierarchies.v1.is_empty()
    }

    fn cgroup(&self, path: &Path) -> TaskCgroup {
        let v1 = self.hierarchies.v1.iter();
        TaskCgroup {
            v1: v1
                .map(|(controller, home)| {
                    (
                        *controller,
                        CgroupV1 {
                            directory: home.mount.join(path),
                            owned: true,
                        },
                    )
                })
                .collect(),
            v2: self.is_v2().then(|| self.cpuset(path)),
            is_pod: true,
        }
    }
}

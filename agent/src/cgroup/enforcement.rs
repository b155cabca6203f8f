//! Reports how strictly this host enforces each kind of limit.

use super::{Controller, Isolation, V2};

/// How strictly a limit is enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnforcementLevel {
    /// The kernel enforces it.
    Enforced,
    /// The task is killed when a sample finds it over the limit.
    Measured,
    /// Bound to the named cores, but others may run there and the task may change it.
    AffinityOnly,
    /// Counted in the ledger only.
    AccountedOnly,
}

/// The enforcement of one kind of resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enforcement {
    /// "cpu", "memory", "cores", "pids", "pages", "devices", "tracking", "disk", "io-limit",
    /// "io-weight" or "view".
    pub kind: &'static str,
    /// The level.
    pub level: EnforcementLevel,
    /// An explanation for the operator.
    pub fact: String,
    /// How to improve it; empty if there is no way.
    pub fix: String,
}

impl Isolation {
    /// How strictly this host enforces each kind of limit.
    #[must_use]
    pub fn enforcement(&self) -> Vec<Enforcement> {
        let mut rows = vec![
            self.row(
                "cpu",
                Controller::Cpu,
                EnforcementLevel::AccountedOnly,
                "weight and quota",
            ),
            self.row(
                "memory",
                Controller::Memory,
                EnforcementLevel::Measured,
                "limit",
            ),
            self.row(
                "cores",
                Controller::Cpuset,
                EnforcementLevel::AffinityOnly,
                "exclusive cores",
            ),
            self.row(
                "pids",
                Controller::Pids,
                EnforcementLevel::AccountedOnly,
                "limit",
            ),
        ];
        rows.push(self.row(
            "pages",
            Controller::Hugetlb,
            EnforcementLevel::AccountedOnly,
            "huge page limit",
        ));
        rows.push(self.devices());
        rows.push(self.tracking());
        rows
    }

    pub(super) fn row(
        &self,
        kind: &'static str,
        controller: Controller,
        otherwise: EnforcementLevel,
        what: &str,
    ) -> Enforcement {
        let name = controller.name();
        if let Some(version) = self.serves(controller) {
            let fact = format!("{what}: controller {name} in cgroup {version}");
            return Enforcement {
                kind,
                level: EnforcementLevel::Enforced,
                fact,
                fix: String::new(),
            };
        }
        let refused = self.refused.iter().find(|why| !why.is_empty());
        let why = refused.map_or_else(
            || format!("no cgroup hierarchy with controller {name} is usable"),
            |why| format!("controller {name} is not usable: {why}"),
        );
        let fact = if otherwise == EnforcementLevel::Measured {
            format!("{what}: enforced by sampling, because {why}")
        } else {
            why
        };
        let fix = if rustix::process::geteuid().is_root() {
            "mount the cgroup controller writable; the --cgroup-root cgroup must contain no \
             processes"
        } else {
            "run the agent as root, or in a cgroup delegated to its user (systemd: Delegate=yes)"
        };
        Enforcement {
            kind,
            level: otherwise,
            fact,
            fix: fix.to_owned(),
        }
    }

    fn devices(&self) -> Enforcement {
        let mut row = self.row(
            "devices",
            Controller::Devices,
            EnforcementLevel::AccountedOnly,
            "granted devices only",
        );
        if self.v2.as_ref().is_some_and(V2::has_devices_guarded) {
            row.level = EnforcementLevel::Enforced;
            row.fact = "granted devices only: BPF program on each task's v2 cgroup".to_owned();
            row.fix.clear();
        }
        row
    }

    fn tracking(&self) -> Enforcement {
        let (level, fact, fix) = if self.v2.is_some() {
            (
                EnforcementLevel::Enforced,
                "a task's processes are tracked by its v2 cgroup",
                "",
            )
        } else if self.v1.is_some() {
            (
                EnforcementLevel::Enforced,
                "a task's processes are tracked by its v1 cgroups",
                "",
            )
        } else {
            (
                EnforcementLevel::AccountedOnly,
                "a task's processes are tracked by ancestry, session and environment",
                "run the agent as root: without cgroups, an untracked process can outlive its task",
            )
        };
        Enforcement {
            kind: "tracking",
            level,
            fact: fact.to_owned(),
            fix: fix.to_owned(),
        }
    }
}

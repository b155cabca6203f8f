//! Watches the hardware and rebuilds the inventory when it changes.
//!
//! A poll reads a few files, and only a difference triggers a full discovery. The topology epoch
//! rises only if the reported inventory changes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use mete_model::{Inventory, Local};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::foreign_pages::ForeignPages;
use super::inventory;
use super::ports::Ports;
use crate::cgroup::{Enforcement, Isolation};
use crate::config::Config;
use crate::device::Listed;
use crate::discover::part::Part;
use crate::discover::{self, Fingerprint, Roots};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The last reported inventory, and the inputs of the next one.
#[derive(Debug)]
pub(super) struct Hardware {
    config: Config,
    enforcement: Vec<Enforcement>,
    machine: discover::Inventory,
    foreign_pages: ForeignPages,
    devices: Vec<Listed>,
    ports: Ports,
    reported: Inventory,
    /// Machine or devices have changed since.
    is_stale: bool,
    polls: mpsc::Receiver<discover::Inventory>,
}

impl Hardware {
    /// Builds the first inventory and starts polling. `granted` is the huge pages of existing
    /// tasks, and `foreign_pages` those of other programs.
    pub(super) fn new(
        config: &Config,
        machine: &discover::Inventory,
        enforcement: Vec<Enforcement>,
        (granted, mut foreign_pages): (&Local, ForeignPages),
        devices: Vec<Listed>,
        epoch: u64,
    ) -> Self {
        let pages = foreign_pages.available(&machine.memory, &config.reserved_pages, granted);
        let has = (pages, devices.as_slice());
        let reported = inventory::describe(config, machine, &enforcement, has, epoch);
        warn_of_kubelet(machine, &BTreeSet::new());
        let (found, polls) = mpsc::channel(1);
        let home = config.state_directory.clone();
        mete_client::spawn(watch(
            config.roots.clone(),
            home,
            machine.fingerprint(),
            found,
        ));
        Self {
            config: config.clone(),
            enforcement,
            machine: machine.clone(),
            foreign_pages,
            devices,
            ports: Ports::default(),
            reported,
            is_stale: false,
            polls,
        }
    }

    pub(super) fn reported(&self) -> &Inventory {
        &self.reported
    }

    /// Passes the CPUs and NUMA nodes that were last reported to the isolation.
    pub(super) fn configure(&self, isolation: &Isolation) {
        let reserved = self
            .reported
            .topology
            .iter()
            .flat_map(|it| it.reserved.iter());
        let kubelets = &self.machine.kubelets_cpus;
        isolation.set_reserved_cpus(reserved.filter(|cpu| !kubelets.contains(cpu)).collect());
        isolation.share_only(self.shared_cpus());
        isolation.set_numa_nodes(&self.reported);
    }

    /// The offered CPUs that are not isolated, which tasks without exclusive cores share.
    fn shared_cpus(&self) -> BTreeSet<u32> {
        let kubelets = &self.machine.kubelets_cpus;
        let is_shared = |core: &&discover::Core| !core.isolated && !kubelets.contains(&core.cpu);
        let cores = self.machine.cores.iter().filter(is_shared);
        let is_ours = |cpu: &u32| match &self.config.part {
            Part::Whole => self.reported.total.cores.contains(*cpu),
            Part::Share { .. } => true,
            Part::Set { cpus, .. } => cpus.contains(cpu),
        };
        cores.map(|core| core.cpu).filter(is_ours).collect()
    }

    /// Waits for a hardware change. Cancel-safe.
    pub(super) async fn changed(&mut self) -> discover::Inventory {
        match self.polls.recv().await {
            Some(machine) => machine,
            // The sender lives as long as the agent.
            None => std::future::pending().await,
        }
    }

    pub(super) fn update_machine(&mut self, mut machine: discover::Inventory) {
        machine.memory.ignore_drift(&self.machine.memory);
        // Keep the disk size from startup, because what tasks have written is part of their grants.
        machine.disk = self.machine.disk;
        warn_of_kubelet(&machine, &self.machine.kubelets_cpus);
        self.machine = machine;
        self.is_stale = true;
    }

    /// Adds the ports to the first inventory, which must not have been sent yet.
    pub(super) fn report_ports(&mut self, ports: Ports) {
        self.reported.total.set_ports(ports.offered());
        self.ports = ports;
    }

    pub(super) fn update_ports<T>(&mut self, update: impl FnOnce(&mut Ports) -> T) -> T {
        let result = update(&mut self.ports);
        self.is_stale |= self.ports.offered() != *self.reported.total.ports();
        result
    }

    pub(super) fn set_devices(&mut self, devices: Vec<Listed>) {
        self.is_stale |= self.devices != devices;
        self.devices = devices;
    }

    /// Sets a node label, overriding the configuration.
    pub(super) fn label(&mut self, name: &str, value: String) {
        let before = self.config.labels.insert(name.to_owned(), value.clone());
        self.is_stale |= before != Some(value);
    }

    /// Adds the labels to the first inventory, which must not have been sent yet.
    pub(super) fn report_labels(&mut self) {
        self.reported.labels.extend(self.config.labels.clone());
    }

    pub(super) fn unlabel(&mut self, name: &str) {
        self.is_stale |= self.config.labels.remove(name).is_some();
    }

    /// Gives the node a label, unless its configuration has one of that name.
    pub(super) fn suggest(&mut self, name: &str, value: &str) {
        if !self.config.labels.contains_key(name) {
            self.label(name, value.to_owned());
        }
    }

    pub(super) fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// The new inventory with the next epoch, or `None` if nothing changed.
    pub(super) fn next_inventory(&mut self, granted: &Local) -> Option<Inventory> {
        self.is_stale = false;
        let machine = &self.machine;
        let reserved = &self.config.reserved_pages;
        let pages = self
            .foreign_pages
            .available(&machine.memory, reserved, granted);
        let epoch = self.reported.topology_epoch;
        let enforcement = &self.enforcement;
        let has = (pages, self.devices.as_slice());
        let mut next = inventory::describe(&self.config, machine, enforcement, has, epoch);
        next.total.set_ports(self.ports.offered());
        if next == self.reported {
            return None;
        }
        next.topology_epoch = epoch.saturating_add(1);
        tracing::info!(
            epoch = next.topology_epoch,
            cpus = %next.total.cores,
            memory = %next.total.memory,
            "the node's inventory changed"
        );
        self.reported = next.clone();
        Some(next)
    }
}

/// Warns when a kubelet also assigns exclusive cores on this machine.
fn warn_of_kubelet(machine: &discover::Inventory, before: &BTreeSet<u32>) {
    let now = &machine.kubelets_cpus;
    if now != before && !now.is_empty() {
        let cpus = crate::cpu_list::format_list(now);
        tracing::warn!(
            cpus,
            "a kubelet on this machine has assigned these CPUs to its containers; they are not \
             offered"
        );
    }
}

/// Polls until the receiver is dropped.
async fn watch(
    roots: Roots,
    home: PathBuf,
    mut known: Fingerprint,
    found: mpsc::Sender<discover::Inventory>,
) {
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut is_unreadable = false;
    loop {
        tokio::select! {
            _ = polls.tick() => {}
            () = found.closed() => return,
        }
        let (roots, home, before) = (roots.clone(), home.clone(), known.clone());
        let poll = move || {
            let is_same = Fingerprint::read(&roots).is_like(&before);
            (!is_same).then(|| discover::discover(&roots, &home))
        };
        match tokio::task::spawn_blocking(poll).await {
            Ok(Some(Ok(machine))) => {
                (known, is_unreadable) = (machine.fingerprint(), false);
                if found.send(machine).await.is_err() {
                    return;
                }
            }
            Ok(Some(Err(error))) if !is_unreadable => {
                is_unreadable = true;
                tracing::warn!(%error, "the hardware changed, but discovery failed; retrying");
            }
            Ok(Some(Err(_)) | None) | Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mete_model::{Bytes, NodeMemory};
    use mete_test_support::tree;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Two nodes with 2 CPUs and 4 GiB each, and 10 huge pages on the first.
    struct Host(tempfile::TempDir, Hardware);

    impl Host {
        fn new(granted: u64) -> Self {
            let at = tempfile::tempdir().expect("a temporary directory");
            tree::write("sockets 2\ncores 2x1\npages 2MiB 10 on 0", at.path());
            let dial = mete_client::dialer();
            let mut config = Config::new(Vec::new(), dial, at.path().to_owned());
            config.reserved_cpus = Some([].into());
            config.roots = Roots {
                sysfs: at.path().join("sys"),
                procfs: at.path().join("proc"),
            };
            let hardware = begin(&config, granted);
            Self(at, hardware)
        }

        fn put(&self, file: &str, content: &str) {
            let below: &Path = self.0.path();
            // Atomically, like the kernel, so that no poll reads a partial file.
            std::fs::write(below.join("new"), content).expect("writable");
            let file = below.join("sys/devices/system").join(file);
            std::fs::rename(below.join("new"), file).expect("there");
        }

        /// The inventory after the next poll that finds a change.
        async fn reported(&mut self, granted: u64) -> Option<Inventory> {
            let machine = tokio::time::timeout(TIMEOUT, self.1.changed()).await;
            self.1.update_machine(machine.expect("seen in time"));
            self.1.next_inventory(&pages(granted))
        }
    }

    /// Starts an agent whose tasks already hold this number of pages.
    fn begin(config: &Config, granted: u64) -> Hardware {
        let home = &config.state_directory;
        let machine = discover::discover(&config.roots, home).expect("a machine");
        let foreign_pages = ForeignPages::remembered(&home.join("runs"), &machine.boot_id);
        let pages = (&pages(granted), foreign_pages);
        Hardware::new(config, &machine, Vec::new(), pages, Vec::new(), 7)
    }

    fn pages(count: u64) -> Local {
        [(of_first(), count)].into_iter().collect()
    }

    fn of_first() -> NodeMemory {
        NodeMemory::pages(0, Bytes(2 << 20))
    }

    const TOTAL: &str = "node/node0/hugepages/hugepages-2048kB/nr_hugepages";
    const FREE: &str = "node/node0/hugepages/hugepages-2048kB/free_hugepages";

    #[tokio::test]
    async fn hardware_changes_advance_epoch() {
        let mut host = Host::new(0);
        host.put("cpu/online", "0-2\n");
        let reported = host.reported(0).await.expect("a CPU has gone");
        assert_eq!(
            (
                reported.topology_epoch,
                reported.total.cores.to_string().as_str()
            ),
            (8, "0-2")
        );
        assert_eq!(
            reported.topology.expect("a topology").offline.to_string(),
            "3"
        );

        host.put(TOTAL, "30");
        host.put(FREE, "30");
        let mut reported = host.reported(0).await.expect("there are more pages");
        if reported.total.local.get(&of_first()) < 30 {
            // The poll ran between the two writes.
            reported = host.reported(0).await.expect("all are free");
        }
        assert_eq!(reported.total.local.get(&of_first()), 30);
        assert!(reported.topology_epoch >= 9);
    }

    #[tokio::test]
    async fn kubelet_exclusive_cpus_are_not_offered() {
        let mut host = Host::new(0);
        let write_state = |host: &Host, entries: &str| {
            let at = host.0.path().join("proc/1/root/var/lib/kubelet");
            std::fs::create_dir_all(&at).expect("writable");
            let text = format!(r#"{{"policyName":"static","entries":{{{entries}}}}}"#);
            std::fs::write(at.join("new"), text).expect("writable");
            std::fs::rename(at.join("new"), at.join("cpu_manager_state")).expect("there");
        };
        write_state(&host, r#""pod-a":{"main":"1","beside":"3"},"pod-b":{}"#);
        let reported = host.reported(0).await.expect("they are another's");
        assert_eq!(reported.total.cores.to_string(), "0,2");
        assert_eq!(host.1.shared_cpus(), [0, 2].into());
        // An agent that starts later also excludes them.
        assert_eq!(
            begin(&host.1.config, 0).reported().total.cores.to_string(),
            "0,2"
        );
        write_state(&host, "");
        let reported = host.reported(0).await.expect("its pods have ended");
        assert_eq!(reported.total.cores.to_string(), "0-3");
    }

    #[tokio::test]
    async fn only_foreign_pages_change_inventory() {
        // Of ten pages tasks hold four.
        let mut host = Host::new(4);
        assert_eq!(host.1.reported().total.local.get(&of_first()), 10);
        host.put(FREE, "7");
        assert_eq!(host.reported(4).await, None, "three of their four");
        host.put(FREE, "1");
        let reported = host
            .reported(4)
            .await
            .expect("a program of the host has five");
        assert_eq!(reported.total.local.get(&of_first()), 5);
        host.put(FREE, "5");
        assert_eq!(
            host.reported(0).await,
            None,
            "the tasks are gone, the program is there"
        );
    }

    #[tokio::test]
    async fn foreign_pages_survive_restart() {
        let host = Host::new(0);
        let offers = |hardware: &Hardware| hardware.reported().total.local.get(&of_first());
        host.put(FREE, "6");
        // A program has four, and then a task is granted four of which it has touched none.
        assert_eq!(offers(&begin(&host.1.config, 0)), 6);
        assert_eq!(offers(&begin(&host.1.config, 4)), 6);
        // The program leaves, and the task takes its own.
        host.put(FREE, "10");
        assert_eq!(offers(&begin(&host.1.config, 4)), 10);
        host.put(FREE, "6");
        assert_eq!(offers(&begin(&host.1.config, 4)), 10);
    }

    #[tokio::test]
    async fn memory_drift_is_ignored() {
        let host = Host::new(0);
        let Host(at, mut hardware) = host;
        let put = |mib: u64| {
            let text = format!("MemTotal: {} kB\n", mib << 10);
            std::fs::write(at.path().join("proc/meminfo"), text).expect("there");
            discover::discover(&hardware.config.roots, at.path()).expect("a machine")
        };
        let (less, more, half) = (put(8192 - 60), put(8192 + 60), put(4096));
        let before = hardware.reported().clone();
        let mut reported = |machine| {
            hardware.update_machine(machine);
            hardware.next_inventory(&Local::NONE)
        };
        assert_eq!(reported(less), None);
        assert_eq!(reported(more), None, "drifts do not add up");
        let reported = reported(half).expect("half of it is gone");
        assert!(reported.total.memory.0 < before.total.memory.0 * 6 / 10);
    }
}

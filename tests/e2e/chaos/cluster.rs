//! The chaos test's cluster: three masters, three agents and two frameworks as processes. They run
//! in separate network namespaces or, without the privileges for that, on loopback behind the
//! relay.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tokio::runtime::Runtime;

use super::machines::{Machines, Plan};
use crate::support::framework::runtime;
use crate::support::reap::{self, entries};
use crate::support::relay::Relay;
use crate::support::trio::{MASTERS, Trio};
use crate::support::{CLIENT, Site, holds, until};

/// The agents' machines.
pub(crate) const AGENTS: [&str; 3] = ["n1", "n2", "n3"];

/// The frameworks, each on a machine of its own.
pub(crate) const FRAMEWORKS: [&str; 3] = ["batch", "service", "moving"];

/// The frameworks' roles.
const ROLES: [&str; 2] = ["batch", "service"];

/// Tasks of `service`, which must keep their processes throughout.
pub(crate) const STABLE: usize = 3;

/// Tasks of `moving`, which are replaced when their node is lost, and must never run twice.
pub(crate) const MOVING: usize = 3;

/// The policy of `moving`: its tasks stop themselves before they are replaced.
const MOVING_POLICY: [&str; 4] = ["--replace-after", "16s", "--stop-if-silent", "10s"];

/// The masters' advertised port, on which their relays listen.
const RELAY_PORT: u16 = 7443;

/// The port on which masters listen behind their relays.
const LISTEN_PORT: u16 = 7444;

/// Enough for a log, its copy at startup, and the reserve.
const MASTER_DISK: &str = "192m";

/// Enough for the checkpoint, task directories and logs.
const AGENT_DISK: &str = "48m";

/// The part of the machine that an agent on loopback has.
const SHARE: &str = "0.6,1GiB";

/// A file that marks a site as a chaos test's, and lists its agents.
const MARKER: &str = "chaos";

/// The source and destination process or machine.
pub(crate) type Link = (String, String);

#[derive(Debug)]
enum Network {
    Machines {
        machines: Machines,
        /// In front of each master.
        relays: Vec<Relay>,
    },
    Loopback,
}

#[derive(Debug)]
pub(crate) struct Cluster {
    /// The masters and the site.
    pub(crate) trio: Trio,
    /// Disks that are full, by machine.
    full: BTreeMap<String, File>,
    /// The machines whose disk has been full.
    were_full: BTreeSet<String>,
    /// The daemons that were started on a full disk.
    started_full: BTreeSet<String>,
    // Dropped after the processes that use it.
    network: Network,
}

impl Cluster {
    /// Starts all daemons, in separate namespaces if `isolated`.
    pub(crate) fn start(isolated: bool) -> Self {
        remove_stale_sites();
        let mut cluster = if isolated {
            Self::isolated()
        } else {
            Self::loopback()
        };
        let trio = &mut cluster.trio;
        std::fs::write(trio.site.path(MARKER), "").expect("a note");
        for master in MASTERS {
            trio.start_master(master);
        }
        trio.wait_for_leader();
        for role in ROLES {
            trio.site.mete(&["quota", "set", role]).done();
        }
        for name in AGENTS {
            cluster.start_agent(name);
        }
        cluster.start_frameworks();
        cluster
    }

    fn isolated() -> Self {
        let mut site = Site::new();
        let masters = MASTERS.map(|master| format!("m{master}"));
        let disk = |name: &str, size| {
            let path = site.path(name);
            std::fs::create_dir(&path).expect("a directory of the site");
            Some((path, size))
        };
        let plan = |name: &str, size: Option<&'static str>| Plan {
            name: name.to_owned(),
            host: site.node(name),
            disk: size.and_then(|size| disk(name, size)),
        };
        let plans: Vec<Plan> = masters
            .iter()
            .map(|name| plan(name, Some(MASTER_DISK)))
            .chain(AGENTS.map(|name| plan(name, Some(AGENT_DISK))))
            .chain(FRAMEWORKS.map(|name| plan(name, None)))
            .chain([plan(CLIENT, None)])
            .collect();
        let machines = Machines::start(&plans).expect("machines of their own are permitted");
        for plan in &plans {
            site.set_prefix(&plan.name, machines.prefix(&plan.name));
            if let Some(disk) = machines.disk(&plan.name) {
                site.add_external_state(disk);
            }
        }
        let address = |name: &str, port| SocketAddr::new(machines.address(name), port);
        let relays = masters.iter().map(|name| {
            let relay = Relay::on_machine(machines.names(), machines.runtime(name, 1));
            relay.forward_at(
                name,
                address(name, RELAY_PORT),
                &address(name, LISTEN_PORT).to_string(),
            );
            relay
        });
        let relays = relays.collect();
        let addresses = |port| {
            let all =
                MASTERS.map(|master| (master, address(&format!("m{master}"), port).to_string()));
            BTreeMap::from(all)
        };
        let (listens, advertised) = (addresses(LISTEN_PORT), addresses(RELAY_PORT));
        let client_runtime = machines.runtime(CLIENT, 1);
        Self {
            trio: Trio::init_at(site, None, listens, advertised, client_runtime),
            full: BTreeMap::new(),
            were_full: BTreeSet::new(),
            started_full: BTreeSet::new(),
            network: Network::Machines { machines, relays },
        }
    }

    fn loopback() -> Self {
        Self {
            trio: Trio::init(true),
            full: BTreeMap::new(),
            were_full: BTreeSet::new(),
            started_full: BTreeSet::new(),
            network: Network::Loopback,
        }
    }

    fn start_agent(&mut self, name: &str) {
        let site = &mut self.trio.site;
        let (state, run) = (site.arg(name), site.arg(&format!("run-{name}")));
        let node = site.node(name);
        let mut args = vec!["agent", "start", "--state-dir", &state, "--run-dir", &run];
        // Tasks must report PIDs that are valid on the host.
        args.extend(["--view", "host"]);
        let listen;
        match &self.network {
            // The agent takes its host's name.
            Network::Machines { machines, .. } => {
                listen = SocketAddr::new(machines.address(name), LISTEN_PORT).to_string();
                args.extend(["--listen", &listen, "--insecure"]);
            }
            Network::Loopback => {
                let share = ["--listen", "127.0.0.1:0", "--name", &node, "--share", SHARE];
                args.extend(share);
            }
        }
        site.spawn(name, &args);
        site.wait_for_agent(name);
        let nodes = site.json(&["node", "list"]);
        let ids = nodes.texts("agent_id").join("\n").replace('-', "");
        std::fs::write(site.path(MARKER), ids).expect("a note");
    }

    fn start_frameworks(&mut self) {
        let site = &mut self.trio.site;
        let mut args = vec!["batch", "start", "--role", "batch"];
        let listen;
        if let Network::Machines { machines, .. } = &self.network {
            listen = SocketAddr::new(machines.address("batch"), LISTEN_PORT).to_string();
            args.extend(["--listen", &listen, "--insecure"]);
        }
        site.spawn("batch", &args);
        site.wait_for_batch();
        let work = site.arg("work");
        let script = format!("cd {work}; echo $$ >> pids; exec sleep 10000");
        let start = ["service", "start", "--cpus", "0.1", "--name"];
        let (stable, moving) = (STABLE.to_string(), MOVING.to_string());
        let command = ["service", "--count", &stable, "--", "sh", "-c", &script];
        site.spawn("service", &[&start[..], &command].concat());
        let command = ["moving", "--count", &moving];
        let sleep = ["--", "sleep", "10000"];
        site.spawn(
            "moving",
            &[&start[..], &command, &MOVING_POLICY, &sleep].concat(),
        );
    }

    /// Whether nodes offer exclusive cores.
    pub(crate) fn has_cores(&self) -> bool {
        matches!(self.network, Network::Machines { .. })
    }

    /// A runtime in the client's network namespace.
    pub(crate) fn client_runtime(&self) -> Runtime {
        match &self.network {
            Network::Machines { machines, .. } => machines.runtime(CLIENT, 1),
            Network::Loopback => runtime(),
        }
    }

    /// The names of all daemons.
    pub(crate) fn daemons() -> Vec<String> {
        let masters = MASTERS.map(|master| format!("m{master}"));
        let others = AGENTS.iter().chain(&FRAMEWORKS);
        let others = others.map(|name| (*name).to_owned());
        masters.into_iter().chain(others).collect()
    }

    /// Drops a percentage of the packets on these links. The loopback relay cannot drop packets, so
    /// there a partial loss breaks connections periodically instead.
    pub(crate) fn drop_packets(&self, links: &[Link], percent: u32) {
        match (&self.network, percent) {
            (Network::Machines { machines, .. }, _) => {
                let dropped = machines.drop_packets(links, percent);
                dropped.expect("nftables does what it did before");
            }
            (Network::Loopback, 100) => {
                for (from, to) in links {
                    self.trio.relay().cut(from, to);
                }
            }
            (Network::Loopback, some) => {
                for (from, to) in links {
                    let of = u64::from(2_000 / some.max(1));
                    self.trio.relay().break_connections(from, to, of);
                }
            }
        }
    }

    /// Delays these links in both directions.
    pub(crate) fn slow(&self, links: &[Link], delay: Duration) {
        let relays = match &self.network {
            Network::Machines { relays, .. } => relays.as_slice(),
            Network::Loopback => std::slice::from_ref(self.trio.relay()),
        };
        for (from, to) in links {
            for relay in relays {
                relay.slow(from, to, delay);
            }
        }
    }

    /// Removes all loss and delay.
    pub(crate) fn heal(&self) {
        match &self.network {
            Network::Machines { machines, relays } => {
                machines.heal().expect("nftables does what it did before");
                relays.iter().for_each(Relay::heal);
            }
            Network::Loopback => self.trio.relay().heal(),
        }
    }

    /// Fills a machine's disk. Returns `false` if it has no separate disk.
    pub(crate) fn fill(&mut self, name: &str) -> bool {
        let Network::Machines { machines, .. } = &self.network else {
            return false;
        };
        let file = machines.fill(name).expect("a small disk");
        self.full.insert(name.to_owned(), file);
        self.were_full.insert(name.to_owned());
        true
    }

    /// Refills any space that has been freed on full disks.
    pub(crate) fn keep_full(&mut self) {
        for file in self.full.values_mut() {
            Machines::fill_up(file).expect("a small disk");
        }
    }

    /// Frees a full disk.
    pub(crate) fn empty(&mut self, name: &str) {
        self.full.remove(name);
    }

    /// The machines whose disk has been full.
    pub(crate) fn were_full(&self) -> &BTreeSet<String> {
        &self.were_full
    }

    /// Ends all faults: heals links, frees disks, and resumes or restarts daemons.
    pub(crate) fn recover(&mut self) {
        self.heal();
        self.full.clear();
        for name in Self::daemons() {
            self.trio.site.signal_if_alive(&name, Signal::CONT);
            self.restart_if_ended(&name);
        }
    }

    /// Restarts a daemon that has exited. Only a full disk may make one exit by itself.
    pub(crate) fn restart_if_ended(&mut self, name: &str) {
        let daemon = self.trio.site.daemon(name);
        let Some(status) = daemon.status() else {
            return;
        };
        let log = daemon.log();
        assert!(!log.contains("panicked"), "{name} panicked: {log}");
        let was_killed = daemon.was_killed();
        // The test also fills a master's reserve. The master then exits with an error, losing
        // nothing.
        let ran_out_of_space =
            self.were_full.contains(name) && log.contains("No space left on device");
        assert!(
            was_killed || self.started_full.contains(name) || ran_out_of_space,
            "{name} ended by itself with {status}: {log}"
        );
        self.started_full.remove(name);
        if self.full.contains_key(name) {
            self.started_full.insert(name.to_owned());
        }
        self.trio.site.restart(name);
    }

    /// The processes on the machine of an agent; on loopback those of the site.
    pub(crate) fn processes(&self, agent: &str) -> Vec<u32> {
        match &self.network {
            Network::Machines { machines, .. } => machines.processes(agent),
            Network::Loopback => {
                let all = reap::processes_of(self.trio.site.root());
                all.into_iter()
                    .filter_map(|pid| u32::try_from(pid).ok())
                    .collect()
            }
        }
    }

    /// Groups the agents whose processes cannot be distinguished from each other.
    pub(crate) fn groups(&self) -> Vec<Vec<&'static str>> {
        match &self.network {
            Network::Machines { .. } => AGENTS.map(|name| vec![name]).into(),
            Network::Loopback => vec![AGENTS.into()],
        }
    }

    /// Checks that all machines still exist.
    pub(crate) fn check_machines(&mut self) -> Result<(), String> {
        match &mut self.network {
            Network::Machines { machines, .. } => {
                holds(machines.are_alive(), || "a machine has gone".to_owned())
            }
            Network::Loopback => Ok(()),
        }
    }

    /// Waits until all daemons have reconnected and the masters have caught up.
    pub(crate) fn settle(&mut self) {
        let leader = self.trio.wait_for_leader();
        for master in MASTERS {
            self.trio.wait_until_caught_up(master);
        }
        for name in AGENTS {
            self.trio.site.wait_for_node(name, "ready");
        }
        let site = &self.trio.site;
        for name in FRAMEWORKS {
            until(&format!("{name} to be connected"), || {
                let answer = site.mete(&["framework", "list", "-o", "json"]);
                holds(answer.code == 0, || answer.to_string())?;
                let list = crate::support::command::Envelope::read(&answer);
                let row = list.find("name", name)?;
                holds(row["state"] == "connected", || row.to_string())
            });
        }
        self.trio.site.wait_for_batch();
        eprintln!("  settled: m{leader} leads");
    }
}

/// Removes the processes, cgroups and directories of chaos tests that were killed. Their namespaces
/// disappear with the holders and the last process in them.
fn remove_stale_sites() {
    for site in entries(&std::env::temp_dir()) {
        let name = site.file_name().unwrap_or_default().to_string_lossy();
        let Some(rest) = name.strip_prefix("mete-site-") else {
            continue;
        };
        let owner = rest.split('-').next().unwrap_or_default();
        let is_ours = site.join(MARKER).is_file();
        if !is_ours || Path::new("/proc").join(owner).exists() {
            continue;
        }
        eprintln!("clears up after an earlier run: {}", site.display());
        let agents = std::fs::read_to_string(site.join(MARKER)).unwrap_or_default();
        reap::reap(&site, &[]);
        let agents: Vec<String> = agents.lines().map(str::to_owned).collect();
        // A cgroup stays busy until its processes have been reaped.
        for _ in 0..50 {
            reap::remove_cgroups_of(&agents);
            std::thread::sleep(Duration::from_millis(20));
        }
        let _gone = std::fs::remove_dir_all(&site);
    }
}

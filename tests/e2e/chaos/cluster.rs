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
use crate::support::{DESK, Site, holds, until};

/// Where agents run.
pub(crate) const AGENTS: [&str; 3] = ["n1", "n2", "n3"];

/// The frameworks, each on a machine of its own.
pub(crate) const FRAMEWORKS: [&str; 3] = ["batch", "service", "moving"];

/// The roles that they take turns in.
const ROLES: [&str; 2] = ["batch", "service"];

/// Tasks of `service`, which are to be the same processes all the time.
pub(crate) const CALM: usize = 3;

/// Tasks of `moving`, which are replaced when their node is lost, and must never run twice.
pub(crate) const MOVING: usize = 3;

/// The policy of those: they end by themselves before others take their places.
const MOVES: [&str; 4] = ["--replace-after", "16s", "--stop-if-silent", "10s"];

/// Where masters are dialled; their relays listen there.
const DIALLED: u16 = 7443;

/// Where masters listen behind their relays.
const LISTENS: u16 = 7444;

/// Room for a log, its copy at a start, and the reserve.
const MASTER_DISK: &str = "192m";

/// Room for checkpoint, directories of tasks and logs.
const AGENT_DISK: &str = "48m";

/// The part of the machine that an agent on loopback has.
const SHARE: &str = "0.6,1GiB";

/// In the directory of a site: says that it is one of these, and which agents it has.
const NOTE: &str = "chaos";

/// From which process or machine, to which.
pub(crate) type Link = (String, String);

#[derive(Debug)]
enum Ways {
    Machines {
        machines: Machines,
        /// In front of each master.
        relays: Vec<Relay>,
    },
    Loopback,
}

/// The cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// Its masters and everything else that runs.
    pub(crate) trio: Trio,
    /// Disks that are full, by machine.
    full: BTreeMap<String, File>,
    /// Whose disk has been full.
    were_full: BTreeSet<String>,
    /// Who was started while its disk was full.
    started_full: BTreeSet<String>,
    // After what runs on them.
    ways: Ways,
}

impl Cluster {
    /// Starts everything; on machines of their own, if `apart`.
    pub(crate) fn start(apart: bool) -> Self {
        clear_up_after_the_dead();
        let mut cluster = if apart {
            Self::apart()
        } else {
            Self::loopback()
        };
        let trio = &mut cluster.trio;
        std::fs::write(trio.site.path(NOTE), "").expect("a note");
        for master in MASTERS {
            trio.start_master(master);
        }
        trio.wait_for_leader();
        for role in ROLES {
            // While nodes are cut off, fair share could preempt the service on the others.
            let set = ["quota", "set", role, "--reclaim", "guarantee"];
            until("the new cluster to reach the feature level", || {
                let answer = trio.site.mete(&set);
                holds(answer.code == 0, || answer.to_string())
            });
        }
        for name in AGENTS {
            cluster.start_agent(name);
        }
        cluster.start_frameworks();
        cluster
    }

    fn apart() -> Self {
        let mut site = Site::new();
        let masters = MASTERS.map(|master| format!("m{master}"));
        let disk = |name: &str, size| {
            let place = site.path(name);
            std::fs::create_dir(&place).expect("a directory of the site");
            Some((place, size))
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
            .chain([plan(DESK, None)])
            .collect();
        let machines = Machines::start(&plans).expect("machines of their own are permitted");
        for plan in &plans {
            site.place(&plan.name, machines.way(&plan.name));
            if let Some(disk) = machines.disk(&plan.name) {
                site.clears_up(disk);
            }
        }
        let at = |name: &str, port| SocketAddr::new(machines.address(name), port);
        let relays = masters.iter().map(|name| {
            let relay = Relay::on_machine(machines.names(), machines.runtime(name, 1));
            relay.carry_at(name, at(name, DIALLED), &at(name, LISTENS).to_string());
            relay
        });
        let relays = relays.collect();
        let addresses = |port| {
            let all = MASTERS.map(|master| (master, at(&format!("m{master}"), port).to_string()));
            BTreeMap::from(all)
        };
        let (listens, dialled) = (addresses(LISTENS), addresses(DIALLED));
        let asking = machines.runtime(DESK, 1);
        Self {
            trio: Trio::found_at(site, None, listens, dialled, asking),
            full: BTreeMap::new(),
            were_full: BTreeSet::new(),
            started_full: BTreeSet::new(),
            ways: Ways::Machines { machines, relays },
        }
    }

    fn loopback() -> Self {
        Self {
            trio: Trio::found(true),
            full: BTreeMap::new(),
            were_full: BTreeSet::new(),
            started_full: BTreeSet::new(),
            ways: Ways::Loopback,
        }
    }

    fn start_agent(&mut self, name: &str) {
        let site = &mut self.trio.site;
        let (state, run) = (site.arg(name), site.arg(&format!("run-{name}")));
        let node = site.node(name);
        let mut args = vec!["agent", "start", "--state-dir", &state, "--run-dir", &run];
        // Tasks tell their process ids, and tests look for them.
        args.extend(["--view", "host"]);
        let listen;
        match &self.ways {
            // Its name is that of its host.
            Ways::Machines { machines, .. } => {
                listen = SocketAddr::new(machines.address(name), LISTENS).to_string();
                args.extend(["--listen", &listen, "--insecure"]);
            }
            Ways::Loopback => {
                let share = ["--listen", "127.0.0.1:0", "--name", &node, "--share", SHARE];
                args.extend(share);
            }
        }
        site.spawn(name, &args);
        site.wait_for_agent(name);
        let nodes = site.json(&["node", "list"]);
        let ids = nodes.texts("agent_id").join("\n").replace('-', "");
        std::fs::write(site.path(NOTE), ids).expect("a note");
    }

    fn start_frameworks(&mut self) {
        let site = &mut self.trio.site;
        let mut args = vec!["batch", "start", "--role", "batch"];
        let listen;
        if let Ways::Machines { machines, .. } = &self.ways {
            listen = SocketAddr::new(machines.address("batch"), LISTENS).to_string();
            args.extend(["--listen", &listen, "--insecure"]);
        }
        site.spawn("batch", &args);
        site.wait_for_batch();
        let work = site.arg("work");
        let script = format!("cd {work}; echo $$ >> pids; exec sleep 10000");
        let start = ["service", "start", "--cpus", "0.1", "--name"];
        let (calm, moving) = (CALM.to_string(), MOVING.to_string());
        let command = ["service", "--count", &calm, "--", "sh", "-c", &script];
        site.spawn("service", &[&start[..], &command].concat());
        let command = ["moving", "--count", &moving];
        let sleep = ["--", "sleep", "10000"];
        site.spawn("moving", &[&start[..], &command, &MOVES, &sleep].concat());
    }

    /// Whether nodes have CPUs that a task can have for itself.
    pub(crate) fn has_cores(&self) -> bool {
        matches!(self.ways, Ways::Machines { .. })
    }

    /// A runtime on the network of a user.
    pub(crate) fn asking(&self) -> Runtime {
        match &self.ways {
            Ways::Machines { machines, .. } => machines.runtime(DESK, 1),
            Ways::Loopback => runtime(),
        }
    }

    /// Everything that runs long.
    pub(crate) fn daemons() -> Vec<String> {
        let masters = MASTERS.map(|master| format!("m{master}"));
        let others = AGENTS.iter().chain(&FRAMEWORKS);
        let others = others.map(|name| (*name).to_owned());
        masters.into_iter().chain(others).collect()
    }

    /// Drops so many of a hundred packets of these links. On loopback, where there are no packets
    /// to drop, what is not dropped whole breaks its connection now and then.
    pub(crate) fn drop_some(&self, links: &[Link], of_hundred: u32) {
        match (&self.ways, of_hundred) {
            (Ways::Machines { machines, .. }, _) => {
                let dropped = machines.drop_some(links, of_hundred);
                dropped.expect("nftables does what it did before");
            }
            (Ways::Loopback, 100) => {
                for (from, to) in links {
                    self.trio.relay().cut(from, to);
                }
            }
            (Ways::Loopback, some) => {
                for (from, to) in links {
                    let of = u64::from(2_000 / some.max(1));
                    self.trio.relay().break_some(from, to, of);
                }
            }
        }
    }

    /// Everything between these comes later by so much, both ways.
    pub(crate) fn slow(&self, links: &[Link], by: Duration) {
        let relays = match &self.ways {
            Ways::Machines { relays, .. } => relays.as_slice(),
            Ways::Loopback => std::slice::from_ref(self.trio.relay()),
        };
        for (from, to) in links {
            for relay in relays {
                relay.slow(from, to, by);
            }
        }
    }

    /// All links are whole and quick again.
    pub(crate) fn heal(&self) {
        match &self.ways {
            Ways::Machines { machines, relays } => {
                machines.heal().expect("nftables does what it did before");
                relays.iter().for_each(Relay::heal);
            }
            Ways::Loopback => self.trio.relay().heal(),
        }
    }

    /// Takes all room on a disk; `false` where there is no disk of its own.
    pub(crate) fn fill(&mut self, name: &str) -> bool {
        let Ways::Machines { machines, .. } = &self.ways else {
            return false;
        };
        let file = machines.fill(name).expect("a small disk");
        self.full.insert(name.to_owned(), file);
        self.were_full.insert(name.to_owned());
        true
    }

    /// Takes what room has been made on full disks meanwhile.
    pub(crate) fn keep_full(&mut self) {
        for file in self.full.values_mut() {
            Machines::fill_up(file).expect("a small disk");
        }
    }

    /// Gives the room back.
    pub(crate) fn empty(&mut self, name: &str) {
        self.full.remove(name);
    }

    /// Whose disk has been full.
    pub(crate) fn were_full(&self) -> &BTreeSet<String> {
        &self.were_full
    }

    /// Starts what has ended, wakes what was stopped, heals the rest.
    pub(crate) fn mend(&mut self) {
        self.heal();
        self.full.clear();
        for name in Self::daemons() {
            self.trio.site.signal_if_there(&name, Signal::CONT);
            self.restart_if_ended(&name);
        }
    }

    /// Starts it again if it has ended. Only a start on a full disk may end by itself, with a
    /// reason.
    pub(crate) fn restart_if_ended(&mut self, name: &str) {
        let daemon = self.trio.site.daemon(name);
        let Some(status) = daemon.status() else {
            return;
        };
        let said = daemon.said();
        assert!(!said.contains("panicked"), "{name} panicked: {said}");
        let was_killed = daemon.was_killed();
        // The reserve of a master is filled here too: it then says so, ends, and loses nothing.
        let lacked_room = self.were_full.contains(name) && said.contains("No space left on device");
        assert!(
            was_killed || self.started_full.contains(name) || lacked_room,
            "{name} ended by itself with {status}: {said}"
        );
        self.started_full.remove(name);
        if self.full.contains_key(name) {
            self.started_full.insert(name.to_owned());
        }
        self.trio.site.restart(name);
    }

    /// The processes on the machine of an agent; on loopback those of the site.
    pub(crate) fn processes(&self, agent: &str) -> Vec<u32> {
        match &self.ways {
            Ways::Machines { machines, .. } => machines.processes(agent),
            Ways::Loopback => {
                let all = reap::processes_of(self.trio.site.root());
                all.into_iter()
                    .filter_map(|pid| u32::try_from(pid).ok())
                    .collect()
            }
        }
    }

    /// Agents whose processes can be told apart; one for all where they cannot.
    pub(crate) fn groups(&self) -> Vec<Vec<&'static str>> {
        match &self.ways {
            Ways::Machines { .. } => AGENTS.map(|name| vec![name]).into(),
            Ways::Loopback => vec![AGENTS.into()],
        }
    }

    /// The machines are there.
    pub(crate) fn check_machines(&mut self) -> Result<(), String> {
        match &mut self.ways {
            Ways::Machines { machines, .. } => {
                holds(machines.stand(), || "a machine has gone".to_owned())
            }
            Ways::Loopback => Ok(()),
        }
    }

    /// Waits until everything is connected again and masters have the same.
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

/// Removes what a test left behind that was killed itself: its processes, control groups,
/// directory. Its machines are gone: their holders end with whoever started them, or with the last
/// process there.
fn clear_up_after_the_dead() {
    for site in entries(&std::env::temp_dir()) {
        let name = site.file_name().unwrap_or_default().to_string_lossy();
        let Some(rest) = name.strip_prefix("mete-site-") else {
            continue;
        };
        let owner = rest.split('-').next().unwrap_or_default();
        let is_ours = site.join(NOTE).is_file();
        if !is_ours || Path::new("/proc").join(owner).exists() {
            continue;
        }
        eprintln!("clears up after an earlier run: {}", site.display());
        let agents = std::fs::read_to_string(site.join(NOTE)).unwrap_or_default();
        reap::reap(&site, &[]);
        let agents: Vec<String> = agents.lines().map(str::to_owned).collect();
        // Groups are busy until somebody has taken note of the end of what was in them.
        for _ in 0..50 {
            reap::remove_groups_of(&agents);
            std::thread::sleep(Duration::from_millis(20));
        }
        let _gone = std::fs::remove_dir_all(&site);
    }
}

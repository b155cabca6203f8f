//! Simulates several machines on one host, each with its own network, mount and UTS namespaces,
//! joined by a bridge.
//!
//! Each machine is kept alive by a process that exits when its stdin closes, so the kernel removes
//! its network and mounts however the test ends. Nothing is visible from outside, because the
//! bridge has its own namespace too. nftables drops packets at the receiver. The relay adds delay,
//! since not every kernel has netem.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::runtime::Runtime;

use crate::support::reap::entries;

/// The loss percentage that cuts a link.
const ALL: u32 = 100;

/// The write size for filling a disk.
const CHUNK: usize = 64 << 10;

/// The script that keeps a machine alive. `$1` is its hostname, `$2` the mount point of its small
/// disk, and `$3` that disk's size.
const HOLD: &str = r#"
echo "$1" > /proc/sys/kernel/hostname && ip link set lo up || exit 1
if [ -n "$2" ]; then mount -t tmpfs -o "size=$3" mete-chaos "$2" || exit 1; fi
echo ready && exec cat > /dev/null
"#;

#[derive(Debug)]
struct Machine {
    holder: Child,
    address: IpAddr,
    /// Its small disk, as seen from outside of its mounts.
    disk: Option<PathBuf>,
}

/// The description of a machine to create.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Must be short enough for the name of a network interface.
    pub(crate) name: String,
    /// The hostname.
    pub(crate) host: String,
    /// The mount point and size of its small disk. Without one, it uses the host's mounts.
    pub(crate) disk: Option<(PathBuf, &'static str)>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The namespaces go with the last process in them.
        let _ended = self.holder.kill();
        let _reaped = self.holder.wait();
    }
}

/// The required programs, in addition to a shell.
const PROGRAMS: [&str; 4] = ["unshare", "nsenter", "ip", "nft"];

/// Why machines cannot be simulated.
#[derive(Clone, Debug)]
pub(crate) enum Missing {
    /// `cargo xtask setup --long` installs them.
    Programs(Vec<&'static str>),
    /// The kernel lacks support or denies permission.
    Refused(String),
    /// Something else went wrong.
    Failed(String),
}

impl Missing {
    /// Classifies a program's error message by its `strerror` text.
    pub(crate) fn read(why: String) -> Self {
        let message = why.to_lowercase();
        let refusals = ["not permitted", "permission denied", "not supported"];
        if refusals.iter().any(|refusal| message.contains(refusal)) {
            Self::Refused(why)
        } else {
            Self::Failed(why)
        }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Programs(programs) => {
                let programs = programs.join(", ");
                write!(
                    f,
                    "not installed: {programs}; cargo xtask setup --long does it"
                )
            }
            Self::Refused(why) => write!(f, "the kernel does not permit it: {why}"),
            Self::Failed(why) => f.write_str(why),
        }
    }
}

/// The source and destination machine.
type Link = (String, String);

/// Machines, and the faults on their links.
#[derive(Debug)]
pub(crate) struct Machines {
    machines: BTreeMap<String, Machine>,
    hub: Machine,
    /// Packet loss in percent.
    drops: Mutex<BTreeMap<Link, u32>>,
}

/// Runs a command to completion. The error includes its stderr.
fn run_with_input(command: &mut Command, input: &str) -> Result<Output, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(Stdio::piped());
    let line = format!("{command:?}");
    let mut child = command
        .spawn()
        .map_err(|error| format!("{line}: {error}"))?;
    let mut stdin = child.stdin.take().expect("it is piped");
    // If it exits early, stderr has the reason.
    let _written = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child
        .wait_with_output()
        .map_err(|error| format!("{line}: {error}"))?;
    if output.status.success() {
        return Ok(output);
    }
    let why = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(format!("{line}: {}: {}", output.status, why.trim()))
}

/// A command with the `sbin` directories on its path.
fn command(program: &str) -> Command {
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new(program);
    command.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    // Error messages are parsed.
    command.env("LC_ALL", "C");
    command
}

impl Machine {
    fn start(plan: &Plan, address: u8) -> Result<Self, String> {
        let name = &plan.host;
        let mut holder = command("unshare");
        holder.args(["--net", "--mount", "--uts", "--propagation", "private"]);
        holder.args(["sh", "-c", HOLD, "sh", name]);
        if let Some((path, size)) = &plan.disk {
            holder.arg(path).arg(size);
        }
        holder.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = holder
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("unshare: {error}"))?;
        let stdout = holder.stdout.take().expect("it is piped");
        let mut line = String::new();
        let read = BufReader::new(stdout).read_line(&mut line);
        if read.is_err() || line.trim() != "ready" {
            let mut why = String::new();
            let _read = holder.stderr.take().map(|mut e| e.read_to_string(&mut why));
            let _ended = holder.wait();
            return Err(format!("no namespaces for {name}: {}", why.trim()));
        }
        let root = format!("/proc/{}/root", holder.id());
        let disk = plan.disk.as_ref();
        let disk = disk.map(|(path, _)| PathBuf::from(format!("{root}{}", path.display())));
        Ok(Self {
            holder,
            address: IpAddr::V4(Ipv4Addr::new(10, 77, 0, address)),
            disk,
        })
    }

    fn namespace(&self, kind: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/ns/{kind}", self.holder.id()))
    }

    /// The prefix of a command that runs on this machine.
    fn prefix(&self) -> Vec<String> {
        let mut words = vec!["nsenter".to_owned()];
        let mut enter = |flag: &str, kind: &str| {
            words.push(format!("--{flag}={}", self.namespace(kind).display()));
        };
        enter("net", "net");
        enter("uts", "uts");
        // Entering a mount namespace resets the working directory, so do it only if needed.
        if self.disk.is_some() {
            enter("mount", "mnt");
        }
        words
    }

    fn run(&self, program: &str, args: &[&str], input: &str) -> Result<Output, String> {
        let words = self.prefix();
        let mut command = command(&words[0]);
        command.args(&words[1..]).arg(program).args(args);
        run_with_input(&mut command, input)
    }
}

impl Machines {
    /// Checks that this host can simulate machines.
    pub(crate) fn permitted() -> Result<(), Missing> {
        let is_installed = |program: &&&str| {
            let output = command(program).arg("-V").output();
            !output.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        };
        let missing: Vec<&str> = PROGRAMS
            .iter()
            .filter(|it| !is_installed(it))
            .copied()
            .collect();
        if !missing.is_empty() {
            return Err(Missing::Programs(missing));
        }
        Self::probe().map_err(Missing::read)
    }

    fn probe() -> Result<(), String> {
        let plans = ["one", "other"].map(|name| Plan {
            name: name.to_owned(),
            host: name.to_owned(),
            disk: None,
        });
        let machines = Self::start(&plans)?;
        machines.drop_packets(&[("one".to_owned(), "other".to_owned())], 50)
    }

    /// Creates the machines on one network.
    pub(crate) fn start(plans: &[Plan]) -> Result<Self, String> {
        let plan = Plan {
            name: "hub".to_owned(),
            host: "hub".to_owned(),
            disk: None,
        };
        let hub = Machine::start(&plan, 254)?;
        let bridge = "ip link add bridge type bridge && ip link set bridge up";
        hub.run("sh", &["-c", bridge], "")?;
        let mut machines = BTreeMap::new();
        for (number, plan) in (1..).zip(plans) {
            let (machine, name) = (Machine::start(plan, number)?, &plan.name);
            let wire = format!(
                "ip link add to-{name} type veth peer name eth0 netns {} && \
                 ip link set to-{name} master bridge up",
                machine.holder.id()
            );
            hub.run("sh", &["-c", &wire], "")?;
            let address = machine.address;
            let up = format!("ip addr add {address}/24 dev eth0 && ip link set eth0 up");
            machine.run("sh", &["-c", &up], "")?;
            machines.insert(name.clone(), machine);
        }
        Ok(Self {
            machines,
            hub,
            drops: Mutex::default(),
        })
    }

    fn machine(&self, name: &str) -> &Machine {
        let found = self.machines.get(name);
        found.unwrap_or_else(|| panic!("no machine {name}"))
    }

    /// The prefix of a command that runs on a machine.
    pub(crate) fn prefix(&self, name: &str) -> Vec<String> {
        self.machine(name).prefix()
    }

    pub(crate) fn address(&self, name: &str) -> IpAddr {
        self.machine(name).address
    }

    /// Machine names by address.
    pub(crate) fn names(&self) -> BTreeMap<IpAddr, String> {
        let machines = self.machines.iter();
        machines
            .map(|(name, machine)| (machine.address, name.clone()))
            .collect()
    }

    /// A runtime whose threads are on the network of a machine.
    pub(crate) fn runtime(&self, name: &str, threads: usize) -> Runtime {
        let network = File::open(self.machine(name).namespace("net")).expect("the holder lives");
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .on_thread_start(move || {
                let moved =
                    move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network));
                moved.expect("who makes namespaces may enter them");
            })
            .enable_all()
            .build()
            .expect("a runtime")
    }

    /// Drops a percentage of the packets on these links; 100 cuts them.
    pub(crate) fn drop_packets(&self, links: &[Link], percent: u32) -> Result<(), String> {
        let mut drops = self.drops.lock();
        for link in links {
            let before = drops.get(link).copied().unwrap_or(0);
            drops.insert(link.clone(), before.max(percent));
        }
        self.apply(&drops)
    }

    /// Removes all packet loss.
    pub(crate) fn heal(&self) -> Result<(), String> {
        let mut drops = self.drops.lock();
        let touched = std::mem::take(&mut *drops);
        let none = touched.into_keys().map(|link| (link, 0)).collect();
        self.apply(&none)
    }

    fn apply(&self, drops: &BTreeMap<Link, u32>) -> Result<(), String> {
        let mut rules: BTreeMap<&str, String> = BTreeMap::new();
        for ((from, to), percent) in drops {
            let from = self.address(from);
            let rule = match *percent {
                0 => String::new(),
                ALL => format!("ip saddr {from} drop\n"),
                some => format!("ip saddr {from} numgen random mod 100 < {some} drop\n"),
            };
            rules.entry(to).or_default().push_str(&rule);
        }
        for (name, rules) in rules {
            // Replaces the table in one transaction. Creating it first makes the deletion succeed.
            let script = format!(
                "table inet chaos {{\n}}\n\
                 delete table inet chaos\n\
                 table inet chaos {{\n\
                 chain arriving {{\n\
                 type filter hook input priority 0; policy accept;\n\
                 {rules}}}\n}}\n"
            );
            self.machine(name).run("nft", &["-f", "-"], &script)?;
        }
        Ok(())
    }

    /// Fills a machine's small disk until the returned file is dropped. The file is unnamed, so
    /// daemons cannot see it and it needs no cleanup.
    pub(crate) fn fill(&self, name: &str) -> Result<File, String> {
        let disk = self.machine(name).disk.as_ref();
        let disk = disk.ok_or_else(|| format!("{name} has no small disk"))?;
        let flags = i32::try_from(OFlags::TMPFILE.bits()).expect("a small number");
        let file = File::options().write(true).custom_flags(flags).open(disk);
        let mut file = file.map_err(|error| format!("{}: {error}", disk.display()))?;
        Self::fill_up(&mut file)?;
        Ok(file)
    }

    /// Extends the file until its disk is full.
    pub(crate) fn fill_up(file: &mut File) -> Result<(), String> {
        let mut chunk = vec![0x5A; CHUNK];
        while !chunk.is_empty() {
            match file.write_all(&chunk) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                    chunk.truncate(chunk.len() / 2);
                }
                Err(error) => return Err(format!("a disk that is to be full: {error}")),
            }
        }
        Ok(())
    }

    /// The processes on the network of a machine, without its holder; zombies have none.
    pub(crate) fn processes(&self, name: &str) -> Vec<u32> {
        let machine = self.machine(name);
        let Ok(network) = std::fs::read_link(machine.namespace("net")) else {
            return Vec::new();
        };
        let pid = |process: &PathBuf| process.file_name()?.to_str()?.parse::<u32>().ok();
        let processes = entries(Path::new("/proc"));
        processes
            .iter()
            .filter(|process| {
                let theirs = std::fs::read_link(process.join("ns/net"));
                theirs.is_ok_and(|theirs| theirs == network)
            })
            .filter_map(pid)
            // Some of this process's threads enter the namespace too.
            .filter(|pid| *pid != machine.holder.id() && *pid != std::process::id())
            .collect()
    }

    /// A state directory on a small disk, as seen from outside of the machine's mounts.
    pub(crate) fn disk(&self, name: &str) -> Option<&Path> {
        self.machine(name).disk.as_deref()
    }

    /// Whether all holders are running.
    pub(crate) fn are_alive(&mut self) -> bool {
        let all = self.machines.values_mut().chain([&mut self.hub]);
        all.into_iter()
            .all(|machine| matches!(machine.holder.try_wait(), Ok(None)))
    }
}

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

/// Everything that arrives is dropped.
const ALL: u32 = 100;

/// Bytes written at once into a disk that is to be full.
const PIECE: usize = 64 << 10;

/// What the holder of a machine does: `$1` is its name, `$2` where its small disk lies, `$3` how
/// large that is.
const HOLD: &str = r#"
echo "$1" > /proc/sys/kernel/hostname && ip link set lo up || exit 1
if [ -n "$2" ]; then mount -t tmpfs -o "size=$3" mete-chaos "$2" || exit 1; fi
echo ready && exec cat > /dev/null
"#;

/// One machine.
#[derive(Debug)]
struct Machine {
    holder: Child,
    address: IpAddr,
    /// Its small disk, as seen from outside of its mounts.
    disk: Option<PathBuf>,
}

/// A machine to be made.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// What it is called here; short enough for the name of a network interface.
    pub(crate) name: String,
    /// The name it has itself.
    pub(crate) host: String,
    /// Where its small disk lies, and how large that is. Without one it has the mounts of this
    /// machine.
    pub(crate) disk: Option<(PathBuf, &'static str)>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The namespaces go with the last process in them.
        let _ended = self.holder.kill();
        let _reaped = self.holder.wait();
    }
}

/// What machines of their own need besides a shell.
const PROGRAMS: [&str; 4] = ["unshare", "nsenter", "ip", "nft"];

/// Why there are no machines of their own.
#[derive(Clone, Debug)]
pub(crate) enum Missing {
    /// `cargo xtask setup --long` installs them.
    Programs(Vec<&'static str>),
    /// The kernel does not do it, or not for us.
    Refused(String),
    /// Something else went wrong.
    Failed(String),
}

impl Missing {
    /// What a program said, in the words of the C library.
    pub(crate) fn read(why: String) -> Self {
        let said = why.to_lowercase();
        let refusals = ["not permitted", "permission denied", "not supported"];
        if refusals.iter().any(|refusal| said.contains(refusal)) {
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

/// From which machine, to which.
type Link = (String, String);

/// Machines, and what is done to the links between them.
#[derive(Debug)]
pub(crate) struct Machines {
    machines: BTreeMap<String, Machine>,
    hub: Machine,
    /// How many of a hundred packets are dropped.
    drops: Mutex<BTreeMap<Link, u32>>,
}

/// Runs a command to its end; what it wrote on stderr is the error.
fn done(command: &mut Command, input: &str) -> Result<Output, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(Stdio::piped());
    let said = format!("{command:?}");
    let mut child = command
        .spawn()
        .map_err(|error| format!("{said}: {error}"))?;
    let mut stdin = child.stdin.take().expect("it is piped");
    // One that ended early says why on stderr.
    let _written = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child
        .wait_with_output()
        .map_err(|error| format!("{said}: {error}"))?;
    if output.status.success() {
        return Ok(output);
    }
    let why = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(format!("{said}: {}: {}", output.status, why.trim()))
}

/// A command with the places where administrators' programs lie on the path.
fn command(program: &str) -> Command {
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new(program);
    command.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    // What they say is read.
    command.env("LC_ALL", "C");
    command
}

impl Machine {
    fn start(plan: &Plan, address: u8) -> Result<Self, String> {
        let name = &plan.host;
        let mut holder = command("unshare");
        holder.args(["--net", "--mount", "--uts", "--propagation", "private"]);
        holder.args(["sh", "-c", HOLD, "sh", name]);
        if let Some((place, size)) = &plan.disk {
            holder.arg(place).arg(size);
        }
        holder.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = holder
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("unshare: {error}"))?;
        let said = holder.stdout.take().expect("it is piped");
        let mut line = String::new();
        let read = BufReader::new(said).read_line(&mut line);
        if read.is_err() || line.trim() != "ready" {
            let mut why = String::new();
            let _said = holder.stderr.take().map(|mut e| e.read_to_string(&mut why));
            let _ended = holder.wait();
            return Err(format!("no namespaces for {name}: {}", why.trim()));
        }
        let root = format!("/proc/{}/root", holder.id());
        let disk = plan.disk.as_ref();
        let disk = disk.map(|(place, _)| PathBuf::from(format!("{root}{}", place.display())));
        Ok(Self {
            holder,
            address: IpAddr::V4(Ipv4Addr::new(10, 77, 0, address)),
            disk,
        })
    }

    fn namespace(&self, kind: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/ns/{kind}", self.holder.id()))
    }

    /// The words that run a program there.
    fn way(&self) -> Vec<String> {
        let mut words = vec!["nsenter".to_owned()];
        let mut enter = |flag: &str, kind: &str| {
            words.push(format!("--{flag}={}", self.namespace(kind).display()));
        };
        enter("net", "net");
        enter("uts", "uts");
        // Who enters other mounts loses its working directory.
        if self.disk.is_some() {
            enter("mount", "mnt");
        }
        words
    }

    fn run(&self, program: &str, args: &[&str], input: &str) -> Result<Output, String> {
        let words = self.way();
        let mut command = command(&words[0]);
        command.args(&words[1..]).arg(program).args(args);
        done(&mut command, input)
    }
}

impl Machines {
    /// What is missing for machines of their own; nothing when all is there.
    pub(crate) fn permitted() -> Result<(), Missing> {
        let is_there = |program: &&&str| {
            let asked = command(program).arg("-V").output();
            !asked.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        };
        let missing: Vec<&str> = PROGRAMS
            .iter()
            .filter(|it| !is_there(it))
            .copied()
            .collect();
        if !missing.is_empty() {
            return Err(Missing::Programs(missing));
        }
        Self::tried().map_err(Missing::read)
    }

    fn tried() -> Result<(), String> {
        let plans = ["one", "other"].map(|name| Plan {
            name: name.to_owned(),
            host: name.to_owned(),
            disk: None,
        });
        let tried = Self::start(&plans)?;
        tried.drop_some(&[("one".to_owned(), "other".to_owned())], 50)
    }

    /// Makes them all, each with its address on one network.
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

    /// The words that run a program on a machine.
    pub(crate) fn way(&self, name: &str) -> Vec<String> {
        self.machine(name).way()
    }

    /// Its address.
    pub(crate) fn address(&self, name: &str) -> IpAddr {
        self.machine(name).address
    }

    /// All addresses, and whose they are.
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

    /// Drops so many of a hundred packets of these links; 100 cuts them.
    pub(crate) fn drop_some(&self, links: &[Link], of_hundred: u32) -> Result<(), String> {
        let mut drops = self.drops.lock();
        for link in links {
            let before = drops.get(link).copied().unwrap_or(0);
            drops.insert(link.clone(), before.max(of_hundred));
        }
        self.apply(&drops)
    }

    /// Nothing is dropped on purpose any more.
    pub(crate) fn heal(&self) -> Result<(), String> {
        let mut drops = self.drops.lock();
        let touched = std::mem::take(&mut *drops);
        let none = touched.into_keys().map(|link| (link, 0)).collect();
        self.apply(&none)
    }

    fn apply(&self, drops: &BTreeMap<Link, u32>) -> Result<(), String> {
        let mut rules: BTreeMap<&str, String> = BTreeMap::new();
        for ((from, to), of_hundred) in drops {
            let from = self.address(from);
            let rule = match *of_hundred {
                0 => String::new(),
                ALL => format!("ip saddr {from} drop\n"),
                some => format!("ip saddr {from} numgen random mod 100 < {some} drop\n"),
            };
            rules.entry(to).or_default().push_str(&rule);
        }
        for (name, rules) in rules {
            // One transaction: made if it was not there, removed, made anew.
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

    /// Takes all room on the small disk of a machine, until what is given is dropped. The file has
    /// no name: nobody finds it, and nothing is left of it.
    pub(crate) fn fill(&self, name: &str) -> Result<File, String> {
        let disk = self.machine(name).disk.as_ref();
        let disk = disk.ok_or_else(|| format!("{name} has no small disk"))?;
        let flags = i32::try_from(OFlags::TMPFILE.bits()).expect("a small number");
        let file = File::options().write(true).custom_flags(flags).open(disk);
        let mut file = file.map_err(|error| format!("{}: {error}", disk.display()))?;
        Self::fill_up(&mut file)?;
        Ok(file)
    }

    /// Takes what has become free meanwhile too.
    pub(crate) fn fill_up(file: &mut File) -> Result<(), String> {
        let mut piece = vec![0x5A; PIECE];
        while !piece.is_empty() {
            match file.write_all(&piece) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                    piece.truncate(piece.len() / 2);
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
            // This process' own threads visit; they are not looked at one by one.
            .filter(|pid| *pid != machine.holder.id() && *pid != std::process::id())
            .collect()
    }

    /// A state directory on a small disk, as seen from outside of the machine's mounts.
    pub(crate) fn disk(&self, name: &str) -> Option<&Path> {
        self.machine(name).disk.as_deref()
    }

    /// Whether all holders are there.
    pub(crate) fn stand(&mut self) -> bool {
        let all = self.machines.values_mut().chain([&mut self.hub]);
        all.into_iter()
            .all(|machine| matches!(machine.holder.try_wait(), Ok(None)))
    }
}

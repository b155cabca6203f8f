//! The end-to-end harness: a cluster of real processes that a test can start, kill, restart and
//! query.
//!
//! A [`Site`] is a temporary directory with all state, run records, logs and the client
//! configuration. Daemons are the built `mete` binary, and tests observe them through `-o json`,
//! the SDK or gRPC. Tests wait for conditions with a deadline instead of sleeping. When one fails,
//! the cluster's status and logs are printed. No process outlives its site.

pub(crate) mod command;
pub(crate) mod control_plane;
pub(crate) mod daemon;
pub(crate) mod framework;
pub(crate) mod gpus;
pub(crate) mod kube;
pub(crate) mod reap;
pub(crate) mod relay;
pub(crate) mod schema;
pub(crate) mod terminal;
pub(crate) mod trio;
mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

pub(crate) use mete_test_support::Rng;
use mete_test_support::containers::{Containerd, Release};
pub(crate) use mete_test_support::reserve::port as free_port;
pub(crate) use mete_test_support::wait::{DEADLINE, holds, until, within};
use serde_json::Value;

use self::command::Answer;
use self::daemon::{Daemon, program_of};
pub(crate) use self::wait::wait_for_file;

/// The program under test.
pub(crate) const METE: &str = env!("CARGO_BIN_EXE_mete");

/// How `mete dev` is started here.
const DEV: &[&str] = &[
    "dev",
    "--headless",
    "--ready-json",
    "--listen",
    "127.0.0.1:0",
];

/// Under this name commands of users run, as daemons do under theirs.
pub(crate) const DESK: &str = "desk";

/// A user that owns nothing.
pub(crate) const NOBODY: u32 = 65_534;

static SITES: AtomicU32 = AtomicU32::new(0);

/// One cluster in one temporary directory.
#[derive(Debug)]
pub(crate) struct Site {
    directory: tempfile::TempDir,
    /// Unique on this machine for as long as the test runs; part of every node's name.
    pub(crate) mark: String,
    address: String,
    /// The command that runs a program on the machine of a daemon; this machine without one.
    machines: BTreeMap<String, Vec<String>>,
    /// Where states of agents lie that are not below the site for this process.
    elsewhere: Vec<PathBuf>,
    daemons: BTreeMap<String, Daemon>,
}

impl Site {
    /// An empty site: nothing runs.
    pub(crate) fn new() -> Self {
        let number = SITES.fetch_add(1, Ordering::Relaxed);
        let mark = format!("{}-{number}", std::process::id());
        let directory = tempfile::Builder::new()
            .prefix(&format!("mete-site-{mark}-"))
            .tempdir()
            .expect("a temporary directory");
        for name in ["logs", "work", "tmp"] {
            std::fs::create_dir(directory.path().join(name)).expect("a directory of the site");
        }
        Self {
            directory,
            mark,
            address: String::new(),
            machines: BTreeMap::new(),
            elsewhere: Vec::new(),
            daemons: BTreeMap::new(),
        }
    }

    /// Starts a master and nothing else.
    pub(crate) fn with_master() -> Self {
        let mut site = Self::new();
        site.start_master();
        site
    }

    /// Starts a master, agents of these names with the same flags, and the batch framework.
    pub(crate) fn with_agents(names: &[&str], flags: &[&str]) -> Self {
        let mut site = Self::with_master();
        for name in names {
            site.start_agent(name, flags);
        }
        site.start_batch();
        site
    }

    /// Like [`Self::with_agents`], with the one agent `n1` on the whole machine.
    pub(crate) fn cluster() -> Self {
        Self::with_agents(&["n1"], &[])
    }

    /// Starts containerd and a cluster whose agent `n1` uses it. `None` if the test is skipped.
    pub(crate) fn start_with_containers(&mut self, release: Release) -> Option<Containerd> {
        let containerd = Containerd::start(release, &self.path("containerd"))?;
        self.start_master();
        let socket = containerd.socket().display().to_string();
        self.start_agent("n1", &["--share", "1,1GiB", "--containers", &socket]);
        self.start_batch();
        Some(containerd)
    }

    /// `mete dev` with these flags.
    pub(crate) fn dev(flags: &[&str]) -> Self {
        let mut site = Self::new();
        site.spawn("dev", &[DEV, flags].concat());
        site.wait_for_dev();
        site
    }

    /// `mete dev` of an ordinary user, also when the tests run as root.
    pub(crate) fn dev_as_nobody() -> Self {
        let mut site = Self::new();
        // The program may lie where only its owner may go. Copied by another process: what a test
        // beside this one starts meanwhile would hold a file open that is being written here, and
        // no program starts from one.
        let copied = Command::new("cp").arg(METE).arg(site.path("mete")).status();
        assert!(
            copied.expect("cp starts").success(),
            "no copy of the program"
        );
        for name in ["", "logs", "work", "tmp"] {
            let path = site.path(name);
            std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)).expect("root gives away");
        }
        let started = Daemon::start_as_nobody(&site, "dev", DEV);
        site.daemons.insert("dev".to_owned(), started);
        site.wait_for_dev();
        site
    }

    fn wait_for_dev(&mut self) {
        let ready: Value = until("mete dev to be ready", || {
            let said = self.daemon("dev").alive()?;
            let line = said.lines().find(|line| line.contains("DevReady"));
            line.and_then(|line| serde_json::from_str(line).ok())
                .ok_or(said)
        });
        self.address = ready["masters"][0]
            .as_str()
            .expect("a master's address")
            .to_owned();
    }

    /// A path in the site.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The site itself.
    pub(crate) fn root(&self) -> &Path {
        self.directory.path()
    }

    /// A path in the site, as an argument.
    pub(crate) fn arg(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// The master's `host:port`; empty before there is one.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Says where the master is that a story started by itself.
    pub(crate) fn set_address(&mut self, address: &str) {
        address.clone_into(&mut self.address);
    }

    /// From now on the daemon of this name is started by a command that goes to its machine first.
    pub(crate) fn place(&mut self, name: &str, way: Vec<String>) {
        self.machines.insert(name.to_owned(), way);
    }

    /// From now on these daemons are started from a file of the site: the program that
    /// `METE_EARLIER` names, else a copy of this one.
    pub(crate) fn install_earlier(&mut self, names: &[&str]) {
        self.install(&std::env::var("METE_EARLIER").unwrap_or_else(|_| METE.to_owned()));
        let way = [
            "sh",
            "-c",
            "shift; exec \"$0\" \"$@\"",
            &self.arg("program"),
        ]
        .map(str::to_owned);
        for name in names {
            self.place(name, way.to_vec());
        }
    }

    /// Replaces that file, under whoever runs it.
    pub(crate) fn install(&self, from: &str) {
        // By a process of its own: a file that any thread here has open cannot be run.
        let installed = Command::new("install")
            .args([from, &self.arg("program")])
            .status();
        assert!(installed.expect("install").success());
    }

    /// The state of an agent lies here too when the site is cleared up.
    pub(crate) fn clears_up(&mut self, state: &Path) {
        self.elsewhere.push(state.to_owned());
    }

    /// The command that goes to the machine of a daemon, or else to that of users; empty for this
    /// one.
    pub(crate) fn machine(&self, name: &str) -> &[String] {
        let placed = self.machines.get(name).or_else(|| self.machines.get(DESK));
        placed.map_or(&[], Vec::as_slice)
    }

    /// The name of a node of this site in the cluster.
    pub(crate) fn node(&self, name: &str) -> String {
        format!("{name}-{}", self.mark)
    }

    /// Founds the cluster and starts its master; makes the role `batch`.
    pub(crate) fn start_master(&mut self) {
        self.found_master();
        self.start_founded_master();
        for role in ["batch", "service", "dev"] {
            // Roles are for masters of this release: that all are is known a moment later.
            self.until_done(&["quota", "set", role]);
        }
    }

    /// `mete master init`, and a port that stays the same over restarts.
    pub(crate) fn found_master(&mut self) {
        let state = self.arg("master");
        self.mete(&["master", "init", "--state-dir", &state]).done();
        self.address = format!("127.0.0.1:{}", free_port());
    }

    /// `mete master start` on a founded directory; waits until it leads.
    pub(crate) fn start_founded_master(&mut self) {
        let (state, listen) = (self.arg("master"), self.address.clone());
        self.spawn(
            "master",
            &[
                "master",
                "start",
                "--state-dir",
                &state,
                "--listen",
                &listen,
            ],
        );
        self.wait_for_master();
    }

    /// Waits until the master leads and answers.
    pub(crate) fn wait_for_master(&mut self) {
        until("the master to lead", || {
            self.daemon("master").alive()?;
            let answer = self.mete(&["status", "-o", "json", "--timeout", "5s"]);
            holds(answer.code == 0, || answer.to_string())
        });
    }

    /// `mete agent start`; waits until it is registered.
    pub(crate) fn start_agent(&mut self, name: &str, flags: &[&str]) {
        let (state, run, node) = (self.arg(name), self.arg("run"), self.node(name));
        let mut args = vec!["agent", "start", "--state-dir", &state, "--run-dir", &run];
        args.extend(["--name", &node, "--listen", "127.0.0.1:0"]);
        // Tasks tell their process ids, and tests look for them.
        args.extend(["--view", "host"]);
        args.extend(flags);
        self.spawn(name, &args);
        self.wait_for_agent(name);
    }

    /// Waits until the present process of this agent is registered and its node ready.
    pub(crate) fn wait_for_agent(&mut self, name: &str) {
        self.wait_for_log(name, "is registered");
        self.wait_for_node(name, "ready");
    }

    /// Waits until the master says so of this node.
    pub(crate) fn wait_for_node(&self, name: &str, state: &str) {
        let node = self.node(name);
        until(&format!("node {node} to be {state}"), || {
            let list = self.json(&["node", "list"]);
            let found = list.find("name", &node)?;
            holds(found["state"].as_str() == Some(state), || found.to_string())
        });
    }

    /// `mete batch start`; waits until it answers.
    pub(crate) fn start_batch(&mut self) {
        self.spawn("batch", &["batch", "start", "--role", "batch"]);
        self.wait_for_batch();
    }

    /// Waits until the present process of the batch framework answers.
    pub(crate) fn wait_for_batch(&mut self) {
        until("the batch framework to answer", || {
            self.daemon("batch").alive()?;
            let answer = self.mete(&["batch", "list", "-A", "--timeout", "5s"]);
            holds(answer.code == 0, || answer.to_string())
        });
    }

    /// Runs `mete` with an input of its own.
    pub(crate) fn fed(&self, args: &[&str], input: &[u8]) -> Output {
        let mut command = program_of(self, DESK);
        command.args(args).stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let mut stdin = child.stdin.take().expect("a pipe");
        let input = input.to_vec();
        let feeding = std::thread::spawn(move || {
            // A command may leave before it has read everything.
            let _reads_no_more = stdin.write_all(&input);
        });
        let output = child.wait_with_output().expect("its end");
        feeding.join().expect("no panic");
        output
    }

    /// Starts a daemon of this name, also in the place of one that has ended.
    pub(crate) fn spawn(&mut self, name: &str, args: &[&str]) {
        let started = Daemon::start(self, name, args);
        let before = self.daemons.insert(name.to_owned(), started);
        let is_alone = before.is_none_or(|mut old| old.status().is_some());
        assert!(is_alone, "{name} was started twice: use restart");
    }

    /// A daemon that was started.
    pub(crate) fn daemon(&mut self, name: &str) -> &mut Daemon {
        self.daemons
            .get_mut(name)
            .unwrap_or_else(|| panic!("no daemon {name} was started"))
    }

    /// Sends a signal to a daemon.
    pub(crate) fn signal(&self, name: &str, signal: rustix::process::Signal) {
        let daemon = self.daemons.get(name);
        daemon
            .unwrap_or_else(|| panic!("no daemon {name} was started"))
            .signal(signal);
    }

    /// The same, unless it has ended.
    pub(crate) fn signal_if_there(&mut self, name: &str, signal: rustix::process::Signal) {
        let daemon = self.daemon(name);
        if daemon.status().is_none() {
            daemon.signal(signal);
        }
    }

    /// SIGKILL; what it left behind stays.
    pub(crate) fn kill(&mut self, name: &str) {
        self.daemon(name).kill();
    }

    /// Starts a daemon that has ended again, as it was started first.
    pub(crate) fn restart(&mut self, name: &str) {
        let mut old = self
            .daemons
            .remove(name)
            .unwrap_or_else(|| panic!("no daemon {name}"));
        old.kill();
        let args: Vec<&str> = old.args.iter().map(String::as_str).collect();
        let started = Daemon::start_again(self, name, &args, old.starts);
        self.daemons.insert(name.to_owned(), started);
    }

    /// The same in a mount namespace of its own, after a command of the shell that may change what
    /// is mounted there; `$0` is the site.
    pub(crate) fn restart_under(&mut self, name: &str, shell: &str) {
        let mut old = self
            .daemons
            .remove(name)
            .unwrap_or_else(|| panic!("no daemon {name}"));
        old.kill();
        let started = Daemon::start_under(self, name, &old, shell);
        self.daemons.insert(name.to_owned(), started);
    }

    /// Whether this user may have a mount namespace.
    pub(crate) fn may_mount(&self) -> bool {
        let tried = Command::new("unshare").args(["--mount", "true"]).output();
        rustix::process::geteuid().is_root() && tried.is_ok_and(|tried| tried.status.success())
    }

    /// Runs `mete` with these arguments to its end.
    pub(crate) fn mete(&self, args: &[&str]) -> Answer {
        command::run(self, args, &[])
    }

    /// Like [`Self::mete`], for a line of arguments that are separated by spaces.
    pub(crate) fn cli(&self, line: &str) -> Answer {
        self.mete(&line.split(' ').collect::<Vec<_>>())
    }

    /// Like [`Self::cli`], followed by `-- sh -c SCRIPT`.
    pub(crate) fn sh(&self, line: &str, script: &str) -> Answer {
        let args: Vec<&str> = line.split(' ').chain(["--", "sh", "-c", script]).collect();
        self.mete(&args)
    }

    /// Runs `mete … -o json`, which must work, and reads its envelope.
    pub(crate) fn json(&self, args: &[&str]) -> command::Envelope {
        self.json_on(DESK, args)
    }

    /// The same on the machine of a daemon.
    pub(crate) fn json_on(&self, name: &str, args: &[&str]) -> command::Envelope {
        let mut all = args.to_vec();
        all.extend(["-o", "json"]);
        let answer = command::run_on(self, name, &all);
        assert_eq!(answer.code, 0, "{answer}");
        command::Envelope::read(&answer)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            reap::report(self);
        }
        for daemon in self.daemons.values_mut() {
            daemon.kill();
        }
        reap::reap(self.root(), &self.elsewhere);
        // This also finds agents whose checkpoint was replaced or is on a mount that has gone.
        mete_test_support::cleanup::remove_agent_cgroups(&format!("-{}-", self.mark));
    }
}

/// Parses a CPU list such as `0-3,8`, independently of the product's parser.
pub(crate) fn cpus(list: &str) -> BTreeSet<u32> {
    let number = |text: &str| text.parse::<u32>().expect("a core's number");
    let parts = list.split(',').filter(|part| !part.is_empty());
    parts
        .flat_map(|part| match part.split_once('-') {
            Some((first, last)) => number(first)..=number(last),
            None => number(part)..=number(part),
        })
        .collect()
}

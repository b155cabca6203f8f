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
pub(crate) mod postgres;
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

/// Takes the place of `mount` in a script, where that could hide the checkout or the program.
pub(crate) const COVER: &str = concat!(
    "env KEEP_VISIBLE='",
    env!("CARGO_BIN_EXE_mete"),
    "' '",
    env!("CARGO_MANIFEST_DIR"),
    "/tests/support/cover'"
);

/// How `mete dev` is started here.
const DEV: &[&str] = &[
    "dev",
    "--headless",
    "--ready-json",
    "--listen",
    "127.0.0.1:0",
];

/// The machine name under which client commands run.
pub(crate) const CLIENT: &str = "desk";

/// An unprivileged user.
pub(crate) const NOBODY: u32 = 65_534;

static SITES: AtomicU32 = AtomicU32::new(0);

/// The text of a script file, with [`COVER`] as its function `cover`.
pub(crate) fn with_cover(script: &str) -> String {
    script.replacen('\n', &format!("\ncover() {{ {COVER} \"$@\"; }}\n"), 1)
}

/// One cluster in one temporary directory.
#[derive(Debug)]
pub(crate) struct Site {
    directory: tempfile::TempDir,
    /// Unique on this machine for as long as the test runs; part of every node's name.
    pub(crate) mark: String,
    address: String,
    /// The command prefix that enters each daemon's machine. Without one, it runs on the host.
    machines: BTreeMap<String, Vec<String>>,
    /// Agent state directories outside the site's directory.
    external_states: Vec<PathBuf>,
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
            external_states: Vec::new(),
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
        // Other users may not be able to reach the built binary. A child process copies it, because
        // a concurrent test's fork would inherit our open descriptor and cause `ETXTBSY`.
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
            let log = self.daemon("dev").alive()?;
            let line = log.lines().find(|line| line.contains("DevReady"));
            line.and_then(|line| serde_json::from_str(line).ok())
                .ok_or(log)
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

    /// The site's directory.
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

    /// Sets the address of a master that the test started itself.
    pub(crate) fn set_address(&mut self, address: &str) {
        address.clone_into(&mut self.address);
    }

    /// Sets the command prefix for later starts of the daemon `name`.
    pub(crate) fn set_prefix(&mut self, name: &str, prefix: Vec<String>) {
        self.machines.insert(name.to_owned(), prefix);
    }

    /// Makes these daemons run a binary in the site: a copy of `METE_EARLIER`, or else of this
    /// build.
    pub(crate) fn install_earlier(&mut self, names: &[&str]) {
        self.install(&std::env::var("METE_EARLIER").unwrap_or_else(|_| METE.to_owned()));
        let prefix = [
            "sh",
            "-c",
            "shift; exec \"$0\" \"$@\"",
            &self.arg("program"),
        ]
        .map(str::to_owned);
        for name in names {
            self.set_prefix(name, prefix.to_vec());
        }
    }

    /// Installs this build, and restarts these daemons in order.
    pub(crate) fn upgrade(&mut self, names: &[&str]) {
        self.install(METE);
        for name in names {
            self.daemon(name).stop();
            self.restart(name);
        }
    }

    /// Replaces that binary, even while daemons run it.
    pub(crate) fn install(&self, from: &str) {
        // Copy in a child process: a file that is open for writing here cannot be executed.
        let installed = Command::new("install")
            .args([from, &self.arg("program")])
            .status();
        assert!(installed.expect("install").success());
    }

    /// Includes an agent state directory outside the site in the cleanup.
    pub(crate) fn add_external_state(&mut self, state: &Path) {
        self.external_states.push(state.to_owned());
    }

    /// A daemon's command prefix, or else the client's. Empty for the host.
    pub(crate) fn machine(&self, name: &str) -> &[String] {
        let prefix = self
            .machines
            .get(name)
            .or_else(|| self.machines.get(CLIENT));
        prefix.map_or(&[], Vec::as_slice)
    }

    /// The name of a node of this site in the cluster.
    pub(crate) fn node(&self, name: &str) -> String {
        format!("{name}-{}", self.mark)
    }

    /// Initializes and starts a master, and creates the usual roles.
    pub(crate) fn start_master(&mut self) {
        self.init_master();
        self.start_initialized_master();
        for role in ["batch", "service", "dev"] {
            // This fails until the master has established the cluster's feature level.
            self.until_done(&["quota", "set", role]);
        }
    }

    /// `mete master init`, and a port that stays the same over restarts.
    pub(crate) fn init_master(&mut self) {
        let state = self.arg("master");
        self.mete(&["master", "init", "--state-dir", &state]).done();
        self.address = format!("127.0.0.1:{}", free_port());
    }

    /// Runs `mete master start` on an initialized directory, and waits until it leads.
    pub(crate) fn start_initialized_master(&mut self) {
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
        // Tasks must report PIDs that are valid on the host.
        args.extend(["--view", "host"]);
        args.extend(flags);
        self.spawn(name, &args);
        self.wait_for_agent(name);
    }

    /// Waits until this agent's current process is registered and its node is ready.
    pub(crate) fn wait_for_agent(&mut self, name: &str) {
        self.wait_for_log(name, "is registered");
        self.wait_for_node(name, "ready");
    }

    /// Waits until the master reports this state for a node.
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

    /// Waits until the batch framework's current process responds.
    pub(crate) fn wait_for_batch(&mut self) {
        until("the batch framework to answer", || {
            self.daemon("batch").alive()?;
            let answer = self.mete(&["batch", "list", "-A", "--timeout", "5s"]);
            holds(answer.code == 0, || answer.to_string())
        });
    }

    /// Runs `mete` with `input` on stdin.
    pub(crate) fn mete_with_input(&self, args: &[&str], input: &[u8]) -> Output {
        let mut command = program_of(self, CLIENT);
        command.args(args).stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let mut stdin = child.stdin.take().expect("a pipe");
        let input = input.to_vec();
        let feeding = std::thread::spawn(move || {
            // A command may exit before it has read everything.
            let _reads_no_more = stdin.write_all(&input);
        });
        let output = child.wait_with_output().expect("its end");
        feeding.join().expect("no panic");
        output
    }

    /// Starts a daemon. The name of one that has exited may be reused.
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

    /// Like [`Self::signal`], unless the daemon has exited.
    pub(crate) fn signal_if_alive(&mut self, name: &str, signal: rustix::process::Signal) {
        let daemon = self.daemon(name);
        if daemon.status().is_none() {
            daemon.signal(signal);
        }
    }

    /// Sends SIGKILL, without cleaning up.
    pub(crate) fn kill(&mut self, name: &str) {
        self.daemon(name).kill();
    }

    /// Kills a daemon if it is running, and starts it with the same arguments.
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

    /// Like [`Self::restart`], in a new mount namespace and after a shell command, in which `$0` is
    /// the site's directory.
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
        let output = Command::new("unshare").args(["--mount", "true"]).output();
        rustix::process::geteuid().is_root() && output.is_ok_and(|output| output.status.success())
    }

    /// Runs `mete` with these arguments to completion.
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
        self.json_on(CLIENT, args)
    }

    /// Like [`Self::json`], on a daemon's machine.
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
        reap::reap(self.root(), &self.external_states);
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

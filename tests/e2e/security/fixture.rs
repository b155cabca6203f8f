//! A secure cluster on simulated hosts: the masters `m1`…, the agents `n1`… and `login`, which also
//! runs the batch framework.
//!
//! The test's thread gets a mount namespace with its own `/run` and users (see `setup.sh`), so it
//! must start every process itself. Commands run as `USER@HOST`, with no address or credentials.

use std::collections::BTreeMap;

use mete_client::Dialer;
use mete_client::security::pki::{self, Authority};
use mete_client::security::wire::{Bundle, MemberKind};
use mete_client::security::{Credentials, files, now};
use mete_test_support::skip;
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::chaos::machines::{Machines, Plan};
use crate::support::command::{Answer, Envelope, run_command};
use crate::support::daemon::program;
use crate::support::{CLIENT, DEADLINE, METE, Site, free_port, holds, until, with_cover};

pub(super) const U1: &str = "u1@login";
pub(super) const U2: &str = "u2@login";
pub(super) const MASTERS: [&str; 3] = ["m1", "m2", "m3"];
/// The resources of a task, which suffice to run `mete`.
pub(super) const SMALL: &str = "--cpus 50m --memory 256MiB";

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) site: Site,
    /// Without them, all hosts share the loopback interface.
    pub(super) machines: Option<Machines>,
    pub(super) masters: BTreeMap<&'static str, String>,
    /// Root on a live master's host.
    admin: String,
    pub(super) agent_flags: String,
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

fn words(line: &str) -> Vec<String> {
    shlex::split(line).expect("balanced quotes")
}

fn kind_of(daemon: &str) -> &str {
    match daemon.trim_end_matches(char::is_numeric) {
        "m" => "master",
        "n" => "agent",
        other => other,
    }
}

impl Cluster {
    /// Hosts on loopback, on which nothing runs yet. `None` if the test is skipped.
    pub(super) fn new() -> Option<Self> {
        let site = Site::new();
        if !site.may_mount() {
            skip("secure clusters: Unix users need root and a mount namespace");
            return None;
        }
        #[expect(unsafe_code, reason = "rustix has deprecated its safe unshare")]
        // SAFETY: only unsharing the descriptor table is unsafe.
        let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNS) };
        unshared.expect("a mount namespace");
        let sh = |script: &str| run_command(&site, program(&site, "sh"), &["-c", script], None);
        sh(&with_cover(include_str!("setup.sh"))).done();
        if sh("id u1").code != 0 {
            skip("secure clusters: libnss-systemd is missing; cargo xtask setup installs it");
            return None;
        }
        // The test's own clients must not look for a cluster on this machine.
        Credentials::set_for_process(None);
        let cluster = Self {
            site,
            machines: None,
            masters: MASTERS
                .map(|name| (name, format!("127.0.0.1:{}", free_port())))
                .into(),
            admin: "root@m1".to_owned(),
            agent_flags: "--share 600m,2GiB".to_owned(),
        };
        cluster.install(METE);
        Some(cluster)
    }

    /// Like [`Self::new`], with a network namespace for each host and default addresses.
    pub(super) fn on_network() -> Option<Self> {
        let mut cluster = Self::new().filter(|_| crate::chaos::has_namespaces())?;
        let plans = ["m1", "m2", "m3", "n1", "n2", "n3", "login"].map(|name| Plan {
            name: name.to_owned(),
            host: name.to_owned(),
            disk: None,
        });
        let machines = Machines::start(&plans).expect("network namespaces");
        cluster.masters = MASTERS
            .map(|name| (name, format!("{}:7443", machines.address(name))))
            .into();
        cluster.machines = Some(machines);
        Some(cluster)
    }

    /// A running cluster of `m1` and these daemons.
    pub(super) fn with(daemons: &[&str]) -> Option<Self> {
        let mut cluster = Self::new()?;
        cluster.bootstrap(daemons);
        Some(cluster)
    }

    /// A running cluster with one daemon of each kind.
    pub(super) fn small() -> Option<Self> {
        Self::with(&["n1", "login", "batch"])
    }

    /// Makes this binary every host's `mete`, at a path that all users can read.
    pub(super) fn install(&self, binary: &str) {
        let (mount, args) = (
            program(&self.site, "mount"),
            ["--bind", binary, "/run/bin/mete"],
        );
        run_command(&self.site, mount, &args, None).done();
    }

    /// Initializes and starts `m1`, and joins the other daemons with the tokens that it printed.
    pub(super) fn bootstrap(&mut self, daemons: &[&str]) {
        let initialized = self.json(&format!(
            "mete master init --secure {}",
            self.join_flags("m1")
        ));
        self.start("m1");
        self.until_admin("mete token list");
        for &name in daemons {
            let kind = kind_of(name).replace("batch", "framework");
            let token = text(&initialized.one()["tokens"][kind]);
            let (join, start) = (self.join_flags(name), self.start_flags(name));
            self.spawn_daemon(name, &format!("join --start {token} {join} -- {start}"));
            // A restart must not join again.
            self.site.daemon(name).args = words(&self.start_line(name));
            self.wait_for(name);
        }
    }

    fn join_flags(&self, name: &str) -> String {
        let more = match (&self.machines, kind_of(name)) {
            (None, "master") => format!("--advertise {}", self.masters[name]),
            (None, "agent" | "login") => format!("--name {name}"),
            _ => String::new(),
        };
        format!("--state-dir {} {more}", self.site.arg(name))
    }

    fn start_flags(&self, name: &str) -> String {
        match (&self.machines, kind_of(name)) {
            (None, "master") => format!("--listen {}", self.masters[name]),
            (None, "agent") => format!("--listen 127.0.0.1:0 --name {name} {}", self.agent_flags),
            (Some(_), "agent") => self.agent_flags.clone(),
            _ => String::new(),
        }
    }

    fn start_line(&self, name: &str) -> String {
        let (state, flags) = (self.site.arg(name), self.start_flags(name));
        match kind_of(name) {
            "batch" => "batch start".to_owned(),
            kind => format!("{kind} start --state-dir {state} {flags}"),
        }
    }

    /// The command prefix that runs a program as `USER@HOST`, in that user's home.
    fn enter(&self, account: &str) -> Vec<String> {
        let (user, host) = account.split_once('@').expect("USER@HOST");
        let mut all = self
            .machines
            .as_ref()
            .map_or_else(Vec::new, |it| it.prefix(host));
        let home = self.site.arg(&format!("work/{user}"));
        all.extend(words(&format!(
            "setpriv --reuid {user} --regid {user} --init-groups env -C {home} \
             XDG_STATE_HOME={home}/.local/state \
             HOME={home} USER={user} METE_SOCKET_DIR=/run/{host} \
             PATH=/run/bin:/usr/bin:/bin:/usr/sbin:/sbin"
        )));
        all
    }

    fn set_prefix(&mut self, name: &str, account: &str) {
        let mut all = self.enter(account);
        if kind_of(name) == "batch" && self.machines.is_some() {
            // A host with its own network can use the default port.
            all.extend(words("env -u METE_LISTEN"));
        }
        if kind_of(name) == "batch" && self.site.path(name).exists() {
            all.push(format!("METE_CREDENTIALS={}", self.site.arg(name)));
        }
        // The site appends the built binary's path, which becomes `$0`.
        all.extend(words(r#"sh -c 'exec mete "$@"'"#));
        self.site.set_prefix(name, all);
    }

    /// Starts `mete` with these arguments in the background.
    pub(super) fn spawn(&mut self, name: &str, account: &str, line: &str) {
        self.set_prefix(name, account);
        let args = words(line);
        self.site
            .spawn(name, &args.iter().map(String::as_str).collect::<Vec<_>>());
    }

    fn spawn_daemon(&mut self, name: &str, line: &str) {
        self.spawn(name, &root_of(name), line);
    }

    pub(super) fn start(&mut self, name: &str) {
        self.spawn_daemon(name, &self.start_line(name));
    }

    pub(super) fn restart(&mut self, name: &str) {
        self.set_prefix(name, &root_of(name));
        self.site.restart(name);
    }

    /// Waits until a daemon takes part in the cluster.
    pub(super) fn wait_for(&mut self, name: &str) {
        match kind_of(name) {
            "agent" => self.site.wait_for_log(name, "is registered"),
            "login" => self.site.wait_for_log(name, "listens on"),
            "batch" => drop(self.until_admin("mete batch list -A --timeout 5s")),
            _ => {
                self.site.wait_for_log(name, "listens on");
                let address = &self.masters[name];
                self.until_admin(&format!(
                    "mete admin member list | grep -F {address} | grep -w yes"
                ));
            }
        }
    }

    /// Creates a token with these arguments, and joins with the state directory `name`.
    pub(super) fn enrol(&self, name: &str, token: &str) -> Credentials {
        let token = self.admin(&format!("mete token create -q {token}"));
        self.sh(
            "root@login",
            &format!("mete join {token} {}", self.join_flags(name)),
        )
        .done();
        self.credentials(name)
    }

    /// Runs a shell script as `USER@HOST`.
    pub(super) fn sh(&self, account: &str, script: &str) -> Answer {
        let enter = self.enter(account);
        let mut command = program(&self.site, &enter[0]);
        command.args(&enter[1..]).args(["sh", "-ec"]);
        run_command(&self.site, command, &[script], None)
    }

    /// Repeats a script until it succeeds.
    pub(super) fn until(&self, account: &str, script: &str) -> String {
        until("a script to succeed", || {
            let answer = self.sh(account, script);
            holds(answer.code == 0, || answer.to_string()).map(|()| answer.done())
        })
    }

    pub(super) fn admin(&self, script: &str) -> String {
        self.sh(&self.admin, script).done()
    }

    pub(super) fn until_admin(&self, script: &str) -> String {
        self.until(&self.admin, script)
    }

    pub(super) fn json(&self, line: &str) -> Envelope {
        Envelope::read(&self.sh(&self.admin, &format!("{line} -o json")))
    }

    /// Asserts that a script fails and prints `reason`.
    pub(super) fn fails(&self, account: &str, script: &str, reason: &str) {
        let answer = self.sh(account, script);
        let is_named = answer.stderr.contains(reason) || answer.stdout.contains(reason);
        assert!(
            answer.code != 0 && is_named,
            "{account} expected '{reason}': {answer}"
        );
    }

    pub(super) fn submit(&self, account: &str, rest: &str) -> String {
        self.sh(account, &format!("mete submit {SMALL} {rest}"))
            .done()
    }

    /// Runs a job, and returns its output.
    pub(super) fn run(&self, account: &str, rest: &str) -> String {
        self.sh(account, &format!("mete run {SMALL} {rest}")).done()
    }

    /// Waits until exactly these elements have started, each once, as `NAME INDEX USER`.
    pub(super) fn wait_for_elements(&self, expected: &[impl ToString]) {
        let mut expected: Vec<String> = expected.iter().map(ToString::to_string).collect();
        expected.sort();
        until(&format!("the elements {expected:?}"), || {
            let ran = self.read("work/ran");
            let mut ran: Vec<&str> = ran.lines().collect();
            ran.sort_unstable();
            holds(ran == expected, || format!("these started: {ran:?}"))
        });
    }

    /// Lets the elements of this name end, and waits until their job has succeeded.
    pub(super) fn finish(&self, name: &str, job: &str) {
        self.admin(&format!("touch ../{name}.go; mete batch wait {job}"));
    }

    /// Asserts that `account` can neither read, enter nor change a running job.
    pub(super) fn assert_closed(&self, account: &str, job: &str) {
        for line in [
            format!("logs {job}/0"),
            format!("batch exec {job}/0 -- true"),
            format!("batch cancel --yes {job}"),
            format!("batch hold {job}"),
            format!("batch signal TERM {job}"),
            format!("task logs batch/{job}/0"),
            format!("task exec batch/{job}/0 -- true"),
            format!("task attach batch/{job}/0"),
            format!("task kill --yes batch/{job}/0"),
        ] {
            self.fails(account, &format!("mete {line}"), "DENIED");
        }
    }

    pub(super) fn leader(&self) -> &'static str {
        let address = text(&self.json("mete status").one()["leader_address"]);
        MASTERS
            .into_iter()
            .find(|name| self.masters[name] == address)
            .expect(&address)
    }

    /// Kills the leader, and waits for the next one.
    pub(super) fn fail_over(&mut self) {
        let leader = self.leader();
        self.site.kill(leader);
        self.admin = root_of(if leader == "m1" { "m2" } else { "m1" });
        self.until_admin("mete token list");
    }

    pub(super) fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.site.path(file)).expect(file)
    }

    /// Waits for a record in a daemon's audit log.
    pub(super) fn assert_audited(&self, daemon: &str, identity: &str, call: &str, outcome: &str) {
        until(
            &format!("{daemon} to audit {identity} {call} {outcome}"),
            || {
                let log = self.read(&format!("{daemon}/security/audit.jsonl"));
                let found = log
                    .lines()
                    .flat_map(serde_json::from_str::<Value>)
                    .any(|it| {
                        it["identity"] == identity
                            && it["outcome"] == outcome
                            && text(&it["call"]).ends_with(call)
                    });
                holds(found, || log)
            },
        );
    }

    pub(super) fn credentials(&self, directory: &str) -> Credentials {
        Credentials::in_directory(&self.site.path(directory))
    }

    pub(super) fn bundle(&self, daemon: &str) -> Bundle {
        files::read(&self.site.path(daemon).join(files::DIRECTORY)).expect("credentials")
    }

    /// A member's key with certificates that were issued a year ago.
    pub(super) fn expired(&self, daemon: &str) -> Bundle {
        let authority = Authority::of(&self.bundle("m1")).expect("the CA");
        let subject = self.credentials(daemon).subject().expect("a member");
        let key = self.bundle(daemon).key;
        let public = pki::public_key(&key).expect("a key");
        let at = now() - std::time::Duration::from_hours(365 * 24);
        let bundle = authority.certify(subject.kind(), &subject.name, &public, at);
        Bundle {
            key,
            ..bundle.expect("certificates")
        }
    }

    /// Starts the element `task` of `u2`, and returns its job and its credentials.
    pub(super) fn task_credentials(&self) -> (String, Credentials) {
        let job = self.submit(
            U2,
            "--array 0-0 -- sh -ec '$METE_PROGRAM access export task; /run/bin/element task'",
        );
        self.wait_for_elements(&["task 0 u2"]);
        (job, self.credentials("work/u2/task"))
    }

    /// The servers of `m1`, `n1` and `batch`.
    pub(super) fn servers(&self) -> [Server; 3] {
        let (node, batch) = (
            self.json("mete node show n1"),
            self.json("mete framework list"),
        );
        let batch = batch.find("name", "batch").expect("the batch framework");
        [
            Server(MemberKind::Master, self.masters["m1"].clone()),
            Server(MemberKind::Agent, text(&node.one()["node_address"])),
            Server(MemberKind::Framework, text(&batch["service_address"])),
        ]
    }
}

fn root_of(daemon: &str) -> String {
    format!("root@{}", daemon.replace("batch", "login"))
}

impl Drop for Cluster {
    /// Adds the jobs' output to the site's report of a failure, and lets that ask as the admin.
    fn drop(&mut self) {
        if std::thread::panicking() {
            let script = "set +e; grep -h DENIED ../../*/security/audit.jsonl | tail; \
                for job in $(mete batch list -A -o name --timeout 3s); do \
                mete batch show $job; timeout 3 mete logs --tail 20 $job; done";
            let admin = self.admin.clone();
            eprintln!(
                "######## {}",
                self.sh(&admin, &format!("timeout 60 sh -c '{script}'"))
            );
            self.set_prefix(CLIENT, &admin);
            let masters: Vec<_> = self.masters.values().cloned().collect();
            self.site.set_address(&masters.join(","));
        }
    }
}

/// A daemon's kind and address.
#[derive(Debug)]
pub(super) struct Server(pub(super) MemberKind, pub(super) String);

impl Server {
    pub(super) async fn connect(&self, credentials: impl Into<Option<Credentials>>) -> Channel {
        let dialing = Dialer::new(credentials.into()).dial_as(self.0, &self.1);
        dialing.await.expect("a connection")
    }
}

/// Calls any RPC with one message of about `size` bytes, and waits for the response's headers.
pub(super) async fn call(channel: &Channel, rpc: &str, size: usize) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client
        .ready()
        .await
        .map_err(|error| Status::from_error(error.into()))?;
    let request = Request::new(tokio_stream::once(vec![0_u8; size]));
    let path = format!("/{rpc}").parse().expect("a path");
    let calling = client.streaming(request, path, ProstCodec::<Vec<u8>, ()>::default());
    tokio::time::timeout(DEADLINE, calling)
        .await
        .expect(rpc)
        .map(drop)
}

//! Runs the fault scripts against a framework in another process, in any language.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use mete_model::RolePath;
use tokio::net::TcpListener;

use super::child::Child;
use super::{Expect, Failures, Log, Process, Script, Subject, Trial, remote_witness};
use crate::broker::TestBroker;

/// How many lines of the program's output a failure shows.
const OUTPUT_LINES: usize = 30;

/// A command that runs a framework, for the fault scripts. `mete framework test` uses it.
///
/// The program finds its broker in `METE_MASTER`. `TMPDIR` is empty at the start of a script and
/// survives the program's restarts.
///
/// An SDK can also have its handlers checked and made to fail. Before it subscribes, each process
/// opens a TCP connection to `METE_TEST_WITNESS`. It sends one of these lines before a handler runs
/// or after it has succeeded, and reads a line in reply: `ok`, or `fail` or `panic` if the handler
/// is to end that way.
///
/// ```text
/// before connected
/// before|after offers
/// before|after update TASK#ATTEMPT SEQUENCE live|terminal
/// ```
///
/// If `METE_TEST_WITNESS_FIELDS` is set, it can also report the fields of its launched runs: as
/// `known` after an update, and as `snapshot` when it connects. A snapshot must change no value.
///
/// ```text
/// known|snapshot TASK#ATTEMPT FIELD VALUE
/// ```
#[derive(Clone, Debug)]
pub struct Program {
    command: Vec<OsString>,
    roles: Vec<RolePath>,
    timeout: Duration,
}

/// The result of one script for a [`Program`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All checks passed.
    Passed,
    /// The script's fault was not injected, for this reason.
    Skipped(String),
    /// The failed checks, the tasks and the end of the program's output.
    Failed(String),
}

impl Program {
    /// A program followed by its arguments.
    pub fn new(command: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        Self {
            command: command.into_iter().map(Into::into).collect(),
            roles: Vec::new(),
            timeout: Duration::from_secs(60),
        }
    }

    /// Adds a role that the framework uses. The role `dev` always exists.
    #[must_use]
    pub fn role(mut self, role: RolePath) -> Self {
        self.roles.push(role);
        self
    }

    /// Sets how long a script waits for each thing that it expects. The default is a minute.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Runs one script in real time, unless `stop` completes first, and then kills the program.
    /// This blocks the thread; several threads may run scripts at once.
    ///
    /// # Errors
    /// If a socket, a temporary file or a runtime cannot be created.
    ///
    /// # Panics
    /// If it is called from asynchronous code.
    pub fn run(
        &self,
        script: Script,
        expect: Expect,
        stop: impl Future<Output = ()>,
    ) -> io::Result<Verdict> {
        let directory = tempfile::Builder::new().prefix("mete-script-").tempdir()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()?;
        runtime.block_on(async {
            tokio::select! {
                biased;
                () = stop => Ok(Verdict::Skipped("interrupted".to_owned())),
                verdict = Box::pin(self.play(script, expect, directory.path())) => verdict,
            }
        })
    }

    async fn play(&self, script: Script, expect: Expect, directory: &Path) -> io::Result<Verdict> {
        let master = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let witness = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        std::fs::create_dir(directory.join("tmp"))?;
        let launcher = Launcher {
            program: self,
            master: master.local_addr()?,
            witness: witness.local_addr()?,
            directory,
            output: File::create(directory.join("output"))?,
        };
        let broker = expect.cluster().advertise(launcher.master).start().await;
        for role in &self.roles {
            broker.add_role(role.as_str()).await;
        }
        let log = Log::new(script.failures());
        mete_client::spawn(broker.serve_tcp(master));
        mete_client::spawn(remote_witness::serve(witness, log.clone()));
        let result = Trial::run(broker, log, &launcher, script, expect).await;
        Ok(match result {
            Ok(log) if !log.is_watching() && script.failures() != Failures::default() => {
                Verdict::Skipped("the program does not connect to METE_TEST_WITNESS".to_owned())
            }
            Ok(_) => Verdict::Passed,
            Err(why) => {
                let output = std::fs::read(directory.join("output"))?;
                let output = String::from_utf8_lossy(&output);
                let earlier = output.lines().count().saturating_sub(OUTPUT_LINES);
                let tail = output.lines().skip(earlier);
                Verdict::Failed(tail.fold(why, |text, line| format!("{text}\n| {line}")))
            }
        })
    }
}

/// Starts a program's processes in one script.
struct Launcher<'a> {
    program: &'a Program,
    master: SocketAddr,
    witness: SocketAddr,
    directory: &'a Path,
    output: File,
}

impl Subject for Launcher<'_> {
    fn start(&self, broker: &TestBroker, _: &Log) -> Result<Process, String> {
        let (name, arguments) = self
            .program
            .command
            .split_first()
            .ok_or("the command is empty")?;
        let failed = |error: io::Error| format!("cannot start {}: {error}", name.display());
        let mut command = Command::new(name);
        command
            .args(arguments)
            .env("METE_MASTER", self.master.to_string())
            .env("METE_TEST_WITNESS", self.witness.to_string())
            .env("METE_TEST_WITNESS_FIELDS", "1")
            .env("TMPDIR", self.directory.join("tmp"))
            // Buffered output would be lost when the process is killed.
            .env("PYTHONUNBUFFERED", "1")
            // Hide the user's real clusters.
            .env("METE_CONFIG", self.directory.join("config.toml"))
            .env("METE_SOCKET_DIR", self.directory.join("sockets"))
            .env_remove("METE_CONTEXT")
            .env_remove("METE_CREDENTIALS")
            .stdin(Stdio::null())
            .stdout(self.output.try_clone().map_err(failed)?)
            .stderr(self.output.try_clone().map_err(failed)?);
        let child = Child::spawn(command, broker.faults().clone());
        child.map(Process::External).map_err(failed)
    }

    fn timeout(&self) -> Duration {
        self.program.timeout
    }
}

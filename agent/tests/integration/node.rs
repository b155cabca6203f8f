//! The fixture that the tests of both runtimes share.

use std::ffi::OsStr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use mete_agent::cgroup::Isolation;
use mete_agent::runtime::session::Exec;
use mete_agent::runtime::{Ended, Ending, Launch, RunName, Runtime, Stop};

use crate::event_log::EventLog;

/// The helper binary: a shim or a small agent, depending on its first argument.
pub(crate) const SHIM: &str = env!("CARGO_BIN_EXE_mete_agent_test_shim");
pub(crate) const BOOT: &str = "11111111-2222-3333-4444-555555555555";

/// One agent's runtime on a directory that outlives it. Dereferences to its events.
pub(crate) struct TestNode<R> {
    pub(crate) directory: PathBuf,
    pub(crate) isolation: Arc<Isolation>,
    pub(crate) runtime: R,
    pub(crate) event_log: EventLog,
}

impl<R> Deref for TestNode<R> {
    type Target = EventLog;

    fn deref(&self) -> &EventLog {
        &self.event_log
    }
}

impl<R> DerefMut for TestNode<R> {
    fn deref_mut(&mut self) -> &mut EventLog {
        &mut self.event_log
    }
}

impl<R: Runtime> TestNode<R> {
    /// Launches a run without waiting.
    pub(crate) fn prepare(&self, launch: Launch) -> RunName {
        let run = launch.run.clone();
        self.runtime.prepare(launch);
        run
    }

    /// Launches a run and waits until it has started.
    pub(crate) async fn start(&mut self, launch: Launch) -> RunName {
        let run = self.prepare(launch);
        self.started(&run).await;
        run
    }

    /// Launches a run and waits for its end.
    pub(crate) async fn finish(&mut self, launch: Launch) -> Ended {
        let run = self.prepare(launch);
        self.end_of(&run).await
    }

    /// Sends SIGTERM, and SIGKILL after the grace period, without waiting.
    pub(crate) fn stop(&self, run: &RunName, grace_ms: u64) {
        self.runtime.stop(
            run,
            Stop {
                grace_ms,
                signal: 0,
            },
        );
    }

    /// Stops a run and waits for its end.
    pub(crate) async fn end(&mut self, run: &RunName, grace_ms: u64) -> Ended {
        self.stop(run, grace_ms);
        self.end_of(run).await
    }
}

/// The helper binary running as an agent. Dropping it kills it with SIGKILL.
pub(crate) struct Agent(pub(crate) Child);

impl Agent {
    pub(crate) fn spawn(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        let child = Command::new(SHIM)
            .args(arguments)
            .stdin(Stdio::null())
            .spawn();
        Self(child.expect("the agent starts"))
    }

    /// A whole agent with its state below `home`, and with a container runtime if `socket` is given.
    pub(crate) fn whole(home: &Path, leader: &str, socket: Option<&Path>) -> Self {
        let arguments = [OsStr::new("node"), home.as_os_str(), OsStr::new(leader)];
        Self::spawn(arguments.into_iter().chain(socket.map(Path::as_os_str)))
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _gone = self.0.kill();
        self.0.wait().expect("our child");
    }
}

pub(crate) fn agent_name(directory: &Path) -> String {
    let name = directory.file_name().expect("a name").to_string_lossy();
    format!("test-{}", name.trim_start_matches('.'))
}

/// A session that runs a script.
pub(crate) fn shell(script: &str) -> Exec {
    Exec {
        command: ["sh", "-c", script].map(str::to_owned).to_vec(),
        ..Exec::default()
    }
}

/// The message of a run that must have ended with [`Ending::PrepareFailed`].
#[track_caller]
pub(crate) fn prepare_failure(ended: Ended) -> String {
    let Ending::PrepareFailed { text, .. } = &ended.ending else {
        panic!("preparation did not fail: {ended:?}")
    };
    text.clone()
}

/// Returns `long` if `METE_LONG` is set, else `short`.
pub(crate) fn short_or_long<T>(short: T, long: T) -> T {
    std::env::var_os("METE_LONG").map_or(short, |_| long)
}

pub(crate) fn two_threads() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("threads")
}

//! The test fixture: a process runtime in a temporary directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mete_agent::cgroup::{
    EnforcementLevel, Hierarchies, Isolation, KernelFiles, Limits, PartLimits,
};
use mete_agent::runtime::process::{ProcessConfig, ProcessRuntime};
use mete_agent::runtime::records::RunDirectory;
use mete_agent::runtime::view::{self, View};
use mete_agent::runtime::{Ended, Launch, RunName, TaskUser};
use mete_proto::internal::v1::RunRecord;
use mete_test_support::skip;

use crate::event_log::{EventLog, wait_within, written};
use crate::node::{Agent, BOOT, SHIM, TestNode, agent_name, two_threads};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Groups {
    /// The host's cgroups.
    With,
    /// As if the host had no v2 tree: freezer and `tasks` instead.
    OnlyV1,
    Without,
}

pub(crate) type Node = TestNode<ProcessRuntime>;

pub(crate) fn isolation(groups: Groups, agent: &str) -> Isolation {
    let part = PartLimits::default();
    match groups {
        Groups::With => Isolation::probe("/proc".as_ref(), None, agent, part),
        Groups::OnlyV1 => {
            let found = Hierarchies::read("/proc".as_ref(), None).expect("procfs");
            let found = Hierarchies { v2: None, ..found };
            Isolation::open(Arc::new(KernelFiles), found, agent, part)
        }
        Groups::Without => Isolation::none(part, "off in this test".to_owned()),
    }
}

/// Whether runs can have their own namespaces here.
pub(crate) fn own_view() -> bool {
    view::enforcement(View::Own).level == EnforcementLevel::Enforced
}

/// A name that is unique among the tests, and so identifies the run's processes.
pub(crate) fn named(directory: &Path, task: &str) -> RunName {
    RunName::for_run(&directory.to_string_lossy(), task, 1)
}

impl Node {
    pub(crate) fn open(directory: &Path, groups: Groups) -> Self {
        Self::open_in_boot(directory, groups, BOOT)
    }

    pub(crate) fn open_in_boot(directory: &Path, groups: Groups, boot: &str) -> Self {
        // On one kind of host, tasks share the agent's namespaces.
        let has_view = groups != Groups::OnlyV1 && own_view();
        let isolation = isolation(groups, &agent_name(directory));
        Self::open_on(directory, isolation, boot, has_view)
    }

    /// With an agent's default settings, for measurements.
    pub(crate) fn open_with_defaults(directory: &Path, groups: Groups) -> Self {
        let has_view = groups != Groups::OnlyV1 && own_view();
        let mut config = ProcessConfig::new(directory.join("runs"), BOOT.to_owned());
        config.own_view = has_view;
        Self::open_with(directory, isolation(groups, &agent_name(directory)), config)
    }

    pub(crate) fn open_on(
        directory: &Path,
        isolation: Isolation,
        boot: &str,
        own_view: bool,
    ) -> Self {
        let mut config = ProcessConfig::new(directory.join("runs"), boot.to_owned());
        // Reconcile often, so that every scenario exposes its mistakes.
        config.reconcile = Duration::from_millis(100);
        config.own_view = own_view;
        Self::open_with(directory, isolation, config)
    }

    fn open_with(directory: &Path, isolation: Isolation, mut config: ProcessConfig) -> Self {
        let isolation = Arc::new(isolation);
        config.shim_program = SHIM.into();
        let handle = tokio::runtime::Handle::current();
        let (runtime, events) =
            ProcessRuntime::new(config, Arc::clone(&isolation), handle).expect("a directory");
        let directory = directory.to_owned();
        Self {
            directory,
            isolation,
            runtime,
            event_log: EventLog::new(events, TIMEOUT),
        }
    }

    pub(crate) fn launch(&self, task: &str, script: &str) -> Launch {
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        Launch {
            reference: task.as_bytes().to_vec(),
            log_directory: self.directory.join("logs").join(task),
            limits: Limits {
                cpu_milli: 100,
                ..Limits::default()
            },
            tmp: Some(self.directory.join("tasks").join(task).join("private/tmp")),
            ..Launch::with_defaults(named(&self.directory, task), command, &self.directory)
        }
    }

    pub(crate) async fn run(&mut self, task: &str, script: &str) -> Ended {
        self.finish(self.launch(task, script)).await
    }

    pub(crate) fn output(&self, task: &str) -> String {
        read_log(&self.directory, task)
    }
}

/// Starts an agent that runs each script as `task-N`.
pub(crate) fn start_agent(directory: &Path, groups: Groups, scripts: &[impl AsRef<str>]) -> Agent {
    let name = if groups == Groups::With {
        agent_name(directory)
    } else {
        String::new()
    };
    let directory = directory.to_string_lossy();
    let arguments: [&str; 4] = ["agent", &directory, &name, BOOT];
    Agent::spawn(
        arguments
            .into_iter()
            .chain(scripts.iter().map(AsRef::<str>::as_ref)),
    )
}

pub(crate) fn records_of(directory: &Path, run: &RunName) -> RunDirectory {
    RunDirectory::of(&directory.join("runs"), run)
}

/// The record that a run's shim has written.
pub(crate) fn run_record(directory: &Path, run: &RunName) -> RunRecord {
    let record = records_of(directory, run).run_record();
    record.expect("readable").expect("written")
}

/// The user `nobody`, with these supplementary groups.
pub(crate) fn nobody(groups: &[u32]) -> TaskUser {
    TaskUser {
        uid: 65_534,
        gid: 65_534,
        groups: groups.to_vec(),
        home: "/nonexistent".into(),
    }
}

pub(crate) fn read_log(directory: &Path, task: &str) -> String {
    written(&directory.join("logs").join(task))
}

/// Waits for a condition, up to the test's timeout.
pub(crate) async fn wait_for(what: &str, condition: impl Fn() -> bool) {
    wait_within(TIMEOUT, what, condition).await;
}

/// Processes whose environment or command line holds `text`.
pub(crate) fn processes_with(text: &str) -> Vec<u32> {
    let has = |pid: u32, file: &str| {
        let content = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        content
            .windows(text.len())
            .any(|window| window == text.as_bytes())
    };
    std::fs::read_dir("/proc")
        .expect("procfs")
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|pid| has(*pid, "environ") || has(*pid, "cmdline"))
        .collect()
}

/// What an ended run has left running: a line for each process.
///
/// Excludes the shim, which reports the end before it exits and is reaped afterwards.
pub(crate) fn left_of(directory: &Path, run: &RunName) -> Vec<String> {
    let record = run_record(directory, run);
    let command = |pid: u32| {
        let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace('\0', " ")
    };
    processes_with(run.as_str())
        .into_iter()
        .filter(|pid| *pid != record.shim_pid)
        .map(|pid| format!("{pid}: {}", command(pid)))
        .collect()
}

pub(crate) fn kill(pid: u32) {
    signal(pid, rustix::process::Signal::KILL);
}

pub(crate) fn signal(pid: u32, signal: rustix::process::Signal) {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(rustix::process::Pid::from_raw);
    let _gone = rustix::process::kill_process(pid.expect("a pid"), signal);
}

/// Runs a scenario with and without cgroups.
pub(crate) fn both(scenario: impl AsyncFn(Groups, PathBuf)) {
    for groups in [Groups::With, Groups::OnlyV1, Groups::Without] {
        // The virtual machine disables cgroup v1 on purpose.
        if groups == Groups::OnlyV1 && std::env::var_os("METE_CGROUP_V2_ONLY").is_some() {
            continue;
        }
        let directory = tempfile::tempdir().expect("a temporary directory");
        let trial = isolation(groups, &agent_name(directory.path()));
        if groups != Groups::Without && !trial.is_some() {
            skip(format_args!(
                "{groups:?}: no such control groups can be written"
            ));
            continue;
        }
        let _removed = CgroupGuard(directory.path().to_owned());
        two_threads().block_on(scenario(groups, directory.path().to_owned()));
    }
}

/// Removes the cgroups of the agent in this directory when the test ends.
struct CgroupGuard(PathBuf);

impl Drop for CgroupGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Kill what a failed scenario left running.
            let left = processes_with(&self.0.to_string_lossy());
            left.into_iter().for_each(kill);
        }
        mete_test_support::cleanup::remove_agent_cgroups(&agent_name(&self.0));
    }
}

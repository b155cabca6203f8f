//! The test fixture: one `CriRuntime` and a private containerd.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_agent::cgroup::{Isolation, Limits, PartLimits};
use mete_agent::cri::{CriConfig, CriRuntime};
use mete_agent::runtime::contact::ContactFile;
use mete_agent::runtime::{Ended, Launch, RunName, Runtime};
use mete_model::container::PullImage;
use mete_model::{Container, ContainerGroup};
use mete_test_support::containers::{Containerd, IMAGE, Release};
use mete_test_support::skip;
use tokio::sync::mpsc;

use crate::told::{Told, wait_within, written};

pub(crate) const AGENT: &str = env!("CARGO_BIN_EXE_mete-agent-test-shim");
pub(crate) const BOOT: &str = "11111111-2222-3333-4444-555555555555";
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// One agent on a directory that outlives it.
pub(crate) struct Node {
    pub(crate) directory: PathBuf,
    pub(crate) isolation: Arc<Isolation>,
    pub(crate) runtime: CriRuntime,
    told: Told,
}

/// Whatever can be asked of its events.
impl Deref for Node {
    type Target = Told;

    fn deref(&self) -> &Told {
        &self.told
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Told {
        &mut self.told
    }
}

pub(crate) fn agent_name(directory: &Path) -> String {
    let name = directory.file_name().expect("a name").to_string_lossy();
    format!("test-{}", name.trim_start_matches('.'))
}

/// A container that runs a script.
pub(crate) fn container(name: &str, script: &str) -> Container {
    Container {
        name: name.to_owned(),
        image: IMAGE.to_owned(),
        pull: PullImage::Never,
        command: ["sh", "-c", script].map(str::to_owned).to_vec(),
        ..Container::default()
    }
}

/// Says whether a process with these words in its command line is on this machine.
pub(crate) fn is_running(words: &str) -> bool {
    let all = std::fs::read_dir("/proc").expect("procfs").flatten();
    let mut lines = all.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    lines.any(|line| {
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        line.contains(words)
    })
}

/// What an agent does by itself: dropped, it does nothing more, as if its process were killed.
pub(crate) struct Life(Option<tokio::runtime::Runtime>);

impl Drop for Life {
    fn drop(&mut self) {
        if let Some(threads) = self.0.take() {
            threads.shutdown_background();
        }
    }
}

impl Node {
    pub(crate) fn open(directory: &Path, containerd: &Containerd) -> Self {
        Self::at(directory, containerd.socket())
    }

    /// One that can be killed while the test goes on.
    pub(crate) fn mortal(directory: &Path, containerd: &Containerd) -> (Self, Life) {
        let threads = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("threads");
        let node = {
            let _inside = threads.enter();
            Self::open(directory, containerd)
        };
        (node, Life(Some(threads)))
    }

    /// With the socket of a container runtime in its settings.
    pub(crate) fn at(directory: &Path, socket: PathBuf) -> Self {
        let part = PartLimits::default();
        let agent = agent_name(directory);
        let isolation = Arc::new(Isolation::probe("/proc".as_ref(), None, &agent, part));
        let (sender, events) = mpsc::channel(1024);
        let config = CriConfig {
            drivers: mete_agent::device::Drivers::default(),
            run_directory: directory.join("runs"),
            boot_id: BOOT.to_owned(),
            agent,
            socket: Some(socket),
            shim: (AGENT.into(), vec!["__shim".into()]),
            contact: ContactFile::below(directory, BOOT.to_owned()),
        };
        let handle = tokio::runtime::Handle::current();
        let runtime = CriRuntime::new(config, Arc::clone(&isolation), sender, handle);
        Self {
            directory: directory.to_owned(),
            isolation,
            runtime: runtime.expect("a directory"),
            told: Told::new(events, PATIENCE),
        }
    }

    pub(crate) fn launch(&self, task: &str, group: ContainerGroup) -> Launch {
        let run = RunName::for_run(&self.directory.to_string_lossy(), task, 1);
        Launch {
            reference: task.as_bytes().to_vec(),
            environment: [("FROM".to_owned(), "the spec".to_owned())].into(),
            log_directory: self.directory.join("logs").join(task),
            limits: Limits {
                cpu_milli: 500,
                ..Limits::default()
            },
            containers: Some(Arc::new(group)),
            ..Launch::usual(run, Vec::new(), &self.directory)
        }
    }

    /// Runs a group to its end.
    pub(crate) async fn run(&mut self, task: &str, group: ContainerGroup) -> Ended {
        let launch = self.launch(task, group);
        let run = launch.run.clone();
        self.runtime.prepare(launch);
        self.end_of(&run).await
    }

    /// The same with one container.
    pub(crate) async fn script(&mut self, task: &str, script: &str) -> Ended {
        self.run(task, ContainerGroup::single(container("main", script)))
            .await
    }

    /// What a task has written, or another container of it.
    pub(crate) fn output(&self, task: &str, container: &str) -> String {
        let log = self.directory.join("logs").join(task);
        let log = log.join("containers").join(container);
        written(&log)
    }
}

/// Waits for a condition; never longer than the test's patience.
pub(crate) async fn wait_for(what: &str, condition: impl Fn() -> bool) {
    wait_within(PATIENCE, what, condition).await;
}

/// Removes the control groups of a story, however it ended, once its processes are gone.
struct Leaving(Isolation);

impl Drop for Leaving {
    fn drop(&mut self) {
        let until = Instant::now() + Duration::from_secs(5);
        while !self.0.remove_top() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Runs a story with each release of the container runtime. Afterwards nothing may be left of it.
pub(crate) fn both(story: impl AsyncFn(&mut Containerd, &Path)) {
    for release in Release::ALL {
        let home = tempfile::tempdir().expect("a temporary directory");
        let agent = agent_name(home.path());
        let isolation = || Isolation::probe("/proc".as_ref(), None, &agent, PartLimits::default());
        let leaving = Leaving(isolation());
        if leaving.0.supports_pods().is_err() {
            skip("containers: no control groups can be written");
            return;
        }
        let at = home.path().join("containerd");
        let Some(mut containerd) = Containerd::start(release, &at) else {
            continue;
        };
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("threads")
            .block_on(story(&mut containerd, home.path()));
        assert_eq!(
            containerd.containers(),
            [""; 0],
            "{release:?}: none is left"
        );
        // Whoever watched over them leaves with their agent, a moment later.
        let until = Instant::now() + PATIENCE;
        while !isolation().remove_top() {
            assert!(
                Instant::now() < until,
                "{release:?}: no control group is left"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

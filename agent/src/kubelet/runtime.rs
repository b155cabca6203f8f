//! Implements [`Runtime`] for pods that the kubelet runs: it accounts for them and sets their
//! cores aside, but starts and kills nothing. One worker serves all runs in order.

mod exit;
mod record;
mod runs;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mete_model::Code;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

pub(crate) use self::exit::{EndedPod, PodExit};
use self::record::Records;
use self::runs::{Request, Runs};
use super::Pairing;
use super::nri::SandboxGate;
use super::sharing::{self, CONNECTING, Sharing};
use crate::cgroup::Isolation;
use crate::runtime::session::{Exec, Opening, Pipe, Session, SessionError};
use crate::runtime::{
    FoundRun, Launch, Resize, RunName, Runtime, RuntimeError, RuntimeEvent, Sessions, Stop,
};

/// How long a starting agent waits for NRI, so that its labels do not change with a restart.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the end of a run waits for its exit code.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The runtime for the kubelet's pods.
#[derive(Clone, Debug)]
pub(crate) struct PodRuntime(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    isolation: Arc<Isolation>,
    gate: Arc<dyn SandboxGate>,
    sharing: watch::Sender<Option<Sharing>>,
    /// Every run, with its pod's UID if it is pinned. Unlike `runs`, never locked during I/O.
    index: Mutex<BTreeMap<RunName, Option<String>>>,
    requests: Mutex<Vec<(RunName, Request)>>,
    wake: Notify,
    runs: Mutex<Runs>,
}

impl PodRuntime {
    /// Keeps its records in `directory`, which is created with the first run.
    pub(crate) fn new(
        directory: PathBuf,
        boot_id: String,
        isolation: Arc<Isolation>,
        gate: Arc<dyn SandboxGate>,
    ) -> Self {
        let (sharing, receiver) = watch::channel(None);
        let runs = Runs::new(
            Records { directory, boot_id },
            Arc::clone(&isolation),
            receiver,
        );
        Self(Arc::new(Shared {
            isolation,
            gate,
            sharing,
            index: Mutex::default(),
            requests: Mutex::default(),
            wake: Notify::new(),
            runs: Mutex::new(runs),
        }))
    }

    /// Starts the worker and the NRI plugin, which stop when the result is dropped. Call it after
    /// every runtime has listed its runs, so that all exclusive cores are known. `read_exit` asks the
    /// container runtime at a socket.
    pub(crate) async fn serve<F: Future<Output = Option<PodExit>> + Send + 'static>(
        &self,
        pairing: Pairing,
        nri_socket: PathBuf,
        events: mpsc::Sender<RuntimeEvent>,
        read_exit: fn(PathBuf, EndedPod) -> F,
    ) -> JoinSet<()> {
        let is_paired = pairing.borrow().is_some();
        let mut tasks = JoinSet::new();
        tasks.spawn(sharing::follow(
            pairing,
            nri_socket,
            self.clone(),
            self.0.sharing.clone(),
        ));
        if is_paired {
            let is_settled = |it: &Option<Sharing>| {
                it.as_ref()
                    .is_some_and(|it| it.pinning_problem.as_deref() != Some(CONNECTING))
            };
            drop(timeout(STARTUP_TIMEOUT, self.sharing().wait_for(is_settled)).await);
        }
        tasks.spawn(self.clone().work(events, read_exit));
        tasks
    }

    async fn work<F: Future<Output = Option<PodExit>> + Send + 'static>(
        self,
        events: mpsc::Sender<RuntimeEvent>,
        read_exit: fn(PathBuf, EndedPod) -> F,
    ) {
        loop {
            let shared = Arc::clone(&self.0);
            let requests = std::mem::take(&mut *shared.requests.lock());
            let Ok((reports, ended, interval)) =
                spawn_blocking(move || shared.runs.lock().step(requests)).await
            else {
                return;
            };
            for event in reports {
                let _shutting_down = events.send(event).await;
            }
            for mut end in ended {
                let sharing = self.0.sharing.borrow().clone();
                let exit = sharing.map(|it| read_exit(it.kubelet.runtime_socket, end.pod.clone()));
                let events = events.clone();
                mete_client::spawn(async move {
                    if let Some(exit) = exit
                        && let Ok(Some(exit)) = timeout(EXIT_TIMEOUT, exit).await
                    {
                        end.set_exit(exit);
                    }
                    let (run, ended) = (end.run, end.ended);
                    let _shutting_down = events.send(RuntimeEvent::Ended { run, ended }).await;
                });
            }
            let _elapsed = timeout(interval, self.0.wake.notified()).await;
        }
    }

    pub(crate) fn sharing(&self) -> watch::Receiver<Option<Sharing>> {
        self.0.sharing.subscribe()
    }

    pub(crate) fn has(&self, run: &RunName) -> bool {
        self.0.index.lock().contains_key(run)
    }

    pub(crate) fn resize(&self, resize: Resize) {
        self.request(
            &resize.launch.run.clone(),
            Request::Resize(Box::new(resize)),
        );
    }

    pub(super) fn isolation(&self) -> Arc<Isolation> {
        Arc::clone(&self.0.isolation)
    }

    pub(super) fn gate(&self) -> Arc<dyn SandboxGate> {
        Arc::clone(&self.0.gate)
    }

    pub(super) fn is_pinned(&self, uid: &str) -> bool {
        self.0.index.lock().values().flatten().any(|it| it == uid)
    }

    /// Reads a pod's usage before the kubelet removes its cgroup. Blocks.
    pub(super) fn sample(&self, uid: &str) {
        self.0.runs.lock().sample(uid);
    }

    fn request(&self, run: &RunName, request: Request) {
        self.0.requests.lock().push((run.clone(), request));
        self.0.wake.notify_one();
    }
}

impl Runtime for PodRuntime {
    fn prepare(&self, launch: Launch) {
        let run = launch.run.clone();
        let pinned = (!launch.cores.is_empty()).then(|| record::pod_uid(&launch));
        self.0.index.lock().insert(run.clone(), pinned.flatten());
        self.request(&run, Request::Prepare(Box::new(launch)));
    }

    fn start(&self, run: &RunName, _environment: BTreeMap<String, String>) {
        self.request(run, Request::Start);
    }

    fn signal(&self, _run: &RunName, _signal: u32) {}

    fn stop(&self, run: &RunName, _stop: Stop) {
        self.request(run, Request::Stop);
    }

    fn list(&self) -> Result<Vec<FoundRun>, RuntimeError> {
        let found = self.0.runs.lock().recover()?;
        self.0.index.lock().extend(
            found
                .iter()
                .map(|(it, pinned)| (it.run.clone(), pinned.clone())),
        );
        Ok(found.into_iter().map(|(it, _)| it).collect())
    }

    fn adopt(&self, run: &RunName) {
        self.request(run, Request::Adopt);
    }

    /// Also forgets a live run, whose pod then runs on the shared CPUs.
    fn forget(&self, run: &RunName) {
        self.0.index.lock().remove(run);
        self.request(run, Request::Forget);
    }
}

fn unsupported(instead: &str) -> SessionError {
    SessionError::new(
        Code::Unsupported,
        format!("the kubelet runs this pod; use {instead}"),
    )
}

impl Sessions for PodRuntime {
    fn exec(&self, _run: &RunName, _exec: Exec) -> Opening<Session> {
        Box::pin(async { Err(unsupported("kubectl exec")) })
    }

    fn attach(&self, _run: &RunName, _container: &str) -> Opening<Session> {
        Box::pin(async { Err(unsupported("kubectl attach")) })
    }

    fn connect(&self, _run: &RunName, _port: u16) -> Opening<Box<dyn Pipe>> {
        Box::pin(async { Err(unsupported("kubectl port-forward")) })
    }

    fn set_time_limit(&self, _run: &RunName, _limit_ms: u64) -> Opening<()> {
        Box::pin(async { Err(unsupported("its activeDeadlineSeconds")) })
    }

    fn check_logs(&self, _run: &RunName) -> Result<(), SessionError> {
        Err(unsupported("kubectl logs"))
    }
}

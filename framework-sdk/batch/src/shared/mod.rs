//! The state that the event loop shares with the gRPC services: the locked queue and the channel
//! that carries commands to the loop. The submodules are operations on that state.

pub(crate) mod access;
pub(crate) mod blocked_owners;
pub(crate) mod bookings;
mod estimate_cache;
mod estimates;
pub(crate) mod lookup;
pub(crate) mod metrics;
pub(crate) mod recovery;
pub(crate) mod signals;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use mete_client::Caller;
use mete_client::security::Credentials;
use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use mete_sdk::{Connection, RunId, Session};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

use self::access::Access;
use self::estimate_cache::Estimates;
use self::recovery::{Phase, Recovery};
use crate::allocation::inventory::Inventory;
use crate::history::History;
use crate::job::input::Input;
use crate::queue::{Alteration, Queue, Requester};
use crate::records::Jobs;
use crate::refused::Refused;
use crate::site::SiteCache;
use crate::site::hook::Hook;
use crate::site::mail::MailSettings;
use crate::site::roles::{IDLE_TIMEOUT, RECONCILE_INTERVAL, Roles};

/// Capacity of the event loop's command channel.
const MAX_CALLS: usize = 1024;

/// A request to the event loop.
#[derive(Debug)]
pub(crate) enum Command {
    Submit {
        spec: Box<wire::JobSpec>,
        key: String,
        /// A job had this key, so the spec was not admitted and must not become a new job.
        is_repeat: bool,
        input: Input,
        reply: oneshot::Sender<Result<(String, usize), Refused>>,
    },
    Alter {
        requester: Requester,
        jobs: Vec<String>,
        what: Box<Alteration>,
        dry_run: bool,
        reply: oneshot::Sender<Vec<Result<(), Refused>>>,
    },
    /// Jobs from the history database that the next command depends on.
    Recall(Jobs, oneshot::Sender<()>),
    /// An event on the numbered stream of an executor.
    Executor(RunId, u64, ExecutorEvent),
    /// The agents of these runs enforce this time limit now, in milliseconds.
    TimeLimit(Vec<RunId>, u64),
    /// The watchdog checks that the loop responds.
    Ping(oneshot::Sender<()>),
}

/// A message from an executor, or the end of its stream.
#[derive(Debug)]
pub(crate) enum ExecutorEvent {
    /// It has connected or reconnected.
    Attached {
        ready: wire::Ready,
        line: mpsc::Sender<wire::AttachResponse>,
        reply: oneshot::Sender<Result<(), Refused>>,
    },
    /// A task has ended.
    Result(Box<wire::TaskResult>),
    /// Its program has started or finished loading.
    Loading(bool),
    /// The stream has ended.
    Detached,
}

/// The parts of the configuration that requests and the event loop read.
#[derive(Debug)]
pub(crate) struct Settings {
    pub clock: fn() -> Timestamp,
    pub mail: MailSettings,
    pub slurm: crate::SlurmSettings,
}

/// The state that the event loop shares with the gRPC services.
#[derive(Debug)]
pub(crate) struct Shared {
    queue: RwLock<Queue>,
    commands: mpsc::Sender<Command>,
    pub(crate) changed: watch::Sender<u64>,
    framework: OnceLock<String>,
    pub(crate) phase: watch::Sender<Phase>,
    pub(crate) roles: Roles,
    pub(crate) site: SiteCache,
    pub(crate) hook: Hook,
    pub(crate) history: Option<Arc<History>>,
    pub(crate) inventory: Inventory,
    pub(crate) estimates: watch::Sender<Estimates>,
    pub(crate) session: Session,
    pub(crate) settings: Settings,
    /// Held while a time limit is sent to agents, so that the last change wins everywhere.
    pub(crate) changing_time_limit: tokio::sync::Mutex<()>,
    /// Since when the mail program has failed, and how it did last.
    pub(crate) mail_failure: Mutex<Option<(Timestamp, String)>>,
    /// The interactive jobs that nobody has watched yet, and how often that was checked.
    pub(crate) unattended: Mutex<BTreeMap<String, u32>>,
    /// Set in a secure cluster.
    pub(crate) credentials: Option<Credentials>,
}

impl Drop for Shared {
    /// Frees the jobs in the background, so that a process that stops does not wait for it.
    fn drop(&mut self) {
        let queue = std::mem::take(self.queue.get_mut());
        drop(std::thread::Builder::new().spawn(move || drop(queue)));
    }
}

impl Shared {
    pub(crate) fn new(
        session: Session,
        roles: Roles,
        site: SiteCache,
        hook: Hook,
        history: Option<History>,
        settings: Settings,
        credentials: Option<Credentials>,
    ) -> (Arc<Self>, mpsc::Receiver<Command>) {
        let (commands, receiver) = mpsc::channel(MAX_CALLS);
        let shared = Self {
            queue: RwLock::new(Queue::new()),
            commands,
            changed: watch::Sender::new(0),
            framework: OnceLock::new(),
            phase: watch::Sender::default(),
            roles,
            site,
            hook,
            history: history.map(Arc::new),
            estimates: watch::Sender::default(),
            inventory: Inventory::new(session.clone(), credentials.clone()),
            session,
            settings,
            changing_time_limit: tokio::sync::Mutex::default(),
            mail_failure: Mutex::default(),
            unattended: Mutex::default(),
            credentials,
        };
        (Arc::new(shared), receiver)
    }

    /// The cluster's time. This host's clock stands in before the first contact, and while the two
    /// agree, because it does not lag by a message's delay.
    pub(crate) fn now(&self) -> Timestamp {
        const TOLERANCE_MS: u64 = 1_000;
        let (cluster, host) = (self.session.cluster_time(), (self.settings.clock)());
        cluster
            .filter(|it| it.0.abs_diff(host.0) > TOLERANCE_MS)
            .unwrap_or(host)
    }

    // A panic in `change` ends the event loop and then the process; reads continue until then.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        change(&mut self.queue.write())
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Queue) -> T) -> T {
        read(&self.queue.read())
    }

    pub(crate) fn access<'a>(&'a self, caller: &'a Caller, queue: &'a Queue) -> Access<'a> {
        Access {
            caller,
            profile: self.roles.profile.get(),
            queue,
        }
    }

    pub(crate) fn begin_loading(&self, recovery: Arc<Recovery>) {
        self.framework
            .get_or_init(|| self.session.framework_id().unwrap_or_default());
        self.phase.send_replace(Phase::Loading(recovery));
    }

    pub(crate) fn end_loading(&self) {
        let now = self.now();
        self.change(|queue| queue.activity.begin(now));
        self.phase.send_replace(Phase::Loaded);
    }

    /// Waits until the process has come as far as `has_reached` asks.
    pub(crate) async fn until(&self, has_reached: fn(&Phase) -> bool) {
        // The sender lives as long as `self`.
        drop(self.phase.subscribe().wait_for(has_reached).await);
    }

    pub(crate) fn is_connected(&self) -> bool {
        matches!(
            *self.session.connection().borrow(),
            Connection::Connected { .. }
        )
    }

    /// Waits until the session has ended. The queue is stale from then on.
    pub(crate) async fn closed(&self) {
        let mut connection = self.session.connection();
        drop(
            connection
                .wait_for(|_| self.session.closed().is_some())
                .await,
        );
    }

    /// Wakes the watchers if the queue has changed.
    pub(crate) fn notify_watchers(&self) {
        let revision = self.read(Queue::revision);
        self.changed
            .send_if_modified(|seen| std::mem::replace(seen, revision) != revision);
    }

    /// Makes sure that the framework can make claims in a served role.
    pub(crate) async fn subscribe(&self, role: &String) -> Result<(), Refused> {
        if self.roles.subscribe(&self.session, role).await? {
            // The loop then retries the claims of a requeued job.
            self.wake();
        }
        Ok(())
    }

    /// Makes the event loop act on a change of the queue.
    pub(crate) fn wake(&self) {
        drop(self.commands.try_send(Command::Ping(oneshot::channel().0)));
    }

    /// Subscribes to the roles of requeued jobs, and unsubscribes from idle roles.
    pub(crate) async fn maintain_roles(&self) -> ! {
        if !self.roles.is_dynamic() {
            std::future::pending::<!>().await;
        }
        self.until(Phase::is_loaded).await;
        loop {
            if let Err(refused) = self.reconcile_roles().await {
                tracing::warn!(error = refused.detail, "cannot update roles; will retry");
                sleep(IDLE_TIMEOUT).await;
            }
            sleep(RECONCILE_INTERVAL).await;
        }
    }

    async fn reconcile_roles(&self) -> Result<(), Refused> {
        let used = self.read(Queue::roles);
        for role in &used {
            if self.roles.serves(role).await? {
                self.subscribe(role).await?;
            }
        }
        self.roles.release_idle(&self.session, &used).await
    }

    /// Only an operator gets the messages of the database and the nodes, which may name hosts, users and files.
    pub(crate) fn status(&self, is_operator: bool) -> wire::GetQueueStatusResponse {
        let mut status = self.read(Queue::status);
        if let Some(history) = &self.history {
            history
                .database
                .kind()
                .clone_into(&mut status.history_database);
            if let Some((since, error)) = &*history.failure.lock() {
                status.history_error_since_ms = since.0;
                status.history_error = if is_operator {
                    error.to_string()
                } else {
                    error.summary().to_owned()
                };
            }
        }
        let (since, fault) = self.mail_failure.lock().clone().unwrap_or_default();
        (status.mail_error_since_ms, status.mail_error) = (since.0, fault);
        let outage = self.read(|queue| queue.avoidance.outages.report(is_operator));
        let (since, error) = outage.unwrap_or_default();
        (status.start_error_since_ms, status.start_error) = (since.0, error);
        status
    }

    /// A sender of commands to the event loop.
    pub(crate) fn commands(&self) -> mpsc::Sender<Command> {
        self.commands.clone()
    }

    pub(crate) fn framework(&self) -> &str {
        self.framework.get().map_or("", String::as_str)
    }
}

//! Polls the runtime for the states of all of this agent's containers, like the kubelet's PLEG, and
//! removes orphaned sandboxes.
//!
//! The list is the source of truth, because CRI events can be lost, repeated or unsupported.
//! Polling is fast while containers change and backs off while they do not.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::api::ContainerState;
use super::client::{Client, CriError, RuntimeInfo};
use super::plan::labels_of_agent;
use super::record::run_of;
use super::runtime::Shared;
use super::start::runtime_instance;
use crate::cgroup::slices;

/// Minimum and maximum poll interval.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(40), Duration::from_secs(1));
/// The interval is at least this multiple of the last list's duration.
const IDLE_FACTOR: u32 = 4;
/// Poll interval while the runtime is unavailable.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between scans for orphaned sandboxes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// All containers of this agent at one time, by id.
pub(super) type Listing = Arc<BTreeMap<String, ContainerState>>;

/// What the container runtime reports about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuntimeHealth {
    /// For example "containerd".
    pub name: String,
    /// Its version.
    pub version: String,
    /// Why it cannot run containers, if so, as "problem; remedy".
    pub problem: Option<String>,
}

impl From<RuntimeInfo> for RuntimeHealth {
    fn from(about: RuntimeInfo) -> Self {
        // The other conditions concern CNI, which few tasks need, and deprecated settings.
        let broken = about.not_ready.get_key_value("RuntimeReady");
        let problem = if about.wants_scores {
            Some(
                "the runtime sets negative OOM scores, which this host refuses; set \
                 restrict_oom_score_adj = true in its configuration"
                    .to_owned(),
            )
        } else if about.is_systemd && !slices::are_supported() {
            Some(
                "the runtime uses the systemd cgroup driver, which needs systemd and cgroup v2 \
                 only; set SystemdCgroup = false in its configuration"
                    .to_owned(),
            )
        } else {
            broken.map(|(what, why)| format!("{what} is false: {why}; see the runtime's log"))
        };
        Self {
            name: about.name,
            version: about.version,
            problem,
        }
    }
}

/// Asks the runtime at `socket` for its version and health. Blocks until it answers or times out.
///
/// # Errors
/// The runtime did not answer.
pub fn probe_health(socket: &Path) -> Result<RuntimeHealth, String> {
    let query = || {
        let threads = tokio::runtime::Builder::new_current_thread();
        let threads = { threads }.enable_all().build();
        threads.map_err(|error| error.to_string())?.block_on(async {
            let client = Client::new(socket).map_err(|error| error.to_string())?;
            let about = client.about().await;
            about
                .map(RuntimeHealth::from)
                .map_err(|failed| failed.to_string())
        })
    };
    // On its own thread, because the caller may be inside an async runtime.
    std::thread::scope(|scope| scope.spawn(query).join())
        .unwrap_or_else(|_panic| Err("the runtime check panicked".to_owned()))
}

/// Polls until the [`Shared`] state is dropped.
pub(super) async fn poll(
    client: Client,
    shared: Weak<Shared>,
    listings: watch::Sender<Listing>,
    answering: watch::Sender<Option<RuntimeHealth>>,
) {
    let (mut pause, mut swept) = (POLL_INTERVAL.0, None::<Instant>);
    let (mut is_unavailable, mut known_instance) = (false, None);
    loop {
        let identify =
            |shared: Arc<Shared>| (shared.agent.clone(), runtime_instance(&shared.socket));
        let Some((agent, instance)) = shared.upgrade().map(identify) else {
            return;
        };
        let polled_at = Instant::now();
        // A runtime that restarted between two polls may have other settings.
        let answered = match is_unavailable || known_instance != Some(instance) {
            true => client.about().await.map(Some),
            false => Ok(None),
        };
        let listed = match answered {
            Ok(about) => {
                if let Some((about, shared)) = about.zip(shared.upgrade()) {
                    known_instance = Some(instance);
                    shared
                        .uses_systemd
                        .store(about.is_systemd, Ordering::Release);
                    answering.send_replace(Some(about.into()));
                }
                client.containers(labels_of_agent(&agent)).await
            }
            Err(failed) => Err(failed),
        };
        let took = polled_at.elapsed();
        match listed {
            Ok(containers) => {
                if std::mem::take(&mut is_unavailable) {
                    tracing::info!("the container runtime is available");
                }
                let states = containers
                    .into_iter()
                    .map(|container| (container.id.clone(), container.state()));
                let listing: Listing = Arc::new(states.collect());
                let is_same = *listings.borrow() == listing;
                pause = if is_same {
                    (pause * 2).min(POLL_INTERVAL.1)
                } else {
                    POLL_INTERVAL.0
                };
                listings.send_replace(listing);
            }
            Err(failed) => {
                if !std::mem::replace(&mut is_unavailable, true) {
                    log_unavailable(&failed, answering.borrow().is_some());
                }
                pause = RECONNECT_INTERVAL;
            }
        }
        if !is_unavailable && swept.is_none_or(|at| at.elapsed() > SWEEP_INTERVAL) {
            swept = Some(Instant::now());
            if let Some(shared) = shared.upgrade()
                && let Err(failed) = sweep(&client, &shared).await
            {
                tracing::debug!(%failed, "cannot remove orphaned sandboxes");
            }
        }
        let Some(poll_soon) = shared.upgrade().map(|shared| Arc::clone(&shared.poll_soon)) else {
            return;
        };
        let rest = pause_after(took, &client);
        if timeout(pause.max(rest), poll_soon.notified()).await.is_ok() {
            pause = POLL_INTERVAL.0;
            sleep(pause.max(rest)).await;
        }
    }
}

/// The minimum pause after a list. A long list is slow and wakes every run, which would delay a
/// burst of starts or stops.
fn pause_after(took: Duration, client: &Client) -> Duration {
    let load_delay = POLL_INTERVAL.0 * 2 * client.in_flight().saturating_sub(1);
    (took * IDLE_FACTOR)
        .max(load_delay)
        .min(POLL_INTERVAL.1 / 2)
}

fn log_unavailable(failed: &CriError, has_answered: bool) {
    if has_answered {
        tracing::warn!(%failed, "lost the container runtime; containers keep running");
    } else {
        // Many nodes have none.
        tracing::info!(%failed, "waiting for a container runtime");
    }
}

/// Removes this agent's sandboxes whose run has no record, as after a crash or a reboot.
async fn sweep(client: &Client, shared: &Shared) -> Result<(), CriError> {
    let sandboxes = client.sandboxes(labels_of_agent(&shared.agent)).await?;
    for sandbox in sandboxes {
        let run = run_of(&sandbox.labels);
        // Its directory exists from before the first call until everything is removed.
        if run.is_some_and(|run| shared.record(&run).0.path().exists()) {
            continue;
        }
        tracing::info!(sandbox = sandbox.id, "removing an orphaned sandbox");
        client.remove_sandbox(&sandbox.id).await?;
    }
    Ok(())
}

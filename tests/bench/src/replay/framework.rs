//! A framework for the replay: declares a claim for each pod and launches it when offered.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mete_cli::error::{CliError, Outcome};
use mete_model::{RunId, Span, TaskId, TaskPhase};
use mete_sdk::{Event, Events, Launch, Offers, Refuse, Session, SessionConfig, TaskSpec};
use mete_testing::TestBroker;
use mete_testing::broker::ADDRESS;
use parking_lot::Mutex;

use super::trace::Pod;

/// The maximum number of status updates handled in one batch.
const MAX_UPDATES: usize = 4096;

/// How long each pod runs; absent = until the end.
type Runtimes = Arc<Mutex<BTreeMap<String, Span>>>;

#[derive(Debug, Default)]
struct Counts {
    placed: AtomicUsize,
    running: AtomicUsize,
}

#[derive(Debug)]
pub(super) struct ReplayFramework {
    session: Session,
    runtimes: Runtimes,
    counts: Arc<Counts>,
}

impl ReplayFramework {
    /// Starts a framework in the role of the same name.
    pub(super) async fn join(broker: &TestBroker, name: &str) -> Outcome<Self> {
        let mut config = SessionConfig::new(vec![ADDRESS.to_owned()], name, name);
        config.dial = broker.dial();
        let (session, events) = Session::open(config)?;
        session.ready().await?;
        let runtimes = Runtimes::default();
        let counts = Arc::new(Counts::default());
        mete_client::spawn(handle_events(
            session.clone(),
            events,
            Arc::clone(&runtimes),
            Arc::clone(&counts),
        ));
        Ok(Self {
            session,
            runtimes,
            counts,
        })
    }

    /// Declares pods; each runs for `runtime`, or until the end.
    pub(super) async fn declare(&self, pods: &[&Pod], runtime: Option<Span>) -> Outcome {
        if pods.is_empty() {
            return Ok(());
        }
        if let Some(runtime) = runtime {
            let mut runtimes = self.runtimes.lock();
            runtimes.extend(pods.iter().map(|pod| (pod.name.clone(), runtime)));
        }
        let claims = pods.iter().map(|pod| (pod.name.as_str(), pod.claim()));
        self.session.want_all(claims).await.map_err(CliError::from)
    }

    /// Launches that were committed.
    pub(super) fn placed(&self) -> usize {
        self.counts.placed.load(Ordering::Relaxed)
    }

    /// Tasks that began to run, ended ones included.
    pub(super) fn running(&self) -> usize {
        self.counts.running.load(Ordering::Relaxed)
    }
}

async fn handle_events(
    session: Session,
    mut events: Events,
    runtimes: Runtimes,
    counts: Arc<Counts>,
) {
    let mut started = std::collections::BTreeSet::new();
    while let Some(event) = events.next().await {
        match event {
            Event::Offers(list) => {
                let mut offers = Offers::new(&session, list);
                for claim in offers.claims() {
                    while let Some(slot) = offers.take(claim.as_str()) {
                        if let Some(launch) = launch(claim.as_str(), &runtimes) {
                            offers.launch_as(slot, launch);
                        }
                    }
                }
                offers.decline("the pod has no pending task", Refuse::UntilDemandChanges);
                let Ok(submitted) = offers.submit().await else {
                    return;
                };
                for accepting in submitted.accepting {
                    let counts = Arc::clone(&counts);
                    mete_client::spawn(async move {
                        if let Ok(verdicts) = accepting.await {
                            let granted = verdicts.iter().filter(|one| one.outcome.is_ok()).count();
                            counts.placed.fetch_add(granted, Ordering::Relaxed);
                        }
                    });
                }
            }
            Event::Update(update) => {
                let mut updates = vec![update];
                updates.extend(events.ready_updates(MAX_UPDATES));
                for update in &updates {
                    if update.phase >= TaskPhase::Running && started.insert(update.run()) {
                        counts.running.fetch_add(1, Ordering::Relaxed);
                    }
                }
                session.acknowledge_all(updates.iter().map(|one| (one.run(), one.sequence)));
            }
            Event::Closed(error) => {
                tracing::error!(%error, "the session of a replay framework was closed");
                return;
            }
            Event::Connected(_)
            | Event::Rescinded(_)
            | Event::AgentChanged(_)
            | Event::Replaceable(_)
            | Event::Disconnected(_)
            | Event::Waiting(_)
            | _ => {}
        }
    }
}

fn launch(pod: &str, runtimes: &Runtimes) -> Option<Launch> {
    let runtime = runtimes.lock().get(pod).copied();
    let mut spec = TaskSpec::command(pod, ["pod"]);
    if let Some(Span(ms)) = runtime {
        spec = spec.fake(Duration::from_millis(ms), 0);
    }
    Some(Launch::new(
        RunId::new(TaskId::new(pod).ok()?, 1),
        Arc::new(spec.run),
    ))
}

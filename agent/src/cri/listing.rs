//! What the container runtime has of this agent's, asked again and again for all runs together.
//!
//! Events of a runtime may be dropped or doubled, and older ones have none: the list decides. It is
//! asked for often while something changes, and less and less often while nothing does. What is of
//! runs that nobody knows any more is removed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::api::ContainerState;
use super::client::{About, Client, Failed};
use super::plan::labels_of_agent;
use super::record::run_of;
use super::runtime::Shared;

/// Between two lists, while something changes and while nothing does.
const PAUSE: (Duration, Duration) = (Duration::from_millis(40), Duration::from_secs(1));
/// So many times as long as a list has taken it is waited before the next one.
const SHARE: u32 = 4;
/// Between two tries to reach a runtime that is away.
const AWAY: Duration = Duration::from_secs(1);
/// Between two looks for what is nobody's.
const SWEEP: Duration = Duration::from_secs(30);

/// All containers of this agent at one time, by id.
pub(super) type Listing = Arc<BTreeMap<String, ContainerState>>;

/// The container runtime, as it has answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answering {
    /// What it calls itself: "containerd".
    pub name: String,
    /// Its version.
    pub version: String,
    /// Why no container can be run with it, if so: the fact, and behind a semicolon what to do.
    pub unfit: Option<String>,
}

impl From<About> for Answering {
    fn from(about: About) -> Self {
        // What else it says is no obstacle: of a network that few tasks want, and of old settings.
        let broken = about.not_ready.get_key_value("RuntimeReady");
        let unfit = if about.wants_scores {
            Some(
                "this host refuses the negative OOM scores that it gives; set \
                 restrict_oom_score_adj = true in its settings"
                    .to_owned(),
            )
        } else if about.is_systemd {
            Some(
                "it has the service manager make control groups, and containers would leave those \
                 of their task; set SystemdCgroup = false in its settings"
                    .to_owned(),
            )
        } else {
            broken.map(|(what, why)| format!("{what} is false: {why}; see its log"))
        };
        Self {
            name: about.name,
            version: about.version,
            unfit,
        }
    }
}

/// Asks the container runtime at a socket who it is. Blocks for some seconds at the most.
///
/// # Errors
/// Why nobody answers, as a sentence.
pub fn look(socket: &Path) -> Result<Answering, String> {
    let ask = || {
        let threads = tokio::runtime::Builder::new_current_thread();
        let threads = { threads }.enable_all().build();
        threads.map_err(|error| error.to_string())?.block_on(async {
            let client = Client::new(socket).map_err(|error| error.to_string())?;
            let about = client.about().await;
            about
                .map(Answering::from)
                .map_err(|failed| failed.to_string())
        })
    };
    // A thread of its own: whoever asks may be waited for by others.
    std::thread::scope(|scope| scope.spawn(ask).join())
        .unwrap_or_else(|_panic| Err("the look at it has failed".to_owned()))
}

/// Asks for as long as the runtime of this agent is there.
pub(super) async fn for_ever(
    client: Client,
    shared: Weak<Shared>,
    listings: watch::Sender<Listing>,
    answering: watch::Sender<Option<Answering>>,
) {
    let (mut pause, mut swept) = (PAUSE.0, None::<Instant>);
    let mut is_away = false;
    loop {
        let Some(agent) = shared.upgrade().map(|shared| shared.agent.clone()) else {
            return;
        };
        let asked = Instant::now();
        let answered = match is_away || answering.borrow().is_none() {
            true => client.about().await.map(Some),
            false => Ok(None),
        };
        let listed = match answered {
            Ok(about) => {
                if let Some(about) = about {
                    answering.send_replace(Some(about.into()));
                }
                client.containers(labels_of_agent(&agent)).await
            }
            Err(failed) => Err(failed),
        };
        let took = asked.elapsed();
        match listed {
            Ok(containers) => {
                if std::mem::take(&mut is_away) {
                    tracing::info!("the container runtime answers");
                }
                let states = containers
                    .into_iter()
                    .map(|container| (container.id.clone(), container.state()));
                let listing: Listing = Arc::new(states.collect());
                let is_same = *listings.borrow() == listing;
                pause = if is_same {
                    (pause * 2).min(PAUSE.1)
                } else {
                    PAUSE.0
                };
                listings.send_replace(listing);
            }
            Err(failed) => {
                if !std::mem::replace(&mut is_away, true) {
                    say_away(&failed, answering.borrow().is_some());
                }
                pause = AWAY;
            }
        }
        if !is_away && swept.is_none_or(|at| at.elapsed() > SWEEP) {
            swept = Some(Instant::now());
            if let Some(shared) = shared.upgrade()
                && let Err(failed) = sweep(&client, &shared).await
            {
                tracing::debug!(%failed, "looking for containers that are nobody's");
            }
        }
        let Some(hurry) = shared.upgrade().map(|shared| Arc::clone(&shared.hurry)) else {
            return;
        };
        let rest = rest_after(took, &client);
        if timeout(pause.max(rest), hurry.notified()).await.is_ok() {
            pause = PAUSE.0;
            sleep(pause.max(rest)).await;
        }
    }
}

/// The least pause after a list. One of many containers takes its time and wakes every run, and
/// where many begin or end, the time is better spent on that.
fn rest_after(took: Duration, client: &Client) -> Duration {
    let crowd = PAUSE.0 * 2 * client.under_way().saturating_sub(1);
    (took * SHARE).max(crowd).min(PAUSE.1 / 2)
}

fn say_away(failed: &Failed, has_answered: bool) {
    if has_answered {
        tracing::warn!(%failed, "containers go on, and none begins or is ended");
    } else {
        // Many nodes have none.
        tracing::info!(%failed, "no containers run here until their runtime answers");
    }
}

/// Removes the sandboxes of this agent whose run has left no record: an agent was killed while it
/// asked for them, or the machine was booted since.
async fn sweep(client: &Client, shared: &Shared) -> Result<(), Failed> {
    let sandboxes = client.sandboxes(labels_of_agent(&shared.agent)).await?;
    for sandbox in sandboxes {
        let run = run_of(&sandbox.labels);
        // Its directory is there from before the first call until everything is removed.
        if run.is_some_and(|run| shared.record(&run).0.path().exists()) {
            continue;
        }
        tracing::info!(sandbox = sandbox.id, "removing a sandbox of no run");
        client.remove_sandbox(&sandbox.id).await?;
    }
    Ok(())
}

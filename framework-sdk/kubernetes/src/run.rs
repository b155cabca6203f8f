//! The framework's entry point: opens the broker session and the API server clients, and runs all
//! loops until one of them ends.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client};
use mete_sdk::model::quota::Band;
use mete_sdk::{Code, Event, Events, Refuse, Session, SessionConfig};
use tokio::net::TcpListener;

use crate::endpoint::Interface;
use crate::error::Error;
use crate::shared::{Shared, rest};
use crate::{demand, dra, evict, extender, leases, nodes, quota, reconcile, standby, why};

/// Minimum and maximum interval between refreshes of the free view, which are incremental.
const REFRESH_INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// Connect and read timeout for the API server.
const API_TIMEOUT: Duration = Duration::from_secs(8);

/// How long the master should not repeat a declined offer.
const DECLINE_FOR: Duration = Duration::from_secs(5);

/// The framework's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The broker session. Its first role is charged for namespaces without a role of their own.
    pub session: SessionConfig,
    /// Roles of namespaces.
    pub namespaces: BTreeMap<String, String>,
    /// Bands of PriorityClasses; pods of all others are ordinary work.
    pub bands: BTreeMap<String, Band>,
    /// The kubeconfig file. The default is `KUBECONFIG`, then the user's file, then the in-cluster
    /// credentials.
    pub kubeconfig: Option<PathBuf>,
    /// Which context of the file; `None` = its current one.
    pub context: Option<String>,
    /// The nodes' kubelet API, for logs and exec; `None` disables it.
    pub interface: Option<Interface>,
    /// The pods' DNS servers. The default is the `kube-dns` Service, then the node's resolver.
    pub cluster_dns: Vec<String>,
    /// The cluster's DNS domain; empty means `cluster.local`.
    pub cluster_domain: String,
    /// Maximum number of pods per node.
    pub most_pods: u32,
}

impl Config {
    /// The default settings for these masters and this role.
    #[must_use]
    pub fn new(masters: Vec<String>, role: &str) -> Self {
        Self {
            session: SessionConfig::new(masters, "kubernetes", role),
            namespaces: BTreeMap::new(),
            bands: BTreeMap::new(),
            kubeconfig: None,
            context: None,
            interface: Some(Interface::default()),
            cluster_dns: Vec::new(),
            cluster_domain: String::new(),
            most_pods: 110,
        }
    }

    /// Makes the client of the API server.
    ///
    /// # Errors
    /// [`Error::Credentials`], with what is wrong.
    pub async fn client(&self) -> Result<Client, Error> {
        Ok(self.reach(Some(API_TIMEOUT)).await?.0)
    }

    /// Returns a client with this read timeout, and the API server's `host:port`. Watches need no
    /// read timeout, since they detect a dead connection themselves.
    async fn reach(&self, silence: Option<Duration>) -> Result<(Client, String), Error> {
        let options = KubeConfigOptions {
            context: self.context.clone(),
            ..KubeConfigOptions::default()
        };
        let failed = |error: String| Error::Credentials(error);
        let mut config = match &self.kubeconfig {
            Some(path) => {
                let file = Kubeconfig::read_from(path).map_err(|it| failed(it.to_string()))?;
                let config = kube::Config::from_custom_kubeconfig(file, &options).await;
                config.map_err(|error| failed(error.to_string()))?
            }
            None if self.context.is_some() => {
                let config = kube::Config::from_kubeconfig(&options).await;
                config.map_err(|error| failed(error.to_string()))?
            }
            None => {
                let inferred = kube::Config::infer().await;
                inferred.map_err(|error| failed(error.to_string()))?
            }
        };
        let url = &config.cluster_url;
        let usual = if url.scheme_str() == Some("http") {
            80
        } else {
            443
        };
        let port = url.port_u16().unwrap_or(usual);
        let address = format!("{}:{port}", url.host().unwrap_or_default());
        config.connect_timeout = Some(API_TIMEOUT);
        config.read_timeout = silence;
        config.reset_reader_on_write = true;
        let client = Client::try_from(config).map_err(|error| failed(error.to_string()))?;
        Ok((client, address))
    }
}

/// Runs until `stop`; pods go on. `ready` is called once nodes can be used and pods are known.
///
/// # Errors
/// No credentials, or why the session is over.
pub async fn run(
    config: Config,
    listener: TcpListener,
    ready: impl FnOnce() + Send,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    run_boxed(config, listener, Box::new(ready), Box::pin(stop)).await
}

/// Not generic, not async and not inlined, so the daemon is compiled once, in this crate, instead
/// of once for each caller in the caller's crate.
#[inline(never)]
fn run_boxed<'a>(
    config: Config,
    listener: TcpListener,
    ready: Box<dyn FnOnce() + Send + 'a>,
    stop: Pin<Box<dyn Future<Output = ()> + 'a>>,
) -> Pin<Box<dyn Future<Output = Result<(), Error>> + 'a>> {
    Box::pin(run_until(config, listener, ready, stop))
}

async fn run_until(
    mut config: Config,
    listener: TcpListener,
    ready: impl FnOnce() + Send,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let reached = config.reach(Some(API_TIMEOUT)).await?;
    let (watching, _) = config.reach(None).await?;
    if config.session.service_address.is_empty() {
        let address = listener.local_addr();
        let address = address.map_err(|error| Error::Listener(error.to_string()))?;
        config.session.service_address = address.to_string();
        let (label, value) = why::SERVES;
        config
            .session
            .labels
            .insert(label.to_owned(), value.to_owned());
    }
    let (session, events) = Session::open(config.session.clone())?;
    let shared = Arc::new(Shared::new(config, reached, session.clone()));
    let begun = async {
        shared.until_begun().await;
        ready();
        std::future::pending::<Result<(), Error>>().await
    };
    // Separate tasks, so that a pass over all pods or nodes delays them only by its locks.
    let mut beside = tokio::task::JoinSet::new();
    let own = Arc::clone(&shared);
    beside.spawn(async move {
        tokio::join!(leases::run(&own), standby::hold(&own));
        Err(mete_sdk::Error::Closed.into())
    });
    beside.spawn(extender::serve(Arc::clone(&shared), listener));
    let ended = tokio::select! {
        () = stop => Ok(()),
        ended = listen(&shared, events) => ended,
        () = refresh_capacity(&shared) => Ok(()),
        () = Box::pin(dra::run(&shared, watching.clone())) => Ok(()),
        () = Box::pin(demand::run(&shared, watching.clone())) => Ok(()),
        () = watch(&shared, watching) => Ok(()),
        Some(ended) = beside.join_next() => ended.unwrap_or(Err(mete_sdk::Error::Closed.into())),
        () = Box::pin(quota::run(&shared)) => Ok(()),
        () = Box::pin(nodes::run(&shared)) => Ok(()),
        () = Box::pin(reconcile::run(&shared)) => Ok(()),
        ended = begun => ended,
    };
    beside.shutdown().await;
    if ended
        .as_ref()
        .is_err_and(|error| error.code() == Code::TornDown)
    {
        nodes::remove_all(&shared).await;
    }
    if ended.is_ok() {
        session.disconnect().await;
    }
    ended
}

/// Handles the broker's events.
async fn listen(shared: &Arc<Shared>, mut events: Events) -> Result<(), Error> {
    while let Some(event) = events.next().await {
        match event {
            Event::Connected(connected) => {
                shared.know(&connected.snapshot);
                shared.look.notify_one();
            }
            Event::Offers(offers) => {
                shared.places().offer(offers);
                shared.nodes_changed.notify_one();
            }
            Event::Rescinded(rescinded) => {
                shared.places().withdraw(&rescinded.offers);
                shared.look.notify_one();
            }
            Event::Update(update) => shared.report(update),
            Event::Reclaim(notice) => evict::evict_for(shared, notice),
            Event::Disconnected(why) => {
                shared.places().withdraw_all();
                tracing::warn!(why, "disconnected from the master; pods keep running");
            }
            Event::AgentChanged(_) => shared.nodes_changed.notify_one(),
            Event::Closed(error) => return Err(error.into()),
            // Where another run may take a pod's place, Kubernetes decides.
            Event::Replaceable(_) | _ => {}
        }
    }
    Ok(())
}

/// Refreshes the view of free resources, and declines offers that are about to expire.
async fn refresh_capacity(shared: &Shared) {
    let mut view = mete_sdk::FreeView::default();
    loop {
        shared.places().start_refresh();
        let refreshed = shared.session.refresh(&mut view).await;
        let begun = Instant::now();
        match refreshed {
            Ok(()) => shared.seen(&view),
            Err(error) => tracing::warn!(%error, "cannot refresh free resources; retrying"),
        }
        let took = begun.elapsed();
        let lapsing = shared.places().take_lapsing(REFRESH_INTERVAL.1 * 2);
        let why = "the scheduler placed no pod on this node";
        let declined = shared
            .session
            .decline(&lapsing, why, Refuse::For(DECLINE_FOR));
        if let Err(error) = declined.await {
            tracing::debug!(%error, "cannot decline offers; they will expire");
        }
        let asked = tokio::time::timeout(REFRESH_INTERVAL.1, shared.look.notified());
        if asked.await.is_ok() {
            // A requested refresh is never later than a periodic one.
            let _rested =
                tokio::time::timeout(REFRESH_INTERVAL.1, rest(took, REFRESH_INTERVAL.0)).await;
        }
    }
}

/// Fills the pod cache.
async fn watch(shared: &Shared, client: Client) {
    let pods: Api<Pod> = Api::all(client);
    let events = watcher(pods, watcher::Config::default()).default_backoff();
    let mut events = events
        .inspect_err(|error| tracing::warn!(%error, "cannot watch pods; retrying"))
        .boxed();
    while let Some(event) = events.next().await {
        if let Ok(event) = event {
            shared.book().apply(event);
            shared.pods_changed.notify_one();
            shared.demand_changed.notify_one();
        }
    }
}

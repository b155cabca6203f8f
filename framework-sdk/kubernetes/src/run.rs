//! The framework's entry point: creates the API server clients, chooses the backend, and runs all
//! loops until one of them ends.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client};
use mete_common::metrics::readiness;
use mete_sdk::{Code, Event, Events, Refuse};
use tokio::net::TcpListener;

use crate::backend::Backend;
use crate::config::{API_TIMEOUT, Config, Mode};
use crate::error::Error;
use crate::evict::Evictions;
use crate::util::throttle;
use crate::{costs, demand, dra, extender, kubelet, quota, standby, virtual_node, why};

/// Minimum and maximum interval between refreshes of the free view, which are incremental.
const REFRESH_INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// How long the master should not repeat a declined offer.
const DECLINE_FOR: Duration = Duration::from_secs(5);

/// Runs until `stop`, leaving pods running. Calls `ready` once nodes and pods are loaded.
///
/// # Errors
/// The credentials are unusable, or the broker session has ended.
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
    let (client, api_server) = config.connect(Some(API_TIMEOUT)).await?;
    let (watch_client, _) = config.connect(None).await?;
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
    let mut stop = std::pin::pin!(stop);
    let (backend, events) = match config.mode {
        Mode::Kubelet => {
            let _starting = readiness(|| Err("waiting for the masters".to_owned()));
            tokio::select! {
                () = &mut stop => return Ok(()),
                () = Box::pin(crate::remembered::settle(&mut config)) => {}
            }
            kubelet::open(config, client)?
        }
        Mode::Virtual => virtual_node::open(config, client, api_server)?,
    };
    let shared = backend.shared();
    let startup = async {
        let starting = readiness(|| Err("waiting for the masters and the API server".to_owned()));
        shared.until_ready().await;
        drop(starting);
        ready();
        std::future::pending::<Result<(), Error>>().await
    };
    // Separate tasks, so that a pass over all pods or nodes delays them only by its locks.
    let mut tasks = tokio::task::JoinSet::new();
    let own = Arc::clone(&backend);
    tasks.spawn(async move {
        tokio::join!(own.heartbeat(), standby::hold(own.shared()));
        Err(mete_sdk::Error::Closed.into())
    });
    tasks.spawn(extender::serve(Arc::clone(&backend), listener));
    let workload_client = watch_client.clone();
    let result = tokio::select! {
        () = stop => Ok(()),
        result = handle_events(&*backend, events) => result,
        () = refresh_capacity(&*backend) => Ok(()),
        () = Box::pin(dra::run(shared, watch_client.clone())) => Ok(()),
        () = Box::pin(demand::run(&*backend, watch_client.clone())) => Ok(()),
        () = watch_pods(&*backend, watch_client) => Ok(()),
        Some(result) = tasks.join_next() => result.unwrap_or(Err(mete_sdk::Error::Closed.into())),
        () = Box::pin(quota::run(shared)) => Ok(()),
        () = Box::pin(costs::run(shared)) => Ok(()),
        () = Box::pin(crate::workload::resume(shared, workload_client)) => Ok(()),
        () = Box::pin(crate::ownership::run(shared)) => Ok(()),
        () = Arc::clone(&backend).run() => Ok(()),
        result = startup => result,
    };
    tasks.shutdown().await;
    if result
        .as_ref()
        .is_err_and(|error| error.code() == Code::TornDown)
    {
        backend.tear_down().await;
    }
    if result.is_ok() {
        shared.session.disconnect().await;
    }
    result
}

/// Handles the broker's events.
async fn handle_events(backend: &dyn Backend, mut events: Events) -> Result<(), Error> {
    let shared = backend.shared();
    let mut _connection = None;
    let mut evictions = Evictions::default();
    while let Some(event) = events.next().await {
        match event {
            Event::Connected(connected) => {
                _connection = Some(readiness(|| Ok(())));
                shared.runs.load(&connected.snapshot);
                backend.on_connected();
                shared.capacity.request_refresh();
            }
            Event::Offers(offers) => {
                shared.capacity.lock().offer(offers);
                backend.on_offers();
                shared.nodes.notify();
            }
            Event::Rescinded(rescinded) => {
                shared.capacity.lock().withdraw(&rescinded.offers);
                shared.capacity.request_refresh();
            }
            Event::Update(update) => {
                let uid = update.task.to_string();
                if update.is_terminal() {
                    backend.on_run_ended();
                }
                if update.reason == Some(mete_sdk::Code::GpuIdle)
                    && let Some(pod) = shared.pods.get(&uid)
                {
                    shared.publish_event(&pod, ("GPUIdle", &update.message), true);
                }
                shared.runs.report(update);
                shared.queue.add(uid);
            }
            Event::Reclaim(notice) => evictions.apply(shared, notice),
            Event::Disconnected(why) => {
                _connection = Some(readiness(|| Err("not connected to a master".to_owned())));
                shared.capacity.lock().withdraw_all();
                backend.on_disconnected(&mut evictions);
                tracing::warn!(why, "disconnected from the master; pods keep running");
            }
            Event::AgentChanged(_) => shared.nodes.notify(),
            Event::Closed(error) => return Err(error.into()),
            // Kubernetes decides when to replace a pod.
            Event::Replaceable(_) | Event::Waiting(_) | _ => {}
        }
    }
    Ok(())
}

/// Refreshes the view of free resources, and declines offers that are about to expire.
async fn refresh_capacity(backend: &dyn Backend) {
    let shared = backend.shared();
    let mut view = mete_sdk::FreeView::default();
    loop {
        shared.capacity.lock().start_refresh();
        let refreshed = shared.session.refresh(&mut view).await;
        let started_at = Instant::now();
        match refreshed {
            Ok(()) => {
                if shared
                    .capacity
                    .update(&view, |agent| backend.node_name(agent))
                {
                    shared.requests.invalidate();
                }
                shared.nodes.notify();
            }
            Err(error) => tracing::warn!(%error, "cannot refresh free resources; retrying"),
        }
        let elapsed = started_at.elapsed();
        let expiring = shared.capacity.lock().take_expiring(REFRESH_INTERVAL.1 * 2);
        let why = "the scheduler placed no pod on this node";
        let declined = shared
            .session
            .decline(&expiring, why, Refuse::For(DECLINE_FOR));
        if let Err(error) = declined.await {
            tracing::debug!(%error, "cannot decline offers; they will expire");
        }
        let requested =
            tokio::time::timeout(REFRESH_INTERVAL.1, shared.capacity.refresh_requested());
        if requested.await.is_ok() {
            // A requested refresh is never later than a periodic one.
            let _elapsed =
                tokio::time::timeout(REFRESH_INTERVAL.1, throttle(elapsed, REFRESH_INTERVAL.0))
                    .await;
        }
    }
}

/// Fills the pod cache, and queues the pods that change.
async fn watch_pods(backend: &dyn Backend, client: Client) {
    let shared = backend.shared();
    let events = watcher(Api::<Pod>::all(client), watcher::Config::default());
    let mut events = events.default_backoff().boxed();
    while let Some(event) = events.next().await {
        match event {
            Ok(event) => {
                let changed = shared.pods.lock().apply(event);
                for uid in changed {
                    backend.on_pod_changed(&uid);
                    shared.queue.add(uid);
                }
                shared.requests.notify();
            }
            Err(error) => tracing::warn!(%error, "cannot watch pods; retrying"),
        }
    }
}

//! Measures the jitter of the master's heartbeats as idle frameworks receive them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_cli::error::Outcome;
use mete_client::admin::Cluster;
use mete_proto::framework::v1::event::Event as Told;
use mete_proto::framework::v1::framework_service_client::FrameworkServiceClient;
use mete_proto::framework::v1::{Event, SubscribeRequest};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::Streaming;

/// This many frameworks, started at this interval, receive 50 heartbeats a second in total.
const FRAMEWORKS: u32 = 150;
const APART: Duration = Duration::from_millis(20);

/// When a heartbeat came, and by how much the next one missed its time.
type Received = Arc<Mutex<Vec<(Instant, Duration)>>>;

/// Listens until it is dropped.
pub(super) struct Heartbeats {
    heard: Received,
    _listening: JoinSet<()>,
}

impl Heartbeats {
    pub(super) async fn listen(cluster: &Cluster) -> Outcome<Self> {
        let (heard, mut listening) = (Received::default(), JoinSet::new());
        for number in 0..FRAMEWORKS {
            let call = |channel| async move {
                let request = SubscribeRequest {
                    name: format!("listens-{number}"),
                    roles: vec!["dev".to_owned()],
                    ephemeral: true,
                    ..SubscribeRequest::default()
                };
                FrameworkServiceClient::new(channel)
                    .subscribe(request)
                    .await
            };
            listening.spawn(hear(cluster.call(call).await?, Arc::clone(&heard)));
            tokio::time::sleep(APART).await;
        }
        Ok(Self {
            heard,
            _listening: listening,
        })
    }

    /// Milliseconds of jitter, of each pause between two heartbeats that began after this.
    pub(super) fn jitter_since(&self, began: Instant) -> Vec<f64> {
        let mut heard = self.heard.lock();
        let within = heard.drain(..).filter(|(from, _)| *from >= began);
        within.map(|(_, off)| off.as_secs_f64() * 1000.0).collect()
    }
}

async fn hear(mut events: Streaming<Event>, heard: Received) {
    let (mut promised, mut last) = (Duration::ZERO, None);
    while let Ok(Some(Event { event, .. })) = events.message().await {
        if let Some(Told::Subscribed(subscribed)) = &event {
            promised = Duration::from_millis(subscribed.heartbeat_ms);
        } else if let Some(Told::Heartbeat(_)) = event
            && let Some(from) = last.replace(Instant::now())
        {
            heard.lock().push((from, from.elapsed().abs_diff(promised)));
        }
    }
}

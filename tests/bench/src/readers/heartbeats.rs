//! Measures the jitter of the master's heartbeats as idle frameworks receive them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_cli::error::Outcome;
use mete_client::admin::Cluster;
use mete_proto::framework::v1::event::Event as EventKind;
use mete_proto::framework::v1::framework_service_client::FrameworkServiceClient;
use mete_proto::framework::v1::{Event, SubscribeRequest};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::Streaming;

/// This many frameworks, started at this interval, receive 50 heartbeats a second in total.
const FRAMEWORKS: u32 = 150;
const START_INTERVAL: Duration = Duration::from_millis(20);

/// Each heartbeat's arrival time, and the jitter of the next one.
type Received = Arc<Mutex<Vec<(Instant, Duration)>>>;

/// Listens until it is dropped.
pub(super) struct Heartbeats {
    received: Received,
    _listening: JoinSet<()>,
}

impl Heartbeats {
    pub(super) async fn listen(cluster: &Cluster) -> Outcome<Self> {
        let (received, mut listening) = (Received::default(), JoinSet::new());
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
            listening.spawn(record_jitter(
                cluster.call(call).await?,
                Arc::clone(&received),
            ));
            tokio::time::sleep(START_INTERVAL).await;
        }
        Ok(Self {
            received,
            _listening: listening,
        })
    }

    /// The jitter in milliseconds of each heartbeat interval that started after `began`.
    pub(super) fn jitter_since(&self, began: Instant) -> Vec<f64> {
        let mut received = self.received.lock();
        let within = received.drain(..).filter(|(from, _)| *from >= began);
        within
            .map(|(_, jitter)| jitter.as_secs_f64() * 1000.0)
            .collect()
    }
}

async fn record_jitter(mut events: Streaming<Event>, received: Received) {
    let (mut interval, mut last) = (Duration::ZERO, None);
    while let Ok(Some(Event { event, .. })) = events.message().await {
        if let Some(EventKind::Subscribed(subscribed)) = &event {
            interval = Duration::from_millis(subscribed.heartbeat_ms);
        } else if let Some(EventKind::Heartbeat(_)) = event
            && let Some(from) = last.replace(Instant::now())
        {
            received
                .lock()
                .push((from, from.elapsed().abs_diff(interval)));
        }
    }
}

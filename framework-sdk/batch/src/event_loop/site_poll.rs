//! Follows the site policy with a long poll to the leader, and hands each version to the queue.
//! While no master answers, the last one stands.

use std::sync::Arc;
use std::time::Duration;

use mete_sdk::Connection;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use crate::shared::Shared;
use crate::site::Site;

const POLL_WAIT: Duration = Duration::from_secs(20);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A request may overtake the poll's answer, so requests check the revision, at most this often.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Shared {
    /// The policy for a request that has just arrived. The first one must have arrived.
    pub(crate) async fn current_site(&self) -> Site {
        let arrived = Instant::now();
        let mut checked = self.site.checked.lock().await;
        if checked.is_none_or(|at| at + CHECK_INTERVAL < arrived) && self.site.revision().is_some()
        {
            *checked = Some(Instant::now());
            // The poll reports failures. The calendar is read beside it, so that it adds no delay.
            let calendar = timeout(ANSWER_TIMEOUT, Box::pin(self.inventory.refresh_calendar()));
            drop(tokio::join!(
                Box::pin(self.update_site(Duration::ZERO)),
                calendar
            ));
        }
        self.site.known.borrow().clone().unwrap_or_default()
    }

    /// Asks the leader for a newer policy, and returns whether there was one.
    async fn update_site(&self, wait: Duration) -> Result<bool, Status> {
        let Connection::Connected { address } = self.session.connection().borrow().clone() else {
            return Ok(false);
        };
        let known = self.site.revision();
        let fetched = timeout(wait + ANSWER_TIMEOUT, self.site.fetch(address, known, wait)).await;
        let fetched = fetched.unwrap_or_else(|_late| Err(Status::deadline_exceeded("no answer")));
        let Some(site) = fetched.inspect_err(|_| *self.site.channel.lock() = None)? else {
            return Ok(false);
        };
        let now = self.now();
        self.change(|queue| {
            // Answers may overtake each other, and a restore may lower the revision.
            let latest = self.site.revision();
            if latest == known || latest < site.revision {
                if site.revision != latest {
                    queue.set_policy(Arc::clone(&site.policy));
                    queue.record_prices(now);
                }
                self.site.known.send_replace(Some(site));
            }
        });
        self.wake();
        Ok(true)
    }
}

/// Keeps the policy current. Each new connection of the session starts a new poll.
pub(crate) async fn follow(shared: Arc<Shared>) {
    let mut connection = shared.session.connection();
    loop {
        tokio::select! {
            biased;
            changed = connection.changed() => if changed.is_err() { return },
            () = Box::pin(poll(&shared)) => drop(connection.changed().await),
        }
    }
}

/// Ends only if the leader has no policies.
async fn poll(shared: &Shared) {
    let mut has_failed = false;
    loop {
        let began = Instant::now();
        let updated = shared.update_site(POLL_WAIT).await;
        match &updated {
            Ok(true) if shared.site.revision().is_none() => return,
            Ok(true) => {}
            Ok(false) => sleep_until(began + RETRY_INTERVAL).await,
            Err(status) => {
                if !has_failed {
                    let error = status.message();
                    tracing::warn!(error, "cannot read the site policy; will retry");
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
        has_failed = updated.is_err();
    }
}

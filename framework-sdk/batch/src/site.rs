//! Follows the site policy with a long poll to the leader, and hands each version to the queue.
//! While no master answers, the last one stands.

use std::sync::Arc;
use std::time::Duration;

use mete_proto::admin::v1::GetPolicyRequest;
use mete_proto::admin::v1::policy_service_client::PolicyServiceClient;
use mete_proto::convert::policy::read_policy;
use mete_proto::convert::{At, whole};
use mete_proto::dial::SharedDial;
use mete_sdk::Connection;
use mete_sdk::model::policy::{Key, Policy};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::shared::Shared;

const POLL_WAIT: Duration = Duration::from_secs(20);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A request may overtake the poll's answer, so requests check the revision, at most this often.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// One version of the policy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Site {
    pub policy: Arc<Policy>,
    /// A rule names Unix groups.
    pub needs_groups: bool,
    /// A rule gives whole nodes, whose size only the list of nodes tells.
    pub needs_nodes: bool,
    /// `None` under masters that have no policies.
    revision: Option<u64>,
}

impl Site {
    fn new(policy: Policy, revision: u64) -> Self {
        let has = |key| policy.tables.values().any(|rules| rules.has(key));
        Self {
            needs_groups: has(Key::AllowGroups) || has(Key::DenyGroups),
            needs_nodes: has(Key::WholeNodes),
            revision: Some(revision),
            policy: Arc::new(policy),
        }
    }
}

#[derive(Debug)]
pub(crate) struct SiteCache {
    dial: SharedDial,
    /// The connection to the leader, with its address.
    channel: Mutex<Option<(String, Channel)>>,
    known: watch::Sender<Option<Site>>,
    /// When the last check began.
    checked: tokio::sync::Mutex<Option<Instant>>,
}

impl SiteCache {
    pub(crate) fn new(dial: SharedDial) -> Self {
        Self {
            dial,
            channel: Mutex::default(),
            known: watch::Sender::new(None),
            checked: tokio::sync::Mutex::default(),
        }
    }

    /// Waits for the masters' first answer.
    pub(crate) async fn loaded(&self) {
        drop(self.known.subscribe().wait_for(Option::is_some).await);
    }

    fn revision(&self) -> Option<u64> {
        self.known.borrow().as_ref()?.revision
    }

    /// Returns `None` if the policy still has the known revision after `wait`.
    async fn fetch(
        &self,
        address: String,
        known_revision: Option<u64>,
        wait: Duration,
    ) -> Result<Option<Site>, Status> {
        let cached = self.channel.lock().clone().filter(|it| it.0 == address);
        let channel = match cached {
            Some((_, channel)) => channel,
            None => (self.dial.dial(&address).await)
                .map_err(|error| Status::unavailable(error.to_string()))?,
        };
        *self.channel.lock() = Some((address, channel.clone()));
        let request = GetPolicyRequest {
            known_revision,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(0),
        };
        let response = match PolicyServiceClient::new(channel).get_policy(request).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => {
                return Ok(Some(Site::default()));
            }
            response => response?.into_inner(),
        };
        if known_revision == Some(response.revision) {
            return Ok(None);
        }
        let policy = response.policy.unwrap_or_default();
        let policy = whole(|faults| read_policy(policy, At::root("policy"), faults))
            .map_err(|faults| Status::data_loss(faults.to_string()))?;
        Ok(Some(Site::new(policy, response.revision)))
    }
}

impl Shared {
    /// The policy for a request that has just arrived. The queue must be loaded.
    pub(crate) async fn current_site(&self) -> Site {
        let arrived = Instant::now();
        let mut checked = self.site.checked.lock().await;
        if checked.is_none_or(|at| at + CHECK_INTERVAL < arrived) && self.site.revision().is_some()
        {
            *checked = Some(Instant::now());
            // The poll reports failures.
            drop(Box::pin(self.update_site(Duration::ZERO)).await);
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
        self.change(|queue| {
            // Answers may overtake each other, and a restore may lower the revision.
            let latest = self.site.revision();
            if latest == known || latest < site.revision {
                if site.revision != latest {
                    queue.set_policy(Arc::clone(&site.policy));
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

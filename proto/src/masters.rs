//! Leader discovery: the order in which agents, frameworks and the command line try the masters.

use std::time::Duration;

use crate::admin::v1::GetRaftRequest;
use crate::admin::v1::admin_service_client::AdminServiceClient;
use crate::dial::SharedDial;

/// The metadata key under which an error names the leader.
pub const LEADER_ADDRESS: &str = "leader-addr";

/// The leader that a refusal names, as `host:port`.
#[must_use]
pub fn leader_of(status: &tonic::Status) -> Option<String> {
    let address = status.metadata().get(LEADER_ADDRESS)?.to_str().ok()?;
    (!address.is_empty()).then(|| address.to_owned())
}

/// The timeout for asking one master who leads.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum master addresses kept from a leader's list.
const MAX_LEARNED_MASTERS: usize = 64;

/// A round-robin list of masters: those that a leader listed, then the remaining configured ones.
#[derive(Clone, Debug)]
pub struct Masters {
    configured: Vec<String>,
    /// The next one first.
    known: Vec<String>,
    preferred: Option<String>,
}

impl Masters {
    /// Masters as `host:port`, tried in this order at first.
    #[must_use]
    pub fn new(configured: Vec<String>) -> Self {
        Self {
            known: configured.clone(),
            configured,
            preferred: None,
        }
    }

    /// The next address to try, round-robin. `None` if the list is empty.
    pub fn next_address(&mut self) -> Option<String> {
        if self.preferred.is_some() {
            return self.preferred.take();
        }
        let next = self.known.first().cloned()?;
        self.doubt(&next);
        Some(next)
    }

    /// Tries this address next, once. Use it after a redirect or a retry hint.
    pub fn prefer(&mut self, address: String) {
        self.preferred = Some(address);
    }

    /// Moves an unresponsive master to the back. A stopped process still accepts connections, so
    /// each attempt costs a full timeout. If it does lead, the others redirect to it.
    pub fn doubt(&mut self, address: &str) {
        if let Some(at) = self.known.iter().position(|known| known == address) {
            let unresponsive = self.known.remove(at);
            self.known.push(unresponsive);
        }
    }

    /// Asks the other masters who leads, and returns the leader if it is not `silent`. A stalled
    /// process keeps its connections open, so only the others can tell.
    pub async fn leads_instead(&self, dial: &SharedDial, silent: &str) -> Option<String> {
        for master in self.known.iter().filter(|known| *known != silent) {
            let response = tokio::time::timeout(LEADER_QUERY_TIMEOUT, query_leader(dial, master));
            if let Ok(Some(leader)) = response.await
                && leader != silent
            {
                return Some(leader);
            }
        }
        None
    }

    /// Adopts the leader's list of masters, unless it is empty. Returns the new list
    /// if it changed. Known masters keep their order, so an unresponsive one stays at the back.
    pub fn learn(&mut self, listed: &[String]) -> Option<&[String]> {
        let mut known: Vec<String> = Vec::new();
        for address in listed.iter().filter(|address| !address.is_empty()) {
            if known.len() < MAX_LEARNED_MASTERS && !known.contains(address) {
                known.push(address.clone());
            }
        }
        if known.is_empty() {
            return None;
        }
        // New masters have no position yet, so they sort first.
        known.sort_by_key(|address| self.known.iter().position(|known| known == address));
        for configured in &self.configured {
            if !known.contains(configured) {
                known.push(configured.clone());
            }
        }
        let is_known = |address| self.known.contains(address);
        if known.len() == self.known.len() && known.iter().all(is_known) {
            return None;
        }
        self.known = known;
        Some(&self.known)
    }
}

async fn query_leader(dial: &SharedDial, master: &str) -> Option<String> {
    let mut admin = AdminServiceClient::new(dial.dial(master).await.ok()?);
    let response = admin.get_raft(GetRaftRequest {}).await.ok()?.into_inner();
    let leader = response
        .masters
        .into_iter()
        .find(|it| it.id == response.leader)?;
    (!leader.address.is_empty()).then_some(leader.address)
}

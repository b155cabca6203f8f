//! Restarts one kind of pool task away from the nodes where it has failed, if another has room.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_model::constraints::NODE;
use mete_model::{AgentId, fit_on};
use tokio::time::Instant;

use crate::claims::Claim;
use crate::free::{FreeAgent, FreeView};
use crate::session::Session;

/// How long a failure counts.
const MEMORY: Duration = Duration::from_secs(600);

/// How long a restart waits for the other node, which the role may not be allowed to use.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// Keeps the constraint within the size limit.
const MAX_NODES: usize = 32;

#[derive(Debug, Default)]
pub(super) struct FailedNodes {
    failures: BTreeMap<AgentId, Instant>,
    /// Since when tasks are due, and the claim's additional constraint.
    waiting: Option<(Instant, Option<String>)>,
}

impl FailedNodes {
    pub(super) fn add(&mut self, agent: AgentId, now: Instant) {
        self.failures.insert(agent, now);
        self.waiting = None;
    }

    /// The claim to declare while `due` tasks wait.
    pub(super) async fn restrict(&mut self, claim: Claim, due: u32, session: &Session) -> Claim {
        self.failures.retain(|_, at| at.elapsed() < MEMORY);
        if due == 0 || self.failures.is_empty() {
            self.waiting = None;
        } else if self.waiting.is_none() {
            let view = Box::pin(session.free()).await.unwrap_or_default();
            self.waiting = Some((Instant::now(), self.exclusion(&claim, &view)));
        }
        match &self.waiting {
            Some((since, Some(test))) if since.elapsed() < MAX_WAIT => claim.only_where(test),
            Some(_) | None => claim,
        }
    }

    /// Excludes the failed nodes. If no other has room, the one that failed longest ago stays.
    fn exclusion(&self, claim: &Claim, view: &FreeView) -> Option<String> {
        let (shape, terms) = (claim.shape().ok()?, claim.terms().ok()?);
        if terms.constraints.len() >= mete_model::constraints::MOST_CONSTRAINTS {
            return None;
        }
        let has_room = |node: &&FreeAgent| {
            let mut labels = node.labels.clone();
            labels.insert(NODE.to_owned(), node.node.clone());
            let free = terms
                .constraints
                .suitable(&shape, &node.free, &node.devices);
            terms.constraints.admit(&labels)
                && fit_on(&shape, &free, node.topology.as_deref()).is_ok()
        };
        let best = view
            .agents()
            .filter(has_room)
            .min_by_key(|it| self.failures.get(&it.agent))?;
        let others = self.failures.keys().filter(|it| **it != best.agent);
        let names = others.filter_map(|it| Some(view.agent(*it)?.node.as_str()));
        let names: Vec<&str> = names.take(MAX_NODES).collect();
        (!names.is_empty()).then(|| format!("{NODE}!={}", names.join("|")))
    }
}

//! Keeps jobs that need [`mete_proto::exec`] away from agents of older releases.

use std::collections::BTreeSet;

use mete_proto::exec::LABEL;
use mete_sdk::Offer;

use super::EventLoop;
use crate::allocation::job_of;
use crate::launch::argv::needs_exec;
use crate::queue::Queue;

impl EventLoop {
    /// The jobs that were offered a node that cannot run them. From the first such offer on, the
    /// claims of all jobs like them exclude those nodes.
    pub(super) fn claims_on_old_agents(&mut self, offers: &[Offer]) -> BTreeSet<String> {
        // A simulated node has no address and executes nothing.
        let is_old = |it: &&Offer| !it.labels.contains_key(LABEL) && !it.node_address.is_empty();
        let claims = offers.iter().filter(is_old);
        let claims = claims.filter_map(|offer| offer.claim.as_ref());
        let unusable: BTreeSet<String> = self.shared.read(|queue| {
            let jobs = claims.filter_map(|claim| queue.find(job_of(claim.as_str())).ok());
            let jobs = jobs.filter(|job| needs_exec(&job.spec));
            jobs.map(|job| job.name.clone()).collect()
        });
        if !unusable.is_empty() && !std::mem::replace(&mut self.has_old_agents, true) {
            tracing::warn!(
                "some agents need an upgrade: jobs with a script, output files, a launcher or \
                 executors run only on nodes with the label {LABEL}"
            );
            self.shared.change(Queue::resend_all_claims);
        }
        unusable
    }
}

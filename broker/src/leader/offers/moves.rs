//! Steers the claims of moved runs to their new agents.
//!
//! Only this leader knows. After a failover or the timeout, the task starts wherever it fits.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::constraints::{NODE, Predicate, Test};
use mete_model::{AgentId, ClaimId, ClaimTerms, FrameworkId, Span, Terms, Timestamp};
use mete_state::{ClaimRecord, Run, State};

use super::Offers;

type ClaimKey = (FrameworkId, ClaimId);

/// The time after its eviction in which a run must have stopped and started again.
const TIMEOUT: Span = Span::minutes(1);

#[derive(Debug)]
struct Destination {
    agent: AgentId,
    /// The revision of the move.
    since: u64,
    until: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Moves(BTreeMap<ClaimKey, Destination>);

impl Offers {
    /// Lets the next task of a run's claim start only on this agent.
    pub(crate) fn steer(&mut self, run: &Run, (agent, since): (AgentId, u64), eviction: Timestamp) {
        if let Some(claim) = run.claim.clone() {
            let (key, until) = ((run.framework, claim), eviction.after(TIMEOUT));
            self.stale.claims.insert(key.clone());
            self.jobs.moves.0.insert(
                key,
                Destination {
                    agent,
                    since,
                    until,
                },
            );
        }
    }
}

impl Moves {
    /// Ends the moves that have arrived or timed out, and marks their claims as stale.
    pub(super) fn update(&mut self, stale: &mut BTreeSet<ClaimKey>, state: &State, now: Timestamp) {
        let over = self.0.extract_if(.., |(framework, claim), to| {
            let mut new = state
                .runs_on(to.agent)
                .filter(|it| it.launched_at > to.since);
            to.until <= now
                || new.any(|it| it.framework == *framework && it.claim.as_ref() == Some(claim))
        });
        stale.extend(over.map(|(key, _)| key));
    }

    /// A claim's terms and waiting tasks, as far as a move allows.
    pub(super) fn restrict(
        &self,
        state: &State,
        record: &ClaimRecord,
        terms: Terms,
        waiting: u32,
    ) -> (Terms, u32) {
        let to = self.0.iter().find(|((framework, claim), _)| {
            *framework == record.framework && *claim == record.claim.id
        });
        let Some(agent) = to.and_then(|(_, it)| state.agent(it.agent)) else {
            return (terms, waiting);
        };
        let mut terms = ClaimTerms::clone(&terms);
        terms.constraints.nodes.push(Predicate {
            label: NODE.to_owned(),
            test: Test::In(vec![agent.node_name.clone()]),
        });
        (Terms::new(terms), waiting.min(1))
    }
}

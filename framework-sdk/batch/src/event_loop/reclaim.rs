//! Handles preemption notices: proposes other victims, and warns the final ones.

use std::collections::BTreeSet;

use mete_sdk::model::Timestamp;
use mete_sdk::{Code, Error, Reclaim, RunId, Session};
use tokio::time::Instant;

use super::{EventLoop, Victims};
use crate::queue::ReclaimAnswer;

/// A ticket for which the framework made a counter-proposal.
pub(super) struct CounterProposal {
    until: Timestamp,
    /// The broker has not answered yet.
    is_open: bool,
    /// The victims that the broker suggested.
    suggested: BTreeSet<RunId>,
    /// The broker's description of the ticket.
    because: String,
}

impl EventLoop {
    /// Answers a preemption notice. The victims run until the deadline, since many finish before
    /// it.
    pub(super) fn on_reclaim(&mut self, notice: Reclaim) {
        if !self.loaded || notice.runs.is_empty() {
            return;
        }
        let now = (self.now)();
        let left = notice.deadline.saturating_duration_since(Instant::now());
        let left = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
        let deadline = Timestamp(now.0.saturating_add(left));
        // Choose only once per ticket, because an order to exit cannot be revoked.
        self.chosen.retain(|_, it| it.until >= now);
        if self.chosen.get(&notice.ticket).is_some_and(|it| {
            it.is_open && notice.runs.iter().all(|run| it.suggested.contains(run))
        }) {
            // The broker repeated the notice before it received the counter-proposal.
            return;
        }
        let answer = if self.chosen.contains_key(&notice.ticket) {
            ReclaimAnswer::Accept
        } else {
            self.shared.read(|queue| queue.answer(&notice.runs, now))
        };
        let is_open = matches!(
            answer,
            ReclaimAnswer::Others(_) | ReclaimAnswer::Elsewhere(_)
        );
        if is_open {
            self.chosen.insert(
                notice.ticket,
                CounterProposal {
                    until: deadline,
                    is_open,
                    suggested: notice.runs.iter().cloned().collect(),
                    because: notice.because.clone(),
                },
            );
        } else {
            self.prepare_eviction(&notice.runs, deadline, &notice.because);
        }
        let (session, confirmed_victims) = (self.session.clone(), self.confirmed_victims.0.clone());
        // Answer in the background. If the answer is late, the suggested victims stand.
        tokio::spawn(async move {
            let runs = match send_answer(&session, &notice, answer).await {
                Ok(runs) => runs,
                Err(error) if error.is_final() || error.code() == Some(Code::NotFound) => return,
                Err(error) => {
                    tracing::info!(ticket = %notice.ticket, %error, "preemption answer failed");
                    notice.runs
                }
            };
            if is_open {
                let _loop_gone = confirmed_victims
                    .send((notice.ticket, runs, deadline))
                    .await;
            }
        });
    }

    /// Handles the broker's answer to a counter-proposal.
    pub(super) fn answered(&mut self, (ticket, runs, deadline): Victims) {
        self.chosen
            .entry(ticket)
            .and_modify(|it| it.is_open = false);
        let because = self.chosen.get(&ticket).map_or("", |it| &it.because);
        self.prepare_eviction(&runs, deadline, because);
    }

    /// Schedules warnings for the final victims and drains the executors among them.
    fn prepare_eviction(&self, runs: &[RunId], deadline: Timestamp, because: &str) {
        self.shared
            .change(|queue| queue.evicted_at(runs, deadline, because));
    }
}

/// Sends the answer and returns the resulting victims.
async fn send_answer(
    session: &Session,
    notice: &Reclaim,
    answer: ReclaimAnswer,
) -> Result<Vec<RunId>, Error> {
    let ticket = notice.ticket;
    match answer {
        ReclaimAnswer::Accept => Ok(notice.runs.clone()),
        ReclaimAnswer::Others(runs) => session.answer_reclaim(ticket, &runs).await,
        ReclaimAnswer::Elsewhere(agents) => {
            let agents = agents.iter().filter_map(|agent| agent.parse().ok());
            let agents: Vec<_> = agents.collect();
            session.counter_reclaim(ticket, &agents).await
        }
        ReclaimAnswer::Decline(why) => session.decline_reclaim(ticket, &why).await,
    }
}

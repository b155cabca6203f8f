//! Follows a restore from a backup: holds and releases the queue, and asks the history database and
//! the nodes which elements ended after the backup.

use std::sync::Arc;
use std::time::Duration;

use mete_sdk::{Error, Result};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::EventLoop;
use crate::job::Job;
use crate::job::element::Attempt;
use crate::queue::{NUMBERS_KEY, awaits_end};

const MAX_CONCURRENT: usize = 128;
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Well below the stall after which a standby takes over.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(30);

impl EventLoop {
    /// The last step of loading the queue.
    pub(super) async fn load_restore(&mut self) -> Result<()> {
        let (_, record) = self
            .shared
            .stored(NUMBERS_KEY)
            .await?
            .pop()
            .unwrap_or_default();
        let (restored, is_held) = (self.session.restored(), self.session.is_held());
        let is_first_load = self.shared.change(|queue| {
            queue.set_held(is_held);
            queue.read_numbers(&record, restored)
        });
        if is_first_load {
            Box::pin(self.recall_ends()).await;
        }
        Ok(())
    }

    /// Releases the queue once the operator has. More nodes may be reachable by then.
    pub(super) async fn follow_release(&mut self) {
        if self.shared.read(|queue| queue.restore.is_held()) && !self.session.is_held() {
            Box::pin(self.recall_ends()).await;
            self.shared.change(|queue| queue.set_held(false));
        }
    }

    /// The database knows every kind of work, and the nodes know what ended while no master ran.
    async fn recall_ends(&mut self) {
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        Box::pin(self.recall_from_history(deadline)).await;
        Box::pin(self.recall_from_nodes(deadline + NODE_TIMEOUT)).await;
    }

    async fn recall_from_history(&mut self, deadline: Instant) {
        let Some(history) = &self.shared.history else {
            return;
        };
        let numbers: Vec<u64> = self.shared.read(|queue| {
            queue
                .jobs()
                .filter(|it| !it.is_over())
                .map(|it| it.number)
                .collect()
        });
        let now = self.shared.now();
        let recall = |job: &Job| self.shared.change(|queue| queue.recall_archived(job, now));
        if let Err(error) = history
            .latest(&numbers, deadline - Instant::now(), &recall)
            .await
        {
            tracing::warn!(%error, "cannot read the history database; ended jobs may run again");
        }
    }

    async fn recall_from_nodes(&mut self, deadline: Instant) {
        let nodes = self
            .shared
            .inventory
            .refresh()
            .await
            .unwrap_or_else(|refused| {
                tracing::warn!(detail = refused.detail, "ended jobs may run again");
                Arc::default()
            });
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT));
        let mut calls = JoinSet::new();
        for node in nodes.iter().filter(|it| !it.address.is_empty()) {
            let placement = Attempt {
                node: node.name.clone(),
                agent: node.agent.clone(),
                node_address: node.address.clone(),
                ..Attempt::default()
            };
            let (client, permits) = (self.session.node(&node.address), Arc::clone(&permits));
            let framework = self.session.framework_id().unwrap_or_default();
            calls.spawn(async move {
                let _permit = permits.acquire().await;
                let answer = timeout(NODE_TIMEOUT, client.ends(&framework)).await;
                (
                    placement,
                    answer.unwrap_or_else(|late| Err(Error::handler(late))),
                )
            });
        }
        let mut ends = Vec::new();
        while let Ok(Some(Ok((placement, answer)))) = timeout_at(deadline, calls.join_next()).await
        {
            match answer {
                Ok(all) => self.shared.read(|queue| {
                    let wanted = all
                        .into_iter()
                        .filter(|it| awaits_end(queue.table(), &it.run()).is_some());
                    ends.extend(wanted.map(|end| (placement.clone(), end)));
                }),
                Err(error) => {
                    tracing::warn!(node = placement.node, %error, "jobs that ended there may run again");
                }
            }
        }
        tracing::info!(
            ends = ends.len(),
            late_nodes = calls.len(),
            "recalled ends from the nodes"
        );
        let now = self.shared.now();
        self.shared.change(|queue| queue.recall(ends, now));
    }
}

//! Gives the queue the list of nodes that it needs to place work again after a failure, and to
//! notice a node for an infeasible job.

use std::time::Duration;

use mete_common::hostlist::sort_key;
use mete_sdk::FreeView;
use tokio::time::{Instant, timeout};

use super::{ANSWER_TIMEOUT, EventLoop};
use crate::allocation::inventory::Node;

/// How old the list may be when a failure is judged.
pub(super) const MAX_AGE: Duration = Duration::from_secs(1);

/// How often it is read while a job with failures waits.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct NodeList {
    view: FreeView,
    read_at: Option<Instant>,
}

impl EventLoop {
    /// Reads the list unless it is recent. If that fails, the queue keeps the last one.
    pub(super) async fn list_nodes(&mut self, max_age: Duration) {
        let NodeList { view, read_at } = &mut self.node_list;
        if read_at.is_some_and(|at| at.elapsed() < max_age) {
            return;
        }
        if let Ok(Ok(())) = timeout(ANSWER_TIMEOUT, Box::pin(self.session.refresh(view))).await {
            let mut nodes: Vec<Node> = view.agents().map(Node::from).collect();
            nodes.sort_by(|a, b| sort_key(&a.name).cmp(&sort_key(&b.name)));
            self.shared.change(|queue| queue.set_nodes(nodes));
        } else {
            *view = FreeView::default();
        }
        *read_at = Some(Instant::now());
    }
}

//! Agents that connect while there is no leader.

use mete_model::{AgentId, Inventory, NodeKey};
use mete_state::command::AdmitAgent;
use uuid::Uuid;

use super::trio::Trio;
use crate::event::{Event, LinkId};
use crate::session::OUTBOX_BYTES;
use crate::session::agent::AgentQueue;
use crate::session::outbox::Outbox;

#[test]
fn hello_after_leader_loss_is_refused() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.cut_off(1);
    let mut call = None;
    trio.until("another one stands", |trio| {
        call = [2, 3].into_iter().find(|node| trio.is_campaigning(*node));
        call.is_some()
    });
    let outbox = Outbox::new(AgentQueue::new(OUTBOX_BYTES));
    let hello = Event::AgentHello {
        problems: Vec::new(),
        link: LinkId(1),
        hello: Box::new(AdmitAgent {
            agent: AgentId(Uuid::nil()),
            node_key: NodeKey(Uuid::from_u128(1)),
            node_name: "n1".to_owned(),
            inventory: Inventory::default(),
            held: Vec::new(),
        }),
        outbox: std::sync::Arc::clone(&outbox),
    };
    trio.deliver(call.unwrap(), hello);
    trio.turn();
    assert!(outbox.put(|queue| queue.is_ended()));
}

//! Refuses an agent whose registration would take a node away from another, possibly live, agent.
//!
//! A clone has the node's key and looks like a reboot. A second host with the node's name has
//! another key and looks like a wiped disk. Admitting either would record the node's runs as lost
//! while they still run. The checks precede the log, so they need no cluster level.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};

use mete_common::shell::quote;
use mete_model::{Code, Inventory, Span};
use mete_state::command::AdmitAgent;
use mete_state::{Agent, AgentCondition, State};

use super::Agents;
use crate::leader::clock::Now;
use crate::request::Refusal;

/// Bounds of the delay before a refused agent asks again, in milliseconds.
const MIN_RETRY: u64 = 500;
const MAX_RETRY: u64 = 5_000;

/// A rebooted node waits for at most this many heartbeat intervals, however long the timeout is.
const MAX_MISSED_HEARTBEATS: u64 = 5;

const MAX_RIVALS: usize = 64;

/// Distinguishes agent processes with the same key. The epoch rises with every start.
#[derive(Debug, PartialEq, Eq)]
struct Process {
    node_name: String,
    boot_id: String,
    epoch: u64,
}

impl Process {
    fn of(hello: &AdmitAgent) -> Self {
        Self {
            node_name: hello.node_name.clone(),
            boot_id: hello.inventory.boot_id.clone(),
            epoch: hello.inventory.topology_epoch,
        }
    }
}

/// Processes that asked for a connected agent's identity, each with that agent's heartbeat count
/// at the first request.
#[derive(Debug, Default)]
pub(super) struct Rivals(VecDeque<(Process, u64)>);

impl Rivals {
    /// Whether the connected agent has sent a heartbeat since `rival` first tried to register.
    /// Until then, its stream may be the remains of a crashed predecessor.
    fn runs_alongside(&mut self, rival: Process, progress: u64) -> bool {
        if let Some((_, first)) = self.0.iter().find(|(known, _)| *known == rival) {
            return progress > *first;
        }
        self.0.truncate(MAX_RIVALS);
        self.0.push_front((rival, progress));
        false
    }
}

impl Agents {
    /// Why this agent may not register now, if so.
    pub(super) fn fence_agent(
        &mut self,
        hello: &AdmitAgent,
        state: &State,
        now: Now,
    ) -> Option<Refusal> {
        let by_key = state.agent_of_key(hello.node_key);
        let by_key = by_key.filter(|agent| agent.condition != AgentCondition::Gone);
        let by_name = state.agent_of_node(&hello.node_name);
        let by_name = by_name.filter(|agent| agent.node_key != hello.node_key);
        by_key
            .and_then(|holder| self.fence_key(holder, hello, state, now))
            .or_else(|| self.fence_name(by_name?, hello, state, now))
    }

    fn fence_key(
        &mut self,
        holder: &Agent,
        hello: &AdmitAgent,
        state: &State,
        now: Now,
    ) -> Option<Refusal> {
        let (name, id) = (&holder.node_name, holder.id);
        let max_wait = self.timing.beacon.0.saturating_mul(MAX_MISSED_HEARTBEATS);
        let excess = self.timing.silence.0.saturating_sub(max_wait);
        let left = self.presence.time_left(id, now.monotonic)?;
        let left = left.checked_sub(excess)?;
        let link = self.presence.link(id);
        let Some(link) = link.and_then(|link| self.links.get_mut(&link)) else {
            // After a leader change or a restart, the original gets time to return to its runs.
            let is_elsewhere =
                *name != hello.node_name || holder.inventory.boot_id != hello.inventory.boot_id;
            let must_wait = is_elsewhere && may_have_processes(state, holder);
            return must_wait.then(|| may_return(holder, left));
        };
        let (rival, progress) = (Process::of(hello), link.progress.0);
        if rival == Process::of(&link.hello) {
            return None;
        }
        if link.rivals.runs_alongside(rival, progress) {
            let detail = format!("agent {id} of node {name} has the same identity and is running");
            return Some(Refusal::new(Code::DuplicateAgent, detail));
        }
        let detail = format!("another process is still connected as agent {id} of node {name}");
        Some(Refusal::busy(detail, Span(MIN_RETRY)))
    }

    fn fence_name(
        &self,
        holder: &Agent,
        hello: &AdmitAgent,
        state: &State,
        now: Now,
    ) -> Option<Refusal> {
        let (name, id) = (&holder.node_name, holder.id);
        if self.presence.link(id).is_some() {
            let detail = format!(
                "node name {name} belongs to agent {id}, which is connected; choose another --name"
            );
            return Some(Refusal::new(Code::InUse, detail));
        }
        if let Some(left) = self.presence.time_left(id, now.monotonic) {
            return Some(may_return(holder, left));
        }
        let address = routable_address(&holder.inventory);
        let is_same_host = address.is_some() && address == routable_address(&hello.inventory);
        (!is_same_host && may_have_processes(state, holder)).then(|| {
            let detail = format!(
                "node name {name} belongs to agent {id}, which is unreachable and may still run \
                 tasks (if they are gone, run `mete node rm {}`); choose another --name",
                quote(&name)
            );
            Refusal::new(Code::InUse, detail)
        })
    }
}

fn may_return(holder: &Agent, left: u64) -> Refusal {
    let detail = format!(
        "node {} belongs to agent {}, which may reconnect within {}; this agent will retry",
        holder.node_name,
        holder.id,
        Span(left)
    );
    Refusal::busy(detail, Span(left.clamp(MIN_RETRY, MAX_RETRY)))
}

/// Whether the node may still run a task that has not been declared replaceable.
fn may_have_processes(state: &State, agent: &Agent) -> bool {
    let mut runs = state.runs_on(agent.id);
    !agent.inventory.fake && runs.any(|run| run.replacement.places().replaceable.is_none())
}

/// The node's IP address, if it identifies a host.
fn routable_address(inventory: &Inventory) -> Option<IpAddr> {
    let address = inventory.node_address.parse::<SocketAddr>().ok()?.ip();
    (!address.is_loopback() && !address.is_unspecified()).then_some(address)
}

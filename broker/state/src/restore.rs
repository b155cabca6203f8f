//! Turns a backup's state into the initial state of a new cluster.
//!
//! The old cluster kept running after the backup, for an unknown time. Every counter that clients
//! may hold therefore jumps past anything the old cluster can have issued, so numeric comparisons
//! stay valid. The jump grows with the backup's age, so it also passes what an earlier restore of the
//! same backup has issued. All existing framework processes are fenced, since their state may be
//! ahead. Agents' runs are reconciled as on any reconnection.

use mete_model::quota::TicketId;
use mete_model::{AgentId, FrameworkId, GrantId, Timestamp};

use crate::apply::{ApplyContext, calendar, drain, owned_nodes};
use crate::command::AgentCondition;
use crate::effect::Change;
pub use crate::limits::RESTORE_INCARNATIONS;
use crate::record::{Agent, Restored};
use crate::state::State;

/// The least that revisions and grant ids jump: a year and a half of commits at the highest rate.
pub const RESTORE_REVISIONS: u64 = 1_000_000_000_000;

const MAX_COMMITS_PER_MS: u64 = 20;

/// The parameters of a restore that the backup's records do not contain.
#[derive(Clone, Copy, Debug)]
pub struct RestoreParams {
    /// The id of the cluster that the backup is from.
    pub cluster: [u8; 16],
    /// When it is restored.
    pub at: Timestamp,
    /// The highest node id in the membership that the backup holds.
    pub above: u64,
}

impl State {
    /// Holds a framework of a backup that is about to be restored.
    pub fn hold_after_restore(&mut self, framework: FrameworkId) {
        if let Some(framework) = self.frameworks.get_mut(&framework) {
            framework.held = true;
        }
    }

    /// Converts a backup's state into a new cluster's. The result has no masters: the first one
    /// registers itself with a node id above [`State::last_master`].
    #[must_use]
    pub fn restored_from_backup(mut self, params: &RestoreParams) -> Self {
        if let Some(window) = &mut self.accounting.window {
            window.backup = Some(self.meta.clock);
        }
        let meta = &mut self.meta;
        let taken = meta.revision;
        let age = params.at.since(meta.clock);
        let jump = RESTORE_REVISIONS.saturating_add(age.0.saturating_mul(MAX_COMMITS_PER_MS));
        let epochs = (age.0 / 1000).saturating_add(1);
        meta.revision = taken.saturating_add(jump);
        meta.clock = meta.clock.max(params.at);
        meta.last_grant = GrantId(meta.last_grant.0.saturating_add(jump));
        meta.last_master = meta.last_master.max(params.above);
        meta.restored = Some(Restored {
            cluster: params.cluster,
            taken,
            revision: meta.revision,
            at: params.at,
        });
        // The old masters are not members of this cluster.
        self.masters.clear();
        // These verdicts belong to fenced processes.
        self.calls.clear();
        // These plans may have been carried out long ago.
        self.tickets.forget_open();
        let last = self.meta.last_ticket.0;
        if last > 0 {
            self.meta.last_ticket = TicketId(last.saturating_add(jump));
        }
        let (clock, revision) = (self.meta.clock, self.meta.revision);
        let unreachable = |agent: &&Agent| agent.condition == AgentCondition::Unreachable;
        let unreachable: Vec<AgentId> = self
            .agents()
            .filter(unreachable)
            .map(|agent| agent.id)
            .collect();
        for id in unreachable {
            // The agent may have returned after the backup, so restart its replacement timeout.
            if let Some(agent) = self.agents.get_mut(&id) {
                (agent.since, agent.revision) = (clock, revision);
            }
        }
        let known: Vec<FrameworkId> = self.frameworks().map(|known| known.id).collect();
        for id in known {
            let Some(framework) = self.frameworks.get_mut(&id) else {
                continue;
            };
            let epoch = (framework.incarnation / RESTORE_INCARNATIONS).saturating_add(epochs);
            framework.incarnation = epoch.saturating_mul(RESTORE_INCARNATIONS);
            framework.answered = 0;
            // Treat it as connected, so the first leader restarts its failover timeout. The old
            // deadline may pass before a master starts, and the framework may have returned since.
            framework.away = None;
            framework.revision = revision;
        }
        // Drains continue with new tickets. The first leader recomputes their effects.
        let mut ctx = ApplyContext::new(revision, clock);
        calendar::refresh(&mut self, &mut ctx);
        owned_nodes::refresh(&mut self, &mut ctx);
        let drained = self.agents().filter(|agent| agent.drain().is_some());
        for agent in drained {
            ctx.changed(Change::Agent(agent.id));
        }
        drain::cover(&mut self, &mut ctx);
        self.timers = self.rebuilt_timers();
        self
    }
}

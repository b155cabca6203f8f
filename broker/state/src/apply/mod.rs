//! The rules of each command, in one file per subject.
//!
//! Every command has two phases. A read-only function validates it and returns a [`Plan`] or a
//! rejection. [`Plan::write`] then changes the state and cannot fail. `State::apply` runs both
//! phases, and `State::check` only the first.

mod access;
mod accounting;
pub(crate) mod acknowledge;
pub(crate) mod agents;
pub(crate) mod answer;
mod billing;
pub(crate) mod calendar;
mod calendar_check;
pub(crate) mod calls;
mod clock;
mod cost;
pub(crate) mod deactivate;
pub(crate) mod defaults;
pub(crate) mod demand;
mod dispatch;
pub(crate) mod drain;
pub(crate) mod frameworks;
mod freed_quota;
pub(crate) mod gangs;
pub(crate) mod gates;
pub(crate) mod holdbacks;
mod kill;
pub(crate) mod launch;
mod marks;
pub(crate) mod masters;
mod moves;
pub(crate) mod owned_nodes;
mod percent;
mod policy;
pub(crate) mod replace;
pub(crate) mod resize;
mod retained;
mod revise;
pub(crate) mod role_tree;
pub(crate) mod roles;
pub(crate) mod runs;
pub(crate) mod settle;
mod shared_answer;
pub(crate) mod status;
pub(crate) mod store;
mod successor;
mod suspend;
pub(crate) mod teardown;
pub(crate) mod tick;
pub(crate) mod tickets;
pub(crate) mod time_limit;
mod unreachable;
pub(crate) mod validate;

use std::collections::BTreeSet;

use mete_model::{RolePath, Timestamp};

use crate::effect::{Change, Effect, Outcome, Verdict};
use crate::record::Run;
use crate::state::{Preview, State};
use crate::ticket::Ticket;

/// A command that has passed its checks.
pub(crate) trait Plan {
    /// What writing would do.
    fn preview(&self) -> Preview;

    /// Changes the state, which must be the one that the plan was made for.
    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict;
}

/// Collects the effects and changes of the command being applied.
#[derive(Debug)]
pub(crate) struct ApplyContext {
    pub(crate) revision: u64,
    pub(crate) at: Timestamp,
    effects: Vec<Effect>,
    changes: BTreeSet<Change>,
}

impl ApplyContext {
    pub(crate) fn new(revision: u64, at: Timestamp) -> Self {
        Self {
            revision,
            at,
            effects: Vec::new(),
            changes: BTreeSet::new(),
        }
    }

    pub(crate) fn owe(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter()
    }

    pub(crate) fn changed(&mut self, change: Change) {
        self.changes.insert(change);
    }

    /// Marks the run's agent, framework and roles as changed after a grant or release.
    pub(crate) fn holdings_changed(&mut self, run: &Run) {
        self.changed(Change::Agent(run.agent));
        self.changed(Change::Framework(run.framework));
        if let Some(claim) = run.claim.as_ref().filter(|_| run.terms.mind_others()) {
            // Its members' locations affect where the next tasks go.
            self.changed(Change::Claim(run.framework, claim.clone()));
        }
        for path in run.role.with_ancestors() {
            if path == run.role.as_str() {
                self.changed(Change::Role(run.role.clone()));
            } else if let Ok(ancestor) = RolePath::new(path) {
                self.changed(Change::Role(ancestor));
            }
        }
    }

    /// Marks a ticket as changed, and its claimant's role, whose row lists it.
    pub(crate) fn ticket_changed(&mut self, ticket: &Ticket) {
        self.changed(Change::Ticket(ticket.id));
        if let Some(role) = ticket.role.as_ref().filter(|_| ticket.claimant.is_some()) {
            self.changed(Change::Role(role.clone()));
        }
    }

    pub(crate) fn into_outcome(self, verdict: Verdict) -> Outcome {
        Outcome {
            verdict,
            revision: self.revision,
            effects: self.effects,
            changes: self.changes.into_iter().collect(),
        }
    }
}

/// `NoChange` with this verdict unless something changes.
pub(crate) fn preview_of(changes: bool, verdict: &Verdict) -> Preview {
    if changes {
        Preview::Change
    } else {
        Preview::NoChange(verdict.clone())
    }
}

//! Finds the runs whose GPUs have stayed idle after a warning. Any claim for GPUs may preempt them.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::gpu_room::wanted_gpus;
use mete_model::{ClaimId, DeviceShare, FrameworkId, RunId, Span, Timestamp};
use mete_state::{ClaimRecord, Command, Run, State, TicketPhase};

use crate::leader::gpu_loads::Reports;

type ClaimKey = (FrameworkId, ClaimId);

#[derive(Clone, Debug, Default)]
pub(crate) struct IdleGpus {
    overdue: BTreeSet<(FrameworkId, RunId)>,
    /// The claims of those runs.
    claims: BTreeSet<ClaimKey>,
    /// Until when the claim of a victim preempts nothing. An owner would take its GPUs straight back.
    paused: BTreeMap<ClaimKey, Timestamp>,
}

fn gpus(run: &Run) -> impl Iterator<Item = &DeviceShare> {
    run.resources.devices.iter().filter(|it| it.class.is_gpu())
}

fn claim_of(run: &Run) -> Option<ClaimKey> {
    Some((run.framework, run.claim.clone()?))
}

impl IdleGpus {
    /// Finds the overdue runs. Returns the commands that cancel tickets whose victims are not.
    pub(crate) fn update(
        &mut self,
        reports: &Reports,
        state: &State,
        now: Timestamp,
    ) -> Vec<Command> {
        let delay = state.root_sharing().idle_gpu_preempt;
        let limit = state
            .idle_gpu_warning()
            .zip(delay)
            .map(|(warning, delay)| Span(warning.0 + delay.0));
        let agents = limit.into_iter().flat_map(|it| reports.idle_for(it));
        let overdue: Vec<&Run> = agents
            .flat_map(|it| state.runs_on(it))
            .filter(|run| {
                let idle = gpus(run).map(|it| {
                    reports
                        .get(run.agent, &it.id)
                        .map(|load| Span(load.idle_ms))
                });
                run.idle_gpu_warning().map(|at| now.since(at)) >= delay
                    && idle.min().flatten() >= limit
            })
            .collect();
        self.claims = overdue.iter().filter_map(|it| claim_of(it)).collect();
        self.overdue = overdue
            .iter()
            .map(|it| (it.framework, it.id.clone()))
            .collect();
        self.paused.retain(|_, until| now < *until);

        let mut commands = Vec::new();
        for ticket in state.open_tickets().filter(|it| it.is_for_idle_gpus()) {
            let victims = || {
                state
                    .notified_by(ticket)
                    .filter_map(|it| state.run(it.framework, &it.run))
            };
            let until = now.after(limit.unwrap_or_default());
            self.paused
                .extend(victims().filter_map(|it| Some((claim_of(it)?, until))));
            let is_busy = |run: &Run| run.kill.is_none() && self.uses_gpus(run);
            if ticket.phase < TicketPhase::Releasing && victims().any(is_busy) {
                commands.push(Command::CancelTicket {
                    ticket: ticket.id,
                    keep: 0,
                    reason: "its victims' GPUs no longer count as idle".to_owned(),
                    actor: String::new(),
                });
                for claim in victims().filter_map(claim_of) {
                    self.paused.remove(&claim);
                }
            }
        }
        commands
    }

    pub(super) fn has_overdue(&self) -> bool {
        !self.overdue.is_empty()
    }

    pub(super) fn is_overdue(&self, run: &Run) -> bool {
        self.has_overdue() && self.overdue.contains(&(run.framework, run.id.clone()))
    }

    fn uses_gpus(&self, run: &Run) -> bool {
        gpus(run).next().is_some() && !self.is_overdue(run)
    }

    /// Whether a claim may preempt for idle GPUs. It may not while it leaves some idle itself.
    pub(super) fn are_open_to(&self, record: &ClaimRecord, state: &State) -> bool {
        let wants = |it: &ClaimRecord| wanted_gpus(&it.claim.shape) > 0;
        !self.overdue.is_empty()
            && (wants(record) || state.waiting_sets(record).any(wants))
            && !self
                .claims
                .contains(&(record.framework, record.claim.id.clone()))
    }

    pub(super) fn pauses(&self, record: &ClaimRecord) -> bool {
        !self.paused.is_empty()
            && self
                .paused
                .contains_key(&(record.framework, record.claim.id.clone()))
    }
}

//! Observes a scenario: the cluster's state at one instant and the changes since the previous
//! observation.

use std::collections::BTreeMap;

use mete_broker::leader::LeaderTerm;
use mete_broker::leader::numbers::{Numbers, numbers};
use mete_broker::master::Master;
use mete_model::quota::{Cause, Charge, Kind, TicketId};
use mete_model::{ClaimId, Code, FrameworkId, RolePath, RunId, Span, Timestamp};
use mete_state::{State, Ticket, TicketPhase, VictimEnd};

/// The cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// Since the beginning.
    pub at: Span,
    /// The index of the scenario step that led to this; `None` for a change between steps.
    pub moment: Option<usize>,
    /// By role and kind.
    pub roles: BTreeMap<RolePath, BTreeMap<Kind, Numbers>>,
    /// Live tasks by claim.
    pub running: BTreeMap<ClaimId, u32>,
    /// Tasks that began since the last step, by claim.
    pub started: Vec<Tasks>,
    /// Tasks that ended since the last step, by claim.
    pub ended: Vec<Tasks>,
    /// Tasks that got a preemption notice since the last step, by ticket and claim.
    pub notices: Vec<Notice>,
    /// Tasks that ended since the last step because of a ticket.
    pub reclaimed: Vec<Reclaimed>,
    /// The same since the beginning, counted by rule.
    pub reclaimed_so_far: BTreeMap<Cause, u32>,
    /// Tasks under a preemption notice at this moment, by claim.
    pub under_notice: BTreeMap<ClaimId, u32>,
    /// Capacity that is set aside for a claim.
    pub earmarks: Vec<Earmark>,
    /// Claims that wait, and why.
    pub waiting: Vec<Waiting>,
    /// The master's refusals.
    pub refused: Vec<Refused>,
}

/// Tasks of one claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tasks {
    /// The role that is charged.
    pub role: RolePath,
    /// The claim.
    pub claim: ClaimId,
    /// The number of tasks.
    pub tasks: u32,
}

/// A preemption notice for tasks of one claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The ticket.
    pub ticket: TicketId,
    /// Its rule.
    pub cause: Cause,
    /// The victims.
    pub tasks: Tasks,
    /// When the remaining victims are evicted.
    pub deadline: Span,
}

/// A task that was preempted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reclaimed {
    /// The run.
    pub task: RunId,
    /// Its claim.
    pub claim: ClaimId,
    /// Its role.
    pub role: RolePath,
    /// The rule.
    pub cause: Cause,
    /// The ticket.
    pub ticket: TicketId,
    /// What became of it.
    pub end: VictimEnd,
}

/// Capacity that is set aside on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Earmark {
    /// The ticket.
    pub ticket: TicketId,
    /// The claim.
    pub claim: ClaimId,
    /// The node's name.
    pub node: String,
    /// The earmarked amounts.
    pub amounts: Charge,
}

/// A claim that waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// The waiting tasks.
    pub tasks: Tasks,
    /// The one dominant reason.
    pub reason: Code,
}

/// Something that the master refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The stable code.
    pub code: Code,
    /// The details.
    pub detail: String,
}

/// The runs at the last observation.
#[derive(Debug, Default)]
pub(super) struct Observer {
    /// The time of the first step.
    began: Timestamp,
    live: BTreeMap<(FrameworkId, RunId), (ClaimId, RolePath)>,
    /// Each ticket's victims, with the rule once they have been preempted.
    victims: BTreeMap<(TicketId, FrameworkId, RunId), Option<Cause>>,
}

impl Observer {
    pub(super) fn new(began: Timestamp) -> Self {
        Self {
            began,
            ..Self::default()
        }
    }

    pub(super) fn observe(&mut self, master: &Master, at: Span) -> Step {
        let step = master.leader().map(|leader| {
            master.read_state(|state| {
                let mut step = Step {
                    at,
                    roles: numbers(state, leader.view()),
                    waiting: waiting(state, leader),
                    ..Step::default()
                };
                self.compare(state, &mut step);
                self.tickets(state, &mut step);
                step
            })
        });
        step.unwrap_or_default()
    }

    /// Adds the runs that started or ended since the last observation.
    fn compare(&mut self, state: &State, step: &mut Step) {
        let mut live = BTreeMap::new();
        for run in state.all_runs().filter(|run| !run.phase.is_terminal()) {
            let Some(claim) = run.claim.clone() else {
                continue;
            };
            let running = step.running.entry(claim.clone()).or_default();
            *running = running.saturating_add(run.lent().is_none().into());
            live.insert((run.framework, run.id.clone()), (claim, run.role.clone()));
        }
        let new = live.iter().filter(|(run, _)| !self.live.contains_key(*run));
        step.started = by_claim(new.map(|(_, of)| of));
        let ended = self.live.iter().filter(|(run, _)| !live.contains_key(*run));
        step.ended = by_claim(ended.map(|(_, of)| of));
        self.live = live;
    }
}

impl Observer {
    /// Adds the notices, preemptions and earmarks since the last observation.
    fn tickets(&mut self, state: &State, step: &mut Step) {
        for ticket in state.closed_tickets().chain(state.open_tickets()) {
            let mut notified = Vec::new();
            for (_, victim) in ticket.victims() {
                let key = (ticket.id, victim.framework, victim.run.clone());
                let run = state.run(victim.framework, &victim.run);
                let run = run.or_else(|| state.past_run(victim.framework, &victim.run));
                let Some((run, claim)) = run.and_then(|run| Some((run, run.claim.clone()?))) else {
                    continue;
                };
                let is_reclaimed = victim.end.is_reclaimed();
                let before = self
                    .victims
                    .insert(key, is_reclaimed.then_some(ticket.cause));
                // A shared victim counts for the ticket that evicts it.
                let first = state.ticket_of_run(victim.framework, &victim.run);
                let is_first = first.is_none_or(|it| it.id == ticket.id);
                if is_first && before.is_none() {
                    notified.push((claim.clone(), run.role.clone()));
                }
                if is_first && victim.end == VictimEnd::Live {
                    let notified = step.under_notice.entry(claim.clone()).or_default();
                    *notified = notified.saturating_add(1);
                }
                if is_reclaimed && before.flatten().is_none() {
                    step.reclaimed.push(Reclaimed {
                        task: victim.run.clone(),
                        claim,
                        role: run.role.clone(),
                        cause: ticket.cause,
                        ticket: ticket.id,
                        end: victim.end,
                    });
                }
            }
            let notices = by_claim(notified.iter()).into_iter();
            step.notices.extend(notices.map(|tasks| Notice {
                ticket: ticket.id,
                cause: ticket.cause,
                tasks,
                deadline: Span(ticket.deadline.since(self.began).0),
            }));
            step.earmarks.extend(earmarks(state, ticket));
        }
        for cause in self.victims.values().flatten() {
            let sum = step.reclaimed_so_far.entry(*cause).or_default();
            *sum = sum.saturating_add(1);
        }
    }
}

fn earmarks(state: &State, ticket: &Ticket) -> Vec<Earmark> {
    let claimant = ticket.claimant.as_ref();
    let claimant = claimant.filter(|_| ticket.phase == TicketPhase::Earmarked);
    let Some(claimant) = claimant else {
        return Vec::new();
    };
    let placements = ticket
        .places
        .iter()
        .filter(|placement| !placement.slots.is_empty());
    let earmarks = placements.map(|placement| Earmark {
        ticket: ticket.id,
        claim: claimant.claim.clone(),
        node: state
            .agent(placement.agent)
            .map(|agent| agent.node_name.clone())
            .unwrap_or_default(),
        amounts: Charge::of(&placement.need()),
    });
    earmarks.collect()
}

fn by_claim<'a>(tasks: impl Iterator<Item = &'a (ClaimId, RolePath)>) -> Vec<Tasks> {
    let mut counts: BTreeMap<&(ClaimId, RolePath), u32> = BTreeMap::new();
    for of in tasks {
        let count = counts.entry(of).or_default();
        *count = count.saturating_add(1);
    }
    let counts = counts.into_iter();
    counts
        .map(|((claim, role), tasks)| Tasks {
            claim: claim.clone(),
            role: role.clone(),
            tasks,
        })
        .collect()
}

fn waiting(state: &State, leader: &LeaderTerm) -> Vec<Waiting> {
    let claims = state
        .frameworks()
        .flat_map(|framework| state.claims(framework.id));
    let waiting = claims
        .filter(|record| record.remaining() > 0)
        .map(|record| {
            let reason = leader.reasons().get(record.framework, &record.claim.id);
            Waiting {
                tasks: Tasks {
                    claim: record.claim.id.clone(),
                    role: record.claim.role.clone(),
                    tasks: record.remaining(),
                },
                reason: reason.map_or(Code::NotDecided, |reason| reason.reason),
            }
        });
    let mut waiting: Vec<Waiting> = waiting.collect();
    waiting.sort_by(|a, b| a.tasks.cmp(&b.tasks));
    waiting
}

impl Step {
    /// Whether anything has changed since `before`.
    pub(super) fn differs_from(&self, before: &Self) -> bool {
        let quiet = self.started.is_empty()
            && self.ended.is_empty()
            && self.refused.is_empty()
            && self.notices.is_empty()
            && self.earmarks == before.earmarks;
        !quiet || self.roles != before.roles || self.waiting != before.waiting
    }
}

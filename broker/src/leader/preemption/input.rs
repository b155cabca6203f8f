//! Describes the state to the scheduler: the running work, the open tickets and what each claim may do.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeSet;

use mete_allocator::schedule::{
    self, Group, Held, Overcommit, Progress, Rights, Rule, Running, Source, Work,
};
use mete_allocator::{AgentView, Placement, Round};
use mete_model::quota::{Cause, Charge, Kind, RoleQuota};
use mete_model::{AgentId, ClaimId, Code, FrameworkId, RolePath, Span, Timestamp};
use mete_state::limits::EVICTION_GRACE;
use mete_state::{AgentCondition, ClaimRecord, Run, State, Ticket, TicketPhase};

use super::lapses::RecentLapses;
use super::overdue::is_overdue_pod;
use super::{Preemption, overcommit};
use crate::leader::offers::Offers;
use crate::leader::offers::caps::Budget;

/// A launch may follow an offer that was made this much earlier.
const LAUNCH_DELAY: Span = Span(500);

/// When a round reads the running work, which takes most of its time. Otherwise it only makes offers.
#[derive(Clone, Copy, Debug)]
pub(super) enum Plans {
    Never,
    /// Nothing else has changed since a plan that had nothing to do.
    IfOffering,
    /// New tasks can get their marks in the periodic round, unless those depend on their place.
    IfAnyWaits,
    Always,
}

/// The scheduler's input for one round.
pub(super) struct Input<'a> {
    pub(super) state: &'a State,
    pub(super) offers: &'a Offers,
    pub(super) preemption: &'a Preemption,
    pub(super) caps: &'a Budget<'a>,
    pub(super) now: Timestamp,
    pub(super) plans: Plans,
    pub(super) is_fair_round: bool,
    pub(super) over_limit: Vec<RolePath>,
    pub(super) lapses: RefCell<Option<RecentLapses<'a>>>,
}

impl Source for Input<'_> {
    fn work(&self, round: &Round) -> Option<Work<'_>> {
        match self.plans {
            Plans::Never => return None,
            Plans::IfOffering if round.placements.is_empty() => return None,
            Plans::IfAnyWaits
                if round.waiting.is_empty()
                    && !self.offers.reasons().anything_waits()
                    && !round
                        .placements
                        .iter()
                        .any(|it| self.is_beside_owned_gpus(it)) =>
            {
                return None;
            }
            Plans::IfOffering | Plans::IfAnyWaits | Plans::Always => {}
        }
        let (state, view, preemption) = (self.state, self.offers.view(), self.preemption);
        let mut work = Work {
            counted: state.root_quota().counted.clone(),
            offers: self.open_offers(),
            held: self.held(),
            tickets: state.open_tickets().map(|it| self.ticket(it)).collect(),
            over_limit: self.over_limit.clone(),
            overcommitted: self.overcommitted(),
            keep_marks: preemption
                .marks
                .kept(state, &self.offers.published().targets),
            ..Work::default()
        };
        if self.is_fair_round {
            work.fair.clone_from(&preemption.lacking);
        }
        for (agent, seen) in view.agents() {
            work.free.extend(state.free(agent).map(|it| (agent, it)));
            let is_lost = state
                .agent(agent)
                .is_none_or(|it| it.condition != AgentCondition::Ready);
            let runs: Vec<&Run> = state.runs_on(agent).collect();
            let keeps_pods = runs.iter().any(|it| is_overdue_pod(state, it, self.now));
            for run in runs {
                let mut task = self.running(run, seen);
                task.is_lost = is_lost;
                task.is_fixed |= keeps_pods && task.is_pod;
                task.ends = task.ends.filter(|_| !task.is_fixed);
                work.tasks.push(task);
            }
        }
        Some(work)
    }

    fn rights(&self, framework: FrameworkId, claim: &ClaimId) -> Option<Rights> {
        let (state, offers, preemption) = (self.state, self.offers, self.preemption);
        let (record, key) = (state.claim(framework, claim)?, (framework, claim.clone()));
        let grace = self.grace(record);
        // A framework at its offer cap must answer first.
        let is_capped = offers
            .reasons()
            .get(framework, claim)
            .is_some_and(|it| it.reason == Code::Offered)
            && offers.book().offered_to(framework).is_some();
        let mut lapses = self.lapses.borrow_mut();
        let lapses = lapses.get_or_insert_with(|| RecentLapses::of(state, self.now));
        if is_capped
            || preemption.idle_gpus.pauses(record)
            || record.claim.terms.job().is_some_and(|it| it.alternative)
            || self.is_ending(record)
            || goes_later(offers, record, &Charge::of_shape(&record.claim.shape))
            || !lapses.may_preempt(record, grace)
        {
            return None;
        }
        let declined = offers.declines().of_framework(framework);
        let declined = declined
            .filter(|(key, _)| key.1 == record.claim.role)
            .map(|(key, _)| key.2);
        let promised: usize = state
            .tickets_of_claim(framework, claim)
            .map(Ticket::slots)
            .sum();
        Some(Rights {
            takes_idle_gpus: preemption.idle_gpus.are_open_to(record, state),
            closed: declined
                .chain(self.closed_at(record, self.now.after(grace)))
                .collect(),
            max_slots: (self.caps.room_beside(&key, true))
                .saturating_add(u32::try_from(promised).unwrap_or(u32::MAX)),
            waited: offers.reasons().waited(framework, claim, self.now),
        })
    }
}

impl<'a> Input<'a> {
    fn grace(&self, record: &ClaimRecord) -> Span {
        let role = self.state.role(&record.claim.role);
        role.map_or_else(|| RoleQuota::default().grace, |it| it.quota.grace)
    }

    /// Whether a task is offered a node with GPUs, in a cluster where some are guaranteed.
    fn is_beside_owned_gpus(&self, placement: &Placement) -> bool {
        let mut guaranteed = self.offers.published().targets.guaranteed.iter();
        let agent = self.offers.view().agent(placement.agent);
        guaranteed.any(|it| matches!(it, Kind::Device(_)))
            && agent.is_some_and(|it| !it.total.devices.is_empty())
    }

    /// The agents on which the calendar does not let a claim start at a time.
    fn closed_at(&self, record: &ClaimRecord, start: Timestamp) -> BTreeSet<AgentId> {
        let state = self.state;
        if !state.has_calendar() {
            return BTreeSet::new();
        }
        let terms = state.terms_of(record.framework, &record.claim);
        let is_open = state.open_nodes(&record.claim, &terms, start);
        state
            .agents()
            .map(|it| it.id)
            .filter(|it| !is_open(*it))
            .collect()
    }

    /// Whether all tasks of a gang are under notice. More would be of no use to it.
    fn is_ending(&self, record: &ClaimRecord) -> bool {
        let (state, framework, claim) = (self.state, record.framework, &record.claim);
        let members = state.members(framework, &claim.id) as usize;
        let victims = state.open_tickets().flat_map(|it| state.notified_by(it));
        let runs = victims.filter_map(|it| state.run(it.framework, &it.run));
        let own =
            runs.filter(|it| it.framework == framework && it.claim.as_ref() == Some(&claim.id));
        claim.terms.is_gang() && members > 0 && own.count() == members
    }

    fn running(&self, run: &'a Run, agent: &AgentView) -> Running<'a> {
        let (state, starts) = (self.state, self.offers.starts());
        // Preemption cannot free a port that the node no longer offers.
        let mut resources = Cow::Borrowed(run.frees());
        let ports = resources.ports().intersection(agent.total.ports());
        if ports != *resources.ports() {
            resources.to_mut().set_ports(ports);
        }
        let (age, cost) = (run.run_time(self.now), run.preemption_cost());
        let named = cost
            .and_then(|it| it.group.as_deref())
            .map(|it| Group::Named(&run.role, it));
        let gang = run.claim.as_ref().filter(|_| run.terms.min > 1);
        let is_settling = || {
            let role = state.role(&run.role);
            cost.is_some_and(|it| it.protected) && state.protect_for().is_none_or(|max| age < max)
                || role.is_some_and(|it| age < it.quota.min_runtime)
                || starts.was_reserved(run)
        };
        Running {
            key: (run.framework, &run.id),
            claim: run.claim.as_ref(),
            role: &run.role,
            agent: run.agent,
            resources,
            band: run.terms.band,
            mark: self.preemption.marks.of(run.framework, &run.id),
            group: named.or(gang.map(|it| Group::Gang(it, run.terms.min))),
            age,
            unsaved: run.unsaved(self.now),
            sequence: run.grant.0,
            cost,
            ends: own_end(run),
            notice: state
                .ticket_of_run(run.framework, &run.id)
                .map(|it| it.deadline),
            is_stopping: run.is_leaving(),
            is_lost: false,
            predates_owner: state.node_owner(run.agent).is_some() && state.host_of(run).is_none(),
            no_reclaim: run.terms.no_reclaim,
            is_fixed: run.is_overhead(),
            is_exempt: !state.is_preemptible(&run.role, &run.terms),
            is_settling: self.is_fair_round && is_settling(),
            started_ago: (starts.is_recent(run, self.now))
                .then(|| self.now.after(LAUNCH_DELAY).since(run.launched)),
            has_idle_gpus: self.preemption.idle_gpus.is_overdue(run),
            is_pod: state.is_pod(&run.spec),
            suspends: state.may_suspend(run),
            is_suspended: run.lent().is_some(),
        }
    }

    fn held(&self) -> Vec<Held<'a>> {
        let runs = self.offers.held_for_suspended(self.state).into_iter();
        let held = runs
            .filter(|it| !it.1.is_zero())
            .map(|(run, resources)| Held {
                role: &run.role,
                band: run.terms.band,
                agent: run.agent,
                resources,
            });
        held.collect()
    }

    fn open_offers(&self) -> Vec<Placement> {
        let offers = self.offers.book().iter();
        let plain = offers.filter(|it| !self.offers.earmarks().is_earmarked(it.offer.id));
        let placements = plain.map(|it| Placement {
            framework: it.offer.framework,
            role: it.offer.role.clone(),
            claim: it.offer.claim.clone(),
            agent: it.offer.agent,
            resources: it.offer.resources.clone(),
            slots: it.offer.slots,
        });
        placements.collect()
    }

    fn ticket(&self, ticket: &Ticket) -> schedule::Ticket {
        let claim = ticket
            .claimant
            .as_ref()
            .map(|it| (it.framework, it.claim.clone()));
        let record = claim.as_ref().and_then(|it| self.state.claim(it.0, &it.1));
        let closed = record
            .map(|it| self.closed_at(it, ticket.deadline.max(self.now)))
            .unwrap_or_default();
        let allowance = claim
            .as_ref()
            .and_then(|it| self.offers.jobs().caps.allowance(it.0, &it.1));
        let allowed = allowance
            .filter(|it| it.excess.is_some())
            .map_or(usize::MAX, |it| it.tasks as usize);
        let places = ticket
            .places
            .iter()
            .filter(|it| !closed.contains(&it.agent));
        let slots = places.flat_map(|it| it.slots.iter().map(|slot| (it.agent, slot.clone())));
        let has_taken = ticket.victims().any(|(_, it)| it.end.is_reclaimed());
        let is_chosen = |it: &mete_state::Answer| match &it.response {
            mete_state::AnswerKind::Accept(runs) => !runs.is_empty(),
            mete_state::AnswerKind::Counter(_) => true,
            mete_state::AnswerKind::Decline(_) => false,
        };
        let progress = if ticket.phase >= TicketPhase::Releasing || has_taken {
            Progress::Committed
        } else if ticket.answers.iter().any(is_chosen) {
            Progress::Answered
        } else {
            Progress::Planned
        };
        schedule::Ticket {
            id: Some(ticket.id),
            slots: slots.take(allowed).collect(),
            offered: self.offers.earmarks().slots_of(&[ticket]),
            victims: ticket
                .live()
                .map(|(_, it)| (it.framework, it.run.clone()))
                .collect(),
            progress,
            claim,
            ..schedule::Ticket::new(rule_of(ticket), ticket.deadline)
        }
    }

    fn overcommitted(&self) -> Vec<Overcommit> {
        let nodes = overcommit::unresolved(self.offers, self.state, self.now).into_iter();
        let nodes = nodes.map(|node| {
            let is_protected = |run: &Run| run.preemption_cost().is_some_and(|it| it.protected);
            let runs = self.state.runs_on(node.agent);
            let late = runs.filter(|it| !is_protected(it) && node.lost_race(self.state, it));
            Overcommit {
                lost_race: late.map(|it| (it.framework, it.id.clone())).collect(),
                agent: node.agent,
                grace: node.grace,
                excess: node.excess,
            }
        });
        nodes.collect()
    }
}

fn rule_of(ticket: &Ticket) -> Rule {
    match ticket.cause {
        Cause::R1 | Cause::R1L => Rule::Guarantee,
        Cause::R0 => Rule::Band,
        Cause::R2 | Cause::R2L => Rule::FairShare,
        Cause::Limit if ticket.is_for_idle_gpus() => Rule::IdleGpus,
        Cause::Limit | Cause::Drain | Cause::Move => Rule::Limit,
    }
}

/// The deadline of a ticket that would free a run's room no sooner than its kill or its time limit does.
fn own_end(run: &Run) -> Option<Timestamp> {
    let equivalent = |signal: Timestamp| {
        Timestamp(
            signal
                .after(run.kill_grace())
                .0
                .saturating_sub(EVICTION_GRACE.0),
        )
    };
    if let Some(kill) = run
        .kill
        .as_deref()
        .or(run.suspending().map(|it| &it.eviction))
    {
        return Some(equivalent(kill.since));
    }
    let limit = run
        .started
        .and(run.running_since())?
        .after(run.spec.time_limit?);
    Some(equivalent(limit).max(limit))
}

/// Whether the role's quota is reserved for earlier claims.
fn goes_later(offers: &Offers, record: &ClaimRecord, task: &Charge) -> bool {
    let mut with_first = offers
        .view()
        .reserved_before(record.framework, &record.claim.id);
    if with_first.is_zero() {
        return false;
    }
    with_first.add(task);
    let (targets, role) = (&offers.published().targets, &record.claim.role);
    targets.permits(role, task) && !targets.permits(role, &with_first)
}

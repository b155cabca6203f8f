//! The tickets of one planning round: asks the planner, books its plans, and converts the bookings to
//! commands.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::gpu_room;
use mete_allocator::reclaim::{self, Booking, NoPlan, Plan, Planner, Schedule, over_limit};
use mete_model::quota::{Cause, Charge, TicketId};
use mete_model::{AgentId, Resources, RolePath, Span};
use mete_state::command::TicketRevision;
use mete_state::limits::{EVICTION_GRACE, ITEMS_OF_A_CALL};
use mete_state::{ClaimRecord, Claimant, Command, OpenTicket, QuotaKinds, SHARING_LEVEL, Ticket};

use super::candidates::Candidate;
use super::domains::groups;
use super::overcommit::Overcommit;
use super::snapshot::{Snapshot, Sources};
use super::super_gangs::enough_or_none;
use crate::leader::guarantees::Guarantees;

/// A request to the planner, and its plan.
pub(super) type Planned = (reclaim::Claimant, Plan);

/// The purpose of a booking that may become a ticket.
#[derive(Clone, Copy, Debug)]
pub(super) struct Draft<'a> {
    pub(super) cause: Cause,
    pub(super) role: Option<&'a RolePath>,
    pub(super) record: Option<&'a ClaimRecord>,
}

/// Why a plan cancels a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cancellation {
    Displaced,
    NotEntitled,
}

impl Cancellation {
    /// It is stored in the ticket and compared, so it must not change.
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::Displaced => "an owner or a higher band needs its room",
            Self::NotEntitled => "its claim may no longer take these victims",
        }
    }
}

#[derive(Debug)]
pub(super) struct Planning<'a> {
    pub(super) sources: Sources<'a>,
    pub(super) snapshot: Snapshot<'a>,
    pub(super) schedule: Schedule<'a>,
    /// These go by the index of the booking. One that is neither open nor a draft only keeps later
    /// claims from counting on the same room.
    pub(super) open: Vec<&'a Ticket>,
    pub(super) drafts: BTreeMap<usize, Draft<'a>>,
    /// Open tickets whose booking has changed.
    pub(super) revised: BTreeSet<usize>,
    /// Open tickets whose booking was withdrawn, and why.
    pub(super) cancelled: BTreeMap<usize, Cancellation>,
    /// Drafts that have taken a ticket's room. They earmark all of it, or a third claim could get it.
    pub(super) displacing: BTreeSet<usize>,
    /// By victim: the rule that chose it. It can pass to a booking of another rule.
    pub(super) rules: BTreeMap<usize, Cause>,
    /// The victims of open tickets that have given way to the victims' own role.
    pub(super) taken_over: BTreeSet<usize>,
}

pub(super) fn is_for_guarantee(cause: Cause) -> bool {
    matches!(cause, Cause::R1 | Cause::R1L)
}

impl<'a> Planning<'a> {
    pub(super) fn of(sources: Sources<'a>) -> Self {
        let (snapshot, schedule) = Snapshot::take(sources);
        let open: Vec<&Ticket> = sources.state.open_tickets().collect();
        let rules = open
            .iter()
            .zip(schedule.bookings())
            .filter(|(ticket, _)| ticket.cause == Cause::R1L)
            .flat_map(|(_, it)| it.victims.iter().map(|unit| (*unit, Cause::R1L)))
            .collect();
        Self {
            sources,
            snapshot,
            schedule,
            open,
            drafts: BTreeMap::new(),
            revised: BTreeSet::new(),
            cancelled: BTreeMap::new(),
            displacing: BTreeSet::new(),
            rules,
            taken_over: BTreeSet::new(),
        }
    }

    pub(super) fn planner(&self) -> &Planner<'a> {
        self.schedule.planner()
    }

    /// The planner's description of a claim, once for each domain that it may use. Agents that its
    /// framework has declined are left out, and the slots of the `moved` tickets are ignored.
    pub(super) fn claimants(
        &self,
        record: &ClaimRecord,
        moved: &[TicketId],
    ) -> Vec<reclaim::Claimant> {
        let (
            Sources {
                state,
                offers,
                preemption,
                ..
            },
            claim,
        ) = (self.sources, &record.claim);
        let Some(role) = self.snapshot.roles.leaf(&claim.role) else {
            return Vec::new();
        };
        let declined = offers
            .declines()
            .of_framework(record.framework)
            .filter(|(key, _)| key.1 == claim.role);
        let declined: BTreeSet<AgentId> = declined.map(|(key, _)| key.2).collect();
        let groups = groups(
            (state, offers.view()),
            (record, moved),
            (&self.snapshot.agents, &declined),
            preemption.rounds,
        );
        let claimants = groups.into_iter().map(|group| reclaim::Claimant {
            role,
            shape: claim.shape.clone(),
            agents: Some(group.agents),
            spread: group.spread,
            unsuitable: group.unsuitable,
            insists: state.insists(&claim.role),
            keep_per_gpu: if gpu_room::yields(&state.terms_of(record.framework, claim)) {
                gpu_room::Room::default()
            } else {
                offers.view().placement().keep_per_gpu
            },
            // What a parent owns, a sibling could take back.
            levels: claim
                .terms
                .no_reclaim
                .then(|| 1 + usize::from(self.snapshot.roles.is_own_work(role))),
            ..reclaim::Claimant::default()
        });
        claimants.collect()
    }

    /// Plans in each domain and keeps the cheapest plan.
    pub(super) fn search(
        &self,
        candidate: &Candidate<'_>,
        plan: impl Fn(&Planner<'_>, &mut reclaim::Claimant) -> Result<Plan, NoPlan>,
    ) -> Result<Planned, NoPlan> {
        let (mut best, mut obstacle) = (None::<Planned>, None);
        for claimant in self.claimants(candidate.record, &[]) {
            let mut claimant = reclaim::Claimant {
                band: candidate.band,
                count: candidate.tasks(),
                min: candidate.together.max(1),
                grace: candidate.grace.0,
                waited: self
                    .sources
                    .offers
                    .reasons()
                    .waited(
                        candidate.record.framework,
                        &candidate.record.claim.id,
                        self.sources.now,
                    )
                    .0,
                ..claimant
            };
            let cheapest = plan(self.planner(), &mut claimant);
            match cheapest.and_then(|it| self.compact(candidate.record, (claimant, it), &plan)) {
                Ok((claimant, plan)) if plan.victims.is_empty() => return Ok((claimant, plan)),
                Ok((claimant, plan)) => {
                    best = best
                        .filter(|(_, best)| best.cost <= plan.cost)
                        .or(Some((claimant, plan)))
                }
                Err(why) => obstacle = obstacle.or(Some(why)),
            }
        }
        best.ok_or(obstacle.unwrap_or(NoPlan::NotEntitled))
    }

    /// Books a plan and takes its tasks off the candidate. A plan without victims of its own gets the
    /// cause `fallback`, or else no ticket. Returns the claims that wait for runs to end.
    pub(super) fn book(
        &mut self,
        candidate: &mut Candidate<'a>,
        (claimant, mut plan): Planned,
        fallback: Option<Cause>,
    ) -> Vec<&'a ClaimRecord> {
        if self.needs_all_victims(candidate, &plan) {
            let task = Charge::of_shape(&claimant.shape);
            plan.frees_quota = task.iter().map(|(kind, _)| kind.clone()).collect();
        }
        if let Some(rule) = plan.rule {
            self.rules.extend(plan.victims.iter().map(|it| (*it, rule)));
        }
        let indexes = self
            .schedule
            .book(&claimant, &plan, candidate.claims.iter().map(|it| it.1));
        let (mut ending, is_stuck) = (Vec::new(), indexes.is_empty());
        for (index, (record, tasks)) in indexes.into_iter().zip(&mut candidate.claims) {
            let booking = &self.schedule.bookings()[index];
            *tasks = tasks.saturating_sub(u32::try_from(booking.slots.len()).unwrap_or(u32::MAX));
            let is_outranked =
                |unit: &usize| self.planner().cluster().units[*unit].band < claimant.band;
            let fallback =
                fallback.filter(|it| *it != Cause::R0 || booking.victims.iter().all(is_outranked));
            if let Some(cause) = plan.rule.or(fallback) {
                self.drafts.insert(
                    index,
                    Draft {
                        cause,
                        role: Some(&record.claim.role),
                        record: Some(*record),
                    },
                );
            }
            if plan.rule.is_none() && (plan.ready > 0 || !booking.victims.is_empty()) {
                ending.push(*record);
            }
        }
        // Where the rest of a gang or spread may go is known only once its ticket is open.
        let is_done = is_stuck
            || candidate.record.claim.terms.mind_others()
            || plan.tasks >= reclaim::MAX_TASKS;
        candidate.claims.retain(|(_, tasks)| *tasks > 0 && !is_done);
        ending
    }

    /// The role, agent and resources of the unanswered offers that would be borrowed. A ticket that needs
    /// them has them rescinded.
    pub(super) fn lent_offers(&self) -> Vec<(&'a RolePath, usize, &'a Resources)> {
        let Sources { state, offers, .. } = self.sources;
        let mut guarantees = None;
        let open = offers
            .book()
            .iter()
            .filter(|it| !it.accepted && !offers.earmarks().is_earmarked(it.offer.id));
        let lent = open
            .map(|it| &it.offer)
            .filter(|offer| match state.node_owner(offer.agent) {
                Some(owner) => !offer.role.is_within(owner),
                None => {
                    let claim = offer
                        .claim
                        .as_ref()
                        .and_then(|it| state.claim(offer.framework, it));
                    let task = claim.map_or_else(
                        || Charge::of(&offer.resources),
                        |it| Charge::of_shape(&it.claim.shape),
                    );
                    !guarantees
                        .get_or_insert_with(|| {
                            Guarantees::of(state, &offers.published().targets, false)
                        })
                        .has_room(&offer.role, &task)
                }
            });
        lent.filter_map(|it| {
            Some((
                &it.role,
                self.snapshot.agents.binary_search(&it.agent).ok()?,
                &it.resources,
            ))
        })
        .collect()
    }

    /// Withdraws the bookings from this index on.
    pub(super) fn withdraw(&mut self, first: usize) {
        for index in first..self.schedule.bookings().len() {
            self.schedule.replace(index, Booking::default());
            self.drafts.remove(&index);
        }
    }

    /// Whether a ticket must keep its idle room and its victims whatever else becomes free. One for
    /// a band would give the idle room of several agents away, which delays an owner and makes a gang
    /// start over. One for a guarantee would spare a victim whenever a task of the owner ends beside
    /// it, which brings the owner nothing.
    fn needs_all_victims(&self, candidate: &Candidate<'_>, plan: &Plan) -> bool {
        let Sources { state, offers, .. } = self.sources;
        let mut agents = plan.places.iter().map(|it| self.snapshot.agents[it.agent]);
        let has_own = |agent: AgentId| {
            state
                .runs_on(agent)
                .any(|run| run.role == candidate.record.claim.role)
                || offers.book().offered_of_agent(agent).is_some()
        };
        if plan.rule == Some(Cause::R0) {
            return (candidate.is_owned || candidate.together > 1) && plan.places.len() > 1;
        }
        plan.rule.is_some_and(is_for_guarantee)
            && candidate.tasks() > plan.tasks
            && agents.any(has_own)
    }

    /// Makes room on an overcommitted agent, if anything there is borrowed. Other tasks go before pods.
    pub(super) fn relieve(&mut self, node: &Overcommit) {
        if let Ok(agent) = self.snapshot.agents.binary_search(&node.agent) {
            let is_pod = |unit: usize| self.sources.state.is_pod(&self.snapshot.runs[unit].spec);
            let planner = self.planner();
            let lost_race = |unit: usize| {
                !planner.cluster().units[unit].protected
                    && node.lost_race(self.sources.state, self.snapshot.runs[unit])
            };
            let victims = planner.relieve(agent, &node.excess, is_pod, lost_race);
            self.evict(&victims, None, node.grace);
        }
    }

    /// Brings a role back under its limit.
    pub(super) fn enforce_limit(&mut self, path: &'a RolePath) {
        if let Some((index, role)) = self
            .snapshot
            .roles
            .index(path.as_str())
            .zip(self.sources.state.role(path))
        {
            let victims = over_limit(self.planner().cluster(), index);
            self.evict(&victims, Some(path), role.quota.grace);
        }
    }

    fn evict(&mut self, victims: &[usize], role: Option<&'a RolePath>, grace: Span) {
        for victims in victims.chunks(ITEMS_OF_A_CALL).map(<[_]>::to_vec) {
            let index = self.schedule.add(Booking {
                within: grace.0,
                victims,
                ..Booking::default()
            });
            self.drafts.insert(
                index,
                Draft {
                    cause: Cause::Limit,
                    role,
                    record: None,
                },
            );
        }
    }

    /// The credit that each new fair-share ticket costs its role.
    pub(super) fn spent(&self) -> Vec<(RolePath, u128)> {
        let fair = self
            .drafts
            .iter()
            .filter(|(_, draft)| draft.cause.is_fair());
        let spent = fair.filter_map(|(index, draft)| {
            let victims = self.schedule.bookings()[*index].victims.iter().copied();
            let own = victims.filter(|unit| self.schedule.bookings_of(*unit).min() == Some(*index));
            Some((draft.role?.clone(), self.planner().price(own).balance))
        });
        spent.collect()
    }

    pub(super) fn displaced(&self) -> Vec<TicketId> {
        let displaced = self
            .cancelled
            .iter()
            .filter(|it| *it.1 == Cancellation::Displaced);
        displaced.map(|(index, _)| self.open[*index].id).collect()
    }

    pub(super) fn commands(&self) -> Vec<Command> {
        let cancelled = self
            .cancelled
            .iter()
            .map(|(index, reason)| super::excess::shrink(self.open[*index], 0, reason.message()));
        let revisions = self.revised.iter().map(|&index| {
            let (ticket, booking) = (self.open[index], &self.schedule.bookings()[index]);
            TicketRevision {
                ticket: ticket.id,
                basis: ticket.revision,
                places: self.snapshot.placements(booking),
                frees_quota: QuotaKinds(booking.frees_quota.clone()),
                by_band: false,
            }
        });
        let (mut commands, revisions): (Vec<_>, Vec<_>) =
            (cancelled.collect(), revisions.collect());
        commands.extend((!revisions.is_empty()).then_some(Command::ReviseTickets(revisions)));
        // A new ticket spares its victims if there is idle room, even room that a later draft needs. So
        // displacing drafts go first where they can, but only if they need such room.
        let mut drafts: Vec<_> = self.drafts.iter().collect();
        drafts.sort_by_cached_key(|&(&index, _)| {
            let victims = self.schedule.bookings()[index].victims.iter();
            let mut sharers = victims.flat_map(|it| self.schedule.bookings_of(*it));
            !self.displacing.contains(&index)
                || self.schedule.frees_own_room(index)
                || sharers.any(|it| (self.open.len()..index).contains(&it))
        });
        let tickets = drafts
            .into_iter()
            .filter_map(|(index, draft)| Some((draft.record, self.ticket(*index, draft)?)));
        commands
            .extend(enough_or_none(tickets.collect(), self.sources.state).map(Command::OpenTicket));
        commands
    }

    /// The purpose of an open ticket or a draft.
    pub(super) fn purpose(&self, index: usize) -> Option<Draft<'a>> {
        let Some(&ticket) = self.open.get(index) else {
            return self.drafts.get(&index).copied();
        };
        let claimant = ticket.claimant.as_ref();
        Some(Draft {
            cause: ticket.cause,
            role: ticket.role.as_ref(),
            record: claimant.and_then(|it| self.sources.state.claim(it.framework, &it.claim)),
        })
    }

    /// The rule that a ticket names. An owner's ticket names the one that chose its victims.
    fn stated_cause(&self, index: usize, booking: &Booking, draft: &Draft<'_>) -> Cause {
        let Some(record) = draft.record.filter(|_| is_for_guarantee(draft.cause)) else {
            return draft.cause;
        };
        let has = |rule: Cause| {
            booking
                .victims
                .iter()
                .any(|it| self.rules.get(it) == Some(&rule))
        };
        let suits_band = |unit: &usize| {
            self.snapshot.runs[*unit].terms.band
                < self
                    .sources
                    .state
                    .terms_of(record.framework, &record.claim)
                    .band
                && (self.rules.get(unit) != Some(&Cause::R1)
                    || self.schedule.bookings_of(*unit).min() != Some(index))
        };
        if has(Cause::R1L) {
            Cause::R1L
        } else if has(Cause::R0) && booking.victims.iter().all(suits_band) {
            Cause::R0
        } else {
            draft.cause
        }
    }

    /// A booking without the tasks that would only replace a victim of their own claim. For a gang,
    /// that includes members that other tickets preempt.
    fn without_restarts(&self, index: usize, record: Option<&ClaimRecord>) -> Booking {
        let mut booking = self.schedule.bookings()[index].clone();
        let Some(record) = record else {
            return booking;
        };
        let is_own = |unit: &usize| {
            let run = self.snapshot.runs[*unit];
            run.framework == record.framework
                && run.claim.as_ref() == Some(&record.claim.id)
                && run.kill.is_none()
                && (record.claim.terms.is_gang() || self.schedule.bookings_of(*unit).eq([index]))
        };
        if booking.victims.iter().filter(|it| is_own(it)).count() >= booking.slots.len() {
            return Booking::default();
        }
        booking.victims.retain(|unit| {
            if record.claim.terms.min > 1 || !is_own(unit) {
                return true;
            }
            let unit = &self.planner().cluster().units[*unit];
            let same = booking
                .slots
                .iter()
                .position(|it| it.0 == unit.agent && it.1 == *unit.resources);
            same.map(|at| booking.slots.remove(at)).is_none()
        });
        booking
    }

    pub(super) fn cause(&self, index: usize) -> Option<Cause> {
        let open = self.open.get(index).map(|it| it.cause);
        open.or_else(|| Some(self.drafts.get(&index)?.cause))
    }

    fn ticket(&self, index: usize, draft: &Draft<'_>) -> Option<OpenTicket> {
        let (
            Sources {
                state, offers, now, ..
            },
            booking,
        ) = (self.sources, &self.without_restarts(index, draft.record));
        let keeps_idle = draft.record.is_some_and(|it| state.missing_sets(it) > 1)
            || self.displacing.contains(&index) && state.level() >= SHARING_LEVEL;
        if booking.victims.is_empty() && (!keeps_idle || booking.slots.is_empty()) {
            return None;
        }
        let mut frees_quota = QuotaKinds(booking.frees_quota.clone());
        frees_quota.0.retain(|_| state.level() >= QuotaKinds::LEVEL);
        // Tasks that need no victim, not even for quota or a licence, are left to ordinary offers.
        let is_whole = keeps_idle
            || !frees_quota.is_empty()
            || draft.record.is_some_and(|it| {
                state.start_together(it) > 1 || !it.claim.shape.counted.is_empty()
            });
        let mut places = self.snapshot.placements(booking);
        places.retain(|it| is_whole || !it.victims.is_empty());
        Some(OpenTicket {
            cause: self.stated_cause(index, booking, draft),
            claimant: draft.record.map(|it| Claimant {
                framework: it.framework,
                claim: it.claim.id.clone(),
            }),
            role: draft.role.cloned(),
            places,
            frees_quota,
            deadline: now.after(Span(booking.within)),
            kill_grace: EVICTION_GRACE,
            targets: offers.published().revision,
        })
    }
}

//! Preemption policy: decides which waiting claims may preempt, and plans their tickets.
//!
//! Planning runs after each full allocation round, one claim at a time, on one snapshot of the
//! cluster. The allocator's planner chooses the victims. The state validates each ticket again when
//! it applies, and carries it out.

mod cycles;
mod domains;
mod excess;
mod fair_share;
mod history;
mod lapses;
mod overcommit;
mod planning;
mod roles;
mod rotation;
mod super_gangs;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mete_allocator::reclaim::{self, MAX_TASKS, NoPlan, Rules};
use mete_allocator::{Short, Targets, View, Waiting as StillWaiting};
use mete_model::quota::{Band, Charge, Kind, ReclaimPolicy, RoleQuota};
use mete_model::{Code, FrameworkId, RolePath, Span, Timestamp};
use mete_state::{ClaimRecord, Command, OpenTicket, QuotaKinds, State, Ticket, TicketPhase};

use crate::leader::clock::Now;
use crate::leader::offers::Offers;
use crate::leader::offers::balance::above_limit;
use domains::Group;
use fair_share::{BelowTarget, fair_wait, is_due, is_within};
use history::History;
use lapses::RecentLapses;
use planning::{Found, Planning, Sources};
use rotation::Rotation;

pub(crate) use excess::excess;
pub(crate) use fair_share::MOVE_AFTER;
pub(crate) use lapses::cancel_declined;

/// Claims planned in one round, least recently examined first.
const MAX_CLAIMS: usize = 128;

/// Agents examined in one round, over all claims. This bounds the delay of heartbeats.
const MAX_AGENTS: usize = 500_000;

/// The head start, in rounds, of a claim for resources that its role owns.
const OWNER_HEAD_START: u64 = 16;

/// The leader's in-memory preemption state.
#[derive(Debug, Default)]
pub(crate) struct Preemption {
    /// The result of each claim's last plan.
    verdicts: BTreeMap<ClaimKey, Verdict>,
    /// Roles that hold more than their limit, and since when.
    over_limit: BTreeMap<RolePath, Timestamp>,
    /// The number of planning rounds so far.
    rounds: u64,
    /// Roles that wait below their targets.
    lacking: BelowTarget,
    /// Recent preemptions.
    past: History,
    /// Set in a simulated master that skips idle time.
    rotation: Option<Rotation>,
}

/// How long after its end a ticket still affects planning. A simulated master that skips idle time
/// wakes when one of these windows closes.
pub(crate) const TICKET_WINDOWS: [Span; 7] = [
    fair_share::WINDOW,
    fair_share::MOVE_WINDOW,
    history::MEMORY,
    history::THRASH_WINDOW,
    lapses::MEMORY,
    cycles::MEMORY,
    cycles::MIN_PAUSE,
];

type ClaimKey = (FrameworkId, mete_model::ClaimId);

/// Why a claim got no ticket, and in which round.
#[derive(Clone, Debug)]
struct Verdict {
    why: Option<(Code, Option<Short>)>,
    round: u64,
    /// The claim asked for resources that its role owned but did not have.
    is_owned: bool,
    /// The rate limit on fair share deferred its plan.
    is_deferred: bool,
}

impl Verdict {
    /// The planner's reason, if it is more informative than the allocator's.
    fn instead_of(&self, reason: Code) -> Option<&(Code, Option<Short>)> {
        self.why
            .as_ref()
            .filter(|(found, _)| match (reason, *found) {
                (Code::QuotaLimit, Code::NoShape) => self.is_deferred,
                // The allocator's is newer, and names the bound.
                (Code::FairWait | Code::QuotaBorrowExhausted, Code::FairWait) => false,
                _ => true,
            })
    }
}

impl Preemption {
    /// The round in which a claim was last planned. The sets of a super-gang share one turn.
    fn last_planned(&self, record: &ClaimRecord, state: &State) -> u64 {
        let all = state.waiting_sets(record).chain([record]);
        let verdicts = all.filter_map(|it| self.verdicts.get(&(it.framework, it.claim.id.clone())));
        verdicts.map(|verdict| verdict.round).max().unwrap_or(0)
    }

    /// Limits preemption to guarantees, bands and limits.
    pub(crate) fn disable_fair_share(&mut self) {
        self.lacking.leave_out();
    }

    /// Refines a claim's waiting reason with its tickets and its last plan.
    pub(crate) fn explained(
        &self,
        mut waiting: StillWaiting,
        state: &State,
        cluster: (&Targets, &View, &Charge),
    ) -> StillWaiting {
        let ticket = state
            .tickets_of_claim(waiting.framework, &waiting.claim)
            .next();
        if let Some(phase) = ticket.map(|ticket| ticket.phase) {
            waiting.reason = if phase == TicketPhase::Earmarked {
                Code::Earmarked
            } else {
                Code::Reclaiming
            };
            (waiting.short, waiting.behind, waiting.bound) = (None, None, None);
            return waiting;
        }
        if !wants_room(waiting.reason) {
            return waiting;
        }
        let Some(record) = state.claim(waiting.framework, &waiting.claim) else {
            return waiting;
        };
        let together = state.start_together(record);
        let key = (waiting.framework, waiting.claim);
        let verdict = self.verdicts.get(&key);
        waiting.claim = key.1;
        if record.remaining() < together && waiting.reason != Code::QuotaLimit {
            waiting.reason = Code::GangBelowMinimum;
            waiting.short = Some(Short {
                kind: "tasks".to_owned(),
                want: together.into(),
                have: record.remaining().into(),
            });
            (waiting.behind, waiting.bound) = (None, None);
        } else if let Some((code, short)) = verdict.and_then(|it| it.instead_of(waiting.reason)) {
            waiting.reason = *code;
            // The planner has no numbers for a gang that fits only in part.
            let of_gang = waiting.short.take();
            let of_gang = of_gang.filter(|it| *code == Code::NoShape && it.kind == "tasks");
            waiting.short = short.clone().or(of_gang);
            (waiting.behind, waiting.bound) = (None, None);
        } else if matches!(waiting.reason, Code::NoCapacity | Code::NoShape)
            && let Some(bound) = fair_wait(record, together, cluster)
        {
            waiting.reason = Code::FairWait;
            (waiting.short, waiting.behind) = (None, None);
            waiting.bound = Some(bound);
        }
        waiting
    }

    /// Starts a planning round: reads the tickets that have ended, and wakes the open ones.
    pub(crate) fn begin_round(&mut self, offers: &mut Offers, state: &State, now: Now) {
        self.rounds = self.rounds.saturating_add(1);
        offers.penalise(self.past.read(state, now.at), state);
        self.past
            .cycles
            .expire(state, offers.published().revision, now.at);
        for ticket in state.open_tickets().filter(|it| it.claimant.is_some()) {
            offers.wake_ticket(ticket.id);
        }
    }

    /// Plans tickets for entitled claims, for overcommitted nodes, and for roles that have exceeded
    /// their limit for too long.
    pub(crate) fn plan(&mut self, offers: &Offers, state: &State, now: Now) -> Vec<Command> {
        let limits = self.limits_passed(state, now);
        self.store_skipped_verdicts();
        let mut candidates = self.candidates(offers, state, now);
        self.forget_verdicts(offers, state);
        let overcommitted = overcommit::unresolved(offers, state);
        let is_for_claims = limits.is_empty() && overcommitted.is_empty();
        if is_for_claims && self.begin_rotation(&candidates, (offers, state), now) {
            return Vec::new();
        }
        candidates.retain(|it| has_turn(it.is_owed, it.last_planned, self.rounds));
        let candidates = select_for_round(offers, candidates, state);
        if is_for_claims && candidates.is_empty() {
            return Vec::new();
        }
        let soon = candidates.iter().map(|candidate| candidate.grace).min();
        let mut planning = self.planning((offers, state), now.at, soon.unwrap_or_default());
        let relief = overcommitted.iter().filter_map(|it| planning.relieve(it));
        let mut commands: Vec<Command> = relief.map(Command::OpenTicket).collect();
        for role in &limits {
            commands.extend(
                planning
                    .over_limit(role)
                    .into_iter()
                    .map(Command::OpenTicket),
            );
        }
        let (verdicts, planned) = plan_all(&mut planning, candidates, (state, self.rounds));
        commands.extend(super_gangs::enough_or_none(planned, state).map(Command::OpenTicket));
        self.verdicts.extend(verdicts);
        commands
    }

    /// Takes the planner's snapshot of the cluster.
    fn planning<'a>(
        &'a self,
        (offers, state): (&'a Offers, &'a State),
        now: Timestamp,
        soon: Span,
    ) -> Planning<'a> {
        Planning::of(Sources {
            state,
            view: offers.view(),
            targets: &offers.published().targets,
            revision: offers.published().revision,
            book: offers.book(),
            declines: offers.declines(),
            earmarks: offers.earmarks(),
            preemption: self,
            now,
            soon,
        })
    }

    /// Forgets the results for claims that have stopped waiting or lost their entitlement.
    fn forget_verdicts(&mut self, offers: &Offers, state: &State) {
        self.verdicts.retain(|key, verdict| {
            let waits = offers.reasons().get(key.0, &key.1).is_some();
            waits && (!verdict.is_owned || asks_for_its_own(offers, state, key))
        });
    }

    /// The claims that may preempt: by guarantee, by band, or by fair share once their role has
    /// been below its target for several rounds.
    fn candidates<'a>(
        &mut self,
        offers: &Offers,
        state: &'a State,
        now: Now,
    ) -> Vec<Candidate<'a>> {
        let mut candidates: Vec<Candidate<'a>> = Vec::new();
        let pace = fair_share::pace(state, &offers.view().capacity(), now.at);
        let (targets, round) = (&offers.published().targets, self.rounds);
        let mut lacking: BTreeSet<RolePath> = BTreeSet::new();
        let usual = RoleQuota::default();
        let mut trust = RecentLapses::of(state, now.at);
        for waiting in offers.reasons().iter().filter(|it| wants_room(it.reason)) {
            let Some(record) = state.claim(waiting.framework, &waiting.claim) else {
                continue;
            };
            let claim = &record.claim;
            let pause = self
                .past
                .cycles
                .pause(&(record.framework, claim.id.clone()));
            if pause == Some(cycles::Pause::All) {
                continue;
            }
            let is_paused = pause.is_some();
            let band = if is_paused {
                Band::Spill
            } else {
                state.terms_of(claim).band
            };
            let quota = state.role(&claim.role).map_or(&usual, |role| &role.quota);
            let task = Charge::of_shape(&claim.shape);
            let starves = record.submitted.after(quota.starve_after) <= now.at;
            let is_below = targets.is_due(&claim.role, &task)
                || starves && targets.is_below(&claim.role, &task);
            let lacks_part = quota.reclaim == ReclaimPolicy::Fair && is_below && !is_paused;
            let is_limited = waiting.reason == Code::QuotaLimit;
            if is_limited && !knows_quota_tickets(state) {
                continue;
            }
            // At its own limit, a role gains nothing from what others give up.
            let bound = waiting.bound.as_ref().filter(|_| is_limited);
            // A limit on one model leaves the others to a claim that accepts several.
            let bound = bound.filter(|it| task.get(&it.kind) > 0);
            let is_full = bound.is_some_and(|it| {
                it.role == claim.role && !targets.own_work.contains_key(&it.role)
            });
            let is_owned = !is_full && targets.owns(&claim.role, &task);
            let is_owed = is_owned || state.runs_below(band);
            if !is_owed && !lacks_part {
                continue;
            }
            if goes_later(offers, record, &task) {
                continue;
            }
            let tickets: Vec<&Ticket> = state
                .tickets_of_claim(record.framework, &claim.id)
                .collect();
            let promised = tickets.iter().map(|ticket| ticket.slots()).sum::<usize>();
            let promised = u32::try_from(promised).unwrap_or(u32::MAX);
            let offered = offers.book().slots_of(record.framework, &claim.id);
            // Idle resources come first: nothing is preempted for tasks that have an offer.
            let idle = offered.saturating_sub(offers.earmarks().slots_of(&tickets));
            let tasks = super_gangs::wanted(record, state).saturating_sub(promised);
            let tasks = tasks.saturating_sub(idle);
            let may_take =
                quota.reclaim != ReclaimPolicy::Never && trust.may_preempt(record, quota.grace);
            if tasks == 0 || !may_take {
                continue;
            }
            let is_settled = self.lacking.is_settled(&claim.role, round);
            if lacks_part {
                lacking.insert(claim.role.clone());
            }
            let Some(rules) = rules(lacks_part && is_settled, starves, is_owed) else {
                continue;
            };
            if !is_owed && !is_within(&pace, &task) {
                continue;
            }
            let together = state.start_together(record);
            // A band preempts for a gang's minimum once.
            let has_minimum = together > 0 && promised >= together;
            let band = if has_minimum { Band::Spill } else { band };
            candidates.push(Candidate {
                record,
                tasks,
                together,
                grace: quota.grace,
                rules,
                band,
                last_planned: self.last_planned(record, state),
                is_owned,
                is_owed,
            });
        }
        self.lacking.note(lacking, round);
        candidates
    }

    /// Roles that have exceeded their limit for longer than their `limit_delay`.
    fn limits_passed(&mut self, state: &State, now: Now) -> Vec<RolePath> {
        let mut since = std::mem::take(&mut self.over_limit);
        let mut due = Vec::new();
        for role in above_limit(state) {
            let started = since.remove(&role.path).unwrap_or(now.at);
            if started.after(role.quota.limit_delay) <= now.at {
                due.push(role.path.clone());
            }
            self.over_limit.insert(role.path.clone(), started);
        }
        due
    }
}

/// Whether every master can apply a ticket whose victims free quota and not only room.
fn knows_quota_tickets(state: &State) -> bool {
    state.level() >= QuotaKinds::LEVEL
}

/// Reasons that preemption could lift.
fn wants_room(reason: Code) -> bool {
    !matches!(
        reason,
        Code::Offered
            | Code::FrameworkAway
            | Code::Infeasible
            | Code::Declined
            | Code::NoAgents
            | Code::NotDecided
            | Code::NothingWaits
    )
}

/// Whether a claim still asks for resources that its role owns.
fn asks_for_its_own(offers: &Offers, state: &State, (framework, id): &ClaimKey) -> bool {
    state.claim(*framework, id).is_some_and(|record| {
        let (role, shape) = (&record.claim.role, &record.claim.shape);
        offers
            .published()
            .targets
            .owns(role, &Charge::of_shape(shape))
    })
}

/// Whether the role's quota is reserved for earlier claims.
fn goes_later(offers: &Offers, record: &ClaimRecord, task: &Charge) -> bool {
    let view = offers.view();
    let mut with_first = view.reserved_before(record.framework, &record.claim.id);
    if with_first.is_zero() {
        return false;
    }
    with_first.add(task);
    let (targets, role) = (&offers.published().targets, &record.claim.role);
    targets.permits(role, task) && !targets.permits(role, &with_first)
}

/// Selects and orders the candidates for this round.
fn select_for_round<'a>(
    offers: &Offers,
    mut candidates: Vec<Candidate<'a>>,
    state: &State,
) -> Vec<Candidate<'a>> {
    candidates.sort_by_key(|it| (queue_position(it.is_owned, it.last_planned), it.urgency()));
    super_gangs::with_one_super_gang(candidates, max_claims(offers), state)
}

/// Whether a candidate may be planned in this round.
fn has_turn(is_owed: bool, last_planned: u64, round: u64) -> bool {
    is_owed || is_due(last_planned, round)
}

/// Candidates are planned in this order, and then by urgency.
fn queue_position(is_owned: bool, last_planned: u64) -> u64 {
    last_planned.saturating_sub(if is_owned { OWNER_HEAD_START } else { 0 })
}

/// The number of claims that one round plans.
fn max_claims(offers: &Offers) -> usize {
    let max = MAX_AGENTS.checked_div(offers.view().agents().count());
    max.unwrap_or(MAX_CLAIMS).clamp(1, MAX_CLAIMS)
}

/// Cancels tickets that can no longer start their gang or super-gang, or whose node has room again.
pub(crate) fn cancel_useless(state: &State) -> impl Iterator<Item = Command> {
    super_gangs::cancel_incomplete(state)
        .chain(lapses::cancel_too_small(state))
        .chain(overcommit::cancel_resolved(state))
}

type Verdicts = Vec<(ClaimKey, Verdict)>;

/// Plans for claims in order. What a claim wants beyond its role's part of an ancestor's guarantee
/// comes after all others, so that children divide that guarantee by weight.
fn plan_all<'a>(
    planning: &mut Planning<'a>,
    candidates: Vec<Candidate<'a>>,
    (state, now): (&State, u64),
) -> (Verdicts, Vec<(&'a ClaimRecord, OpenTicket)>) {
    let (mut verdicts, mut planned) = (Vec::new(), Vec::new());
    let is_set = |candidate: &Candidate<'_>| state.missing_sets(candidate.record) > 1;
    let sets = candidates
        .iter()
        .filter(|candidate| is_set(candidate))
        .count();
    let mut queue: VecDeque<(Candidate<'a>, bool)> =
        candidates.into_iter().map(|it| (it, true)).collect();
    while let Some((mut candidate, is_first)) = queue.pop_front() {
        let (whole, end) = (candidate, queue.len().saturating_sub(sets));
        if is_first
            && !is_set(&candidate)
            && let Some(part) = planning.first_part(&candidate)
        {
            if part < candidate.together.max(1) {
                queue.insert(end, (candidate, false));
                continue;
            }
            candidate.tasks = part;
        }
        let found = planning.plan(&candidate);
        let is_deferred = matches!(found, Found::Nothing(NoPlan::Later));
        // A deferred claim keeps its place in the queue.
        let round = if is_deferred {
            candidate.last_planned
        } else {
            now
        };
        let why = match found {
            Found::Ticket(open) => {
                // One plan follows one rule and scope. The rest of what is owned need not wait.
                let slots = open
                    .places
                    .iter()
                    .map(|place| place.slots.len())
                    .sum::<usize>();
                let tasks = (whole.tasks).saturating_sub(u32::try_from(slots).unwrap_or(u32::MAX));
                let goes_on =
                    tasks > 0 && slots < MAX_TASKS as usize && planning.owned_tasks(&candidate) > 0;
                if goes_on && !open.cause.is_fair() && !candidate.record.claim.terms.mind_others() {
                    queue.insert(end, (Candidate { tasks, ..whole }, false));
                }
                planned.push((candidate.record, *open));
                None
            }
            Found::Room => None,
            Found::Ending => Some((Code::Ending, None)),
            Found::Nothing(NoPlan::Later) if candidate.is_owned => planning
                .guarantee_obstacle(&candidate)
                .or(Some((Code::FairWait, None))),
            Found::Nothing(why) => reason(&why),
        };
        let is_owned = candidate.is_owned;
        verdicts.push((
            candidate.key(),
            Verdict {
                why,
                round,
                is_owned,
                is_deferred,
            },
        ));
    }
    (verdicts, planned)
}

/// The rules by which a claim may preempt, if any.
fn rules(lacks_part: bool, starves: bool, is_owed: bool) -> Option<Rules> {
    match (lacks_part, starves) {
        (true, true) => Some(Rules::Starved),
        (true, false) => Some(Rules::Fair),
        (false, _) => is_owed.then_some(Rules::Guarantee),
    }
}

/// A claim that may preempt.
#[derive(Clone, Copy, Debug)]
struct Candidate<'a> {
    record: &'a ClaimRecord,
    /// Tasks that have neither a ticket nor an offer.
    tasks: u32,
    /// How many of them must start together.
    together: u32,
    grace: Span,
    rules: Rules,
    /// The band that it preempts with.
    band: Band,
    /// The round in which it was last planned.
    last_planned: u64,
    /// It asks for resources that its role owns.
    is_owned: bool,
    /// It may preempt by guarantee or band, and not only by fair share.
    is_owed: bool,
}

impl Candidate<'_> {
    fn key(&self) -> ClaimKey {
        (self.record.framework, self.record.claim.id.clone())
    }

    /// The most urgent sorts first.
    fn urgency(&self) -> (Reverse<(Band, i32)>, Timestamp) {
        (
            Reverse((self.band, self.record.claim.priority)),
            self.record.submitted,
        )
    }

    /// The planner's description of the claim. `role` is the role's index.
    fn claimant(&self, role: usize, group: Group) -> reclaim::Claimant {
        let claim = &self.record.claim;
        // A gang's tasks above its minimum are elastic and do not preempt by band.
        let is_elastic = claim.terms.is_gang() && self.together == 0;
        reclaim::Claimant {
            role,
            band: if is_elastic { Band::Spill } else { self.band },
            shape: claim.shape.clone(),
            count: self.tasks,
            min: self.together.max(1),
            grace: self.grace.0,
            agents: Some(group.agents),
            spread: group.spread,
            unsuitable: group.unsuitable,
            ..reclaim::Claimant::default()
        }
    }
}

/// The reason to show for a claim that gets no ticket; `None` = the allocator's own.
fn reason(why: &NoPlan) -> Option<(Code, Option<Short>)> {
    let short = |kind: &Kind, want, have| {
        let kind = kind.to_string();
        Some(Short { kind, want, have })
    };
    match why {
        NoPlan::Indivisible(lump) => {
            Some((Code::LumpBlocked, short(&lump.kind, lump.loss, lump.gain)))
        }
        NoPlan::NoShape { closest, .. } => {
            let closest = closest.as_ref().map(mete_model::fit::Miss::amounts);
            let closest = closest.map(|(kind, want, have)| Short { kind, want, have });
            Some((Code::NoShape, closest))
        }
        NoPlan::Later => Some((Code::FairWait, None)),
        NoPlan::Invalid(_) | NoPlan::Limit(_) | NoPlan::NotEntitled(_) | NoPlan::Unmanaged(_) => {
            None
        }
    }
}

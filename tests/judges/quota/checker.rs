//! Checks every state of a quota scenario against the promises to owners, borrowers and gangs.
//!
//! Guarantees come from the generated plan and not from the master, so a master that ignores one is
//! detected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mete_broker::leader::LeaderTerm;
use mete_broker::master::Master;
use mete_model::quota::{Cause, Kind, TicketId};
use mete_model::{ClaimId, Code, FrameworkId, MilliCpu, RolePath, Span};
use mete_state::limits::EVICTION_GRACE;
use mete_state::{AgentCondition, ClaimRecord, State, Ticket, VictimEnd};

use super::SeedResult;
use super::cycles::{CycleDetector, stable_placement};
use super::plan::{Owner, Plan};
use mete_simulator::Violation;
use mete_simulator::scenario::{Cluster, ScenarioAction};

/// Allowance for two allocation rounds and the master's timers.
const ROUNDS: Span = Span::seconds(3);

/// A claim that waits for its role's guarantee.
#[derive(Clone, Debug)]
struct Wait {
    /// The missing amounts and since when each has been missing, oldest first.
    missing: VecDeque<(Span, u64)>,
    /// The role's usage at the last check.
    used: u64,
    /// The claim's demand at the last check.
    wanted: u64,
}

impl Wait {
    /// Credits newly granted capacity to the oldest missing amount. Once that is covered, the next
    /// amount's own time counts.
    fn update(&mut self, at: Span, used: u64, wanted: u64) {
        // Others of the role may have ended at the same moment.
        let served = self.wanted.saturating_sub(wanted);
        let mut granted = used.saturating_sub(self.used).max(served);
        let ended = self.used.saturating_add(granted).saturating_sub(used);
        while granted > 0
            && let Some((_, missing)) = self.missing.front_mut()
        {
            let part = granted.min(*missing);
            granted -= part;
            *missing -= part;
            if *missing == 0 {
                self.missing.pop_front();
            }
        }
        if ended > 0 {
            self.missing.push_back((at, ended));
        }
        if self.missing.is_empty() {
            // The next grant covers the missing amount, whatever its size.
            self.missing.push_back((at, 0));
        }
        (self.used, self.wanted) = (used, wanted);
    }

    fn since(&self) -> Option<Span> {
        self.missing.front().map(|(since, _)| *since)
    }
}

/// Watches one cluster.
#[derive(Debug)]
pub(super) struct Checker<'a> {
    plan: &'a Plan,
    violations: Vec<Violation>,
    trace: Option<Vec<String>>,
    revision: u64,
    last_ticket: TicketId,
    /// Tickets that are known to be closed.
    closed: BTreeSet<TicketId>,
    /// Tickets whose eviction has been checked.
    evicted: BTreeSet<TicketId>,
    /// Each role's usage, and the capacity that its tickets were freeing, at the last check.
    previous: BTreeMap<RolePath, (u64, u64)>,
    waits: BTreeMap<(FrameworkId, ClaimId), Wait>,
    cycles: CycleDetector,
    /// How many nodes the master knows to be unreachable.
    unreachable: usize,
    reclaimed: usize,
    /// A node is unreachable.
    is_lost: bool,
    /// A node takes no new work, so the capacity may be below the guarantees.
    is_short: bool,
}

impl<'a> Checker<'a> {
    pub(super) fn new(plan: &'a Plan, with_trace: bool) -> Self {
        Self {
            plan,
            violations: Vec::new(),
            trace: with_trace.then(|| vec![format!("{:?}", plan.owners)]),
            revision: 0,
            last_ticket: TicketId(0),
            closed: BTreeSet::new(),
            evicted: BTreeSet::new(),
            previous: BTreeMap::new(),
            waits: BTreeMap::new(),
            cycles: CycleDetector::default(),
            unreachable: 0,
            reclaimed: 0,
            is_lost: false,
            is_short: false,
        }
    }

    pub(super) fn violated(&mut self, checker: &'static str, detail: String) {
        self.violations.push(Violation { checker, detail });
    }

    pub(super) fn finish(self) -> SeedResult {
        SeedResult {
            violations: self.violations,
            trace: self.trace.unwrap_or_default(),
            tickets: usize::try_from(self.last_ticket.0).unwrap_or(usize::MAX),
            reclaimed: self.reclaimed,
        }
    }

    fn log(&mut self, at: Span, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{at} {}", line()));
        }
    }

    /// Records the scenario's actions.
    pub(super) fn record(&mut self, actions: &[ScenarioAction], at: Span) {
        self.cycles.reset();
        for action in actions {
            self.log(at, || format!("{action:?}"));
            if matches!(action, ScenarioAction::Lose(_) | ScenarioAction::Return(_)) {
                self.is_lost = matches!(action, ScenarioAction::Lose(_));
            }
        }
    }

    /// Tracks node availability. A flapping node stays deactivated for a while after it returns.
    fn count_nodes(&mut self, state: &State) {
        let is_short = self.is_lost || state.agents().any(|agent| !agent.takes_new_work());
        if is_short != self.is_short {
            self.is_short = is_short;
            self.waits.clear();
        }
    }

    /// Runs all checks on the current state.
    pub(super) fn check(&mut self, cluster: &mut Cluster) {
        if !self.violations.is_empty() {
            return;
        }
        let at = cluster.now();
        for refused in cluster.take_refused() {
            self.log(at, || format!("refused: {}", refused.detail));
        }
        let master = cluster.master();
        master.read_state(|state| {
            self.count_nodes(state);
            if state.revision() != self.revision {
                self.revision = state.revision();
                self.changed(state, at);
                self.log_state(state, master, at);
            }
            if let Some(leader) = master.leader().filter(|_| !self.is_short) {
                self.check_waits(state, leader, at);
            }
        });
    }

    fn log_state(&mut self, state: &State, master: &Master, at: Span) {
        if self.trace.is_none() {
            return;
        }
        let running = running(state);
        let offers = master.leader().into_iter().flat_map(|it| it.book().iter());
        let offers: Vec<String> = offers
            .map(|booked| {
                let claim = booked.offer.claim.as_ref().map_or("", ClaimId::as_str);
                format!("{} for {claim}", booked.offer.resources.cpu)
            })
            .collect();
        let free = state.agents().map(|agent| {
            let free = state.free(agent.id).map_or(MilliCpu::ZERO, |free| free.cpu);
            let earmarked = state.earmarked_on(agent.id).into_iter();
            let earmarked: Vec<String> = earmarked
                .map(|(ticket, earmarked)| format!("{} keeps {}", ticket.id, earmarked.cpu))
                .collect();
            format!("{} {free} {}", agent.node_name, earmarked.join(", "))
        });
        let free: Vec<String> = free.collect();
        self.log(at, || {
            format!("running (ending): {running}, on offer: {offers:?}, free: {free:?}")
        });
    }

    /// The last check, after the cluster has had time to settle.
    pub(super) fn final_check(&mut self, cluster: &mut Cluster) {
        self.check(cluster);
        let open = |state: &State| state.open_tickets().next().cloned();
        let open = cluster.master().read_state(open);
        if let Some(ticket) = open {
            self.violated("rest", format!("{} is still open: {ticket:?}", ticket.id));
        }
    }

    fn changed(&mut self, state: &State, at: Span) {
        for violation in mete_state::invariants::check(state) {
            self.violated("ledger", violation.to_string());
        }
        let all = state.closed_tickets().chain(state.open_tickets());
        let mut new: Vec<&Ticket> = all.filter(|it| it.id > self.last_ticket).collect();
        new.sort_by_key(|ticket| ticket.id);
        for ticket in new {
            self.last_ticket = ticket.id;
            self.log(at, || format!("{ticket:?}"));
            self.opened(state, ticket);
        }
        for ticket in state.closed_tickets() {
            if self.closed.insert(ticket.id) {
                let (id, phase) = (ticket.id, ticket.phase.word());
                self.log(at, || format!("{id} is {phase}: {}", ticket.reason));
            }
        }
        for ticket in state.open_tickets().filter(|it| it.evicted.is_some()) {
            self.evicted(state, ticket);
        }
        let previous = self.plan.owners.keys().map(|role| {
            let previous = (stable_usage(state, role), promised(state, role, None));
            (role.clone(), previous)
        });
        self.previous = previous.collect();
        self.gangs(state);
        let tickets = state.closed_tickets().chain(state.open_tickets());
        self.reclaimed = tickets.map(Ticket::reclaimed).sum();
        // A node's loss changes the capacity only when the master learns of it.
        let unreachable = state
            .agents()
            .filter(|it| it.condition == AgentCondition::Unreachable)
            .count();
        if std::mem::replace(&mut self.unreachable, unreachable) != unreachable {
            self.cycles.reset();
        }
        if let Some(placement) = stable_placement(state)
            && self.cycles.is_cycle(placement)
        {
            self.violated(
                "rest",
                "the cluster returned to an earlier placement".to_owned(),
            );
        }
    }

    fn owner(&self, role: &RolePath) -> Option<Owner> {
        self.plan.owners.get(role).copied()
    }

    /// Checks a new ticket's grace, and that its victims' roles keep their guarantees.
    fn opened(&mut self, state: &State, ticket: &Ticket) {
        let Some((role, owner)) = ticket
            .role
            .as_ref()
            .and_then(|it| Some((it, self.owner(it)?)))
        else {
            return;
        };
        // A task under notice keeps its deadline when it passes to another ticket.
        let inherits = ticket.victims().all(|(_, victim)| {
            let older = state.closed_tickets().chain(state.open_tickets());
            let mut named = older
                .filter(|it| it.id < ticket.id)
                .flat_map(Ticket::victims);
            named.any(|(_, it)| (it.framework, &it.run) == (victim.framework, &victim.run))
        });
        if !inherits && ticket.deadline.since(ticket.opened) < owner.grace {
            self.violated("grace", format!("{role} gives {}: {ticket:?}", owner.grace));
        }
        let victims = ticket.victims().filter_map(|(_, victim)| {
            let run = state.run(victim.framework, &victim.run);
            let run = run.or_else(|| state.past_run(victim.framework, &victim.run));
            // A run that was already being killed is not lost to this ticket.
            let kill = run.and_then(|run| run.kill.as_ref());
            let stopped = kill.is_some_and(|kill| {
                let by_it = kill.reclaimed.is_some_and(|of| of.ticket == ticket.id);
                kill.since <= ticket.opened && !by_it
            });
            // Nor is one that an owner ends because it is borrowed as a whole.
            let notice = state.ticket_of_run(victim.framework, &victim.run);
            let is_left_over = notice.is_some_and(|it| it.cause == Cause::R1L);
            run.filter(|_| !stopped && !is_left_over)
                .map(|run| run.role.clone())
        });
        let losers: BTreeSet<RolePath> = victims.filter(|loser| loser != role).collect();
        let spares_owners = matches!(ticket.cause, Cause::R1 | Cause::R2 | Cause::R2L);
        for loser in losers.into_iter().filter(|_| spares_owners) {
            // Count the capacity being freed for the role, and the runs that only later tickets
            // take.
            let left = stable_usage(state, &loser).saturating_add(promised(state, &loser, None));
            let left = left.saturating_add(taken_by_later(state, &loser, ticket.id));
            let owns = self.owner(&loser);
            if owns.is_some_and(|owner| left < owner.guarantee.saturating_mul(1000)) {
                let detail =
                    format!("{ticket:?} leaves {loser} with {left}, below its guarantee: {owns:?}");
                self.violated("owned", detail);
            }
        }
    }

    /// Checks that no eviction comes before the deadline or takes more than the role's guarantee.
    fn evicted(&mut self, state: &State, ticket: &Ticket) {
        if !self.evicted.insert(ticket.id) {
            return;
        }
        if ticket.evicted.is_some_and(|at| at < ticket.deadline) {
            self.violated("grace", format!("evicted too early: {ticket:?}"));
        }
        let by_guarantee = matches!(ticket.cause, Cause::R1 | Cause::R1L);
        let by_guarantee = by_guarantee && has_evicted(state, ticket);
        let role = ticket.role.as_ref().filter(|_| by_guarantee);
        let Some((role, owner)) = role.and_then(|role| Some((role, self.owner(role)?))) else {
            return;
        };
        // Capacity that became idle at this instant came too late to shrink the ticket, and the
        // ticket may also have shrunk at this instant.
        let (held, incoming) = self.previous.get(role).copied().unwrap_or_default();
        let gets = held.min(stable_usage(state, role).saturating_sub(borrowed(state, role)));
        let gets = gets.saturating_add(incoming.min(promised(state, role, None)));
        let gets = gets.saturating_sub(gained_by_fairness(state, role));
        // Against outsiders, a team may invoke all that its department owns.
        let top = |role: &RolePath| role.as_str().split('/').next().map(str::to_owned);
        let family = self
            .plan
            .owners
            .iter()
            .filter(|(other, _)| top(other) == top(role));
        let owned = family.map(|(_, owner)| owner.guarantee * 1000).sum();
        // A gang's minimum is indivisible, even if the role's other claims have found idle capacity
        // meanwhile: without the gang, the role would be below its guarantee.
        let without = gets.saturating_sub(indivisible(state, ticket));
        if gets > owned && without >= owned {
            let detail = format!("{ticket:?} gives {role} {gets}, above its guarantee: {owner:?}");
            self.violated("owned", detail);
        }
    }

    /// A gang runs with its minimum or not at all.
    fn gangs(&mut self, state: &State) {
        let records = state.frameworks().flat_map(|it| state.claims(it.id));
        let gangs = records.filter(|record| record.claim.terms.min > 1);
        for record in gangs {
            let id = &record.claim.id;
            let runs = state.runs(record.framework).filter(|run| {
                run.claim.as_ref() == Some(id) && !run.phase.is_terminal() && run.kill.is_none()
            });
            let (run, min) = (runs.count(), record.claim.terms.min);
            if run > 0 && u32::try_from(run).is_ok_and(|run| run < min) {
                self.violated(
                    "gang",
                    format!("gang '{id}' runs {run} tasks, below its minimum of {min}"),
                );
            }
        }
    }

    /// Checks that demand within a guarantee is met in time, unless an indivisible victim or the
    /// claim's shape prevents it.
    fn check_waits(&mut self, state: &State, leader: &LeaderTerm, at: Span) {
        let mut before = std::mem::take(&mut self.waits);
        let records = state.frameworks().flat_map(|it| state.claims(it.id));
        for record in records.filter(|record| record.remaining() > 0) {
            let role = &record.claim.role;
            let Some(owner) = self.owner(role) else {
                continue;
            };
            let used = state.used_by_role(role).get(&Kind::Cpu);
            let need = min_need(state, record);
            let need = need.saturating_add(promised(state, role, Some(&record.claim.id)));
            if used.saturating_add(need) > owner.guarantee.saturating_mul(1000) {
                continue;
            }
            let key = (record.framework, record.claim.id.clone());
            let reason = leader.reasons().get(key.0, &key.1);
            let reason = reason.map_or(Code::NotDecided, |record| record.reason);
            let is_excused = matches!(
                reason,
                Code::LumpBlocked | Code::NoShape | Code::GangBelowMinimum
            );
            let wanted = record.claim.shape.cpu.0 * u64::from(record.remaining());
            let known = before.remove(&key).filter(|_| !is_excused);
            let mut wait = known.unwrap_or(Wait {
                missing: VecDeque::new(),
                used,
                wanted,
            });
            wait.update(at, used, wanted);
            let max_wait = owner.grace.0 + EVICTION_GRACE.0 + ROUNDS.0;
            let since = wait.since().unwrap_or(at);
            if at.0.saturating_sub(since.0) > max_wait {
                let detail = format!(
                    "at {at}, claim '{}' of {role} has waited since {since} for its guarantee: \
                     {reason}",
                    key.1
                );
                self.violated("promise", detail);
            }
            self.waits.insert(key, wait);
        }
    }
}

/// The need of a claim's next tasks: the rest of a gang's minimum, or one task.
fn min_need(state: &State, record: &ClaimRecord) -> u64 {
    let min = record.claim.terms.min;
    let tasks = min.saturating_sub(state.members(record.framework, &record.claim.id));
    record.claim.shape.cpu.0 * u64::from(tasks.max(1))
}

/// A role's CPU usage, excluding runs that are stopping or being preempted.
fn stable_usage(state: &State, role: &RolePath) -> u64 {
    let runs = state.all_runs().filter(|run| {
        let is_victim = || state.ticket_of_run(run.framework, &run.id).is_some();
        run.role == *role && !run.phase.is_terminal() && run.kill.is_none() && !is_victim()
    });
    runs.map(|run| run.resources.cpu.0).sum()
}

/// What a role's borrowed tasks hold. They use none of its guarantee.
fn borrowed(state: &State, role: &RolePath) -> u64 {
    let runs = state.all_runs().filter(|run| {
        let is_borrowed = run.ownership.as_ref().is_some_and(|it| !it.is_owned());
        run.role == *role && !run.phase.is_terminal() && is_borrowed
    });
    runs.map(|run| run.resources.cpu.0).sum()
}

/// Whether a ticket evicted any run at its deadline. All may have been stopping already.
fn has_evicted(state: &State, ticket: &Ticket) -> bool {
    ticket.victims().any(|(_, victim)| {
        let run = state.run(victim.framework, &victim.run);
        let kill = run.and_then(|run| run.kill.as_ref());
        victim.end == VictimEnd::Evicted || kill.is_some_and(|kill| kill.by == Code::Evicted)
    })
}

/// The indivisible part of a ticket's capacity: the first tasks of a gang.
fn indivisible(state: &State, ticket: &Ticket) -> u64 {
    let claimant = ticket.claimant.as_ref();
    let first = claimant.filter(|it| {
        let record = state.claim(it.framework, &it.claim);
        let mut tickets = state.tickets_of_claim(it.framework, &it.claim);
        record.is_some_and(|record| state.start_together(record) > 0)
            && tickets.all(|other| other.id >= ticket.id)
    });
    let placements = first.into_iter().flat_map(|_| &ticket.places);
    placements.map(|placement| placement.need().cpu.0).sum()
}

/// The CPU that open tickets are freeing for a role, optionally excluding one claim.
fn promised(state: &State, role: &RolePath, except: Option<&ClaimId>) -> u64 {
    let own = state.open_tickets().filter(|ticket| {
        let claim = ticket.claimant.as_ref().map(|it| &it.claim);
        ticket.role.as_ref() == Some(role) && claim.is_some_and(|claim| Some(claim) != except)
    });
    let placements = own.flat_map(|ticket| &ticket.places);
    placements.map(|placement| placement.need().cpu.0).sum()
}

/// Tasks by claim, for the trace.
fn running(state: &State) -> String {
    let mut running: BTreeMap<String, (u32, u32)> = BTreeMap::new();
    for run in state.all_runs().filter(|run| !run.phase.is_terminal()) {
        let name = format!(
            "{}/{}",
            run.role,
            run.claim.as_ref().map_or("", ClaimId::as_str)
        );
        let (live, ending) = running.entry(name).or_default();
        *live += 1;
        *ending += u32::from(run.kill.is_some());
    }
    format!("{running:?}")
}

/// Milli-CPUs that later tickets will take from a role.
fn taken_by_later(state: &State, role: &RolePath, ticket: TicketId) -> u64 {
    let later = state.open_tickets().filter(|it| it.id > ticket);
    let later: Vec<&Ticket> = later.collect();
    let victims = later.iter().flat_map(|ticket| ticket.live());
    let runs = victims.filter_map(|(_, victim)| state.run(victim.framework, &victim.run));
    let own = runs.filter(|run| run.role == *role && run.kill.is_none());
    own.map(|run| run.resources.cpu.0).sum()
}

/// The milli-CPU that fair-share tickets have freed or are freeing for a role.
fn gained_by_fairness(state: &State, role: &RolePath) -> u64 {
    let tickets = state.closed_tickets().chain(state.open_tickets());
    let fair = tickets.filter(|it| it.cause.is_fair() && it.role.as_ref() == Some(role));
    let gained = fair.filter_map(|ticket| {
        let claimant = ticket.claimant.as_ref()?;
        let record = state.claim(claimant.framework, &claimant.claim)?;
        let tasks = u64::try_from(ticket.slots()).ok()?;
        let tasks = tasks.saturating_add(ticket.launched.into());
        Some(record.claim.shape.cpu.0.saturating_mul(tasks))
    });
    gained.sum()
}

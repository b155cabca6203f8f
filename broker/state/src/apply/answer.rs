//! Applies a framework's answer to a preemption notice.
//!
//! The framework may choose other victims, on the same or on other agents, as long as the claim
//! still gets what it needs. Otherwise the original victims stand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::constraints::NODE;
use mete_model::fit::Rules;
use mete_model::quota::{Charge, Kind, TicketId};
use mete_model::{
    AgentId, Code, Constraints, DeviceShare, FrameworkId, Resources, RolePath, RunId, Shape,
    Topology,
};

use super::freed_quota::shortfall;
use super::settle::{finish, reconcile_ticket};
use super::tickets::victims;
use super::validate::Faults;
use super::{ApplyContext, Plan, launch, shared_answer};
use crate::counted::counted_of;
use crate::effect::Verdict;
use crate::limits::ITEMS_OF_A_CALL;
use crate::record::Run;
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::ticket::{Answer, AnswerKind, Place, Ticket, Victim, VictimEnd};

/// The feature level from which answers respect device constraints, links and subclass limits.
const DEVICES_LEVEL: u32 = 3;

/// The new placements of the tickets that an answer changes.
pub(super) type Placements = BTreeMap<TicketId, Vec<Place>>;

/// A validated answer.
#[derive(Debug)]
pub(crate) struct Answering {
    framework: FrameworkId,
    ticket: TicketId,
    placements: Placements,
    kind: AnswerKind,
}

pub(crate) fn answer(
    state: &State,
    framework: FrameworkId,
    id: TicketId,
    kind: &AnswerKind,
) -> Result<Answering, Rejection> {
    let mut faults = Faults::default();
    match kind {
        AnswerKind::Accept(runs) => faults.list("victims", runs.len(), ITEMS_OF_A_CALL),
        AnswerKind::Counter(agents) => {
            faults.list("agents", agents.len(), ITEMS_OF_A_CALL);
            if agents.is_empty() {
                faults.add(
                    "agents",
                    "must name at least one agent; otherwise decline the ticket",
                );
            }
        }
        AnswerKind::Decline(reason) => faults.short_text("reason", reason),
    }
    faults.result()?;
    let ticket = state.tickets.open.get(&id);
    let own = |ticket: &&Arc<Ticket>| {
        let mut live = ticket.live();
        live.any(|(_, victim)| victim.framework == framework)
    };
    let Some(ticket) = ticket.filter(own) else {
        return Err(Rejection::new(
            Code::NotFound,
            format!("the framework has no victims in an open ticket {id}"),
        ));
    };
    let is_shared = ticket.live().any(|(_, it)| state.is_shared(id, it));
    let placements = match kind {
        AnswerKind::Accept(runs) if !runs.is_empty() => {
            let runs = named_runs(state, framework, ticket, runs)?;
            if is_shared {
                shared_answer::accept(state, framework, ticket, &runs)?
            } else {
                Placements::from([(id, substitute(state, framework, ticket, &runs)?)])
            }
        }
        AnswerKind::Counter(agents) if is_shared => {
            shared_answer::counter(state, framework, ticket, agents)
        }
        AnswerKind::Counter(agents) => Placements::from([(
            id,
            relocate(state, framework, (ticket.as_ref(), &[]), agents),
        )]),
        AnswerKind::Accept(_) | AnswerKind::Decline(_) => Placements::new(),
    };
    Ok(Answering {
        framework,
        ticket: id,
        placements,
        kind: kind.clone(),
    })
}

/// What one task of the ticket's claim needs.
fn shape_of<'a>(state: &'a State, ticket: &Ticket) -> Option<&'a Shape> {
    let claimant = ticket.claimant.as_ref()?;
    let record = state.claim(claimant.framework, &claimant.claim)?;
    Some(&record.claim.shape)
}

fn constraints_of<'a>(state: &'a State, ticket: &Ticket) -> Option<&'a Constraints> {
    let claimant = ticket.claimant.as_ref()?;
    let record = state.claim(claimant.framework, &claimant.claim)?;
    Some(&record.claim.terms.constraints)
}

/// Whether tasks with these constraints may run on an agent, with any of its devices.
pub(super) fn admits(state: &State, constraints: &Constraints, agent: AgentId) -> bool {
    state.agent(agent).is_some_and(|known| {
        let mut labels = known.inventory.labels.clone();
        labels.insert(NODE.to_owned(), known.node_name.clone());
        constraints.admit(&labels) && constraints.admit_all_devices(&known.inventory.devices)
    })
}

/// Removes the devices that the ticket's claim may not get: those that its constraints exclude, and
/// those of a limited class that the leader did not plan with.
fn keep_suitable(state: &State, ticket: &Ticket, agent: AgentId, pool: &mut Resources) {
    let known = constraints_of(state, ticket).zip(state.agent(agent));
    let Some((constraints, agent)) = known.filter(|_| state.level() >= DEVICES_LEVEL) else {
        return;
    };
    let roles = ticket.role.iter().flat_map(|role| state.roles_above(role));
    let slots = || ticket.places.iter().flat_map(|placement| &placement.slots);
    for kind in roles.flat_map(|role| role.quota.limit.keys()) {
        if let Kind::Device(class) = kind {
            let is_limited = |share: &DeviceShare| share.class.is_within(class);
            if !slots().any(|slot| slot.devices.iter().any(is_limited)) {
                pool.devices.retain(|share| !is_limited(share));
            }
        }
    }
    // Below that level, the shape rules out no device.
    let (any, devices) = (Shape::default(), &agent.inventory.devices);
    let shape = shape_of(state, ticket).filter(|_| state.has_safe_sharing());
    pool.devices
        .retain(|share| constraints.admit_share(shape.unwrap_or(&any), share, devices));
}

/// Checks that a run may be a victim: it is live and in a role being preempted. A new victim must be
/// in no other ticket than `peers`.
fn eligible<'a>(
    state: &'a State,
    (framework, id): (FrameworkId, &RunId),
    (ticket, peers): (&Ticket, &[TicketId]),
    roles: &BTreeSet<&RolePath>,
) -> Result<&'a Run, Rejection> {
    let fault = |fault: String| Err(Rejection::field("victims", fault));
    let Some(run) = state
        .run(framework, id)
        .filter(|run| !run.phase.is_terminal())
    else {
        return fault(format!("{id} is not running"));
    };
    let other = state.ticket_of_run(framework, id);
    if let Some(other) = other.filter(|other| other.id != ticket.id && !peers.contains(&other.id))
        && !ticket
            .live()
            .any(|(_, it)| it.framework == framework && it.run == *id)
    {
        return fault(format!("{id} is already a victim of {}", other.id));
    }
    if !roles.contains(&run.role) {
        return fault(format!(
            "{id} is in role {}, which the ticket does not preempt",
            run.role
        ));
    }
    Ok(run)
}

/// The roles of the framework's victims.
pub(super) fn victim_roles<'a>(
    state: &'a State,
    framework: FrameworkId,
    ticket: &Ticket,
) -> BTreeSet<&'a RolePath> {
    let own = ticket.live().filter(|(_, it)| it.framework == framework);
    let own = own.filter_map(|(_, victim)| state.run(framework, &victim.run));
    own.map(|run| &run.role).collect()
}

/// Whether the framework's choice replaces this victim. One that is already stopping stays.
pub(super) fn is_replaced(state: &State, framework: FrameworkId, victim: &Victim) -> bool {
    let run = state.run(victim.framework, &victim.run);
    victim.framework == framework
        && victim.end == VictimEnd::Live
        && run.is_some_and(|run| !run.is_leaving())
}

/// Validates the runs that a framework names as victims.
fn named_runs<'a>(
    state: &'a State,
    framework: FrameworkId,
    ticket: &Ticket,
    runs: &[RunId],
) -> Result<Vec<&'a Run>, Rejection> {
    let roles = victim_roles(state, framework, ticket);
    let mut chosen: Vec<&Run> = Vec::new();
    let mut named = BTreeSet::new();
    for id in runs.iter().filter(|id| named.insert(*id)) {
        let run = eligible(state, (framework, id), (ticket, &[]), &roles)?;
        if !ticket
            .places
            .iter()
            .any(|placement| placement.agent == run.agent)
        {
            let fault = format!(
                "{id} runs on agent {}, which is not part of the ticket",
                run.agent
            );
            return Err(Rejection::field("victims", fault));
        }
        chosen.push(run);
    }
    Ok(chosen)
}

/// Substitutes the framework's own choice of victims on the same agents.
pub(super) fn substitute(
    state: &State,
    framework: FrameworkId,
    ticket: &Ticket,
    chosen: &[&Run],
) -> Result<Vec<Place>, Rejection> {
    let shape = shape_of(state, ticket);
    let mut placements = ticket.places.clone();
    for placement in &mut placements {
        let before = state.held_by_live(placement);
        placement
            .victims
            .retain(|victim| !is_replaced(state, framework, victim));
        let on_agent = chosen.iter().filter(|run| run.agent == placement.agent);
        let on_agent = on_agent.map(|run| (framework, run.id.clone()));
        let on_agent: Vec<(FrameworkId, RunId)> = on_agent
            .filter(|(_, run)| !placement.victims.iter().any(|it| it.run == *run))
            .collect();
        placement.victims.extend(victims(&on_agent));
        match shape.filter(|_| !placement.slots.is_empty()) {
            Some(shape) => refit(state, ticket, placement, shape)?,
            None => check_frees_enough(placement.agent, &before, &state.held_by_live(placement))?,
        }
    }
    if let Some((role, kind)) = shortfall(state, ticket, &placements) {
        let fault = format!("free less {kind} of role {role} than the ticket needs");
        return Err(Rejection::field("victims", fault));
    }
    check_counted(state, ticket.id, &placements)?;
    Ok(placements)
}

/// Checks that the new victims free enough counted resources, beyond what other tickets take.
fn check_counted(state: &State, id: TicketId, placements: &[Place]) -> Result<(), Rejection> {
    let need = counted_of(placements.iter().flat_map(|it| &it.slots));
    if need.is_empty() || state.level() < crate::SHARING_LEVEL {
        return Ok(());
    }
    let supply = state.counted_left_for(id, placements);
    let Some((name, want, have)) = supply.shortage(&need) else {
        return Ok(());
    };
    let name = name.as_str();
    let fault = format!("leave {have} of count/{name} for {id}, which needs {want}");
    Err(Rejection::field("victims", fault))
}

/// Fits a placement's slots again into the resources that the new victims will free.
fn refit(
    state: &State,
    ticket: &Ticket,
    placement: &mut Place,
    shape: &Shape,
) -> Result<(), Rejection> {
    let mut pool = state.available_to(ticket.id, placement.agent);
    let topology = topology(state, placement.agent);
    pool.add(&state.left_for(ticket.id, placement.agent, placement.live()));
    keep_suitable(state, ticket, placement.agent, &mut pool);
    for slot in &mut placement.slots {
        let found = rules(state)
            .fit_on(shape, &pool, topology.as_deref())
            .map_err(|miss| {
                let fault = format!("free too little on agent {}: {miss}", placement.agent);
                Rejection::field("victims", fault)
            })?;
        pool.saturating_subtract(&found);
        *slot = found;
    }
    Ok(())
}

pub(super) fn rules(state: &State) -> Rules {
    Rules::at_level(state.level())
}

pub(super) fn topology(state: &State, agent: AgentId) -> Option<Arc<Topology>> {
    let inventory = &state.agent(agent)?.inventory;
    if state.level() >= DEVICES_LEVEL {
        inventory.linked_topology()
    } else {
        inventory.topology.clone()
    }
}

/// Without a claim to serve, the new victims must free at least as much as the old ones.
fn check_frees_enough(
    agent: AgentId,
    before: &Resources,
    after: &Resources,
) -> Result<(), Rejection> {
    let (before, after) = (Charge::of(before), Charge::of(after));
    for (kind, required) in before.iter() {
        let given = after.get(kind);
        if given < required {
            let fault =
                format!("free {given} of {kind} on agent {agent}, but the ticket needs {required}");
            return Err(Rejection::field("victims", fault));
        }
    }
    Ok(())
}

/// Moves placements to the agents that the framework proposes. One stays if it has other
/// frameworks' victims or no alternative fits. It may share the victims of `peers`.
pub(super) fn relocate(
    state: &State,
    framework: FrameworkId,
    (ticket, peers): (&Ticket, &[TicketId]),
    agents: &[AgentId],
) -> Vec<Place> {
    let mut placements = ticket.places.clone();
    let Some(shape) = shape_of(state, ticket).filter(|_| ticket.frees_quota.is_empty()) else {
        return placements;
    };
    let constraints = constraints_of(state, ticket).filter(|it| !it.mind_others());
    let Some(constraints) = constraints.filter(|_| !state.starts_together(ticket)) else {
        return placements;
    };
    let roles = victim_roles(state, framework, ticket);
    let mut taken: BTreeSet<AgentId> = placements.iter().map(|placement| placement.agent).collect();
    let mut found: Vec<Place> = Vec::new();
    for placement in &mut placements {
        let live: Vec<&Victim> = placement.live().collect();
        let mut others = live.iter();
        let has_other_victims = others.any(|victim| !is_replaced(state, framework, victim));
        if placement.slots.is_empty() || live.is_empty() || has_other_victims {
            continue;
        }
        let candidates = agents
            .iter()
            .filter(|agent| !taken.contains(agent) && admits(state, constraints, **agent));
        let slots = placement.slots.len();
        let other = candidates.copied().find_map(|agent| {
            plan_on(
                state,
                (ticket, peers),
                (framework, agent),
                &roles,
                (shape, slots),
            )
        });
        if let Some(other) = other {
            taken.insert(other.agent);
            found.push(other);
            placement.slots.clear();
            let victims = placement.victims.iter_mut();
            for victim in victims.filter(|victim| victim.end == VictimEnd::Live) {
                victim.end = VictimEnd::Spared;
            }
        }
    }
    placements.extend(found);
    if check_counted(state, ticket.id, &placements).is_err() {
        return ticket.places.clone();
    }
    placements.sort_by_key(|placement| placement.agent);
    placements
}

/// Plans `slots` tasks on one agent by preempting the framework's newest runs there.
fn plan_on(
    state: &State,
    (ticket, peers): (&Ticket, &[TicketId]),
    (framework, agent): (FrameworkId, AgentId),
    roles: &BTreeSet<&RolePath>,
    (shape, slots): (&Shape, usize),
) -> Option<Place> {
    if launch::unavailable(state, agent).is_some() {
        return None;
    }
    let wanted = u32::try_from(slots).ok()?;
    let mut own: Vec<&Run> = state
        .runs_on(agent)
        .filter(|run| run.framework == framework && run.kill.is_none())
        .filter(|run| eligible(state, (framework, &run.id), (ticket, peers), roles).is_ok())
        .collect();
    own.sort_by_key(|run| (run.launched_at, run.grant));
    let mut pool = state.available_to(ticket.id, agent);
    keep_suitable(state, ticket, agent, &mut pool);
    let topology = topology(state, agent);
    let mut ending: Vec<Victim> = Vec::new();
    while rules(state)
        .carve_on(shape, &pool, topology.as_deref(), wanted)
        .1
        < wanted
    {
        let victim = victims(&[(framework, own.pop()?.id.clone())]);
        pool.add(&state.left_for(ticket.id, agent, victim.iter()));
        keep_suitable(state, ticket, agent, &mut pool);
        ending.extend(victim);
    }
    let mut placement = Place {
        agent,
        slots: Vec::new(),
        victims: ending,
        freed: Resources::default(),
    };
    for _ in 0..slots {
        let slot = rules(state)
            .fit_on(shape, &pool, topology.as_deref())
            .ok()?;
        pool.saturating_subtract(&slot);
        placement.slots.push(slot);
    }
    Some(placement)
}

impl Plan for Answering {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(mut self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let (framework, id) = (self.framework, self.ticket);
        let placements = self.placements.remove(&id);
        // The other tickets are reconciled after the command, once all have their new victims.
        for (other, places) in self.placements {
            if let Some(before) = state.tickets.take(other) {
                let ticket = Ticket {
                    places,
                    revision: ctx.revision,
                    ..before.clone()
                };
                finish(state, ctx, ticket, &before);
            }
        }
        let Some(before) = state.tickets.open.get(&id).cloned() else {
            return Verdict::Done;
        };
        let Some(mut ticket) = state.tickets.take(id) else {
            return Verdict::Done;
        };
        if let Some(placements) = placements {
            ticket.places = placements;
        }
        ticket
            .answers
            .retain(|answer| answer.framework != framework);
        ticket.answers.push(Answer {
            framework,
            at: ctx.at,
            response: self.kind,
        });
        ticket.revision = ctx.revision;
        reconcile_ticket(state, ctx, &mut ticket);
        let own = ticket.live().filter(|(_, it)| it.framework == framework);
        let own = own.map(|(_, victim)| victim.run.clone()).collect();
        finish(state, ctx, ticket, &before);
        Verdict::ReclaimAnswered(own)
    }
}

//! Builds the planner's working copy from the state, and maps its indexes back.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mete_allocator::reclaim::{Agent, Booking, Cluster, Planner, Schedule, Unit};
use mete_allocator::{AgentView, Placement};
use mete_model::quota::{Charge, RoleQuota};
use mete_model::{AgentId, ClaimId, FrameworkId, RolePath, RunId, Shape, Span, Timestamp};
use mete_state::limits::EVICTION_GRACE;
use mete_state::{AgentCondition, PlacePlan, Run, SHARING_LEVEL, State, Ticket};

use super::Preemption;
use super::exemptions::restrict_fair_share;
use super::fair_share::pace;
use super::overdue::has_overdue_pod;
use super::roles::Roles;
use crate::leader::offers::Offers;

/// The inputs of a planning round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sources<'a> {
    pub(super) state: &'a State,
    pub(super) offers: &'a Offers,
    pub(super) preemption: &'a Preemption,
    pub(super) now: Timestamp,
    /// Runs that are certain to end within this time are awaited instead of preempted.
    pub(super) soon: Span,
    /// Placements that count as started.
    pub(super) assumed: &'a [Placement],
}

/// The roles, agents and runs behind the planner's indexes.
#[derive(Debug)]
pub(super) struct Snapshot<'a> {
    pub(super) roles: Roles<'a>,
    /// In order.
    pub(super) agents: Vec<AgentId>,
    pub(super) runs: Vec<&'a Run>,
    /// The placement of each unit after those of the runs.
    pub(super) assumed: Vec<&'a Placement>,
}

/// Runs that end together.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Group<'a> {
    Stated(&'a RolePath, &'a str),
    Gang(&'a ClaimId),
}

impl<'a> Snapshot<'a> {
    /// Returns the working copy too. Its first bookings are the open tickets, in order.
    pub(super) fn take(sources: Sources<'a>) -> (Self, Schedule<'a>) {
        let Sources {
            state,
            offers,
            preemption,
            now,
            ..
        } = sources;
        let targets = &offers.published().targets;
        let mut cluster = Cluster {
            counted: state.root_quota().counted.clone(),
            capacity: targets.capacity.clone(),
            pace: Some(pace(state, &offers.view().capacity(), now)),
            ..Cluster::default()
        };
        let roles = Roles::of(state, offers, &mut cluster);
        let mut snapshot = Self {
            roles,
            agents: Vec::new(),
            runs: Vec::new(),
            assumed: Vec::new(),
        };
        for agent in state.agents() {
            if let Some(seen) = offers.view().agent(agent.id) {
                snapshot.add_agent(sources, (agent.id, seen), &mut cluster);
            }
        }
        snapshot.add_groups(&mut cluster);
        preemption.idle_gpus.mark(&mut cluster, &snapshot.runs);
        snapshot.add_assumed(sources, &mut cluster);
        restrict_fair_share(
            &mut cluster,
            (&snapshot.roles, &snapshot.runs),
            (state, offers, &preemption.past),
            now,
        );
        snapshot.roles.protect_own_work(targets, &mut cluster);
        for (path, credit) in preemption.lacking.credits() {
            if let Some(role) = snapshot.roles.leaf(path) {
                cluster.roles[role].credit = credit;
            }
        }
        let planner = Planner::new(cluster).expect("the snapshot's indexes are in range");
        let open = snapshot.open_bookings(sources);
        (
            snapshot,
            Schedule::new(planner, open, state.level() >= SHARING_LEVEL),
        )
    }

    fn add_agent(
        &mut self,
        sources: Sources<'a>,
        (id, seen): (AgentId, &'a AgentView),
        cluster: &mut Cluster<'a>,
    ) {
        let state = sources.state;
        let is_lost = state
            .agent(id)
            .is_none_or(|it| it.condition != AgentCondition::Ready);
        let index = |role: Option<&RolePath>| self.roles.index(role?.as_str());
        let keeps_pods = has_overdue_pod(state, id, sources.now);
        // These runs are left out, so they are never victims.
        let stays = |run: &Run| run.is_overhead() || keeps_pods && state.is_pod(&run.spec);
        for run in state.runs_on(id).filter(|run| !stays(run)) {
            let Some(role) = self.roles.leaf(&run.role) else {
                continue;
            };
            let ends = ends_within(sources, run).filter(|_| !is_lost);
            if !seen.schedulable
                && ends.is_none()
                && state.ticket_of_run(run.framework, &run.id).is_none()
            {
                cluster.capacity.add(&Charge::of(&run.resources));
            }
            // Preemption cannot free a port that the node no longer offers.
            let mut resources = Cow::Borrowed(&run.resources);
            let ports = run.resources.ports().intersection(seen.total.ports());
            if ports != *run.resources.ports() {
                resources.to_mut().set_ports(ports);
            }
            let (age, cost) = (
                sources.now.since(run.started.unwrap_or(run.launched)).0,
                run.preemption_cost(),
            );
            cluster.units.push(Unit {
                role,
                agent: self.agents.len(),
                resources,
                band: run.terms.band,
                gang: None,
                age,
                unsaved: if cost.is_some_and(|it| it.keeps_work) {
                    0
                } else {
                    age
                },
                restarts: run.id.attempt.saturating_sub(1),
                priority: cost.map_or(0, |it| it.priority),
                states_cost: cost.is_some(),
                protected: cost.is_some_and(|it| it.protected),
                host: index(state.host_of(run)),
                is_lost,
                is_stopping: run.kill.is_some(),
                ends: ends.map(|within| within.0),
                no_reclaim: run.terms.no_reclaim,
                moves: movable_shape(state, run),
                leaving: false,
            });
            self.runs.push(run);
        }
        // Of an agent that takes no tasks, only what stays there counts.
        if seen.active && !seen.schedulable {
            cluster.capacity.subtract(&Charge::of(&seen.total));
        }
        let mut free = seen.free.clone();
        state
            .earmarked_on(id)
            .iter()
            .for_each(|(_, it)| free.add(it));
        cluster.totals.push(&seen.total);
        cluster.agents.push(Agent {
            free,
            ending: Vec::new(),
            away: !seen.schedulable,
            owner: index(state.node_owner(id)),
            topology: sources
                .offers
                .view()
                .site(id)
                .and_then(|site| site.for_picking().cloned()),
        });
        self.agents.push(id);
    }

    /// A stated group is a gang that needs all its members.
    fn add_groups(&self, cluster: &mut Cluster<'a>) {
        let mut groups = BTreeMap::new();
        for (run, unit) in self.runs.iter().zip(&mut cluster.units) {
            // A killed run on an unreachable node keeps no gang at its minimum.
            if unit.is_lost && unit.is_stopping {
                continue;
            }
            let stated = run
                .preemption_cost()
                .and_then(|it| it.group.as_deref())
                .filter(|_| unit.ends.is_none());
            let gang = run
                .claim
                .as_ref()
                .filter(|_| run.terms.min > 1)
                .map(Group::Gang);
            if let Some(group) = stated.map(|name| Group::Stated(&run.role, name)).or(gang) {
                let index = *groups
                    .entry((run.framework, group))
                    .or_insert(cluster.gangs.len());
                cluster.gangs.resize(groups.len(), 0);
                cluster.gangs[index] = stated.map_or(run.terms.min, |_| cluster.gangs[index] + 1);
                unit.gang = Some(index);
            }
        }
    }

    fn open_bookings(&self, Sources { state, now, .. }: Sources<'a>) -> Vec<Booking> {
        let victims = self
            .runs
            .iter()
            .zip(0..)
            .filter(|(run, _)| state.ticket_of_run(run.framework, &run.id).is_some());
        let units: BTreeMap<(FrameworkId, &RunId), usize> = victims
            .map(|(run, unit)| ((run.framework, &run.id), unit))
            .collect();
        let booking = |ticket: &Ticket| {
            let role = ticket.role.as_ref().and_then(|it| self.roles.leaf(it));
            let slots = ticket.places.iter().filter_map(|it| {
                let agent = role.and(self.agents.binary_search(&it.agent).ok())?;
                Some(it.slots.iter().map(move |slot| (agent, slot.clone())))
            });
            Booking {
                role: role.unwrap_or(0),
                within: ticket.deadline.since(now).0,
                slots: slots.flatten().collect(),
                victims: ticket
                    .live()
                    .filter_map(|(_, it)| units.get(&(it.framework, &it.run)).copied())
                    .collect(),
                frees_quota: ticket.frees_quota.0.clone(),
            }
        };
        state.open_tickets().map(booking).collect()
    }

    /// A booking's slots and victims by agent.
    pub(super) fn placements(&self, booking: &Booking) -> Vec<PlacePlan> {
        let mut placements = BTreeMap::new();
        let empty = |agent: &AgentId| PlacePlan {
            agent: *agent,
            slots: Vec::new(),
            victims: Vec::new(),
        };
        for run in booking.victims.iter().map(|unit| self.runs[*unit]) {
            placements
                .entry(run.agent)
                .or_insert_with_key(empty)
                .victims
                .push((run.framework, run.id.clone()));
        }
        for (agent, slot) in &booking.slots {
            placements
                .entry(self.agents[*agent])
                .or_insert_with_key(empty)
                .slots
                .push(slot.clone());
        }
        placements.into_values().collect()
    }
}

fn quota_of<'a>(state: &'a State, run: &Run) -> Option<&'a RoleQuota> {
    Some(&state.role(&run.role)?.quota)
}

/// The run's shape, if it is movable and its constraints exclude no node.
pub(super) fn movable_shape<'a>(state: &'a State, run: &Run) -> Option<&'a Shape> {
    let constraints = &run.terms.constraints;
    let is_soft = (constraints.spread.as_ref())
        .is_some_and(|it| it.most == 0 && it.label == mete_model::constraints::NODE);
    let is_free = quota_of(state, run)?.movable && constraints.len() == usize::from(is_soft);
    let claim = run
        .claim
        .as_ref()
        .filter(|_| is_free && state.is_preemptible(&run.role, &run.terms))?;
    Some(&state.claim(run.framework, claim)?.claim.shape)
}

/// The deadline of a ticket that would free a run's resources no sooner than they become free anyway.
/// A run that is being killed always has one; a time limit counts only if it is near.
fn ends_within(Sources { now, soon, .. }: Sources<'_>, run: &Run) -> Option<Span> {
    if let Some(kill) = &run.kill {
        return Some(
            kill.since
                .after(run.kill_grace())
                .since(now.after(EVICTION_GRACE)),
        );
    }
    let end = run
        .started?
        .after(run.spec.time_limit?)
        .after(run.kill_grace());
    Some(end.since(now)).filter(|within| *within <= soon)
}

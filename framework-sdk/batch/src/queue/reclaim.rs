//! Victim selection: the queue's answer to a preemption notice.
//!
//! The broker suggests victims by size, band and age. The queue also knows gangs and job
//! priorities, and proposes cheaper victims if it has any.

use std::collections::{BTreeMap, BTreeSet};

use mete_sdk::RunId;
use mete_sdk::model::Timestamp;
use mete_sdk::model::quota::{Charge, Kind};

use super::sessions::Sessions;
use super::table::JobTable;
use crate::demand;
use crate::element::State;
use crate::job::Job;

/// Maximum number of agents in a counter-proposal.
const MAX_AGENTS: usize = 100;

/// The answer to a preemption notice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReclaimAnswer {
    /// Accept the suggested victims.
    Accept,
    /// These runs in place of the suggested ones.
    Others(Vec<RunId>),
    /// Preempt on these agents instead.
    Elsewhere(Vec<String>),
    /// Object, for this reason.
    Decline(String),
}

/// The cost of preempting a set of runs, compared field by field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Loss {
    /// Gang members that would restart.
    gang_members: usize,
    /// The highest priority of their jobs.
    priority: Option<i32>,
    /// Lost CPU time, in milli-CPU milliseconds.
    work: u128,
}

/// A running element that could be preempted.
#[derive(Clone, Debug)]
struct Candidate<'a> {
    job: &'a Job,
    at: usize,
    agent: &'a str,
    charge: Charge,
    work: u128,
}

impl Candidate<'_> {
    /// The cost of preempting only this element.
    fn loss(&self) -> Loss {
        loss([self])
    }
}

fn loss<'a>(units: impl IntoIterator<Item = &'a Candidate<'a>>) -> Loss {
    let mut gangs = BTreeSet::new();
    let mut loss = Loss::default();
    for unit in units {
        if unit.job.spec.gang && gangs.insert(unit.job.number) {
            loss.gang_members = loss.gang_members.saturating_add(unit.job.elements.len());
        }
        loss.priority = loss.priority.max(Some(unit.job.spec.priority));
        loss.work = loss.work.saturating_add(unit.work);
    }
    loss
}

fn sum<'a>(units: impl IntoIterator<Item = &'a Candidate<'a>>) -> Charge {
    let mut sum = Charge::default();
    units.into_iter().for_each(|unit| sum.add(&unit.charge));
    sum
}

fn covers(have: &Charge, want: &Charge) -> bool {
    want.iter().all(|(kind, amount)| have.get(kind) >= amount)
}

/// Greedily picks the cheapest elements that cover `need`.
fn cheapest<'a>(mut units: Vec<Candidate<'a>>, need: &Charge) -> Vec<Candidate<'a>> {
    units.sort_by_key(Candidate::loss);
    let mut have = Charge::default();
    let enough = units.iter().position(|unit| {
        have.add(&unit.charge);
        covers(&have, need)
    });
    units.truncate(enough.map_or(units.len(), |at| at.saturating_add(1)));
    // Drop the elements that later ones made unnecessary, most expensive first.
    for at in (0..units.len()).rev() {
        let others = units.iter().enumerate().filter(|(other, _)| *other != at);
        if covers(&sum(others.map(|(_, unit)| unit)), need) {
            units.remove(at);
        }
    }
    units
}

/// Answers a notice that suggests these victims.
pub(super) fn answer(
    jobs: &JobTable,
    sessions: &Sessions,
    victims: &[RunId],
    now: Timestamp,
) -> ReclaimAnswer {
    let victims: BTreeSet<(u64, usize)> =
        victims.iter().filter_map(|run| jobs.locate(run)).collect();
    let is_victim = |unit: &Candidate<'_>| victims.contains(&(unit.job.number, unit.at));
    let mut units: BTreeMap<&str, Vec<Candidate<'_>>> = BTreeMap::new();
    let roles = victims.iter().filter_map(|(number, _)| jobs.get(number));
    let roles: BTreeSet<&str> = roles.map(|job| job.spec.role.as_str()).collect();
    for unit in candidates(jobs, sessions, &roles, now) {
        units.entry(unit.agent).or_default().push(unit);
    }
    let (mut suggested, mut chosen) = (Vec::new(), Vec::new());
    let mut largest_need = Charge::default();
    for on_agent in units.values() {
        let local_victims: Vec<Candidate<'_>> = on_agent
            .iter()
            .filter(|unit| is_victim(unit))
            .cloned()
            .collect();
        if local_victims.is_empty() {
            continue;
        }
        let need = sum(&local_victims);
        if !covers(&largest_need, &need) {
            largest_need.clone_from(&need);
        }
        chosen.extend(cheapest(on_agent.clone(), &need));
        suggested.extend(local_victims);
    }
    let before = loss(&suggested);
    if loss(&chosen) < before {
        let runs = chosen.iter().filter_map(|unit| unit.job.run(unit.at));
        return ReclaimAnswer::Others(runs.collect());
    }
    if before.gang_members == 0 {
        return ReclaimAnswer::Accept;
    }
    // Look for agents on which no gang has to be preempted.
    let single = |on_agent: &&Vec<Candidate<'_>>| {
        let single = on_agent.iter().filter(|unit| !unit.job.spec.gang);
        !on_agent.iter().any(is_victim) && covers(&sum(single), &largest_need)
    };
    let mut elsewhere: Vec<&Vec<Candidate<'_>>> = units.values().filter(single).collect();
    elsewhere.sort_by_key(|on_agent| loss(on_agent.iter().filter(|unit| !unit.job.spec.gang)));
    let agents = elsewhere.iter().filter_map(|on_agent| on_agent.first());
    let agents = agents.map(|unit| unit.agent.to_owned());
    let agents: Vec<String> = agents.take(MAX_AGENTS).collect();
    if agents.is_empty() {
        let gang_members = before.gang_members;
        return ReclaimAnswer::Decline(format!(
            "{gang_members} gang members would have to restart"
        ));
    }
    ReclaimAnswer::Elsewhere(agents)
}

/// The running elements of these roles.
fn candidates<'a>(
    jobs: &'a JobTable,
    sessions: &'a Sessions,
    roles: &'a BTreeSet<&str>,
    now: Timestamp,
) -> impl Iterator<Item = Candidate<'a>> {
    let jobs = jobs.values();
    let jobs = jobs.filter(|job| roles.contains(job.spec.role.as_str()));
    // Tasks of a session hold nothing: their executors do.
    let jobs =
        jobs.filter(|job| job.counts().running > 0 && !job.is_in_session() && !job.is_planned());
    jobs.flat_map(move |job| {
        let charge = demand::shape(&job.spec)
            .map_or_else(|_| Charge::default(), |shape| Charge::of_shape(&shape));
        let elements = job.elements.iter().enumerate();
        let running = elements.filter(|(_, element)| element.state == State::Running);
        running.filter_map(move |(at, element)| {
            let current = element.current.as_deref()?;
            let ran = match sessions.works_since(job, at) {
                Some(since) => since.map_or(0, |since| now.since(since).0),
                None if current.running => now.since(current.started).0,
                None => 0,
            };
            let cpu = charge.get(&Kind::Cpu);
            Some(Candidate {
                job,
                at,
                agent: &current.agent,
                charge: charge.clone(),
                work: u128::from(cpu).saturating_mul(u128::from(ran)),
            })
        })
    })
}

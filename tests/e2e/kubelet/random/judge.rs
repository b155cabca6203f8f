//! Judges a run by when each task held which CPUs. All times are in milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use jiff::Timestamp;
use serde_json::Value;

const NODE_CPU: i64 = 2000;

/// The grace, the time to stop, and some slack.
const MAX_OVERCOMMIT: i64 = 25_000;

/// An owned task may be requeued if an unmapped pod came this soon after it.
const RACE: i64 = 15_000;

/// Placeholders shrink this late, so until then the cluster's scheduler may not see free room.
const SHRINK_DELAY: i64 = 25_000;

/// The masters may learn of a task's end this late.
const LAG: i64 = 1000;

/// A victim's room is in use again after this time.
const REUSE: i64 = 15_000;

#[derive(Debug)]
struct Run<'a> {
    name: String,
    role: &'a str,
    claim: &'a Value,
    node: &'a str,
    cpu: i64,
    time: Range<i64>,
}

fn time(text: &Value) -> Option<i64> {
    Some(text.as_str()?.parse::<Timestamp>().ok()?.as_millisecond())
}

impl<'a> Run<'a> {
    fn of(task: &'a Value) -> Self {
        let text = |key: &str| task[key].as_str().unwrap_or_default();
        Self {
            name: format!("{}#{}", text("task"), task["attempt"]),
            role: text("role"),
            claim: &task["claim"],
            node: text("node"),
            cpu: task["resources"]["cpu_milli"].as_i64().expect("CPU"),
            time: time(&task["launched"]).expect("a time")
                ..time(&task["ended"]).unwrap_or(i64::MAX),
        }
    }

    fn is_owned(&self) -> bool {
        ["web", "batch"].contains(&self.role)
    }

    fn is_unmapped(&self) -> bool {
        self.role == "kubernetes"
    }
}

fn used<'a>(runs: impl Iterator<Item = &'a Run<'a>>, at: i64) -> i64 {
    runs.filter(|it| it.time.contains(&at))
        .map(|it| it.cpu)
        .sum()
}

/// The most CPU that these runs hold together within a period.
fn peak(runs: &[&Run<'_>], period: &Range<i64>) -> i64 {
    let starts = runs
        .iter()
        .map(|it| it.time.start)
        .filter(|it| period.contains(it));
    let sums = starts
        .chain([period.start])
        .map(|at| used(runs.iter().copied(), at));
    sums.max().unwrap_or(0)
}

/// The longest time for which one node's runs exceed it.
fn longest_overcommit(runs: &[&Run<'_>]) -> i64 {
    let changes: BTreeSet<i64> = runs
        .iter()
        .flat_map(|it| [it.time.start, it.time.end])
        .collect();
    let (mut since, mut longest) = (None, 0);
    for at in changes {
        longest = longest.max(since.map_or(0, |since| at - since));
        since = since
            .or(Some(at))
            .filter(|_| used(runs.iter().copied(), at) > NODE_CPU);
    }
    longest
}

/// The victims that a ticket has ended.
fn stopped(ticket: &Value) -> impl Iterator<Item = &Value> {
    let places = ticket["places"].as_array().into_iter().flatten();
    let victims = places.flat_map(|it| it["victims"].as_array()).flatten();
    victims.filter(|it| it["end"] == "evicted" || it["end"] == "handed back")
}

pub(super) fn has_eviction(tickets: &BTreeMap<String, Value>) -> bool {
    tickets.values().flat_map(stopped).next().is_some()
}

/// What is wrong with one eviction. A victim that was not evicted at the deadline left at the notice.
fn eviction_fault(
    nodes: &BTreeMap<&str, Vec<&Run<'_>>>,
    (victim, is_evicted): (&Run<'_>, bool),
    ticket: &Value,
) -> Option<&'static str> {
    let opened = time(&ticket["opened"]).expect("a time");
    let here = &nodes[victim.node];
    let newest_pod = here
        .iter()
        .filter(|it| it.is_unmapped() && it.time.start <= opened);
    let newest_pod = newest_pod.max_by_key(|it| it.time.start);
    let lost_race = ticket["claim"].is_null()
        && newest_pod.is_some_and(|it| it.time.start <= victim.time.start + RACE);
    if victim.is_unmapped() || victim.is_owned() && !lost_race {
        return Some("it was not borrowed");
    }
    // Borrowers that came later do not justify it.
    let counts = |it: &&&Run<'_>| {
        it.name != victim.name && (it.time.start <= opened || it.is_owned() || it.is_unmapped())
    };
    let others = Vec::from_iter(here.iter().filter(counts).copied());
    let claimants = nodes.values().flatten();
    let claimants = claimants.filter(|it| !it.claim.is_null() && *it.claim == ticket["claim"]);
    let claimant = claimants
        .filter(|it| it.time.start >= opened)
        .min_by_key(|it| it.time.start);
    // Room that came free while the victim was stopping could not be foreseen.
    let decided = if is_evicted {
        time(&ticket["deadline"])?
    } else {
        opened
    };
    let had_room = |runs: &[&Run<'_>], leaving: &[&Value]| {
        let present = runs
            .iter()
            .filter(|it| it.time.start <= decided && decided - LAG < it.time.end);
        let staying = present
            .filter(|it| it.name == victim.name || !leaving.iter().any(|name| **name == it.name));
        staying.map(|it| it.cpu).sum::<i64>() + claimant.map_or(0, |it| it.cpu) <= NODE_CPU
    };
    if claimant.is_some_and(|it| it.node != victim.node) {
        let is_needless = nodes.values().any(|runs| had_room(runs, &[]));
        return is_needless.then_some("a node had room at the time");
    }
    let leaving = Vec::from_iter(stopped(ticket).map(|it| &it["task"]));
    let during = opened..victim.time.end + REUSE;
    if had_room(here, &leaving) && peak(&others, &during) + victim.cpu <= NODE_CPU {
        return Some("the node had room for it all along");
    }
    let needed = claimant.or(newest_pod)?.cpu;
    let before = opened - SHRINK_DELAY..victim.time.end;
    let mut elsewhere = nodes.iter().filter(|(node, _)| **node != victim.node);
    elsewhere
        .any(|(_, runs)| peak(runs, &before) + needed < NODE_CPU)
        .then_some("another node had room")
}

pub(super) fn faults(
    tasks: &BTreeMap<String, Value>,
    tickets: &BTreeMap<String, Value>,
) -> Vec<String> {
    let runs = Vec::from_iter(tasks.values().map(Run::of));
    let mut nodes: BTreeMap<&str, Vec<&Run<'_>>> = BTreeMap::new();
    for run in &runs {
        nodes.entry(run.node).or_default().push(run);
    }
    let (mut faults, mut evictions, mut requeued) = (Vec::new(), 0, 0);
    for ticket in tickets.values() {
        for victim in stopped(ticket) {
            let run = runs.iter().find(|it| victim["task"] == it.name);
            let run = run.unwrap_or_else(|| panic!("no task for {victim}"));
            evictions += 1;
            requeued += usize::from(run.is_owned());
            let fault = eviction_fault(&nodes, (run, victim["end"] == "evicted"), ticket);
            faults.extend(fault.map(|why| format!("{run:?} was evicted, but {why}: {ticket}")));
        }
    }
    let longest = nodes
        .values()
        .map(|it| longest_overcommit(it))
        .max()
        .unwrap_or(0);
    let count = runs.len();
    eprintln!(
        "{count} runs, {evictions} evictions, {requeued} lost races, overcommitted for at most {longest} ms"
    );
    faults.extend((longest > MAX_OVERCOMMIT).then(|| format!("overcommitted for {longest} ms")));
    faults.extend((evictions == 0).then(|| "nothing was evicted".to_owned()));
    faults
}

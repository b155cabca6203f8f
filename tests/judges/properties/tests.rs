//! Tests the judges: each accepts a correct run, and rejects it once the run or its record is
//! falsified.

use std::rc::Rc;

use mete_model::Code;
use mete_model::quota::Cause;

use super::history::History;
use super::recorder::record;
use super::{Property, check};
use mete_simulator::scenario::{Scenario, file};

/// The owner takes the younger of a visitor's two tasks.
const RECLAIM: &str = r#"
until = "60s"
nodes.n = { count = 2, cpus = 2 }
roles.owner = { guarantee = { cpu = 2 }, grace = "5s", reclaim = "guarantee" }
roles.visitor = {}
claims.old = { role = "visitor", cpus = 2 }
[[then]]
at = "5s"
claims.young = { role = "visitor", cpus = 2 }
[[then]]
at = "10s"
claims.own = { role = "owner", cpus = 1, count = 2 }
"#;

fn scenario(text: &str) -> Scenario {
    file::read(text).expect("a valid scenario").scenario
}

fn history(text: &str) -> History {
    record(&scenario(text)).expect("the cluster runs")
}

#[track_caller]
fn assert_found(property: Property, history: &History, expected: &str) {
    let finding = property.violation(&scenario(RECLAIM), history);
    let finding = finding.expect("the cluster runs").expect("a finding");
    assert!(finding.contains(expected), "{finding}");
}

#[test]
fn correct_run_passes() {
    let text = RECLAIM.replace("visitor = {}", "visitor.guarantee.cpu = 2");
    let findings = check(&scenario(&text), &Property::ALL);
    assert_eq!(findings.expect("the cluster runs"), []);
}

#[test]
fn late_return() {
    let mut slow = history(&RECLAIM.replace("grace = \"5s\"", "grace = \"9s\""));
    let site = Rc::clone(&history(RECLAIM).frames[1].site);
    slow.frames
        .iter_mut()
        .for_each(|it| it.site = Rc::clone(&site));
    assert_found(Property::Return, &slow, "let owner start [2 of own");
}

/// The visitor owns its older task.
fn with_two_owners() -> History {
    history(&RECLAIM.replace("visitor = {}", "visitor.guarantee.cpu = 2"))
}

#[test]
fn owned_victim() {
    for cause in [Cause::R1, Cause::R2] {
        let mut history = with_two_owners();
        let old = history.frames[1].running.clone();
        for ticket in history.frames.iter_mut().flat_map(|it| &mut it.tickets) {
            (ticket.cause, ticket.victims) = (cause, old.clone());
        }
        assert_found(Property::Safety, &history, "that work is owned");
    }
}

#[test]
fn wrong_marks() {
    let mut history = with_two_owners();
    history.frames.iter_mut().for_each(|it| it.marks.clear());
    assert_found(Property::Marks, &history, "[1 of old on n-1] is borrowed");

    let mut history = with_two_owners();
    for frame in &mut history.frames {
        let runs = frame
            .running
            .iter()
            .filter_map(|it| Some((it.run.clone()?.0, it.job.role().clone())));
        frame.marks = runs.collect();
    }
    assert_found(Property::Marks, &history, "beyond its guarantee");

    let mut history = with_two_owners();
    for frame in history.frames.iter_mut().filter(|it| it.running.len() == 2) {
        let (run, _) = frame.running[1].run.clone().expect("a run");
        frame.marks = [(run, frame.running[1].job.role().clone())].into();
    }
    assert_found(
        Property::Marks,
        &history,
        "[1 of old on n-1] loses its mark",
    );
}

#[test]
fn needless_victim() {
    let mut history = history(RECLAIM);
    for frame in &mut history.frames {
        frame.running.retain(|task| task.job.id().as_str() != "old");
    }
    assert_found(Property::Necessity, &history, "[1 of young");
}

#[test]
fn wrong_victim() {
    let spill = RECLAIM.replace("young = {", "young = { band = \"spill\",");
    for (text, expected) in [(RECLAIM, "younger work"), (&spill, "a lower band")] {
        let mut history = history(text);
        let old = history.frames[1].running.clone();
        let tickets = history.frames.iter_mut().flat_map(|it| &mut it.tickets);
        tickets.for_each(|ticket| ticket.victims.clone_from(&old));
        assert_found(Property::Order, &history, expected);
    }
}

#[test]
fn futile_start() {
    let mut history = history(RECLAIM);
    let waiting = history
        .new_tickets()
        .next()
        .expect("a ticket")
        .0
        .waiting
        .clone();
    for frame in &mut history.frames {
        (frame.epoch, frame.waiting) = (0, waiting.clone());
    }
    assert_found(Property::Stability, &history, "starts while own waits");
}

#[test]
fn different_outcome_of_array() {
    let history = history(&RECLAIM.replace("cpus = 1,", "cpus = 2,"));
    assert_found(
        Property::Splitting,
        &history,
        "1 starts and 1 victims, with separate jobs 2",
    );
}

#[test]
fn delayed_owner() {
    let history = history(&RECLAIM.replace("grace = \"5s\"", "grace = \"1s\""));
    assert_found(Property::Independence, &history, "if an idle owner exists");
}

#[test]
fn starved_job() {
    let text = r#"
until = "30s"
nodes.n = { cpus = 4 }
roles.team = { starve_after = "5s", limit = { cpu = 1 } }
claims.wide = { role = "team", cpus = 2, runs = "5s" }
"#;
    let mut limited = history(text);
    assert_eq!(super::progress::check(&limited), None);
    let site = Rc::clone(&history(&text.replace("cpu = 1", "cpu = 2")).frames[1].site);
    limited
        .frames
        .iter_mut()
        .for_each(|it| it.site = Rc::clone(&site));
    assert_found(Property::Progress, &limited, "wide fits the cluster");
}

#[test]
fn false_reasons() {
    let mut history = history(RECLAIM);
    for code in [
        Code::Infeasible,
        Code::QuotaLimit,
        Code::LumpBlocked,
        Code::Reclaiming,
    ] {
        let waiting = history.frames.iter_mut().flat_map(|it| &mut it.waiting);
        waiting.for_each(|waiting| waiting.reason = code);
        assert_found(Property::Truth, &history, &code.to_string());
    }
}

#[test]
fn false_plan() {
    let later = "[[then]]\nat = \"20s\"\nroles.owner.guarantee.cpu = 2";
    let mut history = history(&(RECLAIM.replace("guarantee = { cpu = 2 },", "") + later));
    assert_eq!(super::truth::check(&history), None);
    history.plans.values_mut().for_each(|plan| plan.clear());
    assert_found(Property::Truth, &history, "omits a victim: young-1");
}

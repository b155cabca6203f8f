use mete_model::{RolePath, Shape, TaskId};

use super::*;

fn run(text: &str) -> RunId {
    text.parse().expect("a run")
}

fn claim(id: &str, count: u32, launched: u32) -> ClaimInfo {
    ClaimInfo {
        claim: mete_model::Claim {
            id: ClaimId::new(id).expect("an id"),
            role: RolePath::new("dev").expect("a role"),
            shape: Shape::default(),
            count,
            priority: 0,
            labels: BTreeMap::new(),
            expected_runtime: None,
            terms: mete_model::Terms::default(),
        },
        launched,
    }
}

fn launch(id: &str, claim: &str) -> RunInfo {
    RunInfo {
        claim: Some(ClaimId::new(claim).expect("an id")),
        ..RunInfo::unknown(run(id))
    }
}

fn status(id: &str, sequence: u64, phase: TaskPhase) -> TaskUpdate {
    TaskUpdate {
        sequence,
        phase,
        ..lost_update(&RunInfo::unknown(run(id)))
    }
}

fn view_with_claim() -> View {
    let mut view = View::default();
    view.declared(&[claim("c", 2, 0).claim], &[]);
    view
}

#[test]
fn launch_counts_once_when_sent() {
    let mut view = view_with_claim();
    view.launching([launch("t#1", "c")]);
    assert_eq!((view.live(), view.wanted()), (1, 1));

    // The first status overtakes the reply.
    let mut first = status("t#1", 1, TaskPhase::Running);
    assert_eq!(view.receive(&mut first), Receipt::New);
    assert_eq!(first.claim.as_ref().map(ClaimId::as_str), Some("c"));
    view.launched(&run("t#1"), 7);
    assert_eq!((view.live(), view.wanted()), (1, 1));
}

#[test]
fn refused_launch_is_wanted_again() {
    let mut view = view_with_claim();
    view.launching([launch("t#1", "c")]);
    view.refused(&run("t#1"));
    assert_eq!((view.live(), view.wanted()), (0, 2));
    // A repeated refusal changes nothing.
    view.refused(&run("t#1"));
    assert_eq!(view.live(), 0);
}

#[test]
fn task_is_live_until_delivered_end() {
    let mut view = view_with_claim();
    view.launching([launch("t#1", "c")]);
    let mut end = status("t#1", 1, TaskPhase::Finished);
    assert_eq!(view.receive(&mut end), Receipt::New);
    assert_eq!(view.live(), 1);
    view.mark_delivered(&end);
    view.mark_delivered(&end);
    assert_eq!(view.live(), 0);
}

#[test]
fn duplicates_are_always_detected() {
    let mut view = view_with_claim();
    let mut end = status("t#1", 3, TaskPhase::Finished);
    assert_eq!(view.receive(&mut end), Receipt::New);
    assert_eq!(view.receive(&mut end.clone()), Receipt::Duplicate);
    view.mark_delivered(&end);
    view.handled(&end.run(), 3);
    assert_eq!(view.receive(&mut end.clone()), Receipt::Handled);
    view.acknowledged(&end.run(), 3);
    assert_eq!(view.receive(&mut end.clone()), Receipt::Handled);
    assert_eq!(view.live(), 0, "a late duplicate must not revive the run");
}

#[test]
fn memory_of_ended_runs_is_bounded() {
    let mut view = View::default();
    for number in 0..MAX_ENDED + 10 {
        let task = TaskId::new(&format!("t{number}")).expect("an id");
        let mut end = status("t#1", 1, TaskPhase::Finished);
        end.task = task;
        view.receive(&mut end);
        view.mark_delivered(&end);
        view.handled(&end.run(), 1);
        view.acknowledged(&end.run(), 1);
    }
    assert_eq!(view.ended.len(), MAX_ENDED);
    assert!(view.runs.is_empty());
}

#[test]
fn full_snapshot_detects_lost_runs() {
    let mut view = view_with_claim();
    view.launching([
        launch("in#1", "c"),
        launch("late#1", "c"),
        launch("old#1", "c"),
    ]);
    view.launched(&run("late#1"), 90);
    view.launched(&run("old#1"), 10);

    let unhandled = view.restore(ReceivedSnapshot {
        runs: vec![SnapshotRun {
            info: launch("in#1", "c"),
            started: None,
            suspension: None,
            acknowledged: 0,
            unacknowledged: vec![status("in#1", 1, TaskPhase::Running)],
        }],
        claims: vec![claim("c", 9, 2)],
        revision: 50,
        ..ReceivedSnapshot::default()
    });

    // `old` was committed before the snapshot and is not in it; `late` came after it.
    let updates: Vec<(String, TaskPhase)> = unhandled
        .iter()
        .map(|update| (update.run().to_string(), update.phase))
        .collect();
    assert_eq!(
        updates,
        [
            ("in#1".to_owned(), TaskPhase::Running),
            ("old#1".to_owned(), TaskPhase::Lost)
        ]
    );
    assert_eq!(view.wanted(), 7);
    // Its verdict comes late and counts nothing twice.
    view.launched(&run("in#1"), 40);
    assert_eq!(view.wanted(), 7);
}

#[test]
fn incremental_snapshot_keeps_runs() {
    let mut view = view_with_claim();
    view.declared(&[claim("gone", 3, 0).claim], &[]);
    view.launching([launch("t#1", "c")]);
    view.launched(&run("t#1"), 10);
    assert_eq!((view.live(), view.wanted()), (1, 4));
    let unhandled = view.restore(ReceivedSnapshot {
        revision: 50,
        changes_only: true,
        claims: vec![claim("c", 2, 1)],
        ..ReceivedSnapshot::default()
    });
    assert!(unhandled.is_empty());
    assert_eq!(
        (view.live(), view.wanted()),
        (1, 1),
        "one claim was withdrawn"
    );
}

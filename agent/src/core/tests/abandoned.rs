//! Tests adopted runs that turn out never to have started.

use super::*;

/// An agent that has come back to the run `t`.
fn adopted(recorded: Vec<RecordedRun>) -> AgentCore {
    let mut core = AgentCore::new(Inventory::default());
    let found = adoptable("t", Some(start_on("t", "")));
    core.restore(recorded, vec![found], false, NOW);
    core.step(welcome(), NOW);
    core
}

#[test]
fn an_abandoned_run_is_removed_and_prepared_again_and_nobody_is_told() {
    let mut core = adopted(vec![recorded(TaskPhase::Staging, None)]);
    let actions = core.step(ended("t", Ending::Abandoned, false), NOW);
    let prepare = Action::Prepare(Box::new(start_on("t", "")));
    assert_eq!(actions, [Action::Release(key("t")), prepare]);
    let told = sent(&core.step(started("t"), NOW));
    assert_eq!((told[0].sequence, told[0].phase), (1, TaskPhase::Running));
}

#[test]
fn an_abandoned_run_that_nobody_wants_or_that_was_told_as_running_is_not_prepared_again() {
    let staged = || vec![recorded(TaskPhase::Staging, None)];
    let running = vec![recorded(TaskPhase::Running, None)];
    let cases = [
        (staged(), Some(kill("t", None)), Some(TaskPhase::Killed)),
        (staged(), Some(Event::Discard(key("t"))), None),
        (running, None, Some(TaskPhase::Failed)),
        (Vec::new(), None, Some(TaskPhase::Failed)),
    ];
    for (recorded, meanwhile, end) in cases {
        let mut core = adopted(recorded);
        if let Some(event) = meanwhile {
            core.step(event, NOW);
        }
        let actions = core.step(ended("t", Ending::Abandoned, false), NOW);
        assert_eq!(prepares(&actions), 0, "{actions:?}");
        assert_eq!(sent(&actions).first().map(|it| it.phase), end);
    }
}

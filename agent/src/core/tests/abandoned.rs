//! Tests adopted runs that turn out never to have started.

use super::*;

/// A restarted agent that has adopted the run `t`.
fn adopted(recorded: Vec<RecordedRun>) -> AgentCore {
    let mut core = AgentCore::new(Inventory::default());
    let found = adoptable("t", Some(start_on("t", "")));
    core.restore(recorded, vec![found], false, NOW);
    core.step(welcome(), NOW);
    core
}

#[test]
fn is_silently_prepared_again() {
    let mut core = adopted(vec![recorded(TaskPhase::Staging, None)]);
    let actions = core.step(ended("t", Ending::Abandoned, false), NOW);
    let prepare = Action::Prepare(Box::new(start_on("t", "")));
    assert_eq!(actions, [Action::Release(key("t")), prepare]);
    let statuses = sent(&core.step(started("t"), NOW));
    assert_eq!(
        (statuses[0].sequence, statuses[0].phase),
        (1, TaskPhase::Running)
    );
}

#[test]
fn unwanted_or_started_is_not_repeated() {
    let staged = || vec![recorded(TaskPhase::Staging, None)];
    let running = vec![recorded(TaskPhase::Running, None)];
    let cases = [
        (staged(), Some(kill("t", None)), Some(TaskPhase::Killed)),
        (staged(), Some(Event::Discard(key("t"))), None),
        (running, None, Some(TaskPhase::Failed)),
        (Vec::new(), None, Some(TaskPhase::Failed)),
    ];
    for (recorded, intervening, end) in cases {
        let mut core = adopted(recorded);
        if let Some(event) = intervening {
            core.step(event, NOW);
        }
        let actions = core.step(ended("t", Ending::Abandoned, false), NOW);
        assert_eq!(prepares(&actions), 0, "{actions:?}");
        assert_eq!(sent(&actions).first().map(|it| it.phase), end);
    }
}

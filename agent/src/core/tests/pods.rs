//! Tests the runs of pods that a kubelet runs.

use super::*;

#[test]
fn only_kill_waits_for_pod() {
    let teardown = Event::Kill(KillTask {
        key: key("pod"),
        grace: None,
        reason: Code::KilledByTeardown,
    });
    for event in [teardown, Event::Discard(key("pod"))] {
        let mut start = start_on("pod", "0");
        let group = Arc::make_mut(&mut start.spec)
            .containers
            .insert(Box::default());
        group.handler = mete_proto::kubelet::HANDLER.to_owned();
        let mut core = agent();
        core.step(Event::DiskPressure(Some("full".to_owned())), NOW);
        core.step(Event::Start(Box::new(start)), NOW);
        core.step(started("pod"), NOW);
        core.step(kill("pod", Some(0)), NOW);
        assert_eq!(core.free().cores.to_string(), "1-3");
        assert!(core.step(event, NOW).contains(&Action::Release(key("pod"))));
        assert_eq!(core.free().cores.to_string(), "0-3");
    }
}

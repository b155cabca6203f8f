//! Tests in-place resize of runs.

use super::*;

fn resize(number: u64, cores: &str) -> Event {
    let size = mete_model::Size {
        resources: start_on("t", cores).resources,
        ..Default::default()
    };
    Event::Resize(Box::new(ResizeTask {
        key: key("t"),
        number,
        size,
    }))
}

#[test]
fn core_is_freed_after_last_resize() {
    let mut core = running(&[("t", "0")]);
    core.step(resize(5, "1"), NOW);
    core.step(resize(6, "2"), NOW);
    assert_eq!(core.free().cores.to_string(), "3");
    let prepares = |actions: &[Action]| actions.iter().any(|it| matches!(it, Action::Prepare(_)));
    assert!(!prepares(&core.step(launch("next", "0"), NOW)));

    let resized = |number| Event::Resized {
        key: key("t"),
        number,
    };
    assert_eq!(core.step(resized(5), NOW), []);
    let actions = core.step(resized(6), NOW);
    assert!(prepares(&actions));
    let sends_status =
        |action: &Action| matches!(action, Action::Send(all) if all[0].1.resized == 6);
    assert!(actions.iter().any(sends_status), "{actions:?}");
    assert_eq!(core.free().cores.to_string(), "1,3");
}

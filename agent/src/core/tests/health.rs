//! Statuses about lost cores and widened NUMA bindings.

use mete_model::Topology;
use mete_model::topology::Core;

use super::*;

fn online(cpus: &str) -> Event {
    let core = Core {
        threads: cpus.parse().expect("a set"),
        ..Core::default()
    };
    let topology = Topology {
        cores: vec![core],
        ..Topology::default()
    };
    Event::Inventory(Box::new(Inventory {
        topology: Some(Arc::new(topology)),
        ..agent().inventory().clone()
    }))
}

/// The only status that an event causes.
fn status_after(core: &mut AgentCore, event: Event) -> Status {
    let mut statuses = sent(&core.step(event, NOW));
    assert_eq!(statuses.len(), 1, "{statuses:?}");
    statuses.remove(0)
}

#[test]
fn offline_core_notifies_only_owner() {
    let mut core = running(&[("owner", "1-2"), ("other", "3"), ("shared", "")]);

    let lost = status_after(&mut core, online("0-1,3"));
    assert_eq!(
        (&lost.run, lost.phase, lost.reason),
        (
            &key("owner").run,
            TaskPhase::Running,
            Some(Code::DeviceGone)
        )
    );
    assert!(lost.message.contains("CPU 2 is offline"), "{lost:?}");
    assert_eq!(sent(&core.step(online("1,3"), NOW)), []);
    assert_eq!(status_after(&mut core, online("0-3")).reason, None);
}

#[test]
fn widened_binding_is_reported() {
    let mut core = running(&[("aligned", ""), ("other", "")]);
    let widened = [(key("aligned"), "0-1".to_owned())].into();

    let status = status_after(&mut core, Event::BindingsWidened(widened));
    assert_eq!(status.reason, Some(Code::NotAligned));
    let narrowed = Event::BindingsWidened(BTreeMap::new());
    assert_eq!(status_after(&mut core, narrowed).reason, None);
}

//! Collects a runtime's events for the tests of both runtimes.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_agent::runtime::logs::{Begin, LogReader};
use mete_agent::runtime::{Ended, Events, RunName, RuntimeEvent};
use mete_test_support::wait::eventually;

/// The events of one runtime, and the ends that were among them.
pub(crate) struct EventLog {
    pub(crate) events: Events,
    pub(crate) ended: HashMap<RunName, Ended>,
    timeout: Duration,
}

impl EventLog {
    pub(crate) fn new(events: Events, timeout: Duration) -> Self {
        Self {
            events,
            ended: HashMap::new(),
            timeout,
        }
    }

    pub(crate) async fn event(&mut self) -> RuntimeEvent {
        let event = tokio::time::timeout(self.timeout, self.events.recv()).await;
        let event = event.expect("an event in time").expect("the runtime lives");
        if let RuntimeEvent::Ended { run, ended } = &event {
            let before = self.ended.insert(run.clone(), ended.clone());
            assert_eq!(before, None, "{run} ended twice");
            assert_eq!(
                ended.cgroup_left, None,
                "the control groups of {run} are gone"
            );
        }
        event
    }

    pub(crate) async fn until(&mut self, wanted: impl Fn(&RuntimeEvent) -> bool) -> RuntimeEvent {
        loop {
            let event = self.event().await;
            if wanted(&event) {
                return event;
            }
        }
    }

    pub(crate) async fn end_of(&mut self, run: &RunName) -> Ended {
        while !self.ended.contains_key(run) {
            self.event().await;
        }
        self.ended[run].clone()
    }

    pub(crate) async fn started(&mut self, wanted: &RunName) {
        self.until(|event| {
            if let RuntimeEvent::Ended { run, ended } = event {
                assert_ne!(run, wanted, "it never began: {ended:?}");
            }
            matches!(event, RuntimeEvent::Started { run, .. } if run == wanted)
        })
        .await;
    }
}

/// The current values of these cgroups' writable files, except resettable counters.
pub(crate) fn settings_in<'a>(groups: impl Iterator<Item = &'a Path>) -> BTreeMap<PathBuf, String> {
    let counts = [
        "usage", "failcnt", "peak", "pressure", "stat", "procs", "tasks", "threads",
    ];
    let mut found = BTreeMap::new();
    for directory in groups {
        for file in std::fs::read_dir(directory).expect("a control group") {
            let file = file.expect("readable");
            let (path, name) = (file.path(), file.file_name());
            let name = name.to_string_lossy();
            let mode = file.metadata().expect("there").permissions().mode();
            let is_setting = file.file_type().expect("known").is_file()
                && mode & 0o600 == 0o600
                && !counts.iter().any(|count| name.contains(count));
            // Some can be read only where the kernel has what they are for.
            if is_setting && let Ok(text) = std::fs::read_to_string(&path) {
                found.insert(path, text);
            }
        }
    }
    found
}

/// The content of a log.
pub(crate) fn written(log: &Path) -> String {
    let mut reader = LogReader::open(log, Begin::default()).expect("readable");
    let mut bytes = Vec::new();
    loop {
        let lines = reader.read().expect("readable");
        if lines.is_empty() {
            return String::from_utf8_lossy(&bytes).into_owned();
        }
        lines.iter().for_each(|line| bytes.extend(line.bytes()));
    }
}

/// Waits for a condition, up to `timeout`.
pub(crate) async fn wait_within(timeout: Duration, what: &str, condition: impl Fn() -> bool) {
    eventually(timeout, what, || async { condition().then_some(()) }).await;
}

//! Tracks the runs that cannot be killed or whose start hangs. They make the node unhealthy,
//! unless their user is at fault.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::health::{Health, Source};
use super::telemetry;
use crate::core::{Event, RunKey};
use crate::runtime::StuckProcess;

/// The most runs in the node's problem, and processes in a run's message.
const MAX_NAMED: usize = 3;

/// Statuses are repeated for frameworks that have restarted since.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Report {
    message: String,
    starting: bool,
    is_user_fault: bool,
    sent: Instant,
}

impl Report {
    fn send(&mut self, key: &RunKey) -> Event {
        self.sent = Instant::now();
        Event::Stuck {
            key: key.clone(),
            message: self.message.clone(),
            starting: self.starting,
        }
    }
}

#[derive(Debug)]
pub(super) struct StuckRuns {
    reports: BTreeMap<RunKey, Report>,
    health: Arc<Health>,
}

impl StuckRuns {
    pub(super) fn new(health: Arc<Health>) -> Self {
        Self {
            reports: BTreeMap::new(),
            health,
        }
    }

    /// Records a runtime's report, and returns the event for the core.
    pub(super) fn insert(
        &mut self,
        key: RunKey,
        processes: &[StuckProcess],
        total: u32,
        step: Option<&str>,
        is_user_fault: bool,
    ) -> Event {
        let mut message = describe(processes, total, step);
        if is_user_fault {
            message += "; a FUSE mount of its user is not responding";
        }
        if self
            .reports
            .get(&key)
            .is_none_or(|it| it.message != message)
        {
            telemetry::task_span(&key).in_scope(|| tracing::warn!("task is stuck: {message}"));
        }
        let mut report = Report {
            message,
            starting: step.is_some(),
            is_user_fault,
            sent: Instant::now(),
        };
        let event = report.send(&key);
        self.reports.insert(key, report);
        self.publish();
        event
    }

    pub(super) fn remove(&mut self, key: &RunKey) {
        if self.reports.remove(key).is_some() {
            self.publish();
        }
    }

    /// The events that are due again.
    pub(super) fn repeat(&mut self) -> impl Iterator<Item = Event> {
        self.reports
            .iter_mut()
            .filter(|(_, report)| report.sent.elapsed() >= REPEAT_INTERVAL)
            .map(|(key, report)| report.send(key))
    }

    fn publish(&self) {
        let faults = self.reports.iter().filter(|(_, it)| !it.is_user_fault);
        let count = faults.clone().count();
        let runs = faults.map(|(key, it)| format!("task {} is stuck: {}", key.run, it.message));
        self.health.set(
            Source::Stuck,
            (count > 0).then(|| abridge(runs, count, "; ")),
        );
        telemetry::set_stuck_tasks(self.reports.len());
    }
}

fn abridge(items: impl Iterator<Item = String>, total: usize, separator: &str) -> String {
    let mut named: Vec<String> = items.take(MAX_NAMED).collect();
    if total > named.len() {
        named.push(format!("{} more", total - named.len()));
    }
    named.join(separator)
}

fn describe(processes: &[StuckProcess], total: u32, step: Option<&str>) -> String {
    let named = processes.iter().map(|it| {
        let wait = match it.wait_channel.as_str() {
            "" => String::new(),
            channel => format!(", waiting in {channel}"),
        };
        format!(
            "{} (pid {}, state {}{wait})",
            it.command.escape_debug(),
            it.pid,
            it.state
        )
    });
    let named = abridge(named, total as usize, ", ");
    match step {
        Some(step) if total == 0 => format!("its start hangs while {step}"),
        Some(step) => format!("its start hangs while {step}: {named}"),
        None if total > 0 => format!("{named} survived SIGKILL"),
        None => {
            "the agent cannot remove the task's files or cgroup; check the node's disk".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task_dir::test_key;

    #[test]
    fn user_fault_spares_node() {
        let health: Arc<Health> = Arc::default();
        let mut runs = StuckRuns::new(Arc::clone(&health));
        for is_user_fault in [false, true] {
            let event = runs.insert(test_key(), &[], 1, None, is_user_fault);
            assert!(matches!(event, Event::Stuck { .. }));
            assert_eq!(health.get(Source::Stuck).is_none(), is_user_fault);
        }
    }
}

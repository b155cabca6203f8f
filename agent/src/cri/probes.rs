//! Runs startup, liveness and readiness probes, each in its own task.
//!
//! Only changes are reported. The result recorded by a previous agent process holds until a probe's
//! threshold overturns it, so an agent restart changes no result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_model::container::{Probe, Probes};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::actions::{Outcome, Target};
use crate::runtime::records::now_ms;

/// Which probe of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Startup,
    Liveness,
    Readiness,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Startup => "startup",
            Self::Liveness => "liveness",
            Self::Readiness => "readiness",
        }
    }
}

/// A result that has changed.
#[derive(Clone, Debug)]
pub(super) struct ProbeResult {
    /// The container's name.
    pub(super) name: String,
    /// The container's id, which identifies the attempt.
    pub(super) id: String,
    pub(super) kind: Kind,
    /// Why the probe failed; `None` if it passed.
    pub(super) fault: Option<String>,
}

/// The latest unread result of each of a run's probes.
#[derive(Debug, Default)]
struct ProbeResults {
    found: Mutex<BTreeMap<(String, Kind), ProbeResult>>,
    changed: Notify,
}

impl ProbeResults {
    fn publish(&self, result: ProbeResult) {
        self.found
            .lock()
            .insert((result.name.clone(), result.kind), result);
        self.changed.notify_one();
    }
}

/// Runs the probes of one run's containers. Dropping it stops them.
#[derive(Debug, Default)]
pub(super) struct Prober {
    /// By container name: the id of the probed attempt, and its probe tasks.
    tasks: BTreeMap<String, (String, JoinSet<()>)>,
    results: Arc<ProbeResults>,
}

/// A container's state when its probes start.
#[derive(Clone, Debug)]
pub(super) struct ProbeStart {
    pub(super) name: String,
    /// Unix milliseconds.
    pub(super) at_ms: u64,
    /// Its startup probe has passed, or it has none.
    pub(super) is_started: bool,
    pub(super) is_ready: bool,
}

impl Prober {
    /// Starts the startup probe or, once that has passed, the other two.
    pub(super) fn start(&mut self, probes: &Probes, initial: &ProbeStart, target: &Target) {
        let all = [
            (Kind::Startup, &probes.startup, !initial.is_started, false),
            (Kind::Liveness, &probes.liveness, initial.is_started, true),
            (
                Kind::Readiness,
                &probes.readiness,
                initial.is_started,
                initial.is_ready,
            ),
        ];
        let mut tasks = JoinSet::new();
        for (kind, probe, is_due, known) in all {
            if let Some(probe) = probe.as_ref().filter(|_| is_due) {
                let (probe, findings) = (probe.clone(), Arc::clone(&self.results));
                let (initial, target) = (initial.clone(), target.clone());
                tasks.spawn(async move {
                    Box::pin(run_probe(
                        kind,
                        &probe,
                        (&initial, known),
                        &target,
                        &findings,
                    ))
                    .await;
                });
            }
        }
        if tasks.is_empty() {
            self.stop(&initial.name);
        } else {
            let id = target.container.clone();
            self.tasks.insert(initial.name.clone(), (id, tasks));
        }
    }

    pub(super) fn stop(&mut self, name: &str) {
        self.tasks.remove(name);
    }

    pub(super) fn take_results(&self) -> Vec<ProbeResult> {
        std::mem::take(&mut *self.results.found.lock())
            .into_values()
            .collect()
    }

    /// Whether a result is of an attempt that is still probed.
    pub(super) fn is_current(&self, result: &ProbeResult) -> bool {
        let probed = self.tasks.get(&result.name);
        probed.is_some_and(|(id, _)| *id == result.id)
    }

    /// Waits for a result. One that arrived earlier is not missed.
    pub(super) async fn changed(&self) {
        self.results.changed.notified().await;
    }
}

async fn run_probe(
    kind: Kind,
    probe: &Probe,
    (initial, known): (&ProbeStart, bool),
    target: &Target,
    findings: &ProbeResults,
) {
    let since = now_ms().saturating_sub(initial.at_ms);
    sleep(Duration::from_millis(probe.delay.0.saturating_sub(since))).await;
    let mut row = Threshold::new(probe, known);
    loop {
        let outcome = target.act(&probe.action, probe.timeout.into()).await;
        let fault = match outcome {
            Outcome::Good => None,
            Outcome::Bad(why) => Some(why),
            Outcome::Unknown => {
                sleep(probe.period.into()).await;
                continue;
            }
        };
        let is_good = fault.is_none();
        // A startup probe begins as failed, so report when it reaches the failure threshold.
        let has_changed = row.add(is_good) || (kind == Kind::Startup && row.has_failed());
        if has_changed {
            findings.publish(ProbeResult {
                name: initial.name.clone(),
                id: target.container.clone(),
                kind,
                fault,
            });
            // A startup result or a failed liveness probe is final.
            if kind == Kind::Startup || (kind == Kind::Liveness && !is_good) {
                return;
            }
        }
        sleep(probe.period.into()).await;
    }
}

/// Applies the success and failure thresholds to consecutive results.
#[derive(Clone, Copy, Debug)]
struct Threshold {
    holds: bool,
    last: bool,
    count: u32,
    successes: u32,
    failures: u32,
}

impl Threshold {
    fn new(probe: &Probe, holds: bool) -> Self {
        Self {
            holds,
            last: holds,
            count: 0,
            successes: probe.successes,
            failures: probe.failures,
        }
    }

    /// Adds a result; returns whether the effective result changed.
    fn add(&mut self, is_good: bool) -> bool {
        self.count = if is_good == self.last {
            self.count.saturating_add(1)
        } else {
            1
        };
        self.last = is_good;
        let wanted = if is_good {
            self.successes
        } else {
            self.failures
        };
        let changes = is_good != self.holds && self.count >= wanted;
        if changes {
            self.holds = is_good;
        }
        changes
    }

    fn has_failed(&self) -> bool {
        !self.last && self.count >= self.failures
    }
}

#[cfg(test)]
mod tests {
    use mete_model::container::Action;

    use super::*;

    #[test]
    fn threshold_counts_consecutive_results() {
        let probe = Probe {
            successes: 2,
            failures: 3,
            ..Probe::new(Action::Exec(vec!["true".to_owned()]))
        };
        let mut row = Threshold::new(&probe, true);
        let changes: Vec<bool> = [false, false, true, false, false, false, false, true, true]
            .into_iter()
            .map(|is_good| row.add(is_good))
            .collect();
        let wanted = [false, false, false, false, false, true, false, false, true];
        assert_eq!(changes, wanted);

        let mut start = Threshold::new(&probe, false);
        let changes = [false, false, false].map(|is_good| {
            assert!(!start.add(is_good), "it has not been good yet");
            start.has_failed()
        });
        assert_eq!(changes, [false, false, true]);
    }
}

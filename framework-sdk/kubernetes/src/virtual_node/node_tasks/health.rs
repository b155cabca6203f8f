//! Derives a Node's conditions from its agent's health reports, with the kubelet's thresholds.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, NodeCondition};
use mete_sdk::node::NodeClient;
use mete_sdk::node::groups::NodeHealth;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// A node stays Ready for this long without its container runtime, which may only be restarting.
const RUNTIME_GRACE: Duration = Duration::from_secs(30);

/// An agent reports about every ten seconds.
const REPORT_TIMEOUT: Duration = Duration::from_secs(40);

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// An agent's last report. An agent that is too old to report counts as healthy.
#[derive(Debug, Default)]
pub(crate) struct Health {
    report: NodeHealth,
    is_connected: bool,
    runtime_down_since: Option<Instant>,
}

/// A node condition without its times.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    kind: &'static str,
    status: &'static str,
    reason: &'static str,
    message: String,
}

impl Health {
    /// Keeps `health` up to date, forever.
    pub(crate) async fn follow(agent: NodeClient, health: watch::Sender<Self>) {
        loop {
            if let Ok(Ok(mut reports)) = timeout(REPORT_TIMEOUT, agent.health()).await {
                while let Ok(Ok(Some(report))) = timeout(REPORT_TIMEOUT, reports.message()).await {
                    health.send_modify(|it| it.record(report));
                }
            }
            health.send_modify(|it| it.is_connected = false);
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn record(&mut self, mut report: NodeHealth) {
        let since = self.runtime_down_since.unwrap_or_else(Instant::now);
        self.runtime_down_since = (!report.runtime_problem.is_empty()).then_some(since);
        if self.runtime_down_since.is_some() && since.elapsed() < RUNTIME_GRACE {
            report.runtime_problem.clear();
            report
                .network_problem
                .clone_from(&self.report.network_problem);
        }
        (self.report, self.is_connected) = (report, true);
    }

    /// Whether the agent is alive with a full disk. The masters leave it out of their view then.
    pub(crate) fn reports_disk_pressure(&self) -> bool {
        self.is_connected && !self.report.disk_problem.is_empty()
    }

    /// `NetworkUnavailable` is not among them, because network plugins set it.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let report = &self.report;
        let unready = if report.runtime_problem.is_empty() {
            &report.network_problem
        } else {
            &report.runtime_problem
        };
        let all = [
            (
                "Ready",
                unready.as_str(),
                "AgentNotReady",
                "the agent is ready",
            ),
            (
                "MemoryPressure",
                &report.memory_problem,
                "AgentHasInsufficientMemory",
                "memory is available",
            ),
            (
                "DiskPressure",
                &report.disk_problem,
                "AgentHasDiskPressure",
                "disk space is available",
            ),
            ("PIDPressure", "", "", "each pod has its own PID limit"),
        ];
        let all = all.map(|(kind, problem, reason, healthy)| {
            let status = if problem.is_empty() == (kind == "Ready") {
                "True"
            } else {
                "False"
            };
            let (reason, message) = if problem.is_empty() {
                ("AgentReady", healthy)
            } else {
                (reason, problem)
            };
            Condition {
                kind,
                status,
                reason,
                message: message.to_owned(),
            }
        });
        all.into()
    }
}

impl Condition {
    /// The Node's condition of the same type and status.
    pub(crate) fn in_node<'a>(&self, node: &'a Node) -> Option<&'a NodeCondition> {
        let mut all = node.status.as_ref()?.conditions.iter().flatten();
        all.find(|it| it.type_ == self.kind && it.status == self.status)
    }

    pub(crate) fn to_json(&self, observed: Option<&Node>, now: &str) -> Value {
        let since = observed.and_then(|node| self.in_node(node)?.last_transition_time.as_ref());
        json!({
            "type": self.kind, "status": self.status, "reason": self.reason,
            "message": self.message, "lastHeartbeatTime": now,
            "lastTransitionTime": since.map_or(json!(now), |since| json!(since)),
        })
    }
}

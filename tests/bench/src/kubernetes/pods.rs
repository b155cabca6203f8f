//! Creates pods on one node and times their binding and start, as the API server reports them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_local_kubernetes::containers::IMAGE;
use mete_local_kubernetes::control::ControlPlane;
use mete_model::Code;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::time::timeout;
use uuid::Uuid;

use super::mete_node::MeteNode;
use crate::float;

/// Timeout for all pods of a load to run, or to be deleted.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The columns of the watch: name, node and phase.
const COLUMNS: &str = "custom-columns=N:.metadata.name,S:.spec.nodeName,P:.status.phase";

/// Pods that are created at once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load<'a> {
    /// The node that they must run on.
    pub(super) node: &'a str,
    pub(super) scheduler: &'a str,
    pub(super) count: u32,
    /// If set, each pod must have a grant there.
    pub(super) mete: Option<&'a MeteNode>,
}

/// The result of one load.
#[derive(Clone, Debug)]
pub(super) struct Measured {
    /// Milliseconds from a pod's binding to its running.
    pub(super) starts: Vec<f64>,
    /// Pods a second.
    pub(super) rate: f64,
}

/// When a pod was first seen created, bound and running.
#[derive(Clone, Copy, Debug)]
struct PodTimes {
    created: Instant,
    bound: Option<Instant>,
    started: Option<Instant>,
}

impl Load<'_> {
    /// Creates the pods, waits until they run, and deletes them.
    ///
    /// # Errors
    /// Some do not run in time, or the API server refuses them.
    pub(super) async fn measure(self, plane: &ControlPlane) -> Outcome<Measured> {
        let load_id = Uuid::new_v4().simple().to_string();
        let label = format!("load={load_id}");
        let watch = ["get", "pods", "--watch", "--no-headers", "-l", &label];
        let mut watch = plane.command(&[&watch[..], &["-o", COLUMNS]].concat());
        let watch = watch.spawn();
        let mut watch =
            watch.map_err(|error| CliError::new(Code::ExecFailed, error.to_string()))?;
        let (create, pods) = (["create", "-f", "-"], self.pods(&load_id).to_string());
        let (watched, created) = tokio::join!(
            timeout(TIMEOUT, self.watch(&mut watch)),
            plane.kubectl_with_input(&create, &pods)
        );
        created?;
        let measured = watched.unwrap_or_else(|_late| {
            let message = format!(
                "{} pods on {} did not start within {} s",
                self.count,
                self.node,
                TIMEOUT.as_secs()
            );
            Err(CliError::new(Code::TimedOut, message))
        });
        let _gone = watch.kill().await;
        if let (Some(mete), Ok(_)) = (self.mete, &measured) {
            for number in 0..self.count {
                mete.check_grant(&format!("{load_id}-{number}")).await?;
            }
        }
        let limit = format!("--timeout={}s", TIMEOUT.as_secs());
        let delete = ["delete", "pods", "-l", &label, "--wait", &limit];
        plane.kubectl(&delete).await?;
        measured
    }

    async fn watch(self, watch: &mut Child) -> Outcome<Measured> {
        let ended = || CliError::new(Code::ExecFailed, "the watch of pods has ended");
        let lines = watch.stdout.take().ok_or_else(ended)?;
        let mut lines = BufReader::new(lines).lines();
        let mut all: BTreeMap<String, PodTimes> = BTreeMap::new();
        let mut running = 0;
        while running < self.count {
            let line = lines.next_line().await.ok().flatten().ok_or_else(ended)?;
            let now = Instant::now();
            let mut words = line.split_whitespace();
            let (Some(name), Some(node), Some(phase)) = (words.next(), words.next(), words.next())
            else {
                continue;
            };
            let times = all.entry(name.to_owned()).or_insert(PodTimes {
                created: now,
                bound: None,
                started: None,
            });
            if node != "<none>" {
                times.bound.get_or_insert(now);
            }
            match phase {
                "Running" if times.started.is_none() => {
                    times.started = Some(now);
                    running += 1;
                }
                "Failed" | "Succeeded" => {
                    let message = format!("benchmark pod {name} ended unexpectedly: {phase}");
                    return Err(CliError::new(Code::ExecFailed, message));
                }
                _ => {}
            }
        }
        let starts = all.values().filter_map(|times| {
            let took = times.started?.duration_since(times.bound?);
            Some(took.as_secs_f64() * 1000.0)
        });
        let first = all.values().map(|times| times.created).min();
        let last = all.values().filter_map(|times| times.started).max();
        let took = first
            .zip(last)
            .map(|(first, last)| last.duration_since(first));
        let took = took.unwrap_or_default().as_secs_f64();
        Ok(Measured {
            starts: starts.collect(),
            rate: float(self.count.into()) / took.max(f64::MIN_POSITIVE),
        })
    }

    fn pods(self, load_id: &str) -> Value {
        list_of(load_id, 0..self.count, |pod| {
            pod["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": self.node });
            pod["spec"]["schedulerName"] = self.scheduler.into();
        })
    }
}

/// A list of small pods labelled with `load_id`. `customize` may modify each.
pub(super) fn list_of(load_id: &str, numbers: Range<u32>, customize: impl Fn(&mut Value)) -> Value {
    let pods = numbers.map(|number| {
        let mut pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": format!("{load_id}-{number}"), "labels": { "load": load_id } },
            "spec": {
                "terminationGracePeriodSeconds": 1,
                "containers": [{
                    "name": "main", "image": IMAGE, "command": ["sleep", "1000"],
                    "resources": { "requests": { "cpu": "10m", "memory": "8Mi" } },
                }],
            },
        });
        customize(&mut pod);
        pod
    });
    let pods: Vec<Value> = pods.collect();
    json!({ "apiVersion": "v1", "kind": "List", "items": pods })
}

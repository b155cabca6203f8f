//! `mete bench kubernetes --fake-nodes`: measures what mete's extender costs the kube-scheduler on
//! a large cluster, and whether every node's lease is renewed in time.
//!
//! The control plane, the master and the framework are real; the agents are simulated. Pods come in
//! batches. Each batch is created before a scheduler starts, so the time from the first binding to
//! the last measures the scheduler alone. Batches with and without the extender alternate on the
//! same nodes. A batch ends when each of its pods has a grant and a status, so no work spills into
//! the next.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mete_agent::fake;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_local_kubernetes::control::ControlPlane;
use mete_local_kubernetes::process::LoggedProcess;
use mete_local_kubernetes::programs::Programs;
use mete_local_kubernetes::{ScratchDir, free_port};
use mete_model::task::FakeTask;
use mete_model::{Code, Inventory, container};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout_at;
use uuid::Uuid;

use super::Kubernetes;
use super::mete_node::framework;
use super::pods::list_of;
use crate::masters::{Fakes, Masters};
use crate::{float, note, percentile, resident_mib_of, usage};

/// A scheduler without an extender sends all its bindings at once. With many more than these, a
/// small API server times out on all of them and never recovers.
const PODS_PER_BATCH: u32 = 1_000;

/// The maximum number of pods in a round.
const MAX_PODS: u32 = 50_000;

/// Timeout for all nodes to be ready, and for all pods of a batch to be bound and granted.
const TIMEOUT: Duration = Duration::from_secs(1_800);

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const PODS_PER_CALL: u32 = 250;

/// Start delay of the simulated agents. No pod reaches `Running`, since that work is not the
/// scheduler's.
const NEVER: Duration = Duration::from_hours(24);

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, a prerequisite is missing, or a component failed or timed out.
pub(super) async fn run(nodes: u32, size: &Kubernetes) -> Outcome<Figures> {
    if !(1..=MAX_PODS).contains(&size.pods) || !(1..=100).contains(&size.rounds) {
        let message =
            format!("--pods must be between 1 and {MAX_PODS}, and --rounds between 1 and 100");
        return Err(usage(message));
    }
    let programs = Programs::find(&[])?;
    let home = ScratchDir::make()?;
    Box::pin(measure(programs, home.path(), (nodes, size))).await
}

/// A simulated node that advertises a container runtime.
fn node(number: u32) -> Inventory {
    let mut inventory = fake::simulated_node(number);
    let runtime = (container::RUNTIME.to_owned(), "imagined".to_owned());
    inventory.labels.extend([runtime]);
    inventory
}

async fn measure(
    programs: Programs,
    home: &Path,
    (nodes, size): (u32, &Kubernetes),
) -> Outcome<Figures> {
    let plane = ControlPlane::start(programs, &home.join("plane")).await?;
    let masters = Masters::with_role(home, 1, "kubernetes").await?;
    let _fakes = Fakes::start_with(&masters, nodes, (NEVER, FakeTask::default()), node).await?;
    let extender = format!("127.0.0.1:{}", free_port()?);
    let begun = Instant::now();
    let framework = framework(&plane, &masters, home, &extender, &[])?;
    let mut testbed = Testbed {
        plane: &plane,

        framework,
        extender: &extender,
    };
    testbed.wait_for_nodes(nodes).await?;
    let ready = begun.elapsed();

    let mut leases = Leases::default();
    let (mut extended, mut plain) = (Vec::new(), Vec::new());
    {
        let rounds = async {
            for _ in 0..size.rounds {
                let [with, without] = testbed.rates(size.pods).await?;
                extended.push(with);
                plain.push(without);
            }
            Outcome::Ok(())
        };
        tokio::select! {
            done = rounds => done?,
            Err(failed) = leases.watch(&plane) => return Err(failed),
        }
    }
    let [rate, plain_rate] = [&mut extended, &mut plain].map(|rates| percentile(rates, 50));
    let mut figures = Figures::default();
    figures.put("fake_nodes", nodes);
    figures.put("pods", size.pods);
    figures.put("pods_per_s", decimal(rate));
    figures.put("plain_pods_per_s", decimal(plain_rate));
    figures.put("rate_ratio", decimal(rate / plain_rate));
    figures.put(
        "late_leases",
        nodes.saturating_sub(leases.on_time(Timestamp::now().as_second())),
    );
    figures.put("nodes_ready_s", decimal(ready.as_secs_f64()));
    figures.put("rss_mib", resident_mib_of(testbed.framework.pid()));
    figures.put("rounds", size.rounds);
    Ok(figures)
}

struct Testbed<'a> {
    plane: &'a ControlPlane,

    framework: LoggedProcess,
    extender: &'a str,
}

impl Testbed<'_> {
    /// Polls until `condition` is true.
    async fn until(
        &mut self,
        what: &str,
        condition: impl AsyncFn(&Self) -> Outcome<bool>,
    ) -> Outcome {
        let begun = Instant::now();
        while !condition(self).await? {
            self.framework.check()?;
            if begun.elapsed() > TIMEOUT {
                let message = format!("timed out after {} s waiting for {what}", TIMEOUT.as_secs());
                return Err(self
                    .framework
                    .with_log(CliError::new(Code::TimedOut, message)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn wait_for_nodes(&mut self, count: u32) -> Outcome {
        let all = usize::try_from(count).unwrap_or(usize::MAX);
        let are_ready = async |testbed: &Self| {
            // A new node has a taint, which a controller removes once the node is ready.
            let taints = ["get", "nodes", "-o", "custom-columns=T:.spec.taints"];
            let list = testbed.plane.kubectl(&taints).await?;
            let ready = list.lines().filter(|line| line.trim() == "<none>");
            Ok(ready.count() >= all)
        };
        self.until("all nodes to be ready", are_ready).await
    }

    /// Pods bound per second, with and without the extender.
    async fn rates(&mut self, count: u32) -> Outcome<[f64; 2]> {
        let (mut took, mut left) = ([Duration::ZERO; 2], count);
        while left > 0 {
            let batch = left.min(PODS_PER_BATCH);
            for (took, with_extender) in took.iter_mut().zip([true, false]) {
                *took += self.bind_batch(batch, with_extender).await?;
            }
            left -= batch;
            let (done, [with, without]) = (count - left, took);
            note(&format!(
                "{done} pods took {with:.1?} with the extender and {without:.1?} without it"
            ));
        }
        Ok(took.map(|took| float(count.into()) / took.as_secs_f64().max(f64::MIN_POSITIVE)))
    }

    /// How long a scheduler takes to bind `count` pods.
    async fn bind_batch(&mut self, count: u32, with_extender: bool) -> Outcome<Duration> {
        let batch_id = Uuid::new_v4().simple().to_string();
        for from in (0..count).step_by(usize::try_from(PODS_PER_CALL).unwrap_or(1)) {
            let to = count.min(from.saturating_add(PODS_PER_CALL));
            let pods = list_of(&batch_id, from..to, |_| {}).to_string();
            self.plane
                .kubectl_with_input(&["create", "-f", "-"], &pods)
                .await?;
        }
        let mut pods = PodBatch::new(self.plane, &batch_id, count);
        // Finish the watch's initial list before the first pod is bound.
        pods.until_all(Step::Made).await?;
        let scheduler = self
            .plane
            .scheduler(with_extender.then_some(self.extender))?;
        let took = pods
            .until_all(Step::Bound)
            .await
            .map_err(|it| scheduler.with_log(it))?;
        drop(scheduler);
        pods.until_all(Step::Taken)
            .await
            .map_err(|it| self.framework.with_log(it))?;
        Ok(took)
    }
}

/// A pod's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Made,
    Bound,
    /// Its status shows that it has a grant.
    Taken,
}

/// The progress of one batch of pods, from a watch.
struct PodBatch<'a> {
    plane: &'a ControlPlane,
    label: String,
    count: usize,
    watch: Option<Watch>,
    reached: BTreeMap<Step, BTreeSet<String>>,
}

impl<'a> PodBatch<'a> {
    fn new(plane: &'a ControlPlane, batch_id: &str, count: u32) -> Self {
        Self {
            plane,
            label: format!("load={batch_id}"),
            count: usize::try_from(count).unwrap_or(usize::MAX),
            watch: None,
            reached: BTreeMap::new(),
        }
    }

    /// Waits until all pods reach `step`. Returns the time from the first to the last.
    async fn until_all(&mut self, step: Step) -> Outcome<Duration> {
        let (until, mut first) = (Instant::now() + TIMEOUT, None);
        while self.reached.get(&step).map_or(0, BTreeSet::len) < self.count {
            timeout_at(until.into(), self.observe())
                .await
                .map_err(|_late| {
                    let message = format!("some pods are not {step:?} after {TIMEOUT:?}");
                    CliError::new(Code::TimedOut, message)
                })??;
            if self.reached.contains_key(&step) {
                first.get_or_insert_with(Instant::now);
            }
        }
        Ok(first.map(|first| first.elapsed()).unwrap_or_default())
    }

    async fn observe(&mut self) -> Outcome {
        // The API server closes the watch of a slow reader; a new watch starts with the current
        // state.
        if let Some(watch) = &mut self.watch
            && let Some(line) = watch.next().await
        {
            let name = line.split_whitespace().next().unwrap_or_default();
            let steps = line
                .split_whitespace()
                .zip([Step::Made, Step::Bound, Step::Taken]);
            for (_, step) in steps.filter(|(word, _)| *word != "<none>") {
                self.reached
                    .entry(step)
                    .or_default()
                    .insert(name.to_owned());
            }
        } else {
            let columns = "N:.metadata.name,B:.spec.nodeName,T:.status.startTime";
            self.watch = Some(watch(self.plane, &["pods", "-l", &self.label], columns)?);
        }
        Ok(())
    }
}

/// The leases of all nodes, as a watching controller sees them.
#[derive(Default)]
struct Leases {
    /// When each expires, in Unix seconds.
    until: BTreeMap<String, i64>,
    /// Leases that expired before their renewal was seen.
    late: BTreeSet<String>,
}

impl Leases {
    /// Uses one connection, because an overloaded API server accepts no new ones. An unseen renewal
    /// counts as late.
    async fn watch(&mut self, plane: &ControlPlane) -> Outcome<!> {
        let columns = "N:.metadata.name,R:.spec.renewTime,D:.spec.leaseDurationSeconds";
        loop {
            let mut watch = watch(plane, &["leases", "-n", "kube-node-lease"], columns)?;
            while let Some(line) = watch.next().await {
                self.observe(&line, Timestamp::now().as_second());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn observe(&mut self, line: &str, now: i64) -> Option<()> {
        let mut words = line.split_whitespace();
        let (name, renewed) = (words.next()?, words.next()?.parse::<Timestamp>().ok()?);
        let until = renewed
            .as_second()
            .saturating_add(words.next()?.parse().ok()?);
        if self.until.insert(name.to_owned(), until)? < now {
            self.late.insert(name.to_owned());
        }
        Some(())
    }

    /// The number of leases that have never expired.
    fn on_time(&self, now: i64) -> u32 {
        let on_time = self
            .until
            .iter()
            .filter(|(name, until)| **until >= now && !self.late.contains(*name));
        u32::try_from(on_time.count()).unwrap_or(u32::MAX)
    }
}

/// A kubectl that watches until this is dropped.
struct Watch {
    lines: Option<Lines<BufReader<ChildStdout>>>,
    _process: Child,
}

impl Watch {
    async fn next(&mut self) -> Option<String> {
        self.lines.as_mut()?.next_line().await.ok()?
    }
}

/// Starts a watch that prints these columns of each object, and again on every change.
fn watch(plane: &ControlPlane, what: &[&str], columns: &str) -> Outcome<Watch> {
    let columns = format!("custom-columns={columns}");
    // A paginated list cannot be watched.
    let watch = [
        "get",
        "--watch",
        "--no-headers",
        "--chunk-size=0",
        "-o",
        &columns,
    ];
    let watch = plane.command(&[&watch[..], what].concat()).spawn();
    let mut process = watch.map_err(|error| CliError::new(Code::ExecFailed, error.to_string()))?;
    Ok(Watch {
        lines: process.stdout.take().map(|it| BufReader::new(it).lines()),
        _process: process,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_leases_count_as_late() {
        let mut leases = Leases::default();
        for (name, second) in [
            ("kept", 0),
            ("late", 0),
            ("silent", 0),
            ("kept", 30),
            ("late", 41),
        ] {
            leases.observe(&format!("{name} 1970-01-01T00:00:{second:02}Z 40"), second);
        }
        assert_eq!(leases.on_time(50), 1);
    }
}

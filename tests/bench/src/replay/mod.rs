//! `mete bench replay`: replays the trace of a real GPU cluster in virtual time through the real
//! master, allocator and SDK, and checks the state's invariants after every step.
//!
//! - `fill` submits all pods in file order and ends none. It compares the final allocation and
//!   fragmentation with first fit and best fit.
//! - `live` starts and ends pods on a sample of the nodes, with time compressed.

mod baseline;
mod framework;
mod trace;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::{Code, Span};
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, Kind, ListRequest, Object};
use mete_proto::types::v1::Resources;
use mete_testing::TestBroker;
use tonic::transport::Channel;

use self::baseline::{FreeCapacity, Policy, baseline_results, fragmentation};
use self::framework::ReplayFramework;
use self::trace::{Node, Pod};
use super::{float, rate};

/// Pods declared together in `fill`: one step.
const STEP: usize = 16;

/// Default number of GPUs in the sample for `live`.
const SAMPLE: u32 = 80;

/// In `live`, the seconds of the trace per millisecond of virtual time.
const SECONDS_PER_MS: u64 = 10;

/// In `live` no gap between two pods is longer than this.
const MAX_GAP: Duration = Duration::from_secs(5);

/// Maximum number of polls for the cluster to settle, each 10 ms of virtual time.
const MAX_POLLS: u32 = 3_000;

/// How a replay submits tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReplayMode {
    /// Submit all tasks in file order and never end them
    Fill,
    /// Replay arrivals and departures on a sample of the nodes
    Live,
}

/// `bench replay`.
#[derive(Clone, Debug, Args)]
pub struct Replay {
    /// CSV file of nodes, with the columns sn, cpu_milli, memory_mib, gpu and optionally model
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub nodes: PathBuf,
    /// CSV file of tasks, with the columns name, cpu_milli, memory_mib, num_gpu and optionally
    /// gpu_milli, gpu_spec (models joined by |), qos, creation_time and deletion_time
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub pods: PathBuf,
    /// How tasks are submitted
    #[arg(long, value_name = "MODE", value_enum, default_value_t = ReplayMode::Fill)]
    pub mode: ReplayMode,
    /// Size of the node sample in GPUs, for --mode live
    #[arg(long, value_name = "N")]
    pub sample: Option<u32>,
    /// Random seed for the node sample
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// Runs a replay on a thread and a clock of its own.
///
/// # Errors
/// A file cannot be read, or a check failed.
pub fn run(flags: &Replay) -> Outcome<Figures> {
    let flags = flags.clone();
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .map_err(|error| internal(format!("cannot start a runtime: {error}")))?;
        runtime.block_on(replay(&flags))
    });
    thread
        .join()
        .unwrap_or_else(|_panic| Err(internal("the replay panicked")))
}

fn internal(what: impl Into<String>) -> CliError {
    CliError::new(Code::Internal, what)
}

async fn replay(flags: &Replay) -> Outcome<Figures> {
    let mut nodes = trace::nodes(&flags.nodes)?;
    let mut pods = trace::pods(&flags.pods, flags.mode == ReplayMode::Live)?;
    if flags.mode == ReplayMode::Live {
        nodes = trace::sample(nodes, flags.sample.unwrap_or(SAMPLE), flags.seed);
        pods.sort_by_key(|pod| pod.created);
    }
    let began = Instant::now();
    let mut builder = TestBroker::builder().seed(flags.seed);
    for node in &nodes {
        builder = builder.node(&node.name, |built| node.describe(built));
    }
    let broker = builder.start().await;
    make_roles(&broker).await?;
    let testbed = Testbed {
        frameworks: [
            ReplayFramework::join(&broker, "service").await?,
            ReplayFramework::join(&broker, "batch").await?,
        ],
        broker,
        steps: 0,
        violations: 0,
    };
    let startup = began.elapsed();
    let began = Instant::now();
    let testbed = match flags.mode {
        ReplayMode::Fill => fill(testbed, &pods).await?,
        ReplayMode::Live => live(testbed, &pods).await?,
    };
    let seconds = began.elapsed().as_secs_f64();
    figures(&testbed, flags, &nodes, &pods, (startup, seconds)).await
}

/// The cluster and its two frameworks.
struct Testbed {
    broker: TestBroker,
    frameworks: [ReplayFramework; 2],
    steps: u32,
    violations: usize,
}

impl Testbed {
    fn framework(&self, pod: &Pod) -> &ReplayFramework {
        if pod.best_effort {
            &self.frameworks[1]
        } else {
            &self.frameworks[0]
        }
    }

    /// Counts one step and checks the ledger.
    async fn check(&mut self) -> Outcome {
        self.steps += 1;
        let master = self
            .broker
            .master()
            .await
            .ok_or_else(|| internal("the master is not running"))?;
        let violations = mete_state::invariants::check(&master.state());
        for violation in violations.iter().take(3) {
            tracing::error!(
                ?violation,
                step = self.steps,
                "a state invariant is violated"
            );
        }
        self.violations += violations.len();
        Ok(())
    }

    fn placed(&self) -> usize {
        self.frameworks.iter().map(ReplayFramework::placed).sum()
    }

    /// Waits until every placed task runs and no more are placed.
    async fn settle(&self) -> Outcome {
        let mut last = (usize::MAX, usize::MAX);
        let mut stable_polls = 0;
        for _ in 0..MAX_POLLS {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let running: usize = self.frameworks.iter().map(ReplayFramework::running).sum();
            let now = (self.placed(), running);
            stable_polls = if now == last && now.0 == now.1 {
                stable_polls + 1
            } else {
                0
            };
            if stable_polls >= 3 {
                return Ok(());
            }
            last = now;
        }
        Err(internal(format!(
            "the cluster did not settle: {} placed, {} running",
            last.0, last.1
        )))
    }
}

async fn make_roles(broker: &TestBroker) -> Outcome {
    let mut admin = admin(broker).await?;
    for path in ["service", "batch"] {
        let request = mete_proto::admin::v1::SetRoleRequest {
            path: path.to_owned(),
            weight_milli: None,
            dry_run: false,
        };
        admin.set_role(request).await?;
    }
    Ok(())
}

async fn admin(broker: &TestBroker) -> Outcome<AdminServiceClient<Channel>> {
    let channel = broker
        .channel()
        .await
        .map_err(|error| internal(format!("cannot reach the master: {error}")))?;
    Ok(AdminServiceClient::new(channel).max_decoding_message_size(4 << 20))
}

async fn fill(mut testbed: Testbed, pods: &[Pod]) -> Outcome<Testbed> {
    for step in pods.chunks(STEP) {
        for (best_effort, framework) in [(false, 0), (true, 1)] {
            let part: Vec<&Pod> = step
                .iter()
                .filter(|pod| pod.best_effort == best_effort)
                .collect();
            testbed.frameworks[framework].declare(&part, None).await?;
        }
        testbed.settle().await?;
        testbed.check().await?;
    }
    Ok(testbed)
}

async fn live(mut testbed: Testbed, pods: &[Pod]) -> Outcome<Testbed> {
    let mut last = pods.first().map_or(0, |pod| pod.created);
    for pod in pods {
        let gap = Duration::from_millis(pod.created.saturating_sub(last) / SECONDS_PER_MS);
        last = pod.created;
        if !gap.is_zero() {
            tokio::time::sleep(gap.min(MAX_GAP)).await;
            testbed.check().await?;
        }
        let runtime = Span((pod.ended.saturating_sub(pod.created) / SECONDS_PER_MS).max(1));
        testbed
            .framework(pod)
            .declare(&[pod], Some(runtime))
            .await?;
    }
    // Running tasks may have days of the trace left, so do not wait for them. Pending ones are
    // counted later.
    tokio::time::sleep(Duration::from_secs(30)).await;
    testbed.check().await?;
    Ok(testbed)
}

async fn all(broker: &TestBroker, kind: Kind) -> Outcome<Vec<Object>> {
    let mut admin = admin(broker).await?;
    let mut objects = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = ListRequest {
            kind: kind.into(),
            filter: Some(Filter::default()),
            page_token,
            page_size: 0,
            min_revision: 0,
            task_usage: false,
            local: false,
        };
        let page = admin.list(request).await?.into_inner();
        objects.extend(page.objects);
        if page.next_page_token.is_empty() {
            return Ok(objects);
        }
        page_token = page.next_page_token;
    }
}

/// The claims that are pending at the end: with a reason, without one, and by reason.
#[derive(Default)]
struct Waiting {
    with: u64,
    without: u64,
    by_reason: std::collections::BTreeMap<String, u64>,
}

async fn waiting(broker: &TestBroker) -> Outcome<Waiting> {
    let mut waiting = Waiting::default();
    for object in all(broker, Kind::Claim).await? {
        let Some(Row::Claim(row)) = object.object else {
            continue;
        };
        let status = row.status.unwrap_or_default();
        let count = status.claim.map_or(0, |claim| claim.count);
        if status.launched >= count {
            continue;
        }
        if row.reason.is_empty() {
            waiting.without += 1;
        } else {
            waiting.with += 1;
            *waiting.by_reason.entry(row.reason).or_default() += 1;
        }
    }
    Ok(waiting)
}

/// The cluster's CPUs, memory and GPUs.
#[derive(Default)]
struct Usage {
    granted: [u64; 3],
    total: [u64; 3],
    capacities: Vec<FreeCapacity>,
}

async fn usage(broker: &TestBroker) -> Outcome<Usage> {
    let mut usage = Usage::default();
    for object in all(broker, Kind::Node).await? {
        let Some(Row::Node(node)) = object.object else {
            continue;
        };
        let all = node.total.unwrap_or_default();
        let granted = node.granted.unwrap_or_default();
        for (sums, resources) in [(&mut usage.granted, &granted), (&mut usage.total, &all)] {
            let gpus = resources.devices.iter().map(|gpu| u64::from(gpu.milli));
            let amounts = [resources.cpu_milli, resources.memory_bytes, gpus.sum()];
            for (sum, amount) in sums.iter_mut().zip(amounts) {
                *sum = sum.saturating_add(amount);
            }
        }
        usage.capacities.push(free_capacity(&all, &granted));
    }
    Ok(usage)
}

async fn figures(
    testbed: &Testbed,
    flags: &Replay,
    nodes: &[Node],
    pods: &[Pod],
    (startup, seconds): (Duration, f64),
) -> Outcome<Figures> {
    let usage = usage(&testbed.broker).await?;
    let waiting = waiting(&testbed.broker).await?;
    let placed = testbed.placed();
    let mut figures = Figures::default();
    let is_fill = flags.mode == ReplayMode::Fill;
    figures.put("mode", if is_fill { "fill" } else { "live" });
    figures.put("nodes", nodes.len());
    figures.put("tasks", pods.len());
    figures.put("placed", placed);
    figures.put("waiting_with_reason", waiting.with);
    figures.put("waiting_without_reason", waiting.without);
    figures.put("waiting_by_reason", serde_json::json!(waiting.by_reason));
    figures.put("invariant_violations", testbed.violations);
    figures.put("steps_checked", testbed.steps);
    let rates = usage.granted.into_iter().zip(usage.total);
    for (name, (granted, total)) in ["cpu_rate", "memory_rate", "gpu_rate"]
        .into_iter()
        .zip(rates)
    {
        figures.put(name, rate(float(granted), float(total)));
    }
    if is_fill {
        figures.put("fragmentation", fragmentation(&usage.capacities, pods));
        let baselines = [
            ("first_fit", Policy::FirstFit),
            ("best_fit", Policy::BestFit),
        ];
        for (name, policy) in baselines {
            figures.put(
                name,
                baseline_results(nodes, pods, policy, usage.granted[2]),
            );
        }
    }
    figures.put(
        "launches_per_s",
        decimal(float(placed as u64) / seconds.max(f64::MIN_POSITIVE)),
    );
    figures.put("stood_ms", decimal(startup.as_secs_f64() * 1000.0));
    figures.put("wall_s", decimal(seconds));
    let accounted = placed as u64 + waiting.with + waiting.without;
    if testbed.violations > 0 || waiting.without > 0 || accounted != pods.len() as u64 {
        let text = format!(
            "{} violations, {} pods waiting without a reason, {accounted} of {} pods accounted for",
            testbed.violations,
            waiting.without,
            pods.len()
        );
        return Err(internal(format!("the replay failed its checks: {text}")));
    }
    Ok(figures)
}

fn free_capacity(all: &Resources, granted: &Resources) -> FreeCapacity {
    let gpus = all.devices.iter().map(|gpu| {
        let granted = granted.devices.iter().filter(|other| other.id == gpu.id);
        gpu.milli
            .saturating_sub(granted.map(|granted| granted.milli).sum())
    });
    let class = all.devices.first().map_or("", |gpu| gpu.class.as_str());
    FreeCapacity {
        cpu_milli: all.cpu_milli.saturating_sub(granted.cpu_milli),
        memory_bytes: all.memory_bytes.saturating_sub(granted.memory_bytes),
        gpus: gpus.collect(),
        model: class.trim_start_matches("gpu/").to_owned(),
    }
}

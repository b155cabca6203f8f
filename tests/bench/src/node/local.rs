//! The agent's task start path without a master, for benchmarks: checkpoint, isolation and process
//! runtime.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_agent::cgroup::{Controller, EnforcementLevel, Isolation, Limits, PartLimits};
use mete_agent::checkpoint::{Checkpoint, Entry};
use mete_agent::discover::part;
use mete_agent::runtime::process::{ProcessConfig, ProcessRuntime};
use mete_agent::runtime::view::View;
use mete_agent::runtime::{Ended, Ending, Events, Launch, RunName, Runtime, RuntimeEvent, view};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::Figures;
use mete_model::Code;
use mete_proto::internal::v1::CheckpointRun;
use uuid::Uuid;

use crate::ScratchDir;

/// Timeout for any wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Limit of each task's memory, bytes.
pub(super) const MEMORY: u64 = 64 << 20;

/// A node without a master.
pub(super) struct LocalNode {
    /// The temporary directory with all of the benchmark's files.
    pub(super) home: PathBuf,
    pub(super) runtime: ProcessRuntime,
    pub(super) isolation: Arc<Isolation>,
    events: Events,
    /// Absent only while a write is under way.
    checkpoint: Option<Checkpoint>,
}

/// How long a batch of starts took, in milliseconds since the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartTime {
    /// Until the last one was reported as running.
    pub(super) started: f64,
}

pub(super) fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Runs `measure` on a temporary node and adds the node's conditions to the results.
///
/// # Errors
/// The node cannot be created, or `measure` failed.
pub(super) async fn with_node(
    measure: impl AsyncFnOnce(&mut LocalNode) -> Outcome<Figures>,
) -> Outcome<Figures> {
    let name = format!("bench-{}", Uuid::new_v4().simple());
    let home = ScratchDir::make()?;
    let records = part::run_directory_in_memory(&part::runtime_directory(), &name);
    let part = PartLimits::default();
    let isolation = Arc::new(Isolation::probe("/proc".as_ref(), None, &name, part));
    isolation.manage_own_threads();
    let measured = match LocalNode::open(&home.0, &records, Arc::clone(&isolation)) {
        Ok(mut node) => measure(&mut node).await,
        Err(error) => Err(error),
    };
    // Cleanup is best effort; the last shims may still be leaving their cgroup.
    let _ = std::fs::remove_dir_all(&records);
    let until = Instant::now() + Duration::from_secs(5);
    while !isolation.remove_top() && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let mut figures = measured?;
    let hierarchy = isolation.serves(Controller::Memory).unwrap_or("none");
    figures.put("cgroups", hierarchy);
    figures.put("records_in_memory", part::is_in_memory(&records));
    Ok(figures)
}

fn failed(what: &str, path: &Path, error: &std::io::Error) -> CliError {
    let code = Code::StateDirectory;
    CliError::new(code, format!("{what} {}: {error}", path.display()))
}

impl LocalNode {
    fn open(home: &Path, records: &Path, isolation: Arc<Isolation>) -> Outcome<Self> {
        let (checkpoint, _fresh) = Checkpoint::open(home, Uuid::nil(), Uuid::new_v4())
            .map_err(|error| failed("cannot open a checkpoint in", home, &error))?;
        let mut config = ProcessConfig::new(records.to_owned(), Uuid::nil().to_string());
        config.shim_program = crate::mete();
        // The agent's default.
        config.own_view = view::enforcement(View::Own).level == EnforcementLevel::Enforced;
        let handle = tokio::runtime::Handle::current();
        let (runtime, events) = ProcessRuntime::new(config, Arc::clone(&isolation), handle)
            .map_err(|error| CliError::new(Code::File, error.to_string()))?;
        Ok(Self {
            home: home.to_owned(),
            runtime,
            isolation,
            events,
            checkpoint: Some(checkpoint),
        })
    }

    pub(super) fn launch(&self, name: &str, command: &[String]) -> Launch {
        let directory = self.home.join("tasks").join(name);
        let run = RunName::for_run(&self.home.to_string_lossy(), name, 1);
        Launch {
            limits: Limits {
                // The same CPU weight as the bare baseline.
                cpu_milli: 10_000,
                memory_bytes: Some(MEMORY),
                ..Limits::default()
            },
            tmp: Some(directory.join("tmp")),
            ..Launch::with_defaults(run, command.to_vec(), &directory)
        }
    }

    /// Milliseconds of one durable write for these launches.
    ///
    /// # Errors
    /// The write failed.
    pub(super) async fn record(&mut self, launches: &[Launch]) -> Outcome<f64> {
        let records: Vec<_> = launches
            .iter()
            .map(|launch| {
                let run = CheckpointRun {
                    framework_name: launch.run.as_str().to_owned(),
                    ..CheckpointRun::default()
                };
                Entry::Run(Box::new(run)).to_record()
            })
            .collect();
        let Some(mut checkpoint) = self.checkpoint.take() else {
            return Err(CliError::new(
                Code::Internal,
                "the checkpoint was lost in an earlier failed write",
            ));
        };
        let written = tokio::task::spawn_blocking(move || {
            let begun = Instant::now();
            let result = checkpoint.append(&records);
            (ms(begun.elapsed()), checkpoint, result)
        });
        let (took, checkpoint, result) = written
            .await
            .map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
        self.checkpoint = Some(checkpoint);
        result.map_err(|error| failed("cannot write a checkpoint in", &self.home, &error))?;
        Ok(took)
    }

    /// Starts the tasks, and returns when all have succeeded and been cleaned up.
    ///
    /// # Errors
    /// A task failed or timed out.
    pub(super) async fn start(&mut self, launches: Vec<Launch>) -> Outcome<StartTime> {
        let (mut to_start, mut to_end) = (launches.len(), launches.len());
        let begun = Instant::now();
        let mut took = StartTime { started: 0.0 };
        for launch in launches {
            self.runtime.prepare(launch);
        }
        while to_end > 0 {
            match self.event().await? {
                RuntimeEvent::Started { .. } => {
                    to_start = to_start.saturating_sub(1);
                    took.started = ms(begun.elapsed());
                }
                RuntimeEvent::Ended { run, ended } => {
                    check_success(&ended)?;
                    self.runtime.forget(&run);
                    to_end -= 1;
                }
                RuntimeEvent::Prepared { .. }
                | RuntimeEvent::Stopping { .. }
                | RuntimeEvent::Resized { .. }
                | RuntimeEvent::Stuck { .. } => {}
            }
        }
        if to_start > 0 {
            let message = format!("{to_start} tasks never reported their start");
            return Err(CliError::new(Code::Internal, message));
        }
        Ok(took)
    }

    /// The next runtime event.
    ///
    /// # Errors
    /// `TIMED_OUT`.
    pub(super) async fn event(&mut self) -> Outcome<RuntimeEvent> {
        let timed_out = || {
            let message = format!(
                "timed out after {}s waiting for a task event",
                TIMEOUT.as_secs()
            );
            CliError::new(Code::TimedOut, message)
        };
        let event = tokio::time::timeout(TIMEOUT, self.events.recv()).await;
        event.ok().flatten().ok_or_else(timed_out)
    }
}

/// Fails unless the task exited with code 0.
pub(super) fn check_success(ended: &Ended) -> Outcome {
    if ended.ending == Ending::Code(0) {
        return Ok(());
    }
    let message = format!("a benchmark task ended unexpectedly: {ended:?}");
    Err(CliError::new(Code::Internal, message))
}

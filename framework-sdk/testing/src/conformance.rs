//! Runs a framework through fault scripts and checks for lost or duplicated tasks and updates.
//!
//! Each script gets its own broker with two nodes. After the script, outages end and the
//! framework must converge: every granted task has ended or is running as expected, every terminal
//! update is acknowledged, and the task count matches. A wrapper around the framework, the witness,
//! checks the updates that it receives.
//!
//! [`conformance()`] tests an implementation of [`Framework`]. For a framework with its own event
//! loop, such as batch, use [`conformance_of`], which omits the witness and the scripts that make
//! handlers fail. [`Program`] tests a framework in another process.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_sdk::{Error, Framework, TaskPhase};

use crate::broker::{Builder, Running, TestBroker};
use crate::wait;

mod child;
mod program;
mod remote_witness;
mod scripts;
mod witness;

use child::Child;
pub use program::{Program, Verdict};
pub use scripts::{SCRIPTS, Script};
pub use witness::{Failures, Log, Witness};

/// How long a framework may take to converge after the last fault.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a framework that keeps tasks running must leave them alone.
const STEADY_FOR: Duration = Duration::from_secs(30);

const NODES: u32 = 2;

const CPUS: u32 = 8;

/// The name of the framework under test. A restarted process takes over under the same name.
pub const NAME: &str = "framework";

/// How a framework treats its tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    /// Each task is launched once, and not relaunched if it is lost.
    Once,
    /// Each is launched until it has finished.
    UntilFinished,
    /// A fixed number of tasks runs at all times.
    Always,
}

/// A framework's expected behaviour when there are no faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expect {
    tasks: usize,
    work: Work,
    ends: bool,
}

impl Expect {
    /// The framework launches `tasks` tasks in total, each once.
    #[must_use]
    pub fn once(tasks: usize) -> Self {
        Self {
            tasks,
            work: Work::Once,
            ends: false,
        }
    }

    /// The framework has `tasks` tasks and retries each, as a new attempt, until it finishes.
    #[must_use]
    pub fn until_finished(tasks: usize) -> Self {
        Self {
            work: Work::UntilFinished,
            ..Self::once(tasks)
        }
    }

    /// The framework keeps `tasks` tasks running. The simulated tasks never exit on their own.
    #[must_use]
    pub fn always(tasks: usize) -> Self {
        Self {
            work: Work::Always,
            ..Self::once(tasks)
        }
    }

    /// The framework tears itself down when its tasks have ended.
    #[must_use]
    pub fn and_ends(mut self) -> Self {
        self.ends = true;
        self
    }

    fn cluster(self) -> Builder {
        TestBroker::builder().nodes("n", NODES, |node| {
            let node = node.cpus(CPUS).memory_gib(16).gpus(2, "a100");
            match self.work {
                Work::Once | Work::UntilFinished => node,
                Work::Always => node.tasks_run(Duration::ZERO, 0),
            }
        })
    }
}

/// One process of the framework under test.
enum Process {
    Simulated(Running),
    External(Child),
}

impl Process {
    fn is_over(&self) -> bool {
        match self {
            Self::Simulated(running) => running.is_over(),
            Self::External(child) => child.exit_code().is_some(),
        }
    }

    /// The exit code of an external process that has ended.
    fn exit_code(&self) -> Option<i32> {
        match self {
            Self::Simulated(_) => None,
            Self::External(child) => child.exit_code(),
        }
    }
}

/// Starts the processes of the framework under test.
trait Subject: Send + Sync {
    fn start(&self, broker: &TestBroker, log: &Log) -> Result<Process, String>;

    /// How long each wait may take.
    fn timeout(&self) -> Duration {
        CONVERGE_TIMEOUT
    }
}

/// A factory for a [`Framework`], called once per process.
struct FromFactory<M>(M);

impl<F: Framework, M: Fn() -> F + Send + Sync> Subject for FromFactory<M> {
    fn start(&self, broker: &TestBroker, log: &Log) -> Result<Process, String> {
        let framework = Witness::new((self.0)(), log.clone());
        Ok(Process::Simulated(broker.run_as(NAME, framework)))
    }
}

struct WithOwnLoop<S>(S);

impl<S: Fn(&TestBroker) -> Running + Send + Sync> Subject for WithOwnLoop<S> {
    fn start(&self, broker: &TestBroker, _: &Log) -> Result<Process, String> {
        Ok(Process::Simulated((self.0)(broker)))
    }
}

/// One framework in one script.
struct Trial<'a> {
    /// The framework's current process.
    running: Process,
    broker: TestBroker,
    /// The events delivered to the framework, across all its processes.
    log: Log,
    subject: &'a dyn Subject,
}

impl<'a> Trial<'a> {
    async fn run(
        broker: TestBroker,
        log: Log,
        subject: &'a dyn Subject,
        script: Script,
        expect: Expect,
    ) -> Result<Log, String> {
        let mut trial = Self {
            running: subject.start(&broker, &log)?,
            broker,
            log,
            subject,
        };
        let result = async {
            script.play(&mut trial).await?;
            if !script.keeps_faults() {
                trial.broker.heal();
            }
            trial.check_convergence(expect).await
        };
        match result.await {
            Ok(()) => Ok(trial.log),
            Err(why) => Err(format!("{why}\n{}", trial.describe())),
        }
    }

    /// Starts another process of the same name, and returns the older one.
    fn next_process(&mut self) -> Result<Process, String> {
        self.check_exit_code()?;
        let next = self.subject.start(&self.broker, &self.log)?;
        Ok(std::mem::replace(&mut self.running, next))
    }

    /// Crashes the process and starts another with the same name.
    fn restart(&mut self) -> Result<(), String> {
        match self.next_process()? {
            Process::Simulated(running) => running.crash(),
            Process::External(child) => drop(child),
        }
        Ok(())
    }

    /// Starts a second process and checks that the first one stops as superseded.
    async fn take_over(&mut self) -> Result<(), String> {
        let older = self.next_process()?;
        self.until("the older process to stop", || older.is_over())
            .await?;
        // A program chooses its own exit code.
        let Process::Simulated(mut older) = older else {
            return Ok(());
        };
        match older.ended(Duration::ZERO).await {
            Err(Error::Superseded) => Ok(()),
            other => Err(format!("the older process ended with {other:?}")),
        }
    }

    fn check_exit_code(&self) -> Result<(), String> {
        match self.running.exit_code() {
            None | Some(0) => Ok(()),
            Some(code) => Err(format!("the program exited with code {code}")),
        }
    }

    async fn until(&self, what: &str, mut condition: impl FnMut() -> bool) -> Result<(), String> {
        let is_decided = || condition() || self.check_exit_code().is_err();
        let waited = wait::try_until(what, self.subject.timeout(), is_decided).await;
        self.check_exit_code()?;
        waited.map_err(|late| match self.running.exit_code() {
            Some(_) => format!("the program exited while the script waited for {what}"),
            None => late,
        })
    }

    async fn check_convergence(&self, expect: Expect) -> Result<(), String> {
        let (faults, log) = (self.broker.faults().clone(), self.log.clone());
        match expect.work {
            Work::Once | Work::UntilFinished => {
                let all = |count: usize| count >= expect.tasks;
                self.until("all tasks to end and be reported", || {
                    let tasks = faults.tasks();
                    let done = match expect.work {
                        Work::UntilFinished => tasks.finished(),
                        Work::Once | Work::Always => tasks.launched(),
                    };
                    all(done) && tasks.live() == 0 && (!log.is_watching() || all(log.ended()))
                })
                .await?;
            }
            Work::Always => {
                self.wait_for_running(expect.tasks, "all tasks to run")
                    .await?;
                self.broker.advance(STEADY_FOR).await;
                self.wait_for_running(expect.tasks, "all tasks to keep running")
                    .await?;
            }
        }
        if expect.ends {
            let running = &self.running;
            self.until("the framework to tear itself down", || {
                running.is_over() && faults.any_teardown()
            })
            .await?;
        } else {
            self.until("every terminal update to be acknowledged", || {
                faults.unacknowledged_ends().is_empty()
            })
            .await?;
        }
        self.verdict(expect)
    }

    /// Waits until exactly `tasks` tasks run, both as reported to the framework and on the nodes.
    async fn wait_for_running(&self, tasks: usize, what: &str) -> Result<(), String> {
        let began = tokio::time::Instant::now();
        loop {
            self.until(what, || {
                let reported = self.broker.tasks();
                reported.running() == tasks
                    && reported.live() == tasks
                    && self.running.exit_code().is_none()
            })
            .await?;
            let nodes = self.broker.running_on_nodes().await;
            if nodes == tasks {
                return Ok(());
            }
            if began.elapsed() >= self.subject.timeout() {
                return Err(format!(
                    "{nodes} tasks run on the nodes, but {tasks} were reported as running"
                ));
            }
            // The framework may be reconnecting, with updates still to come.
            self.broker.advance(Duration::from_millis(100)).await;
        }
    }

    fn verdict(&self, expect: Expect) -> Result<(), String> {
        let mut violations = self.log.wrong();
        let tasks = self.broker.tasks();
        let wanted = match expect.work {
            Work::Once => expect.tasks,
            Work::UntilFinished | Work::Always => {
                let relaunched = tasks.in_phase(TaskPhase::Lost) + tasks.given_up();
                expect.tasks.saturating_add(relaunched)
            }
        };
        if tasks.launched() != wanted {
            violations.push(format!(
                "{} tasks were launched, expected {wanted}",
                tasks.launched()
            ));
        }
        if expect.work == Work::UntilFinished {
            let mut finished: BTreeMap<_, usize> = BTreeMap::new();
            for ((_, run), phase) in &tasks.by_run {
                let count = finished.entry(run.task.clone()).or_default();
                *count += usize::from(*phase == TaskPhase::Finished);
            }
            let miscounted = finished.iter().filter(|(_, count)| **count != 1);
            violations
                .extend(miscounted.map(|(task, count)| format!("{task} finished {count} times")));
        }
        let conflicting = self.broker.faults().risen();
        if !conflicting.is_empty() {
            violations.push(format!(
                "two different terminal phases were reported for {conflicting:?}"
            ));
        }
        if violations.is_empty() {
            Ok(())
        } else {
            Err(violations.join("\n"))
        }
    }

    /// The state of the tasks and the framework, for a failure report.
    fn describe(&self) -> String {
        let tasks = self.broker.tasks().by_run.into_iter();
        let tasks: Vec<_> = tasks
            .map(|((_, run), phase)| format!("{run} {phase}"))
            .collect();
        let mut lines = vec![format!("tasks: [{}]", tasks.join(", "))];
        if self.log.is_watching() {
            let log = &self.log;
            lines.push(format!(
                "handler calls: {} connected, {} offers, {} update; runs seen to end: {}",
                log.connected(),
                log.offers(),
                log.updates(),
                log.ended()
            ));
        }
        if let Process::Simulated(Running { session, .. }) = &self.running {
            lines.push(format!(
                "live for the SDK: {}, wanted: {}, closed: {:?}",
                session.live_tasks(),
                session.wanted(),
                session.closed()
            ));
        } else if self.broker.faults().registrations() == 0 {
            lines.push("the program never subscribed at the address in METE_MASTER".to_owned());
        }
        lines.join("\n")
    }
}

/// Runs the framework that `make` creates through every script. The scripts span minutes, so this
/// needs a paused clock: `#[tokio::test(start_paused = true)]`.
///
/// # Panics
/// If any script fails. The message lists each failed script and the cause.
pub async fn conformance<F, M>(make: M, expect: Expect)
where
    F: Framework,
    M: Fn() -> F + Send + Sync,
{
    all(SCRIPTS, &FromFactory(make), expect).await;
}

/// Runs a framework with its own event loop through the scripts. `start` must start one process
/// named [`NAME`], which supersedes any earlier one.
///
/// # Panics
/// As [`conformance()`].
pub async fn conformance_of<S>(start: S, expect: Expect)
where
    S: Fn(&TestBroker) -> Running + Send + Sync,
{
    let mut scripts = SCRIPTS.to_vec();
    scripts.retain(|script| script.failures() == Failures::default());
    all(&scripts, &WithOwnLoop(start), expect).await;
}

async fn all(scripts: &[Script], subject: &dyn Subject, expect: Expect) {
    let mut failed = Vec::new();
    let tried = scripts.len();
    for script in scripts {
        if let Err(why) = try_one(*script, subject, expect).await {
            failed.push(format!("{}: {why}", script.name()));
        }
    }
    assert!(
        failed.is_empty(),
        "{} of {tried} fault scripts failed:\n\n{}",
        failed.len(),
        failed.join("\n\n")
    );
}

/// Runs a framework through one script and returns the log of what it received.
///
/// # Errors
/// A description of the failed checks.
pub async fn conform_to<F, M>(script: Script, make: M, expect: Expect) -> Result<Log, String>
where
    F: Framework,
    M: Fn() -> F + Send + Sync,
{
    try_one(script, &FromFactory(make), expect).await
}

/// Runs a framework with its own event loop through one script.
///
/// # Errors
/// A description of the failed checks.
pub async fn conform_process_to<S>(script: Script, start: S, expect: Expect) -> Result<(), String>
where
    S: Fn(&TestBroker) -> Running + Send + Sync,
{
    try_one(script, &WithOwnLoop(start), expect).await.map(drop)
}

async fn try_one(script: Script, subject: &dyn Subject, expect: Expect) -> Result<Log, String> {
    let broker = expect.cluster().start().await;
    Box::pin(Trial::run(
        broker,
        Log::new(script.failures()),
        subject,
        script,
        expect,
    ))
    .await
}

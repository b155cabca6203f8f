//! Runs a framework through fault scripts and checks for lost or duplicated tasks and updates.
//!
//! Each script gets its own broker with two nodes. After the script, the faults are cleared and the
//! framework must converge: every granted task has ended or is running as expected, every terminal
//! update is acknowledged, and the task count matches. A wrapper around the framework, the witness,
//! checks the updates that it receives.
//!
//! [`conformance()`] tests an implementation of [`Framework`]. For a framework with its own event
//! loop, such as batch, use [`conformance_of`], which omits the witness and the scripts that make
//! handlers fail.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_sdk::{Error, Framework, TaskPhase};

use crate::broker::{Running, TestBroker};
use crate::wait;

mod scripts;
mod witness;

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
    /// Each is launched once; one that is lost is over.
    Once,
    /// Each is launched until it has finished.
    UntilFinished,
    /// So many run at all times.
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
}

/// Starts one process of the framework under test.
trait Subject: Send + Sync {
    fn start(&self, broker: &TestBroker, log: &Log) -> Running;

    /// Its handlers are called by a runner, with the witness around them.
    fn is_watched(&self) -> bool;
}

/// A factory for a [`Framework`], called once per process.
struct FromFactory<M>(M);

impl<F: Framework, M: Fn() -> F + Send + Sync> Subject for FromFactory<M> {
    fn start(&self, broker: &TestBroker, log: &Log) -> Running {
        broker.run_as(NAME, Witness::new((self.0)(), log.clone()))
    }

    fn is_watched(&self) -> bool {
        true
    }
}

struct WithOwnLoop<S>(S);

impl<S: Fn(&TestBroker) -> Running + Send + Sync> Subject for WithOwnLoop<S> {
    fn start(&self, broker: &TestBroker, _: &Log) -> Running {
        (self.0)(broker)
    }

    fn is_watched(&self) -> bool {
        false
    }
}

/// One framework in one script.
struct Trial<'a> {
    broker: TestBroker,
    /// The present process of the framework.
    running: Running,
    /// What the framework was told, over all its processes.
    log: Log,
    subject: &'a dyn Subject,
}

impl<'a> Trial<'a> {
    async fn start(subject: &'a dyn Subject, failures: Failures, expect: Expect) -> Self {
        let broker = TestBroker::builder()
            .nodes("n", NODES, |node| {
                let node = node.cpus(CPUS).memory_gib(16).gpus(2, "a100");
                match expect.work {
                    Work::Once | Work::UntilFinished => node,
                    Work::Always => node.tasks_run(Duration::ZERO, 0),
                }
            })
            .start()
            .await;
        let log = Log::new(failures);
        let running = subject.start(&broker, &log);
        Self {
            broker,
            running,
            log,
            subject,
        }
    }

    /// Another process of the same name starts.
    fn next_process(&mut self) -> Running {
        let next = self.subject.start(&self.broker, &self.log);
        std::mem::replace(&mut self.running, next)
    }

    /// The process dies on the spot and another one of the same name starts.
    fn restart(&mut self) {
        self.next_process().crash();
    }

    /// Another process starts while the first one lives: the first one must stop, and say why.
    async fn take_over(&mut self) -> Result<(), String> {
        let mut older = self.next_process();
        self.until("the older process to stop", || older.is_over())
            .await?;
        match older.ended(Duration::ZERO).await {
            Err(Error::Superseded) => Ok(()),
            other => Err(format!("the older process ended with {other:?}")),
        }
    }

    async fn until(&self, what: &str, condition: impl FnMut() -> bool) -> Result<(), String> {
        wait::try_until(what, CONVERGE_TIMEOUT, condition)
            .await
            .map_err(|late| format!("{late}\n{}", self.picture()))
    }

    async fn judge(&mut self, expect: Expect) -> Result<(), String> {
        self.broker.heal();
        let (faults, log) = (self.broker.faults().clone(), self.log.clone());
        let watched = self.subject.is_watched();
        match expect.work {
            Work::Once | Work::UntilFinished => {
                let all = |count: usize| count >= expect.tasks;
                self.until("all tasks to end and be reported", || {
                    let tasks = faults.tasks();
                    let over = match expect.work {
                        Work::UntilFinished => tasks.finished(),
                        Work::Once | Work::Always => tasks.launched(),
                    };
                    all(over) && tasks.live() == 0 && (!watched || all(log.ended()))
                })
                .await?;
            }
            Work::Always => {
                self.steady(expect.tasks, "all tasks to run").await?;
                self.broker.advance(STEADY_FOR).await;
                self.steady(expect.tasks, "all tasks to keep running")
                    .await?;
            }
        }
        if expect.ends {
            let running = &self.running;
            self.until("the framework to tear itself down", || running.is_over())
                .await?;
        } else {
            self.until("every terminal update to be acknowledged", || {
                faults.unacknowledged_ends().is_empty()
            })
            .await?;
        }
        self.verdict(expect)
    }

    /// Waits until exactly so many tasks run, as their framework was told and as the nodes have it.
    async fn steady(&self, tasks: usize, what: &str) -> Result<(), String> {
        let faults = self.broker.faults().clone();
        self.until(what, || {
            let told = faults.tasks();
            told.running() == tasks && told.live() == tasks
        })
        .await?;
        let nodes = self.broker.running_on_nodes().await;
        if nodes == tasks {
            Ok(())
        } else {
            Err(format!(
                "{nodes} tasks run on the nodes, but {tasks} were reported as running"
            ))
        }
    }

    fn verdict(&self, expect: Expect) -> Result<(), String> {
        let mut wrong = self.log.wrong();
        let tasks = self.broker.tasks();
        let wanted = match expect.work {
            Work::Once => expect.tasks,
            Work::UntilFinished | Work::Always => {
                let again = tasks.in_phase(TaskPhase::Lost) + tasks.given_up();
                expect.tasks.saturating_add(again)
            }
        };
        if tasks.launched() != wanted {
            wrong.push(format!(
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
            let odd = finished.iter().filter(|(_, count)| **count != 1);
            wrong.extend(odd.map(|(task, count)| format!("{task} finished {count} times")));
        }
        let risen = self.broker.faults().risen();
        if !risen.is_empty() {
            wrong.push(format!(
                "two different terminal phases were reported for {risen:?}"
            ));
        }
        if wrong.is_empty() {
            Ok(())
        } else {
            Err(format!("{}\n{}", wrong.join("\n"), self.picture()))
        }
    }

    fn picture(&self) -> String {
        format!(
            "tasks: {:?}\nlive for the SDK: {}, wanted: {}, closed: {:?}\nreceived: {:?}",
            self.broker.tasks(),
            self.running.session.live_tasks(),
            self.running.session.wanted(),
            self.running.session.closed(),
            self.log
        )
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
    all(&FromFactory(make), expect).await;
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
    all(&WithOwnLoop(start), expect).await;
}

async fn all(subject: &dyn Subject, expect: Expect) {
    let mut failed = Vec::new();
    let mut tried: usize = 0;
    for script in SCRIPTS {
        if !subject.is_watched() && script.failures() != Failures::default() {
            continue;
        }
        tried += 1;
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
    let mut trial = Trial::start(subject, script.failures(), expect).await;
    script.play(&mut trial).await?;
    trial.judge(expect).await?;
    Ok(trial.log)
}

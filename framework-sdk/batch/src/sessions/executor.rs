//! `mete batch executor`: the worker process of a session. It receives tasks from the batch
//! framework, runs them one at a time and reports the results.
//!
//! This module supervises the user's program. The `connection` module owns the gRPC stream and
//! buffers unacknowledged results, so a lost connection does not interrupt a task.

mod connection;
mod deadlines;
mod oom;
mod process;
mod program;

use std::io::Write;
use std::pin::Pin;
use std::time::Duration;

use clap::Args;
use mete_proto::batch::v1::{Assigned, Outcome as Ended, RunTask, TaskResult};
use mete_sdk::model::Span;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::transport::Channel;

use self::connection::{Connection, Order};
use self::deadlines::{DeadlineFile, Retirement};
use self::program::{Answer, Program};
use crate::wall_clock;

/// Consecutive starts of the program without a completed task before the executor gives up.
const MAX_FAILED_STARTS: u32 = 3;

const RESTART_DELAY: Duration = Duration::from_secs(1);

/// How often a task's deadline file is compared with the wall clock.
const DEADLINE_REFRESH: Duration = Duration::from_secs(2);

/// The shell's exit code for a process killed by SIGTERM.
const TERMINATED: u8 = 143;

/// `executor`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch executor --recycle 100 -- python3 price.py")]
pub struct Executor {
    /// Start a new process for each task
    #[arg(long)]
    pub spawn: bool,
    /// Time between SIGTERM and SIGKILL when a task is stopped
    #[arg(long, value_name = "SPAN", default_value = "10s")]
    pub grace: Span,
    /// Restart the program after this many tasks; 0 for never
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub recycle: u32,
    /// The program and its arguments, after `--`
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// Opens a channel to the batch framework; `None` if it cannot be reached.
pub type Connect =
    Box<dyn Fn() -> Pin<Box<dyn Future<Output = Option<Channel>> + Send>> + Send + Sync>;

/// Why an executor gave up.
#[derive(Debug, thiserror::Error)]
pub enum ExecutorError {
    /// The process is not a task of a session.
    #[error("this command only runs inside a session; start one with mete batch session start")]
    NotInSession,
    /// The program keeps failing before it completes a task.
    #[error("the program failed {} times in a row", MAX_FAILED_STARTS)]
    ProgramFailed,
    /// A task's processes cannot be ended.
    #[error("cannot stop the processes of a task: {0}")]
    CannotStop(#[from] std::io::Error),
}

type Outcome<T = ()> = Result<T, ExecutorError>;

/// The result of a task and its effect on the executor.
struct TaskEnd {
    result: TaskResult,
    /// The program is still usable.
    program_usable: bool,
    /// The executor was ordered to exit.
    must_exit: bool,
    duration: Duration,
}

impl TaskEnd {
    /// Reports the result, and returns whether the executor must exit.
    fn report(self, connection: &Connection, retirement: &mut Retirement) -> bool {
        let retires = retirement.is_due_after(self.duration);
        if retires {
            // The framework would otherwise answer the result with another task.
            connection.loading(true);
        }
        connection.result(self.result);
        retires || self.must_exit
    }
}

/// Runs tasks until the framework tells the executor to exit or `stop` completes, and returns the
/// exit code.
///
/// # Errors
/// The process is not a task of a session, or the program fails repeatedly.
pub async fn run(
    flags: Executor,
    connect: Connect,
    stop: impl Future<Output = ()>,
) -> Result<u8, ExecutorError> {
    let own = own_run()?;
    let mut stop = std::pin::pin!(stop);
    let mut work = Box::pin(async {
        let mut supervisor = Supervisor {
            program: None,
            done: 0,
            starts: 0,
            flags,
        };
        // Attach before the program is ready, because a restarted framework waits for all
        // executors.
        let (connection, mut orders) = Connection::open(connect, own, !supervisor.flags.spawn);
        let error = if supervisor.flags.spawn {
            let failed = spawn_each(&supervisor.flags, &connection, &mut orders)
                .await
                .err();
            failed.map(ExecutorError::CannotStop)
        } else {
            supervisor.work(&connection, &mut orders).await.err()
        };
        connection.flush().await;
        if let Some(program) = supervisor.program.take() {
            program.leave().await;
        }
        error.map_or(Ok(0), Err)
    });
    tokio::select! {
        biased;
        () = &mut stop => {}
        ended = &mut work => return ended,
    }
    // Dropping it would kill the program. The agent gives what is left its grace, then ends it.
    std::mem::forget(work);
    Ok(TERMINATED)
}

fn own_run() -> Outcome<Assigned> {
    let variable = |name: &str| std::env::var(name).ok();
    let attempt = variable("METE_ATTEMPT").and_then(|attempt| attempt.parse().ok());
    let own = variable("METE_TASK").zip(attempt);
    let (task, attempt) = own.ok_or(ExecutorError::NotInSession)?;
    Ok(Assigned { task, attempt })
}

/// Runs each task in a new process.
async fn spawn_each(
    flags: &Executor,
    connection: &Connection,
    orders: &mut mpsc::Receiver<Order>,
) -> std::io::Result<()> {
    process::adopt_orphans()?;
    let mut retirement = Retirement::default();
    while let Some(task) = next_order(orders).await {
        let deadline_file = DeadlineFile::new();
        let answer = process::run(&flags.command, &task, deadline_file.path());
        let end = supervise_task(answer, &task, orders, Some(&deadline_file)).await;
        if !end.program_usable {
            process::terminate(Duration::from_millis(flags.grace.0)).await?;
        }
        // Clean up first: the next attempt may start as soon as the result is reported.
        process::sweep().await?;
        if end.report(connection, &mut retirement) {
            break;
        }
    }
    Ok(())
}

/// The next task, or `None` if the executor must exit.
async fn next_order(orders: &mut mpsc::Receiver<Order>) -> Option<RunTask> {
    loop {
        match orders.recv().await? {
            Order::Run(task) => return Some(task),
            // These refer to a task that has already ended.
            Order::Abandon(_) | Order::SetTimeout(_) => {}
            Order::Leave => return None,
        }
    }
}

/// Starts the program, and restarts it after a crash or after `--recycle` tasks.
struct Supervisor {
    program: Option<Program>,
    /// Tasks completed since the program started.
    done: u32,
    /// Consecutive starts without a completed task.
    starts: u32,
    flags: Executor,
}

impl Supervisor {
    async fn start(&mut self, connection: &Connection) -> Outcome {
        while self.program.is_none() {
            if self.starts >= MAX_FAILED_STARTS {
                return Err(ExecutorError::ProgramFailed);
            }
            if self.starts > 0 {
                tokio::time::sleep(RESTART_DELAY).await;
            }
            self.starts += 1;
            self.done = 0;
            match Program::start(&self.flags.command).await {
                Ok(program) => {
                    self.program = Some(program);
                    connection.loading(false);
                }
                Err(why) => note(&format!("the program did not become ready: {why}")),
            }
        }
        Ok(())
    }

    /// Waits for a task and for the program to be ready. Returns `None`, without waiting for the
    /// program, if the executor must exit.
    async fn next_task(
        &mut self,
        connection: &Connection,
        orders: &mut mpsc::Receiver<Order>,
    ) -> Outcome<Option<RunTask>> {
        let mut next = std::pin::pin!(next_order(orders));
        loop {
            let early = {
                let mut start = std::pin::pin!(self.start(connection));
                tokio::select! {
                    started = &mut start => started.map(|()| None)?,
                    task = &mut next => match task {
                        Some(task) => start.await.map(|()| Some(task))?,
                        None => return Ok(None),
                    },
                }
            };
            let Some(program) = self.program.as_mut().filter(|_| early.is_none()) else {
                return Ok(early);
            };
            let why = tokio::select! {
                task = &mut next => return Ok(task),
                why = program.ended() => why,
            };
            note(&format!("the program exited while idle: {why}"));
            self.program = None;
            connection.loading(true);
        }
    }

    async fn work(
        &mut self,
        connection: &Connection,
        orders: &mut mpsc::Receiver<Order>,
    ) -> Outcome {
        let mut retirement = Retirement::default();
        loop {
            let Some(task) = self.next_task(connection, orders).await? else {
                return Ok(());
            };
            let Some(program) = &mut self.program else {
                continue;
            };
            let end = supervise_task(program.run_task(&task), &task, orders, None).await;
            if end.program_usable {
                self.done += 1;
            }
            // A program that was stopped on request has not failed.
            if end.program_usable || end.result.outcome() == Ended::Abandoned {
                self.starts = 0;
            }
            let needs_recycling = self.flags.recycle > 0 && self.done >= self.flags.recycle;
            if !end.program_usable || needs_recycling {
                let program = self.program.take();
                connection.loading(true);
                if !end.program_usable {
                    let grace = Duration::from_millis(self.flags.grace.0);
                    process::stop_all(grace).await?;
                } else if let Some(program) = program {
                    program.leave().await;
                }
            }
            if end.report(connection, &mut retirement) {
                return Ok(());
            }
        }
    }
}

/// Waits until the task is answered, times out or is abandoned.
async fn supervise_task(
    answer: impl Future<Output = Answer>,
    task: &RunTask,
    orders: &mut mpsc::Receiver<Order>,
    deadline_file: Option<&DeadlineFile>,
) -> TaskEnd {
    let mut limit = Duration::from_millis(task.timeout_ms);
    let far = Duration::from_secs(10 * 365 * 86_400);
    let started = Instant::now();
    let (mut must_exit, mut is_closed) = (false, false);
    let mut exit = 0;
    let mut not_started = false;
    let oom_kills = oom::kills();
    let mut answer = std::pin::pin!(answer);
    loop {
        let until = started + if limit.is_zero() { far } else { limit.min(far) };
        if let Some(file) = deadline_file {
            file.set((!limit.is_zero()).then(|| until.into_std()));
        }
        let (outcome, output, program_usable) = tokio::select! {
            answer = &mut answer => match answer {
                Answer::Done(output) => (Ended::Ok, output, true),
                Answer::Failed(why) => (Ended::Failed, why, true),
                Answer::Exited(number, why) => {
                    exit = number;
                    (Ended::Failed, why, true)
                }
                Answer::NotStarted(why) => {
                    (exit, not_started) = (process::NOT_STARTED, true);
                    (Ended::Failed, why, true)
                }
                Answer::Lost(why) => (Ended::Crashed, why, false),
            },
            () = tokio::time::sleep_until(until) => {
                (Ended::Timeout, format!("the task exceeded its time limit of {limit:?}"), false)
            }
            () = tokio::time::sleep(DEADLINE_REFRESH), if deadline_file.is_some() => continue,
            order = orders.recv(), if !is_closed => match order {
                Some(Order::Abandon(work)) if Some(&work) == task.work.as_ref() => {
                    (Ended::Abandoned, "the batch framework stopped the task".to_owned(), false)
                }
                Some(Order::SetTimeout(set)) if set.work == task.work => {
                    limit = Duration::from_millis(set.timeout_ms);
                    continue;
                }
                // The framework never sends a second task while one is running.
                Some(Order::Abandon(_) | Order::SetTimeout(_) | Order::Run(_)) => continue,
                Some(Order::Leave) | None => {
                    (must_exit, is_closed) = (true, order.is_none());
                    continue;
                }
            },
        };
        // A stop signals this process before the task. Notice that first, or an evicted task would
        // be reported with the exit code of its signal handler.
        tokio::task::yield_now().await;
        let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(0);
        let ended_ms = wall_clock().0;
        let mut result = TaskResult {
            number: 0,
            work: task.work.clone(),
            outcome: outcome.into(),
            output,
            started_ms: ended_ms.saturating_sub(elapsed_ms),
            ended_ms,
            exit,
            not_started,
            out_of_memory: false,
        };
        oom::report(&mut result, oom_kills).await;
        return TaskEnd {
            result,
            program_usable,
            must_exit,
            duration: started.elapsed(),
        };
    }
}

/// Writes a line to stderr, which is the log of the executor's task.
fn note(text: &str) {
    drop(std::io::stderr().write_all(format!("mete executor: {text}\n").as_bytes()));
}

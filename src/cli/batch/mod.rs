//! The `mete batch` commands: a gRPC client of the batch framework, which it finds through a
//! master.
//!
//! [`job_spec`] builds a job with `mete-jobs`, and [`exit_code`] derives exit codes. Most other
//! modules implement one command. All scheduling decisions are the framework's.

pub mod alter;
pub mod cancel;
pub mod dry_run;
pub mod exec;
mod executor;
pub mod exit_code;
pub mod history;
mod interactive;
pub mod job_spec;
pub mod list;
pub mod logs;
pub mod remote;
pub mod run;
pub mod session;
pub mod show;
pub mod ssh;
pub mod stats;
pub mod submit;
pub mod wait;

use clap::Subcommand;
use mete_batch::sessions::executor::Executor;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;

use self::alter::{Hold, Release, Requeue, Saved, Set, Signal};
use self::cancel::Cancel;
use self::exec::BatchExec;
use self::history::History;
use self::list::List;
use self::logs::Logs;
use self::remote::Remote;
use self::run::Run;
use self::session::Session;
use self::show::Show;
use self::submit::Submit;
use self::wait::Wait;
use crate::config::flags::Flags;

/// `batch …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Batch {
    /// Run the batch framework; stopping it leaves its tasks running
    #[command(after_help = "Example:\n  mete batch start")]
    Start(Flags<crate::config::batch::Batch>),
    /// Submit a job and print its id
    Submit(Submit),
    /// Submit a job, stream its output and exit with its exit code
    Run(Run),
    /// List jobs and their states
    List(List),
    /// List jobs that have ended, including those in the history database
    #[command(after_help = "Example:\n  mete batch history --state failed --since 7d")]
    History(History),
    /// Show a job and its elements
    #[command(after_help = "Example:\n  mete batch show train-41")]
    Show(Show),
    /// Print the output of a job
    Logs(Logs),
    /// Run a command inside a running job, with the job's environment and limits
    Exec(BatchExec),
    /// Run a command in another rank of the current job; mpirun calls this instead of ssh
    Remote(Remote),
    /// Wait for jobs and exit with their exit code
    Wait(Wait),
    /// Cancel jobs or array elements
    Cancel(Cancel),
    /// Prevent pending jobs from starting
    #[command(after_help = "Example:\n  mete batch hold train-41")]
    Hold(Hold),
    /// Release held jobs, and confirm jobs from before the cluster was secured
    #[command(after_help = "Example:\n  mete batch release train-41")]
    Release(Release),
    /// Restart running or ended jobs or array elements from the beginning
    Requeue(Requeue),
    /// Send a signal to the running elements of jobs
    Signal(Signal),
    /// Record that a running job has just saved its state
    #[command(after_help = "Example:\n  mete batch saved train-41/7")]
    Saved(Saved),
    /// Change the settings of a pending or running job
    Set(Set),
    /// Compare a job's resource usage with its request
    #[command(after_help = "Example:\n  mete batch stats train-41")]
    Stats(Show),
    /// Manage sessions: pools of long-lived executors that run many short tasks
    #[command(subcommand)]
    Session(Session),
    /// Pass a session's tasks to its program; the batch framework starts this in each executor
    Executor(Executor),
}

/// Dispatches a `mete batch` subcommand and returns its exit code.
pub async fn run(globals: &Globals, command: Batch) -> Outcome<u8> {
    let has_jobs_code = matches!(
        command,
        Batch::Run(_)
            | Batch::Wait(_)
            | Batch::Submit(Submit { wait: true, .. })
            | Batch::Logs(Logs {
                exit_code: true,
                ..
            })
    );
    match dispatch(globals, command).await {
        Err(error) if has_jobs_code => {
            Err(exit_code::own_failure(error, globals.timeout.is_some()))
        }
        outcome => outcome,
    }
}

async fn dispatch(globals: &Globals, command: Batch) -> Outcome<u8> {
    let done = |()| 0;
    let client = || Client::new(globals);
    // Commands that pass on another program's exit code report their own failure as 125.
    let runner = || client().map_err(CliError::with_mete_exit_code);
    match command {
        Batch::Start(flags) => {
            let mut loaded = crate::config::sources::load(&flags, globals)?;
            let is_set = |key| loaded.origins.contains_key(key);
            loaded.settings.role_settings.all |=
                !is_set("framework.roles") && !is_set("framework.all_roles");
            crate::daemon::start_log(globals.verbose, true)?;
            crate::daemon::supervised(
                "batch",
                loaded.settings.metrics.as_deref(),
                Box::pin(crate::daemon::batch::start(&loaded.settings)),
            )
            .await
            .map(done)
        }
        Batch::Submit(flags) => Box::pin(submit::submit(&client()?, flags)).await,
        Batch::Run(flags) => Box::pin(run::run(&client()?, flags)).await,
        Batch::Exec(flags) => exec::exec(&runner()?, flags).await,
        Batch::Remote(flags) => remote::remote(&runner()?, &flags.words).await,
        Batch::List(flags) => list::list(&client()?, flags, |_| true).await.map(done),
        Batch::History(flags) => history::history(&client()?, flags).await.map(done),
        Batch::Show(flags) => show::show(&client()?, &flags.job).await.map(done),
        Batch::Logs(flags) => Box::pin(logs::logs(&client()?, flags)).await,
        Batch::Wait(flags) => wait::wait(&client()?.with_default_timeout(), flags).await,
        Batch::Cancel(flags) => cancel::cancel(&client()?, flags.jobs, flags.user)
            .await
            .map(done),
        Batch::Hold(flags) => alter::hold(&client()?, flags).await.map(done),
        Batch::Release(flags) => alter::release(&client()?, flags).await.map(done),
        Batch::Requeue(flags) => alter::requeue(&client()?, flags).await.map(done),
        Batch::Signal(flags) => alter::signal(&client()?, flags).await.map(done),
        Batch::Saved(flags) => alter::saved(&client()?, flags).await.map(done),
        Batch::Set(flags) => alter::set(&client()?, flags).await.map(done),
        Batch::Stats(flags) => stats::stats(&client()?, &flags.job).await.map(done),
        Batch::Session(command) => session::run(&client()?, command).await,
        Batch::Executor(flags) => executor::run(runner()?.cluster, flags).await,
    }
}

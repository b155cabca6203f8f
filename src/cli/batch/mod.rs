//! The `mete batch` commands: a gRPC client of the batch framework, which it finds through a
//! master.
//!
//! [`job_spec`] builds a job with `mete-batch`, and [`exit_code`] derives exit codes. Most other
//! modules implement one command. All scheduling decisions are the framework's.

pub mod alter;
pub mod cancel;
pub mod dry_run;
pub mod exec;
mod executor;
pub mod exit_code;
mod interactive;
pub mod job_spec;
pub mod list;
pub mod logs;
mod missing_output;
pub mod preflight;
pub mod remote;
pub mod run;
pub mod session;
pub mod show;
pub mod stats;
pub mod submit;
pub mod unreachable;
pub mod wait;
pub mod watch;

use super::support::client::Client;
use crate::args::batch::Batch;
use crate::error::{CliError, Outcome};
use crate::globals::Globals;

/// Dispatches a `mete batch` subcommand and returns its exit code.
///
/// # Errors
/// The request failed or was rejected.
pub async fn run(globals: &Globals, command: Batch) -> Outcome<u8> {
    let done = |()| 0;
    match command {
        Batch::Start(flags) => {
            let told = crate::config::sources::load(&flags, globals)?;
            crate::daemon::start_log(globals.verbose);
            crate::daemon::batch::start(&told.settings).await.map(done)
        }
        Batch::Submit(flags) => submit::submit(&Client::new(globals)?, flags).await,
        Batch::Run(flags) => {
            // Exit code 125: this is mete's failure, not the command's.
            let client = Client::new(globals).map_err(CliError::with_mete_exit_code)?;
            Box::pin(run::run(&client, flags)).await
        }
        Batch::Exec(flags) => {
            let client = Client::new(globals).map_err(CliError::with_mete_exit_code)?;
            exec::exec(&client, flags).await
        }
        Batch::Remote(flags) => {
            let client = Client::new(globals).map_err(CliError::with_mete_exit_code)?;
            remote::remote(&client, &flags.words).await
        }
        Batch::List(flags) => list::list(&Client::new(globals)?, flags).await.map(done),
        Batch::History(flags) => list::show(&Client::new(globals)?, flags, |job| job.ended_ms > 0)
            .await
            .map(done),
        Batch::Show(flags) => show::show(&Client::new(globals)?, &flags.job)
            .await
            .map(done),
        Batch::Logs(flags) => logs::logs(&Client::new(globals)?, flags).await,
        Batch::Wait(flags) => {
            wait::wait(&Client::new(globals)?.with_default_timeout(), flags).await
        }
        Batch::Cancel(flags) => cancel::cancel(&Client::new(globals)?, flags.jobs)
            .await
            .map(done),
        Batch::Hold(flags) => alter::hold(&Client::new(globals)?, flags.jobs, true)
            .await
            .map(done),
        Batch::Release(flags) => alter::hold(&Client::new(globals)?, flags.jobs, false)
            .await
            .map(done),
        Batch::Requeue(flags) => alter::requeue(&Client::new(globals)?, flags.jobs)
            .await
            .map(done),
        Batch::Signal(flags) => alter::signal(&Client::new(globals)?, flags).await.map(done),
        Batch::Set(flags) => alter::set(&Client::new(globals)?, flags).await.map(done),
        Batch::Stats(flags) => stats::stats(&Client::new(globals)?, &flags.job)
            .await
            .map(done),
        Batch::Session(command) => session::run(&Client::new(globals)?, command).await,
        Batch::Executor(flags) => {
            let client = Client::new(globals).map_err(CliError::with_mete_exit_code)?;
            executor::run(client.cluster, flags).await
        }
        Batch::Convert(flags) => job_spec::convert(globals, &flags.path).map(done),
    }
}

//! `mete batch executor`: runs a session's executor against the selected cluster.

use mete_batch::sessions::executor::{self, Connect, Executor, ExecutorError};
use mete_cli::client::Cluster;
use mete_cli::error::{CliError, Outcome};
use mete_cli::signals::stop_signal;
use mete_model::Code;

/// Runs the executor and returns its exit code: 125 outside a session's task, and 1 if the program
/// fails repeatedly.
pub(super) async fn run(cluster: Cluster, flags: Executor) -> Outcome<u8> {
    // Parsing the command line took megabytes, which would count against the task's limit.
    crate::allocator::trim_small_heap();
    let connect: Connect = Box::new(move || {
        let cluster = cluster.clone();
        Box::pin(async move { cluster.batch_channel().await.ok() })
    });
    let ended = executor::run(flags, connect, stop_signal()).await;
    ended.map_err(|error| match error {
        ExecutorError::NotInSession => {
            CliError::new(Code::Usage, error.to_string()).with_mete_exit_code()
        }
        ExecutorError::ProgramFailed | ExecutorError::CannotStop(_) => {
            CliError::new(Code::ExecFailed, error.to_string())
        }
    })
}

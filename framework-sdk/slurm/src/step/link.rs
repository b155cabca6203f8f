//! A connection to a helper, which is a child process or an exec command on another node.

use std::process::Stdio;
use std::{fmt, io};

use mete_batch::step_helper::{self, ARGUMENT, Sender, UNEXPECTED};
use mete_batch::submit::export::Environment;
use mete_proto::exec::STEP_HELPER;
use mete_sdk::RunId;
use mete_sdk::node::NodeClient;
use tokio::io::{AsyncRead, BufReader};

use super::wire::{Reply, Request};

/// A running helper. Dropping the link ends the helper and its tasks.
pub struct Link {
    pub(super) requests: Sender,
    replies: Box<dyn AsyncRead + Send + Sync + Unpin>,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

impl Link {
    /// Starts a helper in the caller's own run, without the agent.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn local() -> io::Result<Self> {
        let mut child = tokio::process::Command::new("/proc/self/exe")
            .arg0(STEP_HELPER)
            .arg(ARGUMENT)
            // It must survive a signal to srun's process group, in order to clean up.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (stdin, stdout) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        Ok(Self {
            requests: Sender::new(stdin),
            replies: Box::new(BufReader::new(stdout)),
        })
    }

    /// Starts a helper in a run, through its agent.
    ///
    /// # Errors
    /// As [`NodeClient::exec`].
    pub async fn remote(node: &NodeClient, framework: &str, run: &RunId) -> mete_sdk::Result<Self> {
        let (requests, replies) = step_helper::start(node, framework, run).await?;
        Ok(Self {
            requests,
            replies: Box::new(replies),
        })
    }

    pub(super) async fn receive(&mut self) -> Result<(Reply, Vec<u8>), String> {
        match step_helper::receive(&mut self.replies).await {
            Ok((Reply::Failed(message), _)) => Err(message),
            Ok(reply) => Ok(reply),
            Err(error) => Err(step_helper::describe(&error)),
        }
    }

    pub(super) async fn call(&mut self, request: &Request) -> Result<Reply, String> {
        self.requests.send(request);
        Ok(self.receive().await?.0)
    }

    /// The variables that describe the job as a whole.
    ///
    /// # Errors
    /// The connection is lost.
    pub async fn job_variables(&mut self) -> Result<Environment, String> {
        let Reply::Variables(variables) = self.call(&Request::Describe).await? else {
            return Err(UNEXPECTED.to_owned());
        };
        Ok(variables)
    }

    /// Keeps a job that runs [`super::HOLD`] alive. Returns when the connection ends.
    pub async fn hold(&mut self) {
        drop(self.call(&Request::Hold).await);
    }

    /// Ends such a job with an exit code. Returns when the connection ends.
    pub async fn release(&mut self, code: u8) {
        drop(self.call(&Request::Release(code)).await);
    }
}

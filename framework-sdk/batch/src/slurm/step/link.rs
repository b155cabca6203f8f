//! A connection to a helper, which is a child process or an exec command on another node.

use std::fmt;
use std::io;
use std::process::Stdio;

use mete_proto::exec::STEP_HELPER;
use mete_sdk::RunId;
use mete_sdk::node::{Exec, NodeClient, Session, SessionEvent};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, duplex};

use super::ARGUMENT;
use super::wire::{self, CHUNK_BYTES, Reply, Request, Sender};
use crate::slurm::options::Environment;

pub(super) const UNEXPECTED: &str = "unexpected reply from the step helper";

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
        let exec = Exec {
            command: vec![STEP_HELPER.to_owned(), ARGUMENT.to_owned()],
            stdin: true,
            ..Exec::default()
        };
        let Session {
            input, mut output, ..
        } = node.exec(framework, run, exec).await?;
        let (requests, mut outgoing) = duplex(4 * CHUNK_BYTES);
        let (replies, mut incoming) = duplex(4 * CHUNK_BYTES);
        tokio::spawn(async move {
            let mut bytes = Vec::with_capacity(CHUNK_BYTES);
            while let Ok(1..) = outgoing.read_buf(&mut bytes).await
                && input.stdin(&bytes).await.is_ok()
            {
                bytes.clear();
            }
        });
        tokio::spawn(async move {
            while let Ok(Some(event)) = output.next().await {
                match event {
                    SessionEvent::Stdout(bytes) if incoming.write_all(&bytes).await.is_ok() => {}
                    SessionEvent::Stderr(_) => {}
                    SessionEvent::Stdout(_) | SessionEvent::Ended { .. } => break,
                }
            }
        });
        Ok(Self {
            requests: Sender::new(requests),
            replies: Box::new(replies),
        })
    }

    pub(super) async fn receive(&mut self) -> Result<(Reply, Vec<u8>), String> {
        match wire::receive(&mut self.replies).await {
            Ok((Reply::Failed(message), _)) => Err(message),
            Ok(reply) => Ok(reply),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err("step lost: out of memory, killed or disconnected".to_owned())
            }
            Err(error) => Err(format!("{UNEXPECTED}: {error}")),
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

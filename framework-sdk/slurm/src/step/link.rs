//! A connection to a helper, which is a child process or is reached through an exec command.

use std::process::Stdio;
use std::time::Duration;
use std::{fmt, io};

use mete_jobs::step_helper::{self, ARGUMENT, Sender, UNEXPECTED};
use mete_jobs::submit::export::Environment;
use mete_proto::exec::STEP_HELPER;
use tokio::io::{AsyncRead, AsyncWriteExt, BufReader, DuplexStream};

use super::resume::{self, Channel};
use super::wire::{Reply, Request};

const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// The input and output of an exec command.
pub type Streams = (DuplexStream, DuplexStream);

/// Why a helper does not answer.
pub(super) enum Failure {
    /// It has exited, or cannot be reached any more.
    Lost(String),
    Other(String),
}

impl From<Failure> for String {
    fn from((Failure::Lost(text) | Failure::Other(text)): Failure) -> Self {
        text
    }
}

/// Sends a request that a relay and the helper of any release answer.
async fn greet((input, output): &mut Streams) -> io::Result<Reply> {
    input
        .write_all(&step_helper::frame(&Request::Describe, &[]))
        .await?;
    Ok(step_helper::receive(output).await?.0)
}

/// Carries a channel over one relay after another, until the helper closes it or is gone.
async fn resume<F: Future<Output = Option<Streams>>>(
    mut channel: Channel,
    mut streams: Streams,
    reconnect: impl Fn() -> F,
) -> Option<()> {
    while channel.run(streams.0, streams.1).await.is_err() {
        streams = loop {
            tokio::time::sleep(RECONNECT_INTERVAL).await;
            let mut streams = reconnect().await?;
            match greet(&mut streams).await {
                Ok(Reply::Resumable) => break streams,
                Ok(_) => return None,
                Err(_) => {}
            }
        };
    }
    Some(())
}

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

impl From<Streams> for Link {
    fn from((requests, replies): Streams) -> Self {
        Self {
            requests: Sender::new(requests),
            replies: Box::new(replies),
        }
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

    /// Links to a detached helper through a relay. `reconnect` starts another relay, or gives up.
    ///
    /// # Errors
    /// The connection broke before the relay answered.
    pub async fn resumable<F: Future<Output = Option<Streams>> + Send + 'static>(
        mut streams: Streams,
        reconnect: impl Fn() -> F + Send + 'static,
    ) -> Result<Self, String> {
        let reply = greet(&mut streams)
            .await
            .map_err(|error| step_helper::describe(&error))?;
        if !matches!(reply, Reply::Resumable) {
            return Err(UNEXPECTED.to_owned());
        }
        let (channel, requests, replies) = Channel::new();
        mete_client::spawn(resume(channel, streams, reconnect));
        Ok((requests, replies).into())
    }

    /// Ends the detached helper behind a relay, if there is one.
    pub async fn abandon(mut streams: Streams) {
        if let Ok(Reply::Resumable) = greet(&mut streams).await {
            drop(resume::close(streams.0, streams.1).await);
        }
    }

    pub(super) async fn receive(&mut self) -> Result<(Reply, Vec<u8>), Failure> {
        match step_helper::receive(&mut self.replies).await {
            Ok((Reply::Failed(message), _)) => Err(Failure::Other(message)),
            Ok(reply) => Ok(reply),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(Failure::Lost(step_helper::describe(&error)))
            }
            Err(error) => Err(Failure::Other(step_helper::describe(&error))),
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

//! Client for an agent's node API: task logs and interactive sessions. This traffic never passes
//! through a master.
//!
//! A broken log stream resumes at its last position, without loss or duplicates. It always ends
//! with a reason unless the node stays unreachable. A broken interactive session is not resumed,
//! and the command that it started ends.

use std::time::Duration;

use mete_common::Backoff;
use mete_model::{Code, Exit, RunId, TaskPhase};
use mete_proto::convert::write_run;
use mete_proto::node::v1 as pb;
use mete_proto::node::v1::node_service_client::NodeServiceClient;
use mete_proto::types::v1::RunRef;

use crate::client::{Advice, SharedDial, advise};
use crate::core::backoff;
use crate::error::{Error, Reason, Result};
use crate::wire;

pub mod groups;
mod sessions;

pub use self::sessions::{Exec, Session, SessionEvent, SessionInput, SessionOutput, WindowSize};

/// Consecutive failures after which the reader reports the node as unreachable.
const MAX_RETRIES: u32 = 8;

/// One of a task's output streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// Selects the log lines to read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// The stream to read; `None` reads both.
    pub stream: Option<LogStream>,
    /// Whether to keep streaming new lines until the task ends.
    pub follow: bool,
    /// Reads only this many lines from the end of the log.
    pub tail_lines: Option<u64>,
    /// Only lines from this time on, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// The position at which to resume an earlier stream ([`Logs::position`]).
    pub resume: Vec<u8>,
    /// The container to read in a container group; empty for the task's own log.
    pub container: String,
}

/// One line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// When it was written, in nanoseconds since the Unix epoch.
    pub at_ns: u64,
    /// The stream that it was written to.
    pub stream: LogStream,
    /// The raw bytes, without the newline.
    pub text: Vec<u8>,
    /// Whether the line continues in the next entry.
    pub partial: bool,
}

/// The final message of a log stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// Why the stream ended.
    pub reason: String,
    /// The task's phase; `None` if the agent does not report it.
    pub phase: Option<TaskPhase>,
    /// The exit status, if the process exited.
    pub exit: Option<Exit>,
}

/// Progress of a step that precedes the task's start, such as an image pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPreparing {
    /// A description of the step, such as "pull the image python:3.12".
    pub stage: String,
    /// When the step began, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Bytes received so far; 0 if unknown.
    pub done_bytes: u64,
    /// Total bytes, as far as known; 0 if unknown.
    pub total_bytes: u64,
}

/// One message of a log stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogChunk {
    /// Lines in the order in which they were written.
    Lines(Vec<LogLine>),
    /// Progress of a slow step before the task starts.
    Preparing(LogPreparing),
    /// The end of the stream. Always the last chunk.
    End(LogEnd),
}

/// A client for the node API of one agent.
#[derive(Clone, Debug)]
pub struct NodeClient {
    dial: SharedDial,
    address: String,
}

impl NodeClient {
    /// Creates a client for the node API at `host:port`. It connects lazily.
    #[must_use]
    pub fn new(dial: SharedDial, address: &str) -> Self {
        Self {
            dial,
            address: address.to_owned(),
        }
    }

    /// The terminal updates of the framework's runs that the node still has on disk, followed by
    /// the phases of its live runs. After a [restore](crate::Session::restored), they include runs
    /// that the masters never knew.
    ///
    /// # Errors
    /// The node is unreachable, or its agent is too old.
    pub async fn ends(&self, framework_id: &str) -> Result<Vec<crate::TaskUpdate>> {
        let unreachable = |why: String| Error::Unavailable(Reason::new(Code::Unreachable, why));
        let channel = self.dial.dial_node(&self.address).await;
        let channel = channel.map_err(|error| unreachable(error.to_string()))?;
        let mut client = NodeServiceClient::new(channel).max_decoding_message_size(128 << 20);
        let framework_id = framework_id.to_owned();
        let answer = client.ends(pb::EndsRequest { framework_id }).await;
        let answer = answer.map_err(|status| match advise(&status) {
            Advice::No(error) => error,
            Advice::Elsewhere(_) | Advice::Later { .. } => unreachable(status.message().to_owned()),
        })?;
        answer
            .into_inner()
            .statuses
            .into_iter()
            .map(wire::status_from)
            .collect()
    }

    /// Returns a reader for a run's logs.
    #[must_use]
    pub fn logs(&self, framework_id: &str, run: &RunId, options: LogOptions) -> Logs {
        Logs {
            node: self.clone(),
            run: RunRef {
                framework_id: framework_id.to_owned(),
                run: Some(write_run(run)),
            },
            position: options.resume.clone(),
            options,
            stream: None,
            backoff: backoff(),
            failures: 0,
            ended: false,
            incomplete: String::new(),
            start_discarded: false,
        }
    }
}

/// A reader for a run's logs.
#[derive(Debug)]
pub struct Logs {
    node: NodeClient,
    run: RunRef,
    options: LogOptions,
    position: Vec<u8>,
    stream: Option<tonic::Streaming<pb::LogChunk>>,
    backoff: Backoff,
    failures: u32,
    ended: bool,
    incomplete: String,
    start_discarded: bool,
}

impl Logs {
    /// The position after the last chunk read, for [`LogOptions::resume`].
    #[must_use]
    pub fn position(&self) -> &[u8] {
        &self.position
    }

    /// After [`LogChunk::End`], why output is or may be missing, if the agent knows of a loss.
    #[must_use]
    pub fn incomplete(&self) -> Option<&str> {
        (!self.incomplete.is_empty()).then_some(&self.incomplete)
    }

    /// After [`LogChunk::End`], whether the node dropped output before it was read.
    #[must_use]
    pub fn start_discarded(&self) -> bool {
        self.start_discarded
    }

    /// Returns the next chunk, or `None` after [`LogChunk::End`].
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node stays unreachable; reading can resume later from
    /// [`Logs::position`]. [`Error::Refused`] if the agent does not have the run, and with
    /// `LOG_INCOMPLETE` in place of `None` if output is missing.
    pub async fn next(&mut self) -> Result<Option<LogChunk>> {
        while !self.ended {
            match self.read().await {
                Ok(Some(chunk)) => {
                    self.failures = 0;
                    self.backoff.reset();
                    self.ended = matches!(chunk, LogChunk::End(_));
                    return Ok(Some(chunk));
                }
                Ok(None) => {}
                Err(Advice::No(error)) => {
                    self.ended = true;
                    return Err(error);
                }
                Err(Advice::Elsewhere(_)) => {
                    return Err(Error::Protocol(
                        "the agent answered with a leader redirect".to_owned(),
                    ));
                }
                Err(Advice::Later { after, reason }) => {
                    self.stream = None;
                    self.failures += 1;
                    if self.failures >= MAX_RETRIES {
                        self.failures = 0;
                        return Err(Error::Unavailable(reason));
                    }
                    tokio::time::sleep(self.backoff.next_delay().max(after)).await;
                }
            }
        }
        let missing = |why| Err(Error::Refused(Reason::new(Code::LogIncomplete, why)));
        self.incomplete().map_or(Ok(None), missing)
    }

    /// `None` for a chunk that carries nothing this release understands.
    async fn read(&mut self) -> Result<Option<LogChunk>, Advice> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let opened = self.open().await?;
                self.stream.insert(opened)
            }
        };
        let message = stream.message().await.map_err(|status| advise(&status))?;
        let Some(message) = message else {
            return Err(retry_later(
                "the agent closed the log stream without an end message",
            ));
        };
        if !message.position.is_empty() {
            self.position = message.position.into();
        }
        if let Some(pb::log_chunk::Chunk::End(end)) = &message.chunk {
            self.incomplete.clone_from(&end.incomplete);
            self.start_discarded = end.start_discarded;
        }
        Ok(message.chunk.and_then(chunk_from))
    }

    async fn open(&self) -> Result<tonic::Streaming<pb::LogChunk>, Advice> {
        let NodeClient { dial, address } = &self.node;
        let channel = dial.dial_node(address).await;
        let channel =
            channel.map_err(|error| retry_later(format!("connect to {address}: {error}")))?;
        let resumed = !self.position.is_empty();
        let stream = match self.options.stream {
            None => pb::LogStream::Unspecified,
            Some(LogStream::Stdout) => pb::LogStream::Stdout,
            Some(LogStream::Stderr) => pb::LogStream::Stderr,
        };
        let request = pb::LogsRequest {
            run: Some(self.run.clone()),
            stream: stream.into(),
            follow: self.options.follow,
            // The tail applies only to the first request. A resumed one has a position.
            tail_lines: self.options.tail_lines.filter(|_| !resumed),
            since_ms: self.options.since_ms,
            resume: self.position.clone().into(),
            container: self.options.container.clone(),
        };
        let answer = NodeServiceClient::new(channel).logs(request).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| advise(&status))
    }
}

fn retry_later(why: impl Into<String>) -> Advice {
    Advice::Later {
        after: Duration::ZERO,
        reason: Reason::new(Code::Unreachable, why),
    }
}

fn chunk_from(chunk: pb::log_chunk::Chunk) -> Option<LogChunk> {
    match chunk {
        pb::log_chunk::Chunk::Lines(lines) => {
            let lines: Vec<LogLine> = lines.lines.into_iter().map(line_from).collect();
            (!lines.is_empty()).then_some(LogChunk::Lines(lines))
        }
        pb::log_chunk::Chunk::Preparing(preparing) => Some(LogChunk::Preparing(LogPreparing {
            stage: preparing.stage,
            since_ms: preparing.since_ms,
            done_bytes: preparing.done_bytes,
            total_bytes: preparing.total_bytes,
        })),
        pb::log_chunk::Chunk::End(end) => Some(LogChunk::End(LogEnd {
            reason: end.reason,
            phase: wire::phase_from(end.phase),
            exit: wire::exit_from(end.exit),
        })),
    }
}

fn line_from(line: pb::LogLine) -> LogLine {
    LogLine {
        at_ns: line.at_ns,
        stream: if line.stream == i32::from(pb::LogStream::Stderr) {
            LogStream::Stderr
        } else {
            LogStream::Stdout
        },
        text: line.text.into(),
        partial: line.partial,
    }
}

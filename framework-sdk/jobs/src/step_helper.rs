//! The part of the Slurm step helper's interface that the framework needs: its variables, its framing
//! and the request that signals steps. `mete-slurm` has the helper and its other messages.
//!
//! A frame has two parts, each after its length as a big-endian u32: a JSON message, and raw bytes
//! of input or output.

use std::io;

use mete_proto::exec::STEP_HELPER;
use mete_sdk::node::{Exec, NodeClient, Session, SessionEvent};
use mete_sdk::{Code, Error, Reason, RunId};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// The variable from which the agent takes the path of the script's stdin.
pub const INPUT: &str = "METE_STDIN_FILE";

/// The variable with the address that a run's agent had at the launch.
pub const NODE_ADDRESS: &str = "METE_NODE_ADDRESS";

/// The first argument that makes the mete binary run the helper.
pub const ARGUMENT: &str = "__step";

/// The helper's mode in which it prepares a command, such as by entering a container, and executes it.
pub const TASK: &str = "task";

/// The variable that marks a job that has its GPUs only through `--exclusive`.
pub const IMPLICIT_GPUS: &str = "METE_IMPLICIT_GPUS";

/// The error for a reply that does not match the request.
pub const UNEXPECTED: &str = "unexpected reply from the step helper";

const MAX_PART_BYTES: u32 = 1 << 30;

/// Input and output have their own flow control, and a task causes only a few other messages.
const MAX_QUEUED_FRAMES: usize = 1 << 20;

/// The size of one chunk of input or output.
pub const CHUNK_BYTES: usize = 16 << 10;

/// Which processes of a job get a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The main process only.
    Main,
    /// The tasks of one step, or of all.
    Steps(Option<u32>),
    /// The main process, its children, and then the tasks of all steps.
    Full,
}

/// Queues frames in order, without blocking.
#[derive(Clone, Debug)]
pub struct Sender(mpsc::Sender<(Vec<u8>, Option<OwnedSemaphorePermit>)>);

impl Sender {
    /// The stream closes when the last clone is dropped.
    pub fn new(mut stream: impl AsyncWrite + Send + Unpin + 'static) -> Self {
        let (sender, mut frames) = mpsc::channel::<(Vec<u8>, _)>(MAX_QUEUED_FRAMES);
        mete_client::spawn(async move {
            while let Some((frame, _permit)) = frames.recv().await
                && !frame.is_empty()
                && stream.write_all(&frame).await.is_ok()
            {}
        });
        Self(sender)
    }

    /// Queues a message without bytes.
    pub fn send(&self, message: &impl Serialize) {
        self.send_bytes(message, &[], None);
    }

    /// Holds `permit` until the frame is written. The reading side notices a lost peer.
    pub fn send_bytes(
        &self,
        message: &impl Serialize,
        bytes: &[u8],
        permit: Option<OwnedSemaphorePermit>,
    ) {
        drop(self.0.try_send((frame(message, bytes), permit)));
    }

    /// Closes the stream after the queued frames, even if clones remain.
    pub fn close(&self) {
        drop(self.0.try_send((Vec::new(), None)));
    }
}

/// Encodes one frame.
pub fn frame(message: &impl Serialize, bytes: &[u8]) -> Vec<u8> {
    let json = serde_json::to_vec(message).unwrap_or_default();
    let mut frame = Vec::with_capacity(8 + json.len() + bytes.len());
    for part in [json.as_slice(), bytes] {
        frame.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
        frame.extend_from_slice(part);
    }
    frame
}

/// Reads one frame. Not cancel-safe.
pub async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<(T, Vec<u8>)> {
    let (mut json, mut bytes) = (Vec::new(), Vec::new());
    for part in [&mut json, &mut bytes] {
        let length = stream.read_u32().await?;
        if length > MAX_PART_BYTES {
            return Err(io::Error::other("oversized message"));
        }
        part.resize(length as usize, 0);
        stream.read_exact(part).await?;
    }
    Ok((serde_json::from_slice(&json)?, bytes))
}

/// Describes an error of [`receive`].
#[must_use]
pub fn describe(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        "step lost: out of memory, killed or disconnected".to_owned()
    } else {
        format!("{UNEXPECTED}: {error}")
    }
}

/// Starts a helper in a run, through its agent. Returns its input and output.
///
/// # Errors
/// As [`NodeClient::exec`].
pub async fn start(
    node: &NodeClient,
    framework: &str,
    run: &RunId,
    arguments: &[&str],
) -> mete_sdk::Result<(DuplexStream, DuplexStream)> {
    let command = [&[STEP_HELPER, ARGUMENT], arguments].concat();
    let exec = Exec {
        command: command.into_iter().map(str::to_owned).collect(),
        stdin: true,
        ..Exec::default()
    };
    let Session {
        input, mut output, ..
    } = node.exec(framework, run, exec).await?;
    let (requests, mut outgoing) = duplex(4 * CHUNK_BYTES);
    let (replies, mut incoming) = duplex(4 * CHUNK_BYTES);
    mete_client::spawn(async move {
        let mut bytes = Vec::with_capacity(CHUNK_BYTES);
        while let Ok(1..) = outgoing.read_buf(&mut bytes).await
            && input.stdin(&bytes).await.is_ok()
        {
            bytes.clear();
        }
    });
    mete_client::spawn(async move {
        while let Ok(Some(event)) = output.next().await {
            match event {
                SessionEvent::Stdout(bytes) if incoming.write_all(&bytes).await.is_ok() => {}
                SessionEvent::Stderr(_) => {}
                SessionEvent::Stdout(_) | SessionEvent::Ended { .. } => break,
            }
        }
    });
    Ok((requests, replies))
}

#[derive(Serialize)]
enum Request {
    SignalSteps {
        step: Option<u32>,
        signal: u8,
        script: bool,
    },
}

#[derive(Deserialize)]
enum Reply {
    Steps(Vec<IgnoredAny>),
    /// The script has its signal too.
    SignalledAll,
    Failed(String),
}

/// Signals the tasks of one step or of all, and with `script` the main process first. Returns whether
/// it did the latter.
///
/// # Errors
/// `NOT_FOUND` if the step is not running, `UNREACHABLE` if the helper fails, or as [`start`].
pub async fn signal(
    node: &NodeClient,
    (framework, run): (&str, &RunId),
    step: Option<u32>,
    signal: u8,
    script: bool,
) -> mete_sdk::Result<bool> {
    let (requests, mut replies) = start(node, framework, run, &[]).await?;
    let requests = Sender::new(requests);
    requests.send(&Request::SignalSteps {
        step,
        signal,
        script,
    });
    let (code, detail) = match (receive(&mut replies).await, step) {
        (Ok((Reply::Steps(steps), _)), Some(step)) if steps.is_empty() => {
            (Code::NotFound, format!("step {step} is not running"))
        }
        (Ok((Reply::Steps(_), _)), _) => return Ok(false),
        (Ok((Reply::SignalledAll, _)), _) => return Ok(true),
        (Ok((Reply::Failed(detail), _)), _) => (Code::Unreachable, detail),
        (Err(error), _) => (Code::Unreachable, describe(&error)),
    };
    Err(Error::Refused(Reason::new(code, detail)))
}

//! Serves `/containerLogs`. The agent keeps one log across a container's restarts, so an attempt's
//! lines are selected by time.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Bytes, Frame};
use hyper::{Response, StatusCode, header};
use k8s_openapi::jiff::Timestamp;
use mete_sdk::error::Error;
use mete_sdk::node::groups::{ContainerPhase, ContainerState, Groups};
use mete_sdk::node::{LogChunk, LogLine, LogOptions, LogStream, Logs};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{HttpResponse, PodRun, Query, Refusal, Server};

/// Chunks buffered per reader.
const MAX_CHUNKS: usize = 16;
/// Maximum `tailLines` for a previous attempt.
const MAX_TAIL_LINES: usize = 1_000_000;
/// Delay before closing: an API server that relays over WebSockets drops a chunk that arrives
/// together with the end.
const CLOSE_DELAY: Duration = Duration::from_millis(20);
/// Timeout for the agent's container state.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

type ChunkSender = mpsc::Sender<Result<Frame<Bytes>, io::Error>>;

/// The request's options.
#[derive(Clone, Debug, Default)]
struct LogRequest {
    follow: bool,
    timestamps: bool,
    tail: Option<u64>,
    bytes_left: Option<u64>,
    stream: Option<LogStream>,
    /// The earliest line, in Unix nanoseconds.
    from_ns: u64,
    /// The start of the next attempt.
    until_ns: Option<u64>,
}

impl LogRequest {
    fn read(query: &Query) -> Result<Self, Refusal> {
        let mut from_ns = 0;
        if let Some(seconds) = query.number("sinceSeconds")? {
            let now = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default();
            let since = now.saturating_sub(Duration::from_secs(seconds));
            from_ns = u64::try_from(since.as_nanos()).unwrap_or(0);
        }
        if let Some(time) = query.get("sinceTime") {
            let time: Timestamp = time
                .parse()
                .map_err(|error| Refusal::bad(format!("sinceTime: {error}")))?;
            from_ns = u64::try_from(time.as_nanosecond()).unwrap_or(0);
        }
        Ok(Self {
            follow: query.is_set("follow"),
            timestamps: query.is_set("timestamps"),
            tail: query.number("tailLines")?,
            bytes_left: query.number("limitBytes")?,
            stream: match query.get("stream") {
                None | Some("All") => None,
                Some("Stdout") => Some(LogStream::Stdout),
                Some("Stderr") => Some(LogStream::Stderr),
                Some(other) => {
                    let text = format!("stream: {other:?} is not All, Stdout or Stderr");
                    return Err(Refusal::bad(text));
                }
            },
            from_ns,
            until_ns: None,
        })
    }

    fn includes(&self, line: &LogLine) -> bool {
        line.at_ns >= self.from_ns && self.until_ns.is_none_or(|until| line.at_ns < until)
    }

    /// Formats a line for the client.
    fn write(&self, line: &LogLine, at_line_start: bool) -> Vec<u8> {
        let mut text = Vec::with_capacity(line.text.len() + 40);
        if self.timestamps && at_line_start {
            let at = Timestamp::from_nanosecond(line.at_ns.into()).unwrap_or_default();
            text.extend(format!("{at:.9} ").into_bytes());
        }
        text.extend(&line.text);
        if !line.partial {
            text.push(b'\n');
        }
        text
    }
}

/// Writes lines up to the request's byte limit.
struct Writer {
    request: LogRequest,
    chunks: ChunkSender,
    /// The next chunk starts a line.
    at_line_start: bool,
}

impl Writer {
    /// Returns whether to continue.
    async fn write(&mut self, lines: impl IntoIterator<Item = LogLine>) -> bool {
        let mut text = Vec::new();
        for line in lines.into_iter().filter(|line| self.request.includes(line)) {
            text.extend(self.request.write(&line, self.at_line_start));
            self.at_line_start = !line.partial;
        }
        if let Some(left) = &mut self.request.bytes_left {
            text.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
            *left = left.saturating_sub(u64::try_from(text.len()).unwrap_or(u64::MAX));
        }
        if !text.is_empty() {
            let chunk = Ok(Frame::data(text.into()));
            if self.chunks.send(chunk).await.is_err() {
                return false;
            }
        }
        self.request.bytes_left != Some(0)
    }
}

impl Server {
    /// Fetches a container's current state from its agent.
    async fn state(
        &self,
        target: &PodRun,
        name: &str,
    ) -> Result<(ContainerState, Groups), Refusal> {
        let mut groups = self.node.agent.group(&self.node.framework_id, &target.run);
        let report = tokio::time::timeout(CALL_TIMEOUT, groups.next()).await;
        let timed_out = |_| {
            Refusal(
                StatusCode::GATEWAY_TIMEOUT,
                "the agent did not answer in time".to_owned(),
            )
        };
        let group = report.map_err(timed_out)??.unwrap_or_default();
        let state = group
            .containers
            .into_iter()
            .find(|state| state.name == name);
        let pod = target.pod.metadata.name.as_deref().unwrap_or_default();
        let absent =
            || Refusal::not_found(format!("container \"{name}\" not found in pod \"{pod}\""));
        Ok((state.ok_or_else(absent)?, groups))
    }

    pub(super) async fn logs(
        &self,
        target: PodRun,
        name: &str,
        query: &Query,
    ) -> Result<HttpResponse, Refusal> {
        let mut request = LogRequest::read(query)?;
        let (state, groups) = self.state(&target, name).await?;
        let pod = target.pod.metadata.name.as_deref().unwrap_or_default();
        let ns = |ms: u64| ms.saturating_mul(1_000_000);
        let is_previous = query.is_set("previous");
        let is_waiting = state.phase() == ContainerPhase::Waiting;
        let start_ms = match (&state.before, is_previous) {
            (Some(before), true) => {
                request.until_ns = (!is_waiting).then(|| ns(log_start_ms(Some(before), &state)));
                request.follow = false;
                log_start_ms(None, before)
            }
            (None, true) => {
                let text =
                    format!("previous terminated container \"{name}\" in pod \"{pod}\" not found");
                return Err(Refusal::bad(text));
            }
            // The container is about to restart, so show its last attempt.
            (Some(before), false) if is_waiting => log_start_ms(None, before),
            (None, false) if is_waiting => {
                let reason = &state.reason;
                let text =
                    format!("container \"{name}\" in pod \"{pod}\" is waiting to start: {reason}");
                return Err(Refusal::bad(text));
            }
            (before, false) => log_start_ms(before.as_deref(), &state),
        };
        request.from_ns = request.from_ns.max(ns(start_ms));
        let options = LogOptions {
            stream: request.stream,
            follow: request.follow,
            tail_lines: request.tail.filter(|_| !is_previous),
            since_ms: Some(request.from_ns / 1_000_000),
            resume: Vec::new(),
            container: name.to_owned(),
        };
        let agent = self.node.agent.clone();
        let framework = self.node.framework_id.clone();
        let open = move |options| agent.logs(&framework, &target.run, options);
        let (chunks, receiver) = mpsc::channel(MAX_CHUNKS);
        let end = chunks.clone();
        let writer = Writer {
            request,
            chunks,
            at_line_start: true,
        };
        mete_client::spawn(async move {
            let logs = open(options.clone());
            if is_previous {
                stream_previous(logs, writer).await;
            } else {
                stream_current(open, (logs, options), writer, (groups, state)).await;
            }
            tokio::time::sleep(CLOSE_DELAY).await;
            drop(end);
        });
        let body = StreamBody::new(ReceiverStream::new(receiver)).boxed();
        let mut response = Response::new(body);
        let kind = header::HeaderValue::from_static("text/plain");
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
        Ok(response)
    }
}

/// Where an attempt's log starts, in Unix milliseconds. Output can precede the recorded start and
/// follow the recorded exit slightly.
fn log_start_ms(previous: Option<&ContainerState>, attempt: &ContainerState) -> u64 {
    match previous {
        Some(previous) => previous.ended_ms.midpoint(attempt.started_ms),
        None if attempt.restarts == 0 => 0,
        None => attempt.started_ms.saturating_sub(50),
    }
}

/// Streams a previous attempt. Its tail is known only after reading all of it.
async fn stream_previous(mut logs: Logs, mut writer: Writer) {
    let max_lines = writer
        .request
        .tail
        .and_then(|tail| usize::try_from(tail).ok());
    let mut buffer = VecDeque::new();
    while let Ok(Some(LogChunk::Lines(lines))) = logs.next().await {
        let lines = lines
            .into_iter()
            .filter(|line| writer.request.includes(line));
        let Some(max_lines) = max_lines else {
            if !writer.write(lines.collect::<Vec<_>>()).await {
                return;
            }
            continue;
        };
        for line in lines {
            buffer.push_back(line);
            if buffer.len() > max_lines.min(MAX_TAIL_LINES) {
                buffer.pop_front();
            }
        }
    }
    writer.write(buffer).await;
}

/// Waits until the agent reports that this attempt has exited.
async fn until_exited(mut groups: Groups, state: &ContainerState) {
    loop {
        let report = match groups.next().await {
            Ok(report) => report,
            Err(Error::Unavailable(_)) => continue,
            Err(_) => return,
        };
        let mut all = report.into_iter().flat_map(|group| group.containers);
        let now = all.find(|container| container.name == state.name);
        if now.is_none_or(|now| now.id != state.id || now.phase() != ContainerPhase::Running) {
            return;
        }
    }
}

/// Streams the current attempt. Following stops at its exit, though the log continues.
async fn stream_current(
    open: impl Fn(LogOptions) -> Logs,
    (mut logs, options): (Logs, LogOptions),
    mut writer: Writer,
    (groups, state): (Groups, ContainerState),
) {
    let follow_requested = options.follow;
    let follows = follow_requested && state.phase() == ContainerPhase::Running;
    let exited = async {
        if follows {
            until_exited(groups, &state).await;
        } else if !follow_requested {
            std::future::pending().await
        }
    };
    tokio::pin!(exited);
    loop {
        let chunk = tokio::select! {
            chunk = logs.next() => chunk,
            () = &mut exited => break,
            () = writer.chunks.closed() => return,
        };
        match chunk {
            Ok(Some(LogChunk::Lines(lines))) => {
                if !writer.write(lines).await {
                    return;
                }
            }
            Ok(Some(LogChunk::Preparing(_))) => {}
            Ok(Some(LogChunk::End(_)) | None) => return,
            Err(error) => {
                let _gone = writer.chunks.send(Err(io::Error::other(error))).await;
                return;
            }
        }
    }
    // Send the remaining lines.
    let mut rest = open(LogOptions {
        follow: false,
        resume: logs.position().to_vec(),
        ..options
    });
    while let Ok(Some(LogChunk::Lines(lines))) = rest.next().await {
        if !writer.write(lines).await {
            return;
        }
    }
}

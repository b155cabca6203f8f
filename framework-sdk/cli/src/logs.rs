//! Streams a task's log from its agent to stdout and stderr. After a disconnect it resumes at the
//! last position, so no line is lost or repeated. An incomplete log is an error.

use std::time::Instant;

use clap::Args;
use mete_model::{Bytes, Code, RunId, Span, TaskId};
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Kind, Task};
use mete_proto::exec::DETACH_AFTER;
use mete_proto::types::v1 as types;
use mete_sdk::node::{
    LogChunk, LogEnd, LogLine, LogOptions, LogPreparing, LogStream, Logs, NodeClient,
};
use parking_lot::Mutex;

use self::receipts::Receipts;
use crate::client::Cluster;
use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::output::progress::{Mode, Progress};
use crate::output::view::Time;
use crate::output::{display, note, out_bytes, reader_is_gone, view};

mod receipts;

/// The flags that select and format log lines.
#[derive(Clone, Debug, Default, Args)]
pub struct Reading {
    /// Keep printing new output until the task ends
    #[arg(short, long)]
    pub follow: bool,
    /// Print only the last N lines
    #[arg(long, value_name = "N")]
    pub tail: Option<u64>,
    /// Print only lines newer than this, such as 10m
    #[arg(long, value_name = "SPAN")]
    pub since: Option<Span>,
    /// Print only stderr
    #[arg(long)]
    pub stderr: bool,
    /// Prefix each line with its source
    #[arg(long)]
    pub prefix: bool,
    /// Read this container's log instead of the first container's
    #[arg(long, value_name = "NAME")]
    pub container: Option<String>,
}

/// A run and the address of its agent.
#[derive(Clone, Debug)]
pub struct Source {
    /// The display name, such as "train-41/0".
    pub label: String,
    /// Its framework.
    pub framework_id: String,
    /// The run.
    pub run: RunId,
    /// The node API of its agent.
    pub node_address: String,
}

impl Source {
    /// Builds a source from a protobuf run reference.
    ///
    /// # Errors
    /// `UNSUPPORTED` if the node has no address, `INTERNAL` if the reference is invalid.
    pub fn new(label: &str, run: Option<&types::RunRef>, node_address: &str) -> Outcome<Self> {
        if node_address.is_empty() {
            let message = format!(
                "cannot contact the agent of {label}: its node is simulated or not known yet"
            );
            return Err(CliError::new(Code::Unsupported, message));
        }
        let unnamed = || CliError::new(Code::Internal, format!("{label} has no valid run ID"));
        let reference = run.ok_or_else(unnamed)?;
        let run = reference.run.as_ref().ok_or_else(unnamed)?;
        let task = TaskId::new(&run.task).map_err(|_| unnamed())?;
        Ok(Self {
            label: label.to_owned(),
            framework_id: reference.framework_id.clone(),
            run: RunId::new(task, run.attempt),
            node_address: node_address.to_owned(),
        })
    }
}

/// Where the bytes go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Target {
    /// stdout to stdout, stderr to stderr.
    #[default]
    Own,
    /// Both to stderr: stdout is for something else.
    Stderr,
    /// One JSON object for each line, to stdout.
    Json,
}

/// Options for streaming a log.
#[derive(Clone, Debug, Default)]
pub struct CopyOptions {
    /// The log flags.
    pub reading: Reading,
    /// The destination.
    pub target: Target,
    /// How to report the task's preparation, such as an image pull.
    pub progress: Mode,
    /// This is the client that the task waits for.
    pub is_attached: bool,
}

impl CopyOptions {
    /// Options that copy the log in the command's output format.
    #[must_use]
    pub fn new(client: &Client, reading: Reading) -> Self {
        let is_json = client.style.format.is_machine();
        Self {
            reading,
            target: if is_json { Target::Json } else { Target::Own },
            progress: client.globals.progress,
            is_attached: false,
        }
    }
}

/// Copies a log to its end and returns why it ended.
///
/// When following, it retries an unreachable node for as long as the task is alive. It also follows
/// the agent to a new address.
///
/// # Errors
/// The agent's refusal; `UNREACHABLE` when not following, or when the task is over;
/// `LOG_INCOMPLETE` after the last line if the agent has lost output.
pub async fn copy(cluster: &Cluster, source: Source, options: CopyOptions) -> Outcome<LogEnd> {
    let receipts = Receipts::new(source.clone());
    let copied = tokio::select! {
        copied = Box::pin(copy_to_end(cluster, source, &options, &receipts)) => copied,
        never = receipts.keep_sending(), if options.is_attached => match never {},
    };
    if options.is_attached && copied.as_ref().is_err_and(|it| it.is(Code::File)) {
        receipts.detach().await;
    }
    copied
}

async fn copy_to_end(
    cluster: &Cluster,
    mut source: Source,
    options: &CopyOptions,
    receipts: &Receipts,
) -> Outcome<LogEnd> {
    let mut position = Vec::new();
    let since_ms = options
        .reading
        .since
        .map(|since| display::now().0.saturating_sub(since.0));
    let (mut unreachable_since, mut held) = (None, LongLine::default());
    let mut progress = Progress::new(options.progress, &source.label, "Ctrl-C to detach");
    loop {
        let mut logs = open(&source, options, since_ms, position.clone());
        let error = loop {
            match logs.next().await {
                Ok(Some(LogChunk::Preparing(preparing))) => {
                    progress.set_fraction(preparing.done_bytes, preparing.total_bytes);
                    progress.report(&state_of(&preparing));
                }
                Ok(Some(LogChunk::Lines(lines))) => {
                    progress.clear();
                    unreachable_since = None;
                    let lines = match options.reading.prefix {
                        true => held.pass(lines),
                        false => lines,
                    };
                    // A reader that pauses blocks the write, and must not block the receipts.
                    let (from, how) = (source.clone(), options.clone());
                    let writing = tokio::task::spawn_blocking(move || write(&from, &how, &lines));
                    let written = writing.await;
                    written
                        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
                    receipts.record(&source, logs.position());
                    if reader_is_gone() {
                        return Ok(LogEnd {
                            reason: "stdout was closed".to_owned(),
                            phase: None,
                            exit: None,
                        });
                    }
                }
                Ok(Some(LogChunk::End(end))) => {
                    write(&source, options, &held.0)?;
                    return logs.incomplete().map_or(Ok(end), |why| {
                        let message = format!("the log of {} is incomplete: {why}", source.label);
                        Err(CliError::new(Code::LogIncomplete, message))
                    });
                }
                Ok(None) => break mete_sdk::Error::Closed,
                Err(error) => break error,
            }
        };
        position = logs.position().to_vec();
        let is_unreachable = matches!(error, mete_sdk::Error::Unavailable(_));
        if !is_unreachable && error.code() != Some(Code::NotFound) {
            return Err(from_sdk(&source, &error));
        }
        let old_address = source.node_address.clone();
        let ended = refresh_source(cluster, &mut source).await;
        if source.node_address != old_address {
            // Its agent listens somewhere else now, or this attempt ran on another node.
            continue;
        }
        // The last output of an attached task outlasts a restart of its agent.
        let is_patient = options.is_attached
            && is_unreachable
            && unreachable_since.is_none_or(|it: Instant| it.elapsed() < DETACH_AFTER);
        if let Some(detail) = ended.filter(|_| !is_patient) {
            return Err(from_sdk(&source, &error).detail(detail));
        }
        if !is_unreachable || !options.reading.follow {
            return Err(from_sdk(&source, &error));
        }
        if unreachable_since.is_none() {
            note(&format!(
                "-- {}: its node is unreachable; retrying --",
                source.label
            ));
            unreachable_since = Some(Instant::now());
        }
    }
}

/// The current preparation step of a task that has not started, if there is a slow one.
pub async fn preparing(source: &Source) -> Option<String> {
    match open(source, &CopyOptions::default(), None, Vec::new())
        .next()
        .await
    {
        Ok(Some(LogChunk::Preparing(preparing))) => Some(state_of(&preparing)),
        Ok(Some(LogChunk::Lines(_) | LogChunk::End(_)) | None) | Err(_) => None,
    }
}

/// Formats "pull the image python:3.12, 35 % of 120 MiB". The percentage moves in steps, because
/// each change may print a line.
pub fn state_of(preparing: &LogPreparing) -> String {
    const STEP: u64 = 5;
    let (done, total) = (preparing.done_bytes, preparing.total_bytes);
    let stage = &preparing.stage;
    match done.saturating_mul(100 / STEP).checked_div(total) {
        Some(steps) => format!(
            "{stage}, {} % of {}",
            steps.saturating_mul(STEP),
            Bytes(total)
        ),
        None => stage.clone(),
    }
}

fn open(source: &Source, how: &CopyOptions, since_ms: Option<u64>, resume: Vec<u8>) -> Logs {
    let reading = &how.reading;
    let options = LogOptions {
        stream: reading.stderr.then_some(LogStream::Stderr),
        follow: reading.follow,
        tail_lines: reading.tail,
        since_ms,
        resume,
        container: reading.container.clone().unwrap_or_default(),
    };
    let node = NodeClient::new(mete_client::dialer(), &source.node_address);
    node.logs(&source.framework_id, &source.run, options)
}

/// Asks the masters about a task, and updates its agent's address. Returns what became of the task
/// if there is no reason to wait for it any longer.
pub async fn refresh_source(cluster: &Cluster, source: &mut Source) -> Option<String> {
    let name = format!("{}/{}", source.framework_id, source.run);
    let task = match cluster.get(Kind::Task, &name).await {
        Ok((_, object)) => match object.object {
            Some(Row::Task(task)) => task,
            _ => return None,
        },
        Err(error) if error.is(Code::NotFound) => {
            return Some("the masters no longer have a record of its task".to_owned());
        }
        Err(_) => return None,
    };
    if !task.node_address.is_empty() {
        source.node_address.clone_from(&task.node_address);
    }
    outcome(&task)
}

fn outcome(task: &Task) -> Option<String> {
    let (node, phase) = (&task.node, display::phase(task.phase()));
    if task.ended_ms == 0 {
        // A framework may go on waiting for a replaceable task, as batch does while its host answers.
        let is_given_up =
            task.replaceable_since_ms != 0 && (task.kill_owed || task.replaced_by.is_some());
        return is_given_up.then(|| format!("node {node} has been unreachable for too long"));
    }
    Some(match task.reason.as_str() {
        "" => format!("its task on node {node} is {phase}"),
        reason => format!("its task on node {node} is {phase} ({reason})"),
    })
}

/// Writes lines in order.
fn write(source: &Source, options: &CopyOptions, lines: &[LogLine]) -> Outcome {
    /// Held while writing, because the logs of an array are copied at the same time.
    static PREFIXES: Mutex<[Prefixer; 2]> = Mutex::new([Prefixer(None), Prefixer(None)]);
    let [of_stdout, of_stderr] = &mut *PREFIXES.lock();
    let mut bytes = Vec::new();
    let mut to_stderr = false;
    for line in lines {
        let stderr = match (options.target, line.stream) {
            (Target::Own, LogStream::Stderr) | (Target::Stderr, _) => true,
            (Target::Own, LogStream::Stdout) | (Target::Json, _) => false,
        };
        if stderr != to_stderr {
            flush(&bytes, to_stderr)?;
            bytes.clear();
            to_stderr = stderr;
        }
        if options.target == Target::Json {
            let item = view::to_json(&LogLineView::new(line, &source.label));
            bytes.extend_from_slice(format!("{item}\n").as_bytes());
            continue;
        }
        if options.reading.prefix {
            let prefixer = if stderr {
                &mut *of_stderr
            } else {
                &mut *of_stdout
            };
            prefixer.add(&mut bytes, &source.label, &line.text, line.partial);
        } else {
            bytes.extend_from_slice(&line.text);
        }
        if !line.partial {
            bytes.push(b'\n');
        }
    }
    flush(&bytes, to_stderr)
}

/// Holds back the parts into which a node has split a long line, so that no other log's output comes
/// between them.
#[derive(Default)]
struct LongLine(Vec<LogLine>);

impl LongLine {
    const PART_BYTES: usize = 16 << 10;
    const MAX_PARTS: usize = 256;

    /// Returns the lines that can be written.
    fn pass(&mut self, lines: Vec<LogLine>) -> Vec<LogLine> {
        let mut all = std::mem::take(&mut self.0);
        all.extend(lines);
        let is_split = |it: &&LogLine| it.partial && it.text.len() >= Self::PART_BYTES;
        let parts = all.iter().rev().take_while(is_split).count();
        if parts < Self::MAX_PARTS {
            self.0 = all.split_off(all.len() - parts);
        }
        all
    }
}

/// Prefixes the lines of one output stream. It holds the source whose line is unfinished.
struct Prefixer(Option<String>);

impl Prefixer {
    fn add(&mut self, bytes: &mut Vec<u8>, label: &str, text: &[u8], is_partial: bool) {
        let prefix = format!("{label}: ");
        match std::mem::replace(&mut self.0, is_partial.then(|| label.to_owned())) {
            Some(open) if open == label => {}
            Some(_) => bytes.extend(format!("\n{prefix}").bytes()),
            None => bytes.extend(prefix.bytes()),
        }
        // A progress bar returns to the start of the line, and would overwrite the prefix.
        for (at, part) in text.split_inclusive(|it| *it == b'\r').enumerate() {
            if at > 0 {
                bytes.extend(prefix.bytes());
            }
            bytes.extend_from_slice(part);
        }
    }
}

fn flush(bytes: &[u8], to_stderr: bool) -> Outcome {
    if bytes.is_empty() {
        return Ok(());
    }
    if !to_stderr {
        return out_bytes(bytes);
    }
    use std::io::Write;
    // A failed write to stderr cannot be reported.
    let _ = std::io::stderr().lock().write_all(bytes);
    Ok(())
}

view! {
    struct LogLineView(line: &LogLine, source: &str) {
        source: String = source.to_owned(),
        at: Time = Time(line.at_ns / 1_000_000),
        stream: &'static str = match line.stream {
            LogStream::Stdout => "STDOUT",
            LogStream::Stderr => "STDERR",
        },
        text: String = String::from_utf8_lossy(&line.text).into_owned(),
        partial: bool,
    }
}

/// Converts an SDK error.
pub fn from_sdk(source: &Source, error: &mete_sdk::Error) -> CliError {
    let (code, what) = if matches!(error, mete_sdk::Error::Unavailable(_)) {
        (Code::Unreachable, "the node's agent does not answer".into())
    } else {
        (error.code().unwrap_or(Code::Internal), error.to_string())
    };
    let message = format!("the output of {} is missing: {what}", source.label);
    CliError::new(code, message).detail(format!("agent address: {}", source.node_address))
}

/// Prints why the log ended, on stderr.
pub fn print_end(label: &str, end: &LogEnd) {
    note(&format!("-- {label} {} --", end_summary(end)));
}

/// `finished, exit 0`: the phase first, unless the agent's reason says it already.
fn end_summary(end: &LogEnd) -> String {
    let phase = end
        .phase
        .map(|phase| phase.to_string().to_lowercase())
        .unwrap_or_default();
    if phase.is_empty() || end.reason.contains(&phase) {
        end.reason.clone()
    } else {
        format!("{phase}, {}", end.reason)
    }
}

#[cfg(test)]
mod tests {
    use mete_model::TaskPhase;

    use super::*;

    #[test]
    fn summary_has_phase_and_reason() {
        let end = |reason: &str, phase| LogEnd {
            reason: reason.to_owned(),
            phase,
            exit: None,
        };
        assert_eq!(
            end_summary(&end("exit 7", Some(TaskPhase::Failed))),
            "failed, exit 7"
        );
        assert_eq!(
            end_summary(&end("finished, exit 0", Some(TaskPhase::Finished))),
            "finished, exit 0"
        );
        assert_eq!(
            end_summary(&end("log removed by retention", None)),
            "log removed by retention"
        );
    }

    #[test]
    fn unfinished_lines_of_two_sources_stay_apart() {
        let (mut prefixer, mut bytes) = (Prefixer(None), Vec::new());
        for (label, text) in [("a", "1%"), ("a", "\r2%"), ("b", "load"), ("a", "!")] {
            prefixer.add(&mut bytes, label, text.as_bytes(), true);
        }
        assert_eq!(bytes, b"a: 1%\ra: 2%\nb: load\na: !");
    }

    #[test]
    fn follows_only_live_tasks() {
        let mut task = Task {
            phase: types::TaskPhase::Running.into(),
            node: "n1".to_owned(),
            ..Task::default()
        };
        assert_eq!(outcome(&task), None);
        task.replaceable_since_ms = 1;
        assert_eq!(outcome(&task), None);
        task.kill_owed = true;
        assert!(outcome(&task).is_some());
        task.set_phase(types::TaskPhase::Lost);
        (task.ended_ms, task.reason) = (2, "AGENT_GONE".to_owned());
        let detail = outcome(&task).expect("it is over");
        assert_eq!(detail, "its task on node n1 is lost (AGENT_GONE)");
    }
}

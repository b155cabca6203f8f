//! The JSON Lines protocol between an executor and the user's program: one task per line on stdin,
//! one answer per line on stdout.

use std::process::Stdio;
use std::time::Duration;

use mete_proto::batch::v1::RunTask;
use mete_proto::exec::SMALL_HEAP;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const MAX_ANSWER_BYTES: usize = 64 << 10;

/// How long the program may take to exit after its stdin is closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the program may take to report that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(3600);

/// The outcome of a task.
pub(super) enum Answer {
    /// Its output, in JSON.
    Done(String),
    /// The error that the program reported.
    Failed(String),
    /// A process failed: its exit code or negated signal number, and a description.
    Exited(i32, String),
    /// A process could not be started.
    NotStarted(String),
    /// The program crashed or broke the protocol, and must be restarted.
    Lost(String),
}

/// One line of the program's stdout.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Reply {
    ready: bool,
    /// The task being answered; optional.
    task: Option<String>,
    ok: Option<bool>,
    output: Option<Box<RawValue>>,
    error: Value,
}

/// A running program. Dropping it kills its process group.
#[derive(Debug)]
pub(super) struct Program {
    child: Child,
    /// Its process group, which may outlive it.
    group: Option<Pid>,
    /// Closed by dropping it, and by nothing else.
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
}

impl Drop for Program {
    fn drop(&mut self) {
        if let Some(group) = self.group {
            // This fails harmlessly if the group is already empty.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Program {
    /// Starts the program and waits for its ready line.
    pub(super) async fn start(command: &[String]) -> Result<Self, String> {
        let (name, arguments) = command.split_first().ok_or("no command given")?;
        let mut child = Command::new(name)
            .args(arguments)
            .env_remove(SMALL_HEAP)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(|error| format!("cannot start {name}: {error}"))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (input, output) = pipes.ok_or("the program has no stdin or stdout pipe")?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        let mut program = Self {
            group: pid.and_then(Pid::from_raw),
            child,
            input: Some(input),
            output: BufReader::new(output),
        };
        let reply = tokio::time::timeout(READY_TIMEOUT, program.read_reply()).await;
        let reply = reply
            .map_err(|_late| format!("the program printed nothing within {READY_TIMEOUT:?}"))??;
        if reply.ready {
            return Ok(program);
        }
        Err("the program's first line is not {\"ready\":true}".to_owned())
    }

    /// Waits for the program to exit and describes its exit status.
    pub(super) async fn ended(&mut self) -> String {
        let status = self.child.wait().await;
        status.map_or_else(|error| error.to_string(), |status| status.to_string())
    }

    /// Sends a task and waits for the answer.
    pub(super) async fn run_task(&mut self, task: &RunTask) -> Answer {
        let work = task.work.clone().unwrap_or_default();
        // Passed on verbatim, so that numbers keep all their digits.
        let input: &RawValue = match serde_json::from_str(&task.input) {
            Ok(input) => input,
            Err(error) => {
                return Answer::Failed(format!("the task's input is not valid JSON: {error}"));
            }
        };
        if !self.output.buffer().is_empty() {
            let why = "the program printed more than one line for the previous task";
            return Answer::Lost(why.to_owned());
        }
        let (name, attempt) = (Value::from(work.task.as_str()), work.attempt);
        let line = format!(r#"{{"task":{name},"attempt":{attempt},"input":{input}}}"#);
        if let Err(error) = self.write_line(&format!("{line}\n")).await {
            return Answer::Lost(format!("cannot send the task to the program: {error}"));
        }
        let reply = match self.read_reply().await {
            Ok(reply) => reply,
            Err(why) => return Answer::Lost(why),
        };
        if reply.task.is_some_and(|task| task != work.task) {
            return Answer::Lost("the program answered a different task".to_owned());
        }
        match (reply.ok, reply.error) {
            (Some(true), _) => Answer::Done(
                reply
                    .output
                    .as_deref()
                    .map_or("null", RawValue::get)
                    .to_owned(),
            ),
            (Some(false), Value::String(error)) => Answer::Failed(error),
            (Some(false), error) => Answer::Failed(error.to_string()),
            (None, _) => Answer::Lost("the program's answer has no \"ok\"".to_owned()),
        }
    }

    async fn write_line(&mut self, line: &str) -> std::io::Result<()> {
        let input = self.input.as_mut().ok_or(std::io::ErrorKind::BrokenPipe)?;
        input.write_all(line.as_bytes()).await?;
        input.flush().await
    }

    async fn read_reply(&mut self) -> Result<Reply, String> {
        let mut line = Vec::new();
        let limit = u64::try_from(MAX_ANSWER_BYTES + 1).unwrap_or(u64::MAX);
        let mut output = (&mut self.output).take(limit);
        let read = output.read_until(b'\n', &mut line).await;
        match read {
            Err(error) => Err(format!("cannot read the program's output: {error}")),
            Ok(0) => Err(format!("the program ended: {}", self.ended().await)),
            Ok(bytes) if bytes > MAX_ANSWER_BYTES => Err(format!(
                "the program's answer is longer than {MAX_ANSWER_BYTES} bytes; write it to a file \
                 and return the file name"
            )),
            Ok(_) => serde_json::from_slice(&line).map_err(|error| {
                let shown: String = String::from_utf8_lossy(&line).chars().take(60).collect();
                format!("the program printed '{}': {error}", shown.trim_end())
            }),
        }
    }

    /// Closes the program's stdin and waits, with a timeout, for it to exit.
    pub(super) async fn leave(mut self) {
        self.input = None;
        let _late = tokio::time::timeout(EXIT_TIMEOUT, self.child.wait()).await;
    }
}

#[cfg(test)]
mod tests {
    use mete_proto::batch::v1::Assigned;
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    async fn start(script: &str) -> Result<Program, String> {
        Program::start(&["sh", "-c", script].map(str::to_owned)).await
    }

    fn task(input: &str) -> RunTask {
        RunTask {
            work: Some(Assigned {
                task: "t-1/0".to_owned(),
                attempt: 1,
            }),
            input: input.to_owned(),
            timeout_ms: 0,
        }
    }

    #[tokio::test]
    async fn one_line_per_task() {
        let script = "echo '{\"ready\":true}'; while read -r line; do
            case $line in
              *bad*) echo '{\"ok\":false,\"error\":\"bad\"}';;
              *odd*) echo odd;;
              *) echo \"{\\\"ok\\\":true,\\\"output\\\":$line}\";;
            esac; done";
        let mut program = start(script).await.expect("ready");
        let Answer::Done(output) = program
            .run_task(&task(r#"{"b":12345678901234567890123,"a":1.10}"#))
            .await
        else {
            panic!("it is done");
        };
        let line = r#"{"task":"t-1/0","attempt":1,"input":{"b":12345678901234567890123,"a":1.10}}"#;
        assert_eq!(output, line);
        let failed = program.run_task(&task("\"bad\"")).await;
        assert!(matches!(failed, Answer::Failed(why) if why == "bad"));
        let lost = program.run_task(&task("\"odd\"")).await;
        assert!(matches!(lost, Answer::Lost(why) if why.contains("printed 'odd'")));
        program.leave().await;
    }

    #[tokio::test]
    async fn drop_kills_orphaned_children() {
        let script = "echo '{\"ready\":true}'; sleep 1000 & exit 1";
        let mut program = start(script).await.expect("ready");
        program.ended().await;
        // A surviving child process would keep the pipe open.
        let pipe = rustix::io::dup(program.output.get_ref()).expect("a descriptor");

        drop(program);

        let minute = Timespec::try_from(Duration::from_secs(60)).expect("a time");
        let closed = poll(&mut [PollFd::new(&pipe, PollFlags::HUP)], Some(&minute));
        assert_eq!(closed, Ok(1));
    }

    #[tokio::test]
    async fn start_requires_ready_line() {
        let why = start("echo hello").await.expect_err("not ready");
        assert!(why.contains("printed 'hello'"), "{why}");
        let why = start("exit 3").await.expect_err("it ended");
        assert!(why.contains("exit status: 3"), "{why}");
    }
}

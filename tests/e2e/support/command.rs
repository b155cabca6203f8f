//! Runs `mete` commands, and parses and asserts on their output.

use std::fmt;
use std::fs::File;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::daemon::program_of;
use super::{CLIENT, Site};

/// A command that takes longer is considered hung.
const TIMEOUT: Duration = Duration::from_secs(120);

static RUNS: AtomicU32 = AtomicU32::new(0);

/// A command's exit code and output.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) args: Vec<String>,
    /// The exit code, or the negated number of the signal that killed it.
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "mete {} exited {}\n--- stdout\n{}--- stderr\n{}---",
            self.args.join(" "),
            self.code,
            self.stdout,
            self.stderr
        )
    }
}

impl Answer {
    /// Asserts success, and returns stdout without trailing whitespace.
    pub(crate) fn done(&self) -> String {
        assert_eq!(self.code, 0, "{self}");
        self.stdout.trim_end().to_owned()
    }

    /// Asserts a failure with this exit code and reason code, in the standard error format on
    /// stderr and without a panic.
    pub(crate) fn refused(&self, code: i32, reason: &str) -> &Self {
        assert_eq!(self.code, code, "{self}");
        assert!(!self.stderr.contains("panicked"), "{self}");
        assert!(
            self.stderr.contains(&format!("error[{reason}]: ")),
            "no {reason} in {self}"
        );
        assert!(
            self.stderr.contains(&format!("mete help {reason}")),
            "no way to help in {self}"
        );
        let shown = self
            .stderr
            .lines()
            .skip_while(|line| !line.starts_with("error["))
            .count();
        assert!(shown <= 8, "an error is eight lines at the most: {self}");
        self
    }

    /// Asserts that stderr contains `text`.
    pub(crate) fn stderr_has(&self, text: &str) -> &Self {
        assert!(self.stderr.contains(text), "'{text}' is missing in {self}");
        self
    }
}

/// Runs `mete` to completion, with additional environment variables.
pub(crate) fn run(site: &Site, args: &[&str], environment: &[(&str, &str)]) -> Answer {
    run_to(site, args, environment, None)
}

/// Like [`run`], on a daemon's machine.
pub(crate) fn run_on(site: &Site, name: &str, args: &[&str]) -> Answer {
    run_command(site, program_of(site, name), args, None)
}

/// Like [`run`], optionally redirecting stdout.
pub(crate) fn run_to(
    site: &Site,
    args: &[&str],
    environment: &[(&str, &str)],
    redirect: Option<File>,
) -> Answer {
    let mut command = program_of(site, CLIENT);
    command.envs(environment.iter().copied());
    run_command(site, command, args, redirect)
}

/// Runs any command to completion.
pub(crate) fn run_command(
    site: &Site,
    mut command: Command,
    args: &[&str],
    redirect: Option<File>,
) -> Answer {
    let number = RUNS.fetch_add(1, Ordering::Relaxed);
    let paths = [".out", ".err"].map(|end| site.path("tmp").join(format!("run-{number}{end}")));
    let [out, err] = paths
        .each_ref()
        .map(|path| File::create(path).expect("a file"));
    command.args(args);
    let mut child = command
        .stdin(Stdio::null())
        .stdout(redirect.unwrap_or(out))
        .stderr(err)
        .spawn()
        .expect("starts");
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("the child can be waited for") {
            break Some(status);
        }
        if started.elapsed() > TIMEOUT {
            // Reported below.
            let _ended = child.kill();
            let _reaped = child.wait();
            break None;
        }
        std::thread::sleep(Duration::from_millis(3));
    };
    let [stdout, stderr] = paths.map(|path| {
        let bytes = std::fs::read(&path).unwrap_or_default();
        let _gone_with_the_site = std::fs::remove_file(&path);
        String::from_utf8_lossy(&bytes).into_owned()
    });
    let args = args.iter().map(|arg| (*arg).to_owned()).collect();
    let code = status
        .and_then(|status| status.code().or(status.signal().map(|number| -number)))
        .unwrap_or(-1);
    let answer = Answer {
        args,
        code,
        stdout,
        stderr,
    };
    assert!(status.is_some(), "did not end within {TIMEOUT:?}: {answer}");
    answer
}

/// The top-level object of all `-o json` output.
#[derive(Clone, Debug)]
pub(crate) struct Envelope(pub(crate) Value);

impl Envelope {
    /// Parses and validates a command's output.
    pub(crate) fn read(answer: &Answer) -> Self {
        let value: Value = serde_json::from_str(&answer.stdout)
            .unwrap_or_else(|error| panic!("no JSON ({error}): {answer}"));
        assert_eq!(value["schema"], "mete.cli/v1", "{answer}");
        assert!(
            value["kind"].as_str().is_some_and(|kind| !kind.is_empty()),
            "{answer}"
        );
        assert!(value["items"].is_array(), "{answer}");
        assert!(value["warnings"].is_array(), "{answer}");
        let revision = value.get("revision");
        let ok = revision.is_some_and(|revision| revision.is_null() || revision.is_u64());
        assert!(ok, "revision is a number or null: {answer}");
        Self(value)
    }

    pub(crate) fn kind(&self) -> &str {
        self.0["kind"].as_str().unwrap_or_default()
    }

    pub(crate) fn items(&self) -> &[Value] {
        self.0["items"].as_array().map_or(&[], Vec::as_slice)
    }

    /// The only item.
    pub(crate) fn one(&self) -> &Value {
        assert_eq!(self.items().len(), 1, "one item in {}", self.0);
        &self.items()[0]
    }

    /// The item with this text in this field.
    pub(crate) fn find(&self, field: &str, text: &str) -> Result<&Value, String> {
        let found = self
            .items()
            .iter()
            .find(|item| item[field].as_str() == Some(text));
        found.ok_or_else(|| format!("no {field} {text} in {}", self.0))
    }

    /// The texts of one field, in order.
    pub(crate) fn texts(&self, field: &str) -> Vec<&str> {
        self.items()
            .iter()
            .filter_map(|item| item[field].as_str())
            .collect()
    }
}

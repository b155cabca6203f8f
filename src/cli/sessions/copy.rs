//! `mete task cp`: copies files to or from a task by running `tar` in it, as `kubectl cp` does.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::logs::Source;
use mete_cli::output::{View, note, out_bytes, reader_is_gone, view};
use mete_cli::sessions::relay::code;
use mete_cli::sessions::{open, refused, terminal};
use mete_common::archive::{Destination, pack, split};
use mete_common::shell::quote;
use mete_model::{Code, Exit};
use mete_sdk::node::{Exec, SessionEvent};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::cli::task::source;
use crate::values;

/// Chunks buffered between the local files and the session.
const MAX_QUEUED_CHUNKS: usize = 4;

/// Maximum chunk size in bytes.
const MAX_CHUNK_BYTES: usize = 64 << 10;

/// Maximum bytes kept of `tar`'s stderr.
const MAX_STDERR_BYTES: usize = 8 << 10;

/// `task cp`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Copies files and directories with their modes, times and links. The task must have `tar`.
If the destination is an existing directory, the source is copied into it. - is a tar archive on
stdin or stdout. Start a local path with ./ or / if it contains a colon.")]
pub struct TaskCopy {
    /// Source
    #[arg(value_name = "[TASK:]PATH", value_hint = clap::ValueHint::AnyPath)]
    pub from: String,
    /// Destination
    #[arg(value_name = "[TASK:]PATH", value_hint = clap::ValueHint::AnyPath)]
    pub to: String,
    /// The container, if the task has several
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub container: Option<String>,
}

/// One side of a copy.
#[derive(Debug, PartialEq, Eq)]
enum Side<'a> {
    /// stdin or stdout, as a tar archive.
    Archive,
    /// A local path.
    Local(&'a Path),
    /// A path in a task.
    Remote(&'a str, &'a str),
}

impl<'a> Side<'a> {
    fn read(text: &'a str) -> Self {
        let is_plain = ["/", "./", "../", "~"]
            .iter()
            .any(|start| text.starts_with(start));
        match text.split_once(':') {
            _ if text == "-" => Self::Archive,
            Some((task, path)) if !is_plain && !task.is_empty() => Self::Remote(task, path),
            Some(_) | None => Self::Local(Path::new(text)),
        }
    }
}

view! {
    struct CopiedView as "Copied" { name: String, from: String, to: String, bytes: u64 }
}

/// Runs the command.
///
/// # Errors
/// Neither or both sides are a task; the task has no `tar`, or that fails; a file here cannot be
/// read or written.
pub async fn copy(client: &Client, flags: TaskCopy) -> Outcome {
    let (from, to) = (&flags.from, &flags.to);
    let container = flags.container.as_deref().unwrap_or_default();
    let tar = |source| Tar {
        client,
        source,
        container,
    };
    let sides = (Side::read(from), Side::read(to));
    let bytes = match &sides {
        (Side::Remote(task, path), to @ (Side::Archive | Side::Local(_))) => {
            tar(source(client, task).await?).fetch(path, to).await?
        }
        (from @ (Side::Archive | Side::Local(_)), Side::Remote(task, path)) => {
            tar(source(client, task).await?).upload(from, path).await?
        }
        (Side::Remote(..), Side::Remote(..)) => {
            let message = "cannot copy directly between two tasks";
            let piped = format!(
                "mete task cp {} - | mete task cp - {}",
                quote(&from),
                quote(&to)
            );
            return Err(CliError::new(Code::Usage, message).next(piped, "copy through a pipe"));
        }
        (Side::Archive | Side::Local(_), Side::Archive | Side::Local(_)) => {
            let message = "either the source or the destination must be TASK:PATH";
            return Err(CliError::new(Code::Usage, message));
        }
    };
    if sides.1 == Side::Archive {
        return Ok(());
    }
    CopiedView::new(to, from, to, bytes).print(&client.style, None, "")
}

/// Resolves symlinks in an existing destination, and refuses to replace a special file.
fn file_behind(path: &Path) -> Outcome<PathBuf> {
    let Ok(found) = std::fs::metadata(path) else {
        return Ok(path.to_path_buf());
    };
    if !found.is_file() && !found.is_dir() {
        let message = format!("{} is not a regular file or directory", path.display());
        return Err(CliError::new(Code::File, message).next(
            "mete task cp TASK:PATH - | tar -xO > FILE",
            "write to it through a pipe",
        ));
    }
    path.canonicalize()
        .map_err(|error| CliError::file("find", path, &error))
}

/// Runs `tar` in a task.
struct Tar<'a> {
    client: &'a Client,
    source: Source,
    container: &'a str,
}

fn broken(error: &tokio::task::JoinError) -> CliError {
    CliError::new(Code::Internal, format!("the copy was aborted: {error}"))
}

fn local_error(what: &str, error: &io::Error) -> CliError {
    CliError::new(Code::File, format!("cannot {what} the files: {error}"))
}

impl Tar<'_> {
    /// Copies from the task and returns the archive's size.
    async fn fetch(&self, path: &str, to: &Side<'_>) -> Outcome<u64> {
        let (directory, name) = split(path);
        let entry = name
            .as_ref()
            .map_or_else(|| ".".to_owned(), |name| format!("./{}", name.display()));
        let command = ["tar", "-cf", "-", "-C", &directory, &entry].map(str::to_owned);
        let Side::Local(to) = to else {
            return self.run(command.into(), None, Out::Stdout).await;
        };
        let root = match &name {
            Some(name) if to.is_dir() => file_behind(&to.join(name))?,
            Some(_) => file_behind(to)?,
            // Only the destination itself may be a link to a directory.
            None => to.canonicalize().unwrap_or_else(|_| to.to_path_buf()),
        };
        let destination = Destination { root, first: name };
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let unpacking = spawn_blocking(move || destination.unpack(ChannelReader::new(receiver)));
        let result = self.run(command.into(), None, Out::To(sender)).await;
        let unpacked = unpacking.await.map_err(|error| broken(&error))?;
        let bytes = match result {
            // A local unpack failure stopped the remote `tar`; report that instead.
            Err(error) if error.is(Code::Internal) && unpacked.is_err() => 0,
            result => result?,
        };
        let skipped = unpacked.map_err(|error| local_error("unpack", &error))?;
        if skipped > 0 {
            note(&format!(
                "-- skipped {skipped} devices, sockets or pipes --"
            ));
        }
        Ok(bytes)
    }

    /// Copies to the task and returns the archive's size.
    async fn upload(&self, from: &Side<'_>, path: &str) -> Outcome<u64> {
        let unpack = |directory: &str| {
            let command = ["tar", "-xof", "-", "-C", directory];
            command.map(str::to_owned).to_vec()
        };
        let Side::Local(from) = from else {
            let input = terminal::input();
            return self.run(unpack(path), Some(input), Out::Nowhere).await;
        };
        let full = from.canonicalize();
        let full = full.map_err(|error| CliError::file("read", from, &error))?;
        // A link is copied as one; only its directory has to be found.
        let own = from.file_name().or_else(|| full.file_name());
        let own = own.map_or_else(|| PathBuf::from("root"), PathBuf::from);
        let (directory, name) = if path.ends_with('/') || self.is_directory(path).await? {
            (path.to_owned(), own)
        } else {
            let (directory, name) = split(path);
            (directory, name.unwrap_or(own))
        };
        let from = from.to_path_buf();
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let packing = spawn_blocking(move || pack(ChannelWriter(sender), &from, &name));
        let result = self.run(unpack(&directory), Some(receiver), Out::Nowhere);
        let result = result.await;
        let packed = packing.await.map_err(|error| broken(&error))?;
        match packed {
            // The remote `tar` stopped reading; report its error.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => result,
            Err(error) => Err(local_error("read", &error)),
            Ok(()) => result,
        }
    }

    async fn is_directory(&self, path: &str) -> Outcome<bool> {
        let command = ["test", "-d", path].map(str::to_owned).to_vec();
        let ended = self.transfer(command, None, Out::Nowhere).await;
        match ended {
            Ok((exit, ..)) => Ok(exit == Exit::Code(0)),
            // The task has no `test` command.
            Err(error) if error.is(Code::ExecFailed) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Runs `tar` and fails unless it exits with 0.
    async fn run(
        &self,
        command: Vec<String>,
        input: Option<mpsc::Receiver<Vec<u8>>>,
        output: Out,
    ) -> Outcome<u64> {
        let label = &self.source.label;
        let ended = self.transfer(command, input, output).await;
        let (exit, stderr, bytes) = ended.map_err(|error| {
            if !error.is(Code::ExecFailed) {
                return error;
            }
            let message = format!("{label} has no `tar`, which is needed to copy files");
            CliError::new(Code::Unsupported, message)
                .detail(error.message)
                .next(
                    format!(
                        "mete task exec {} -i -- sh -c 'cat > FILE' < FILE",
                        quote(&label)
                    ),
                    "copy one file without tar",
                )
        })?;
        if exit == Exit::Code(0) {
            return Ok(bytes);
        }
        let stderr = String::from_utf8_lossy(&stderr).into_owned();
        let mut lines = stderr.lines().filter(|line| !line.trim().is_empty());
        let first = lines.next().unwrap_or("no error message").to_owned();
        let message = format!(
            "`tar` in {label} failed with exit code {}: {first}",
            code(exit)
        );
        let mut error = CliError::new(Code::File, message);
        error.facts = lines.take(3).map(str::to_owned).collect();
        Err(error.exit(mete_cli::error::exit::FAILED))
    }

    /// Runs a command and returns its exit status, its stderr and the bytes transferred.
    async fn transfer(
        &self,
        command: Vec<String>,
        input: Option<mpsc::Receiver<Vec<u8>>>,
        output: Out,
    ) -> Outcome<(Exit, Vec<u8>, u64)> {
        let source = &self.source;
        let request = Exec {
            container: self.container.to_owned(),
            command,
            stdin: input.is_some(),
            ..Exec::default()
        };
        let opened = open(self.client, source, |agent| {
            let request = request.clone();
            async move { agent.exec(&source.framework_id, &source.run, request).await }
        });
        let mut session = opened.await?;
        let (mut sent, mut received, mut stderr) = (0, 0, Vec::new());
        let feeding = async {
            let Some(mut input) = input else {
                return std::future::pending().await;
            };
            while let Some(chunk) = input.recv().await {
                if session.input.stdin(&chunk).await.is_err() {
                    break;
                }
                sent += size(&chunk);
            }
            let _closed = session.input.end_stdin().await;
            // Close the channel so that the packer stops.
            drop(input);
            std::future::pending::<()>().await;
        };
        let listening = async {
            loop {
                let event = session.output.next().await;
                match event.map_err(|error| refused(source, &error))? {
                    Some(SessionEvent::Stdout(bytes)) => {
                        received += size(&bytes);
                        output.take(bytes).await?;
                    }
                    Some(SessionEvent::Stderr(bytes)) => {
                        let remaining = MAX_STDERR_BYTES.saturating_sub(stderr.len());
                        stderr.extend(bytes.into_iter().take(remaining));
                    }
                    Some(SessionEvent::Ended {
                        exit: Some(exit), ..
                    }) => return Ok(exit),
                    Some(SessionEvent::Ended { exit: None, .. }) | None => {
                        let message = format!("{} ended before the copy finished", source.label);
                        return Err(CliError::new(Code::AlreadyTerminal, message));
                    }
                }
            }
        };
        let exit: Exit = tokio::select! {
            exit = listening => exit?,
            () = feeding => return Err(CliError::new(Code::Internal, "the copy stopped")),
        };
        Ok((exit, stderr, sent + received))
    }
}

fn size(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

/// Where an incoming archive goes.
enum Out {
    Nowhere,
    /// stdout.
    Stdout,
    /// The unpacking thread.
    To(mpsc::Sender<Vec<u8>>),
}

impl Out {
    async fn take(&self, bytes: Vec<u8>) -> Outcome {
        match self {
            Self::Nowhere => Ok(()),
            Self::Stdout => {
                out_bytes(&bytes)?;
                if reader_is_gone() {
                    let message = "stdout was closed before the archive was complete";
                    return Err(CliError::new(Code::File, message));
                }
                Ok(())
            }
            Self::To(sender) => sender.send(bytes).await.map_err(|_stopped| {
                CliError::new(
                    Code::Internal,
                    "unpacking stopped before the archive was complete",
                )
            }),
        }
    }
}

/// Adapts a channel of chunks to [`Read`].
struct ChannelReader {
    receiver: mpsc::Receiver<Vec<u8>>,
    chunk: io::Cursor<Vec<u8>>,
}

impl ChannelReader {
    fn new(receiver: mpsc::Receiver<Vec<u8>>) -> Self {
        let chunk = io::Cursor::default();
        Self { receiver, chunk }
    }
}

impl Read for ChannelReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.chunk.read(into)?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            match self.receiver.blocking_recv() {
                Some(chunk) => self.chunk = io::Cursor::new(chunk),
                None => return Ok(0),
            }
        }
    }
}

/// Adapts a channel of chunks to [`Write`].
struct ChannelWriter(mpsc::Sender<Vec<u8>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = bytes.get(..MAX_CHUNK_BYTES).unwrap_or(bytes);
        let sent = self.0.blocking_send(chunk.to_vec());
        sent.map_err(|_closed| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_local_and_task_paths() {
        assert_eq!(Side::read("web-1:/etc"), Side::Remote("web-1", "/etc"));
        assert_eq!(
            Side::read("batch/t-1/0#2:x"),
            Side::Remote("batch/t-1/0#2", "x")
        );
        assert_eq!(Side::read("-"), Side::Archive);
        for local in ["./a:b", "/a:b", "../a:b", "a", ":b"] {
            assert_eq!(Side::read(local), Side::Local(Path::new(local)), "{local}");
        }
    }
}

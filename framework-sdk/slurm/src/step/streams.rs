//! Connects the standard streams of a node's tasks to files, terminals and `srun`.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use mete_jobs::step_helper::{CHUNK_BYTES, Sender};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{OptionalActions, Winsize, tcgetattr, tcsetattr, tcsetwinsize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::strerror;
use super::wire::{Endpoint, Launch, Reply, Task, WINDOW, WindowSize};

/// How far a task may lag in reading stdin before it holds up the others. They share the chunks.
const MAX_UNREAD_CHUNKS: usize = 256;

pub(super) struct Streams {
    replies: Sender,
    window: Arc<Semaphore>,
    outputs: JoinSet<()>,
    inputs: Vec<mpsc::Sender<Arc<[u8]>>>,
    broadcast: Option<mpsc::Sender<Vec<u8>>>,
    terminal: Option<OwnedFd>,
    /// Files that an earlier task has opened, and that must not be truncated again.
    opened: HashSet<String>,
}

impl Streams {
    pub(super) fn new(replies: Sender) -> Self {
        Self {
            replies,
            window: Arc::new(Semaphore::new(WINDOW)),
            outputs: JoinSet::new(),
            inputs: Vec::new(),
            broadcast: None,
            terminal: None,
            opened: HashSet::new(),
        }
    }

    /// The stdin, stdout and stderr of a task.
    pub(super) fn open(&mut self, launch: &Launch, task: &Task) -> io::Result<[File; 3]> {
        if let Some(size) = task.terminal {
            let (ours, theirs) = terminal()?;
            self.feed(ours.try_clone()?)?;
            self.relay(ours.try_clone()?, Lines::default(), Reply::Stdout, None)?;
            self.terminal = Some(ours);
            self.resize(size);
            return Ok([theirs.try_clone()?, theirs.try_clone()?, theirs].map(File::from));
        }
        let [stdin, stdout, stderr] = &task.streams;
        let stdin = match stdin {
            Endpoint::Null => File::open("/dev/null")?,
            Endpoint::File(path) => open_input(path.as_ref())?,
            Endpoint::Srun => {
                let (theirs, ours) = io::pipe()?;
                self.feed(ours.into())?;
                OwnedFd::from(theirs).into()
            }
        };
        let stdout = self.output(launch, task, stdout, Reply::Stdout)?;
        Ok([
            stdin,
            stdout,
            self.output(launch, task, stderr, Reply::Stderr)?,
        ])
    }

    fn output(
        &mut self,
        launch: &Launch,
        task: &Task,
        to: &Endpoint,
        kind: Reply,
    ) -> io::Result<File> {
        // On a terminal, the C library flushes stdout after each line.
        let needs_terminal = launch.unbuffered && matches!(kind, Reply::Stdout);
        let file = match to {
            Endpoint::Null => return File::create("/dev/null"),
            Endpoint::Srun => None,
            Endpoint::File(path) => {
                let is_first = self.opened.insert(path.clone());
                let file = open_output(path.as_ref(), launch.append || !is_first)?;
                if task.label.is_empty() {
                    return Ok(file);
                }
                Some(file)
            }
        };
        let (ours, theirs) = if needs_terminal {
            let (ours, theirs) = terminal()?;
            let mut modes = tcgetattr(&theirs)?;
            modes.make_raw();
            tcsetattr(&theirs, OptionalActions::Now, &modes)?;
            (ours, theirs)
        } else {
            io::pipe().map(|(ours, theirs)| (ours.into(), theirs.into()))?
        };
        let lines = Lines {
            label: task.label.clone(),
            whole: launch.whole_lines,
            ..Lines::default()
        };
        self.relay(ours, lines, kind, file)?;
        Ok(theirs.into())
    }

    /// Copies output to `file`, or else to `srun`.
    fn relay(
        &mut self,
        from: OwnedFd,
        mut lines: Lines,
        kind: Reply,
        mut file: Option<File>,
    ) -> io::Result<()> {
        let (mut from, replies, window) = (
            reader(from)?,
            self.replies.clone(),
            Arc::clone(&self.window),
        );
        self.outputs.spawn(async move {
            let mut is_end = false;
            while !is_end {
                lines.pending.reserve(CHUNK_BYTES);
                // A terminal ends with EIO.
                is_end = !matches!(from.read_buf(&mut lines.pending).await, Ok(1..));
                let bytes = lines.take(is_end);
                if let Some(file) = &mut file {
                    if let Err(error) = file.write_all(&bytes) {
                        return replies
                            .send(&Reply::Failed(format!("cannot write the output: {error}")));
                    }
                } else if !bytes.is_empty() {
                    let permit = Arc::clone(&window).acquire_owned().await;
                    replies.send_bytes(&kind, &bytes, permit.ok());
                }
            }
        });
        Ok(())
    }

    fn feed(&mut self, to: OwnedFd) -> io::Result<()> {
        let mut to = writer(to)?;
        let (sender, mut chunks) = mpsc::channel(MAX_UNREAD_CHUNKS);
        self.inputs.push(sender);
        mete_client::spawn(async move {
            while let Some(chunk) = chunks.recv().await
                && to.write_all(&chunk).await.is_ok()
            {}
        });
        Ok(())
    }

    /// Starts to copy the input to the tasks that were opened so far.
    pub(super) fn start_input(&mut self) {
        let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(WINDOW);
        self.broadcast = Some(sender);
        let (inputs, replies) = (std::mem::take(&mut self.inputs), self.replies.clone());
        mete_client::spawn(async move {
            while let Some(chunk) = chunks.recv().await.filter(|it| !it.is_empty()) {
                let chunk: Arc<[u8]> = chunk.into();
                for input in &inputs {
                    let _closed = input.send(Arc::clone(&chunk)).await;
                }
                replies.send(&Reply::InputTaken);
            }
        });
    }

    pub(super) fn input(&self, bytes: Vec<u8>) {
        if let Some(broadcast) = &self.broadcast {
            // srun stays within the window, so the queue is never full.
            drop(broadcast.try_send(bytes));
        }
    }

    pub(super) fn resize(&self, (ws_row, ws_col): WindowSize) {
        if let Some(terminal) = &self.terminal {
            let _closed = tcsetwinsize(
                terminal,
                Winsize {
                    ws_row,
                    ws_col,
                    ws_xpixel: 0,
                    ws_ypixel: 0,
                },
            );
        }
    }

    /// Completes when the remaining output has been queued.
    pub(super) fn drained(&mut self) -> impl Future<Output = Vec<()>> + use<> {
        std::mem::take(&mut self.outputs).join_all()
    }
}

/// Labels output, and holds back incomplete lines.
#[derive(Default)]
struct Lines {
    label: String,
    whole: bool,
    pending: Vec<u8>,
    is_inside_line: bool,
}

impl Lines {
    fn take(&mut self, is_end: bool) -> Vec<u8> {
        let complete = self
            .pending
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| at + 1);
        let waits = self.whole && !is_end && self.pending.len() - complete < CHUNK_BYTES;
        let rest = self
            .pending
            .split_off(if waits { complete } else { self.pending.len() });
        let ready = std::mem::replace(&mut self.pending, rest);
        if self.label.is_empty() {
            return ready;
        }
        let mut bytes = Vec::new();
        for line in ready.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_inside_line {
                bytes.extend_from_slice(self.label.as_bytes());
            }
            bytes.extend_from_slice(line);
            self.is_inside_line = !line.ends_with(b"\n");
        }
        bytes.extend((is_end && self.is_inside_line).then_some(b'\n'));
        bytes
    }
}

/// The master and the slave of a new pseudo-terminal.
fn terminal() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags)?;
    unlockpt(&master)?;
    let slave = ioctl_tiocgptpeer(&master, flags)?;
    Ok((master, slave))
}

pub(super) fn reader(fd: OwnedFd) -> io::Result<pipe::Receiver> {
    rustix::io::ioctl_fionbio(&fd, true)?;
    pipe::Receiver::from_owned_fd_unchecked(fd)
}

pub(super) fn writer(fd: OwnedFd) -> io::Result<pipe::Sender> {
    rustix::io::ioctl_fionbio(&fd, true)?;
    pipe::Sender::from_owned_fd_unchecked(fd)
}

pub(super) fn open_input(path: &Path) -> io::Result<File> {
    File::open(path).map_err(|error| cannot_open(path, &error))
}

/// Writes always append, so streams and tasks that share a file never overwrite each other.
pub(super) fn open_output(path: &Path, append: bool) -> io::Result<File> {
    // `open` reports any failure.
    drop(path.parent().map(std::fs::create_dir_all));
    let file = File::options().append(true).create(true).open(path);
    let file = file.map_err(|error| cannot_open(path, &error))?;
    if !append && file.metadata()?.is_file() {
        file.set_len(0)?;
    }
    Ok(file)
}

fn cannot_open(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!(
        "Could not open file {}: {}",
        path.display(),
        strerror(error)
    ))
}

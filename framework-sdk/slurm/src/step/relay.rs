//! Moves the tasks' input and output through `srun`. It runs apart from the supervisor, so that a
//! blocked stream never delays a signal.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use mete_jobs::step_helper::{CHUNK_BYTES, Sender, UNEXPECTED};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, mpsc};

use super::link::{Failure, Link};
use super::wire::{Event, Reply, Request};
use super::x11::Display;

const FOREGROUND_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A node's position in the job with its event and its bytes, or with the error that ended its link.
pub(super) type NodeEvent = (usize, Result<(Event, Vec<u8>), Failure>);

/// Stdout and stderr of each component. They share a lock, because they may be the same pipe.
pub(super) type Outputs = Arc<Mutex<BTreeMap<usize, [File; 2]>>>;

/// Handles the replies of one helper. `window` counts the input that it can still take.
pub(super) async fn replies(
    node: usize,
    mut link: Link,
    (outputs, group): (Outputs, usize),
    window: Arc<Semaphore>,
    events: mpsc::Sender<NodeEvent>,
    display: Option<Display>,
) {
    let x11 = display.map(|it| it.tunnel(link.requests.clone()));
    let error = loop {
        match link.receive().await {
            Ok((Reply::Event(event), bytes)) => drop(events.send((node, Ok((event, bytes)))).await),
            Ok((Reply::X11(message), bytes)) => match &x11 {
                Some(receive) => receive(message, bytes),
                None => break Failure::Other(UNEXPECTED.to_owned()),
            },
            Ok((Reply::InputTaken, _)) => window.add_permits(1),
            Ok((kind @ (Reply::Stdout | Reply::Stderr), bytes)) => {
                let files = Arc::clone(&outputs).lock_owned().await;
                let written = tokio::task::spawn_blocking(move || {
                    let [stdout, stderr] = &files[&group];
                    Blocking(if matches!(kind, Reply::Stdout) {
                        stdout
                    } else {
                        stderr
                    })
                    .write_all(&bytes)
                });
                if let Ok(Err(error)) = written.await {
                    break Failure::Other(format!("cannot write the output: {error}"));
                }
            }
            Ok(_) => break Failure::Other(UNEXPECTED.to_owned()),
            Err(error) => break error,
        }
    };
    link.requests.send(&Request::Close);
    window.close();
    drop(events.send((node, Err(error))).await);
}

/// Copies `file` to the helpers on a detached thread, because a read cannot be cancelled.
pub(super) fn input(mut file: File, helpers: Vec<(Sender, Arc<Semaphore>)>) -> io::Result<()> {
    let runtime = Handle::current();
    let copy = move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            wait_for(&file, PollFlags::IN);
            // Reading the terminal from the background would stop the process.
            if tcgetpgrp(&file).is_ok_and(|group| group != getpgrp()) {
                std::thread::sleep(FOREGROUND_POLL_INTERVAL);
                continue;
            }
            let length = match file.read(&mut buffer).map_err(|error| error.kind()) {
                Err(io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => continue,
                read => read.unwrap_or(0),
            };
            for (requests, window) in &helpers {
                if let Ok(permit) = runtime.block_on(window.acquire()) {
                    permit.forget();
                    requests.send_bytes(&Request::Input, &buffer[..length], None);
                }
            }
            if length == 0 {
                return;
            }
        }
    };
    std::thread::Builder::new().spawn(copy).map(drop)
}

/// Blocks until writable, even if another process has made the shared descriptor non-blocking.
struct Blocking<'a>(&'a File);

impl Write for Blocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match self.0.write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    wait_for(self.0, PollFlags::OUT)
                }
                written => return written,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn wait_for(file: &File, flags: PollFlags) {
    let _interrupted = poll(&mut [PollFd::new(file, flags)], None);
}

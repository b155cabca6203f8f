//! Sets up a daemon's log on the non-blocking stderr queue.

use std::io::{self, IsTerminal, Write};

use tracing::Metadata;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use crate::output::stderr;

/// Starts the log: text on a terminal, JSON otherwise. `METE_LOG` overrides the level.
pub fn start_log(verbose: u8) {
    let level = match verbose {
        0 => "warn",
        1 => "info",
        2 => "debug",
        _ => "trace",
    };
    let filter = std::env::var("METE_LOG").unwrap_or_else(|_| format!("mete={level},{level}"));
    let filter = EnvFilter::try_new(filter).unwrap_or_else(|_| EnvFilter::new(level));
    stderr::start_queue(&mete_broker::DROPPED_LOG_LINES);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(LogWriter { is_fatal: false })
        .log_internal_errors(false);
    // A second start in one process (tests) keeps the first.
    let _ = if io::stderr().is_terminal() {
        builder.with_target(false).try_init()
    } else {
        builder.json().try_init()
    };
}

/// Queues each event. An event with a `fatal` field precedes an abort, so it is also flushed.
struct LogWriter {
    is_fatal: bool,
}

impl MakeWriter<'_> for LogWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self { is_fatal: false }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        let is_fatal = event.fields().field("fatal").is_some();
        Self { is_fatal }
    }
}

impl Write for LogWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        stderr::write(event.to_vec());
        if self.is_fatal {
            stderr::flush();
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

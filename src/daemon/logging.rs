//! Sets up a daemon's log on the non-blocking stderr queue.

use std::io::{self, IsTerminal, Write};

use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{log_notes, stderr};
use mete_model::Code;
use tracing::Metadata;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

/// Starts the log: text on a terminal, JSON otherwise. `with_events` adds cluster events to the
/// default level. `METE_LOG` overrides the level, and `METE_LOG_FORMAT` the format.
///
/// # Errors
/// `USAGE` for an unknown format.
pub fn start_log(verbose: u8, with_events: bool) -> Outcome {
    let is_terminal = io::stderr().is_terminal();
    let format = std::env::var("METE_LOG_FORMAT").unwrap_or_default();
    let is_text = match format.trim().to_lowercase().as_str() {
        "" => is_terminal,
        "text" => true,
        "json" => false,
        _ => {
            let text = format!("METE_LOG_FORMAT must be text or json, not '{format}'");
            return Err(CliError::new(Code::Usage, text));
        }
    };
    // Scripts read ports from the start-up notes, so those stay plain unless a format is chosen.
    if with_events && !format.is_empty() {
        log_notes();
    }
    let level = match verbose {
        0 => "warn",
        1 => "info",
        2 => "debug",
        _ => "trace",
    };
    let events = if with_events { ",mete::event=info" } else { "" };
    let filter = std::env::var("METE_LOG").unwrap_or_else(|_| format!("{level}{events}"));
    let filter = EnvFilter::try_new(filter).unwrap_or_else(|_| EnvFilter::new(level));
    // It logs the parameters of statements, which hold users' commands.
    let filter = "tokio_postgres=info"
        .parse()
        .into_iter()
        .fold(filter, EnvFilter::add_directive);
    stderr::start_queue(&mete_broker::DROPPED_LOG_LINES);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(LogWriter { is_fatal: false })
        .log_internal_errors(false);
    // A second start in one process (tests) keeps the first.
    let _ = if is_text {
        let builder = if is_terminal {
            builder
        } else {
            builder.with_ansi(false)
        };
        builder.with_target(false).try_init()
    } else {
        builder.json().try_init()
    };
    Ok(())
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

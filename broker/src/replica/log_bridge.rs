//! Forwards the raft crate's `slog` records, with their key-value pairs, to `tracing`.

use std::fmt::Write as _;

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record, Serializer, o};

#[derive(Debug)]
struct Bridge;

impl Drain for Bridge {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        // The raft crate does not check the level itself, and it logs every message that it sends.
        if !self.is_enabled(record.level()) {
            return Ok(());
        }
        let mut fields = KeyValues(String::new());
        // Writing into a string cannot fail; a value that cannot be shown is left out.
        let _ = slog::KV::serialize(&record.kv(), record, &mut fields);
        let _ = slog::KV::serialize(values, record, &mut fields);
        let fields = fields.0.trim_end();
        let message = record.msg();
        match record.level() {
            Level::Critical | Level::Error => {
                tracing::error!(target: "mete::raft", facts = fields, "{message}");
            }
            Level::Warning => tracing::warn!(target: "mete::raft", facts = fields, "{message}"),
            Level::Info => tracing::info!(target: "mete::raft", facts = fields, "{message}"),
            Level::Debug => tracing::debug!(target: "mete::raft", facts = fields, "{message}"),
            Level::Trace => tracing::trace!(target: "mete::raft", facts = fields, "{message}"),
        }
        Ok(())
    }

    fn is_enabled(&self, level: Level) -> bool {
        match level {
            Level::Critical | Level::Error => true,
            Level::Warning => tracing::enabled!(target: "mete::raft", tracing::Level::WARN),
            Level::Info => tracing::enabled!(target: "mete::raft", tracing::Level::INFO),
            Level::Debug => tracing::enabled!(target: "mete::raft", tracing::Level::DEBUG),
            Level::Trace => tracing::enabled!(target: "mete::raft", tracing::Level::TRACE),
        }
    }
}

struct KeyValues(String);

impl Serializer for KeyValues {
    fn emit_arguments(&mut self, key: slog::Key, value: &std::fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, "{key}={value} ").map_err(slog::Error::from)
    }
}

/// The logger that the raft crate is given.
pub(super) fn logger() -> Logger {
    Logger::root(Bridge, o!())
}

//! Warnings about a framework's own mistakes, which its author must see even without a logger.

use std::collections::HashMap;
use std::io::Write as _;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::subscriber::NoSubscriber;

/// How long further warnings on a topic are logged only at debug level.
const QUIET_PERIOD: Duration = Duration::from_secs(60);

/// Topics per quiet period.
const MAX_TOPICS: usize = 20;

#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<HashMap<String, Instant>>);

impl Warnings {
    /// Logs a warning, or prints it to stderr if no `tracing` subscriber is installed.
    pub(crate) fn warn(&self, topic: &str, message: &str) {
        let mut recent = self.0.lock();
        recent.retain(|_, at| at.elapsed() < QUIET_PERIOD);
        if recent.len() >= MAX_TOPICS || recent.contains_key(topic) {
            return tracing::debug!("{message}");
        }
        recent.insert(topic.to_owned(), Instant::now());
        tracing::warn!("{message}");
        print_without_logger(message);
    }
}

/// Prints a warning to stderr if no `tracing` subscriber is installed.
pub(crate) fn print_without_logger(message: &str) {
    if tracing::dispatcher::get_default(|it| it.is::<NoSubscriber>()) {
        let _ = writeln!(std::io::stderr(), "mete: warning: {message}");
    }
}

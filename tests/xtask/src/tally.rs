//! Counts passed, failed and skipped tests and checks.

use std::fmt;

/// Results of one or more steps. Failures and skips carry a line that describes them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) passed: usize,
    pub(crate) failed: Vec<String>,
    pub(crate) skipped: Vec<String>,
}

impl Tally {
    pub(crate) fn passed() -> Self {
        Self::from_failures(Vec::new())
    }

    /// The result of one check: it passed if it found nothing.
    pub(crate) fn from_failures(failed: Vec<String>) -> Self {
        Self {
            passed: usize::from(failed.is_empty()),
            failed,
            skipped: Vec::new(),
        }
    }

    pub(crate) fn skipped(reason: impl Into<String>) -> Self {
        Self {
            skipped: vec![reason.into()],
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed.extend(other.failed);
        self.skipped.extend(other.skipped);
    }

    pub(crate) fn fail_skipped(&mut self) {
        let skipped = self.skipped.drain(..);
        self.failed
            .extend(skipped.map(|line| format!("{line} (skipping is not allowed here)")));
    }

    pub(crate) fn counts(&self) -> String {
        let (failed, skipped) = (self.failed.len(), self.skipped.len());
        format!("{} passed, {failed} failed, {skipped} skipped", self.passed)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.skipped {
            writeln!(f, "skipped: {line}")?;
        }
        for line in &self.failed {
            writeln!(f, "FAILED: {line}")?;
        }
        f.write_str(&self.counts())
    }
}

//! Tracks which output of a followed job was not delivered.

use std::collections::BTreeMap;

use mete_cli::error::{CliError, Outcome};
use mete_cli::logs::Source;
use mete_cli::output::note;
use mete_model::Code;

/// Every loss is reported at once, but only an element's last attempt makes the command fail: a
/// later attempt writes the output again.
#[derive(Debug, Default)]
pub(super) struct MissingOutput {
    /// The last attempt of each element, and why its output is missing.
    elements: BTreeMap<String, (u32, Option<CliError>)>,
}

impl MissingOutput {
    /// Notes a new attempt of an element.
    pub(super) fn begin(&mut self, label: &str, attempt: u32) {
        self.elements.insert(label.to_owned(), (attempt, None));
    }

    /// Records how copying a log ended.
    pub(super) fn record(&mut self, source: &Source, copied: Outcome) {
        if let Err(error) = copied {
            self.fail(&source.label, source.run.attempt, error);
        }
    }

    /// Records an element that ended so long ago that its node is no longer known.
    pub(super) fn record_unknown_node(&mut self, label: &str, attempt: u32) {
        let message = format!("output of {label} is missing: its node is no longer known");
        self.fail(label, attempt, CliError::new(Code::LogIncomplete, message));
    }

    fn fail(&mut self, label: &str, attempt: u32, error: CliError) {
        note(&format!("-- {} --", error.message));
        if let Some((last, missing)) = self.elements.get_mut(label)
            && *last == attempt
        {
            *missing = Some(error);
        }
    }

    /// The error of one element whose output is missing.
    pub(super) fn into_error(self) -> Option<CliError> {
        self.elements.into_values().find_map(|(_, missing)| missing)
    }
}

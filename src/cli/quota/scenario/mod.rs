//! `mete quota simulate`: runs a quota scenario on a simulated cluster, prints each step and checks
//! the file's expectations.

pub(crate) mod render;

use std::path::Path;

use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{Format, Style, out};
use mete_cli::text_file::{self, refusal};
use mete_model::Code;
use mete_simulator::scenario::{Step, expectation, file, play};

use crate::cli::quota::change::Change;

/// Runs a scenario and prints every step.
///
/// # Errors
/// `FILE` or `USAGE` for a bad file; `CHECK_FAILED` if an expectation is not met.
pub fn simulate(path: &Path, style: &Style) -> Outcome {
    let text = text_file::read(path, "scenario")?;
    let file_name = path.display().to_string();
    let file = file::read(&text)
        .map_err(|errors| refusal(&file_name, &format!("{file_name}, "), errors))?;
    let mut steps: Vec<Step> = Vec::new();
    let mut unmet = Vec::new();
    let result = play(&file.scenario, |step| {
        let expected = step.moment.and_then(|moment| file.wanted.get(moment));
        unmet.extend(expectation::unmet(
            expected.map_or(&[], Vec::as_slice),
            &step,
        ));
        steps.push(step);
    });
    result.map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
    if matches!(style.format, Format::Table | Format::Wide) && !file.about.is_empty() {
        out(&format!("{}\n\n", file.about.trim()))?;
    }
    render::print(&steps, file::suspect_amounts(&file.scenario), style)?;
    check(&file_name, unmet)
}

/// Reads a file with the roles of a cluster, written as in a scenario.
///
/// # Errors
/// `FILE` and `USAGE`, with all its mistakes.
pub fn roles(path: &Path) -> Outcome<Change> {
    let text = text_file::read(path, "roles file")?;
    let file_name = path.display().to_string();
    let change = mete_client::quota::file::read(&text);
    let change = change.map_err(|errors| refusal(&file_name, &format!("{file_name}, "), errors))?;
    if change == Change::default() {
        let message = format!("{file_name} has no roles and no root settings");
        return Err(CliError::new(Code::Usage, message)
            .next("mete quota export", "print the current roles as a file"));
    }
    Ok(change)
}

fn check(file_name: &str, unmet: Vec<String>) -> Outcome {
    let Some(first) = unmet.first() else {
        return Ok(());
    };
    let message = match unmet.len() {
        1 => format!("{file_name}, {first}"),
        count => format!("{file_name}: {count} expectations are not met; {first}"),
    };
    let mut error = CliError::new(Code::CheckFailed, message);
    error.facts = unmet.into_iter().skip(1).collect();
    Err(error)
}

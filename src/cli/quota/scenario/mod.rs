//! `mete quota simulate`: runs a quota scenario on a simulated cluster, prints each step and checks
//! the file's expectations.

mod claims;
mod expectations;
mod file;
mod node;
mod render;

use std::path::Path;

use mete_model::Code;
use mete_model::quota::Charge;
use mete_proto::convert::write_tree_change;
use mete_simulator::scenario::{Scenario, ScenarioAction, Step, expectation, play};

use crate::cli::quota::change::Change;
use crate::cli::quota::warnings;
use crate::error::{CliError, Outcome};
use crate::output::{Format, Style, out};
use crate::text_file::{self, refusal};

/// Runs a scenario and prints every step.
///
/// # Errors
/// `FILE` or `USAGE` for a bad file; `CHECK_FAILED` if an expectation is not met.
pub fn simulate(path: &Path, style: &Style) -> Outcome {
    let text = text_file::read(path, "scenario")?;
    let shown = path.display().to_string();
    let file = file::read(&text).map_err(|wrong| refusal(&shown, &format!("{shown}, "), wrong))?;
    let mut steps: Vec<Step> = Vec::new();
    let mut unmet = Vec::new();
    let played = play(&file.scenario, |step| {
        let wanted = step.moment.and_then(|moment| file.wanted.get(moment));
        unmet.extend(expectation::unmet(wanted.map_or(&[], Vec::as_slice), &step));
        steps.push(step);
    });
    played.map_err(|stuck| CliError::new(Code::Internal, stuck.to_string()))?;
    if matches!(style.format, Format::Table | Format::Wide) && !file.about.is_empty() {
        out(&format!("{}\n\n", file.about.trim()))?;
    }
    render::print(&steps, suspect_amounts(&file.scenario), style)?;
    check(&shown, unmet)
}

/// Reads a file with the roles of a cluster, written as in a scenario.
///
/// # Errors
/// `FILE` and `USAGE`, with all its mistakes.
pub fn roles(path: &Path) -> Outcome<Change> {
    let text = text_file::read(path, "roles file")?;
    let shown = path.display().to_string();
    let change = file::read_tree(&text);
    let change = change.map_err(|wrong| refusal(&shown, &format!("{shown}, "), wrong))?;
    if change == Change::default() {
        let sentence = format!("{shown} has no roles and no root settings");
        return Err(CliError::new(Code::Usage, sentence)
            .next("mete quota export", "print the current roles as a file"));
    }
    Ok(change)
}

/// Warnings about the roles' amounts, given the kinds that the scenario has at any time.
fn suspect_amounts(scenario: &Scenario) -> Vec<String> {
    let (mut known, mut changes) = (warnings::Kinds::new(), Vec::new());
    for deed in scenario.moments.iter().flat_map(|moment| &moment.deeds) {
        if let ScenarioAction::Join { inventory, .. } = deed {
            let total = Charge::of(&inventory.total);
            known.extend(total.iter().map(|(kind, _)| kind.to_string()));
        } else if let ScenarioAction::RolesWithExtras {
            roles,
            root,
            extras,
        } = deed
        {
            known.extend(root.counted.keys().map(ToString::to_string));
            changes.extend(write_tree_change(roles, root, extras).0);
        }
    }
    warnings::of_changes(&changes, Some(&known))
}

fn check(shown: &str, unmet: Vec<String>) -> Outcome {
    let Some(first) = unmet.first() else {
        return Ok(());
    };
    let sentence = match unmet.len() {
        1 => format!("{shown}, {first}"),
        count => format!("{shown}: {count} expectations are not met; {first}"),
    };
    let mut error = CliError::new(Code::CheckFailed, sentence);
    error.facts = unmet.into_iter().skip(1).collect();
    Err(error)
}

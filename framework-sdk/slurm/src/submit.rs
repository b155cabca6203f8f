//! Applies `#SBATCH` lines for `mete submit`, and rewrites them as `#BATCH` lines.

use std::path::Path;

use mete_common::shell::quote;
use mete_jobs::submit::directives::directives;
use mete_jobs::submit::{Outcome, SubmitError, Submitter, script};
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::Code;

use crate::translate;

/// How many more unsupported lines an error lists after the first.
const MAX_LISTED_LINES: usize = 3;

/// The implementation of [`Submitter::apply_sbatch`].
///
/// # Errors
/// As [`script::read`].
pub fn apply(
    path: &Path,
    text: &str,
    lenient: bool,
    submitter: Submitter,
    spec: &mut JobSpec,
) -> Outcome<bool> {
    let Some(translated) = translate(path, text, submitter)? else {
        return Ok(false);
    };
    report(path, &translated, lenient, submitter.warn)?;
    if let Some(job) = translated.job {
        *spec = JobSpec {
            script: std::mem::take(&mut spec.script),
            command: std::mem::take(&mut spec.command),
            ..job
        };
    } else {
        let flags = translated.job_flags().map_err(|fault| {
            SubmitError::new(Code::Usage, format!("{}, #SBATCH: {fault}", path.display()))
        })?;
        spec.environment.extend(translated.environment);
        script::take(&flags, spec)?;
    }
    Ok(true)
}

/// Translates the `#SBATCH` lines, if there are any.
///
/// # Errors
/// A quote is not closed, or the roles cannot be loaded.
pub fn translate(
    path: &Path,
    text: &str,
    submitter: Submitter,
) -> Outcome<Option<translate::Translated>> {
    let found = directives(text, "#SBATCH")
        .map_err(|fault| SubmitError::new(Code::Usage, format!("{}, {fault}", path.display())))?;
    if found.is_empty() {
        return Ok(None);
    }
    let roles = (submitter.slurm_roles)()?;
    Ok(Some(translate::translate(
        text,
        &found,
        &roles,
        submitter.allocations,
    )))
}

/// Reports the translation's notes, and fails on unsupported lines unless `lenient`.
fn report(
    path: &Path,
    translated: &translate::Translated,
    lenient: bool,
    warn: fn(&str),
) -> Outcome {
    for diagnostic in &translated.notes {
        warn(&format!("{}, {diagnostic}", path.display()));
    }
    let Some((first, others)) = translated.refused.split_first() else {
        return Ok(());
    };
    if lenient {
        for diagnostic in &translated.refused {
            warn(&format!(
                "{}, {diagnostic} (ignored because of --lenient)",
                path.display()
            ));
        }
        return Ok(());
    }
    let message = format!("{}, {first}", path.display());
    let mut error = SubmitError::new(Code::Unsupported, message);
    for diagnostic in others.iter().take(MAX_LISTED_LINES) {
        error = error.detail(diagnostic.clone());
    }
    if others.len() > MAX_LISTED_LINES {
        let more = others.len().saturating_sub(MAX_LISTED_LINES);
        error = error.detail(format!("and {more} more: mete batch convert shows them"));
    }
    let command = format!("mete submit --lenient {}", quote(&path.display()));
    Err(error.next(command, "ignore these lines"))
}

/// Puts all `#BATCH` lines at the position of the first `#SBATCH` line. A script that they cannot
/// express is left as it is.
#[must_use]
pub fn converted(text: &str, translated: &translate::Translated) -> String {
    if translated.job.is_some() {
        return text.to_owned();
    }
    let mut script = String::new();
    let mut open = true;
    for line in text.lines() {
        if !line.starts_with("#SBATCH") {
            script += &format!("{line}\n");
        } else if std::mem::take(&mut open) {
            for flag in translated.lines().chain(translated.environment_lines().0) {
                let words: Vec<String> = flag.iter().map(quote).collect();
                script += &format!("#BATCH {}\n", words.join(" "));
            }
        }
    }
    script
}

//! Reads the forms in which earlier releases stored data that now has a field: a task's [`Exec`] as
//! argv, its trust as a label, and the details of a status as sentences.
//!
//! Each daemon applies these where it decodes its records. Nothing writes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::task::{Exec, ExecFailure, GpuUsage, TaskFile, Trust};
use mete_model::{Code, StatusDetails, TaskSpec};

use super::status_details::read_status_details;
use crate::types::v1 as wire;

const TRUST: &str = "mete/trust";
const ADOPTED: &str = "mete/adopted";

/// The labels that [`launch`] turns into rights. The masters must not take them from a caller.
pub const RESERVED_LABELS: [&str; 2] = [TRUST, ADOPTED];

/// Moves the [`RESERVED_LABELS`] of a launch into its spec.
pub fn launch(spec: &mut Arc<TaskSpec>, labels: &mut BTreeMap<String, String>) {
    let trust = match labels.remove(TRUST).as_deref() {
        Some("named-user") => Some(Trust::NamedUser),
        Some("privileged") => Some(Trust::Privileged),
        Some(_) | None => None,
    };
    if spec.trust.is_none() && trust.is_some() {
        Arc::make_mut(spec).trust = trust;
    }
    if labels.remove(ADOPTED).is_some() && !spec.adopted {
        Arc::make_mut(spec).adopted = true;
    }
}

/// Splits `mete:exec OPTION… -- COMMAND…`. Any other argv is an ordinary command.
#[must_use]
pub fn argv(argv: &[String]) -> Option<(Exec, &[String])> {
    let (mut exec, mut words) = (Exec::default(), argv.iter());
    let mut next = || words.next().map(String::as_str);
    let file = |name, text| TaskFile::is_valid_name(name).then(|| TaskFile::new(name, text));
    next().filter(|program| *program == "mete:exec")?;
    loop {
        match next()? {
            "--" => return Some((exec, words.as_slice())),
            "--mete" => exec.mete.push(next()?.to_owned()),
            "--script" => exec.script = Some(file(next()?, next()?)?),
            "--file" => exec.files.push(file(next()?, next()?)?),
            "--path" => _ = exec.paths.insert(next()?.to_owned(), next()?.to_owned()),
            "--slurm" => exec.slurm = true,
            "--stdout" => exec.redirect.stdout = true,
            "--stderr" => exec.redirect.stderr = true,
            "--append" => exec.redirect.append = true,
            _ => return None,
        }
    }
}

/// Reads the details of a stored status, and takes those that it lacks from its message.
#[must_use]
pub fn status_details(
    details: Option<&wire::StatusDetails>,
    reason: &str,
    message: &str,
) -> StatusDetails {
    let mut details = read_status_details(details);
    if details.gpu_usage.is_none() {
        details.gpu_usage = gpu_usage(message).map(Box::new);
    }
    if details.exec_failure.is_none() && reason == Code::ExecFailed.as_str() {
        details.exec_failure = Some(ExecFailure::from_message(message));
    }
    details
}

fn gpu_usage(message: &str) -> Option<GpuUsage> {
    let clause = message.rsplit("; ").next()?;
    let words = clause
        .strip_prefix("GPU ")?
        .split(|c: char| !c.is_ascii_digit());
    let numbers: Vec<u64> = words.filter_map(|it| it.parse().ok()).collect();
    let (percent, &[peak, mean, capacity]) = numbers.split_last_chunk()?;
    let percent = percent.first_chunk().map(|&[peak, mean]| (peak, mean));
    Some(GpuUsage::new(percent, (peak, mean), capacity)).filter(|it| it.to_string() == clause)
}

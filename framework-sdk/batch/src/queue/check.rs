//! Checks a job's spec: by the queue's own rules, and by those that the broker applies to its claims
//! and tasks.

use mete_jobs::limits::MAX_SCRIPT_BYTES;
use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;

use super::{end_rules, gang};
use crate::allocation::components;
use crate::job::{Job, check_full_name};
use crate::launch::demand;
use crate::refused::Refused;
use crate::{records, sessions};

const MAX_NAME_BYTES: usize = 64;
/// Retries and requeues together must fit in an element's one-byte attempt count.
pub(super) const MAX_RETRIES: u32 = 100;

/// Checks the size of a job's record, without the bytes that are stored apart from it.
pub(super) fn check_size(job: &Job, apart: usize) -> Result<(), Refused> {
    let (bytes, max) = (records::job_bytes(job) - apart, records::MAX_JOB_BYTES);
    if bytes > max {
        let detail = format!("the job spec is {bytes} bytes, but the limit is {max}");
        return Err(Refused::field("spec", detail));
    }
    Ok(())
}

/// Validates a spec and builds its job without adding it.
///
/// # Errors
/// `INVALID` with the field.
pub(crate) fn check_job(
    mut spec: wire::JobSpec,
    key: String,
    number: u64,
    now: Timestamp,
) -> Result<Job, Refused> {
    spec.script_is_file = !spec.script.is_empty();
    spec.element_ids = spec.slurm.is_some() && !spec.array.is_empty();
    let name = &spec.name;
    let word = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let fits = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(word);
    if !fits || name.starts_with(['-', '.']) {
        // Truncated, so that the error fits in a response.
        let shown: String = name.chars().take(MAX_NAME_BYTES).collect();
        let detail = format!(
            "invalid job name '{shown}': use 1 to {MAX_NAME_BYTES} ASCII letters, digits, \
                 '-', '_' or '.', and do not start with '-' or '.'"
        );
        return Err(Refused::field("spec.name", detail));
    }
    check_full_name(&spec.full_name)?;
    components::check(&spec)?;
    if spec.retries > MAX_RETRIES {
        let detail = format!("{} retries exceed the limit of {MAX_RETRIES}", spec.retries);
        return Err(Refused::field("spec.retries", detail));
    }
    if spec.command.is_empty() && spec.containers.is_none() {
        return Err(Refused::field("spec.command", "the job has no command"));
    }
    if key.len() > 128 {
        return Err(Refused::field("key", "key: must be at most 128 bytes"));
    }
    let job =
        Job::new(number, spec, key, now).map_err(|bad| Refused::field(bad.field, bad.fault))?;
    gang::check(&job)?;
    sessions::check(&job)?;
    end_rules::check(&job)?;
    let script = job.spec.script.len();
    if script > MAX_SCRIPT_BYTES {
        let detail = format!("the script is {script} bytes, but the limit is {MAX_SCRIPT_BYTES}");
        return Err(Refused::field("spec.script", detail));
    }
    check_size(&job, script)?;
    Ok(job)
}

/// Rejects at submission what the broker would reject at launch.
pub(crate) fn check_launch(spec: &wire::JobSpec) -> Result<(), Refused> {
    demand::shape(spec)?;
    let job = check_job(spec.clone(), String::new(), 1, Timestamp(0))?;
    crate::launch::task_spec::check_task(&job).map_err(|detail| Refused::field("spec", detail))?;
    demand::claim(&job, 1).map_err(|faults| Refused::field("spec", faults.to_string()))?;
    Ok(())
}

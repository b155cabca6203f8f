//! Builds and validates the task spec that the broker receives for a job's elements.

use std::time::Duration;

use mete_jobs::submit::export::{DEFAULT_THREADS, EXPORT_ALL, THREADS};
use mete_proto::batch::v1::JobSpec;
use mete_proto::convert::{At, read_disk_io, read_group, read_submitted_spec, whole, write_spec};
use mete_proto::types::v1::ContainerGroup;
use mete_sdk::TaskSpec;
use mete_sdk::model::task::USER_LABEL;

use crate::job::{Job, Ownership};
use crate::launch::argv;
use crate::launch::launcher;

/// How long a job on several nodes waits for a host that does not answer. It is the default of Slurm's
/// `SlurmdTimeout`.
pub(crate) const WAIT_FOR_NODE: Duration = Duration::from_mins(5);

/// The variable that tells an attempt its time limit, in seconds.
pub(crate) const TIME_LIMIT: &str = "METE_TIME_LIMIT";

const UNBUFFERED: &str = "PYTHONUNBUFFERED";

/// Validates a job's task with the rules that the broker applies at launch.
pub(crate) fn check_task(job: &Job) -> Result<(), String> {
    const MAX_DURATION: Duration = Duration::from_secs(10 * 365 * 86_400);
    for (name, ms) in [
        ("time_limit_ms", job.spec.time_limit_ms),
        ("kill_grace_ms", job.spec.kill_grace_ms),
    ] {
        if Duration::from_millis(ms) > MAX_DURATION {
            return Err(format!("{name}: {ms} ms is more than 10 years"));
        }
    }
    // Slurm accepts a minimum for a job without a limit.
    let has_defaults = !job.spec.partition_time_limits_ms.is_empty();
    let is_unlimited = (job.spec.slurm.is_some() || has_defaults) && job.spec.time_limit_ms == 0;
    if job.spec.time_min_ms > job.spec.time_limit_ms && !is_unlimited {
        return Err("--time-min needs a --time that is at least as long".to_owned());
    }
    if job
        .spec
        .warning
        .is_some_and(|it| (1..=it.before_ms).contains(&job.spec.time_min_ms))
    {
        return Err(
            "--signal would be sent as soon as the job starts; raise --time-min".to_owned(),
        );
    }
    read_disk_io(job.spec.io.as_ref()).check()?;
    let mut wire = write_spec(&task_spec(job));
    // Use the containers as submitted, so that all their faults are reported.
    wire.containers = containers(job);
    if wire.containers.is_some() {
        wire.command.clear();
    }
    whole(|faults| read_submitted_spec(wire, At::root("spec"), faults))
        .map(drop)
        .map_err(|faults| faults.to_string())
}

/// The job's containers, with the job's command as the first one's arguments.
fn containers(job: &Job) -> Option<ContainerGroup> {
    let mut group = job.spec.containers.clone()?;
    if let Some(task) = group.containers.first_mut()
        && !job.spec.command.is_empty()
    {
        task.arguments.clone_from(&job.spec.command);
    }
    Some(group)
}

/// Variables that make a command behave as it would in a shell on a machine of the job's size. Slurm
/// sets none of them, and an image may have its own.
fn defaults(spec: &JobSpec) -> Vec<(&'static str, String)> {
    let mut defaults = Vec::new();
    // A job has no context, so the jobs that it submits follow its own choice.
    if let Some(all) = spec
        .export_all
        .filter(|_| !spec.environment.contains_key(EXPORT_ALL) && !spec.slurm_names)
    {
        defaults.push((EXPORT_ALL, all.to_string()));
    }
    if spec.slurm.is_some() || spec.slurm_names || spec.containers.is_some() {
        return defaults;
    }
    if let Some(shape) = spec
        .shape
        .as_ref()
        .filter(|_| !spec.environment.contains_key(THREADS))
    {
        let threads = shape
            .cpu_milli
            .div_ceil(1000)
            .max(shape.cores.into())
            .max(1);
        defaults.extend([THREADS, DEFAULT_THREADS].map(|it| (it, threads.to_string())));
    }
    // Python holds back 8 KiB of what it prints to a pipe. Lines in a shared file must stay whole.
    if spec.files.is_none() && !spec.environment.contains_key(UNBUFFERED) {
        defaults.push((UNBUFFERED, "1".to_owned()));
    }
    defaults
}

pub(crate) fn task_spec(job: &Job) -> mete_sdk::model::TaskSpec {
    let full = job.full_spec();
    let (exec, command) = argv::command(job, &full);
    let mut spec = TaskSpec::command(&job.spec.name, command)
        .working_directory(&job.spec.working_directory)
        .cpu_limit_milli(job.spec.cpu_limit_milli)
        .pids_limit(job.spec.pids_limit);
    for (name, value) in &full.environment {
        spec = spec.env(name, value);
    }
    spec = spec.env("METE_JOB", &job.name);
    for (name, value) in defaults(&full) {
        spec = spec.env(name, &value);
    }
    for (name, value) in launcher::VARIABLES.iter().filter(|_| job.spec.launcher) {
        spec = spec.env(name, value);
    }
    if job.spec.kill_grace_ms > 0 {
        spec = spec.kill_grace(Duration::from_millis(job.spec.kill_grace_ms));
    }
    if job.spec.time_limit_ms > 0 {
        let limit = Duration::from_millis(job.spec.time_limit_ms);
        spec = spec
            .time_limit(limit)
            .env(TIME_LIMIT, &limit.as_secs().to_string());
    }
    if job.spec.ends.as_ref().is_some_and(|it| it.end_with_device) {
        spec = spec.end_with_device();
    }
    if job.spec.gang {
        spec = spec.replace_after(WAIT_FOR_NODE);
    }
    (spec.run.stdin, spec.run.terminal) = (job.spec.stdin, job.spec.terminal);
    if let Some(fake) = &job.spec.fake {
        let code = u8::try_from(fake.exit_code).unwrap_or(u8::MAX);
        spec = spec.fake(Duration::from_millis(fake.run_ms), code);
    }
    let mut run = spec.run;
    run.preemption_cost = Some(job.preemption_cost());
    run.io = read_disk_io(job.spec.io.as_ref());
    if job.ownership == Ownership::Verified {
        run.user.clone_from(&job.spec.user);
    } else if !job.spec.user.is_empty() {
        run.labels
            .insert(USER_LABEL.to_owned(), job.spec.user.clone());
    }
    if let Some(group) = containers(job) {
        // Invalid containers were rejected at submission.
        let read = whole(|faults| read_group(group, At::root("containers"), faults));
        run.containers = read.ok().map(Box::new);
        run.command.clear();
    } else {
        run.exec = exec;
    }
    run
}

//! Decides which of the options that arrive in a job's variables apply to a step.

use crate::options::Options;

/// The job's own amounts, which a step shares and does not reserve, and its name.
const OF_JOB: &str = "mem mem-per-cpu mem-per-gpu gpus gpus-per-node job-name";

const GPUS_OF_TASK: &str = "gpus-per-task ntasks-per-gpu gpu-bind";

/// What would give a step less than all that the job has on its nodes.
const NARROWING: &str = "cpus-per-gpu cpus-per-task exact exclusive gpu-bind gpus gpus-per-node \
    gpus-per-task gres mem mem-per-cpu mem-per-gpu ntasks-per-gpu";

/// Removes the options that do not apply.
pub(super) fn prune(options: &mut Options, is_mpi_daemon: bool) {
    let per_task = GPUS_OF_TASK.split(' ').filter(|_| is_mpi_daemon);
    for name in OF_JOB.split(' ').chain(per_task) {
        options.remove_inherited(name);
    }
    if options.has("external-launcher") {
        NARROWING.split(' ').for_each(|it| options.remove(it));
        options.remove_inherited("ntasks");
        options.remove_inherited("ntasks-per-node");
    }
    // The user's own arguments for `mpirun` may have displaced `--external-launcher`.
    if is_mpi_daemon {
        options.remove_inherited("cpus-per-task");
    }
    // A step with all of the job's GPUs also has all of its CPUs.
    let counts = ["gpus", "gpus-per-node", "gpus-per-task", "gres"];
    if !counts.iter().any(|it| options.has(it)) {
        options.remove_inherited("cpus-per-gpu");
    }
    // The binding that the job's count implies must not override the step's own count.
    let is_implied = options
        .get("gpu-bind")
        .is_some_and(|it| it.starts_with("per_task:"));
    if is_implied && options.on_command_line("gpus-per-task") {
        options.remove_inherited("gpu-bind");
    }
    if options.has("ntasks-per-node") && options.on_command_line("nodes") {
        options.remove_inherited("ntasks");
    }
}

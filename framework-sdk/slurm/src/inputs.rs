//! The environment variables that set options.

use super::table::{ALL, Commands, SALLOC, SBATCH, SRUN};
use crate::table::Command;

/// Each word is an option, followed by `=VARIABLE` unless that is its name in capitals. The
/// command's prefix goes before a variable that has none. Later ones win.
const INPUTS: [(Commands, &str); 10] = [
    (
        SBATCH | SALLOC,
        "clusters=SLURM_CLUSTERS hint=SLURM_HINT container wait-all-nodes",
    ),
    (
        ALL,
        "account acctg-freq bb=BURST_BUFFER clusters constraint core-spec cpus-per-gpu delay-boot \
         exclusive gpu-bind gpu-freq gpus gpus-per-node gpus-per-task gres gres-flags hint \
         mem-bind mem-per-cpu mem-per-gpu mem=MEM_PER_NODE network no-kill overcommit partition \
         power profile qos reservation signal spread-job switches=REQ_SWITCH thread-spec \
         threads-per-core time=TIMELIMIT use-min-nodes wckey",
    ),
    (SBATCH | SRUN, "distribution job-name open-mode"),
    (SRUN | SALLOC, "immediate"),
    (
        SBATCH,
        "array=ARRAY_INX batch error export get-user-env ignore-pbs input no-requeue output \
         requeue tres-bind tres-per-task verbose=DEBUG wait",
    ),
    (
        SRUN,
        "container-env=PYXIS_CONTAINER_ENV container-image=PYXIS_CONTAINER_IMAGE \
         container-mounts=PYXIS_CONTAINER_MOUNTS container-name=PYXIS_CONTAINER_NAME \
         container-workdir=PYXIS_CONTAINER_WORKDIR",
    ),
    (SALLOC, "kill-command=KILL_CMD"),
    (
        SRUN,
        "bcast chdir=REMOTE_CWD chdir=WORKING_DIR container=SRUN_CONTAINER cpu-bind \
         dependency disable-status epilog error=STDERRMODE exact \
         export=EXPORT_ENV export=SRUN_EXPORT_ENV input=STDINMODE kill-on-bad-exit=KILL_BAD_EXIT \
         label=LABELIO mpi=MPI_TYPE nodes=NNODES nodes=JOB_NUM_NODES ntasks=NPROCS ntasks \
         ntasks-per-core ntasks-per-gpu ntasks-per-node output=STDOUTMODE overlap prolog \
         task-epilog task-prolog unbuffered=UNBUFFEREDIO wait x11=METE_X11",
    ),
    (SRUN | SALLOC, "tres-bind tres-per-task"),
    (
        SRUN,
        "cpus-per-task error=SRUN_ERROR gpu-bind gpus-per-task input=SRUN_INPUT output=SRUN_OUTPUT",
    ),
];

/// The options that `command` reads from the environment, with their variables.
pub(super) fn of(command: Command) -> impl Iterator<Item = (&'static str, String)> {
    let prefix = match command {
        Command::Sbatch => "SBATCH_",
        Command::Srun => "SLURM_",
        Command::Salloc => "SALLOC_",
    };
    let lists = INPUTS.into_iter().filter(move |it| command.is_in(it.0));
    lists.flat_map(|it| it.1.split(' ')).map(move |word| {
        let (option, name) = word.split_once('=').unwrap_or((word, word));
        let is_whole = ["SLURM_", "SRUN_", "PYXIS_", "METE_"]
            .iter()
            .any(|it| name.starts_with(it));
        (option, variable(if is_whole { "" } else { prefix }, name))
    })
}

/// The variable that is named after an option.
pub(super) fn variable(prefix: &str, option: &str) -> String {
    format!("{prefix}{}", option.to_uppercase().replace('-', "_"))
}

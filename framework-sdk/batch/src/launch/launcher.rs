//! MPI support for `--launcher` jobs: the host files, remote shell and variables with which mpirun
//! on rank 0 starts its daemons in the other elements.
//!
//! Each element appears as a separate host even if several share a node, so that every rank runs in
//! its own element's cgroup.

use mete_sdk::model::task::{Exec, TaskFile};

use crate::job::Job;

/// The placeholder command of every rank but the first.
pub(crate) const IDLE: [&str; 2] = ["sleep", "2147483647"];

/// Makes Open MPI, PRRTE and MPICH use the remote shell, whatever Slurm's variables suggest. Each
/// remote shell is a job step, which lasts as long as its daemon.
pub(crate) const VARIABLES: [(&str, &str); 11] = [
    (mete_proto::exec::STEPS, ""),
    ("OMPI_MCA_plm_rsh_num_concurrent", "1000000"),
    ("PRTE_MCA_plm_ssh_num_concurrent", "1000000"),
    ("OMPI_MCA_plm", "rsh"),
    ("OMPI_MCA_ras", "^slurm"),
    ("OMPI_MCA_plm_rsh_no_tree_spawn", "1"),
    ("PRTE_MCA_plm", "ssh"),
    ("PRTE_MCA_ras", "^slurm"),
    ("PRTE_MCA_plm_ssh_no_tree_spawn", "1"),
    ("HYDRA_LAUNCHER", "ssh"),
    ("HYDRA_RMK", "user"),
];

/// Variables and the files that they name.
const PATHS: [(&str, &str); 8] = [
    ("METE_HOSTFILE", "hosts"),
    ("OMPI_MCA_orte_default_hostfile", "hosts"),
    ("PRTE_MCA_prte_default_hostfile", "hosts"),
    ("HYDRA_HOST_FILE", "hosts.hydra"),
    ("METE_REMOTE", "remote"),
    ("OMPI_MCA_plm_rsh_agent", "remote"),
    ("PRTE_MCA_plm_ssh_agent", "remote"),
    ("HYDRA_LAUNCHER_EXEC", "remote"),
];

/// One remote shell runs for each rank, in the launcher's memory, so its allocator starts small.
const REMOTE: &str = r#"#!/bin/sh
export MIMALLOC_ARENA_EAGER_COMMIT=0
exec "${METE_PROGRAM:-mete}" batch remote "$@"
"#;

/// Adds the host files and the remote shell.
pub(crate) fn add_files(exec: &mut Exec, job: &Job) {
    let spec = job.full_spec();
    let slots = spec.environment.get("METE_SLOTS");
    let slots = slots
        .filter(|it| !it.is_empty())
        .map_or("1", String::as_str);
    let hosts = |separator: &str| {
        let lines = (0..job.elements.len()).map(|rank| format!("mete-{rank}{separator}{slots}\n"));
        lines.collect::<String>()
    };
    let files = [
        ("hosts", hosts(" slots=")),
        ("hosts.hydra", hosts(":")),
        ("remote", REMOTE.to_owned()),
    ];
    exec.files
        .extend(files.map(|(name, text)| TaskFile::new(name, text)));
    let paths = PATHS.map(|(variable, file)| (variable.to_owned(), file.to_owned()));
    exec.paths.extend(paths);
}

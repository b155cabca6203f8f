//! Slurm's first line of stderr when the cluster does not answer. Programs take any other text to
//! mean that their job is gone.

use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_model::Code;

/// What Slurm's commands call a failure to list jobs.
pub(super) const JOBS: &str = "slurm_load_jobs error";

fn is_outage(error: &CliError) -> bool {
    error.is_transient() || error.is(Code::NotReady)
}

/// If `outcome` is an outage, says that the `call` failed. The error itself follows later.
pub(super) fn announce(call: &str, outcome: Outcome<u8>) -> Outcome<u8> {
    if outcome.as_ref().is_err_and(is_outage) {
        note(&format!(
            "{call}: Unable to contact slurm controller (connect failure)"
        ));
    }
    outcome
}

/// Like [`announce`], for the commands that have one such line.
pub(super) fn announce_for(command: &str, outcome: Outcome<u8>) -> Outcome<u8> {
    match command {
        "squeue" | "scancel" => announce(JOBS, outcome),
        "sinfo" => announce("slurm_load_partitions", outcome),
        "sdiag" => announce("slurm_get_statistics", outcome),
        "sprio" => announce("Couldn't get priority factors from controller", outcome),
        "sshare" => announce("Couldn't get shares from controller", outcome),
        "sstat" => announce("sstat: error: slurm_get_job_steps", outcome),
        "sacct" | "sacctmgr" | "seff" | "sreport" if outcome.as_ref().is_err_and(is_outage) => {
            note(&format!(
                "{command}: error: Problem talking to the database: Connection refused"
            ));
            outcome
        }
        _ => outcome,
    }
}

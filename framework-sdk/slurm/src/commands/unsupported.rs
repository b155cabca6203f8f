//! Slurm's commands that mete lacks. They are installed so that they can name mete's way.

use mete_cli::error::{CliError, Outcome};
use mete_cli::output::out;
use mete_model::Code;

pub(super) const SATTACH: &str = "mete cannot attach to a step; use `mete task attach` for a task's \
    input and output, or `mete ssh JOB` for a shell in the job";
pub(super) const SBCAST: &str = "mete does not broadcast files; keep the file on a shared file \
    system, or copy it with `srun --ntasks-per-node=1 cp SOURCE DEST`";
pub(super) const SCRONTAB: &str = "mete has no recurring jobs; run `sbatch` from cron or a systemd \
    timer, or let the job submit the next one with `sbatch --begin=TIME`";

/// Answers `--help` and `--version`, and otherwise fails with `advice`.
pub(super) fn run(advice: &str, words: &[String]) -> Outcome<u8> {
    match words.first().map(String::as_str) {
        Some("--help" | "--usage" | "-h") => out(&format!("{advice}\n")).map(|()| 0),
        Some("--version" | "-V") => super::syntax::print_version(),
        _ => Err(CliError::new(Code::Unsupported, advice)),
    }
}

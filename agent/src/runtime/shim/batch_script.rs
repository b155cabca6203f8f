//! Gives a script from `sbatch` its input file, and its submitter's umask and soft limits. This
//! runs as the task's user and does nothing that the script could not do itself.

pub(crate) mod wording;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use rustix::fs::Mode;
use rustix::process::{Rlimit, getrlimit, getuid, setrlimit, umask};

/// The variable with the umask and limits. Every script from `sbatch` has it.
pub(crate) const PROPAGATE: &str = "METE_PROPAGATE";

/// Applies the settings that the batch framework passes in the task's variables.
pub(super) fn prepare(environment: &BTreeMap<String, String>) -> io::Result<()> {
    if let Some(path) = environment.get("METE_STDIN_FILE") {
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("input '{path}': {error}"));
        rustix::stdio::dup2_stdin(File::open(path).map_err(named)?)?;
    }
    let settings = environment.get(PROPAGATE).map_or("", String::as_str);
    for (name, value) in settings.split(',').filter_map(|it| it.split_once('=')) {
        if let (Some(resource), Ok(soft)) =
            (super::resource(&name.to_lowercase()), value.parse::<u64>())
        {
            let maximum = getrlimit(resource).maximum;
            let current = Some(soft.min(maximum.unwrap_or(u64::MAX)));
            setrlimit(resource, Rlimit { current, maximum })?;
        } else if let ("UMASK", Ok(mask)) = (name, u32::from_str_radix(value, 8))
            // Under another account, a strict umask would hide the files from their submitter.
            && environment.get("SLURM_JOB_UID") == Some(&getuid().as_raw().to_string())
        {
            umask(Mode::from_raw_mode(mask));
        }
    }
    Ok(())
}

/// Tells the script's error file why its `#!` line failed.
pub(crate) fn report_exec_failure(interpreter: &str, error: &io::Error) {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    super::log_error(&wording::error(&format!(
        "execve(): bad interpreter({interpreter}): {text}"
    )));
}

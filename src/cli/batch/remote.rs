//! `mete batch remote`: the ssh replacement that mpirun uses. It runs a command in another element
//! of the same job, inside that element's cgroup. It is a job step, and so outlives the agents.

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::{self, source};
use mete_model::Code;
use mete_slurm::commands::remote_shell;

use super::exec::is_running;
use crate::cli::sessions;
use crate::cli::sessions::exec::ExecOptions;

/// The ssh options that take a value.
const WITH_VALUE: &str = "bcDeFiJLlmOopQRSWw";

/// Daemons of Open MPI clear their host's session directory when they start. Where elements share
/// a node's `/tmp` they would do that to each other, so each gets its element's own directory.
const SEPARATE_TMPDIR: &str = r#"d=${METE_GRANT_FILE%/*}
[ -w "$d" ] && export OMPI_MCA_orte_tmpdir_base="$d" PRTE_MCA_prte_tmpdir_base="$d"
"#;

/// `remote`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch remote mete-1 hostname")]
pub struct Remote {
    /// A host from METE_HOSTFILE and a shell command; leading ssh options are ignored
    #[arg(
        value_name = "HOST CMD",
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    pub words: Vec<String>,
}

/// The rank that a host name from `METE_HOSTFILE` refers to.
fn rank(host: &str) -> Option<u32> {
    host.strip_prefix("mete-")?.parse().ok()
}

/// Skips ssh options and returns the host and the command.
fn parse_ssh_args(words: &[String]) -> Option<(&String, String)> {
    let mut words = words.iter();
    let host = loop {
        let word = words.next()?;
        let Some(option) = word.strip_prefix('-') else {
            break word;
        };
        if option.len() == 1 && WITH_VALUE.contains(option) {
            words.next();
        }
    };
    let command: Vec<&str> = words.map(String::as_str).collect();
    (!command.is_empty()).then(|| (host, command.join(" ")))
}

/// Runs the command and returns its exit code.
///
/// # Errors
/// Exit code 125 if mete could not start the command.
pub async fn remote(client: &Client, words: &[String]) -> Outcome<u8> {
    let usage = |text: String| CliError::new(Code::Usage, text).with_mete_exit_code();
    let (host, command) =
        parse_ssh_args(words).ok_or_else(|| usage("missing HOST or CMD".to_owned()))?;
    let job = std::env::var("METE_JOB").map_err(|_| {
        let text = "this command only runs inside a job; from outside, use mete batch exec";
        usage(text.to_owned())
    })?;
    let rank = rank(host).ok_or_else(|| {
        usage(format!(
            "'{host}' is not a host of this job; see METE_HOSTFILE"
        ))
    })?;
    // Fetch only one element, because this runs once per rank of a possibly large job.
    let found = jobs::get_for_step(client, &format!("{job}/{rank}")).await;
    let (row, _, elements) = mete_slurm::commands::requeue_after_outage(found)
        .await
        .map_err(CliError::with_mete_exit_code)?;
    let Some(target) = elements.iter().find(is_running) else {
        let text = format!("rank {rank} of {job} is not running");
        return Err(CliError::new(Code::NotReady, text).with_mete_exit_code());
    };
    let target = source(&row, target, false).map_err(CliError::with_mete_exit_code)?;
    let command = format!("{SEPARATE_TMPDIR}{command}");
    let shell = ["/bin/sh", "-c", &command].map(str::to_owned).to_vec();
    let step = remote_shell(client, (&job, rank), &target, shell.clone());
    if let Some(code) = mete_slurm::commands::requeue_after_outage(Box::pin(step).await)
        .await
        .map_err(CliError::with_mete_exit_code)?
    {
        return Ok(code);
    }
    sessions::exec::exec(client, &target, ExecOptions::default(), shell).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_options_are_skipped() {
        for (text, host, command) in [
            ("mete-3 orted -mca x 1", "mete-3", "orted -mca x 1"),
            ("-x -l ada mete-0 a ; b", "mete-0", "a ; b"),
        ] {
            let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
            let (found, parsed) = parse_ssh_args(&words).expect(text);
            assert_eq!((found.as_str(), parsed.as_str()), (host, command));
        }
        assert!(parse_ssh_args(&["mete-1".to_owned()]).is_none());
    }
}

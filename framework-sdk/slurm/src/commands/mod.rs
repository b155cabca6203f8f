//! Slurm's commands. Each runs as `mete slurm NAME`, or through a link of that name to this binary.
//!
//! They parse their own arguments by Slurm's rules, and report errors as Slurm does:
//! `NAME: error: …` and exit code 1.

mod accounts;
mod allocation;
mod clusters;
mod job_nodes;
mod link;
mod live_steps;
mod outage;
mod query;
mod refusal;
mod remote_shell;
mod reservations;
mod sacct;
mod sacctmgr;
mod salloc;
mod sbatch;
mod scancel;
mod scontrol;
mod sdiag;
mod seff;
mod sinfo;
mod sprio;
mod squeue;
mod sreport;
mod srun;
mod sshare;
mod sstat;
mod step_links;
mod syntax;
mod unsupported;
mod watchdog;

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Args, Subcommand};
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::note;
use mete_model::Code;

pub use self::remote_shell::remote_shell;
pub use self::srun::requeue_after_outage;
use crate::NAMES;

/// `slurm …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Create links named sbatch, srun and so on to this binary
    #[command(after_help = "Example:\n  mete slurm link ~/.local/bin")]
    Link(link::Link),
    /// Submit a batch script
    #[command(after_help = "Example:\n  mete slurm sbatch -t 10 job.sh")]
    Sbatch(Words),
    /// Run parallel tasks, inside a job or as a new one
    #[command(after_help = "Example:\n  mete slurm srun -n 4 hostname")]
    Srun(Words),
    /// Allocate resources while a command runs
    #[command(after_help = "Example:\n  mete slurm salloc -N 2 bash")]
    Salloc(Words),
    /// List pending and running jobs
    #[command(after_help = "Example:\n  mete slurm squeue --me")]
    Squeue(Words),
    /// Cancel or signal jobs
    #[command(after_help = "Example:\n  mete slurm scancel 41")]
    Scancel(Words),
    /// Show the states and usage of current and past jobs
    #[command(after_help = "Example:\n  mete slurm sacct -j 41")]
    Sacct(Words),
    /// List partitions and nodes
    #[command(after_help = "Example:\n  mete slurm sinfo -N")]
    Sinfo(Words),
    /// Show and change jobs
    #[command(after_help = "Example:\n  mete slurm scontrol show job 41")]
    Scontrol(Words),
    /// List and change accounts, users and QOS with their limits
    #[command(after_help = "Example:\n  mete slurm sacctmgr list account")]
    Sacctmgr(Words),
    /// Show the shares and recent usage of accounts and users
    #[command(after_help = "Example:\n  mete slurm sshare -U")]
    Sshare(Words),
    /// Show the order of waiting jobs and what decides it
    #[command(after_help = "Example:\n  mete slurm sprio -l")]
    Sprio(Words),
    /// Show what the steps of running jobs have used
    #[command(after_help = "Example:\n  mete slurm sstat -a -j 41")]
    Sstat(Words),
    /// Show how much of its CPUs and memory a job used
    #[command(after_help = "Example:\n  mete slurm seff 41")]
    Seff(Words),
    /// Show counts of jobs and scheduling cycles
    #[command(after_help = "Example:\n  mete slurm sdiag")]
    Sdiag(Words),
    /// Report usage by account and user
    #[command(after_help = "Example:\n  mete slurm sreport user top start=now-7days end=now")]
    Sreport(Words),
    /// Not supported; use `mete task attach`
    #[command(after_help = "Example:\n  mete slurm sattach --help")]
    Sattach(Words),
    /// Not supported; use a shared file system
    #[command(after_help = "Example:\n  mete slurm sbcast --help")]
    Sbcast(Words),
    /// Not supported; run sbatch from cron
    #[command(after_help = "Example:\n  mete slurm scrontab --help")]
    Scrontab(Words),
}

/// The unparsed arguments of a Slurm command.
#[derive(Clone, Debug, Args)]
pub struct Words {
    /// Slurm's options and arguments; mete's global options go before `slurm`
    #[arg(value_name = "ARGS", allow_hyphen_values = true)]
    words: Vec<String>,
}

/// Rewrites `sbatch ARGS` and `mete slurm sbatch ARGS` as `mete slurm sbatch -- ARGS`, so that
/// Slurm's options are not taken for mete's.
pub fn normalize(mut words: Vec<OsString>) -> Vec<OsString> {
    let is_name = |word: &OsStr| NAMES.iter().any(|name| word == *name);
    let program = words.first().and_then(|path| Path::new(path).file_name());
    if let Some(name) = program.filter(|name| is_name(name)).map(OsStr::to_owned) {
        words.splice(..1, ["mete".into(), "slurm".into(), name]);
    }
    let pairs = words.iter().zip(words.iter().skip(1));
    let at = pairs
        .take_while(|(word, _)| *word != "--")
        .position(|(word, next)| word == "slurm" && is_name(next));
    if let Some(at) = at {
        words.insert(at + 2, "--".into());
    }
    words
}

/// Runs a command and returns its exit code.
///
/// # Errors
/// Only from `link`; the others print their own.
pub async fn run(globals: &Globals, command: Command) -> Outcome<u8> {
    let (name, outcome) = match command {
        Command::Link(flags) => return link::run(&flags).map(|()| 0),
        Command::Sbatch(it) => ("sbatch", Box::pin(sbatch::run(globals, &it.words)).await),
        Command::Srun(it) => ("srun", Box::pin(srun::run(globals, &it.words)).await),
        Command::Salloc(it) => ("salloc", Box::pin(salloc::run(globals, &it.words)).await),
        Command::Squeue(it) => ("squeue", Box::pin(squeue::run(globals, &it.words)).await),
        Command::Scancel(it) => ("scancel", Box::pin(scancel::run(globals, &it.words)).await),
        Command::Sacct(it) => ("sacct", Box::pin(sacct::run(globals, &it.words)).await),
        Command::Sinfo(it) => ("sinfo", Box::pin(sinfo::run(globals, &it.words)).await),
        Command::Scontrol(it) => (
            "scontrol",
            Box::pin(scontrol::run(globals, &it.words)).await,
        ),
        Command::Sacctmgr(it) => (
            "sacctmgr",
            Box::pin(sacctmgr::run(globals, &it.words)).await,
        ),
        Command::Sshare(it) => ("sshare", Box::pin(sshare::run(globals, &it.words)).await),
        Command::Sprio(it) => ("sprio", Box::pin(sprio::run(globals, &it.words)).await),
        Command::Sstat(it) => ("sstat", Box::pin(sstat::run(globals, &it.words)).await),
        Command::Seff(it) => ("seff", Box::pin(seff::run(globals, &it.words)).await),
        Command::Sdiag(it) => ("sdiag", Box::pin(sdiag::run(globals, &it.words)).await),
        Command::Sreport(it) => ("sreport", Box::pin(sreport::run(globals, &it.words)).await),
        Command::Sattach(it) => ("sattach", unsupported::run(unsupported::SATTACH, &it.words)),
        Command::Sbcast(it) => ("sbcast", unsupported::run(unsupported::SBCAST, &it.words)),
        Command::Scrontab(it) => (
            "scrontab",
            unsupported::run(unsupported::SCRONTAB, &it.words),
        ),
    };
    let outcome = outage::announce_for(name, outcome);
    Ok(outcome.unwrap_or_else(|error| {
        report(name, &error);
        exit::FAILED
    }))
}

/// Prints an error of the command `name`, with its details and suggestions.
fn report(name: &str, error: &CliError) {
    note(&format!("{name}: error: {}", error.message));
    for fact in &error.facts {
        note(&format!("{name}: {fact}"));
    }
    for (command, what) in &error.next {
        note(&format!("{name}: {what}: {command}"));
    }
}

/// A mistake in the arguments.
fn usage(message: impl Into<String>) -> CliError {
    CliError::new(Code::Usage, message)
}

//! The clap definitions of all commands and flags. This module only parses.
//!
//! [`daemon`] defines the long-running processes, [`batch`] the job commands, [`objects`] and
//! [`node`] the commands that list and change cluster objects, [`sessions`] interactive access to
//! tasks, and [`globals`] the flags common to all commands. Doc comments on commands and flags are
//! their help text.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::globals::Globals;

pub mod batch;
#[cfg(test)]
mod compatibility;
pub mod daemon;
mod examples;
pub mod fake_size;
pub mod node;
pub mod objects;
pub mod sessions;
pub mod simulate;

/// A two-level resource broker that lets batch jobs, services and Kubernetes pods share a cluster
#[derive(Clone, Debug, Parser)]
#[command(
    name = "mete",
    bin_name = "mete",
    version,
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true,
    infer_long_args = false,
    max_term_width = 100,
    mut_subcommands = examples::add(),
    after_help = "Get started: run `mete dev`, then in another terminal: mete run -- echo hello"
)]
pub struct Cli {
    /// Flags that every command takes.
    #[command(flatten)]
    pub globals: Globals,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses a command line.
    ///
    /// # Errors
    /// A usage error, or a request for help or the version.
    pub fn read<I, T>(words: I) -> Result<Self, clap::Error>
    where
        I: IntoIterator<Item = T>,
        T: Into<OsString>,
    {
        Self::try_parse_from(with_numbers(words.into_iter().map(Into::into)))
    }
}

/// Rewrites `--memory -1GiB` as `--memory=-1GiB`, so that a negative number gets its flag's own
/// error message instead of "unknown flag". No flag name starts with a digit.
fn with_numbers(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut joined: Vec<OsString> = Vec::new();
    let mut ours = true;
    for word in words {
        ours &= word != "--";
        let is_number = word
            .to_str()
            .and_then(|text| text.strip_prefix('-'))
            .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit() || c == '.'));
        let flag = joined
            .last_mut()
            .filter(|flag| flag.to_str().is_some_and(is_long_flag));
        match flag {
            Some(flag) if ours && is_number => {
                flag.push("=");
                flag.push(word);
            }
            Some(_) | None => joined.push(word),
        }
    }
    joined
}

fn is_long_flag(word: &str) -> bool {
    word.len() > 2 && word.starts_with("--") && !word.contains('=')
}

/// Top-level commands.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run a whole cluster in one process, for experiments and tests
    Dev(daemon::Dev),
    /// Run a short demonstration of two frameworks sharing a cluster
    Demo(daemon::Demo),
    /// Initialize or run a master
    #[command(subcommand)]
    Master(daemon::Master),
    /// Run, check or inspect a node's agent
    #[command(subcommand)]
    Agent(daemon::Agent),
    /// Run the service framework, which keeps N copies of a command running
    #[command(subcommand)]
    Service(daemon::Service),
    /// Run the Kubernetes framework, which runs pods on mete's nodes
    #[command(subcommand)]
    Kube(daemon::Kube),
    /// Submit and manage batch jobs, or run the batch framework
    #[command(subcommand)]
    Batch(batch::Batch),
    /// Run a job, stream its output and exit with its code (same as `batch run`)
    Run(batch::Run),
    /// Submit a job without waiting for it (same as `batch submit`)
    Submit(batch::Submit),
    /// List jobs (same as `batch list`)
    Ps(batch::List),
    /// Print a job's output (same as `batch logs`)
    Logs(batch::Logs),
    /// Show a summary of the cluster
    Status,
    /// Show a live view of roles, nodes and waiting claims
    Top(objects::Top),
    /// Explain the state of a job, task, pod, framework, node, role or claim
    Why(objects::Why),
    /// List or follow cluster events
    Events(objects::Events),
    /// Inspect, drain and remove nodes
    #[command(subcommand)]
    Node(node::Node),
    /// Inspect, suppress and remove frameworks
    #[command(subcommand)]
    Framework(objects::Framework),
    /// Inspect and rescind resource offers
    #[command(subcommand)]
    Offer(objects::Offer),
    /// Inspect and cancel preemptions
    #[command(subcommand)]
    Ticket(objects::Ticket),
    /// Inspect, kill and connect to the tasks of any framework
    #[command(subcommand)]
    Task(objects::Task),
    /// Manage roles and their guarantees, limits and weights
    #[command(subcommand)]
    Quota(objects::Quota),
    /// Manage the masters: Raft membership, backups and upgrades
    #[command(subcommand)]
    Admin(objects::Admin),
    /// Run a benchmark
    #[command(subcommand)]
    Bench(mete_bench::Bench),
    /// Test simulated clusters with deterministic fault injection
    Simulate(simulate::Simulate),
    /// Manage the named clusters in your configuration file
    #[command(subcommand)]
    Context(objects::Context),
    /// Print, inspect and validate configuration files
    #[command(subcommand)]
    Config(objects::Config),
    /// Print a shell completion script
    Completion(Completion),
    /// Write the man pages to a directory
    Man(Man),
    /// Show help for a command or a reason code
    Help(Help),
    /// Print the version
    Version,
}

/// `completion`.
#[derive(Clone, Debug, Args)]
pub struct Completion {
    /// The shell to generate the script for
    #[arg(value_name = "SHELL", value_parser = ["bash", "zsh", "fish", "elvish", "powershell"])]
    pub shell: String,
}

/// `man`.
#[derive(Clone, Debug, Args)]
pub struct Man {
    /// Output directory; created if it does not exist
    #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub directory: PathBuf,
}

/// `help`.
#[derive(Clone, Debug, Args)]
pub struct Help {
    /// A command such as `batch run`, a reason code such as NO_CAPACITY, `codes` to list all reason
    /// codes, or `schema` for the JSON Schema of the output
    #[arg(value_name = "CODE|TOPIC", add = crate::client::completions::codes())]
    pub topic: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_number_belongs_to_the_flag_before_it_and_never_to_the_users_command() {
        let words = "mete run --memory -1GiB --yes -v --priority=-2 -3 -- head --lines -5";
        let read = with_numbers(words.split(' ').map(OsString::from));
        assert_eq!(
            read.join(std::ffi::OsStr::new(" ")),
            "mete run --memory=-1GiB --yes -v --priority=-2 -3 -- head --lines -5"
        );
    }
}

//! The command line: parses the arguments and dispatches to one module per command.
//!
//! [`start`] is the entry point. Client commands are ordinary gRPC clients and make no scheduling
//! decisions; [`support`] holds their shared code. Data goes to stdout and everything else to
//! stderr. Each command's module defines its arguments, and doc comments on commands and flags are
//! their help text.

use std::ffi::OsString;
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args as _, CommandFactory, FromArgMatches, Parser, Subcommand};
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::{
    Color, Format, Style, View, close_frame, note, open_frame, reader_is_gone, show_error, stderr,
    view,
};
use mete_model::Code;
use mete_slurm::commands;
use tokio::runtime::Builder;

use self::batch::Batch;
use self::support::guard::{applies, guard, hide_unused, is_repeated};
use self::support::{separator, usage};
use crate::config::sources::load;
#[cfg(feature = "full")]
use crate::daemon::kube;
use crate::daemon::{self, demo, dev, join, login, master, service};

pub mod access;
pub mod accounting;
pub mod admin;
pub mod agent;
pub mod batch;
pub mod bench;
pub mod bundle;
pub mod calendar;
mod clock;
pub mod config;
pub mod context;
pub mod events;
mod examples;
pub mod framework;
#[cfg(feature = "full")]
pub mod framework_test;
pub mod help;
mod help_layout;
mod history_upkeep;
pub mod node;
pub mod offer;
pub mod policy;
pub mod quota;
pub mod rebalance;
#[cfg(feature = "full")]
pub mod replay;
#[cfg(test)]
mod rpc_coverage;
#[cfg(feature = "full")]
pub mod schema;
pub mod secure_check;
pub mod sessions;
pub mod shell;
pub mod snapshot;
pub mod status;
#[cfg(test)]
mod suggestions;
pub mod support;
pub mod task;
pub mod ticket;
pub mod token;
pub mod top;
pub mod upgrade;
pub mod why;

/// The default polling interval of `--watch`.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);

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
    after_help = "Get started: run `mete dev`, then in another terminal: mete run echo hello"
)]
pub struct Cli {
    /// The global flags.
    #[command(flatten)]
    pub globals: Globals,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
    /// The subcommand's words, such as `node list`.
    #[arg(skip)]
    pub path: String,
}

impl Cli {
    /// The command tree for help, manual pages and completion: with examples, and with only the
    /// global flags that apply to each command. It is slower to build than the one that parses.
    #[must_use]
    pub fn documented() -> clap::Command {
        let mut root = Self::command()
            .mut_subcommands(examples::add())
            .mut_subcommands(help_layout::common_flags_first);
        // Copies the global flags into the subcommands.
        root.build();
        help_layout::group_commands(root.mut_subcommands(|command| hide_unused(command, "")))
    }

    /// The tree that parses these words. For the commands that scripts repeat, it has only their
    /// branch, since building all of it would take a large part of their time.
    fn command_for(words: &[OsString]) -> clap::Command {
        let name = words.get(1).and_then(|it| it.to_str()).unwrap_or_default();
        let branch: fn(clap::Command) -> clap::Command = match name {
            "slurm" => |it| commands::Command::augment_subcommands(it).subcommand_required(true),
            "run" => batch::run::Run::augment_args,
            "submit" => batch::submit::Submit::augment_args,
            "ps" => batch::list::List::augment_args,
            "show" => batch::show::Show::augment_args,
            "logs" => batch::logs::Logs::augment_args,
            "wait" => batch::wait::Wait::augment_args,
            "cancel" => batch::cancel::Cancel::augment_args,
            _ => return Self::command(),
        };
        Globals::augment_args(clap::Command::new("mete"))
            .subcommand(branch(clap::Command::new(name.to_owned())))
    }

    /// Parses a command line.
    ///
    /// # Errors
    /// A usage error, or a request for help or the version.
    pub fn read<I, T>(words: I) -> Result<Self, clap::Error>
    where
        I: IntoIterator<Item = T>,
        T: Into<OsString>,
    {
        let words = commands::normalize(words.into_iter().map(Into::into).collect());
        let command = Self::command_for(&words);
        let words = with_numbers(separator::insert(&command, words)?.into_iter());
        let mut matches = command
            .try_get_matches_from(&words)
            .or_else(|_| Self::documented().try_get_matches_from(&words))?;
        let levels = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
        let path = levels.map(|(name, _)| name).collect::<Vec<_>>().join(" ");
        let mut cli = Self::from_arg_matches_mut(&mut matches)
            .map_err(|error| error.format(&mut Self::command()))?;
        cli.globals.is_change = applies("dry-run", &path) && !cli.globals.dry_run;
        Ok(Self { path, ..cli })
    }
}

/// Top-level commands.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run a whole cluster in one process, which other machines can join
    Dev(dev::Dev),
    /// Show two teams lending and reclaiming GPUs on a temporary cluster
    Demo(demo::Demo),
    /// Initialize or run a master
    #[command(subcommand)]
    Master(master::Command),
    /// Run, check or inspect a node's agent
    #[command(subcommand)]
    Agent(agent::Command),
    /// Join a secure cluster with a token, as a master, agent, login host, framework or user
    Join(join::Join),
    /// Run a login host of a secure cluster
    #[command(subcommand)]
    Login(login::Command),
    /// Run the service framework, which keeps N copies of a command running
    #[command(subcommand)]
    Service(service::Command),
    /// Run the Kubernetes framework, which runs pods on mete's nodes
    #[cfg(feature = "full")]
    #[command(subcommand)]
    Kube(kube::Command),
    /// Hold, change, signal or enter jobs, and more; or run the batch framework
    #[command(subcommand)]
    Batch(Batch),
    /// Run a command on the cluster, show its output and exit with its code
    Run(batch::run::Run),
    /// Submit a job or an array without waiting for it
    Submit(batch::submit::Submit),
    /// List your jobs, and why they wait
    #[command(visible_alias = "jobs")]
    Ps(batch::list::List),
    /// Show a job and its elements, the failed ones first
    #[command(after_help = "Example:\n  mete show train-41")]
    Show(batch::show::Show),
    /// Print a job's output
    Logs(batch::logs::Logs),
    /// Wait for jobs and exit with their exit code
    Wait(batch::wait::Wait),
    /// Cancel jobs or array elements
    #[command(visible_alias = "kill")]
    Cancel(batch::cancel::Cancel),
    /// Run jobs again, or only their failed elements
    Requeue(batch::alter::Requeue),
    /// Open a shell inside one of your jobs, or connect an editor to it
    Ssh(batch::ssh::Ssh),
    /// Run or install Slurm's commands: sbatch, srun, squeue and others
    #[command(subcommand)]
    #[command(after_help = "Examples:\n  mete slurm link ~/.local/bin\n  mete slurm sbatch job.sh")]
    Slurm(commands::Command),
    /// Show a summary of the cluster
    Status,
    /// Show a live view of roles, nodes and waiting claims
    Top(top::Top),
    /// Show your jobs and the cluster in a browser
    Ui(mete_ui::Ui),
    /// Explain why a job waits or has failed, or the state of a node, role, pod or task
    Why(why::Why),
    /// List or follow cluster events
    Events(events::Events),
    /// Inspect, drain and remove nodes
    #[command(subcommand)]
    Node(node::Command),
    /// Inspect, suppress, remove and test frameworks
    #[command(subcommand)]
    Framework(framework::Command),
    /// Inspect and rescind resource offers
    #[command(subcommand)]
    Offer(offer::Command),
    /// Inspect and cancel preemptions
    #[command(subcommand)]
    Ticket(ticket::Command),
    /// Inspect, kill and connect to the tasks of any framework
    #[command(subcommand)]
    Task(task::Command),
    /// Manage roles and their guarantees, limits and weights
    #[command(subcommand)]
    Quota(quota::Command),
    /// Book resources ahead, vary guarantees by the time of day, and plan maintenance
    #[command(subcommand)]
    Calendar(calendar::Command),
    /// Manage the site policy: partitions, QOS, caps and fair share between users
    #[command(subcommand)]
    Policy(policy::Command),
    /// Show or make the moves that free whole nodes or restore a service's spread
    Rebalance(rebalance::Rebalance),
    /// Report CPU, memory and GPU hours by user and role
    #[command(subcommand)]
    Usage(accounting::Command),
    /// Manage who may do what in a secure cluster
    #[command(subcommand)]
    Access(access::Command),
    /// Manage the tokens with which machines and people join a secure cluster
    #[command(subcommand)]
    Token(token::Command),
    /// Manage the masters: Raft membership, backups and upgrades
    #[command(subcommand)]
    Admin(admin::Command),
    /// Run a job trace on a simulated cluster, and report waits, utilization and lost work
    #[cfg(feature = "full")]
    Replay(Box<replay::Replay>),
    /// Run a benchmark
    Bench(bench::Delegated),
    /// Test simulated clusters with deterministic fault injection
    Simulate(bench::Delegated),
    /// Manage the named clusters in your configuration file
    #[command(subcommand)]
    Context(context::Command),
    /// Print, inspect and validate configuration files
    #[command(subcommand)]
    Config(config::Command),
    /// Print a shell completion script
    Completion(shell::Completion),
    /// Write the man pages to a directory
    Man(shell::Man),
    /// Show help for a command or a reason code
    Help(help::Help),
    /// Print the version
    Version,
}

/// Rewrites `--memory -1GiB` as `--memory=-1GiB`, so that a negative number gets its flag's own
/// error message instead of "unexpected argument". No flag name starts with a digit.
fn with_numbers(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut joined: Vec<OsString> = Vec::new();
    let mut before_separator = true;
    for word in words {
        before_separator &= word != "--";
        let is_number = word
            .to_str()
            .and_then(|text| text.strip_prefix('-'))
            .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit() || c == '.'));
        let flag = joined
            .last_mut()
            .filter(|flag| flag.to_str().is_some_and(is_long_flag));
        match flag {
            Some(flag) if before_separator && is_number => {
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

/// Runs one command and gives its exit code.
pub fn start() -> ExitCode {
    clap_complete::CompleteEnv::with_factory(Cli::documented).complete();
    report_panics();
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let parsed = Cli::read(&arguments);
    let (outcome, format, color, verbose) = match parsed {
        Ok(cli) => {
            let format = cli.globals.style().format;
            let (color, verbose) = (cli.globals.color, cli.globals.verbose);
            (in_runtime(cli), format, color, verbose)
        }
        Err(error) => {
            let outcome = usage::from_clap(error, &arguments).map(|()| 0);
            (outcome, requested_format(&arguments), Color::Auto, 0)
        }
    };
    let code = outcome.unwrap_or_else(|error| {
        show_error(&error, format, color, verbose);
        error.exit
    });
    stderr::flush();
    ExitCode::from(code)
}

/// Guesses the output format of an unparsable command line, so that its error can still be JSON.
fn requested_format(arguments: &[OsString]) -> Format {
    let words: Vec<&str> = arguments.iter().filter_map(|word| word.to_str()).collect();
    let own = words
        .iter()
        .position(|word| *word == "--")
        .unwrap_or(words.len());
    let own = words.get(..own).unwrap_or_default();
    let joined = [
        "-ojson",
        "-o=json",
        "--output=json",
        "-ojsonl",
        "--output=jsonl",
    ];
    let apart = own
        .windows(2)
        .any(|pair| matches!(pair, ["-o" | "--output", "json" | "jsonl"]));
    if apart || own.iter().any(|word| joined.contains(word)) {
        Format::Json
    } else {
        Format::Table
    }
}

/// Whether a command fetches pages of jobs on one thread and formats them on another.
fn is_report(command: &Command) -> bool {
    use commands::Command::{Sacct, Squeue};
    matches!(command, Command::Slurm(Squeue(_) | Sacct(_)))
}

/// Whether a command does one small thing at a time. More threads and a larger heap would only
/// delay its start.
fn is_light(command: &Command) -> bool {
    matches!(
        command,
        Command::Slurm(_)
            | Command::Bench(_)
            | Command::Simulate(_)
            | Command::Submit(_)
            | Command::Show(_)
            | Command::Wait(_)
            | Command::Cancel(_)
            | Command::Batch(
                Batch::Executor(_)
                    | Batch::Submit(_)
                    | Batch::Show(_)
                    | Batch::Wait(_)
                    | Batch::Cancel(_)
            )
    ) && !is_report(command)
}

fn in_runtime(cli: Cli) -> Outcome<u8> {
    let runtime = if is_light(&cli.command) {
        Builder::new_current_thread().enable_all().build()
    } else {
        crate::allocator::use_large_heap();
        Builder::new_multi_thread()
            .worker_threads(workers(&cli.command))
            .enable_all()
            .build()
    };
    let runtime = runtime.map_err(|error| {
        CliError::new(
            Code::Internal,
            format!("cannot start the async runtime: {error}"),
        )
    })?;
    runtime.spawn(crate::allocator::purge_periodically());
    let has_local = applies("local", &cli.path) && !cli.globals.local;
    let outcome = guard(&cli).and_then(|()| runtime.block_on(Box::pin(repeated(cli))));
    let outcome = outcome.map_err(|error| match error.is(Code::NoLeader) {
        true if has_local => error.next("--local", "read one master's state, which may be stale"),
        true => error.next(
            "mete status --local",
            "read one master's state, which may be stale",
        ),
        false => error,
    });
    // A thread blocked on DNS or disk must not delay the exit.
    runtime.shutdown_timeout(std::time::Duration::from_millis(500));
    outcome
}

/// The number of tokio workers. A master leaves one core to its event loop, and the Kubernetes
/// framework one to its reconciliation, because competing workers cost more than they gain. A
/// placeholder pod uses one.
fn workers(command: &Command) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let all_but_one = cores.saturating_sub(1).max(1);
    match command {
        Command::Master(master::Command::Start(_)) => all_but_one,
        #[cfg(feature = "full")]
        Command::Kube(kube::Command::Start(_)) => all_but_one,
        #[cfg(feature = "full")]
        Command::Kube(kube::Command::Pause) => 1,
        _ if is_report(command) => 1,
        _ => cores,
    }
}

/// Runs the command once, or with `--watch` repeatedly until Ctrl-C.
async fn repeated(cli: Cli) -> Outcome<u8> {
    if !is_repeated(&cli) {
        return Box::pin(run(cli)).await;
    }
    let pause = cli.globals.watch.filter(|pause| pause.0 > 0);
    let pause = pause.map_or(DEFAULT_INTERVAL, Duration::from);
    loop {
        open_frame();
        let done = Box::pin(run(cli.clone())).await;
        close_frame()?;
        match done {
            Ok(_) if reader_is_gone() => return Ok(0),
            Ok(_) => {}
            Err(error) if error.is_transient() || error.is(Code::CheckFailed) => {
                note(&format!("-- {}; retrying --", error.message));
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(pause).await;
    }
}

async fn run(cli: Cli) -> Outcome<u8> {
    let globals = &cli.globals;
    let client = || Client::new(globals);
    let done = |()| 0;
    start_log(&cli.command, globals.verbose)?;
    match cli.command {
        Command::Status => status::run(&client()?).await.map(done),
        Command::Top(flags) => top::run(&client()?, &flags).await.map(done),
        Command::Ui(flags) => mete_ui::run(client()?, &flags, why::pod::explain)
            .await
            .map(done),
        Command::Why(flags) => why::run(globals, flags).await.map(done),
        Command::Events(flags) => events::run(&client()?, flags).await.map(done),
        Command::Node(command) => node::run(globals, command).await.map(done),
        Command::Framework(command) => Box::pin(framework::run(globals, command)).await,
        Command::Offer(command) => offer::run(&client()?, command).await.map(done),
        Command::Ticket(command) => ticket::run(&client()?, command).await.map(done),
        Command::Task(command) => Box::pin(task::run(globals, command)).await,
        Command::Quota(quota::Command::Simulate { file }) => {
            quota::scenario::simulate(&file, &globals.style()).map(done)
        }
        Command::Quota(command) => quota::run(&client()?, command).await.map(done),
        Command::Calendar(command) => Box::pin(calendar::run(&client()?, command)).await.map(done),
        Command::Policy(command) => Box::pin(policy::run(globals, command)).await.map(done),
        Command::Rebalance(flags) => Box::pin(rebalance::run(&client()?, &flags)).await.map(done),
        Command::Usage(command) => Box::pin(accounting::run(&client()?, command))
            .await
            .map(done),
        Command::Access(command) => Box::pin(access::run(&client()?, command)).await.map(done),
        Command::Token(command) => Box::pin(token::run(&client()?, command)).await.map(done),
        Command::Join(flags) => Box::pin(join::run(flags, globals)).await.map(done),
        Command::Login(command) => Box::pin(login::run(command)).await.map(done),
        Command::Admin(command) => admin::run(globals, command).await.map(done),
        Command::Batch(command) => jobs(globals, command).await,
        Command::Run(flags) => jobs(globals, Batch::Run(flags)).await,
        Command::Submit(flags) => jobs(globals, Batch::Submit(flags)).await,
        Command::Ps(flags) => jobs(globals, Batch::List(flags)).await,
        Command::Logs(flags) => jobs(globals, Batch::Logs(flags)).await,
        Command::Show(flags) => jobs(globals, Batch::Show(flags)).await,
        Command::Wait(flags) => jobs(globals, Batch::Wait(flags)).await,
        Command::Cancel(flags) => jobs(globals, Batch::Cancel(flags)).await,
        Command::Requeue(flags) => jobs(globals, Batch::Requeue(flags)).await,
        Command::Ssh(flags) => Box::pin(batch::ssh::run(&client()?, flags)).await,
        Command::Slurm(command) => Box::pin(commands::run(globals, command)).await,
        Command::Context(command) => context::run(globals, command).map(done),
        Command::Config(command) => config::run(globals, command).map(done),
        Command::Completion(flags) => shell::completion(&flags.shell).map(done),
        Command::Man(flags) => shell::man(&flags.directory).map(done),
        Command::Help(flags) => help::help(&flags.topic, &globals.style()).map(done),
        Command::Version => version(&globals.style()).map(done),
        #[cfg(feature = "full")]
        Command::Replay(flags) => Box::pin(replay::run(&flags, globals)).await.map(done),
        Command::Bench(_) | Command::Simulate(_) => Err(bench::exec()),
        Command::Agent(agent::Command::Show(flags)) => agent::show(globals, flags).await.map(done),
        Command::Dev(flags) => Box::pin(dev::run(flags, start_page)).await.map(done),
        Command::Demo(flags) => Box::pin(demo::run(flags, start_page)).await,
        Command::Master(flags) => Box::pin(master::run(flags, globals)).await.map(done),
        Command::Agent(agent::Command::Start(flags)) => {
            let settings = load(&flags, globals)?.settings;
            daemon::supervised(
                "agent",
                settings.metrics.as_deref(),
                Box::pin(daemon::agent::start(&settings)),
            )
            .await
            .map(done)
        }
        Command::Agent(agent::Command::Check(flags)) => {
            daemon::check::run(&flags, globals, &globals.style()).await
        }
        Command::Agent(agent::Command::ClearGpu { gpu, flags }) => {
            daemon::agent::clear_gpu(&gpu, &flags).map(done)
        }
        Command::Agent(agent::Command::Adopt(flags)) => daemon::agent::adopt(&flags).map(done),
        Command::Service(service::Command::Start(flags)) => {
            let settings = load(&flags, globals)?.settings;
            daemon::supervised(
                "service",
                settings.metrics.as_deref(),
                Box::pin(service::start(&settings)),
            )
            .await
            .map(done)
        }
        #[cfg(feature = "full")]
        Command::Kube(command) => kube::run(command, globals, &globals.style()).await,
    }
}

/// Serves the web page of a cluster that runs in this process, and returns its link.
fn start_page(master: &str, view: &'static str) -> Outcome<String> {
    mete_ui::start_embedded(master, view, why::pod::explain)
}

/// Starts the log, if the command runs components that write one.
fn start_log(command: &Command, verbose: u8) -> Outcome {
    let is_daemon = match command {
        Command::Dev(_) | Command::Demo(_) => false,
        Command::Master(_)
        | Command::Agent(agent::Command::Start(_) | agent::Command::Check(_))
        | Command::Login(_)
        | Command::Service(_) => true,
        #[cfg(feature = "full")]
        Command::Kube(_) => true,
        _ => return Ok(()),
    };
    daemon::start_log(verbose, is_daemon)
}

/// Boxed because the future is large.
fn jobs(
    globals: &Globals,
    command: Batch,
) -> Pin<Box<dyn Future<Output = Outcome<u8>> + Send + '_>> {
    Box::pin(batch::run(globals, command))
}

view! {
    struct VersionView as "Version" { name: String, version: String, protocols: Vec<&'static str> }
}

fn version(style: &Style) -> Outcome {
    let version = env!("CARGO_PKG_VERSION");
    let view = VersionView::new("mete", version, mete_proto::PROTOCOLS);
    view.print(style, None, &format!("mete {version}"))
}

/// Installs a hook that prints a panic as an `INTERNAL` error and asks for a bug report.
fn report_panics() {
    std::panic::set_hook(Box::new(move |panic| {
        if daemon::answers_panics() {
            return;
        }
        let location = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();
        let payload = panic.payload();
        let text = payload
            .downcast_ref::<&str>()
            .map(|text| (*text).to_owned())
            .or_else(|| payload.downcast_ref::<String>().cloned())
            .unwrap_or_default();
        let error = CliError::new(
            Code::Internal,
            format!("mete panicked at {location}: {text}"),
        )
        .detail(format!(
            "mete {}, {}",
            env!("CARGO_PKG_VERSION"),
            std::env::consts::ARCH
        ))
        .detail("this is a bug; please report it with these lines and the command line")
        .next("RUST_BACKTRACE=1 mete …", "rerun with a backtrace")
        .exit(exit::FAILED);
        show_error(&error, Format::Table, Color::Auto, 0);
        if std::env::var_os("RUST_BACKTRACE").is_some() {
            note(&std::backtrace::Backtrace::capture().to_string());
        }
        // The process may be about to abort.
        stderr::flush();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_number_joins_its_flag() {
        let words = "mete run --memory -1GiB --yes -v --priority=-2 -3 -- head --lines -5";
        let read = with_numbers(words.split(' ').map(OsString::from));
        assert_eq!(
            read.join(std::ffi::OsStr::new(" ")),
            "mete run --memory=-1GiB --yes -v --priority=-2 -3 -- head --lines -5"
        );
    }

    #[test]
    fn daemon_directories_are_absolute() {
        let here = std::env::current_dir().expect("a working directory");
        assert_eq!(crate::values::directory("rel/x"), Ok(here.join("rel/x")));
        assert_eq!(
            crate::values::directory("/srv/mete"),
            Ok("/srv/mete".into())
        );
        assert!(crate::values::directory("").is_err());
        let line = [
            "mete",
            "agent",
            "start",
            "--state-dir",
            "s",
            "--run-dir",
            "r",
        ];
        let cli = Cli::read(line.iter().map(ToString::to_string));
        let command = cli
            .map_err(|error| error.to_string())
            .expect("good flags")
            .command;
        let Command::Agent(agent::Command::Start(start)) = command else {
            panic!("another command");
        };
        let resolved = crate::config::sources::Resolved::gather(None, &Default::default(), &start);
        let agent = resolved.expect("good settings").settings.agent;
        assert_eq!(agent.state_directory, here.join("s"));
        assert_eq!(agent.run_directory, Some(here.join("r")));
    }

    #[test]
    fn command_definitions_are_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn usage_errors_respect_json_format() {
        let words = |line: &str| {
            line.split_whitespace()
                .map(OsString::from)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            requested_format(&words("mete node lsit -o json")),
            Format::Json
        );
        assert_eq!(
            requested_format(&words("mete node lsit --output=json")),
            Format::Json
        );
        assert_eq!(
            requested_format(&words("mete run -- x -o json")),
            Format::Table
        );
    }

    /// The commands of the tree, by family, that this release has.
    const TREE: &str = "\
        dev demo master:init,start agent:start,check,show service:start \
        kube:start,manifests,check \
        batch:start,submit,run,list,show,logs,exec,wait,cancel run submit ps logs status top why \
        events node:list,show,topo,fit,capture,drain,rm \
        framework:list,show,set,rm,test offer:list,show,rescind \
        ticket:list,show,cancel \
        task:list,show,kill,logs,exec,attach,port-forward,cp \
        quota:tree,show,set,plan,apply,export,history,rm,simulate \
        policy:show,shares,queue,add,remove,set,unset,plan,apply,export,history,import \
        admin:raft,member,snapshot,upgrade,debug \
        bench simulate \
        context:list,use,set,show,rm config:default,show,validate completion man help version";

    #[test]
    fn all_commands_have_descriptions() {
        let cli = Cli::command();
        for family in TREE.split_whitespace() {
            let (name, verbs) = family.split_once(':').unwrap_or((family, ""));
            let command = cli
                .find_subcommand(name)
                .unwrap_or_else(|| panic!("no {name}"));
            assert!(command.get_about().is_some(), "{name} says nothing");
            for verb in verbs.split(',').filter(|verb| !verb.is_empty()) {
                let found = command.find_subcommand(verb);
                let found = found.unwrap_or_else(|| panic!("no {name} {verb}"));
                assert!(found.get_about().is_some(), "{name} {verb} says nothing");
            }
        }
    }
}

//! The command line: parses the arguments and dispatches to one module per command.
//!
//! [`start`] is the entry point. Client commands are ordinary gRPC clients and make no scheduling
//! decisions; [`support`] holds their shared code. Data goes to stdout and everything else to
//! stderr.

use std::ffi::OsString;
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use clap::CommandFactory;
use mete_bench::Bench;
use mete_model::Code;
use tokio::runtime::Builder;

use self::support::client::Client;
use self::support::guard::{guard, is_local, is_repeated};
use self::support::usage;
use crate::args::batch::Batch;
use crate::args::daemon::{Agent, Kube, Master, Service};
use crate::args::objects::Quota;
use crate::args::{Cli, Command};
use crate::error::{CliError, Outcome, exit};
use crate::globals::Globals;
use crate::output::{
    Color, Format, Style, close_frame, note, open_frame, print_one, reader_is_gone, show_error,
    stderr,
};

pub mod admin;
pub mod agent;
pub mod batch;
pub mod bench;
pub mod bundle;
pub mod config;
pub mod context;
pub mod events;
pub mod framework;
pub mod help;
pub mod node;
pub mod offer;
pub mod quota;
#[cfg(test)]
mod rpc_coverage;
pub mod sessions;
pub mod shell;
pub mod simulate;
pub mod snapshot;
pub mod status;
#[cfg(test)]
mod suggestions;
pub mod support;
pub mod task;
pub mod ticket;
pub mod top;
pub mod upgrade;
pub mod why;

/// The default polling interval of `--watch`.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);

/// Runs one command and gives its exit code.
#[must_use]
pub fn start() -> ExitCode {
    clap_complete::CompleteEnv::with_factory(Cli::command).complete();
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
            let outcome = usage::from_clap(&error, &arguments).map(|()| 0);
            (outcome, spoken_format(&arguments), Color::Auto, 0)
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
fn spoken_format(arguments: &[OsString]) -> Format {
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

fn in_runtime(cli: Cli) -> Outcome<u8> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let runtime = if matches!(
        cli.command,
        Command::Batch(crate::args::batch::Batch::Executor(_))
    ) {
        // It does one thing at a time: a second thread would only be woken for each.
        Builder::new_current_thread().enable_all().build()
    } else {
        Builder::new_multi_thread()
            .worker_threads(workers(&cli.command, cores))
            .enable_all()
            .build()
    };
    let runtime = runtime.map_err(|error| {
        CliError::new(
            Code::Internal,
            format!("cannot start the async runtime: {error}"),
        )
    })?;
    let has_local = is_local(&cli.command) && !cli.globals.local;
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
/// framework one to its reconciliation, because competing workers cost more than they gain. The
/// commit benchmark uses one, to leave the rest to the servers.
fn workers(command: &Command, cores: usize) -> usize {
    if matches!(
        command,
        Command::Master(Master::Start(_)) | Command::Kube(Kube::Start(_))
    ) {
        cores.saturating_sub(1).max(1)
    } else if matches!(command, Command::Bench(Bench::Commit(_))) {
        1
    } else {
        cores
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
    match cli.command {
        Command::Status => status::run(&client()?).await.map(done),
        Command::Top(flags) => top::run(&client()?, &flags).await.map(done),
        Command::Why(flags) => why::run(&client()?, flags).await.map(done),
        Command::Events(flags) => events::run(&client()?, flags).await.map(done),
        Command::Node(command) => node::run(globals, command).await.map(done),
        Command::Framework(command) => framework::run(&client()?, command).await.map(done),
        Command::Offer(command) => offer::run(&client()?, command).await.map(done),
        Command::Ticket(command) => ticket::run(&client()?, command).await.map(done),
        Command::Task(command) => Box::pin(task::run(globals, command)).await,
        Command::Quota(Quota::Simulate { file }) => {
            quota::scenario::simulate(&file, &globals.style()).map(done)
        }
        Command::Quota(command) => quota::run(&client()?, command).await.map(done),
        Command::Admin(command) => admin::run(globals, command).await.map(done),
        Command::Batch(command) => jobs(globals, command).await,
        Command::Run(flags) => jobs(globals, Batch::Run(flags)).await,
        Command::Submit(flags) => jobs(globals, Batch::Submit(flags)).await,
        Command::Ps(flags) => jobs(globals, Batch::List(flags)).await,
        Command::Logs(flags) => jobs(globals, Batch::Logs(flags)).await,
        Command::Context(command) => context::run(globals, command).map(done),
        Command::Config(command) => config::run(globals, command).map(done),
        Command::Completion(flags) => shell::completion(&flags.shell).map(done),
        Command::Man(flags) => shell::man(&flags.directory).map(done),
        Command::Help(flags) => help::help(&flags.topic, &globals.style()).map(done),
        Command::Version => version(&globals.style()).map(done),
        Command::Simulate(flags) => simulate::simulate(&flags, &globals.style()).map(done),
        Command::Agent(Agent::Show(flags)) => agent::show(globals, flags).await.map(done),
        Command::Dev(_)
        | Command::Demo(_)
        | Command::Master(_)
        | Command::Agent(_)
        | Command::Service(_)
        | Command::Kube(_)
        | Command::Bench(_) => Box::pin(daemon(globals, cli.command)).await,
    }
}

/// Boxed because the future is large.
fn jobs(
    globals: &Globals,
    command: Batch,
) -> Pin<Box<dyn Future<Output = Outcome<u8>> + Send + '_>> {
    Box::pin(batch::run(globals, command))
}

fn version(style: &Style) -> Outcome {
    let version = env!("CARGO_PKG_VERSION");
    let item = serde_json::json!({
        "name": "mete", "version": version, "protocols": mete_proto::PROTOCOLS,
    });
    print_one(style, "Version", None, item, &format!("mete {version}"))
}

/// Runs a daemon or a benchmark.
async fn daemon(globals: &Globals, command: Command) -> Outcome<u8> {
    use crate::config::sources::load;
    use crate::daemon::{self, commands, start_log};
    let style = globals.style();
    start_log(globals.verbose);
    let done = |()| 0;
    match command {
        Command::Dev(flags) => commands::dev(flags).await.map(done),
        Command::Demo(flags) => Box::pin(commands::demo(flags)).await.map(done),
        Command::Master(flags) => commands::master(flags, &style).await.map(done),
        Command::Agent(Agent::Start(flags)) => {
            let told = load(&flags, globals)?;
            daemon::agent::start(&told.settings).await.map(done)
        }
        Command::Agent(Agent::Check(flags)) => daemon::check::run(&flags, globals, &style).await,
        Command::Service(Service::Start(flags)) => {
            let told = load(&flags, globals)?;
            daemon::service::start(&told.settings).await.map(done)
        }
        Command::Kube(command) => commands::kube(command, globals, &style).await,
        Command::Bench(flags) => bench::run(flags, &style).await.map(done),
        Command::Agent(Agent::Show(_))
        | Command::Batch(_)
        | Command::Run(_)
        | Command::Submit(_)
        | Command::Ps(_)
        | Command::Logs(_)
        | Command::Status
        | Command::Top(_)
        | Command::Why(_)
        | Command::Events(_)
        | Command::Node(_)
        | Command::Framework(_)
        | Command::Offer(_)
        | Command::Ticket(_)
        | Command::Task(_)
        | Command::Quota(_)
        | Command::Admin(_)
        | Command::Context(_)
        | Command::Config(_)
        | Command::Completion(_)
        | Command::Man(_)
        | Command::Help(_)
        | Command::Simulate(_)
        | Command::Version => Err(CliError::new(
            Code::Internal,
            "a client command was dispatched as a daemon",
        )),
    }
}

/// Installs a hook that prints a panic as an `INTERNAL` error and asks for a bug report.
fn report_panics() {
    std::panic::set_hook(Box::new(move |panic| {
        if crate::daemon::answers_panics() {
            return;
        }
        let place = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();
        let payload = panic.payload();
        let text = payload
            .downcast_ref::<&str>()
            .map(|text| (*text).to_owned())
            .or_else(|| payload.downcast_ref::<String>().cloned())
            .unwrap_or_default();
        let error = CliError::new(Code::Internal, format!("mete panicked at {place}: {text}"))
            .fact(format!(
                "mete {}, {}",
                env!("CARGO_PKG_VERSION"),
                std::env::consts::ARCH
            ))
            .fact("this is a bug; please report it with these lines and the command line")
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
    fn the_definition_of_all_commands_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_program_gets_json_even_for_a_command_line_that_cannot_be_parsed() {
        let words = |line: &str| {
            line.split_whitespace()
                .map(OsString::from)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            spoken_format(&words("mete node lsit -o json")),
            Format::Json
        );
        assert_eq!(
            spoken_format(&words("mete node lsit --output=json")),
            Format::Json
        );
        assert_eq!(
            spoken_format(&words("mete run -- x -o json")),
            Format::Table
        );
    }

    /// The commands of the tree, by family, that this release has.
    const TREE: &str = "\
        dev demo master:init,start agent:start,check,show service:start \
        kube:start,manifests,check \
        batch:start,submit,run,list,show,logs,exec,wait,cancel run submit ps logs status top why \
        events node:list,show,topo,fit,capture,drain,rm \
        framework:list,show,set,rm offer:list,show,rescind \
        ticket:list,show,cancel \
        task:list,show,kill,logs,exec,attach,port-forward,cp \
        quota:tree,show,set,plan,apply,export,history,rm,simulate \
        admin:raft,member,snapshot,upgrade,debug \
        bench:launches,allocator,commit,failover,node,replay,snapshot \
        context:list,use,set,show,rm config:default,show,validate completion man help version";

    #[test]
    fn every_command_of_the_tree_is_there_and_says_what_it_is_for() {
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

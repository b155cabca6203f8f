//! `scontrol`: shows and changes jobs and nodes.

mod show;
mod update;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;

use super::syntax::Syntax;
use super::{usage, version};
use crate::getopt::flag;

const SYNTAX: Syntax = Syntax {
    name: "scontrol",
    operands: "COMMAND

  show job|step|node|partition [ID]
  show config
  show hostnames|hostlist|hostlistsorted [LIST]
  hold|uhold|release|requeue JOB_ID,...
  update JobId=ID KEY=VALUE...   TimeLimit, JobName, Comment, Dependency, StartTime, Deadline,
                                 Nice, ArrayTaskThrottle, Partition, QOS
  update NodeName=LIST State=DRAIN|RESUME [Reason=TEXT]
  ping",
    options: &[
        (flag("oneliner", 'o'), "One line per record"),
        (flag("details", 'd'), "No effect: all details are shown"),
        (flag("all", 'a'), "No effect: nothing is hidden"),
        (flag("help", 'h'), "--help"),
    ],
    variables: &[],
};

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(words)? else {
        return Ok(0);
    };
    let Some((command, rest)) = options.operands.split_first() else {
        return Err(usage("a command is required; `scontrol --help` lists them"));
    };
    let client = || Client::new(globals);
    match (
        keyword(
            command,
            "show update hold uhold release requeue ping version",
        )?,
        rest,
    ) {
        ("version", []) => version(),
        ("ping", []) => show::ping(&client()?).await,
        ("version" | "ping", _) => Err(usage(format!("too many arguments for keyword:{command}"))),
        (_, []) => Err(usage(format!("too few arguments for keyword:{command}"))),
        ("show", _) => Box::pin(show::show(globals, rest, options.has("oneliner"))).await,
        ("update", _) => Box::pin(update::update(&client()?, rest)).await,
        ("requeue", _) => update::requeue(&client()?, rest).await,
        (command, _) => update::hold(&client()?, rest, command).await,
    }
}

/// The first of the `known` words that starts with `given`, in any case.
fn keyword(given: &str, known: &'static str) -> Outcome<&'static str> {
    let lower = given.to_lowercase();
    let found = known
        .split(' ')
        .find(|it| lower.len() >= 3 && it.to_lowercase().starts_with(&lower));
    found.ok_or_else(|| {
        usage(format!("invalid or unsupported keyword: {given}"))
            .detail(format!("supported here: {known}"))
    })
}

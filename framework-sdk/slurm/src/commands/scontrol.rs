//! `scontrol`: shows and changes jobs, nodes, partitions and reservations.

mod job;
mod partition;
mod placements;
mod reservation;
mod show;
mod update;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;

use super::syntax::{FEDERATION, JSON, SIBLING, Syntax, YAML};
use super::{outage, usage};
use crate::getopt::{flag, value};

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "scontrol",
    operands: "COMMAND

  show job|step|node|partition|reservation|licenses|config [NAME]
  show assoc_mgr [users=LIST] [accounts=LIST] [qos=LIST] [flags=users,assoc,qos]
  show hostnames|hostlist|hostlistsorted [LIST]
  hold|uhold|release|requeue|requeuehold|suspend|resume JOB_ID,...
  update JobId=ID KEY=VALUE...   TimeLimit, JobName, Comment, Dependency, StartTime, Deadline,
                                 Nice, ArrayTaskThrottle, Partition, QOS, MinMemoryNode,
                                 MinMemoryCPU, Account, Priority
  update PartitionName=NAME KEY=VALUE...
                                 State, Default, Nodes, MaxTime, DefaultTime, MinNodes, MaxNodes,
                                 MaxCPUsPerNode, DefMemPerCPU, DefMemPerNode, MaxMemPerCPU,
                                 MaxMemPerNode, PriorityTier, AllowGroups, AllowAccounts, AllowQos,
                                 DenyAccounts, DenyQos, ReqResv
  update NodeName=LIST State=DRAIN|RESUME [Reason=TEXT]
  create|update ReservationName=NAME KEY=VALUE...
                                 StartTime, EndTime, Duration, Nodes, NodeCnt, PartitionName,
                                 CoreCnt, TRES, Licenses, Users, Accounts, Flags, Comment
  delete ReservationName=NAME
  write batch_script JOB_ID [FILE|-]
  wait_job JOB_ID
  completing
  ping",
    options: &[
        (flag("oneliner", 'o'), "One line per record"),
        (flag("details", 'd'), "Add the CPUs and GPUs in use, and a job's derived exit code"),
        (flag("all", 'a'), "Show all partitions and jobs, which is the default"),
        (flag("quiet", 'Q'), "Print only results and errors, which is the default"),
        (flag("hide", ' '), "No effect: nothing is hidden"),
        (flag("future", 'F'), "No effect: no node is in the state FUTURE"),
        (flag("verbose", 'v'), "No effect: there is nothing more to report"),
        (value("uid", 'u'), "Refused: commands run as the user who gives them"),
        JSON, YAML, FEDERATION, SIBLING,
        (flag("help", 'h'), "--help"),
    ],
    variables: &[],
};

const COMMANDS: &str = "show update hold holdu uhold release requeue requeuehold suspend resume \
    write wait_job completing ping version help create delete";

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    let Some((command, rest)) = options.operands.split_first() else {
        return Err(usage("a command is required; `scontrol --help` lists them"));
    };
    match command.to_lowercase().as_str() {
        "listpids" => {
            return Err(
                usage("listpids is not supported: process ids are not reported").next(
                    "srun --jobid=JOB --overlap ps -fu $USER",
                    "list your processes on a job's nodes",
                ),
            );
        }
        "top" => {
            return Err(
                usage("top is not supported: your jobs are ordered by their nice values").next(
                    "scontrol update JobId=OTHER Nice=100",
                    "let a job pass your others",
                ),
            );
        }
        _ => {}
    }
    let client = || Client::new(globals);
    let outcome = match (keyword(command, COMMANDS)?, rest) {
        ("help", []) => SYNTAX.read(&["--help".to_owned()]).map(|_| 0),
        ("version", []) => super::syntax::print_version(),
        ("ping", []) => Box::pin(show::ping(&client()?, &options)).await,
        ("completing", []) => Box::pin(job::completing(&client()?)).await,
        ("help" | "version" | "ping" | "completing", _) => {
            Err(usage(format!("too many arguments for keyword:{command}")))
        }
        (_, []) => Err(usage(format!("too few arguments for keyword:{command}"))),
        ("show", _) => return Box::pin(show::show(globals, rest, &options)).await,
        ("write", _) => Box::pin(job::write(&client()?, rest)).await,
        ("wait_job", _) => Box::pin(job::wait(&client()?, rest)).await,
        (command @ ("create" | "delete" | "update"), _)
            if command != "update" || reservation::is_named(rest) =>
        {
            Box::pin(reservation::run(&client()?, command, rest)).await
        }
        ("update", _) if partition::is_named(rest) => {
            Box::pin(partition::update(&client()?, rest)).await
        }
        ("update", _) => Box::pin(update::update(&client()?, rest)).await,
        ("requeue", _) => update::requeue(&client()?, rest).await,
        ("requeuehold", _) => update::requeuehold(&client()?, rest).await,
        ("suspend", _) => update::suspend(&client()?, rest).await,
        ("resume", _) => update::resume(&client()?, rest).await,
        ("holdu", _) => update::hold(&client()?, rest, "uhold").await,
        (command, _) => update::hold(&client()?, rest, command).await,
    };
    outage::announce(outage::JOBS, outcome)
}

/// The first of the `known` words that starts with `given`, in any case.
fn keyword(given: &str, known: &'static str) -> Outcome<&'static str> {
    let lower = given.to_lowercase();
    let found = known
        .split(' ')
        .find(|it| lower.len() >= 3 && it.to_lowercase().starts_with(&lower));
    found.ok_or_else(|| {
        usage(format!("invalid keyword: {given}")).detail(format!("supported here: {known}"))
    })
}

//! `mete task`: lists, shows and kills tasks and prints their logs. Interactive subcommands are in
//! [`sessions`].

use clap::{Args, Subcommand};
use mete_model::{Code, Span};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Filter, KillTasksRequest, Kind, Object, Task};
use mete_proto::types::v1 as types;
use serde_json::{Value, json};

use super::sessions::attach::TaskAttach;
use super::sessions::copy::TaskCopy;
use super::sessions::exec::TaskExec;
use super::sessions::forward::TaskForward;
use super::support::client::Client;
use super::support::confirm::{confirm, confirm_protected};
use super::support::logs::{self, CopyOptions, Reading, Source, Target};
use super::support::watch;
use super::{framework, node, sessions};
use crate::client::{admin, completions};
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::output::{Listing, Row, display, note, print_checked};
use crate::values;

/// Maximum number of tasks per kill request.
const KILLS_AT_ONCE: usize = 4_096;

/// Phases of tasks that have not ended.
pub(super) const LIVE: [&str; 4] = ["staging", "starting", "running", "finishing"];

/// `task …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// List the tasks of all frameworks
    List(TaskList),
    /// Show a task
    Show {
        /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
        #[arg(value_name = "TASK")]
        task: String,
    },
    /// Kill tasks; their frameworks may start replacements
    Kill(TaskKill),
    /// Print a task's output
    Logs(TaskLogs),
    /// Run a command inside a running task's environment and limits
    Exec(TaskExec),
    /// Attach to a running task's input and output
    Attach(TaskAttach),
    /// Forward local ports to a task
    PortForward(TaskForward),
    /// Copy files to or from a task
    Cp(TaskCopy),
}

/// `task list`.
#[derive(Clone, Debug, Default, Args)]
pub struct TaskList {
    /// Only these phases: staging, starting, running, finishing, finished, failed, killed, lost
    #[arg(long = "state", value_name = "PHASE", value_delimiter = ',')]
    pub states: Vec<String>,
    /// Only tasks of this framework
    #[arg(long, value_name = "NAME", add = completions::frameworks())]
    pub framework: Option<String>,
    /// Only tasks on this node
    #[arg(long, value_name = "NODE", add = completions::nodes())]
    pub node: Option<String>,
    /// Only tasks of this role
    #[arg(long, value_name = "ROLE", add = completions::roles())]
    pub role: Option<String>,
    /// Only tasks with this label; may be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = values::key_value)]
    pub labels: Vec<(String, String)>,
}

/// `task kill`.
#[derive(Clone, Debug, Args)]
pub struct TaskKill {
    /// The tasks: TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK", required_unless_present = "labels")]
    pub tasks: Vec<String>,
    /// Kill all live tasks with this label, after confirmation; may be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = values::key_value,
        conflicts_with = "tasks")]
    pub labels: Vec<(String, String)>,
    /// With --label, only tasks of this framework
    #[arg(long, value_name = "NAME", requires = "labels", add = completions::frameworks())]
    pub framework: Option<String>,
    /// Time from SIGTERM to SIGKILL; defaults to the task's own grace period
    #[arg(long, value_name = "SPAN")]
    pub grace: Option<Span>,
    /// Reason to record with the task
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub reason: String,
}

/// `task logs`.
#[derive(Clone, Debug, Args)]
pub struct TaskLogs {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// Which part of the log to print.
    #[command(flatten)]
    pub reading: Reading,
}

/// Runs the subcommand.
///
/// # Errors
/// A call fails or is refused.
pub async fn run(globals: &Globals, command: Command) -> Outcome<u8> {
    let done = |()| 0;
    let client = match (Client::new(globals), &command) {
        (Err(error), Command::Exec(_)) => return Err(error.with_mete_exit_code()),
        (client, _) => &client?,
    };
    match command {
        Command::List(flags) => list(client, flags).await.map(done),
        Command::Show { task } => show(client, &task).await.map(done),
        Command::Kill(flags) => kill(client, flags).await.map(done),
        Command::Logs(flags) => follow(client, flags).await.map(done),
        Command::Exec(flags) => {
            let place = place(client, &flags.task)
                .await
                .map_err(CliError::with_mete_exit_code)?;
            sessions::exec::exec(client, &place, flags.beside, flags.command).await
        }
        Command::Attach(flags) => {
            let place = place(client, &flags.task).await?;
            sessions::attach::attach(client, &place, &flags).await
        }
        Command::PortForward(flags) => {
            let place = place(client, &flags.task).await?;
            sessions::forward::forward(client, &place, &flags.ports).await
        }
        Command::Cp(flags) => sessions::copy::copy(client, flags).await.map(done),
    }
}

/// Finds a live task and its agent.
///
/// # Errors
/// `NOT_FOUND`, `ALREADY_TERMINAL`, or as [`Source::new`].
pub async fn place(client: &Client, name: &str) -> Outcome<Source> {
    let task = target(client, name).await?;
    let label = run_name(&task);
    if task.ended_ms != 0 {
        let phase = display::phase(task.phase());
        let sentence = format!(
            "{label} has ended: {phase} {} ago",
            display::ago(task.ended_ms)
        );
        return Err(CliError::new(Code::AlreadyTerminal, sentence)
            .next(format!("mete task logs {label}"), "show its output"));
    }
    let run = types::RunRef {
        framework_id: task.framework_id.clone(),
        run: task.run.clone(),
    };
    Source::new(&label, Some(&run), &task.node_address)
}

async fn list(client: &Client, flags: TaskList) -> Outcome {
    let filter = Filter {
        states: flags.states,
        role: flags.role.unwrap_or_default(),
        framework: flags.framework.unwrap_or_default(),
        node: flags.node.unwrap_or_default(),
        labels: node::labels(flags.labels)?,
        ..Filter::default()
    };
    watch::show(client, Kind::Task, filter, listing).await
}

fn of(object: Object) -> Option<Task> {
    let Content::Task(task) = object.object? else {
        return None;
    };
    Some(task)
}

/// Tasks as a listing.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let mut tasks: Vec<Task> = objects.into_iter().filter_map(of).collect();
    tasks.sort_by_cached_key(|task| {
        let owner = (task.framework.clone(), task.framework_id.clone());
        (owner, display::natural(&run_name(task)))
    });
    Listing {
        kind: "TaskList",
        revision: Some(revision),
        columns: vec![
            "TASK",
            "FRAMEWORK",
            "ROLE",
            "NODE",
            "PHASE",
            "CPU",
            "MEMORY",
            "DEVICES",
            "AGE",
            "EXIT",
            "REASON",
            "MESSAGE",
            "CORES",
            "COMMAND",
        ],
        narrow: 11,
        rows: tasks.iter().map(row).collect(),
        footer: String::new(),
        warnings: Vec::new(),
        fields: None,
    }
}

/// `task#attempt`.
pub(super) fn run_name(task: &Task) -> String {
    let run = task.run.clone().unwrap_or_default();
    format!("{}#{}", run.task, run.attempt)
}

fn run_text(run: Option<&types::Run>) -> String {
    run.map_or_else(String::new, |run| format!("{}#{}", run.task, run.attempt))
}

/// `None` for zero, which means unset.
fn given(milliseconds: u64) -> Option<u64> {
    (milliseconds > 0).then_some(milliseconds)
}

/// The task's policy for an unreachable node.
fn policy(task: &Task) -> String {
    let mut parts = vec![match task.replace_after_ms {
        0 => "waits for its node".to_owned(),
        after => format!(
            "replaced after {}, keeps the {}",
            display::span(after),
            task.keep
        ),
    }];
    if task.stop_if_silent_ms > 0 {
        let silence = display::span(task.stop_if_silent_ms);
        parts.push(format!("stops after {silence} without contact"));
    }
    parts.join("; ")
}

/// The task's replacement state.
fn replacement(task: &Task) -> String {
    let mut parts = Vec::new();
    if task.replaceable_since_ms > 0 {
        let ago = display::ago(task.replaceable_since_ms);
        parts.push(format!("replaceable for {ago}"));
    }
    if task.replaced_by.is_some() {
        parts.push(format!(
            "replaced by {}",
            run_text(task.replaced_by.as_ref())
        ));
    }
    if task.replaces.is_some() {
        parts.push(format!("replaces {}", run_text(task.replaces.as_ref())));
    }
    parts.join(", ")
}

fn row(task: &Task) -> Row {
    let resources = task.resources.clone().unwrap_or_default();
    let mut phase = display::phase(task.phase());
    if task.kill_owed {
        phase += ", to be killed";
    }
    if !task.agent_state.is_empty() {
        phase = format!("{phase}, node {}", task.agent_state);
    }
    Row::new(
        run_name(task),
        vec![
            run_name(task),
            task.framework.clone(),
            task.role.clone(),
            task.node.clone(),
            phase,
            mete_model::MilliCpu(resources.cpu_milli).to_string(),
            mete_model::Bytes(resources.memory_bytes).to_string(),
            display::devices(&task.resources),
            display::ago(task.launched_ms),
            display::exit(&task.exit),
            task.reason.clone(),
            task.message.clone(),
            resources.cores,
            task.command.join(" "),
        ],
        facts(task),
    )
    .problem(problem(task))
}

/// Why the task fails `--check`. It passes if it is running, finished or killed.
fn problem(task: &Task) -> String {
    use types::TaskPhase as Phase;
    let phase = display::phase(task.phase());
    match task.phase() {
        Phase::Running | Phase::Finished | Phase::Killed if task.agent_state.is_empty() => {
            String::new()
        }
        Phase::Finished | Phase::Killed => String::new(),
        Phase::Running => format!("runs on node {}, {}", task.node, task.agent_state),
        Phase::Failed | Phase::Lost | Phase::Refused => format!("is {phase} ({})", task.reason),
        Phase::Unspecified | Phase::Staging | Phase::Starting | Phase::Finishing => {
            format!("is {phase}")
        }
    }
}

fn facts(task: &Task) -> Value {
    let run = task.run.clone().unwrap_or_default();
    let (exit_code, exit_signal) = display::exit_facts(&task.exit);
    json!({
        "name": run_name(task),
        "task": run.task,
        "attempt": run.attempt,
        "framework": task.framework,
        "framework_id": task.framework_id,
        "role": task.role,
        "claim": display::known(&task.claim),
        "node": task.node,
        "agent_id": task.agent_id,
        "node_address": display::known(&task.node_address),
        "agent_state": display::known(&task.agent_state),
        "agent_state_since": display::time(task.agent_state_since_ms),
        "phase": display::bare(task.phase().as_str_name(), "TASK_PHASE_"),
        "reason": display::known(&task.reason),
        "message": display::known(&task.message),
        "exit_code": exit_code,
        "exit_signal": exit_signal,
        "resources": display::resources(&task.resources),
        "grant_id": task.grant_id,
        "labels": task.labels,
        "command": task.command,
        "launched": display::time(task.launched_ms),
        "running": display::time(task.running_ms),
        "ended": display::time(task.ended_ms),
        "last_sequence": task.last_sequence,
        "acknowledged_sequence": task.acknowledged_sequence,
        "kill_owed": task.kill_owed,
        "replace_after_ms": given(task.replace_after_ms),
        "keep": display::known(&task.keep),
        "stop_if_silent_ms": given(task.stop_if_silent_ms),
        "replaceable_since": display::time(task.replaceable_since_ms),
        "replaces": display::known(&run_text(task.replaces.as_ref())),
        "replaced_by": display::known(&run_text(task.replaced_by.as_ref())),
        "usage": display::usage(&task.usage),
    })
}

async fn find(client: &Client, name: &str) -> Outcome<(u64, Task)> {
    let (revision, object) = client.cluster.get(Kind::Task, name).await?;
    let missing = || CliError::new(Code::NotFound, format!("no task '{name}'"));
    Ok((revision, of(object).ok_or_else(missing)?))
}

async fn target(client: &Client, name: &str) -> Outcome<Task> {
    let object = client.cluster.target(Kind::Task, name).await?;
    of(object).ok_or_else(|| CliError::new(Code::NotFound, format!("no task '{name}'")))
}

async fn show(client: &Client, name: &str) -> Outcome {
    let (revision, task) = find(client, name).await?;
    let text = sheet(&task);
    let problem = problem(&task);
    print_checked(
        &client.style,
        "Task",
        Some(revision),
        facts(&task),
        &text,
        &problem,
    )
}

fn sheet(task: &Task) -> String {
    let stage = |from: u64, to: u64| match (from, to) {
        (0, _) => String::new(),
        (from, 0) => display::ago(from),
        (from, to) => display::span(to.saturating_sub(from)),
    };
    let usage = task.usage.unwrap_or_default();
    let mut used = Vec::new();
    if usage.cpu_ms > 0 {
        used.push(format!("cpu time {}", display::span(usage.cpu_ms)));
    }
    if usage.memory_peak_bytes > 0 {
        used.push(format!(
            "memory peak {}",
            mete_model::Bytes(usage.memory_peak_bytes)
        ));
    }
    let node = match task.agent_state.as_str() {
        "" => task.node.clone(),
        state => format!(
            "{} (agent {state} since {}, for {})",
            task.node,
            display::time(task.agent_state_since_ms)
                .as_str()
                .unwrap_or_default(),
            display::ago(task.agent_state_since_ms)
        ),
    };
    display::sheet(&[
        ("task", run_name(task)),
        (
            "framework",
            format!("{} ({})", task.framework, task.framework_id),
        ),
        ("role", task.role.clone()),
        ("claim", task.claim.clone()),
        ("node", node),
        ("phase", display::phase(task.phase())),
        ("replacement", replacement(task)),
        ("exit", display::exit(&task.exit)),
        ("reason", task.reason.clone()),
        ("message", task.message.clone()),
        ("granted", display::amounts(&task.resources)),
        ("used", used.join(", ")),
        ("to start", stage(task.launched_ms, task.running_ms)),
        ("ran", stage(task.running_ms, task.ended_ms)),
        ("if unreachable", policy(task)),
        ("labels", display::labels(&task.labels)),
        ("command", task.command.join(" ")),
    ])
}

async fn kill(client: &Client, flags: TaskKill) -> Outcome {
    let tasks = if flags.labels.is_empty() {
        let mut tasks = Vec::new();
        for name in &flags.tasks {
            tasks.push(target(client, name).await?);
        }
        let named = flags.tasks.iter();
        let what: Vec<String> = named
            .map(|task| format!("task {task} will be killed"))
            .collect();
        confirm_protected(client, &what)?;
        tasks
    } else {
        labelled(client, &flags).await?
    };
    let runs: Vec<types::RunRef> = tasks
        .into_iter()
        .map(|task| types::RunRef {
            framework_id: task.framework_id,
            run: task.run,
        })
        .collect();
    let (mut verdicts, mut revision) = (Vec::new(), 0);
    for part in runs.chunks(KILLS_AT_ONCE) {
        let request = KillTasksRequest {
            runs: part.to_vec(),
            grace_ms: flags.grace.map(|grace| grace.0),
            reason: flags.reason.clone(),
            dry_run: client.globals.dry_run,
        };
        let answer = client
            .cluster
            .call(|channel| {
                let request = request.clone();
                async move { admin(channel).kill_tasks(request).await }
            })
            .await?;
        verdicts.extend(answer.runs);
        revision = answer.revision;
    }
    let word = if client.globals.dry_run {
        "would be killed"
    } else {
        "is being killed"
    };
    let names: Vec<String> = runs
        .iter()
        .filter_map(|run| run.run.as_ref())
        .map(|run| format!("{}#{}", run.task, run.attempt))
        .collect();
    super::support::verdicts::show(client, "KilledTasks", &names, &verdicts, word, revision)
}

/// Selects live tasks by label and asks for confirmation.
async fn labelled(client: &Client, flags: &TaskKill) -> Outcome<Vec<Task>> {
    let filter = Filter {
        states: LIVE.map(str::to_owned).into(),
        framework: flags.framework.clone().unwrap_or_default(),
        labels: node::labels(flags.labels.clone())?,
        ..Filter::default()
    };
    let labels = display::labels(&filter.labels);
    let (_, found) = client.cluster.list(Kind::Task, filter).await?;
    let tasks: Vec<Task> = found.into_iter().filter_map(of).collect();
    if tasks.is_empty() {
        framework::require_exists(client, flags.framework.as_deref()).await?;
        let sentence = format!("no live task has the labels {labels}");
        return Err(CliError::new(Code::NotFound, sentence));
    }
    let some: Vec<String> = tasks.iter().take(5).map(run_name).collect();
    let more = if tasks.len() > some.len() {
        ", …"
    } else {
        ""
    };
    let what = format!(
        "{} tasks labelled {labels} will be killed: {}{more}",
        tasks.len(),
        some.join(", ")
    );
    confirm(client, &[what])?;
    Ok(tasks)
}

async fn follow(client: &Client, flags: TaskLogs) -> Outcome {
    let (_, task) = find(client, &flags.task).await?;
    let label = run_name(&task);
    let run = types::RunRef {
        framework_id: task.framework_id.clone(),
        run: task.run.clone(),
    };
    let source = Source::new(&label, Some(&run), &task.node_address)?;
    if !task.message.is_empty() && task.ended_ms != 0 {
        note(&format!("-- {label} {}: {} --", task.reason, task.message));
    }
    let follow = flags.reading.follow;
    let target = if client.style.format.is_machine() {
        Target::Json
    } else {
        Target::Own
    };
    let end = logs::copy(
        &client.cluster,
        source,
        CopyOptions {
            reading: flags.reading,
            target,
            progress: client.globals.progress,
        },
    )
    .await?;
    if follow {
        logs::print_end(&label, &end);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Style;

    fn task() -> Task {
        Task {
            framework: "batch".to_owned(),
            run: Some(types::Run {
                task: "hello-1/0".to_owned(),
                attempt: 2,
            }),
            role: "batch".to_owned(),
            node: "n1".to_owned(),
            phase: types::TaskPhase::Failed.into(),
            reason: "EXIT_CODE".to_owned(),
            exit: Some(types::Exit {
                how: Some(types::exit::How::Code(7)),
            }),
            resources: Some(types::Resources {
                cpu_milli: 1000,
                memory_bytes: 64 << 20,
                ..types::Resources::default()
            }),
            ..Task::default()
        }
    }

    #[test]
    fn a_task_row_says_where_it_is_and_how_it_ended() {
        let object = Object {
            revision: 1,
            object: Some(Content::Task(task())),
        };
        let text = listing(1, vec![object])
            .text(&Style::default())
            .expect("a table");
        let expected = "\
TASK         FRAMEWORK  ROLE   NODE  PHASE   CPU  MEMORY  DEVICES  AGE  EXIT  REASON
hello-1/0#2  batch      batch  n1    failed  1    64 MiB  -        -    7     EXIT_CODE
";
        assert_eq!(text, expected);
    }

    #[test]
    fn enum_values_are_upper_case_and_unknown_times_null() {
        let facts = facts(&task());
        assert_eq!(facts["phase"], "FAILED");
        assert_eq!(facts["exit_code"], 7);
        assert_eq!(facts["exit_signal"], Value::Null);
        assert_eq!(facts["ended"], Value::Null);
        assert_eq!(facts["usage"]["cpu_ms"], Value::Null);
    }
}

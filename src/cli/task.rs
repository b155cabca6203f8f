//! `mete task`: lists, shows and kills tasks and prints their logs. Interactive subcommands are in
//! [`sessions`].

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use mete_cli::client::{admin, completions};
use mete_cli::command::Client;
use mete_cli::confirm::{confirm, confirm_protected};
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::logs::{self, CopyOptions, Reading, Source};
use mete_cli::output::shared::{ResourcesView, StallsView, UsageView, exit_code, exit_signal};
use mete_cli::output::view::Time;
use mete_cli::output::{Listing, Table, View, display, note, view};
use mete_cli::tasks::{self, LIVE, find, of, reference, run_name};
use mete_common::shell::quote;
use mete_model::task::GpuUsage;
use mete_model::{Bytes, Code, MilliCpu, Span};
use mete_proto::admin::v1::{Filter, KillTasksRequest, Kind, Object, Task};
use mete_proto::convert::read_status_details;
use mete_proto::node::v1::LoadRequest;
use mete_proto::types::v1 as types;

use super::sessions::attach::TaskAttach;
use super::sessions::copy::TaskCopy;
use super::sessions::exec::TaskExec;
use super::sessions::forward::TaskForward;
use super::support::{verdicts, watch};
use super::{framework, node, sessions};
use crate::values;

/// Maximum number of tasks per kill request.
const KILLS_AT_ONCE: usize = 4_096;

/// How long `task show` waits for the agent. Many clients can reach only the masters.
const AGENT_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// Only tasks in these phases
    #[arg(long = "state", value_name = "PHASE", value_delimiter = ',', value_parser = [
        "staging", "starting", "running", "suspended", "finishing", "finished", "failed", "killed",
        "lost", "refused",
    ])]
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
            let source = source(client, &flags.task)
                .await
                .map_err(CliError::with_mete_exit_code)?;
            sessions::exec::exec(client, &source, flags.options, flags.command).await
        }
        Command::Attach(flags) => {
            let source = match source(client, &flags.task).await {
                Err(error) if error.is(Code::Ambiguous) => {
                    let job = super::batch::ssh::own_job(client, &flags.task, error.clone()).await;
                    source(client, &job.map_err(|_| error)?).await?
                }
                found => found?,
            };
            sessions::attach::attach(client, &source, &flags).await
        }
        Command::PortForward(flags) => {
            let source = source(client, &flags.task).await?;
            sessions::forward::forward(client, &source, &flags.ports).await
        }
        Command::Cp(flags) => sessions::copy::copy(client, flags).await.map(done),
    }
}

/// Finds a live task and its agent.
///
/// # Errors
/// `NOT_FOUND`, `ALREADY_TERMINAL`, or as [`Source::new`].
pub async fn source(client: &Client, name: &str) -> Outcome<Source> {
    let task = target(client, name).await?;
    let label = run_name(&task);
    if task.ended_ms != 0 {
        let phase = display::phase(task.phase());
        let message = format!(
            "{label} has ended: {phase} {} ago",
            display::ago(task.ended_ms)
        );
        return Err(CliError::new(Code::AlreadyTerminal, message).next(
            format!("mete task logs {}", quote(&label)),
            "show its output",
        ));
    }
    Source::new(&label, Some(&reference(&task)), &task.node_address)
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

view! {
    struct GpuUsageView(usage: &GpuUsage) {
        peak_percent: Option<u64> = usage.percent.map(|it| it.0),
        mean_percent: Option<u64> = usage.percent.map(|it| it.1),
        memory_peak_bytes: u64 = usage.memory_mib.0 << 20,
        memory_mean_bytes: u64 = usage.memory_mib.1 << 20,
    }
    struct PreemptionCostView(cost: &types::PreemptionCost) {
        protected: bool,
        priority: i32,
        group: Option<String> = cost.group.clone(),
        keeps_work: bool,
        suspendable: bool,
        checkpoint_interval_ms: Option<u64>,
        saved_at: Time = Time(cost.saved_at_ms),
    }
    struct TaskView(task: &Task) as "Task" | "TaskList"
    where run = task.run.clone().unwrap_or_default();
    {
        name: String = display::run(&run),
        task: String = run.task,
        attempt: u32 = run.attempt,
        pod: Option<String>,
        framework: String,
        framework_id: String,
        role: String,
        claim: Option<String>,
        node: String,
        agent_id: String,
        node_address: Option<String>,
        agent_state: Option<String>,
        agent_state_since: Time = Time(task.agent_state_since_ms),
        phase: String = display::bare(task.phase().as_str_name(), "TASK_PHASE_"),
        reason: Option<String>,
        message: Option<String>,
        exit_code: Option<u32> = exit_code(&task.exit),
        exit_signal: Option<u32> = exit_signal(&task.exit),
        resources: ResourcesView,
        grant_id: u64,
        labels: BTreeMap<String, String>,
        command: Vec<String>,
        launched: Time = Time(task.launched_ms),
        running: Time = Time(task.running_ms),
        ended: Time = Time(task.ended_ms),
        last_sequence: u64,
        acknowledged_sequence: u64,
        kill_owed: bool,
        replace_after_ms: Option<u64>,
        keep: Option<String>,
        stop_if_silent_ms: Option<u64>,
        replaceable_since: Time = Time(task.replaceable_since_ms),
        replaces: Option<String> = task.replaces.as_ref().map(display::run),
        replaced_by: Option<String> = task.replaced_by.as_ref().map(display::run),
        usage: UsageView,
        stalls: Option<StallsView> = stalls(task).as_ref().map(StallsView::new),
        gpu_usage: Option<GpuUsageView> = read_status_details(task.details.as_deref())
            .gpu_usage.as_deref().map(GpuUsageView::new),
        preemption_cost: Option<PreemptionCostView> = task.preemption_cost.as_deref().map(PreemptionCostView::new),
        borrowed: Option<bool> = task.ownership.as_ref().map(|it| it.owner.is_empty()),
        suspended_since: Time = Time(tasks::suspended_since(task)),
        earlier_suspended_ms: u64 = task.suspension.map_or(0, |it| it.earlier_ms),
        owner: Option<String> = task.ownership.as_ref().map(|it| it.owner.clone()).filter(|it| !it.is_empty()),
    }
}

/// The tasks among `objects`, sorted by framework and name.
pub(crate) fn sorted(objects: Vec<Object>) -> Vec<Task> {
    let mut tasks: Vec<Task> = objects.into_iter().filter_map(of).collect();
    tasks.sort_by_cached_key(|task| {
        let owner = (task.framework.clone(), task.framework_id.clone());
        (owner, display::natural(&tasks::label(task)))
    });
    tasks
}

/// Tasks as a listing.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let resources = |task: &Task| task.resources.clone().unwrap_or_default();
    Table::new("TaskList", &sorted(objects), TaskView::new)
        .column("TASK", tasks::label)
        .column("FRAMEWORK", |task| &task.framework)
        .column("ROLE", |task| &task.role)
        .column("NODE", |task| &task.node)
        .column("PHASE", phase_cell)
        .column("CPU", |task| MilliCpu(resources(task).cpu_milli))
        .column("MEMORY", |task| Bytes(resources(task).memory_bytes))
        .column("DEVICES", |task| display::devices(&task.resources))
        .column("AGE", |task| display::ago(task.launched_ms))
        .column("EXIT", |task| display::exit(&task.exit))
        .column("REASON", |task| &task.reason)
        .wide()
        .column("MESSAGE", |task| &task.message)
        .column("CORES", |task| resources(task).cores)
        .column("COMMAND", |task| task.command.join(" "))
        .column("QUOTA", tasks::ownership)
        .problem(problem)
        .finish(revision)
}

/// The task's policy for an unreachable node.
fn policy(task: &Task) -> String {
    let mut parts = vec![match task.replace_after_ms {
        0 => "waits for its node".to_owned(),
        after => format!(
            "replaced after {}, keeps the {} run if the node returns",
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

/// The cost that the task's framework has stated, if any.
fn preemption_cost(task: &Task) -> String {
    let Some(cost) = &task.preemption_cost else {
        return String::new();
    };
    let loss = match (
        cost.keeps_work,
        cost.checkpoint_interval_ms,
        cost.saved_at_ms,
    ) {
        (true, ..) => "keeps its work".to_owned(),
        (false, 0, 0) => "loses its work".to_owned(),
        (false, interval, 0) => format!("saves every {}", display::span(interval)),
        (false, _, at) => format!("saved {} ago", display::ago(at)),
    };
    let mut parts = vec![loss, format!("priority {}", cost.priority)];
    parts.extend(cost.suspendable.then(|| "can be suspended".to_owned()));
    parts.extend(cost.protected.then(|| "protected".to_owned()));
    parts.extend(cost.group.iter().map(|it| format!("ends with group {it}")));
    parts.join("; ")
}

/// The task's replacement state.
fn replacement(task: &Task) -> String {
    let mut parts = Vec::new();
    if task.replaceable_since_ms > 0 {
        let ago = display::ago(task.replaceable_since_ms);
        parts.push(format!("replaceable for {ago}"));
    }
    if let Some(run) = &task.replaced_by {
        parts.push(format!("replaced by {}", display::run(run)));
    }
    if let Some(run) = &task.replaces {
        parts.push(format!("replaces {}", display::run(run)));
    }
    parts.join(", ")
}

fn phase_cell(task: &Task) -> String {
    let mut phase = tasks::phase(task);
    if task.kill_owed {
        phase += ", to be killed";
    }
    if !task.agent_state.is_empty() {
        phase = format!("{phase}, node {}", task.agent_state);
    }
    phase
}

/// Why the task fails `--check`. It passes if it is running, finished or killed.
fn problem(task: &Task) -> String {
    use types::TaskPhase as Phase;
    let phase = display::phase(task.phase());
    match task.phase() {
        Phase::Running if task.agent_state.is_empty() => String::new(),
        Phase::Finished | Phase::Killed => String::new(),
        Phase::Running => format!("runs on node {}, {}", task.node, task.agent_state),
        Phase::Failed | Phase::Lost | Phase::Refused => format!("is {phase} ({})", task.reason),
        Phase::Unspecified | Phase::Staging | Phase::Starting | Phase::Finishing => {
            format!("is {phase}")
        }
    }
}

async fn target(client: &Client, name: &str) -> Outcome<Task> {
    let object = client.cluster.target(Kind::Task, name).await?;
    of(object).ok_or_else(|| CliError::new(Code::NotFound, format!("no task '{name}'")))
}

async fn show(client: &Client, name: &str) -> Outcome {
    let (revision, mut task) = find(client, name).await?;
    if let Some(stalls) = current_stalls(&task).await {
        task.details.get_or_insert_default().stalls = Some(stalls);
    }
    TaskView::new(&task).print_checked(&client.style, revision, &sheet(&task), &problem(&task))
}

fn stalls(task: &Task) -> Option<types::Stalls> {
    task.details.as_ref()?.stalls
}

/// Asks a running task's agent, because the masters learn of stall times only when it ends.
async fn current_stalls(task: &Task) -> Option<types::Stalls> {
    let is_reachable = task.agent_state.is_empty() && !task.node_address.is_empty();
    if task.phase() != types::TaskPhase::Running || !is_reachable {
        return None;
    }
    let call = async {
        let mut node = mete_cli::client::node(&task.node_address).await.ok()?;
        node.load(LoadRequest {}).await.ok()
    };
    let load = tokio::time::timeout(AGENT_TIMEOUT, Box::pin(call)).await;
    let (mut runs, run) = (load.ok()??.into_inner().runs.into_iter(), reference(task));
    runs.find(|it| it.run.as_ref() == Some(&run))?.stalls
}

fn sheet(task: &Task) -> String {
    let usage = task.usage.unwrap_or_default();
    let mut used = Vec::new();
    if usage.cpu_ms > 0 {
        used.push(format!("cpu time {}", display::span(usage.cpu_ms)));
    }
    if usage.memory_peak_bytes > 0 {
        used.push(format!("memory peak {}", Bytes(usage.memory_peak_bytes)));
    }
    let node = match task.agent_state.as_str() {
        "" => task.node.clone(),
        state => format!(
            "{} (agent {state} since {}, for {})",
            task.node,
            Time(task.agent_state_since_ms).text().unwrap_or_default(),
            display::ago(task.agent_state_since_ms)
        ),
    };
    let framework = format!("{} ({})", task.framework, task.framework_id);
    display::sheet(&[
        ("task", run_name(task)),
        ("pod", task.pod.clone()),
        ("framework", framework),
        ("role", task.role.clone()),
        ("quota", tasks::ownership(task)),
        ("claim", task.claim.clone()),
        ("node", node),
        ("phase", tasks::phase(task)),
        ("replacement", replacement(task)),
        ("exit", display::exit(&task.exit)),
        ("reason", task.reason.clone()),
        ("message", task.message.clone()),
        ("granted", display::amounts(&task.resources)),
        ("used", used.join(", ")),
        ("stalled", display::stalls(stalls(task))),
        (
            "to start",
            display::elapsed(task.launched_ms, task.running_ms),
        ),
        ("ran", display::elapsed(task.running_ms, task.ended_ms)),
        ("if preempted", preemption_cost(task)),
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
    let runs: Vec<types::RunRef> = tasks.iter().map(reference).collect();
    let (mut results, mut revision) = (Vec::new(), 0);
    for part in runs.chunks(KILLS_AT_ONCE) {
        let request = KillTasksRequest {
            runs: part.to_vec(),
            grace_ms: flags.grace.map(|grace| grace.0),
            reason: flags.reason.clone(),
            dry_run: client.globals.dry_run,
        };
        let call = |channel| async { admin(channel).kill_tasks(request.clone()).await };
        let answer = client.cluster.call(call).await?;
        results.extend(answer.runs);
        revision = answer.revision;
    }
    let word = client.word("is being killed", "would be killed");
    let names: Vec<String> = tasks.iter().map(run_name).collect();
    verdicts::show(client, "KilledTasks", &names, &results, word, revision)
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
        let message = format!("no live task has the labels {labels}");
        return Err(CliError::new(Code::NotFound, message));
    }
    let some: Vec<String> = tasks.iter().take(5).map(tasks::label).collect();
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
    let source = Source::new(&label, Some(&reference(&task)), &task.node_address)?;
    if !task.message.is_empty() && task.ended_ms != 0 {
        let subject = format!("{label} {}", task.reason);
        note(&format!("-- {}: {} --", subject.trim_end(), task.message));
    }
    let follow = flags.reading.follow;
    let options = CopyOptions::new(client, flags.reading);
    let end = logs::copy(&client.cluster, source, options).await?;
    if follow {
        logs::print_end(&label, &end);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mete_cli::output::Style;
    use mete_proto::admin::v1::object::Object as Content;
    use serde_json::Value;

    use super::*;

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
    fn row_shows_node_and_exit() {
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
    fn json_uses_upper_case_and_null() {
        let json = view::to_json(&TaskView::new(&task()));
        assert_eq!(json["phase"], "FAILED");
        assert_eq!(json["exit_code"], 7);
        assert_eq!(json["exit_signal"], Value::Null);
        assert_eq!(json["ended"], Value::Null);
        assert_eq!(json["usage"]["cpu_ms"], Value::Null);
    }
}

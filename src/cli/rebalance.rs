//! `mete rebalance`: shows or makes the moves that restore a service's spread or free whole nodes.

mod plan;
mod survey;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{Table, display, note, view};
use mete_cli::tasks;
use mete_model::{Code, Span};
use mete_proto::admin::v1::{MoveTaskRequest, Task};
use mete_proto::types::v1::TaskPhase;

use self::plan::Move;
use self::survey::{Survey, live_tasks};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a task may take after its notice to run again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

/// `rebalance`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "Only tasks of roles with --movable move, and only if they save their state or have none.

Examples:
  mete rebalance
  mete rebalance --apply --moves 4 --every 30m"
)]
pub struct Rebalance {
    /// Make the moves, one after the other
    #[arg(long)]
    apply: bool,
    /// Keep running, and rebalance again after this pause
    #[arg(long, value_name = "TIME", requires = "apply")]
    every: Option<Span>,
    /// Most tasks to restart in one rebalance
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=100))]
    moves: u16,
    /// Leave a task alone if its last checkpoint is older than this
    #[arg(long, value_name = "TIME", default_value = "10m")]
    max_loss: Span,
    /// Time from a task's notice to its eviction
    #[arg(long, value_name = "TIME", default_value = "1m", requires = "apply")]
    notice: Span,
}

view! {
    struct MoveView(it: &Move, survey: &Survey, applied: bool) as "MoveList"
    where task = &survey.tasks[it.task];
    {
        name: String = tasks::run_name(task),
        framework: String = task.framework.clone(),
        role: String = task.role.clone(),
        from: String = survey.nodes[it.from].name.clone(),
        to: String = survey.nodes[it.to].name.clone(),
        /// The node that the move helps to free; null if it restores a spread.
        frees: Option<String> = it.frees.map(|node| survey.nodes[node].name.clone()),
        /// The task's work since its last checkpoint, when the move was planned.
        lost_ms: u64 = survey.cluster.tasks[it.task].loss,
        applied: bool = applied,
    }
}

/// Runs the command.
pub async fn run(client: &Client, flags: &Rebalance) -> Outcome {
    let Some(pause) = flags.every else {
        return rebalance(client, flags).await;
    };
    if pause < Span::seconds(1) {
        return Err(CliError::flag("--every", "must be at least 1s"));
    }
    note(&format!(
        "planning moves every {pause}, until it is stopped"
    ));
    loop {
        match rebalance(client, flags).await {
            Err(error) if error.is(Code::Denied) || error.is(Code::Unsupported) => {
                return Err(error);
            }
            // The cluster has changed under the plan, or is away. The next plan starts afresh.
            Err(error) => note(&format!("warning: {}", error.message)),
            Ok(()) => {}
        }
        tokio::time::sleep(pause.into()).await;
    }
}

async fn rebalance(client: &Client, flags: &Rebalance) -> Outcome {
    let mut survey = Survey::take(client, flags.max_loss).await?;
    let moves = survey.cluster.plan(flags.moves.into());
    let applies = flags.apply && !client.globals.dry_run;
    // A task may move twice, and is another run the second time.
    let mut runs = survey.tasks.clone();
    for (done, it) in moves.iter().enumerate().filter(|_| applies) {
        let (task, to) = (&mut runs[it.task], &survey.nodes[it.to].name);
        note(&format!(
            "moving {} from {} to {to}",
            tasks::run_name(task),
            task.node
        ));
        let moved = move_task(client, task, to, flags.notice).await;
        *task = moved.map_err(|it| {
            it.detail(format!(
                "{done} of {} moves were made as planned",
                moves.len()
            ))
        })?;
    }
    if moves.is_empty() && flags.every.is_some() {
        return Ok(());
    }
    let footer = match moves.len() {
        0 if !survey.has_movable_roles => "no role is movable   mete quota set ROLE --movable",
        0 => "no moves within the budget would free a node or restore a spread",
        _ if applies => "",
        _ => "nothing was moved   mete rebalance --apply",
    };
    let name = |node: usize| survey.nodes[node].name.clone();
    Table::new("MoveList", &moves, |it| MoveView::new(it, &survey, applies))
        .column("TASK", |it| tasks::run_name(&survey.tasks[it.task]))
        .column("ROLE", |it| survey.tasks[it.task].role.clone())
        .column("FROM", |it| name(it.from))
        .column("TO", |it| name(it.to))
        .column("LOSES", |it| {
            display::span(survey.cluster.tasks[it.task].loss)
        })
        .column("PURPOSE", |it| {
            it.frees
                .map_or("spread".to_owned(), |node| format!("frees {}", name(node)))
        })
        .footer(footer)
        .finish(survey.revision)
        .print(&client.style)
}

/// Evicts a task, and returns the run that takes its place once that runs.
async fn move_task(client: &Client, task: &Task, to: &str, notice: Span) -> Outcome<Task> {
    let of_claim = async || {
        let (_, mut live) = live_tasks(client, &task.framework_id).await?;
        live.retain(|it| it.claim == task.claim);
        Outcome::Ok(live)
    };
    let known = BTreeSet::from_iter(of_claim().await?.iter().map(|it| it.grant_id));
    let request = MoveTaskRequest {
        run: Some(tasks::reference(task)),
        node: to.to_owned(),
        within_ms: notice.0,
    };
    let call = |channel| async { admin(channel).move_task(request.clone()).await };
    let ticket = client.cluster.call(call).await?.ticket;
    let (name, start) = (tasks::run_name(task), Instant::now());
    while start.elapsed() < Duration::from(notice).saturating_add(RESTART_TIMEOUT) {
        let live = of_claim().await?;
        let has_ended = live.iter().all(|it| it.grant_id != task.grant_id);
        let new = live
            .into_iter()
            .filter(|it| !known.contains(&it.grant_id) && it.phase() == TaskPhase::Running);
        match new.max_by_key(|it| it.node == to).filter(|_| has_ended) {
            Some(new) if new.node == to => return Ok(new),
            Some(new) => {
                let text = format!("{name} has restarted on {} instead of {to}", new.node);
                return Err(
                    CliError::new(Code::Conflict, text).next("mete rebalance", "plan again")
                );
            }
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    let text = format!("{name} has not restarted on {to}");
    Err(CliError::new(Code::TimedOut, text)
        .next(format!("mete ticket show {ticket}"), "see how it ended"))
}

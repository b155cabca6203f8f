//! Random steps for network partitions and the replacement of runs.

use std::sync::Arc;

use mete_model::{ClaimId, FrameworkId, Keep, Partition, RunId, Span};
use mete_state::command::{Launch, LaunchTask, LaunchTogether};
use mete_state::{AgentCondition, Command, State};
use proptest::prelude::*;

use super::{Step, Task, boot, run, step};
use crate::support::{agent_id, device, licensed, resources, task, unnumbered};

/// Steps in which agents disconnect and return, and their runs are replaced.
pub(crate) fn partition_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..4_u8, Just(0_u8), boot(), 0..4_u8, prop_oneof![Just(0_u8), any::<u8>()]).prop_map(
            |(agent, key, boot, cpu, held)| Step::Admit { agent, key, boot, cpu, held }
        ),
        4 => (0..4_u8, 0..3_u8).prop_map(|(agent, lost)| Step::Condition { agent, lost }),
        3 => (1..4_u8).prop_map(Step::Wait),
        8 => (0..3_u8).prop_map(Step::MarkReplaceable),
        8 => (0..4_u8).prop_map(Step::Replace),
        4 => step(),
    ]
}

/// Steps that favour gangs.
pub(crate) fn gang_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => (0..12_u8).prop_map(Step::Gang),
        3 => step(),
    ]
}

/// A launch that replaces the first replaceable run.
pub(super) fn replacement(state: &State, number: u8) -> Option<Command> {
    let mut open = state.all_runs().filter(|run| state.is_replaceable(run));
    let old = open.next()?;
    let known = state.framework(old.framework)?;
    let mut ready = state
        .agents()
        .filter(|agent| agent.condition == AgentCondition::Ready && agent.drain().is_none());
    let mut one = task(
        RunId::new(old.id.task.clone(), old.id.attempt + 1),
        None,
        resources(1, 0, "", Vec::new()),
    );
    one.spec = Arc::clone(&old.spec);
    one.replaces = Some(old.id.clone());
    Some(Command::Launch(Launch {
        caller: unnumbered(old.framework, known.incarnation),
        role: known.settings.roles.first()?.clone(),
        agent: ready.nth(usize::from(number / 2))?.id,
        topology_epoch: 1,
        tasks: vec![one],
        each_alone: false,
    }))
}

/// The minimum of the first claim whose tasks start together, on two agents.
pub(super) fn gang(state: &State, number: u8) -> Option<Command> {
    let mut claims = state.frameworks().flat_map(|of| state.claims(of.id));
    let record = claims.find(|of| of.claim.terms.min == 2 && of.remaining() >= 2)?;
    let known = state.framework(record.framework)?;
    let ready = state
        .agents()
        .filter(|agent| agent.condition == AgentCondition::Ready);
    let claim = Some(record.claim.id.clone());
    let mut parts = ready.zip(number..).map(|(agent, number)| Launch {
        caller: unnumbered(record.framework, known.incarnation),
        role: record.claim.role.clone(),
        agent: agent.id,
        topology_epoch: 1,
        tasks: vec![task(
            run(number),
            claim.clone(),
            resources(1, 0, "", Vec::new()),
        )],
        each_alone: false,
    });
    Some(Command::LaunchTogether(LaunchTogether {
        first: parts.next()?,
        others: vec![parts.next()?],
    }))
}

/// Sometimes moves a launch's last task to another agent, as one atomic launch.
pub(super) fn maybe_together(mut launch: Launch, number: u8) -> Command {
    if number < 5 || launch.tasks.len() < 2 {
        return Command::Launch(launch);
    }
    launch.each_alone = false;
    let last = launch.tasks.split_off(launch.tasks.len() - 1);
    let mut agents = [0, 1, 2].map(agent_id).into_iter();
    let other = Launch {
        agent: agents.find(|agent| *agent != launch.agent).expect("two"),
        tasks: last,
        ..launch.clone()
    };
    Command::LaunchTogether(LaunchTogether {
        first: launch,
        others: vec![other],
    })
}

fn policy(number: u8) -> Partition {
    let minutes = [0, 0, 1, 1, 60, 600];
    let after = minutes[usize::from(number)];
    Partition {
        replace_after: (after > 0).then(|| Span::minutes(after)),
        keep: if number.is_multiple_of(3) {
            Keep::Newest
        } else {
            Keep::Oldest
        },
        stop_if_silent: None,
    }
}

/// Usually a replaceable run, if there is one.
fn replaced(state: &State, framework: FrameworkId, task: Task) -> Option<RunId> {
    let runs = state.runs(framework);
    let mut open = runs.filter(|run| state.is_replaceable(run));
    match task.replaces {
        0 => (task.cpu == 0).then(|| run(task.run / 2)),
        1 => None,
        _ => open.next().map(|run| run.id.clone()),
    }
}

/// One task of a launch.
pub(super) fn launched(
    state: &State,
    framework: FrameworkId,
    one: Task,
    claim: Option<ClaimId>,
) -> LaunchTask {
    let mut task = task(run(one.run), claim, held_by(one));
    Arc::make_mut(&mut task.spec).partition = policy(one.policy);
    crate::support::contain(&mut task);
    task.replaces = replaced(state, framework, one);
    task
}

pub(super) fn held_by(task: Task) -> mete_model::Resources {
    let cores: Vec<String> = (0..4_u8)
        .filter(|core| task.cores < 8 && task.cores & (1 << core) != 0)
        .map(|core| core.to_string())
        .collect();
    let named = u64::try_from(cores.len()).expect("few") * 1000;
    let devices = match task.device {
        0 => vec![device("g1", 1000)],
        1 => vec![device("g1", 400)],
        2 => vec![device("g2", 700)],
        3 => vec![device("g1", 300), device("g2", 300)],
        _ => Vec::new(),
    };
    let held = resources(
        named + u64::from(task.cpu) * 100,
        task.cpu.into(),
        &cores.join(","),
        devices,
    );
    licensed(held, u64::from(task.cpu % 2))
}

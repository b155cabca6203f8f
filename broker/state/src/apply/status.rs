//! Records status updates from agents, once and in order, and then lets the agent forget them.
//!
//! No status is refused, because that would block the agent's stream. A duplicate is confirmed
//! again, an unknown run is discarded, and a long message is truncated.

use mete_model::{AgentId, Code, FrameworkId, Status};

use super::validate::Faults;
use super::{ApplyContext, Plan, preview_of, runs};
use crate::effect::{Effect, Verdict};
use crate::limits::{ITEMS_OF_A_CALL, STATUS_BYTES};
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct Record<'a> {
    agent: AgentId,
    statuses: &'a [(FrameworkId, Status)],
}

pub(crate) fn record<'a>(
    state: &State,
    agent: AgentId,
    statuses: &'a [(FrameworkId, Status)],
) -> Result<Record<'a>, Rejection> {
    let mut faults = Faults::default();
    faults.list("statuses", statuses.len(), ITEMS_OF_A_CALL);
    faults.result()?;
    if !state.agents.contains_key(&agent) {
        return Err(Rejection::new(
            Code::NotFound,
            format!("agent {agent} not found; it must register first"),
        ));
    }
    Ok(Record { agent, statuses })
}

/// How a status relates to the state.
enum StatusKind {
    /// To be recorded.
    New,
    /// A duplicate, or a status of an ended run. The agent may forget up to this number. For a live
    /// run it is the last recorded number, which tells an agent that restarted its numbering from
    /// 1.
    Old(u64),
    /// The run should not be on this agent.
    Stray,
}

fn classify(state: &State, agent: AgentId, framework: FrameworkId, status: &Status) -> StatusKind {
    let stray = if status.phase.is_terminal() {
        StatusKind::Old(status.sequence)
    } else {
        StatusKind::Stray
    };
    match state.run(framework, &status.run) {
        Some(run) if run.agent != agent => stray,
        Some(run) if status.sequence <= run.sequence => StatusKind::Old(run.sequence),
        Some(run) if run.phase.is_terminal() => stray,
        Some(_) => StatusKind::New,
        // For a run in history, a late duplicate is harmless, but a new status means that it is a
        // stray.
        None => match state.past_run(framework, &status.run) {
            Some(past) if past.agent == agent && status.sequence <= past.sequence => {
                StatusKind::Old(status.sequence)
            }
            Some(_) | None => stray,
        },
    }
}

impl Plan for Record<'_> {
    fn preview(&self) -> Preview {
        // Duplicates are answered too, since the agent waits for permission to forget them.
        preview_of(!self.statuses.is_empty(), &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let agent = self.agent;
        for (framework, status) in self.statuses {
            let framework = *framework;
            let mut forget = status.sequence;
            match classify(state, agent, framework, status) {
                StatusKind::New => {
                    let mut status = status.clone();
                    let is_new = |code: &Code| {
                        *code == Code::TaskStuck && state.level() < crate::RECOVERY_LEVEL
                            || *code == Code::GpuIdle && state.level() < crate::GPU_LEVEL
                    };
                    if let Some(code) = status.reason.filter(is_new) {
                        // Older masters store an unknown code this way.
                        status.message = format!("[{code}] {}", status.message);
                        status.reason = None;
                    }
                    truncate(&mut status.message);
                    if state.level() < crate::STEPS_LEVEL {
                        status.details.steps = None;
                    }
                    if state.level() < crate::IO_LEVEL {
                        status.details.stalls = None;
                    }
                    runs::record(state, ctx, framework, status);
                }
                StatusKind::Old(sequence) => forget = sequence,
                StatusKind::Stray => ctx.owe(Effect::DiscardTask {
                    agent,
                    framework,
                    run: status.run.clone(),
                }),
            }
            ctx.forget(agent, framework, &status.run, forget);
        }
        Verdict::Done
    }
}

impl ApplyContext {
    /// The agent may forget statuses up to here; later ones of the same run replace earlier.
    fn forget(
        &mut self,
        agent: AgentId,
        framework: FrameworkId,
        run: &mete_model::RunId,
        sequence: u64,
    ) {
        self.owe(Effect::ForgetStatuses {
            agent,
            framework,
            run: run.clone(),
            sequence,
        });
    }
}

/// Truncates a message to its limit, at a character boundary.
fn truncate(message: &mut String) {
    if message.len() > STATUS_BYTES {
        message.truncate(message.floor_char_boundary(STATUS_BYTES));
    }
}

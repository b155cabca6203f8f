//! Explains the current phase of a run.

use mete_client::Caller;
use mete_common::shell::quote;
use mete_model::{Code, Exit, FrameworkId, RunId, Span, TaskPhase, Timestamp};
use mete_proto::explain::v1 as wire;
use mete_state::{Agent, AgentCondition, Run, State};

use super::{help, preemption, present, reason, response};
use crate::admin::rows::{condition, framework_name};
use crate::admin::{ReadError, leader_state};
use crate::handle::Handle;
use crate::preemption_text;

pub(super) async fn run(
    handle: &Handle,
    caller: &Caller,
    framework: FrameworkId,
    id: &RunId,
) -> Result<wire::ExplainResponse, ReadError> {
    let location = {
        let state = handle.state();
        find(&state, framework, id)?.agent
    };
    let recovering = leader_state::recovering(handle, vec![location])
        .await?
        .contains(&location);
    let now = present(handle).await?;
    let state = handle.state();
    let run = find(&state, framework, id)?;
    let agent = state.agent(run.agent);
    let node = agent.map_or_else(|| run.agent.to_string(), |agent| agent.node_name.clone());
    let name = framework_name(&state, framework);
    let age = now.since(run.launched).rough();
    let title = format!("{name}/{id}  {}  {age}  on {node}", run.shown_phase());
    let mut reasons = vec![if run.phase.is_terminal() {
        ended(&state, caller, run)
    } else {
        live((&state, now), run, agent, recovering)
    }];
    if run.phase.is_terminal() && run.sequence > run.acknowledged {
        let text = format!("{name} has not acknowledged the final status yet");
        reasons.push(reason("OK", "framework", text));
    }
    if !run.phase.is_terminal() {
        reasons.push(reason("OK", "node", on_node(agent, &node, recovering)));
        if run.is_overhead() {
            let text = format!(
                "node overhead: charged to {}, and never preempted",
                run.role
            );
            reasons.push(reason("OK", "role", text));
        } else {
            let mut marks = super::ownership::Tally::default();
            marks.add(&state, run);
            reasons.extend(marks.reason());
        }
    }
    let status_name = if run.phase.is_terminal() {
        "ended"
    } else {
        run.shown_phase()
    };
    let mut answer = response(state.revision(), title, status_name, reasons);
    if run.kill.is_none() {
        let is_it = |it: &Run| it.framework == framework && it.id == *id;
        preemption::add(&mut answer, preemption::notices((&state, now), is_it));
    }
    let ticket = run
        .kill
        .as_ref()
        .and_then(|kill| state.ticket(kill.reclaimed?.ticket));
    if let Some(ticket) = ticket {
        let show = format!("mete ticket show {}", ticket.id);
        answer.helps.push(help("wait", "see the preemption", show));
    }
    let logs = format!("mete task logs {}", quote(&format!("{name}/{id}")));
    if !state.is_pod(&run.spec) {
        answer.helps.push(help("wait", "see its output", logs));
    }
    if agent.is_some_and(|agent| agent.condition == AgentCondition::Unreachable) {
        let text = "if the node will not return, remove it: its tasks become lost";
        answer.helps.push(help(
            "admin",
            text,
            format!("mete node rm {}", quote(&node)),
        ));
    }
    Ok(answer)
}

fn find<'a>(state: &'a State, framework: FrameworkId, id: &RunId) -> Result<&'a Run, ReadError> {
    state
        .run(framework, id)
        .or_else(|| state.past_run(framework, id))
        .ok_or_else(|| ReadError::not_found("task", &id.to_string()))
}

fn ended(state: &State, caller: &Caller, run: &Run) -> wire::Reason {
    let end = run.end();
    let code = end.and_then(|status| status.reason);
    let outcome = match end.and_then(|status| status.exit) {
        Some(Exit::Code(code)) => format!(" with exit code {code}"),
        Some(Exit::Signal(signal)) => format!(" by signal {signal}"),
        None => String::new(),
    };
    let message = end
        .map(|status| preemption_text::message(state, run, status))
        .filter(|message| !message.is_empty() && caller.acts_for(&run.spec.user))
        .map_or(String::new(), |message| format!(": {message}"));
    let mut entry = reason(
        code.map_or("OK", Code::as_str),
        "launch",
        format!("{}{outcome}{message}", run.phase),
    );
    entry.since_ms = run.ended.map_or(0, |at| at.0);
    entry
}

/// Why a task is stuck or suspended, or what it has lost of its grant: a device, a CPU or its NUMA binding.
pub(super) fn fault(run: &Run) -> Option<wire::Reason> {
    let status = run.statuses.last()?;
    let code = status
        .reason
        .filter(|code| run.phase == TaskPhase::Running || *code == Code::TaskStuck)?;
    let mut text = format!("{}: {}", run.id, status.message);
    if let Some(suspension) = run.suspension.as_ref().filter(|_| code == Code::Suspended) {
        text += &format!("; preempted by {}", suspension.eviction.reason);
    }
    Some(reason(code.as_str(), "node", text))
}

pub(super) fn is_stuck(reason: &wire::Reason) -> bool {
    reason.code == Code::TaskStuck.as_str()
}

fn live(
    (state, now): (&State, Timestamp),
    run: &Run,
    agent: Option<&Agent>,
    recovering: bool,
) -> wire::Reason {
    let is_unready =
        agent.is_none_or(|agent| agent.condition != AgentCondition::Ready) || recovering;
    let since = |span: Span| format!("for {}", span.rough());
    if is_unready {
        let text = "its node is not responding, so the task may or may not be running";
        return reason(Code::AgentUnavailable.as_str(), "node", text);
    }
    if let Some(stuck) = fault(run).filter(is_stuck) {
        return stuck;
    }
    if let Some(kill) = &run.kill {
        let by = match preemption_text::of_run(state, run) {
            Some(ticket) => format!("preempted by {ticket}"),
            None if kill.actor.is_empty() => "killed by its framework".to_owned(),
            None => format!("killed by {}", kill.actor),
        };
        let text = format!(
            "{by}; stopping {}, grace {}",
            since(now.since(kill.since)),
            run.kill_grace()
        );
        return reason(kill.by.as_str(), "launch", text);
    }
    if let Some(fault) = fault(run) {
        return fault;
    }
    let waited = since(now.since(run.launched));
    let text = match run.phase {
        TaskPhase::Staging => format!("staging {waited}: its agent has not reported the start"),
        TaskPhase::Starting => format!("starting on its node {waited}"),
        TaskPhase::Running if state.is_pod(&run.spec) => {
            format!("has held its grant {waited}; the node's kubelet runs the pod")
        }
        TaskPhase::Running => format!("its command has been running {}", since(run.run_time(now))),
        TaskPhase::Finishing => {
            format!("has existed {waited}; it was asked to stop and has not ended yet")
        }
        TaskPhase::Finished
        | TaskPhase::Failed
        | TaskPhase::Killed
        | TaskPhase::Lost
        | TaskPhase::Refused => "has ended".to_owned(),
    };
    reason("OK", "launch", text)
}

fn on_node(agent: Option<&Agent>, node: &str, recovering: bool) -> String {
    match agent {
        None => format!("node {node} was removed"),
        Some(_) if recovering => format!("node {node} has not reconnected to this leader yet"),
        Some(agent) => format!("node {node} is {}", condition(agent.condition)),
    }
}

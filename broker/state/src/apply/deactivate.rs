//! Deactivates and reactivates agents, like a Kubernetes cordon. Running tasks are not affected.

use mete_model::{AgentId, Code, FrameworkId, Span, Timestamp};

use super::validate::Faults;
use super::{ApplyContext, Plan, agents, masters, preview_of};
use crate::command::AgentCondition;
use crate::deactivation::{Activity, Deactivation};
use crate::effect::{Change, Effect, Verdict};
use crate::record::Agent;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// The feature level that deactivation needs.
const LEVEL: u32 = 1;

#[derive(Debug)]
pub(crate) struct Activate {
    agent: AgentId,
    /// `None` = nothing changes.
    transition: Option<Activity>,
}

pub(crate) fn deactivate(
    state: &State,
    now: Timestamp,
    agent: AgentId,
    pause: Option<Span>,
    reason: &str,
    actor: &str,
) -> Result<Activate, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("reason", reason);
    faults.short_text("actor", actor);
    faults.result()?;
    masters::require_level(state, LEVEL, "deactivated nodes")?;
    let known = find_not_gone(state, agent)?;
    let current = known.activity.deactivation();
    // An automatic deactivation never shortens an operator's.
    let is_unchanged = current.is_some_and(|current| {
        let is_repeat = current.actor == actor && current.reason == reason;
        pause.map_or(is_repeat && current.until.is_none(), |_| {
            current.until.is_none()
        })
    });
    let before = known.activity.times(now);
    let times = match pause {
        Some(_) => before.saturating_add(1),
        None => before,
    };
    let deactivation = Deactivation {
        since: current.map_or(now, |current| current.since),
        until: pause.map(|pause| now.after(pause)),
        ended: None,
        actor: actor.to_owned(),
        reason: reason.to_owned(),
        times,
    };
    Ok(Activate {
        agent,
        transition: (!is_unchanged).then(|| Some(deactivation).into()),
    })
}

pub(crate) fn reactivate(
    state: &State,
    now: Timestamp,
    agent: AgentId,
    actor: &str,
) -> Result<Activate, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    let known = find_not_gone(state, agent)?;
    let transition = known.deactivation().map(|_| ended(known, now));
    Ok(Activate { agent, transition })
}

fn find_not_gone(state: &State, agent: AgentId) -> Result<&Agent, Rejection> {
    let known = agents::find(state, agent)?;
    if known.condition == AgentCondition::Gone {
        let detail = format!("agent '{}' was removed", known.node_name);
        return Err(Rejection::new(Code::AgentUnavailable, detail));
    }
    Ok(known)
}

fn ended(agent: &Agent, now: Timestamp) -> Activity {
    let mut activity = agent.activity.clone();
    activity.end(now);
    activity
}

impl Plan for Activate {
    fn preview(&self) -> Preview {
        preview_of(self.transition.is_some(), &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        if let Some(activity) = self.transition {
            state.set_activity(ctx, self.agent, activity);
        }
        Verdict::Done
    }
}

impl State {
    /// Ends a temporary deactivation that has expired.
    pub(crate) fn end_deactivation(&mut self, ctx: &mut ApplyContext, id: AgentId) {
        if let Some(agent) = self.agents.get(&id) {
            let activity = ended(agent, ctx.at);
            self.set_activity(ctx, id, activity);
        }
    }

    fn set_activity(&mut self, ctx: &mut ApplyContext, id: AgentId, activity: Activity) {
        let Some(agent) = self.agents.get_mut(&id) else {
            return;
        };
        agent.activity = activity;
        agent.revision = ctx.revision;
        let condition = agent.condition;
        ctx.changed(Change::Agent(id));
        // Frameworks with runs there may want to move them.
        let frameworks: Vec<FrameworkId> = self.frameworks_on(id);
        for framework in frameworks {
            ctx.owe(Effect::NotifyAgent {
                framework,
                agent: id,
                condition,
            });
        }
        self.refresh_agent(id);
    }
}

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

/// From this level on every master knows deactivated agents.
const LEVEL: u32 = 1;

#[derive(Debug)]
pub(crate) struct Activate {
    agent: AgentId,
    /// `None` = nothing changes.
    becomes: Option<Activity>,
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
    faults.words("reason", reason);
    faults.words("actor", actor);
    faults.result()?;
    masters::all_know(state, LEVEL, "deactivated nodes")?;
    let known = that_may_come_back(state, agent)?;
    let stands = known.activity.deactivation();
    // An automatic deactivation never shortens an operator's.
    let is_kept = stands.is_some_and(|stands| {
        let said_again = stands.actor == actor && stands.reason == reason;
        pause.map_or(said_again && stands.until.is_none(), |_| {
            stands.until.is_none()
        })
    });
    let before = known.activity.times(now);
    let times = match pause {
        Some(_) => before.saturating_add(1),
        None => before,
    };
    let deactivation = Deactivation {
        since: stands.map_or(now, |stands| stands.since),
        until: pause.map(|pause| now.after(pause)),
        ended: None,
        actor: actor.to_owned(),
        reason: reason.to_owned(),
        times,
    };
    Ok(Activate {
        agent,
        becomes: (!is_kept).then(|| Some(deactivation).into()),
    })
}

pub(crate) fn reactivate(
    state: &State,
    now: Timestamp,
    agent: AgentId,
    actor: &str,
) -> Result<Activate, Rejection> {
    let mut faults = Faults::default();
    faults.words("actor", actor);
    faults.result()?;
    let known = that_may_come_back(state, agent)?;
    let becomes = known.deactivation().map(|_| ended(known, now));
    Ok(Activate { agent, becomes })
}

fn that_may_come_back(state: &State, agent: AgentId) -> Result<&Agent, Rejection> {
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
        preview_of(self.becomes.is_some(), &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        if let Some(activity) = self.becomes {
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
        // Whoever has work there may want to have it elsewhere.
        let frameworks: Vec<FrameworkId> = self.frameworks_on(id);
        for framework in frameworks {
            ctx.owe(Effect::TellAgent {
                framework,
                agent: id,
                condition,
            });
        }
        self.refresh_agent(id);
    }
}

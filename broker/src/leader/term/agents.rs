//! Handles agents' events: proposes their admissions and losses, and passes changes of their
//! connections on to offers and frameworks.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{AgentId, FrameworkId, RunId};
use mete_state::command::AdmitAgent;
use mete_state::{AgentCondition, Command, Effect, Preview, State};

use super::LeaderTerm;
use crate::event::LinkId;
use crate::leader::agents::Arrival;
use crate::leader::agents::health::Unhealthy;
use crate::leader::agents::lease::LeaseRound;
use crate::leader::clock::Now;
use crate::leader::dispatch::Dispatched;
use crate::leader::pending::Waiting;
use crate::session::agent::AgentOutbox;

impl LeaderTerm {
    pub(super) fn register_agent(
        &mut self,
        link: LinkId,
        mut hello: AdmitAgent,
        outbox: Arc<AgentOutbox>,
        state: &State,
        now: Now,
    ) {
        let mint = self.mint.as_mut();
        match self
            .agents
            .open_link(link, &mut hello, outbox, mint, state, now)
        {
            Arrival::Refused => {}
            // A returning agent usually changes nothing, so check it once, after confirmation.
            Arrival::Known => self.welcome_when_confirmed(link),
            Arrival::New => self.admit(link, hello, state, now),
        }
    }

    /// Why the node is unhealthy; `None` if it is healthy or its agent is not connected.
    #[must_use]
    pub fn agent_unhealthy(&self, agent: AgentId) -> Option<&Unhealthy> {
        self.agents.unhealthy(agent)
    }

    /// What a connected agent reports about its devices, beyond its inventory.
    pub(crate) fn device_report(&self, agent: AgentId) -> mete_proto::agent::v1::DeviceReport {
        let report = self.agents.device_report(agent);
        report.cloned().unwrap_or_default()
    }

    /// The nodes that are reported for failing to start tasks, each with the reason.
    pub(crate) fn failing_agents(&self) -> &BTreeMap<AgentId, String> {
        self.agents.failed_starts.reported()
    }

    pub(super) fn set_agent_problems(&mut self, link: LinkId, problems: Vec<String>, now: Now) {
        match self.agents.set_problems(link, problems, now) {
            Some(agent) if self.agents.is_available(agent) => self.offers.note_agent(agent),
            Some(agent) => self.offers.agent_disconnected(agent, &self.frameworks, now),
            None => {}
        }
    }

    /// Proposes the admission, unless it changes nothing.
    fn admit(&mut self, link: LinkId, hello: AdmitAgent, state: &State, now: Now) {
        let agent_id = hello.agent;
        // Only a confirmed leader may welcome an agent. A commit or a quorum read confirms it.
        let is_confirmed = self.agents.may_welcome(link);
        let command = Command::AdmitAgent(hello);
        let (command, checked) = self.check(state, command, now);
        match checked {
            Err(refusal) => self.agents.reject_link(link, &refusal),
            Ok(Preview::NoChange(_) | Preview::Repeat { .. }) if !is_confirmed => {
                self.welcome_when_confirmed(link);
            }
            Ok(Preview::NoChange(mete_state::Verdict::Admitted { agent, discard })) => {
                self.welcome(link, agent, &discard, state, now);
            }
            Ok(Preview::NoChange(_) | Preview::Repeat { .. }) => {
                self.welcome(link, agent_id, &[], state, now);
            }
            Ok(Preview::Change) => {
                self.pending.propose(command, now, Waiting::Admit { link });
            }
        }
    }

    /// Admits a connected agent again, because its inventory changed or it returned while it was
    /// being marked unreachable.
    pub(super) fn readmit(&mut self, agent: AgentId, state: &State, now: Now) {
        if let Some((link, hello)) = self.agents.readmission(agent, state) {
            self.admit(link, hello, state, now);
        }
    }

    /// Welcomes an admitted agent and sends it every message that it may have missed.
    pub(super) fn welcome(
        &mut self,
        link: LinkId,
        agent: AgentId,
        discard: &[(FrameworkId, RunId)],
        state: &State,
        now: Now,
    ) {
        if !self
            .agents
            .send_welcome(link, agent, discard, &self.masters, state, now)
        {
            return;
        }
        if self.agents.recover(agent, state.revision()) {
            self.notify_ready(agent, state, now);
        }
        self.agents.connect(agent, link, now);
        self.offers.note_agent(agent);
        self.agents.resend_pending(agent, state, &mut self.counters);
    }

    /// Notifies frameworks that a recovering agent is ready. Its return logs no command, so no
    /// effect would.
    fn notify_ready(&mut self, agent: AgentId, state: &State, now: Now) {
        let condition = AgentCondition::Ready;
        let mut frameworks: Vec<FrameworkId> =
            state.run_ids_on(agent).map(|(name, _)| *name).collect();
        // Runs are sorted by framework, so duplicates are adjacent.
        frameworks.dedup();
        let mut dispatched = Dispatched::default();
        for framework in frameworks {
            let effect = Effect::NotifyAgent {
                framework,
                agent,
                condition,
            };
            dispatched.add(state, state.revision(), &effect);
        }
        for (framework, events) in dispatched.frameworks {
            self.send_to_framework(framework, events, now);
        }
    }

    /// Welcomes the link once a quorum has confirmed this leader.
    fn welcome_when_confirmed(&mut self, link: LinkId) {
        self.agents.defer_welcome(link);
        self.start_lease_round();
    }

    pub(super) fn start_lease_round(&mut self) {
        if let Some(round) = self.agents.start_lease_round() {
            self.pending.confirm(Waiting::Lease(round));
        }
    }

    pub(super) fn lease_confirmed(&mut self, round: LeaseRound, state: &State, now: Now) {
        for link in self.agents.lease_round_succeeded(round) {
            match self.agents.registration(link) {
                Some((hello, true)) => {
                    let hello = hello.clone();
                    self.admit(link, hello, state, now);
                }
                // It registered while this round was in flight.
                Some((_, false)) => self.welcome_when_confirmed(link),
                None => {}
            }
        }
    }

    pub(crate) fn gpu_loads(&self) -> &crate::leader::gpu_loads::Reports {
        &self.gpu_loads.reports
    }

    /// Applies the policy for idle GPUs, and charges their idle time.
    pub(super) fn check_gpu_loads(&mut self, state: &State, now: Now) {
        let (loads, heartbeat) = (&mut self.gpu_loads, self.timing.beacon);
        loads.expire(heartbeat, now.monotonic);
        let mut commands = self
            .preemption
            .idle_gpus
            .update(&loads.reports, state, now.at);
        if self.pending.in_flight().own == 0 {
            commands.extend(loads.charge(heartbeat, now.monotonic));
            for command in commands {
                self.log_if_change(command, Waiting::Own, state, now);
            }
        }
    }

    /// Marks agents unreachable whose heartbeats have timed out.
    pub(super) fn declare_unreachable(&mut self, state: &State, now: Now) {
        for agent in self.agents.presence().overdue(now.monotonic) {
            if self.losses.is_agent_in_flight(agent) {
                continue;
            }
            self.agents.time_out(agent, now);
            self.offers.agent_disconnected(agent, &self.frameworks, now);
            let is_ready = state
                .agent(agent)
                .is_some_and(|agent| agent.condition == AgentCondition::Ready);
            if is_ready {
                if state.timeline().agent_timeout != self.timing.silence {
                    self.log_own(Command::SetAgentTimeout(self.timing.silence), state, now);
                }
                self.losses.log_agent(agent);
                let condition = AgentCondition::Unreachable;
                let command = Command::SetAgentCondition { agent, condition };
                self.pending.propose(command, now, Waiting::Lost(agent));
            } else {
                self.agents.untrack(agent);
            }
        }
    }
}

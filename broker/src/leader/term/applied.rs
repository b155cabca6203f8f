//! Handles the results of Raft: applied commands, refused proposals and confirmed reads.
//!
//! It answers the waiting callers, sends the effects to agents and frameworks, and rescinds offers
//! that a command has invalidated.

use std::collections::BTreeSet;

use mete_model::quota::TicketId;
use mete_model::{AgentId, ClaimId, FrameworkId};
use mete_state::{AgentCondition, Caller, Change, Command, Effect, Rejection, State, Verdict};

use super::LeaderTerm;
use crate::event::ReplyTo;
use crate::leader::clock::Now;
use crate::leader::dispatch::Dispatched;
use crate::leader::frameworks::PendingSubscription;
use crate::leader::offers::Context;
use crate::leader::pending::{Call, CallKind, Token, Waiting};
use crate::machine::AppliedCommand;
use crate::request::{Refusal, Reply};

impl LeaderTerm {
    /// Handles applied commands, in log order.
    pub fn applied(
        &mut self,
        done: Vec<(Option<Token>, Box<AppliedCommand>)>,
        state: &State,
        now: Now,
    ) {
        let mut dispatched = Dispatched::default();
        let mut openings: Vec<(PendingSubscription, Verdict)> = Vec::new();
        let mut claims: BTreeSet<(FrameworkId, ClaimId)> = BTreeSet::new();
        let mut left: BTreeSet<FrameworkId> = BTreeSet::new();
        let mut tickets: BTreeSet<TicketId> = BTreeSet::new();
        for (token, done) in done {
            if let Ok(outcome) = &done.result {
                for effect in &outcome.effects {
                    dispatched.add(state, done.revision, effect);
                    if let Effect::NotifyStatus {
                        framework,
                        run,
                        sequence,
                    } = effect
                        && let Some(run) = state.run(*framework, run)
                    {
                        self.agents
                            .failed_starts
                            .note(run, *sequence, state, now.monotonic);
                        self.offers.released_ports.note(run, now.monotonic);
                    }
                }
                if let Command::MoveRun {
                    run, to, within, ..
                } = &done.command
                    && let Some(run) = state.run(run.0, &run.1)
                {
                    self.offers
                        .steer(run, (*to, done.revision), done.at.after(*within));
                }
                // Neither a framework's key-value store nor the stored copies of marks and holdbacks affect offers.
                let is_marks = matches!(done.command, Command::MarkRuns(_));
                let affects_offers = !is_marks
                    && !matches!(
                        done.command,
                        Command::WriteStore { .. } | Command::SetHoldbacks(_)
                    );
                if is_marks {
                    self.preemption.marks.saved = done.revision;
                }
                for change in &outcome.changes {
                    if affects_offers {
                        self.offers.note_change(change);
                    }
                    if let Change::Claim(framework, claim) = change {
                        claims.insert((*framework, claim.clone()));
                    } else if let Change::Agent(agent) = change
                        && state.has_calendar()
                        && state.agent(*agent).is_some_and(|it| !it.takes_new_work())
                    {
                        // Any command can begin a maintenance window.
                        self.agent_changed(*agent, state, now);
                    } else if let Change::Ticket(ticket) = change {
                        self.offers.wake_ticket(*ticket);
                        tickets.insert(*ticket);
                    }
                }
                if let Command::Disconnect { framework, .. } = &done.command {
                    left.insert(*framework);
                }
                self.follow(&done.command, state, now);
            }
            if let Some(waiting) = token.and_then(|token| self.pending.remove(token)) {
                self.answer(waiting, *done, &mut openings, state, now);
            }
        }
        let cx = Context::new(&self.agents, &self.frameworks, state, now);
        for (framework, claim) in &claims {
            self.offers.rescind_surplus(*framework, claim, cx);
        }
        let earmarks = tickets.iter().filter_map(|ticket| state.ticket(*ticket));
        let earmarks = earmarks.flat_map(|ticket| &ticket.places);
        let earmarks: BTreeSet<AgentId> = earmarks.map(|place| place.agent).collect();
        for agent in &earmarks {
            self.offers.agent_changed(*agent, cx);
        }
        self.agents.send(dispatched.agents, &mut self.counters);
        self.agents.tickets_changed(&tickets, earmarks, state, now);
        for (framework, events) in dispatched.frameworks {
            self.send_to_framework(framework, events, now);
        }
        // Last, so that the snapshot includes the whole batch and no event repeats part of it.
        for (opening, verdict) in openings {
            self.open_stream(opening, &verdict, state, now);
        }
        for framework in left {
            self.log_reconnect(framework, state, now);
        }
        for framework in self.orders.holding() {
            self.advance(framework, state, now);
        }
    }

    /// Handles a command or read that Raft refused or dropped.
    pub fn refused(&mut self, token: Token, refusal: &Refusal, state: &State, now: Now) {
        let Some(waiting) = self.pending.remove(token) else {
            return;
        };
        match waiting {
            Waiting::Call(call) => {
                if let CallKind::Growth(placeholders) = &call.kind {
                    self.offers.reopen(placeholders);
                } else if let CallKind::Accept(accept) = &call.kind {
                    self.offers.reopen(accept.offers());
                } else if let CallKind::Demand = &call.kind {
                    self.offers.take_claim_change(call.caller);
                }
                let duplicates = self.orders.done(call.caller);
                if refusal.code().is_retryable() {
                    self.orders.await_retry(call.caller);
                }
                self.refuse_all(
                    call.replies.into_iter().chain(duplicates).collect(),
                    refusal,
                );
                self.advance(call.caller.framework, state, now);
            }
            Waiting::Operator { reply } => self.refuse_all(vec![reply], refusal),
            Waiting::Read { caller, reply } => {
                self.refuse_unlogged(caller, vec![reply], refusal);
            }
            Waiting::Answer(unlogged) => {
                self.refuse_unlogged(unlogged.caller, unlogged.replies, refusal);
            }
            Waiting::NoStream(refused) => self.refuse_stream(refused.0, refusal.clone()),
            Waiting::Admit { link } => self.agents.reject_link(link, refusal),
            Waiting::Subscribe(opening) => {
                self.frameworks.end_subscription(opening.framework);
                self.refuse_stream(opening, refusal.clone());
            }
            // The agent keeps them, and sends them again on a new stream.
            Waiting::Statuses { link, .. } => self.agents.reject_link(link, refusal),
            Waiting::Due | Waiting::Own | Waiting::Preemption => {}
            Waiting::Lease(_) => self.agents.lease_round_failed(now),
            // The next scan finds these losses again.
            Waiting::Lost(agent) => self.losses.refused_agent(agent, now),
            Waiting::Left(framework) => self.losses.refused_framework(framework, now),
        }
    }

    /// Handles a confirmed read: a quorum has confirmed this leader, and the state is current.
    pub fn read_at(&mut self, token: Token, revision: u64, state: &State, now: Now) {
        match self.pending.remove(token) {
            Some(Waiting::Read { reply, .. }) => self.read_of(reply, revision),
            Some(Waiting::Answer(unlogged)) => {
                self.pending.answer_all(unlogged.replies, &unlogged.answer)
            }
            Some(Waiting::NoStream(refused)) => self.refuse_stream(refused.0, refused.1),
            Some(Waiting::Lease(round)) => self.lease_confirmed(round, state, now),
            Some(other) => self.pending.insert(token, other),
            None => {}
        }
    }

    /// Answers a caller at the end of the term, when the outcome of its command is unknown.
    pub(super) fn answer_unknown(&mut self, waiting: Waiting, why: &Refusal) {
        match waiting {
            Waiting::Call(call) => {
                let duplicates = self.orders.done(call.caller);
                let all = call.replies.into_iter().chain(duplicates);
                self.pending.answer_all(all, &Err(Refusal::unknown()));
            }
            Waiting::Operator { reply } => {
                self.pending.answer_all([reply], &Err(Refusal::unknown()));
            }
            // A read changes nothing, so the caller may repeat it at the next leader.
            Waiting::Read { reply, .. } => self.pending.answer_all([reply], &Err(why.clone())),
            Waiting::Answer(unlogged) => {
                self.pending.answer_all(unlogged.replies, &Err(why.clone()))
            }
            Waiting::NoStream(refused) => self.refuse_stream(refused.0, why.clone()),
            Waiting::Subscribe(opening) => self.refuse_stream(opening, why.clone()),
            Waiting::Admit { .. }
            | Waiting::Statuses { .. }
            | Waiting::Due
            | Waiting::Own
            | Waiting::Preemption
            | Waiting::Lease(_)
            | Waiting::Lost(_)
            | Waiting::Left(_) => {}
        }
    }

    fn answer(
        &mut self,
        waiting: Waiting,
        done: AppliedCommand,
        openings: &mut Vec<(PendingSubscription, Verdict)>,
        state: &State,
        now: Now,
    ) {
        let AppliedCommand {
            revision,
            command,
            mut result,
            ..
        } = done;
        if let Ok(outcome) = &mut result {
            self.agents
                .annotate_kills(&command, &mut outcome.verdict, state);
        }
        match waiting {
            Waiting::Call(call) => self.answer_call(*call, result, state, now),
            Waiting::Operator { reply } => {
                let answer = match result {
                    Ok(outcome) => Ok(Reply::Applied {
                        revision: outcome.revision,
                        verdict: outcome.verdict,
                    }),
                    Err(rejection) => Err(Refusal::from(rejection)),
                };
                self.pending.answer_all([reply], &answer);
            }
            Waiting::Admit { link } => match result {
                Ok(outcome) => {
                    if let Verdict::Admitted { agent, discard } = outcome.verdict {
                        self.welcome(link, agent, &discard, state, now);
                    }
                }
                Err(rejection) => self.agents.reject_link(link, &Refusal::from(rejection)),
            },
            Waiting::Subscribe(opening) => {
                self.frameworks.end_subscription(opening.framework);
                match result {
                    Ok(outcome) => openings.push((opening, outcome.verdict)),
                    Err(rejection) => self.refuse_stream(opening, Refusal::from(rejection)),
                }
            }
            Waiting::Statuses { count, .. } => match result {
                Ok(_) => self.counters.statuses = self.counters.statuses.saturating_add(count),
                Err(rejection) => {
                    tracing::warn!(%rejection, revision, "an agent's statuses were rejected");
                }
            },
            Waiting::Read { reply, .. } => self.read_of(reply, revision),
            Waiting::Answer(unlogged) => {
                self.pending.answer_all(unlogged.replies, &unlogged.answer)
            }
            Waiting::NoStream(refused) => self.refuse_stream(refused.0, refused.1),
            Waiting::Due | Waiting::Own | Waiting::Preemption => {}
            Waiting::Lease(round) => self.lease_confirmed(round, state, now),
            Waiting::Lost(agent) => self.losses.settled_agent(agent),
            Waiting::Left(framework) => self.losses.settled_framework(framework),
        }
    }

    fn read_of(&mut self, reply: ReplyTo, revision: u64) {
        self.pending
            .answer_all([reply], &Ok(Reply::ReadAt { revision }));
    }

    fn answer_call(
        &mut self,
        call: Call,
        result: Result<mete_state::Outcome, Rejection>,
        state: &State,
        now: Now,
    ) {
        let Call {
            caller,
            replies,
            kind,
        } = call;
        if let CallKind::Growth(placeholders) = &kind {
            self.offers.settle_growth(placeholders);
        }
        let duplicates = self.orders.done(caller);
        let replies: Vec<ReplyTo> = replies.into_iter().chain(duplicates).collect();
        let answer = match result {
            Ok(outcome) => {
                if matches!(kind, CallKind::Demand) {
                    let cx = Context::new(&self.agents, &self.frameworks, state, now);
                    self.offers.apply_claim_change(caller, cx);
                    self.offers.demand_changed(caller, &outcome.changes, state);
                }
                let verdict = self.follow_call((caller, kind), outcome.verdict, state, now);
                Ok(Reply::Applied {
                    revision: outcome.revision,
                    verdict,
                })
            }
            Err(rejection) => {
                if let CallKind::Accept(accept) = kind {
                    // The command was rejected, so all the offered resources are free again.
                    self.offers
                        .settle(caller, *accept, Vec::new(), state, now, &mut self.counters);
                } else if let CallKind::Demand = kind {
                    self.offers.take_claim_change(caller);
                }
                self.counters.calls_refused = self.counters.calls_refused.saturating_add(1);
                Err(Refusal::from(rejection))
            }
        };
        self.pending.answer_all(replies, &answer);
    }

    /// Updates offers and declines after a call has applied, and returns the caller's verdict.
    fn follow_call(
        &mut self,
        (caller, kind): (Caller, CallKind),
        verdict: Verdict,
        state: &State,
        now: Now,
    ) -> Verdict {
        match (kind, verdict) {
            (CallKind::Accept(accept), Verdict::Launched(verdicts)) => Verdict::Launched(
                self.offers
                    .settle(caller, *accept, verdicts, state, now, &mut self.counters),
            ),
            (CallKind::Revive { roles }, verdict) => {
                self.offers.revived(caller, &roles);
                verdict
            }
            (CallKind::Acknowledge { items }, verdict) => {
                self.counters.acknowledged = self.counters.acknowledged.saturating_add(items);
                verdict
            }
            (
                CallKind::Other | CallKind::Demand | CallKind::Accept(_) | CallKind::Growth(_),
                verdict,
            ) => verdict,
        }
    }

    /// Updates connections and outstanding offers after a command has applied.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other commands reach the offers through the objects that they change"
    )]
    fn follow(&mut self, command: &Command, state: &State, now: Now) {
        match command {
            Command::AdmitAgent(admit) => {
                if let Some(agent) = state.agent_of_key(admit.node_key) {
                    self.agents.clear_unreachable(agent.id);
                    self.agent_changed(agent.id, state, now);
                }
            }
            Command::SetAgentCondition { agent, condition } => match condition {
                AgentCondition::Ready => {}
                AgentCondition::Unreachable => {
                    tracing::warn!(%agent, "agent unreachable");
                    self.agents.marked_unreachable(*agent, now);
                    self.agent_changed(*agent, state, now);
                    self.readmit(*agent, state, now);
                }
                AgentCondition::Gone => {
                    self.agents.clear_unreachable(*agent);
                    self.agent_changed(*agent, state, now);
                }
            },
            Command::DrainAgent { agent, .. } | Command::EndDrain { agent, .. } => {
                self.agent_changed(*agent, state, now);
            }
            Command::RemoveAgent { agent, .. } => {
                self.agents.removed(*agent);
                self.offers.forget_declines_on(*agent);
                self.offers
                    .agent_disconnected(*agent, &self.frameworks, now);
            }
            Command::DeactivateAgent { agent, .. } => {
                self.agents.confirm_deactivation(*agent, state);
                self.agent_changed(*agent, state, now);
            }
            Command::ReactivateAgent { agent, .. } => self.agents.reactivated(*agent),
            Command::Subscribe(subscribe) => {
                let framework = state.framework_of_name(&subscribe.principal, &subscribe.name);
                if let Some(framework) = framework {
                    self.settings_changed(framework.id, state, now);
                    self.offers
                        .lift_declines(framework.id, &subscribe.settings.suppressed);
                }
            }
            // Suppressing a role drops its declines, so none is left however it is revived.
            Command::UpdateFramework { caller, settings } => {
                self.settings_changed(caller.framework, state, now);
                self.offers
                    .lift_declines(caller.framework, &settings.suppressed);
            }
            Command::Suppress {
                caller,
                roles,
                suppressed,
            } => {
                self.settings_changed(caller.framework, state, now);
                if *suppressed {
                    self.offers.revived(*caller, roles);
                }
            }
            Command::SuppressByOperator {
                framework,
                suppress,
                revive,
                ..
            } => {
                self.settings_changed(*framework, state, now);
                self.offers.lift_declines(*framework, suppress);
                self.offers.lift_declines(*framework, revive);
            }
            Command::Teardown { caller } => self.framework_removed(caller.framework, state, now),
            Command::RemoveFramework { framework, .. } => {
                self.framework_removed(*framework, state, now)
            }
            Command::ExpireFramework { framework, .. } if state.framework(*framework).is_none() => {
                self.framework_removed(*framework, state, now);
            }
            _ => {}
        }
    }

    fn agent_changed(&mut self, agent: AgentId, state: &State, now: Now) {
        let cx = Context::new(&self.agents, &self.frameworks, state, now);
        self.offers.agent_changed(agent, cx);
    }

    fn settings_changed(&mut self, framework: FrameworkId, state: &State, now: Now) {
        let cx = Context::new(&self.agents, &self.frameworks, state, now);
        self.offers.settings_changed(framework, cx);
    }
}

//! Handles the results of Raft: applied commands, refused proposals and confirmed reads.
//!
//! It answers the waiting callers, sends the effects to agents and frameworks, and rescinds offers
//! that a command has invalidated.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::TicketId;
use mete_model::{AgentId, ClaimId, Code, FrameworkId, OfferId, Resources, RolePath, Shape};
use mete_proto::convert::write_offer_id;
use mete_proto::framework::v1::Rescinded;
use mete_state::{AgentCondition, Caller, Change, Command, Rejection, State, Verdict};

use crate::event::{LinkId, Monotonic, ReplyTo};
use crate::leader::agents::lease::LeaseRound;
use crate::leader::dispatch::Dispatched;
use crate::leader::frameworks::PendingSubscription;
use crate::leader::offers::book::RescindReason;
use crate::leader::offers::declines::CallPosition;
use crate::leader::offers::launches::PendingLaunch;
use crate::leader::offers::view;
use crate::leader::{LeaderTerm, Now, Token};
use crate::machine::AppliedCommand;
use crate::request::{FrameworkAction, Refusal, Refuse, Reply};

/// What waits for the result of a command or a read.
#[derive(Debug)]
pub(crate) enum Waiting {
    /// A framework's call.
    Call(Box<Call>),
    /// An operator's call.
    Operator { reply: ReplyTo },
    /// A linearizable read, by a framework if `caller` is set.
    Read {
        caller: Option<Caller>,
        reply: ReplyTo,
    },
    /// An answer that needed no command. It is sent once a quorum confirms this leader.
    Answer(Box<UnloggedAnswer>),
    /// A refused subscription, held in the same way.
    NoStream(Box<(PendingSubscription, Refusal)>),
    /// An agent's registration.
    Admit { link: LinkId },
    /// A lease confirmation round.
    Lease(LeaseRound),
    /// A framework that subscribes.
    Subscribe(PendingSubscription),
    /// An agent's statuses.
    Statuses { link: LinkId, count: u64 },
    /// A time-driven command.
    Due,
    /// A command on the master's own initiative.
    Own,
    /// A command that opens or cancels a ticket.
    Preemption,
    /// The command that marks an agent unreachable.
    Lost(AgentId),
    /// The command that marks a framework disconnected, or connected again.
    Left(FrameworkId),
}

/// An answer computed from the state without logging a command.
#[derive(Debug)]
pub(crate) struct UnloggedAnswer {
    /// Set if the caller is a framework.
    pub(crate) caller: Option<Caller>,
    pub(crate) replies: Vec<ReplyTo>,
    pub(crate) answer: Result<Reply, Refusal>,
}

/// A framework's call in flight.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) caller: Caller,
    pub(crate) replies: Vec<ReplyTo>,
    pub(crate) kind: CallKind,
}

/// What a call requires besides its answer once it has applied.
#[derive(Debug)]
pub(crate) enum CallKind {
    Accept(Box<PendingLaunch>),
    /// A resize that grows a run. These book entries hold the additional resources.
    Growth(Vec<mete_model::OfferId>),
    /// Claims were declared or withdrawn.
    Demand,
    /// These roles were revived; empty = all.
    Revive {
        roles: Vec<RolePath>,
    },
    Acknowledge {
        items: u64,
    },
    Other,
}

impl CallKind {
    pub(crate) fn of(action: &FrameworkAction) -> Self {
        match action {
            FrameworkAction::UpdateDemand { .. } => Self::Demand,
            FrameworkAction::Suppress {
                roles,
                suppressed: false,
            } => Self::Revive {
                roles: roles.clone(),
            },
            FrameworkAction::Acknowledge { items } => Self::Acknowledge {
                items: u64::try_from(items.len()).unwrap_or(u64::MAX),
            },
            FrameworkAction::Suppress { .. }
            | FrameworkAction::UpdateFramework { .. }
            | FrameworkAction::Kill { .. }
            | FrameworkAction::Resize { .. }
            | FrameworkAction::RecordTimeLimit { .. }
            | FrameworkAction::AnswerReclaim { .. }
            | FrameworkAction::WriteStore { .. }
            | FrameworkAction::Teardown
            | FrameworkAction::Accept(_)
            | FrameworkAction::Grant(_)
            | FrameworkAction::Decline { .. }
            | FrameworkAction::Read => Self::Other,
        }
    }
}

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
                }
                // A framework's key-value store has no influence on its offers.
                let is_own_record = matches!(done.command, Command::WriteStore { .. });
                for change in &outcome.changes {
                    if !is_own_record {
                        self.stale.changed(change);
                    }
                    if let Change::Claim(framework, claim) = change {
                        claims.insert((*framework, claim.clone()));
                    } else if let Change::Ticket(ticket) = change {
                        self.reclaim.wake(*ticket);
                        tickets.insert(*ticket);
                    }
                }
                if let Command::Disconnect { framework, .. } = &done.command {
                    left.insert(*framework);
                }
                self.follow(&done.command, state, now);
            }
            if let Some(waiting) = token.and_then(|token| self.waiting.remove(&token)) {
                self.answer(waiting, *done, &mut openings, state, now);
            }
        }
        for (framework, claim) in &claims {
            self.rescind_surplus(*framework, claim, state, now);
        }
        let kept = tickets.iter().filter_map(|ticket| state.ticket(*ticket));
        let kept = kept.flat_map(|ticket| &ticket.places);
        let kept: BTreeSet<AgentId> = kept.map(|place| place.agent).collect();
        for agent in kept {
            self.agent_changed(agent, state, now);
        }
        self.send_to_agents(dispatched.agents);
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
        let Some(waiting) = self.waiting.remove(&token) else {
            return;
        };
        match waiting {
            Waiting::Call(call) => {
                if let CallKind::Growth(held) = &call.kind {
                    held.iter().for_each(|offer| self.book.reopen(*offer));
                } else if let CallKind::Accept(accept) = &call.kind {
                    for offer in &accept.offers {
                        self.book.reopen(*offer);
                    }
                }
                let again = self.orders.done(call.caller);
                if refusal.code().is_retryable() {
                    self.orders.await_retry(call.caller);
                }
                self.refuse_all(call.replies.into_iter().chain(again).collect(), refusal);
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
            Waiting::Admit { link } => self.admission_refused(link, refusal),
            Waiting::Subscribe(opening) => {
                self.streams.arrived(opening.framework);
                self.refuse_stream(opening, refusal.clone());
            }
            // The agent keeps them, and sends them again on a new stream.
            Waiting::Statuses { link, .. } => self.admission_refused(link, refusal),
            Waiting::Due => self.due_in_flight = self.due_in_flight.saturating_sub(1),
            Waiting::Own => self.own_in_flight = self.own_in_flight.saturating_sub(1),
            Waiting::Preemption => self.reclaim.arrived(),
            Waiting::Lease(_) => self.lease_round_failed(now),
            // The next scan finds these losses again.
            Waiting::Lost(agent) => self.losses.refused_agent(agent, now),
            Waiting::Left(framework) => self.losses.refused_framework(framework, now),
        }
    }

    /// Handles a confirmed read: a quorum has confirmed this leader, and the state is current.
    pub fn read_at(&mut self, token: Token, revision: u64, state: &State, now: Now) {
        match self.waiting.remove(&token) {
            Some(Waiting::Read { reply, .. }) => self.read_of(reply, revision),
            Some(Waiting::Answer(unlogged)) => self.answer_all(unlogged.replies, &unlogged.answer),
            Some(Waiting::NoStream(refused)) => self.refuse_stream(refused.0, refused.1),
            Some(Waiting::Lease(poll)) => self.assured(poll, state, now),
            Some(other) => drop(self.waiting.insert(token, other)),
            None => {}
        }
    }

    /// Answers a caller at the end of the term, when the outcome of its command is unknown.
    pub(crate) fn answer_unknown(&mut self, waiting: Waiting, why: &Refusal) {
        match waiting {
            Waiting::Call(call) => {
                let again = self.orders.done(call.caller);
                let all = call.replies.into_iter().chain(again);
                self.answer_all(all, &Err(Refusal::unknown()));
            }
            Waiting::Operator { reply } => {
                self.answer_all([reply], &Err(Refusal::unknown()));
            }
            // A read changes nothing, so the caller may repeat it at the next leader.
            Waiting::Read { reply, .. } => self.answer_all([reply], &Err(why.clone())),
            Waiting::Answer(unlogged) => self.answer_all(unlogged.replies, &Err(why.clone())),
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
            self.annotate_kills(&command, &mut outcome.verdict, state);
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
                self.answer_all([reply], &answer);
            }
            Waiting::Admit { link } => match result {
                Ok(outcome) => {
                    if let Verdict::Admitted { agent, discard } = outcome.verdict {
                        self.welcome(link, agent, &discard, state, now);
                    }
                }
                Err(rejection) => self.admission_refused(link, &Refusal::from(rejection)),
            },
            Waiting::Subscribe(opening) => {
                self.streams.arrived(opening.framework);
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
            Waiting::Answer(unlogged) => self.answer_all(unlogged.replies, &unlogged.answer),
            Waiting::NoStream(refused) => self.refuse_stream(refused.0, refused.1),
            Waiting::Due => self.due_in_flight = self.due_in_flight.saturating_sub(1),
            Waiting::Own => self.own_in_flight = self.own_in_flight.saturating_sub(1),
            Waiting::Preemption => self.reclaim.arrived(),
            Waiting::Lease(poll) => self.assured(poll, state, now),
            Waiting::Lost(agent) => self.losses.settled_agent(agent),
            Waiting::Left(framework) => self.losses.settled_framework(framework),
        }
    }

    fn read_of(&mut self, reply: ReplyTo, revision: u64) {
        self.answer_all([reply], &Ok(Reply::ReadAt { revision }));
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
        if let CallKind::Growth(held) = &kind {
            // The resources are granted or free by now.
            held.iter().for_each(|offer| self.book.reopen(*offer));
            self.grants.invalidate_quota();
        }
        let again = self.orders.done(caller);
        let replies: Vec<ReplyTo> = replies.into_iter().chain(again).collect();
        let answer = match result {
            Ok(outcome) => {
                if matches!(kind, CallKind::Demand) {
                    self.demand_changed(caller, &outcome.changes, state);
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
                    self.settle(caller, *accept, Vec::new(), state, now);
                }
                self.counters.calls_refused = self.counters.calls_refused.saturating_add(1);
                Err(Refusal::from(rejection))
            }
        };
        self.answer_all(replies, &answer);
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
            (CallKind::Accept(accept), Verdict::Launched(verdicts)) => {
                Verdict::Launched(self.settle(caller, *accept, verdicts, state, now))
            }
            (CallKind::Revive { roles }, verdict) => {
                self.revived(caller, &roles);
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

    /// Lets new or changed claims be offered resources that were declined before.
    fn demand_changed(&mut self, caller: Caller, changes: &[Change], state: &State) {
        let mut by_role: BTreeMap<&RolePath, BTreeSet<Shape>> = BTreeMap::new();
        for change in changes {
            if let Change::Claim(framework, claim) = change
                && let Some(record) = state.claim(*framework, claim)
            {
                let shapes = by_role.entry(&record.claim.role).or_default();
                shapes.insert(record.claim.shape.clone());
            }
        }
        for (role, shapes) in by_role {
            let by = CallPosition::of(caller);
            self.declines
                .demand_changed(caller.framework, role, &shapes, by);
        }
    }

    pub(crate) fn revived(&mut self, caller: Caller, roles: &[RolePath]) {
        let by = CallPosition::of(caller);
        if roles.is_empty() {
            self.declines.revived_all(caller.framework, by);
        }
        for role in roles {
            self.declines.revived(caller.framework, role, by);
        }
        self.stale.framework(caller.framework);
    }

    /// Updates connections and outstanding offers after a command has applied.
    fn follow(&mut self, command: &Command, state: &State, now: Now) {
        match command {
            Command::AdmitAgent(admit) => {
                if let Some(agent) = state.agent_of_key(admit.node_key) {
                    self.replacements.found(agent.id);
                    self.agent_changed(agent.id, state, now);
                }
            }
            Command::SetAgentCondition { agent, condition } => match condition {
                AgentCondition::Ready => {}
                AgentCondition::Unreachable => {
                    tracing::warn!(%agent, "agent unreachable");
                    self.presence.lost(*agent);
                    self.returning.lost(*agent);
                    self.replacements.lost(*agent, now);
                    self.agent_changed(*agent, state, now);
                    self.admit_again(*agent, state, now);
                }
                AgentCondition::Gone => {
                    self.replacements.found(*agent);
                    self.agent_changed(*agent, state, now);
                }
            },
            Command::DrainAgent { agent, .. } | Command::EndDrain { agent, .. } => {
                self.agent_changed(*agent, state, now);
            }
            Command::RemoveAgent { agent, .. } => {
                self.replacements.found(*agent);
                self.agent_removed(*agent, now);
            }
            Command::DeactivateAgent { agent, .. } => self.agent_changed(*agent, state, now),
            Command::ReactivateAgent { agent, .. } => self.flapping.forget(*agent),
            Command::Subscribe(subscribe) => {
                let framework = state.framework_of_name(&subscribe.principal, &subscribe.name);
                if let Some(framework) = framework {
                    self.settings_changed(framework.id, state, now);
                }
            }
            Command::UpdateFramework { caller, .. } | Command::Suppress { caller, .. } => {
                self.settings_changed(caller.framework, state, now);
            }
            Command::SuppressByOperator {
                framework, revive, ..
            } => {
                self.settings_changed(*framework, state, now);
                for role in revive {
                    self.declines
                        .revived(*framework, role, CallPosition::default());
                }
            }
            Command::Teardown { caller } => self.framework_removed(caller.framework, now),
            Command::RemoveFramework { framework, .. } => self.framework_removed(*framework, now),
            Command::ExpireFramework { framework, .. } => {
                if state.framework(*framework).is_none() {
                    self.framework_removed(*framework, now);
                }
            }
            Command::Disconnect { .. }
            | Command::MarkReplaceable { .. }
            | Command::UpdateDemand { .. }
            | Command::Launch(_)
            | Command::LaunchTogether(_)
            | Command::Kill { .. }
            | Command::KillByOperator { .. }
            | Command::RecordStatuses { .. }
            | Command::Acknowledge { .. }
            | Command::WriteStore { .. }
            | Command::SetRole { .. }
            | Command::ChangeRoles(_)
            | Command::OpenTicket(_)
            | Command::Resize { .. }
            | Command::RecordTimeLimit { .. }
            | Command::AnswerReclaim { .. }
            | Command::EvictTicket { .. }
            | Command::ExpireTicket { .. }
            | Command::CancelTicket { .. }
            | Command::RemoveRole { .. }
            | Command::AddMaster(_)
            | Command::SetMaster(_)
            | Command::RemoveMaster { .. }
            | Command::RaiseLevel { .. }
            | Command::Tick => {}
        }
    }

    /// Rescinds an agent's offers if it is not ready, its topology has changed, or they exceed its
    /// free resources.
    fn agent_changed(&mut self, agent: AgentId, state: &State, now: Now) {
        let record = state.agent(agent);
        let epoch = record
            .filter(|record| record.condition == AgentCondition::Ready && record.takes_new_work())
            .map(|record| record.inventory.topology_epoch);
        let reclaim = &self.reclaim;
        let free = view::for_offers(state, agent, &|ticket, agent| {
            reclaim.offered(ticket, agent)
        });
        let offered = self.book.offered_of_agent(agent);
        let fits = offered.is_none_or(|offered| free.contains(offered));
        let outdated = |id: &OfferId| {
            let booked = self.book.get(*id);
            // Earmarked offers stay; the others give way.
            let is_too_much = !fits && !reclaim.is_earmarked(*id);
            booked.is_some_and(|booked| is_too_much || Some(booked.offer.topology_epoch) != epoch)
        };
        let outdated: Vec<OfferId> = self
            .book
            .open_of_agent(agent)
            .into_iter()
            .filter(outdated)
            .collect();
        self.rescind(&outdated, RescindReason::Agent, now);
    }

    /// Rescinds offers for roles that the framework has left or suppressed.
    fn settings_changed(&mut self, framework: FrameworkId, state: &State, now: Now) {
        let Some(record) = state.framework(framework) else {
            return;
        };
        let settings = &record.settings;
        self.stale.framework(framework);
        let left = self
            .book
            .open_of_framework(framework, |offer| !settings.roles.contains(&offer.role));
        self.rescind(&left, RescindReason::RoleLeft, now);
        let suppressed = self
            .book
            .open_of_framework(framework, |offer| settings.suppressed.contains(&offer.role));
        self.rescind(&suppressed, RescindReason::Suppressed, now);
        let plain = settings.plain_offers;
        let unwanted = self
            .book
            .open_of_framework(framework, |offer| offer.claim.is_none() && !plain);
        self.rescind(&unwanted, RescindReason::ClaimWithdrawn, now);
    }

    fn framework_removed(&mut self, framework: FrameworkId, now: Now) {
        let open = self.book.open_of_framework(framework, |_| true);
        self.rescind(&open, RescindReason::FrameworkAway, now);
        self.book.forget_framework(framework);
        self.grants.forget(framework);
        self.declines.forget_framework(framework);
        let waiting = self.orders.forget(framework);
        let detail = "the framework was torn down or removed";
        if !waiting.is_empty() {
            self.refuse_all(waiting, &Refusal::new(Code::TornDown, detail));
        }
    }

    /// Rescinds offers for more tasks than the claim still wants, newest first.
    fn rescind_surplus(
        &mut self,
        framework: FrameworkId,
        claim: &ClaimId,
        state: &State,
        now: Now,
    ) {
        let slots = self.book.slots_of(framework, claim);
        if slots == 0 {
            return;
        }
        let wanted = state
            .claim(framework, claim)
            .map_or(0, mete_state::ClaimRecord::remaining);
        let mut surplus = slots.saturating_sub(wanted);
        if surplus == 0 {
            return;
        }
        let mut open = self
            .book
            .open_of_framework(framework, |offer| offer.claim.as_ref() == Some(claim));
        open.sort_unstable();
        let mut taken = Vec::new();
        while let Some(id) = open.pop()
            && surplus > 0
        {
            let mut together = self.book.with_bundles(&[id]);
            // The other sets of a super-gang are rescinded with it but do not count.
            together.retain(|id| {
                self.book
                    .get(*id)
                    .is_some_and(|it| it.offer.claim.as_ref() == Some(claim))
            });
            if together.first() != Some(&id) {
                // Consider each bundle once.
                continue;
            }
            let carried = together.iter().filter_map(|id| self.book.get(*id));
            let carries = carried.fold(0_u32, |sum, booked| sum.saturating_add(booked.offer.slots));
            // An offer that is needed in part stays whole.
            if carries <= surplus || wanted == 0 {
                surplus = surplus.saturating_sub(carries);
                taken.push(id);
            }
        }
        self.rescind(&taken, RescindReason::ClaimWithdrawn, now);
    }

    /// Rescinds open offers and notifies their frameworks.
    pub(crate) fn rescind(&mut self, ids: &[OfferId], why: RescindReason, now: Now) {
        let taken = self.book.rescind(ids, why, now.at);
        let mut by_framework: BTreeMap<FrameworkId, Vec<OfferId>> = BTreeMap::new();
        for offer in taken {
            by_framework
                .entry(offer.framework)
                .or_default()
                .push(offer.id);
        }
        for (framework, offers) in by_framework {
            self.tell_rescinded(framework, &offers, why.as_str());
        }
    }

    /// Rescinds open offers without notice: the framework never saw them or has no stream.
    pub(crate) fn rescind_quietly(&mut self, ids: &[OfferId], why: RescindReason, now: Now) {
        self.book.rescind(ids, why, now.at);
    }

    pub(crate) fn expire_offers(&mut self, state: &State, now: Now) {
        let mut by_framework: BTreeMap<FrameworkId, Vec<OfferId>> = BTreeMap::new();
        for offer in self.book.expire(now.at, now.monotonic) {
            // An expiry counts as a decline for one offer lifetime. Otherwise a hung framework
            // would be offered the same resources forever while others wait.
            let key = (offer.framework, offer.role.clone(), offer.agent);
            let mut hidden = offer.resources.clone();
            // Include its earlier declines there: together they may fit a task.
            let mut before = Resources::default();
            for decline in self.declines.get(&key) {
                let mut more = decline.resources.clone();
                more.saturating_subtract(&before);
                before.add(&more);
            }
            hidden.add(&before);
            let refuse = Refuse::For(self.timing.offer_lifetime);
            let reason = "an offer expired without an answer";
            let made = now.monotonic.0.saturating_sub(self.timing.offer_lifetime.0);
            let made = (Monotonic(made), None);
            let declined_resources = self.declined_resources(state, offer.agent, hidden, made);
            self.declines
                .note(key, declined_resources, refuse, reason, now.monotonic);
            by_framework
                .entry(offer.framework)
                .or_default()
                .push(offer.id);
        }
        for (framework, offers) in by_framework {
            self.tell_rescinded(framework, &offers, "EXPIRED");
        }
    }

    fn tell_rescinded(&self, framework: FrameworkId, offers: &[OfferId], reason: &str) {
        if let Some(outbox) = self.outbox_of(framework) {
            let rescinded = Rescinded {
                offers: offers.iter().map(|id| write_offer_id(*id)).collect(),
                reason: reason.to_owned(),
            };
            outbox.put(|queue| queue.push_rescinded(rescinded));
        }
    }
}

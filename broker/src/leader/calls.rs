//! Handles the calls of frameworks and operators.
//!
//! A framework's calls are first put in numbered order. Each call is then checked against the state
//! and either proposed as a command or answered without one.

use std::collections::BTreeMap;

use mete_model::{AgentId, Code, FrameworkId, OfferId, Resources};
use mete_state::{Caller, Command, ItemVerdict, Preview, State, Verdict};

use crate::event::{Monotonic, ReplyTo};
use crate::leader::applied::{Call, CallKind, UnloggedAnswer, Waiting};
use crate::leader::frameworks::call_order::{Arrived, WINDOW};
use crate::leader::offers::accept::{self, MAX_OFFERS_PER_ACCEPT, Validated};
use crate::leader::offers::book::RescindReason;
use crate::leader::offers::declines::{CallPosition, DeclinedResources};
use crate::leader::offers::grants::LaunchCall;
use crate::leader::offers::launches::PendingLaunch;
use crate::leader::preflight::{framework_command, operator_command};
use crate::leader::{LeaderTerm, Now};
use crate::output::Output;
use crate::request::{
    Accept, AcceptLaunch, FrameworkAction, OperatorAction, Refusal, Refuse, Reply, Request,
};

/// Whether a call could be evaluated.
pub(crate) enum Handled {
    /// It was answered or proposed.
    Yes,
    /// It must wait until the calls before it have applied.
    NotYet(FrameworkAction, Vec<ReplyTo>),
}

impl LeaderTerm {
    pub(crate) fn call(&mut self, request: Request, reply: ReplyTo, state: &State, now: Now) {
        self.counters.calls = self.counters.calls.saturating_add(1);
        match request {
            Request::Framework { caller, action } => {
                self.framework_call(caller, action, reply, state, now);
            }
            Request::Operator {
                actor,
                action,
                dry_run,
            } => self.operator_call(actor, action, dry_run, reply, state, now),
            Request::ReadPoint => self.read_point(None, reply),
        }
    }

    fn framework_call(
        &mut self,
        caller: Caller,
        action: FrameworkAction,
        reply: ReplyTo,
        state: &State,
        now: Now,
    ) {
        let present = state
            .framework(caller.framework)
            .map(|record| record.incarnation);
        if caller.call == 0 || present != Some(caller.incarnation) {
            // The call is unnumbered, or its incarnation is stale and it will be refused.
            if let Handled::NotYet(_, replies) = self.judge(caller, action, vec![reply], state, now)
            {
                self.refuse_all(replies, &Refusal::unknown());
            }
            return;
        }
        self.end_order(caller.framework, caller.incarnation);
        let order = self.orders.of(caller);
        match order.arrive(caller.call, caller.answered, action, reply, now.monotonic) {
            Arrived::Now(action, reply) => {
                self.judge_in_order(caller, action, vec![reply], state, now);
                self.advance(caller.framework, state, now);
            }
            Arrived::Waits => {
                self.orders.holding.insert(caller.framework);
                self.advance(caller.framework, state, now);
            }
            Arrived::WindowFull(reply) => {
                let detail = format!(
                    "call {} is more than {WINDOW} above the last answered call ({}); wait for \
                     answers",
                    caller.call, caller.answered
                );
                self.refuse_all(vec![reply], &Refusal::new(Code::Busy, detail));
            }
            Arrived::BufferFull(reply) => {
                let detail = format!(
                    "call {} arrived out of order and the reorder buffer is full; send the \
                     missing calls first",
                    caller.call
                );
                self.refuse_all(vec![reply], &Refusal::new(Code::Busy, detail));
            }
        }
    }

    /// Handles the framework's buffered calls that are next in order.
    pub(crate) fn advance(&mut self, framework: FrameworkId, state: &State, now: Now) {
        while let Some((incarnation, call, held)) = self.orders.take_next(framework) {
            let caller = Caller {
                framework,
                incarnation,
                call,
                answered: held.answered,
            };
            if !self.judge_in_order(caller, held.action, held.replies, state, now) {
                return;
            }
        }
        let is_holding = self
            .orders
            .by_framework
            .get(&framework)
            .is_some_and(|(_, order)| order.is_holding());
        if !is_holding {
            self.orders.holding.remove(&framework);
        }
    }

    /// Handles the next call in order; false if it had to be put back.
    fn judge_in_order(
        &mut self,
        caller: Caller,
        action: FrameworkAction,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> bool {
        let Handled::NotYet(action, replies) = self.judge(caller, action, replies, state, now)
        else {
            return true;
        };
        let order = self.orders.of(caller);
        let call = (action, replies);
        order.put_back(caller.call, caller.answered, call, now.monotonic);
        self.orders.holding.insert(caller.framework);
        false
    }

    fn judge(
        &mut self,
        caller: Caller,
        action: FrameworkAction,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        match action {
            FrameworkAction::Accept(accept) => self.accept(caller, accept, replies, state, now),
            FrameworkAction::Grant(grant) => self.grant(caller, grant, replies, state, now),
            FrameworkAction::Decline {
                offers,
                reason,
                refuse,
            } => {
                let answer = fence_of(state, caller).map(|_| {
                    let verdicts = self.decline(caller, &offers, (refuse, &reason), state, now);
                    Reply::Offers { verdicts }
                });
                match answer {
                    // A decline touches only this leader's offers, so it needs no confirmation.
                    Ok(_) => self.answer_all(replies, &answer),
                    Err(refusal) => self.refuse_confirmed(Some(caller), replies, refusal),
                }
                Handled::Yes
            }
            FrameworkAction::Read => {
                match fence_of(state, caller) {
                    Ok(_) => {
                        for reply in replies {
                            self.read_point(Some(caller), reply);
                        }
                    }
                    Err(refusal) => self.refuse_confirmed(Some(caller), replies, refusal),
                }
                Handled::Yes
            }
            FrameworkAction::UpdateDemand { .. }
            | FrameworkAction::Suppress { .. }
            | FrameworkAction::UpdateFramework { .. }
            | FrameworkAction::Kill { .. }
            | FrameworkAction::Resize { .. }
            | FrameworkAction::RecordTimeLimit { .. }
            | FrameworkAction::AnswerReclaim { .. }
            | FrameworkAction::Acknowledge { .. }
            | FrameworkAction::WriteStore { .. }
            | FrameworkAction::Teardown => self.plain(caller, action, replies, state, now),
        }
    }

    /// Handles a call that maps to one command.
    fn plain(
        &mut self,
        caller: Caller,
        action: FrameworkAction,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        let kind = CallKind::of(&action);
        let is_busy = caller.call != 0 && self.orders.has_in_flight(caller);
        let kept = is_busy.then(|| action.clone());
        let Some(command) = framework_command(caller, action) else {
            return Handled::Yes;
        };
        let (command, mut checked) = self.check(state, command, now);
        if is_remembered(&command) && matches!(checked, Ok(Preview::Change | Preview::NoChange(_)))
        {
            checked = self.orders.check_not_overtaken(caller, state).and(checked);
        }
        match checked {
            // An earlier call that has not applied yet may supply what this one lacks.
            Err(refusal) => match kept {
                Some(action) => return Handled::NotYet(action, replies),
                None => self.refuse_confirmed(Some(caller), replies, refusal),
            },
            Ok(Preview::Repeat { revision, verdict }) => {
                self.answer_confirmed(
                    Some(caller),
                    replies,
                    Ok(Reply::Applied { revision, verdict }),
                );
            }
            // A numbered call is logged even if it changes nothing. A late duplicate must find this
            // verdict instead of taking effect on a later state.
            Ok(Preview::NoChange(verdict)) if !is_busy && !is_remembered(&command) => {
                let revision = state.revision();
                self.nothing_changed(caller, &kind);
                self.answer_confirmed(
                    Some(caller),
                    replies,
                    Ok(Reply::Applied { revision, verdict }),
                );
            }
            Ok(Preview::NoChange(_) | Preview::Change) => {
                match self.hold_growth(&command, state, now) {
                    Ok(held) => self.send_call(
                        caller,
                        command,
                        replies,
                        held.map_or(kind, CallKind::Growth),
                        now,
                    ),
                    Err(refusal) => self.refuse_confirmed(Some(caller), replies, refusal),
                }
            }
        }
        Handled::Yes
    }

    /// A revive that finds nothing suppressed still lifts declines.
    fn nothing_changed(&mut self, caller: Caller, kind: &CallKind) {
        if let CallKind::Revive { roles } = kind {
            self.revived(caller, roles);
        }
    }

    fn send_call(
        &mut self,
        caller: Caller,
        command: Command,
        replies: Vec<ReplyTo>,
        kind: CallKind,
        now: Now,
    ) {
        if caller.call != 0 {
            self.orders.of(caller).sent(caller.call);
        }
        let waiting = Waiting::Call(Box::new(Call {
            caller,
            replies,
            kind,
        }));
        self.log(command, now, waiting);
    }

    fn accept(
        &mut self,
        caller: Caller,
        mut accept: Accept,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        let Some(replies) = self.filter_repeat(caller, &accept.launches, replies, state) else {
            return Handled::Yes;
        };
        if accept.offers.is_empty() || accept.offers.len() > MAX_OFFERS_PER_ACCEPT {
            let fault = format!(
                "an accept must name 1 to {MAX_OFFERS_PER_ACCEPT} offers, not {}",
                accept.offers.len()
            );
            self.refuse_all(replies, &Refusal::field("offers", fault));
            return Handled::Yes;
        }
        // Naming one offer of a bundle accepts the whole bundle.
        accept.offers = self.book.with_bundles(&accept.offers);
        let presence = &self.presence;
        let is_connected = |agent| presence.link(agent).is_some();
        let judged = accept::judge(&self.book, caller.framework, &accept, &is_connected);
        self.launch_judged(
            caller,
            (LaunchCall::Offers(accept), judged),
            replies,
            state,
            now,
        )
    }

    /// Answers a repeated launch call, or one from a stale incarnation. Returns the replies if the
    /// call is new.
    pub(crate) fn filter_repeat(
        &mut self,
        caller: Caller,
        launches: &[AcceptLaunch],
        replies: Vec<ReplyTo>,
        state: &State,
    ) -> Option<Vec<ReplyTo>> {
        let (revision, verdict) = match fence_of(state, caller) {
            Ok(None) => return Some(replies),
            Err(refusal) => {
                self.refuse_confirmed(Some(caller), replies, refusal);
                return None;
            }
            Ok(Some((revision, Verdict::Launched(first)))) => {
                let grant_of = |run: &mete_model::RunId| {
                    state
                        .run(caller.framework, run)
                        .or_else(|| state.past_run(caller.framework, run))
                        .map(|run| run.grant)
                };
                let verdict = Verdict::Launched(accept::recall(launches, first, &grant_of));
                (revision, verdict)
            }
            Ok(Some(first)) => first,
        };
        let reply = Reply::Applied { revision, verdict };
        self.answer_confirmed(Some(caller), replies, Ok(reply));
        None
    }

    pub(crate) fn launch_judged(
        &mut self,
        caller: Caller,
        (basis, judged): (LaunchCall, Validated),
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        match judged {
            Validated::Refused(verdicts) => {
                self.count_launches(caller.framework, basis.is_direct(), &verdicts, state);
                let reply = Reply::Applied {
                    revision: state.revision(),
                    verdict: Verdict::Launched(verdicts),
                };
                self.answer_confirmed(Some(caller), replies, Ok(reply));
                Handled::Yes
            }
            Validated::Passed(passed) => self.launch(caller, (basis, passed), replies, state, now),
        }
    }

    fn launch(
        &mut self,
        caller: Caller,
        (basis, mut passed): (LaunchCall, accept::ValidLaunches),
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        let asked = passed.asked();
        let command = passed.command(caller, basis.each_alone());
        let mut on_the_way = PendingLaunch::new(&basis, passed, asked);
        let Some(command) = command else {
            // Nothing to launch: the offers are declined.
            let verdicts = self.settle(caller, on_the_way, Vec::new(), state, now);
            let reply = Reply::Applied {
                revision: state.revision(),
                verdict: Verdict::Launched(verdicts),
            };
            self.answer_confirmed(Some(caller), replies, Ok(reply));
            return Handled::Yes;
        };
        let is_busy = caller.call != 0 && self.orders.has_in_flight(caller);
        let (command, mut checked) = self.check(state, command, now);
        if is_busy || matches!(checked, Ok(Preview::Change)) {
            checked = self.orders.check_not_overtaken(caller, state).and(checked);
        }
        match checked {
            Err(_) if is_busy => return Handled::NotYet(basis.into_action(), replies),
            Err(refusal) => self.refuse_confirmed(Some(caller), replies, refusal),
            Ok(Preview::NoChange(Verdict::Launched(verdicts))) if !is_busy => {
                // The state refuses every launch: log nothing and release the offers.
                let verdicts = self.settle(caller, on_the_way, verdicts, state, now);
                let reply = Reply::Applied {
                    revision: state.revision(),
                    verdict: Verdict::Launched(verdicts),
                };
                self.answer_confirmed(Some(caller), replies, Ok(reply));
            }
            Ok(Preview::NoChange(_) | Preview::Change | Preview::Repeat { .. }) => {
                match &basis {
                    LaunchCall::Offers(accept) => {
                        for offer in &accept.offers {
                            self.book.accept(*offer);
                        }
                    }
                    LaunchCall::Grant(grant) => {
                        let refused = &on_the_way.refused;
                        on_the_way.offers = self.hold(caller, grant, refused, state, now);
                    }
                }
                let kind = CallKind::Accept(Box::new(on_the_way));
                self.send_call(caller, command, replies, kind, now);
            }
        }
        Handled::Yes
    }

    /// Declines offers and records the decline.
    fn decline(
        &mut self,
        caller: Caller,
        offers: &[OfferId],
        (refuse, reason): (Refuse, &str),
        state: &State,
        now: Now,
    ) -> Vec<ItemVerdict> {
        let mut declined_resources: BTreeMap<crate::leader::offers::declines::Key, Resources> =
            BTreeMap::new();
        let made = (self.book.last_made(offers), Some(CallPosition::of(caller)));
        let mut verdicts = Vec::with_capacity(offers.len());
        // Declining one offer of a bundle declines the whole bundle.
        let bundled = self.book.with_bundles(offers);
        let bundled = bundled.into_iter().filter(|id| !offers.contains(id));
        let bundled: Vec<OfferId> = bundled.collect();
        for id in offers.iter().chain(&bundled) {
            let is_ours = self
                .book
                .get(*id)
                .is_some_and(|booked| booked.offer.framework == caller.framework);
            let declined = if is_ours {
                self.book.decline(*id, reason, now.at)
            } else {
                None
            };
            let (code, detail) = match declined {
                Some(offer) => {
                    let key = (offer.framework, offer.role, offer.agent);
                    declined_resources
                        .entry(key)
                        .or_default()
                        .add(&offer.resources);
                    (Code::Ok, String::new())
                }
                None => self.why_not_declined(caller, *id),
            };
            verdicts.push(ItemVerdict { code, detail });
        }
        verdicts.truncate(offers.len());
        for (key, resources) in declined_resources {
            let declined_resources = self.declined_resources(state, key.2, resources, made);
            self.declines
                .note(key, declined_resources, refuse, reason, now.monotonic);
        }
        verdicts
    }

    /// Describes declined resources, together with everything now free on their agent.
    pub(crate) fn declined_resources(
        &self,
        state: &State,
        agent: AgentId,
        resources: Resources,
        (made, place): (Monotonic, Option<CallPosition>),
    ) -> DeclinedResources {
        let mut free = state.free(agent).cloned().unwrap_or_default();
        if let Some(offered) = self.book.offered_of_agent(agent) {
            free.saturating_subtract(offered);
        }
        DeclinedResources {
            resources,
            free,
            made,
            place,
        }
    }

    fn why_not_declined(&self, caller: Caller, id: OfferId) -> (Code, String) {
        use crate::leader::offers::book::OfferOutcome;
        let ended = self.book.ended(id);
        let declined_before = ended.is_some_and(|ended| {
            ended.offer.framework == caller.framework
                && matches!(ended.how, OfferOutcome::Declined(_))
        });
        if declined_before {
            return (Code::Ok, String::new());
        }
        match self.book.get(id) {
            Some(booked) if booked.offer.framework == caller.framework => (
                Code::OfferRescinded,
                format!("offer {id} is already used by an earlier accept"),
            ),
            Some(_) => (
                Code::NotFound,
                format!("offer {id} was made to another framework"),
            ),
            // A disconnected agent makes no difference to a decline.
            None => accept::why_gone(&self.book, id, caller.framework, &|_| true),
        }
    }

    fn operator_call(
        &mut self,
        actor: String,
        action: OperatorAction,
        dry_run: bool,
        reply: ReplyTo,
        state: &State,
        now: Now,
    ) {
        if let OperatorAction::RescindOffers { offers } = &action {
            let verdicts = self.rescind_by_operator(offers, dry_run, now);
            self.answer_confirmed(None, vec![reply], Ok(Reply::Offers { verdicts }));
            return;
        }
        let command = match operator_command(state, actor, action) {
            Ok(Some(command)) => command,
            Ok(None) => {
                let detail = "internal error: the leader has no command for this call";
                let refusal = Refusal::new(mete_model::Code::Internal, detail);
                return self.refuse_all(vec![reply], &refusal);
            }
            Err(refusal) => return self.refuse_confirmed(None, vec![reply], refusal),
        };
        let revision = state.revision();
        let (command, checked) = self.check(state, command, now);
        match checked {
            Err(refusal) => self.refuse_confirmed(None, vec![reply], refusal),
            Ok(Preview::NoChange(verdict) | Preview::Repeat { verdict, .. }) => {
                self.answer_confirmed(None, vec![reply], Ok(Reply::Applied { revision, verdict }));
            }
            Ok(Preview::Change) if dry_run => {
                let verdict = Verdict::Done;
                self.answer_confirmed(None, vec![reply], Ok(Reply::Applied { revision, verdict }));
            }
            Ok(Preview::Change) => {
                self.log(command, now, Waiting::Operator { reply });
            }
        }
    }

    fn rescind_by_operator(
        &mut self,
        offers: &[OfferId],
        dry_run: bool,
        now: Now,
    ) -> Vec<ItemVerdict> {
        let verdicts = offers
            .iter()
            .map(|id| match self.book.get(*id) {
                Some(booked) if booked.accepted => ItemVerdict {
                    code: Code::OfferRescinded,
                    detail: format!("offer {id} is already accepted and cannot be rescinded"),
                },
                Some(_) => ItemVerdict {
                    code: Code::Ok,
                    detail: String::new(),
                },
                None => ItemVerdict {
                    code: Code::NotFound,
                    detail: format!("offer {id} is not outstanding"),
                },
            })
            .collect();
        if !dry_run {
            self.rescind(offers, RescindReason::Operator, now);
        }
        verdicts
    }

    fn read_point(&mut self, caller: Option<Caller>, reply: ReplyTo) {
        let token = self.next_token();
        self.waiting.insert(token, Waiting::Read { caller, reply });
        self.work.reads.push(token);
    }

    /// Refuses buffered calls whose predecessors did not arrive in time.
    pub(crate) fn refuse_gaps(&mut self, state: &State, now: Now) {
        let holding: Vec<FrameworkId> = self.orders.holding.iter().copied().collect();
        for framework in holding {
            self.advance(framework, state, now);
            let Some((_, order)) = self.orders.by_framework.get_mut(&framework) else {
                self.orders.holding.remove(&framework);
                continue;
            };
            let missing = order.next();
            for (call, held) in order.take_overdue(now.monotonic) {
                let detail = format!(
                    "call {call} was not applied because call {missing} has not arrived; send \
                     both again"
                );
                self.refuse_all(held.replies, &Refusal::new(Code::CallGap, detail));
            }
        }
    }

    /// Refuses the buffered calls of an incarnation older than `present`.
    pub(crate) fn end_order(&mut self, framework: FrameworkId, present: u64) {
        let is_older = self
            .orders
            .by_framework
            .get(&framework)
            .is_some_and(|(incarnation, _)| *incarnation < present);
        if is_older && let Some((_, order)) = self.orders.by_framework.remove(&framework) {
            let detail = format!("superseded by incarnation {present}; stop this process");
            let refusal = Refusal::new(Code::StaleIncarnation, detail);
            self.refuse_all(order.into_replies().collect(), &refusal);
        }
    }

    pub(crate) fn end_orders(&mut self) {
        for (_, (_, order)) in std::mem::take(&mut self.orders.by_framework) {
            self.refuse_all(order.into_replies().collect(), &Refusal::unknown());
        }
    }

    /// Sends an answer that needed no command, once a quorum has confirmed this leader. A deposed
    /// leader has a stale state, so its refusal or its "already done" could be wrong.
    pub(crate) fn answer_confirmed(
        &mut self,
        caller: Option<Caller>,
        replies: Vec<ReplyTo>,
        answer: Result<Reply, Refusal>,
    ) {
        // A retryable refusal is harmless even from a deposed leader.
        if matches!(&answer, Err(refusal) if refusal.code().is_retryable()) {
            self.keep_place(caller);
            return self.answer_all(replies, &answer);
        }
        let token = self.next_token();
        let unlogged = Box::new(UnloggedAnswer {
            caller,
            replies,
            answer,
        });
        self.waiting.insert(token, Waiting::Answer(unlogged));
        self.work.reads.push(token);
    }

    pub(crate) fn refuse_confirmed(
        &mut self,
        caller: Option<Caller>,
        replies: Vec<ReplyTo>,
        refusal: Refusal,
    ) {
        self.counters.calls_refused = self.counters.calls_refused.saturating_add(1);
        self.answer_confirmed(caller, replies, Err(refusal));
    }

    /// Refuses a call whose answer could not be confirmed.
    pub(crate) fn refuse_unlogged(
        &mut self,
        caller: Option<Caller>,
        replies: Vec<ReplyTo>,
        refusal: &Refusal,
    ) {
        if refusal.code().is_retryable() {
            self.keep_place(caller);
        }
        self.refuse_all(replies, refusal);
    }

    /// Keeps the call's place in its framework's order until it is retried.
    fn keep_place(&mut self, caller: Option<Caller>) {
        if let Some(caller) = caller {
            self.orders.await_retry(caller);
        }
    }

    pub(crate) fn answer_all(
        &mut self,
        replies: impl IntoIterator<Item = ReplyTo>,
        answer: &Result<Reply, Refusal>,
    ) {
        for to in replies {
            let answer = answer.clone();
            self.outputs.push(Output::Reply { to, answer });
        }
    }

    pub(crate) fn refuse_all(&mut self, replies: Vec<ReplyTo>, refusal: &Refusal) {
        self.counters.calls_refused = self.counters.calls_refused.saturating_add(1);
        self.answer_all(replies, &Err(refusal.clone()));
    }
}

/// Checks the caller's incarnation, and returns the first answer if the call is a repeat.
fn fence_of(state: &State, caller: Caller) -> Result<Option<(u64, Verdict)>, Refusal> {
    state.answered(&caller).map_err(Refusal::from)
}

/// Whether the state keeps this call's verdict until the framework confirms receipt.
fn is_remembered(command: &Command) -> bool {
    let is_numbered = command.caller().is_some_and(|caller| caller.call != 0);
    is_numbered && !matches!(command, Command::Acknowledge { .. })
}

//! Handles the calls of frameworks and operators.
//!
//! A framework's calls are first put in numbered order. Each call is then checked against the state
//! and either proposed as a command or answered without one.

use mete_model::{Code, FrameworkId};
use mete_state::{Caller, Command, LaunchVerdict, Preview, State, Verdict};

use super::LeaderTerm;
use crate::event::ReplyTo;
use crate::leader::clock::Now;
use crate::leader::frameworks::call_order::{Arrived, WINDOW};
use crate::leader::offers::Context;
use crate::leader::offers::accept::{self, MAX_OFFERS_PER_ACCEPT, Validated};
use crate::leader::offers::grants::{LaunchCall, offers_stopped_refusal};
use crate::leader::offers::launches::PendingLaunch;
use crate::leader::offers::slots;
use crate::leader::pending::{Call, CallKind, UnloggedAnswer, Waiting};
use crate::leader::preflight::{dry_run_verdict, framework_command, operator_command};
use crate::request::{Accept, AcceptLaunch, FrameworkAction, Grant, Refusal, Reply, Request};

/// Whether a call could be evaluated.
enum Handled {
    /// It was answered or proposed.
    Yes,
    /// It must wait until the calls before it have applied.
    NotYet(FrameworkAction, Vec<ReplyTo>),
}

impl LeaderTerm {
    pub(super) fn call(&mut self, request: Request, reply: ReplyTo, state: &State, now: Now) {
        self.counters.calls = self.counters.calls.saturating_add(1);
        match request {
            Request::Framework { caller, action } => {
                self.framework_call(caller, action, reply, state, now);
            }
            Request::Operator { command, dry_run } => {
                self.operator_call(*command, dry_run, reply, state, now);
            }
            Request::RescindOffers { offers, dry_run } => {
                let verdicts =
                    self.offers
                        .rescind_by_operator(&offers, dry_run, &self.frameworks, now);
                self.answer_confirmed(None, vec![reply], Ok(Reply::Offers { verdicts }));
            }
            // The event loop answers this before the leader sees it.
            Request::TransferLeadership { .. } => {
                let detail = "internal error: the leader has no command for this call";
                self.refuse_all(vec![reply], &Refusal::new(Code::Internal, detail));
            }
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
        let current = state
            .framework(caller.framework)
            .map(|record| record.incarnation);
        if caller.call == 0 || current != Some(caller.incarnation) {
            // The call is unnumbered, or its incarnation is stale and it will be refused.
            if let Handled::NotYet(_, replies) =
                self.evaluate(caller, action, vec![reply], state, now)
            {
                self.refuse_all(replies, &Refusal::unknown());
            }
            return;
        }
        self.end_order(caller.framework, caller.incarnation);
        let order = self.orders.of(caller);
        let is_applied = || matches!(state.answered(&caller), Ok(Some(_)));
        if order.is_reused(caller, &action, is_applied) {
            return self.refuse_all(vec![reply], &Refusal::reused_number(caller.call));
        }
        match order.arrive(caller.call, caller.answered, action, reply, now.monotonic) {
            Arrived::Now(action, reply) => {
                self.evaluate_in_order(caller, action, vec![reply], state, now);
                self.advance(caller.framework, state, now);
            }
            Arrived::Waits => {
                self.orders.mark_holding(caller.framework);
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
    pub(super) fn advance(&mut self, framework: FrameworkId, state: &State, now: Now) {
        while let Some((incarnation, call, buffered)) = self.orders.take_next(framework) {
            let caller = Caller {
                framework,
                incarnation,
                call,
                answered: buffered.answered,
            };
            if !self.evaluate_in_order(caller, buffered.action, buffered.replies, state, now) {
                return;
            }
        }
        self.orders.unmark_if_empty(framework);
    }

    /// Handles the next call in order; false if it had to be put back.
    fn evaluate_in_order(
        &mut self,
        caller: Caller,
        action: FrameworkAction,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> bool {
        let Handled::NotYet(action, replies) = self.evaluate(caller, action, replies, state, now)
        else {
            return true;
        };
        let order = self.orders.of(caller);
        let call = (action, replies);
        order.put_back(caller.call, caller.answered, call, now.monotonic);
        self.orders.mark_holding(caller.framework);
        false
    }

    fn evaluate(
        &mut self,
        caller: Caller,
        action: FrameworkAction,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        let cx = Context::new(&self.agents, &self.frameworks, state, now);
        match action {
            FrameworkAction::Accept(accept) => {
                self.offers
                    .rescind_changing(caller.framework, &accept.offers, cx);
                self.accept(caller, accept, replies, state, now)
            }
            FrameworkAction::Grant(grant) => self.grant(caller, grant, replies, state, now),
            FrameworkAction::Decline {
                offers,
                reason,
                refuse,
            } => {
                // Otherwise the decline would withhold the resources from the changed claim.
                self.offers.rescind_changing(caller.framework, &offers, cx);
                let answer = fence_of(state, caller).map(|_| {
                    let verdicts =
                        self.offers
                            .decline(caller, &offers, (refuse, &reason), state, now);
                    Reply::Offers { verdicts }
                });
                match answer {
                    // A decline touches only this leader's offers, so it needs no confirmation.
                    Ok(_) => self.pending.answer_all(replies, &answer),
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
            | FrameworkAction::SetPreemptionCost { .. }
            | FrameworkAction::AnswerReclaim { .. }
            | FrameworkAction::Acknowledge { .. }
            | FrameworkAction::WriteStore { .. }
            | FrameworkAction::Teardown => self.simple_call(caller, action, replies, state, now),
        }
    }

    /// Handles a call that maps to one command.
    fn simple_call(
        &mut self,
        caller: Caller,
        action: FrameworkAction,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        let kind = CallKind::of(&action);
        let is_busy = caller.call != 0 && self.orders.has_in_flight(caller);
        let retry = is_busy.then(|| action.clone());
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
            Err(refusal) => match retry {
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
                let cx = Context::new(&self.agents, &self.frameworks, state, now);
                self.offers.propose_claim_change(&command, cx);
                match self.offers.hold_growth(&command, cx) {
                    Ok(placeholders) => self.send_call(
                        caller,
                        command,
                        replies,
                        placeholders.map_or(kind, CallKind::Growth),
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
            self.offers.revived(caller, roles);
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
        self.pending.propose(command, now, waiting);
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
        for launch in &accept.launches {
            let span = tracing::info_span!(target: "mete::task", "task", framework = %caller.framework, run = %launch.run);
            let offer = accept.offers.first().map(tracing::field::display);
            span.in_scope(|| tracing::info!(target: "mete::task", kind = "offer_accepted", offer, "the framework accepts an offer"));
        }
        let validated =
            self.offers
                .validate_accept(caller.framework, &mut accept, &self.agents, state);
        self.launch_validated(
            caller,
            (LaunchCall::Offers(accept), validated),
            replies,
            state,
            now,
        )
    }

    fn grant(
        &mut self,
        caller: Caller,
        mut grant: Grant,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        let Some(replies) = self.filter_repeat(caller, &grant.launches, replies, state) else {
            return Handled::Yes;
        };
        if self.are_offers_stopped() {
            self.refuse_all(replies, &offers_stopped_refusal());
            return Handled::Yes;
        }
        let cx = Context::new(&self.agents, &self.frameworks, state, now);
        let validated = self.offers.validate_grant(caller, &mut grant, cx);
        self.launch_validated(
            caller,
            (LaunchCall::Grant(grant), validated),
            replies,
            state,
            now,
        )
    }

    /// Answers a repeated launch call, or one from a stale incarnation. Returns the replies if the
    /// call is new.
    fn filter_repeat(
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
                let mut verdicts = accept::recall(launches, first, &grant_of);
                let warning = |launch| slots::warning(caller.framework, launch, state);
                accept::warn(&mut verdicts, launches.iter().map(warning));
                (revision, Verdict::Launched(verdicts))
            }
            Ok(Some(first)) => first,
        };
        let reply = Reply::Applied { revision, verdict };
        self.answer_confirmed(Some(caller), replies, Ok(reply));
        None
    }

    fn launch_validated(
        &mut self,
        caller: Caller,
        (basis, validated): (LaunchCall, Validated),
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) -> Handled {
        match validated {
            Validated::Refused(verdicts) => {
                let (direct, counters) = (basis.is_direct(), &mut self.counters);
                self.offers
                    .count_launches(caller.framework, direct, &verdicts, state, counters);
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
        let requested = passed.requested();
        let command = passed.command(caller, basis.each_alone());
        let mut pending = PendingLaunch::new(&basis, passed, requested, (caller.framework, state));
        let Some(command) = command else {
            // Nothing to launch: the offers are declined.
            self.settle_unlogged(caller, pending, Vec::new(), replies, state, now);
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
                self.settle_unlogged(caller, pending, verdicts, replies, state, now);
            }
            Ok(Preview::NoChange(_) | Preview::Change | Preview::Repeat { .. }) => {
                let cx = Context::new(&self.agents, &self.frameworks, state, now);
                self.offers.book_launch(caller, &basis, &mut pending, cx);
                let kind = CallKind::Accept(Box::new(pending));
                self.send_call(caller, command, replies, kind, now);
            }
        }
        Handled::Yes
    }

    /// Releases the offers of a launch call that logs no command, and answers the call.
    fn settle_unlogged(
        &mut self,
        caller: Caller,
        launch: PendingLaunch,
        verdicts: Vec<LaunchVerdict>,
        replies: Vec<ReplyTo>,
        state: &State,
        now: Now,
    ) {
        let counters = &mut self.counters;
        let verdicts = self
            .offers
            .settle(caller, launch, verdicts, state, now, counters);
        let (revision, verdict) = (state.revision(), Verdict::Launched(verdicts));
        self.answer_confirmed(
            Some(caller),
            replies,
            Ok(Reply::Applied { revision, verdict }),
        );
    }

    fn operator_call(
        &mut self,
        command: Command,
        dry_run: bool,
        reply: ReplyTo,
        state: &State,
        now: Now,
    ) {
        let command = match operator_command(state, command) {
            Ok(command) => command,
            Err(refusal) => return self.refuse_confirmed(None, vec![reply], refusal),
        };
        let revision = state.revision();
        let (command, checked) = self.check(state, command, now);
        match checked {
            Err(refusal) => self.refuse_confirmed(None, vec![reply], refusal),
            Ok(Preview::NoChange(verdict) | Preview::Repeat { verdict, .. }) => {
                if !dry_run
                    && let Command::SuppressByOperator {
                        framework, revive, ..
                    } = &command
                {
                    self.offers.lift_declines(*framework, revive);
                } else if !dry_run && let Command::ReactivateAgent { agent, .. } = &command {
                    self.agents.reactivated(*agent);
                }
                self.answer_confirmed(None, vec![reply], Ok(Reply::Applied { revision, verdict }));
            }
            Ok(Preview::Change) if dry_run => {
                let verdict = dry_run_verdict(state, &command);
                self.answer_confirmed(None, vec![reply], Ok(Reply::Applied { revision, verdict }));
            }
            Ok(Preview::Change) => {
                self.pending
                    .propose(command, now, Waiting::Operator { reply });
            }
        }
    }

    fn read_point(&mut self, caller: Option<Caller>, reply: ReplyTo) {
        self.pending.confirm(Waiting::Read { caller, reply });
    }

    /// Refuses buffered calls whose predecessors did not arrive in time.
    pub(super) fn refuse_gaps(&mut self, state: &State, now: Now) {
        let caught_up_to = self.caught_up_to(now).monotonic;
        for framework in self.orders.holding() {
            self.advance(framework, state, now);
            let Some(order) = self.orders.get_mut(framework) else {
                self.orders.unmark_if_empty(framework);
                continue;
            };
            let missing = order.next();
            for (call, buffered) in order.take_overdue(caught_up_to) {
                let detail = format!(
                    "call {call} was not applied because call {missing} has not arrived; send \
                     both again"
                );
                self.refuse_all(buffered.replies, &Refusal::new(Code::CallGap, detail));
            }
        }
    }

    /// Refuses the buffered calls of an incarnation older than `current`.
    pub(super) fn end_order(&mut self, framework: FrameworkId, current: u64) {
        if let Some(order) = self.orders.remove_older(framework, current) {
            let detail = format!("superseded by incarnation {current}; stop this process");
            let refusal = Refusal::new(Code::StaleIncarnation, detail);
            self.refuse_all(order.into_replies().collect(), &refusal);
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
            self.keep_position(caller);
            return self.pending.answer_all(replies, &answer);
        }
        let unlogged = Box::new(UnloggedAnswer {
            caller,
            replies,
            answer,
        });
        self.pending.confirm(Waiting::Answer(unlogged));
    }

    fn refuse_confirmed(
        &mut self,
        caller: Option<Caller>,
        replies: Vec<ReplyTo>,
        refusal: Refusal,
    ) {
        self.counters.calls_refused = self.counters.calls_refused.saturating_add(1);
        self.answer_confirmed(caller, replies, Err(refusal));
    }

    /// Refuses a call whose answer could not be confirmed.
    pub(super) fn refuse_unlogged(
        &mut self,
        caller: Option<Caller>,
        replies: Vec<ReplyTo>,
        refusal: &Refusal,
    ) {
        if refusal.code().is_retryable() {
            self.keep_position(caller);
        }
        self.refuse_all(replies, refusal);
    }

    /// Keeps the call's position in its framework's order until it is retried.
    fn keep_position(&mut self, caller: Option<Caller>) {
        if let Some(caller) = caller {
            self.orders.await_retry(caller);
        }
    }

    pub(super) fn refuse_all(&mut self, replies: Vec<ReplyTo>, refusal: &Refusal) {
        self.counters.calls_refused = self.counters.calls_refused.saturating_add(1);
        self.pending.answer_all(replies, &Err(refusal.clone()));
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

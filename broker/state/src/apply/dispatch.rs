//! [`State::apply`] and [`State::check`], which dispatch each command to its rules.

use super::{
    ApplyContext, Plan, access, accounting, acknowledge, agents, answer, calls, cost, deactivate,
    demand, drain, frameworks, kill, launch, masters, replace, resize, roles, settle, status,
    store, teardown, tick, tickets, time_limit,
};
use crate::command::{Command, Stamped};
use crate::effect::Outcome;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// A `match` that evaluates `$then` in every arm, because each arm's plan has its own type.
macro_rules! match_plan {
    ($command:expr, $plan:ident => $then:expr; $($pattern:pat => $validate:expr,)*) => {
        match $command {
            $($pattern => {
                let $plan = $validate;
                $then
            })*
        }
    };
}

/// Dispatches a command to its validation function, and evaluates `$then` with the plan.
macro_rules! plan {
    ($state:expr, $at:expr, $command:expr, $plan:ident => $then:expr) => {
        match_plan!($command, $plan => $then;
            Command::AdmitAgent(admit) => agents::admit($state, admit)?,
            Command::SetAgentCondition { agent, condition } =>
                agents::set_condition($state, *agent, *condition)?,
            Command::MarkReplaceable { agent } => replace::mark($state, $at, *agent)?,
            Command::RemoveAgent { agent, actor } => agents::remove($state, *agent, actor)?,
            Command::DeactivateAgent { agent, pause, reason, actor } =>
                deactivate::deactivate($state, $at, *agent, *pause, reason, actor)?,
            Command::ReactivateAgent { agent, actor } =>
                deactivate::reactivate($state, $at, *agent, actor)?,
            Command::Subscribe(subscribe) => frameworks::subscribe($state, subscribe)?,
            Command::Disconnect { framework, incarnation } =>
                frameworks::disconnect($state, *framework, *incarnation)?,
            Command::UpdateFramework { caller, settings } =>
                frameworks::update($state, caller.framework, settings)?,
            Command::UpdateDemand { caller, version, upsert, remove } =>
                demand::update($state, (caller.framework, $at), *version, upsert, remove)?,
            Command::Suppress { caller, roles, suppressed } =>
                frameworks::suppress($state, caller.framework, roles, *suppressed)?,
            Command::SuppressByOperator { framework, suppress, revive, persists, actor } =>
                frameworks::suppress_by_operator($state, *framework, suppress, revive, *persists, actor)?,
            Command::Launch(launch) => launch::launch($state, launch)?,
            Command::LaunchTogether(together) => launch::together($state, together)?,
            Command::Kill { caller, runs, grace, reason } =>
                kill::by_framework($state, caller.framework, runs, *grace, reason)?,
            Command::KillByOperator { runs, grace, reason, actor } =>
                kill::by_operator($state, runs, *grace, reason, actor)?,
            Command::RecordStatuses { agent, statuses } =>
                status::record($state, *agent, statuses)?,
            Command::Acknowledge { caller, items } =>
                acknowledge::acknowledge($state, caller.framework, items)?,
            Command::WriteStore { caller, puts, deletes } =>
                store::write($state, caller.framework, puts, deletes)?,
            Command::Teardown { caller } => teardown::by_framework($state, caller)?,
            Command::RemoveFramework { framework, actor } =>
                teardown::by_operator($state, *framework, actor)?,
            Command::ExpireFramework { framework, incarnation } =>
                teardown::by_time($state, $at, *framework, *incarnation),
            Command::SetRole { path, weight_milli, actor } =>
                roles::set($state, path, *weight_milli, actor)?,
            Command::ChangeRoles(change) => roles::change($state, $at, change)?,
            Command::RemoveRole { path, actor } => roles::remove($state, path, actor)?,
            Command::OpenTicket(open) => tickets::open($state, open)?,
            Command::ReviseTickets(revisions) => super::revise::revise($state, revisions)?,
            Command::RecordTimeLimit { caller, runs, limit, labels } =>
                time_limit::record($state, *caller, runs, *limit, labels)?,
            Command::SetPreemptionCost { caller, runs, cost } =>
                cost::set($state, caller.framework, runs, cost.as_ref())?,
            Command::Resize { caller, run, size } => resize::resize($state, *caller, run, size)?,
            Command::AnswerReclaim { caller, ticket, response } =>
                answer::answer($state, caller.framework, *ticket, response)?,
            Command::EvictTicket { ticket } => tickets::evict($state, $at, *ticket),
            Command::ExpireTicket { ticket } => tickets::expire($state, $at, *ticket),
            Command::CancelTicket { ticket, keep, reason, actor } =>
                tickets::cancel($state, (*ticket, *keep), reason, actor)?,
            Command::DrainAgent { agent, within, kill_grace, actor } =>
                drain::drain($state, $at, *agent, (*within, *kill_grace), actor)?,
            Command::EndDrain { agent, actor } => drain::end_drain($state, *agent, actor)?,
            Command::AddMaster(add) => masters::add($state, add)?,
            Command::SetMaster(set) => masters::set($state, set)?,
            Command::RemoveMaster { node, actor } => masters::remove($state, *node, actor)?,
            Command::RaiseLevel { level } => masters::raise_level($state, *level),
            Command::WriteAccess(writes) => access::write($state, writes)?,
            Command::SetUsageRetention { retention, actor } =>
                accounting::set_retention($state, *retention, actor)?,
            Command::SetPolicy { policy, expected_revision, is_whole, actor } =>
                super::policy::set($state, policy, *expected_revision, *is_whole, actor)?,
            Command::MoveClock { by, outage, actor } =>
                super::clock::move_by($state, *by, *outage, actor)?,
            Command::SetAgentTimeout(timeout) => super::unreachable::set_timeout($state, *timeout)?,
            Command::ChargeIdleGpus(times) => accounting::charge_idle_gpus($state, times)?,
            Command::MarkRuns(marks) => super::marks::mark($state, marks)?,
            Command::MoveRun { run, to, within, actor } => super::moves::plan($state, run, (*to, *within), actor)?,
            Command::SetHoldbacks(all) => super::holdbacks::set($state, all)?,
            Command::EndSuspensions { runs, evicts } => super::suspend::end($state, runs, *evicts)?,
            Command::Tick => tick::tick($state, $at),
        )
    };
}

impl State {
    /// Applies the command at log index `revision`.
    ///
    /// # Errors
    /// The [`Rejection`]: nothing at all has changed, here and on every other replica.
    pub fn apply(&mut self, revision: u64, stamped: &Stamped) -> Result<Outcome, Rejection> {
        let command = &stamped.command;
        if let Some(first) = calls::answered(self, command)? {
            return Ok(Outcome {
                verdict: first.verdict,
                revision: first.revision,
                ..Outcome::default()
            });
        }
        let at = self.meta.clock.max(stamped.at);
        let mut ctx = ApplyContext::new(revision, at);
        let verdict = plan!(self, at, command, plan => {
            // Nothing below can fail.
            self.meta.revision = revision;
            self.meta.clock = at;
            plan.write(self, &mut ctx)
        });
        super::calendar::refresh(self, &mut ctx);
        super::owned_nodes::refresh(self, &mut ctx);
        settle::settle(self, &mut ctx);
        self.maintain_accounting();
        calls::remember(self, command, revision, &verdict);
        Ok(ctx.into_outcome(verdict))
    }

    /// Predicts what [`State::apply`] would do, without changing anything.
    ///
    /// # Errors
    /// The [`Rejection`] that applying would give.
    pub fn check(&self, stamped: &Stamped) -> Result<Preview, Rejection> {
        let command = &stamped.command;
        if let Some(first) = calls::answered(self, command)? {
            return Ok(Preview::Repeat {
                revision: first.revision,
                verdict: first.verdict,
            });
        }
        let at = self.meta.clock.max(stamped.at);
        Ok(plan!(self, at, command, plan => plan.preview()))
    }
}

//! [`State::apply`] and [`State::check`], which dispatch each command to its rules.

use super::{
    ApplyContext, Plan, acknowledge, agents, answer, calls, deactivate, demand, drain, frameworks,
    kill, launch, masters, replace, resize, roles, settle, status, store, teardown, tick, tickets,
    time_limit,
};
use crate::command::{Command, Stamped};
use crate::effect::Outcome;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// Dispatches a command to its validation function, and evaluates `$then` with the plan.
macro_rules! plan {
    ($state:expr, $at:expr, $command:expr, $plan:ident => $then:expr) => {
        match $command {
            Command::AdmitAgent(admit) => {
                let $plan = agents::admit($state, admit)?;
                $then
            }
            Command::SetAgentCondition { agent, condition } => {
                let $plan = agents::set_condition($state, *agent, *condition)?;
                $then
            }
            Command::MarkReplaceable { agent } => {
                let $plan = replace::mark($state, $at, *agent)?;
                $then
            }
            Command::RemoveAgent { agent, actor } => {
                let $plan = agents::remove($state, *agent, actor)?;
                $then
            }
            Command::DeactivateAgent {
                agent,
                pause,
                reason,
                actor,
            } => {
                let $plan = deactivate::deactivate($state, $at, *agent, *pause, reason, actor)?;
                $then
            }
            Command::ReactivateAgent { agent, actor } => {
                let $plan = deactivate::reactivate($state, $at, *agent, actor)?;
                $then
            }
            Command::Subscribe(subscribe) => {
                let $plan = frameworks::subscribe($state, subscribe)?;
                $then
            }
            Command::Disconnect {
                framework,
                incarnation,
            } => {
                let $plan = frameworks::disconnect($state, *framework, *incarnation)?;
                $then
            }
            Command::UpdateFramework { caller, settings } => {
                let $plan = frameworks::update($state, caller.framework, settings)?;
                $then
            }
            Command::UpdateDemand {
                caller,
                version,
                upsert,
                remove,
            } => {
                let $plan = demand::update($state, caller.framework, *version, upsert, remove)?;
                $then
            }
            Command::Suppress {
                caller,
                roles,
                suppressed,
            } => {
                let $plan = frameworks::suppress($state, caller.framework, roles, *suppressed)?;
                $then
            }
            Command::SuppressByOperator {
                framework,
                suppress,
                revive,
                actor,
            } => {
                let $plan =
                    frameworks::suppress_by_operator($state, *framework, suppress, revive, actor)?;
                $then
            }
            Command::Launch(launch) => {
                let $plan = launch::launch($state, launch)?;
                $then
            }
            Command::LaunchTogether(together) => {
                let $plan = launch::together($state, together)?;
                $then
            }
            Command::Kill {
                caller,
                runs,
                grace,
                reason,
            } => {
                let $plan = kill::by_framework($state, caller.framework, runs, *grace, reason)?;
                $then
            }
            Command::KillByOperator {
                runs,
                grace,
                reason,
                actor,
            } => {
                let $plan = kill::by_operator($state, runs, *grace, reason, actor)?;
                $then
            }
            Command::RecordStatuses { agent, statuses } => {
                let $plan = status::record($state, *agent, statuses)?;
                $then
            }
            Command::Acknowledge { caller, items } => {
                let $plan = acknowledge::acknowledge($state, caller.framework, items)?;
                $then
            }
            Command::WriteStore {
                caller,
                puts,
                deletes,
            } => {
                let $plan = store::write($state, caller.framework, puts, deletes)?;
                $then
            }
            Command::Teardown { caller } => {
                let $plan = teardown::by_framework($state, caller)?;
                $then
            }
            Command::RemoveFramework { framework, actor } => {
                let $plan = teardown::by_operator($state, *framework, actor)?;
                $then
            }
            Command::ExpireFramework {
                framework,
                incarnation,
            } => {
                let $plan = teardown::by_time($state, $at, *framework, *incarnation);
                $then
            }
            Command::SetRole {
                path,
                weight_milli,
                actor,
            } => {
                let $plan = roles::set($state, path, *weight_milli, actor)?;
                $then
            }
            Command::ChangeRoles(change) => {
                let $plan = roles::change($state, change)?;
                $then
            }
            Command::RemoveRole { path, actor } => {
                let $plan = roles::remove($state, path, actor)?;
                $then
            }
            Command::OpenTicket(open) => {
                let $plan = tickets::open($state, open)?;
                $then
            }
            Command::RecordTimeLimit {
                caller,
                runs,
                limit,
                labels,
            } => {
                let $plan = time_limit::record($state, *caller, runs, *limit, labels)?;
                $then
            }
            Command::Resize { caller, run, size } => {
                let $plan = resize::resize($state, *caller, run, size)?;
                $then
            }
            Command::AnswerReclaim {
                caller,
                ticket,
                said,
            } => {
                let $plan = answer::answer($state, caller.framework, *ticket, said)?;
                $then
            }
            Command::EvictTicket { ticket } => {
                let $plan = tickets::evict($state, $at, *ticket);
                $then
            }
            Command::ExpireTicket { ticket } => {
                let $plan = tickets::expire($state, $at, *ticket);
                $then
            }
            Command::CancelTicket {
                ticket,
                keep,
                reason,
                actor,
            } => {
                let $plan = tickets::cancel($state, (*ticket, *keep), reason, actor)?;
                $then
            }
            Command::DrainAgent {
                agent,
                within,
                kill_grace,
                actor,
            } => {
                let $plan = drain::drain($state, $at, *agent, (*within, *kill_grace), actor)?;
                $then
            }
            Command::EndDrain { agent, actor } => {
                let $plan = drain::end_drain($state, *agent, actor)?;
                $then
            }
            Command::AddMaster(add) => {
                let $plan = masters::add($state, add)?;
                $then
            }
            Command::SetMaster(set) => {
                let $plan = masters::set($state, set)?;
                $then
            }
            Command::RemoveMaster { node, actor } => {
                let $plan = masters::remove($state, *node, actor)?;
                $then
            }
            Command::RaiseLevel { level } => {
                let $plan = masters::raise_level($state, *level);
                $then
            }
            Command::Tick => {
                let $plan = tick::tick($state, $at);
                $then
            }
        }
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
        settle::settle(self, &mut ctx);
        calls::remember(self, command, revision, &verdict);
        Ok(ctx.into_outcome(verdict))
    }

    /// Says what [`State::apply`] would do now; changes nothing.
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

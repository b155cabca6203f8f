//! Layer 2: the trait that a framework implements.
//!
//! The runner calls one method at a time, so handlers need no locks. Only `offers` and `update` are
//! required. An error or panic never kills tasks: a failed update is redelivered, unused offers are
//! declined, and `connected` is called again after a panic.

use std::future::Future;

use mete_model::Code;

use crate::accept::LaunchVerdict;
use crate::error::{Error, Result};
use crate::event::{AgentChanged, Connected, Reclaim, Replaceable, Rescinded, Waiting};
use crate::offers::Offers;
use crate::session::Session;
use crate::task::TaskUpdate;

/// The event handlers of a framework, called by the runner.
pub trait Framework: Send + 'static {
    /// Called with a snapshot after every connection or reconnection, and after a panic. Declare
    /// claims here: declaring an unchanged claim again has no effect.
    fn connected(
        &mut self,
        session: &Session,
        connected: Connected,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (session, connected);
        std::future::ready(Ok(()))
    }

    /// Handles the current offers. On return, launches are sent and unused offers are declined for
    /// a short time; see [`Offers::decline`].
    ///
    /// After an error the launches recorded so far are still sent; after a panic none are.
    fn offers(
        &mut self,
        session: &Session,
        offers: &mut Offers,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Handles one status update. `Ok` acknowledges it. After an error it is redelivered with
    /// backoff, which does not block the updates of other runs.
    fn update(
        &mut self,
        session: &Session,
        update: TaskUpdate,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Handles the queued status updates, in order. Override it to process them as a batch. `Ok`
    /// acknowledges all of them. After an error, those that were not passed to
    /// [`Session::acknowledge`] are redelivered.
    fn updates(
        &mut self,
        session: &Session,
        updates: Vec<TaskUpdate>,
    ) -> impl Future<Output = Result<()>> + Send {
        async move {
            let mut failed: Vec<(mete_model::RunId, Error)> = Vec::new();
            for update in updates {
                let (run, sequence) = (update.run(), update.sequence);
                // Later updates of a run wait for its failed one.
                if failed.iter().any(|(other, _)| *other == run) {
                    continue;
                }
                match self.update(session, update).await {
                    Ok(()) => session.acknowledge(&run, sequence),
                    Err(error) => failed.push((run, error)),
                }
            }
            match failed.into_iter().next() {
                Some((_, error)) => Err(error),
                None => Ok(()),
            }
        }
    }

    /// Handles refused launches. They do not count against their tasks or claims, and the master
    /// makes new offers for the remaining demand.
    ///
    /// By default, likely mistakes such as `INVALID` and `DENIED` cause a warning: through `tracing`,
    /// or on stderr if there is no subscriber. One invalid launch gets its whole accept refused, so
    /// pass specs from users to [`Offers::try_launch`].
    fn refused(
        &mut self,
        session: &Session,
        launches: Vec<LaunchVerdict>,
    ) -> impl Future<Output = Result<()>> + Send {
        for verdict in &launches {
            warn_of_refusal(session, verdict);
        }
        std::future::ready(Ok(()))
    }

    /// Called when the reason why a claim waits changes. By default it warns if the claim is
    /// infeasible or none of its nodes is ready: through `tracing`, or on stderr if there is no
    /// subscriber.
    fn waiting(
        &mut self,
        session: &Session,
        waiting: Waiting,
    ) -> impl Future<Output = Result<()>> + Send {
        warn_of_waiting(session, &waiting);
        std::future::ready(Ok(()))
    }

    /// Called when the master rescinds offers.
    fn rescinded(
        &mut self,
        session: &Session,
        rescinded: Rescinded,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (session, rescinded);
        std::future::ready(Ok(()))
    }

    /// Called when an agent with tasks of this framework becomes unreachable, returns or is gone.
    fn agent_changed(
        &mut self,
        session: &Session,
        change: AgentChanged,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (session, change);
        std::future::ready(Ok(()))
    }

    /// Called when runs become replaceable: a launch may name each in [`crate::Launch::replaces`].
    /// Runs that are already replaceable in the snapshot passed to `connected` are not repeated.
    fn replaceable(
        &mut self,
        session: &Session,
        replaceable: Replaceable,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (session, replaceable);
        std::future::ready(Ok(()))
    }

    /// Handles a preemption notice. By default the runs continue, and those still running at the
    /// deadline are evicted. [`Session::kill`] releases them early, [`Session::answer_reclaim`]
    /// names other victims, [`Session::counter_reclaim`] proposes other agents, and
    /// [`Session::decline_reclaim`] records an objection.
    fn reclaim(
        &mut self,
        session: &Session,
        notice: Reclaim,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (session, notice);
        std::future::ready(Ok(()))
    }

    /// Called when the event stream is lost. The session reconnects, and tasks keep running.
    fn disconnected(
        &mut self,
        session: &Session,
        why: String,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (session, why);
        std::future::ready(Ok(()))
    }

    /// Called at the runner's tick interval and soon after [`Session::wake`], but never before
    /// `connected` has returned `Ok` once.
    fn tick(&mut self, session: &Session) -> impl Future<Output = Result<()>> + Send {
        let _ = session;
        std::future::ready(Ok(()))
    }
}

/// Warns of a refusal that a new offer is unlikely to fix.
pub(crate) fn warn_of_refusal(session: &Session, verdict: &LaunchVerdict) {
    const MISTAKES: [Code; 7] = [
        Code::Policy,
        Code::Invalid,
        Code::Denied,
        Code::Unsupported,
        Code::AlreadyExists,
        Code::GangBelowMinimum,
        Code::BundleSplit,
    ];
    if let Err(reason) = &verdict.outcome
        && MISTAKES.iter().any(|code| reason.is(*code))
    {
        let message = format!("launch {} was refused: {reason}", verdict.run);
        session.core.warnings.warn(&reason.code, &message);
    }
}

pub(crate) fn warn_of_waiting(session: &Session, waiting: &Waiting) {
    let (claim, Some(reason)) = (&waiting.claim, &waiting.reason) else {
        return;
    };
    if waiting.infeasible || reason.is(Code::NoAgents) {
        let verb = if waiting.infeasible {
            "cannot run"
        } else {
            "waits"
        };
        let message = format!("claim {claim} {verb}: {reason}");
        session.core.warnings.warn(&message, &message);
    } else {
        tracing::debug!(%claim, %reason, "the claim waits");
    }
}

//! What a change to a job may not do: undo an operator's decision, or pass a maximum time.

use mete_client::Caller;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::Rank;
use mete_proto::batch::v1::{Changes, OperatorDecisions};
use mete_sdk::model::Span;
use mete_sdk::model::policy::{Key, Rules, Scope, Violation};

use crate::job::Job;
use crate::job::element::State;
use crate::refused::Refused;

/// In which capacity a caller changes a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Authority {
    /// The cluster is open, so it has no operators.
    Anyone,
    Owner,
    /// The owner, who is an operator of the job's role.
    OwningOperator,
    Operator,
}

impl Authority {
    pub(crate) fn of(caller: &Caller, job: &Job) -> Self {
        match caller.rights() {
            None => Self::Anyone,
            Some(rights) if !rights.holds(Rank::Operator, &job.spec.role) => Self::Owner,
            Some(rights) if rights.user == job.spec.user => Self::OwningOperator,
            Some(_) => Self::Operator,
        }
    }

    pub(crate) fn is_operator(self) -> bool {
        matches!(self, Self::Operator | Self::OwningOperator)
    }
}

/// Whether a maximum has been raised; 0 stands for none.
fn is_raised(old: u64, new: u64) -> bool {
    old > 0 && (new == 0 || new > old)
}

/// Whether a new limit gives any element more time. Backfill may have shortened those that run.
fn extends_time(old: &Job, changes: &Changes) -> bool {
    changes.time_limit_ms.is_some_and(|new| {
        let running = old
            .elements
            .touched()
            .iter()
            .filter(|it| it.state == State::Running);
        let limits = running.filter_map(|it| Some(it.current.as_ref()?.limit_ms));
        limits
            .chain([old.spec.time_limit_ms])
            .any(|old| is_raised(old, new))
    })
}

/// Checks the change from `old` to `new`, and records whose decisions the new settings are.
pub(super) fn review(
    authority: Authority,
    old: &Job,
    new: &mut Job,
    changes: &Changes,
) -> Result<(), Refused> {
    if authority == Authority::Owner {
        check_undone(old, new, changes)?;
    } else {
        let decisions = decided(old, changes, authority == Authority::Operator);
        new.spec.decisions = Some(decisions).filter(|it| *it != OperatorDecisions::default());
    }
    if !authority.is_operator() && extends_time(old, changes) {
        check_extension(old, new)?;
    }
    Ok(())
}

fn decided(old: &Job, changes: &Changes, is_binding: bool) -> OperatorDecisions {
    let mut decisions = old.spec.decisions.unwrap_or_default();
    if let Some(held) = changes.held {
        decisions.held = held && is_binding && !changes.owner_may_release;
    }
    for (decision, is_changed) in [
        (&mut decisions.priority, changes.priority.is_some()),
        (&mut decisions.time_limit, changes.time_limit_ms.is_some()),
        (&mut decisions.throttle, changes.throttle.is_some()),
        (&mut decisions.begin, changes.begin_ms.is_some()),
        (&mut decisions.dependency, changes.dependency.is_some()),
        (&mut decisions.partition, changes.partition.is_some()),
        (&mut decisions.qos, changes.qos.is_some()),
        (&mut decisions.deadline, changes.deadline_ms.is_some()),
        (&mut decisions.retries, changes.retries.is_some()),
    ] {
        if is_changed {
            *decision = is_binding;
        }
    }
    decisions
}

/// Records that an operator has cancelled a job or some of its elements.
pub(super) fn mark_cancelled(job: &mut Job) {
    job.spec.decisions.get_or_insert_default().cancelled = true;
}

/// Checks that cancelled elements may be requeued.
pub(super) fn check_revival(authority: Authority, job: &Job) -> Result<(), Refused> {
    if authority != Authority::Owner || !job.spec.decisions.is_some_and(|it| it.cancelled) {
        return Ok(());
    }
    let detail = format!(
        "an operator has cancelled {}, so only an operator can requeue it",
        job.name
    );
    Err(Refused::policy(&Scope::CLUSTER, "operator", detail))
}

/// The owner may tighten what an operator has set, but not loosen it.
fn check_undone(old: &Job, new: &Job, changes: &Changes) -> Result<(), Refused> {
    let Some(set) = old.spec.decisions else {
        return Ok(());
    };
    let (was, is) = (&old.spec, &new.spec);
    let [before, after] = [was, is].map(|it| it.conditions.clone().unwrap_or_default());
    let throttle = is_raised(old.throttle.into(), new.throttle.into());
    let deadline = is_raised(before.deadline_ms, after.deadline_ms);
    let dependency = after.dependency != before.dependency;
    let undone = [
        (
            set.held && changes.held == Some(false),
            "held",
            "release it",
        ),
        (
            set.priority && is.priority > was.priority,
            "set the priority of",
            "raise it",
        ),
        (
            set.time_limit && extends_time(old, changes),
            "set the time limit of",
            "extend it",
        ),
        (set.throttle && throttle, "set the throttle of", "raise it"),
        (
            set.begin && after.begin_ms < before.begin_ms,
            "set the begin time of",
            "advance it",
        ),
        (
            set.dependency && dependency,
            "set the dependency of",
            "change it",
        ),
        (
            set.partition && is.partition != was.partition,
            "set the partition of",
            "change it",
        ),
        (set.qos && is.qos != was.qos, "set the QOS of", "change it"),
        (
            set.deadline && deadline,
            "set the deadline of",
            "postpone it",
        ),
        (
            set.retries && is.retries > was.retries,
            "set the retries of",
            "raise them",
        ),
    ];
    let Some((_, done, undo)) = undone.iter().find(|it| it.0) else {
        return Ok(());
    };
    let detail = format!(
        "an operator has {done} {}, so only an operator can {undo}",
        old.name
    );
    Err(Refused::policy(&Scope::CLUSTER, "operator", detail))
}

/// A longer limit also reaches the elements that run in a partition which the job has left.
fn check_extension(old: &Job, new: &Job) -> Result<(), Violation> {
    let limit = Some(Span(new.spec.time_limit_ms)).filter(|it| it.0 > 0);
    let mut partitions: Vec<&str> = new.partitions().chain(old.running_in()).collect();
    partitions.dedup();
    for rules in partitions.into_iter().filter_map(|it| new.rules(it)) {
        let key = Key::UsersExtendTime;
        if rules.first(Rules::flag, key) == Some(false)
            && let Some(scope) = rules.table_with(key, false)
        {
            return Err(Violation::new(
                scope,
                key,
                "lets only operators extend a time limit",
            ));
        }
        rules.check_time(limit)?;
    }
    Ok(())
}

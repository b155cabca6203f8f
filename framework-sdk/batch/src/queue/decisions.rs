//! What a change to a job may not do: undo an operator's decision, or pass a maximum time.

use mete_client::Caller;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::Rank;
use mete_proto::batch::v1::{Changes, OperatorDecisions};
use mete_sdk::model::Span;
use mete_sdk::model::policy::{JobRules, Key, Rules, Scope, Violation};
use prost::Message as _;

use crate::admission::Waiver;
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
}

/// Whether the caller is an operator of the whole cluster. An open cluster has none.
pub(super) fn is_cluster_operator(caller: &Caller) -> bool {
    caller
        .rights()
        .is_some_and(|it| it.holds(Rank::Operator, ""))
}

/// The decisions that the caller cannot undo, and who can.
fn binding(caller: &Caller, job: &Job) -> (OperatorDecisions, &'static str) {
    let (decisions, who) = match Authority::of(caller, job) {
        Authority::Owner => (job.spec.decisions, "an operator"),
        Authority::Anyone => (None, ""),
        Authority::Operator | Authority::OwningOperator => (
            job.spec
                .cluster_decisions
                .filter(|_| !is_cluster_operator(caller)),
            "an operator of the whole cluster",
        ),
    };
    (decisions.unwrap_or_default(), who)
}

fn is_reshaped(changes: &Changes) -> bool {
    changes.request.is_some() || changes.constraints.is_some()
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
            .chain(old.spec.partition_time_limits_ms.values().copied())
            .any(|old| is_raised(old, new))
    })
}

/// Checks the change from `old` to `new`, and records whose decisions the new settings are.
pub(super) fn review(
    caller: &Caller,
    old: &Job,
    new: &mut Job,
    changes: &Changes,
) -> Result<(), Refused> {
    check_undone(binding(caller, old), old, new, changes)?;
    let authority = Authority::of(caller, old);
    if authority != Authority::Owner {
        let update = |it: Option<_>| {
            decided(
                it.unwrap_or_default(),
                changes,
                authority == Authority::Operator,
            )
        };
        let (mut all, mut cluster) = (
            update(old.spec.decisions),
            old.spec.cluster_decisions.unwrap_or_default(),
        );
        if authority == Authority::Anyone || is_cluster_operator(caller) {
            cluster = update(Some(cluster));
        }
        // Merging two messages of flags gives their union.
        drop(all.merge(cluster.encode_to_vec().as_slice()));
        let stated = |it: OperatorDecisions| (it != OperatorDecisions::default()).then_some(it);
        (new.spec.decisions, new.spec.cluster_decisions) = (stated(all), stated(cluster));
    }
    if extends_time(old, changes) {
        check_extension(Waiver::of(caller), old, new)?;
    }
    if changes.time_limit_ms == Some(0) {
        check_stays_unlimited(new)?;
    }
    Ok(())
}

/// A release admits a job again. Only a Slurm request or an operator's decision then tells a
/// removed time limit from one that was never stated.
fn check_stays_unlimited(job: &Job) -> Result<(), Refused> {
    let spec = &job.spec;
    let is_kept = spec.slurm.is_some() || spec.decisions.is_some_and(|it| it.time_limit);
    let is_held = spec.conditions.as_ref().is_some_and(|it| it.held);
    let mut rules = job.partitions().filter_map(|it| job.rules(it));
    if is_held && !is_kept && rules.any(|it| it.default_time().is_some()) {
        let detail =
            "a job without a time limit gets the default when it is released; release it first";
        return Err(Refused::field("changes.time_limit_ms", detail));
    }
    Ok(())
}

fn decided(
    mut decisions: OperatorDecisions,
    changes: &Changes,
    is_binding: bool,
) -> OperatorDecisions {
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
        (&mut decisions.resources, is_reshaped(changes)),
    ] {
        if is_changed {
            *decision = is_binding;
        }
    }
    decisions
}

/// Records that an operator has cancelled a job or some of its elements.
pub(super) fn mark_cancelled(caller: &Caller, job: &mut Job) {
    job.spec.decisions.get_or_insert_default().cancelled = true;
    if is_cluster_operator(caller) {
        job.spec.cluster_decisions.get_or_insert_default().cancelled = true;
    }
}

/// Checks that cancelled elements may be requeued.
pub(super) fn check_revival(caller: &Caller, job: &Job) -> Result<(), Refused> {
    let (set, who) = binding(caller, job);
    if !set.cancelled {
        return Ok(());
    }
    let detail = format!(
        "an operator has cancelled {}, so only {who} can requeue it",
        job.name
    );
    Err(Refused::policy(&Scope::CLUSTER, "operator", detail))
}

/// What an operator has set may be tightened, but not loosened.
fn check_undone(
    (set, who): (OperatorDecisions, &str),
    old: &Job,
    new: &Job,
    changes: &Changes,
) -> Result<(), Refused> {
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
        (
            set.resources && is_reshaped(changes),
            "set the resources of",
            "change them",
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
        "an operator has {done} {}, so only {who} can {undo}",
        old.name
    );
    Err(Refused::policy(&Scope::CLUSTER, "operator", detail))
}

/// A longer limit also reaches the elements that run in a partition which the job has left.
fn check_extension(waiver: Waiver<'_>, old: &Job, new: &Job) -> Result<(), Violation> {
    let limit = Some(Span(new.spec.time_limit_ms)).filter(|it| it.0 > 0);
    let check = |rules: &JobRules<'_>| {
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
        rules.check_time(limit)
    };
    let mut partitions: Vec<&str> = new.partitions().chain(old.running_in()).collect();
    partitions.dedup();
    let mut rules = partitions.into_iter().filter_map(|it| new.rules(it));
    rules.try_for_each(|it| waiver.check(&it, check))
}

/// A suspended job keeps its resources and has no time limit.
pub(super) fn check_suspension(caller: &Caller, job: &Job) -> Result<(), Violation> {
    let mut rules = job
        .running_in()
        .filter_map(|it| job.rules(it))
        .filter(|_| caller.rights().is_some());
    rules.try_for_each(|rules| {
        Waiver::of(caller).check(&rules, |it| match it.lowest(Rules::time, Key::MaxTime) {
            Some((_, scope)) => {
                let fault = "limits the job's time, so only an operator of the whole cluster can suspend it";
                Err(Violation::new(scope, Key::MaxTime, fault))
            }
            None => Ok(()),
        })
    })
}

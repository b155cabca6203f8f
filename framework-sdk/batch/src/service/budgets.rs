//! Tells a user at submission that a budget is nearly spent, or will hold the job back.

use std::time::Duration;

use mete_client::policy::budgets;
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::policy::{Key, Policy, Submission, Violation, billed_hours, cost};
use mete_sdk::model::{RolePath, Span};

use crate::allocation::requested;
use crate::job::prices::total;
use crate::refused::Refused;
use crate::shared::Shared;

/// The notes are only advice, so a submission does not wait long for them.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The notes for an admitted job, as one element in its preferred partition.
///
/// # Errors
/// A job that could never start under its budgets.
pub(super) async fn notes(
    shared: &Shared,
    policy: &Policy,
    spec: &JobSpec,
) -> Result<Vec<String>, Refused> {
    let Ok(role) = &RolePath::new(&spec.role) else {
        return Ok(Vec::new());
    };
    let (partition, qos) = (
        spec.partition.split(',').next().unwrap_or_default(),
        &spec.qos,
    );
    let rules = policy.rules_for(Submission {
        user: &spec.user,
        role,
        partition,
        qos,
    });
    let scopes = Vec::from_iter(rules.budgets().map(|it| it.0));
    let (Some(first), Some(cluster)) = (scopes.first(), shared.inventory.client()) else {
        return Ok(Vec::new());
    };
    let (price, size) = (policy.price(partition, qos), requested(spec));
    let total = total(
        spec,
        size.nodes,
        [size.cpu_milli, size.memory_bytes, size.gpu_milli],
    );
    let time = Some(Span(spec.time_limit_ms)).filter(|it| it.0 > 0 && spec.reuse == 0);
    let wanted = cost(
        price.budget_rate(price.rate(&total, size.nodes.into())),
        time,
    );
    let spills =
        scopes.iter().all(|it| policy.spills(it)) && rules.is_preemptible() && !spec.no_reclaim;
    if spec.reuse > 0 && wanted > 0 && !spills {
        let fault =
            "has a budget, but the executors of --reuse have no time limit; leave that option out";
        return Err(Violation::new(first, Key::Budget, fault).into());
    }
    let balances =
        tokio::time::timeout(TIMEOUT, budgets::fetch(&cluster, &spec.user, &spec.role)).await;
    let balances = balances.into_iter().flatten().flatten();
    let notes = balances
        .filter(|it| wanted > 0 && scopes.contains(&&budgets::scope(it)))
        .filter_map(|it| {
            let needs = time.map_or("has no time limit".to_owned(), |_| {
                format!("may use {}", billed_hours(wanted))
            });
            let effect = match (wanted > it.left_ms, spills) {
                (false, _) => "",
                (true, false) => ", so it waits",
                (true, true) => ", so it runs as best-effort work",
            };
            Some(format!(
                "{}; the job {needs}{effect}",
                budgets::warning(&it, wanted)?
            ))
        });
    Ok(notes.collect())
}

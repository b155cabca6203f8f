//! Tells a user at submission that a budget is nearly spent, or will hold the job back.

use std::time::Duration;

use mete_client::policy::budgets;
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::policy::{Key, Policy, Submission, Violation, billed_hours, cost};
use mete_sdk::model::{RolePath, Span};

use crate::allocation::{components, requested, spec_in};
use crate::job::partitions::time_limit_in;
use crate::job::prices::total;
use crate::refused::Refused;
use crate::shared::Shared;

/// The notes are only advice, so a submission does not wait long for them.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The least that one element of a component takes from budgets, in any of its partitions.
/// It takes more if it gets whole nodes, or a dearer model of GPU.
fn cheapest(policy: &Policy, spec: &JobSpec) -> u64 {
    let costs = spec.partition.split(',').map(|partition| {
        let spec = &*spec_in(spec, partition);
        let size = requested(spec);
        let amounts = [size.cpu_milli, size.memory_bytes, size.gpu_milli];
        let total = total(spec, size.nodes, amounts);
        let price = policy.price(partition, &spec.qos);
        let time =
            Some(Span(time_limit_in(spec, partition))).filter(|it| it.0 > 0 && spec.reuse == 0);
        cost(
            price.budget_rate(price.rate(&total, size.nodes.into())),
            time,
        )
    });
    costs.min().unwrap_or_default()
}

/// The notes for an admitted job.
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
    let rules_in = |partition| {
        policy.rules_for(Submission {
            user: &spec.user,
            role,
            partition,
            qos: &spec.qos,
        })
    };
    let rules = rules_in(spec.partition.split(',').next().unwrap_or_default());
    let scopes = Vec::from_iter(rules.budgets().map(|it| it.0));
    let (Some(first), Some(cluster)) = (scopes.first(), shared.inventory.client()) else {
        return Ok(Vec::new());
    };
    let parts = components::split(spec.clone());
    let wanted = parts
        .iter()
        .map(|it| cheapest(policy, it))
        .fold(0, u64::saturating_add);
    let may_spill = scopes.iter().all(|it| policy.spills(it));
    let spills = may_spill
        && !spec.no_reclaim
        && spec
            .partition
            .split(',')
            .any(|it| rules_in(it).is_preemptible());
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
            let needs = match wanted {
                u64::MAX => "has no time limit".to_owned(),
                _ => format!("needs at least {}", billed_hours(wanted)),
            };
            let effect = match (wanted > it.left_ms, spills) {
                (false, _) => "",
                (true, false) if may_spill => {
                    ", and cannot spill because it cannot be preempted, so it waits"
                }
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
